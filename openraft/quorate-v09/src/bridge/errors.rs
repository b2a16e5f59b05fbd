//! Converts errors. An error of a store passes through the engine unchanged.

use std::error::Error;
use std::io;

use anyerror::AnyError;
use quorate::errors as engine;
use quorate::optional_serde::{Deserialize, Serialize};
use thiserror::Error as ThisError;

use super::Convert;
use super::types::Types;
use crate::error::{
    ChangeMembershipError, CheckIsLeaderError, ClientWriteError, EmptyMembership, Fatal, ForwardToLeader,
    InProgress, Infallible, InitializeError, LearnerNotFound, NetworkError, NotAllowed, NotInMembers,
    QuorumNotEnough, RPCError, RaftError, StreamingError, Timeout, Unreachable,
};
use crate::{ErrorSubject, ErrorVerb, NodeId, RPCTypes, RaftTypeConfig, StorageError, StorageIOError};

/// The cause in an error of the engine.
#[derive(Debug, Clone, PartialEq, Eq, ThisError, Serialize, Deserialize)]
#[serde(bound = "")]
pub(crate) enum Cause<NID: NodeId> {
    #[error(transparent)]
    Store(Box<StorageError<NID>>),
    #[error(transparent)]
    Other(Box<AnyError>),
}

impl<NID: NodeId> engine::ErrorSource for Cause<NID> {
    fn from_error<E: Error + 'static>(error: &E) -> Self {
        let any: &(dyn Error + 'static) = error;
        match any.downcast_ref::<io::Error>().and_then(|error| error.get_ref()?.downcast_ref()) {
            Some(of_store) => Self::Store(Box::new(StorageError::clone(of_store))),
            None => Self::Other(Box::new(AnyError::new(error))),
        }
    }

    fn from_string(text: impl ToString) -> Self {
        Self::Other(Box::new(AnyError::error(text)))
    }
}

/// Wraps an error of a store for the engine.
pub(crate) fn io_error<NID: NodeId>(error: StorageError<NID>) -> io::Error {
    // An `io::Error` holds only what can be sent to other threads.
    #[cfg(feature = "singlethreaded")]
    let error = AnyError::new(&error);
    io::Error::other(error)
}

/// Unwraps an error of a store.
pub(crate) fn storage_error<NID: NodeId>(error: io::Error) -> StorageError<NID> {
    match engine::ErrorSource::from_error(&error) {
        Cause::Store(error) => *error,
        Cause::Other(cause) => StorageIOError::new(ErrorSubject::Store, ErrorVerb::Write, *cause).into(),
    }
}

impl<C: RaftTypeConfig> Convert<StorageError<C::NodeId>> for quorate::StorageError<Types<C>> {
    fn convert(self) -> StorageError<C::NodeId> {
        match self.source().and_then(|cause| cause.downcast_ref()) {
            Some(Cause::<C::NodeId>::Store(error)) => StorageError::clone(error),
            _ => StorageIOError::new(ErrorSubject::Store, ErrorVerb::Read, AnyError::error(self)).into(),
        }
    }
}

impl<C: RaftTypeConfig> Convert<Fatal<C::NodeId>> for engine::Fatal<Types<C>> {
    fn convert(self) -> Fatal<C::NodeId> {
        match self {
            Self::StorageError(error) => Fatal::StorageError(error.convert()),
            Self::Panicked => Fatal::Panicked,
            Self::Stopped => Fatal::Stopped,
        }
    }
}

impl Convert<Infallible> for Infallible {
    fn convert(self) -> Infallible {
        self
    }
}

impl<C: RaftTypeConfig, E: Convert<F>, F> Convert<RaftError<C::NodeId, F>>
    for engine::RaftError<Types<C>, E>
{
    fn convert(self) -> RaftError<C::NodeId, F> {
        match self {
            Self::APIError(error) => RaftError::APIError(error.convert()),
            Self::Fatal(fatal) => RaftError::Fatal(fatal.convert()),
        }
    }
}

impl<C: RaftTypeConfig> Convert<ForwardToLeader<C::NodeId, C::Node>> for engine::ForwardToLeader<Types<C>> {
    fn convert(self) -> ForwardToLeader<C::NodeId, C::Node> {
        ForwardToLeader { leader_id: self.leader_id, leader_node: self.leader_node }
    }
}

