//! Append requests on the wire: split to fit a message, several in flight, answered in order.

use std::collections::VecDeque;
use std::iter::Peekable;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures_util::task::AtomicWaker;
use futures_util::{Stream, StreamExt};
use quorate::RaftTypeConfig;
use quorate::entry::RaftEntry;
use quorate::network::Progress;
use quorate::raft::AppendEntriesRequest;
use quorate::rt::nonpoison::Mutex;
use quorate::type_config::alias::{LogIdOf, VoteOf};
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::error::TransportError;
use crate::{codec, wire};

/// Overhead of an entry in a message, in bytes.
const ENTRY_OVERHEAD: usize = 12;
/// Overhead of a request besides its head and entries, in bytes.
const REQUEST_OVERHEAD: usize = 64;
/// Initial size of the buffer for the entries of a message, in bytes.
const BUFFER_MIN: usize = 512;

type Head<C> = (VoteOf<C>, Option<LogIdOf<C>>, Option<LogIdOf<C>>);

/// Returns the encoded form of an entry that keeps it.
pub(crate) type EntryBytes<C> = fn(&<C as RaftTypeConfig>::Entry) -> Option<&Bytes>;
/// See [`PeerService::decode_shared`](crate::PeerService::decode_shared).
pub(crate) type DecodeEntry<C> = fn(&Bytes) -> Option<<C as RaftTypeConfig>::Entry>;

/// A part of a request that fits into one message.
pub(crate) struct RequestPart<C: RaftTypeConfig> {
    pub(crate) message: wire::AppendRequest,
    pub(crate) size: usize,
    pub(crate) last_log_id: Option<LogIdOf<C>>,
    /// Whether the request ends with this part.
    pub(crate) is_final: bool,
}

/// Splits a request into parts. Entries are encoded as they are needed.
pub(crate) struct Cutter<C: RaftTypeConfig> {
    vote: VoteOf<C>,
    leader_commit: Option<LogIdOf<C>>,
    prev_log_id: Option<LogIdOf<C>>,
    entries: Peekable<std::vec::IntoIter<C::Entry>>,
    is_done: bool,
    size_max: usize,
    bytes_of: EntryBytes<C>,
}

impl<C: RaftTypeConfig> Cutter<C> {
    pub(crate) fn new(request: AppendEntriesRequest<C>, size_max: usize, bytes_of: EntryBytes<C>) -> Self {
        Self {
            vote: request.vote,
            leader_commit: request.leader_commit,
            prev_log_id: request.prev_log_id,
            entries: request.entries.into_iter().peekable(),
            is_done: false,
            size_max,
            bytes_of,
        }
    }

    /// Returns the next part; `None` after the last one. A request without entries is one part.
    pub(crate) fn next_part(&mut self) -> Result<Option<RequestPart<C>>, TransportError> {
        if self.is_done {
            return Ok(None);
        }
        let head: Head<C> = (self.vote.clone(), self.prev_log_id.clone(), self.leader_commit.clone());
        let head = codec::encode("an append request", &head)?;
        let mut size = head.len().saturating_add(REQUEST_OVERHEAD);
        // The entries that are encoded here share one buffer.
        let mut buffer = Vec::with_capacity(BUFFER_MIN);
        let mut entries = Vec::with_capacity(self.entries.len());
        while let Some(entry) = self.entries.peek() {
            let start = buffer.len();
            let kept = (self.bytes_of)(entry).cloned();
            if kept.is_none() {
                buffer = codec::append("an entry", entry, buffer)?;
            }
            let range = start..buffer.len();
            let len = kept.as_ref().map_or(range.len(), Bytes::len);
            let with_entry = size.saturating_add(len).saturating_add(ENTRY_OVERHEAD);
            if with_entry > self.size_max {
                if entries.is_empty() {
                    let what = format!("the entry {}", entry.log_id());
                    return Err(TransportError::TooLarge { what, size: len, max: self.size_max });
                }
                break;
            }
            size = with_entry;
            entries.push((kept, range));
            self.prev_log_id = self.entries.next().map(|entry| entry.log_id());
        }
        self.is_done = self.entries.peek().is_none();
        let buffer = Bytes::from(buffer);
        let entries =
            entries.into_iter().map(|(kept, range)| kept.unwrap_or_else(|| buffer.slice(range))).collect();
        let message = wire::AppendRequest { encoding: codec::ENCODING, group: 0, head, entries };
        let last_log_id = self.prev_log_id.clone();
        Ok(Some(RequestPart { message, size, last_log_id, is_final: self.is_done }))
    }
}

