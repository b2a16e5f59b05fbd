//! What operators do with many groups: find the unhealthy ones, back up, restore and recover.

use std::collections::BTreeSet;
use std::future::poll_fn;
use std::path::Path;
use std::task::Poll;
use std::time::Duration;

use quorate_host::{Host, fs};
use quorate_node::fleet::{self, Fleet, GroupError, GroupId, HealthProblem, Placement};
use quorate_node::recovery::{BackupError, BackupInfo};
use quorate_node::testing::World;
use quorate_node::{AlarmKind, Builder, NodeId, StartError};

use crate::common::{DEADLINE, Place, Words, repeat, until, within, world};

async fn start(builder: Builder) -> Fleet<Words> {
    let builder = builder.request_timeout(Duration::from_secs(5));
    within(Fleet::start(builder, |_| Words::default())).await.unwrap()
}

async fn join(place: &Place, id: NodeId, member: NodeId) -> Fleet<Words> {
    let fleet = start(place.builder(id).join(place.addr(member))).await;
    within(fleet.node().promote_within(id, DEADLINE)).await.unwrap();
    fleet
}

async fn cluster<const N: usize>(place: &Place, ids: [NodeId; N]) -> [Fleet<Words>; N] {
    let mut fleets = vec![start(place.builder(ids[0]).bootstrap()).await];
    for id in &ids[1..] {
        fleets.push(join(place, *id, ids[0]).await);
    }
    fleets.try_into().unwrap()
}

/// Creates a group that holds one word: its id.
async fn create(fleet: &Fleet<Words>, id: GroupId, voters: &[NodeId]) {
    let group = fleet.create(id, Placement::voters(voters.iter().copied())).await.unwrap();
    group.propose(id.to_string()).await.unwrap();
}

async fn words(fleet: &Fleet<Words>, id: GroupId) -> Vec<String> {
    fleet.group(id).read(|words| words.0.iter().cloned().collect()).await.unwrap()
}

fn voters(fleet: &Fleet<Words>, id: GroupId) -> Vec<NodeId> {
    fleet.placement(id).unwrap().voters.into_iter().collect()
}

fn has_alarm(fleet: &Fleet<Words>) -> bool {
    fleet.node().status().alarms.iter().any(|alarm| alarm.kind == AlarmKind::IllGroups)
}

#[tokio::test(crate = "world")]
async fn any_node_finds_the_unhealthy_groups_of_the_cluster() {
    let place = Place::for_long_waits();
    let [a, b, c] = cluster(&place, [1, 2, 3]).await;
    create(&a, 1, &[1, 2]).await;
    // Those with the label `peer` come and go with the members.
    let is_total = |line: &&str| line.starts_with("quorate_group") && !line.contains("{peer=");
    let series = a.prometheus().await.lines().filter(is_total).count();
    create(&a, 2, &[2, 3]).await;
    create(&a, 3, &[3]).await;
    World::pass(Duration::from_secs(11)).await;
    let survey = a.survey().await;
    assert_eq!((survey.groups, survey.nodes.len(), survey.unseen_count), (3, 3, 0));
    assert!(survey.nodes.values().all(|node| node.ill.is_empty()) && !has_alarm(&b), "{survey:?}");

    c.abort().await;
    until(|| has_alarm(&b)).await;
    let survey = a.survey().await;
    let unhealthy: Vec<_> =
        survey.nodes[&2].ill.iter().map(|group| (group.id, group.illness.clone())).collect();
    assert_eq!((unhealthy, survey.unseen), (vec![(2, Some(HealthProblem::NoLeader))], vec![3]));
    let group = a.survey_group(2).await.unwrap();
    assert!(group.replicas[&2].is_ok() && group.replicas[&3].is_err(), "{group:?}");
    assert_eq!(a.survey_group(4).await, Err(GroupError::NotFound { group: 4 }));

    let text = b.prometheus().await;
    for line in ["quorate_groups 3", "quorate_groups_ill 1", "quorate_alarm{kind=\"ill_groups\"} 1"] {
        assert!(text.lines().any(|found| found == line), "{line} in {text}");
    }
    assert_eq!(text.lines().filter(is_total).count(), series);
    for (name, help) in text.lines().filter_map(|line| line.strip_prefix("# HELP ")?.split_once(' ')) {
        let is_row =
            |row: &str| row.starts_with(&format!("| `{name}` |")) && row.ends_with(&format!("| {help} |"));
        assert!(
            include_str!("../../../docs/reference/metrics.md").lines().any(is_row),
            "docs/reference/metrics.md lacks {name}"
        );
    }

    let _c = start(place.builder(3)).await;
    until(|| !has_alarm(&b)).await;
}

