//! The calls whose signatures differ between `quorate` and `quorate-v010`, in one form for both.

use quorate::base::BoxStream;
use quorate::errors::{Fatal, RaftError};
use quorate::raft::{AppendEntriesRequest, AppendEntriesResponse, VoteRequest, WriteResult};
use quorate::type_config::alias::{MembershipOf, VoteOf};
pub use selected::*;

use super::network::Node;
use super::stores::{Add, Id, Types};

pub type Results = BoxStream<'static, Result<WriteResult<Types>, Fatal<Types>>>;
type Appended = Result<AppendEntriesResponse<Types>, RaftError<Types>>;

pub trait Calls {
    /// Calls `append_entries`.
    async fn append(&self, request: AppendEntriesRequest<Types>) -> Appended;

    /// Calls `client_write_many`, without conditions.
    async fn write_all(&self, adds: impl IntoIterator<Item = Add>) -> Result<Results, Fatal<Types>>;
}

/// Converts a value whose type is wrapped in one of the packages, such as a setting that is optional there.
pub fn convert<T, U: From<T>>(value: T) -> U {
    value.into()
}

#[cfg(not(v010))]
mod selected {
    pub use quorate::raft::{AppendEntriesResponse as Response, StreamAppendResult as StreamResult};

    use super::*;

    impl Calls for Node {
        async fn append(&self, request: AppendEntriesRequest<Types>) -> Appended {
            self.append_entries(request).await
        }

        async fn write_all(&self, adds: impl IntoIterator<Item = Add>) -> Result<Results, Fatal<Types>> {
            self.client_write_many(adds).await
        }
    }

    /// The response of a network that has sent only the entries up to `last`.
    pub fn partial(response: Response<Types>, last: Id) -> Response<Types> {
        if response.is_success() { Response::PartialSuccess(Some(last)) } else { response }
    }

    /// The request of a candidate that the leader with the vote `_from` has asked to take over.
    pub fn transferred(request: VoteRequest<Types>, _from: VoteOf<Types>) -> VoteRequest<Types> {
        VoteRequest { leadership_transfer: true, ..request }
    }

    /// A membership as `UnsupportedMembershipTransition` holds it.
    pub fn in_error(membership: &MembershipOf<Types>) -> Vec<std::collections::BTreeSet<u64>> {
        membership.get_joint_config().clone()
    }
}

#[cfg(v010)]
mod selected {
    use quorate::raft::AppendError;
    pub use quorate::raft::{AppendResult as Response, AppendResult as StreamResult};

    use super::*;

    impl Calls for Node {
        /// Also checks the log id in each result.
        async fn append(&self, request: AppendEntriesRequest<Types>) -> Appended {
            let (prev, last) = (request.prev_log_id, request.entries.last().map(|entry| entry.log_id));
            assert_eq!(request.last_log_id(), last.or(prev));
            match self.append_entries(request).await {
                Ok(Ok(matched)) => {
                    assert_eq!(matched, last.or(prev));
                    Ok(AppendEntriesResponse::Success)
                }
                Ok(Err(AppendError::Conflict { log_id, .. })) => {
                    assert_eq!(Some(log_id), prev);
                    Ok(AppendEntriesResponse::Conflict)
                }
                Ok(Err(AppendError::HigherVote(vote))) => Ok(AppendEntriesResponse::HigherVote(vote)),
                // A conflict needs a previous entry to name.
                Err(error) if prev.is_none() && error.to_string().contains("malformed") => {
                    Ok(AppendEntriesResponse::Conflict)
                }
                Err(error) => Err(error),
            }
        }

        async fn write_all(&self, adds: impl IntoIterator<Item = Add>) -> Result<Results, Fatal<Types>> {
            self.client_write_many(adds, Default::default()).await
        }
    }

    pub fn partial(response: Response<Types>, last: Id) -> Response<Types> {
        response.map(|_| Some(last))
    }

    pub fn transferred(request: VoteRequest<Types>, from: VoteOf<Types>) -> VoteRequest<Types> {
        VoteRequest { leadership_transfer_from: Some(from), ..request }
    }

    pub fn in_error(membership: &MembershipOf<Types>) -> String {
        membership.to_string()
    }
}
