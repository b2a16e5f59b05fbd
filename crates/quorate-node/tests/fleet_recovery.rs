//! No recovery or restore of a fleet gives up the newest copy of a group in silence.

use std::io::Write as _;
use std::time::Duration;

use futures_util::StreamExt as _;
use quorate_node::fleet::{self, Fleet, GroupId, Illness, Limits, Placement};
use quorate_node::site::{Site, fs};
use quorate_node::testing::World;
use quorate_node::{BackupFile, NodeId, RecoverError, inspect};

use crate::common::fleet::{Lines, fleets, fleets_with, hasty, ill, lines, replica, start, write};
use crate::common::machines::{id, on_machine, rejoin_late, three_machines, until_three_voters};
use crate::common::{Place, repeat, within, world};

async fn pass(seconds: u64) {
    World::pass(Duration::from_secs(seconds)).await;
}

async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    Site::default().blocking(work).await.unwrap()
}

async fn create(fleet: &Fleet<Lines>, group: GroupId, voters: impl IntoIterator<Item = NodeId>) {
    fleet.create(group, Placement::voters(voters)).await.unwrap();
    write(fleet, group, "first").await;
}

async fn remove_lost(fleet: &Fleet<Lines>, node: NodeId) {
    repeat(async || fleet.node().force_remove(node).await, Result::is_ok).await.unwrap();
}

async fn try_lines(fleet: &Fleet<Lines>, group: GroupId) -> Result<Vec<String>, fleet::GroupError> {
    fleet.with_timeout(Duration::from_secs(20)).group(group).read(|lines| lines.0.clone()).await
}

/// Flips a bit of `text` in the first segment of a folder that has it.
fn rot(place: &Place, node: NodeId, folder: &str, text: &str) {
    for file in fs::list(place.dir(node).join(folder)).unwrap() {
        if !file.name().ends_with(".seg") {
            continue;
        }
        let mut bytes = fs::read(&file.path).unwrap();
        if let Some(at) = bytes.windows(text.len()).position(|part| part == text.as_bytes()) {
            bytes[at] ^= 1;
            return fs::write(&file.path, &bytes).unwrap();
        }
    }
    panic!("{text} is in no segment");
}

#[tokio::test(crate = "world")]
async fn a_survivor_with_a_damaged_catalog_does_not_lose_its_groups_in_a_rejoin() {
    let place = Place::new();
    let [one, two, three] = fleets(&place).await;
    one.shutdown().await;
    pass(3).await;
    for group in [8, 9] {
        create(&two, group, [2]).await;
    }
    pass(1).await;
    tokio::join!(two.abort(), three.abort());
    rot(&place, 2, "log", "Create");
    // The start begins a repair, which finds no leader.
    let two = start(place.builder(2)).await;
    pass(3).await;
    two.abort().await;
    let (first, second) = (place.dir(1), place.dir(2));
    let rejoined = blocking(move || {
        let other = inspect(&second).unwrap();
        assert!(other.is_damaged);
        let recovered = fleet::recover::<Lines>(first, &[other], 0)?;
        fleet::rejoin(second, recovered.cluster_id, recovered.last_log, 0)
    });
    let refusal = rejoined.await;
    assert!(matches!(refusal, Err(RecoverError::Newer { .. })), "{refusal:?}");
}

#[tokio::test(crate = "world")]
async fn a_survivor_under_an_earlier_id_is_found_after_a_recovery_of_the_catalog() {
    let place = Place::new();
    let all = three_machines(&place).await;
    let lost = start(place.builder(4).join_as_learner(place.addr(1))).await;
    create(&all[0], 7, [id(&all[2]), 4]).await;
    lost.abort().await;
    all[0].node().force_remove(4).await.unwrap();
    let back = rejoin_late(&place, 3, &all[2]).await;
    pass(2).await;
    tokio::join!(all[0].abort(), all[1].abort(), back.abort());
    let dir = place.dir(3);
    blocking(move || fleet::recover::<Lines>(dir, &[], 0)).await.unwrap();
    let back = start(on_machine(&place, 3)).await;
    pass(5).await;
    let recovered = back.recover(place.path("survivors")).await.unwrap();
    let held: Vec<_> = back.status().await.unwrap().ill.iter().map(|it| (it.id, it.last_index)).collect();
    assert_eq!((recovered.created, recovered.lost), (1, vec![]), "the node holds {held:?}");
}

