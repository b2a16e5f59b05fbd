//! On a leader: finds out whether so many voters are without space that nothing can be committed.
//!
//! Commands that free no space are then rejected. Otherwise they would wait in the log, and their outcome would be unknown.
//!
//! The voters that this leader does not reach may have space, and another voter may reach them. So the leader also becomes
//! [unhealthy](HealthCondition::CutOffFromSpace), and transfers its leadership. It keeps asking as a follower, and stays unhealthy for as
//! long as the answers are the same. So each voter tries at most once, even a preferred one.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::Instant;

use crate::api::member::{Member, NodeId};
use crate::cluster::calls;
use crate::cluster::health::HealthCondition;
use crate::cluster::local_member::LocalMember;
use crate::cluster::peers::Peers;
use crate::leadership::eligibility::Eligibility;
use crate::state::records::quorums::Quorums;
use crate::storage::space::Space;

/// Interval at which a leader asks the voters whether they have space, while entries are written.
const INTERVAL: Duration = Duration::from_secs(1);
/// Number of successive answers without space after which too few voters count as having space.
const ASKS_UNTIL_FULL: u32 = 2;

/// What a leader knows about the disks of the voters.
pub(crate) struct VoterSpace<'a> {
    local: &'a LocalMember,
    peers: &'a Peers,
    space: &'a Space,
    eligibility: &'a Eligibility,
    /// When to ask next.
    next: Instant,
    /// The last log entry when they were asked. Without new entries, there is no reason to ask again.
    last: Option<u64>,
    /// Number of successive times that too few voters had space. A snapshot and a purge take a moment.
    failed_checks: u32,
    /// Whether this node has [`HealthCondition::CutOffFromSpace`].
    is_cut_off: bool,
}

impl<'a> VoterSpace<'a> {
    pub(crate) fn new(
        local: &'a LocalMember,
        peers: &'a Peers,
        space: &'a Space,
        eligibility: &'a Eligibility,
    ) -> Self {
        Self {
            local,
            peers,
            space,
            eligibility,
            next: Instant::now(),
            last: None,
            failed_checks: 0,
            is_cut_off: false,
        }
    }

    /// Asks the voters if that is due, and records the result in [`Space`] and [`Eligibility`].
    pub(crate) async fn check(&mut self) {
        let (metrics, now) = (self.local.metrics(), Instant::now());
        if !metrics.state.is_leader() && !self.is_cut_off {
            self.failed_checks = 0;
        } else if now >= self.next && (self.failed_checks > 0 || self.last != metrics.last_log_index) {
            (self.next, self.last) = (now + INTERVAL, metrics.last_log_index);
            let membership = metrics.membership_config.membership();
            let voters = membership.voter_ids().filter_map(|id| Some((id, membership.get_node(&id)?)));
            let answers = join_all(voters.map(|(id, member)| self.ask(id, member))).await;
            let (quorums, has_space) = (Quorums::of(membership), answers.into_iter().flatten().collect());

            let is_full = quorums.lacks_space(&has_space);
            self.failed_checks = if is_full { self.failed_checks.saturating_add(1) } else { 0 };
            self.is_cut_off = self.failed_checks >= ASKS_UNTIL_FULL && other_may_commit(&quorums, &has_space);
            self.eligibility.mark(HealthCondition::CutOffFromSpace, self.is_cut_off);
        }
        self.space.set_quorum_full(metrics.state.is_leader() && self.failed_checks >= ASKS_UNTIL_FULL);
    }

    /// The id of a voter, and whether it has space for commands; `None` if it does not respond.
    async fn ask(&self, id: NodeId, member: &Member) -> Option<(NodeId, bool)> {
        if id == self.local.id() {
            return Some((id, self.space.has_free_space()));
        }
        let within = self.local.timeouts().election_max;
        let has_space = self.peers.ask::<calls::HasSpace>((id, member), (), within).await.ok()?;
        Some((id, has_space))
    }
}

/// Whether a second voter with space responds, and could commit if it reached the voters that do not.
fn other_may_commit(quorums: &Quorums, has_space: &BTreeMap<NodeId, bool>) -> bool {
    has_space.values().filter(|has_space| **has_space).count() > 1
        && quorums.can_commit(|id| has_space.get(id) != Some(&false))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::records::quorums::Rule;

    #[test]
    fn a_full_disk_counts_if_the_others_that_respond_cannot_commit() {
        let quorums = Quorums::with([Rule::Majority([1, 2, 3].into())]);
        let is_full = |answers: &[(NodeId, bool)]| quorums.lacks_space(&answers.iter().copied().collect());
        assert!(is_full(&[(1, true), (2, false), (3, false)]));
        assert!(is_full(&[(1, true), (2, false)]), "3 is down");
        assert!(!is_full(&[(1, true), (2, true), (3, false)]));
        assert!(!is_full(&[(1, true)]), "space is not what is missing");
    }

    #[test]
    fn another_leader_helps_only_with_the_voters_that_do_not_respond() {
        let quorums = Quorums::with([Rule::Majority([1, 2, 3, 4, 5].into())]);
        let helps =
            |answers: &[(NodeId, bool)]| other_may_commit(&quorums, &answers.iter().copied().collect());
        assert!(helps(&[(1, true), (2, true), (3, false)]));
        assert!(!helps(&[(1, true), (2, false), (3, false)]), "there is no successor");
        assert!(!helps(&[(1, true), (2, true), (3, false), (4, false), (5, false)]));
    }
}
