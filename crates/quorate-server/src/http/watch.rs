//! `/v1/watch`: changes as server-sent events. All slow clients share one memory limit.
//!
//! The id of an event is the revision up to which the client then has all changes. A client that reconnects sends the last
//! id that it has seen in the header `Last-Event-ID`, as browsers do, and continues there. Within a revision with
//! several changes, the id also counts those that were sent: `41-2` is two changes after revision 41.
//!
//! The name of a change event comes last. If an event has to be cut off in the middle, the server ends it with a name
//! that no client knows, and with the id of the event before. Clients then ignore it, and read the next event as usual.

use std::collections::{BTreeMap, VecDeque};
use std::convert::Infallible;
use std::fmt::{self, Write as _};
use std::mem;
use std::num::ParseIntError;
use std::pin::Pin;
use std::str::FromStr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use axum::body::Body;
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use futures_util::FutureExt as _;
use futures_util::stream::{self, Stream};
use quorate_node::Node;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::app::{App, Caller};
use super::authorize::Grant;
use super::error::ApiError;
use super::query::Params;
use super::{RETRY_AFTER_MS, UNBUFFERED, closed};
use crate::access::AccessError;
use crate::api::{Blob, PROGRESS_HEADER, Pair, TIMEOUT_HEADER, WatchEvent};
use crate::budget::Buffer;
use crate::machine::Readable;
use crate::watch::{Change, WatchError, Watcher};

/// Maximum number of concurrent watches.
const WATCHES_MAX: usize = 1024;

/// Maximum number of bytes that all watches together buffer for their clients.
const UNREAD_BYTES_MAX: usize = 32 * 1024 * 1024;

/// Number of bytes passed to a connection at a time. After that, they can no longer be dropped to free memory.
const PIECE_BYTES: usize = 16 * 1024;

/// Interval of progress events.
const PROGRESS_PERIOD: Duration = Duration::from_secs(2);

/// The header with which a client of server-sent events continues.
const LAST_EVENT_ID: &str = "last-event-id";

/// State shared by all watches of a node.
#[derive(Debug, Clone)]
pub(super) struct Watches {
    places: Arc<Semaphore>,
    unread: Arc<Unread>,
}

/// The id of an event: the client has all changes up to a revision, and some of the next revision that it watches.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct EventId {
    pub(super) revision: u64,
    further: usize,
}

/// Events that clients have not read yet.
#[derive(Debug, Default)]
struct Unread(Mutex<Pages>);

/// Pages by number. The lowest number belongs to the watch that has been reading its page for the longest time.
#[derive(Debug, Default)]
struct Pages {
    next: u64,
    bytes: usize,
    texts: BTreeMap<u64, Bytes>,
}

/// One or more events that the client has not read yet. Dropping the page frees its memory.
struct Page {
    unread: Arc<Unread>,
    number: u64,
    sent: usize,
    /// Where each event that was not sent completely ends in the text, and its id.
    ends: VecDeque<(usize, EventId)>,
}

/// The text of one or more events.
#[derive(Debug, Default)]
struct Text {
    text: String,
    ends: VecDeque<(usize, EventId)>,
}

/// Event stream of one watch.
struct Events {
    app: App,
    grant: Grant,
    watcher: Watcher,
    page: Option<Page>,
    /// The id of the last event that was sent completely.
    last_id: EventId,
    /// Number of changes of the first revision that the client has from an earlier watch.
    known: usize,
    /// See [`needs_single_changes`].
    is_single: bool,
    /// Whether the page ends before a revision that such a client cannot follow.
    is_blocked: bool,
    confirmed: Pin<Box<dyn Future<Output = bool> + Send>>,
    ended: bool,
    _place: OwnedSemaphorePermit,
}

