//! The engine's network traits for the network of an application.
//!
//! 0.9 has no messages for pre-votes and leadership transfers. The first are off; the engine's default lets the second fail.

use std::future::poll_fn;
use std::mem::replace;
use std::pin::{Pin, pin};
use std::task::{Poll, ready};

use quorate::{errors as engine, raft as message};

use super::Convert as _;
use super::types::{EngineVote, Types};
use super::values::{EngineSnapshot, Named};
use crate::error::{RPCError, ReplicationClosed, Timeout};
use crate::network::{Backoff, RPCOption, Sent};
use crate::raft::{AppendEntriesRequest, AppendEntriesResponse};
use crate::type_config::TypeConfigExt as _;
use crate::{
    AsyncRuntime, OptionalSend, RPCTypes, RaftLogId as _, RaftNetwork, RaftNetworkFactory, RaftTypeConfig,
};

/// Number of the engine's requests that are split after the network has rejected one as too large.
const SPLIT_REQUESTS: u32 = 10;

pub(crate) struct Factory<C: RaftTypeConfig, N> {
    id: C::NodeId,
    factory: N,
}

impl<C: RaftTypeConfig, N> Factory<C, N> {
    pub(crate) fn new(id: C::NodeId, factory: N) -> Self {
        Self { id, factory }
    }
}

impl<C: RaftTypeConfig, N: RaftNetworkFactory<C>> quorate::RaftNetworkFactory<Types<C>> for Factory<C, N> {
    type Network = Client<C, N::Network>;

    async fn new_client(&mut self, target: C::NodeId, node: &C::Node) -> Self::Network {
        let network = self.factory.new_client(target.clone(), node).await;
        Client { network, id: self.id.clone(), target, entries_max: usize::MAX, splits_left: 0, alarm: None }
    }
}

pub(crate) struct Client<C: RaftTypeConfig, N> {
    network: N,
    id: C::NodeId,
    target: C::NodeId,
    /// Maximum entries in a call, while `splits_left` is not zero.
    entries_max: usize,
    splits_left: u32,
    /// Ends at the deadline of an earlier request, or of the current one. A timer for each request would cost more.
    alarm: Option<Pin<Box<<C::AsyncRuntime as AsyncRuntime>::Sleep>>>,
}

impl<C: RaftTypeConfig, N: RaftNetwork<C>> Client<C, N> {
    /// Sends one request. Networks of 0.9 rely on their caller for the timeout.
    async fn send(
        &mut self,
        request: AppendEntriesRequest<C>,
        option: &RPCOption,
    ) -> Sent<C, AppendEntriesResponse<C::NodeId>> {
        let (timeout, mut deadline) = (option.hard_ttl(), None);
        let mut has_blocked = false;
        let mut call = pin!(self.network.append_entries(request, option.clone()));
        poll_fn(|cx| {
            if let Poll::Ready(sent) = call.as_mut().poll(cx) {
                return Poll::Ready(sent);
            }
            let deadline = deadline.get_or_insert_with(|| C::now() + timeout);
            loop {
                ready!(
                    self.alarm.get_or_insert_with(|| Box::pin(C::sleep_until(*deadline))).as_mut().poll(cx)
                );
                self.alarm = None;
                if C::now() >= *deadline + timeout && !has_blocked {
                    // The call has blocked its thread, for example to encode entries. The peer has had no time to respond yet.
                    has_blocked = true;
                    *deadline = C::now() + timeout;
                } else if C::now() >= *deadline {
                    let (id, target) = (self.id.clone(), self.target.clone());
                    return Poll::Ready(Err(Timeout {
                        action: RPCTypes::AppendEntries,
                        id,
                        target,
                        timeout,
                    }
                    .into()));
                }
            }
        })
        .await
    }

    /// Sends a request in parts of `entries_max` entries.
    async fn send_in_parts(
        &mut self,
        whole: AppendEntriesRequest<C>,
        option: &RPCOption,
    ) -> Sent<C, AppendEntriesResponse<C::NodeId>> {
        let AppendEntriesRequest { vote, mut prev_log_id, entries, leader_commit } = whole;
        let (mut rest, mut is_first) = (entries.into_iter(), true);
        loop {
            let entries: Vec<_> = rest.by_ref().take(self.entries_max).collect();
            let last = entries.last().map(|entry| entry.get_log_id().clone());
            let prev = replace(&mut prev_log_id, last);
            let (vote, leader_commit) = (vote.clone(), leader_commit.clone());
            let part = AppendEntriesRequest { vote, prev_log_id: prev.clone(), entries, leader_commit };
            match self.send(part, option).await {
                Ok(AppendEntriesResponse::Success) if rest.len() > 0 => option.progress().note(),
                // The next request meets the same problem in its first part.
                Ok(AppendEntriesResponse::Conflict) | Err(_) if !is_first => {
                    return Ok(AppendEntriesResponse::PartialSuccess(prev));
                }
                outcome => return outcome,
            }
            is_first = false;
        }
    }
}

impl<C: RaftTypeConfig, N: RaftNetwork<C>> quorate::RaftNetworkV2<Types<C>> for Client<C, N> {
    type SnapshotData = Named<C>;

    async fn append_entries(
        &mut self,
        rpc: message::AppendEntriesRequest<Types<C>>,
        option: RPCOption,
    ) -> Result<message::AppendResult<Types<C>>, engine::RPCError<Types<C>>> {
        let (prev, last) = (rpc.prev_log_id.clone(), rpc.last_log_id());
        let (mut count, request) = (rpc.entries.len(), rpc.convert());
        let sent = if self.splits_left == 0 {
            self.send(request, &option).await
        } else {
            (self.splits_left, count) = (self.splits_left - 1, count.min(self.entries_max));
            Box::pin(self.send_in_parts(request, &option)).await
        };
        match sent {
            // The network has consumed the entries, so the engine must read them again. It does that at once.
            Err(RPCError::PayloadTooLarge(error)) if count > 1 => {
                let hint = usize::try_from(error.entries_hint()).unwrap_or(usize::MAX);
                (self.entries_max, self.splits_left) = (hint.clamp(1, count - 1), SPLIT_REQUESTS);
                Err(engine::NetworkError::new(&error).into())
            }
            Err(error) => Err(error.convert()),
            Ok(response) => {
                let response: message::AppendEntriesResponse<Types<C>> = response.convert();
                Ok(response.into_append_result(prev, last))
            }
        }
    }

    async fn vote(
        &mut self,
        rpc: message::VoteRequest<Types<C>>,
        option: RPCOption,
    ) -> Result<message::VoteResponse<Types<C>>, engine::RPCError<Types<C>>> {
        self.network.vote(rpc.convert(), option).await.convert()
    }

    async fn full_snapshot(
        &mut self,
        vote: EngineVote<C::NodeId>,
        snapshot: EngineSnapshot<C>,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        option: RPCOption,
    ) -> Result<message::SnapshotResponse<Types<C>>, engine::StreamingError<Types<C>>> {
        self.network.full_snapshot(vote.convert(), snapshot.convert(), cancel, option).await.convert()
    }

    fn backoff(&self) -> Option<Backoff> {
        Some(self.network.backoff())
    }
}
