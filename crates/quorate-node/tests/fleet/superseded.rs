//! A node that joins with replicas of groups that were recovered or removed without it saves them before it deletes them.

use std::path::PathBuf;

use super::*;

fn files(place: &Place, node: u64) -> Vec<PathBuf> {
    let entries = fs::list(place.dir(node)).unwrap().into_iter();
    entries.filter(|entry| entry.name().starts_with("superseded-")).map(|entry| entry.path).collect()
}

async fn until_alarm(fleet: &Fleet<Lines>, text: &str, is_raised: bool) {
    let alarms = async || fleet.node().status().alarms;
    eventually(alarms, |alarms| alarms.iter().any(|alarm| alarm.text.contains(text)) == is_raised).await;
}

/// Node 1 has recovered group 7 without its last command, and abandoned group 8. Node 2 has both, and is about to rejoin.
async fn recovered_without_node_2(place: &Place) -> Fleet<Lines> {
    let [one, two, three] = fleets(place).await;
    create(&one, 7, [1, 2, 3]).await;
    create(&one, 8, [2]).await;
    pass(1).await;
    one.abort().await;
    write(&two, 7, "not on node 1").await;
    tokio::join!(two.abort(), three.abort());
    let (one, recovered) = recover_node(place, 1).await;
    assert_eq!(one.recover(place.path("survivors")).await.unwrap().lost, [8]);
    one.abandon(8).await.unwrap();
    rejoin_offline(place, 2, &recovered, 0).await.unwrap();
    one
}

/// Goes back to the copies of node 2, as the alarm says.
async fn go_back(place: &Place, one: &Fleet<Lines>, two: &Fleet<Lines>) {
    until_alarm(two, "Its copies are in", true).await;
    eventually(async || two.status().await.unwrap(), |status| status.replicas == 0).await;
    let file = files(place, 2).pop().unwrap();
    assert_eq!(one.restore(&file).await.unwrap().created, 1);
    assert_eq!(lines(one, 7).await, ["first"], "a restore overwrites nothing");
    one.remove(7).await.unwrap();
    one.restore(&file).await.unwrap();
    assert_eq!(lines(two, 7).await, ["first", "not on node 1"]);
    assert_eq!(lines(two, 8).await, ["first"]);
}

#[tokio::test(crate = "world")]
async fn a_late_survivor_saves_its_replicas_and_raises_an_alarm_until_the_file_is_gone() {
    let place = Place::new();
    let one = recovered_without_node_2(&place).await;
    let two = learner(&place, 2).await;
    go_back(&place, &one, &two).await;
    two.shutdown().await;
    let two = start(place.builder(2)).await;
    until_alarm(&two, "Its copies are in", true).await;
    files(&place, 2).iter().for_each(|file| fs::remove_file(file).unwrap());
    until_alarm(&two, "Its copies are in", false).await;

    // From now on, the node is a member when a group is removed.
    two.shutdown().await;
    one.abandon(8).await.unwrap();
    let two = start(place.builder(2)).await;
    eventually(async || two.status().await.unwrap(), |status| status.replicas == 1).await;
    assert_eq!(files(&place, 2), [] as [PathBuf; 0]);
}

#[tokio::test(crate = "world")]
async fn a_replica_that_cannot_be_saved_is_kept_over_a_restart_and_holds_no_other_back() {
    let place = Place::new();
    let one = recovered_without_node_2(&place).await;
    let builder = || place.builder(2).join_as_learner(place.addr(1));
    // Without its state machine, no state can be built.
    let panicking = |group| if group == 8 { panic!("no state") } else { Lines::default() };
    let two = within(Fleet::start(builder(), panicking)).await.unwrap();
    until_alarm(&two, "cannot save all its copies", true).await;
    assert_saved(&place, 2, "not on node 1");
    assert_eq!(two.status().await.unwrap().replicas, 1);
    two.abort().await;
    let two = start(builder()).await;
    eventually(async || two.status().await.unwrap(), |status| status.replicas == 0).await;
    assert_saved(&place, 2, "not on node 1");
    assert_eq!(one.restore(files(&place, 2).into_iter().max().unwrap()).await.unwrap().created, 1);
    assert_eq!(lines(&two, 8).await, ["first"]);
}

#[tokio::test(crate = "world")]
async fn a_disk_that_returns_under_a_new_id_saves_the_group_that_was_abandoned_without_it() {
    let place = Place::new();
    let all = three_machines(&place).await;
    create(&all[0], 7, [id(&all[2])]).await;
    create(&all[0], 8, all.iter().map(id)).await;
    let abandon = async |stand_in: &Fleet<Lines>| {
        stand_in.abandon(7).await.unwrap();
        pass(5).await;
    };
    let back = rejoin_after(&place, 3, &all[2], abandon).await;
    until_alarm(&back, "Its copies are in", true).await;
    let restored = back.restore(files(&place, 3).pop().unwrap()).await.unwrap();
    assert_eq!((restored.created, restored.existing), (1, 0), "group 8 has only moved");
    assert_eq!(write(&back, 7, "second").await, 2);
}