#[tokio::test(crate = "world")]
async fn a_restore_does_not_overwrite_a_survivor_under_an_earlier_id() {
    let place = Place::new();
    let all = three_machines(&place).await;
    let lost = start(place.builder(4).join_as_learner(place.addr(1))).await;
    let state = fleet::GroupSnapshot::of(&Lines(vec!["first".to_owned()])).unwrap();
    all[2].create_from(7, Placement::voters([id(&all[2]), 4]), state).await.unwrap();
    all[0].backup_to(place.path("backup")).await.unwrap();
    write(&all[0], 7, "after the backup").await;
    lost.abort().await;
    all[0].node().force_remove(4).await.unwrap();
    let back = rejoin_late(&place, 3, &all[2]).await;
    pass(2).await;
    let restored = back.restore(place.path("backup")).await;
    back.recover(place.path("survivors")).await.unwrap();
    assert_eq!(lines(&back, 7).await, ["first", "after the backup"], "{restored:?}");
}

#[tokio::test(crate = "world")]
async fn a_restore_does_not_overwrite_a_damaged_survivor() {
    let place = Place::new();
    let [one, two, _three] = fleets(&place).await;
    let state = fleet::GroupSnapshot::of(&Lines(vec!["first".to_owned()])).unwrap();
    one.create_from(7, Placement::voters([1, 2]), state).await.unwrap();
    one.backup_to(place.path("backup")).await.unwrap();
    for line in ["after the backup", "unreadable", "last", "very last"] {
        write(&one, 7, line).await;
    }
    two.abort().await;
    remove_lost(&one, 2).await;
    one.shutdown().await;
    rot(&place, 1, "groups", "unreadable");
    let one = start(place.builder(1)).await;
    ill(&one, 7, |illness| matches!(illness, Illness::Damaged { .. })).await;
    pass(10).await;
    let restored = one.with_timeout(Duration::from_secs(5)).restore(place.path("backup")).await;
    one.recover(place.path("survivors")).await.unwrap();
    assert_eq!(lines(&one, 7).await, ["first", "after the backup"], "{restored:?}");
}

#[tokio::test(crate = "world")]
async fn a_restore_does_not_give_up_the_only_copy_on_a_disk_that_is_not_mounted_yet() {
    let place = Place::new();
    let all = three_machines(&place).await;
    let state = fleet::GroupSnapshot::of(&Lines(vec!["first".to_owned()])).unwrap();
    all[2].create_from(7, Placement::voters([id(&all[2])]), state).await.unwrap();
    all[0].backup_to(place.path("backup")).await.unwrap();
    write(&all[0], 7, "after the backup").await;
    all[2].shutdown().await;
    let (dir, disk) = (place.dir(3), place.path("unmounted"));
    fs::rename(&dir, &disk).unwrap();
    let stand_in = start(on_machine(&place, 3)).await;
    until_three_voters(&stand_in).await;
    let restored = stand_in.restore(place.path("backup")).await;
    stand_in.shutdown().await;
    fs::remove_dir_all(&dir).unwrap();
    fs::rename(&disk, &dir).unwrap();
    if let Ok(old) = Fleet::start(on_machine(&place, 3), |_| Lines::default()).await {
        within(old.stopped()).await;
    }
    let back = start(on_machine(&place, 3)).await;
    pass(20).await;
    let expected = vec!["first".to_owned(), "after the backup".to_owned()];
    let host = back.placement(7).unwrap().voters.first().copied();
    let host = [&all[0], &all[1], &back].into_iter().find(|fleet| Some(id(fleet)) == host).unwrap();
    assert_eq!(try_lines(host, 7).await, Ok(expected), "{restored:?}");
}

