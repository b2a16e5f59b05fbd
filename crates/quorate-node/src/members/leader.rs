//! The leader's side of membership changes, one at a time.
//!
//! The leader confirms its leadership with a read index, [plans](super::plan) the change, and [drains](super::drain) the members that
//! leave. If it leaves itself, it tries to transfer leadership, and redirects the caller if that succeeds. Otherwise it gives the members
//! that leave [notice](crate::cluster::removal_notice), and passes the step to the library, which changes voters by joint consensus.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::join_all;
use quorate::errors::{ChangeMembershipError, ClientWriteError, RaftError};
use quorate::raft::ChangeMembershipRequest;
use quorate::{ChangeMembers, RaftMetrics};
use quorate_grpc::NodeTag;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::api::error::{MembershipError, OutcomeUnknown, StopReason};
use crate::api::member::{Member, NodeId};
use crate::api::membership_change::MembershipChange;
use crate::api::status::Members;
use crate::cluster::calls;
use crate::cluster::health::HealthGrade;
use crate::cluster::messages::{Changed, Joined, Redirect};
use crate::leadership::{MemberProgress, UNCONFIRMED, forward_to};
use crate::members::MembershipChanger;
use crate::members::plan::{MembershipStep, MembershipView, must_catch_up};
use crate::state::application::cluster_version::ClusterVersion;
use crate::state::records::quorums::{Quorums, Rule};
use crate::state::records::raft_types::NodeConfig;
use crate::state::records::settings::ClusterCommand;
use crate::storage::held_timers;

/// The step for a change, if it needs one, or why it is refused.
type Planned = Result<Option<MembershipStep>, MembershipError>;
/// Why the library did not write an entry.
pub(super) type RaftWriteError = RaftError<NodeConfig, ClientWriteError<NodeConfig>>;

impl MembershipChanger {
    /// The members, if this node leads. A leader that has lost its voters must not present their last known state as current.
    pub(crate) async fn list_here(&self, within: Duration) -> Result<Members, Redirect> {
        self.reads.index_here(within).await?;
        Ok(self.leadership.members())
    }

    /// Makes a change, if this node leads and the change is allowed.
    pub(crate) async fn change_here(
        &self,
        change: MembershipChange,
        within: Duration,
    ) -> Result<Changed, Redirect> {
        if self.local.identity().holds_timers && matches!(change, MembershipChange::AddLearner { .. }) {
            let cause = format!(
                "node {} holds the timers of its restored state, and another leader would fire them; first {}",
                self.local.id(),
                held_timers::RELEASE
            );
            return Ok(Err(MembershipError::Invalid { cause }));
        }

        let within = within.min(self.local.timeouts().request);
        let deadline = Instant::now() + within;
        let Ok(_turn) = timeout_at(deadline, self.turn.lock()).await else {
            return Err(self.leadership.redirect("another change of the members is in progress"));
        };
        // Planning writes nothing. So a change that takes too long to plan was not made, and never will be.
        let Ok(planned) = timeout_at(deadline, self.plan(&change, deadline)).await else {
            return Err(self.leadership.redirect(UNCONFIRMED));
        };
        let (view, step) = match planned? {
            (view, Ok(step)) => (view, step),
            (_, Err(error)) => return Ok(Err(error)),
        };
        let is_late = |_| self.leadership.redirect("it waits for the voters that must elect its successor");
        // A successor stays, so it would not check. Live voters that are only slow to answer must not prevent the transfer, which is an
        // election itself.
        if let Some(step) = &step
            && let Err(refusal) =
                timeout_at(deadline, self.check_successor(step, &view.live)).await.map_err(is_late)?
        {
            return Ok(Err(refusal));
        }
        let drained = self.await_moves(deadline, self.drain(&view, &change, step.as_ref())).await?;
        if drained.is_err() {
            return Ok(drained);
        }
        let Some(step) = step else { return Ok(Ok(())) };
        if timeout_at(deadline, self.leaves_to_successor(&step)).await.unwrap_or(true) {
            return Err(self.leadership.redirect("it transfers leadership before it is removed"));
        }
        if let Err(refusal) =
            timeout_at(deadline, self.check_successor(&step, &BTreeSet::new())).await.map_err(is_late)?
        {
            return Ok(Err(refusal));
        }
        // Last, so that a change that is refused above sends no client away. The caller repeats its request until the clients have
        // left. To wait here would block all other changes, and a forwarded request has only two election timeouts.
        let is_late = |_| self.leadership.redirect("it waits for the members that leave");
        if let Some(id) = timeout_at(deadline, self.give_notice(&view, &step)).await.map_err(is_late)? {
            return Err(self.leadership.redirect(format!(
                "node {id} waits for its clients to leave: allow a longer timeout, or stop that node"
            )));
        }
        tracing::info!(?change, ?step, "changing the membership");
        let sets = matches!(step, MembershipStep::Settings(_));
        let taken = async {
            match self.write_step(step).await {
                Ok(Ok(())) if sets => Ok(self.follow_settings(within).await?.map_err(rule_pending_error)),
                Ok(taken) => Ok(taken),
                Err(error) => self.change_failed(error).map(Err),
            }
        };
        let timed_out = |_| Ok(Err(OutcomeUnknown::Timeout { waited: within }.into()));
        timeout_at(deadline, taken).await.unwrap_or_else(timed_out)
    }

