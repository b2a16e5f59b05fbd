//! `/`: a page that shows the cluster in a browser, and `/v1/live`: the events that it shows.
//!
//! The page continues with another member if the one that served it dies. So members let each other's pages read
//! `/v1/live`, and nothing else.
//!
//! The files of the page are compiled into the program, and load nothing from other servers. The node asks all members for
//! their status, so the page also works where a browser reaches a single member. The nodes keep the history.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::extract::State;
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use bytes::Bytes;
use futures_util::stream;
use quorate_node::events::LeadershipWatch;
use quorate_node::membership::Members;
use quorate_node::monitoring::{ClusterStatus, History, QuorumStatus};
use serde::Serialize;
use tokio::sync::{Mutex, OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, sleep};

use super::app::App;
use super::authorize::Grant;
use super::error::ApiError;
use super::{RETRY_AFTER_MS, UNBUFFERED, closed};
use crate::groups::GroupsReply;
use crate::path_prefix::without_prefix;
use crate::problems::{Problem, Reports};

/// Maximum number of concurrent event streams.
const STREAMS_MAX: usize = 64;

/// Interval of events. A change of the leader is reported at once.
const PERIOD: Duration = Duration::from_secs(1);

/// Maximum age of an event that several streams share. So the members are asked a few times a second, however many pages
/// are open.
const SHARED_MAX: Duration = Duration::from_millis(250);

/// The past that each event repeats, so that a late event leaves no gap. The second event of a stream has the whole history: the
/// first one should not wait for it.
const RECENT: Duration = Duration::from_secs(10);

/// What the page may load: its own files, and events of any member. Members can join after the page was loaded, so their
/// addresses are not listed.
const CONTENT_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src data:; \
                              connect-src http: https:; base-uri 'none'; form-action 'none'; frame-ancestors 'none'";

/// One script, so that the page needs no further request under a prefix. `page.js` comes last, because it starts the page.
const SCRIPT: &str = concat!(include_str!("page/fleet.js"), include_str!("page/page.js"));

/// State shared by all event streams of a node.
#[derive(Debug, Clone)]
pub(super) struct Live {
    places: Arc<Semaphore>,
    recent: Arc<Newest>,
    whole: Arc<Newest>,
}

/// The newest event of a kind, and when it was made.
type Newest = Mutex<Option<(Instant, Bytes)>>;

/// The data of an event.
#[derive(Serialize)]
struct Shown {
    #[serde(flatten)]
    status: ClusterStatus,
    quorum: QuorumStatus,
    history: History,
    #[serde(skip_serializing_if = "Option::is_none")]
    groups: Option<GroupsReply>,
    problems: Vec<Problem>,
}

/// One event stream.
struct PageEvents {
    app: App,
    grant: Grant,
    leadership: LeadershipWatch,
    sent: u64,
    _place: OwnedSemaphorePermit,
}

/// The files of the page. They contain no data, so they need no permission.
pub(super) fn routes<S: Clone + Send + Sync + 'static>() -> Router<S> {
    let file = |kind: &'static str, text: &'static str| {
        get(async move || {
            let headers = [
                (header::CONTENT_TYPE, kind),
                (header::CONTENT_SECURITY_POLICY, CONTENT_POLICY),
                (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
                (header::REFERRER_POLICY, "no-referrer"),
                (header::CACHE_CONTROL, "no-cache"),
            ];
            (headers, text)
        })
    };
    Router::new()
        .route("/", file("text/html; charset=utf-8", include_str!("page/page.html")))
        .route("/page.css", file("text/css; charset=utf-8", include_str!("page/page.css")))
        .route("/page.js", file("text/javascript; charset=utf-8", SCRIPT))
}

/// Sends the [status of the cluster](quorate_node::monitoring::ClusterStatus), with its quorums and its history, as a server-sent event, each second and
/// when the leader changes.
pub(super) async fn live(State(app): State<App>, grant: Grant, headers: HeaderMap) -> Response {
    let members = app.node.members();
    let mut response = match app.live.places.clone().try_acquire_owned() {
        Ok(place) => {
            let events =
                PageEvents { leadership: app.leadership.clone(), app, grant, sent: 0, _place: place };
            let headers = [(header::CONTENT_TYPE, "text/event-stream")];
            let body = stream::unfold(events, |mut events| async move {
                let event = events.next().await?;
                Some((Ok::<_, Infallible>(event), events))
            });
            (UNBUFFERED, headers, Body::from_stream(body)).into_response()
        }
        Err(_) => {
            let error = format!("{STREAMS_MAX} pages show this node, which is the limit: use another node");
            ApiError::overloaded(RETRY_AFTER_MS, error).into_response()
        }
    };
    share(&mut response, &headers, &members);
    response
}

