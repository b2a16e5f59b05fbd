//! An operator skips a command that stops the replicas of a group.

use super::*;
use crate::common::sums::{HookedSum, Step};

/// Creates a group that node 1 leads, stops it, and returns the entry that its failure names.
async fn poison(one: &Fleet<Lines>, group: GroupId, placement: Placement) -> u64 {
    one.create(group, placement.preferring(1)).await.unwrap();
    write(one, group, "before").await;
    // Too short for a retry at the next leader.
    assert!(
        one.with_timeout(Duration::from_millis(200)).group(group).propose("panic".to_owned()).await.is_err()
    );
    named(one, group).await
}

pub(super) async fn named<S: StateMachine>(fleet: &Fleet<S>, group: GroupId) -> u64 {
    let status =
        replica(fleet, group, |status| matches!(status.illness, Some(HealthProblem::Failed { .. }))).await;
    let text = status.illness.unwrap().to_string();
    text.split_once(&format!("group skip {group} ")).unwrap().1.split_once(')').unwrap().0.parse().unwrap()
}

#[tokio::test(crate = "world")]
async fn a_skipped_entry_stays_blank_after_restarts_and_on_new_replicas() {
    let place = Place::for_long_waits();
    let mut all = fleets::<3>(&place).await;
    all[0].create(8, Placement::voters([1, 2, 3])).await.unwrap();
    let entry = poison(&all[0], 7, Placement::voters([1, 2])).await;
    for count in [2, 3] {
        all[2].skip_entry(7, entry).await.unwrap();
        assert_eq!(all[1].group(7).status().await.unwrap().skipped, [entry]);
        for id in [1, 2] {
            pass(3).await;
            all[id - 1].shutdown().await;
            write(&all[2], 8, "the others go on").await;
            all[id - 1] = start(place.builder(id as u64)).await;
        }
        write(&all[2], 7, "after").await;
        assert_eq!(lines(&all[1], 7).await.len(), count);
    }
    all[0].place(7, Placement::voters([3])).await.unwrap();
    assert_eq!(lines(&all[2], 7).await, ["before", "after", "after"]);
    // A later group with this id skips nothing.
    all[0].remove(7).await.unwrap();
    poison(&all[0], 7, Placement::voters([1])).await;
}

#[tokio::test(crate = "world")]
async fn a_skip_is_refused_with_a_wrong_index_or_a_silent_replica() {
    let place = Place::new();
    let [one, two, _three] = fleets(&place).await;
    one.create_many([8], Placement::voters([1])).await.unwrap();
    let entry = poison(&one, 7, Placement::voters([1, 2])).await;
    for (group, entry) in [(7, entry + 1), (7, 1), (8, entry)] {
        fails!(one.skip_entry(group, entry), GroupError::Invalid { cause } if cause.contains("no replica of"));
    }
    two.abort().await;
    fails!(one.skip_entry(7, entry), GroupError::Invalid { cause } if cause.contains("node 2 does not respond"));
}

#[tokio::test(crate = "world")]
async fn an_entry_that_a_replica_has_applied_is_not_skipped() {
    let place = Place::new();
    let one = Fleet::start(place.builder(1).bootstrap(), |_| HookedSum::plain()).await.unwrap();
    let fragile = |_| HookedSum::new(|step, sum| if step == Step::Apply { panic!("a bug") } else { Ok(sum) });
    let two = Fleet::start(place.builder(2).join(place.addr(1)), fragile).await.unwrap();
    one.create(7, Placement::voters([1]).with_learners([2])).await.unwrap().propose(1).await.unwrap();
    pass(3).await;
    let entry = named(&two, 7).await;
    fails!(two.skip_entry(7, entry), GroupError::Invalid { cause } if cause.contains("node 1 has applied"));
}
