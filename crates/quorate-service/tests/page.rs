//! The page of a fleet, in a browser. The page of a single group is tested with the key-value server.

use std::path::Path;

use quorate_node::fleet::Limits;
use quorate_service::{FleetService, Service};

use crate::browser::Browser;
use crate::common::{ANY_PORTS, Process, Sum, curl};

fn service(version: &'static str) -> FleetService<Sum> {
    Service::in_groups("sum", Limits::default(), |_| Sum::default()).version(version)
}

/// Starts a node, and returns its address.
async fn serve(dir: &Path, id: u64, version: &'static str) -> (Process, String) {
    let line = format!("serve --id {id} --data {}/{id} {ANY_PORTS}", dir.display());
    let mut process = Process::start_fleet(service(version), &line);
    let address = process.address().await;
    (process, address)
}

async fn run(line: &str, address: &str) {
    let (exit, text) =
        Process::start_fleet(service(""), &format!("{line} -s {address} --timeout 120")).ended().await;
    assert_eq!(exit, 0, "{line}: {text}");
}

#[tokio::test]
async fn the_page_shows_the_groups_an_upgrade_and_a_dead_node() {
    let Some(mut browser) = Browser::start().await else { return };
    let dir = tempfile::tempdir().unwrap();
    let (first, address) = serve(dir.path(), 1, "1.0").await;
    let (second, third) = (serve(dir.path(), 2, "1.0").await, serve(dir.path(), 3, "<i>2.0").await);
    run("init", &address).await;
    for (_, other) in [&second, &third] {
        run(&format!("member add {other} --voter"), &address).await;
    }
    run("group create 1-6", &address).await;
    for _ in 0..20 {
        assert_eq!(curl(&address, "POST /v1/groups/4/command", &[], "1").await.0, 200);
    }

    browser.open(&format!("http://{address}/")).await;
    browser.until_shown("h1", "The cluster works").await;
    browser.until_shown("#summary", "6 groups on 3 responding nodes.").await;
    browser.until_shown("#bars header", "6 per node").await;
    browser.until_shown("#largest li:first-child", "Group 4").await;
    browser.until_shown("#nodes [data-label=Application]", "sum <i>2.0").await;
    browser.until_shown("#alarms li:not(.fault)", "Nodes 1 and 2 run sum 1.0. Node 3 runs sum <i>2.0.").await;

    third.0.terminate().await;
    browser.until_shown("h1", "Some groups lack a copy").await;
    browser
        .until_shown("#alarms .fault", "Node 3 does not respond. 6 of 6 groups have two of three copies.")
        .await;
    browser.until("document.querySelectorAll('#alarms li').length === 1").await;
    browser.until_shown("#bars .absent", "✕").await;

    // The page asks again once its stream ends, and then gets a larger cluster.
    browser.until(&format!("({LARGE_FLEET})(), true")).await;
    browser.until("window.isRecorded").await;
    tokio::join!(first.terminate(), second.0.terminate());
    browser.until_shown("#summary", "10,000 groups on 50 responding nodes.").await;
    browser.until("document.querySelectorAll('#bars li').length === 150 && document.querySelectorAll('#members article').length === 3").await;
    browser.until("document.querySelector('#events').offsetTop < 1600").await;
    browser.resize(320, 600).await;
    browser.until("document.documentElement.scrollWidth <= 320").await;
}

/// Takes one real event, and lets `fetch` send it again and again with 50 nodes and 10,000 groups.
const LARGE_FLEET: &str = r#"async () => {
    const reader = (await fetch("v1/live")).body.pipeThrough(new TextDecoderStream()).getReader();
    let text = "";
    while (!text.includes("\n\n")) text += (await reader.read()).value;
    reader.cancel();
    const event = JSON.parse(text.split("\n\n")[0].slice("data: ".length));
    const [member, report, replicas] = [event.members.members[0], event.nodes[0], event.groups.nodes[1]];
    for (let id = 1; id <= 50; id++) {
      event.members.members[id - 1] = { ...member, id, kind: id <= 3 ? "voter" : "learner" };
      event.nodes[id - 1] = { ...report, status: { ...report.status, id, role: id === 1 ? "leader" : "follower" } };
      event.groups.nodes[id] = { ...replicas, replicas: 600, leading: 200 };
    }
    event.groups.groups = 10000;
    const send = (stream) => new Promise((done) => setTimeout(done, 500)).then(() => stream.enqueue(`data: ${JSON.stringify(event)}\n\n`));
    window.fetch = async () => new Response(new ReadableStream({ pull: send }).pipeThrough(new TextEncoderStream()));
    window.isRecorded = true;
}"#;
