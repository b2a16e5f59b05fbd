//! The machines of a run, their nodes, and their faults.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::time::Duration;

use quorate_host::fs;
use quorate_node::fleet::Limits;
use quorate_node::testing::{Process, Random, SimulatedMachine, World};
use quorate_node::tls::Authority;
use tokio::time::Instant;

use crate::acts::{Act, Verb};
use crate::faults::Faults;
use crate::fleet::MACHINES;
use crate::fleet::clients::Clients;
use crate::fleet::on_disk::{ENGINE, engines};
use crate::fleet::program::{DATA, Machine, Program, install_certificate};
use crate::fleet::record::{self, count};
use crate::promise::{Promise, Verdict, Violation};
use crate::simulation::events::note;
use crate::simulation::{self, Timing, address};

/// The quota of a group in most runs, in bytes.
pub(crate) const QUOTA_BYTES: u64 = 256 << 10;
const DISK_BYTES: u64 = 64 << 20;
/// The size of a disk for the default limits.
const LARGE_DISK_BYTES: u64 = 64 << 30;
/// Time after the start of a node in which the others may not have stored that start yet.
const FIRST_HANDSHAKE_MAX: Duration = Duration::from_millis(500);

pub(crate) struct Cluster<'a> {
    world: &'a World,
    program: Program,
    timing: Timing,
    disk_bytes: u64,
    /// `None` without TLS.
    authority: Option<Authority>,
    pub(crate) clients: Clients,
    /// Without those that were removed.
    nodes: BTreeMap<Machine, Node>,
    last_node: Machine,
}

struct Node {
    machine: SimulatedMachine,
    process: Process,
    is_halted: bool,
    is_stopping: bool,
    /// Whether its power will fail at one of the next changes of its disk.
    loses_power: bool,
    is_full: bool,
    /// When its process started.
    started: Instant,
    /// Since when it has no file descriptors.
    without_files_since: Option<Instant>,
    /// When its power last failed. For a failure between two writes, this is the time of the next start.
    power_failed: Option<Instant>,
}

impl<'a> Cluster<'a> {
    pub(crate) fn new(world: &'a World, random: &mut Random, verifies_often: bool) -> Self {
        let mut limits = Limits::default();
        limits.log_bytes = random.pick([128 << 10, 128 << 10, 1 << 20]);
        limits.group_bytes = random.pick([QUOTA_BYTES, QUOTA_BYTES, 16 * QUOTA_BYTES]);
        limits.snapshots = random.pick([1, 4]);
        limits.workers = random.pick([1, 2, 64]);
        let program = Program {
            snapshots: Some((random.pick([5, 20, 1000]), random.pick([0, 3, 50]))),
            last_voter: None,
            limits,
            has_machine_ids: false,
            has_tls: false,
            verifies_often,
        };
        let [sync, delay] = [[0, 0, 2, 8], [0, 1, 1, 5]].map(|ms| Duration::from_millis(random.pick(ms)));
        let timing = Timing { sync, delay };
        note(format_args!("{program:?}, {timing:?}"));
        let (clients, nodes) = Default::default();
        Self { world, program, timing, disk_bytes: DISK_BYTES, authority: None, clients, nodes, last_node: 0 }
    }

    /// Replaces the small limits of the seed, with which thousands of groups would do little but write snapshots.
    pub(crate) fn use_defaults(&mut self) {
        self.program = Program { snapshots: None, limits: Limits::default(), ..self.program };
        self.timing = Timing { sync: Duration::from_millis(2), delay: Duration::from_millis(1) };
        self.disk_bytes = LARGE_DISK_BYTES;
    }

    /// Call this before the first node starts.
    pub(crate) fn configure(
        &mut self,
        has_machine_ids: bool,
        has_tls: bool,
        last_voter: Option<Machine>,
    ) -> Verdict {
        self.program = Program { has_machine_ids, has_tls, last_voter, ..self.program };
        self.authority = has_tls
            .then(Authority::create)
            .transpose()
            .map_err(|why| Violation(Promise::Runs, why.to_string()))?;
        record::faults(|faults| faults.has_certificates = has_tls);
        count("clusters with TLS", has_tls.into());
        Ok(())
    }

