//! Client side of a watch: reads server-sent events, and resumes after a lost connection.

use std::collections::VecDeque;
use std::time::Duration;

use hyper::Method;
use tokio::time::{Instant, sleep_until};

use super::{Call, CallKind, Client, ClientError, HttpResponse};
use crate::api::{ErrorBody, EventId, PROGRESS_HEADER, WatchEvent};

/// Maximum size of an event: a pair of the largest size, escaped.
const EVENT_BYTES_MAX: usize = 8 * 1024 * 1024;

/// Maximum size of the events of one revision: the keys of a deletion by prefix, escaped.
const REVISION_BYTES_MAX: usize = 32 * 1024 * 1024;

/// Number of progress intervals without data after which the client tries another server: this one has lost its
/// cluster, or the client has lost the server.
const PERIODS_MAX: u32 = 3;

/// Stream of changes to keys with a prefix. The changes of one revision follow each other, and no error comes between them.
#[derive(Debug)]
pub struct WatchStream {
    client: Client,
    prefix: String,
    after: Option<u64>,
    /// The number of changes after that revision that the caller had before this watch.
    further: usize,
    connection: Option<WatchConnection>,
    buffer: Vec<u8>,
    ready: VecDeque<WatchEvent>,
}

/// Connection to the server that sends the events.
#[derive(Debug)]
struct WatchConnection {
    server: String,
    response: HttpResponse,
    heard: Instant,
    silence_max: Duration,
    /// The changes of a revision whose last one has not arrived yet, and the size of their events.
    begun: Vec<WatchEvent>,
    begun_bytes: usize,
}

/// Content of one server-sent event.
enum Block {
    /// All changes up to this revision were sent, and whether the server has yet to skip some of the next one.
    Progress(u64, bool),
    /// A change after which its revision has more.
    Part(WatchEvent),
    Change(WatchEvent),
    Failed(ErrorBody),
    Nothing,
}

impl WatchStream {
    pub(super) fn new(client: Client, prefix: String, after: Option<EventId>) -> Self {
        let (after, further) = (after.map(|id| id.revision), after.map_or(0, |id| id.further));
        Self { client, prefix, after, further, connection: None, buffer: Vec::new(), ready: VecDeque::new() }
    }

    /// Returns the revision up to which all changes were returned. `None` before the first response, unless the watch was
    /// created with a revision.
    pub fn revision(&self) -> Option<u64> {
        self.ready.front().map(|event| event.revision().saturating_sub(1)).or(self.after)
    }

    /// As [`revision`](Self::revision), with the changes that the watch has skipped because it began within the next revision.
    pub fn position(&self) -> Option<EventId> {
        self.revision().map(|revision| EventId { revision, further: self.further })
    }

    /// Waits until the watch has started on a server, so that no later change is missed.
    ///
    /// # Errors
    ///
    /// [`ClientError`], as for a read.
    pub async fn started(&mut self) -> Result<(), ClientError> {
        while self.after.is_none() {
            self.advance().await?;
        }
        Ok(())
    }

    /// Waits for the next change. If the server disconnects, stops responding or loses its cluster, the watch resumes
    /// after the last revision, on another server if possible.
    ///
    /// Cancellation safe.
    ///
    /// # Errors
    ///
    /// [`ClientError::Refused`] with the code `dropped` if the next changes are no longer kept; else as for a read.
    pub async fn next(&mut self) -> Result<WatchEvent, ClientError> {
        loop {
            if let Some(event) = self.ready.pop_front() {
                return Ok(event);
            }
            self.advance().await?;
        }
    }

    async fn advance(&mut self) -> Result<(), ClientError> {
        let Some(WatchConnection { server, response, heard, silence_max, .. }) = &mut self.connection else {
            self.connection = Some(self.connect().await?);
            self.buffer.clear();
            return Ok(());
        };
        let received = tokio::select! {
            biased;
            chunk = response.chunk() => Ok(chunk),
            () = sleep_until(*heard + *silence_max) => Err("no progress events"),
            () = self.client.service.replaced(server, *heard) => Err("another node leads now"),
        };
        let cause = match received {
            Ok(Ok(Some(chunk))) => {
                *heard = Instant::now();
                self.client.refresh_members();
                self.buffer.extend_from_slice(&chunk);
                return self.take_blocks();
            }
            Ok(Ok(None)) => "the server closed the connection".to_owned(),
            Ok(Err(cause)) => cause,
            Err(cause) => {
                self.client.service.leave(server);
                cause.to_owned()
            }
        };
        tracing::debug!(%server, cause, "the watch was interrupted; reconnecting");
        self.connection = None;
        Ok(())
    }

