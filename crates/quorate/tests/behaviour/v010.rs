//! What only `quorate-v010` does with the default membership. `../own_membership` has the tests for other types.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::{FutureExt, StreamExt};
use quorate::async_runtime::WatchReceiver;
use quorate::errors::{ClientWriteError, Fatal, ForwardReason, RaftError};
use quorate::network::{RPCOption, RPCTypes};
use quorate::raft::linearizable_read::Linearizer;
use quorate::raft::{
    AppendEntriesRequest, AppendError, ChangeMembershipRequest, Precondition, VoteRequest, VoteResponse,
    WriteOption,
};
use quorate::{BasicNode, Config, ConfigError, LinearizerOption, ReadPolicy, ServerState};

use super::cluster::{Cluster, LONG, WAIT_MAX, config, configs, elapse, last_log, soon, term, write};
use super::interface::{Calls, transferred};
use super::messages::{entry, id, request, vote};
use super::network::{Kind, Network, Node};
use super::stores::{Add, Machine, MemLog, Types};

const MOMENT: Duration = Duration::from_millis(10);

// --- Members.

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

// --- Elections and timers.

#[tokio::test(start_paused = true)]
async fn only_a_transfer_from_the_own_leader_overrides_a_lease() {
    let (cluster, _, _) = Cluster::of_three(config()).await;
    let asked = VoteRequest::new(vote(2, 3, false), Some(id(1, 1, 1)));
    assert_eq!(asked.leadership_transfer_from, None);
    for from in [vote(0, 1, true), vote(1, 1, false), vote(1, 3, true), vote(1, 1, true)] {
        let response = cluster.nodes[&2].vote(transferred(asked.clone(), from)).await.unwrap();
        assert_eq!(response.vote_granted, from == vote(1, 1, true), "{from}");
    }
}

#[tokio::test(start_paused = true)]
async fn ticks_switch_only_heartbeats_and_a_manual_tick_sends_one_that_is_due() {
    let (cluster, leader, _) =
        Cluster::of_three(Config { enable_tick: false, enable_elect: false, ..config() }).await;
    let switches = leader.runtime_config();
    assert!(!switches.is_tick_enabled() && switches.is_heartbeat_enabled());
    assert!(!switches.is_elect_enabled() && switches.is_pre_vote_enabled());
    elapse(MOMENT).await;
    let heartbeats = async |ticks: bool, time| {
        let before = cluster.router.count(2, Kind::Heartbeat);
        if ticks {
            leader.trigger().tick().await.unwrap();
        }
        elapse(time).await;
        cluster.router.count(2, Kind::Heartbeat) - before
    };
    assert_eq!(heartbeats(false, LONG).await, 0);
    assert_eq!((heartbeats(true, MOMENT).await, heartbeats(true, LONG).await), (1, 0));
    switches.heartbeat(false);
    assert_eq!(heartbeats(true, LONG).await, 0);
    switches.heartbeat(true);
    switches.tick(true);
    assert!(heartbeats(false, LONG).await > 90);
    switches.tick(false);
    cluster.nodes[&2].runtime_config().elect(true);
    cluster.nodes[&2].wait(WAIT_MAX).state(ServerState::Leader, "without ticks").await.unwrap();
}

/// Ticks every node from one clock, for a long time.
async fn tick_all(cluster: &Cluster) {
    for _ in 0..LONG.as_millis() / MOMENT.as_millis() {
        for node in cluster.nodes.values() {
            node.trigger().tick().await.unwrap();
        }
        elapse(MOMENT).await;
    }
}

#[tokio::test(start_paused = true)]
async fn with_manual_ticks_a_leader_without_a_quorum_is_replaced() {
    for enable_tick in [true, false] {
        let mut cluster = Cluster::new(Config { enable_tick, ..config() });
        cluster.found(1..=5).await;
        // Nodes 2 to 4 reach each other, and only node 2 hears the leader.
        cluster.router.isolate(5);
        for id in [3, 4] {
            cluster.router.cut(1, id);
            cluster.router.cut(id, 1);
        }
        tick_all(&cluster).await;
        assert!((2..=4).any(|id| cluster.nodes[&id].is_leader()), "enable_tick: {enable_tick}");
    }
}

