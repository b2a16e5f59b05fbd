//! How nodes are set up: where their state is, their zones, priorities and certificates, and the flags that follow from it.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::divergence::VERIFY_EVERY;
use crate::divergence::application::deployment;
use crate::promise::Trouble;
use crate::server::faults::YEAR;
use crate::server::machine::Machine;
use crate::server::world::World;
use crate::simulation::{MACHINE_IDS, SHARED_NAME};

/// Minimum election timeout in milliseconds. It is short, so that a sequence is too.
const ELECTION_MS: u32 = 300;

/// The zone of each machine. The rule of zones does not name the zone d.
const ZONES: [&str; 7] = ["a", "b", "c", "a", "b", "d", "c"];

/// The quorum rules of the act `rule`, from 1.
const RULES: [&str; 4] = ["majority", "even", "copies=2", "zones=a,b,c"];

/// What all nodes of a sequence have in common.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Setup {
    /// See `note_token_index`.
    pub(crate) token_index: Option<u64>,
    pub(crate) is_by_machine: bool,
    pub(crate) has_zones: bool,
    pub(crate) has_tls: bool,
    /// The port for members, if `--join` has one name for all first members.
    pub(crate) shared_port: Option<u16>,
    pub(crate) snapshots_often: bool,
    pub(crate) verifies_often: bool,
    /// Whether another rule than a majority may be in force.
    pub(crate) has_rules: bool,
}

impl World {
    /// The minimum election timeout in milliseconds.
    pub(crate) fn election_ms(&self) -> u32 {
        ELECTION_MS * self.terms.slowness
    }

    /// The maximum election timeout, in which the promises about progress are stated.
    pub(crate) fn election_max(&self) -> Duration {
        Duration::from_millis(2 * u64::from(self.election_ms()))
    }

    /// Members advertise names instead of addresses.
    pub(crate) fn use_names(&mut self, is_shared: bool) -> bool {
        let is_possible = self.backend.is_virtual() && self.model.clusters() == 0;
        if is_possible {
            self.faults.borrow_mut().shared_name = Some(0);
            self.setup.shared_port = is_shared.then_some(self.machine(1).addresses[1].port());
        }
        is_possible
    }

