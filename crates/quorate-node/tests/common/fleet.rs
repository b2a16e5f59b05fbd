//! Fleets whose groups keep a list of lines.

use std::cell::Cell;
use std::fmt::Debug;
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use quorate_host::Host;
use quorate_node::fleet::{Fleet, GroupError, GroupId, GroupStatus, HealthProblem, Limits};
use quorate_node::{Builder, NodeId, StateMachine};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, interval};

use crate::common::{DEADLINE, Place, within};

/// The command `block` waits in `apply` while a test holds this lock.
pub static GATE: Mutex<()> = Mutex::new(());
/// Number of times that `apply` has begun the command `block`.
pub static BLOCKED: AtomicUsize = AtomicUsize::new(0);

thread_local! {
    /// While this is set, the simulated nodes of a test run a program that cannot apply the command `new kind`.
    pub static IS_OUTDATED: Cell<bool> = const { Cell::new(false) };
}

/// Responds with the number of its lines, so a command that is applied twice shows.
#[derive(Debug, Default, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lines(pub Vec<String>);

impl StateMachine for Lines {
    type Command = String;
    type Response = usize;

    fn apply(&mut self, _index: u64, line: String) -> usize {
        match &*line {
            "panic" => panic!("asked to panic"),
            "new kind" if IS_OUTDATED.get() => panic!("an unknown command"),
            "clear" => self.0.clear(),
            "block" => {
                BLOCKED.fetch_add(1, Ordering::Relaxed);
                drop(GATE.lock());
            }
            _ => self.0.push(line),
        }
        self.0.len()
    }

    fn frees_space(line: &String) -> bool {
        line == "clear"
    }
}

pub async fn start(builder: Builder) -> Fleet<Lines> {
    within(Fleet::start(builder, |_| Lines::default())).await.unwrap()
}

/// Nodes 1 to `N`, all voters of the catalog.
pub async fn fleets<const N: usize>(place: &Place) -> [Fleet<Lines>; N] {
    fleets_with(place, Limits::default(), |builder| builder).await
}

pub async fn fleets_with<const N: usize>(
    place: &Place,
    limits: Limits,
    with: impl Fn(Builder) -> Builder,
) -> [Fleet<Lines>; N] {
    fleets_of(place, limits, &with).await
}

pub async fn fleets_of<S: StateMachine + Default, const N: usize>(
    place: &Place,
    limits: Limits,
    with: &dyn Fn(Builder) -> Builder,
) -> [Fleet<S>; N] {
    let mut fleets = Vec::new();
    for id in 1..=N as NodeId {
        let builder = with(place.builder(id));
        // With its own address, the first node does not wait for members of an older cluster.
        let builder = if id == 1 { builder.bootstrap() } else { builder }.join(place.addr(1));
        let fleet = within(Fleet::start_with(builder, limits, |_| S::default())).await.unwrap();
        within(fleet.node().promote_within(id, DEADLINE)).await.unwrap();
        fleets.push(fleet);
    }
    fleets.try_into().ok().unwrap()
}

/// Starts a node that joins node 1 as a learner of the catalog.
pub async fn learner(place: &Place, id: NodeId) -> Fleet<Lines> {
    start(place.builder(id).join_as_learner(place.addr(1))).await
}

/// For calls that must run into their timeout.
pub fn hasty<S: StateMachine>(fleet: &Fleet<S>) -> Fleet<S> {
    fleet.with_timeout(Duration::from_secs(1))
}

pub async fn write(fleet: &Fleet<Lines>, group: GroupId, line: impl ToString) -> usize {
    within(fleet.group(group).propose(line.to_string())).await.unwrap()
}

pub async fn write_all(fleet: &Fleet<Lines>, group: GroupId, lines: impl IntoIterator<Item: ToString>) {
    for line in lines {
        write(fleet, group, line).await;
    }
}

/// A linearizable read.
pub async fn lines(fleet: &Fleet<Lines>, group: GroupId) -> Vec<String> {
    within(fleet.group(group).read(|lines| lines.0.clone())).await.unwrap()
}

/// Repeats a call until its result is accepted, on virtual or real time. A failure shows the last result.
pub async fn eventually<T: Debug>(call: impl AsyncFn() -> T, accept: impl Fn(&T) -> bool) -> T {
    let pause = Duration::from_millis(if !Host::default().has_threads() { 20 } else { 5 });
    let (mut ticks, end) = (interval(pause), Instant::now() + DEADLINE);
    loop {
        ticks.tick().await;
        let result = within(call()).await;
        if accept(&result) {
            return result;
        }
        assert!(Instant::now() < end, "still {result:?}");
    }
}

/// Waits for a status of the replica on this node.
pub async fn replica<S: StateMachine>(
    fleet: &Fleet<S>,
    group: GroupId,
    accept: impl Fn(&GroupStatus) -> bool,
) -> GroupStatus {
    let status = async || fleet.group(group).status().await;
    eventually(status, |status| status.as_ref().is_ok_and(&accept)).await.unwrap()
}

/// Waits until this node has no replica of a group that exists.
pub async fn no_replica<S: StateMachine>(fleet: &Fleet<S>, group: GroupId) {
    let read = async || fleet.group(group).read_stale(|_| ()).await;
    _ = eventually(read, |read| matches!(read, Err(GroupError::NotHere { .. }))).await;
}

/// Waits until the status of this node names a group with a health problem.
pub async fn unhealthy<S: StateMachine>(
    fleet: &Fleet<S>,
    group: GroupId,
    accept: impl Fn(&HealthProblem) -> bool,
) {
    let is_it = |status: &GroupStatus| status.id == group && status.illness.as_ref().is_some_and(&accept);
    eventually(async || fleet.status().await.unwrap(), |status| status.ill.iter().any(is_it)).await;
}

/// Asserts that a call fails with an error, and returns that error.
macro_rules! fails {
    ($call:expr, $error:pat $(if $guard:expr)?) => {{
        let error = crate::common::within($call).await.map(drop).expect_err("the call must fail");
        assert!(matches!(&error, $error $(if $guard)?), "{error:?}");
        error
    }};
}
pub(crate) use fails;
