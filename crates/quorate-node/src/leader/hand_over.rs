//! Hands leadership over: to the voter that an operator names, or to the best one that takes it.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use quorate::RaftMetrics;
use quorate::async_runtime::WatchReceiver as _;
use tokio::time::{sleep, timeout};

use crate::inner::Inner;
use crate::leader::members::Progress;
use crate::peers::fitness::{FITNESS_KIND, Flaw, Flaws, Grade, REACH_KIND};
use crate::peers::messages::{CALL_KIND, Call, Elsewhere, Failure, Request, Response};
use crate::state::command::{decode, encode};
use crate::state::quorums::Quorums;
use crate::state::raft_types::NodeConfig;
use crate::types::error::{MembershipError, StopReason};
use crate::types::member::{Member, NodeId};

impl Inner {
    /// Transfers leadership to a voter, and returns when that voter leads.
    pub(crate) async fn transfer_here(
        &self,
        to: NodeId,
        within: Duration,
    ) -> Result<Result<(), MembershipError>, Elsewhere> {
        let metrics = self.metrics();
        // A request that is repeated after the transfer succeeds.
        let is_done = metrics.current_leader == Some(to);
        if !metrics.state.is_leader() && !is_done {
            return Err(self.elsewhere("this node does not lead".to_owned()));
        }
        if is_done || to == self.options.id {
            return Ok(Ok(()));
        }
        let Some(member) = metrics.membership_config.get_node(&to) else {
            return Ok(Err(MembershipError::UnknownNode { id: to }));
        };
        if !metrics.membership_config.voter_ids().any(|voter| voter == to) {
            return Ok(Err(MembershipError::NotVoter { id: to }));
        }
        // Writes would wait in vain.
        if let Ok(flaws) = self.ask_fitness(to, member, self.options.heartbeat).await
            && flaws.grade() == Grade::Unable
        {
            let cause = format!("node {to} cannot lead: {flaws}; name another voter");
            return Ok(Err(MembershipError::Invalid { cause }));
        }
        let within = within.min(self.options.election_max.saturating_mul(4));
        if let Err(error) = self.raft.trigger().transfer_leader(to).await {
            return Ok(Err(MembershipError::Stopped(StopReason::Fatal { cause: error.to_string() })));
        }
        let taken = timeout(within, self.wait_until_led_by(|leader| leader == to)).await;
        Ok(taken.map_err(|_| MembershipError::NotTakenOver { id: to, waited: within }))
    }

    /// Takes no leadership any more, and hands it over if this node has it.
    pub(crate) async fn prepare_stop(&self) {
        self.fitness.mark(Flaw::Stopping, true);
        // The leader may have handed over to this node a moment ago.
        let mut server = self.raft.server_metrics();
        let decided = server.wait_until(|server| !server.state.is_candidate());
        let _ = timeout(self.options.election_min.saturating_sub(self.led()), decided).await;
        self.hand_over().await;
    }

    /// Hands leadership to a voter that is fitter than this node. Returns whether one took it; `None` if none was tried.
    pub(crate) async fn hand_over(&self) -> Option<bool> {
        let own = self.fitness.own();
        self.hand_over_among(&own.to_string(), |_, grade| grade > own.grade()).await
    }

    /// Hands leadership to one of these voters, before a change removes this node. Returns whether one took it.
    pub(crate) async fn hand_over_to_one_of(&self, staying: &BTreeSet<NodeId>) -> bool {
        let is_suited = |id, grade| staying.contains(&id) && grade > Grade::Unable;
        self.hand_over_among("it is being removed", is_suited).await == Some(true)
    }

