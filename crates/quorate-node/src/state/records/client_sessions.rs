//! The two steps around a command with a request id, in the main group and in the groups of a fleet: look it up, and record its reply.
//! `ReplicatedState::apply_once` explains why each replica does both.

use std::ops::Deref;

use bytes::Bytes;
use quorate::sessions::{Lookup, RequestId, Sessions};
use quorate_host::memory::MemoryShare;
use serde::{Deserialize, Serialize, Serializer};

use crate::state::application::cluster_version::ClusterVersion;
use crate::state::application::command::{ApplyReply, LogCommand, SessionReply};
use crate::state::application::state_machine::StateMachine;
use crate::state::records::idempotency::{is_same_request, request_digest};

/// Maximum number of sessions for which [`ClientSessions::check`] reads the whole table.
const CHECKED_SESSIONS_MAX: usize = 32;

/// The memory of a session beside its reply, in bytes.
const SESSION_OVERHEAD_BYTES: usize = 200;

/// A table of sessions, and a local limit for its tagged replies.
///
/// Their sizes differ between programs, so they must not decide which sessions are evicted. Instead, each member empties its oldest ones.
/// A retry then gets no response, and is still not applied again.
///
/// # Invariants
///
/// | number | invariant |
/// |---|---|
/// | C1 | A request that was just applied is in the table, so that its next copy is not applied. |
/// | C2 | `local_bytes` is the size of the tagged replies. |
/// | C3 | After a new reply, the tagged replies are within the limit, or only one is left. |
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(from = "Sessions<SessionReply>")]
pub(crate) struct ClientSessions {
    table: Sessions<SessionReply>,
    /// The sum of [`ApplyReply::local_size`].
    local_bytes: usize,
    /// The limit of that sum: the table's limit for responses, or less on a node with little memory.
    local_bytes_max: usize,
}

impl ClientSessions {
    /// The memory of the table on this member, in bytes.
    pub(crate) fn memory_bytes(&self) -> u64 {
        let replies = self.table.response_bytes().saturating_add(self.local_bytes);
        replies.saturating_add(self.len() * SESSION_OVERHEAD_BYTES) as u64
    }

    /// The size of the tagged replies.
    pub(crate) fn local_bytes(&self) -> usize {
        self.local_bytes
    }

    pub(crate) fn absorb(&mut self, later: Sessions<SessionReply>) {
        self.table.absorb(later);
        self.recount();
    }

    /// Checks the invariants after the reply to `id` was recorded. All other changes count the replies again.
    fn check(&self, id: RequestId) {
        assert!(self.response(id).is_some(), "C1: an applied request is in the table");
        if self.len() > CHECKED_SESSIONS_MAX {
            return;
        }

        let answers = self.keys().filter_map(|(client, session)| self.latest_response(client, session));
        let sizes: Vec<_> = answers.map(|answer| answer.reply.local_size()).collect();
        assert_eq!(self.local_bytes, sizes.iter().sum::<usize>(), "C2: the tagged replies are counted");
        assert!(
            self.local_bytes <= self.local_bytes_max || sizes.contains(&self.local_bytes),
            "C3: the tagged replies are within the limit"
        );
    }

    fn recount(&mut self) {
        self.local_bytes = self.table.responses_mut().map(|(_, answer)| answer.reply.local_size()).sum();
    }

    /// Empties the oldest tagged replies if they exceed the limit. Frees an eighth of the limit at once, so that it rarely has to sort.
    /// The newest reply stays.
    fn enforce_local_limit(&mut self) {
        if self.local_bytes <= self.local_bytes_max {
            return;
        }

        let target = self.local_bytes_max / 8 * 7;
        let mut replies =
            Vec::from_iter(self.table.responses_mut().filter(|(_, it)| it.reply.local_size() > 0));
        replies.sort_unstable_by_key(|(index, _)| *index);
        replies.pop();
        for (_, answer) in replies {
            if self.local_bytes > target {
                self.local_bytes = self.local_bytes.saturating_sub(answer.reply.local_size());
                answer.reply = ApplyReply::Tagged(Bytes::new());
            }
        }
    }
}

impl From<Sessions<SessionReply>> for ClientSessions {
    fn from(table: Sessions<SessionReply>) -> Self {
        let local_bytes_max = MemoryShare::one_in(32).bytes(table.response_bytes_max());
        let mut sessions = Self { table, local_bytes: 0, local_bytes_max };
        sessions.recount();
        // The rows of a state on disk may still hold replies that were emptied in memory.
        sessions.enforce_local_limit();
        sessions
    }
}