pub(crate) fn read_request<C: RaftTypeConfig>(
    message: &wire::AppendRequest,
    decode_entry: DecodeEntry<C>,
) -> Result<AppendEntriesRequest<C>, TransportError> {
    codec::check_encoding(message.encoding)?;
    codec::check_group(message.group)?;
    let (vote, prev_log_id, leader_commit): Head<C> = codec::decode("an append request", &message.head)?;
    let decode = |bytes: &Bytes| decode_entry(bytes).map_or_else(|| codec::decode("an entry", bytes), Ok);
    let entries = message.entries.iter().map(decode).collect::<Result<Vec<C::Entry>, _>>()?;
    Ok(AppendEntriesRequest { vote, prev_log_id, entries, leader_commit })
}

/// Requests in flight between a stream of requests and its responses, limited in number and bytes.
///
/// Different tasks poll the requests and the responses; this is all that they share.
pub(crate) struct AppendWindow<T> {
    state: Mutex<WindowState<T>>,
    count_max: usize,
    bytes_max: usize,
    /// Wakes the request side when there is capacity.
    capacity_freed: AtomicWaker,
    /// Wakes the response side when a request is in flight, or when the requests have failed.
    changed: Notify,
}

struct WindowState<T> {
    in_flight: VecDeque<(T, usize)>,
    bytes: usize,
    /// Since when the oldest request in flight has been waiting for its response.
    waiting_since: Option<Instant>,
    error: Option<TransportError>,
    /// Whether the caller has stopped waiting for responses.
    is_closed: bool,
}

impl<T> AppendWindow<T> {
    pub(crate) fn new(count_max: usize, bytes_max: usize) -> Arc<Self> {
        let state = WindowState {
            in_flight: VecDeque::new(),
            bytes: 0,
            waiting_since: None,
            error: None,
            is_closed: false,
        };
        Arc::new(Self {
            state: Mutex::new(state),
            count_max: count_max.max(1),
            bytes_max,
            capacity_freed: AtomicWaker::new(),
            changed: Notify::new(),
        })
    }

    /// Ready when another request may be pushed. If none is in flight, one of any size may be pushed.
    pub(crate) fn poll_capacity(&self, cx: &Context<'_>) -> Poll<()> {
        let state = self.state.lock();
        let has_capacity = state.in_flight.len() < self.count_max && state.bytes < self.bytes_max;
        if has_capacity || state.in_flight.is_empty() || state.is_closed {
            Poll::Ready(())
        } else {
            // Only now, so that a response wakes no task in vain.
            self.capacity_freed.register(cx.waker());
            Poll::Pending
        }
    }

    /// Ends the requests, because the caller has stopped waiting for responses.
    pub(crate) fn close(&self) {
        self.state.lock().is_closed = true;
        self.capacity_freed.wake();
    }

    fn is_closed(&self) -> bool {
        self.state.lock().is_closed
    }

    pub(crate) fn push(&self, item: T, size: usize) {
        let mut state = self.state.lock();
        state.bytes = state.bytes.saturating_add(size);
        state.in_flight.push_back((item, size));
        state.waiting_since.get_or_insert_with(Instant::now);
        drop(state);
        self.changed.notify_one();
    }

    /// Removes the oldest request in flight, which has been answered.
    pub(crate) fn pop(&self) -> Option<T> {
        let mut state = self.state.lock();
        let (item, size) = state.in_flight.pop_front()?;
        state.bytes = state.bytes.saturating_sub(size);
        state.waiting_since = if state.in_flight.is_empty() { None } else { Some(Instant::now()) };
        drop(state);
        self.capacity_freed.wake();
        Some(item)
    }

    /// Stores the error that ended the requests early.
    pub(crate) fn fail(&self, error: TransportError) {
        self.state.lock().error.get_or_insert(error);
        self.changed.notify_one();
    }

    pub(crate) fn take_error(&self) -> Option<TransportError> {
        self.state.lock().error.take()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.state.lock().in_flight.is_empty()
    }