    /// Makes another voter a learner, if this node leads and the quorum rule is the majority. Returns whether that is committed.
    ///
    /// This takes one entry (thesis §4.1). A joint configuration would not do: if this leader failed, its successor would end that by
    /// removing the voter, permanently and with all its replicas.
    pub(crate) async fn demote_here(&self, id: NodeId, within: Duration) -> bool {
        let demoted = timeout(within, async {
            let _turn = self.turn.lock().await;
            let view = self.current_view(within).await.ok()?;
            let step = view.plan(&MembershipChange::Remove { id }).ok()??;
            let MembershipStep::Voters(Rule::Majority(voters)) = step else { return None };
            let membership = quorate::Membership::new(vec![voters], view.nodes).ok()?;
            self.local.raft().append_membership(membership, quorate::EntryPayload::Blank, []).await.ok()
        });
        matches!(demoted.await, Ok(Some(_)))
    }

    /// Waits for work that moves the replicas of a fleet. It can be repeated, so the caller tries again after a failure.
    async fn await_moves<T>(
        &self,
        deadline: Instant,
        work: impl Future<Output = Result<T, RaftWriteError>>,
    ) -> Result<T, Redirect> {
        if self.local.fleet().has_groups() && self.local.placements().is_none() {
            return Err(self.leadership.redirect("it is starting its groups"));
        }
        let done = timeout_at(deadline, work).await.ok().and_then(Result::ok);
        done.ok_or_else(|| self.leadership.redirect("the moves of the node's replicas are not stored yet"))
    }

    /// Plans a change. A leader that was just elected refuses it only once it has heard from all members, or could have.
    async fn plan(
        &self,
        change: &MembershipChange,
        deadline: Instant,
    ) -> Result<(MembershipView, Planned), Redirect> {
        let pause = self.local.timeouts().heartbeat;
        loop {
            let view = self.current_view(deadline.saturating_duration_since(Instant::now())).await?;
            let planned = match change {
                // Only the replicas of the old node are left to move. They may go to a learner of the catalog.
                MembershipChange::Swap { old, new }
                    if self.local.fleet().has_groups()
                        && view.is_removed(*old)
                        && view.nodes.contains_key(new) =>
                {
                    Ok(None)
                }
                _ => view.plan(change),
            };
            let knows_all = view.nodes.keys().all(|id| view.lag.contains_key(id));
            let is_late = self.leadership.leader_age() >= self.local.timeouts().election_max
                || Instant::now() + pause * 2 >= deadline;
            // In a fleet, the members that respond also decide where replicas can go.
            let needs_all = planned.is_err()
                || self.local.fleet().has_groups() && !matches!(change, MembershipChange::AddLearner { .. });
            if !needs_all || knows_all || is_late {
                return Ok((view, planned));
            }
            sleep(pause).await;
        }
    }