/// Sends changes as server-sent events. The last event has the type `error`.
pub(super) async fn watch(
    State(app): State<App>,
    Caller(node): Caller,
    grant: Grant,
    headers: HeaderMap,
    uri: Uri,
) -> Result<Response, ApiError> {
    let (prefix, after) = watched(&uri)?;
    // A browser repeats the parameter of its first request.
    let after = last_event(&headers)?.or(after);
    let Ok(place) = app.watches.places.clone().try_acquire_owned() else {
        let error = format!("this node has {WATCHES_MAX} watches, which is the limit: use another node");
        return Err(ApiError::overloaded(RETRY_AFTER_MS, error));
    };
    // Linearizable: the watch starts after every write acknowledged before, and not on a node that lost its cluster.
    let client = grant.clone();
    let start = move |state: &dyn Readable| {
        let watch = || client.view(state)?.watch(&prefix, after.map(|after| after.revision));
        Ok::<_, AccessError>((watch()?, watch()?, state.revision()))
    };
    let (watcher, mut ahead, newest) = node.query(false, start).await??;
    watcher.check()?;
    let (known, is_single) = (after.map_or(0, |after| after.further), needs_single_changes(&headers));
    let last_id = EventId { revision: watcher.revision(), further: known };
    if last_id.revision > newest {
        return Err(unknown_revision(last_id.revision, newest));
    }
    if is_single && ahead.next().now_or_never().transpose()?.is_some_and(|changes| singles(&changes) == 0) {
        return Err(several_changes());
    }
    let page = Some(app.watches.unread.keep(Text::of_start(last_id)));
    let confirmed = confirm(Node::clone(&app.node));
    let events = Events {
        app,
        grant,
        watcher,
        page,
        last_id,
        known,
        is_single,
        is_blocked: false,
        confirmed,
        ended: false,
        _place: place,
    };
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

/// Whether this is the Rust client of a version without transactions, which sends a timeout and no user agent. It ignores ids,
/// and resumes after the revision of its last change. So a connection that breaks within a revision would lose the rest unnoticed.
fn needs_single_changes(headers: &HeaderMap) -> bool {
    headers.contains_key(TIMEOUT_HEADER) && !headers.contains_key(header::USER_AGENT)
}

/// The number of changes before the first revision that has several.
fn singles(changes: &[Change]) -> usize {
    revisions(changes).take_while(|changes| changes.len() == 1).count()
}

fn revisions(changes: &[Change]) -> impl Iterator<Item = &[Change]> {
    changes.chunk_by(|one, next| one.revision == next.revision)
}

fn several_changes() -> ApiError {
    let error = "the next revision has several changes, which this client cannot follow: read the range again, and watch from \
                 its revision; a newer client, or one that sends a user-agent, gets such changes";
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
        node.read_within(|_| (), PROGRESS_PERIOD).await.is_ok()
    })
}

impl Events {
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
            if let Some(page) = &mut self.page {
                let piece = page.piece();
                self.last_id = page.last_id().unwrap_or(self.last_id);
                match piece {
                    Ok(Some(piece)) => return Some(piece),
                    Ok(None) => self.page = None,
                    Err(error) => return Some(self.end(error)),
                }
            }
            if self.ended {
                return None;
            }
            if self.is_blocked {
                return Some(self.end(several_changes()));
            }
            let text = tokio::select! {
                biased;
                () = closed(self.app.closing.clone()) => return Some(self.end(WatchError::Stopped)),
                error = self.app.authorizer.revoked(&self.grant) => return Some(self.end(error)),
                _ = self.app.node.stopped() => return Some(self.end(WatchError::Stopped)),
                changes = self.watcher.next() => match changes {
                    Ok(changes) => {
                        let count = if self.is_single { singles(&changes) } else { changes.len() };
                        self.is_blocked = count < changes.len();
                        Text::of_changes(changes.get(..count).unwrap_or_default(), mem::take(&mut self.known))
                    }
                    Err(error) => return Some(self.end(error)),
                },
                is_confirmed = &mut self.confirmed => {
                    self.confirmed = confirm(Node::clone(&self.app.node));
                    if !is_confirmed {
                        continue;
                    }
                    Text::of_progress(EventId { revision: self.watcher.revision(), further: self.known })
                }
            };
            self.page = Some(self.app.watches.unread.keep(text));
        }
    }

    /// Returns the last event, which contains the reason for the end.
    fn end(&mut self, error: impl Into<ApiError>) -> Bytes {
        (self.page, self.ended) = (None, true);
        let body = error.into().body();
        let data = serde_json::to_string(&body).unwrap_or(body.error);
        Bytes::from(format!("{}event: error\ndata: {data}\n\n", cut(self.last_id)))
    }
}

/// Ends an event that may have been cut off, so that clients ignore it and its id.
fn cut(last_id: EventId) -> String {
    format!("\nevent: cut\nid: {last_id}\n\n")
}

impl FromStr for EventId {
    type Err = ParseIntError;

    fn from_str(text: &str) -> Result<Self, ParseIntError> {
        let (revision, further) = text.split_once('-').unwrap_or((text, "0"));
        Ok(Self { revision: revision.parse()?, further: further.parse()? })
    }
}

