//! Finds links between members that carry heartbeats, but not entries or forwarded requests.
//!
//! Heartbeats are small, and use a connection that the leader has opened long ago. They still arrive if large packets are lost, or if one
//! end cannot open connections. A **probe** tests both: it opens a new connection and sends a large request, and the other member does
//! the same in return. A link is **broken** if all probes fail for [`BROKEN_TIMEOUTS`].
//!
//! Probes begin only after a lack of progress, and go on until one passes. A leader probes a member whose log stands still, and both
//! ends probe after a failed call. A node without a working link to a leader probes all voters, and chooses one of them as the **relay**
//! for its requests. One hop is enough: a quorum around this node has a voter in common with the leader's quorum.
//!
//! During an upgrade, a follower also needs its links with the [readers] of its commands, and probes them after a failed call.

mod space;

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use quorate::rt::nonpoison::Mutex;
use tokio::time::{Instant, sleep, timeout};

use self::space::SpaceQuestions;
use crate::api::member::{Member, NodeId};
use crate::cluster::health::HealthCondition;
use crate::cluster::local_member::LocalMember;
use crate::cluster::messages::ProbeReply;
use crate::cluster::peers::Peers;
use crate::cluster::readers::{awaited_readers, readers};
use crate::leadership::Leadership;
use crate::leadership::eligibility::Eligibility;

/// Election timeouts for a probe in both directions. The way back gets one less, so that its error arrives in time.
const PROBE_TIMEOUTS: u32 = 3;
/// Election timeouts after which a link is broken. The restart of a proxy, or one lost probe, takes less.
const BROKEN_TIMEOUTS: u32 = 4;

/// The links of this node that matter for commits.
pub(crate) struct Links {
    local: Arc<LocalMember>,
    leadership: Arc<Leadership>,
    peers: Arc<Peers>,
    eligibility: Arc<Eligibility>,
    /// The links whose last probe has failed.
    failures: Mutex<BTreeMap<NodeId, LinkFailure>>,
    /// The links on which the groups of a fleet have made no progress since the last probes.
    suspects_of_groups: Mutex<BTreeSet<NodeId>>,
    /// The members for which the commands of this node waited after the last round of probes.
    awaited_readers: Mutex<BTreeSet<NodeId>>,
    space_questions: Mutex<SpaceQuestions>,
}

struct LinkFailure {
    /// The start of the first failed probe.
    since: Instant,
    /// The last error, once the link is broken.
    cause: Option<String>,
}

impl Links {
    pub(crate) fn new(
        local: Arc<LocalMember>,
        leadership: Arc<Leadership>,
        peers: Arc<Peers>,
        eligibility: Arc<Eligibility>,
    ) -> Self {
        Self {
            local,
            leadership,
            peers,
            eligibility,
            failures: Mutex::default(),
            suspects_of_groups: Mutex::default(),
            awaited_readers: Mutex::default(),
            space_questions: Mutex::default(),
        }
    }

    /// The members to which the link is broken, with the last error.
    pub(crate) fn broken(&self) -> BTreeMap<NodeId, String> {
        self.failures.lock().iter().filter_map(|(id, failure)| Some((*id, failure.cause.clone()?))).collect()
    }

    /// Has the links to these members probed for the groups of a fleet. Returns those that are known to be broken.
    pub(crate) fn broken_among(&self, mut suspects: BTreeSet<NodeId>) -> BTreeSet<NodeId> {
        self.suspects_of_groups.lock().extend(&suspects);
        suspects.retain(|id| self.failures.lock().get(id).is_some_and(|failure| failure.cause.is_some()));
        suspects
    }

    /// On a leader: whether either end has found the link with this member broken.
    pub(crate) fn is_broken(&self, id: NodeId) -> bool {
        self.broken().contains_key(&id) || self.eligibility.conditions_of(id).has(HealthCondition::BrokenLink)
    }

    /// Whether this node leads, or hears a leader to which its link is not broken.
    pub(crate) fn reaches_leader(&self) -> bool {
        self.leader().is_some() && !self.is_broken_to_leader()
    }

    pub(crate) fn is_broken_to_leader(&self) -> bool {
        self.leader().is_some_and(|leader| self.broken().contains_key(&leader))
    }

    /// The members with another program for which the commands of this node wait, because the link with them is broken.
    pub(crate) fn awaited_readers(&self) -> BTreeSet<NodeId> {
        let awaited = self.awaited_readers.lock().clone();
        let broken = self.broken();
        // One link that works again may end the wait, and the round lasts until its slowest probe has failed.
        if awaited.iter().all(|id| broken.contains_key(id)) { awaited } else { BTreeSet::new() }
    }

    /// Probes all other voters once. Returns those that have a working link with this node, and would vote.
    pub(crate) async fn linked_voters(&self) -> BTreeSet<NodeId> {
        let probes =
            self.other_voters().into_iter().map(async |id| self.probe(id).await?.votes.then_some(id));
        join_all(probes).await.into_iter().flatten().collect()
    }

    /// Responds to a probe. With `back`, it first probes that member in return.
    pub(crate) async fn answer_probe(&self, back: Option<(NodeId, Member)>) -> Result<ProbeReply, String> {
        if let Some((id, member)) = back {
            // The caller may need a relay. Without this, each relay in turn would find its own broken link only by a request that is stuck.
            self.leader().into_iter().for_each(|leader| self.peers.suspect(leader));
            let within = self.local.timeouts().election_max.saturating_mul(PROBE_TIMEOUTS - 1);
            let probed = self.peers.probe((id, &member), None, within).await;
            probed.map_err(|cause| format!("node {} cannot call back: {cause}", self.local.id()))?;
        }
        Ok(self.probe_reply())
    }

