//! Who leads, with real nodes. `proof/quorate-leadership` has the decisions of the policy, and the cluster checker combines the faults.

use std::time::Duration;

use quorate_node::fleet::{Fleet, GroupError, Placement};
use quorate_node::testing::{Process, Program, TestCluster, World};
use quorate_node::{Builder, NodeId};
use serde_json::json;
use tokio::time::Instant;

use crate::common::Words;
use crate::common::fleet::{Lines, replica};
use crate::names::{address, builder};

const TIMEOUT: Duration = Duration::from_secs(1);

/// Three voters. Node 1 leads.
fn cluster(options: fn(NodeId, Builder) -> Builder) -> TestCluster<Words> {
    let mut cluster =
        TestCluster::start(1, 3, Program::new(Words::default).heartbeat(TIMEOUT / 10).options(options));
    cluster.propose("before".to_owned()).unwrap();
    cluster.pass(TIMEOUT * 5);
    assert_eq!(cluster.leader(), 1);
    cluster
}

fn fleet<const N: usize>(world: &World, ids: [u8; N]) -> [(Process, Fleet<Lines>); N] {
    ids.map(|id| {
        let process = world.machine(address(id)).start();
        let started = world.block_in(&process, async {
            let builder =
                if id == 1 { builder(id).bootstrap() } else { builder(id).join_as_learner("10.0.0.1:7001") };
            Fleet::start(builder.request_timeout(TIMEOUT * 30), |_| Lines::default()).await.unwrap()
        });
        (process, started.unwrap())
    })
}

fn log_only_third(id: NodeId, builder: Builder) -> Builder {
    if id == 3 { builder.log_only() } else { builder }
}

fn term(cluster: &mut TestCluster<Words>, id: NodeId) -> u64 {
    cluster.run(id, async |node| node.status().term)
}

/// Kills the leader while node 2 lacks entries. Returns the number of elections until node 2 has written, and the time that this took.
fn fail_over_to_lagging_voter(cluster: &mut TestCluster<Words>, missed: usize) -> (u64, Duration) {
    let before = term(cluster, 1);
    cluster.shutdown(2);
    for number in 0..missed {
        cluster.propose_on(1, format!("missed {number}")).unwrap();
    }
    cluster.pass(TIMEOUT);
    cluster.kill(1);
    cluster.restart(2);

    let (count, pause) = cluster.run(2, async |node| {
        let began = Instant::now();
        (node.propose("after".to_owned()).await.unwrap(), began.elapsed())
    });
    assert_eq!(count, missed + 2);
    (term(cluster, 2) - before, pause)
}

#[test]
fn a_voter_fetches_from_the_log_only_one_which_does_not_lead() {
    let (elections, pause) = fail_over_to_lagging_voter(&mut cluster(log_only_third), 600);
    assert!(elections == 1 && pause < TIMEOUT * 2, "{elections} elections in {pause:?}");
}

#[test]
fn before_cluster_version_6_the_log_only_voter_leads_to_pass_its_entries_on() {
    let mut cluster = cluster(|id, builder| log_only_third(id, builder).hold_cluster_version());
    assert_eq!(fail_over_to_lagging_voter(&mut cluster, 3).0, 2);
}

#[test]
fn a_voter_fetches_a_snapshot_from_one_that_is_less_fit() {
    let mut cluster = cluster(|_, builder| builder.snapshot_every(10).snapshot_keep(0));
    let before = term(&mut cluster, 1);
    cluster.shutdown(2);
    for number in 0..100 {
        cluster.propose_on(1, format!("missed {number}")).unwrap();
    }
    cluster.pass(TIMEOUT * 5);
    cluster.fill_disk(3);
    cluster.pass(TIMEOUT * 5);
    cluster.kill(1);
    cluster.restart(2);
    cluster.pass(TIMEOUT * 4);

    let status = cluster.run(2, async |node| node.status());
    assert_eq!((status.leader, status.term), (Some(2), before + 1));
    assert!(cluster.read_stale(2, |words| words.0.contains("missed 50")));
}

#[test]
fn a_healthy_cluster_exchanges_no_reports() {
    let mut cluster = cluster(|id, builder| builder.priority(u8::from(id == 1)));
    for _ in 0..10 {
        cluster.propose("more".to_owned()).unwrap();
        cluster.pass(TIMEOUT);
        assert!((1..=3).all(|id| cluster.run(id, async |node| node.quorum().running.is_empty())));
    }
}

