//! How this node enters its cluster: it joins one, or [bootstraps](bootstrap) one. It then [announces](announce) changes of its
//! addresses.
//!
//! A join has two steps. The node asks the seed addresses (`Builder::join`) to add it as a learner, and stores the cluster id. Unless it is
//! to stay a learner, it then requests its promotion until the leader finds that it has caught up. A file records the intent to vote, so a
//! restart between the steps resumes the join, and does not promote a node that was meant to stay a learner.
//!
//! An empty directory never takes over the id of a member. Suppose that A and B have committed an entry that C lacks, and B loses its
//! disk. If B came back empty as the same voter, it would vote for C, which would overwrite the entry. It could also vote twice in one
//! term. So each directory has a random uid, and the members refuse a known id with another uid. The machine must join under a new id,
//! as a learner.

mod announce;
mod bootstrap;

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use quorate::rt::nonpoison::Mutex;
use quorate_grpc::HandshakeError;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout, timeout_at};

use self::bootstrap::Bootstrapping;
use crate::api::builder::Builder;
use crate::api::error::{JoinError, MembershipError, StopReason};
use crate::api::member::{ClusterId, Member, NodeId};
use crate::api::membership_change::MembershipChange;
use crate::cluster::foreign_nodes::ForeignNodes;
use crate::cluster::local_member::LocalMember;
use crate::cluster::messages::{Joined, PeerCallError, Redirect};
use crate::cluster::peers::Peers;
use crate::cluster::roster::{adopt, stop_reason};
use crate::cluster::{calls, seeds, type_exchange};
use crate::leadership::Leadership;
use crate::members::MembershipChanger;
use crate::state::application::cluster_version::ClusterVersion;
use crate::storage::identity::is_same_machine;
use crate::storage::join_file;
use crate::util::backoff::Backoff;
use crate::util::secret::HIDDEN;
use quorate_host::Host;

/// Pause before the first retry. It doubles with each retry.
const PAUSE_MIN: Duration = Duration::from_millis(50);
/// Maximum pause between two attempts.
const PAUSE_MAX: Duration = Duration::from_secs(1);
const BACKOFF: Backoff = Backoff::new(PAUSE_MIN, PAUSE_MAX);
/// Maximum duration of one attempt, so that a leader that hangs does not use up the whole timeout.
const ATTEMPT_MAX: Duration = Duration::from_secs(5);
/// Maximum time without progress in catching up before this node requests its promotion again.
const CATCH_UP_MAX: Duration = Duration::from_secs(60);

/// What a join does about the node's intent to vote.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum VoteIntent {
    Unchanged,
    /// Records the intent, unless the cluster has this node as a learner already.
    UnlessMember,
}

/// Joins or bootstraps a cluster for this node.
pub(crate) struct Joining {
    local: Arc<LocalMember>,
    leadership: Arc<Leadership>,
    peers: Arc<Peers>,
    members: Arc<MembershipChanger>,
    foreign_nodes: Arc<ForeignNodes>,
    data_dir: PathBuf,
    /// The addresses of the other members that this node was started with.
    seed_addrs: Vec<String>,
    /// The version of a cluster that this node bootstraps.
    first_version: ClusterVersion,
    /// Why the leader does not promote this node.
    promotion_refusal: Mutex<Option<MembershipError>>,
    /// Has a clone for each call or task that works towards the promotion of this node.
    promoters: Arc<()>,
    /// How long the start of a fleet waits for this node's promotion, if one is due.
    deferred_promotion: OnceLock<Duration>,
    bootstrapping: Mutex<Bootstrapping>,
    /// Notified when this node lets another node bootstrap a cluster, which this node can then join.
    agreed_to_bootstrap: Notify,
}

impl Joining {
    pub(crate) fn new(
        local: Arc<LocalMember>,
        leadership: Arc<Leadership>,
        peers: Arc<Peers>,
        members: Arc<MembershipChanger>,
        foreign_nodes: Arc<ForeignNodes>,
        options: &Builder,
        seed_addrs: Vec<String>,
    ) -> Self {
        Self {
            first_version: if options.holds_cluster_version {
                ClusterVersion::BASELINE
            } else {
                ClusterVersion::NEWEST
            },
            local,
            leadership,
            peers,
            members,
            foreign_nodes,
            data_dir: options.data_dir.clone(),
            seed_addrs,
            promotion_refusal: Mutex::default(),
            promoters: Arc::new(()),
            deferred_promotion: OnceLock::new(),
            bootstrapping: Mutex::default(),
            agreed_to_bootstrap: Notify::new(),
        }
    }