impl fmt::Display for EventId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self { revision, further: 0 } => write!(f, "{revision}"),
            Self { revision, further } => write!(f, "{revision}-{further}"),
        }
    }
}

impl Default for Watches {
    fn default() -> Self {
        Self { places: Arc::new(Semaphore::new(WATCHES_MAX)), unread: Arc::default() }
    }
}

impl Unread {
    /// Buffers a text until its client has read it. Beyond the limit, the slowest watch loses its page and ends.
    fn keep(self: &Arc<Self>, Text { text, ends }: Text) -> Page {
        let text = Bytes::from(text.into_boxed_str().into_boxed_bytes());
        let mut pages = self.lock();
        let number = pages.next;
        pages.next = number.saturating_add(1);
        pages.bytes = pages.bytes.saturating_add(text.len());
        pages.texts.insert(number, text);
        while pages.bytes > Buffer::Events.bytes(UNREAD_BYTES_MAX) && pages.texts.len() > 1 {
            pages.remove_first();
        }
        Page { unread: self.clone(), number, sent: 0, ends }
    }

    fn lock(&self) -> MutexGuard<'_, Pages> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Pages {
    fn remove_first(&mut self) {
        if let Some((_, text)) = self.texts.pop_first() {
            self.bytes = self.bytes.saturating_sub(text.len());
        }
    }
}

impl Page {
    /// Returns the next part of the text, if there is more.
    fn piece(&mut self) -> Result<Option<Bytes>, WatchError> {
        let text = self.unread.lock().texts.get(&self.number).cloned().ok_or(WatchError::TooSlow)?;
        let rest = text.get(self.sent..).unwrap_or_default();
        if rest.is_empty() {
            return Ok(None);
        }
        // Cut between two characters, so that the client gets valid UTF-8 even if nothing follows.
        let is_inside = |at: &usize| rest.get(*at).is_some_and(|byte| byte & 0xc0 == 0x80);
        let end = (0..=PIECE_BYTES.min(rest.len())).rev().find(|at| !is_inside(at)).unwrap_or(rest.len());
        self.sent = self.sent.saturating_add(end);
        // Copy the bytes: a slice would keep the whole text in memory.
        Ok(Some(Bytes::copy_from_slice(rest.get(..end).unwrap_or_default())))
    }

    /// The id of the last event that was completed since the last call.
    fn last_id(&mut self) -> Option<EventId> {
        // If only the last line break is missing, that of `cut` completes the event.
        let sent = self.sent.saturating_add(1);
        let unsent = self.ends.partition_point(|(end, _)| *end <= sent);
        self.ends.drain(..unsent).next_back().map(|(_, id)| id)
    }
}

impl Drop for Page {
    fn drop(&mut self) {
        let mut pages = self.unread.lock();
        if let Some(text) = pages.texts.remove(&self.number) {
            pages.bytes = pages.bytes.saturating_sub(text.len());
        }
    }
}

impl Text {
    /// The events for whole revisions, without the first `known` changes of the first one.
    fn of_changes(changes: &[Change], mut known: usize) -> Self {
        let mut text = Self::default();
        for changes in revisions(changes) {
            for (number, change) in (1..).zip(changes).skip(mem::take(&mut known)) {
                let (key, revision) = (change.key.to_string(), change.revision);
                let id = match number == changes.len() {
                    true => EventId { revision, further: 0 },
                    false => EventId { revision: revision.saturating_sub(1), further: number },
                };
                let event = match &change.value {
                    Some(bytes) => WatchEvent::Put(Pair { key, value: Blob::from(&**bytes), revision }),
                    None => WatchEvent::Delete { key, revision },
                };
                let data = serde_json::to_string(&event).unwrap_or_else(|error| error.to_string());
                text.add(format_args!("data: {data}\nid: {id}\nevent: change\n\n"), id);
            }
        }
        text
    }

    /// The first event, and one that has an id: a client may lose its connection before the first change.
    fn of_start(id: EventId) -> Self {
        let mut text =
            Self { text: format!("event: start\ndata: {}\n\n", id.revision), ends: VecDeque::new() };
        text.add_progress(id);
        text
    }

    fn of_progress(id: EventId) -> Self {
        let mut text = Self::default();
        text.add_progress(id);
        text
    }