#[test]
fn the_history_has_the_reason_of_a_leader_that_has_stopped() {
    let mut cluster = cluster(|_, builder| builder);
    let term = term(&mut cluster, 1);
    cluster.shutdown(1);
    cluster.pass(TIMEOUT);

    let history = cluster.run(2, async |node| json!(node.history(Duration::MAX).await));
    let mut events =
        history["runs"].as_array().unwrap().iter().flat_map(|run| run["events"].as_array().unwrap());
    let event = events.find(|event| event["event"] == "gave_way").unwrap();
    assert_eq!((&event["term"], &event["reason"]), (&json!(term), &json!("it is stopping")));
}

#[test]
fn the_history_sums_up_why_groups_have_changed_their_leaders() {
    let world = World::new(1);
    let nodes = fleet(&world, [1, 2, 3]);
    let (process, first) = &nodes[0];
    let created = world.block_in(process, async {
        for group in 1..=3 {
            let created = first.create(group, Placement::voters([1, 2, 3]).preferring(1)).await.unwrap();
            created.propose("before".to_owned()).await.unwrap();
            replica(first, group, |status| status.leader == Some(1)).await;
        }
        World::pass(TIMEOUT * 10).await;
    });
    created.unwrap();

    let (process, second) = &nodes[1];
    let sum_after_a_while = |kind: &str, reason: Option<&str>| {
        let history = world.block_in(process, async {
            World::pass(TIMEOUT * 30).await;
            json!(second.node().history(Duration::MAX).await)
        });
        let history = history.unwrap();
        let events =
            history["runs"].as_array().unwrap().iter().flat_map(|run| run["events"].as_array().unwrap());
        let events = events.filter(|event| event["event"] == kind && event["reason"].as_str() == reason);
        events.map(|event| event["count"].as_u64().unwrap()).sum::<u64>()
    };
    assert_eq!(sum_after_a_while("took_groups_over", None), 0);

    for (from, to) in [(1, 2), (2, 1), (1, 3), (3, 1)] {
        world.cut(address(from), address(to));
    }
    assert_eq!(sum_after_a_while("took_groups_over", None), 3);

    let preferred = Some("another voter is preferred");
    let before = sum_after_a_while("gave_groups_away", preferred);
    for (from, to) in [(1, 2), (2, 1), (1, 3), (3, 1)] {
        world.mend(address(from), address(to));
    }
    assert_eq!(sum_after_a_while("gave_groups_away", preferred), before + 3);

    let (process, first) = &nodes[0];
    let moved = world.block_in(process, async { first.place(3, Placement::voters([2, 3])).await });
    moved.unwrap().unwrap();
    assert_eq!(sum_after_a_while("gave_groups_away", Some("its replica has been removed")), 1);

    // Node 1 must send its last events, although it does not lead the catalog.
    let stopped = world.block_in(process, async {
        first.node().promote(2).await.unwrap();
        first.node().transfer_leader(2).await.unwrap();
        first.shutdown().await;
    });
    stopped.unwrap();
    assert_eq!(sum_after_a_while("gave_groups_away", Some("it is stopping")), 2);
}

#[test]
fn a_leader_does_not_count_on_the_space_of_a_voter_whose_log_hangs() {
    let world = World::new(1);
    let nodes = fleet(&world, [1, 2, 3]);
    let (process, first) = &nodes[0];
    let created = world.block_in(process, async {
        for group in [1, 2] {
            first.create(group, Placement::voters([1, 2, 3]).preferring(1)).await.unwrap();
            replica(first, group, |status| status.leader == Some(1)).await;
        }
    });
    created.unwrap();

    let last_of_ten_writes = || {
        let written = world.block_in(process, async {
            for _ in 0..9 {
                drop(first.with_timeout(TIMEOUT).group(1).propose("earlier".to_owned()).await);
                World::pass(TIMEOUT).await;
            }
            first.with_timeout(TIMEOUT).group(1).propose("last".to_owned()).await
        });
        written.unwrap()
    };
    world.machine(address(2)).set_sync_time("/", Duration::MAX);
    assert!(last_of_ten_writes().is_ok());

    world.machine(address(3)).disk("/").set_capacity(Some(0));
    let refused = last_of_ten_writes();
    assert!(matches!(refused, Err(GroupError::NoSpace { .. })), "{refused:?}");

    // This group has been idle, so only the voter itself can tell that it would not store an entry.
    let first_write = world
        .block_in(process, async { first.with_timeout(TIMEOUT).group(2).propose("first".to_owned()).await });
    assert!(matches!(first_write, Some(Err(GroupError::NoSpace { .. }))), "{first_write:?}");
}