fn assert_saved(place: &Place, node: u64, text: &str) {
    let has_text = |file: &PathBuf| String::from_utf8_lossy(&fs::read(file).unwrap()).contains(text);
    assert!(files(place, node).iter().any(has_text), "{text:?} is in none of {:?}", files(place, node));
}

#[tokio::test(crate = "world")]
async fn the_recovered_node_saves_a_group_whose_creation_it_had_applied_and_not_stored() {
    let place = crashed_before_a_creation_was_durable(Placement::voters([3])).await;
    let (three, _) = recover_node(&place, 3).await;
    assert!(!three.groups().contains(&7), "not reached");
    assert_saved(&place, 3, "acknowledged");
}

#[tokio::test(crate = "world")]
async fn a_later_placement_does_not_hide_a_move_that_the_recovered_catalog_lacks() {
    let place = Place::new();
    let [one, two, three] = fleets(&place).await;
    create(&one, 7, [3]).await;
    pass(1).await;
    one.shutdown().await;
    pass(3).await;
    two.place(7, Placement::voters([2])).await.unwrap();
    write(&two, 7, "only copy").await;
    pass(1).await;
    tokio::join!(two.abort(), three.abort());
    let (one, recovered) = recover_node(&place, 1).await;
    for group in 0..10 {
        one.create(1000 + group, Placement::voters([1])).await.unwrap();
    }
    // The operator moves the groups away from the lost node.
    _ = hasty(&one).place(7, Placement::voters([1])).await;
    let _two = rejoin(&place, &recovered, u64::MAX).await;
    pass(20).await;
    assert_saved(&place, 2, "only copy");
}

#[tokio::test(crate = "world")]
async fn a_late_survivor_saves_the_last_copy_of_a_group_that_moved_to_a_lost_node() {
    let place = Place::new();
    let [one, two, three] = fleets(&place).await;
    create(&one, 7, [1, 2, 3]).await;
    write(&one, 7, "last copy").await;
    pass(1).await;
    two.abort().await;
    one.place(7, Placement::voters([3])).await.unwrap();
    pass(2).await;
    tokio::join!(one.abort(), three.abort());
    let (one, recovered) = recover_node(&place, 1).await;
    assert_eq!(one.recover(place.path("survivors")).await.unwrap().lost, [7]);
    let _two = rejoin(&place, &recovered, 0).await;
    pass(20).await;
    assert_saved(&place, 2, "last copy");
}

const MARKED: GroupId = 0x1234_5678_9abc;

/// Flips a bit in the record with the label of the group `MARKED`.
fn rot_label(place: &Place, node: u64) {
    let (mut varint, mut rest) = (Vec::new(), MARKED);
    while rest >= 0x80 {
        varint.push(rest as u8 | 0x80);
        rest >>= 7;
    }
    change_segments(place, node, "groups", &varint, |bytes, _| {
        while let Some(at) = position(bytes, &varint) {
            bytes[at] ^= 1;
        }
    });
}

async fn without_label(is_late: bool) {
    let place = Place::new();
    let [one, two, three] = fleets_with(&place, Limits::default(), |it| it.snapshot_every(5)).await;
    create(&one, MARKED, [2]).await;
    write_all(&one, MARKED, ["only copy"; 8]).await;
    replica(&two, MARKED, |status| status.snapshot_bytes > 0).await;
    pass(1).await;
    two.shutdown().await;
    tokio::join!(one.abort(), three.abort());
    rot_label(&place, 2);
    let (one, recovered) = recover_node(&place, 1).await;
    if is_late {
        assert_eq!(one.recover(place.path("survivors")).await.unwrap().lost, [MARKED]);
        one.abandon(MARKED).await.unwrap();
    }
    let two = rejoin(&place, &recovered, 0).await;
    pass(20).await;
    if is_late {
        until_alarm(&two, "has lost the record that names its group", true).await;
        return assert!(!snapshot_files(&place, 2).is_empty());
    }
    one.recover(place.path("survivors")).await.unwrap();
    assert_eq!(lines(&two, MARKED).await.len(), 9);
}

#[tokio::test(crate = "world")]
async fn a_replica_without_its_label_is_recovered() {
    without_label(false).await;
}

#[tokio::test(crate = "world")]
async fn a_late_survivor_keeps_a_replica_without_its_label() {
    without_label(true).await;
}

