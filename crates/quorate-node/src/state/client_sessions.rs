//! The two steps around a command with a request id, in the main group and in the groups of a fleet: look it up, and record its reply.
//! `ReplicatedState::apply_once` explains why each replica does both.

use quorate::sessions::{Lookup, RequestId, Sessions};

use crate::state::application::UntypedStateMachine;
use crate::state::command::{ApplyReply, LogCommand, SessionReply};

/// The reply to a request that must not be applied: a duplicate, or an expired one. `None` if it is new.
pub(crate) fn known_reply(
    sessions: &mut Sessions<SessionReply>,
    (index, id): (u64, RequestId),
    repeat: impl FnOnce(&SessionReply) -> ApplyReply,
) -> Option<ApplyReply> {
    match sessions.look_up(index, id) {
        Lookup::New(_) => None,
        Lookup::Repeated(first) => Some(repeat(first)),
        Lookup::Expired => Some(ApplyReply::Expired(index)),
    }
}

/// Records the reply to a new request. The table must not have changed since [`known_reply`].
pub(crate) fn record_reply(
    sessions: &mut Sessions<SessionReply>,
    (index, id): (u64, RequestId),
    answer: SessionReply,
) {
    if let Lookup::New(new) = sessions.look_up(index, id) {
        let size = answer.reply.size();
        new.applied(answer, size);
    }
}

/// The reply to a command whose request id was answered before.
///
/// Only a member that has applied the first request itself has its digest, and can detect a reused id. So the comparison may change
/// the reply, but never the state.
pub(crate) fn reply_to_duplicate(
    application: &dyn UntypedStateMachine,
    answer: &SessionReply,
    command: &LogCommand,
) -> ApplyReply {
    let is_other = answer
        .requested
        .is_some_and(|first| application.requested(command).is_some_and(|this| this != first));
    if is_other { ApplyReply::Reused } else { answer.reply.clone() }
}
