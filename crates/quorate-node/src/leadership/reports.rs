//! The reports from which the [policy](super::policy) learns how fit the other voters are.
//!
//! A healthy cluster sends none. A voter **inquires** while it has no leader, and a leader while another voter may be fitter. A node that
//! inquires, or has a report of one that does, probes its links to all voters and exchanges reports with them. It also passes on the
//! reports that it has first hand. Two hops are enough, because any two quorums share a voter.
//!
//! Reports travel beside the heartbeats and are small, so they also pass a link that loses large packets.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{join, join_all};
use quorate::rt::nonpoison::Mutex;
use quorate::watch;
use quorate_core::log::next_index;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};

use crate::api::member::{Member, NodeId};
use crate::cluster::calls;
use crate::cluster::local_member::LocalMember;
use crate::cluster::messages::{PeerCallError, ProbeReply};
use crate::cluster::peers::Peers;
use crate::leadership::links::Links;
use crate::leadership::policy::Fitness;
use crate::state::application::command::{decode, encode};
use crate::state::records::raft_types::LogId;

/// Election timeouts after which a report is forgotten.
const LIFETIME_TIMEOUTS: u32 = 2;

/// Maximum number of nodes whose reports are kept.
const REPORTERS_MAX: usize = 64;

/// What a node says about itself.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Report {
    pub(crate) fitness: Fitness,
    /// On a leader that a quorum confirms: the voters to which it cannot send entries.
    pub(crate) unsupplied: Option<BTreeSet<NodeId>>,
    /// Whether it has working links to voters that could elect a leader.
    pub(crate) reaches_quorum: bool,
    /// If others may fetch from it: the first index that they can get. A snapshot replaces all purged entries.
    pub(crate) donates_from: Option<u64>,
    pub(crate) installs_snapshots: bool,
    pub(crate) inquires: bool,
}

/// The report of another node.
#[derive(Debug, Clone)]
pub(crate) struct ReceivedReport {
    pub(crate) report: Report,
    /// The last entry of its log.
    pub(crate) log: Option<LogId>,
    /// Since when its capability has been the same.
    pub(crate) since: Instant,
    made: Instant,
}

/// What this node knows about the others.
#[derive(Debug, Clone, Default)]
pub(crate) struct Knowledge {
    pub(crate) reports: BTreeMap<NodeId, ReceivedReport>,
    /// The nodes with which an exchange has succeeded recently.
    neighbours: BTreeMap<NodeId, Neighbour>,
    /// The responses to the last probes, where those have passed.
    probes: BTreeMap<NodeId, ProbeReply>,
}

#[derive(Debug, Clone)]
struct Neighbour {
    member: Member,
    heard: Instant,
    /// False for release 0.1.5.
    sends_reports: bool,
    /// What it has said about itself when it was heard.
    ///
    /// Only this is passed on. The age of a report leaves out its time in transit, so a report that travels on never grows old. Nodes would
    /// pass an inquiry that has ended back and forth, and begin new probes in each round trip.
    first_hand: Option<SentReport>,
}

/// The request and the response of an exchange, in postcard.
#[derive(Serialize, Deserialize)]
struct Exchange {
    sender: NodeId,
    /// The receiver may lag so far that it does not know the sender.
    member: Member,
    reports: Vec<SentReport>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
struct SentReport {
    id: NodeId,
    age: Duration,
    log: Option<LogId>,
    report: Report,
}

/// The reports of this node and of the others.
pub(crate) struct Reports {
    local: Arc<LocalMember>,
    peers: Arc<Peers>,
    links: Arc<Links>,
    own: watch::Sender<Report>,
    /// The nodes to probe, and to exchange reports with.
    partners: watch::Sender<BTreeMap<NodeId, Member>>,
    knowledge: Mutex<Knowledge>,
    news: Notify,
}

impl Knowledge {
    /// The neighbours with which this node has a working link. A link that was cut silently fails its exchanges before its probe.
    pub(crate) fn linked(&self, id: NodeId) -> Option<ProbeReply> {
        self.probes.get(&id).copied().filter(|_| self.neighbours.contains_key(&id))
    }

    /// Whether a node with this log could fetch from a neighbour.
    pub(crate) fn can_fetch_from(&self, id: NodeId, log: Option<&LogId>) -> bool {
        let first = self.reports.get(&id).and_then(|received| received.report.donates_from);
        first.is_some_and(|first| first <= next_index(log)) && self.linked(id).is_some()
    }

