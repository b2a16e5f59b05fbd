//! Nodes that restart with only a part of their data: scenarios 24, 25 and 26.

use std::time::Duration;

use quorate::{Config, ReadPolicy, ServerState};

use crate::behaviour::cluster::{
    Cluster, LONG, WAIT_MAX, acknowledged, config, elapse, last_log, soon, spawn, term,
};
use crate::behaviour::stores::{Add, Machine};

/// A single node is its own quorum, so only its disk counts. Entries that are written but not synced are not
/// acknowledged, and a power failure loses exactly these.
#[tokio::test(start_paused = true)]
async fn scenario_24_a_node_alone_acknowledges_what_its_disk_has_synced_and_nothing_before() {
    let mut cluster = Cluster::new(config());
    let leader = cluster.found([1]).await;
    for n in 1..=5 {
        soon(leader.client_write(Add(n))).await.unwrap();
    }
    cluster.disks[&1].log.fail(|faults| faults.withhold = true);
    let writers: Vec<_> = (100..105)
        .map(|n| {
            let writer = leader.clone();
            spawn(async move { writer.client_write(Add(n)).await })
        })
        .collect();
    leader.wait(WAIT_MAX).log_index_at_least(Some(11), "written").await.unwrap();
    elapse(LONG).await;
    assert!(writers.iter().all(|write| !write.is_finished()));
    assert_eq!(cluster.disks[&1].log.last().unwrap().index, 11, "the file has them");
    cluster.crash(1).await;
    for write in writers {
        assert!(soon(write).await.unwrap().is_err());
    }
    cluster.disks.get_mut(&1).unwrap().machine = Machine::default();
    let node = cluster.start(1).await;
    node.wait(WAIT_MAX).state(ServerState::Leader, "leads").await.unwrap();
    soon(node.client_write(Add(6))).await.unwrap();
    assert_eq!(cluster.disks[&1].machine.seen(), [1, 2, 3, 4, 5, 6]);
}

/// One of three nodes is away, and another one, either the leader or a follower, syncs nothing. So there is no quorum
/// until the first is back. Then all nodes lose power at once. The next leader must have all acknowledged entries.
#[tokio::test(start_paused = true)]
async fn scenario_24_power_lost_everywhere_takes_nothing_that_was_acknowledged() {
    for of_the_leader in [false, true] {
        let settings = Config { broadcast_submitted_on_append: Some(of_the_leader), ..config() };
        let mut cluster = Cluster::new(settings);
        let leader = cluster.found([1, 2, 3]).await;
        let others = cluster.others(&leader);
        for n in 1..=4 {
            soon(leader.client_write(Add(n))).await.unwrap();
        }
        let slow = if of_the_leader { *leader.node_id() } else { others[0] };
        cluster.disks[&slow].log.fail(|faults| faults.withhold = true);
        cluster.router.isolate(others[1]);
        let writer = leader.clone();
        let write = spawn(async move { writer.client_write(Add(5)).await });
        elapse(Duration::from_millis(200)).await;
        assert!(!write.is_finished(), "one disk of three");
        cluster.router.restore(others[1]);
        soon(write).await.unwrap().unwrap();
        for id in [1, 2, 3] {
            cluster.crash(id).await;
            cluster.disks.get_mut(&id).unwrap().machine = Machine::default();
        }
        for id in [1, 2, 3] {
            cluster.start(id).await;
        }
        let next = cluster.leader().await;
        acknowledged(&next).await;
        let last = soon(next.client_write(Add(6))).await.unwrap();
        cluster.applied(last.log_id.index).await;
        for id in [1, 2, 3] {
            assert_eq!(cluster.disks[&id].machine.seen(), [1, 2, 3, 4, 5, 6], "{of_the_leader}");
        }
    }
}

/// The last applied log id of the state machine decides what to apply, whether or not the log store has saved the
/// committed log id. So each entry is applied exactly once.
#[tokio::test(start_paused = true)]
async fn scenario_25_each_entry_is_applied_once_after_any_restart() {
    for keeps_committed in [true, false] {
        let mut cluster = Cluster::new(config());
        let leader = cluster.found([1]).await;
        cluster.disks[&1].log.fail(|faults| faults.forget_committed = !keeps_committed);
        let mut states = vec![Machine::default(), cluster.disks[&1].machine.copy()];
        for n in 1..=6 {
            soon(leader.client_write(Add(n))).await.unwrap();
            states.push(cluster.disks[&1].machine.copy());
        }
        for (at, state) in states.into_iter().enumerate() {
            cluster.crash(1).await;
            cluster.disks.get_mut(&1).unwrap().machine = state;
            let node = cluster.start(1).await;
            node.wait(WAIT_MAX).state(ServerState::Leader, "leads").await.unwrap();
            soon(node.ensure_linearizable(ReadPolicy::ReadIndex)).await.unwrap();
            let seen = cluster.disks[&1].machine.seen();
            assert_eq!(seen, [1, 2, 3, 4, 5, 6], "state {at}, commit kept: {keeps_committed}");
        }
    }
}

/// A leader restarts with an empty state machine, and does not know what is committed. It is elected again. Reads wait
/// until all entries that may have been acknowledged are applied again.
#[tokio::test(start_paused = true)]
async fn scenario_26_a_restarted_leader_serves_no_state_that_is_half_restored() {
    let mut cluster = Cluster::new(config());
    for id in 1..=3 {
        cluster.disks.entry(id).or_default().log.fail(|faults| faults.forget_committed = true);
    }
    let leader = cluster.found([1, 2, 3]).await;
    let id = *leader.node_id();
    for n in 1..=5 {
        soon(leader.client_write(Add(n))).await.unwrap();
    }
    let (before, last) = (term(&leader), last_log(&leader));
    cluster.crash(id).await;
    let machine = Machine::default();
    machine.apply_gate.close();
    cluster.disks.get_mut(&id).unwrap().machine = machine.clone();
    // No other node answers the leader, so it may have been replaced.
    for other in (1..=3).filter(|other| *other != id) {
        cluster.router.cut(id, other);
    }
    let node = soon(cluster.start(id)).await;
    let reads: Vec<_> = [ReadPolicy::ReadIndex, ReadPolicy::LeaseRead]
        .map(|policy| {
            let reader = node.clone();
            spawn(async move { reader.ensure_linearizable(policy).await.map(|read| read.index()) })
        })
        .into();
    elapse(Duration::from_millis(50)).await;
    for other in (1..=3).filter(|other| *other != id) {
        cluster.router.mend(id, other);
    }
    node.wait(WAIT_MAX).state(ServerState::Leader, "leads again").await.unwrap();
    acknowledged(&node).await;
    node.wait(WAIT_MAX).committed_index_at_least(last, "committed again").await.unwrap();
    elapse(Duration::from_millis(100)).await;
    let reader = node.clone();
    let late = spawn(async move { reader.ensure_linearizable(ReadPolicy::ReadIndex).await });
    elapse(Duration::from_millis(100)).await;
    assert!(!late.is_finished() && machine.seen().is_empty());
    machine.apply_gate.open();
    assert!(soon(late).await.unwrap().unwrap().index() > last.unwrap());
    assert_eq!(machine.seen(), [1, 2, 3, 4, 5]);
    for read in reads {
        // The read may have failed while no other node answered. If it succeeded, it saw everything.
        let read = soon(read).await.unwrap();
        assert!(read.is_err() || read.ok() > last);
    }
    assert!(term(&node) > before);
}
