//! What a group replicates beside the application's state once it uses it: its time, idempotency keys, and the sessions of clients.
//!
//! The tables and their rules are those of the main group. The first release with groups has none of this in groups, so entries and snapshots with extras
//! have a version of their own.

use std::io;

use quorate::sessions::Sessions;
use serde::{Deserialize, Serialize};

use super::entry::INDEX_GAP;
use super::types::GroupSnapshot;
use crate::api::error::{NotAccepted, ProposeError};
use crate::api::time::Time;
use crate::state::application::command::{ApplyReply, LogCommand, SessionReply, decode, invalid};
use crate::state::application::erased::ApplyPoint;
use crate::state::application::error::StateError;
use crate::state::records::client_sessions::{ClientSessions, known_reply, record_reply, reply_to_duplicate};
use crate::state::records::idempotency::IdempotencyTable;
use crate::storage::state_bytes::StateBytes;

/// Maximum sessions of clients in a group, and the size of their responses in bytes. They decide which requests are applied, so they must
/// be the same in all versions.
const CLIENT_SESSIONS_MAX: usize = 4096;
const CLIENT_RESPONSE_BYTES_MAX: usize = 8 * 1024 * 1024;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct GroupExtras {
    /// The newest timestamp that the state has seen, also before this group began.
    pub(crate) time: Option<Time>,
    pub(crate) keys: Option<IdempotencyTable>,
    pub(crate) clients: Option<ClientSessions>,
    /// A digest that identifies the import or the backup from which the group came.
    pub(crate) source: Option<u64>,
}

/// The state of a group as a backup holds it.
pub(crate) struct SavedState {
    pub(crate) index: u64,
    /// The size of the extras; 0 if there are none.
    pub(crate) extras_bytes: usize,
    /// The extras, and then the application's snapshot.
    pub(crate) bytes: StateBytes,
}

impl GroupExtras {
    /// Whether the effect of a command depends on the extras, or changes them.
    pub(crate) fn are_used_by(command: &LogCommand) -> bool {
        command.request.is_some() || command.stamp().is_some()
    }

    /// Advances the time, and calls `apply` unless the request id or the key of the command has a reply already.
    pub(crate) fn apply_once(
        &mut self,
        index: u64,
        command: &LogCommand,
        apply: impl FnOnce(ApplyPoint) -> Result<SessionReply, StateError>,
    ) -> Result<ApplyReply, StateError> {
        self.time = self.time.max(command.application_stamp());
        let at = ApplyPoint { index, time: self.time };
        if command.keyed().is_some() {
            return Ok(self.keys.get_or_insert_default().apply_once(at, command, || apply(at))?.reply);
        }
        let Some(request) = command.request else { return Ok(apply(at)?.reply) };
        let clients = self.clients.get_or_insert_with(|| first_sessions(index));
        let repeat = |first: &_| reply_to_duplicate(first, command);
        if let Some(reply) = known_reply(clients, (index, request.id), repeat) {
            return Ok(reply);
        }
        let answer = apply(at)?;
        let reply = answer.reply.clone();
        record_reply(clients, (index, request.id), answer);
        Ok(reply)
    }

    /// The reply that is stored for the request id or the key of a command.
    pub(crate) fn stored_reply(&self, command: &LogCommand) -> Option<SessionReply> {
        match command.keyed() {
            Some(_) => self.keys.as_ref()?.stored_reply(command).map(Into::into),
            None => self.clients.as_ref()?.response(command.request?.id).cloned(),
        }
    }

    /// Keeps this number of sessions, those with the newest requests. A retry in any other one is expired from then on.
    pub(crate) fn evict_sessions(&mut self, keep: usize) {
        let Some(clients) = &mut self.clients else { return };
        let mut indexes = Vec::from_iter(
            clients.keys().filter_map(|(client, session)| clients.applied_at(client, session)),
        );
        indexes.sort_unstable();
        if let Some(last_evicted) = indexes.into_iter().nth_back(keep) {
            let mut eviction = clients.part([]);
            eviction.restart(last_evicted);
            clients.absorb(eviction);
        }
    }

    /// Prepares the extras of another group for one that begins at this index and time.
    pub(crate) fn continue_at(&mut self, index: u64, now: Time) {
        // The time of this cluster may be hours ahead of that in which the keys were used, or behind it.
        self.keys = self.keys.as_ref().map(|keys| keys.renewed(now.max(self.time.unwrap_or_default())));
        self.clients = Some(first_sessions(index));
    }

    /// What a backup holds. Sessions are left out, as in a restore of the main group.
    pub(crate) fn for_backup(&self) -> Self {
        Self { keys: self.keys.clone(), clients: None, ..*self }
    }

    /// Takes the extras from the beginning of a [`SavedState`]. Blocks.
    pub(crate) fn read(saved: &mut StateBytes, extras_bytes: usize) -> io::Result<Self> {
        let extras = match extras_bytes {
            0 => Ok(Self::default()),
            _ if extras_bytes as u64 > saved.len() => Err("they are cut short".to_owned()),
            _ => decode(&saved.split_to(extras_bytes)?),
        };
        extras.map_err(|cause| invalid(format!("the time and the keys of the group cannot be read: {cause}")))
    }
}

impl From<GroupSnapshot> for SavedState {
    fn from(GroupSnapshot { index, state }: GroupSnapshot) -> Self {
        Self { index, extras_bytes: 0, bytes: state.into() }
    }
}

/// Rejects a request id that names a later entry than its own.
///
/// Each group counts its indexes by itself. A client that brings index 900 from another group would have a request applied at index 5 here.
/// Once its session is evicted, a retry would look newer than the eviction, and be applied again.
pub(crate) fn check_request_index(index: u64, command: &LogCommand) -> Result<(), ProposeError> {
    let Some(request) = command.request.filter(|request| request.id.after >= index) else { return Ok(()) };
    let cause = format!(
        "the request id names index {}, which this group has not reached; use a client of its own for each group, and a new one if the group was created again",
        request.id.after
    );
    Err(NotAccepted::Invalid { cause }.into())
}

/// The table of a group that has had no request with an id before this index.
///
/// A group that continues a state has skipped indexes, and lacks the sessions of its predecessor. That may have applied any older request.
/// The limit lies within the gap or after it, so that a request with a recent index of this group is accepted.
fn first_sessions(index: u64) -> ClientSessions {
    let mut sessions = Sessions::with_limits(CLIENT_SESSIONS_MAX, CLIENT_RESPONSE_BYTES_MAX);
    if index > INDEX_GAP {
        sessions.restart(index - INDEX_GAP / 2);
    }
    sessions.into()
}
