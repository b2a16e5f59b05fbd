//! Manual triggers and runtime switches.

use std::sync::Arc;

use quorate_core::{Failover, Options, VoterAttributes};

use crate::engine::clock::{Timers, random};
use crate::engine::state::{Engine, EngineState, forward_of};
use crate::errors::{AllowNextRevertError, Fatal, NodeNotFound, Operation};
use crate::stats::counting::{ExternalCommandName, RaftMsgName};
use crate::type_config::RaftTypeConfig;
use crate::type_config::alias::{LogIdOf, VoteOf};
use crate::vote::RaftVote;

/// Triggers actions that a timer or a policy otherwise starts. Calls return without waiting for the action to finish.
pub struct Trigger<'r, C: RaftTypeConfig> {
    engine: &'r Arc<Engine<C>>,
}

impl<'r, C: RaftTypeConfig> Trigger<'r, C> {
    pub(crate) fn new(engine: &'r Arc<Engine<C>>) -> Self {
        Self { engine }
    }

    /// Starts an election at once, after a round of pre-votes if `pre_vote`. Does nothing on a leader, or on a learner
    /// unless a candidate with a shorter log has just asked for its vote. A voter whose role is not to campaign obeys only after the lease
    /// of its leader has ended.
    ///
    /// With `pre_vote`, a candidate keeps its running election until a quorum grants the pre-votes for the next one.
    pub async fn elect(&self, pre_vote: bool) -> Result<(), Fatal<C>> {
        let random = random::<C>();
        self.step(ExternalCommandName::Elect, |state, now| state.replica.elect(now, random, pre_vote))
    }

    /// Does what the node's timers would do now, even if they are off: for one clock that drives many nodes.
    pub async fn tick(&self) -> Result<(), Fatal<C>> {
        let _span = tracing::debug_span!("trigger", id = %self.engine.id, command = %"Tick").entered();
        if let Some(fatal) = self.engine.stopped() {
            return Err(fatal);
        }
        self.engine.counting.message(RaftMsgName::ExternalCommand(ExternalCommandName::Tick));
        let random = random::<C>();
        self.engine.step(|state, now| {
            state.replica.timeout(now, random);
            if state.timers.heartbeat && !state.timers.tick {
                state.replica.heartbeat_if_due(now);
            }
        });
        Ok(())
    }

    /// Sends a heartbeat to every peer, even if automatic heartbeats are off. Does nothing unless this node leads.
    pub async fn heartbeat(&self) -> Result<(), Fatal<C>> {
        let leads = self.step(ExternalCommandName::Heartbeat, |state, _| {
            state.replica.heartbeat_now();
            state.replica.leading().is_some()
        })?;
        if leads {
            self.engine.recording.tell(|recorder| recorder.increment_heartbeat());
        }
        Ok(())
    }

    /// Builds a snapshot as soon as all entries committed so far are applied.
    pub async fn snapshot(&self) -> Result<(), Fatal<C>> {
        self.step(ExternalCommandName::Snapshot, |state, _| state.replica.snapshot_now())
    }

    /// Purges the log up to `upto`, as far as a snapshot covers it.
    pub async fn purge_log(&self, upto: u64) -> Result<(), Fatal<C>> {
        self.step(ExternalCommandName::PurgeLog, |state, _| state.replica.purge(upto))
    }

    /// Purges the log up to `upto`, as far as a snapshot covers it. Leaves the entries that a follower needs after the
    /// snapshot that it is receiving, or has received without having caught up since.
    ///
    /// If many entries were written in the meantime, they stay too. Use [`purge_log`](Self::purge_log) if the disk is short of
    /// space.
    pub async fn purge_unneeded_log(&self, upto: u64) -> Result<(), Fatal<C>> {
        self.step(ExternalCommandName::PurgeLog, |state, _| state.replica.purge_unneeded(upto))
    }

    /// Transfers leadership to the voter `to`. Does nothing unless this node leads. Warns if `to` is not another voter.
    pub async fn transfer_leader(&self, to: C::NodeId) -> Result<(), Fatal<C>> {
        let reset = self.engine.config.reset_backoff_on_transfer_leader.unwrap_or(true);
        self.step(ExternalCommandName::TriggerTransferLeader, |state, now| {
            if let Some(peer) = state.peers.iter().find(|peer| reset && peer.id == to) {
                peer.retry();
            }
            state.replica.transfer(now, to);
        })
    }