    /// Transfers leadership if a step removes this node, and returns whether the successor must make the change. Members refuse a
    /// removed node, so it could not transfer afterwards, and writes would wait for an election timeout.
    async fn leaves_to_successor(&self, step: &MembershipStep) -> bool {
        let MembershipStep::Voters(rule) = step else { return false };
        let staying = rule.voters();
        !staying.contains(&self.local.id()) && self.transfer.transfer_to_one_of(staying).await
    }

    /// Tells the members that a step removes. Returns one that waits for its clients to leave.
    ///
    /// A member that is down, or is too old to know the call, does not delay its removal.
    async fn give_notice(&self, view: &MembershipView, step: &MembershipStep) -> Option<NodeId> {
        // Not `view.live`: a leader that has just taken over from the leaving member may not have heard from it yet.
        let leaving = &view.leaving(Some(step)) - &self.leadership.silent(&self.local.metrics());
        let others_leave = leaving.len() > 1;
        let notices = leaving.into_iter().map(async |id| {
            let agrees = match id == self.local.id() {
                true => self.prepare_own_removal(others_leave),
                false => self.agrees_to_removal((id, view.nodes.get(&id)?), others_leave).await,
            };
            (!agrees).then_some(id)
        });
        join_all(notices).await.into_iter().flatten().next()
    }

    /// A late response is no agreement, because the member may be busy with its clients. One that stays frozen soon counts as silent.
    async fn agrees_to_removal(&self, to: (NodeId, &Member), others_leave: bool) -> bool {
        let timeouts = self.local.timeouts();
        let within = timeouts.election_min.min(timeouts.request / 4);
        // The transport would report a connection that is only slow as one that failed.
        let asked = self.peers.ask::<calls::PrepareRemoval>(to, others_leave, within * 2);
        timeout(within, asked).await.is_ok_and(|response| response.unwrap_or(true))
    }

    /// Takes the leader's notice. Returns whether this node agrees to be removed now.
    pub(crate) fn prepare_own_removal(&self, others_leave: bool) -> bool {
        // With a disk that hangs, the node would wait for requests that it cannot finish.
        let disk_hangs = !self.eligibility.probes().hanging().is_empty();
        disk_hangs || self.local.removal_notice().receive(others_leave, self.local.timeouts())
    }

    /// Refuses a step that removes this leader if the next voters could not elect another one that can serve.
    ///
    /// A commit proves less than that. With `copies=2`, it takes two of five voters, and an election four. Voters whose certificates
    /// have expired still acknowledge entries on their old connections. The core lets a removed leader stay until it can be replaced,
    /// but the members refuse a removed node. The voters are asked now, because one that has just died still counts as live.
    async fn check_successor(&self, step: &MembershipStep, presumed: &BTreeSet<NodeId>) -> Changed {
        let MembershipStep::Voters(rule) = step else { return Ok(()) };
        let leader = self.local.id();
        if rule.voters().contains(&leader) {
            return Ok(());
        }
        let electors = self.eligibility.would_vote(rule.voters(), presumed).await;
        let conditions_of = |id: &NodeId| self.eligibility.conditions_of(*id);
        let cause = if !Quorums::with([rule.clone()]).can_elect(|id| electors.contains(id)) {
            format!(
                "node {leader} is the leader, and no successor could be elected without the votes of {:?}; start, repair or remove \
                 those nodes first",
                &rule.voters() - &electors
            )
        } else if electors.iter().all(|id| conditions_of(id).grade() == HealthGrade::Unable) {
            let reasons: Vec<_> =
                electors.iter().map(|id| format!("node {id}: {}", conditions_of(id))).collect();
            format!(
                "node {leader} is the leader, and no successor could serve ({}); repair or add a voter first",
                reasons.join("; ")
            )
        } else {
            return Ok(());
        };
        Err(MembershipError::Invalid { cause })
    }

    /// Gives the voters the rule that follows from the settings, unless they have it.
    async fn follow_settings(&self, within: Duration) -> Result<Changed, Redirect> {
        let step = match self.current_view(within).await?.unfinished() {
            Ok(Some(step)) => step,
            done => return Ok(done.map(drop)),
        };
        tracing::info!(?step, "changing the quorum rule of the voters");
        self.write_step(step).await.or_else(|error| self.change_failed(error).map(Err))
    }