#[tokio::test(start_paused = true)]
async fn manual_ticks_skip_a_follower_that_has_just_responded() {
    for enable_tick in [true, false] {
        let (cluster, _, _) =
            Cluster::of_three(Config { enable_tick, heartbeat_min_interval: Some(80), ..config() }).await;
        tick_all(&cluster).await;
        let sent = cluster.router.count(2, Kind::Heartbeat);
        assert!((45..60).contains(&sent), "{sent} heartbeats, enable_tick: {enable_tick}");
    }
}

// --- Replication.

#[tokio::test(start_paused = true)]
async fn a_hint_has_the_commit_and_the_ends_of_seven_leaders_after_the_truncation() {
    let mut cluster = Cluster::new(config());
    let node = cluster.start(1).await;
    let empty = || AppendEntriesRequest { vote: vote(20, 9, true), ..request(None, []) };
    let hint = async |index| {
        let result = node
            .append_entries(AppendEntriesRequest { prev_log_id: Some(id(20, 9, index)), ..empty() })
            .await;
        let Ok(Err(AppendError::Conflict { hint: Some(hint), .. })) = result else { panic!("{result:?}") };
        hint.log_ids
    };
    assert_eq!(hint(50).await, []);
    // Ten leaders have written two entries each.
    let at = |index| id(index / 2, 9, index);
    let entries = (0..20).map(at).map(entry).collect();
    node.append(AppendEntriesRequest { entries, leader_commit: Some(at(2)), ..empty() }).await.unwrap();
    assert_eq!(hint(50).await, [2, 7, 9, 11, 13, 15, 17, 19].map(at));
    assert_eq!(hint(7).await, [2, 3, 5, 6].map(at));
}

#[tokio::test(start_paused = true)]
async fn a_leader_continues_at_the_hint() {
    let (cluster, leader, _) = Cluster::of_three(config()).await;
    let held = write(&leader, 30).await;
    cluster.applied(held).await;
    cluster.router.isolate(3);
    let end = write(&leader, 100).await;
    leader.trigger().transfer_leader(2).await.unwrap();
    leader.wait(WAIT_MAX).current_leader(2, "transferred").await.unwrap();
    let probes = Arc::new(Mutex::new(Vec::new()));
    let seen = probes.clone();
    cluster.router.listen(move |_, to, request| {
        seen.lock()
            .unwrap()
            .extend(request.prev_log_id.map(|prev| prev.index).filter(|prev| to == 3 && *prev < end));
    });
    cluster.router.restore(3);
    cluster.applied(end + 1).await;
    assert_eq!(probes.lock().unwrap()[0], held, "the request after the conflict");
}

// --- Writes.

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

// --- Reads.

fn relaxed(policy: ReadPolicy) -> LinearizerOption {
    LinearizerOption::from(policy).with_relaxed(true)
}

/// Three nodes, whose leader has committed entry 2 and cannot apply it.
async fn with_unapplied_write(enable_relaxed_read: Option<bool>) -> (Cluster, Node) {
    let (cluster, leader, _) = Cluster::of_three(Config { enable_relaxed_read, ..config() }).await;
    cluster.disks[&1].machine.apply_gate.close();
    leader.client_write_ff(Add(5), None).await.unwrap();
    elapse(LONG).await;
    (cluster, leader)
}

