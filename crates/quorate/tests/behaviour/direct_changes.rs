//! When a change of the default membership takes one entry, and the order of its checks.

use std::collections::BTreeSet;
use std::time::Duration;

use quorate::BasicNode;
use quorate::raft::{ChangeMembershipRequest, Precondition};

use super::cluster::{Cluster, LONG, config, configs, elapse, last_log, soon};

const MOMENT: Duration = Duration::from_millis(10);

#[tokio::test(start_paused = true)]
async fn a_change_is_one_entry_if_the_majorities_intersect() {
    let changes: [(u64, &[u64], u64); 9] = [
        (3, &[1, 2, 3, 4], 1),
        (3, &[1, 2], 1),
        (4, &[1, 2, 3, 5], 1),
        (4, &[1, 2, 3, 4, 5, 6], 1),
        (4, &[1, 2], 1),
        (3, &[1, 2, 4], 2),
        (1, &[1, 2, 3], 2),
        (3, &[1], 2),
        (5, &[1, 2, 3], 2),
    ];
    for (voters, goal, entries) in changes {
        let mut cluster = Cluster::new(config());
        let (leader, goal) = (cluster.found(1..=voters).await, BTreeSet::from_iter(goal.to_vec()));
        for id in goal.range(voters + 1..) {
            cluster.start(*id).await;
            soon(leader.add_learner(*id, BasicNode::new(id), true)).await.unwrap();
        }
        let (end, request) = (last_log(&leader).unwrap(), ChangeMembershipRequest::new(goal.clone(), false));
        let outcome = soon(leader.change_membership_with_payload(request)).await.unwrap();
        assert_eq!(
            (outcome.uniform.log_id.index - end, outcome.joint.is_some()),
            (entries, entries == 2),
            "{goal:?}"
        );
        assert!(outcome.uniform.membership.unwrap().nodes().map(|(id, _)| id).eq(&goal));
        assert_eq!(configs(&leader), [goal]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_change_checks_the_lease_then_its_conditions_then_the_last_change() {
    let (cluster, leader, _) = Cluster::of_three(config()).await;
    cluster.router.isolate(1);
    assert!(tokio::time::timeout(MOMENT, leader.add_learner(4, BasicNode::new(4), false)).await.is_err());
    let refused = async |stale: bool| {
        let condition = stale.then_some(Precondition::LastLogId { last_log_id: None });
        format!("{:?}", leader.change_membership_if([], false, condition).await.unwrap_err())
    };
    assert!(refused(false).await.contains("InProgress"));
    assert!(refused(true).await.contains("PreconditionFailed"));
    elapse(LONG).await;
    assert!(refused(true).await.contains("LeaseExpired"));
}

#[tokio::test(start_paused = true)]
async fn a_learner_must_hold_its_entry_unless_the_leader_stops() {
    for stops in [false, true] {
        let mut cluster = Cluster::new(config());
        let leader = cluster.found([1]).await;
        let mut added = Box::pin(leader.add_learner(2, BasicNode::new(2), true));
        assert!(
            tokio::time::timeout(LONG, &mut added).await.is_err(),
            "although it lags by only three entries"
        );
        if stops {
            cluster.stop(1).await
        } else {
            drop(cluster.start(2).await)
        }
        assert_eq!(soon(added).await.unwrap().log_id.index, 2);
    }
}
