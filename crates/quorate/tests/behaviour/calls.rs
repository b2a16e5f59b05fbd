//! Calls to peers: their clients, timeouts, and retries after failures.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate::{BasicNode, ChangeMembers, Config, ReadPolicy};

use super::cluster::{Cluster, LONG, WAIT_MAX, by_hand, compact, config, elapse, soon, spawn, term, write};
use super::network::{Failure, Kind, Purpose};
use super::stores::Add;

#[tokio::test(start_paused = true)]
async fn each_call_learns_how_long_it_may_take() {
    let (cluster, leader, [away, to]) = Cluster::of_three(by_hand()).await;
    cluster.router.isolate(away);
    soon(leader.client_write(Add(1))).await.unwrap();
    compact(&leader).await;
    cluster.router.restore(away);
    cluster.applied(2).await;
    leader.trigger().transfer_leader(to).await.unwrap();
    cluster.nodes[&to].wait(WAIT_MAX).metrics(|m| m.state.is_leader(), "leads").await.unwrap();
    cluster.router.isolate(to);
    cluster.nodes[&away].wait(WAIT_MAX).metrics(|m| m.current_term > 2, "elected again").await.unwrap();
    let ttl = |kind| cluster.router.option(kind).hard_ttl().as_millis();
    let config = Config::default();
    for kind in [Kind::Append, Kind::Heartbeat, Kind::Vote, Kind::PreVote, Kind::Transfer] {
        assert_eq!(ttl(kind), u128::from(config.election_timeout_min), "{kind:?}");
    }
    assert_eq!(ttl(Kind::Snapshot), u128::from(config.install_snapshot_timeout));
    let chunk = cluster.router.option(Kind::Snapshot).snapshot_chunk_size();
    assert_eq!(chunk, Some(config.snapshot_max_chunk_size as usize));
    assert_eq!(cluster.router.option(Kind::Append).snapshot_chunk_size(), None);
}

#[tokio::test(start_paused = true)]
async fn heartbeats_and_snapshots_have_clients_of_their_own_and_a_stream_has_one_for_its_life() {
    let (cluster, leader, [away, other]) = Cluster::of_three(by_hand()).await;
    let clients = |id| cluster.router.clients(id, Purpose::Any);
    let before = clients(other);
    for _ in 0..20 {
        soon(leader.client_write(Add(1))).await.unwrap();
    }
    assert_eq!(clients(other), before, "no new client for an append");
    cluster.router.isolate(away);
    soon(leader.client_write(Add(1))).await.unwrap();
    compact(&leader).await;
    elapse(LONG).await;
    let tried = cluster.router.count(away, Kind::Snapshot);
    assert!(tried > 1);
    assert_eq!(cluster.router.clients(away, Purpose::Snapshot), tried, "one for each transfer");
    cluster.router.restore(away);
    cluster.applied(22).await;
    assert_eq!(cluster.router.over(Purpose::Heartbeats), [Kind::Heartbeat]);
    assert_eq!(cluster.router.over(Purpose::Snapshot), [Kind::Snapshot]);
}

#[tokio::test(start_paused = true)]
async fn each_vote_is_asked_for_over_a_client_of_its_own() {
    let (cluster, leader, [one, other]) = Cluster::of_three(config()).await;
    let id = *leader.node_id();
    cluster.router.isolate(id);
    let asked = || {
        [one, other]
            .map(|from| cluster.router.sent(from, Kind::PreVote) + cluster.router.sent(from, Kind::Vote))
            .iter()
            .sum::<u64>()
    };
    let made = || [1, 2, 3].map(|to| cluster.router.clients(to, Purpose::Any)).iter().sum::<u64>();
    let before = (asked(), made());
    cluster.nodes[&one]
        .wait(WAIT_MAX)
        .metrics(|m| m.current_term > 1 && m.current_leader.is_some(), "elected")
        .await
        .unwrap();
    elapse(Duration::from_millis(10)).await;
    let for_entries = 2;
    assert_eq!(made() - before.1, asked() - before.0 + for_entries);
}

