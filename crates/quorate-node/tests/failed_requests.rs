//! Requests that cannot succeed: to a node before it belongs to a cluster and after it has stopped, a transfer to a node that cannot lead,
//! and snapshots that cannot be written.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use quorate_node::errors::NotAccepted;
use quorate_node::membership::{BootstrapError, JoinError, Member, MembershipError, Uid};
use quorate_node::monitoring::Role;
use quorate_node::{AlarmKind, Node, ProposeError, ReadError, StopReason};

use crate::common::sums::{HookedSum, Step};
use crate::common::{Place, repeat, until, within, world};

fn member(place: &Place, id: u64) -> Member {
    Member::new(Uid(id.into()), place.addr(id))
}

#[tokio::test(crate = "world")]
async fn every_request_to_a_node_without_a_cluster_says_so() {
    let place = Place::new();
    let node = place.start(place.builder(1).uninitialized()).await;
    assert_eq!(node.status().role, Role::Uninitialized);
    assert_eq!(within(node.propose("w".into())).await, Err(ProposeError::Uninitialized));
    assert_eq!(within(node.read(|_| ())).await, Err(ReadError::Uninitialized));
    assert_eq!(within(node.snapshot()).await, Err(ReadError::Uninitialized));
    assert_eq!(within(node.fetch_members()).await.unwrap_err(), ReadError::Uninitialized);
    let refused = MembershipError::Uninitialized;
    assert_eq!(within(node.add_learner(2, member(&place, 2))).await, Err(refused.clone()));
    assert_eq!(within(node.transfer_leader(1)).await, Err(refused.clone()));
    // Another node that joins through this one retries until its timeout, because this node may get a cluster in
    // the meantime.
    let short = Duration::from_millis(300);
    let other = place.start(place.builder(2).join_timeout(short).uninitialized()).await;
    let error = within(other.join(&[place.addr(1)])).await.unwrap_err();
    assert!(matches!(error, JoinError::Unreachable { waited, .. } if waited == short), "{error}");
    assert_eq!(other.status().role, Role::Uninitialized, "no cluster added it");
    assert!(node.read_stale(|words| words.0.is_empty()));
}

#[tokio::test(crate = "world")]
async fn every_request_to_a_stopped_node_says_so() {
    let place = Place::new();
    let node = place.start(place.builder(1).bootstrap()).await;
    within(node.propose("kept".into())).await.unwrap();
    within(node.shutdown()).await;
    let why = || StopReason::Shutdown;
    assert_eq!(node.status().role, Role::Stopped);
    assert_eq!(within(node.stopped()).await, why());
    assert_eq!(within(node.propose("w".into())).await, Err(ProposeError::Stopped(why())));
    assert_eq!(within(node.read(|_| ())).await, Err(ReadError::Stopped(why())));
    assert_eq!(within(node.snapshot()).await, Err(ReadError::Stopped(why())));
    assert_eq!(within(node.remove(1)).await, Err(MembershipError::Stopped(why())));
    assert_eq!(within(node.bootstrap()).await, Err(BootstrapError::Stopped(why())));
    assert_eq!(within(node.join(&[place.addr(2)])).await, Err(JoinError::Stopped(why())));
    assert!(node.read_stale(|words| words.0.contains("kept")), "its state can still be read");
}

#[tokio::test(crate = "world")]
async fn leadership_goes_to_voters_alone() {
    let place = Place::new();
    let one = place.start(place.builder(1).bootstrap()).await;
    let two = place.start(place.builder(2).join_as_learner(place.addr(1))).await;
    until(|| two.status().leader.is_some()).await;
    for node in [&one, &two] {
        assert_eq!(within(node.transfer_leader(9)).await, Err(MembershipError::UnknownNode { id: 9 }));
        assert_eq!(within(node.transfer_leader(2)).await, Err(MembershipError::NotVoter { id: 2 }));
        within(node.transfer_leader(1)).await.unwrap();
        assert_eq!(node.status().leader, Some(1), "a transfer to the leader changes nothing");
    }
}

#[test]
fn roles_and_members_are_printed_for_people() {
    let roles =
        [Role::Uninitialized, Role::Learner, Role::Follower, Role::Candidate, Role::Leader, Role::Stopped];
    let printed = roles.map(|role| role.to_string()).join(" ");
    assert_eq!(printed, "uninitialized learner follower candidate leader stopped");
    let member = Member::new(Uid(7), "a:1");
    assert_eq!(member.to_string(), "00000000000000000000000000000007@a:1");
}

