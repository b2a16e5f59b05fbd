//! The page that a browser shows, and its picture in the README. Without Chromium, only the server's side is tested.
//!
//! `PICTURE=1 cargo test --release -p quorate-server --test processes the_demo_can_be_watched` takes the picture again.

use std::process::Stdio;
use std::sync::{Arc, Mutex};

use quorate_server::api::TransactionRequest;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::process::Command;

use crate::browser::Browser;
use crate::cluster::{Cluster, LONG, Server, Writer, program, signal, stderr, until};
use crate::prerequisites::has_program;

/// Width of the picture, in pixels of the page.
const PICTURE_WIDTH: u64 = 1100;

/// The page comes from the leader, which is then killed. So the page has to continue with another member.
#[tokio::test]
async fn the_page_shows_how_another_node_takes_over() {
    let Some(mut browser) = Browser::start().await else { return };
    let mut cluster = Cluster::of(3).await;
    let _load = Writer::start(&cluster);
    let leader = cluster.leader().await;
    let address = cluster.server(leader).client_addr.clone();
    browser.open(&format!("http://{address}/")).await;
    browser.until_shown("h1", "The cluster works").await;
    browser.until_shown("#summary", "leads in term").await;
    browser.until_shown("#summary", "3 of 3 voters respond: 1 more may fail.").await;
    browser.until("window.kept = document.querySelector('#members h2')").await;
    browser.until_shown("#source", &address).await;
    browser.until("document.querySelectorAll('#members article').length === 3").await;
    browser.until("parseInt(document.querySelector('#figures b').textContent) > 0").await;

    cluster.server(leader).kill().await;
    browser.until_shown("#events li", &format!("Node {leader} stopped responding")).await;
    browser.until_shown("#members .silent h2", &format!("Node {leader}")).await;
    browser.until_shown("#nodes .silent [data-label=Seen]", " ago").await;
    browser.until_shown("#summary", "2 of 3 voters respond: if one more fails, writes fail.").await;
    browser.until_shown("#alarms", &format!("Node {leader} does not respond")).await;

    cluster.server(leader).start();
    browser.until_shown("#events li", &format!("Node {leader} was restarted")).await;
    browser.until_shown("#advice", "there is nothing to do").await;
    // Otherwise, people could not select a text.
    browser.until("window.kept.isConnected").await;

    cluster.fresh(4).await;
    cluster.join(4).await.unwrap();
    browser.until_shown("#events li", "Node 4 was added").await;
    the_past_is_shown(&mut browser, cluster.server(4), leader).await;

    cluster.kill_all().await;
    browser.until_shown("#source", "Everything below is from").await;
}

/// Opens the page of a member that has joined after the leader was killed and restarted.
async fn the_past_is_shown(browser: &mut Browser, new: &Server, killed: u64) {
    browser.open(&format!("http://{}/", new.client_addr)).await;
    browser.until("window.kept === undefined").await;
    for event in [
        &format!("Node {killed} stopped responding"),
        "took over from node",
        "no other node can be elected",
        "ended after",
        &format!("Node {killed} was restarted"),
    ] {
        browser.until_shown("#events li", event).await;
    }
    browser
        .until("document.querySelector('#events').textContent.split('Node 4 was added').length === 2")
        .await;
    browser.until("document.querySelector('#members rect.silent') && document.querySelectorAll('#nodes tbody tr').length === 4").await;
    // The chart of the load begins before the leader was killed.
    let begin = |selector| format!("document.querySelector('{selector}').getBBox().x");
    browser.until(&format!("{} < {}", begin("#figures .first"), begin("#members rect.silent"))).await;
    browser.until_shown("#nodes [data-label=Data]", "iB").await;
    browser.until_shown("#nodes [data-label=Backup]", "none").await;
    let backup = async || fetch_backup(new).await.is_ok();
    until("a backup is taken", backup).await;
    browser.until_shown("#nodes [data-label=Backup]", " ago").await;
    browser
        .until(
            "(past.value = 60, past.dispatchEvent(new Event('input')), past.ariaValueText.includes('Load'))",
        )
        .await;
    browser.resize(320, 600).await;
    browser.until("document.documentElement.scrollWidth <= 320").await;
}

async fn fetch_backup(server: &Server) -> reqwest::Result<bytes::Bytes> {
    reqwest::get(format!("http://{}/v1/backup", server.client_addr)).await?.error_for_status()?.bytes().await
}

