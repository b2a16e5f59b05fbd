//! The state with which a node starts, and its values.

use futures_util::stream;
use quorate::storage::{RaftLogStorage, RaftLogStorageExt, RaftStateMachine};
use quorate::testing::log::StoreBuilder;
use quorate::testing::{blank_ent, log_id};
use quorate::type_config::alias::{LogIdListOf, LogIdOf};
use quorate::{Precondition, RaftLogReader, RaftSnapshotBuilder, RaftState, StorageHelper, Vote};

use super::memory::{Builder, Machine, MemLog};
use crate::types::Adv;

async fn stores() -> (MemLog<Adv>, Machine<Adv>) {
    let ((), log, machine) = Builder(None).build().await.unwrap();
    (log, machine)
}

fn id(term: u64, index: u64) -> LogIdOf<Adv> {
    log_id::<Adv>(term, 1, index)
}

/// Terms and indexes of log ids.
type Ids = &'static [(u64, u64)];

/// The contents of the stores of a stopped node.
struct Left {
    log: Ids,
    purged: Option<(u64, u64)>,
    committed: Option<(u64, u64)>,
    applied: Ids,
}

impl Left {
    async fn stores(&self) -> (MemLog<Adv>, Machine<Adv>) {
        let (mut log, mut machine) = stores().await;
        let blanks = |ids: Ids| ids.iter().map(|(term, index)| blank_ent::<Adv>(*term, 1, *index));
        log.blocking_append(blanks(self.log)).await.unwrap();
        log.save_committed(self.committed.map(|(term, index)| id(term, index))).await.unwrap();
        if let Some((term, index)) = self.purged {
            log.purge(id(term, index)).await.unwrap();
        }
        machine.apply(stream::iter(blanks(self.applied).map(|entry| Ok((entry, None))))).await.unwrap();
        (log, machine)
    }
}

/// Returns the whole contents of the stores as text.
async fn contents(log: &mut MemLog<Adv>, machine: &mut Machine<Adv>) -> String {
    let entries = log.get_log_reader().await.try_get_log_entries(..).await.unwrap();
    let applied = machine.applied_state().await.unwrap();
    let snapshot = machine.get_current_snapshot().await.unwrap();
    format!("{:?} {entries:?} {applied:?} {snapshot:?}", log.get_log_state().await.unwrap())
}

#[tokio::test]
async fn stores_that_do_not_belong_together_are_refused_and_left_as_they_are() {
    const LOG: Ids = &[(0, 0), (1, 1), (1, 2), (1, 3), (1, 4)];
    let cases = [
        // The state machine has applied another entry than the one in the log.
        (
            Left { log: &[(0, 0), (1, 1)], purged: None, committed: Some((1, 1)), applied: &[(3, 0)] },
            (0, 0),
            (3, 0),
        ),
        (Left { log: LOG, purged: None, committed: None, applied: &[(3, 2)] }, (1, 2), (3, 2)),
        (Left { log: LOG, purged: Some((1, 2)), committed: None, applied: &[(3, 2)] }, (1, 2), (3, 2)),
        (Left { log: LOG, purged: Some((1, 4)), committed: None, applied: &[(0, 4)] }, (1, 4), (0, 4)),
        // The state machine has applied more than the log holds, and its last entry contradicts the purged ones.
        (Left { log: LOG, purged: Some((1, 2)), committed: None, applied: &[(0, 7)] }, (1, 2), (0, 7)),
        // The committed log id of the log store is not in its log.
        (Left { log: LOG, purged: None, committed: Some((3, 3)), applied: &[(0, 0)] }, (1, 3), (3, 3)),
        (Left { log: LOG, purged: None, committed: Some((0, 9)), applied: &[(0, 0)] }, (1, 4), (0, 9)),
    ];
    for (left, held, other) in cases {
        let (mut log, mut machine) = left.stores().await;
        let before = contents(&mut log, &mut machine).await;
        let state = StorageHelper::new(&mut log, &mut machine).with_id(1).get_initial_state().await;
        let error = state.unwrap_err().to_string();
        let (held, other) = (id(held.0, held.1).to_string(), id(other.0, other.1).to_string());
        assert!(error.contains("inverted log order"), "{error}");
        assert!(error.contains(&held) && error.contains(&other), "{held}, {other}: {error}");
        assert_eq!(contents(&mut log, &mut machine).await, before, "{error}");
    }
}