    /// Retries failing peers at once, without waiting for their backoff; all peers if `nodes` is empty.
    pub async fn reset_backoff(&self, nodes: impl IntoIterator<Item = C::NodeId>) -> Result<(), Fatal<C>> {
        let nodes: Vec<C::NodeId> = nodes.into_iter().collect();
        self.step(ExternalCommandName::ResetBackoff, |state, _| {
            for peer in &state.peers {
                if nodes.is_empty() || nodes.contains(&peer.id) {
                    peer.retry();
                }
            }
        })
    }

    /// Whether to accept, once, that the peer `to` has lost its entries, without logging an error.
    pub async fn allow_next_revert(
        &self,
        to: &C::NodeId,
        allow: bool,
    ) -> Result<Result<(), AllowNextRevertError<C>>, Fatal<C>> {
        self.step(ExternalCommandName::AllowNextRevert, |state, now| {
            if state.replica.leading().is_none() {
                let refusal = state.replica.refusal(now);
                let forward = refusal.map(|refusal| forward_of(state, &refusal));
                return Err(AllowNextRevertError::ForwardToLeader(
                    forward.unwrap_or_else(crate::errors::ForwardToLeader::empty),
                ));
            }
            if state.replica.allow_reversion(to, allow) {
                return Ok(());
            }
            Err(AllowNextRevertError::NodeNotFound(NodeNotFound::new(to.clone(), Operation::AllowNextRevert)))
        })
    }

    /// Makes a leader step down that the committed membership no longer contains. Needed with
    /// [`StepDownPolicy::Never`](crate::StepDownPolicy), which otherwise keeps it leading. Other nodes ignore this.
    ///
    /// Does nothing if the node has changed since the caller looked: if `vote` is given and is not this node's vote, or
    /// if `membership_log_id` is given and is not the log id of the effective membership.
    pub async fn refresh_server_state(
        &self,
        vote: Option<VoteOf<C>>,
        membership_log_id: Option<LogIdOf<C>>,
    ) -> Result<(), Fatal<C>> {
        let vote = vote.map(|vote| vote.to_owned_vote());
        self.step(ExternalCommandName::RefreshServerState, |state, _| {
            let effective = &state.replica.effective_membership().log_id;
            let as_seen = vote.is_none_or(|vote| vote == *state.replica.vote())
                && membership_log_id.is_none_or(|log_id| Some(&log_id) == effective.as_ref());
            if as_seen {
                state.replica.refresh();
            }
        })
    }

    fn step<T>(
        &self,
        name: ExternalCommandName,
        f: impl FnOnce(&mut EngineState<C>, quorate_core::Time) -> T,
    ) -> Result<T, Fatal<C>> {
        let _span = tracing::debug_span!("trigger", id = %self.engine.id, command = ?name).entered();
        self.engine.counting.message(RaftMsgName::ExternalCommand(name));
        match self.engine.stopped() {
            Some(fatal) => Err(fatal),
            None => Ok(self.engine.step(|state, now| {
                state.enter_inbox(self.engine);
                f(state, now)
            })),
        }
    }
}

/// Switches for the automatic behaviour of a running node, from [`Raft::runtime_config`](crate::Raft::runtime_config).
///
/// Each takes effect at once and lasts until it is switched again or the node stops.
/// [`Raft::config`](crate::Raft::config) still returns the initial settings. On a stopped node the switches do nothing.
pub struct RuntimeConfigHandle<'r, C: RaftTypeConfig> {
    engine: &'r Engine<C>,
}

impl<'r, C: RaftTypeConfig> RuntimeConfigHandle<'r, C> {
    pub(crate) fn new(engine: &'r Engine<C>) -> Self {
        Self { engine }
    }

    /// Turns a leader's heartbeat timer on or off. Elections do not depend on it. See
    /// [`Config::enable_tick`](crate::Config::enable_tick).
    pub fn tick(&self, enabled: bool) {
        self.switch(|timers| timers.tick = enabled);
    }

