//! Access tokens on a cluster of three nodes, over real sockets.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use quorate_node::Node;
use quorate_server::access::TokenRole;
use quorate_server::api::WatchEvent;
use quorate_server::client::{Client, ClientError, Consistency, RangeQuery};
use quorate_server::http::PROFILE;
use quorate_server::machine::KeyValue;
use quorate_server::node::KeyValueNode;
use quorate_server::secret::Secret;
use quorate_service::Server;
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::net::TcpListener;

const LONG: Duration = Duration::from_secs(60);

/// Three nodes, each with its HTTP server.
struct Cluster {
    addresses: Vec<String>,
    _nodes: Vec<(Node<KeyValue>, Server)>,
    _dir: TempDir,
}

impl Cluster {
    async fn start() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let (mut addresses, mut nodes, mut first) = (Vec::new(), Vec::new(), None);
        for id in 1..=3 {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let address = listener.local_addr().unwrap().to_string();
            let builder =
                Node::builder(id, dir.path().join(id.to_string()), "127.0.0.1:0").client_addr(&address);
            // A pause of a few seconds causes no election, which would leave writes in doubt.
            let builder = builder.election_timeout(Duration::from_secs(3), Duration::from_secs(4));
            let builder = match &first {
                None => builder.bootstrap(),
                Some(first) => builder.join(first),
            };
            let node = builder.start(KeyValue::default()).await.unwrap();
            first.get_or_insert_with(|| node.member().peer_addr.clone());
            let server = Server::start_with(listener, None, &PROFILE);
            server.host(Arc::new(KeyValueNode::from(node.clone())));
            addresses.push(address);
            nodes.push((node, server));
        }
        Self { addresses, _nodes: nodes, _dir: dir }
    }

    fn client(&self) -> Client {
        Client::new(self.addresses.iter().cloned(), LONG)
    }

    /// One client for each node.
    fn each(&self, secret: &Secret) -> Vec<Client> {
        let client = self.client().with_token(secret);
        self.addresses.iter().map(|address| client.pinned(address)).collect()
    }

    /// Creates the first token.
    async fn admin(&self) -> (Client, Secret) {
        let secret = self.client().create_token(TokenRole::Admin, "").await.unwrap();
        (self.client().with_token(&secret), secret)
    }
}

