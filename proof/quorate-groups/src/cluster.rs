//! The machines of a run, their nodes, and their faults.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_node::fleet::{Fleet, Limits};
use quorate_node::testing::{Process, Random, SimulatedMachine, World};
use quorate_node::{Builder, NodeId, StartError, StopReason};
use tokio::sync::mpsc;

use crate::clients::{Clients, Job};
use crate::ledger::Ledger;
use crate::model::{Promise, Violation};
use crate::record::{self, address, count, note};

pub(crate) const DATA: &str = "/data";
pub(crate) const QUOTA_BYTES: u64 = 256 << 10;
const DISK_BYTES: u64 = 64 << 20;
/// Time limit of commands and reads. It is short, so that many end during a fault.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

pub(crate) struct Cluster<'a> {
    world: &'a World,
    options: Options,
    pub(crate) clients: Clients,
    /// Without those that were removed.
    nodes: BTreeMap<NodeId, Node>,
    last_node: NodeId,
    /// The directions in which no packet passes, each with the node that does not count as fit for that reason.
    cuts: BTreeMap<(NodeId, NodeId), NodeId>,
}

/// What the seed decides for all nodes. Heartbeats and elections have their default times.
#[derive(Clone, Copy, Debug)]
struct Options {
    snapshot_every: u64,
    snapshot_keep: u64,
    limits: Limits,
    sync_time: Duration,
}

struct Node {
    machine: SimulatedMachine,
    process: Process,
    is_halted: bool,
    is_stopping: bool,
    /// Whether its disk hangs, is full, or will lose its power.
    has_bad_disk: bool,
}

impl<'a> Cluster<'a> {
    pub(crate) fn new(world: &'a World, random: &mut Random) -> Self {
        let mut limits = Limits::default();
        limits.log_bytes = random.pick([128 << 10, 128 << 10, 1 << 20]);
        limits.group_bytes = QUOTA_BYTES;
        limits.snapshots = random.pick([1, 4]);
        limits.workers = random.pick([1, 2, 64]);
        let options = Options {
            snapshot_every: random.pick([5, 20, 1000]),
            snapshot_keep: random.pick([0, 3, 50]),
            limits,
            sync_time: Duration::from_millis(random.pick([0, 0, 2, 8])),
        };
        world.set_delay(Duration::from_millis(random.pick([0, 1, 1, 5])));
        note(format_args!("{options:?}"));
        let (clients, nodes, cuts) = Default::default();
        Self { world, options, clients, nodes, last_node: 0, cuts }
    }

    pub(crate) fn ids(&self) -> Vec<NodeId> {
        self.nodes.keys().copied().collect()
    }

    /// Starts a node on a new machine.
    pub(crate) fn add(&mut self) -> NodeId {
        self.last_node += 1;
        let (id, machine) = (self.last_node, self.world.machine(address(self.last_node)));
        let process = self.run(id, &machine);
        let node = Node { machine, process, is_halted: false, is_stopping: false, has_bad_disk: false };
        self.nodes.insert(id, node);
        self.mend_disk(id);
        id
    }

    /// Ends a node permanently.
    pub(crate) fn discard(&mut self, id: NodeId) {
        self.fail_power(id);
        self.nodes.remove(&id);
    }

    /// Lets a node run: continues it, or starts it again.
    pub(crate) fn start(&mut self, id: NodeId) {
        let is_poisoned = record::with(|record| record.poisoned.iter().any(|(node, _)| *node == id));
        let Some(node) = self.nodes.get(&id) else { return };
        let mut process = node.process.clone();
        count("power failures between two writes", (node.has_bad_disk && !node.machine.is_on()).into());
        if node.is_stopping || is_poisoned || !process.is_alive() {
            process.kill();
            record::with(|record| record.poisoned.retain(|(node, _)| *node != id));
            process = self.run(id, &node.machine);
        }
        process.resume();
        self.change(id, |node| (node.process, node.is_halted, node.is_stopping) = (process, false, false));
    }

    pub(crate) fn heal(&mut self) {
        for (from, to) in std::mem::take(&mut self.cuts).into_keys() {
            self.world.mend(address(from), address(to));
        }
        for id in self.ids() {
            self.start(id);
            self.mend_disk(id);
        }
    }

    pub(crate) fn kill(&mut self, id: NodeId) {
        self.change(id, |node| node.process.kill());
    }

    pub(crate) fn stop(&mut self, id: NodeId) {
        self.change(id, |node| node.is_stopping = true);
        drop(self.clients.call(id, |fleet| async move { fleet.shutdown().await }));
    }

    pub(crate) fn halt(&mut self, id: NodeId) {
        self.change(id, |node| {
            node.process.halt();
            node.is_halted = true;
        });
    }

    pub(crate) fn fail_power(&mut self, id: NodeId) {
        self.change(id, |node| node.machine.fail_power());
    }