    /// Tries the suited voters, the best first.
    async fn hand_over_among(&self, reason: &str, is_suited: impl Fn(NodeId, Grade) -> bool) -> Option<bool> {
        let _turn = self.handing_over.lock().await;
        if self.stop_reason().is_some() || !self.raft.is_leader() {
            return None;
        }
        // A member that answers later counts as it was before.
        let gone = self.ask_members(self.options.heartbeat).await;
        let mut successors = self.successors(&self.metrics(), &gone);
        successors.retain(|id| is_suited(*id, self.flaws_of(*id).grade()));
        let best = *successors.first()?;
        // A leader that stops has nothing to lose. Any other one must not leave the cluster without a leader.
        if !self.fitness.own().has(Flaw::Stopping) && !self.could_win(best, &gone).await {
            return None;
        }
        Some(self.try_in_turn(&successors, reason).await)
    }

    /// Offers leadership to one voter after the other, for at most two election timeouts. Returns whether one took it.
    async fn try_in_turn(&self, successors: &[NodeId], reason: &str) -> bool {
        let membership = self.metrics().membership_config;
        let attempts = async {
            for to in successors.iter().copied() {
                let Some(member) = membership.get_node(&to) else { continue };
                tracing::info!(to, reason, "this node hands leadership over");
                if self.raft.trigger().transfer_leader(to).await.is_err() {
                    break;
                }
                self.wait_until_failed(to, member).await;
            }
            // A voter that was slow may still take over.
            std::future::pending().await
        };
        let is_taken = tokio::select! {
            () = self.wait_until_led_by(|leader| leader != self.options.id) => true,
            () = attempts => false,
            () = sleep(self.options.election_max.saturating_mul(2)) => false,
            _ = self.stopping() => false,
        };
        if !is_taken {
            tracing::warn!(reason, "no other voter has taken leadership over");
        }
        is_taken
    }

    /// Whether enough voters would vote for a successor.
    async fn could_win(&self, successor: NodeId, gone: &BTreeSet<NodeId>) -> bool {
        let metrics = self.metrics();
        let quorums = Quorums::of(metrics.membership_config.membership());
        let responding = self.responding(&metrics, gone);
        if quorums.can_elect(|id| responding.contains(id) && self.flaws_of(*id).votes()) {
            return true;
        }
        // Voters that were restarted refuse an expired certificate, and may still accept that of the successor.
        let member = metrics.membership_config.get_node(&successor);
        let Some(member) = member.filter(|_| self.security.has_expired()) else { return false };
        let within = self.options.election_max;
        let answer =
            self.transport.call::<NodeConfig>(&successor, member, REACH_KIND, Bytes::new(), within).await;
        let reached = answer.ok().and_then(|answer| serde_json::from_slice::<BTreeSet<NodeId>>(&answer).ok());
        reached.is_some_and(|reached| quorums.can_elect(|id| *id == successor || reached.contains(id)))
    }

    /// The other voters that answer this node, and would vote.
    pub(crate) async fn voters_in_reach(&self) -> BTreeSet<NodeId> {
        let membership = self.metrics().membership_config;
        let others = membership.voter_ids().filter(|id| *id != self.options.id);
        let answers = join_all(others.map(async |id| {
            let flaws = self.ask_fitness(id, membership.get_node(&id)?, self.options.election_min).await;
            flaws.is_ok_and(|flaws| flaws.votes()).then_some(id)
        }));
        answers.await.into_iter().flatten().collect()
    }

    /// The voters that respond to this leader, itself included.
    fn responding(&self, metrics: &RaftMetrics<NodeConfig>, gone: &BTreeSet<NodeId>) -> BTreeSet<NodeId> {
        let contact = Progress::of(metrics, self.options.id).contact;
        // A new leader may not have heard from a voter yet.
        let silence = |id: &NodeId| contact.get(id).copied().unwrap_or_else(|| self.awaited(*id));
        let voters = metrics.membership_config.voter_ids();
        voters.filter(|id| !gone.contains(id) && silence(id) < self.options.election_max).collect()
    }