/// Nothing is committed after the second fault, so the hanging voter lacks no committed entry.
#[test]
fn a_leader_does_not_count_on_a_voter_whose_log_hangs_after_another_is_full() {
    let world = World::new(1);
    let nodes = fleet(&world, [1, 2, 3]);
    let (process, first) = &nodes[0];
    let created = world.block_in(process, async {
        first.create(1, Placement::voters([1, 2, 3]).preferring(1)).await.unwrap();
        replica(first, 1, |status| status.leader == Some(1)).await;
    });
    created.unwrap();

    let last_of_large_writes = || {
        let written = world.block_in(process, async {
            for _ in 0..14 {
                drop(first.with_timeout(TIMEOUT).group(1).propose("x".repeat(100_000)).await);
                World::pass(TIMEOUT).await;
            }
            first.with_timeout(TIMEOUT).group(1).propose("x".repeat(100_000)).await
        });
        written.unwrap()
    };
    world.machine(address(3)).disk("/").set_capacity(Some(0));
    assert!(last_of_large_writes().is_ok());

    world.machine(address(2)).set_sync_time("/", Duration::MAX);
    let refused = last_of_large_writes();
    assert!(matches!(refused, Err(GroupError::NoSpace { .. })), "{refused:?}");
}

#[test]
fn a_leader_counts_on_the_space_of_an_idle_voter_whose_snapshots_hang() {
    let world = World::new(1);
    let nodes = fleet(&world, [1, 2, 3]);
    let (process, first) = &nodes[0];
    let created = world.block_in(process, async {
        first.create(1, Placement::voters([1, 2, 3]).preferring(1)).await.unwrap();
        replica(first, 1, |status| status.leader == Some(1)).await;
    });
    created.unwrap();

    let burst_after_a_pause = || {
        let results = world.block_in(process, async {
            World::pass(TIMEOUT * 60).await;
            let write = async |turn: u32| {
                tokio::time::sleep(TIMEOUT / 5000 * turn).await;
                first.with_timeout(TIMEOUT).group(1).propose("line".to_owned()).await
            };
            futures_util::future::join_all((0..20).map(write)).await
        });
        results.unwrap()
    };
    world.machine(address(2)).set_sync_time("/data/snapshots", Duration::MAX);
    world.machine(address(3)).disk("/").set_capacity(Some(0));
    let results = burst_after_a_pause();
    assert!(results.iter().all(Result::is_ok), "{results:?}");

    world.machine(address(2)).disk("/").set_capacity(Some(0));
    burst_after_a_pause();
    let results = burst_after_a_pause();
    assert!(results.iter().all(|result| matches!(result, Err(GroupError::NoSpace { .. }))), "{results:?}");
}

/// The leader reaches only 2, whose disk is full, and 3, whose snapshots hang.
#[test]
fn a_group_leaves_a_leader_that_only_an_unfit_voter_links_to_the_voters_with_space() {
    let world = World::new(1);
    let nodes = fleet(&world, [1, 2, 3, 4, 5]);
    let (process, first) = &nodes[0];
    let created = world.block_in(process, async {
        first
            .create(1, Placement::voters([1, 2, 3, 4, 5]).preferring(1))
            .await?
            .propose("before".to_owned())
            .await?;
        replica(first, 1, |status| status.leader == Some(1)).await;
        first.group(1).propose("led".to_owned()).await
    });
    assert_eq!(created.unwrap(), Ok(2));

    for (from, to) in [(1, 4), (4, 1), (1, 5), (5, 1)] {
        world.cut(address(from), address(to));
    }
    world.machine(address(2)).disk("/").set_capacity(Some(0));
    world.machine(address(3)).set_sync_time("/data/snapshots", Duration::MAX);
    let (process, fourth) = &nodes[3];
    let written = world.block_in(process, async {
        let began = Instant::now();
        // An idle node probes its disks only now and then.
        while began.elapsed() < TIMEOUT * 40 {
            drop(fourth.with_timeout(TIMEOUT).group(1).propose("during".to_owned()).await);
            World::pass(TIMEOUT).await;
        }
        fourth.group(1).propose("after".to_owned()).await
    });
    assert!(written.as_ref().unwrap().is_ok(), "{written:?}");
}
