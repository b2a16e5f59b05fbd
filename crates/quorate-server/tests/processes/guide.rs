//! Pages of the manual, followed as written.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::path::Path;
use std::process::Stdio;

use quorate_node::membership::MemberKind;
use quorate_node::monitoring::Role;
use quorate_server::client::{Client, Consistency, RangeQuery};
use tempfile::TempDir;
use tokio::process::{Child, Command};

use crate::cluster::{LONG, PROGRAM, captured, found, free_address, until};

const BACKUPS: &str = include_str!("../../../../docs/how-to/backups.md");
const CLUSTER: &str = include_str!("../../../../docs/tutorials/cluster.md");
const RECOVER: &str = include_str!("../../../../docs/how-to/recover.md");
const TLS: &str = include_str!("../../../../docs/how-to/tls.md");
const TOKENS: &str = include_str!("../../../../docs/how-to/tokens.md");

/// A shell session in which the commands of the page run. Its servers are killed when it is dropped.
struct Session {
    dir: TempDir,
    /// Free addresses for those of the page.
    addresses: BTreeMap<&'static str, String>,
    /// The lines that set variables.
    variables: String,
    /// Servers by data directory.
    servers: BTreeMap<String, Child>,
}

impl Session {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        std::os::unix::fs::symlink(PROGRAM, dir.path().join("quorate")).unwrap();
        let addresses = [
            "127.0.0.1:7400",
            "127.0.0.1:7401",
            "127.0.0.1:7402",
            "127.0.0.1:7403",
            "127.0.0.1:7500",
            "127.0.0.1:7501",
            "127.0.0.1:7502",
            "127.0.0.1:7503",
        ];
        let addresses = addresses.into_iter().map(|address| (address, free_address())).collect();
        Self { dir, addresses, variables: String::new(), servers: BTreeMap::new() }
    }

    /// Runs the `console` blocks between a heading and the next one, and returns the output of each line.
    async fn follow(&mut self, page: &str, section: &str) -> Vec<String> {
        let (_, rest) =
            page.split_once(&format!("# {section}\n")).unwrap_or_else(|| panic!("no section {section:?}"));
        let text = self.localize(&rest.split("\n## ").next().unwrap().replace("\\\n", ""));
        let blocks = text.split("```console\n").skip(1).map(|block| block.split("```").next().unwrap());
        let mut outputs = Vec::new();
        for line in blocks.flat_map(|block| block.trim().lines()) {
            outputs.push(self.run(line.trim()).await.trim().to_owned());
        }
        assert!(!outputs.is_empty(), "no commands in {section:?}");
        outputs
    }

    /// Replaces the addresses of the page by free ones.
    fn localize(&self, text: &str) -> String {
        self.addresses.iter().fold(text.to_owned(), |text, (address, free)| text.replace(address, free))
    }

    /// Follows a section that starts a cluster, and waits until all three nodes vote.
    async fn begin(&mut self, page: &str, section: &str) {
        self.follow(page, section).await;
        let client = self.client("127.0.0.1:7400");
        until("three voters", async || {
            let members = client.status(true).await.unwrap().members.members;
            members.iter().filter(|member| member.kind == MemberKind::Voter).count() == 3
        })
        .await;
    }

    /// Runs a line, and returns its output. A command that is followed by `&` keeps running.
    async fn run(&mut self, line: &str) -> String {
        let (program, arguments) = line.split_once(' ').unwrap_or((line, ""));
        if program == "export" || program.contains('=') {
            self.variables.push_str(&format!("{line}\n"));
            return String::new();
        }
        if let Some((command, assignment)) = line.split_once(" &") {
            let data = command.split("--data ").nth(1).unwrap().split(' ').next().unwrap();
            let mut shell = self.shell(&format!("exec {command}"));
            let server = shell.stdout(Stdio::null()).stderr(captured(data)).spawn().unwrap();
            self.variables
                .push_str(&format!("{}\n", assignment.replace("$!", &server.id().unwrap().to_string())));
            self.servers.insert(data.to_owned(), server);
            return String::new();
        }
        let mut shell = match program {
            "curl" => return get(arguments).await,
            "quorate" => self.shell(&format!("exec {line} --timeout {}", LONG.as_secs())),
            _ => self.shell(line),
        };
        let output = tokio::time::timeout(LONG, shell.output()).await.expect("it does not end").unwrap();
        assert!(output.status.success(), "{line}: {}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8(output.stdout).unwrap()
    }

    fn shell(&self, command: &str) -> Command {
        let mut shell = Command::new("/bin/sh");
        shell
            .args(["-c", &format!("{}{command}", self.variables)])
            .current_dir(self.dir.path())
            .env("PATH", format!("{}:{}", self.dir.path().display(), std::env::var("PATH").unwrap()))
            // The client port of node 1 is the default of the command line.
            .env("QUORATE_SERVER", &self.addresses["127.0.0.1:7400"])
            .env("QUORATE_LOG", "warn")
            .stdin(Stdio::null())
            .kill_on_drop(true);
        shell
    }

    /// Kills the server on this data directory, and deletes the directory if it `is_lost`.
    async fn kill(&mut self, data: &str, is_lost: bool) {
        self.servers.remove(data).unwrap().kill().await.unwrap();
        if is_lost {
            std::fs::remove_dir_all(self.dir.path().join(data)).unwrap();
        }
    }

    fn client(&self, address: &str) -> Client {
        Client::new([self.addresses[address].clone()], LONG)
    }

    fn path(&self, name: &str) -> std::path::PathBuf {
        Path::join(self.dir.path(), name)
    }
}

