//! Groups elect leaders while their nodes are short of CPU time, and have more clients than they can serve.

use quorate_node::testing::Process;
use tokio::time::Instant;

use super::*;

const GROUPS: u64 = 900;

/// Starts a node with the default timeouts on a machine of its own.
async fn start(id: u8) -> (Process, Fleet<Lines>) {
    let machine = world::current().machine([10, 0, 0, id]);
    machine.disk("/").set_capacity(Some(512 << 20));
    let process = machine.start();
    let started = process.run(async move {
        let builder = Node::builder(id.into(), "/data", format!("10.0.0.{id}:7001")).insecure_peers();
        let builder = if id == 1 { builder.bootstrap() } else { builder.join("10.0.0.1:7001") };
        let fleet = Fleet::start(builder, |_| Lines::default()).await.unwrap();
        fleet.node().promote_within(id.into(), DEADLINE).await.unwrap();
        fleet
    });
    let fleet = started.await.unwrap();
    (process, fleet)
}

#[tokio::test(crate = "world")]
async fn a_failover_ends_although_clients_keep_the_survivors_busy() {
    let nodes = [start(1).await, start(2).await, start(3).await];
    let fleet = nodes[0].1.clone();
    let create = async move {
        for first in (0..GROUPS).step_by(100) {
            let placement = |group| Placement::voters([1, 2, 3]).preferring(group % 3 + 1);
            let created = join_all((first..first + 100).map(|group| fleet.create(group, placement(group))));
            created.await.into_iter().for_each(|created| drop(created.unwrap()));
        }
    };
    nodes[0].0.run(create).await.unwrap();
    pass(3).await;
    (1..=3).for_each(|id| world::current().machine([10, 0, 0, id]).set_step_time(Duration::from_micros(600)));
    // Each group of a survivor has one client.
    for (first, (process, fleet)) in (0..).zip(&nodes[..2]) {
        for group in (first..GROUPS).step_by(3).map(|group| fleet.group(group)) {
            drop(process.run(async move {
                loop {
                    drop(group.propose("clear".to_owned()).await);
                    World::pass(Duration::from_millis(1)).await;
                }
            }));
        }
    }
    pass(2).await;
    nodes[2].0.kill();
    let (begun, mut leading) = (Instant::now(), 0);
    while leading < GROUPS {
        assert!(begun.elapsed() < Duration::from_secs(40), "{leading} of {GROUPS} groups lead");
        pass(1).await;
        leading = 0;
        for (process, fleet) in &nodes[..2] {
            let fleet = fleet.clone();
            let status = process.run(async move { fleet.status().await.unwrap() }).await.unwrap();
            leading += (status.leading - status.leading_without_quorum) as u64;
        }
    }
    nodes.iter().for_each(|(process, _)| process.kill());
}
