//! Data and nodes of older versions: a data directory that they wrote, and clusters that are upgraded node by node.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use quorate_node::{AlarmKind, QuorumStatus, StateMachine as _};
use quorate_server::api::{Pair, StatusReply, TransactionRequest};
use quorate_server::client::{Consistency, RangeQuery};
use quorate_server::machine::{Expect, Expiry, KeyValue};
use quorate_server::secret::Secret;

use crate::cluster::{Cluster, PROGRAM, Server, Writer, copy_dir, found, quorate, stderr, until};

/// A data directory of each version, written by [`write_data`]. The zeroes at the end of the log are left out.
///
/// When a format in it changes, add a directory: `GOLDEN=1 cargo test -p quorate-server --test processes data_of`.
const DATA: [&str; 2] = ["data-1", "data-2"];

/// Offset of the file size in the header of a segment of the log.
const SEGMENT_SIZE_AT: usize = 64;

/// The server program of an older version; `cargo xtask upgrade` builds and sets it. Without it, the cluster is
/// restarted node by node with the same program.
const OLDER: &str = "QUORATE_OLDER_SERVER";

/// Snapshots are frequent and replace the whole log, so that a restarted node needs one from another node, and both
/// builds read snapshots of the other.
const FLAGS: [&str; 4] = ["--snapshot-every", "50", "--snapshot-keep", "0"];

/// The version of commands that has added leases, transactions and deletion by prefix.
const LEASES_VERSION: u32 = 3;

const HOUR: Duration = Duration::from_secs(3600);

#[tokio::test]
async fn a_cluster_is_upgraded_node_by_node_and_back() {
    let older = std::env::var_os(OLDER).map(PathBuf::from);
    let is_other = older.is_some();
    let older = older.unwrap_or_else(|| PROGRAM.into());
    let mut cluster = Cluster::with(3, older.clone(), &FLAGS).await;
    // The alarm is about the versions of commands, which two builds may share.
    let StatusReply { version, members, .. } = cluster.server(1).status().await;
    let reads = members.members.iter().map(|listed| listed.member.command_version).min().flatten();
    let (reads_less, lacks_leases) = (reads != Some(KeyValue::COMMAND_VERSION), reads < Some(LEASES_VERSION));
    assert_eq!(version != env!("CARGO_PKG_VERSION") || reads_less, is_other);
    let lease = if lacks_leases { None } else { Some(cluster.client.grant_lease(HOUR).await.unwrap()) };
    let writer = Writer::start(&cluster);
    for id in 1..=3 {
        if let Some(lease) = lease {
            assert_eq!(cluster.server(id).client().renew_lease(lease).await, Ok(true));
        }
        assert!(
            replace(&mut cluster, id, Path::new(PROGRAM)).await,
            "the data of the older build is refused"
        );
        shows_mixed_versions(cluster.server(id), reads_less && id < 3).await;
        if lacks_leases && id < 3 {
            refuses_new_commands(cluster.server(id)).await;
        }
    }
    for id in 1..=3 {
        assert_eq!(cluster.server(id).status().await.version, env!("CARGO_PKG_VERSION"));
        writer.compare(cluster.server(id)).await;
    }
    // No new command was accepted, so the way back is open.
    for id in 1..=3 {
        assert!(replace(&mut cluster, id, &older).await, "the older build refuses the data");
    }
    for id in 1..=3 {
        writer.compare(cluster.server(id)).await;
    }
    if lacks_leases {
        for id in 1..=3 {
            assert!(replace(&mut cluster, id, Path::new(PROGRAM)).await);
        }
        new_commands_close_the_way_back(&mut cluster, &older).await;
    }
    writer.check(cluster.server(1)).await;
}

/// Checks that each kind of new command is refused, with the way out.
async fn refuses_new_commands(server: &Server) {
    let transaction = TransactionRequest::default().put("new/a", b"1");
    for kind in 0..4 {
        // The client repeats the request until its time is up. A busy machine needs longer for one attempt.
        for timeout_ms in (0..).map(|round| 200 << round) {
            let client = server.client().with_timeout(Duration::from_millis(timeout_ms));
            let error = match kind {
                0 => client.transaction(&transaction).await.unwrap_err(),
                1 => client.delete_prefix("w/").await.unwrap_err(),
                2 => client.grant_lease(HOUR).await.unwrap_err(),
                _ => client.put_expiring("new/a", "1".into(), Expiry::AfterMs(1)).await.unwrap_err(),
            };
            if error.to_string().contains("with the new program, or remove the member") {
                break;
            }
            assert!(timeout_ms < 60_000, "{error}");
        }
    }
}

