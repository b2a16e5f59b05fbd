//! Subscriptions to the feed of a state.

use std::time::Duration;

use quorate_node::events::{FeedError, Subscription};
use quorate_node::testing::TestCluster;
use quorate_node::{Disk, NodeId};

use crate::common::timers::{FAILING, FiledTimers, Timers, WithTimers};

const NEVER: u64 = u64::MAX;

fn subscribe<S: WithTimers>(cluster: &mut TestCluster<S>, id: NodeId, after: u64) -> Subscription<u64> {
    cluster.run(id, async |node| node.subscribe(S::feed, after))
}

/// At least so many events, without their indexes.
fn take<S: WithTimers>(
    cluster: &mut TestCluster<S>,
    id: NodeId,
    events: &mut Subscription<u64>,
    count: usize,
) -> Result<Vec<u64>, FeedError> {
    cluster.run(id, async |_| {
        let mut taken = Vec::new();
        while taken.len() < count {
            taken.extend(events.next().await?.into_iter().map(|(_, event)| event));
        }
        Ok(taken)
    })
}

fn a_subscription_continues_on_any_member_or_says_why_not<S: WithTimers>() {
    let mut cluster = TestCluster::start(1, 3, S::program());
    cluster.propose(NEVER).unwrap();
    let (_, index) = cluster.run(1, async |node| node.read_at(|_| ()).await).unwrap();
    let mut events = subscribe(&mut cluster, 1, index);
    let (first, _) = cluster.propose(2).unwrap();
    assert_eq!(take(&mut cluster, 1, &mut events, 2), Ok(vec![first, first]), "a command and its timer");

    cluster.shutdown(1);
    assert_eq!(take(&mut cluster, 2, &mut events, 1), Err(FeedError::Stopped));
    let (second, _) = cluster.propose(NEVER).unwrap();
    cluster.restart(1);
    for id in cluster.ids() {
        let mut continued = subscribe(&mut cluster, id, events.position());
        assert_eq!(take(&mut cluster, id, &mut continued, 1), Ok(vec![second]));
    }

    // A member that starts from a snapshot, or with a state on disk, lacks the earlier events.
    cluster.run(1, async |node| node.snapshot().await).unwrap();
    cluster.restart(1);
    let mut late = subscribe(&mut cluster, 1, index);
    assert!(matches!(take(&mut cluster, 1, &mut late, 1), Err(FeedError::Missed { .. })));
}

/// Only node 1 has a state of this kind. The others have theirs in memory, and so keep a short log.
fn a_subscription_fails_if_its_member_receives_the_whole_state<S: WithTimers>() {
    let mut cluster = TestCluster::start(1, 3, Timers::program()).deploy(S::program());
    cluster.restart(1);
    let (first, _) = cluster.propose_on(1, NEVER).unwrap();
    let mut behind = subscribe(&mut cluster, 1, first);
    cluster.cut(&[1]);
    let mut cluster = cluster.deploy(Timers::program());
    cluster.run(2, async |node| node.propose_many(vec![NEVER; 150]).await);
    cluster.pass(Duration::from_secs(300));
    let mut cluster = cluster.deploy(S::program());
    cluster.heal();
    assert!(matches!(take(&mut cluster, 1, &mut behind, 1), Err(FeedError::Missed { .. })));
    let (count, index) =
        cluster.run(1, async |node| node.read_at(|state| state.timers().due.len()).await).unwrap();
    let mut again = subscribe(&mut cluster, 1, index);
    let (last, _) = cluster.propose_on(1, NEVER).unwrap();
    assert_eq!((count, take(&mut cluster, 1, &mut again, 1)), (151, Ok(vec![last])));
}

#[test]
fn a_subscription_notices_a_new_state() {
    a_subscription_fails_if_its_member_receives_the_whole_state::<Timers>();
    a_subscription_fails_if_its_member_receives_the_whole_state::<Disk<FiledTimers>>();
}

#[test]
fn a_subscription_continues_in_memory() {
    a_subscription_continues_on_any_member_or_says_why_not::<Timers>();
}

#[test]
fn a_subscription_continues_on_disk() {
    a_subscription_continues_on_any_member_or_says_why_not::<Disk<FiledTimers>>();
}

#[test]
fn events_of_a_transaction_that_fails_never_leave() {
    let mut cluster = TestCluster::start(1, 1, Disk::<FiledTimers>::program());
    let (index, _) = cluster.propose(NEVER).unwrap();
    let taken = cluster.run(1, async |node| {
        let mut events = node.subscribe(WithTimers::feed, index);
        node.propose(FAILING).await.unwrap_err();
        events.next().await
    });
    assert!(taken.is_err(), "{taken:?}");
}

#[test]
fn a_log_only_member_says_that_it_has_no_events() {
    let program = Timers::program().options(|id, builder| if id == 3 { builder.log_only() } else { builder });
    let mut cluster = TestCluster::start(1, 3, program);
    let mut events = subscribe(&mut cluster, 3, 0);
    assert_eq!(take(&mut cluster, 3, &mut events, 1), Err(FeedError::LogOnly));
}
