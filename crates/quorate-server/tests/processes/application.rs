//! The command `quorate` against an application that has no keys.

use std::time::Duration;

use quorate_node::Node;
use quorate_service::{Server, Service};
use tokio::net::TcpListener;

use crate::cluster::{quorate, stderr};

#[tokio::test]
async fn the_commands_of_operators_work_with_any_application() {
    let dir = tempfile::tempdir().unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let builder = Node::builder(1, dir.path().join("data"), "127.0.0.1:0").client_addr(&address);
    let node = builder.uninitialized().request_timeout(Duration::from_secs(120)).start(()).await.unwrap();
    let server = Server::start(listener);
    server.open(&Service::new("nothing", || ()), node.clone());

    let folder = dir.path().display();
    for (line, exit, says) in [
        ("init".to_owned(), 0, "bootstrapped"),
        ("status".to_owned(), 0, "leader"),
        ("member rule".to_owned(), 0, "majority"),
        ("get a".to_owned(), 1, "unknown path /v1/kv"),
        (format!("token create --role admin --to {folder}/token"), 0, "wrote token"),
        ("status".to_owned(), 1, "needs a token"),
        (format!("backup --to {folder}/backup --token-file {folder}/token"), 0, "holds everything"),
    ] {
        let arguments: Vec<&str> = line.split(' ').chain(["-s", &address, "--timeout", "120"]).collect();
        let output = quorate(&arguments).await;
        let text = String::from_utf8_lossy(&output.stdout).into_owned() + &stderr(&output);
        assert!(output.status.code() == Some(exit) && text.contains(says), "{line}: {text}");
    }
    server.close().await;
    node.shutdown().await;
}