#[tokio::test(crate = "world")]
async fn a_snapshot_that_cannot_be_written_leaves_the_one_before_and_the_node_running() {
    static REFUSES: AtomicBool = AtomicBool::new(false);
    let place = Place::new();
    let machine =
        HookedSum::new(|step, number| match step == Step::WriteSnapshot && REFUSES.load(Ordering::SeqCst) {
            true => Err(io::Error::other("the state cannot be written")),
            false => Ok(number),
        });
    let start = |machine: HookedSum| {
        let builder = Node::builder(1, place.dir(1), place.addr(1));
        within(builder.request_timeout(Duration::from_secs(3)).bootstrap().start(machine))
    };
    let node = start(machine).await.unwrap();
    within(node.propose(5)).await.unwrap();
    let covered = within(node.snapshot()).await.unwrap();
    REFUSES.store(true, Ordering::SeqCst);
    assert_eq!(within(node.propose(2)).await, Ok(7));
    let error = within(node.snapshot()).await.unwrap_err();
    assert!(
        matches!(error, ReadError::SnapshotFailed { .. } | ReadError::SnapshotUnfinished { .. }),
        "{error}"
    );
    let alarms = node.status().alarms;
    assert_eq!(alarms[0].kind, AlarmKind::SnapshotFailed);
    assert!(alarms[0].text.contains("the state cannot be written"), "{alarms:?}");
    assert_eq!(within(node.propose(1)).await, Ok(8), "it goes on");
    REFUSES.store(false, Ordering::SeqCst);
    assert!(within(node.snapshot()).await.unwrap() > covered);
    assert_eq!(node.status().alarms, []);
    within(node.shutdown()).await;
    let again = start(HookedSum::plain()).await.unwrap();
    assert_eq!(within(again.read(|machine| machine.sum)).await, Ok(8));
}

/// A caller with a shorter timeout than the node learns the reason, and that nothing has changed.
#[tokio::test(crate = "world")]
async fn without_a_majority_every_request_says_so_in_the_time_of_its_caller() {
    let place = Place::new();
    let nodes = place.cluster(3).await;
    within(nodes[0].transfer_leader(1)).await.unwrap();
    within(nodes[1].abort()).await;
    within(nodes[2].abort()).await;
    let lost = |error: &str| {
        assert!(error.contains("a quorum of the voters"), "{error}");
        assert!(!error.contains(['{', '(']), "no structure of the program in it: {error}");
    };
    // Entries that the leader accepted before it noticed the loss have an unknown outcome.
    let leader = nodes[0].with_timeout(Duration::from_secs(3));
    let early = async || leader.propose("early".into()).await;
    repeat(early, |result| !matches!(result, Err(ProposeError::OutcomeUnknown(_)))).await.unwrap_err();
    // Each waits for the whole timeout.
    let requests = async {
        tokio::join!(leader.propose("late".into()), leader.read(|_| ()), leader.remove(2), leader.promote(2))
    };
    let (proposed, read, removed, promoted) = within(requests).await;
    let error = proposed.unwrap_err();
    assert!(matches!(error, ProposeError::NotAccepted(_)), "{error}");
    lost(&error.to_string());
    lost(&read.unwrap_err().to_string());
    for error in [removed, promoted] {
        let error = error.unwrap_err();
        let named = match &error {
            MembershipError::NotAccepted(NotAccepted::LeaderUnreachable { waited, .. }) => *waited,
            other => panic!("{other}"),
        };
        assert_eq!(named, Duration::from_secs(3), "the wait of the caller, not that of the last attempt");
        lost(&error.to_string());
    }
    let error = within(leader.transfer_leader(2)).await.unwrap_err();
    assert!(matches!(error, MembershipError::NotTakenOver { id: 2, .. }), "{error}");
}

#[tokio::test(crate = "world")]
async fn a_command_whose_time_ends_while_its_node_connects_was_not_accepted() {
    let place = Place::new();
    for node in place.cluster(2).await {
        within(node.abort()).await;
    }
    let here = world::machine().address();
    world::current().cut(here, here);
    let follower = place.restart(2).await;
    let error =
        within(follower.with_timeout(Duration::from_millis(200)).propose("w".into())).await.unwrap_err();
    assert!(matches!(error, ProposeError::NotAccepted(NotAccepted::LeaderUnreachable { .. })), "{error}");
}
