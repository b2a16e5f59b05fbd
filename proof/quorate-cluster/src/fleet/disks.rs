//! Disks that are full, too small for a snapshot, or damaged.

use std::collections::BTreeSet;
use std::io;
use std::time::Duration;

use quorate_host::{StoredFile as _, fs};
use quorate_node::fleet::{GroupId, HealthProblem, Placement};
use quorate_node::testing::Random;
use tokio::time::sleep;

use crate::acts::{Act, Verb};
use crate::fleet::checks::{answer, settled_groups, unless, until};
use crate::fleet::ledger::Load;
use crate::fleet::model::Change;
use crate::fleet::on_disk::{copy_engine, damage_slot, engines, is_on_disk, replace_engine};
use crate::fleet::play::{CROWD, Play, pick};
use crate::fleet::program::{DATA, Machine};
use crate::fleet::record::{self, count};
use crate::fleet::recovery::has_quorum_without;
use crate::promise::{Promise, Verdict, Violation, ensure};
use crate::simulation::events::note;

/// The groups of `overflow`: one whose snapshot does not fit on a machine, and one that depends on that machine.
const LARGE: GroupId = 90;
const SMALL: GroupId = 91;
/// Size of that snapshot, and the free space of that machine, in KiB.
const LARGE_KIB: u64 = 6 << 10;
const FREE_KIB: u64 = 5 << 10;
/// Time for which the leader tries to send that snapshot, and its maximum attempts in that time.
const OVERFLOW_TIME: Duration = Duration::from_secs(2);
const OVERFLOW_ATTEMPTS_MAX: i64 = 6;
/// The groups of `rot`: one that turns the log over, and an idle one with a command that the collector must copy.
const BUSY: GroupId = 92;
const IDLE: GroupId = 93;
const IDLE_COMMAND: &str = "this command rots";
/// Size of the commands that turn the log over, in bytes.
const FILLER_BYTES: usize = 32 << 10;

