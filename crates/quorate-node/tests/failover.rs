//! How long requests wait when a leader fails, in virtual time and with the default timeouts.

use std::time::Duration;

use futures_util::future::join_all;
use quorate_node::fleet::Placement;
use quorate_node::membership::MembershipError;
use quorate_node::testing::{ManyGroups, Program, TestCluster};
use quorate_node::{Builder, NodeId};
use tokio::time::{Instant, timeout};

use crate::common::fleet::{fleets_with, write};
use crate::common::recovery::pass;
use crate::common::{Place, Words, world};

const fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

fn cluster(seed: u64, size: u64, options: fn(NodeId, Builder) -> Builder) -> TestCluster<Words> {
    let mut cluster =
        TestCluster::start(seed, size, Program::new(Words::default).heartbeat(ms(100)).options(options));
    cluster.propose("before".to_owned()).unwrap();
    cluster.pass(ms(1000));
    cluster
}

/// The time that a write and a read on a follower take, if they begin with the fault of the leader. It must cost only one election.
fn pause(cluster: &mut TestCluster<Words>, fault: fn(&mut TestCluster<Words>, NodeId)) -> Duration {
    assert_eq!(cluster.leader(), 1);
    fault(cluster, 1);
    cluster.run(2, async |node| {
        let (began, term) = (Instant::now(), node.status().term);
        let (written, read) = tokio::join!(biased; node.propose("after".to_owned()), node.read(|words| words.0.contains("before")));
        assert_eq!((written, read, node.status().term), (Ok(2), Ok(true), term + 1));
        began.elapsed()
    })
}

#[test]
fn a_killed_leader_is_replaced_within_a_heartbeat_interval() {
    for (seed, size) in [(1, 3), (2, 3), (3, 5)] {
        let pause = pause(&mut cluster(seed, size, |_, builder| builder), TestCluster::kill);
        assert!(pause < ms(100), "seed {seed}: {pause:?}");
    }
}

#[test]
fn a_frozen_leader_is_replaced_after_one_election_timeout() {
    for (seed, size) in [(1, 3), (2, 3), (3, 5)] {
        let pause = pause(&mut cluster(seed, size, |_, builder| builder), TestCluster::halt);
        assert!((ms(500)..ms(750)).contains(&pause), "seed {seed}: {pause:?}");
    }
}

#[test]
fn a_leader_that_has_stalled_gets_more_time_for_a_while() {
    let mut cluster = cluster(1, 3, |_, builder| builder);
    for stall in [450, 1200] {
        cluster.halt(1);
        cluster.pass(ms(stall));
        cluster.resume(1);
        cluster.pass(ms(1000));
    }
    cluster.pass(ms(10_000));
    assert!(pause(&mut cluster, TestCluster::halt) < ms(750));
}

#[test]
fn voters_dial_a_silent_leader_for_only_a_tenth_of_a_heartbeat() {
    // With these timeouts, the connections with a frozen leader end before the election.
    let mut cluster =
        cluster(1, 3, |_, builder| builder.heartbeat(ms(1000)).election_timeout(ms(5000), ms(10_000)));
    let pause = pause(&mut cluster, TestCluster::halt);
    assert!(pause < ms(6850), "{pause:?}");
}

#[test]
fn followers_that_were_paused_wait_for_a_heartbeat() {
    let mut cluster = cluster(1, 3, |_, builder| builder);
    let term = cluster.run(1, async |node| node.status().term);
    (1..=3).for_each(|id| cluster.halt(id));
    cluster.pass(ms(1250));
    (2..=3).for_each(|id| cluster.resume(id));
    cluster.pass(ms(50));
    cluster.resume(1);
    cluster.pass(ms(2000));
    assert_eq!(cluster.run(1, async |node| node.status().term), term);
}

#[test]
fn a_transfer_to_a_voter_that_is_down_leaves_the_leader_alone() {
    for fault in [TestCluster::kill, TestCluster::halt] {
        let mut cluster = cluster(1, 3, |_, builder| builder);
        let term = cluster.run(1, async |node| node.status().term);
        fault(&mut cluster, 2);
        for id in [1, 3] {
            let result = cluster.run(id, async |node| node.transfer_leader(2).await);
            assert!(matches!(result, Err(MembershipError::NotTakenOver { id: 2, .. })), "{result:?}");
        }
        cluster.pass(ms(2000));
        assert_eq!(cluster.run(1, async |node| node.status().term), term);
    }
}

/// Node 1 leads the group.
fn fleet(seed: u64) -> TestCluster<Words, ManyGroups> {
    let placement = Placement::voters([1, 2, 3]).preferring(1);
    let mut cluster = TestCluster::start(
        seed,
        3,
        Program::fleet([1], |_| Words::default()).placement(placement).heartbeat(ms(100)),
    );
    cluster.pass(ms(5000));
    assert_eq!(cluster.group(1).leader(), 1);
    cluster
}

fn group_term(cluster: &mut TestCluster<Words, ManyGroups>) -> u64 {
    cluster.run(1, async |fleet| fleet.group(1).status().await.unwrap().term)
}