#[tokio::test(crate = "world")]
async fn a_late_survivor_keeps_a_replica_with_a_damaged_snapshot_until_it_is_given_up() {
    let place = Place::new();
    let [one, two, three] =
        fleets_with(&place, Limits::default(), |builder| builder.snapshot_every(10).snapshot_keep(0)).await;
    create(&one, 7, [1, 2, 3]).await;
    write_all(&one, 7, 0..11).await;
    pass(1).await;
    one.abort().await;
    write(&two, 7, "not on node 1").await;
    pass(1).await;
    tokio::join!(two.abort(), three.abort());
    rot_snapshots(&place, 2);
    let (one, recovered) = recover_node(&place, 1).await;
    one.recover(place.path("survivors")).await.unwrap();
    // The blank entry of the catalog's next leader counts as lost, because a snapshot covers it.
    let two = rejoin(&place, &recovered, 1).await;
    until_alarm(&two, "group 7: its snapshot", true).await;
    assert_eq!(two.status().await.unwrap().ill[0].illness, Some(HealthProblem::Superseded));
    two.shutdown().await;
    fs::remove_file(place.dir(2).join("returning")).unwrap();
    let two = start(place.builder(2)).await;
    eventually(async || two.status().await.unwrap(), |status| status.replicas == 0).await;
}

#[tokio::test(crate = "world")]
async fn the_file_of_a_node_with_two_replicas_of_a_group_restores_the_newer_one() {
    let place = Place::new();
    let [one, two, three] = fleets(&place).await;
    create_led(&one, 7, &[3, 1, 2], &["first", "rotten", "third", "fourth"]).await;
    pass(1).await;
    two.shutdown().await;
    rot(&place, 2, "groups", "rotten");
    world::current().set_delay(Duration::from_millis(30));
    let two = start(place.builder(2)).await;
    within(async {
        while two.group(7).read_stale(|lines| lines.0.len()).await != Ok(4) {
            tick().await;
        }
    })
    .await;
    World::pass(Duration::from_millis(10)).await;
    assert_eq!(two.status().await.unwrap().replicas, 2, "not reached");
    tokio::join!(one.abort(), two.abort(), three.abort());
    world::current().set_delay(Duration::from_millis(1));
    let (one, recovered) = recover_node(&place, 1).await;
    one.recover(place.path("survivors")).await.unwrap();
    let _two = rejoin(&place, &recovered, u64::MAX).await;
    pass(20).await;
    one.remove(7).await.unwrap();
    let file = files(&place, 2).pop().unwrap();
    let (first, again) = (one.restore(&file).await, one.restore(&file).await);
    let kept = lines(&one, 7).await;
    assert!(first.is_ok() && kept.len() == 4, "{first:?} {again:?} {kept:?}");
}

#[tokio::test(crate = "world")]
async fn a_late_survivor_keeps_the_entries_behind_a_damaged_one() {
    let place = Place::new();
    let (one, recovered) = node_2_is_ahead(&place, &["last copy"]).await;
    rot(&place, 2, "groups", "first");
    one.recover(place.path("survivors")).await.unwrap();
    let two = rejoin(&place, &recovered, 0).await;
    until_alarm(&two, "group 7 is saved only up to", true).await;
    pass(20).await;
    assert!(two.status().await.unwrap().ill.iter().any(|it| it.id == 7));
    assert_eq!(files(&place, 2).len(), 1, "no further attempt writes the same again");
}

#[tokio::test(crate = "world")]
async fn a_late_survivor_keeps_a_replica_with_an_entry_that_its_program_cannot_apply() {
    let place = Place::new();
    let (one, recovered) = node_2_is_ahead(&place, &["new kind", "last copy"]).await;
    one.recover(place.path("survivors")).await.unwrap();
    IS_OUTDATED.set(true);
    let two = rejoin(&place, &recovered, 0).await;
    pass(5).await;
    two.shutdown().await;
    IS_OUTDATED.set(false);
    let _two = learner(&place, 2).await;
    pass(5).await;
    assert_saved(&place, 2, "last copy");
}

#[tokio::test(crate = "world")]
async fn a_damaged_file_raises_the_alarm_too() {
    let place = Place::new();
    let [one] = fleets(&place).await;
    one.shutdown().await;
    fs::write(place.dir(1).join("superseded-1.backup"), "damaged").unwrap();
    until_alarm(&start(place.builder(1)).await, "superseded-1.backup", true).await;
}

#[tokio::test(crate = "world")]
async fn a_recovery_by_the_book_leaves_no_file_for_a_group_that_had_moved_away() {
    let place = Place::new();
    let [one, two, three] = fleets(&place).await;
    create(&one, 7, [1, 2, 3]).await;
    pass(1).await;
    two.abort().await;
    one.place(7, Placement::voters([1, 3])).await.unwrap();
    write(&one, 7, "after the move").await;
    pass(2).await;
    tokio::join!(one.abort(), three.abort());
    // By the book: the survivors join, then the groups are recovered.
    let (one, recovered) = recover_node(&place, 1).await;
    let two = rejoin(&place, &recovered, 0).await;
    pass(8).await;
    one.recover(place.path("survivors")).await.unwrap();
    assert_eq!(lines(&one, 7).await, ["first", "after the move"]);
    pass(8).await;
    assert!(files(&place, 2).is_empty(), "{:?}", two.node().status().alarms);
}
