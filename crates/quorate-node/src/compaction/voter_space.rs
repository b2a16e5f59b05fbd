//! On a leader: finds out whether so many voters are without space that nothing can be committed.
//!
//! Commands that free no space are then rejected. Otherwise they would wait in the log, and their outcome would be unknown.

use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::Instant;

use crate::api::member::{Member, NodeId};
use crate::cluster::calls;
use crate::cluster::local_member::LocalMember;
use crate::cluster::peers::Peers;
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
    /// When to ask next.
    next: Instant,
    /// The last log entry when they were asked. Without new entries, there is no reason to ask again.
    last: Option<u64>,
    /// Number of successive times that too few voters had space. A snapshot and a purge take a moment.
    failed_checks: u32,
}

impl<'a> VoterSpace<'a> {
    pub(crate) fn new(local: &'a LocalMember, peers: &'a Peers, space: &'a Space) -> Self {
        Self { local, peers, space, next: Instant::now(), last: None, failed_checks: 0 }
    }

    /// Asks the voters if that is due, and records the result in [`Space`].
    pub(crate) async fn check(&mut self) {
        let (metrics, now) = (self.local.metrics(), Instant::now());
        if !metrics.state.is_leader() {
            self.failed_checks = 0;
        } else if now >= self.next && (self.failed_checks > 0 || self.last != metrics.last_log_index) {
            (self.next, self.last) = (now + INTERVAL, metrics.last_log_index);
            let membership = metrics.membership_config.membership();
            let voters = membership.voter_ids().filter_map(|id| Some((id, membership.get_node(&id)?)));
            let answers = join_all(voters.map(|(id, member)| self.ask(id, member))).await;
            let is_full = Quorums::of(membership).lacks_space(&answers.into_iter().flatten().collect());
            self.failed_checks = if is_full { self.failed_checks.saturating_add(1) } else { 0 };
        }
        self.space.set_quorum_full(self.failed_checks >= ASKS_UNTIL_FULL);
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
}