    pub(crate) fn has_machine_ids(&self) -> bool {
        self.program.has_machine_ids
    }

    pub(crate) fn verifies_often(&self) -> bool {
        self.program.verifies_often
    }

    /// The quota of each group, in bytes.
    pub(crate) fn group_bytes(&self) -> u64 {
        self.program.limits.group_bytes
    }

    /// The number of voters in the catalog. `None` if all nodes join as voters.
    pub(crate) fn catalog_voters(&self) -> Option<usize> {
        self.program.last_voter.map(|last| last as usize)
    }

    pub(crate) fn is_alive(&self, id: Machine) -> bool {
        self.nodes.get(&id).is_some_and(|node| node.process.is_alive())
    }

    pub(crate) fn ids(&self) -> Vec<Machine> {
        self.nodes.keys().copied().collect()
    }

    /// Starts a node on a new machine, unless all numbers are used.
    pub(crate) fn add(&mut self) -> Result<Option<Machine>, Violation> {
        if self.last_node == MACHINES {
            return Ok(None);
        }
        self.last_node += 1;
        let (id, machine) = (self.last_node, self.machine(self.last_node));
        if let Some(authority) = &self.authority {
            self.offline(id, || install_certificate(authority, id))?;
        }
        let process = self.run(id, &machine);
        self.nodes.insert(id, Node::new(machine, process));
        self.mend(id);
        self.impose();
        Ok(Some(id))
    }

    /// Works on the files of a machine at once, and syncs them.
    pub(crate) fn offline<T, E: Display>(
        &self,
        id: Machine,
        work: impl FnOnce() -> Result<T, E>,
    ) -> Result<T, Violation> {
        let machine = self.machine(id);
        let result = machine.with(work);
        machine.sync_all();
        result.map_err(|error| Violation(Promise::Runs, format!("on machine {id}: {error}")))
    }

    /// Deletes the data directory of a machine, if it has one.
    pub(crate) fn erase(&self, id: Machine) -> Verdict {
        self.offline(id, || if fs::exists(DATA) { fs::remove_dir_all(DATA) } else { Ok(()) })
    }

    /// Ends a node permanently.
    pub(crate) fn discard(&mut self, id: Machine) {
        self.inflict(Verb::PowerFail, id, 0);
        self.nodes.remove(&id);
    }

    /// Ends a node permanently, and leaves its machine on. Packets to a machine without power wait, which slows each round of the world.
    pub(crate) fn discard_process(&mut self, id: Machine) {
        if let Some(node) = self.nodes.remove(&id) {
            node.process.kill();
            node.machine.start().kill();
        }
    }

    /// Lets a node run: continues it, or starts it again.
    pub(crate) fn start(&mut self, id: Machine) {
        let is_poisoned = record::with(|record| record.poisoned.iter().any(|(node, _)| *node == id));
        let Some(node) = self.nodes.get(&id) else { return };
        let (mut process, mut started) = (node.process.clone(), node.started);
        let has_lost_power = node.loses_power && !node.machine.is_on();
        count("power failures between two writes", has_lost_power.into());
        if node.is_stopping || is_poisoned || !process.is_alive() {
            process.kill();
            engines(|all| all.armed.retain(|node, act| *node != id || act.verb != Verb::EngineError));
            record::with(|record| record.poisoned.retain(|(node, _)| *node != id));
            (process, started) = (self.run(id, &node.machine), Instant::now());
        }
        process.resume();
        let Some(node) = self.nodes.get_mut(&id) else { return };
        (node.process, node.started, node.is_halted, node.is_stopping) = (process, started, false, false);
        node.power_failed = has_lost_power.then(Instant::now).or(node.power_failed);
    }

    /// Starts a node that should end at once, and returns its error.
    pub(crate) async fn refusal(&self, id: Machine) -> Option<String> {
        let (process, node) =
            (self.machine(id).start(), self.program.run(id, self.ids(), self.clients.connect(id)));
        let ended = tokio::time::timeout(Duration::from_secs(5), process.run(node)).await;
        process.kill();
        ended.ok()??.err()
    }

    fn heal(&mut self) {
        record::faults(Faults::heal);
        record::with(|record| record.failed.clear());
        self.impose();
        for id in self.ids() {
            self.start(id);
            self.mend(id);
        }
    }