    /// The voters that could take over now, the best first.
    fn successors(&self, metrics: &RaftMetrics<NodeConfig>, gone: &BTreeSet<NodeId>) -> Vec<NodeId> {
        let progress = Progress::of(metrics, self.options.id);
        let has_caught_up =
            |id: &NodeId| progress.lag.get(id).is_some_and(|lag| *lag <= self.options.learner_lag_max);
        let must_go = self.fitness.own().has(Flaw::Stopping);
        let others = self.responding(metrics, gone).into_iter().filter(|id| *id != self.options.id);
        let mut successors: Vec<NodeId> = others.filter(|id| must_go || has_caught_up(id)).collect();
        let settings = &self.shared.members().settings;
        successors.sort_by_cached_key(|id| {
            let matched = progress.matched.get(id).copied();
            Reverse((self.flaws_of(*id).grade(), has_caught_up(id), settings.of(*id).priority, matched))
        });
        successors
    }

    async fn wait_until_led_by(&self, is_wanted: impl Fn(NodeId) -> bool) {
        let mut leader = self.leader.subscribe();
        // This node has the sender, so the channel stays open.
        let _ = leader.wait_for(|leader| leader.as_ref().is_some_and(|leader| is_wanted(leader.id))).await;
    }

    /// Waits until a voter will not take over. The library does not report that it refused.
    async fn wait_until_failed(&self, id: NodeId, member: &Member) {
        // The voter waits that long for the last entries.
        let within = self.options.election_min;
        let may_lead = async || match self.ask_fitness(id, member, within).await {
            Ok(flaws) => flaws.grade() > Grade::Unable,
            Err(failure) => failure.delivered,
        };
        let _ = timeout(within, async {
            sleep(self.options.heartbeat).await;
            while may_lead().await {
                sleep(self.options.heartbeat).await;
            }
        })
        .await;
    }

    /// The flaws of this node, or those of another member as far as this leader knows them.
    pub(crate) fn flaws_of(&self, id: NodeId) -> Flaws {
        match id == self.options.id {
            true => self.fitness.own(),
            false => self.fitness.of(id, &self.shared.members().settings),
        }
    }

    /// Asks the members that respond to this leader how fit they are. Returns those that the question did not reach.
    pub(crate) async fn ask_members(&self, within: Duration) -> BTreeSet<NodeId> {
        let metrics = self.metrics();
        let (membership, silent) = (&metrics.membership_config, self.silent(&metrics));
        let is_asked = |id| metrics.state.is_leader() && id != self.options.id;
        self.fitness.retain(|id| is_asked(id) && membership.get_node(&id).is_some());
        let asked = membership.nodes().filter(|(id, _)| is_asked(**id) && !silent.contains(id));
        let answers = join_all(asked.map(async |(id, member)| {
            // The transport would report a connection that is only slow as one that failed.
            let answer = timeout(within, self.ask_fitness(*id, member, within.saturating_mul(2))).await;
            matches!(answer, Ok(Err(Failure { delivered: false, .. }))).then_some(*id)
        }));
        answers.await.into_iter().flatten().collect()
    }

