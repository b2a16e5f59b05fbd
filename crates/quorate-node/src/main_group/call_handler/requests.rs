//! The handlers of the requests, in the order of the [table](calls).
//!
//! Methods that end in `_here` are the leader's side: they redirect the caller, and never forward.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quorate_grpc::{CallRefusal, Caller};

use crate::api::error::ProposeError;
use crate::api::member::{Member, NodeId};
use crate::api::membership_change::MembershipChange;
use crate::api::status::Members;
use crate::api::time::Time;
use crate::cluster::calls::{self, RequestAccess, Serve, refusal};
use crate::cluster::messages::{
    BootstrapObjection, Changed, CommandBatch, Joined, Outcomes, PurgeWatermark, Redirect, StateRequest,
    TimeBroadcast, TimeReply,
};
use crate::cluster::wire::{PeerCall, PeerRequest, PeerResponse};
use crate::main_group::MainGroup;
use crate::state::application::command::{decode, encode};
use crate::state::records::raft_types::LogId;

/// Decodes a request, and checks that the caller may send it.
pub(super) fn admit(caller: &Caller, kind: u32, body: &[u8]) -> Result<PeerCall, CallRefusal> {
    // A request that cannot be decoded comes from a newer version.
    let call: PeerCall = decode(body).map_err(|_| CallRefusal::UnknownKind { kind })?;
    check_access(caller, &call.request)?;
    Ok(call)
}

fn check_access(caller: &Caller, request: &PeerRequest) -> Result<(), CallRefusal> {
    match request.access() {
        RequestAccess::Anyone => Ok(()),
        RequestAccess::NamedNode | RequestAccess::MembersOrNamedNode if is_named(caller, request) => Ok(()),
        RequestAccess::NamedNode => Err(refusal("a node may add only itself")),
        RequestAccess::Members | RequestAccess::MembersOrNamedNode if caller.is_member => Ok(()),
        RequestAccess::Members | RequestAccess::MembersOrNamedNode => {
            Err(refusal("only members may ask this"))
        }
    }
}

/// Whether the request names the node that the caller has presented in its handshake.
fn is_named(caller: &Caller, request: &PeerRequest) -> bool {
    match request {
        PeerRequest::Join((id, member)) => {
            id.to_string() == caller.peer.node_id && member.uid.0 == caller.peer.uid
        }
        PeerRequest::IsMember(id) => id.to_string() == caller.peer.node_id,
        _ => false,
    }
}

/// Serves an admitted request, and encodes its response or redirect.
pub(super) async fn respond(group: Arc<MainGroup>, call: PeerCall) -> Result<Bytes, CallRefusal> {
    let server = RequestServer { group, within: call.within };
    let response = call.request.dispatch(&server).await.unwrap_or_else(PeerResponse::from);
    encode(&response).map_err(refusal)
}

/// Serves one request.
struct RequestServer {
    group: Arc<MainGroup>,
    /// The timeout that the caller has sent.
    within: Duration,
}

impl Serve<calls::ReadIndex> for RequestServer {
    async fn serve(&self, (): ()) -> Result<LogId, Redirect> {
        self.group.reads.index_here(self.within).await
    }
}

impl Serve<calls::Members> for RequestServer {
    async fn serve(&self, (): ()) -> Result<Members, Redirect> {
        self.group.members.list_here(self.within).await
    }
}

impl Serve<calls::Change> for RequestServer {
    async fn serve(&self, change: MembershipChange) -> Result<Changed, Redirect> {
        self.group.members.change_here(change, self.within).await
    }
}

impl Serve<calls::TransferLeader> for RequestServer {
    async fn serve(&self, to: NodeId) -> Result<Changed, Redirect> {
        self.group.transfer.transfer_here(to, self.within).await
    }
}

impl Serve<calls::Join> for RequestServer {
    async fn serve(&self, (id, member): (NodeId, Member)) -> Result<Joined, Redirect> {
        self.group.members.join_here(id, member, self.within).await
    }
}

impl Serve<calls::ProposeMany> for RequestServer {
    async fn serve(&self, CommandBatch(commands): CommandBatch) -> Result<Outcomes, Redirect> {
        Ok(self.group.proposals.propose_for_peer(commands, self.within).await)
    }
}

impl Serve<calls::Bootstrap> for RequestServer {
    async fn serve(&self, id: NodeId) -> Result<Result<(), BootstrapObjection>, Redirect> {
        Ok(self.group.joining.agree_to_bootstrap(id))
    }
}

impl Serve<calls::HasSpace> for RequestServer {
    async fn serve(&self, (): ()) -> Result<bool, Redirect> {
        Ok(self.group.space.has_free_space())
    }
}

impl Serve<calls::Uptime> for RequestServer {
    async fn serve(&self, (): ()) -> Result<Duration, Redirect> {
        Ok(self.group.peers.listening_since().elapsed())
    }
}

impl Serve<calls::CheckLogOnly> for RequestServer {
    async fn serve(&self, (): ()) -> Result<Changed, Redirect> {
        Ok(self.group.members.check_log_only_is_recorded())
    }
}

impl Serve<calls::PurgeWatermark> for RequestServer {
    async fn serve(&self, (): ()) -> Result<PurgeWatermark, Redirect> {
        self.group.watermarks.purge_watermark()
    }
}

impl Serve<calls::QuorumWatermark> for RequestServer {
    async fn serve(&self, (): ()) -> Result<PurgeWatermark, Redirect> {
        self.group.watermarks.quorum_watermark()
    }
}

impl Serve<calls::HoldsState> for RequestServer {
    async fn serve(&self, (): ()) -> Result<Changed, Redirect> {
        match self.group.state_repair.holds_state() {
            Ok(()) => Ok(Ok(())),
            Err(cause) => Err(self.group.leadership.redirect(cause)),
        }
    }
}

impl Serve<calls::SendState> for RequestServer {
    async fn serve(&self, request: StateRequest) -> Result<Changed, Redirect> {
        match self.group.state_repair.send_state(request.to, request.applied).await {
            Ok(()) => Ok(Ok(())),
            Err(cause) => Err(self.group.leadership.redirect(cause)),
        }
    }
}

impl Serve<calls::Time> for RequestServer {
    async fn serve(&self, _: Option<TimeBroadcast>) -> Result<TimeReply, Redirect> {
        Ok(self.group.time.reply())
    }
}

impl Serve<calls::GroupStamp> for RequestServer {
    async fn serve(&self, (): ()) -> Result<Result<Time, ProposeError>, Redirect> {
        self.group.proposals.group_stamp_here(self.within).await
    }
}

impl Serve<calls::RelayGroupStamp> for RequestServer {
    async fn serve(&self, (): ()) -> Result<Result<Time, ProposeError>, Redirect> {
        Ok(self.group.proposals.group_stamp_of_leader(&self.group.peers, self.within).await)
    }
}

impl Serve<calls::IsMember> for RequestServer {
    async fn serve(&self, id: NodeId) -> Result<bool, Redirect> {
        let members = self.group.members.list_here(self.within).await?.members;
        Ok(members.iter().any(|member| member.id == id))
    }
}
