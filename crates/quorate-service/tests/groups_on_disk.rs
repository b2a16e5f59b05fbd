//! The clients and the commands of an application whose groups are on disk.

use std::path::Path;

use quorate_node::divergence::ReplayError;
use quorate_node::fleet::{self, Limits, Placement};
use quorate_node::{Disk, Node};
use quorate_service::axum::{Router, routing::get};
use quorate_service::{Client, FleetService, Service};

use crate::common::{ANY_PORTS, LONG, Process, curl, within};
use crate::engine::{Engine, Map, StoredMap, append};

fn service() -> FleetService<Disk<StoredMap>> {
    Service::in_groups_on_disk("maps", Limits::default(), Engine::open)
        .query(|map, key: String| map.get(&key))
        .feed(|map| &map.sizes)
}

async fn serve(dir: &Path, id: u64, options: &str) -> (Process, String) {
    let line = format!("serve --id {id} --data {}/{id} {ANY_PORTS} {options}", dir.display());
    let mut process = Process::start_fleet(service(), line.trim_end());
    let address = process.address().await;
    (process, address)
}

async fn run(line: &str, exit: u8) -> String {
    let (found, text) = Process::start_fleet(service(), line).ended().await;
    assert_eq!(found, exit, "{line}: {text}");
    text
}

async fn ok(address: &str, line: &str) -> String {
    run(&format!("{line} -s {address} --timeout {}", LONG.as_secs()), 0).await
}

fn client(address: &str, group: u64) -> Client<Disk<StoredMap>> {
    Client::new([address.to_owned()], LONG).in_group(group)
}

/// Saves a state in memory, and returns the command that imports it.
async fn back_up(dir: &Path) -> String {
    let builder = Node::builder(1, dir.join("old"), "127.0.0.1:0").request_timeout(LONG).bootstrap();
    let node = builder.start(Map::default()).await.unwrap();
    node.propose(append("a", "old")).await.unwrap();
    node.backup_to(dir.join("single")).await.unwrap();
    node.shutdown().await;
    format!("group import --from {}/single", dir.display())
}

#[tokio::test]
async fn data_and_keys_survive_a_restore_a_move_and_a_recovery() {
    let folder = tempfile::tempdir().unwrap();
    let dir = folder.path().display();
    let ((one, a), (two, b)) = (serve(folder.path(), 1, "").await, serve(folder.path(), 2, "").await);
    for line in ["init", "group create 1 --copies 1"] {
        ok(&a, line).await;
    }
    let first = client(&a, 1);
    let (_, mut index) = first.query_at::<String>(&"a".to_owned()).await.unwrap();
    let applied = first.propose(&append("a", 1)).await.unwrap();
    assert_eq!(first.events::<usize>(&mut index).await.unwrap(), [(applied, 1)]);
    let keyed = async |address: &str| {
        curl(address, "POST /v1/groups/1/command", &[("idempotency-key", "k")], r#"{"Append":["a","2"]}"#)
            .await
    };
    let response = keyed(&a).await;
    assert_eq!(response.0, 200, "{response:?}");
    for line in [
        &*format!("backup --to {dir}/backup"),
        "group remove 1",
        &format!("group restore --from {dir}/backup"),
        &format!("member add {b}"),
        "group move 1 --voters 2",
    ] {
        ok(&a, line).await;
    }
    two.terminate().await;
    one.terminate().await;

    assert!(matches!(
        fleet::replay(folder.path().join("2"), |_| Map::default()),
        Err(ReplayError::GroupsOnDisk)
    ));
    assert!(
        run(&format!("replay --data {dir}/2 --from-backup {dir}/backup"), 1)
            .await
            .contains("no earlier state")
    );
    run(&format!("recover --data {dir}/1"), 0).await;
    let text = run(&format!("inspect {dir}/1"), 0).await;
    let name = text.split_once("--into ").and_then(|(_, rest)| rest.split('`').next()).expect(&text);
    run(&format!("recover --data {dir}/2 --into {name}"), 0).await;
    let (one, a) = serve(folder.path(), 1, "").await;
    let peer_addr = Client::<()>::new([a.clone()], LONG).status(false).await.unwrap().node.peer_addr;
    let (two, b) = serve(folder.path(), 2, &format!("--join {peer_addr}")).await;
    within(async { while curl(&b, "GET /readyz", &[], "").await.0 != 200 {} }).await;
    assert_eq!(keyed(&b).await, response);
    assert_eq!(client(&a, 1).query::<String>(&"a".to_owned()).await.unwrap(), "12");
    two.terminate().await;
    one.terminate().await;
}

#[tokio::test]
async fn an_import_becomes_group_0_by_default() {
    let folder = tempfile::tempdir().unwrap();
    let serve = |id| serve(folder.path(), id, "");
    let (a, b, c, import) = tokio::join!(serve(1), serve(2), serve(3), back_up(folder.path()));
    for line in ["init", &format!("member add {}", b.1), &format!("member add {}", c.1), &import] {
        ok(&a.1, line).await;
    }
    assert_eq!(client(&a.1, 0).query::<String>(&"a".to_owned()).await.unwrap(), "old");
}

#[tokio::test]
async fn a_fleet_with_its_own_routes_imports_as_the_program_says() {
    let folder = tempfile::tempdir().unwrap();
    let service = Service::fleet_on_disk("maps", Limits::default(), Engine::open, |fleet| {
        let read = move || async move { fleet.group(7).read(|map| map.get("a")).await.unwrap() };
        Router::new().route("/a", get(read))
    });
    let service = service.import_streamed(|import| {
        let mut whole = import.snapshot();
        Ok(import.add_group(7, Placement::copies(1), |out| Ok(std::io::copy(&mut whole, out).map(drop)?))?)
    });
    let mut process =
        Process::start(service, &format!("serve --id 1 --data {}/1 {ANY_PORTS}", folder.path().display()));
    let address = process.address().await;
    ok(&address, "init").await;
    ok(&address, &back_up(folder.path()).await).await;
    assert_eq!(curl(&address, "GET /a", &[], "").await, (200, "old".to_owned()));
    process.terminate().await;
}
