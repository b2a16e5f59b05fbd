//! `quorate lock` as the wrapper of a program: process group, signals, terminal and exit codes.

use std::os::unix::process::ExitStatusExt as _;
use std::process::Stdio;

use quorate_node::show::quoted;
use quorate_server::secret::Secret;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader, Lines};
use tokio::process::{Child, ChildStdout, Command};
use tokio::time::timeout;

use crate::cluster::{Cluster, LONG, Server, captured, signal, stderr, until};
use crate::prerequisites::has_terminal;

/// A script under the lock `l`, after it has printed its first line.
struct Holder {
    child: Child,
    first_line: String,
    lines: Lines<BufReader<ChildStdout>>,
}

impl Holder {
    async fn start(server: &Server, options: &[&str], script: &str) -> Self {
        let mut command =
            server.command(&[&["lock", "l", "--ttl", "1h"], options, &["--", "sh", "-c", script]].concat());
        let mut child =
            command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
        let first_line = timeout(LONG, lines.next_line()).await.expect("it hangs").unwrap().unwrap();
        Self { child, first_line, lines }
    }

    async fn next_line(&mut self) -> Option<String> {
        timeout(LONG, self.lines.next_line()).await.expect("it hangs").unwrap()
    }

    async fn code(mut self) -> Option<i32> {
        timeout(LONG, self.child.wait()).await.expect("it hangs").unwrap().code()
    }
}

#[tokio::test]
async fn exit_codes_are_those_of_timeout_only_on_request() {
    let cluster = Cluster::of(1).await;
    let server = &cluster.servers[0];
    for (program, code) in [
        (&["sh", "-c", "exit 24"][..], 24),
        (&["sh", "-c", "kill -USR2 $$"], 140),
        (&["/"], 126),
        (&["/absent"], 127),
    ] {
        let output = server.quorate(&[&["lock", "l", "--exit-code", "--"], program].concat()).await;
        assert_eq!(output.status.code(), Some(code), "{}", stderr(&output));
        server.fails(1, &[&["lock", "l", "--"], program].concat()).await;
    }
    server.ok(&["put", "l", "a script"]).await;
    let refusal = server.fails(4, &["lock", "l", "--no-wait", "--", "true"]).await;
    assert!(refusal.contains("held by \"a script\"") && refusal.contains("does not expire"), "{refusal}");
    let waited = server.quorate(&["lock", "l", "--wait", "1", "--exit-code", "--", "true"]).await;
    assert_eq!(waited.status.code(), Some(124), "{}", stderr(&waited));
    for wait in ["0", "0.001"] {
        server.ok(&["lock", &format!("free-{wait}"), "--wait", wait, "--", "true"]).await;
    }
}

#[tokio::test]
async fn the_lock_outlives_all_processes_and_they_get_signals_and_time() {
    let cluster = Cluster::of(1).await;
    let server = &cluster.servers[0];
    // The script ends at once. Its worker takes two signals to end. SIGHUP and SIGQUIT would not do here: under `nohup` or in a
    // background job, all processes inherit that they are ignored.
    let worker = "trap 'echo usr2' USR2; trap 'echo term; trap exit USR1; echo waiting' TERM; echo started; while :; do sleep 0.05; done";
    let mut holder = Holder::start(server, &["--kill-after", "1h"], &format!("({worker}) &")).await;
    for (name, lines) in [("USR2", &["usr2"][..]), ("TERM", &["term", "waiting"])] {
        signal(&holder.child, name).await;
        for line in lines {
            assert_eq!(holder.next_line().await.as_deref(), Some(*line));
        }
        assert!(server.ok(&["get", "l"]).await.contains(&format!("pid {}", holder.child.id().unwrap())));
    }
    signal(&holder.child, "USR1").await;
    assert_eq!(holder.code().await, Some(1));
    server.fails(4, &["get", "l"]).await;

    let deaf = Holder::start(
        server,
        &["--kill-after", "1", "--exit-code"],
        "trap '' TERM; echo started; sleep 3600",
    )
    .await;
    signal(&deaf.child, "TERM").await;
    assert_eq!(deaf.code().await, Some(137));
}