/// Uses the new commands once all members are upgraded. Then the older build must refuse the data, and leave it as it is.
async fn new_commands_close_the_way_back(cluster: &mut Cluster, older: &Path) {
    let client = cluster.client.clone();
    let lease = client.grant_lease(HOUR).await.unwrap();
    let transaction = TransactionRequest::default()
        .expect("new/a", &Expect::Absent)
        .put("new/a", b"1")
        .put_expiring("held", b"2", Expiry::Lease(lease))
        .put_expiring("brief", b"3", Expiry::AfterMs(1));
    client.transaction(&transaction).await.unwrap();
    assert_eq!(client.delete_prefix("new/").await.unwrap().deleted, 1);
    until("the key expires", async || cluster.get("brief").await.is_none()).await;
    let server = cluster.server(1);
    server.caught_up().await;
    let applied = server.status().await.node.applied;
    until("a snapshot with the lease", async || server.status().await.node.snapshot >= applied).await;
    assert!(!replace(cluster, 1, older).await, "the older build accepts leases");
    let server = cluster.server(1);
    let refused = stderr(&server.run().await);
    assert!(refused.contains("run the version that wrote it"), "{refused}");
    server.program = PROGRAM.into();
    server.start();
    server.caught_up().await;
    assert_eq!(server.client().lease(lease).await.unwrap().unwrap().keys, ["held"]);
}

/// Waits until a node raises the alarm about members with different versions, or ends it.
async fn shows_mixed_versions(server: &Server, is_expected: bool) {
    let is_raised = async || {
        let alarms = server.status().await.node.alarms;
        alarms.iter().any(|alarm| alarm.kind == AlarmKind::MixedVersions)
    };
    until("the alarm about versions", async || is_raised().await == is_expected).await;
}

/// Stops a node until the others have purged what it lacks, and starts it with another program. Returns whether that
/// program accepts the data.
async fn replace(cluster: &mut Cluster, id: u64, program: &Path) -> bool {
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
            true
        }
        code = server.ended() => {
            assert_eq!(code, Some(1));
            false
        }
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
        }
        servers[0].ok(&["snapshot"]).await;
        for server in &mut servers {
            assert_eq!(server.terminate().await, Some(0));
        }
    }
}

/// What commit 2526ff8 wrote: the directories of a cluster that was killed, a backup, and a dump of the same state.
fn of_2526ff8(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden/data-2526ff8").join(name)
}

/// Writes the access token of the golden clusters to a file, and returns its name.
fn golden_token(dir: &Path) -> String {
    let file = dir.join("token");
    fs::write(&file, "the-admin-token-of-the-golden-files").unwrap();
    file.to_str().unwrap().to_owned()
}