    /// Why the leader does not promote this node, if it has joined to vote.
    pub(crate) fn promotion_refusal(&self) -> Option<MembershipError> {
        self.promotion_refusal.lock().clone()
    }

    /// Marks the promotion of this node as [pending](Self::is_promotion_pending), until the result is dropped.
    pub(crate) fn begin_promotion(&self) -> Arc<()> {
        self.promoters.clone()
    }

    /// Whether this node will become a voter without an operator. [`is_joining`](Self::is_joining) does not tell: it also holds after a
    /// failed join, and after a restart that does not resume one.
    pub(crate) fn is_promotion_pending(&self) -> bool {
        Arc::strong_count(&self.promoters) > 1 && self.promotion_refusal().is_none()
    }

    /// Asks the members at these addresses to add this node to their cluster, and stores the cluster's id.
    pub(crate) async fn join(
        &self,
        members: &[String],
        intent: VoteIntent,
        within: Duration,
    ) -> Result<(), JoinError> {
        // No node is reached with a password in its address, and each attempt would log it.
        let hidden = |addr: String| if addr.contains('@') { HIDDEN.to_owned() } else { addr };
        let others: Vec<String> = members
            .iter()
            .filter(|addr| **addr != self.local.member().peer_addr)
            .cloned()
            .map(hidden)
            .collect();
        if others.is_empty() {
            return Err(JoinError::SelfConnection { addr: self.local.member().peer_addr.clone() });
        }
        let (addr, theirs) =
            self.ask_to_join(&others, intent, within.min(self.local.timeouts().join)).await?;
        let adopted = adopt(self.local.identity(), theirs, false).await;
        let ours = adopted.map_err(|error| JoinError::Io { cause: error.to_string() })?;
        if ours != theirs {
            return Err(JoinError::WrongCluster { addr, ours, theirs });
        }
        Ok(())
    }

    /// Asks the members in turn, and the leader that they name. Returns the address that accepted this node, and
    /// the cluster.
    async fn ask_to_join(
        &self,
        members: &[String],
        intent: VoteIntent,
        within: Duration,
    ) -> Result<(String, ClusterId), JoinError> {
        let started = Instant::now();
        let deadline = started + within;
        let had_cluster = self.local.cluster_id().is_some();
        let mut failed_seeds = FailedSeeds::default();
        let mut backoff = BACKOFF;
        let mut turn = 0usize;
        let mut leader = None;
        // The address and the cause of the attempt before this one.
        let mut previous: Option<(String, String)> = None;
        loop {
            if let Some(reason) = self.local.lifecycle().stop_reason() {
                return Err(JoinError::Stopped(reason));
            }
            let members = seeds::expand(members).await;
            // The list may name this node in another way, which must not be reported as a member that is missing.
            let others: Vec<&String> = members.iter().filter(|addr| !failed_seeds.is_own(addr)).collect();
            let member = others.get(turn.checked_rem(others.len()).unwrap_or(0)).copied();
            let addr = leader.take().or_else(|| {
                turn = turn.wrapping_add(1);
                member.cloned()
            });
            let addr = addr.unwrap_or_default();
            if let Some(cluster) = self.local.cluster_id().filter(|_| !had_cluster && self.is_member()) {
                // This node has bootstrapped a cluster since, or a member added it. A cluster id alone is not enough: the node adopts
                // it in the leader's first handshake, and that leader may die before the other members have the entry that adds this
                // node. The next leader would then never contact it.
                return Ok((addr, cluster));
            }
            if let Some(cluster) = self.cluster_if_leader_of(|_, member| member.peer_addr == addr) {
                // A repeated join. The member at this address may be down, and could only name this node as the leader.
                return Ok((addr, cluster));
            }
            let asked = Instant::now();
            let cause = match self.attempt(&addr, intent, deadline).await? {
                Ok(Ok(cluster_id)) => return Ok((addr, cluster_id)),
                Err(PeerCallError::Redirect(Redirect { leader: next, cause })) => {
                    // The address is another name of a member, and the handshake has compared the clusters.
                    let named = next.as_ref().map(|next| next.0).filter(|id| *id == self.local.id());
                    if let Some(cluster) = self.cluster_if_leader_of(|id, _| Some(id) == named) {
                        return Ok((addr, cluster));
                    }
                    // The named leader may also be this node if it led before it lost its disk.
                    let next = next.map(|next| next.1.peer_addr);
                    leader = next.filter(|addr| *addr != self.local.member().peer_addr);
                    cause
                }
                Ok(Err(error)) if is_busy(&error) => error.to_string(),
                // The member at this node's address died a moment ago, and counts as alive for an election timeout.
                Ok(Err(error @ MembershipError::AddressInUse { .. }))
                    if started.elapsed() < self.local.timeouts().election_max.saturating_mul(4) =>
                {
                    error.to_string()
                }
                Ok(Err(error)) => return Err(JoinError::Refused(error)),
                Err(failure) => match self.final_refusal(&addr, &failure, asked.elapsed()) {
                    Some(error) => failed_seeds.add(&members, &addr, error)?,
                    None => failure.to_string(),
                },
            };
            if deadline <= Instant::now() {
                // The deadline has cut this attempt short, so its error says nothing about the member.
                let (addr, cause) = previous.unwrap_or((addr, cause));
                return Err(JoinError::Unreachable { addr, waited: within, cause });
            }
            if previous.as_ref().is_none_or(|(_, logged)| *logged != cause) {
                tracing::info!(%addr, %cause, "cannot join yet; trying again");
            }
            previous = Some((addr, cause));
            tokio::select! {
                biased;
                () = self.agreed_to_bootstrap.notified() => backoff = BACKOFF,
                _ = timeout_at(deadline, backoff.wait()) => {}
            }
        }
    }

