//! Writes that clients repeat until they are answered, and a counter that shows whether each was applied once.

use bytes::Bytes;
use quorate::sessions;
use quorate_server::machine::{self, Expect, Response};

use crate::library::client::{Answer, Client, Ended, Request};
use crate::library::types::Types;

/// How often a client repeats a write before it gives up.
const REPEATS_MAX: u64 = 12;
/// The key of the counter. No other operation uses it.
const COUNTER: &str = "counter";

/// The calls that increment the counter.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Calls {
    pub done: u64,
    /// Calls in progress, and those whose outcome is unknown.
    pub open: u64,
}

/// The ids for the writes of one client.
pub struct Ids {
    sessions: sessions::Client,
    /// A log index that some node has applied; 0 if the client knows none.
    applied: u64,
    /// The counter, as this client last knew it.
    counter: Option<u64>,
}

impl Ids {
    pub fn new(client: u64) -> Self {
        Self { sessions: sessions::Client::new(client), applied: 0, counter: None }
    }
}

impl<C: Types> Client<C> {
    /// Sends a write. With [`Habits::repeats`](crate::library::client::Habits::repeats), sends it with the same id until it
    /// is answered.
    pub(super) async fn ask_write(&mut self, command: machine::Command) -> Ended<C> {
        if !self.habits.repeats {
            return self.ask(Request::Write(command, None), None).await;
        }
        let Some(mut ids) = self.ids.take() else { return Ended::NotDone };
        let mut request = ids.sessions.begin(ids.applied);
        let mut ended = Ended::NotDone;
        for _ in 0..REPEATS_MAX {
            ended = match self.ask(Request::Write(command.clone(), Some(request.id())), None).await {
                Ended::With(Answer::Expired(index)) => {
                    ids.applied = ids.applied.max(index);
                    if request.expired(index) {
                        continue;
                    }
                    Ended::Open
                }
                Ended::Open => {
                    // Nodes do not propose a write whose id names no log index.
                    if request.id().after > 0 {
                        request.unanswered();
                    }
                    continue;
                }
                Ended::NotDone if request.is_in_doubt() => continue,
                ended => ended,
            };
            break;
        }
        if request.is_in_doubt() && matches!(ended, Ended::NotDone) {
            ended = Ended::Open;
        }
        drop(request);
        self.ids = Some(ids);
        ended
    }

    /// Adds one to the counter, if it still has the value that this client knows.
    pub(super) async fn count(&mut self) {
        let known = self.ids.as_ref().and_then(|ids| ids.counter);
        let next = known.unwrap_or(0) + 1;
        let expect = known.map_or(Expect::Absent, |known| Expect::Value(encoded(known)));
        let command = machine::Command::Cas { key: COUNTER.to_owned(), expect, value: encoded(next) };
        self.history.counted(|calls| calls.open += 1);
        let ended = self.ask_write(command).await;
        let is_done = matches!(ended, Ended::With(Answer::Written(Response::Written { .. })));
        self.history.counted(|calls| {
            calls.open -= u64::from(matches!(ended, Ended::With(Answer::Written(_)) | Ended::NotDone));
            calls.done += u64::from(is_done);
        });
        let now = match ended {
            _ if is_done => Some(next),
            Ended::With(Answer::Written(_)) => self.counter().await.unwrap_or(known),
            _ => known,
        };
        if let Some(ids) = &mut self.ids {
            ids.counter = now;
        }
    }

    /// Reads the counter. `None` without an answer.
    pub async fn counter(&mut self) -> Option<Option<u64>> {
        match self.ask(Request::Read { key: COUNTER.to_owned(), lease: false }, None).await {
            Ended::With(Answer::Value(value)) => Some(value.map(|bytes| decoded(&bytes))),
            _ => None,
        }
    }
}

fn encoded(count: u64) -> Bytes {
    Bytes::copy_from_slice(&count.to_le_bytes())
}

fn decoded(bytes: &Bytes) -> u64 {
    bytes.first_chunk().map_or(0, |bytes| u64::from_le_bytes(*bytes))
}
