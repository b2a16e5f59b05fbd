//! The files in `deploy/`: their commands make a cluster, here with processes on this machine.

use std::process::Stdio;

use quorate_node::NodeId;
use quorate_node::membership::MemberKind;
use quorate_node::tls::ClientTls;
use quorate_server::client::{Client, ClientError, Consistency};
use quorate_server::secret::Secret;
use tempfile::TempDir;
use tokio::process::Child;

use crate::cluster::{LONG, captured, found, free_address, program, quorate, signal, stderr, until};

const COMPOSE: &str = include_str!("../../../../deploy/compose.yaml");
const KUBERNETES: &str = include_str!("../../../../deploy/kubernetes.yaml");
const SYSTEMD: &str = include_str!("../../../../deploy/systemd/quorate.toml");

fn start(id: usize, arguments: &str) -> Child {
    let arguments: Vec<&str> = arguments.split_whitespace().collect();
    let log = captured(format!("node {id}"));
    program(&arguments).env("QUORATE_LOG", "warn").stdout(Stdio::null()).stderr(log).spawn().unwrap()
}

/// Waits until the membership is not joint, and returns its voters.
///
/// A joint membership already lists the third voter, but still needs both others. If a test wiped one of those, the quorum would be lost.
async fn voters(client: &Client) -> Vec<NodeId> {
    let uniform = async || Some(client.status(true).await.unwrap().members).filter(|listed| !listed.joint);
    let members = found("the end of a membership change", uniform).await.members;
    members.iter().filter(|member| member.kind == MemberKind::Voter).map(|member| member.id).collect()
}

/// Three nodes with addresses, directories and certificates in place of those in a file.
struct Place {
    dir: TempDir,
    clients: [String; 3],
    members: [String; 3],
}

impl Place {
    async fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let tls = dir.path().join("tls");
        for command in [&["tls", "init", "--dir"][..], &["tls", "issue", "1", "2", "3", "--dir"]] {
            let output = quorate(&[command, &[tls.to_str().unwrap()]].concat()).await;
            assert!(output.status.success(), "{}", stderr(&output));
        }
        std::fs::write(tls.join("admin.token"), "0123456789abcdef".repeat(4) + "\n").unwrap();
        let addresses = || [free_address(), free_address(), free_address()];
        Self { dir, clients: addresses(), members: addresses() }
    }

    /// The text of a file for node `id`. `hosts` are the names of the nodes there, and the last argument the directories.
    fn localize(&self, text: &str, id: usize, hosts: [&str; 3], [data, backups, tls]: [&str; 3]) -> String {
        let members = hosts.map(|host| format!("{host}:7500")).join(",");
        assert!(text.contains(&members), "no {members} in {text}");
        let mut text = text.replace(&members, &self.members.join(","));
        for host in hosts.into_iter().chain(["0.0.0.0", "[::]"]) {
            text = text.replace(&format!("{host}:7500"), &self.members[id - 1]);
            text = text.replace(&format!("{host}:7400"), &self.clients[id - 1]);
        }
        let local = |name: String| self.dir.path().join(name).to_str().unwrap().to_owned();
        text = text.replace(backups, &local(format!("backups-{id}")));
        text.replace(data, &local(format!("data-{id}"))).replace(tls, &local("tls/".to_owned()))
    }

    /// A client of all nodes, without a token.
    fn anonymous(&self) -> Client {
        Client::new(self.clients.clone(), LONG)
            .with_tls(ClientTls::open(&self.dir.path().join("tls/ca.pem")).unwrap())
    }

    fn admin(&self) -> Client {
        self.anonymous().with_token(&Secret::read(&self.dir.path().join("tls/admin.token")).unwrap())
    }

    /// Starts the nodes, bootstraps the cluster as the files say, and restarts a node in order.
    async fn try_out(&self, arguments: impl Fn(usize) -> String) {
        drop(self.form(arguments).await);
    }

    /// As [`try_out`](Self::try_out). Returns the nodes, which run.
    async fn form(&self, arguments: impl Fn(usize) -> String) -> [Child; 3] {
        let start = |id| start(id, &arguments(id));
        let mut nodes = [1, 2, 3].map(start);
        // Without a timeout, the command would give the node only two seconds to start.
        let ca = self.dir.path().join("tls/ca.pem");
        let output =
            quorate(&["init", "--server", &self.clients[0], "--ca", ca.to_str().unwrap(), "--timeout", "60"])
                .await;
        assert!(output.status.success(), "{}", stderr(&output));
        let client = self.admin();
        until("three voters", async || voters(&client).await.len() >= 3).await;
        client.put("k", "v".into()).await.unwrap();
        let refused = self.anonymous().get("k", Consistency::Linearizable).await;
        assert!(
            matches!(&refused, Err(ClientError::Refused(body)) if body.code == "unauthorized"),
            "{refused:?}"
        );

        let backups = self.dir.path().join("backups-1");
        until("a backup", async || std::fs::read_dir(&backups).is_ok_and(|mut files| files.next().is_some()))
            .await;

        signal(&nodes[0], "TERM").await;
        assert!(tokio::time::timeout(LONG, nodes[0].wait()).await.unwrap().unwrap().success());
        nodes[0] = start(1);
        let first = self.admin().pinned(&self.clients[0]);
        let read = first.get("k", Consistency::Linearizable).await.unwrap();
        assert_eq!(read.unwrap().bytes, "v");
        nodes
    }
}