    /// Completes a change of the settings that was interrupted before the voters had their new rule. Fails if that is refused.
    pub(super) async fn finish_settings(&self, within: Duration) -> Changed {
        // An operator's change comes first.
        let Ok(_turn) = self.turn.try_lock() else { return Ok(()) };
        match timeout(within, self.follow_settings(within)).await {
            Ok(Ok(finished)) => finished,
            // Another node leads, or it is not known yet whether the rule was changed.
            Ok(Err(_)) | Err(_) => Ok(()),
        }
    }

    /// Writes a step to the log, and waits until it is applied.
    async fn write_step(&self, step: MembershipStep) -> Result<Changed, RaftWriteError> {
        // The library rejects voters that lack entries which log-only members have purged.
        self.eligibility.update_voter_attributes();
        let members = match step {
            MembershipStep::AddNode { id, member } => ChangeMembers::AddNodes([(id, member)].into()),
            MembershipStep::UpdateNode { id, member } => ChangeMembers::SetNodes([(id, member)].into()),
            MembershipStep::RemoveLearner { id } => ChangeMembers::RemoveNodes([id].into()),
            MembershipStep::Voters(rule) => return self.set_voters(rule).await,
            MembershipStep::Settings(settings) => {
                return self.write(ClusterCommand::Settings(settings)).await;
            }
            MembershipStep::RaiseVersion(version) => return self.raise_version(version).await,
            MembershipStep::KeyRetention { seconds } => {
                return self.write(ClusterCommand::KeyRetention { seconds }).await;
            }
        };
        self.local.raft().change_membership(members, false).await.map(|_| Ok(()))
    }

    /// Raises the cluster version to the baseline, if this node leads. Returns whether the cluster has that version now.
    ///
    /// This is no [`MembershipChange`], because it depends on no member: it need not wait for those that are down, nor for another change.
    pub(super) async fn raise_to_baseline_here(&self, within: Duration) -> bool {
        let raised = timeout(within, async {
            // A bootstrap holds the turn until it has set the first version.
            let _turn = self.turn.lock().await;
            if self.local.state().cluster_version() < ClusterVersion::BASELINE {
                // A new leader may not have applied an earlier raise yet.
                self.current_view(within).await.ok()?;
            }
            self.raise_version(ClusterVersion::BASELINE).await.ok()?.ok()
        });
        matches!(raised.await, Ok(Some(())))
    }

    /// Raises the cluster version if each member reads it. They are asked now, because one that is down may return with an older program.
    async fn raise_version(&self, version: ClusterVersion) -> Result<Changed, RaftWriteError> {
        if self.local.state().cluster_version() >= version {
            return Ok(Ok(()));
        }
        if version <= ClusterVersion::BASELINE {
            return self.write(ClusterCommand::RaiseVersion(version)).await;
        }

        let members = self.local.state().members();
        let within = self.local.timeouts().election_max;
        let checks = members.membership.nodes().map(async |(id, member)| {
            let reads = match *id == self.local.id() {
                true => Ok(ClusterVersion::NEWEST),
                false => self.peers.ask::<calls::Version>((*id, member), (), within).await,
            };
            match reads {
                Ok(reads) => version.check_reader(*id, reads),
                Err(failure) => {
                    Err(format!("node {id} does not report its version ({failure}); start or remove it"))
                }
            }
        });
        match join_all(checks).await.into_iter().collect() {
            Ok(()) => self.write(ClusterCommand::RaiseVersion(version)).await,
            Err(cause) => Ok(Err(MembershipError::Invalid { cause })),
        }
    }

    async fn write(&self, command: ClusterCommand) -> Result<Changed, RaftWriteError> {
        match command.encode() {
            Ok(command) => self.local.raft().client_write(command).await.map(|_| Ok(())),
            Err(cause) => Ok(Err(MembershipError::Invalid { cause })),
        }
    }

