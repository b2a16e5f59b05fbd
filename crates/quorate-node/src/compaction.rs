//! Log compaction by disk usage: a background task takes snapshots and purges the log when it has grown or space is short.
//!
//! The library compacts by the number of entries, and does not know their size. This task acts on the bytes that [`Space`] measures. On
//! a leader, it also polls the voters for free space. It stops the node if the data directory has disappeared.

pub(crate) mod purge_watermark;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use quorate::RaftMetrics;
use tokio::time::{Instant, sleep};

use crate::api::error::StopReason;
use crate::api::member::{Member, NodeId};
use crate::cluster::local_member::LocalMember;
use crate::cluster::peers::Peers;
use crate::state::quorums::Quorums;
use crate::state::raft_types::NodeConfig;
use crate::state::snapshots::NodeSnapshots;
use crate::storage::space::Space;
use quorate_host::Host;

/// Interval between checks of the disk space.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// Number of successive checks without free space after which the disk counts as full. A snapshot and a purge take a moment.
const CHECKS_UNTIL_FULL: u32 = 5;
/// Pause after a snapshot that freed no space. It doubles with each such snapshot.
const PAUSE_MIN: Duration = Duration::from_secs(1);
/// Maximum pause after such a snapshot.
const PAUSE_MAX: Duration = Duration::from_secs(60);
/// Interval at which a leader asks the voters whether they have space, while entries are written.
const QUORUM_INTERVAL: Duration = Duration::from_secs(1);
/// Number of successive answers without space after which too few voters count as having space.
const ASKS_UNTIL_FULL: u32 = 2;

/// The results of snapshots that were taken to free space.
struct CompactionAttempts {
    next: Instant,
    pause: Duration,
    /// Bytes of the log that the last one had to cover.
    grown: u64,
    /// Number of successive checks that found no free space.
    failed_checks: u32,
    quorum: VoterSpace,
}

/// What a leader knows about the disks of the voters.
struct VoterSpace {
    /// When to ask next.
    next: Instant,
    /// The last log entry when they were asked. Without new entries, there is no reason to ask again.
    last: Option<u64>,
    /// Number of successive times that too few voters had space. A snapshot and a purge take a moment.
    failed_checks: u32,
}

/// Keeps space free on the disk of this node.
pub(crate) struct SpaceKeeper {
    local: Arc<LocalMember>,
    peers: Arc<Peers>,
    space: Arc<Space>,
    snapshots: Arc<NodeSnapshots>,
}

impl SpaceKeeper {
    pub(crate) fn new(
        local: Arc<LocalMember>,
        peers: Arc<Peers>,
        space: Arc<Space>,
        snapshots: Arc<NodeSnapshots>,
    ) -> Self {
        Self { local, peers, space, snapshots }
    }

    /// The disk usage of this node.
    pub(crate) fn disk(&self) -> &Arc<Space> {
        &self.space
    }

    /// Takes snapshots and purges the log to keep space free.
    pub(crate) async fn keep_space(&self) {
        let now = Instant::now();
        let quorum = VoterSpace { next: now, last: None, failed_checks: 0 };
        let mut attempts =
            CompactionAttempts { next: now, pause: PAUSE_MIN, grown: 0, failed_checks: 0, quorum };
        let interval = Host::default().paced(CHECK_INTERVAL);
        loop {
            sleep(interval).await;
            if let Some(missing) = self.local.identity().missing() {
                let missing = missing.display();
                let cause = format!(
                    "{missing} was removed or moved while the node was running, or a disk was mounted over it; put it back and restart \
                     the node, or replace the member (member replace) by a new node"
                );
                return self.local.lifecycle().stop(StopReason::Fatal { cause });
            }
            self.check_space(&mut attempts).await;
            self.snapshots.age(interval, self.space.is_full());
        }
    }