    /// Completes when requests are in flight, and for the time `limit` no response arrived and no part of a request was
    /// sent.
    pub(crate) async fn stalled(&self, limit: Duration, progress: &Progress) {
        let (mut parts, mut moved) = (progress.count(), None);
        loop {
            let since = self.state.lock().waiting_since.max(moved);
            match since.and_then(|since| since.checked_add(limit)) {
                _ if self.is_empty() => self.changed.notified().await,
                Some(deadline) if deadline > Instant::now() => tokio::time::sleep_until(deadline).await,
                _ if progress.count() == parts => return,
                _ => (parts, moved) = (progress.count(), Some(Instant::now())),
            }
        }
    }
}

/// A request, or a part of one, that was sent but not answered yet.
pub(crate) struct SentPart<C: RaftTypeConfig> {
    pub(crate) last_log_id: Option<LogIdOf<C>>,
    pub(crate) is_final: bool,
}

/// Converts the library's requests into messages. The window limits how many are sent ahead of their responses.
pub(crate) struct AppendEncoder<C: RaftTypeConfig, S> {
    input: S,
    cutter: Option<Cutter<C>>,
    window: Arc<AppendWindow<SentPart<C>>>,
    size_max: usize,
    bytes_of: EntryBytes<C>,
    is_over: bool,
    on_sent: Box<dyn Fn() + Send>,
}

impl<C: RaftTypeConfig, S> AppendEncoder<C, S> {
    pub(crate) fn new(
        input: S,
        window: Arc<AppendWindow<SentPart<C>>>,
        size_max: usize,
        bytes_of: EntryBytes<C>,
        on_sent: impl Fn() + Send + 'static,
    ) -> Self {
        let on_sent = Box::new(on_sent);
        Self { input, cutter: None, window, size_max, bytes_of, is_over: false, on_sent }
    }
}

/// Nothing in it is pinned: the input is `Unpin`, and the rest is plain data.
impl<C: RaftTypeConfig, S> Unpin for AppendEncoder<C, S> {}

impl<C, S> Stream for AppendEncoder<C, S>
where
    C: RaftTypeConfig,
    S: Stream<Item = AppendEntriesRequest<C>> + Unpin,
{
    type Item = wire::AppendRequest;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = &mut *self;
        while !this.is_over {
            std::task::ready!(this.window.poll_capacity(cx));
            if this.window.is_closed() {
                break;
            }
            match this.cutter.as_mut().map(Cutter::next_part) {
                Some(Ok(Some(part))) => {
                    let sent = SentPart { last_log_id: part.last_log_id, is_final: part.is_final };
                    this.window.push(sent, part.size);
                    (this.on_sent)();
                    return Poll::Ready(Some(part.message));
                }
                Some(Err(error)) => {
                    this.window.fail(error);
                    this.is_over = true;
                }
                Some(Ok(None)) | None => match std::task::ready!(this.input.poll_next_unpin(cx)) {
                    Some(request) => this.cutter = Some(Cutter::new(request, this.size_max, this.bytes_of)),
                    None => this.is_over = true,
                },
            }
        }
        Poll::Ready(None)
    }
}

/// Converts a peer's messages into requests for the library. A message that cannot be read ends the stream, and the
/// window stores its error.
pub(crate) struct AppendDecoder<C: RaftTypeConfig, S> {
    messages: S,
    window: Arc<AppendWindow<()>>,
    is_over: bool,
    decode_entry: DecodeEntry<C>,
}

impl<C: RaftTypeConfig, S> AppendDecoder<C, S> {
    pub(crate) fn new(messages: S, window: Arc<AppendWindow<()>>, decode_entry: DecodeEntry<C>) -> Self {
        Self { messages, window, is_over: false, decode_entry }
    }
}

impl<C, S> Stream for AppendDecoder<C, S>
where
    C: RaftTypeConfig,
    S: Stream<Item = Result<wire::AppendRequest, TransportError>> + Unpin,
{
    type Item = AppendEntriesRequest<C>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = &mut *self;
        if this.is_over {
            return Poll::Ready(None);
        }
        std::task::ready!(this.window.poll_capacity(cx));
        let error = match std::task::ready!(this.messages.poll_next_unpin(cx)) {
            Some(Ok(message)) => match read_request(&message, this.decode_entry) {
                Ok(request) => {
                    let size =
                        message.entries.iter().fold(0, |sum: usize, entry| sum.saturating_add(entry.len()));
                    this.window.push((), size);
                    return Poll::Ready(Some(request));
                }
                Err(error) => Some(error),
            },
            Some(Err(error)) => Some(error),
            None => None,
        };
        this.is_over = true;
        if let Some(error) = error {
            this.window.fail(error);
        }
        Poll::Ready(None)
    }
}