    pub(crate) fn member(&self, id: NodeId) -> Option<&Member> {
        self.neighbours.get(&id).map(|neighbour| &neighbour.member)
    }

    /// Whether a node runs release 0.1.5, which knows no reports.
    pub(crate) fn is_of_previous_release(&self, id: NodeId) -> bool {
        self.neighbours.get(&id).is_some_and(|neighbour| !neighbour.sends_reports)
    }

    fn learn(&mut self, sent: SentReport) {
        let Some(made) = Instant::now().checked_sub(sent.age) else { return };
        let known = self.reports.get(&sent.id);
        if known.map_or(self.reports.len() >= REPORTERS_MAX, |known| known.made > made) {
            return;
        }

        let capability = sent.report.fitness.capability();
        let unchanged = known.filter(|known| known.report.fitness.capability() == capability);
        let since = unchanged.map_or(made, |known| known.since);
        self.reports.insert(sent.id, ReceivedReport { report: sent.report, log: sent.log, since, made });
    }

    /// Nothing renews the reports after an inquiry, and the probes end too. A leader would compare old fitness with links that it cannot
    /// prove.
    fn end_inquiry(&mut self) {
        self.reports.retain(|_, received| received.report.inquires);
        for neighbour in self.neighbours.values_mut() {
            neighbour.first_hand.take_if(|sent| !sent.report.inquires);
        }
    }

    /// Takes the reports of an exchange. `reports` is `None` from release 0.1.5.
    fn meet(&mut self, id: NodeId, member: Member, reports: Option<Vec<SentReport>>) {
        if self.neighbours.len() < REPORTERS_MAX || self.neighbours.contains_key(&id) {
            let first_hand = reports.iter().flatten().find(|sent| sent.id == id).cloned();
            let neighbour =
                Neighbour { member, heard: Instant::now(), sends_reports: reports.is_some(), first_hand };
            self.neighbours.insert(id, neighbour);
        }
        reports.into_iter().flatten().for_each(|sent| self.learn(sent));
    }

    fn passed_on(self) -> impl Iterator<Item = SentReport> {
        let neighbours = self.neighbours.into_values();
        neighbours.filter_map(|neighbour| {
            Some(SentReport { age: neighbour.heard.elapsed(), ..neighbour.first_hand? })
        })
    }
}

impl Reports {
    pub(crate) fn new(local: Arc<LocalMember>, peers: Arc<Peers>, links: Arc<Links>) -> Self {
        Self {
            local,
            peers,
            links,
            own: watch::Sender::default(),
            partners: watch::Sender::default(),
            knowledge: Mutex::default(),
            news: Notify::new(),
        }
    }

    /// What is known now.
    pub(crate) fn knowledge(&self) -> Knowledge {
        let lifetime = self.local.timeouts().election_max.saturating_mul(LIFETIME_TIMEOUTS);
        let mut knowledge = self.knowledge.lock();
        knowledge.reports.retain(|_, received| received.made.elapsed() < lifetime);
        knowledge.neighbours.retain(|_, neighbour| neighbour.heard.elapsed() < lifetime);
        knowledge.clone()
    }

    /// Wakes the task that waits in [`changed`](Self::changed).
    pub(crate) fn notify(&self) {
        self.news.notify_one();
    }

    /// Waits for a report, the result of a probe, or a call of [`notify`](Self::notify). Only one task may wait.
    pub(crate) async fn changed(&self) {
        self.news.notified().await;
    }

    /// Sets the report of this node. That also begins and ends its exchanges with these voters.
    pub(crate) fn publish(
        &self,
        report: Report,
        knowledge: &Knowledge,
        voters: impl Iterator<Item = (NodeId, Member)>,
    ) {
        let mut partners = BTreeMap::new();
        if report.inquires || knowledge.reports.values().any(|received| received.report.inquires) {
            let inquires = |id| knowledge.reports.get(id).is_some_and(|received| received.report.inquires);
            let inquirers = knowledge.neighbours.iter().filter(|(id, _)| inquires(*id));
            partners.extend(inquirers.map(|(id, neighbour)| (*id, neighbour.member.clone())));
            partners.extend(voters.filter(|(id, _)| *id != self.local.id()));
        }

        if partners.is_empty() {
            self.knowledge.lock().end_inquiry();
        }

        replace_if_changed(&self.own, report);
        replace_if_changed(&self.partners, partners);
    }