    fn add_progress(&mut self, id: EventId) {
        self.add(format_args!("id: {id}\nevent: progress\ndata: {}\n\n", id.revision), id);
    }

    fn add(&mut self, event: fmt::Arguments<'_>, id: EventId) {
        // Writing to a string does not fail.
        let _ = self.text.write_fmt(event);
        self.ends.push_back((self.text.len(), id));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn text(page: &mut Page) -> Result<String, WatchError> {
        let mut text = String::new();
        while let Some(piece) = page.piece()? {
            assert!(piece.len() <= PIECE_BYTES);
            text.push_str(std::str::from_utf8(&piece).unwrap());
        }
        Ok(text)
    }

    impl From<String> for Text {
        fn from(text: String) -> Self {
            Self { text, ends: VecDeque::new() }
        }
    }

    /// What a browser makes of a stream: the revisions of the changes that it reports, and the id with which it reconnects.
    fn browse(stream: &str) -> (Vec<u64>, Option<u64>) {
        let (mut changes, mut last_id, mut id) = (Vec::new(), None, None);
        let (mut name, mut data) = ("", "");
        for line in stream.lines() {
            match line.split_once(": ") {
                Some(("id", value)) => id = value.parse().ok(),
                Some(("event", value)) => name = value,
                Some(("data", value)) => data = value,
                _ if line.is_empty() => {
                    last_id = id;
                    if name == "change" && !data.is_empty() {
                        changes.extend(id);
                    }
                    (name, data) = ("", "");
                }
                _ => {}
            }
        }
        (changes, last_id)
    }

    /// The client would otherwise reconnect after a change that it has ignored.
    #[test]
    fn a_change_that_was_cut_off_does_not_keep_its_id() {
        let unread = Arc::new(Unread::default());
        let change =
            |revision, bytes| Change { key: "k".into(), value: Some(vec![b'v'; bytes].into()), revision };
        // The first value moves the rest, so that each byte of an event is once the last one that was sent.
        let (mut complete, mut partial) = (0, 0);
        for moved in 0..200 {
            let changes =
                (101..300).map(|revision| change(revision, if revision == 101 { moved } else { 10 }));
            let mut page = unread.keep(Text::of_changes(&changes.collect::<Vec<_>>(), 0));
            let piece = page.piece().unwrap().unwrap();
            let last_id = page.last_id().unwrap();
            let piece = std::str::from_utf8(&piece).unwrap();
            let (changes, reconnects) = browse(&format!("{piece}{}", cut(last_id)));
            let last_id = last_id.revision;
            assert_eq!((changes.last().copied(), reconnects), (Some(last_id), Some(last_id)), "{moved}");
            assert!(changes.is_sorted() && changes.len() as u64 == last_id - 100);
            let is_complete = piece.ends_with("\n\n");
            (complete, partial) = (complete + u32::from(is_complete), partial + u32::from(!is_complete));
        }
        assert!(complete > 0 && partial > 100, "{complete} {partial}");
    }

    #[test]
    fn a_page_is_read_in_pieces_and_then_forgotten() {
        let unread = Arc::new(Unread::default());
        let long = "й".repeat(PIECE_BYTES) + "x";
        let mut page = unread.keep(long.clone().into());
        assert_eq!(text(&mut page), Ok(long));
        drop(page);
        let pages = unread.lock();
        assert_eq!((pages.bytes, pages.texts.len()), (0, 0));
    }

    #[test]
    fn the_slowest_watch_makes_room_for_the_others() {
        let unread = Arc::new(Unread::default());
        let page = || unread.keep("x".repeat(UNREAD_BYTES_MAX / 4).into());
        let (mut slowest, quick) = (page(), page());
        assert_eq!(slowest.piece().unwrap().unwrap().len(), PIECE_BYTES);
        drop(quick);
        let mut others = [page(), page(), page()];
        assert!(slowest.piece().is_ok(), "there is room for four");
        let mut last = page();
        assert_eq!(slowest.piece(), Err(WatchError::TooSlow));
        assert!(others.iter_mut().chain([&mut last]).all(|page| page.piece().is_ok()));
        assert!(unread.lock().bytes <= UNREAD_BYTES_MAX);
    }

    #[test]
    fn a_single_event_always_has_room() {
        let unread = Arc::new(Unread::default());
        let mut page = unread.keep("x".repeat(UNREAD_BYTES_MAX + 1).into());
        assert!(page.piece().is_ok());
    }
}