#[tokio::test]
async fn the_compose_file_makes_a_cluster() {
    let place = Place::new().await;
    let arguments = |id| {
        let command = COMPOSE.split("command: >-").nth(id).unwrap().split("ports:").next().unwrap();
        place.localize(command, id, ["node1", "node2", "node3"], ["/data", "/backups", "/tls/"])
    };
    place.try_out(arguments).await;
}

#[tokio::test]
async fn the_stateful_set_makes_a_cluster() {
    assert!(KUBERNETES.contains("type: OnDelete"), "a rolling update deletes a second pod while one is down");
    let place = Place::new().await;
    let arguments = |id: usize| {
        let list = KUBERNETES.split("args:\n").nth(1).unwrap().split("env:").next().unwrap();
        let lines = list.lines().filter(|line| !line.contains('#'));
        let list = lines.collect::<Vec<_>>().join("\n");
        let list = list.replace("- ", "").replace("$(ID)", &id.to_string());
        let hosts = ["quorate-1.quorate", "quorate-2.quorate", "quorate-3.quorate"];
        place.localize(&list, id, hosts, ["/data/node", "/backups", "/tls/"])
    };
    let mut nodes = place.form(arguments).await;

    // The volume of a pod is lost. Its successor has the same command line.
    let client = place.admin();
    let before = voters(&client).await;
    nodes[1].kill().await.unwrap();
    std::fs::remove_dir_all(place.dir.path().join("data-2")).unwrap();
    nodes[1] = start(2, &arguments(2));
    let is_replaced =
        |now: &[NodeId]| now.len() == 3 && now.iter().filter(|id| before.contains(id)).count() == 2;
    until("a new voter", async || is_replaced(&voters(&client).await)).await;
}

#[tokio::test]
async fn the_configuration_for_systemd_makes_a_cluster() {
    let place = Place::new().await;
    let arguments = |id: usize| {
        let text = place.localize(
            SYSTEMD,
            id,
            ["10.0.0.1", "10.0.0.2", "10.0.0.3"],
            ["/var/lib/quorate", "/var/lib/quorate-backups", "/etc/quorate/tls/"],
        );
        let text = text.replace("id = 1", &format!("id = {id}")).replace("node-1.", &format!("node-{id}."));
        let file = place.dir.path().join(format!("{id}.toml"));
        std::fs::write(&file, text).unwrap();
        format!("serve --config {}", file.display())
    };
    place.try_out(arguments).await;
}
