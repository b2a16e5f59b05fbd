//! The test cluster: its members, their starts, calls of them, and the passing of time.

use std::any::Any;
use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::panic::AssertUnwindSafe;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use std::{fmt, thread};

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use tokio::time::{sleep, timeout};

use super::moves::InjectedMove;
use super::program::{DATA, Program, RealFolders};
use super::trace::CommandTrace;
use super::{ClusterKind, OneGroup, Random, TestFailure, fail, text_of};
use crate::api::builder::{Timeouts, millis};
use crate::api::error::{StartError, StopReason};
use crate::api::member::NodeId;
use crate::api::status::Role;
use crate::fleet::probe::{FleetProbe, PROBE};
use crate::fleet::{Fleet, GroupId};
use crate::node::Node;
use crate::node::start::OBSERVER;
use crate::observe::ready::NotReady;
use crate::state::application::erased::ApplicationState;
use crate::state::application::state_machine::StateMachine;
use crate::util::backoff::Backoff;
use quorate_host::simulated::{Machine, Process, World};

/// Maximum number of members, with the removed ones. Each has an address in 10.0.0.0/24.
const MEMBERS_MAX: u64 = 254;
/// Size of each disk in bytes. It takes only as much memory as its files.
pub(super) const DISK_BYTES: u64 = 64 * 1024 * 1024;
/// Maximum virtual time of a call. Without it, a future that never ends would hang the test.
const CALL_MAX: Duration = Duration::from_secs(3600);
/// Maximum time for an election, or for a member to catch up, in election timeouts.
const WAIT_ELECTION_TIMEOUTS: u32 = 30;
/// The heartbeat for which the intervals of background checks are chosen, in milliseconds.
const USUAL_HEARTBEAT_MS: u64 = 100;

/// Whole nodes on simulated machines, in the thread of a plain `#[test]`. See [`docs::testing`](crate::docs::testing).
///
/// Time is virtual, and passes only within the methods that wait. The seed decides all delays and timeouts, and what a power failure
/// leaves. So the same calls with the same seed repeat a run.
///
/// With a [`Program::fleet`], each member is a [`Fleet`]. Commands, reads and [`leader`](Self::leader) then refer to the program's first
/// group, and [`group`](Self::group) reaches the others.
///
/// # Panics
///
/// Methods fail the test if they name a member that does not exist, call one that does not run, or wait for an hour of virtual time.
/// So does a panic of a [task](Program::task). A cluster cannot be used inside an async runtime.
pub struct TestCluster<S, K: ClusterKind = OneGroup> {
    pub(super) program: Program<S, K>,
    pub(super) machines: TestMachines,
}

/// The part of a cluster that stays when its program changes.
pub(super) struct TestMachines {
    pub(super) members: BTreeMap<NodeId, TestMember>,
    pub(super) world: World,
    pub(super) seed: u64,
    pub(super) random: Random,
    /// The links that are cut, in both directions.
    pub(super) cuts: BTreeSet<(NodeId, NodeId)>,
    pub(super) trace: CommandTrace,
    /// The first of the groups with which a fleet has started.
    pub(super) first_group: Option<GroupId>,
    pub(super) moves: Vec<InjectedMove>,
    /// The first panic of a task.
    panic: Arc<OnceLock<String>>,
    /// Dropped after the storage engines, which the members and the world hold.
    real_folders: RealFolders,
}

pub(super) struct TestMember {
    pub(super) machine: Machine,
    /// `None` while the member is down.
    pub(super) running: Option<RunningMember>,
    pub(super) is_removed: bool,
}

pub(super) struct RunningMember {
    pub(super) process: Process,
    pub(super) node: Node<()>,
    pub(super) fleet: Option<Fleet<()>>,
    pub(super) probe: Arc<FleetProbe>,
    /// The `Node` or `Fleet` with the state of its program, which may be an earlier one.
    typed: Box<dyn Any>,
}