#[tokio::test(crate = "world")]
async fn the_file_of_an_interrupted_recovery_does_not_replace_a_newer_survivor() {
    let place = Place::new();
    let all: [_; 3] = fleets(&place).await;
    create(&all[0], 7, [1, 2, 3]).await;
    pass(1).await;
    tokio::join!(all[0].abort(), all[1].abort(), all[2].abort());
    let (first, second) = (place.dir(1), place.dir(2));
    let recovered = blocking(move || fleet::recover::<Lines>(first, &[], 0)).await.unwrap();
    let one = start(place.builder(1)).await;
    pass(3).await;
    // `group recover --to FILE` is interrupted after its download: the operator remembers node 2.
    let bytes = one.untyped().salvage().await.unwrap().collect::<Vec<_>>().await.concat();
    let mut file = BackupFile::create(place.path("survivors")).unwrap();
    file.write_all(&bytes).unwrap();
    file.finish().unwrap();
    blocking(move || fleet::rejoin(second, recovered.cluster_id, recovered.last_log, 0)).await.unwrap();
    let two = start(place.builder(2).join_as_learner(place.addr(1))).await;
    assert_eq!(write(&one, 7, "acknowledged later").await, 2);
    two.abort().await;
    remove_lost(&one, 2).await;
    pass(3).await;
    let advice = one.recover(place.path("survivors")).await.unwrap_err().to_string();
    assert!(advice.contains("restore it to finish an earlier recovery"), "{advice}");
    let restored = one.restore(place.path("survivors")).await;
    one.recover(place.path("second")).await.unwrap();
    assert_eq!(lines(&one, 7).await, ["first", "acknowledged later"], "{restored:?}");
}

#[tokio::test(crate = "world")]
async fn entries_of_a_survivor_with_a_damaged_snapshot_are_reported() {
    let place = Place::new();
    let [one, two, three] =
        fleets_with(&place, Limits::default(), |builder| builder.snapshot_every(10).snapshot_keep(0)).await;
    create(&one, 7, [1, 2, 3]).await;
    for line in 0..11 {
        write(&one, 7, line).await;
    }
    pass(1).await;
    two.abort().await;
    write(&one, 7, "on nodes 1 and 3").await;
    let written = lines(&one, 7).await;
    three.abort().await;
    one.shutdown().await;
    let files = fs::list(place.dir(1).join("groups")).unwrap();
    for file in files.iter().filter(|file| file.name().ends_with(".snap")) {
        let mut bytes = fs::read(&file.path).unwrap();
        *bytes.last_mut().unwrap() ^= 1;
        fs::write(&file.path, &bytes).unwrap();
    }
    let in_log = |file: &std::path::Path| {
        String::from_utf8_lossy(&fs::read(file).unwrap()).contains("on nodes 1 and 3")
    };
    assert!(files.iter().any(|file| file.name().ends_with(".seg") && in_log(&file.path)));
    let (one, _two) = tokio::join!(start(place.builder(1)), start(place.builder(2)));
    ill(&one, 7, |illness| matches!(illness, Illness::Damaged { .. })).await;
    remove_lost(&one, 3).await;
    pass(5).await;
    let recovered = one.recover(place.path("survivors")).await.unwrap();
    let kept = lines(&one, 7).await;
    assert_eq!((&kept[..], recovered.truncated), (&written[..written.len() - 1], vec![7]));
}

