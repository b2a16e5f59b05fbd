//! Local and relaxed reads.

use std::time::Duration;

use futures_util::FutureExt;
use quorate::errors::Fatal;
use quorate::raft::linearizable_read::Linearizer;
use quorate::{Config, LinearizerOption, ReadPolicy};

use super::cluster::{Cluster, LONG, config, elapse, soon, term};
use super::messages::id;
use super::network::Node;
use super::stores::Add;

const MOMENT: Duration = Duration::from_millis(10);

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