#[tokio::test]
async fn the_program_ends_when_the_command_is_killed_and_a_waiter_leaves_the_queue_at_a_signal() {
    let cluster = Cluster::of(1).await;
    let server = &cluster.servers[0];
    let mut holder =
        Holder::start(server, &[], "timeout 3600 sh -c 'echo $QUORATE_LOCK_REVISION; sleep 3600' & wait")
            .await;
    let mut waiter =
        server.command(&["lock", "l", "--ttl", "1h", "--", "true"]).stderr(Stdio::piped()).spawn().unwrap();
    let mut messages = BufReader::new(waiter.stderr.take().unwrap()).lines();
    while !messages
        .next_line()
        .await
        .unwrap()
        .unwrap()
        .contains(&format!("since revision {}", holder.first_line))
    {}
    until("it is in the queue", async || !server.ok(&["range", "l.waiting/"]).await.is_empty()).await;
    signal(&waiter, "INT").await;
    assert_eq!(waiter.wait().await.unwrap().signal(), Some(2), "or the calling script would go on");
    until("it has left", async || server.ok(&["range", "l.waiting/"]).await.is_empty()).await;
    signal(&holder.child, "KILL").await;
    assert_eq!(holder.next_line().await, None, "no process has the pipe any more");
}

#[tokio::test]
async fn the_lock_covers_other_process_groups_while_standard_error_is_full() {
    let cluster = Cluster::of(1).await;
    let server = &cluster.servers[0];
    // `timeout` has a group of its own, and outlives the script. Nothing reads the pipe that `yes` fills.
    let worker = r#"trap "echo term; kill -9 0" TERM; yes >&2 & sleep 1; echo started; wait"#;
    let mut holder = Holder::start(server, &["-k", "1h"], &format!("timeout 3600 sh -c '{worker}' &")).await;
    assert!(server.ok(&["get", "l"]).await.contains("pid"));
    signal(&holder.child, "TERM").await;
    assert_eq!(holder.next_line().await.as_deref(), Some("term"));
    until("it is released", async || server.ok(&["range", "l"]).await.is_empty()).await;
}

#[tokio::test]
async fn an_orphan_in_a_new_group_ends_when_the_command_is_killed() {
    let cluster = Cluster::of(1).await;
    let script = "(sleep 0.2; timeout 3600 sh -c 'sleep 0.2; echo started; sleep 3600' &); sleep 3600";
    let mut holder = Holder::start(&cluster.servers[0], &[], script).await;
    signal(&holder.child, "KILL").await;
    assert_eq!(holder.next_line().await, None, "no process has the pipe any more");
}

