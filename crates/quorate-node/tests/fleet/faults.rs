//! Fleets whose nodes stop, restart, lag, or lose data.

use quorate_node::StartError;

use super::*;
use crate::common::Words;

fn short_log(builder: Builder) -> Builder {
    builder.snapshot_every(8).snapshot_keep(0)
}

#[tokio::test(crate = "world")]
async fn commands_are_applied_once_while_the_node_that_leads_all_groups_dies() {
    let place = Place::new();
    let [one, two, three] = fleets(&place).await;
    for group in 0..6 {
        // Node 3 forwards the commands of some groups without a replica.
        let voters = if group < 4 { vec![1, 2, 3] } else { vec![1, 2] };
        one.create(group, Placement::voters(voters).preferring(1)).await.unwrap();
    }
    eventually(async || one.status().await.unwrap(), |status| status.leading == 6).await;
    world::slow_down();
    let writers = join_all((0..6).map(async |group| {
        for count in 1..=10 {
            assert_eq!(write(&three, group, "a").await, count);
        }
    }));
    let fault = async {
        let written = async || lines(&two, 0).await.len();
        eventually(written, |count| *count >= 2).await;
        one.abort().await;
        eventually(written, |count| *count == 10).await;
        start(place.builder(1)).await
    };
    let (_, one) = tokio::join!(biased; writers, fault);
    for group in 0..6 {
        assert_eq!(lines(&one, group).await.len(), 10);
    }
}

#[tokio::test(crate = "world")]
async fn a_replica_that_lags_gets_a_snapshot() {
    let place = Place::new();
    let mut limits = Limits::default();
    limits.snapshots = 1;
    let [one, _two, three] = fleets_with(&place, limits, short_log).await;
    for group in 1..=3 {
        one.create(group, Placement::voters([1, 2, 3]).preferring(1)).await.unwrap();
    }
    three.shutdown().await;
    let expected: Vec<_> = numbered("line", 30).collect();
    for line in &expected {
        join_all((1..=3).map(|group| write(&one, group, line))).await;
    }
    for installed in [3, 0] {
        let three = start(short_log(place.builder(3))).await;
        for group in 1..=3 {
            assert_eq!(lines(&three, group).await, expected);
            replica(&three, group, |status| status.snapshot_bytes > 0).await;
        }
        assert_eq!(three.status().await.unwrap().counters.snapshots_installed, installed);
        three.shutdown().await;
    }
    let counters = one.status().await.unwrap().counters;
    assert!(counters.snapshots_built >= 3 && counters.snapshots_sent >= 3, "{counters:?}");
}

#[tokio::test(crate = "world")]
async fn a_group_without_a_quorum_says_so_and_is_recovered_from_a_survivor() {
    let place = Place::new();
    let [one, two, three] = fleets(&place).await;
    let group = one.create(1, Placement::voters([1, 3]).preferring(1)).await.unwrap();
    one.create(2, Placement::voters([3])).await.unwrap();
    write(&one, 1, "kept").await;
    replica(&one, 1, |status| status.leader == Some(1)).await;
    three.abort().await;

    let hasty_group = hasty(&one).group(1);
    let error = fails!(hasty_group.propose("open".to_owned()), GroupError::OutcomeUnknown { group: 1, .. });
    assert!(error.may_have_effect());
    unhealthy(&one, 1, |problem| matches!(problem, HealthProblem::NoLeader)).await;
    assert_eq!(one.status().await.unwrap().without_leader, 1);
    for (fleet, group) in [(&one, 1), (&two, 1), (&two, 2)] {
        let error = fails!(hasty(fleet).group(group).propose("lost".to_owned()), GroupError::NoLeader { .. });
        assert_eq!((error.http_status(), error.may_have_effect()), (503, false));
    }
    fails!(hasty_group.read(|_| ()), GroupError::NoLeader { .. });
    fails!(hasty_group.read_by_lease(|_| ()), GroupError::NoLeader { .. });
    fails!(hasty_group.snapshot(), GroupError::NoLeader { .. });
    fails!(hasty(&one).remove(1), GroupError::NoLeader { .. });
    assert_eq!(group.read_stale(|lines| lines.0.clone()).await.unwrap(), ["kept"]);

    let snapshot = group.snapshot_stale().await.unwrap();
    one.abandon(1).await.unwrap();
    one.create_from(1, Placement::voters([1, 2]), snapshot).await.unwrap();
    assert_eq!(write(&two, 1, "new").await, 2);
    no_replica(&start(place.builder(3)).await, 1).await;
    assert_eq!(lines(&two, 1).await, ["kept", "new"]);
}

#[tokio::test(crate = "world")]
async fn groups_go_on_while_the_catalog_has_no_quorum() {
    let place = Place::new();
    let [one, two, three] = fleets(&place).await;
    one.create(1, Placement::voters([1])).await.unwrap();
    write(&one, 1, "a").await;
    for fleet in [two, three, one] {
        fleet.abort().await;
    }
    let one = start(place.builder(1)).await;
    assert_eq!(write(&one, 1, "b").await, 2);
    assert_eq!(lines(&one, 1).await, ["a", "b"]);
    fails!(hasty(&one).create(2, Placement::voters([1])), GroupError::Catalog(_));
    fails!(hasty(&one).fetch_groups(), GroupError::Catalog(_));
}