    /// The last power failure of a machine that is still part of the cluster.
    pub(crate) fn last_power_failure(&self) -> Option<Instant> {
        self.nodes.values().filter_map(|node| node.power_failed).max()
    }

    /// Begins or ends a fault.
    pub(crate) fn inflict(&mut self, verb: Verb, id: Machine, number: u64) {
        let all = self.ids();
        match (verb, self.nodes.get_mut(&id)) {
            (Verb::Start, _) => self.start(id),
            (Verb::Heal, _) => self.heal(),
            (Verb::Kill, Some(node)) => node.process.kill(),
            (Verb::Stop, Some(node)) => {
                node.is_stopping = true;
                drop(self.clients.call(id, |fleet| async move { fleet.shutdown().await }));
            }
            (Verb::Halt, Some(node)) => {
                node.process.halt();
                node.is_halted = true;
            }
            (Verb::PowerFail, Some(node)) => {
                node.machine.fail_power();
                node.power_failed = Some(Instant::now());
            }
            (Verb::PowerFailAt, Some(node)) => {
                node.machine.fail_power_after(Some(number - 1));
                node.loses_power = true;
            }
            (Verb::PowerFailIn, Some(node)) => node.loses_power = true,
            // Only a restart ends its effects.
            (Verb::EngineError, Some(node)) => node.is_stopping = true,
            (Verb::PowerFailAll, _) => all.into_iter().for_each(|id| self.inflict(Verb::PowerFail, id, 0)),
            (Verb::ClockRate, Some(node)) => {
                node.machine.set_clock_rate((number * 10).try_into().unwrap_or(u32::MAX))
            }
            (Verb::Fill, Some(node)) => {
                node.machine.disk(DATA).set_capacity(Some(0));
                node.is_full = true;
            }
            _ if verb.is_fault() => {
                record::faults(|faults| faults.apply(Act::new(verb, &[id, number]), &all));
                self.impose();
            }
            _ => {}
        }
    }

    pub(crate) async fn interrupt(&mut self, act: Act) {
        simulation::interrupt(self.world, act, &self.ids()).await;
        self.impose();
    }

    /// Shrinks a sound disk so that this many bytes are free.
    pub(crate) fn limit_space(&self, id: Machine, free_bytes: u64) -> Verdict {
        let used = self.disk_bytes - self.offline(id, || fs::File::open(DATA)?.free())?;
        self.machine(id).disk(DATA).set_capacity(Some(used + free_bytes));
        Ok(())
    }

    /// Nodes that run on a good disk, and all reach each other.
    pub(crate) fn healthy(&self) -> BTreeSet<Machine> {
        let healthy = self.nodes.iter().filter(|(id, node)| self.works(**id) && !node.is_full);
        healthy.map(|(id, _)| *id).collect()
    }

    /// Nodes that run and can store entries, whatever their states and their links are.
    pub(crate) fn storing(&self) -> BTreeSet<Machine> {
        let storing = self.nodes.iter().filter(|(id, node)| self.has_working_log(**id) && !node.is_full);
        storing.map(|(id, _)| *id).collect()
    }

    /// Whether full disks are the only faults.
    pub(crate) fn is_only_full(&self) -> bool {
        self.nodes.keys().all(|id| self.works(*id))
    }

    /// The fit nodes that reach each node which the fit ones may follow.
    pub(crate) fn callers(&self) -> Vec<Machine> {
        let healthy = self.healthy();
        let is_cut = |one, other| self.is_cut(one, other);
        let heard: Vec<_> =
            self.ids().into_iter().filter(|id| healthy.iter().any(|to| !is_cut(*id, *to))).collect();
        healthy.into_iter().filter(|id| !heard.iter().any(|other| is_cut(*id, *other))).collect()
    }

    /// Whether a link fails in either direction.
    pub(crate) fn is_cut(&self, one: Machine, other: Machine) -> bool {
        let is_blocked =
            |from, to| record::faults(|faults| faults.is_blocked(from, to)) || self.refuses(from, to);
        is_blocked(one, other) || is_blocked(other, one)
    }