    /// Makes one attempt to join. The outer error is a failure of this node's disk.
    async fn attempt(
        &self,
        addr: &str,
        intent: VoteIntent,
        deadline: Instant,
    ) -> Result<Result<Joined, PeerCallError>, JoinError> {
        let remaining = || deadline.saturating_duration_since(Instant::now()).min(ATTEMPT_MAX);

        // An operator may have added this node as a learner during an earlier start, while the leader could not reach it. Its directory
        // shows nothing of that, so it asks the leader. It must ask before the join request: afterwards it is a member in either case.
        if intent == VoteIntent::UnlessMember && !self.is_joining().await {
            match self.peers.ask_at::<calls::IsMember>(addr, self.local.id(), remaining()).await {
                Ok(false) => self.record_intent_to_vote().await?,
                Ok(true) => {
                    tracing::info!("this node was added as a learner, and stays one until it is promoted")
                }
                Err(failure) => return Ok(Err(failure)),
            }
        }
        Ok(self.join_at(addr, remaining()).await)
    }

    /// Whether this node knows itself as a member.
    fn is_member(&self) -> bool {
        self.local.metrics().membership_config.get_node(&self.local.id()).is_some()
    }

    /// The cluster of this node, if this node leads it with a quorum, and a member matches. Such a node has nothing left to join.
    fn cluster_if_leader_of(&self, matches: impl Fn(NodeId, &Member) -> bool) -> Option<ClusterId> {
        let metrics = self.local.metrics();
        let leads = self.leadership.confirmed(&metrics) == Some(self.local.id()) && self.is_member();
        let has_match = metrics.membership_config.nodes().any(|(id, member)| matches(*id, member));
        self.local.cluster_id().filter(|_| leads && has_match)
    }

    /// Sends one join request.
    async fn join_at(&self, addr: &str, within: Duration) -> Result<Joined, PeerCallError> {
        type_exchange::check_before_join(&self.local, &self.peers, addr, within.min(ATTEMPT_MAX)).await?;
        let own = (self.local.id(), self.local.member().clone());
        self.peers.ask_at::<calls::Join>(addr, own, within.min(ATTEMPT_MAX)).await
    }

