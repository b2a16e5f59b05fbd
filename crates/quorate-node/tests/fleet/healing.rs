//! A fleet replaces failed voters of its catalog, and the replicas of sick nodes.

use quorate_node::fleet::BalancingChange::AbsenceMax;
use quorate_node::membership::{AttributesChange, MemberKind};
use tokio::time::sleep;

use super::balance::{listed, until_shares};
use super::*;

const ABSENCE_MAX: Duration = Duration::from_secs(4);

async fn with_groups(fleet: &Fleet<Lines>, groups: u64) {
    fleet.change_balancing(AbsenceMax(ABSENCE_MAX)).await.unwrap();
    fleet.create_many(0..groups, Placement::copies(3)).await.unwrap();
    join_all((0..groups).map(|group| write(fleet, group, "first"))).await;
}

async fn until_voters(fleet: &Fleet<Lines>, expected: &[NodeId]) {
    let members = || fleet.node().members().members.into_iter();
    let voters = async || Vec::from_iter(members().filter(|it| it.kind == MemberKind::Voter).map(|it| it.id));
    eventually(voters, |voters| voters == expected).await;
}

async fn until_spare(fleet: &Fleet<Lines>, count: usize) {
    let sentence = format!("the catalog survives now: {count}.");
    eventually(async || fleet.explain_quorum().await.concat(), |text| text.contains(&sentence)).await;
}

#[tokio::test(crate = "world")]
async fn the_catalog_replaces_a_failed_voter_and_returns_to_its_zone() {
    let place = Place::for_long_waits();
    let ([one, _two, three], four) = (fleets(&place).await, learner(&place, 4).await);
    for (node, zone) in (1..).zip(["a", "b", "c", "a"]) {
        let mut change = AttributesChange::default();
        change.zone = Some(zone.to_owned());
        one.node().set_attributes(node, change).await.unwrap();
    }
    with_groups(&one, 2).await;
    three.abort().await;
    until_spare(&four, 0).await;
    until_voters(&four, &[1, 2, 4]).await;
    until_spare(&four, 1).await;
    let _three = start(place.builder(3)).await;
    until_voters(&four, &[1, 2, 3]).await;
}

#[tokio::test(crate = "world")]
async fn without_learners_the_catalog_shrinks_to_three_voters() {
    let place = Place::for_long_waits();
    let [one, _two, three, four] = fleets(&place).await;
    with_groups(&one, 2).await;
    four.abort().await;
    until_voters(&one, &[1, 2, 3]).await;
    three.abort().await;
    sleep(ABSENCE_MAX * 2).await;
    until_voters(&one, &[1, 2, 3]).await;
    one.create(2, Placement::copies(1)).await.unwrap();
}

#[tokio::test(crate = "world")]
async fn a_catalog_that_has_shrunk_regains_its_voters_under_another_leader() {
    let place = Place::for_long_waits();
    let [one, _two, _three, four, five] = fleets(&place).await;
    with_groups(&one, 1).await;
    tokio::join!(four.abort(), five.abort());
    until_voters(&one, &[1, 2, 3]).await;
    one.node().transfer_leader(2).await.unwrap();
    let _four = start(place.builder(4)).await;
    sleep(ABSENCE_MAX).await;
    until_voters(&one, &[1, 2, 3]).await;
    let _five = start(place.builder(5)).await;
    until_voters(&one, &[1, 2, 3, 4, 5]).await;
}

#[tokio::test(crate = "world")]
async fn a_hanging_disk_is_reported_and_loses_its_replicas() {
    let place = Place::for_long_waits();
    world::machine().mount(place.dir(4)).unwrap();
    let [one, _two, _three, _four] = fleets(&place).await;
    with_groups(&one, 4).await;
    world::machine().set_sync_time(place.dir(4), Duration::from_secs(86_400));
    eventually(async || one.survey().await.under_replicated(), |groups| *groups == 3).await;
    until_shares(&one, [4, 4, 4, 0]).await;
    until_voters(&one, &[1, 2, 3]).await;
}

#[tokio::test(crate = "world")]
async fn a_full_disk_loses_its_replicas() {
    let place = Place::for_long_waits();
    world::machine().mount(place.dir(4)).unwrap();
    let [one, _two, _three, _four] = fleets(&place).await;
    with_groups(&one, 4).await;
    world::machine().disk(place.dir(4)).set_capacity(Some(0));
    until_shares(&one, [4, 4, 4, 0]).await;
}

#[tokio::test(crate = "world")]
async fn no_sole_copy_moves_below_a_late_disk() {
    let place = Place::for_long_waits();
    let all = three_machines(&place).await;
    let returned = rejoin_after(&place, 3, &all[2], async |stand_in| {
        all[0].create_many(0..6, Placement::copies(1)).await.unwrap();
        let four = learner(&place, 4).await;
        eventually(async || four.status().await.unwrap().replicas, |replicas| *replicas == 2).await;
        all[0].node().remove(4).await.unwrap();
        sleep(ABSENCE_MAX).await;
        assert!(listed(&all[0]).iter().all(|group| !group.nodes.contains(&id(stand_in))));
    })
    .await;
    eventually(async || returned.status().await.unwrap().replicas, |replicas| *replicas == 2).await;
}

#[tokio::test(crate = "world")]
async fn a_wiped_machine_removes_its_demoted_node() {
    let place = Place::for_long_waits();
    let (all, four) = (three_machines(&place).await, learner(&place, 4).await);
    with_groups(&four, 2).await;
    let old = id(&all[2]);
    all[2].abort().await;
    until_voters(&four, &[4, id(&all[0]), id(&all[1])]).await;
    fs::remove_dir_all(place.dir(3)).unwrap();
    let _new = start(on_machine(&place, 3)).await;
    eventually(async || four.node().members(), |list| list.members.iter().all(|it| it.id != old)).await;
}

#[tokio::test(crate = "world")]
async fn concurrent_creations_spread() {
    let place = Place::new();
    let [one, two, _three] = fleets(&place).await;
    one.change_balancing(fleet::BalancingChange::Paused(true)).await.unwrap();
    one.create_many(100..103, Placement::voters([1])).await.unwrap();
    join_all((0..12).map(async |group| two.create(group, Placement::copies(1)).await.unwrap())).await;
    until_shares(&two, [5, 5, 5]).await;
}
