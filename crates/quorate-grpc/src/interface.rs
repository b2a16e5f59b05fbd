//! The messages whose types differ between `quorate` and `quorate-v010`. Those of `quorate` are the wire format, so nothing is converted here.
//! `quorate-v010-grpc` has `interface_v010.rs` in place of this file.

use quorate::RaftTypeConfig;
use quorate::raft::{AppendEntriesResponse, StreamAppendResult, VoteRequest};
use quorate::type_config::alias::LogIdOf;

use crate::error::TransportError;
use crate::network::read_message;
pub(crate) use crate::network::{
    read_message as read_stream_result, write_message as write_append_response,
    write_message as write_stream_result, write_message as write_vote_request,
};
use crate::service::PeerService;
use crate::wire;

pub(crate) type AppendResponse<C> = AppendEntriesResponse<C>;
pub(crate) type StreamResult<C> = StreamAppendResult<C>;

pub(crate) async fn read_vote_request<C: RaftTypeConfig>(
    message: &wire::Message,
    _receiver: &impl PeerService<C>,
) -> Result<VoteRequest<C>, TransportError> {
    read_message(message)
}

pub(crate) fn append_response<C: RaftTypeConfig>(
    response: AppendEntriesResponse<C>,
    _prev: Option<LogIdOf<C>>,
    _last: Option<LogIdOf<C>>,
    _extension: &[u8],
) -> Result<AppendResponse<C>, TransportError> {
    Ok(response)
}
