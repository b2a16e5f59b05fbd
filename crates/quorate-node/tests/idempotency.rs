//! Requests with an idempotency key.

use std::time::Duration;

use quorate_node::errors::NotAccepted;
use quorate_node::recovery::restore;
use quorate_node::testing::{Program, TestCluster};
use quorate_node::{Disk, IdempotencyKey, NodeId, ProposeError, StateMachine};

use crate::common::timers::{FiledTimers, Timers, WithTimers};
use crate::common::{Place, Words, world};

const MINUTE: Duration = Duration::from_secs(60);
const REUSED: ProposeError = ProposeError::NotAccepted(NotAccepted::KeyReused);
/// A timer that never rings.
const NEVER: u64 = 1_000_000;

fn key(client: Option<u64>) -> IdempotencyKey {
    IdempotencyKey::new(client, "8e03978e-40d5-43e8-bc93-6894a57f9324").unwrap()
}

fn send<S: StateMachine>(
    cluster: &mut TestCluster<S>,
    id: NodeId,
    command: S::Command,
) -> Result<S::Response, ProposeError> {
    cluster.run(id, async |node| node.propose_with_key(key(None), command).await)
}

fn a_key_is_kept_for_an_hour<S: WithTimers>() {
    let mut cluster = TestCluster::start(1, 3, S::program().options(|_, node| node.snapshot_keep(0)));
    let copies = [1, 2, 3]
        .map(|id| cluster.spawn(id, |node| async move { node.propose_with_key(key(None), NEVER).await }));
    let [first, second, third] = copies.map(|copy| cluster.wait(copy).unwrap().unwrap());
    assert_eq!([second, third], [first; 2]);
    let other = cluster.run(2, async |node| node.propose_with_key(key(Some(7)), NEVER).await);
    assert_ne!(other.unwrap(), first, "another client has keys of its own");
    for id in cluster.ids() {
        cluster.run(id, async |node| node.snapshot().await).unwrap();
    }
    let new = cluster.add_member();
    let stop_all = |cluster: &mut TestCluster<S>, time| {
        cluster.ids().into_iter().for_each(|id| cluster.kill(id));
        cluster.pass(time);
        cluster.ids().into_iter().for_each(|id| cluster.restart(id));
        cluster.leader()
    };
    let leader = stop_all(&mut cluster, 58 * MINUTE);
    assert_eq!(send(&mut cluster, new, NEVER), Ok(first));
    cluster.kill(leader);
    let survivor = cluster.leader();
    assert_eq!(send(&mut cluster, survivor, NEVER + 1), Err(REUSED));
    cluster.restart(leader);
    cluster.settle_by(S::timers).unwrap();
    assert_eq!(cluster.read(S::timers).unwrap().due.len(), 2);
    stop_all(&mut cluster, 3 * MINUTE);
    assert_ne!(send(&mut cluster, 1, NEVER).unwrap(), first);
    cluster.settle_by(S::timers).unwrap();
}

#[test]
fn a_key_is_kept_for_an_hour_in_memory() {
    a_key_is_kept_for_an_hour::<Timers>();
}

#[test]
fn a_key_is_kept_for_an_hour_on_disk() {
    a_key_is_kept_for_an_hour::<Disk<FiledTimers>>();
}

#[test]
fn a_member_of_a_known_version_may_be_down_at_the_first_key() {
    let mut cluster = TestCluster::start(1, 3, Program::new(Words::default));
    cluster.pass(Duration::from_secs(5));
    cluster.kill(3);
    cluster.kill(2);
    cluster.restart(2);
    cluster.leader();
    assert_eq!(send(&mut cluster, 2, "a".into()), Ok(1));
    cluster.restart(3);
    cluster.settle().unwrap();
    assert_eq!(send(&mut cluster, 3, "a".into()), Ok(1));
}

#[tokio::test(crate = "world")]
async fn the_key_of_a_batch_holds_for_all_of_it_also_after_a_restore() {
    let place = Place::new();
    let (node, file) = (place.cluster(1).await.remove(0), place.path("backup"));
    let batch = |words: &str| words.split(' ').map(str::to_owned).collect();
    let first = node.propose_many_with_key(key(None), batch("a b")).await;
    assert_eq!(first, Ok(vec![Ok(1), Ok(2)]));
    node.backup_to(&file).await.unwrap();
    node.abort().await;
    restore(&file, place.dir(5), 5, Words::default()).unwrap();
    let node = place.restart(5).await;
    assert_eq!(node.propose_many_with_key(key(None), batch("a b")).await, first);
    for other in ["a", "b a", "a c", "a b c"] {
        assert_eq!(node.propose_many_with_key(key(None), batch(other)).await, Err(REUSED));
    }
    assert!(!REUSED.is_safe_to_retry());
    assert_eq!(node.read(|words| words.0.len()).await, Ok(2));
}

/// The node admits only one of the two large commands at once, but would admit the small one after them.
#[tokio::test(crate = "world")]
async fn a_batch_keeps_its_order_when_it_is_retried() {
    let batch = || vec!["a".to_owned(), "b".repeat(40_000), "c".repeat(40_000), "d".to_owned()];
    let place = Place::new();
    let node =
        place.start(place.builder(1).bootstrap().command_bytes_max(50_000).in_flight_max(100, 60_000)).await;
    let results = node.propose_many_with_key(key(None), batch()).await.unwrap();
    assert!(matches!(results[..3], [Ok(1), Ok(2), Err(ProposeError::Overloaded { .. })]), "{results:?}");
    assert_eq!(results[3], Err(NotAccepted::EarlierFailed.into()));

    let too_large = vec!["e".to_owned(), "f".repeat(50_001)];
    let refused = node.propose_many_with_key(key(Some(7)), too_large).await;
    assert!(matches!(refused, Err(ProposeError::TooLarge { .. })), "{refused:?}");
    node.shutdown().await;

    let node = place.restart(1).await;
    assert_eq!(node.propose_many_with_key(key(None), batch()).await, Ok(vec![Ok(1), Ok(2), Ok(3), Ok(4)]));
}

#[tokio::test(crate = "world")]
async fn a_batch_is_applied_once_before_the_cluster_version_is_raised() {
    let place = Place::new();
    let node = place.start(place.builder(1).bootstrap().hold_cluster_version()).await;
    for _ in 0..2 {
        let results = node.propose_many_with_key(key(None), ["a", "b", "c"].map(str::to_owned).into()).await;
        assert_eq!(results, Ok(vec![Ok(1), Ok(2), Ok(3)]));
    }
}
