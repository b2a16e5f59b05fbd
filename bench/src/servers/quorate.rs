//! Three processes of our server, and our Rust client. Clones of a client share its batches.

use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

use prost::bytes::Bytes;
use quorate_node::membership::MemberKind;
use quorate_server::client::{Client, Consistency};

use crate::cluster::{KeyValueClient, START_MAX, Servers, Store, addresses};

impl Store for Client {
    fn of(address: &str) -> Self {
        Client::new([address.to_owned()], START_MAX).pinned(address)
    }

    async fn leads(&mut self) -> bool {
        self.status(false).await.is_ok_and(|status| status.node.leader == Some(status.node.id))
    }
}

impl KeyValueClient for Client {
    async fn put(&mut self, key: String, value: Bytes) -> Result<(), String> {
        Client::put(self, &key, value).await.map(drop).map_err(|error| error.to_string())
    }

    async fn get(&mut self, key: String) -> usize {
        let value = Client::get(self, &key, Consistency::Linearizable).await.unwrap();
        value.map_or(0, |value| value.bytes.len())
    }
}

/// The program `quorate-bench-server`. Set `QUORATE_SERVER` to measure another build of `quorate`.
pub fn server() -> PathBuf {
    let program = match std::env::var_os("QUORATE_SERVER") {
        Some(program) => std::path::absolute(program).unwrap(),
        None => std::env::current_exe().unwrap().with_file_name("quorate-bench-server"),
    };
    assert!(program.exists(), "{} is missing: build it first", program.display());
    program
}

/// `state` is `memory` or `disk`.
pub async fn start(state: &str) -> (Servers, Client) {
    let mut servers = Servers::new();
    let addresses = addresses();
    let [first_node, first_peer] = &addresses[0];
    let program = server();
    for (id, [client, peer]) in (1..).zip(&addresses) {
        let mut command = Command::new(&program);
        command.args([
            "serve",
            "--exit-with-stdin",
            "--data",
            &format!("node-{id}"),
            "--id",
            &id.to_string(),
        ]);
        command.args(["--listen", client, "--peer-listen", peer, "--state", state]);
        if id > 1 {
            command.args(["--join", first_peer]);
        }
        servers.spawn(&mut command);
        servers.addresses.push(client.clone());
    }
    let init =
        Command::new(&program).args(["init", "--timeout", "30", "--server", first_node]).output().unwrap();
    assert!(init.status.success(), "{}", String::from_utf8_lossy(&init.stderr));
    let client = Client::new(addresses.iter().map(|[client, _]| client.clone()), START_MAX);
    let begun = Instant::now();
    loop {
        let members = client.status(true).await.unwrap().members.members;
        if members.iter().filter(|member| member.kind == MemberKind::Voter).count() == 3 {
            return (servers, client);
        }
        assert!(begun.elapsed() < START_MAX, "the nodes do not become voters: {members:?}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}