    /// Turns a leader's automatic heartbeats on or off. See
    /// [`Config::enable_heartbeat`](crate::Config::enable_heartbeat).
    pub fn heartbeat(&self, enabled: bool) {
        self.switch(|timers| timers.heartbeat = enabled);
    }

    /// Turns elections after an election timeout on or off. See [`Config::enable_elect`](crate::Config::enable_elect).
    pub fn elect(&self, enabled: bool) {
        self.set(|options| options.elect = enabled);
    }

    /// Lets a leader accept writes although no quorum has confirmed it within its lease. They then wait for a quorum. By default
    /// they fail at once, with [`LeaseExpired`](crate::errors::ForwardReason::LeaseExpired).
    pub fn write_without_lease(&self, enabled: bool) {
        self.engine.step(|state, _| state.replica.options_mut().propose_without_lease = enabled);
    }

    /// Turns pre-votes before an election on or off. See [`Config::enable_pre_vote`](crate::Config::enable_pre_vote).
    pub fn pre_vote(&self, enabled: bool) {
        self.set(|options| options.pre_vote = enabled);
    }

    /// Sets when this node helps to replace a leader that has failed. See [quick failover](crate::docs::configuration#quick-failover).
    pub fn failover(&self, mode: Failover) {
        self.engine.step(|state, _| state.replica.set_failover(mode));
    }

    /// Reports that all connections with `leader` have ended and no new one can be opened, or that there is one again. Only
    /// [`Failover::WithoutLease`] uses this. The next message of the leader cancels the report.
    pub fn leader_reachable(&self, leader: &C::NodeId, is_reachable: bool) {
        self.engine.step(|state, now| state.replica.set_leader_reachable(now, leader, is_reachable));
    }

    /// Sends no heartbeat to a peer while the read of its entries hangs, as openraft 0.9 does. For `quorate-v09`.
    #[doc(hidden)]
    pub fn heartbeats_wait_for_reads(&self, enabled: bool) {
        self.engine.step(|state, _| state.timers.heartbeats_wait_for_reads = enabled);
    }

    /// See [`quorate_core::Replica::keep_all_for_catch_up`]. For `quorate-node`.
    #[doc(hidden)]
    pub fn keep_all_for_catch_up(&self) {
        self.engine.step(|state, _| state.replica.keep_all_for_catch_up());
    }

    /// Sets which nodes hold no state, and which ones should rather lead than others. All others have the default attributes.
    ///
    /// A log-only node must know that it is one before it runs: create it with [`Raft::build`](crate::Raft::build), call this,
    /// and then [`Raft::run`](crate::Raft::run). The others must know it before that node votes. Have at most one log-only voter.
    pub fn voter_attributes(&self, attributes: impl IntoIterator<Item = (C::NodeId, VoterAttributes)>) {
        let attributes: Vec<_> = attributes.into_iter().collect();
        self.engine.step(|state, _| state.replica.set_voter_attributes(attributes));
    }

    /// Whether a leader's heartbeat timer is on.
    pub fn is_tick_enabled(&self) -> bool {
        self.engine.look(|state| state.timers.tick)
    }

    /// Whether a leader sends heartbeats automatically.
    pub fn is_heartbeat_enabled(&self) -> bool {
        self.engine.look(|state| state.timers.heartbeat)
    }

    /// Whether the node starts elections after an election timeout.
    pub fn is_elect_enabled(&self) -> bool {
        self.engine.look(|state| state.replica.options().elect)
    }

    /// Whether the node requests pre-votes before an election.
    pub fn is_pre_vote_enabled(&self) -> bool {
        self.engine.look(|state| state.replica.options().pre_vote)
    }

    fn switch(&self, change: impl FnOnce(&mut Timers)) {
        self.engine.step(|state, _| {
            change(&mut state.timers);
            state.replica.options_mut().heartbeat = state.timers.sends_heartbeats();
        });
        self.engine.clock_work.raise();
    }

    /// Changes a setting. The step also wakes the clock loop if the next deadline is now earlier.
    fn set(&self, change: impl FnOnce(&mut Options)) {
        self.engine.step(|state, _| change(state.replica.options_mut()));
    }
}