    /// The error if the connection or the request was refused, and waiting does not help.
    fn final_refusal(&self, addr: &str, failure: &PeerCallError, waited: Duration) -> Option<JoinError> {
        let addr = addr.to_owned();
        let PeerCallError::Refused(refusal, _) = failure else { return None };
        match HandshakeError::clone(refusal) {
            HandshakeError::SelfConnection { .. } => {
                (!seeds::may_grow(&addr)).then_some(JoinError::SelfConnection { addr })
            }
            HandshakeError::WrongCluster { expected, found } => {
                Some(JoinError::WrongCluster { addr, ours: ClusterId(expected), theirs: ClusterId(found) })
            }
            HandshakeError::DuplicateNode { addr_a, addr_b, .. } => {
                Some(MembershipError::DuplicateNode { id: self.local.id(), addr_a, addr_b }.into())
            }
            refusal @ (HandshakeError::WrongProtocol { .. } | HandshakeError::VersionSkew { .. }) => {
                Some(JoinError::Unreachable { addr, waited, cause: refusal.to_string() })
            }
            refusal @ HandshakeError::OldRelease { .. } => {
                Some(JoinError::Refused(MembershipError::Invalid { cause: refusal.to_string() }))
            }
            refusal => stop_reason(self.local.id(), &refusal).map(JoinError::Stopped),
        }
    }

    /// Requests promotion until this node is a voter or stops. Returns after `within`, and continues in the background.
    pub(crate) async fn vote_when_ready(self: &Arc<Self>, within: Duration) {
        let (joining, pending) = (self.clone(), self.begin_promotion());
        let voting = self.local.lifecycle().spawn(async move {
            joining.become_voter().await;
            drop(pending);
        });
        // The task continues when its handle is dropped.
        let _ = timeout(within, voting).await;
    }

    /// Leaves [`vote_when_ready`](Self::vote_when_ready) to the fleet. The promotion may have to wait until groups have moved to this node,
    /// so its replicas must run first.
    pub(crate) fn defer_promotion(&self, within: Duration) {
        self.deferred_promotion.get_or_init(|| within);
    }

    pub(crate) fn deferred_promotion(&self) -> Option<Duration> {
        self.deferred_promotion.get().copied()
    }

    async fn become_voter(&self) {
        // The leader must know that this node holds no state before it counts its vote.
        if self.local.is_log_only() {
            self.local
                .state()
                .wait_until(|state| state.members().settings.of(self.local.id()).log_only)
                .await;
        }
        self.request_until_made(MembershipChange::Promote { id: self.local.id() }).await;
        // The promotion has removed a voter whose place this node takes. A fleet may have demoted that voter before. It must go too,
        // because its disk can join again only after that.
        let members = self.local.state().members();
        for (&id, member) in members.membership.nodes().filter(|_| self.local.fleet().has_groups()) {
            let has_address = id != self.local.id() && member.peer_addr == self.local.member().peer_addr;
            if has_address && is_same_machine(id, self.local.id()) {
                self.request_until_made(MembershipChange::ForceRemove { id }).await;
            }
        }
        self.set_promotion_refusal(None);
        if let Err(error) = self.set_joining(false).await {
            tracing::warn!(%error, "cannot store that the join is complete");
        }
        tracing::info!("this node is a voter");
    }

    async fn request_until_made(&self, change: MembershipChange) {
        while let Err(error) =
            self.members.change_when_ready(change.clone(), CATCH_UP_MAX, Duration::MAX).await
        {
            match is_transient(&error) {
                true => tracing::debug!(%error, "this node does not vote yet"),
                false => self.set_promotion_refusal(Some(error)),
            }
            tokio::time::sleep(PAUSE_MAX).await;
        }
    }

    /// Keeps the reason for the alarm, and logs each new one.
    fn set_promotion_refusal(&self, refusal: Option<MembershipError>) {
        let mut known = self.promotion_refusal.lock();
        if let Some(error) = refusal.as_ref().filter(|_| *known != refusal) {
            tracing::warn!(%error, "this node stays a learner; it asks again for its promotion every second");
        }
        *known = refusal;
    }

    /// Whether this node has asked to join as a voter, and has not seen its promotion.
    pub(crate) async fn is_joining(&self) -> bool {
        let dir = self.data_dir.clone();
        let found = Host::default().blocking(move || join_file::is_joining(&dir)).await;
        found.and_then(|found| found).unwrap_or_else(|error| {
            tracing::warn!(%error, "cannot tell whether a join was interrupted; if this node is a learner, it stays one");
            false
        })
    }

