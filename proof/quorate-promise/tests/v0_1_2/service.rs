//! A state with a timer and a feed: as a service with a client, and on a simulated cluster.

use std::time::Duration;

use quorate_node::testing::TestCluster;
use quorate_node::{Feed, Node, StateMachine, Time};
use quorate_service::access::TokenRole;
use quorate_service::axum::Router;
use quorate_service::axum::routing::get;
use quorate_service::{Client, ClientError, Server, Service};
use serde::{Deserialize, Serialize};
use tokio::net::TcpListener;

/// Rings after the number of milliseconds in a command. Each ring is an event.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Bell {
    now: Time,
    due: Option<Time>,
    rings: u64,
    events: Feed<u64>,
}

impl StateMachine for Bell {
    type Command = u64;
    type Response = u64;

    fn apply(&mut self, _index: u64, delay_ms: u64) -> u64 {
        self.due = Some(self.now + Duration::from_millis(delay_ms));
        self.rings
    }

    fn clock(&mut self) -> Option<&mut Time> {
        Some(&mut self.now)
    }

    fn next_wake(&self) -> Option<Time> {
        self.due
    }

    fn wake(&mut self, index: u64) {
        if self.due.take_if(|due| *due <= self.now).is_some() {
            self.rings += 1;
            self.events.push(index, self.rings);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_service_with_a_timer_and_a_feed_works() -> anyhow::Result<()> {
    let dir = tempfile::tempdir()?;
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let address = listener.local_addr()?.to_string();
    let builder = Node::builder(1, dir.path().join("data"), "127.0.0.1:0").client_addr(&address);
    let node = builder.bootstrap().start(Bell::default()).await?;
    let service = Service::new("bell", Bell::default)
        .query(|bell, ()| bell.rings)
        .feed(|bell| &bell.events)
        .accept(|delay_ms| *delay_ms > 0)
        .public_routes(|_| Router::new().route("/name", get("bell")));
    let server = Server::start(listener);
    server.open(&service, node.clone());

    let client = Client::<Bell>::new([address.clone()], Duration::from_secs(60));
    let (rings, mut index) = client.query_at::<u64>(&()).await?;
    let mut subscription = node.subscribe(|bell| &bell.events, index);
    assert_eq!((rings, client.propose(&1).await?), (0, 0));
    assert!(matches!(client.propose(&0).await, Err(ClientError::Refused(_))));
    let events = subscription.next().await?;
    assert_eq!(events[0].1, 1);
    assert_eq!(client.events::<u64>(&mut index).await?, events);

    let token = client.create_token(TokenRole::Admin, "").await?;
    assert!(matches!(client.propose(&1).await, Err(ClientError::Refused(_))));
    assert_eq!(client.with_token(&token).query_at::<u64>(&()).await?.0, 1);
    let http = reqwest::Client::builder().no_proxy().build()?;
    assert_eq!(http.get(format!("http://{address}/name")).send().await?.text().await?, "bell");
    server.close().await;
    node.shutdown().await;
    Ok(())
}

#[test]
fn a_simulated_cluster_works() -> anyhow::Result<()> {
    let mut cluster = TestCluster::start(7, 3, Bell::default);
    cluster.propose(60_000)?;
    assert_eq!(cluster.read(|bell| bell.rings)?, 0);
    let leader = cluster.leader();
    cluster.fail_power(leader);
    cluster.restart(leader);
    cluster.pass(Duration::from_secs(90));
    assert_eq!(cluster.read_stale(leader, |bell| bell.rings), 1);
    Ok(())
}

#[test]
fn a_task_gets_a_node_before_the_type_of_its_service_is_inferred() {
    let with_task = |service| {
        Service::task(service, |node| {
            let _ = node.status();
            async {}
        })
    };
    assert!(format!("{:?}", with_task(Service::new("bell", Bell::default))).contains("bell"));
}
