//! Data and nodes of older versions: a data directory that they wrote, and clusters that are upgraded node by node.

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use quorate_node::monitoring::QuorumStatus;
use quorate_node::{AlarmKind, StateMachine as _};
use quorate_server::api::{Pair, StatusReply};
use quorate_server::client::{Consistency, RangeQuery};
use quorate_server::machine::KeyValue;
use quorate_server::secret::Secret;

use crate::cluster::{Cluster, PROGRAM, Server, Writer, copy_dir, found, pairs_of, quorate, until};

/// A data directory of each version, written by [`write_data`]. The zeroes at the end of the log are left out.
///
/// When a format in it changes, add a directory: `GOLDEN=1 cargo test -p quorate-server --test processes data_of`.
const DATA: [&str; 2] = ["data-1", "data-2"];

/// Offsets in the header of a log segment: its feature bits, its number, and the size of its file.
const SEGMENT_FEATURES_AT: usize = 16;
const SEGMENT_NUMBER_AT: usize = 40;
const SEGMENT_SIZE_AT: usize = 64;

/// The server program of an older version; `cargo xtask upgrade` builds and sets it. Without it, the cluster is
/// restarted node by node with the same program.
const OLDER: &str = "QUORATE_OLDER_SERVER";

/// The versions of a cluster that the last release creates, and that this build creates. An upgrade changes neither in its first hour.
const OLDER_CLUSTER_VERSION: u32 = 5;
const CLUSTER_VERSION: u32 = 6;

/// Snapshots are frequent and replace the whole log, so that a restarted node needs one from another node, and both
/// builds read snapshots of the other.
const FLAGS: [&str; 4] = ["--snapshot-every", "50", "--snapshot-keep", "0"];

/// The access token of the golden data. Clusters without tokens ignore it.
const TOKEN: &str = "the-admin-token-of-the-golden-files";

const HOUR: Duration = Duration::from_secs(3600);