impl Play<'_> {
    /// While disks are full and nothing else is wrong, a group takes one of its ways out behind ordinary commands: a command that
    /// frees space, a move to the machines with space, or its removal.
    pub(crate) async fn escape(&mut self, group: GroupId, act: Act) -> Verdict {
        let with_space = Vec::from_iter(self.cluster.healthy());
        let is_poisoned = record::with(|record| !record.poisoned.is_empty());
        if !self.is_settled || is_poisoned || !self.cluster.is_only_full() || with_space.is_empty() {
            return Ok(());
        }
        if !settled_groups().contains_key(&group) {
            return Ok(());
        }
        let (at, clients) = (pick(&mut self.random, &with_space), self.cluster.clients.clone());
        for _ in 0..2 {
            drop(answer(clients.write(at, group, Load::None, false)).await);
            // The followers need a moment to notice that they are full.
            sleep(Duration::from_millis(self.random.pick([0, 300]))).await;
        }
        count("ways out of full disks", 1);
        if act.has("by=trim") {
            let trim = async || answer(clients.write(at, group, Load::Trim, false)).await;
            return self.explained(group, until(Promise::Space, trim).await.map(drop)).await;
        }
        self.unsettle();
        let target = Placement::voters(with_space.into_iter().take(3));
        let change = if act.has("by=move") { Change::Place(target) } else { Change::Remove };
        self.complete(Promise::Space, at, group, change).await
    }

    /// Moves a group to a machine on which its snapshot does not fit, and takes the move back. Another group there serves all the time.
    pub(crate) async fn overflow(&mut self, machine: Machine) -> Verdict {
        let Some(others) = self.others(machine) else { return Ok(()) };
        self.calm().await?;
        self.unsettle();
        let (source, clients) = (pick(&mut self.random, &others), self.cluster.clients.clone());
        self.complete(Promise::Serves, source, SMALL, Change::Create(Placement::voters([machine]))).await?;
        self.complete(Promise::Serves, source, LARGE, Change::Copy(Placement::voters([source]), LARGE_KIB))
            .await?;
        self.cluster.limit_space(machine, FREE_KIB << 10)?;
        let failed_before = self.failed_snapshots().await?;
        drop(clients.change(source, LARGE, Change::Place(Placement::voters([source, machine]))));
        let serves = async || {
            let write = async || answer(clients.write(source, SMALL, Load::None, false)).await;
            self.explained(SMALL, until(Promise::Space, write).await).await
        };
        sleep(OVERFLOW_TIME).await;
        let attempts = self.failed_snapshots().await? - failed_before;
        serves().await?;
        ensure(attempts <= OVERFLOW_ATTEMPTS_MAX, Promise::Space, || {
            format!("a snapshot that does not fit is sent {attempts} times in {OVERFLOW_TIME:?}")
        })?;
        count("snapshots that did not fit", 1);
        self.complete(Promise::Space, source, LARGE, Change::Place(Placement::voters([source]))).await?;
        serves().await?;
        if let Some(target) = others.into_iter().find(|other| *other != source && is_on_disk(source)) {
            // A slot has no snapshot file, and a full disk cannot take one.
            self.fault(Verb::Fill, source, 0);
            self.complete(Promise::Space, target, LARGE, Change::Place(Placement::voters([target]))).await?;
            self.fault(Verb::Heal, 0, 0);
        }
        self.complete(Promise::Space, source, LARGE, Change::Remove).await?;
        self.complete(Promise::Space, source, SMALL, Change::Remove).await?;
        // The balancer would avoid the small disk, which the model takes for a healthy one.
        self.fault(Verb::Heal, 0, 0);
        Ok(())
    }

    /// The snapshots that the nodes have sent, less those that they have installed, such as for the moves of the balancer. Only
    /// differences count, because the counters of a node begin at its start.
    async fn failed_snapshots(&self) -> Result<i64, Violation> {
        let mut failed = 0;
        for node in self.cluster.ids() {
            let counters = until(Promise::Serves, async || self.status(node).await).await?.counters;
            failed += counters.snapshots_sent as i64 - counters.snapshots_installed as i64;
        }
        Ok(failed)
    }

    /// Changes a byte in a segment or a snapshot of the groups, or damages the engine. The node repairs all replicas whose groups have a
    /// quorum without it, and `Fleet::recover` the others.
    ///
    /// A node that runs notices damage only when it reads it. So the machine `behind` misses commands before, and needs them afterwards.
    pub(crate) async fn damage(&mut self, machine: Machine, act: Act, behind: Machine) -> Verdict {
        let replaces_engine = act.has("file=engine") || act.has("file=older-engine");
        let is_in_slot = act.has("file=slot") || act.has("file=cold-slot");
        let has_file = is_on_disk(machine) || !replaces_engine && !is_in_slot;
        let Some(others) = self.others(machine).filter(|_| has_file) else { return Ok(()) };
        self.calm().await?;
        let (groups, lost) = (settled_groups(), BTreeSet::from([machine]));
        let here = groups.range(..CROWD).filter(|(_, placed)| placed.nodes().any(|at| at == machine));
        let (safe, needy): (Vec<_>, Vec<_>) = here.partition(|(_, placed)| has_quorum_without(placed, &lost));
        let [safe, needy] =
            [safe, needy].map(|some| Vec::from_iter(some.into_iter().map(|(group, _)| *group)));
        let older = if act.has("file=older-engine") {
            self.cluster.offline(machine, copy_engine)?
        } else {
            Vec::new()
        };
        let runs = others.contains(&behind) && !replaces_engine;
        if runs {
            self.fault(Verb::Kill, behind, 0);
        }
        for group in safe.iter().chain(&needy) {
            let commands = self.random.pick([2, 8, 25]);
            // An older engine mostly lacks entries that these commands purge from the log.
            self.burst(*group, if replaces_engine { 40 + commands } else { commands }).await;
        }
        self.wait().await;
        if !runs {
            // No log can tell damage in its last record from a torn write, until the mark of an idle writer follows it on the disk.
            sleep(Duration::from_millis(100)).await;
            self.cluster.machine(machine).sync_all();
            let end = self.random.pick([Verb::Kill, Verb::PowerFail]);
            self.fault(end, machine, 0);
        }
        let (suffix, random) = (if act.has("file=snapshot") { ".snap" } else { ".seg" }, &mut self.random);
        let is_damaged = self.cluster.offline(machine, || match replaces_engine {
            true => replace_engine(older).map(|()| true),
            false if is_in_slot => damage_slot(random, act.has("file=cold-slot")),
            false => damage_file(suffix, random),
        })?;
        engines(|all| all.damaged.insert(machine));
        count(
            if runs { "files damaged under a node" } else { "files damaged before a start" },
            is_damaged.into(),
        );
        self.fault(Verb::Heal, 0, 0);
        if runs {
            sleep(Duration::from_secs(1)).await;
            self.repairs_while_running(machine, &safe).await?;
            // No damage may stay unnoticed until later acts make this replica the last one.
            self.fault(Verb::Kill, machine, 0);
            self.fault(Verb::Start, machine, 0);
        }
        self.until_member(machine).await?;
        let endangered = self.endangered(&groups, &lost).await?;
        let at = pick(&mut self.random, &others);
        self.recover(at, &endangered).await?;
        self.check().await
    }

    /// Damages an entry of a stopped replica under a running node. No snapshot can replace it, and only the collector of the shared log ever reads it again.
    pub(crate) async fn rot(&mut self, machine: Machine) -> Verdict {
        let Some(&[first, second, ..]) = self.others(machine).as_deref() else { return Ok(()) };
        self.calm().await?;
        for group in [BUSY, IDLE] {
            let placement = Placement::voters([machine, first, second]);
            self.complete(Promise::Serves, machine, group, Change::Create(placement)).await?;
        }
        let (load, clients) = (Load::Passing(IDLE_COMMAND.to_owned()), self.cluster.clients.clone());
        drop(answer(clients.write(first, IDLE, load, false)).await);
        // The collector copies recent entries from memory.
        self.fault(Verb::Kill, machine, 0);
        self.fault(Verb::Start, machine, 0);
        self.check().await?;
        record::with(|record| record.poisoned.insert((machine, IDLE)));
        drop(answer(clients.write(first, IDLE, Load::None, false)).await);
        sleep(Duration::from_millis(200)).await;
        engines(|all| all.damaged.insert(machine));
        count("entries of idle groups damaged", self.cluster.offline(machine, damage_idle_command)?);
        self.repairs_while_running(machine, &[BUSY]).await?;
        self.unsettle();
        self.check().await?;
        self.unsettle();
        for group in [BUSY, IDLE] {
            self.complete(Promise::Serves, machine, group, Change::Remove).await?;
        }
        self.check().await
    }

    /// Turns the shared log over, which the damage must not keep from being collected. The replicas of the `safe` groups run in the end.
    async fn repairs_while_running(&mut self, machine: Machine, safe: &[GroupId]) -> Verdict {
        let Some(group) = safe.first().copied() else { return Ok(()) };
        let limit = self.cluster.log_bytes();
        for _ in 0..limit * 5 / 2 / FILLER_BYTES as u64 {
            let load = Load::Passing("f".repeat(FILLER_BYTES));
            drop(answer(self.cluster.clients.write(machine, group, load, false)).await);
        }
        let is_collected = async || {
            let status = self.status(machine).await?;
            unless(status.log_bytes <= self.cluster.log_bytes_max(machine), || {
                format!("the log of node {machine} keeps growing: {status:?}")
            })
        };
        until(Promise::Frees, is_collected).await?;
        for group in safe {
            let runs = async || match self.group_status(machine, *group).await?.illness {
                None | Some(HealthProblem::MemberAway { .. }) => Ok(()),
                Some(problem) => Err(format!("node {machine} does not repair it: {problem}")),
            };
            self.explained(*group, until(Promise::Copies, runs).await).await?;
        }
        Ok(())
    }
}