impl Deref for ClientSessions {
    type Target = Sessions<SessionReply>;

    fn deref(&self) -> &Self::Target {
        &self.table
    }
}

impl Serialize for ClientSessions {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.table.serialize(serializer)
    }
}

/// The digest that the session of a remote client keeps of its request, to refuse another command with the same id.
///
/// The proposer computes it, so that members with different programs store the same.
pub(crate) fn digest_for_session<S: StateMachine>(
    id: Option<RequestId>,
    command: &S::Command,
    version: ClusterVersion,
) -> Result<Option<u64>, String> {
    if id.is_none() || version < ClusterVersion::V6 {
        return Ok(None);
    }
    request_digest::<S>(std::slice::from_ref(command)).map(Some)
}

/// The reply to a request that must not be applied: a duplicate, or an expired one. `None` if it is new.
pub(crate) fn known_reply(
    sessions: &mut ClientSessions,
    (index, id): (u64, RequestId),
    repeat: impl FnOnce(&SessionReply) -> ApplyReply,
) -> Option<ApplyReply> {
    let count = sessions.len();
    let reply = match sessions.table.look_up(index, id) {
        Lookup::New(_) => None,
        Lookup::Repeated(first) => Some(repeat(first)),
        Lookup::Expired => Some(ApplyReply::Expired(index)),
    };
    if sessions.len() < count {
        sessions.recount();
    }
    reply
}

/// Records the reply to a new request. The table must not have changed since [`known_reply`].
pub(crate) fn record_reply(
    sessions: &mut ClientSessions,
    (index, id): (u64, RequestId),
    answer: SessionReply,
) {
    let replaced = match sessions.local_bytes {
        0 => None,
        _ => sessions.latest_response(id.client, id.session),
    };
    let freed = replaced.map_or(0, |answer| answer.reply.local_size());
    debug_assert!(freed <= sessions.local_bytes, "C2: the tagged replies are counted");

    if let Lookup::New(new) = sessions.table.look_up(index, id) {
        sessions.local_bytes = sessions.local_bytes.saturating_sub(freed) + answer.reply.local_size();
        let size = answer.reply.replicated_size();
        new.applied(answer, size);
    }
    sessions.enforce_local_limit();

    if cfg!(debug_assertions) {
        sessions.check(id);
    }
}

/// The reply to a command whose request id was answered before.
///
/// Only the requests of remote clients have digests, from cluster version 6 on. A node never reuses an id of its own.
pub(crate) fn reply_to_duplicate(answer: &SessionReply, command: &LogCommand) -> ApplyReply {
    let digests = answer.requested.zip(command.digested());
    let is_other = digests.is_some_and(|(first, (this, _))| !is_same_request(first, this));
    if is_other { ApplyReply::Reused } else { answer.reply.clone() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn programs_with_larger_responses_keep_the_same_sessions_within_the_limit() {
        let id = |index| RequestId { client: index / 2, session: 0, number: index, after: index };
        let [small, large] = [10, 300].map(|bytes| {
            let mut sessions = ClientSessions::from(Sessions::with_limits(8, 1000));
            for index in 0..40 {
                assert_eq!(known_reply(&mut sessions, (index, id(index)), |it| it.reply.clone()), None);
                record_reply(
                    &mut sessions,
                    (index, id(index)),
                    ApplyReply::Tagged(vec![3; bytes].into()).into(),
                );
                assert_eq!(sessions, sessions.table.clone().into());
                assert!(sessions.local_bytes <= 1000);
            }
            sessions
        });
        assert!(small.keys().eq(large.keys()));
        assert_eq!([29, 39].map(|index| large.response(id(index)).unwrap().reply.local_size()), [0, 300]);
    }

    #[test]
    #[should_panic = "C2"]
    fn a_wrong_count_of_bytes_breaks_an_invariant() {
        let id = RequestId { client: 1, session: 0, number: 1, after: 0 };
        let mut sessions = ClientSessions::from(Sessions::default());
        record_reply(&mut sessions, (1, id), ApplyReply::EMPTY.into());
        sessions.local_bytes += 1;
        sessions.check(id);
    }
}
