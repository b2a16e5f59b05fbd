//! `/v1/watch`: changes as server-sent events.
//!
//! The id of an event is the revision up to which the client then has all changes. A client that reconnects sends the last
//! id that it has seen in the header `Last-Event-ID`, as browsers do, and continues there. Within a revision with
//! several changes, the id also counts those that were sent: `41-2` is two changes after revision 41.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::mem;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use futures_util::stream::{self, Stream};
use quorate_node::{Node, ReadError};
use quorate_service::extension::http::UNBUFFERED;

use super::app::{KvApp, KvCaller};
use super::authorize::KvGrant;
use super::error::ApiError;
use super::events::{EventPage, EventText, UnreadEvents, cut};
use super::places::{StreamPlace, StreamPlaces};
use super::query::Params;
use crate::access::AccessError;
use crate::api::{EventId, PROGRESS_HEADER};
use crate::machine::Readable;
use crate::watch::{WatchError, Watcher};

/// Maximum number of concurrent watches.
const WATCHES_MAX: usize = 1024;

/// Interval of progress events.
const PROGRESS_PERIOD: Duration = Duration::from_secs(2);

/// The header with which a client of server-sent events continues.
const LAST_EVENT_ID: &str = "last-event-id";

/// State shared by all watches of a node.
#[derive(Debug, Clone)]
pub(super) struct KeyWatches {
    places: StreamPlaces,
    unread: Arc<UnreadEvents>,
}

/// Event stream of one watch.
struct WatchEvents {
    app: KvApp,
    grant: KvGrant,
    watcher: Watcher,
    pages: VecDeque<EventPage>,
    /// The id of the last event that was sent completely.
    last_id: EventId,
    /// Number of changes of the first revision that the client has from an earlier watch.
    known: usize,
    confirmed: Pin<Box<dyn Future<Output = bool> + Send>>,
    ended: bool,
    _place: StreamPlace,
}

/// Sends changes as server-sent events. The last event has the type `error`.
pub(super) async fn watch(
    State(app): State<KvApp>,
    KvCaller(node): KvCaller,
    grant: KvGrant,
    headers: HeaderMap,
    uri: Uri,
) -> Result<Response, ApiError> {
    let (prefix, after) = watched(&uri)?;
    // A browser repeats the parameter of its first request.
    let after = last_event(&headers)?.or(after);
    let place = app.watches.places.admit(grant.id())?;
    // Linearizable: the watch starts after every write acknowledged before, and not on a node that lost its cluster.
    let client = grant.clone();
    let start = move |state: &dyn Readable| {
        let watcher = client.view(state)?.watch(&prefix, after.map(|after| after.revision))?;
        Ok::<_, AccessError>((watcher, state.revision()))
    };
    let (watcher, newest) = node.query(false, start).await??;
    watcher.check()?;
    let known = after.map_or(0, |after| after.further);
    let last_id = EventId { revision: watcher.revision(), further: known };
    if last_id.revision > newest {
        return Err(unknown_revision(last_id.revision, newest));
    }
    let pages = [app.watches.unread.keep(EventText::of_start(last_id))].into();
    let confirmed = confirm(Node::clone(&app.node));
    let events =
        WatchEvents { app, grant, watcher, pages, last_id, known, confirmed, ended: false, _place: place };
    let headers = [
        (header::CONTENT_TYPE.as_str(), "text/event-stream".to_owned()),
        (PROGRESS_HEADER, PROGRESS_PERIOD.as_millis().to_string()),
    ];
    Ok((UNBUFFERED, headers, Body::from_stream(events.stream())).into_response())
}

/// The error for a watch after a revision that does not exist. To wait for it would miss all changes until then.
fn unknown_revision(after: u64, newest: u64) -> ApiError {
    let error = format!(
        "there is no revision {after}, the newest is {newest}: it belongs to another cluster, or to one that was erased; \
         read the range again, and watch from its revision"
    );
    ApiError::new(StatusCode::GONE, "dropped", error)
}

/// The id of the last event that the client has seen, if it reconnects.
fn last_event(headers: &HeaderMap) -> Result<Option<EventId>, ApiError> {
    let Some(value) = headers.get(LAST_EVENT_ID).filter(|value| !value.is_empty()) else { return Ok(None) };
    let id = value.to_str().ok().and_then(|value| value.trim().parse().ok());
    id.map(Some).ok_or_else(|| {
        ApiError::invalid(format!("{LAST_EVENT_ID} is {value:?}: give the id of an event of this server"))
    })
}