impl<C: RaftTypeConfig> Convert<ClientWriteError<C::NodeId, C::Node>> for engine::ClientWriteError<Types<C>> {
    fn convert(self) -> ClientWriteError<C::NodeId, C::Node> {
        use engine::ChangeMembershipError as Change;

        let pending = |committed: Option<_>, entry: Option<_>| {
            InProgress { committed: Convert::convert(committed), membership_log_id: Convert::convert(entry) }
                .into()
        };
        let change: ChangeMembershipError<C::NodeId> = match self {
            Self::ForwardToLeader(leader) | Self::LogEntryDiscarded(leader) => {
                return ClientWriteError::ForwardToLeader(leader.convert());
            }
            Self::ChangeMembershipError(Change::EmptyMembership(_)) => EmptyMembership {}.into(),
            Self::ChangeMembershipError(Change::LearnerNotFound(error)) => {
                LearnerNotFound { node_id: error.node_id }.into()
            }
            Self::ChangeMembershipError(Change::InProgress(error)) => {
                pending(error.committed, error.membership_log_id)
            }
            Self::ChangeMembershipError(Change::UncommittedLeaderLog(error)) => {
                pending(error.committed, Some(error.leader_log_id))
            }
            // Only calls that 0.9 does not have cause the others.
            Self::ChangeMembershipError(_) | Self::PreconditionFailed(_) => pending(None, None),
        };
        change.into()
    }
}

impl<C: RaftTypeConfig> Convert<CheckIsLeaderError<C::NodeId, C::Node>>
    for engine::LinearizableReadError<Types<C>>
{
    fn convert(self) -> CheckIsLeaderError<C::NodeId, C::Node> {
        match self {
            Self::ForwardToLeader(leader) => CheckIsLeaderError::ForwardToLeader(leader.convert()),
            Self::QuorumNotEnough(error) => QuorumNotEnough { cluster: error.cluster, got: error.got }.into(),
        }
    }
}

impl<C: RaftTypeConfig> Convert<InitializeError<C::NodeId, C::Node>> for engine::InitializeError<Types<C>> {
    fn convert(self) -> InitializeError<C::NodeId, C::Node> {
        match self {
            Self::NotAllowed(error) => {
                NotAllowed { last_log_id: error.last_log_id.convert(), vote: error.vote.convert() }.into()
            }
            Self::NotInMembers(error) => {
                NotInMembers { node_id: error.node_id, membership: error.membership.convert() }.into()
            }
            Self::InvalidMembership(error) => {
                unreachable!("all nodes are voters, and this node is among them: {error}")
            }
        }
    }
}

impl<C: RaftTypeConfig> Convert<engine::Timeout<Types<C>>> for Timeout<C::NodeId> {
    fn convert(self) -> engine::Timeout<Types<C>> {
        let action = match self.action {
            RPCTypes::Vote => quorate::RPCTypes::Vote,
            RPCTypes::AppendEntries => quorate::RPCTypes::AppendEntries,
            RPCTypes::InstallSnapshot => quorate::RPCTypes::InstallSnapshot,
        };
        engine::Timeout { action, id: self.id, target: self.target, timeout: self.timeout }
    }
}

/// The engine only logs these errors, and chooses a delay by their kind.
impl<C: RaftTypeConfig, E: Error> Convert<engine::RPCError<Types<C>>> for RPCError<C::NodeId, C::Node, E> {
    fn convert(self) -> engine::RPCError<Types<C>> {
        match self {
            Self::Timeout(error) => engine::RPCError::Timeout(error.convert()),
            Self::Network(_) => engine::NetworkError::from_string(self).into(),
            _ => engine::Unreachable::from_string(self).into(),
        }
    }
}

impl<C: RaftTypeConfig, E: Error> Convert<engine::StreamingError<Types<C>>> for StreamingError<C, E> {
    fn convert(self) -> engine::StreamingError<Types<C>> {
        match self {
            Self::Closed(closed) => closed.into(),
            Self::Timeout(error) => engine::StreamingError::Timeout(error.convert()),
            Self::Network(_) => engine::NetworkError::from_string(self).into(),
            _ => engine::Unreachable::from_string(self).into(),
        }
    }
}

impl<C: RaftTypeConfig, E: Error> Convert<StreamingError<C, E>> for engine::StreamingError<Types<C>> {
    fn convert(self) -> StreamingError<C, E> {
        match self {
            Self::Closed(closed) => StreamingError::Closed(closed),
            Self::StorageError(error) => StreamingError::StorageError(error.convert()),
            Self::Timeout(engine::Timeout { id, target, timeout, .. }) => {
                StreamingError::Timeout(Timeout { action: RPCTypes::InstallSnapshot, id, target, timeout })
            }
            Self::Unreachable(error) => StreamingError::Unreachable(Unreachable::new(&error)),
            Self::Network(error) => StreamingError::Network(NetworkError::new(&error)),
        }
    }
}
