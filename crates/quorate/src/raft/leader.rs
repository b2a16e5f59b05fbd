//! Leadership of a node, and callbacks on leader changes.

use std::fmt;
use std::fmt::{Debug, Formatter};

use crate::base::{OptionalSend, OptionalSync};
use crate::errors::ForwardToLeader;
use crate::raft::Raft;
use crate::runtime::{AsyncRuntime, OneshotSender, Select2, WatchReceiver};
use crate::storage::RaftStateMachine;
use crate::type_config::alias::{
    CommittedLeaderIdOf, InstantOf, JoinHandleOf, LeaderIdOf, OneshotReceiverOf, OneshotSenderOf,
    WatchReceiverOf,
};
use crate::type_config::{RaftTypeConfig, TypeConfigExt};
use crate::vote::{RaftLeaderId, RaftTerm, leader_id_std};

/// One leadership of a node. It may have ended already; its ids stay valid.
pub struct Leader<C, SM>
where
    C: RaftTypeConfig,
    SM: RaftStateMachine<C>,
{
    raft: Raft<C, SM>,
    leader_id: LeaderIdOf<C>,
}

impl<C, SM> Clone for Leader<C, SM>
where
    C: RaftTypeConfig,
    SM: RaftStateMachine<C>,
{
    fn clone(&self) -> Self {
        Self { raft: self.raft.clone(), leader_id: self.leader_id.clone() }
    }
}

impl<C, SM> Debug for Leader<C, SM>
where
    C: RaftTypeConfig,
    SM: RaftStateMachine<C>,
{
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.debug_struct("Leader").field("raft", &self.raft).field("leader_id", &self.leader_id).finish()
    }
}

impl<C, SM> Leader<C, SM>
where
    C: RaftTypeConfig,
    SM: RaftStateMachine<C>,
{
    /// The node.
    pub fn raft(&self) -> &Raft<C, SM> {
        &self.raft
    }

    /// The id of this leadership.
    pub fn leader_id(&self) -> &LeaderIdOf<C> {
        &self.leader_id
    }

    /// The id of this leadership, as used in log ids.
    pub fn to_committed_leader_id(&self) -> CommittedLeaderIdOf<C> {
        self.leader_id.to_committed()
    }

    /// Send time of the newest request that a quorum has acknowledged. `None` before the first one, and after the
    /// leadership ended.
    pub fn last_quorum_acked(&self) -> Option<InstantOf<C>> {
        let engine = &self.raft.inner.engine;
        let now = engine.now();
        engine.look(|state| {
            let acked = state.replica.quorum_acked(now).filter(|_| state.leads_as() == Some(&self.leader_id));
            acked.map(|acked| engine.instant_of(acked))
        })
    }
}

impl<Term, NID, C, SM> Leader<C, SM>
where
    Term: RaftTerm,
    NID: crate::types::node::NodeId,
    C: RaftTypeConfig<Term = Term, NodeId = NID, LeaderId = leader_id_std::LeaderId<Term, NID>>,
    SM: RaftStateMachine<C>,
{
    /// The term, in which no other node leads.
    pub fn term(&self) -> C::Term {
        self.leader_id.term
    }
}

impl<C, SM> Raft<C, SM>
where
    C: RaftTypeConfig,
    SM: RaftStateMachine<C>,
{
    /// This node's leadership, if it leads. Otherwise an error with the leader, if known.
    ///
    /// Does not ask a quorum: another node may already lead.
    pub fn as_leader(&self) -> Result<Leader<C, SM>, ForwardToLeader<C>> {
        let engine = &self.inner.engine;
        let leader_id = engine.look(|state| match state.leads_as() {
            Some(leader_id) => Ok(leader_id.clone()),
            None if state.stopped.is_some() => Err(ForwardToLeader::empty()),
            None => Err(state.forward_to_leader()),
        })?;
        Ok(Leader { raft: self.clone(), leader_id })
    }
}

/// Runs callbacks on leader changes until the handle is closed or dropped, or the node stops.
///
/// A running callback is not interrupted; no further one is called.
pub struct WatchChangeHandle<C: RaftTypeConfig> {
    running: Option<(OneshotSenderOf<C, ()>, JoinHandleOf<C, ()>)>,
}

impl<C: RaftTypeConfig> WatchChangeHandle<C> {
    /// Ends the callbacks and waits for a running one. Do not call this from a callback: it would wait for itself.
    ///
    /// If the future is dropped, the callbacks still end. Later calls do nothing.
    pub async fn close(&mut self) {
        if let Some((close, task)) = self.running.take() {
            // The task may have ended already, because the node stopped or a callback panicked.
            let _ = close.send(());
            let _ = task.await;
        }
    }
}