    /// The flag with the addresses of these machines, if there are any.
    pub(crate) fn seeds_flag<'a>(&self, machines: impl Iterator<Item = &'a Machine>) -> Vec<String> {
        let mut seen = BTreeSet::new();
        let seeds = Vec::from_iter(
            machines.map(|machine| self.seed_address(machine)).filter(|seed| seen.insert(seed.clone())),
        );
        if seeds.is_empty() { Vec::new() } else { vec![format!("--join={}", seeds.join(","))] }
    }

    /// The address by which `--join` names this machine.
    pub(crate) fn seed_address(&self, machine: &Machine) -> String {
        match self.setup.shared_port.zip(self.faults.borrow().shared_name) {
            Some((port, count)) if machine.number <= count && machine.addresses[1].port() == port => {
                format!("{SHARED_NAME}:{port}")
            }
            _ => machine.peer(),
        }
    }

    /// Changes the setup of all nodes, which is possible only before the first start.
    pub(crate) fn set_up(&mut self, change: fn(&mut Setup) -> &mut bool) -> bool {
        self.model.clusters() == 0 && !std::mem::replace(change(&mut self.setup), true)
    }

    /// The flags for the next start of a machine.
    pub(crate) fn flags(&mut self, number: u8) -> Result<Vec<String>, Trouble> {
        let (setup, election_ms) = (self.setup, self.election_ms());
        let mut flags = vec![
            "--heartbeat-ms=50".to_owned(),
            format!("--election-min-ms={election_ms}"),
            format!("--request-timeout-ms={}", 10 * election_ms),
            "--snapshot-keep=0".to_owned(),
            match setup.is_by_machine {
                true => format!("--machine={number}"),
                false => format!("--id={}", self.machine(number).id),
            },
        ];
        flags.extend(setup.snapshots_often.then(|| "--snapshot-every=2".to_owned()));
        flags.extend(setup.verifies_often.then(|| format!("--verify-every={}s", VERIFY_EVERY.as_secs())));
        let zone = ZONES.get(usize::from(number) - 1).filter(|_| setup.has_zones);
        flags.extend(zone.map(|zone| format!("--zone={zone}")));
        let machine = self.machine(number);
        let (priority, wants_disk) = (machine.priority, machine.wants_disk);
        if !machine.has_data() {
            self.disk(number).is_log_only = self.machine(number).wants_log_only;
            // A cluster refuses a new node that is older than all its members.
            deployment(|all| {
                all.releases.extend(all.releases.values().max().map(|newest| (number.into(), *newest)))
            });
        }
        let disk = self.disk(number);
        flags.extend(disk.is_log_only.then(|| "--log-only".to_owned()));
        flags.extend((priority > 0 && !disk.is_log_only).then(|| format!("--priority={priority}")));
        // A directory remembers where its state is.
        disk.moves_to_disk = wants_disk && !disk.is_on_disk;
        flags.extend(disk.moves_to_disk.then(|| "--state=disk".to_owned()));
        if setup.has_tls {
            let name = self.certificate_name(number);
            if self.machine(number).certified != Some(name) {
                self.certify(number, YEAR)?;
            }
            let (ca, dir) = (self.dir.join("tls/ca.pem"), &self.machine(number).dir);
            let files = [("ca", ca), ("cert", dir.join("node.pem")), ("key", dir.join("node.key"))];
            flags.extend(files.map(|(name, file)| format!("--peer-{name}={}", file.display())));
        }
        Ok(flags)
    }

    /// An id for a new node on this machine that an offline command creates.
    pub(crate) fn id_to_restore(&mut self, number: u8) -> u64 {
        match self.setup.is_by_machine {
            true => u64::from(number) * MACHINE_IDS + self.next(),
            false => self.machine(number).id,
        }
    }

    fn certificate_name(&mut self, number: u8) -> u64 {
        if self.setup.is_by_machine { number.into() } else { self.machine(number).id }
    }

    /// Gives a machine a new certificate, which is valid for this many days from the real date.
    pub(crate) fn certify(&mut self, number: u8, days: u16) -> Result<(), Trouble> {
        let (folder, name) = (self.dir.join("tls"), self.certificate_name(number));
        let (dir, id, days) = (folder.display().to_string(), name.to_string(), days.to_string());
        if !self.backend.exists(&folder) {
            self.command(&["tls", "init", "--dir", &dir], &[])?;
        }
        let done = self.command(&["tls", "issue", &id, "--days", &days, "--dir", &dir], &[])?;
        if !done.is_ok() {
            return Err(Trouble::Cannot(format!("cannot issue a certificate: {}", done.error)));
        }
        for end in ["key", "pem"] {
            let to = self.machine(number).dir.join(format!("node.{end}"));
            self.backend.rename(&folder.join(format!("node-{name}.{end}")), &to)?;
        }
        let machine = self.machine(number);
        (machine.certified, machine.has_expired) = (Some(name), false);
        Ok(())
    }

    /// The nodes of a machine keep their state on disk from now on. One that runs takes a snapshot and restarts. So its log is purged,
    /// which would take a state on disk many megabytes.
    pub(crate) fn move_to_disk(&mut self, number: u8) -> Result<bool, Trouble> {
        if std::mem::replace(&mut self.machine(number).wants_disk, true) {
            return Ok(false);
        }
        if self.awake().contains(&number) {
            self.haste = None;
            self.command(&["snapshot"], &[number])?;
            self.stop(number)?;
            self.start_as_usual(number)?;
        }
        Ok(true)
    }

    /// The node of a machine gets a higher priority than all others.
    pub(crate) fn prefer(&mut self, number: u8) -> Result<bool, Trouble> {
        let priority =
            self.machines.iter().map(|machine| machine.priority).max().unwrap_or(0).saturating_add(1);
        let machine = self.machine(number);
        machine.priority = priority;
        let (id, runs, servers) = (machine.id.to_string(), machine.runs(), self.awake());
        if runs && !servers.is_empty() {
            self.command(&["member", "set", &id, "--priority", &priority.to_string()], &servers)?;
        }
        Ok(true)
    }

    pub(crate) fn set_rule(&mut self, rule: u8) -> Result<bool, Trouble> {
        let servers = self.awake();
        let Some(rule) = RULES.get(usize::from(rule) - 1).filter(|_| !servers.is_empty()) else {
            return Ok(false);
        };
        self.setup.has_rules = true;
        Ok(self.command(&["member", "rule", rule], &servers)?.is_ok())
    }
}