/// Node 1 has its state on disk, with large values, and later writes only in its log. Node 2 has a snapshot, and after it an entry
/// that all members skip. Node 3 is log-only. Each has a zone, the rule counts zones, and node 4 was removed.
#[tokio::test]
async fn the_data_of_2526ff8_is_read() {
    let dir = tempfile::tempdir().unwrap();
    let token = golden_token(dir.path());
    let ask =
        async |server: &Server, args: &[&str]| server.ok(&[args, &["--token-file", &token]].concat()).await;
    let mut servers = [1, 2, 3].map(|id| Server::new(id, dir.path().join(id.to_string())));
    let members = servers.each_ref().map(|server| server.peer_addr.clone()).join(",");
    for server in &mut servers {
        copy_golden(&of_2526ff8(&format!("node-{}", server.id)), &server.data);
        server.flags = vec!["--join".to_owned(), members.clone()];
    }
    // The second start reads what the first one has changed.
    for _ in 0..2 {
        servers.iter_mut().for_each(Server::start);
        for server in &servers[..2] {
            // A dump comes from this member, but only a read waits until it has a leader.
            assert_eq!(ask(server, &["get", "replaced"]).await, "2");
            assert_eq!(ask(server, &["dump"]).await, fs::read_to_string(of_2526ff8("dump")).unwrap());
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
async fn the_backup_and_the_dump_of_2526ff8_are_read() {
    let dir = tempfile::tempdir().unwrap();
    let token = golden_token(dir.path());
    let [backup, dump] = ["backup", "dump"].map(|name| of_2526ff8(name).to_str().unwrap().to_owned());
    let expected = fs::read_to_string(&dump).unwrap();
    assert_eq!(quorate(&["dump", "--from", &backup]).await.stdout, expected.as_bytes());
    for state in ["memory", "disk"] {
        let mut server = Server::new(1, dir.path().join(state));
        let data = server.data.to_str().unwrap();
        server.ok(&["restore", "--from", &backup, "--data", data, "--state", state]).await;
        server.start();
        assert_eq!(server.ok(&["get", "replaced", "--token-file", &token]).await, "2");
        assert_eq!(server.ok(&["dump", "--token-file", &token]).await, expected);
    }
    let cluster = Cluster::of(1).await;
    cluster.servers[0].ok(&["load", &dump]).await;
    // The revisions are new.
    let pairs = |text: &str| {
        let pair = |line| serde_json::from_str::<Pair>(line).map(|pair| (pair.key, pair.value)).unwrap();
        text.lines().map(pair).collect::<Vec<_>>()
    };
    assert_eq!(pairs(&cluster.servers[0].ok(&["dump"]).await), pairs(&expected));
}

/// What commit acaaaa0 wrote: the directories of a cluster that was killed, and a backup of the same state. Its wall clocks were 100
/// years ahead, so that its leases never expire in a test.
fn of_acaaaa0(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden/data-acaaaa0").join(name)
}

/// Checks the state of that cluster. The same commands ran twice: for `early/` before the snapshots, and for `late/` after them.
/// They also wrote keys that must be gone: deleted by a transaction or by prefix, expired, or revoked with their lease.
async fn has_the_state_of_acaaaa0(server: &Server, token: &str) {
    const YEAR_MS: u64 = 365 * 24 * 3_600_000;
    let client = server.client().with_token(&Secret::read(Path::new(token)).unwrap());
    let page = client.range(&RangeQuery::default(), Consistency::Linearizable).await.unwrap();
    let found = page.entries.into_iter().map(|pair| (pair.key, pair.value.text.unwrap(), pair.revision));
    let mut expected = Vec::new();
    for (part, lease) in [("early", 6), ("late", 17)] {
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
    }
    assert_eq!(found.collect::<Vec<_>>(), expected);
    // A dump leaves out the keys that expire.
    let dump = server.ok(&["dump", "--token-file", token]).await;
    let permanent: Vec<_> =
        dump.lines().map(|line| serde_json::from_str::<Pair>(line).unwrap().key).collect();
    assert_eq!(permanent, ["early/b", "early/once", "late/b", "late/once"]);
}

/// Node 1 has its state on disk, and node 2 in memory.
#[tokio::test]
async fn the_data_of_acaaaa0_is_read() {
    let dir = tempfile::tempdir().unwrap();
    let token = golden_token(dir.path());
    let secret = Secret::read(Path::new(&token)).unwrap();
    let mut servers = [1, 2].map(|id| Server::new(id, dir.path().join(id.to_string())));
    let members = servers.each_ref().map(|server| server.peer_addr.clone()).join(",");
    for server in &mut servers {
        copy_golden(&of_acaaaa0(&format!("node-{}", server.id)), &server.data);
        server.flags = vec!["--join".to_owned(), members.clone()];
    }
    // The second start reads what the first one has changed.
    for is_last in [false, true] {
        servers.iter_mut().for_each(Server::start);
        for server in &servers {
            has_the_state_of_acaaaa0(server, &token).await;
            server.ok(&["snapshot", "--token-file", &token]).await;
        }
        // The sessions still have the responses to these requests.
        for (part, id, revision) in [("early", "0-1-6", 16), ("late", "1-1-17", 27)] {
            let url = format!("http://{}/v1/kv/{part}/once", servers[0].client_addr);
            let request = reqwest::Client::builder().no_proxy().build().unwrap().put(url).body("5");
            let request = request
                .bearer_auth(secret.reveal())
                .header("quorate-request", format!("9f3a01bc22de8d01-{id}"));
            let send = async || request.try_clone().unwrap().send().await.unwrap();
            let served = async || Some(send().await).filter(|response| !response.status().is_server_error());
            let response = found("a leader", served).await.text().await.unwrap();
            assert!(response.contains(&format!("\"revision\":{revision},")), "{response}");
        }
        if is_last {
            assert!(servers[0].client().with_token(&secret).revoke_lease(6).await.unwrap());
            for server in &servers {
                server.fails(4, &["get", "early/lock", "--token-file", &token]).await;
            }
        }
        for server in &mut servers {
            assert_eq!(server.terminate().await, Some(0));
        }
    }
}

#[tokio::test]
async fn the_backup_of_acaaaa0_is_read() {
    let dir = tempfile::tempdir().unwrap();
    let (token, backup) = (golden_token(dir.path()), of_acaaaa0("backup"));
    for state in ["memory", "disk"] {
        let mut server = Server::new(1, dir.path().join(state));
        let data = server.data.to_str().unwrap();
        server.ok(&["restore", "--from", backup.to_str().unwrap(), "--data", data, "--state", state]).await;
        server.start();
        has_the_state_of_acaaaa0(&server, &token).await;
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

#[tokio::test]
async fn the_flag_init_still_begins_a_cluster_once() {
    let dir = tempfile::tempdir().unwrap();
    let mut server = Server::new(1, dir.path().join("data"));
    server.flags = vec!["--init".to_owned()];
    server.start();
    server.caught_up().await;
    server.ok(&["put", "greeting", "hello"]).await;
    assert_eq!(server.terminate().await, Some(0));
    server.start();
    server.caught_up().await;
    assert_eq!(server.ok(&["get", "greeting"]).await, "hello");
}
