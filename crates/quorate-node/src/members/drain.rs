//! Moves the replicas of a fleet off the members that leave, and onto the members that take their place.
//!
//! The leader of the catalog does this right before it changes the members, so it holds for every caller.
//! A removed node can never come back, and a group needs a quorum of its old voters to move. So the replicas move first. There are two
//! exceptions: a forced removal moves nothing, and a promotion does not wait for the replicas of an earlier node of its machine.

use std::collections::BTreeSet;

use futures_util::future::try_join_all;

use crate::api::error::{GROUPS_NAMED_MAX, MembershipError};
use crate::api::member::NodeId;
use crate::api::membership_change::MembershipChange;
use crate::cluster::fleet_hooks::Drain;
use crate::cluster::messages::Changed;
use crate::members::MembershipChanger;
use crate::members::leader::RaftWriteError;
use crate::members::plan::{MembershipStep, MembershipView};
use crate::state::application::command::LogCommand;
use crate::storage::identity::is_same_machine;

/// Maximum moves that wait for their commit at once.
const MOVES_IN_FLIGHT_MAX: usize = 1024;

/// Election timeouts for which a member gets no new replicas after a request to remove it. Its caller repeats that much sooner.
const DRAINING_TIMEOUTS: u32 = 3;

impl MembershipChanger {
    /// Starts the moves that a change needs. Fails while the change would remove a member that holds replicas, with the exceptions in the
    /// module's header.
    pub(super) async fn drain(
        &self,
        view: &MembershipView,
        change: &MembershipChange,
        step: Option<&MembershipStep>,
    ) -> Result<Changed, RaftWriteError> {
        let Some(placements) = self.local.placements() else { return Ok(Ok(())) };
        let fleet = self.local.fleet();
        let mut leaving = view.leaving(step);
        let (from, successor) = match change {
            MembershipChange::Promote { id } => {
                // The promotion must not wait for the replicas of an earlier node of the same machine. A group may have its only copy on
                // a disk that is not mounted yet, and that disk can join again only after its old id is removed.
                self.inherit(view, *id).await?;
                leaving.retain(|old| !is_same_machine(*old, *id));
                (leaving.clone(), Some(*id))
            }
            // The old node may have been removed by force before.
            MembershipChange::Swap { old, new } => ([*old].into(), Some(*new)),
            MembershipChange::Remove { .. } | MembershipChange::SetVoters { .. } => (leaving.clone(), None),
            _ => return Ok(Ok(())),
        };
        let Some(&first) = from.first() else { return Ok(Ok(())) };
        let is_spare =
            |id: &NodeId| view.nodes.contains_key(id) && !from.contains(id) && !fleet.is_draining(*id);
        let zones = view
            .nodes
            .keys()
            .map(|id| (*id, view.settings.of(*id).zone))
            .filter(|(_, zone)| !zone.is_empty());
        let spare = view.live.iter().copied().filter(is_spare).collect();
        let plan = placements.drain(&Drain {
            spare,
            zones: zones.collect(),
            from,
            successor,
            members: self.local.state().members(),
        });
        let remaining_replicas = || {
            let mut remaining_replicas =
                leaving.iter().map(|id| (*id, placements.groups_on(&view.ids_of_directory(*id))));
            remaining_replicas.find(|(_, groups)| !groups.is_empty())
        };
        if !plan.stuck.is_empty() {
            return Ok(Err(has_replicas(
                remaining_replicas().map_or(first, |(id, _)| id),
                plan.stuck,
                false,
            )));
        }
        fleet.mark_draining(&leaving, self.local.timeouts().election_max.saturating_mul(DRAINING_TIMEOUTS));
        if !plan.moves.is_empty() {
            tracing::info!(
                node = first,
                groups = plan.moves.len(),
                "moving the replicas of a member to other members"
            );
        }
        self.write_moves(plan.moves).await?;
        if remaining_replicas().is_none() {
            // A group that was placed on the node just before the mark may still be on its way through the log.
            self.write_moves(placements.barrier().into_iter().collect()).await?;
        }
        Ok(remaining_replicas().map_or(Ok(()), |(id, groups)| Err(has_replicas(id, groups, true))))
    }

    /// Gives a node the replicas of the earlier nodes of its machine: those that are removed, or whose address it has taken.
    pub(super) async fn inherit(&self, view: &MembershipView, id: NodeId) -> Result<(), RaftWriteError> {
        if !belongs_to_machine(id) {
            return Ok(());
        }
        let Some(placements) = self.local.placements() else { return Ok(()) };

        let mut from = placements.nodes();
        from.retain(|old| {
            is_same_machine(*old, id) && (!view.nodes.contains_key(old) || view.is_displaced(*old, id))
        });
        if from.is_empty() {
            return Ok(());
        }

        let plan = placements.drain(&Drain { from, successor: Some(id), ..Drain::default() });
        self.write_moves(plan.moves).await
    }

    async fn write_moves(&self, moves: Vec<LogCommand>) -> Result<(), RaftWriteError> {
        for moves in moves.chunks(MOVES_IN_FLIGHT_MAX) {
            try_join_all(moves.iter().map(|command| self.local.raft().client_write(command.clone()))).await?;
        }
        Ok(())
    }
}

impl MembershipView {
    /// The members that a step removes.
    pub(super) fn leaving(&self, step: Option<&MembershipStep>) -> BTreeSet<NodeId> {
        match step {
            Some(MembershipStep::RemoveLearner { id }) => [*id].into(),
            Some(MembershipStep::Voters(rule)) => &self.voters() - &rule.voters(),
            _ => BTreeSet::new(),
        }
    }

    /// The id of a member, and the ids that its data directory had before. It still runs the replicas that were placed on those.
    fn ids_of_directory(&self, id: NodeId) -> BTreeSet<NodeId> {
        let uid = self.nodes.get(&id).map(|member| member.uid);
        let earlier = self.tombstones.values().filter(|tombstone| Some(tombstone.uid) == uid);
        earlier.map(|tombstone| tombstone.id).chain([id]).collect()
    }
}

fn has_replicas(id: NodeId, mut groups: Vec<u64>, is_moving: bool) -> MembershipError {
    let count = groups.len() as u64;
    groups.truncate(GROUPS_NAMED_MAX);
    MembershipError::HasReplicas { id, count, groups, is_moving }
}

/// Whether an id comes from `id_on_machine`. Any other id has no machine, and shares none even with itself.
fn belongs_to_machine(id: NodeId) -> bool {
    is_same_machine(id, id)
}
