//! Ends the [repair](crate::storage::quarantine) of a damaged log.
//!
//! Ordinary replication refills the log. This module decides when the node may vote again. It also keeps the ids of the other voters in
//! a file, so that a start with an unreadable log knows whether there are others to fetch it from.
//!
//! During the repair, `main_group/raft_handler.rs` refuses the vote requests.

use std::sync::Arc;
use std::time::Duration;

use quorate::async_runtime::WatchReceiver as _;
use quorate::watch;
use tokio::time::timeout;

use crate::api::leadership_watch::Leader;
use crate::api::member::NodeId;
use crate::api::status::Members;
use crate::cluster::local_member::LocalMember;
use crate::compaction::purge_watermark::PurgeWatermarks;
use crate::leadership::Leadership;
use crate::members::MembershipChanger;
use crate::state::records::raft_types::{SnapshotMetaOf, StoredMembership, Vote};
use crate::state::replicated::ReplicatedState;
use crate::storage::quarantine::RepairMarker;

/// Pause between two attempts to find out what the leader has.
const PAUSE: Duration = Duration::from_millis(200);
/// Pause after a change of the data directory has failed.
const DISK_PAUSE: Duration = Duration::from_secs(2);

/// The repair of this node, if it needs one.
pub(crate) struct LogRepair {
    local: Arc<LocalMember>,
    leadership: Arc<Leadership>,
    members: Arc<MembershipChanger>,
    watermarks: Arc<PurgeWatermarks>,
    repair: Arc<RepairMarker>,
}

impl LogRepair {
    pub(crate) fn new(
        local: Arc<LocalMember>,
        leadership: Arc<Leadership>,
        members: Arc<MembershipChanger>,
        watermarks: Arc<PurgeWatermarks>,
        repair: Arc<RepairMarker>,
    ) -> Self {
        Self { local, leadership, members, watermarks, repair }
    }

    /// Whether this node must not vote, because it may lack entries that it has acknowledged.
    pub(crate) fn is_running(&self) -> bool {
        self.repair.is_running()
    }

    /// Waits until this node again holds every entry that it may have acknowledged, and then lets it vote.
    ///
    /// The target is the leader's last index, not its commit index. This node may have acknowledged entry 10 while the commit index is
    /// still 9, and the leader may count that acknowledgement later. If the node voted with a log that ends at 9, it could elect a
    /// candidate that lacks the committed entry 10. The leader confirms its leadership before it reports the index, so a deposed one
    /// cannot set the target too low.
    pub(crate) async fn finish(&self) {
        let mut leader = self.leadership.watch();
        while self.repair.is_running() {
            leader.mark_unchanged();
            let members = self.members.list(self.local.timeouts().request).await;
            let Some(last) = members.ok().as_ref().and_then(last_log) else {
                tokio::time::sleep(PAUSE).await;
                continue;
            };
            tracing::info!(last, "fetching the log from the leader again, up to this index");
            if !wait_applied_under_leader(self.local.state(), last, &mut leader).await {
                continue;
            }
            let repair = self.repair.clone();
            match self.local.change_directory(move || repair.finish()).await {
                Ok(()) => tracing::warn!("the damaged data is repaired; this node votes again"),
                Err(error) => {
                    tracing::warn!(%error, "cannot remove the damaged data; trying again");
                    tokio::time::sleep(DISK_PAUSE).await;
                }
            }
        }
        self.local.raft().runtime_config().elect(true);
    }

    /// Waits until this node may acknowledge a snapshot from the leader with this vote. Returns false if the node stops before.
    ///
    /// Only a log-only node under repair has to wait, because it does not keep the state in a snapshot. Suppose that leader A and the
    /// log-only W have committed entries while B was down, and W loses its log. If W accepted A's snapshot, its repair would end
    /// although only A has those entries, and the loss of A would lose them. So W waits until voters with a state form a quorum that
    /// holds the entries. Every election then includes one of these voters.
    pub(crate) async fn wait_until_quorum_covers(&self, vote: &Vote, meta: &SnapshotMetaOf) -> bool {
        // The library rejects the snapshot of a former leader.
        let is_outdated = || self.local.raft().role_metrics().borrow_watched().vote > *vote;
        while self.local.is_log_only() && self.repair.is_running() && !is_outdated() {
            if self.watermarks.quorum_covers(vote, meta).await {
                break;
            }
            if timeout(PAUSE, self.local.lifecycle().stopping()).await.is_ok() {
                return false;
            }
        }
        true
    }