/// An election is too short to be watched reliably.
#[tokio::test]
async fn the_page_tells_an_election_from_an_outage() {
    let cases = r#"
        const voters = (...roles) => roles.map((role, index) => ({ id: index + 1, kind: "voter", role }));
        const print = (at, leader, could_elect, known) => {
          const [headline] = verdict({ at, leader, term: 2, quorum: { rule: "majority", could_elect } }, known, false);
          console.log(`${headline}|${advice(headline, known, [])}`);
        };
        leaderless = 0;
        print(500, null, true, voters("silent", "candidate", "follower"));
        print(60000, null, true, voters("silent", "candidate", "follower"));
        print(500, null, false, voters("silent", "candidate", "silent"));
        print(500, 2, false, voters("silent", "leader", "follower"));
        print(500, 1, false, [{ ...voters("leader")[0], node: { alarms: [{ kind: "no_space" }] } }]);
        print(500, 2, true, voters("follower", "leader", "follower"));
    "#;
    let expected = "Writes wait|\nWrites fail|\nWrites fail|\nThe cluster works|\nWrites fail|\n\
                    The cluster works|No alarms: there is nothing to do.\n";
    prints(cases, expected).await;
}

#[tokio::test]
async fn the_headline_of_a_fleet_is_about_its_groups() {
    let cases = r#"
        const print = (catalog, is_fault, counts) => {
          const groups = { groups: 9, nodes: {}, ill: [], without_quorum: 0, under_replicated: 0, ...counts };
          console.log(fleetVerdict([catalog, "Why."], groups, [{ is_fault }])[0]);
        };
        print(WORKS, false, { without_quorum: 1 });
        print(WORKS, true, { under_replicated: 3 });
        print(WORKS, true, { without_quorum: 2 });
        print(WORKS, true, { without_quorum: 9 });
        print(WORKS, true, { full: { without_quorum: 1 } });
        print("Writes fail", true, {});
    "#;
    let expected = "The cluster works\nSome groups lack a copy\nSome groups have no quorum\nWrites fail\n\
                    Some groups refuse writes\nThe catalog is not available\n";
    prints(cases, expected).await;
}

/// Several nodes notice the same change, each at its own time.
#[tokio::test]
async fn the_page_lists_each_event_once() {
    let cases = r#"
        const run = (node, start, ...events) => {
          const numbered = events.map(([at_ms, event, rest], number) => ({ number, at_ms, event, ...rest }));
          remember({ node, incarnation: 1, samples: [], events: numbered }, start);
        };
        const [first, second] = [{ member: 1, term: 2 }, { member: 2, term: 3 }];
        const [alarm, learner] = [{ alarm: "no_leader", text: "<b>" }, { member: 4, kind: "learner" }];
        run(1, 0, [10, "elected", first], [1000, "added", learner], [5000, "silent", { member: 4 }],
          [23000, "gave_way", { term: 2, reason: "its disk is full" }]);
        run(2, -500, [600, "elected", first], [1900, "added", learner], [20500, "raised", alarm], [24500, "elected", second],
          [25500, "ended", alarm], [27000, "silent", { member: 4 }], [27000, "silent", { member: 1 }], [28000, "unknown"]);
        run(3, 0, [20400, "raised", alarm], [24100, "elected", second], [30000, "elected", first], [31000, "removed", { member: 4 }],
          [32000, "took_groups_over", { count: 1 }], [33000, "gave_groups_away", { count: 40, reason: "its disk is full" }]);
        for (const { text, detail = "" } of story()) console.log(`${text}|${detail}`);
    "#;
    let expected = "Node 1 leads|term 2\nNode 4 was added as a learner|\nNode 4 stopped responding|\n\
                    Nodes 2, 3: <b>|ended after 5 s\n\
                    Node 2 took over from node 1, which gave way: its disk is full|term 3\nNode 1 stopped responding|\n\
                    Node 4 was removed|\nNode 3 was elected in 1 group without a leader|\n\
                    Node 3 tried to give way in 40 groups: its disk is full|\n";
    prints(cases, expected).await;
}

/// Lets Node.js, if it is installed, call the functions of the page.
async fn prints(cases: &str, expected: &str) {
    let page = concat!(
        include_str!("../../../quorate-service/src/http/page/fleet.js"),
        include_str!("../../../quorate-service/src/http/page/page.js")
    );
    let page = page.strip_suffix("main();\n").unwrap();
    let script = format!("const location = {{ pathname: '/' }};\n{page}{cases}");
    if !has_program("node") {
        return;
    }
    let output = Command::new("node").args(["-e", &script]).output().await.unwrap();
    assert_eq!(String::from_utf8_lossy(&output.stdout), expected, "{}", stderr(&output));
}

/// People copy tokens from documents, with other quotes around them.
#[tokio::test]
async fn a_token_that_cannot_be_sent_is_rejected_at_its_field() {
    let Some(mut browser) = Browser::start().await else { return };
    let cluster = Cluster::of(1).await;
    let server = &cluster.servers[0];
    let created = server.ok(&["token", "create", "--role", "admin"]).await;
    let token = created.split_whitespace().last().unwrap();
    browser.open(&format!("http://{}/", server.client_addr)).await;
    browser.until_shown("h1", "Access token needed").await;
    let enter = |token: &str| {
        format!(
            "token.token.value = '{token}', token.token.dispatchEvent(new Event('input')), token.requestSubmit(), true"
        )
    };
    browser.until(&enter("zwölf")).await;
    browser.until("token.token.validationMessage.includes('Copy it again')").await;
    browser.until(&enter(&format!("“{token}”"))).await;
    browser.until_shown("h1", "The cluster works").await;
}