/// Values of a watch, starting with the current one.
struct WatchValues<C, T>
where
    C: RaftTypeConfig,
    T: OptionalSend + OptionalSync,
{
    watch: WatchReceiverOf<C, T>,
    /// The value at the time of the subscription, so that no change before the first poll is lost.
    first: Option<T>,
    closed: OneshotReceiverOf<C, ()>,
    has_node_stopped: bool,
}

impl<C, T> WatchValues<C, T>
where
    C: RaftTypeConfig,
    T: OptionalSend + OptionalSync + Clone,
{
    /// The next value. `None` when the handle is closed or the node has stopped.
    async fn next(&mut self) -> Option<T> {
        if let Some(first) = self.first.take() {
            return Some(first);
        }
        match C::AsyncRuntime::select2(&mut self.closed, self.watch.changed()).await {
            Select2::Second(Ok(())) => Some(self.watch.borrow_and_update().clone()),
            end => {
                self.has_node_stopped = matches!(end, Select2::Second(_));
                None
            }
        }
    }
}

impl<C, SM> Raft<C, SM>
where
    C: RaftTypeConfig,
    SM: RaftStateMachine<C>,
{
    /// Calls `change` whenever this node votes for another candidate or leader.
    ///
    /// The arguments are the previous one (`None` at first) and the new one. The flag says whether a quorum has granted
    /// the vote, according to this node's durable vote. A candidate that becomes leader is not a change. The first call
    /// reports the current one. Each future is awaited before the next call; if several changes happen in between, only
    /// the last is reported.
    ///
    /// Runs in its own task until the handle is closed or dropped, or the node stops.
    pub fn on_cluster_leader_change<F, Fut>(&self, mut change: F) -> WatchChangeHandle<C>
    where
        F: FnMut(Option<(C::LeaderId, bool)>, (C::LeaderId, bool)) -> Fut + OptionalSend + 'static,
        Fut: Future<Output = ()> + OptionalSend + 'static,
    {
        self.follow(self.watch_vote_progress().into_watch(), |mut votes| async move {
            let mut known: Option<(C::LeaderId, bool)> = None;
            while let Some(vote) = votes.next().await {
                let Some(vote) = vote else { continue };
                let new = (vote.leader_id, vote.committed);
                let old = known.replace(new.clone());
                if old.as_ref().is_none_or(|(leader_id, _)| *leader_id != new.0) {
                    change(old, new).await;
                }
            }
        })
    }

    /// Calls `start` when this node becomes leader, and `stop` when that leadership ends.
    ///
    /// The calls alternate, beginning with `start`, which is called at once if the node already leads. Each future is
    /// awaited before the next call. `stop` receives the same leader id as the preceding `start`. A partitioned leader
    /// learns late that another node leads, so two nodes of a cluster can be started at a time, in different terms.
    /// A leadership also ends when the node stops. After the handle is closed, no call is made, not even `stop`.
    ///
    /// Runs in its own task until the handle is closed or dropped, or the node stops.
    pub fn on_leader_change<F1, F2, Fut1, Fut2>(&self, start: F1, stop: F2) -> WatchChangeHandle<C>
    where
        F1: Fn(C::LeaderId) -> Fut1 + OptionalSend + 'static,
        F2: Fn(C::LeaderId) -> Fut2 + OptionalSend + 'static,
        Fut1: Future<Output = ()> + OptionalSend + 'static,
        Fut2: Future<Output = ()> + OptionalSend + 'static,
    {
        // The watch of a stopped node keeps its last leader.
        let own = self.inner.engine.stopped().is_none().then(|| self.node_id().clone());
        self.follow(self.watch_leader(), |mut leaders| async move {
            let mut leading: Option<C::LeaderId> = None;
            while let Some(leader) = leaders.next().await {
                let next = leader.filter(|leader_id| Some(leader_id.node_id()) == own.as_ref());
                if leading == next {
                    continue;
                }
                if let Some(ended) = leading.take() {
                    stop(ended).await;
                }
                if let Some(leader_id) = next {
                    start(leader_id.clone()).await;
                    leading = Some(leader_id);
                }
            }
            if let Some(ended) = leading.filter(|_| leaders.has_node_stopped) {
                stop(ended).await;
            }
        })
    }

    /// Runs `follower` on the values of a watch, in its own task. The task does not keep the node alive.
    fn follow<T, Fut>(
        &self,
        mut watch: WatchReceiverOf<C, T>,
        follower: impl FnOnce(WatchValues<C, T>) -> Fut,
    ) -> WatchChangeHandle<C>
    where
        T: OptionalSend + OptionalSync + Clone,
        Fut: Future<Output = ()> + OptionalSend + 'static,
    {
        let first = Some(watch.borrow_and_update().clone());
        let (close, closed) = C::oneshot();
        let following = follower(WatchValues { watch, first, closed, has_node_stopped: false });
        let task =
            C::spawn(tracing::Instrument::instrument(following, tracing::debug_span!("watch").or_current()));
        WatchChangeHandle { running: Some((close, task)) }
    }
}