#[tokio::test]
async fn a_state_machine_ahead_of_the_log_takes_its_place() {
    let cases = [
        // The power failed after a snapshot was installed, and before the log was purged. The entries in the log lost
        // an election.
        Left { log: &[(0, 0), (2, 1)], purged: None, committed: Some((0, 0)), applied: &[(1, 2)] },
        // The applied entries were not durable yet, or the whole log is lost.
        Left {
            log: &[(0, 0), (1, 1)],
            purged: None,
            committed: Some((1, 2)),
            applied: &[(0, 0), (1, 1), (1, 2)],
        },
        Left { log: &[], purged: None, committed: None, applied: &[(1, 2)] },
    ];
    for left in cases {
        let (mut log, mut machine) = left.stores().await;
        let state = StorageHelper::new(&mut log, &mut machine).with_id(1).get_initial_state().await.unwrap();
        let end = Some(id(1, 2));
        assert_eq!((state.log_ids.last(), state.log_ids.purged()), (end.as_ref(), end.as_ref()));
        assert_eq!((state.local_committed(), &state.snapshot_meta.last_log_id), (end.as_ref(), &end));
        let held = log.get_log_state().await.unwrap();
        assert_eq!((held.last_log_id, held.last_purged_log_id), (end, end));
    }
}

/// Otherwise, a peer that lacks the purged entries could never catch up.
#[tokio::test]
async fn a_snapshot_older_than_the_purged_entries_is_replaced() {
    let left = Left { log: &[(0, 0), (1, 1)], purged: None, committed: None, applied: &[(0, 0), (1, 1)] };
    let (mut log, mut machine) = left.stores().await;
    machine.get_snapshot_builder().await.build_snapshot().await.unwrap();
    machine.apply(stream::iter([Ok((blank_ent::<Adv>(1, 1, 2), None))])).await.unwrap();
    let state = StorageHelper::new(&mut log, &mut machine).with_id(1).get_initial_state().await.unwrap();
    assert_eq!((state.log_ids.purged(), state.snapshot_meta.last_log_id), (Some(&id(1, 2)), Some(id(1, 2))));
}

#[tokio::test]
async fn the_stores_of_a_nameless_node_have_no_state_without_a_vote() {
    let (mut log, mut machine) = stores().await;
    let error = StorageHelper::new(&mut log, &mut machine).get_initial_state().await.unwrap_err();
    assert!(error.to_string().contains("with_id"), "{error}");
    let vote = Vote::new_committed(3, 2);
    log.save_vote(&vote).await.unwrap();
    let state = StorageHelper::new(&mut log, &mut machine).get_initial_state().await.unwrap();
    assert_eq!(*state.vote_ref(), vote);

    let leads = |term| {
        let committed_leader_id = log_id::<Adv>(term, 2, 0).leader_id;
        Precondition::<Adv>::CommittedLeaderId { committed_leader_id }.ensure_satisfied(&state)
    };
    assert!(leads(3).is_ok());
    assert!(leads(4).is_err());
    assert!(Precondition::<Adv>::LastLogId { last_log_id: None }.ensure_satisfied(&state).is_ok());
}

#[tokio::test]
async fn committed_entries_that_are_purged_cannot_be_applied_again() {
    let (mut log, mut machine) = stores().await;
    log.blocking_append((0..5).map(|index| blank_ent::<Adv>(1, 1, index))).await.unwrap();
    log.save_committed(Some(id(1, 4))).await.unwrap();
    log.purge(id(1, 2)).await.unwrap();
    let error = StorageHelper::new(&mut log, &mut machine).with_id(1).get_initial_state().await.unwrap_err();
    let said = "Cannot re-apply logs: need logs from index 0, but purged up to 2";
    assert!(error.to_string().contains(said), "{error}");
}

#[tokio::test]
async fn what_was_committed_beyond_the_end_of_the_log_is_applied_up_to_there() {
    let (mut log, mut machine) = stores().await;
    log.blocking_append((0..3).map(|index| blank_ent::<Adv>(1, 1, index))).await.unwrap();
    log.save_committed(Some(id(1, 9))).await.unwrap();
    let state = StorageHelper::new(&mut log, &mut machine).with_id(1).get_initial_state().await.unwrap();
    assert_eq!(state.local_committed(), Some(&id(1, 2)));
}

#[test]
fn a_default_state_knows_nothing() {
    let state = RaftState::<Adv>::default();
    assert_eq!((*state.vote_ref(), state.vote_last_modified()), (Vote::new(0, 0), None));
    let committed = (state.local_committed(), state.cluster_committed());
    assert_eq!((committed, state.log_ids.last()), ((None, None), None));
    assert_eq!(state.log_ids, LogIdListOf::<Adv>::new(None, []));
}

#[test]
fn a_list_of_log_ids_knows_each_of_them() {
    let ids = LogIdListOf::<Adv>::new(Some(id(1, 3)), [id(2, 5), id(4, 9)]);
    assert_eq!((ids.purged(), ids.last()), (Some(&id(1, 3)), Some(&id(4, 9))));
    let term_at = |index| ids.get(index).map(|id| id.leader_id.term);
    assert_eq!(
        [2, 3, 4, 5, 6, 9, 10].map(term_at),
        [None, Some(1), Some(2), Some(2), Some(4), Some(4), None]
    );
}
