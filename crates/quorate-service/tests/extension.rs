//! The guard in front of the routes of an extension, with its defaults.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::{self, StreamExt as _};
use quorate_node::Node;
use quorate_service::access::{AccessError, Token, TokenRole};
use quorate_service::axum::body::{Body, to_bytes};
use quorate_service::axum::{Router, extract::DefaultBodyLimit, routing::get, routing::post};
use quorate_service::extension::http::{App, JSON_BYTES_MAX, JsonBody, Terms, guard};
use quorate_service::extension::{
    BoxFuture, Hosted, MetadataTokens, Profile, TokenChange, TokenRequest, TokenSource,
};
use quorate_service::secret::Secret;
use quorate_service::{ApiError, Client, Server};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};

use crate::common::{ANY_PORTS, LONG, Process, Sum, Summing as _, curl, within};

struct Running(Node<Sum>, Node<()>, Arc<MetadataTokens>);

impl Hosted for Running {
    fn node(&self) -> &Node<()> {
        &self.1
    }
    fn routes(&self, app: &App) -> Router {
        let node = self.0.clone();
        let add = move |body: Body| async move {
            let bytes = to_bytes(body, usize::MAX).await.map_err(ApiError::invalid)?;
            Ok::<_, ApiError>(node.propose(bytes.len() as u64).await?.to_string())
        };
        let json = post(async |JsonBody(_): JsonBody<u64>| ()).get("read");
        let idle = get(async || {
            Body::from_stream(stream::iter([Ok::<_, Infallible>("first")]).chain(stream::pending()))
        });
        let busy = get(async || Body::from_stream(stream::repeat(Ok::<_, Infallible>(vec![0; 65_536]))));
        let routes = Router::new()
            .route("/add", post(add))
            .route("/json", json)
            .route("/idle", idle)
            .route("/busy", busy);
        guard(routes, app, |method, _| {
            let mut terms = Terms::new(method, Some(TokenRole::Write));
            terms.body_max = 4;
            terms
        })
    }
    fn tokens(&self) -> TokenSource {
        self.2.source()
    }
    fn change_tokens(
        &self,
        request: TokenRequest,
    ) -> BoxFuture<'_, Result<Result<(), AccessError>, ApiError>> {
        Box::pin(self.2.change(request))
    }
}

async fn host(node: &Node<Sum>) -> (String, Arc<MetadataTokens>, Server) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (address, tokens) = (listener.local_addr().unwrap().to_string(), MetadataTokens::new(node.untyped()));
    let server = Server::start_with(listener, None, &Profile::PLAIN);
    server.host(Arc::new(Running(node.clone(), node.untyped(), tokens.clone())));
    (address, tokens, server)
}

/// The only voter of a cluster with an admin token.
struct Leader {
    node: Node<Sum>,
    address: String,
    tokens: Arc<MetadataTokens>,
    admin: Secret,
    client: Client<Sum>,
    _running: (Server, tempfile::TempDir),
}

async fn serve() -> Leader {
    let (dir, admin) = (tempfile::tempdir().unwrap(), Secret::random());
    let builder = Node::builder(1, dir.path(), "127.0.0.1:0").request_timeout(LONG);
    let node = builder.bootstrap().start(Sum::default()).await.unwrap();
    let (address, tokens, server) = host(&node).await;
    tokens.change(TokenChange::AddAdmin(admin.digest()).into()).await.unwrap().unwrap();
    let client = Client::new([address.clone()], LONG).with_token(&admin);
    Leader { node, address, tokens, admin, client, _running: (server, dir) }
}

/// Sends the head of a request whose body comes in chunks, and waits until its handler reads the body.
async fn begin(address: &str, path: &str, token: &Secret) -> TcpStream {
    let mut stream = TcpStream::connect(address).await.unwrap();
    let head = format!(
        "POST {path} HTTP/1.1\r\nhost: {address}\r\nauthorization: Bearer {}\r\ncontent-type: application/json\r\n\
         connection: close\r\nexpect: 100-continue\r\ntransfer-encoding: chunked\r\n\r\n",
        token.reveal()
    );
    stream.write_all(head.as_bytes()).await.unwrap();
    let mut response = [0; 25];
    within(stream.read_exact(&mut response)).await.unwrap();
    assert_eq!(&response, b"HTTP/1.1 100 Continue\r\n\r\n");
    stream
}

/// Sends the body, and returns the status and the whole response.
async fn finish(mut stream: TcpStream, body: &str) -> (u16, String) {
    stream.write_all(format!("{:x}\r\n{body}\r\n0\r\n\r\n", body.len()).as_bytes()).await.unwrap();
    let mut response = String::new();
    within(stream.read_to_string(&mut response)).await.unwrap();
    (response[9..12].parse().unwrap(), response)
}

async fn status(address: &str, request: &str, token: &Secret) -> u16 {
    curl(address, request, &[("authorization", &format!("Bearer {}", token.reveal()))], "1").await.0
}

