//! Faults of real machines: small disks in memory, proxies between them, and what the preloaded library does.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::{self, File};
use std::io;
use std::net::SocketAddr;
use std::os::unix::fs::{FileExt as _, symlink};
use std::path::PathBuf;
use std::sync::Arc;

use super::Processes;
use super::journal::undo;
use super::mounts::Mount;
use super::proxy::{Cut, Gate, Proxy, source_of};
use crate::acts::{Acts, Verb};
use crate::faults::Faults;
use crate::preload::Library;
use crate::server::backend::{Files as _, Hardware};
use crate::server::machine::Machine;

/// Attempts to fill the disk of a node that writes.
const FILL_ATTEMPTS_MAX: usize = 20;

/// What the machines have for the faults of one sequence. Without such faults, they run on the plain system.
#[derive(Default)]
pub(super) struct Equipment {
    can_mount: bool,
    /// Decides how links are cut.
    seed: u64,
    proxy: Option<Arc<Proxy>>,
    gates: BTreeMap<u8, Gate>,
    library: Option<PathBuf>,
    journals: bool,
    /// The small disks of each machine. A second one is for its state.
    mounts: BTreeMap<u8, Vec<Mount>>,
    /// Number of files that have lost unsynced writes.
    pub(super) undone: u64,
}

impl Equipment {
    pub(super) fn new(library: Option<&Library>, can_mount: bool, seed: u64) -> Self {
        Self { library: library.map(Library::path), can_mount, seed, ..Self::default() }
    }

    /// The variables for the preloaded library.
    pub(super) fn environment(&self, machine: &Machine) -> Vec<(&'static str, OsString)> {
        let Some(library) = self.library.clone() else { return Vec::new() };
        let mut all = vec![
            ("LD_PRELOAD", library.into()),
            ("QUORATE_CLUSTER_SWITCHES", machine.dir.join("switches").into()),
            ("QUORATE_CLUSTER_SOURCE", source_of(machine.number).to_string().into()),
        ];
        all.extend(self.journals.then(|| ("QUORATE_CLUSTER_JOURNAL", journal(machine).into())));
        all
    }
}

impl Processes {
    /// If links have faults, the address for members is that of a proxy, and the node listens on the next port. Returns its flags.
    pub(super) fn behind_proxy(&self, machine: &Machine, flags: &[String]) -> io::Result<Vec<String>> {
        let (mut equipment, [_, peer]) = (self.equipment.borrow_mut(), machine.addresses);
        let Some(proxy) = equipment.proxy.clone() else { return Ok(flags.to_vec()) };
        let target = SocketAddr::new(peer.ip(), peer.port() + 1);
        if equipment.gates.get(&machine.number).is_none_or(|gate| gate.address != peer) {
            equipment
                .gates
                .insert(machine.number, self.runtime.block_on(proxy.gate(machine.number, peer, target))?);
        }
        let others = flags.iter().filter(|flag| !flag.starts_with("--peer-listen=")).cloned();
        Ok(others.chain([format!("--peer-listen={target}"), format!("--peer-advertise={peer}")]).collect())
    }
}

impl Hardware for Processes {
    fn equip(&self, machines: &[Machine], acts: &Acts) -> io::Result<()> {
        let mut equipment = self.equipment.borrow_mut();
        let journals = acts.has(&[Verb::PowerFail, Verb::PowerFailAll]);
        let has_link_faults = acts.0.iter().any(|act| (Verb::Cut..=Verb::Mend).contains(&act.verb));
        let preloads =
            journals || has_link_faults || acts.has(&[Verb::Hang, Verb::Slow, Verb::NoFiles, Verb::Expire]);
        equipment.library.take_if(|_| !preloads);
        equipment.proxy = (has_link_faults && equipment.library.is_some()).then(Arc::default);
        equipment.journals = journals && equipment.library.is_some();
        for machine in machines {
            fs::create_dir_all(machine.volume())?;
            let fills = |verb, number| matches!(verb, Verb::Fill | Verb::Cramp) && number == machine.number;
            if equipment.can_mount && acts.0.iter().any(|act| fills(act.verb, act.machines()[0])) {
                let mount = Mount::new(&machine.volume()).map_err(io::Error::other)?;
                equipment.mounts.insert(machine.number, vec![mount]);
            }
        }
        Ok(())
    }