#[tokio::test(crate = "world")]
async fn a_node_that_comes_back_at_another_address_serves_its_groups() {
    let place = Place::new();
    let [one, _two, three] = fleets(&place).await;
    one.create(1, Placement::voters([1, 3])).await.unwrap();
    write(&one, 1, "a").await;
    three.shutdown().await;
    let three = start(Node::builder(3, place.dir(3), place.addr(7))).await;
    assert_eq!(write(&one, 1, "b").await, 2);
    assert_eq!(lines(&three, 1).await, ["a", "b"]);
}

/// A replica that began again without its log and its vote could undo a commit.
#[tokio::test(crate = "world")]
async fn a_node_does_not_start_with_an_empty_folder_for_its_groups() {
    let place = Place::new();
    let [one] = fleets(&place).await;
    one.create(1, Placement::voters([1])).await.unwrap();
    write(&one, 1, "a").await;
    one.shutdown().await;

    let (folder, away) = (place.dir(1).join("groups"), place.path("away"));
    fs::rename(&folder, &away).unwrap();
    // An empty folder is what a disk that is not mounted leaves.
    fs::create_dir_all(&folder).unwrap();
    for _attempt in 0..2 {
        let started = Fleet::start(place.builder(1), |_| Lines::default());
        fails!(started, StartError::Storage { cause } if cause.contains("groups holds no log"));
    }
    fs::remove_dir_all(&folder).unwrap();
    fs::rename(&away, &folder).unwrap();
    assert_eq!(lines(&start(place.builder(1)).await, 1).await, ["a"]);
}

#[tokio::test(crate = "world")]
async fn a_fleet_and_a_single_node_refuse_each_others_data() {
    let place = Place::new();
    let [fleet] = fleets(&place).await;
    fleet.create(1, Placement::voters([1])).await.unwrap();
    write(&fleet, 1, "a").await;
    fleet.shutdown().await;
    let node = place.start(place.builder(2).bootstrap()).await;
    node.propose("word".to_owned()).await.unwrap();
    node.shutdown().await;

    fails!(place.builder(1).start(Words::default()), error if error.to_string().contains("data of a fleet"));
    fails!(Fleet::start(place.builder(2), |_| Lines::default()), error if error.to_string().contains("Fleet::import"));
    assert_eq!(lines(&start(place.builder(1)).await, 1).await, ["a"]);
    assert_eq!(place.restart(2).await.propose("other".to_owned()).await, Ok(2));

    // A snapshot, and no record of a command, as in a directory of 0.1.3.
    let node = place.start(place.builder(3).bootstrap()).await;
    node.snapshot().await.unwrap();
    node.shutdown().await;
    fails!(Fleet::start(place.builder(3), |_| Lines::default()), error if error.to_string().contains("Fleet::import"));
}

#[tokio::test(crate = "world")]
async fn calls_end_when_their_node_stops() {
    let place = Place::new();
    let [one, two] = fleets(&place).await;
    let group = one.create(1, Placement::voters([1, 2]).preferring(1)).await.unwrap();
    write(&one, 1, "a").await;
    replica(&one, 1, |status| status.leader == Some(1)).await;
    two.abort().await;
    let stop = async {
        World::pass(Duration::from_millis(100)).await;
        one.shutdown().await;
    };
    let (proposed, read, reason, ()) =
        tokio::join!(biased; group.propose("b".to_owned()), group.read(|_| ()), one.stopped(), stop);
    assert!(proposed.unwrap_err().may_have_effect(), "the command is in the log");
    assert!(matches!(&read, Err(GroupError::Stopped(stopped)) if *stopped == reason), "{read:?}");

    let error = fails!(group.propose("c".to_owned()), GroupError::Stopped(_));
    assert!(!error.may_have_effect());
    fails!(group.read(|_| ()), GroupError::Stopped(_));
    fails!(one.status(), GroupError::Stopped(_));
    fails!(one.create(2, Placement::voters([1])), GroupError::Stopped(_));
    within(one.shutdown()).await;
}

#[tokio::test(crate = "world")]
async fn the_groups_stop_with_their_node_and_with_the_last_handle() {
    let place = Place::new();
    let [one] = fleets(&place).await;
    let group = one.create(1, Placement::voters([1])).await.unwrap();
    write(&one, 1, "a").await;
    one.node().shutdown().await;
    within(one.stopped()).await;
    fails!(group.propose("b".to_owned()), GroupError::Stopped(_));

    // Each start needs the directory and the address.
    let group = start(place.builder(1)).await.group(1);
    assert_eq!(group.propose("b".to_owned()).await.unwrap(), 2, "a group keeps its fleet");
    drop(group);
    assert_eq!(lines(&start(place.builder(1)).await, 1).await, ["a", "b"]);
}
