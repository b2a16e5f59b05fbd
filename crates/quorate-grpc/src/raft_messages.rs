//! Vote requests and append results on the wire.
//!
//! The body of a message says whether a vote request is part of a leadership transfer, and whether an append was accepted. The vote of the
//! leader that transfers, and the hint of a conflict, travel in the message's `extension`. `quorate-grpc` 0.1.5 neither sends nor reads that.

use quorate::RaftTypeConfig;
use quorate::raft::{
    AppendEntriesResponse, AppendError, AppendResult, ConflictHint, StreamAppendError, StreamAppendResult,
    VoteRequest,
};
use quorate::type_config::alias::LogIdOf;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::error::TransportError;
use crate::network::{read_message, write_message};
use crate::service::PeerService;
use crate::{codec, wire};

pub(crate) fn write_vote_request<C: RaftTypeConfig>(
    what: &'static str,
    request: &VoteRequest<C>,
) -> Result<wire::Message, TransportError> {
    let VoteRequest { vote, last_log_id, leadership_transfer_from: from } = request;
    write_extended(what, &(vote, last_log_id, from.is_some()), from.as_ref())
}

pub(crate) async fn read_vote_request<C: RaftTypeConfig>(
    message: &wire::Message,
    receiver: &impl PeerService<C>,
) -> Result<VoteRequest<C>, TransportError> {
    let (vote, last_log_id, is_transfer) = read_message(message)?;
    let leadership_transfer_from = match read_extension(&message.extension)? {
        // A candidate of 0.1.5 does not name the leader that asked it. With its own vote here, the receiver decides as 0.1.5 does:
        // it ignores the lease only for the term after its own.
        None if is_transfer => receiver.current_vote().await,
        from => from,
    };
    Ok(VoteRequest { vote, last_log_id, leadership_transfer_from })
}

pub(crate) fn write_append_response<C: RaftTypeConfig>(
    what: &'static str,
    result: &AppendResult<C>,
) -> Result<wire::Message, TransportError> {
    write_extended(what, &AppendEntriesResponse::from(result.clone()), hint_of(result))
}

/// Converts the response to a request with the entries after `prev` up to `last`.
pub(crate) fn append_response<C: RaftTypeConfig>(
    response: AppendEntriesResponse<C>,
    prev: Option<LogIdOf<C>>,
    last: Option<LogIdOf<C>>,
    extension: &[u8],
) -> Result<AppendResult<C>, TransportError> {
    with_hint(response.into_stream_result(prev, last), extension)
}

pub(crate) fn write_stream_result<C: RaftTypeConfig>(
    what: &'static str,
    result: &AppendResult<C>,
) -> Result<wire::Message, TransportError> {
    write_extended(what, &result.clone().map_err(StreamAppendError::from), hint_of(result))
}

pub(crate) fn read_stream_result<C: RaftTypeConfig>(
    message: &wire::Message,
) -> Result<AppendResult<C>, TransportError> {
    with_hint(read_message(message)?, &message.extension)
}

fn hint_of<C: RaftTypeConfig>(result: &AppendResult<C>) -> Option<&[LogIdOf<C>]> {
    match result {
        Err(AppendError::Conflict { hint: Some(hint), .. }) => Some(&hint.log_ids),
        _ => None,
    }
}

fn with_hint<C: RaftTypeConfig>(
    result: StreamAppendResult<C>,
    extension: &[u8],
) -> Result<AppendResult<C>, TransportError> {
    let mut result = result.map_err(AppendError::from);
    if let Err(AppendError::Conflict { hint, .. }) = &mut result {
        *hint = read_extension(extension)?.map(ConflictHint::new);
    }
    Ok(result)
}

fn write_extended(
    what: &'static str,
    value: &impl Serialize,
    extension: Option<impl Serialize>,
) -> Result<wire::Message, TransportError> {
    let extension = extension.map(|extension| codec::encode(what, &extension)).transpose()?;
    Ok(wire::Message { extension: extension.unwrap_or_default(), ..write_message(what, value)? })
}

fn read_extension<T: DeserializeOwned>(bytes: &[u8]) -> Result<Option<T>, TransportError> {
    (!bytes.is_empty()).then(|| codec::decode("the extension of a message", bytes)).transpose()
}

#[cfg(test)]
mod tests {
    use prost::Message as _;
    use quorate::Vote;

    use super::*;
    use crate::common::{FakeRaft, Types, log_id, vote};

    #[tokio::test]
    async fn a_transfer_names_its_leader_or_else_counts_for_that_of_the_receiver() {
        let (receiver, _) = FakeRaft::new();
        let plain = VoteRequest::<Types>::new(Vote::new(4, 2), Some(log_id(700)));
        let from = |leader| VoteRequest { leadership_transfer_from: Some(leader), ..plain.clone() };
        let transfer = from(Vote::new_committed(3, 9));
        for request in [&plain, &transfer] {
            let message = write_vote_request("a request", request).unwrap();
            assert_eq!(read_vote_request(&message, &*receiver).await.unwrap(), *request);
        }

        let mut message = write_vote_request("a request", &transfer).unwrap();
        message.extension.clear();
        assert_eq!(message.encode_to_vec(), include_bytes!("../tests/golden/protocol-1/vote-request"));
        assert_eq!(read_vote_request(&message, &*receiver).await.unwrap(), from(vote()));
    }
}