    /// Asks a member for its flaws, and notes them.
    async fn ask_fitness(&self, id: NodeId, member: &Member, within: Duration) -> Result<Flaws, Failure> {
        let call = async |kind, body| {
            self.transport.call::<NodeConfig>(&id, member, kind, body, within).await.map_err(Failure::from)
        };
        let flaws = match call(FITNESS_KIND, Bytes::new()).await {
            // An earlier version tells at most whether its disk is full.
            Err(failure) if failure.unknown => {
                let question =
                    encode(&Call { within, request: Request::HasRoom }).map_err(Failure::undelivered)?;
                let answer = call(CALL_KIND, question).await.ok().and_then(|answer| decode(&answer).ok());
                (answer == Some(Response::HasRoom(false))).then_some(Flaw::DiskFull).into_iter().collect()
            }
            answer => {
                serde_json::from_slice(&answer?).map_err(|error| Failure::unanswered(&error.to_string()))?
            }
        };
        self.fitness.note(id, flaws);
        Ok(self.flaws_of(id))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::peers::messages::Change;
    use crate::start::{Running, start};
    use crate::state::application::State;
    use crate::state::on_disk::Machines;
    use crate::types::attributes::AttributesChange;
    use crate::types::builder::Builder;

    const LONG: Duration = Duration::from_secs(60);

    /// Voters, the leader first. Each is preferred to those after it.
    async fn cluster(place: &std::path::Path, size: u8) -> Vec<Running> {
        let mut nodes: Vec<Running> = Vec::new();
        for id in 1..=size {
            let builder = Builder::new(id.into(), place.join(id.to_string()), "127.0.0.1:0".to_owned());
            let builder = match nodes.first() {
                None => builder.bootstrap(),
                Some(first) => builder.join(first.inner.member.peer_addr.clone()),
            };
            nodes.push(start(builder, Machines::Memory(State::new(0u64))).await.unwrap());
            let priority = AttributesChange { priority: Some(size - id), ..AttributesChange::default() };
            for change in [Change::Promote { id: id.into() }, Change::SetAttributes(id.into(), priority)] {
                nodes[0].inner.change_when_ready(change, LONG, LONG).await.unwrap();
            }
        }
        nodes[0].inner.change(Request::TransferLeader { to: 1 }, LONG).await.unwrap();
        nodes
    }

    async fn next_leader(node: &Inner) -> NodeId {
        timeout(LONG, node.wait_until_led_by(|leader| leader != 1)).await.unwrap();
        node.known_leader().unwrap().0
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_leader_that_stops_passes_over_preferred_voters_that_are_unfit() {
        let place = tempfile::tempdir().unwrap();
        let nodes = cluster(place.path(), 4).await;
        nodes[1].inner.fitness.mark(Flaw::Stopping, true);
        nodes[2].inner.fitness.mark(Flaw::DiskFull, true);
        nodes[0].inner.ask_members(LONG).await;
        nodes[0].inner.prepare_stop().await;
        assert_eq!(next_leader(&nodes[3].inner).await, 4);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn the_next_voter_is_tried_if_one_begins_to_stop_during_the_handover() {
        let place = tempfile::tempdir().unwrap();
        let nodes = cluster(place.path(), 3).await;
        nodes[1].inner.fitness.mark(Flaw::Stopping, true);
        // As if it had answered just before.
        assert!(nodes[0].inner.try_in_turn(&[2, 3], "a test asks for it").await);
        assert_eq!(next_leader(&nodes[2].inner).await, 3);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_priority_does_not_count_while_the_disk_is_full() {
        let place = tempfile::tempdir().unwrap();
        let nodes = cluster(place.path(), 3).await;
        let last = &nodes[2].inner;
        nodes[0].inner.fitness.mark(Flaw::DiskFull, true);
        next_leader(last).await;
        last.change(Request::TransferLeader { to: 3 }, LONG).await.unwrap();
        timeout(LONG, last.wait_until_led_by(|leader| leader == 3)).await.unwrap();
        timeout(LONG, last.wait_until_led_by(|leader| leader != 3)).await.unwrap();
        assert_eq!(last.known_leader().unwrap().0, 2);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn an_unfit_leader_stays_until_another_voter_is_fitter_and_can_be_elected() {
        let place = tempfile::tempdir().unwrap();
        let nodes = cluster(place.path(), 2).await;
        let (first, second) = (&nodes[0].inner, &nodes[1].inner);
        first.fitness.mark(Flaw::CertificateExpired, true);
        assert_eq!(first.hand_over().await, None, "the other voter would need a new connection to it");
        second.fitness.mark(Flaw::DiskFull, true);
        first.ask_members(LONG).await;
        first.fitness.mark(Flaw::DiskFull, true);
        first.fitness.mark(Flaw::CertificateExpired, false);
        assert_eq!(first.hand_over().await, None);
        second.fitness.mark(Flaw::DiskFull, false);
        assert_eq!(next_leader(second).await, 2);
    }
}