/// Lets the pages of members send a token with their request for events. Browsers ask for this first.
pub(super) async fn preflight(State(app): State<App>, headers: HeaderMap) -> Response {
    let mut response = StatusCode::NO_CONTENT.into_response();
    response
        .headers_mut()
        .insert(header::ACCESS_CONTROL_ALLOW_HEADERS, HeaderValue::from_static("authorization"));
    share(&mut response, &headers, &app.node.members());
    response
}

/// Lets a browser pass the response to the page that asked for it, if a member served that page.
fn share(response: &mut Response, asked: &HeaderMap, members: &Members) {
    let headers = response.headers_mut();
    headers.insert(header::VARY, HeaderValue::from_static("origin"));
    if let Some(origin) = asked.get(header::ORIGIN)
        && members
            .members
            .iter()
            .any(|member| is_served_at(origin, without_prefix(&member.member.client_addr)))
    {
        headers.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, origin.clone());
    }
}

/// Whether a page with this origin comes from this address. Browsers leave out the standard port.
fn is_served_at(origin: &HeaderValue, address: &str) -> bool {
    let Some((scheme, host)) = origin.to_str().ok().and_then(|origin| origin.split_once("://")) else {
        return false;
    };
    let standard = match scheme {
        "http" => ":80",
        "https" => ":443",
        _ => return false,
    };
    !host.is_empty() && (host == address || address.strip_suffix(standard) == Some(host))
}

impl Default for Live {
    fn default() -> Self {
        Self { places: Arc::new(Semaphore::new(STREAMS_MAX)), recent: Arc::default(), whole: Arc::default() }
    }
}

impl Live {
    /// Returns a function for the number of streams, and their limit.
    pub(super) fn usage(&self) -> impl Fn() -> (usize, usize) + use<> {
        let places = self.places.clone();
        move || (STREAMS_MAX - places.available_permits(), STREAMS_MAX)
    }

    /// The present event.
    async fn event(&self, app: &App, is_whole: bool) -> Bytes {
        let (newest, span) = if is_whole { (&self.whole, Duration::MAX) } else { (&self.recent, RECENT) };
        // The others wait for the one that asks the members, and share its event.
        let mut newest = newest.lock().await;
        if let Some((_, event)) = newest.as_ref().filter(|(taken, _)| taken.elapsed() < SHARED_MAX) {
            return event.clone();
        }
        let groups = async { Some(app.hosted.fleet()?.survey().await.into()) };
        let ((status, quorum), history, groups) =
            tokio::join!(biased; app.node.survey(), app.node.history(span), groups);
        let nodes = status.nodes.iter().map(|node| &node.status).collect();
        let reports =
            Reports { members: &status.members, nodes, quorum: Some(&quorum), groups: groups.as_ref() };
        let problems = reports.problems();

        let status = serde_json::to_string(&Shown { status, quorum, history, groups, problems });
        let event = Bytes::from(format!("data: {}\n\n", status.unwrap_or_else(|error| error.to_string())));
        *newest = Some((Instant::now(), event.clone()));
        event
    }
}

impl PageEvents {
    async fn next(&mut self) -> Option<Bytes> {
        self.sent = self.sent.saturating_add(1);
        if self.sent > 2 {
            tokio::select! {
                biased;
                () = closed(self.app.closing.clone()) => return None,
                Ok(_) = self.leadership.changed() => {}
                () = sleep(PERIOD) => {}
            }
        }
        self.app.authorizer.check(&self.grant).ok()?;
        Some(self.app.live.event(&self.app, self.sent == 2).await)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_pages_of_members_are_trusted() {
        let is_served = |origin: &str, address| is_served_at(&origin.try_into().unwrap(), address);
        assert!(is_served("http://127.0.0.1:7400", "127.0.0.1:7400"));
        assert!(is_served("https://db.example", "db.example:443"));
        assert!(is_served("http://[::1]", "[::1]:80"));
        for origin in ["null", "http://", "http://127.0.0.1", "http://127.0.0.1:74", "file://127.0.0.1:7400"]
        {
            assert!(!is_served(origin, "127.0.0.1:7400"), "{origin}");
            assert!(!is_served(origin, ""), "{origin}");
        }
        assert!(!is_served("http://db.example", "db.example:443"));
    }
}