#[tokio::test]
async fn the_lock_is_not_held_for_a_child_from_before_the_command() {
    let (cluster, dir) = (Cluster::of(1).await, tempfile::tempdir().unwrap());
    // While the program runs, the sidecar leaves an orphan in a new group, which lives as long as the directory.
    let orphan = "timeout 3600 sh -c 'touch orphan; while [ -e orphan ]; do sleep 0.1; done'";
    let sidecar = format!("until [ -e started ]; do sleep 0.1; done; {orphan} &");
    // The program has no `#!` line.
    let program = "echo 'touch started; until [ -e orphan ]; do sleep 0.1; done' >program; chmod +x program";
    let lock = cluster.servers[0].command(&["lock", "l", "--", "./program"]);
    let mut shell = Command::new("sh");
    shell.args(["-c", &format!(r#"{program}; ({sidecar}) >/dev/null 2>&1 & exec "$@""#), "sh"]);
    shell.arg(lock.as_std().get_program()).args(lock.as_std().get_args()).current_dir(&dir);
    shell.stdin(Stdio::null()).stderr(captured("lock"));
    assert!(timeout(LONG, shell.status()).await.expect("it hangs").unwrap().success());
}

#[tokio::test]
async fn a_program_under_two_locks_gets_each_signal_from_the_inner_command_alone() {
    let cluster = Cluster::of(1).await;
    let inner = cluster.servers[0].command(&["lock", "inner", "--", "sh", "-c"]);
    let words = [inner.as_std().get_program()].into_iter().chain(inner.as_std().get_args());
    let inner: Vec<_> = words.map(|word| quoted(word.to_str().unwrap()).to_string()).collect();
    // The inner command ignores SIGUSR1, so it passes on only SIGTERM. Of two pending signals, SIGUSR1 is delivered first.
    let program = r#"exec env --default-signal sh -c "trap \"echo usr1\" USR1; trap \"echo term; exit\" TERM; echo started; while :; do sleep 0.1; done""#;
    let script = format!("trap '' USR1; exec {} '{program}'", inner.join(" "));
    let mut holder = Holder::start(&cluster.servers[0], &[], &script).await;
    signal(&holder.child, "USR1").await;
    signal(&holder.child, "TERM").await;
    assert_eq!(holder.next_line().await.as_deref(), Some("term"));
    assert_eq!(holder.next_line().await, None);
}

#[tokio::test]
async fn an_operator_finds_and_deletes_the_expiring_keys_of_a_token() {
    let cluster = Cluster::of(1).await;
    let server = &cluster.servers[0];
    let run = async |token: &str, line: &str| {
        let arguments: Vec<_> = line.split(' ').collect();
        let output = server.command(&arguments).env("QUORATE_TOKEN", token).output().await.unwrap();
        assert!(output.status.success(), "{line}: {}", stderr(&output));
        String::from_utf8(output.stdout).unwrap().trim().to_owned()
    };
    let admin = run("", "token create --role admin").await;
    let tenant = run(&admin, "token create --role write").await;
    for (token, key) in [(&admin, "a"), (&tenant, "b"), (&admin, "c"), (&tenant, "d")] {
        run(token, &format!("put {key} 1 --ttl 1h")).await;
    }
    let id = Secret::parse(&tenant).unwrap().digest().id();
    assert_eq!(run(&admin, &format!("range --of-token {id}")).await, "b\t1\nd\t1");
    let revoke = format!("lease revoke --of-token {id}");
    assert!(run(&admin, &revoke).await.contains("2 keys of the token still expire"));
    assert!(run(&admin, &format!("{revoke} --with-keys")).await.contains("deleted 2 keys"));
    assert_eq!(run(&admin, "range").await, "a\t1\nc\t1");
}

#[tokio::test]
async fn a_lock_refuses_an_idempotency_key() {
    let cluster = Cluster::of(1).await;
    let keyed = cluster.servers[0].client().with_key("once").unwrap();
    let error = keyed.try_lock("l", b"owner", LONG).await.err().unwrap();
    assert!(error.to_string().contains("without `with_key`"), "{error}");
}

/// `script` of util-linux provides the terminal. The shell reads from it again afterwards.
#[tokio::test]
async fn the_program_can_read_the_terminal() {
    if !has_terminal() {
        return;
    }
    let cluster = Cluster::of(1).await;
    let (program, address) = (quoted(env!("CARGO_BIN_EXE_quorate")), &cluster.servers[0].client_addr);
    let line = format!("{program} -s {address} lock l -- sh -c 'read a; echo got-$a'; read b; echo got-$b");
    let mut script = Command::new("script");
    script
        .args(["-qc", &line, "/dev/null"])
        .env("SHELL", "bash")
        .stdin(Stdio::piped())
        .stdout(Stdio::piped());
    let mut script = script.kill_on_drop(true).spawn().unwrap();
    let mut input = script.stdin.take().unwrap();
    input.write_all(b"one\ntwo\n").await.unwrap();
    let output = timeout(LONG, script.wait_with_output()).await.expect("it hangs").unwrap();
    let screen = String::from_utf8_lossy(&output.stdout);
    assert!(screen.contains("got-one") && screen.contains("got-two"), "{screen}");
}