    pub(crate) fn fail_power_after(&mut self, id: NodeId, changes: u64) {
        self.spoil_disk(id, |machine| machine.fail_power_after(Some(changes)));
    }

    pub(crate) fn hang(&mut self, id: NodeId) {
        self.spoil_disk(id, |machine| machine.set_sync_time("/", Duration::MAX));
    }

    pub(crate) fn fill(&mut self, id: NodeId) {
        self.spoil_disk(id, |machine| machine.disk(DATA).set_capacity(Some(0)));
    }

    pub(crate) fn slow(&mut self, id: NodeId, sync_time: Duration) {
        self.change(id, |node| node.machine.set_sync_time("/", sync_time));
    }

    pub(crate) fn cut(&mut self, from: NodeId, to: NodeId, victim: NodeId) {
        if from != to {
            let victim = self.cuts.get(&(to, from)).copied().unwrap_or(victim);
            self.cuts.entry((from, to)).or_insert(victim);
            self.world.cut(address(from), address(to));
        }
    }

    /// Nodes that run on a good disk, and all reach each other.
    pub(crate) fn fit(&self) -> BTreeSet<NodeId> {
        let is_fit = |node: &Node| {
            node.process.is_alive() && !node.is_halted && !node.is_stopping && !node.has_bad_disk
        };
        let fit = self.nodes.iter().filter(|(_, node)| is_fit(node)).map(|(id, _)| *id);
        fit.filter(|id| !self.cuts.values().any(|victim| victim == id)).collect()
    }

    /// The fit nodes that reach each node which the fit ones may follow.
    pub(crate) fn callers(&self) -> Vec<NodeId> {
        let fit = self.fit();
        let is_cut =
            |one, other| self.cuts.contains_key(&(one, other)) || self.cuts.contains_key(&(other, one));
        let heard: Vec<_> =
            self.ids().into_iter().filter(|id| fit.iter().any(|to| !is_cut(*id, *to))).collect();
        fit.into_iter().filter(|id| !heard.iter().any(|other| is_cut(*id, *other))).collect()
    }

    /// The limit of each shared log, in bytes.
    pub(crate) fn log_bytes(&self) -> u64 {
        self.options.limits.log_bytes
    }

    pub(crate) fn machine(&self, id: NodeId) -> SimulatedMachine {
        self.world.machine(address(id))
    }

    fn mend_disk(&mut self, id: NodeId) {
        let sync_time = self.options.sync_time;
        self.change(id, |node| {
            node.machine.fail_power_after(None);
            node.machine.set_sync_time("/", sync_time);
            node.machine.disk(DATA).set_capacity(Some(DISK_BYTES));
            node.has_bad_disk = false;
        });
    }

    fn spoil_disk(&mut self, id: NodeId, spoil: impl FnOnce(&SimulatedMachine)) {
        self.change(id, |node| {
            spoil(&node.machine);
            node.has_bad_disk = true;
        });
    }

    fn change(&mut self, id: NodeId, change: impl FnOnce(&mut Node)) {
        if let Some(node) = self.nodes.get_mut(&id) {
            change(node);
        }
    }

    fn run(&self, id: NodeId, machine: &SimulatedMachine) -> Process {
        let (process, jobs, options) = (machine.start(), self.clients.connect(id), self.options);
        let (own, members) = (process.clone(), self.ids());
        drop(process.run(async move {
            let listen = |id| format!("{}:7001", address(id));
            let builder = quorate_node::Node::builder(id, DATA, listen(id))
                .insecure_peers()
                .request_timeout(REQUEST_TIMEOUT)
                .snapshot_every(options.snapshot_every)
                .snapshot_keep(options.snapshot_keep);
            let builder = if members.is_empty() { builder.bootstrap() } else { builder };
            let builder = members.into_iter().map(listen).fold(builder, Builder::join);
            if let Err(cause) = serve(builder, options.limits, jobs).await {
                record::check(|_| Err(Violation(Promise::Runs, cause)));
            }
            own.kill();
        }));
        process
    }
}

/// Runs a node and the calls for it. Fails if it ends without a good reason.
async fn serve(
    builder: Builder,
    limits: Limits,
    mut jobs: mpsc::UnboundedReceiver<Job>,
) -> Result<(), String> {
    let fleet = match Fleet::start_with(builder, limits, Ledger::new).await {
        Ok(fleet) => fleet,
        Err(StartError::NoSpace { .. }) => return Ok(()),
        Err(error) => return Err(format!("it does not start: {error}")),
    };
    let calls = async {
        while let Some(job) = jobs.recv().await {
            tokio::spawn(job(fleet.clone()));
        }
    };
    tokio::select! {
        biased;
        reason = fleet.stopped() => match reason {
            StopReason::Shutdown | StopReason::Removed { .. } => fleet.shutdown().await,
            reason => return Err(format!("it has stopped: {reason}")),
        },
        () = calls => {}
    }
    Ok(())
}