/// Changes each copy of [`IDLE_COMMAND`] in the shared log. Returns their number.
fn damage_idle_command() -> io::Result<u64> {
    let mut copies = 0;
    for entry in
        fs::list(format!("{DATA}/groups"))?.into_iter().filter(|entry| entry.name().ends_with(".seg"))
    {
        let bytes = fs::read(&entry.path)?;
        if let Some(at) = bytes.windows(IDLE_COMMAND.len()).position(|it| it == IDLE_COMMAND.as_bytes()) {
            fs::OpenOptions::new().write(true).open(&entry.path)?.write_at(b"T", at as u64)?;
            copies += 1;
        }
    }
    Ok(copies)
}

/// Flips a bit in one of the groups' files with this suffix. Returns whether there is one.
fn damage_file(suffix: &str, random: &mut Random) -> io::Result<bool> {
    let mut files = Vec::new();
    for entry in
        fs::list(format!("{DATA}/groups"))?.into_iter().filter(|entry| entry.name().ends_with(suffix))
    {
        let bytes = fs::read(&entry.path)?;
        // Segments are allocated ahead, and end with zeroes.
        files.extend(bytes.iter().rposition(|byte| *byte != 0).map(|last| (entry.path, bytes, last)));
    }
    let Some((path, bytes, last)) = files.get(random.below(files.len() as u64) as usize) else {
        return Ok(false);
    };
    let offset = random.below(*last as u64 + 1);
    let byte = bytes.get(offset as usize).copied().unwrap_or(0) ^ (1 << random.below(8));
    note(format_args!("damage at byte {offset} of {last} in {}", path.display()));
    fs::OpenOptions::new().write(true).open(path)?.write_at(&[byte], offset)?;
    Ok(true)
}