#[tokio::test(start_paused = true)]
async fn what_a_linearizer_calls_applied_counts_only_on_its_node() {
    let (cluster, leader, _) = Cluster::of_three(config()).await;
    let (first, later) = (id(1, 1, 5), id(1, 1, 9));
    for (committed, needed) in [(None, first), (Some(id(0, 1, 0)), first), (Some(later), later)] {
        let read = Linearizer::new(1, first, committed, Some(later));
        assert_eq!((read.noop_log_id(), read.committed()), (&first, committed.as_ref()));
        assert_eq!((read.read_log_id().log_id(), read.read_log_id_on(&1).log_id()), (&needed, &needed));
        soon(read.clone().await_ready(&leader)).await.unwrap();
        let late = read.try_await_ready(&cluster.nodes[&2], Some(MOMENT)).await.unwrap().unwrap_err();
        assert_eq!((late.node_id(), late.applied()), (&2, Some(&id(1, 1, 1))));
    }
}

#[tokio::test(start_paused = true)]
async fn a_local_read_needs_no_other_task_and_ends_with_a_transfer_or_a_stop() {
    for enable_local_lease_read in [None, Some(true)] {
        let (mut cluster, leader, _) =
            Cluster::of_three(Config { enable_local_lease_read, ..config() }).await;
        let read = |policy| leader.get_local_read_linearizer(policy).now_or_never();
        assert_eq!(read(ReadPolicy::LeaseRead).unwrap().unwrap().read_log_id().index(), 1);
        assert!(read(ReadPolicy::ReadIndex).is_none());
        elapse(MOMENT * 2).await;
        for (age, is_local) in [(MOMENT * 4, true), (MOMENT, false)] {
            let read = leader.get_local_read_linearizer(LinearizerOption::new(Some(age), true));
            assert_eq!(read.now_or_never().map(|read| read.is_ok()), is_local.then_some(true));
        }
        leader.trigger().transfer_leader(2).await.unwrap();
        assert!(read(ReadPolicy::LeaseRead).unwrap().unwrap_err().forward_to_leader().is_some());
        cluster.applied(2).await;
        let next = cluster.nodes[&2].clone();
        cluster.stop(2).await;
        let stopped = next.get_local_read_linearizer(ReadPolicy::LeaseRead).await;
        assert_eq!(stopped.unwrap_err().fatal(), Some(&Fatal::Stopped));
    }
}

#[tokio::test(start_paused = true)]
async fn a_relaxed_read_needs_the_setting_and_the_option() {
    for setting in [None, Some(false), Some(true)] {
        let (cluster, leader) = with_unapplied_write(setting).await;
        let read = async |option| {
            let read = tokio::time::timeout(MOMENT, leader.ensure_linearizable(option)).await;
            read.ok().map(|read| read.unwrap().index())
        };
        for policy in [ReadPolicy::ReadIndex, ReadPolicy::LeaseRead] {
            assert_eq!(read(relaxed(policy.clone())).await, (setting == Some(true)).then_some(2));
            assert_eq!(read(policy.into()).await, None);
        }
        assert_eq!(leader.get_read_log_id(relaxed(ReadPolicy::ReadIndex)).await.unwrap().0.index(), 2);
        cluster.router.isolate(1);
        assert!(soon(leader.ensure_linearizable(relaxed(ReadPolicy::ReadIndex))).await.is_err());
    }
}

#[tokio::test(start_paused = true)]
async fn a_relaxed_read_waits_for_the_commit_on_another_node_also_after_a_timeout() {
    let (cluster, leader) = with_unapplied_write(Some(true)).await;
    let read = leader.get_read_linearizer(relaxed(ReadPolicy::ReadIndex)).await.unwrap();
    let late = read.clone().try_await_ready(&cluster.nodes[&2], Some(LONG)).await.unwrap().unwrap_err();
    assert_eq!((late.node_id(), late.applied()), (&2, Some(late.noop_log_id())));
    for state in [&*read, &late] {
        assert_eq!([1, 2].map(|id| state.read_log_id_on(&id).index()), [1, 2]);
    }
    cluster.disks[&1].machine.apply_gate.open();
    soon(read.await_ready(&cluster.nodes[&2])).await.unwrap();
    assert_eq!(cluster.sum(2), 5);
}