/// Parses the prefix to watch, and the revision or the event to start after.
pub(super) fn watched(uri: &Uri) -> Result<(String, Option<EventId>), ApiError> {
    let mut params = Params::of(uri)?;
    let prefix = params.take("prefix").unwrap_or_default();
    let invalid =
        |text| ApiError::invalid(format!("after is {text:?}: give a whole number, or the id of an event"));
    let after = params.take("after").map(|text| text.parse().map_err(|_| invalid(text))).transpose()?;
    params.finish()?;
    Ok((prefix, after))
}

/// Waits for one progress interval, and returns whether the node still has contact to its cluster. Without contact, a
/// watch would miss changes unnoticed.
fn confirm(node: Node<()>) -> Pin<Box<dyn Future<Output = bool> + Send>> {
    Box::pin(async move {
        tokio::time::sleep(PROGRESS_PERIOD).await;
        node.with_timeout(PROGRESS_PERIOD).read(|_| ()).await.is_ok()
    })
}

impl WatchEvents {
    fn stream(self) -> impl Stream<Item = Result<Bytes, Infallible>> + Send {
        stream::unfold(self, |mut events| async move {
            let piece = events.next().await?;
            Some((Ok(piece), events))
        })
    }

    async fn next(&mut self) -> Option<Bytes> {
        loop {
            // Nothing is sent after the token was revoked, not even changes from before. A change that was applied after the
            // revocation is always found by this check, because the tokens change first.
            if !self.ended
                && let Err(error) = self.app.authorizer.check(&self.grant)
            {
                return Some(self.end(error));
            }
            if !self.ended && !self.app.node.is_serving() {
                // After this code, clients continue on another member.
                return Some(self.end(ApiError::unavailable("stopped", ReadError::Diverged)));
            }
            while let Some(page) = self.pages.front_mut() {
                let piece = page.piece();
                self.last_id = page.last_id().unwrap_or(self.last_id);
                match piece {
                    Ok(Some(piece)) => return Some(piece),
                    Ok(None) => drop(self.pages.pop_front()),
                    Err(error) => return Some(self.end(error)),
                }
            }
            if self.ended {
                return None;
            }
            let unread = self.app.watches.unread.clone();
            let pages = tokio::select! {
                biased;
                () = self.app.service.closed() => return Some(self.stop()),
                error = self.app.authorizer.revoked(&self.grant) => return Some(self.end(error)),
                _ = self.app.node.stopped() => return Some(self.stop()),
                changes = self.watcher.next() => match changes {
                    Ok(changes) => unread.keep_changes(&changes, mem::take(&mut self.known)),
                    Err(error) => return Some(self.end(error)),
                },
                is_confirmed = &mut self.confirmed => {
                    self.confirmed = confirm(Node::clone(&self.app.node));
                    if !is_confirmed {
                        continue;
                    }
                    vec![unread.keep(EventText::of_progress(self.position()))]
                }
            };
            self.pages = pages.into();
        }
    }

    /// What the client has once it has read all pages.
    fn position(&self) -> EventId {
        EventId { revision: self.watcher.revision(), further: self.known }
    }

    /// Ends the watch because the node stops. The last events report the position: after a restart, the node has no earlier changes, and
    /// could not tell that they were all of other keys.
    fn stop(&mut self) -> Bytes {
        self.last_id = self.position();
        let progress = self.app.watches.unread.keep(EventText::of_progress(self.last_id)).piece();
        [progress.ok().flatten().unwrap_or_default(), self.end(WatchError::Stopped)].concat().into()
    }

    /// Returns the last event, which contains the reason for the end.
    fn end(&mut self, error: impl Into<ApiError>) -> Bytes {
        (self.pages, self.ended) = (VecDeque::new(), true);
        let body = error.into().body();
        let data = serde_json::to_string(&body).unwrap_or(body.error);
        Bytes::from(format!("{}event: error\ndata: {data}\n\n", cut(self.last_id)))
    }
}

impl Default for KeyWatches {
    fn default() -> Self {
        Self { places: StreamPlaces::new("watches", WATCHES_MAX), unread: Arc::default() }
    }
}

impl KeyWatches {
    pub(super) fn show_limits(&self, node: &Node<()>) {
        let (places, unread) = (self.places.clone(), self.unread.clone());
        node.watch_limit("watches", "spread the watches over more members", move || places.usage());
        node.watch_limit("unread_event_bytes", "the slowest watches end at the limit", move || {
            unread.usage()
        });
    }
}