/// Does what `curl URL` does, but waits for a node that is still starting.
async fn get(url: &str) -> String {
    let client = reqwest::Client::builder().no_proxy().timeout(LONG).build().unwrap();
    found(url, async || client.get(url).send().await.ok()?.error_for_status().ok()?.text().await.ok()).await
}

/// Writes numbered keys. Returns the last revision.
async fn write(client: &Client, numbers: impl Iterator<Item = u64>) -> u64 {
    let mut revision = 0;
    for number in numbers {
        let value = number.to_string();
        revision = client.put(&format!("k/{number:04}"), value.into()).await.unwrap().revision;
    }
    revision
}

/// Returns the numbered keys of one node, whose values must match.
async fn read(client: &Client) -> Vec<u64> {
    // A new node may still be joining.
    until("a member", async || client.status(false).await.unwrap().node.role != Role::Uninitialized).await;
    let (mut numbers, mut start) = (Vec::new(), None);
    loop {
        let query = RangeQuery { prefix: "k/".to_owned(), start, ..RangeQuery::default() };
        let page = client.range(&query, Consistency::Linearizable).await.unwrap();
        for pair in page.entries {
            let number = pair.key.trim_start_matches("k/").parse().unwrap();
            assert_eq!(pair.value.text, Some(u64::to_string(&number)));
            numbers.push(number);
        }
        start = page.next;
        if start.is_none() {
            return numbers;
        }
    }
}

#[tokio::test]
async fn a_cluster_that_is_destroyed_is_restored_from_a_backup_that_was_taken_under_load() {
    let mut session = Session::new();
    session.begin(RECOVER, "The cluster of this page").await;
    let client = session.client("127.0.0.1:7401");
    write(&client, 0..50).await;
    let is_taken = Cell::new(false);
    let backup = async {
        session.follow(BACKUPS, "Take one backup now").await;
        is_taken.set(true);
    };
    tokio::join!(backup, write(&client, (50..10_000).take_while(|_| !is_taken.get())));
    let last_seen = client.put("after the backup", "lost".into()).await.unwrap().revision;
    for data in ["data-1", "data-2", "data-3"] {
        session.kill(data, true).await;
    }

    // The way through object storage needs other programs, so `.ci/backups` follows that.
    session.run("quorate restore --from monday.backup --data data-1").await;
    for line in RECOVER.lines().filter(|line| line.contains("--join $members &")) {
        let line = session.localize(line);
        session.run(&line).await;
    }
    for address in ["127.0.0.1:7400", "127.0.0.1:7401", "127.0.0.1:7402"] {
        let found = read(&session.client(address)).await;
        // All that was acknowledged before the backup, and no gap in what came during it.
        assert!(found.len() >= 50 && found.iter().copied().eq(0..found.len() as u64), "{found:?}");
    }
    // A watch from before cannot miss the changes that were lost.
    let dropped = client.watch("k/", Some(last_seen)).next().await.unwrap_err();
    assert!(dropped.to_string().contains("no longer kept"), "{dropped}");
    assert!(write(&client, 0..1).await > last_seen, "revisions never go back");
}

#[tokio::test]
async fn a_cluster_that_lost_two_disks_is_recovered() {
    let mut session = Session::new();
    session.begin(RECOVER, "The cluster of this page").await;
    let client = session.client("127.0.0.1:7400");
    let last_seen = write(&client, 0..50).await;
    assert_eq!(read(&client).await.len(), 50);
    session.kill("data-2", true).await;
    session.kill("data-3", true).await;
    session.kill("data-1", false).await;
    session.follow(RECOVER, "A majority is lost").await;
    assert!(session.path("new-3").exists());
    for address in ["127.0.0.1:7400", "127.0.0.1:7401", "127.0.0.1:7402"] {
        assert_eq!(read(&session.client(address)).await, (0..50).collect::<Vec<_>>());
    }
    assert!(write(&client, 0..1).await > last_seen, "revisions never go back");
}

#[tokio::test]
async fn a_lost_node_is_replaced() {
    let mut session = Session::new();
    session.begin(RECOVER, "The cluster of this page").await;
    let client = session.client("127.0.0.1:7400");
    write(&client, 0..10).await;
    session.kill("data-3", true).await;
    session.follow(RECOVER, "One node is lost").await;
    assert_eq!(read(&session.client("127.0.0.1:7403")).await, (0..10).collect::<Vec<_>>());
}

#[tokio::test]
async fn the_first_cluster_outlives_its_leader() {
    let mut session = Session::new();
    session.begin(CLUSTER, "Start three nodes").await;
    assert_eq!(session.follow(CLUSTER, "Write and read").await[1..], ["hello", "hello"]);
    let outputs = session.follow(CLUSTER, "Kill the leader").await;
    assert!(outputs.iter().any(|output| output.contains("unreachable")), "{outputs:?}");
    assert_eq!(outputs.last().unwrap(), "again");
}

#[tokio::test]
async fn a_cluster_gets_certificates_and_tokens() {
    let mut session = Session::new();
    session.begin(TLS, "Between members").await;
    session.follow(TOKENS, "Require access tokens").await;
    session.run("quorate put greeting hello").await;
    let refused = session.client("127.0.0.1:7400").put("greeting", "again".into()).await.unwrap_err();
    assert!(refused.to_string().contains("needs a token"), "{refused}");
}