fn code<T: std::fmt::Debug>(result: Result<T, ClientError>) -> String {
    match result {
        Err(ClientError::Refused(body)) => body.code,
        other => panic!("{other:?}"),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lease_belongs_to_the_tokens_that_cover_its_prefix() {
    let cluster = Cluster::start().await;
    let (admin, _) = cluster.admin().await;
    let client = async |role, prefix| admin.with_token(&admin.create_token(role, prefix).await.unwrap());
    let (owner, reader) = (client(TokenRole::Write, "a/").await, client(TokenRole::Read, "").await);
    let other = client(TokenRole::Write, "b/").await;
    let lock = owner.lock("a/lock", b"owner", Duration::from_secs(3600)).await.unwrap();
    let id = lock.lease().id();
    let shown = reader.lease(id).await.unwrap().unwrap();
    assert_eq!((&*shown.prefix, shown.keys), ("a/", vec!["a/lock".to_owned()]));
    assert_eq!(
        [code(other.lease(id).await), code(other.revoke_lease(id).await), code(reader.renew_lease(id).await)],
        ["forbidden"; 3]
    );
    assert!(admin.revoke_lease(id).await.unwrap());
    lock.lost().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stolen_token_gets_nothing_once_it_is_revoked() {
    let cluster = Cluster::start().await;
    let (admin, _) = cluster.admin().await;
    let stolen = admin.create_token(TokenRole::Write, "").await.unwrap();
    admin.put("a", "0".into()).await.unwrap();
    let mut watch = cluster.client().with_token(&stolen).watch("", None);
    watch.started().await.unwrap();
    let url = format!("http://{}/v1/live", cluster.addresses[0]);
    let http = reqwest::Client::builder().no_proxy().build().unwrap();
    let live = http.get(url).bearer_auth(stolen.reveal()).send().await.unwrap();
    assert_eq!(live.status(), 200);

    // Writes are in flight on all nodes while the token is revoked.
    let writers = cluster.each(&stolen).into_iter().flat_map(|client| vec![client; 4]).map(|client| {
        tokio::spawn(async move {
            loop {
                if let Err(error) = client.put("a", "1".into()).await {
                    break error;
                }
            }
        })
    });
    let writers: Vec<_> = writers.collect();
    while admin.get("a", Consistency::Linearizable).await.unwrap().unwrap().bytes != "1" {}
    admin.revoke_token(stolen.digest().id()).await.unwrap();
    admin.put("a", "2".into()).await.unwrap();
    for ended in join_all(writers).await {
        assert_eq!(code::<()>(Err(ended.unwrap())), "unauthorized");
    }
    assert_eq!(admin.get("a", Consistency::Linearizable).await.unwrap().unwrap().bytes, "2");

    let ended = loop {
        match watch.next().await {
            Ok(WatchEvent::Put(pair)) => {
                assert_ne!(pair.value.text.unwrap(), "2", "written after the revocation")
            }
            Ok(event) => panic!("{event:?}"),
            Err(error) => break error,
        }
    };
    assert_eq!(code::<()>(Err(ended)), "unauthorized");
    tokio::time::timeout(LONG, live.bytes()).await.expect("the page gets no more events").unwrap();
    for client in cluster.each(&stolen) {
        // The first one makes the node learn of the revocation.
        assert_eq!(code(client.get("a", Consistency::Linearizable).await), "unauthorized");
        assert_eq!(code(client.get("a", Consistency::Stale).await), "unauthorized");
        assert_eq!(code(client.range(&RangeQuery::default(), Consistency::Stale).await), "unauthorized");
        assert_eq!(code(client.status(false).await), "unauthorized");
        assert_eq!(code(client.backup().await), "unauthorized");
        assert_eq!(code(client.create_token(TokenRole::Read, "").await), "unauthorized");
    }
}

/// In etcd, permission to read one key let a watch see all later keys (GHSA-xg4h).
#[tokio::test(flavor = "multi_thread")]
async fn a_watch_and_a_range_show_only_the_keys_of_the_token() {
    let cluster = Cluster::start().await;
    let (admin, _) = cluster.admin().await;
    let reader = admin.create_token(TokenRole::Read, "b/").await.unwrap();
    let reader = cluster.client().with_token(&reader);
    let mut watch = reader.watch("", None);
    watch.started().await.unwrap();
    for key in ["a", "b", "b/1", "b0", "c", "b/2"] {
        admin.put(key, "v".into()).await.unwrap();
    }
    admin.delete("c").await.unwrap();
    admin.delete("b/1").await.unwrap();
    let mut seen = Vec::new();
    for _ in 0..3 {
        seen.push(match watch.next().await.unwrap() {
            WatchEvent::Put(pair) => format!("put {}", pair.key),
            WatchEvent::Delete { key, .. } => format!("delete {key}"),
        });
    }
    assert_eq!(seen, ["put b/1", "put b/2", "delete b/1"]);

    let range = |prefix: &str| RangeQuery { prefix: prefix.into(), ..RangeQuery::default() };
    let page = reader.range(&range(""), Consistency::Linearizable).await.unwrap();
    let keys: Vec<String> = page.entries.into_iter().map(|pair| pair.key).collect();
    assert_eq!(keys, ["b/2"]);
    assert_eq!(code(reader.range(&range("a"), Consistency::Linearizable).await), "forbidden");
    assert_eq!(code(reader.get("a", Consistency::Linearizable).await), "forbidden");
    assert_eq!(code(reader.watch("c", None).next().await), "forbidden");
    assert_eq!(code(reader.put("b/2", "w".into()).await), "forbidden");
    assert_eq!(code(reader.backup().await), "forbidden");
}

/// The other nodes may learn of it later than the client uses it there.
#[tokio::test(flavor = "multi_thread")]
async fn a_new_token_works_at_once_on_every_node() {
    let cluster = Cluster::start().await;
    let unknown = Secret::random();
    cluster.client().with_token(&unknown).put("a", "1".into()).await.expect("no token is needed yet");
    let (admin, secret) = cluster.admin().await;
    for client in cluster.each(&secret) {
        client.get("a", Consistency::Stale).await.unwrap();
    }
    for number in 0..6 {
        let prefix = format!("{number}/");
        let writer = admin.create_token(TokenRole::Write, &prefix).await.unwrap();
        // Together, they are sent in batches.
        let clients: Vec<_> = cluster.each(&writer).into_iter().flat_map(|client| vec![client; 10]).collect();
        let key = format!("{prefix}a");
        let written = join_all(clients.iter().map(|client| client.put(&key, "1".into()))).await;
        assert!(written.iter().all(Result::is_ok), "{written:?}");
        let read = join_all(clients.iter().map(|client| client.get(&key, Consistency::Linearizable))).await;
        assert!(read.iter().all(Result::is_ok), "{read:?}");
    }
    assert_eq!(admin.tokens().await.unwrap().len(), 7);
    assert_eq!(code(cluster.client().with_token(&unknown).status(false).await), "unauthorized");
}

#[tokio::test(flavor = "multi_thread")]
async fn each_part_of_a_batch_is_checked() {
    let cluster = Cluster::start().await;
    let (admin, _) = cluster.admin().await;
    let writer = admin.create_token(TokenRole::Write, "b/").await.unwrap();
    let http = reqwest::Client::builder().no_proxy().build().unwrap();
    let post = async |path: &str, body: Value| -> Vec<(u64, Value)> {
        let url = format!("http://{}{path}", cluster.addresses[0]);
        let response = http.post(url).bearer_auth(writer.reveal()).json(&body).send().await.unwrap();
        let reply: Value = response.json().await.unwrap();
        let results = reply["results"].as_array().unwrap_or_else(|| panic!("{reply}")).iter();
        results.map(|result| (result["status"].as_u64().unwrap(), result["body"].clone())).collect()
    };
    let put = |key: &str| json!({"put": {"key": key, "value": {"text": "1"}}});
    let cas = json!({"cas": {"key": "a", "expect": "absent", "value": {"text": "1"}}});
    let writes = json!({"writes": [put("b/1"), put("a"), cas, {"delete": {"key": "a"}}, put("b/2")]});
    let results = post("/v1/batch", writes).await;
    assert_eq!(results.iter().map(|(status, _)| *status).collect::<Vec<_>>(), [200, 403, 403, 403, 200]);
    assert!(results[1].1["error"].as_str().unwrap().contains("begin with \"b/\""), "{results:?}");
    let results = post("/v1/read", json!({"keys": ["a", "b/1", "b/3"]})).await;
    assert_eq!(results.iter().map(|(status, _)| *status).collect::<Vec<_>>(), [403, 200, 404]);
    assert_eq!(admin.get("a", Consistency::Linearizable).await, Ok(None));
}