    async fn check_space(&self, attempts: &mut CompactionAttempts) {
        let (space, now) = (&self.space, Instant::now());
        let (usage, has_free_space, is_building) =
            (space.usage(), space.has_free_space(), space.is_building_snapshot());
        if has_free_space {
            attempts.failed_checks = 0;
            if !is_building && usage.grown < attempts.grown {
                (attempts.next, attempts.pause, attempts.grown) = (now, PAUSE_MIN, 0);
            }
        } else if !is_building || space.is_unstored() {
            // A running snapshot may free space, so the check does not count then, unless a state on disk found no space for its changes.
            attempts.failed_checks = attempts.failed_checks.saturating_add(1);
        }
        let is_due = usage.is_snapshot_due() || (!has_free_space && usage.grown > 0);
        let must_retry = usage.is_on_disk && self.snapshots.failure().is_some();
        if !is_building && ((is_due && now >= attempts.next) || must_retry) {
            (attempts.next, attempts.grown) = (now + attempts.pause, usage.grown);
            // A state on disk writes only what has changed, and deletions free space only after that write. So do not back off.
            let pause_max = if usage.is_on_disk { PAUSE_MIN } else { PAUSE_MAX };
            attempts.pause = attempts.pause.saturating_mul(2).min(pause_max);
            space.ask_for_snapshot();
            // An error means that the node is stopping.
            let _ = self.local.raft().trigger().snapshot().await;
        }
        space.set_tight(usage.is_tight());
        // Keep `kept` bytes for members that lag, and up to `kept_max` while a member needs the entries after the snapshot that it gets.
        let (kept, kept_max) = usage.kept();
        if let Some(last) = space.last_before(kept_max) {
            let _ = self.local.raft().trigger().purge_log(last).await;
        }
        if let Some(last) = space.last_before(kept) {
            let _ = self.local.raft().trigger().purge_unneeded_log(last).await;
        }
        space.set_full(attempts.failed_checks >= CHECKS_UNTIL_FULL);
        self.check_quorum(attempts).await;
    }

    /// Finds out whether so many voters are without space that nothing can be committed. Commands that free no space are then rejected.
    /// Otherwise they would wait in the log, and their outcome would be unknown.
    async fn check_quorum(&self, attempts: &mut CompactionAttempts) {
        let (metrics, now, quorum) = (self.local.metrics(), Instant::now(), &mut attempts.quorum);
        if metrics.state.is_leader() {
            if now < quorum.next || (quorum.failed_checks == 0 && quorum.last == metrics.last_log_index) {
                return;
            }
            (quorum.next, quorum.last) = (now + QUORUM_INTERVAL, metrics.last_log_index);
            let quorums = Quorums::of(metrics.membership_config.membership());
            let is_full = quorums.lacks_space(&self.space_of_voters(&metrics).await);
            quorum.failed_checks = if is_full { quorum.failed_checks.saturating_add(1) } else { 0 };
        } else {
            quorum.failed_checks = 0;
        }
        self.space.set_quorum_full(quorum.failed_checks >= ASKS_UNTIL_FULL);
    }

    /// Whether each voter that responds has space.
    async fn space_of_voters(&self, metrics: &RaftMetrics<NodeConfig>) -> BTreeMap<NodeId, bool> {
        let membership = &metrics.membership_config;
        let voters = membership.voter_ids().filter_map(|id| Some((id, membership.get_node(&id)?)));
        let answers = join_all(voters.map(async |(id, member)| (id, self.has_space(id, member).await)));
        answers.await.into_iter().filter_map(|(id, has_space)| Some((id, has_space?))).collect()
    }

    /// Whether a voter has space for commands; `None` if it does not respond.
    async fn has_space(&self, id: NodeId, member: &Member) -> Option<bool> {
        if id == self.local.id() {
            return Some(self.space.has_free_space());
        }
        self.peers.has_space((id, member), self.local.timeouts().election_max).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::quorums::Rule;
    use crate::test_group::{TestGroup, assert_causes, dir, run};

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
    fn a_disk_counts_as_full_until_it_has_space_again() {
        run(async |machine| {
            let [only] = TestGroup::voters().await;
            machine.disk(dir(1)).set_capacity(Some(0));
            assert_causes(only.space.keep_space(), || only.space.disk().is_full()).await;
            machine.disk(dir(1)).set_capacity(None);
            assert_causes(only.space.keep_space(), || !only.space.disk().is_full()).await;
        });
    }

    #[test]
    fn a_node_stops_when_its_directory_is_gone() {
        run(async |_| {
            let [only] = TestGroup::voters().await;
            quorate_host::fs::rename(dir(1), dir(9)).unwrap();
            let names_cause = |reason: StopReason| reason.to_string().contains("was removed or moved");
            assert_causes(only.space.keep_space(), || {
                only.local.lifecycle().stop_reason().is_some_and(names_cause)
            })
            .await;
        });
    }
}