    /// Connects to a server that still has the changes after the last revision. After a restart, a server has fewer.
    async fn connect(&self) -> Result<WatchConnection, ClientError> {
        let after = self.position().map(|after| after.to_string());
        let mut query = vec![("prefix", self.prefix.as_str())];
        query.extend(after.as_deref().map(|after| ("after", after)));
        let call = Call::new(Method::GET, "/v1/watch", CallKind::Stream).with_query(query);
        let call = &call;
        let read = |server: &str, response: HttpResponse| {
            let period = response.header(PROGRESS_HEADER).and_then(|value| value.parse::<u32>().ok());
            Ok((server.to_owned(), period.ok_or("the progress header is missing")?, response))
        };
        let ask = |member| async move { Client::over(member).send(call, read).await };
        let (server, period, response) = self.client.service.on_any_member(ask).await?;
        let silence_max = Duration::from_millis(period.into()).saturating_mul(PERIODS_MAX);
        Ok(WatchConnection {
            server,
            response,
            heard: Instant::now(),
            silence_max,
            begun: Vec::new(),
            begun_bytes: 0,
        })
    }

    fn take_blocks(&mut self) -> Result<(), ClientError> {
        while let Some(end) = self.buffer.windows(2).position(|pair| pair == b"\n\n") {
            let block: Vec<u8> = self.buffer.drain(..end.saturating_add(2)).collect();
            let parsed = parse(&block).map_err(|cause| self.nonsense(cause))?;
            let Some(WatchConnection { begun, begun_bytes, .. }) = &mut self.connection else { break };
            match parsed {
                Block::Progress(revision, is_part) => {
                    (self.after, self.further) =
                        (self.after.max(Some(revision)), if is_part { self.further } else { 0 });
                }
                Block::Part(_) if *begun_bytes > REVISION_BYTES_MAX => {
                    return Err(self.nonsense(format!("a revision of more than {REVISION_BYTES_MAX} bytes")));
                }
                Block::Part(event) => {
                    *begun_bytes += block.len();
                    begun.push(event);
                }
                Block::Change(event) => {
                    (self.after, self.further, *begun_bytes) = (Some(event.revision()), 0, 0);
                    self.ready.extend(begun.drain(..).chain([event]));
                }
                // Reconnect. The next server reports whether the watch can resume.
                Block::Failed(body) if ["stopped", "too_slow", "dropped"].contains(&body.code.as_str()) => {
                    self.connection = None;
                }
                Block::Failed(body) => return Err(ClientError::Refused(Box::new(body))),
                Block::Nothing => {}
            }
        }
        if self.buffer.len() > EVENT_BYTES_MAX {
            return Err(self.nonsense(format!("an event of more than {EVENT_BYTES_MAX} bytes")));
        }
        Ok(())
    }

    fn nonsense(&self, cause: String) -> ClientError {
        let server = self.connection.as_ref().map(|connection| connection.server.clone()).unwrap_or_default();
        ClientError::Protocol { server, cause }
    }
}

impl WatchEvent {
    /// The revision of the change.
    pub fn revision(&self) -> u64 {
        match self {
            Self::Put(pair) => pair.revision,
            Self::Delete { revision, .. } => *revision,
        }
    }
}

fn parse(block: &[u8]) -> Result<Block, String> {
    let text = std::str::from_utf8(block).map_err(|error| error.to_string())?;
    let mut name = "";
    let mut data = "";
    let mut is_part = false;
    for line in text.lines() {
        if let Some(value) = line.strip_prefix("event:") {
            name = value.trim();
        } else if let Some(value) = line.strip_prefix("data:") {
            data = value.trim_start();
        } else if let Some(value) = line.strip_prefix("id:") {
            is_part = value.contains('-');
        }
    }
    match name {
        "start" | "progress" => data
            .parse()
            .map(|revision| Block::Progress(revision, is_part))
            .map_err(|_| format!("{data:?} is not a revision")),
        "change" => {
            let block = if is_part { Block::Part } else { Block::Change };
            serde_json::from_str(data).map(block).map_err(|error| error.to_string())
        }
        "error" => serde_json::from_str(data).map(Block::Failed).map_err(|error| error.to_string()),
        _ => Ok(Block::Nothing),
    }
}
