//! Which members are fit to lead, and why the others are not.
//!
//! Each node knows this of itself, and the leader asks the others. Handovers, priorities, membership changes, alarms,
//! readiness and the status all read it here.

mod conditions;
mod voter_attributes;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::{sleep, timeout};

pub(crate) use self::conditions::{Flaw, Flaws, Grade};
use crate::api::member::NodeId;
use crate::cluster::history_store::Records;
use crate::cluster::leadership::Leadership;
use crate::cluster::local_member::Replica;
use crate::cluster::peers::{Miss, Peers, To, Topic};
use crate::network::certificates::Certificates;
use crate::repair::quarantine::Repair;
use crate::state::settings::Settings;
use crate::storage::space::Space;
use quorate_host::Site;
use quorate_host::probe::Probes;

/// Maximum interval at which a leader asks for the flaws of the others, and at which changes of attributes take effect.
pub(crate) const ASK_INTERVAL_MAX: Duration = Duration::from_millis(500);

/// The fitness of this node, and on a leader that of the other members.
pub(crate) struct Fitness {
    replica: Arc<Replica>,
    leadership: Arc<Leadership>,
    peers: Arc<Peers>,
    probes: Probes,
    space: Arc<Space>,
    repair: Arc<Repair>,
    certificates: Arc<Certificates>,
    records: Arc<Records>,
    marks: Mutex<Flaws>,
    /// The last answer of each member.
    others: Mutex<BTreeMap<NodeId, Flaws>>,
}

impl Fitness {
    #[expect(clippy::too_many_arguments, reason = "a room names the rooms that it uses")]
    pub(crate) fn new(
        replica: Arc<Replica>,
        leadership: Arc<Leadership>,
        peers: Arc<Peers>,
        probes: Probes,
        space: Arc<Space>,
        repair: Arc<Repair>,
        certificates: Arc<Certificates>,
        records: Arc<Records>,
    ) -> Self {
        Self {
            replica,
            leadership,
            peers,
            probes,
            space,
            repair,
            certificates,
            records,
            marks: Mutex::default(),
            others: Mutex::default(),
        }
    }

    pub(crate) fn certificates(&self) -> &Certificates {
        &self.certificates
    }

    /// What watches the disks of this node.
    pub(crate) fn probes(&self) -> &Probes {
        &self.probes
    }

    /// Sets or clears a flaw of this node that is not derived here. A leader with a flaw soon hands over.
    pub(crate) fn mark(&self, flaw: Flaw, is_present: bool) {
        lock(&self.marks).set(flaw, is_present);
    }

    /// The present flaws of this node.
    pub(crate) fn own(&self) -> Flaws {
        let mut flaws = lock(&self.marks).clone();
        let hanging = self.probes.hanging();
        let log_hangs = hanging.iter().any(|folder| folder.is_for_votes);
        let derived = [
            (Flaw::LogHangs, log_hangs),
            (Flaw::StateHangs, !log_hangs && !hanging.is_empty()),
            (Flaw::Repairing, self.repair.is_running()),
            (Flaw::CertificateExpired, self.certificates.has_expired()),
            (Flaw::LogOnly, self.replica.is_log_only()),
            (Flaw::StateDamaged, self.replica.state().damage().is_some()),
            (Flaw::StateHalted, self.replica.state().is_halted()),
            (Flaw::DiskFull, self.space.is_full()),
        ];
        for (flaw, _) in derived.into_iter().filter(|(_, is_present)| *is_present) {
            flaws.set(flaw, true);
        }
        flaws
    }

    /// What this node tells the leader. Disks often fill up together, and one without room will soon count as full.
    pub(crate) fn told(&self) -> Flaws {
        let mut flaws = self.own();
        flaws.set(Flaw::DiskFull, flaws.has(Flaw::DiskFull) || !self.space.has_room());
        flaws
    }

    /// The flaws that another member has told this leader; none until it has answered. Whether it is log-only must not
    /// depend on who leads, so the settings decide that.
    fn of(&self, id: NodeId, settings: &Settings) -> Flaws {
        let mut flaws = lock(&self.others).get(&id).cloned().unwrap_or_default();
        flaws.set(Flaw::LogOnly, settings.of(id).log_only);
        flaws
    }

