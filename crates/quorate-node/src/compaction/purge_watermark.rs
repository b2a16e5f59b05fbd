//! The purge watermark: the index below which a log-only voter (a witness) may purge its log.
//!
//! An ordinary member may purge the entries that its snapshot covers. The snapshot of a log-only voter has no application state, so a
//! purge destroys its copy. Suppose that A and B have a state, W is log-only, and B is down. A and W commit entries, W purges them, and
//! A loses its disk. B and W are a quorum, but neither has the acknowledged writes.
//!
//! So W purges no entry until all voters with a state hold it durably. Only the leader knows their progress, so W polls it here, and
//! passes the result to the library, which limits the purge. The price is that W's log grows while B is down. The watermark does not
//! apply to a snapshot from the leader: if W lags so far that it needs one, it drops its entries.
//!
//! The [repair](crate::repair::log_refill) of a log-only voter needs less: a quorum of voters with a state, not all of them.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::sleep;

use crate::api::member::NodeId;
use crate::cluster::calls;
use crate::cluster::local_member::LocalMember;
use crate::cluster::messages::{PeerCallError, PurgeWatermark, Redirect};
use crate::cluster::peers::{Peers, Recipient};
use crate::leadership::Leadership;
use crate::state::records::quorums::Quorums;
use crate::state::records::raft_types::{LogId, SnapshotMetaOf, Vote};
use quorate_host::Host;

/// Interval at which a log-only node asks what it may purge.
const INTERVAL: Duration = Duration::from_millis(500);

/// Fetches watermarks on a log-only node, and computes them on a leader.
pub(crate) struct PurgeWatermarks {
    local: Arc<LocalMember>,
    leadership: Arc<Leadership>,
    peers: Arc<Peers>,
}

impl PurgeWatermarks {
    pub(crate) fn new(local: Arc<LocalMember>, leadership: Arc<Leadership>, peers: Arc<Peers>) -> Self {
        Self { local, leadership, peers }
    }

    /// Background task of a log-only node: polls the leader's purge watermark, and passes it to the library.
    pub(crate) async fn keep_current(&self) {
        while self.local.is_log_only() {
            sleep(Host::default().paced(INTERVAL)).await;
            if let Some((id, member)) = self.leadership.known().filter(|(id, _)| *id != self.local.id())
                && let Ok(watermark) = self.ask_leader((id, &member)).await
            {
                self.local.raft().set_purge_watermark(&watermark);
            }
        }
    }

    async fn ask_leader(&self, leader: Recipient<'_>) -> Result<PurgeWatermark, PeerCallError> {
        self.peers.ask::<calls::PurgeWatermark>(leader, (), self.local.timeouts().election_max).await
    }

    /// Whether the leader with this vote confirms that a quorum of voters with a state holds the entries that a snapshot covers.
    pub(crate) async fn quorum_covers(&self, vote: &Vote, meta: &SnapshotMetaOf) -> bool {
        let within = self.local.timeouts().election_max;
        // This node knows only the members in the snapshot. If the leader has joined later, those members redirect to it.
        let others = meta.last_membership.nodes().filter(|(id, _)| **id != self.local.id());
        let asked =
            others.map(|(id, member)| self.peers.ask::<calls::QuorumWatermark>((*id, member), (), within));
        let mut answers = join_all(asked).await;
        let leader = answers.iter().find_map(|answer| match answer {
            Err(PeerCallError::Redirect(Redirect { leader, .. })) => leader.as_deref().cloned(),
            _ => None,
        });
        if let Some((id, member)) = leader.filter(|(id, _)| meta.last_membership.get_node(id).is_none()) {
            answers.push(self.peers.ask::<calls::QuorumWatermark>((id, &member), (), within).await);
        }
        let end = meta.last_log_id.map_or(0, |last| last.index.saturating_add(1));
        answers.into_iter().flatten().any(|watermark| watermark.vote == *vote && watermark.end >= end)
    }

    /// On a leader: the index below which all voters with a state hold the log.
    pub(crate) fn purge_watermark(&self) -> Result<PurgeWatermark, Redirect> {
        self.local.raft().purge_watermark().ok_or_else(|| self.leadership.redirect("it does not lead"))
    }

    /// On a leader: the index below which a quorum holds the log durably, without counting log-only voters.
    pub(crate) fn quorum_watermark(&self) -> Result<PurgeWatermark, Redirect> {
        let metrics = self.local.metrics();
        if !metrics.state.is_leader() {
            return Err(self.leadership.redirect("it does not lead"));
        }

        let members = self.local.state().members();
        let end = |id: &NodeId| {
            let matched = metrics.replication.as_ref().and_then(|all| *all.get(id)?);
            // Until a voter has an entry of this leader, it may fetch a log of an earlier leader, and lose what it has acknowledged.
            let counts =
                |last: &LogId| last.leader_id == metrics.vote.leader_id && !members.settings.of(*id).log_only;
            matched.filter(counts).map_or(0, |last| last.index.saturating_add(1))
        };
        // A successor may continue with the committed membership.
        let memberships = [metrics.membership_config.membership(), members.membership.membership()];
        let quorums = Quorums::with(memberships.into_iter().flat_map(|membership| membership.rules()));
        Ok(PurgeWatermark { vote: metrics.vote, end: quorums.quorum_end(end) })
    }
}

#[cfg(test)]
mod tests {
    use crate::test_group::{LONG, TestGroup, assert_causes, builder, run};

    #[test]
    fn a_log_only_node_purges_only_what_the_others_hold() {
        run(async |_| {
            let ([leader], options) = (TestGroup::voters().await, builder(2).log_only());
            let small = TestGroup::open(options.clone()).await.joined().await;
            small.joining.announce_attributes(options.attributes).await;
            let small = small.promoted().await;
            small.eligibility.update_voter_attributes();
            leader.add(1).await;
            small.reads.catch_up(LONG).await.unwrap();
            let last = small.backups.snapshot(LONG).await.unwrap();
            let purging = async {
                loop {
                    small.local.raft().trigger().purge_log(last).await.unwrap();
                    crate::testing::World::pass(super::INTERVAL).await;
                }
            };
            let is_purged = || small.local.metrics().purged.is_some_and(|purged| purged.index == last);
            tokio::select! {
                biased;
                () = purging => {}
                () = assert_causes(small.watermarks.keep_current(), is_purged) => {}
            }
        });
    }
}
