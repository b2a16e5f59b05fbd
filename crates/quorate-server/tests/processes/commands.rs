//! Features of the commands for scripts: JSON, standard input, exit codes.

use std::process::{Output, Stdio};

use quorate_server::client::Consistency;
use serde_json::Value;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::process::Command;

use crate::cluster::{Cluster, LONG, Server, fetch, found, free_address, pairs_of, quorate, stderr, until};

fn command(server: &Server, args: &[&str]) -> Command {
    let mut command = server.command(args);
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    command
}

/// Runs a command with bytes on its standard input.
async fn fed(server: &Server, args: &[&str], input: Vec<u8>) -> Output {
    let mut child = command(server, args).stdin(Stdio::piped()).spawn().unwrap();
    let mut stdin = child.stdin.take().unwrap();
    let feed = tokio::spawn(async move {
        // The command may close its input early.
        let _ = stdin.write_all(&input).await;
    });
    let output = tokio::time::timeout(LONG, child.wait_with_output()).await.expect("it hangs").unwrap();
    feed.await.unwrap();
    output
}

async fn json(server: &Server, args: &[&str]) -> Value {
    serde_json::from_str(&server.ok(&[args, &["--json"]].concat()).await).unwrap()
}

#[tokio::test]
async fn a_value_comes_from_standard_input_up_to_its_limit() {
    let cluster = Cluster::of(1).await;
    let server = &cluster.servers[0];
    let written = fed(server, &["put", "k", "-"], b"from a file\n".to_vec()).await;
    assert!(written.status.success(), "{}", stderr(&written));
    assert_eq!(server.ok(&["get", "k"]).await, "from a file\n");
    let refused = fed(server, &["put", "k", "-", "--json"], vec![b'x'; 4 << 20]).await;
    assert_eq!(refused.status.code(), Some(1));
    let error: Value = serde_json::from_str(&stderr(&refused)).unwrap();
    assert_eq!((&error["code"], &error["exit"]), (&"too_large".into(), &1.into()), "{error}");
    assert_eq!(server.ok(&["get", "k"]).await, "from a file\n");
}