#[test]
fn paused_followers_of_a_group_keep_their_leader() {
    for pause in [1250, 2500] {
        let mut cluster = fleet(pause);
        let term = group_term(&mut cluster);
        (2..=3).for_each(|id| cluster.halt(id));
        cluster.pass(ms(pause));
        // The leader has ended its links, and may need a moment to open them again.
        cluster.halt(1);
        (2..=3).for_each(|id| cluster.resume(id));
        cluster.pass(ms(50));
        cluster.resume(1);
        cluster.pass(ms(3000));
        assert_eq!(group_term(&mut cluster), term, "after {pause} ms");
    }
}

#[test]
fn a_group_keeps_its_leader_if_the_preferred_voter_has_just_failed() {
    for fault in [TestCluster::kill, TestCluster::halt] {
        let mut cluster = fleet(1);
        let term = group_term(&mut cluster);
        fault(&mut cluster, 2);
        cluster
            .run(1, async |fleet| fleet.place(1, Placement::voters([1, 2, 3]).preferring(2)).await.unwrap());
        cluster.pass(ms(500));
        let written =
            cluster.run(1, async |fleet| timeout(ms(100), fleet.group(1).propose("after".to_owned())).await);
        assert_eq!(written, Ok(Ok(1)));
        cluster.pass(ms(4000));
        assert_eq!(group_term(&mut cluster), term);
    }
}

#[test]
fn a_transfer_waits_for_a_slow_voter() {
    let mut cluster = cluster(1, 3, |_, builder| builder);
    cluster.halt(2);
    let transfer = cluster.spawn(1, |node| async move { node.transfer_leader(2).await });
    cluster.pass(ms(1300));
    assert_eq!(cluster.run(3, async |node| node.status().leader), Some(1));
    cluster.resume(2);
    assert_eq!(cluster.wait(transfer), Some(Ok(())));
}

#[test]
fn the_voter_with_the_highest_priority_succeeds() {
    let mut cluster = cluster(1, 5, |id, builder| builder.priority(u8::from(id == 1 || id == 3)));
    assert!(pause(&mut cluster, TestCluster::kill) < ms(100));
    assert_eq!(cluster.leader(), 3);
}

#[test]
fn a_log_only_voter_lets_the_other_one_succeed() {
    let mut cluster = cluster(1, 3, |id, builder| if id == 3 { builder.log_only() } else { builder });
    assert!(pause(&mut cluster, TestCluster::kill) < ms(100));
}

#[tokio::test(crate = "world")]
async fn disks_that_are_slower_than_the_election_timeout_still_elect() {
    let place = Place::new();
    let nodes = place.cluster(3).await;
    pass(1).await;
    world::machine().set_sync_time("/", ms(1000));
    nodes[0].abort().await;
    assert_eq!(nodes[1].propose("after".to_owned()).await, Ok(1));
    assert!(nodes[1].status().term <= 4, "{}", nodes[1].status().term);
}

#[tokio::test(crate = "world")]
async fn the_groups_of_a_killed_node_wait_for_their_leases_and_spread_over_the_others() {
    let place = Place::new();
    let usual = |builder: Builder| builder.heartbeat(ms(100)).election_timeout(ms(500), ms(1000));
    let [one, two, _three] = fleets_with(&place, Default::default(), usual).await;
    let groups = || (1..=30).map(|number| number * 6);
    one.create_many(groups(), Placement::voters([1, 2, 3]).preferring(1)).await.unwrap();
    pass(10).await;
    let began = Instant::now();
    one.abort().await;
    let leaders = join_all(groups().map(async |group| {
        write(&two, group, "after").await;
        assert!((ms(900)..ms(1100)).contains(&began.elapsed()), "{:?}", began.elapsed());
        two.group(group).status().await.unwrap().leader
    }));
    let on_two = leaders.await.into_iter().filter(|leader| *leader == Some(2)).count();
    assert!((8..=22).contains(&on_two), "{on_two}");
}

#[tokio::test(crate = "world")]
async fn a_group_keeps_its_leader_if_the_disk_of_the_preferred_voter_hangs() {
    let place = Place::new();
    let usual = |builder: Builder| builder.heartbeat(ms(100)).election_timeout(ms(500), ms(1000));
    let [one, _two, _three] = fleets_with(&place, Default::default(), usual).await;
    one.create_many([1], Placement::voters([1, 2, 3]).preferring(1)).await.unwrap();
    pass(10).await;
    let term = one.group(1).status().await.unwrap().term;
    world::machine().set_sync_time(place.dir(2).join("groups"), Duration::MAX);
    write(&one, 1, "before").await;
    pass(3).await;
    one.place(1, Placement::voters([1, 2, 3]).preferring(2)).await.unwrap();
    let mut longest = Duration::ZERO;
    for _ in 0..15 {
        let began = Instant::now();
        write(&one, 1, "after").await;
        longest = longest.max(began.elapsed());
        pass(1).await;
    }
    let after = one.group(1).status().await.unwrap().term;
    world::machine().set_sync_time(place.dir(2).join("groups"), Duration::ZERO);
    assert!(after == term && longest < ms(100), "term {term} to {after}, longest write {longest:?}");
}

#[test]
fn a_group_keeps_its_leader_if_the_disk_of_the_preferred_voter_is_full() {
    let mut cluster = fleet(1);
    cluster.fill_disk(2);
    cluster.pass(ms(3000));
    let term = group_term(&mut cluster);
    cluster.run(1, async |fleet| fleet.place(1, Placement::voters([1, 2, 3]).preferring(2)).await.unwrap());
    cluster.pass(ms(6000));
    assert_eq!(group_term(&mut cluster), term);
}