    /// Changes the voters or their rule.
    async fn set_voters(&self, rule: Rule) -> Result<Changed, RaftWriteError> {
        if let Err(error) = self.check_new_voters(&rule).await {
            return Ok(Err(error));
        }
        let voters = ChangeMembers::ReplaceAllVoters(rule.voters());
        // The joint membership shows every member which voters leave, before they are gone. Commands for a fleet are checked against it.
        let request = ChangeMembershipRequest::new(voters, false).with_rule(rule.clone()).through_joint();
        let changed = self.local.raft().change_membership_with_payload(request).await;
        if let Err(RaftError::APIError(ClientWriteError::ChangeMembershipError(error))) = &changed
            && matches!(error, ChangeMembershipError::UnsupportedMembershipTransition(_))
            && let Some(error) = must_catch_up(&self.local.raft().voters_behind(rule))
        {
            return Ok(Err(error));
        }
        changed.map(|_| Ok(()))
    }

    /// Checks that the settings say which new voters are log-only: the leader would otherwise count on a state that a voter does not have.
    async fn check_new_voters(&self, rule: &Rule) -> Changed {
        let members = self.local.state().members();
        let is_new = |id: &NodeId| {
            rule.voters().contains(id) && !members.membership.voter_ids().any(|voter| voter == *id)
        };
        let asked = members.membership.nodes().filter(|(id, _)| **id != self.local.id() && is_new(id));
        let checks = asked.map(async |(id, member)| {
            let within = self.local.timeouts().election_max;
            let answer = self.peers.ask::<calls::CheckLogOnly>((*id, member), (), within).await;
            answer.map_err(|_| self.not_ready(*id))?
        });
        join_all(checks).await.into_iter().collect()
    }

    /// Fails if this node is log-only, and the replicated settings do not say so yet. It reports that a moment after it became a
    /// member.
    pub(crate) fn check_log_only_is_recorded(&self) -> Changed {
        let id = self.local.id();
        let is_known = !self.local.is_log_only() || self.local.state().members().settings.of(id).log_only;
        if is_known { Ok(()) } else { Err(self.not_ready(id)) }
    }

    fn not_ready(&self, id: NodeId) -> MembershipError {
        MembershipError::LearnerNotReady { id, lag: None, lag_max: self.leadership.lag_max() }
    }

    /// The membership, as this leader must know it to plan a change.
    async fn current_view(&self, within: Duration) -> Result<MembershipView, Redirect> {
        // The leader must first apply all entries that were committed before its term. Tombstones are part of the applied state: a new
        // leader that has not applied the removal of node 4 would find no tombstone, and accept that id again.
        let entry = self.reads.index_here(within).await?;
        self.local.state().wait_applied(&entry).await;
        let metrics = self.local.metrics();
        if !metrics.state.is_leader() {
            return Err(self.leadership.redirect("this node does not lead"));
        }
        Ok(self.view(&metrics))
    }

    /// As [`current_view`](Self::current_view), without a confirmation that this node still leads.
    pub(super) fn view(&self, metrics: &RaftMetrics<NodeConfig>) -> MembershipView {
        // Metrics are published with a delay. The membership that is applied here may be newer.
        let members = self.local.state().members();
        let published = &metrics.membership_config;
        let newest =
            if published.log_id() > members.membership.log_id() { published } else { &members.membership };
        let unfinished =
            newest.log_id() != members.membership.log_id() || newest.get_joint_config().len() > 1;
        let progress = MemberProgress::of(metrics);
        let recent = progress.contact.iter().filter(|(_, age)| **age < self.local.timeouts().election_max);
        let recent = recent.filter(|(id, _)| self.eligibility.conditions_of(**id).stores());
        MembershipView {
            rule: newest.membership().rules().last().unwrap_or_else(|| Rule::Majority(BTreeSet::new())),
            nodes: newest.nodes().map(|(id, member)| (*id, member.clone())).collect(),
            tombstones: members.tombstones.clone(),
            settings: members.settings.clone(),
            in_progress: unfinished.then(|| newest.log_id().as_ref().map(|log_id| log_id.index)),
            live: recent.map(|(id, _)| *id).chain([self.local.id()]).collect(),
            moved: newest.nodes().filter(|node| self.has_moved(*node)).map(|(id, _)| *id).collect(),
            lag: progress.lag,
            lag_max: self.leadership.lag_max(),
        }
    }

    fn has_moved(&self, (id, member): (&NodeId, &Member)) -> bool {
        let tag = NodeTag { node_id: id.to_string(), uid: Some(member.uid.0) };
        let present = match *id == self.local.id() {
            true => Some(self.local.member().peer_addr.clone()),
            false => self.peers.transport().presented_address(&tag),
        };
        present.is_some_and(|address| address != member.peer_addr)
    }

