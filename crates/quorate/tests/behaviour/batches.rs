//! The conditions and the results of `client_write_many`.

use futures_util::StreamExt;
use quorate::errors::{ClientWriteError, Fatal, ForwardReason};
use quorate::raft::WriteOption;

use super::cluster::{Cluster, LONG, config, elapse, last_log, soon};
use super::messages::id;
use super::shorthands::Calls;
use super::stores::Add;

#[tokio::test(start_paused = true)]
async fn a_batch_checks_the_expected_leader_then_leadership_then_the_last_id() {
    let (cluster, leader, _) = Cluster::of_three(config()).await;
    let refused = async |on: u64, option| {
        let results = cluster.nodes[&on].client_write_many([Add(1), Add(2)], option).await.unwrap();
        let errors: Vec<_> = soon(results.map(|result| result.unwrap().unwrap_err()).collect()).await;
        assert!(errors.len() == 2 && errors[0] == errors[1]);
        match &errors[0] {
            ClientWriteError::ForwardToLeader(forward) => Some((forward.leader_id, forward.reason)),
            ClientWriteError::PreconditionFailed(_) => None,
            other => panic!("{other}"),
        }
    };
    let stale = || WriteOption::expect_last_log_id(id(0, 1, 0));
    assert_eq!(refused(1, stale()).await, None);
    assert_eq!(refused(2, stale()).await, Some((Some(1), ForwardReason::NotLeader)));
    cluster.router.isolate(1);
    elapse(LONG).await;
    assert_eq!(refused(1, stale()).await, Some((None, ForwardReason::LeaseExpired)));
    let former = stale().with_leader(id(0, 1, 0).leader_id);
    assert_eq!(refused(1, former).await, Some((Some(1), ForwardReason::NotLeader)));
    assert_eq!(last_log(&leader), Some(1));
}

#[tokio::test(start_paused = true)]
async fn the_results_of_a_batch_end_with_the_reason_of_the_stop() {
    let mut cluster = Cluster::new(config());
    let leader = cluster.found([1]).await;
    cluster.disks[&1].machine.fail(|faults| faults.apply = true);
    let results: Vec<_> = soon(leader.write_all([Add(1), Add(2)]).await.unwrap().collect()).await;
    assert!(matches!(results[..], [Err(Fatal::StorageError(_))]), "{results:?}");
}