/// A future that runs in the process of a member, from [`TestCluster::spawn`]. It continues if this is dropped.
pub struct Task<T>(BoxFuture<'static, Option<T>>);

impl<S: StateMachine, K: ClusterKind> TestCluster<S, K> {
    /// Starts `size` voters with the ids 1, 2, 3 and so on. Node 1 bootstraps the cluster, and the others join it.
    #[track_caller]
    pub fn start(seed: u64, size: u64, program: impl Into<Program<S, K>>) -> Self {
        if tokio::runtime::Handle::try_current().is_ok() {
            fail("a test cluster has runtimes of its own; use #[test] instead of #[tokio::test]");
        }
        if size == 0 {
            fail("a test cluster needs a member");
        }
        let (members, cuts, trace, moves, panic, real_folders) = Default::default();
        let (world, random, mut program) = (World::new(seed), Random::new(!seed), program.into());
        let first_group = program.fleet.groups.first().copied();
        let machines = TestMachines {
            members,
            world,
            seed,
            random,
            cuts,
            trace,
            first_group,
            moves,
            panic,
            real_folders,
        };
        // Tasks may rely on the groups, and those need the members.
        let deferred_tasks = first_group.map(|_| std::mem::take(&mut program.tasks));
        let mut cluster = Self { program, machines };
        for _ in 0..size {
            cluster.add_member();
        }
        if let Some(tasks) = deferred_tasks {
            if let Err(failure) = cluster.create_groups() {
                fail(failure);
            }
            cluster.program.tasks = tasks;
            (1..=size).for_each(|id| cluster.start_tasks(id));
        }
        cluster
    }

    /// Starts a node on a new machine, and returns its id when it votes.
    #[track_caller]
    pub fn add_member(&mut self) -> NodeId {
        let id = self.machines.members.len() as u64 + 1;
        if id > MEMBERS_MAX {
            fail(format_args!("a test cluster has at most {MEMBERS_MAX} members"));
        }
        let machine = self.machines.world.machine(ip(id));
        machine.disk(DATA).set_capacity(Some(DISK_BYTES));
        self.machines.members.insert(id, TestMember { machine, running: None, is_removed: false });
        self.restart(id);
        id
    }

    /// The ids of all members, also of those that are down, but not of those that know of their removal.
    pub fn ids(&self) -> Vec<NodeId> {
        self.machines.members.iter().filter(|(_, member)| !member.is_removed()).map(|(id, _)| *id).collect()
    }

    /// Virtual time since the start.
    pub fn elapsed(&self) -> Duration {
        self.machines.world.elapsed()
    }

    /// A digest of the run so far, with the time of each packet. Two runs with the same seed and the same calls have the same digest,
    /// unless the application draws from the system (`docs/tutorials/testing.md#what-a-seed-repeats`).
    pub fn digest(&self) -> u64 {
        self.machines.world.digest()
    }

    /// Proposes a command as [`Node::propose`] does, on a running member that reaches the most others.
    ///
    /// # Errors
    ///
    /// [`ProposeError`](crate::ProposeError), or in a fleet [`GroupError`](crate::fleet::GroupError), for example without a quorum.
    #[track_caller]
    pub fn propose(&mut self, command: S::Command) -> Result<S::Response, K::ProposeError> {
        self.propose_on(self.best(None), command)
    }

    /// Proposes a command on this member.
    ///
    /// # Errors
    ///
    /// As [`propose`](Self::propose).
    #[track_caller]
    pub fn propose_on(&mut self, id: NodeId, command: S::Command) -> Result<S::Response, K::ProposeError> {
        self.propose_in(self.default_group(), id, command)
    }

    /// Proposes a command on this member, and returns at once. So the next fault can meet the command in flight.
    #[track_caller]
    pub fn submit(&mut self, id: NodeId, command: S::Command) -> Task<Result<S::Response, K::ProposeError>> {
        self.submit_in(self.default_group(), id, command)
    }

    /// Reads as [`Node::read`] does, on a running member that reaches the most others.
    ///
    /// # Errors
    ///
    /// [`ReadError`](crate::ReadError), or in a fleet [`GroupError`](crate::fleet::GroupError), for example without a quorum.
    #[track_caller]
    pub fn read<T>(&mut self, read: impl FnOnce(&S) -> T) -> Result<T, K::ReadError> {
        self.read_in(self.default_group(), read)
    }

    /// Reads the present state of this member. No time passes.
    #[track_caller]
    pub fn read_stale<T>(&self, id: NodeId, read: impl FnOnce(&S) -> T) -> T {
        self.read_stale_in(self.default_group(), id, read)
    }

    /// Runs async code in the process of a member, and lets time pass until it is complete. For all other methods of [`Node`]
    /// or [`Fleet`].
    #[track_caller]
    pub fn run<T>(&mut self, id: NodeId, code: impl AsyncFnOnce(&K::Handle<S>) -> T) -> T {
        let (RunningMember { process, .. }, node) = self.node(id);
        self.machines.call(id, process, async { code(node).await })
    }

    /// Starts async code in the process of a member, and returns at once. Its panic fails the test.
    #[track_caller]
    pub fn spawn<F>(&mut self, id: NodeId, code: impl FnOnce(K::Handle<S>) -> F) -> Task<F::Output>
    where
        F: Future<Output: Send> + Send + 'static,
    {
        let (RunningMember { process, .. }, node) = self.node(id);
        self.machines.spawn(id, process, process.with(|| code(node.clone())))
    }

    /// Lets time pass until a task is complete, and returns its output. `None` if its process has ended first.
    #[track_caller]
    pub fn wait<T>(&mut self, mut task: Task<T>) -> Option<T> {
        match self.poll(CALL_MAX, |_| task.take()) {
            Some(output) => output,
            None => fail(format_args!("a task is not complete after {CALL_MAX:?} of virtual time")),
        }
    }

    /// Lets virtual time pass.
    #[track_caller]
    pub fn pass(&mut self, time: Duration) {
        let (end, slice) = (self.elapsed().saturating_add(time), self.timeouts().election_max);
        while self.elapsed() < end {
            self.machines.pass(slice.min(end - self.elapsed()));
        }
    }

    /// Lets time pass until the state of a running member meets a condition. Looks at least once in each heartbeat.
    ///
    /// # Errors
    ///
    /// No state has met it `within` this time.
    #[track_caller]
    pub fn pass_until(
        &mut self,
        within: Duration,
        condition: impl FnMut(&S) -> bool,
    ) -> Result<(), TestFailure> {
        self.pass_until_in(self.default_group(), within, condition)
    }

    /// Lets time pass until a running member leads, and a quorum confirms that. Fails the test after 30 election timeouts.
    #[track_caller]
    pub fn leader(&mut self) -> NodeId {
        self.leader_in(self.machines.first_group)
    }

    /// Starts a member again with the present program and its data directory. Kills it first if it runs. Fails the test if the node
    /// does not start.
    #[track_caller]
    pub fn restart(&mut self, id: NodeId) {
        if let Err(error) = self.try_restart(id) {
            fail(self.failure(format_args!("node {id} does not start: {error}")));
        }
    }

    /// As [`restart`](Self::restart), for a start that may fail.
    ///
    /// # Errors
    ///
    /// [`StartError`]. The member is down then.
    #[track_caller]
    pub fn try_restart(&mut self, id: NodeId) -> Result<(), StartError> {
        self.kill(id);
        let process = self.machines.member(id).machine.start();
        let builder = process.with(|| self.program.builder(id, addr(id)));
        let pace = millis(builder.timeouts.heartbeat) / USUAL_HEARTBEAT_MS;
        self.machines.world.set_pace(u32::try_from(pace).unwrap_or(1));
        let builder = match self.machines.members.len() {
            1 => builder.bootstrap(),
            _ => self.ids().into_iter().fold(builder, |builder, other| builder.join(addr(other))),
        };
        let (real_folders, limits) = (self.machines.real_folders.clone(), self.program.fleet.limits);
        let start = async { (self.program.start)(builder, real_folders, limits).await };
        let probe = self.machines.trace.probe(id, self.program.is_in_memory);
        let start = if K::HAS_GROUPS {
            PROBE.scope(probe.clone(), start).left_future()
        } else {
            OBSERVER.scope(self.machines.trace.observer(id, self.program.is_in_memory), start).right_future()
        };
        let handle = self.machines.call(id, &process, start).inspect_err(|_| process.kill())?;
        let (node, fleet) = K::untyped::<S>(&handle);
        self.machines.member(id).running =
            Some(RunningMember { process, node, fleet, probe, typed: Box::new(handle) });
        self.start_tasks(id);
        Ok(())
    }

    /// Replaces the program for all later starts. Members keep the old one until their [`restart`](Self::restart), so a test can stop
    /// in the middle of an upgrade. Methods that name the state reach only members whose state has the new type.
    pub fn deploy<New: StateMachine>(self, program: impl Into<Program<New, K>>) -> TestCluster<New, K> {
        TestCluster { program: program.into(), machines: self.machines }
    }

    fn start_tasks(&self, id: NodeId) {
        let (RunningMember { process, .. }, node) = self.node(id);
        for task in &self.program.tasks {
            self.machines.spawn(id, process, process.with(|| task(node.clone())));
        }
    }

    #[track_caller]
    pub(super) fn propose_in(
        &mut self,
        group: Option<GroupId>,
        id: NodeId,
        command: S::Command,
    ) -> Result<S::Response, K::ProposeError> {
        self.run(id, async |node| K::propose::<S>(node.clone(), group.unwrap_or(0), command).await)
    }

    #[track_caller]
    pub(super) fn submit_in(
        &mut self,
        group: Option<GroupId>,
        id: NodeId,
        command: S::Command,
    ) -> Task<Result<S::Response, K::ProposeError>> {
        self.spawn(id, |node| K::propose::<S>(node, group.unwrap_or(0), command))
    }

    #[track_caller]
    pub(super) fn read_in<T>(
        &mut self,
        group: Option<GroupId>,
        read: impl FnOnce(&S) -> T,
    ) -> Result<T, K::ReadError> {
        self.run(self.best(group), async |node| K::read(node, group.unwrap_or(0), read).await)
    }

    #[track_caller]
    pub(super) fn read_stale_in<T>(
        &self,
        group: Option<GroupId>,
        id: NodeId,
        read: impl FnOnce(&S) -> T,
    ) -> T {
        let (RunningMember { process, probe, typed, .. }, _) = self.node(id);
        if let Some(node) = typed.downcast_ref::<Node<S>>() {
            return process.with(|| node.read_stale(read));
        }
        let Some(state) = group.and_then(|group| probe.typed(group)?.downcast::<ApplicationState<S>>().ok())
        else {
            let report = self.machines.report_on(group);
            fail(self.failure_in(group, format_args!("node {id} runs no replica{report}")));
        };
        process.with(|| read(&state.read()))
    }

    #[track_caller]
    pub(super) fn pass_until_in(
        &mut self,
        group: Option<GroupId>,
        within: Duration,
        mut condition: impl FnMut(&S) -> bool,
    ) -> Result<(), TestFailure> {
        let met = self.poll(within, |cluster| {
            cluster.with_state(group).into_iter().find(|id| cluster.read_stale_in(group, *id, &mut condition))
        });
        met.map(drop)
            .ok_or_else(|| self.failure_in(group, format_args!("the condition is not met within {within:?}")))
    }

    #[track_caller]
    pub(super) fn leader_in(&mut self, group: Option<GroupId>) -> NodeId {
        match self.find_leader(group) {
            Ok(id) => id,
            Err(failure) => fail(failure),
        }
    }

    pub(super) fn find_leader(&mut self, group: Option<GroupId>) -> Result<NodeId, TestFailure> {
        // Right after a restart of all members, their catalogs may lack the newest groups.
        if self.machines.lacks(group) {
            self.find_leader(None)?;
        }
        let within = self.timeouts().heartbeat;
        let found = self.poll(self.wait_timeout(), |cluster| {
            let leader = cluster.machines.confirmed_leader(group, within);
            (leader.is_some() || cluster.machines.lacks(group)).then_some(leader)
        });
        let Some(found) = found else {
            let report = self.machines.report_on(group);
            return Err(
                self.failure_in(group, format_args!("no leader after {:?}{report}", self.wait_timeout()))
            );
        };
        found.ok_or_else(|| self.failure_in(group, "no leader, because the group does not exist"))
    }

    /// As [`poll`](Self::poll) with the usual timeout. Gives up early if the group is removed, or a replica of the fleet has stopped.
    #[track_caller]
    pub(super) fn poll_group<T>(
        &mut self,
        group: Option<GroupId>,
        mut look: impl FnMut(&Self) -> Option<T>,
    ) -> Option<T> {
        self.poll(self.wait_timeout(), |cluster| {
            let has_stopped =
                cluster.machines.running().any(|(_, running)| running.probe.failure.get().is_some());
            if has_stopped || cluster.machines.lacks(group) { Some(None) } else { look(cluster).map(Some) }
        })?
    }

    /// Lets time pass until `look` finds something. Looks often at first, and then once in each heartbeat.
    #[track_caller]
    pub(super) fn poll<T>(
        &mut self,
        within: Duration,
        mut look: impl FnMut(&Self) -> Option<T>,
    ) -> Option<T> {
        let end = self.elapsed().saturating_add(within);
        let mut backoff = Backoff::new(Duration::from_millis(1), self.timeouts().heartbeat);
        loop {
            match look(self) {
                None if self.elapsed() < end => {
                    self.machines.pass(backoff.advance().min(end - self.elapsed()))
                }
                found => return found,
            }
        }
    }

    /// The running members that run the present type of program, and hold a state of this group.
    pub(super) fn with_state(&self, group: Option<GroupId>) -> Vec<NodeId> {
        let replicas = self.machines.replicas(group);
        // A new replica is empty at first. That may be a state which its group never had.
        let is_filled =
            |id| group.is_none() || replicas.get(&id).is_some_and(|replica| replica.applied.is_some());
        let has_state =
            |running: &RunningMember| running.typed.is::<K::Handle<S>>() && !running.node.is_log_only();
        self.machines
            .running()
            .filter(|(id, running)| has_state(running) && is_filled(*id))
            .map(|(id, _)| id)
            .collect()
    }

    /// The member that takes calls: a leader, unless another one reaches more members. Those on which `group` is placed come first.
    #[track_caller]
    pub(super) fn best(&self, group: Option<GroupId>) -> NodeId {
        let (leader, listed) = (self.machines.leading().map(|(id, _)| id), self.machines.listed(group));
        let is_placed = |id| listed.iter().flat_map(|listed| listed.placement.nodes()).any(|node| node == id);
        let reached = |id| {
            self.machines
                .running()
                .filter(|(other, _)| is_placed(*other) && !self.machines.cuts.contains(&(id, *other)))
                .count()
        };
        match self
            .with_state(None)
            .into_iter()
            .rev()
            .max_by_key(|id| (is_placed(*id), reached(*id), self.machines.reach(*id), Some(*id) == leader))
        {
            Some(id) => id,
            None => fail(self.failure(format_args!("no member runs this program{}", self.machines.report()))),
        }
    }

    #[track_caller]
    fn node(&self, id: NodeId) -> (&RunningMember, &K::Handle<S>) {
        let Some(running) = self.machines.members.get(&id).and_then(|member| member.running.as_ref()) else {
            fail(self.failure(format_args!("node {id} does not run{}", self.machines.report())));
        };
        match running.typed.downcast_ref() {
            Some(node) => (running, node),
            None => fail(self.failure(format_args!("node {id} runs an earlier program; restart it first"))),
        }
    }

    pub(super) fn timeouts(&self) -> Timeouts {
        self.program.timeouts()
    }

    pub(super) fn wait_timeout(&self) -> Duration {
        self.timeouts().election_max.saturating_mul(WAIT_ELECTION_TIMEOUTS)
    }

    pub(super) fn failure(&self, cause: impl fmt::Display) -> TestFailure {
        self.machines.failure(cause)
    }
}

impl TestMachines {
    #[track_caller]
    pub(super) fn member(&mut self, id: NodeId) -> &mut TestMember {
        let count = self.members.len();
        match self.members.get_mut(&id) {
            Some(member) => member,
            None => fail(format_args!("there is no node {id}; the ids are 1 to {count}")),
        }
    }

    /// The members that are neither down, halted nor stopped.
    pub(super) fn running(&self) -> impl Iterator<Item = (NodeId, &RunningMember)> {
        let all = self.members.iter().filter_map(|(id, member)| Some((*id, member.running.as_ref()?)));
        all.filter(|(_, running)| running.process.is_running() && running.node.stop_reason().is_none())
    }

    /// The running member that leads in the greatest term, as far as it knows. No time passes.
    pub(super) fn leading(&self) -> Option<(NodeId, &RunningMember)> {
        let leads = |running: &RunningMember| running.process.with(|| running.node.role()) == Role::Leader;
        let token =
            |running: &RunningMember| running.node.leadership().current().map(|leader| leader.token());
        self.running().filter(|(_, running)| leads(running)).max_by_key(|(_, running)| token(running))
    }

    /// The leader of a group, if a quorum confirms it `within` this time. It has then applied all acknowledged commands.
    pub(super) fn confirmed_leader(&self, group: Option<GroupId>, within: Duration) -> Option<NodeId> {
        let Some(group) = group else {
            let (id, running) = self.leading()?;
            if running.fleet.is_some() {
                // The readiness of a fleet also depends on its groups, whose failures must not be blamed on the catalog.
                self.call(id, &running.process, running.node.inner().wait_linearizable(within)).ok()?;
            } else {
                match self.call(id, &running.process, running.node.ready(within)) {
                    // A leader that differs from its own past has caught up, and serves until it is outvoted.
                    Err(NotReady::Diverged) if running.node.is_serving() => {}
                    ready => ready.ok()?,
                }
            }
            return self.leading().map(|(id, _)| id).filter(|still| *still == id);
        };
        self.running().find_map(|(id, running)| {
            running.probe.typed(group)?;
            let fleet = running.fleet.as_ref()?.with_timeout(within);
            self.call(id, &running.process, fleet.confirm_leadership(group)).then_some(id)
        })
    }

    /// Number of running members that this one reaches.
    pub(super) fn reach(&self, id: NodeId) -> usize {
        self.running().filter(|(other, _)| !self.cuts.contains(&(id, *other))).count()
    }

    /// Lets time pass. The leader runs first, because most exchanges begin there.
    #[track_caller]
    pub(super) fn pass(&self, time: Duration) {
        let passed = async { sleep(time).await };
        match self.leading().or_else(|| self.running().next()) {
            Some((_, running)) => _ = self.world.block_in(&running.process, passed),
            None => self.world.block_on(passed),
        }
        self.repeat_panic();
    }

    #[track_caller]
    pub(super) fn call<T>(&self, id: NodeId, process: &Process, call: impl Future<Output = T>) -> T {
        let output = self.world.block_in(process, Box::pin(async { timeout(CALL_MAX, call).await }));
        self.repeat_panic();
        match output {
            Some(Ok(output)) => output,
            Some(Err(_)) => {
                fail(self.failure(format_args!("a call on node {id} is not complete after {CALL_MAX:?}")))
            }
            None => fail(self.failure(format_args!("node {id} is halted; resume it first"))),
        }
    }

    pub(super) fn spawn<F>(&self, id: NodeId, process: &Process, task: F) -> Task<F::Output>
    where
        F: Future<Output: Send> + Send + 'static,
    {
        let first = self.panic.clone();
        let task = AssertUnwindSafe(task).catch_unwind().map(move |output| {
            output
                .map_err(|panic| first.set(format!("a task on node {id} panicked: {}", text_of(&*panic))))
                .ok()
        });
        Task(Box::pin(process.run(task).map(Option::flatten)))
    }

    #[track_caller]
    fn repeat_panic(&self) {
        if let Some(panic) = self.panic.get() {
            fail(self.failure(panic));
        }
    }

    /// A line for each member: what it does, or why it cannot.
    pub(super) fn report(&self) -> String {
        let line = |(id, member): (&NodeId, &TestMember)| {
            let Some(RunningMember { process, node, .. }) = &member.running else {
                return format!("\n  node {id} is down");
            };
            let state = match node.stop_reason() {
                Some(reason) => format!("has stopped: {reason}"),
                None if !process.is_running() => "is halted".to_owned(),
                None => {
                    let (status, applied) = (process.with(|| node.status()), node.applied().unwrap_or(0));
                    let cut = self
                        .cuts
                        .iter()
                        .filter(|(from, _)| from == id)
                        .map(|(_, to)| format!(", cut from {to}"));
                    let alarms = status.alarms.iter().map(|alarm| format!("; {}", alarm.text));
                    format!(
                        "is {}, has applied {applied}{}",
                        status.role,
                        cut.chain(alarms).collect::<String>()
                    )
                }
            };
            format!("\n  node {id} {state}")
        };
        self.members.iter().map(line).collect()
    }

    fn failure(&self, cause: impl fmt::Display) -> TestFailure {
        TestFailure(format!("seed {}, after {:?}: {cause}", self.seed, self.world.elapsed()))
    }
}

impl TestMember {
    pub(super) fn is_removed(&self) -> bool {
        let reason = self.running.as_ref().and_then(|running| running.node.stop_reason());
        self.is_removed || matches!(reason, Some(StopReason::Removed { .. }))
    }
}

impl Drop for TestMachines {
    /// An assertion of the test does not name the seed.
    fn drop(&mut self) {
        if thread::panicking() {
            eprintln!("the test cluster had seed {}, and ran for {:?}", self.seed, self.world.elapsed());
        }
    }
}

impl<S, K: ClusterKind> fmt::Debug for TestCluster<S, K> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.machines.failure(format_args!("a test cluster{}", self.machines.report())))
    }
}

impl<T> Task<T> {
    /// The output, once the task has ended. Do not call this again then.
    pub(super) fn take(&mut self) -> Option<Option<T>> {
        (&mut self.0).now_or_never()
    }
}

impl<T> fmt::Debug for Task<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Task").finish_non_exhaustive()
    }
}

pub(super) fn ip(id: NodeId) -> Ipv4Addr {
    Ipv4Addr::new(10, 0, 0, id as u8)
}

fn addr(id: NodeId) -> String {
    format!("{}:7001", ip(id))
}