    fn change_failed(&self, error: RaftWriteError) -> Result<MembershipError, Redirect> {
        Ok(match error {
            RaftError::APIError(ClientWriteError::ForwardToLeader(forward)) => {
                return Err(forward_to(forward));
            }
            RaftError::APIError(ClientWriteError::LogEntryDiscarded(_)) => {
                OutcomeUnknown::LeaderChanged.into()
            }
            RaftError::APIError(ClientWriteError::ChangeMembershipError(error)) => match error {
                ChangeMembershipError::InProgress(other) => MembershipError::ChangeInProgress {
                    index: other.membership_log_id.map(|log_id| log_id.index),
                },
                ChangeMembershipError::EmptyMembership(_) => MembershipError::EmptyVoters,
                ChangeMembershipError::LearnerNotFound(learner) => {
                    MembershipError::UnknownNode { id: learner.node_id }
                }
                other => MembershipError::Invalid { cause: other.to_string() },
            },
            other => {
                let reason = self
                    .local
                    .lifecycle()
                    .stop_reason()
                    .unwrap_or(StopReason::Fatal { cause: other.to_string() });
                OutcomeUnknown::Stopped(reason).into()
            }
        })
    }

    /// Adds a node as a learner, or confirms that it is a member. Returns the cluster id.
    pub(crate) async fn join_here(
        &self,
        id: NodeId,
        member: Member,
        within: Duration,
    ) -> Result<Joined, Redirect> {
        let Some(cluster_id) = self.local.cluster_id() else {
            return Ok(Err(MembershipError::Uninitialized));
        };
        let deadline = Instant::now() + within.min(self.local.timeouts().request);
        let is_new = self.local.state().members().membership.get_node(&id).is_none();
        // A node that cannot be reached now may join. If it is too old, it stops at the first format that it does not know.
        let probe_timeout = (within / 2).min(self.local.timeouts().election_min);
        if is_new
            && let Ok(reads) = self.peers.ask_at::<calls::Version>(&member.peer_addr, (), probe_timeout).await
            && let Err(cause) = self.local.state().cluster_version().check_reader(id, reads)
        {
            return Ok(Err(MembershipError::Invalid { cause }));
        }
        let added = self.change_here(MembershipChange::AddLearner { id, member }, within).await?;
        if added.is_ok() && self.local.fleet().has_groups() {
            let view = self.view(&self.local.metrics());
            self.await_moves(deadline, self.inherit(&view, id)).await?;
        }
        Ok(added.map(|()| cluster_id))
    }
}

/// The error for settings that are stored, although the voters cannot have the rule yet that follows from them.
fn rule_pending_error(error: MembershipError) -> MembershipError {
    if matches!(error, MembershipError::NotAccepted(_) | MembershipError::OutcomeUnknown(_)) {
        return error;
    }
    let cause = format!(
        "the settings are stored, but the voters keep their quorum rule for now ({error}); the leader changes it as soon as it can"
    );
    MembershipError::Invalid { cause }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_group::{LONG, TestGroup, assert_causes, builder, run, until};

    #[test]
    fn a_log_only_node_votes_only_once_the_leader_knows_what_it_is() {
        run(async |_| {
            let ([leader], options) = (TestGroup::voters().await, builder(2).log_only());
            let second = TestGroup::open(options.clone()).await.joined().await;
            until(|| second.local.state().applied() == leader.local.state().applied()).await;
            let promoted =
                leader.members.change_here(MembershipChange::Promote { id: 2 }, LONG).await.unwrap();
            assert!(matches!(promoted, Err(MembershipError::LearnerNotReady { id: 2, .. })), "{promoted:?}");
            let is_known = || second.members.check_log_only_is_recorded().is_ok();
            assert_causes(second.joining.announce_attributes(options.attributes), is_known).await;
            let _second = second.promoted().await;
            assert!(
                leader
                    .leadership
                    .members()
                    .members
                    .iter()
                    .all(|member| member.kind == crate::membership::MemberKind::Voter)
            );
        });
    }
}
