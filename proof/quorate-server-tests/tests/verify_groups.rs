//! `verify` and `member refill` for a service with many groups, on simulated machines.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use quorate_node::StateMachine;
use quorate_node::fleet::{Limits, Placement};
use quorate_node::testing::World;
use quorate_service::Service;
use quorate_service::axum::Router;
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;

use crate::simulated::program;

/// More than a page.
const GROUPS: u64 = 130;

#[derive(Clone, Serialize, Deserialize)]
struct Flag(bool);

impl StateMachine for Flag {
    type Command = ();
    type Response = ();

    fn apply(&mut self, _: u64, (): ()) {}
}

/// The exit code of a command, and what it has printed.
async fn command(service: Service<()>, line: String) -> (u8, String) {
    program(line, |arguments, console| service.main_on(arguments, console)).await
}

#[test]
fn all_groups_are_compared_and_one_is_refilled() {
    let (world, (started, mut fleets)) = (World::new(1), mpsc::unbounded_channel());
    // While it is set, node 3 begins the last group with another state.
    let is_faulty = Arc::new(Mutex::new(true));
    let service = |id: u8| {
        let (started, is_faulty) = (started.clone(), is_faulty.clone());
        let new_state = move |group: u64| Flag(id == 3 && group == GROUPS && *is_faulty.lock().unwrap());
        Service::fleet("flags", Limits::default(), new_state, move |fleet| {
            if id == 1 {
                drop(started.send(fleet));
            }
            Router::new()
        })
    };
    let nodes = [1, 2, 3].map(|id: u8| {
        let process = world.machine([127, 0, 1, id]).start();
        let addresses =
            format!("--listen 127.0.1.{id}:7400 --peer-listen 127.0.1.{id}:7500 --insecure-peers");
        let cluster = if id == 1 { "" } else { "--join 127.0.1.1:7500" };
        drop(
            process.run(command(service(id), format!("serve --id {id} --data /data {addresses} {cluster}"))),
        );
        process
    });
    let fleet = world.block_on(fleets.recv()).unwrap();
    let first = fleet.node().clone();
    world.block_on(nodes[0].run(async move { first.bootstrap().await })).unwrap().unwrap();
    world.block_on(World::pass(Duration::from_secs(10)));
    let created = nodes[0].run(async move {
        for group in 1..=GROUPS {
            fleet.create(group, Placement::voters([1, 2, 3])).await.unwrap().propose(()).await.unwrap();
        }
    });
    world.block_on(created).unwrap();
    world.block_on(World::pass(Duration::from_secs(2)));
    *is_faulty.lock().unwrap() = false;

    let says = |line: &str, exit: u8, part: &str| {
        let (found, text) = world.block_on(command(service(0), format!("{line} -s 127.0.1.1:7400")));
        assert!(found == exit && text.contains(part), "{line}: exit {found}: {text}");
    };
    says("verify", 4, "all agree: 129 of 130");
    says("verify --group 1 --json", 0, r#""verdict":"agrees""#);
    says("verify --group 999", 1, "there is no group 999");
    says("status --check", 1, "member refill 3 --group 130");
    says("member refill 2 --group 130", 0, "agrees with the majority");
    says("member refill 2", 1, "add --group");
    says("member refill 3 --group 130", 0, "node 3 is refilled");
    says("verify", 0, "all agree: 130 of 130");
    nodes[2].kill();
    says("verify --group 1", 5, "node 3 was not compared");
}