#[tokio::test]
async fn a_cluster_is_upgraded_node_by_node_and_back() {
    let older = older_program();
    let is_other = older.is_some();
    let cluster_version = if is_other { OLDER_CLUSTER_VERSION } else { CLUSTER_VERSION };
    let older = older.unwrap_or_else(|| PROGRAM.into());
    let mut cluster = Cluster::with(3, older.clone(), &FLAGS).await;
    // The alarm is about the versions of commands, which two builds may share.
    let StatusReply { version, members, .. } = cluster.server(1).status().await;
    let reads = members.members.iter().map(|listed| listed.member.command_version).min().flatten();
    let reads_less = reads != Some(KeyValue::COMMAND_VERSION);
    assert_eq!(version != env!("CARGO_PKG_VERSION") || reads_less, is_other);
    has_cluster_version(cluster.server(1), cluster_version).await;
    let lease = cluster.client.grant_lease(HOUR).await.unwrap();
    let writer = Writer::start(&cluster);
    for id in 1..=3 {
        assert_eq!(cluster.server(id).client().renew_lease(lease).await, Ok(true));
        replace(&mut cluster, id, Path::new(PROGRAM)).await;
        shows_mixed_versions(cluster.server(id), reads_less && id < 3).await;
        if is_other && id < 3 {
            let server = &*cluster.server(id);
            let quorum = async || send(server, "GET /v1/quorum", ("accept", "*/*"), "").await;
            let obstacle = format!(r#""raise":{{"waits_for":"upgrade","node":{}}}"#, id + 1);
            until("the raise waits for an upgrade", async || quorum().await.contains(&obstacle)).await;
        }
        // Both builds honour idempotency keys, so the cluster does at each step.
        let (server, key) = (&*cluster.server(id), id.to_string());
        let grant = || send(server, "POST /v1/leases", ("idempotency-key", &key), r#"{"ttl_ms":3600000}"#);
        let id_of = |lease: String| {
            serde_json::from_str::<serde_json::Value>(&lease).unwrap()["id"].as_u64().unwrap()
        };
        assert_eq!(id_of(grant().await), id_of(grant().await));
    }
    for id in 1..=3 {
        assert_eq!(cluster.server(id).status().await.version, env!("CARGO_PKG_VERSION"));
        has_cluster_version(cluster.server(id), cluster_version).await;
        writer.compare(cluster.server(id)).await;
    }
    if is_other {
        cluster.server(1).says("It rises to 6 in ").await;
    }

    // No new format was used, so the way back is open.
    for id in 1..=3 {
        replace(&mut cluster, id, &older).await;
    }
    for id in 1..=3 {
        writer.compare(cluster.server(id)).await;
    }

    for id in 1..=3 {
        replace(&mut cluster, id, Path::new(PROGRAM)).await;
    }
    let raise = async || {
        let answer = send(&cluster.servers[0], "POST /v1/admin/raise-version", ("accept", "*/*"), "").await;
        answer.contains(r#""ok":true"#)
    };
    until("the raise", raise).await;
    // Node 3 has the raise in its log or in a snapshot, and node 2 in a snapshot.
    for id in [3, 2] {
        let server = cluster.server(id);
        has_cluster_version(server, CLUSTER_VERSION).await;
        if id == 2 {
            server.ok(&["snapshot"]).await;
        }
        if is_other {
            refuses_data(server, &older).await;
        }
        writer.compare(server).await;
    }
    writer.check(cluster.server(1)).await;
}

/// Checks that an older program stops at the data of a node, and names its own version. Then starts the node again.
async fn refuses_data(server: &mut Server, older: &Path) {
    assert_eq!(server.terminate().await, Some(0));
    server.program = older.to_owned();
    let output = server.run().await;
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success() && said.contains("reads up to"), "{said}");

    server.program = PROGRAM.into();
    server.start();
    server.caught_up().await;
}

/// The older program. If none is set, prints that the calling test checks no upgrade.
fn older_program() -> Option<PathBuf> {
    let older = std::env::var_os(OLDER).map(PathBuf::from);
    if older.is_none() {
        let test = std::thread::current().name().unwrap_or("a test").to_owned();
        let note = format!(
            "NOTE {test}: restarts one build only; `cargo xtask upgrade` starts from the last release\n"
        );
        // The harness would capture `eprintln!`, and show it only after a failure.
        io::stderr().write_all(note.as_bytes()).unwrap();
    }
    older
}

/// Waits until a node has applied this version.
async fn has_cluster_version(server: &Server, version: u32) {
    let has_version = async || {
        let metrics = send(server, "GET /metrics", ("accept", "text/plain"), "").await;
        let metric = metrics.lines().find(|line| line.starts_with("quorate_cluster_version")).unwrap();
        metric.ends_with(&format!(" {version}"))
    };
    until("the cluster version", has_version).await;
}

/// Waits until a node raises the alarm about members with different versions, or ends it.
async fn shows_mixed_versions(server: &Server, is_expected: bool) {
    let is_raised = async || {
        let alarms = server.status().await.node.alarms;
        alarms.iter().any(|alarm| alarm.kind == AlarmKind::MixedVersions)
    };
    until("the alarm about versions", async || is_raised().await == is_expected).await;
}

/// Stops a node until the others have purged what it lacks, and starts it with another program.
async fn replace(cluster: &mut Cluster, id: u64, program: &Path) {
    assert_eq!(cluster.server(id).terminate().await, Some(0));
    let others = [id % 3 + 1, (id + 1) % 3 + 1];
    for other in others {
        let other = cluster.server(other);
        let last = other.status().await.node.last_log;
        until("the log is purged", async || other.status().await.node.purged >= last).await;
    }
    let server = cluster.server(id);
    server.program = program.to_owned();
    server.start();
    let client = server.client();
    tokio::select! {
        status = client.status(false) => {
            status.unwrap();
            server.caught_up().await;
        }
        code = server.ended() => panic!("{} refuses the data: exit code {code:?}", program.display()),
    }
}

/// The segments of the log in a data directory.
fn segments(data: &Path) -> Vec<PathBuf> {
    let files = fs::read_dir(data.join("log")).unwrap().map(|file| file.unwrap().path());
    files.filter(|file| file.extension().is_some_and(|kind| kind == "seg")).collect()
}

/// Writes the data directory of a node: a removed member and a key in a snapshot, and writes in the log after it.
async fn write_data(to: &Path) {
    let mut cluster = Cluster::with(1, PROGRAM.into(), &["--snapshot-keep", "0"]).await;
    cluster.fresh(2).await;
    cluster.join(2).await.unwrap();
    cluster.servers[0].ok(&["member", "remove", "2"]).await;
    cluster.put("a", "1").await;
    cluster.put("b", "2").await;
    cluster.servers[0].ok(&["snapshot"]).await;
    while cluster.servers[0].status().await.node.purged.is_none() {}
    cluster.put("a", "3").await;
    cluster.servers[0].ok(&["cas", "c", "4", "--absent"]).await;
    cluster.put("d", "5").await;
    cluster.servers[0].ok(&["delete", "d"]).await;
    assert_eq!(cluster.server(1).terminate().await, Some(0));
    copy_dir(&cluster.servers[0].data, to);
    for unneeded in ["lock", "identity.new", "log/LOCK", "log/spare.tmp"] {
        let _ = fs::remove_file(to.join(unneeded));
    }
    for file in segments(to) {
        let bytes = fs::read(&file).unwrap();
        let end = bytes.iter().rposition(|byte| *byte != 0).unwrap() + 1;
        fs::write(&file, &bytes[..end]).unwrap();
    }
}

#[tokio::test]
async fn the_data_of_every_version_is_read() {
    for version in DATA {
        let golden = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden").join(version);
        if !golden.exists() && std::env::var_os("GOLDEN").is_some() {
            write_data(&golden).await;
        }
        read_data(&golden).await;
    }
}

/// Copies a golden directory, and appends the zeroes that it leaves out.
fn copy_golden(golden: &Path, to: &Path) {
    copy_dir(golden, to);
    // Git keeps no empty folder.
    fs::create_dir_all(to.join("snapshots")).unwrap();
    for file in segments(to) {
        let bytes = fs::read(&file).unwrap();
        let size = bytes[SEGMENT_SIZE_AT..][..8].try_into().map(u64::from_le_bytes).unwrap();
        fs::File::options().write(true).open(&file).unwrap().set_len(size).unwrap();
    }
}

/// Two of the three voters of a cluster of the first version, whose identities, members and commands had another form. One
/// has a snapshot. They wrote 90 keys.
#[tokio::test]
async fn the_data_of_the_first_version_is_read() {
    let golden = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden/data-0");
    let dir = tempfile::tempdir().unwrap();
    let mut servers = [1, 2].map(|id| Server::new(id, dir.path().join(id.to_string())));
    let members = servers.each_ref().map(|server| server.peer_addr.clone()).join(",");
    for server in &mut servers {
        copy_golden(&golden.join(format!("node-{}", server.id)), &server.data);
        server.flags = vec!["--join".to_owned(), members.clone()];
    }
    // The second start reads what the first one has changed.
    for _ in 0..2 {
        servers.iter_mut().for_each(Server::start);
        for server in &servers {
            server.caught_up().await;
            let page =
                server.client().range(&RangeQuery::default(), Consistency::Linearizable).await.unwrap();
            let found: BTreeMap<_, _> =
                page.entries.into_iter().map(|pair| (pair.key, pair.value.text.unwrap())).collect();
            let written = (1..=90).map(|number| (format!("key{number}"), format!("value{number}")));
            assert_eq!(found, written.collect());
            // The third voter is down, which does not delay the raise of version 3.
            has_cluster_version(server, OLDER_CLUSTER_VERSION).await;
        }
        servers[0].ok(&["snapshot"]).await;
        for server in &mut servers {
            assert_eq!(server.terminate().await, Some(0));
        }
    }
}

/// What release 0.1.1 wrote: the directories of a cluster that was killed, a backup, and a dump of the same state.
fn of_0_1_1(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden/data-0.1.1").join(name)
}

/// Writes the access token of the golden clusters to a file, and returns its name.
fn golden_token(dir: &Path) -> String {
    let file = dir.join("token");
    fs::write(&file, TOKEN).unwrap();
    file.to_str().unwrap().to_owned()
}

/// Node 1 has its state on disk, with large values, and later writes only in its log. Node 2 has a snapshot, and after it an entry
/// that all members skip. Node 3 is log-only. Each has a zone, the rule counts zones, and node 4 was removed.
#[tokio::test]
async fn the_data_of_0_1_1_is_read() {
    let dir = tempfile::tempdir().unwrap();
    let token = golden_token(dir.path());
    let ask =
        async |server: &Server, args: &[&str]| server.ok(&[args, &["--token-file", &token]].concat()).await;
    let mut servers = [1, 2, 3].map(|id| Server::new(id, dir.path().join(id.to_string())));
    let members = servers.each_ref().map(|server| server.peer_addr.clone()).join(",");
    for server in &mut servers {
        copy_golden(&of_0_1_1(&format!("node-{}", server.id)), &server.data);
        server.flags = vec!["--join".to_owned(), members.clone()];
    }
    // The second start reads what the first one has changed.
    for _ in 0..2 {
        servers.iter_mut().for_each(Server::start);
        for server in &servers[..2] {
            // A dump comes from this member, but only a read waits until it has a leader.
            assert_eq!(ask(server, &["get", "replaced"]).await, "2");
            assert_eq!(
                pairs_of(&ask(server, &["dump"]).await),
                fs::read_to_string(of_0_1_1("dump")).unwrap()
            );
            assert!(server.fails(1, &["get", "replaced"]).await.contains("needs a token"));
        }
        let quorum: QuorumStatus =
            serde_json::from_str(&ask(&servers[0], &["member", "rule", "--json"]).await).unwrap();
        let attributes = quorum.attributes.values().map(|of| (of.zone.as_str(), of.priority, of.log_only));
        assert_eq!(attributes.collect::<Vec<_>>(), [("a", 1, false), ("b", 0, false), ("c", 0, true)]);
        assert_eq!(quorum.rule.to_string(), "zones=a,b,c");
        let client = servers[0].client().with_token(&Secret::read(Path::new(&token)).unwrap());
        let StatusReply { node, members, .. } = client.status(false).await.unwrap();
        assert_eq!(node.cluster_id.unwrap().to_string(), "7946a494ac1c833e2e3b36a53522729c");
        assert_eq!(members.tombstones.iter().map(|removed| removed.id).collect::<Vec<_>>(), [4]);
        // These writes need the log-only node.
        assert_eq!(servers[1].terminate().await, Some(0));
        ask(&servers[0], &["put", "new", "1"]).await;
        ask(&servers[0], &["delete", "new"]).await;
        ask(&servers[0], &["snapshot"]).await;
        for server in [0, 2] {
            assert_eq!(servers[server].terminate().await, Some(0));
        }
    }
}

#[tokio::test]
async fn the_backup_and_the_dump_of_0_1_1_are_read() {
    let dir = tempfile::tempdir().unwrap();
    let token = golden_token(dir.path());
    let [backup, dump] = ["backup", "dump"].map(|name| of_0_1_1(name).to_str().unwrap().to_owned());
    let expected = fs::read_to_string(&dump).unwrap();
    assert_eq!(
        pairs_of(str::from_utf8(&quorate(&["dump", "--from", &backup]).await.stdout).unwrap()),
        expected
    );
    for state in ["memory", "disk"] {
        let mut server = Server::new(1, dir.path().join(state));
        let data = server.data.to_str().unwrap();
        server.ok(&["restore", "--from", &backup, "--data", data, "--state", state]).await;
        server.start();
        assert_eq!(server.ok(&["get", "replaced", "--token-file", &token]).await, "2");
        assert_eq!(pairs_of(&server.ok(&["dump", "--token-file", &token]).await), expected);
    }
    let cluster = Cluster::of(1).await;
    cluster.servers[0].ok(&["load", &dump]).await;
    // The revisions are new.
    let pairs = |text: &str| {
        let pair = |line| serde_json::from_str::<Pair>(line).map(|pair| (pair.key, pair.value)).unwrap();
        text.lines().map(pair).collect::<Vec<_>>()
    };
    assert_eq!(pairs(pairs_of(&cluster.servers[0].ok(&["dump"]).await)), pairs(&expected));
}

/// What releases with leases wrote: the directories of a cluster that was killed, and a backup of the same state. The wall clocks were
/// 100 years ahead and the boot id was random, so that leases and idempotency keys never expire in a test.
struct Golden {
    release: &'static str,
    /// Whether the deletions by prefix had idempotency keys, and the leases count for the share of the token.
    has_keys_and_shares: bool,
    /// The two prefixes of the keys, each with the id of its lease.
    parts: [(&'static str, u64); 2],
}

const GOLDEN: [Golden; 4] = [
    Golden { release: "0.1.2", has_keys_and_shares: false, parts: [("early", 6), ("late", 17)] },
    Golden { release: "0.1.3", has_keys_and_shares: true, parts: [("early", 6), ("late", 17)] },
    GOLDEN_0_1_4,
    GOLDEN_0_1_5,
];

/// Before node 1 joined, failing conditional writes with the word `stale` filled the log of node 2 until it reused the file of a purged
/// segment. The golden file keeps 8 KiB of the stale records after the end of the log. This release also wrote a dump.
///
/// The server stores its commands by position. `quorate-node` has golden data with values by name.
const GOLDEN_0_1_4: Golden =
    Golden { release: "0.1.4", has_keys_and_shares: true, parts: [("early", 224), ("late", 235)] };

/// This release also wrote a dump, and the clusters with a quorum rule in the folders `rule-*`.
const GOLDEN_0_1_5: Golden =
    Golden { release: "0.1.5", has_keys_and_shares: true, parts: [("early", 7), ("late", 18)] };

impl Golden {
    fn path(&self, name: &str) -> PathBuf {
        Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("tests/golden/data-{}/{name}", self.release))
    }
}

/// Repeats a request with the golden token until the cluster has a leader. Returns the body of the response.
async fn send(server: &Server, request: &str, (name, value): (&str, &str), body: &str) -> String {
    let (method, path) = request.split_once(' ').unwrap();
    let client = reqwest::Client::builder().no_proxy().build().unwrap();
    let request = client.request(method.parse().unwrap(), format!("http://{}{path}", server.client_addr));
    let request = request.bearer_auth(TOKEN).header("content-type", "application/json");
    let request = request.header(name, value).body(body.to_owned());
    let send = async || request.try_clone().unwrap().send().await.unwrap();
    let served = async || Some(send().await).filter(|response| !response.status().is_server_error());
    found("a leader", served).await.text().await.unwrap()
}

/// Checks the state of a golden cluster. The same commands ran twice: for `early/` before the snapshots, and for `late/` after them.
/// They also wrote keys that must be gone: deleted by a transaction or by prefix, expired, or revoked with their lease.
async fn has_the_state_of(golden: &Golden, server: &Server, token: &str) {
    const YEAR_MS: u64 = 365 * 24 * 3_600_000;
    let client = server.client().with_token(&Secret::read(Path::new(token)).unwrap());
    let page = client.range(&RangeQuery::default(), Consistency::Linearizable).await.unwrap();
    let found = page.entries.into_iter().map(|pair| (pair.key, pair.value.text.unwrap(), pair.revision));
    let mut expected = Vec::new();
    for (part, lease) in golden.parts {
        let pairs =
            [("b", "4", 6), ("leased", "2", 4), ("lock", "holder", 2), ("once", "5", 10), ("timed", "3", 4)];
        expected.extend(
            pairs.map(|(key, value, later)| (format!("{part}/{key}"), value.to_owned(), lease + later)),
        );
        let held = client.lease(lease).await.unwrap().unwrap();
        assert_eq!(
            (held.ttl_ms, held.keys),
            (YEAR_MS, vec![format!("{part}/leased"), format!("{part}/lock")])
        );
        // A node that had lost the cluster time would count from its own clock, and report a century.
        assert!(held.remaining_ms <= YEAR_MS, "{}", held.remaining_ms);
        assert!(client.lease(lease + 1).await.unwrap().is_none());
        assert!(client.try_lock(&format!("{part}/lock"), b"other", HOUR).await.unwrap().is_none());
        if golden.has_keys_and_shares {
            let body = format!(r#"{{"prefix":"{part}/gone/"}}"#);
            let repeated = send(server, "POST /v1/delete-prefix", ("idempotency-key", part), &body).await;
            assert!(repeated.contains(r#""deleted":1"#), "{repeated}");
            assert!(client.leases(lease, None).await.unwrap().leases[0].token.is_some());
        }
    }
    assert_eq!(found.collect::<Vec<_>>(), expected);
    has_cluster_version(server, OLDER_CLUSTER_VERSION).await;
    // A dump leaves out the keys that expire.
    let dump = server.ok(&["dump", "--token-file", token]).await;
    let permanent: Vec<_> =
        pairs_of(&dump).lines().map(|line| serde_json::from_str::<Pair>(line).unwrap().key).collect();
    assert_eq!(permanent, ["early/b", "early/once", "late/b", "late/once"]);
}

#[tokio::test]
async fn the_data_and_the_backups_of_0_1_2_and_later_are_read() {
    for golden in &GOLDEN {
        println!("release {}", golden.release);
        read_cluster(golden).await;
        read_backup(golden).await;
    }
}

#[test]
fn the_data_of_0_1_4_has_writes_in_a_reused_segment() {
    let segment = fs::read(GOLDEN_0_1_4.path("node-2/log/log-0000000000000004.seg")).unwrap();
    assert_is_reused(&segment);
    assert!(String::from_utf8_lossy(&segment).contains("late/once"));
}

/// Checks that a segment has sector stamps, and that its last sector holds a stale record of an earlier segment.
fn assert_is_reused(segment: &[u8]) {
    let number_at = |at: usize| u32::from_le_bytes(segment[at..][..4].try_into().unwrap());
    assert_eq!(number_at(SEGMENT_FEATURES_AT), 1, "the segment has no stamps");
    // A stamp is the last 8 bytes of a sector. It begins with the complement of the number of the segment that wrote the sector.
    let last_writer = !number_at(segment.len() - 8);
    assert!((1..number_at(SEGMENT_NUMBER_AT)).contains(&last_writer), "{last_writer}");
    assert!(String::from_utf8_lossy(&segment[segment.len() - 512..]).contains("stale stale"));
}

#[tokio::test]
async fn the_dumps_of_0_1_4_and_later_are_read() {
    for golden in [GOLDEN_0_1_4, GOLDEN_0_1_5] {
        let [backup, dump] = ["backup", "dump"].map(|name| golden.path(name).to_str().unwrap().to_owned());
        let printed = String::from_utf8(quorate(&["dump", "--from", &backup]).await.stdout).unwrap();
        assert_eq!(pairs_of(&printed), fs::read_to_string(&dump).unwrap());
        let cluster = Cluster::of(1).await;
        cluster.servers[0].ok(&["load", &dump]).await;
        assert_eq!(
            cluster.servers[0].ok(&["range"]).await,
            "early/b\t4\nearly/once\t5\nlate/b\t4\nlate/once\t5\n"
        );
    }
}

/// Three of four voters of a cluster that was killed, before and after the snapshots of nodes 1 and 2. Node 1 has its state in memory,
/// node 2 on disk, and node 3 is log-only. Nodes 3 and 4 share a zone. So nodes 1 and 2 are a quorum by the rule, but no majority.
#[tokio::test]
async fn the_quorum_rule_of_0_1_5_still_decides() {
    for folder in ["rule-in-log", "rule-in-snapshot"] {
        println!("{folder}");
        let dir = tempfile::tempdir().unwrap();
        let mut servers = [1, 2, 3].map(|id| Server::new(id, dir.path().join(id.to_string())));
        let members = servers.each_ref().map(|server| server.peer_addr.clone()).join(",");
        for server in &mut servers {
            copy_golden(&GOLDEN_0_1_5.path(&format!("{folder}/node-{}", server.id)), &server.data);
            server.flags = vec!["--join".to_owned(), members.clone()];
        }

        servers[..2].iter_mut().for_each(Server::start);
        // The leader applies the rule, so each kind of state has to lead once.
        for server in &servers[..2] {
            assert_eq!(server.ok(&["get", "key"]).await, "value");
            server.ok(&["transfer-leader", &server.id.to_string()]).await;
            server.ok(&["put", "leader", &server.id.to_string()]).await;

            let quorum: QuorumStatus =
                serde_json::from_str(&server.ok(&["member", "rule", "--json"]).await).unwrap();
            let attributes = quorum.attributes.values().map(|of| (of.zone.as_str(), of.log_only));
            assert_eq!(Vec::from_iter(attributes), [("a", false), ("b", false), ("c", true), ("c", false)]);
            assert_eq!(quorum.rule.to_string(), "zones=a,b,c");
        }

        let last_log = servers[1].status().await.node.last_log;
        servers[2].start();
        until("node 3 has the log", async || servers[2].status().await.node.last_log >= last_log).await;
    }
}

/// Node 1 has its state on disk, and node 2 in memory.
async fn read_cluster(golden: &Golden) {
    let dir = tempfile::tempdir().unwrap();
    let token = golden_token(dir.path());
    let secret = Secret::read(Path::new(&token)).unwrap();
    let mut servers = [1, 2].map(|id| Server::new(id, dir.path().join(id.to_string())));
    let members = servers.each_ref().map(|server| server.peer_addr.clone()).join(",");
    for server in &mut servers {
        copy_golden(&golden.path(&format!("node-{}", server.id)), &server.data);
        server.flags = vec!["--join".to_owned(), members.clone()];
    }
    // The second start reads what the first one has changed.
    for is_last in [false, true] {
        servers.iter_mut().for_each(Server::start);
        for server in &servers {
            has_the_state_of(golden, server, &token).await;
            server.ok(&["snapshot", "--token-file", &token]).await;
        }
        // The sessions still have the responses to these requests.
        for (slot, (part, lease)) in golden.parts.into_iter().enumerate() {
            let (id, revision) = (format!("9f3a01bc22de8d01-{slot}-1-{lease}"), lease + 10);
            let request = format!("PUT /v1/kv/{part}/once");
            let response = send(&servers[0], &request, ("quorate-request", &id), "5").await;
            assert!(response.contains(&format!("\"revision\":{revision},")), "{response}");
        }
        if is_last {
            servers[0].ok(&["verify", "--token-file", &token]).await;
            assert!(servers[0].client().with_token(&secret).revoke_lease(golden.parts[0].1).await.unwrap());
            for server in &servers {
                server.fails(4, &["get", "early/lock", "--token-file", &token]).await;
            }
        }
        for server in &mut servers {
            assert_eq!(server.terminate().await, Some(0));
        }
    }
}

async fn read_backup(golden: &Golden) {
    let dir = tempfile::tempdir().unwrap();
    let (token, backup) = (golden_token(dir.path()), golden.path("backup"));
    for state in ["memory", "disk"] {
        let mut server = Server::new(1, dir.path().join(state));
        let data = server.data.to_str().unwrap();
        server.ok(&["restore", "--from", backup.to_str().unwrap(), "--data", data, "--state", state]).await;
        server.start();
        has_the_state_of(golden, &server, &token).await;
    }
}

/// Starts a node on a copy of the directory, and checks everything that [`write_data`] wrote.
async fn read_data(golden: &Path) {
    let dir = tempfile::tempdir().unwrap();
    let mut server = Server::new(1, dir.path().join("data"));
    copy_golden(golden, &server.data);
    // The second start reads what the first one has changed.
    for start in 2..=3 {
        server.start();
        server.caught_up().await;
        let StatusReply { node, members, .. } = server.status().await;
        assert_eq!((node.incarnation, node.snapshot, node.purged), (start, Some(5), Some(5)));
        let tombstones: Vec<_> =
            members.tombstones.iter().map(|removed| (removed.id, removed.index)).collect();
        assert_eq!(tombstones, [(2, 3)]);
        let page = server.client().range(&RangeQuery::default(), Consistency::Linearizable).await.unwrap();
        let pair = |pair: Pair| (pair.key, pair.value.text.unwrap(), pair.revision);
        let found: Vec<_> = page.entries.into_iter().map(pair).collect();
        let expected = [("a", "3", 6), ("b", "2", 5), ("c", "4", 7)];
        assert_eq!(found, expected.map(|(key, value, revision)| (key.into(), value.into(), revision)));
        server.ok(&["put", "e", "6"]).await;
        server.ok(&["delete", "e"]).await;
        assert_eq!(server.terminate().await, Some(0));
    }
}