    /// Stores that this node [is joining](Self::is_joining).
    pub(crate) async fn record_intent_to_vote(&self) -> Result<(), JoinError> {
        self.set_joining(true).await.map_err(|error| match self.local.lifecycle().stop_reason() {
            Some(reason) => JoinError::Stopped(reason),
            None => JoinError::Io { cause: error.to_string() },
        })
    }

    async fn set_joining(&self, wanted: bool) -> io::Result<()> {
        let dir = self.data_dir.clone();
        self.local.change_directory(move || join_file::set_joining(&dir, wanted)).await
    }

    /// Lets the data directory join again under a new id, if this node has stopped because its machine replaced it.
    pub(crate) async fn note_replacement(&self) {
        let Some(StopReason::Replaced { .. }) = self.local.lifecycle().stop_reason() else { return };
        let (dir, id) = (self.data_dir.clone(), self.local.id());
        if let Err(error) = self.local.change_directory(move || join_file::record_replaced(&dir, id)).await {
            tracing::warn!(%error, "cannot store that this node was replaced");
        }
    }
}

/// Whether a join may succeed when it is repeated: a change in progress will finish, and a member without a cluster may get one.
fn is_busy(error: &MembershipError) -> bool {
    use MembershipError::{ChangeInProgress, NotAccepted, OutcomeUnknown, Uninitialized};
    matches!(error, NotAccepted(_) | OutcomeUnknown(_) | ChangeInProgress { .. } | Uninitialized)
}

/// Whether a request of a node about itself will succeed later, without an operator.
fn is_transient(error: &MembershipError) -> bool {
    // A node that is unknown asks the leader to add it again.
    is_busy(error) || matches!(error, MembershipError::Stopped(_) | MembershipError::UnknownNode { .. })
}

/// The seed addresses that have failed permanently. The join fails only when all have, because another one may still accept this node.
#[derive(Default)]
struct FailedSeeds {
    errors: BTreeMap<String, JoinError>,
}

impl FailedSeeds {
    fn is_own(&self, addr: &str) -> bool {
        matches!(self.errors.get(addr), Some(JoinError::SelfConnection { .. }))
    }

    /// Records the error of the node at an address, and returns its text.
    ///
    /// # Errors
    ///
    /// The cluster has rejected this node, or no member is left to ask.
    fn add(&mut self, members: &[String], addr: &str, error: JoinError) -> Result<String, JoinError> {
        if !matches!(
            error,
            JoinError::SelfConnection { .. }
                | JoinError::WrongCluster { .. }
                | JoinError::Unreachable { .. }
                | JoinError::Refused(MembershipError::Invalid { .. })
        ) {
            return Err(error);
        }
        let cause = error.to_string();
        self.errors.insert(addr.to_owned(), error);
        if members.iter().any(|member| !self.errors.contains_key(member)) {
            return Ok(cause);
        }
        // The list may be the same on all nodes, and then it includes this node. The other errors say more.
        let is_self = |error: &&JoinError| matches!(error, JoinError::SelfConnection { .. });
        let telling = self.errors.values().find(|error| !is_self(error)).or(self.errors.values().next());
        telling.cloned().map_or(Ok(cause), Err)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_member_that_cannot_be_joined_does_not_decide_for_the_others() {
        let members = ["self:1", "web:80", "old:1"].map(str::to_owned);
        let mut failed_seeds = FailedSeeds::default();
        let [own, web, old] = members.clone();
        let wrong = JoinError::WrongCluster { addr: old.clone(), ours: ClusterId(1), theirs: ClusterId(2) };
        let http =
            JoinError::Unreachable { addr: web.clone(), waited: Duration::ZERO, cause: "HTTP".to_owned() };
        assert!(failed_seeds.add(&members, &own, JoinError::SelfConnection { addr: own.clone() }).is_ok());
        assert!(failed_seeds.add(&members, &old, wrong.clone()).is_ok());
        assert!(failed_seeds.is_own(&own) && !failed_seeds.is_own(&old));
        assert!(failed_seeds.add(&members, &old, wrong.clone()).is_ok(), "the same one again");
        assert_eq!(failed_seeds.add(&members, &web, http), Err(wrong));
        let removed = JoinError::Stopped(StopReason::Removed { index: 7 });
        assert_eq!(failed_seeds.add(&members, &own, removed.clone()), Err(removed));
    }
}