#[tokio::test(start_paused = true)]
async fn failures_that_may_pass_are_retried_at_once_some_ten_times_and_then_at_a_measured_pace() {
    for failure in [Failure::Network, Failure::Timeout] {
        let (cluster, leader, [bad, _]) = Cluster::of_three(config()).await;
        cluster.router.fail(bad, failure);
        let now = tokio::time::Instant::now();
        soon(leader.client_write(Add(1))).await.unwrap();
        elapse(Duration::from_millis(1)).await;
        let at_once = cluster.router.count(bad, Kind::Append);
        assert!((10..=13).contains(&at_once), "{failure:?}: {at_once} at once, in {:?}", now.elapsed());
        // Pauses of 200, 400 and 800 ms, then of 1000 ms.
        elapse(LONG).await;
        let later = cluster.router.count(bad, Kind::Append) - at_once;
        assert!((4..=8).contains(&later), "{failure:?}: {later} in five seconds");
        // A success resets the backoff.
        cluster.router.restore(bad);
        cluster.applied(2).await;
        cluster.router.fail(bad, failure);
        let before = cluster.router.count(bad, Kind::Append);
        soon(leader.client_write(Add(1))).await.unwrap();
        elapse(Duration::from_millis(1)).await;
        assert!(cluster.router.count(bad, Kind::Append) - before >= 10, "{failure:?}");
        cluster.router.restore(bad);
        cluster.applied(3).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_that_cannot_be_reached_is_left_in_peace_while_others_write() {
    let quiet = Config {
        heartbeat_interval: 5_000,
        election_timeout_min: 20_000,
        election_timeout_max: 30_000,
        ..config()
    };
    let (cluster, leader, [down, _]) = Cluster::of_three(quiet).await;
    cluster.router.isolate(down);
    let before = cluster.router.count(down, Kind::Append);
    for _ in 0..10 {
        soon(leader.client_write(Add(1))).await.unwrap();
    }
    assert!(cluster.router.count(down, Kind::Append) - before <= 3);
    cluster.router.restore(down);
    // A transfer of leadership to the node ends the pause.
    leader.trigger().transfer_leader(down).await.unwrap();
    let now = tokio::time::Instant::now();
    cluster.nodes[&down].wait(WAIT_MAX).metrics(|m| m.state.is_leader(), "leads").await.unwrap();
    assert!(now.elapsed() < Duration::from_millis(200), "{:?}", now.elapsed());
}

#[tokio::test(start_paused = true)]
async fn a_snapshot_that_is_lost_on_its_way_is_sent_again_at_once_some_ten_times() {
    let (cluster, leader, [bad, _]) = Cluster::of_three(by_hand()).await;
    cluster.router.isolate(bad);
    soon(leader.client_write(Add(1))).await.unwrap();
    compact(&leader).await;
    elapse(LONG).await;
    cluster.router.restore(bad);
    cluster.router.fail(bad, Failure::Network);
    let before = cluster.router.count(bad, Kind::Snapshot);
    leader.trigger().reset_backoff([bad]).await.unwrap();
    elapse(Duration::from_millis(1100)).await;
    let tried = cluster.router.count(bad, Kind::Snapshot) - before;
    assert!((1..=20).contains(&tried), "{tried}");
    cluster.router.restore(bad);
    cluster.applied(2).await;
}

#[tokio::test(start_paused = true)]
async fn a_heartbeat_that_was_lost_with_its_stream_is_sent_again_at_once() {
    let mut cluster = Cluster::new(config());
    let leader = cluster.found([1, 2]).await;
    let follower = cluster.others(&leader)[0];
    let interval = Duration::from_millis(leader.config().heartbeat_interval);
    elapse(interval).await;
    let sent = || cluster.router.count(follower, Kind::Heartbeat);
    let (before, intervals) = (sent(), 20);
    cluster.router.lose_every(2);
    elapse(interval * intervals).await;
    // Every heartbeat after the first is lost once.
    assert!(sent() - before >= u64::from(intervals) * 2 - 4, "{}", sent() - before);
}

/// Heartbeats are 50 ms apart, and election timeouts at least 150 ms.
#[tokio::test(start_paused = true)]
async fn an_idle_cluster_serves_although_heartbeats_take_longer_than_their_interval() {
    for (round_trip, pipelined) in [(60, false), (145, false), (60, true), (145, true)] {
        let (cluster, leader, _) = Cluster::of_three(config()).await;
        let before = term(&leader);
        if pipelined {
            cluster.router.pipeline();
        }
        cluster.router.delay(Duration::from_millis(round_trip));
        for idle in 0..10 {
            elapse(Duration::from_millis(1000 + 17 * idle)).await;
            let written = soon(leader.client_write(Add(1))).await;
            assert!(written.is_ok(), "{round_trip} ms: {written:?}");
            elapse(Duration::from_millis(500 + 13 * idle)).await;
            for policy in [ReadPolicy::ReadIndex, ReadPolicy::LeaseRead] {
                let read = soon(leader.ensure_linearizable(policy)).await;
                assert!(read.is_ok(), "{round_trip} ms: {read:?}");
            }
        }
        assert_eq!(term(&leader), before, "{round_trip} ms");
    }
}

/// Election timeouts are at least 150 ms, and a lease lasts for 600 ms.
#[tokio::test(start_paused = true)]
async fn a_leader_keeps_its_lease_although_responses_take_longer_than_an_election_timeout() {
    let mut cluster = Cluster::new(Config { election_timeout_max: 600, ..config() });
    cluster.router.pipeline();
    let leader = cluster.found([1, 2, 3]).await;
    let before = term(&leader);
    cluster.router.delay(Duration::from_millis(200));
    elapse(LONG).await;
    for _ in 0..100 {
        elapse(Duration::from_millis(17)).await;
        soon(leader.ensure_linearizable(ReadPolicy::LeaseRead)).await.unwrap();
    }
    assert_eq!(term(&leader), before);
}

/// The connection of a heartbeat breaks while the address of its peer changes.
#[tokio::test(start_paused = true)]
async fn a_heartbeat_that_is_lost_while_its_peer_moves_does_not_silence_the_peer() {
    let (cluster, leader, [moved, _]) = Cluster::of_three(config()).await;
    cluster.router.delay(Duration::from_millis(20));
    elapse(Duration::from_secs(1)).await;
    let (heartbeats, before) = (|| cluster.router.count(moved, Kind::Heartbeat), term(&leader));
    let sent = heartbeats();
    while heartbeats() == sent {
        elapse(Duration::from_millis(1)).await;
    }
    cluster.router.cut(moved, *leader.node_id());
    let change = ChangeMembers::SetNodes([(moved, BasicNode::new("elsewhere"))].into());
    soon(leader.change_membership(change, true)).await.unwrap();
    cluster.router.mend(moved, *leader.node_id());
    elapse(Duration::from_secs(1)).await;
    let sent = heartbeats();
    elapse(Duration::from_secs(1)).await;
    assert!(heartbeats() - sent >= 10, "{} heartbeats in a second", heartbeats() - sent);
    assert_eq!(term(&leader), before);
}

/// A request with all entries takes 3.6 s. A stream without a response is closed after 2.4 s.
#[tokio::test(start_paused = true)]
async fn requests_that_are_too_large_for_a_slow_link_become_smaller() {
    let (cluster, leader, [slow, _]) = Cluster::of_three(config()).await;
    cluster.router.isolate(slow);
    let end = write(&leader, 300).await;
    cluster.router.delay_entries(Duration::from_millis(12));
    cluster.router.restore(slow);
    cluster.nodes[&slow].wait(WAIT_MAX).applied_index_at_least(Some(end), "fed").await.unwrap();
    assert_eq!(cluster.sum(slow), 300);
}

/// Each entry takes 9 s, and election timeouts are at most 0.3 s. The network does not report progress.
#[tokio::test(start_paused = true)]
async fn an_entry_that_takes_longer_than_any_timeout_arrives() {
    let (cluster, leader, [slow, _]) = Cluster::of_three(config()).await;
    cluster.router.isolate(slow);
    let end = write(&leader, 2).await;
    cluster.router.delay_entries(Duration::from_secs(9));
    cluster.router.restore(slow);
    let wait = cluster.nodes[&slow].wait(Some(Duration::from_secs(60)));
    wait.applied_index_at_least(Some(end), "fed").await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_lost_connection_is_noticed_as_soon_after_many_others() {
    let (cluster, leader, [peer, _]) = Cluster::of_three(config()).await;
    for round in 0..6 {
        cluster.router.hang_kind(peer, Kind::Append);
        let end = write(&leader, 1).await;
        elapse(Duration::from_millis(10)).await;
        cluster.router.restore(peer);
        let wait = cluster.nodes[&peer].wait(Some(Duration::from_secs(6)));
        assert!(wait.applied_index_at_least(Some(end), "fed").await.is_ok(), "round {round}");
    }
}

/// An entry takes longer than any timeout, but the network reports progress.
#[tokio::test(start_paused = true)]
async fn an_entry_is_sent_once_as_long_as_it_moves() {
    let (cluster, leader, [slow, _]) = Cluster::of_three(config()).await;
    cluster.router.report_progress();
    cluster.router.delay_entries(Duration::from_secs(9));
    let sent = cluster.router.count(slow, Kind::Append);
    let written = leader.client_write(Add(1)).await.unwrap();
    assert_eq!(cluster.router.count(slow, Kind::Append), sent + 1);
    cluster.applied(written.log_id.index).await;
}

/// Without a pause, a leader would open new streams without end, and do nothing else.
#[tokio::test(start_paused = true)]
async fn streams_that_end_at_once_are_opened_again_at_a_measured_pace() {
    let (mut cluster, streams) = (Cluster::new(config()), 10_000);
    for id in [1, 2, 3] {
        cluster.start(id).await;
    }
    cluster.router.close_streams(streams);
    let members = [1, 2, 3].map(|id| (id, BasicNode::new(format!("node {id}"))));
    cluster.nodes[&1].initialize(BTreeMap::from(members)).await.unwrap();
    cluster.nodes[&1].wait(WAIT_MAX).metrics(|m| m.state.is_leader(), "elected").await.unwrap();
    elapse(Duration::from_secs(1)).await;
    let opened = streams - cluster.router.closing();
    assert!((10..=100).contains(&opened), "{opened} streams in a second");
    cluster.router.close_streams(0);
    soon(cluster.leader()).await;
}

#[tokio::test(start_paused = true)]
async fn an_idle_stream_is_closed_and_the_next_write_opens_one_with_the_same_client() {
    let mut cluster = Cluster::new(config());
    cluster.router.pump();
    let leader = cluster.found([1, 2, 3]).await;
    let peer = cluster.others(&leader)[0];
    // This network counts one call for each stream.
    let counts = || (cluster.router.count(peer, Kind::Append), cluster.router.clients(peer, Purpose::Any));
    elapse(Duration::from_millis(100)).await;
    let (streams, clients) = counts();
    for _ in 0..20 {
        cluster.applied(write(&leader, 1).await).await;
        elapse(Duration::from_millis(cluster.config.election_timeout_max)).await;
    }
    elapse(LONG).await;
    assert_eq!(counts(), (streams, clients));
    cluster.applied(write(&leader, 1).await).await;
    assert_eq!(counts(), (streams + 1, clients));
}

#[tokio::test(start_paused = true)]
async fn a_stream_that_waits_for_its_entries_is_not_idle() {
    let (cluster, leader, _) = Cluster::of_three(config()).await;
    let gate = &cluster.disks[leader.node_id()].log.read_gate;
    gate.close();
    let writer = leader.clone();
    let written = spawn(async move { writer.client_write(Add(1)).await });
    elapse(LONG).await;
    assert!(!written.is_finished());
    gate.open();
    soon(written).await.unwrap().unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_peer_with_new_data_gets_new_clients_at_once() {
    let (cluster, leader, [moved, other]) = Cluster::of_three(config()).await;
    let clients = |id| [Purpose::Any, Purpose::Heartbeats].map(|purpose| cluster.router.clients(id, purpose));
    let before = (clients(moved), clients(other));
    cluster.router.isolate(*leader.node_id());
    let change = leader
        .change_membership(ChangeMembers::SetNodes([(moved, BasicNode::new("elsewhere"))].into()), true);
    assert!(tokio::time::timeout(Duration::from_millis(1), change).await.is_err());
    elapse(Duration::from_millis(config().heartbeat_interval)).await;
    assert_eq!((clients(moved), clients(other)), (before.0.map(|count| count + 1), before.1));
}

#[tokio::test(start_paused = true)]
async fn a_stream_that_fails_to_open_is_retried_with_the_backoff() {
    let mut cluster = Cluster::new(Config { enable_heartbeat: false, ..config() });
    cluster.router.pipeline();
    let leader = cluster.found([1]).await;
    soon(leader.add_learner(2, BasicNode::new("nowhere"), false)).await.unwrap();
    elapse(LONG).await;
    let opened = cluster.router.count(2, Kind::Append);
    assert!((5..=10).contains(&opened), "{opened}");
}

/// The network polls the requests in its own task, so the read outlasts its stream. The store fails it, because the entries are gone.
#[tokio::test(start_paused = true)]
async fn a_failed_read_for_a_closed_stream_does_not_stop_the_leader() {
    let mut cluster = Cluster::new(by_hand());
    cluster.router.pump();
    let leader = cluster.found([1]).await;
    cluster.start(2).await;
    let log = &cluster.disks[&1].log;
    log.read_gate.close();
    soon(leader.add_learner(2, BasicNode::new("node 2"), false)).await.unwrap();
    elapse(Duration::from_millis(10)).await;
    soon(leader.change_membership(ChangeMembers::RemoveNodes([2].into()), false)).await.unwrap();
    compact(&leader).await;
    log.fail(|faults| faults.read = true);
    log.read_gate.open();
    elapse(LONG).await;
    assert!(leader.is_leader());
}
