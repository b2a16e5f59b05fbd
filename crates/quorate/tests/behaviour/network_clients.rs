//! When a node creates and drops the clients of its network, and what a panic in one of them does.

use std::time::Duration;

use super::cluster::{Cluster, by_hand, compact, config, elapse, term, write};
use super::network::{Failure, Purpose};

const SECOND: Duration = Duration::from_secs(1);

#[tokio::test(start_paused = true)]
async fn only_the_leader_holds_clients() {
    let (cluster, leader, [next, third]) = Cluster::of_three(config()).await;
    let held = || [*leader.node_id(), next, third].map(|id| cluster.router.clients_of(id));
    elapse(SECOND).await;
    assert_eq!(held(), [4, 0, 0]);

    leader.trigger().transfer_leader(next).await.unwrap();
    elapse(SECOND).await;
    assert_eq!(held(), [0, 4, 0]);

    cluster.nodes[&next].shutdown().await.unwrap();
    assert_eq!(cluster.router.clients_of(next), 0);
}

#[tokio::test(start_paused = true)]
async fn a_panic_is_a_failed_call_and_the_client_is_replaced() {
    let (cluster, leader, [failing, _]) = Cluster::of_three(by_hand()).await;
    let first_term = term(&leader);
    cluster.nodes[&failing].runtime_config().elect(false);
    cluster.router.fail(failing, Failure::Panic);
    write(&leader, 3).await;
    compact(&leader).await;
    elapse(SECOND * 10).await;

    cluster.router.restore(failing);
    cluster.applied(write(&leader, 1).await).await;
    assert_eq!(term(&leader), first_term);
    assert!(cluster.router.clients(failing, Purpose::Heartbeats) > 1);
    leader.try_shutdown().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_panic_in_a_vote_request_prevents_no_election() {
    let (mut cluster, leader, _) = Cluster::of_three(config()).await;
    cluster.router.fail(*leader.node_id(), Failure::Panic);
    let (_, next) = cluster.depose(*leader.node_id()).await;
    cluster.applied(write(&next, 1).await).await;
}

#[tokio::test(start_paused = true)]
async fn a_factory_that_is_slow_for_the_failed_leader_prevents_no_failover() {
    for (failed, delay) in [(1, SECOND / 5), (1, SECOND), (3, SECOND / 5), (3, SECOND)] {
        let (mut cluster, leader, _) = Cluster::of_three(config()).await;
        leader.trigger().transfer_leader(failed).await.unwrap();
        elapse(SECOND * 2).await;
        cluster.router.delay_clients(failed, delay);
        cluster.stop(failed).await;

        let next = cluster.leader().await;
        let elected = term(&next);
        cluster.applied(write(&next, 1).await).await;
        elapse(SECOND * 5).await;
        assert_eq!(term(&next), elected);
    }
}