    /// Responds to the exchange of another node.
    pub(crate) fn respond(&self, request: &[u8]) -> Result<Bytes, String> {
        self.receive(request)?;
        self.message()
    }

    /// Background task: exchanges reports with the partners, and probes the links to them.
    pub(crate) async fn keep_exchanging(&self) {
        let mut changes = self.partners.subscribe();
        loop {
            let partners = changes.borrow_and_update().clone();
            self.knowledge.lock().probes.retain(|id, _| partners.contains_key(id));

            let work = partners
                .iter()
                .map(|(id, member)| join(self.exchange_with(*id, member), self.probe(*id, member)));
            let work = async {
                join_all(work).await;
                std::future::pending().await
            };
            tokio::select! {
                biased;
                // `self` owns the sender, so the channel stays open.
                _ = changes.changed() => {}
                () = work => {}
            }
        }
    }

    async fn exchange_with(&self, id: NodeId, member: &Member) {
        let timeouts = self.local.timeouts();
        let mut own = self.own.subscribe();
        loop {
            own.mark_unchanged();
            if let Err(error) = self.exchange_once(id, member).await {
                tracing::debug!(peer = id, %error, "cannot exchange reports");
            }
            let _ = timeout(timeouts.heartbeat, own.changed()).await;
        }
    }

    async fn exchange_once(&self, id: NodeId, member: &Member) -> Result<(), String> {
        let within = self.local.timeouts().election_max;
        match self.peers.ask::<calls::Reports>((id, member), self.message()?, within).await {
            Ok(response) => self.receive(&response),
            Err(PeerCallError::Unsupported(_)) => {
                self.knowledge.lock().meet(id, member.clone(), None);
                Ok(())
            }
            Err(error) => Err(error.to_string()),
        }
    }

    async fn probe(&self, id: NodeId, member: &Member) {
        loop {
            // A node that exchanges no reports may just be down, which is no fault of its link.
            let is_up = || self.knowledge.lock().neighbours.contains_key(&id);
            match self.links.probe_member(id, member, is_up).await {
                Some(reply) => self.knowledge.lock().probes.insert(id, reply),
                None => self.knowledge.lock().probes.remove(&id),
            };
            self.notify();
            sleep(self.local.timeouts().election_max).await;
        }
    }

    fn message(&self) -> Result<Bytes, String> {
        let sender = self.local.id();
        let log = self.local.raft().read_replica(|replica, _| replica.log().last().copied());
        let own = SentReport { id: sender, age: Duration::ZERO, log, report: self.own.borrow().clone() };

        let reports = std::iter::once(own).chain(self.knowledge().passed_on()).collect();
        encode(&Exchange { sender, member: self.local.member().clone(), reports })
    }

    fn receive(&self, message: &[u8]) -> Result<(), String> {
        let Exchange { sender, member, mut reports } = decode(message)?;
        if sender == self.local.id() {
            return Err(
                "the request came back to its sender; an address in the membership is wrong".to_owned()
            );
        }

        reports.retain(|sent| sent.id != self.local.id());
        self.knowledge.lock().meet(sender, member, Some(reports));
        self.notify();
        Ok(())
    }
}

fn replace_if_changed<T: PartialEq>(sender: &watch::Sender<T>, value: T) {
    sender.send_if_modified(|known| {
        let is_changed = *known != value;
        *known = value;
        is_changed
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_report_travels_two_hops_at_most() {
        let report = |id, inquires| SentReport {
            id,
            age: Duration::ZERO,
            log: None,
            report: Report { inquires, ..Report::default() },
        };
        let passed_on = |knowledge: &Knowledge| {
            Vec::from_iter(knowledge.clone().passed_on().map(|sent| (sent.id, sent.report.inquires)))
        };
        let member = || Member::new(crate::api::member::Uid(1), "");

        let mut knowledge = Knowledge::default();
        knowledge.meet(2, member(), Some(vec![report(2, false)]));
        knowledge.meet(3, member(), Some(vec![report(3, false), report(2, true)]));
        assert!(knowledge.reports[&2].report.inquires);
        assert_eq!(passed_on(&knowledge), [(2, false), (3, false)]);

        knowledge.end_inquiry();
        assert_eq!(passed_on(&knowledge), []);
    }
}
