//! Moves the replicas of a fleet off the members that leave, and onto the members that take their place.
//!
//! The leader of the catalog does this right before it changes the members, so it holds for every kind of change and for every caller.
//! A removed node can never come back, and a group needs a quorum of its old voters to move. So the replicas move first.

use std::collections::BTreeSet;

use futures_util::future::try_join_all;

use crate::disk::identity::is_same_machine;
use crate::group::members::Changes;
use crate::group::members::leader::Refused;
use crate::group::members::plan::{Step, View};
use crate::group::messages::Changed;
use crate::group::placements::Drain;
use crate::state::command::Command;
use crate::types::change::Change;
use crate::types::error::{GROUPS_NAMED_MAX, MembershipError};
use crate::types::member::NodeId;

/// Maximum moves that wait for their commit at once.
const MOVES_IN_FLIGHT_MAX: usize = 1024;

impl Changes {
    /// Starts the moves that a change needs. Fails while the change would remove a member that holds replicas.
    pub(super) async fn drain(
        &self,
        view: &View,
        change: &Change,
        step: Option<&Step>,
    ) -> Result<Changed, Refused> {
        let Some(placements) = self.placements() else { return Ok(Ok(())) };
        let leaving = view.leaving(step);
        let (from, successor) = match change {
            // The displaced voter has lost its disk, or that disk is not mounted. The promotion must not wait for the moves: a group
            // may have its only copy on that disk, which can join again only after its old id is removed.
            Change::Promote { id } => return self.inherit(view, *id, leaving).await.map(Ok),
            // The old node may have been removed by force before.
            Change::Swap { old, new } => ([*old].into(), Some(*new)),
            Change::Remove { .. } | Change::SetVoters { .. } => (leaving.clone(), None),
            _ => return Ok(Ok(())),
        };
        let Some(&first) = from.first() else { return Ok(Ok(())) };
        let spare = view.live.iter().filter(|id| view.nodes.contains_key(id) && !from.contains(id));
        let plan = placements.drain(&Drain { spare: spare.copied().collect(), from, successor });
        if !plan.stuck.is_empty() {
            let is_named = |id: &NodeId| {
                placements
                    .groups_on(&[*id].into())
                    .iter()
                    .any(|group| plan.stuck.binary_search(group).is_ok())
            };
            let id = leaving.iter().copied().find(is_named).unwrap_or(first);
            return Ok(Err(has_replicas(id, plan.stuck, false)));
        }
        self.write_moves(plan.moves).await?;
        let mut held = leaving.into_iter().map(|id| (id, placements.groups_on(&view.ids_of_directory(id))));
        Ok(held
            .find(|(_, groups)| !groups.is_empty())
            .map_or(Ok(()), |(id, groups)| Err(has_replicas(id, groups, true))))
    }

    /// Gives a node the replicas of the members that it displaces, and of the earlier nodes of its machine.
    pub(super) async fn inherit(
        &self,
        view: &View,
        id: NodeId,
        mut from: BTreeSet<NodeId>,
    ) -> Result<(), Refused> {
        let Some(placements) = self.placements() else { return Ok(()) };
        // Only nodes with `id_on_machine` have earlier ones.
        if is_same_machine(id, id) {
            // A learner is never displaced: it stays a member until an operator removes it.
            let is_gone = |old| {
                !view.nodes.contains_key(&old) || !view.voters().contains(&old) && view.is_displaced(old, id)
            };
            from.extend(
                placements
                    .nodes()
                    .into_iter()
                    .filter(|old| is_same_machine(*old, id) && *old != id && is_gone(*old)),
            );
        }
        if from.is_empty() {
            return Ok(());
        }
        self.write_moves(placements.drain(&Drain { from, successor: Some(id), ..Drain::default() }).moves)
            .await
    }

    async fn write_moves(&self, moves: Vec<Command>) -> Result<(), Refused> {
        if !moves.is_empty() {
            tracing::info!(groups = moves.len(), "moving the replicas of a member to other members");
        }
        for moves in moves.chunks(MOVES_IN_FLIGHT_MAX) {
            try_join_all(moves.iter().map(|command| self.replica.raft().client_write(command.clone())))
                .await?;
        }
        Ok(())
    }
}

impl View {
    /// The members that a step removes.
    fn leaving(&self, step: Option<&Step>) -> BTreeSet<NodeId> {
        match step {
            Some(Step::RemoveLearner { id }) => [*id].into(),
            Some(Step::Voters(rule)) => &self.voters() - &rule.voters(),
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