#[tokio::test(crate = "world")]
async fn groups_that_lack_a_quorum_or_a_copy_are_counted_and_explained() {
    let place = Place::for_long_waits();
    let [a, b, c] = cluster(&place, [1, 2, 3]).await;
    let explained = async |fleet: &Fleet<Words>| fleet.explain_quorum().await.join("\n");
    create(&a, 1, &[1, 2, 3]).await;
    World::pass(Duration::from_secs(11)).await;
    let text = explained(&b).await;
    assert!(text.starts_with("Each group survives the loss of any one node."), "{text}");
    assert!(text.contains("The catalog survives the loss of any one node."), "{text}");

    create(&a, 2, &[3]).await;
    for text in [explained(&b).await, b.node().explain_quorum().join("\n")] {
        assert!(
            text.contains("The loss of one node can stop group 2:") && !text.contains("ach group survives"),
            "{text}"
        );
    }

    c.abort().await;
    World::pass(Duration::from_secs(20)).await;
    let survey = b.survey().await;
    assert_eq!((survey.without_quorum(), survey.under_replicated()), (1, 1));
    let counts = "groups without a quorum: 1 of 2; groups that lack a copy: 1 of 2";
    assert!(a.node().status().alarms.iter().any(|alarm| alarm.text.starts_with(counts)));
    let metrics = a.prometheus().await + &b.prometheus().await;
    assert!(metrics.contains("\nquorate_groups_under_replicated 1\n"), "{metrics}");
    let names_both = |text: String| {
        assert!(text.contains("left for group 2:") && text.contains("can stop group 1:"), "{text}");
    };
    names_both(explained(&b).await);
    names_both(a.node().explain_quorum().join("\n"));
    // A removed node is lost for each member, and not only for the leader.
    a.node().force_remove(3).await.unwrap();
    World::pass(Duration::from_secs(1)).await;
    names_both(b.node().explain_quorum().join("\n"));

    // No replica of group 2 runs, so only the leader of the catalog can raise its alarm.
    a.remove(1).await.unwrap();
    World::pass(Duration::from_secs(20)).await;
    assert!(has_alarm(&a) && !has_alarm(&b));
    a.abandon(2).await.unwrap();
    until(|| !has_alarm(&a)).await;
}