#[tokio::test]
async fn a_token_that_is_revoked_during_its_upload_does_not_write() {
    let Leader { address, client, .. } = &serve().await;
    let mut statuses = Vec::new();
    for (path, body) in [("/add", "1"), ("/json", "1"), ("/v1/admin/promote", r#"{"id":1}"#)] {
        let token = client.create_token(TokenRole::Admin, "").await.unwrap();
        let stream = begin(address, path, &token).await;
        client.revoke_token(token.digest().id()).await.unwrap();
        statuses.push(finish(stream, body).await.0);
    }
    assert_eq!(statuses, [400, 401, 401]);
}

#[tokio::test]
async fn the_revocation_of_a_token_ends_its_streams() {
    let Leader { address, client, .. } = &serve().await;
    let http = reqwest::Client::builder().no_proxy().build().unwrap();
    for path in ["/idle", "/busy"] {
        let token = client.create_token(TokenRole::Write, "").await.unwrap();
        let mut stream =
            http.get(format!("http://{address}{path}")).bearer_auth(token.reveal()).send().await.unwrap();
        assert!(stream.chunk().await.unwrap().is_some());

        client.revoke_token(token.digest().id()).await.unwrap();
        assert!(within(stream.bytes()).await.is_err(), "the client must not take {path} for complete");
    }
}

#[tokio::test]
async fn a_member_that_has_missed_a_revocation_admits_no_write() {
    let (leader, dir) = (serve().await, tempfile::tempdir().unwrap());
    let writer = leader.client.create_token(TokenRole::Write, "").await.unwrap();
    let builder = || Node::builder(2, dir.path(), "127.0.0.1:0");
    let joining = builder().request_timeout(LONG).join_as_learner(leader.node.member().peer_addr.clone());
    let learner = joining.start(Sum::default()).await.unwrap();
    learner.read(|_| ()).await.unwrap();
    learner.shutdown().await;
    leader.client.revoke_token(writer.digest().id()).await.unwrap();
    leader.node.shutdown().await;
    let learner = builder().request_timeout(Duration::from_millis(200)).start(Sum::default()).await.unwrap();
    let (address, tokens, _server) = host(&learner).await;
    assert!(tokens.source()().get(writer.digest().id()).is_some());
    assert_eq!(status(&address, "GET /json", &writer).await, 200);
    // The handler needs no leader, so only the guard can refuse this.
    assert_eq!(status(&address, "POST /json", &writer).await, 503);
}

#[tokio::test]
async fn a_token_with_a_prefix_is_neither_created_nor_accepted() {
    let Leader { address, tokens, admin, client, .. } = &serve().await;
    let refusal = client.create_token(TokenRole::Write, "a/").await.unwrap_err().to_string();
    assert!(refusal.contains("leave out the prefix"), "{refusal}");
    let secret = Secret::random();
    let token = Token { digest: secret.digest(), role: TokenRole::Write, prefix: "a/".to_owned() };
    let mut request = TokenRequest::from(TokenChange::Create(token));
    request.by = Some(admin.digest().id());
    tokens.change(request).await.unwrap().unwrap();
    assert_eq!(status(address, "POST /add", &secret).await, 403);
}

#[tokio::test]
async fn a_streamed_body_ends_at_its_limit() {
    let Leader { address, admin, .. } = &serve().await;
    for (body, status) in [("1234", 200), ("12345", 400)] {
        assert_eq!(finish(begin(address, "/add", admin).await, body).await.0, status);
    }
}

#[tokio::test]
async fn the_error_for_json_in_chunks_names_the_limit_of_its_route() {
    let Leader { address, admin, .. } = &serve().await;
    let (status, response) = finish(begin(address, "/json", admin).await, "12345").await;
    assert!(status == 413 && response.contains("the limit is 4:"), "{response}");
}

#[tokio::test]
async fn a_route_of_a_service_cannot_raise_the_limit_of_a_body() {
    let dir = tempfile::tempdir().unwrap();
    let routes =
        |_| Router::new().route("/large", post(async |_: String| ())).layer(DefaultBodyLimit::disable());
    let service =
        Sum::service().routes(routes).public_routes(move |node| Router::new().nest("/open", routes(node)));
    let mut process =
        Process::start(service, &format!("serve --id 1 --data {}/1 {ANY_PORTS}", dir.path().display()));
    let address = process.address().await;
    let init = format!("init -s {address} --timeout {}", LONG.as_secs());
    assert_eq!(Process::start(Sum::service(), &init).ended().await.0, 0);
    for path in ["/large", "/open/large"] {
        let stream = begin(&address, path, &Secret::random()).await;
        assert_eq!(finish(stream, &"x".repeat(JSON_BYTES_MAX)).await.0, 200);
        let stream = begin(&address, path, &Secret::random()).await;
        assert_eq!(finish(stream, &"x".repeat(JSON_BYTES_MAX + 1)).await.0, 413);
    }
    process.terminate().await;
}