#[tokio::test]
async fn transactions_and_prefixes_work_from_a_shell_and_a_dump_has_no_key_that_expires() {
    let cluster = Cluster::of(1).await;
    let server = &cluster.servers[0];
    let text = r#"{"expect": [{"key": "a/1", "expect": "absent"}],
        "writes": [{"put": {"key": "a/1", "value": {"text": "1"}}}, {"put": {"key": "a/2", "value": {"text": "2"}, "ttl_ms": 3600000}}]}"#;
    for (input, code) in [(text, 0), (text, 4), ("secret", 2)] {
        let output = fed(server, &["transaction", "-"], input.into()).await;
        assert_eq!(output.status.code(), Some(code), "{}", stderr(&output));
    }
    let dump = server.quorate(&["dump"]).await;
    let pair: Value = serde_json::from_str(pairs_of(str::from_utf8(&dump.stdout).unwrap())).unwrap();
    assert_eq!(pair["key"], "a/1");
    assert!(stderr(&dump).contains("keys that expire are left out: 1"), "{}", stderr(&dump));
    let all = server.ok(&["range", "--json"]).await;
    assert!(
        stderr(&fed(server, &["load", "-"], all.into()).await).contains("line 2: the key \"a/2\" expires")
    );
    assert!(json(server, &["get", "a/2"]).await["remaining_ms"].as_u64() > Some(3_000_000));
    let (_, metrics) = fetch(server, "/metrics").await;
    assert!(metrics.contains("quorate_limit_used{limit=\"leases_and_expiring_keys\"} 1\n"));
    assert!(metrics.contains("\nquorate_leases 0\n") && metrics.contains("\nquorate_expiring_keys 1\n"));
    let many = format!(r#"{{"writes": [{}]}}"#, [r#"{"delete": {"key": "k"}}"#; 600].join(","));
    for (command, input, cause) in [
        ("load", r#"{"key": "port", "value": "8080"}"#, r#"expected a value such as {"text": "1"}"#),
        (
            "transaction",
            r#"{"writes": [{"put": {"key": "a", "value": {"text": "1"}, "ttl": 5}}]}"#,
            "unknown field `ttl`",
        ),
        (
            "transaction",
            r#"{"writes": [{"delete": {"key": "k"}}, {"delete": {"key": "k"}}]}"#,
            r#"second one of the key "k""#,
        ),
        (
            "transaction",
            r#"{"writes": [{"put": {"key": "a", "value": {"text": null}}}]}"#,
            r#"the value of the key "a": give either"#,
        ),
        ("transaction", &many, "at most 128"),
    ] {
        let error = stderr(&fed(server, &[command, "-"], input.into()).await);
        assert!(error.contains(cause), "{error}");
    }
    assert_eq!(json(server, &["delete", "--prefix", "a/"]).await["deleted"], 2);
    server.fails(4, &["lease", "renew", "1"]).await;
    server.fails(4, &["put", "a", "1", "--lease", "1"]).await;
}

#[tokio::test]
async fn a_program_runs_only_while_it_has_the_lock() {
    let cluster = Cluster::of(1).await;
    let server = &cluster.servers[0];
    let lock = |script| ["lock", "l", "--ttl", "3600", "--", "sh", "-c", script];
    assert!(server.fails(1, &lock("exit 3")).await.contains("exit status: 3"));
    let mut holder = command(server, &lock("echo $QUORATE_LOCK_REVISION; exec cat"));
    let mut holder = holder.stdin(Stdio::piped()).spawn().unwrap();
    let (_input, mut lines) = (holder.stdin.take(), BufReader::new(holder.stdout.take().unwrap()).lines());
    let token = lines.next_line().await.unwrap().unwrap();
    assert_eq!(json(server, &["get", "l"]).await["revision"].to_string(), token);
    server.ok(&["delete", "l"]).await;
    let ended = tokio::time::timeout(LONG, holder.wait_with_output()).await.expect("it hangs").unwrap();
    assert!(stderr(&ended).contains("the lock was lost, so sh was killed"), "{}", stderr(&ended));
    assert_eq!(lines.next_line().await.unwrap(), None);
    server.ok(&lock("true")).await;
    server.fails(4, &["get", "l"]).await;
}

#[tokio::test]
async fn every_answer_is_there_as_json() {
    let cluster = Cluster::of(1).await;
    let server = &cluster.servers[0];
    let first = json(server, &["put", "k", "one"]).await["revision"].clone();
    let second = json(server, &["cas", "k", "two", "--expect", "one"]).await["revision"].clone();
    assert!(second.as_u64() > first.as_u64());
    let pair = json(server, &["range", "k"]).await;
    assert_eq!((&pair["key"], &pair["revision"]), (&"k".into(), &second));
    assert!(json(server, &["snapshot"]).await["index"].as_u64() >= second.as_u64());
    assert_eq!(json(server, &["delete", "k"]).await["previous"], second);
    let gone = server.fails(4, &["delete", "k", "--json"]).await;
    assert_eq!(serde_json::from_str::<Value>(&gone).unwrap()["code"], "not_found", "{gone}");
    let status = json(server, &["status"]).await;
    assert_eq!(status["nodes"].as_array().map(Vec::len), Some(1), "{status}");
}

#[tokio::test]
async fn a_range_of_many_pages_is_printed_whole() {
    let cluster = Cluster::of(1).await;
    let server = &cluster.servers[0];
    let value = "x".repeat(200 * 1024);
    for number in 0..12 {
        cluster.put(&format!("page/{number:02}"), &value).await;
    }
    let printed = server.ok(&["range", "page/"]).await;
    let keys: Vec<&str> = printed.lines().filter_map(|line| line.split('\t').next()).collect();
    assert_eq!(keys.len(), 12);
    assert!(keys.is_sorted() && keys[11] == "page/11", "{keys:?}");
    assert_eq!(server.ok(&["range", "page/", "--limit", "7"]).await.lines().count(), 7);
}

/// The server ends the stream of a client that reads nothing. So the command has to read on while its output is blocked.
#[tokio::test]
async fn the_reader_of_a_range_may_pause_for_any_time() {
    let cluster = Cluster::of(1).await;
    let server = &cluster.servers[0];
    // More than the sockets buffer.
    let value = "x".repeat(1024 * 1024);
    for number in 10..26 {
        cluster.put(&number.to_string(), &value).await;
    }
    let mut listing = command(server, &["range"]).spawn().unwrap();
    let mut lines = BufReader::new(listing.stdout.take().unwrap()).lines();
    let mut printed = vec![lines.next_line().await.unwrap().unwrap()];
    server.ok(&["delete", "25"]).await;
    let is_released =
        async || fetch(server, "/metrics").await.1.contains("_used{limit=\"range_streams\"} 0\n");
    until("the server has sent the range", is_released).await;

    while let Some(line) = lines.next_line().await.unwrap() {
        printed.push(line);
    }
    assert!(listing.wait().await.unwrap().success());
    assert!(printed.into_iter().eq((10..26).map(|number| format!("{number}\t{value}"))));
}

#[tokio::test]
async fn a_dump_that_is_not_whole_sets_no_key() {
    let cluster = Cluster::of(1).await;
    let server = &cluster.servers[0];
    let empty = server.ok(&["dump"]).await;
    for key in ["a", "b"] {
        cluster.put(key, "old").await;
    }
    let dump = server.ok(&["dump"]).await.replace("old", "new");
    let lines = Vec::from_iter(dump.lines());
    let failed = server.quorate(&["dump", "--from", "missing"]).await;
    for (text, cause) in [
        (lines[..2].join("\n"), "was cut after 1 keys"),
        (lines[1..].join("\n"), "has no beginning"),
        ([lines[0], lines[2], lines[3]].join("\n"), "if you have edited it"),
        (String::from_utf8(failed.stdout).unwrap(), "was cut after 0 keys"),
    ] {
        let refused = fed(server, &["load", "-"], text.into()).await;
        assert!(refused.status.code() == Some(2) && stderr(&refused).contains(cause), "{}", stderr(&refused));
    }
    assert_eq!(server.ok(&["range"]).await, "a\told\nb\told\n");

    let array = format!("[{}]", lines.join(",\n"));
    for (text, keys) in [(&*empty, 0), ("", 0), (lines[2], 1), (&array, 2)] {
        let loaded = fed(server, &["load", "-"], text.into()).await;
        assert_eq!(loaded.stdout, format!("set {keys} keys\n").as_bytes(), "{}", stderr(&loaded));
    }
    assert_eq!(server.ok(&["range"]).await, "a\tnew\nb\tnew\n");
}

#[tokio::test]
async fn a_dump_is_edited_and_loaded_again() {
    let cluster = Cluster::of(1).await;
    let server = &cluster.servers[0];
    let pairs = [("a", &b"plain"[..]), ("b/\"й\"\n", b"two\nlines"), ("b/bytes", &[0, 255, 10]), ("c", b"")];
    for (key, value) in pairs {
        cluster.client.put(key, value.to_vec().into()).await.unwrap();
    }
    let dump = server.ok(&["dump"]).await;
    assert_eq!(pairs_of(&dump).lines().count(), 4, "{dump}");
    assert_eq!(pairs_of(&server.ok(&["dump", "b/"]).await).lines().count(), 2);
    let dir = tempfile::tempdir().unwrap();
    let [file, backup] = ["dump", "backup"].map(|name| dir.path().join(name).to_str().unwrap().to_owned());
    server.ok(&["backup", "--to", &backup]).await;
    assert_eq!(quorate(&["dump", "--from", &backup]).await.stdout, dump.as_bytes());

    let other = Cluster::of(1).await;
    let edited =
        dump.replace("plain", "edited") + "\n{\"key\": \"new\", \"value\": {\"text\": \"by hand\"}}\n";
    std::fs::write(&file, &edited).unwrap();
    assert_eq!(other.servers[0].ok(&["load", &file]).await, "set 5 keys\n");
    for (key, value) in
        [("a", &b"edited"[..]), ("new", b"by hand")].into_iter().chain(pairs[1..].iter().copied())
    {
        let found = other.client.get(key, Consistency::Linearizable).await.unwrap().unwrap();
        assert_eq!(found.bytes, value, "{key}");
    }
    for (wrong, says) in
        [("{\"key\": \"x\"}", "line 9: missing field `value`"), (dump.as_str(), "in two lines")]
    {
        std::fs::write(&file, format!("{edited}{wrong}")).unwrap();
        let said = server.fails(2, &["load", &file]).await;
        assert!(said.contains(says), "{said}");
    }
    assert_eq!(cluster.get("new").await, None, "nothing is loaded from a file with an error");
    for args in [&["dump"][..], &["backup", "--to", "-"], &["load", "-"]] {
        let missing = dir.path().join("missing");
        let output =
            command(server, args).env("TMPDIR", missing).stdin(Stdio::null()).output().await.unwrap();
        assert!(stderr(&output).contains("TMPDIR can name another folder"), "{}", stderr(&output));
    }
}

#[tokio::test]
async fn a_watch_prints_what_changes_from_a_revision_on() {
    let cluster = Cluster::of(1).await;
    let server = &cluster.servers[0];
    server.ok(&["put", "k", "one"]).await;
    server.ok(&["put", "other", "x"]).await;
    server.ok(&["delete", "k"]).await;
    for (args, lines) in [
        (vec!["watch", "k", "--after", "0"], ["put\tk\tone", "delete\tk"]),
        (vec!["watch", "k", "--after", "0", "--json"], ["\"put\"", "\"delete\""]),
    ] {
        let mut watch = command(server, &args).spawn().unwrap();
        let mut printed = BufReader::new(watch.stdout.take().unwrap()).lines();
        for expected in lines {
            let line = tokio::time::timeout(LONG, printed.next_line()).await.unwrap().unwrap().unwrap();
            assert!(line.contains(expected), "{line}");
        }
        watch.kill().await.unwrap();
    }
}

#[tokio::test]
async fn a_node_joins_as_a_voter_by_one_command() {
    let mut cluster = Cluster::of(1).await;
    let member = cluster.servers[0].peer_addr.clone();
    let said = cluster.fresh(2).await.ok(&["join", &member, "--voter"]).await;
    assert_eq!(said.trim_end(), "node 2 joined as a voter");
    assert_eq!(cluster.voters().await, [1, 2]);
    cluster.server(2).caught_up().await;
    let again = cluster.server(2).ok(&["join", &member]).await;
    assert_eq!(again.trim_end(), "node 2 was a member already, and is a voter");
}

#[tokio::test]
async fn a_check_fails_while_a_member_is_missing() {
    let mut cluster = Cluster::of(1).await;
    let check = ["status", "--check", "--timeout", "60"];
    let said = cluster.fresh(2).await.fails(1, &check).await;
    assert!(said.contains("no cluster yet"), "{said}");
    cluster.join(2).await.unwrap();
    until("all is well", async || cluster.servers[0].quorate(&check).await.status.success()).await;
    cluster.server(2).kill().await;
    cluster.servers[0].ok(&["status"]).await;
    let said = cluster.servers[0].fails(1, &check).await;
    assert!(said.contains("node 2 cannot be reached"), "{said}");
}

#[tokio::test]
async fn only_a_change_of_attributes_is_reported_as_one() {
    let cluster = Cluster::of(1).await;
    for (flags, says) in [
        (&[][..], "no zone and the priority 0; nothing has changed"),
        (&["--zone", "a"], "the zone a and the priority 0"),
        (&["--zone", "a"], "the zone a and the priority 0; nothing has changed"),
        (&["--priority", "2"], "the zone a and the priority 2"),
    ] {
        let said = cluster.servers[0].ok(&[&["member", "set", "1"], flags].concat()).await;
        assert_eq!(said, format!("node 1 has {says}\n"));
    }
}

#[tokio::test]
async fn a_node_that_waits_for_others_is_not_called_silent() {
    let dir = tempfile::tempdir().unwrap();
    let mut server = Server::new(1, dir.path().join("data"));
    server.flags.extend(["--join".to_owned(), free_address()]);
    server.start();
    server.status().await;
    // On a busy machine, the node may really be silent for a moment.
    until("init names what it waits for", async || {
        let mut init = command(&server, &["init"]).spawn().unwrap();
        let said = BufReader::new(init.stderr.take().unwrap()).lines().next_line().await.unwrap().unwrap();
        said.contains("responds, but has no cluster yet")
    })
    .await;
}

#[tokio::test]
async fn a_bench_reports_what_was_acknowledged() {
    let cluster = Cluster::of(1).await;
    let server = &cluster.servers[0];
    let short = ["bench", "--seconds", "1", "--clients", "2", "--keys", "3", "--value-size", "10"];
    // The keys are random, and a busy machine may write few of them in a second.
    let (report, pairs) = found("all keys", async || {
        let report = json(server, &short).await;
        let pairs = server.ok(&["range", "bench/", "--json"]).await;
        (pairs.lines().count() >= 3).then_some((report, pairs))
    })
    .await;
    assert!(report["acknowledged"].as_u64() > Some(0), "{report}");
    assert!(report["p50_us"].as_u64() <= report["max_us"].as_u64(), "{report}");
    let keys: Vec<Value> =
        pairs.lines().map(|pair| serde_json::from_str::<Value>(pair).unwrap()["key"].clone()).collect();
    assert_eq!(keys, ["bench/00000000", "bench/00000001", "bench/00000002"], "{pairs}");
    let text = server.ok(&short).await;
    assert!(text.contains("puts of 10 bytes acknowledged") && text.contains("p99.9"), "{text}");
    assert!(text.contains("2 clients that share batches"), "{text}");
    let text = server.ok(&[&short[..], &["--independent"]].concat()).await;
    assert!(text.contains("2 clients with a connection each"), "{text}");
}

#[tokio::test]
async fn an_unreachable_server_has_its_own_exit_code() {
    let server = Server::new(1, std::path::PathBuf::new());
    for args in [&["get", "k"][..], &["watch"], &["bench", "--seconds", "1"]] {
        let output = quorate(&[&["--server", &server.client_addr, "--timeout", "1"], args].concat()).await;
        assert_eq!(output.status.code(), Some(7), "{args:?}: {}", stderr(&output));
    }
}
