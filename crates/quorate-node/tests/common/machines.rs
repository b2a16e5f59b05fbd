//! Fleets whose nodes get their ids from their machines.

use std::time::Duration;

use quorate_host::fs;
use quorate_node::fleet::Fleet;
use quorate_node::{Builder, MemberKind, Node, NodeId, StopReason, id_on_machine};

use crate::common::fleet::{Lines, eventually, start};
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
    running.shutdown().await;
    let (dir, disk) = (place.dir(machine), place.path("unmounted"));
    fs::rename(&dir, &disk).unwrap();
    let stand_in = start(on_machine(place, machine)).await;
    until_three_voters(&stand_in).await;
    stand_in.shutdown().await;
    fs::remove_dir_all(&dir).unwrap();
    fs::rename(&disk, &dir).unwrap();
    if let Ok(old) = Fleet::start(on_machine(place, machine), |_| Lines::default()).await {
        assert!(matches!(within(old.stopped()).await, StopReason::Replaced { .. }));
    }
    start(on_machine(place, machine)).await
}