    fn supports(&self, verb: Verb) -> bool {
        let needs_simulation = matches!(
            verb,
            Verb::HangState | Verb::Throttle | Verb::Bandwidth | Verb::ClockAhead | Verb::ClockBack
        ) || (Verb::DropLarge..=Verb::Lookups).contains(&verb);
        !needs_simulation && self.equipment.borrow().library.is_some()
    }

    fn impose(&self, machines: &[Machine], faults: &Faults) -> io::Result<()> {
        let equipment = self.equipment.borrow();
        let cut =
            [Cut::Hold, Cut::Lose, Cut::Reset].get(equipment.seed as usize % 3).copied().unwrap_or_default();
        equipment.proxy.iter().for_each(|proxy| proxy.impose(faults, cut));
        for machine in machines.iter().filter(|_| equipment.library.is_some()) {
            let condition = faults.of(machine.number);
            let sync_ms = u16::try_from(condition.sync_time.as_millis()).unwrap_or(u16::MAX);
            let switches =
                [condition.hangs.into(), sync_ms, condition.lacks_descriptors.into(), faults.days_ahead]
                    .into_iter();
            // In place, because the node has mapped the file.
            let file = File::options()
                .create(true)
                .write(true)
                .truncate(false)
                .open(machine.dir.join("switches"))?;
            file.write_all_at(&switches.flat_map(u16::to_ne_bytes).collect::<Vec<u8>>(), 0)?;
        }
        Ok(())
    }

    fn free(&self, machine: &Machine) -> Option<u64> {
        self.equipment.borrow().mounts.get(&machine.number)?.iter().map(Mount::free).min()
    }

    fn leave(&self, machine: &Machine, free: u64) -> io::Result<()> {
        let equipment = self.equipment.borrow();
        let mounts = equipment.mounts.get(&machine.number).map_or(&[][..], Vec::as_slice);
        // Only one of its disks is filled at a time, because the link changes only while both have space.
        let mount = if machine.data().join("state").is_symlink() { mounts.last() } else { mounts.first() };
        let Some(mount) = mount else { return Ok(()) };
        let attempts =
            (1..FILL_ATTEMPTS_MAX).fold(mount.leave(free), |done, _| done.or_else(|_| mount.leave(free)));
        attempts.map_err(io::Error::other)
    }

    fn can_move_state(&self, machine: &Machine) -> bool {
        let equipment = self.equipment.borrow();
        // The journal tells files apart by their inodes, which are unique only on one disk.
        !equipment.journals && equipment.mounts.get(&machine.number).is_some_and(|mounts| mounts.len() == 1)
    }

    fn move_state(&self, machine: &Machine) -> io::Result<()> {
        let (state, apart) = (machine.data().join("state"), machine.dir.join("state-disk"));
        fs::create_dir(&apart)?;
        let mount = Mount::new(&apart).map_err(io::Error::other)?;
        self.equipment.borrow_mut().mounts.entry(machine.number).or_default().push(mount);
        self.copy(&state, &apart.join("state"))?;
        self.remove(&state)?;
        symlink(apart.join("state"), state)
    }

    fn lose_unsynced(&self, machine: &Machine) -> io::Result<bool> {
        let Ok(noted) = fs::read(journal(machine)) else { return Ok(false) };
        self.equipment.borrow_mut().undone += undo(&noted, &machine.volume())?;
        self.sync_all(machine).map(|()| true)
    }

    fn sync_all(&self, machine: &Machine) -> io::Result<()> {
        if journal(machine).exists() { fs::remove_file(journal(machine)) } else { Ok(()) }
    }

    fn fail_power_at(&self, _: &Machine, _: Option<u8>) -> bool {
        false
    }

    fn has_power_failed(&self, _: &Machine) -> bool {
        false
    }
}

/// The file with what a power failure would undo.
fn journal(machine: &Machine) -> PathBuf {
    machine.dir.join("journal")
}