    /// Whether a running node without file descriptors may refuse all connections with another one, which has started since.
    ///
    /// A node stores each start of a member before it completes a handshake with it, so that it can reject an older copy of that
    /// member's data directory. Without descriptors it cannot, and on a real machine it could not open a socket either. Its older
    /// connections last, so it goes on leading with the other members. This is a partial partition, like a cut between the two nodes.
    fn refuses(&self, id: Machine, other: Machine) -> bool {
        let node = self.nodes.get(&id).filter(|node| id != other && node.process.is_alive());
        let times = node.and_then(|node| node.without_files_since).zip(self.nodes.get(&other));
        times.is_some_and(|(since, other)| since < other.started + FIRST_HANDSHAKE_MAX)
    }

    /// The limit of each shared log, in bytes.
    pub(crate) fn log_bytes(&self) -> u64 {
        self.program.limits.log_bytes
    }

    /// The size to which a shared log must shrink. Each group may keep as many bytes of entries as its snapshot has, and as much garbage.
    pub(crate) fn log_bytes_max(&self, id: Machine) -> u64 {
        let snapshot_bytes: u64 = self.machine(id).with(|| {
            let files = fs::list(format!("{DATA}/groups")).unwrap_or_default();
            let snapshots = files.iter().filter(|file| file.name().ends_with(".snap"));
            snapshots.filter_map(|file| Some(fs::metadata(&file.path).ok()?.len)).sum()
        });
        // Records may take only half of the files: a segment of 16 KiB has a header of 4 KiB, and holds two commands of `burst`.
        2 * (self.log_bytes() + 2 * snapshot_bytes)
    }

    pub(crate) fn machine(&self, id: Machine) -> SimulatedMachine {
        self.world.machine(address(id))
    }

    /// Whether a node runs, and no fault but a full disk hinders it.
    pub(crate) fn works(&self, id: Machine) -> bool {
        self.can_answer(id) && !record::faults(|faults| faults.is_cut_off(id))
    }

    /// Whether a node runs and its disk works. Ignores its links.
    pub(crate) fn can_answer(&self, id: Machine) -> bool {
        self.has_working_log(id) && !record::faults(|faults| faults.of(id).state_hangs)
    }

    fn has_working_log(&self, id: Machine) -> bool {
        let runs = |node: &Node| {
            node.process.is_alive() && !node.is_halted && !node.is_stopping && !node.loses_power
        };
        self.nodes.get(&id).is_some_and(runs)
            && !record::with(|record| record.failed.contains(&id))
            && record::faults(|faults| faults.of(id).has_working_log())
    }

    pub(crate) fn impose(&mut self) {
        let faults = record::faults(|faults| faults.clone());
        simulation::impose(
            self.world,
            &faults,
            self.timing,
            &Vec::from_iter((1..=self.last_node).map(|id| (id, DATA))),
        );
        for (id, node) in &mut self.nodes {
            if faults.of(*id).state_hangs {
                node.machine.set_sync_time(format!("{DATA}/snapshots"), Duration::MAX);
                node.machine.set_sync_time(ENGINE, Duration::MAX);
            }
            let since = node.without_files_since.unwrap_or_else(Instant::now);
            node.without_files_since = faults.of(*id).lacks_descriptors.then_some(since);
        }
    }

    fn mend(&mut self, id: Machine) {
        let Some(node) = self.nodes.get_mut(&id) else { return };
        engines(|all| all.armed.remove(&id));
        node.machine.fail_power_after(None);
        node.machine.set_clock_rate(1000);
        node.machine.disk(DATA).set_capacity(Some(self.disk_bytes));
        (node.loses_power, node.is_full) = (false, false);
    }

    fn run(&self, id: Machine, machine: &SimulatedMachine) -> Process {
        let (process, jobs) = (machine.start(), self.clients.connect(id));
        let (own, node) = (process.clone(), self.program.run(id, self.ids(), jobs));
        drop(process.run(async move {
            if let Err(cause) = node.await {
                record::check(|_| Err(Violation(Promise::Runs, cause)));
            }
            own.kill();
        }));
        process
    }
}

impl Node {
    fn new(machine: SimulatedMachine, process: Process) -> Self {
        Self {
            machine,
            process,
            is_halted: false,
            is_stopping: false,
            loses_power: false,
            is_full: false,
            started: Instant::now(),
            without_files_since: None,
            power_failed: None,
        }
    }
}
