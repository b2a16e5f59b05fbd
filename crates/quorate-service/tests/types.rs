//! Clients whose types differ from those of the members, and values that JSON cannot hold.

use quorate_node::{Node, StateMachine};
use quorate_service::axum::{Router, routing::post, serve};
use quorate_service::{Client, ClientError, Json, Server, Service};
use serde::{Deserialize, Serialize};
use tokio::net::TcpListener;

use crate::common::{LONG, curl};

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
struct OldSale {
    price: f64,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
struct Sale {
    price: f64,
    #[serde(default = "one")]
    count: u8,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
struct NewSale {
    price: f64,
    #[serde(default = "one")]
    count: u8,
    #[serde(default = "one")]
    discount: u8,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
struct RenamedSale {
    price: f64,
    #[serde(default = "one")]
    discount: u8,
}

fn one() -> u8 {
    1
}

/// Responds with the previous command.
#[derive(Clone, Serialize, Deserialize)]
struct Till<T>(T);

impl<T: Clone + Serialize + serde::de::DeserializeOwned + Send + Sync + 'static> StateMachine for Till<T> {
    type Command = T;
    type Response = T;

    fn apply(&mut self, _index: u64, sale: T) -> T {
        std::mem::replace(&mut self.0, sale)
    }
}

async fn listen() -> (String, TcpListener) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    (listener.local_addr().unwrap().to_string(), listener)
}

#[tokio::test]
async fn a_command_and_its_response_arrive_unchanged_or_are_refused() {
    let (dir, (address, listener)) = (tempfile::tempdir().unwrap(), listen().await);
    let empty = || Till(Sale { price: 0.0, count: 1 });
    let builder = Node::builder(1, dir.path(), "127.0.0.1:0").client_addr(&address).request_timeout(LONG);
    let node = builder.hold_cluster_version().bootstrap().start(empty()).await.unwrap();
    let server = Server::start(listener);
    server.open(&Service::new("till", empty), node.clone());
    let (_, quorum) = curl(&address, "GET /v1/quorum", &[], "").await;
    let held = r#""cluster_version":{"current":5,"newest":6,"raise":{"waits_for":"operator","node":1}}"#;
    assert!(quorum.contains(held), "{quorum}");
    assert_eq!(curl(&address, "POST /v1/admin/raise-version", &[], "").await.0, 200);
    assert_eq!(node.cluster_version(), 6);

    let renamed = Client::<Till<RenamedSale>>::new([address.clone()], LONG);
    let error = renamed.propose(&RenamedSale { price: 100.0, discount: 1 }).await.unwrap_err();
    assert!(matches!(&error, ClientError::Refused(body) if body.error.contains("`discount`")), "{error}");

    let new = Client::<Till<NewSale>>::new([address.clone()], LONG);
    let error = new.propose(&NewSale { price: 100.0, count: 1, discount: 30 }).await.unwrap_err();
    assert!(matches!(&error, ClientError::Refused(body) if body.error.contains("`discount`")), "{error}");
    let priceless = NewSale { price: f64::INFINITY, count: 1, discount: 1 };
    assert_eq!(new.propose(&priceless).await.unwrap().price, 0.0);
    assert_eq!(new.propose(&priceless).await, Ok(priceless));

    for (body, status, text) in [
        (r#"{"price": 1, "discount": 0}"#, 422, "`discount`"),
        (r#"{"price": 2}"#, 504, "JSON cannot hold it"),
        (r#"{"count": 0, "price": 3}"#, 200, r#"{"price":2.0,"count":1}"#),
    ] {
        let response = curl(&address, "POST /v1/command", &[], body).await;
        assert!(response.0 == status && response.1.contains(text), "{response:?}");
    }

    let old = Client::<Till<OldSale>>::new([address], LONG);
    let error = old.propose(&OldSale { price: 4.0 }).await.unwrap_err();
    assert!(matches!(&error, ClientError::OutcomeUnknown { cause } if cause.contains("`count`")), "{error}");
    assert_eq!(old.propose(&OldSale { price: 5.0 }).await, Ok(OldSale { price: 4.0 }));
    node.abort().await;
}

#[tokio::test]
async fn a_refusal_is_final() {
    let (address, listener) = listen().await;
    let routes = Router::new().route("/v1/command", post(async |Json(price): Json<f32>| Json(price)));
    tokio::spawn(serve(listener, routes).into_future());
    let client = Client::<Till<f64>>::new([address], LONG);
    assert_eq!(client.propose(&1.5).await, Ok(1.5));
    // In JSON, the server would round it.
    assert!(matches!(client.propose(&20_000_000.99).await, Err(ClientError::Refused(_))));
}
