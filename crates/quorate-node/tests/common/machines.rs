//! Fleets whose nodes get their ids from their machines.

use std::time::Duration;

use quorate_host::fs;
use quorate_node::fleet::Fleet;
use quorate_node::membership::{MemberKind, id_on_machine};
use quorate_node::{Builder, Node, NodeId, StopReason};

use crate::common::fleet::{Lines, eventually, learner, start};
use crate::common::recovery::create;
use crate::common::{Place, within};

/// What `serve --machine N --join ALL` does.
pub fn on_machine(place: &Place, machine: u64) -> Builder {
    let dir = place.dir(machine);
    let builder = Node::builder(id_on_machine(machine, &dir), dir, place.addr(machine));
    (1..=3).fold(builder.request_timeout(Duration::from_secs(5)), |builder, at| builder.join(place.addr(at)))
}

pub async fn three_machines(place: &Place) -> Vec<Fleet<Lines>> {
    let first = Node::builder(id_on_machine(1, place.dir(1)), place.dir(1), place.addr(1));
    let mut all = vec![start(first.bootstrap()).await];
    for machine in [2, 3] {
        all.push(start(on_machine(place, machine)).await);
    }
    until_three_voters(&all[2]).await;
    all
}

pub fn id(fleet: &Fleet<Lines>) -> NodeId {
    fleet.node().status().id
}

pub async fn until_three_voters(fleet: &Fleet<Lines>) {
    let voters = async || {
        let membership = fleet.node().fetch_members().await.ok().filter(|membership| !membership.joint)?;
        membership
            .members
            .iter()
            .map(|it| (it.kind == MemberKind::Voter).then_some(it.id))
            .collect::<Option<Vec<_>>>()
    };
    eventually(voters, |ids| ids.as_ref().is_some_and(|ids| ids.len() == 3 && ids.contains(&id(fleet))))
        .await;
}

/// Boots once without the disk, and then again with it. No byte of the disk is lost.
pub async fn rejoin_late(place: &Place, machine: u64, running: &Fleet<Lines>) -> Fleet<Lines> {
    rejoin_after(place, machine, running, async |_| ()).await
}

/// As [`rejoin_late`]. `without_disk` gets the node that runs in between.
pub async fn rejoin_after(
    place: &Place,
    machine: u64,
    running: &Fleet<Lines>,
    without_disk: impl AsyncFnOnce(&Fleet<Lines>),
) -> Fleet<Lines> {
    running.shutdown().await;
    let (dir, disk) = (place.dir(machine), place.path("unmounted"));
    fs::rename(&dir, &disk).unwrap();
    let stand_in = start(on_machine(place, machine)).await;
    until_three_voters(&stand_in).await;
    without_disk(&stand_in).await;
    stand_in.shutdown().await;
    fs::remove_dir_all(&dir).unwrap();
    fs::rename(&disk, &dir).unwrap();
    if let Ok(old) = Fleet::start(on_machine(place, machine), |_| Lines::default()).await {
        assert!(matches!(within(old.stopped()).await, StopReason::Replaced { .. }));
    }
    start(on_machine(place, machine)).await
}

/// Three machines. Group 7 has lost its quorum, and machine 3 holds its only replica, under an earlier node id.
pub async fn survivor_under_an_earlier_id(place: &Place) -> Vec<Fleet<Lines>> {
    let mut all = three_machines(place).await;
    let lost = learner(place, 4).await;
    create(&all[0], 7, [id(&all[2]), 4]).await;
    lost.abort().await;
    all[0].node().force_remove(4).await.unwrap();
    all[2] = rejoin_late(place, 3, &all[2]).await;
    all
}