    /// Background task: keeps the ids of the other voters in a file. The membership in a damaged log may be unreadable.
    pub(crate) async fn keep_voters(&self) {
        let mut server = self.local.raft().role_metrics();
        let (mut noted, mut has_failed) = (None, false);
        loop {
            let membership = server.borrow_and_update().membership_config.clone();
            // A new node has not received the members yet. An empty file would say that it is the only voter.
            let is_known = membership.voter_ids().next().is_some();
            // The settings that say which voters are log-only come before the membership in the log. They may not be applied yet, so
            // compute the voters again once the membership is applied.
            let entry = membership.log_id().map(|entry| entry.index);
            let awaited = entry.filter(|entry| self.local.state().applied() < Some(*entry));
            let voters = self.other_voters(&membership);
            if is_known && !self.repair.is_running() && noted.as_ref() != Some(&voters) {
                let (repair, content) = (self.repair.clone(), voters.clone());
                let stored = self.local.change_directory(move || repair.note_voters(&content)).await;
                if let Err(error) = &stored
                    && !has_failed
                {
                    tracing::warn!(%error, "cannot store the ids of the other voters; trying again");
                }
                (has_failed, noted) = (stored.is_err(), stored.is_ok().then(|| voters.clone()));
            }
            // With an outdated file, the last voter would set its damaged log aside, and wait for voters that have left.
            let is_outdated = is_known && noted != Some(voters);
            tokio::select! {
                biased;
                () = self.local.state().wait_applied_index(awaited.unwrap_or(0)), if awaited.is_some() => {}
                () = tokio::time::sleep(DISK_PAUSE), if is_outdated => {}
                changed = server.changed() => if changed.is_err() {
                    return;
                },
            }
        }
    }

    /// The other voters, and whether each is log-only.
    fn other_voters(&self, membership: &StoredMembership) -> Vec<(NodeId, bool)> {
        let settings = &self.local.state().members().settings;
        let others = membership.voter_ids().filter(|id| *id != self.local.id());
        others.map(|id| (id, settings.of(id).log_only)).collect()
    }
}

/// Waits until the entry at this index is applied. Returns false if the leader changes before that: the log of the next
/// one may end earlier, and then the entry would never come.
async fn wait_applied_under_leader(
    shared: &ReplicatedState,
    last: u64,
    leader: &mut watch::Receiver<Option<Leader>>,
) -> bool {
    tokio::select! {
        biased;
        () = shared.wait_applied_index(last) => true,
        _ = leader.changed() => false,
    }
}

/// The last entry in the log of the leader that sent this; `None` if it does not know the progress of any member yet.
fn last_log(members: &Members) -> Option<u64> {
    // `Members` has no field for the leader's last index, but each lag is measured from it.
    let known = members.members.iter().filter_map(|member| Some(member.matched?.saturating_add(member.lag?)));
    known.max()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::application::erased::ApplicationState;
    use crate::storage::quarantine::others;
    use crate::test_group::{TestGroup, assert_causes, builder, dir, run};

    fn leader(term: u64) -> Option<Leader> {
        Some(Leader { term, id: 1, member: None, here: false })
    }

    /// The entry was only in the log of the first leader.
    #[tokio::test]
    async fn a_repair_does_not_wait_for_an_entry_that_the_next_leader_lacks() {
        let shared: Arc<ReplicatedState> = ReplicatedState::new(ApplicationState::new(0u64));
        let leaders = watch::Sender::new(leader(1));
        let mut known = leaders.subscribe();
        leaders.send_replace(leader(2));
        assert!(!wait_applied_under_leader(&shared, 5, &mut known).await);
    }

    #[test]
    fn a_failed_write_of_the_voters_is_repeated() {
        run(async |_| {
            let [_leader, second] = TestGroup::voters().await;
            let obstacle = dir(2).join("voters.new");
            quorate_host::fs::create_private_dir_all(&obstacle).unwrap();
            let mut keeping = std::pin::pin!(second.log_repair.keep_voters());
            timeout(DISK_PAUSE * 3, &mut keeping).await.unwrap_err();
            quorate_host::fs::remove_dir_all(&obstacle).unwrap();
            assert_causes(keeping, || others(&dir(2)).is_some()).await;
        });
    }

    #[test]
    fn a_node_that_knows_other_voters_repairs_itself() {
        run(async |_| {
            let [leader, second, _third] = TestGroup::voters().await;
            assert_causes(second.log_repair.keep_voters(), || {
                others(&dir(2)).is_some_and(|others| others.lines().count() == 2)
            })
            .await;
            second.close().await;
            leader.add(1).await;
            quorate_host::fs::remove_dir_all(dir(2).join("log")).unwrap();
            let second = TestGroup::open(builder(2)).await;
            assert_causes(second.log_repair.finish(), || !second.log_repair.is_running()).await;
            assert_eq!(second.local.state().applied(), leader.local.state().applied());
        });
    }
}
