//! Clients that wait for entries to be applied.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use crate::engine::state::{Engine, EngineState};
use crate::engine::sync::take_front;
use crate::errors::ClientWriteError;
use crate::log_id::LogIdOptionExt;
use crate::runtime::AsyncRuntime;
use crate::type_config::{RaftTypeConfig, TypeConfigExt};
use crate::types::responder::{CoreResponder, UserResponder};

/// Waiting clients of consecutive log entries, oldest first.
///
/// Entries without a client, such as blank ones, have `None`.
pub(crate) struct Clients<C: RaftTypeConfig> {
    first: u64,
    waiting: VecDeque<Option<CoreResponder<C>>>,
    /// Responders that were not notified of the commit yet, with the index of their entry.
    uncommitted: VecDeque<(u64, UserResponder<C>)>,
}

impl<C: RaftTypeConfig> Clients<C> {
    pub(crate) fn new() -> Self {
        Self { first: 0, waiting: VecDeque::new(), uncommitted: VecDeque::new() }
    }

    /// Number of entries, with or without a client.
    pub(crate) fn len(&self) -> usize {
        self.waiting.len()
    }

    /// Adds the client of the entry at `index`, which must be greater than all earlier ones.
    pub(crate) fn push(&mut self, index: u64, client: Option<CoreResponder<C>>) {
        if self.waiting.is_empty() {
            self.first = index;
        }
        while self.end() < index {
            self.waiting.push_back(None);
        }
        if let Some(responder) = client.as_ref().and_then(CoreResponder::user) {
            self.uncommitted.push_back((index, responder.clone()));
        }
        self.waiting.push_back(client);
    }

    /// Whether any responder was not notified of the commit yet.
    pub(crate) fn await_commits(&self) -> bool {
        !self.uncommitted.is_empty()
    }

    /// Removes and returns the first responder whose entry is below `end`, with the index of the entry. Each responder
    /// is returned once.
    pub(crate) fn take_committed(&mut self, end: u64) -> Option<(u64, UserResponder<C>)> {
        let committed = self.uncommitted.front().is_some_and(|(index, _)| *index < end);
        if committed { self.uncommitted.pop_front() } else { None }
    }

    /// Removes and returns the clients of the entries up to and including `last`.
    pub(crate) fn take_upto(&mut self, last: u64) -> Taken<C> {
        while self.take_committed(last.saturating_add(1)).is_some() {}
        let waiting = take_front(&mut self.waiting, last.saturating_add(1).saturating_sub(self.first));
        let first = self.first;
        self.first = first.saturating_add(waiting.len() as u64);
        Taken { first, waiting }
    }

    /// Removes and returns the clients of the entries from `index` on.
    pub(crate) fn take_from(&mut self, index: u64) -> Vec<CoreResponder<C>> {
        self.uncommitted.truncate(self.uncommitted.partition_point(|(at, _)| *at < index));
        let keep = index.saturating_sub(self.first).min(self.waiting.len() as u64);
        self.waiting.split_off(keep as usize).into_iter().flatten().collect()
    }

    fn end(&self) -> u64 {
        self.first.saturating_add(self.waiting.len() as u64)
    }
}

/// Clients of a range of entries that is being applied.
pub(crate) struct Taken<C: RaftTypeConfig> {
    first: u64,
    waiting: VecDeque<Option<CoreResponder<C>>>,
}

impl<C: RaftTypeConfig> Taken<C> {
    /// Number of entries, with or without a client.
    pub(crate) fn len(&self) -> usize {
        self.waiting.len()
    }

    /// Returns the client of the entry at `index`. Call this with increasing indexes.
    pub(crate) fn take(&mut self, index: u64) -> Option<CoreResponder<C>> {
        while self.first < index {
            self.waiting.pop_front()?;
            self.first = self.first.saturating_add(1);
        }
        if self.first > index {
            return None;
        }
        self.first = self.first.saturating_add(1);
        self.waiting.pop_front().flatten()
    }

    /// The remaining clients.
    pub(crate) fn into_rest(self) -> impl Iterator<Item = CoreResponder<C>> {
        self.waiting.into_iter().flatten()
    }
}

/// How long the clients of a former leader wait without any entry being applied, in units of `election_timeout_max`.
const STALL_TIMEOUTS: u32 = 10;

/// Runs until the node stops.
pub(crate) async fn run<C: RaftTypeConfig>(engine: Arc<Engine<C>>) {
    C::AsyncRuntime::select2(answer_forsaken(&engine), engine.until_stopped()).await;
}

/// Answers the clients of a former leader that would otherwise wait forever.
///
/// Usually the next leader decides about the entries of the last one, and tells it. That never happens if the node was
/// removed without its knowledge, if it is cut off, or if its disk hangs.
async fn answer_forsaken<C: RaftTypeConfig>(engine: &Engine<C>) {
    let timeout = Duration::from_millis(engine.config.election_timeout_max) * STALL_TIMEOUTS;
    // While clients wait for another leader: the end of the applied entries.
    let waits = |state: &EngineState<C>| {
        let waits = state.replica.leading().is_none() && state.clients.len() > 0;
        waits.then(|| state.replica.applied().next_index())
    };
    loop {
        engine.deposed.wait().await;
        while let Some(applied) = engine.look(waits) {
            C::sleep(timeout).await;
            let (forsaken, forward) = engine.take(|state| {
                let is_stuck = waits(state) == Some(applied);
                let forsaken = if is_stuck { state.clients.take_from(0) } else { Vec::new() };
                (forsaken, state.forward_to_leader())
            });
            for client in forsaken {
                client.on_complete(Err(ClientWriteError::LogEntryDiscarded(forward.clone())));
            }
        }
    }
}
