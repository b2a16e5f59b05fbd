//! A node that joins with replicas of groups that were recovered or removed without it saves them before it deletes them.

use std::path::PathBuf;

use quorate_node::fleet::{self, Fleet};
use quorate_node::site::fs;

use crate::common::fleet::{Lines, eventually, fleets, lines, start, write};
use crate::common::machines::{id, on_machine, three_machines, until_three_voters};
use crate::common::recovery::{blocking, create, pass};
use crate::common::{Place, within, world};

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
    let (first, second) = (place.dir(1), place.dir(2));
    let recovered = blocking(move || fleet::recover::<Lines>(first, &[], 0)).await.unwrap();
    let one = start(place.builder(1)).await;
    pass(3).await;
    assert_eq!(one.recover(place.path("survivors")).await.unwrap().lost, [8]);
    one.abandon(8).await.unwrap();
    blocking(move || fleet::rejoin(second, recovered.cluster_id, recovered.last_log, 0)).await.unwrap();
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
    let two = start(place.builder(2).join_as_learner(place.addr(1))).await;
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
async fn replicas_that_cannot_be_saved_are_kept_also_over_a_restart() {
    let place = Place::new();
    let one = recovered_without_node_2(&place).await;
    let builder = || place.builder(2).join_as_learner(place.addr(1));
    // Without its state machine, no state can be built.
    let unfit = |group| if group == 8 { panic!("no state") } else { Lines::default() };
    let two = within(Fleet::start(builder(), unfit)).await.unwrap();
    until_alarm(&two, "cannot save its copies", true).await;
    assert_eq!((two.status().await.unwrap().replicas, files(&place, 2).len()), (2, 0));
    two.abort().await;
    go_back(&place, &one, &start(builder()).await).await;
}

#[tokio::test(crate = "world")]
async fn a_disk_that_returns_under_a_new_id_saves_the_group_that_was_abandoned_without_it() {
    let place = Place::new();
    let all = three_machines(&place).await;
    create(&all[0], 7, [id(&all[2])]).await;
    create(&all[0], 8, all.iter().map(id)).await;
    all[2].shutdown().await;
    let (dir, disk) = (place.dir(3), place.path("unmounted"));
    fs::rename(&dir, &disk).unwrap();
    let stand_in = start(on_machine(&place, 3)).await;
    until_three_voters(&stand_in).await;
    stand_in.abandon(7).await.unwrap();
    pass(5).await;
    stand_in.shutdown().await;
    fs::remove_dir_all(&dir).unwrap();
    fs::rename(&disk, &dir).unwrap();
    if let Ok(old) = Fleet::start(on_machine(&place, 3), |_| Lines::default()).await {
        within(old.stopped()).await;
    }
    let back = start(on_machine(&place, 3)).await;
    until_alarm(&back, "Its copies are in", true).await;
    let restored = back.restore(files(&place, 3).pop().unwrap()).await.unwrap();
    assert_eq!((restored.created, restored.existing), (1, 0), "group 8 has only moved");
    assert_eq!(write(&back, 7, "second").await, 2);
}
