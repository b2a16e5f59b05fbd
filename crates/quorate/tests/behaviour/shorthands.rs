//! Short forms of calls that many tests make.

use quorate::base::BoxStream;
use quorate::errors::{Fatal, RaftError};
use quorate::raft::{AppendEntriesRequest, AppendEntriesResponse, AppendError, VoteRequest, WriteResult};
use quorate::type_config::alias::VoteOf;

use super::network::Node;
use super::stores::{Add, Types};

pub type Results = BoxStream<'static, Result<WriteResult<Types>, Fatal<Types>>>;
type Appended = Result<AppendEntriesResponse<Types>, RaftError<Types>>;

pub trait Calls {
    /// Calls `append_entries`.
    async fn append(&self, request: AppendEntriesRequest<Types>) -> Appended;

    /// Calls `client_write_many`, without conditions.
    async fn write_all(&self, adds: impl IntoIterator<Item = Add>) -> Result<Results, Fatal<Types>>;
}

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

pub fn transferred(request: VoteRequest<Types>, from: VoteOf<Types>) -> VoteRequest<Types> {
    VoteRequest { leadership_transfer_from: Some(from), ..request }
}