    fn probe_reply(&self) -> ProbeReply {
        ProbeReply {
            votes: self.eligibility.own().votes(),
            reaches_leader: self.reaches_leader(),
            has_space: self.eligibility.has_space(),
        }
    }

    /// Background task: probes the suspect links, and at once for each new leader. Its link may have failed only because it was down.
    pub(crate) async fn keep_probing(&self) {
        let mut leaders = self.leadership.watch();
        let timeouts = self.local.timeouts();
        loop {
            let leader = self.leader();
            self.peers.set_relay(None);
            let interval = if leader.is_some() { timeouts.election_max } else { timeouts.heartbeat };
            let replaced = async {
                while self.leader() == leader {
                    let _ = timeout(interval, leaders.changed()).await;
                }
            };
            tokio::select! {
                biased;
                () = replaced => {}
                never = self.probe_under(leader) => match never {},
            }
        }
    }

    async fn probe_under(&self, leader: Option<NodeId>) -> Infallible {
        let began = Instant::now();
        let interval = self.local.timeouts().election_max;
        let mut suspects = self.failing();
        loop {
            let relays = join_all(
                suspects.into_iter().map(async |id| self.probe(id).await?.reaches_leader.then_some(id)),
            );
            let relay = relays.await.into_iter().flatten().next();

            // An election takes less, and a relay would only delay the requests that wait for its winner.
            let is_cut_off =
                !self.reaches_leader() && began.elapsed() >= interval.saturating_mul(BROKEN_TIMEOUTS);
            self.peers.set_relay(relay.filter(|_| is_cut_off).and_then(|id| Some((id, self.member(id)?))));

            if leader.is_some() {
                let broken = self.broken().into_keys().collect();
                let awaited = awaited_readers(&self.local, &self.peers, &broken).await;
                *self.awaited_readers.lock() = awaited;
            }

            sleep(interval).await;
            suspects = self.suspects(leader);
            self.failures.lock().retain(|id, _| suspects.contains(id));
        }
    }

    /// The members to probe next.
    fn suspects(&self, leader: Option<NodeId>) -> BTreeSet<NodeId> {
        let metrics = self.local.metrics();
        let failed = self.peers.take_failed();
        let mut suspects = self.failing();
        suspects.extend(match leader {
            Some(leader) if leader == self.local.id() => {
                // One broken link may be the fault of this leader. Its other links would show that only when a large request uses them.
                let is_suspect = self.other_voters().into_iter().any(|id| self.is_broken(id));
                let voters = self.other_voters().into_iter().filter(|_| is_suspect);
                voters.chain(failed).chain(self.leadership.stalled(&metrics, 1)).collect()
            }
            Some(leader) if !suspects.contains(&leader) => {
                let readers = readers(&self.local);
                failed.into_iter().filter(|id| *id == leader || readers.contains_key(id)).collect()
            }
            _ => self.other_voters(),
        });

        // On a leader, a member that is down has its own alarm.
        let silent = if leader.is_some() { self.leadership.silent(&metrics) } else { BTreeSet::new() };
        suspects.retain(|id| !silent.contains(id));
        suspects.append(&mut self.suspects_of_groups.lock());
        suspects.retain(|id| *id != self.local.id() && self.member(*id).is_some());
        suspects
    }

    fn failing(&self) -> BTreeSet<NodeId> {
        self.failures.lock().keys().copied().collect()
    }

    async fn probe(&self, id: NodeId) -> Option<ProbeReply> {
        self.probe_member(id, &self.member(id)?, || true).await
    }

    /// Probes the link to a node once. A failure counts against the link only if the node `is_up`.
    pub(super) async fn probe_member(
        &self,
        id: NodeId,
        member: &Member,
        is_up: impl Fn() -> bool,
    ) -> Option<ProbeReply> {
        let started = Instant::now();
        let reply = self.send_probe(id, member).await;
        if reply.is_ok() || is_up() {
            self.record(id, started, reply.as_ref().err());
        }
        reply.ok()
    }

    async fn send_probe(&self, id: NodeId, member: &Member) -> Result<ProbeReply, String> {
        let within = self.local.timeouts().election_max.saturating_mul(PROBE_TIMEOUTS);
        self.peers.probe((id, member), Some((self.local.id(), self.local.member())), within).await
    }

    /// Time for another member to probe its links, and to answer.
    fn ask_timeout(&self) -> Duration {
        self.local.timeouts().election_max.saturating_mul(PROBE_TIMEOUTS + 1)
    }

    fn record(&self, id: NodeId, started: Instant, error: Option<&String>) {
        let mut links = self.failures.lock();
        let Some(cause) = error else {
            if links.remove(&id).is_some_and(|failure| failure.cause.is_some()) {
                tracing::info!(peer = id, "the link to a member works again");
            }
            return;
        };
        let failure = links.entry(id).or_insert(LinkFailure { since: started, cause: None });
        if failure.since.elapsed() >= self.local.timeouts().election_max.saturating_mul(BROKEN_TIMEOUTS)
            && failure.cause.replace(cause.clone()).is_none()
        {
            tracing::warn!(peer = id, %cause, "the link to a member is broken");
        }
    }

    fn leader(&self) -> Option<NodeId> {
        self.leadership.confirmed(&self.local.metrics())
    }

    fn member(&self, id: NodeId) -> Option<Member> {
        self.local.metrics().membership_config.get_node(&id).cloned()
    }

    fn other_voters(&self) -> BTreeSet<NodeId> {
        self.local.metrics().membership_config.voter_ids().filter(|id| *id != self.local.id()).collect()
    }
}
