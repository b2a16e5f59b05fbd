//! Members that know each other by name, with name servers that are slow or wrong.

use std::net::IpAddr;
use std::time::Duration;

use quorate_host::Host;
use quorate_node::testing::{Process, World};
use quorate_node::{Builder, Node};

use crate::common::Words;

const SLOW: Duration = Duration::from_secs(5);

pub(crate) fn address(id: u8) -> IpAddr {
    [10, 0, 0, id].into()
}

pub(crate) fn builder(id: u8) -> Builder {
    Node::builder(id.into(), "/data", format!("10.0.0.{id}:7001")).insecure_peers()
}

pub(crate) fn start(
    world: &World,
    id: u8,
    options: impl FnOnce(Builder) -> Builder,
) -> (Process, Node<Words>) {
    let process = world.machine(address(id)).start();
    let node = world
        .block_in(&process, async { options(builder(id)).start(Words::default()).await })
        .unwrap()
        .unwrap();
    (process, node)
}

#[test]
fn a_name_keeps_its_last_good_address_and_follows_a_change() {
    let world = World::new(1);
    let resolve =
        || Ok::<_, std::io::Error>(world.block_on(async { Host::default().resolve("a:1").await })?[0].ip());
    assert!(resolve().unwrap_err().to_string().contains("lookup"));
    for (addresses, expected) in [(vec![address(1)], 1), (vec![], 1), (vec![address(2)], 2)] {
        world.set_name("a", addresses, Duration::ZERO);
        assert_eq!(resolve().unwrap(), address(expected));
    }
    world.set_name("a", vec![address(3)], SLOW);
    assert_eq!(resolve().unwrap(), address(2));
    world.block_on(World::pass(SLOW));
    assert_eq!(resolve().unwrap(), address(3));
}

#[test]
fn no_election_waits_for_a_slow_name_server() {
    let world = World::new(1);
    let [one, two, _three] = [1, 2, 3].map(|id| {
        world.set_name(&format!("n{id}"), vec![address(id)], SLOW);
        start(&world, id, |builder| {
            let builder = builder.advertise_addr(format!("n{id}:7001"));
            if id == 1 { builder.bootstrap() } else { builder.join("n1:7001") }
        })
    });
    world.block_on(World::pass(4 * SLOW));
    one.0.kill();
    let killed = world.elapsed();
    world.block_in(&two.0, two.1.propose("word".to_owned())).unwrap().unwrap();
    assert!(world.elapsed() - killed < SLOW / 2);
}

#[test]
fn one_name_for_all_nodes_leads_to_their_cluster() {
    let world = World::new(1);
    let _one = start(&world, 1, Builder::bootstrap);
    world.set_name("all", vec![address(2)], Duration::ZERO);
    let process = world.machine(address(2)).start();
    let joining = process.run(async { builder(2).join("all:7001").start(Words::default()).await });
    world.block_on(World::pass(SLOW));
    world.set_name("all", [2, 1].map(address).into(), Duration::ZERO);
    let _two = world.block_on(joining).unwrap().unwrap();

    // Its own address comes first, and must not count as the agreement of all nodes to a second cluster.
    world.set_name("all", [3, 2, 1].map(address).into(), Duration::ZERO);
    let (process, three) = start(&world, 3, |builder| builder.join("all:7001").uninitialized());
    world.block_in(&process, three.bootstrap()).unwrap().unwrap_err();
}
