//! One step of a random schedule: a fault, its repair, or an order of the operator.

use std::collections::BTreeSet;

use crate::cluster::{Cluster, MACHINES};
use crate::member::Order;
use crate::settings::Version;
use crate::wire::Weather;
use crate::world::{Running, World};

pub(crate) async fn step(cluster: &mut Cluster) {
    let world = cluster.world.clone();
    let leader = world.leaders().pop();
    let anyone = world.pick(MACHINES).unwrap_or(1);
    let victim = leader.as_ref().filter(|_| world.percent(50)).map_or(anyone, |leader| leader.process.id);
    match world.below(20) {
        0 | 1 => cluster.kill(victim),
        2 | 3 => {
            await_append(&world, victim).await;
            restart(cluster, victim).await;
        }
        4 => {
            cluster.stop(victim).await;
            cluster.start(victim, true).await;
        }
        5 if world.percent(30) => {
            MACHINES.into_iter().for_each(|id| cluster.kill(id));
            world.count("kills of all members");
        }
        5 | 6 => cut(&world, victim),
        7 => {
            let [lost, late, repeated] = [(); 3].map(|()| world.pick([0, 5, 20]).unwrap_or(0));
            let weather = &mut world.lock().weather;
            (weather.lost_percent, weather.late_percent, weather.repeated_percent) = (lost, late, repeated);
        }
        8..=10 => world.lock().weather = Weather::default(),
        11..=13 => {
            let Some(target) = world.running(victim) else { return };
            match world.below(if world.settings.version == Version::V09 { 3 } else { 5 }) {
                0 => cluster.order(target, Order::Snapshot, "snapshots ordered"),
                1 => cluster.order(target, Order::Purge, "purges ordered"),
                2 if is_voter(&target) => cluster.order(target, Order::Elect, "elections ordered"),
                2 => {}
                _ => {
                    let Some(leader) = leader else { return };
                    // After a transfer to itself, openraft's leader refuses writes until another one is elected.
                    let voters = leader.member.view().voters.into_iter().flatten();
                    let Some(to) = world.pick(voters.filter(|id| *id != leader.process.id)) else { return };
                    cluster.order(leader, Order::TransferTo(to), "transfers ordered");
                }
            }
        }
        _ => {
            if let Some(leader) = leader {
                change_members(cluster, leader).await;
            }
        }
    }
    for id in cluster.stopped() {
        if world.percent(40) {
            cluster.start(id, world.percent(50)).await;
        }
    }
}

fn is_voter(running: &Running) -> bool {
    running.member.view().voters.iter().any(|voters| voters.contains(&running.process.id))
}

/// Waits a little for entries that a member has not flushed, and lets them reach its peers.
async fn await_append(world: &World, id: u64) {
    for _ in 0..50 {
        if world.running(id).is_none_or(|running| !running.disk.unflushed_entries().is_empty()) {
            return world.pause(0, 5).await;
        }
        world.pause(1, 1).await;
    }
}

/// Kills a member, and starts it again before its peers elect another leader.
async fn restart(cluster: &mut Cluster, id: u64) {
    cluster.kill(id);
    cluster.world.pause(0, 30).await;
    cluster.start(id, cluster.world.percent(60)).await;
}

/// Cuts a member off from some or all others, in one direction or both.
fn cut(world: &World, victim: u64) {
    let (outgoing, incoming) =
        world.pick([(true, true), (true, true), (true, false), (false, true)]).unwrap_or_default();
    let all = world.percent(60);
    for other in MACHINES.into_iter().filter(|_| all || world.percent(50)) {
        let cuts = &mut world.lock().weather.cuts;
        cuts.extend(outgoing.then_some((victim, other)));
        cuts.extend(incoming.then_some((other, victim)));
    }
    world.trace(format_args!("cuts {:?}", world.lock().weather.cuts.clone()));
    world.count(if outgoing && incoming { "cuts in both directions" } else { "cuts in one direction" });
}

async fn change_members(cluster: &mut Cluster, leader: Running) {
    let world = cluster.world.clone();
    let view = leader.member.view();
    let non_member = world.pick(MACHINES.into_iter().filter(|id| !view.nodes.contains(id)));
    if let Some(id) = non_member.filter(|_| view.nodes.len() < 3 || world.percent(50)) {
        return cluster.order(leader, Order::AddLearner(id), "learners added");
    }
    let learner = world.pick(view.nodes.iter().filter(|id| !view.voters.iter().any(|set| set.contains(id))));
    if let Some(id) = learner.filter(|_| world.percent(15)) {
        return cluster.order(leader, Order::RemoveLearner(*id), "learners removed");
    }
    let voters: BTreeSet<u64> = view.nodes.into_iter().filter(|_| world.percent(75)).collect();
    let event = if voters.contains(&leader.process.id) { "changes of voters" } else { "leaders that left" };
    cluster.order(leader.clone(), Order::SetVoters { voters, retain: world.percent(60) }, event);
    if world.percent(35) {
        world.pause(1, 12).await;
        if leader.member.view().voters.len() > 1 {
            leader.process.count("leaders killed in a joint configuration");
            restart(cluster, leader.process.id).await;
        }
    }
}