#[tokio::test(crate = "world")]
async fn a_backup_has_the_groups_of_all_nodes_and_is_restored_on_other_ones() {
    let (old, new) = (Place::new(), Place::new());
    let [a, _b, c] = cluster(&old, [1, 2, 3]).await;
    create(&a, 1, &[1, 2, 3]).await;
    create(&a, 2, &[3]).await;
    // More pieces than may be in flight.
    let large: Vec<String> = ["a", "b", "c"].map(|letter| letter.repeat(500_000)).into();
    for word in &large {
        a.group(2).propose(word.clone()).await.unwrap();
    }
    assert_eq!(a.node().set_metadata(0, "tokens").await, Ok(true));
    assert_eq!(a.node().backup().await.unwrap_err(), BackupError::HasGroups);
    let file = old.path("backup");
    let info = a.backup_to(&file).await.unwrap();
    assert_eq!((info.cluster_id, info.members.len()), (a.node().cluster_id(), 3));
    assert_eq!(BackupInfo::read(&file).as_ref(), Ok(&info));
    let index = c.group(1).status().await.unwrap().applied;

    // A group without a quorum is named, and the older backup stays.
    c.abort().await;
    let error = a.backup_to(&file).await.unwrap_err();
    assert!(matches!(&error, BackupError::Incomplete { cause } if cause.contains("group 2")), "{error}");
    assert_eq!(BackupInfo::read(&file), Ok(info));

    let [d, e] = cluster(&new, [3, 4]).await;
    create(&e, 2, &[4]).await;
    let error = e.restore(&file).await.unwrap_err();
    assert!(matches!(&error, BackupError::NotRestored { what, .. } if what == "group 2"), "{error}");
    assert_eq!(words(&e, 2).await, ["2"]);
    e.remove(2).await.unwrap();
    let restored = e.restore(&file).await.unwrap();
    assert_eq!(restored.created + restored.existing, 2);
    assert_eq!((voters(&e, 1), voters(&e, 2)), (vec![3, 4], vec![3]));
    assert!(words(&d, 2).await[1..] == large);
    assert!(e.group(1).status().await.unwrap().applied > index.map(|index| index + 999_999_000));
    assert_eq!(e.node().metadata().bytes, "tokens");

    e.group(1).propose("later".to_owned()).await.unwrap();
    assert_eq!(d.restore(&file).await.unwrap().existing, 2);
    assert_eq!(words(&d, 1).await, ["1", "later"]);
}

/// Polls a future at most this many times, and drops it.
async fn ends_within(mut steps: usize, future: impl Future) -> bool {
    let mut future = Box::pin(future);
    poll_fn(|cx| {
        steps -= 1;
        let has_ended = future.as_mut().poll(cx).is_ready();
        if has_ended || steps == 0 { Poll::Ready(has_ended) } else { Poll::Pending }
    })
    .await
}

#[tokio::test(crate = "world")]
async fn a_restore_that_is_interrupted_at_any_moment_is_repeated() {
    let (old, new) = (Place::new(), Place::new());
    let ([a], [mut b]) = (cluster(&old, [1]).await, cluster(&new, [2]).await);
    create(&a, 1, &[1]).await;
    let file = old.path("backup");
    a.backup_to(&file).await.unwrap();
    let mut outcomes = BTreeSet::new();
    for steps in 1.. {
        if ends_within(steps, b.restore(&file)).await {
            break;
        }
        b.abort().await;
        b = start(new.builder(2)).await;
        let was_listed = !b.fetch_groups().await.unwrap().is_empty();
        outcomes.insert((was_listed, b.restore(&file).await.unwrap().created));
        assert_eq!(words(&b, 1).await, ["1"]);
        b.remove(1).await.unwrap();
    }
    assert!(outcomes.contains(&(true, 1)), "no group was left without its state: {outcomes:?}");
}

/// Never change `tests/golden/group-backup-1`: operators keep such files.
#[tokio::test(crate = "world")]
async fn the_first_format_is_restored_and_any_damage_is_found() {
    let place = Place::new();
    let [a] = cluster(&place, [1]).await;
    let file = place.path("backup");
    let golden: &[u8] = include_bytes!("golden/group-backup-1/backup");
    let read = |bytes: &[u8], file: &Path| {
        fs::write(file, bytes).unwrap();
        BackupInfo::read(file)
    };
    for at in 0..golden.len() {
        let mut flipped = golden.to_vec();
        flipped[at] ^= 0x40;
        assert!(read(&flipped, &file).is_err() && read(&golden[..at], &file).is_err(), "byte {at}");
    }
    assert!(read(&[golden, &b"x"[..]].concat(), &file).is_err());
    assert!(matches!(a.restore(&file).await, Err(BackupError::Damaged { .. })) && a.groups().is_empty());
    let newer = read(&[&golden[..16], &[2], &golden[17..]].concat(), &file);
    assert!(matches!(newer, Err(BackupError::Io(StartError::FormatTooNew { found: 2, max: 1, .. }))));

    read(golden, &file).unwrap();
    let error = quorate_node::recovery::restore(&file, place.dir(2), 2, Words::default()).unwrap_err();
    assert!(error.to_string().contains("many groups"), "{error}");
    assert_eq!(a.restore(&file).await.unwrap().created, 2);
    assert_eq!((words(&a, 1).await, words(&a, 7).await), (vec!["1".to_owned()], vec!["7".to_owned()]));
    assert_eq!(a.node().metadata().bytes, "tokens");
}