#[tokio::test(crate = "world")]
async fn a_learner_that_is_ahead_does_not_hide_a_lost_quorum() {
    let mut reached = 0;
    for attempt in 0..6 {
        let place = Place::new();
        let [one, two, three] = fleets(&place).await;
        one.create(7, Placement::voters([2]).with_learners([1])).await.unwrap();
        write(&one, 7, "first").await;
        world::slow_down();
        let target = Placement::voters([3]).with_learners([1]);
        // The leader is lost when its last membership has reached the learner, and not the new voter.
        let crash = async {
            while one.group(7).status().await.unwrap().voters != target.voters {
                World::pass(Duration::from_millis(1)).await;
            }
            tokio::join!(two.abort(), three.abort());
        };
        let moving = one.with_timeout(Duration::from_secs(5));
        _ = tokio::join!(moving.place(7, target.clone()), crash);
        let three = start(place.builder(3)).await;
        remove_lost(&one, 2).await;
        pass(20).await;
        if replica(&three, 7, |_| true).await.voters.len() < 2 {
            continue;
        }
        reached += 1;
        let recovered = one.recover(place.path("survivors")).await;
        let read = try_lines(&three, 7).await;
        assert_eq!(read, Ok(vec!["first".to_owned()]), "attempt {attempt}: {recovered:?}");
    }
    assert!(reached > 0, "the state was not reached");
}

#[tokio::test(crate = "world")]
async fn a_rejoined_survivor_can_be_recovered_if_the_first_one_dies_before_it_has_joined() {
    let place = Place::new();
    let all: [_; 3] = fleets(&place).await;
    create(&all[0], 7, [2]).await;
    pass(1).await;
    tokio::join!(all[0].abort(), all[1].abort(), all[2].abort());
    let (first, second) = (place.dir(1), place.dir(2));
    let again = blocking(move || {
        let recovered = fleet::recover::<Lines>(&first, &[], 0).unwrap();
        fleet::rejoin(&second, recovered.cluster_id, recovered.last_log, 0).unwrap();
        fs::remove_dir_all(&first).unwrap();
        fleet::recover::<Lines>(&second, &[], u64::MAX)
    });
    again.await.unwrap();
    assert_eq!(lines(&start(place.builder(2)).await, 7).await, ["first"]);
}

#[tokio::test(crate = "world")]
async fn a_recovery_that_the_catalog_refuses_keeps_the_group_and_no_backup_omits_it() {
    let place = Place::new();
    for node in [2, 3] {
        world::machine().mount(place.dir(node)).unwrap();
    }
    let [one, _two, _three] = fleets(&place).await;
    let four = start(place.builder(4).join_as_learner(place.addr(1))).await;
    create(&one, 7, [1, 4]).await;
    four.abort().await;
    remove_lost(&one, 4).await;
    for node in [2, 3] {
        world::machine().disk(place.dir(node)).set_capacity(Some(0));
    }
    pass(30).await;
    let recovered = hasty(&one).recover(place.path("survivors")).await;
    for node in [2, 3] {
        world::machine().disk(place.dir(node)).set_capacity(None);
    }
    pass(30).await;
    let (groups, replicas) = (one.groups(), one.status().await.unwrap().replicas);
    let backup = one.with_timeout(Duration::from_secs(5)).backup_to(place.path("backup")).await;
    assert_eq!(groups, [7], "{recovered:?}; {replicas} replicas; backup: {backup:?}");
}

#[tokio::test(crate = "world")]
async fn a_survivor_can_rejoin_after_the_recovery_was_repeated() {
    let place = Place::new();
    let all: [_; 3] = fleets(&place).await;
    create(&all[0], 7, [2]).await;
    pass(1).await;
    tokio::join!(all[0].abort(), all[1].abort(), all[2].abort());
    let (first, again, second) = (place.dir(1), place.dir(1), place.dir(2));
    blocking(move || fleet::recover::<Lines>(first, &[], 0)).await.unwrap();
    let one = start(place.builder(1)).await;
    pass(3).await;
    one.shutdown().await;
    let recovered = blocking(move || fleet::recover::<Lines>(again, &[], 0)).await.unwrap();
    blocking(move || fleet::rejoin(second, recovered.cluster_id, recovered.last_log, 0)).await.unwrap();
}
