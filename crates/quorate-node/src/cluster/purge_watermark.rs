//! Which entries the members with a state hold. A log-only member keeps its log until then, and waits for that in a repair.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::sleep;

use crate::api::member::NodeId;
use crate::cluster::leadership::{Leadership, MemberProgress};
use crate::cluster::local_member::LocalMember;
use crate::cluster::peers::{Elsewhere, Held, Miss, Peers};
use crate::state::quorums::Quorums;
use crate::state::raft_types::{SnapshotMetaOf, Vote};
use quorate_host::Host;

/// Interval at which a log-only node asks what it may purge.
const INTERVAL: Duration = Duration::from_millis(500);

/// The copies of entries on members with a state.
pub(crate) struct PurgeWatermarks {
    local: Arc<LocalMember>,
    leadership: Arc<Leadership>,
    peers: Arc<Peers>,
}

impl PurgeWatermarks {
    pub(crate) fn new(local: Arc<LocalMember>, leadership: Arc<Leadership>, peers: Arc<Peers>) -> Self {
        Self { local, leadership, peers }
    }

    /// On a log-only node: tells the library again and again which entries it need not keep.
    pub(crate) async fn keep_current(&self) {
        while self.local.is_log_only() {
            sleep(Host::default().paced(INTERVAL)).await;
            if let Some((id, member)) = self.leadership.known().filter(|(id, _)| *id != self.local.id())
                && let Ok(held) = self.peers.held((id, &member), self.local.timeouts().election_max).await
            {
                self.local.raft().set_purge_watermark(&held);
            }
        }
    }

    /// Whether the leader with this vote says that enough others hold the entries of a snapshot.
    pub(crate) async fn are_enough(&self, vote: &Vote, meta: &SnapshotMetaOf) -> bool {
        let within = self.local.timeouts().election_max;
        // This node knows no members yet but those of the snapshot. The leader may have joined later, and then they know it.
        let others = meta.last_membership.nodes().filter(|(id, _)| **id != self.local.id());
        let mut answers =
            join_all(others.map(|(id, member)| self.peers.held_by_quorum((*id, member), within))).await;
        let leader = answers.iter().find_map(|answer| match answer {
            Err(Miss::Elsewhere(Elsewhere { leader, .. })) => leader.as_deref().cloned(),
            _ => None,
        });
        if let Some((id, member)) = leader.filter(|(id, _)| meta.last_membership.get_node(id).is_none()) {
            answers.push(self.peers.held_by_quorum((id, &member), within).await);
        }
        let end = meta.last_log_id.map_or(0, |last| last.index.saturating_add(1));
        answers.into_iter().flatten().any(|held| held.vote == *vote && held.end >= end)
    }

    /// On a leader: the entries that all members with a state hold.
    pub(crate) fn held_by_all(&self) -> Result<Held, Elsewhere> {
        self.local.raft().purge_watermark().ok_or_else(|| self.leadership.elsewhere("it does not lead"))
    }

    /// On a leader: the entries that a quorum holds durably, of voters with a state alone.
    pub(crate) fn held_by_quorum(&self) -> Result<Held, Elsewhere> {
        let (metrics, members) = (self.local.metrics(), self.local.state().members());
        if !metrics.state.is_leader() {
            return Err(self.leadership.elsewhere("it does not lead"));
        }
        let matched = MemberProgress::of(&metrics).matched;
        let end = |id: &NodeId| {
            let last = matched.get(id).filter(|_| !members.settings.of(*id).log_only);
            last.map_or(0, |last| last.saturating_add(1))
        };
        // A successor may continue with the committed membership.
        let memberships = [metrics.membership_config.membership(), members.membership.membership()];
        let quorums = Quorums::with(memberships.into_iter().flat_map(|membership| membership.rules()));
        Ok(Held { vote: metrics.vote, end: quorums.held(end) })
    }
}

#[cfg(test)]
mod tests {
    use crate::test_group::{LONG, TestGroup, brings, builder, run};

    #[test]
    fn a_log_only_node_purges_only_what_the_others_hold() {
        run(async |_| {
            let ([leader], options) = (TestGroup::voters().await, builder(2).log_only());
            let small = TestGroup::open(options.clone()).await.joined().await;
            small.joining.announce_attributes(options.attributes).await;
            let small = small.promoted().await;
            small.eligibility.tell_standings();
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
                () = brings(small.copies.keep_current(), is_purged) => {}
            }
        });
    }
}