#[tokio::test]
async fn the_demo_can_be_watched_and_loses_nothing() {
    let sample = concat!(env!("CARGO_MANIFEST_DIR"), "/data/sample.csv");
    let mut demo = program(&["demo", "--keep", "--load", sample, "--clients", "8"])
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let mut lines = BufReader::new(demo.stderr.take().unwrap()).lines();
    let printed = async {
        let first = lines.next_line().await.unwrap().unwrap();
        while !lines.next_line().await.unwrap().expect("the demo has ended").contains("Ctrl-C") {}
        first
    };
    let first = tokio::time::timeout(LONG, printed).await.expect("the demo hangs");
    let page = first.strip_prefix("watch it in a browser: ").expect("the page comes first");
    let text = reqwest::get(page).await.unwrap().text().await.unwrap();
    assert!(text.starts_with("<!doctype html>"), "{text}");
    if std::env::var_os("PICTURE").is_some() {
        take_picture(page).await;
    }
    signal(&demo, "INT").await;
    let ended =
        tokio::time::timeout(LONG, demo.wait_with_output()).await.expect("the demo does not end").unwrap();
    let printed = String::from_utf8_lossy(&ended.stdout);
    assert!(
        ended.status.success() && printed.lines().any(|line| line.split_whitespace().eq(["lost", "0"])),
        "{printed}"
    );
}

/// Waits until the charts are full and a killed leader has been replaced, and writes the pictures for the README.
async fn take_picture(page: &str) {
    let mut browser = Browser::start().await.expect("Chromium takes the picture");
    browser.open(page).await;
    browser.until_shown("#axis", "4 minutes ago").await;
    browser.until("document.querySelector('#members rect').getAttribute('x') < 35").await;
    let ends_now = "Number(bar.getAttribute('x')) + Number(bar.getAttribute('width')) > 239";
    let is_down = format!("{ends_now} && bar.getAttribute('width') > 7");
    browser.until(&format!("[...document.querySelectorAll('rect.silent')].some(bar => {is_down})")).await;
    for scheme in ["light", "dark"] {
        let file = format!("{}/../../docs/page-{scheme}.png", env!("CARGO_MANIFEST_DIR"));
        std::fs::write(file, browser.picture(PICTURE_WIDTH, scheme).await).unwrap();
    }
}

/// The position is in the middle of a revision, and the member has no leader when the browser connects again.
#[tokio::test]
async fn an_event_source_keeps_its_position_while_its_member_cannot_serve() {
    let Some(mut browser) = Browser::start().await else { return };
    let mut cluster = Cluster::steady(2).await;
    let client = cluster.servers[0].client();
    let both = TransactionRequest::default().put("a", b"1").put("b", b"2");
    let id = format!("{}-1", client.transaction(&both).await.unwrap().revision.unwrap() - 1);
    // A stream that breaks after the first change. Later requests go to the node.
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (proxy, node) = (listener.local_addr().unwrap(), cluster.servers[0].client_addr.clone());
    let first = format!(
        "HTTP/1.1 200 OK\r\ncontent-type: text/event-stream\r\nconnection: close\r\n\r\nretry: 50\nid: {id}\nevent: change\ndata: {{\"key\":\"a\"}}\n\n"
    );
    let first = Arc::new(Mutex::new(Some(first)));
    tokio::spawn(async move {
        while let Ok((mut socket, _)) = listener.accept().await {
            let (first, node) = (first.clone(), node.clone());
            tokio::spawn(async move {
                let mut head = vec![0; 8192];
                let length = socket.read(&mut head).await?;
                // Each request gets a connection of its own, and little time.
                let head = String::from_utf8_lossy(&head[..length])
                    .replace("keep-alive", "close\r\nquorate-timeout-ms: 300");
                let broken = first.lock().unwrap().take_if(|_| head.contains("/v1/watch"));
                if let Some(response) = broken {
                    return socket.write_all(response.as_bytes()).await;
                }
                let mut upstream = TcpStream::connect(node).await?;
                upstream.write_all(head.as_bytes()).await?;
                tokio::io::copy(&mut upstream, &mut socket).await.map(drop)
            });
        }
    });
    browser.open(&format!("http://{proxy}/healthz")).await;
    cluster.server(2).kill().await;
    let listen = "window.seen = [], window.source = new EventSource('/v1/watch'), \
                  source.addEventListener('change', event => seen.push(JSON.parse(event.data).key)), \
                  source.addEventListener('error', event => event.data && (window.refused = event.lastEventId)), true";
    browser.until(&format!("location.pathname === '/healthz' && ({listen})")).await;
    browser.until(&format!("window.refused === '{id}'")).await;
    cluster.server(2).start();
    browser.until("seen.join() === 'a,b'").await;
}