/// `ensure_linearizable` renews its wait after each lease.
#[tokio::test(start_paused = true)]
async fn a_relaxed_read_waits_for_the_first_entry_and_stays_relaxed_after_a_timeout() {
    let (cluster, leader, _) =
        Cluster::of_three(Config { enable_relaxed_read: Some(true), ..config() }).await;
    let (next, gate) = (&cluster.nodes[&2], &cluster.disks[&2].machine.apply_gate);
    gate.close();
    leader.trigger().transfer_leader(2).await.unwrap();
    elapse(MOMENT).await;
    next.client_write_ff(Add(5), None).await.unwrap();
    elapse(MOMENT).await;
    let mut read = Box::pin(next.ensure_linearizable(relaxed(ReadPolicy::ReadIndex)));
    assert!(tokio::time::timeout(LONG, &mut read).await.is_err());
    gate.open_once();
    assert_eq!((soon(read).await.unwrap().index(), cluster.sum(2), term(next)), (3, 0, 2));
}

#[tokio::test(start_paused = true)]
async fn with_relaxed_reads_no_follower_applies_ahead_of_the_leader() {
    assert_eq!(with_unapplied_write(None).await.0.sum(2), 5);
    let (cluster, leader) = with_unapplied_write(Some(true)).await;
    assert_eq!([1, 2, 3].map(|id| cluster.sum(id)), [0; 3]);
    leader.runtime_config().heartbeat(false);
    elapse(MOMENT).await;
    cluster.disks[&1].machine.apply_gate.open();
    elapse(MOMENT).await;
    assert_eq!([1, 2, 3].map(|id| cluster.sum(id)), [5; 3]);
}

// --- Start and metrics.

#[tokio::test(start_paused = true)]
async fn a_start_refuses_channels_that_the_runtime_cannot_create() {
    let accepted = 1..=tokio::sync::Semaphore::MAX_PERMITS;
    for (name, size, config) in [
        ("api", 0, Config { api_channel_size: Some(0), ..config() }),
        ("notification", 0, Config { notification_channel_size: Some(0), ..config() }),
        ("state_machine", usize::MAX, Config { state_machine_channel_size: Some(u64::MAX), ..config() }),
    ] {
        let network = Network { from: 1, router: Default::default() };
        let started = Node::new(1, Arc::new(config), network, MemLog::default(), Machine::default()).await;
        assert!(matches!(started, Err(RaftError::APIError(ConfigError::ChannelSizeOutOfRange { .. }))));
        assert_eq!(
            started.unwrap_err().to_string(),
            format!(
                "{name}_channel_size({size}) must be in {accepted:?}, the sizes the runtime's channels accept"
            )
        );
    }
}

#[tokio::test(start_paused = true)]
async fn the_metrics_show_the_last_contact_even_by_a_conflict() {
    let (mut cluster, leader, _) = Cluster::of_three(config()).await;
    assert_eq!(leader.metrics().borrow_watched().last_leader_contact, None);
    cluster.router.isolate(2);
    cluster.stop(2).await;
    let node = cluster.start(2).await;
    let server = node.server_metrics();
    elapse(MOMENT).await;
    assert_eq!(server.borrow_watched().last_leader_contact, None);
    let beyond =
        AppendEntriesRequest { vote: vote(1, 1, true), prev_log_id: Some(id(1, 1, 9)), ..request(None, []) };
    assert!(node.append(beyond).await.unwrap().is_conflict());
    elapse(MOMENT).await;
    let contact = server.borrow_watched().last_leader_contact;
    assert!(contact.is_some() && contact == node.metrics().borrow_watched().last_leader_contact);
}

#[test]
fn the_helpers_of_a_transport_are_those_of_0_10_2() {
    let asked = vote(2, 3, false);
    for granted in [false, true] {
        assert_eq!(VoteResponse::<Types>::new(asked, None, granted).is_granted_to(&asked), granted);
    }
    assert!(RPCTypes::PreVote as u8 > RPCTypes::TransferLeader as u8);
    assert!(RPCOption::new(Duration::MAX).soft_ttl() > Duration::MAX / 2);
}