    /// The flaws of this node, or those of another member as far as this leader knows them.
    pub(crate) fn flaws_of(&self, id: NodeId) -> Flaws {
        match id == self.replica.id() {
            true => self.own(),
            false => self.of(id, &self.replica.state().members().settings),
        }
    }

    /// Keeps the flaws of the others current, and the library informed.
    pub(crate) async fn keep_current(&self) {
        // The library hands over to a preferred voter after some election timeouts. Its flaws must be known by then.
        let interval_max = Site::default().paced(ASK_INTERVAL_MAX);
        let interval = interval_max.min(self.replica.timeouts().election_max);
        let asking = async {
            loop {
                sleep(interval).await;
                self.ask_members(self.replica.timeouts().election_max).await;
                self.tell_standings();
            }
        };
        // A member that is slow to answer must not delay new attributes.
        let telling = async {
            loop {
                sleep(interval_max).await;
                self.tell_standings();
            }
        };
        let ((), ()) = tokio::join!(asking, telling);
    }

    /// Asks the members that respond to this leader how fit they are. Returns those that the question did not reach.
    pub(crate) async fn ask_members(&self, within: Duration) -> BTreeSet<NodeId> {
        let metrics = self.replica.metrics();
        let (membership, silent) = (&metrics.membership_config, self.leadership.silent(&metrics));
        let is_asked = |id| metrics.state.is_leader() && id != self.replica.id();
        lock(&self.others).retain(|id, _| is_asked(*id) && membership.get_node(id).is_some());
        let asked = membership.nodes().filter(|(id, _)| is_asked(**id) && !silent.contains(id));
        let answers = join_all(asked.map(async |(id, member)| {
            // The transport would report a connection that is only slow as one that failed.
            let answer = timeout(within, self.ask((*id, member), within.saturating_mul(2))).await;
            matches!(answer, Ok(Err(miss)) if !miss.is_in_doubt()).then_some(*id)
        }));
        answers.await.into_iter().flatten().collect()
    }

    /// The other voters that answer this node, and would vote.
    pub(crate) async fn voters_in_reach(&self) -> BTreeSet<NodeId> {
        let membership = self.replica.metrics().membership_config;
        self.would_vote(membership.voter_ids().filter(|id| *id != self.replica.id()).collect()).await
    }

    /// The same among these members.
    pub(crate) async fn would_vote(&self, members: BTreeSet<NodeId>) -> BTreeSet<NodeId> {
        let membership = self.replica.metrics().membership_config;
        let answers = join_all(members.into_iter().map(async |id| {
            let flaws = self.ask((id, membership.get_node(&id)?), self.replica.timeouts().election_min).await;
            flaws.is_ok_and(|flaws| flaws.votes()).then_some(id)
        }));
        answers.await.into_iter().flatten().collect()
    }

    /// Asks a member for its flaws, and notes them. The question carries the newest records of this node.
    pub(crate) async fn ask(&self, to: To<'_>, within: Duration) -> Result<Flaws, Miss> {
        let flaws = match self.peers.ask_with(to, Topic::Fitness, self.records.news(), within).await {
            // An earlier version tells at most whether its disk is full.
            Err(Miss::Unknown(_)) => {
                let is_full = self.peers.has_room(to, within).await == Some(false);
                is_full.then_some(Flaw::DiskFull).into_iter().collect()
            }
            answer => answer?,
        };
        lock(&self.others).insert(to.0, flaws);
        Ok(self.flaws_of(to.0))
    }
}

fn lock<T>(value: &Mutex<T>) -> MutexGuard<'_, T> {
    value.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_group::{Rig, brings, run};

    #[test]
    fn a_leader_learns_the_flaws_of_the_others() {
        run(async |_| {
            let [leader, second] = Rig::voters().await;
            for is_full in [true, false] {
                second.fitness.mark(Flaw::DiskFull, is_full);
                brings(leader.fitness.keep_current(), || {
                    leader.fitness.flaws_of(2).has(Flaw::DiskFull) == is_full
                })
                .await;
            }
        });
    }
}
