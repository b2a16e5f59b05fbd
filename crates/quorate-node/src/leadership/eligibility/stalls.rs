//! Notices that the log or the state of this node stands still, and lets a node whose disk hangs give way.

use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use quorate::async_runtime::WatchReceiver as _;
use quorate_host::Host;
use quorate_host::probe::ProbedFolder;
use tokio::time::sleep;

use super::Eligibility;
use crate::api::member::NodeId;
use crate::cluster::calls;
use crate::cluster::health::HealthCondition;
use crate::state::records::quorums::Quorums;

const INTERVAL: Duration = Duration::from_millis(200);

/// Election timeouts without a flush after which a log hangs although its disk passes the probes, for example because it can open no
/// segment. That is longer than a vote and a new segment take together on the slowest disk that does not hang.
pub(crate) const STUCK_LOG_TIMEOUTS: u32 = 20;

/// Election timeouts without an applied entry after which a node gives its leadership away, and after which it takes none.
///
/// A slow command is slow on all members. With one limit, the leader would hand over to a voter that is a moment from noticing that.
pub(crate) const APPLY_STALL_TIMEOUTS: u32 = 5;
pub(crate) const APPLY_SUSPECT_TIMEOUTS: u32 = 3;

impl Eligibility {
    /// Background task: samples the progress of the log and of the state.
    pub(crate) async fn keep_watching_progress(&self) {
        let mut written = None;
        loop {
            sleep(Host::default().paced(INTERVAL)).await;
            let (metrics, state) = (self.local.metrics(), self.local.state());
            let position = (metrics.vote, metrics.last_log_index);
            let has_written = written.replace(position) != Some(position);
            // The next election needs to know whose disk works.
            let lacks_leader =
                self.local.cluster_id().is_some() && self.leadership.confirmed(&metrics).is_none();
            // A node with a full disk only looks idle: it refuses the writes that would reveal a hang.
            let is_full = self.space.is_full() || self.marks.lock().has(HealthCondition::DiskFull);
            // One slow sync must not cost an idle node its priority for minutes.
            let was_slow = !self.slow_folders().is_empty();
            if has_written || lacks_leader || is_full || was_slow {
                self.probes.wake();
            }
            let stuck = self.leadership.stalled(&metrics, STUCK_LOG_TIMEOUTS);
            self.mark(HealthCondition::LogHangs, stuck.contains(&self.local.id()));

            let (applied, committed) = (state.applied(), metrics.local_committed.map(|id| id.index));
            let waits = applied < committed && !state.is_halted() && !state.is_installing();
            self.unapplied.lock().sample(waits.then_some(applied));
        }
    }

    /// The folders whose syncs are too slow for a leadership transfer to this node.
    ///
    /// The target of a transfer requests votes only when its own vote is durable. If that takes longer than an election timeout, another
    /// voter campaigns first, and wins. The new leader would transfer to the same preferred voter again, and writes would pause each time.
    pub(crate) fn slow_folders(&self) -> Vec<ProbedFolder> {
        self.probes.taking(self.local.timeouts().election_min)
    }

    /// Whether the state has applied none of its committed entries for this number of election timeouts.
    pub(super) fn apply_stalls_for(&self, timeouts: u32) -> bool {
        let time = self.local.timeouts().election_max.saturating_mul(timeouts);
        self.unapplied.lock().has_lasted(&self.local.state().applied(), time)
    }

    /// Background task: keeps this node from leading while its log hangs, but only if the others can do better. If all disks are that
    /// slow, each successor would step down too.
    pub(crate) async fn keep_giving_way(&self) {
        let mut reported = false;
        loop {
            sleep(Host::default().paced(INTERVAL)).await;
            let gives_way = !self.own().stores() && self.others_can_elect().await;
            if std::mem::replace(&mut reported, gives_way) != gives_way {
                self.local.raft().runtime_config().report_disk_hang(gives_way);
            }
        }
    }

    /// Whether another voter reaches a quorum of voters whose disks work.
    async fn others_can_elect(&self) -> bool {
        let members = self.local.raft().role_metrics().borrow_watched().membership_config.clone();
        let (quorums, within) = (Quorums::of(members.membership()), self.local.timeouts().election_max);
        let could_win = async |id: NodeId| {
            let voter = (id, members.get_node(&id)?);
            let votes = self.ask(voter, within).await.ok()?.votes();
            let reached = self.peers.ask::<calls::Reach>(voter, (), within).await.ok()?;
            Some(votes && quorums.can_elect(|other| *other == id || reached.contains(other)))
        };
        let mut verdicts = FuturesUnordered::new();
        for id in members.voter_ids() {
            if id != self.local.id() {
                verdicts.push(could_win(id));
            }
        }
        while let Some(verdict) = verdicts.next().await {
            if verdict == Some(true) {
                return true;
            }
        }
        false
    }
}