#[tokio::test(crate = "world")]
async fn groups_are_recovered_only_when_their_majority_is_removed() {
    let place = Place::new();
    let [a, b, c, d, e] = cluster(&place, [1, 2, 3, 4, 5]).await;
    for (id, voters) in [(1, &[1, 2, 4][..]), (2, &[2, 4, 5]), (3, &[4, 5]), (4, &[3, 4, 5])] {
        create(&a, id, voters).await;
    }
    let backup = place.path("backup");
    a.backup_to(&backup).await.unwrap();
    a.group(2).propose("newer".to_owned()).await.unwrap();
    words(&b, 2).await;
    words(&c, 4).await;
    tokio::join!(d.abort(), e.abort());
    assert_eq!(a.recover(place.path("early")).await.unwrap(), Default::default());

    for id in [4, 5] {
        repeat(async || a.node().force_remove(id).await, Result::is_ok).await.unwrap();
    }
    // An attempt to move a group away does not keep it from being recovered.
    assert!(a.place(4, Placement::voters([1, 2, 3])).await.is_err());
    let file = place.path("survivors");
    let recovered = a.recover(&file).await.unwrap();
    assert_eq!((recovered.created, recovered.shrunk, &recovered.lost[..]), (2, 0, &[3][..]));
    assert_eq!((voters(&a, 1), voters(&a, 2)), (vec![1, 2, 4], vec![1, 2, 3]));
    assert_eq!(a.group(2).propose("newest".to_owned()).await, Ok(3));
    assert_eq!(words(&a, 4).await, ["4"]);

    assert!(a.recover(&file).await.unwrap_err().to_string().contains("it exists"));
    assert_eq!(a.restore(&file).await.unwrap().existing, 2);
    a.abandon(3).await.unwrap();
    let error = a.restore_only(&backup, &[2, 3].into()).await.unwrap_err();
    assert!(matches!(&error, BackupError::NotRestored { what, .. } if what == "group 2"), "{error}");
    let restored = a.restore(&backup).await.unwrap();
    assert_eq!((restored.created, restored.existing, restored.live), (1, 3, 3));
    assert_eq!(a.restore_only(&backup, &[3].into()).await.unwrap().existing, 1);
    assert_eq!(words(&a, 2).await, ["2", "newer", "newest"]);
    assert_eq!(a.group(3).propose("3".to_owned()).await, Ok(1));
}

#[tokio::test(crate = "world")]
async fn the_only_survivor_of_a_cluster_recovers_its_groups() {
    let place = Place::new();
    let [a, b, c] = cluster(&place, [1, 2, 3]).await;
    create(&a, 1, &[1, 2, 3]).await;
    words(&a, 1).await;
    tokio::join!(a.abort(), b.abort(), c.abort());
    let dir = place.dir(1);
    Host::default().blocking(move || fleet::recover::<Words>(dir, &[], 0)).await.unwrap().unwrap();
    let a = start(place.builder(1)).await;
    // A new node has the id of a lost one, and none of its data.
    fs::remove_dir_all(place.dir(2)).unwrap();
    let b = join(&place, 2, 1).await;
    let recovered = a.recover(place.path("survivors")).await.unwrap();
    assert_eq!((recovered.created, recovered.shrunk), (1, 1));
    assert_eq!(words(&b, 1).await, ["1"]);
}
