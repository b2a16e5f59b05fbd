//! The methods of [`Fleet`] that create, move, remove and list groups, and that control automatic placement.

use std::ops::RangeFrom;

use super::Fleet;
use super::group::Group;
use crate::fleet::model::catalog::GROUPS_MAX;
use crate::fleet::model::error::GroupError;
use crate::fleet::model::types::{
    Balancing, BalancingChange, GroupId, GroupSnapshot, ListedGroup, Placement,
};
use crate::fleet::operations::groups::GroupAdmin;
use crate::state::application::state_machine::StateMachine;

impl<S: StateMachine> Fleet<S> {
    /// Creates an empty group. Its first calls wait until it has elected a leader.
    ///
    /// # Errors
    ///
    /// [`GroupError::Exists`]; [`GroupError::Invalid`] if the placement has no voter, or names a node that is no member or is leaving.
    /// Also if it asks for more [copies](Placement::copies) than there are members.
    pub async fn create(&self, id: GroupId, placement: Placement) -> Result<Group<S>, GroupError> {
        GroupAdmin::new(&self.client).create(id, placement).await?;
        Ok(self.group(id))
    }

    /// Creates empty groups, about a thousand with each entry of the catalog. Groups that exist stay as they are.
    ///
    /// # Errors
    ///
    /// As for [`create`](Self::create). After any error, some of the groups may exist: call this again. The timeout holds for each entry.
    pub async fn create_many(
        &self,
        ids: impl IntoIterator<Item = GroupId>,
        placement: Placement,
    ) -> Result<(), GroupError> {
        // One id beyond the limit is enough for a refusal, and the iterator may be endless.
        let ids = ids.into_iter().take(GROUPS_MAX + 1).collect();
        GroupAdmin::new(&self.client).create_many(ids, placement).await
    }

    /// Creates a group with the state of a snapshot. It begins on this node, and this returns when it has moved to its placement.
    ///
    /// A state that was in a group before gets a call of [`restored`](StateMachine::restored), and continues with greater indexes. Its
    /// time does not go back. The request ids of that group are expired here, and its idempotency keys are unknown.
    ///
    /// The time to decode and store the state does not count for the timeout. The move gets four times that time in addition.
    ///
    /// # Errors
    ///
    /// As for [`create`](Self::create) and [`place`](Self::place), and [`GroupError::NoSpace`] if the state does not
    /// fit on this node. [`GroupError::Failed`] if its disk fails. If this node fails before it has stored the state, or the call is dropped, the group is left
    /// with [`HealthProblem::NoReplica`](crate::fleet::HealthProblem::NoReplica): [abandon](Self::abandon) it, and
    /// create it again.
    pub async fn create_from(
        &self,
        id: GroupId,
        placement: Placement,
        snapshot: GroupSnapshot,
    ) -> Result<Group<S>, GroupError> {
        GroupAdmin::new(&self.client).create_from(id, placement, snapshot).await?;
        Ok(self.group(id))
    }

    /// Moves a group, or changes the roles of its nodes, while it serves. Returns when the group has its new members.
    ///
    /// New voters count once they have caught up. A later placement replaces one that is not reached, for example because a node is down.
    /// A move also waits while the group's leader and a new node cannot reach each other, or the leader of the catalog.
    ///
    /// # Errors
    ///
    /// After [`GroupError::Timeout`], the move goes on; call this again to wait for it. [`GroupError::OutcomeUnknown`] if another
    /// placement or a removal came in between.
    pub async fn place(&self, id: GroupId, placement: Placement) -> Result<(), GroupError> {
        GroupAdmin::new(&self.client).place(id, placement).await
    }

    /// Removes a group and its data. From then on, no node reads or changes it, and its id can be used for another group.
    ///
    /// # Errors
    ///
    /// [`GroupError::NoLeader`] if the group has no quorum; see [`abandon`](Self::abandon).
    pub async fn remove(&self, id: GroupId) -> Result<(), GroupError> {
        GroupAdmin::new(&self.client).remove(id).await
    }

    /// Removes a group that has lost its quorum, without asking it.
    ///
    /// Replicas are deleted as their nodes learn of this. If a majority of the group still runs behind a partition, it goes on until then,
    /// and the commands that it acknowledges are lost.
    ///
    /// # Errors
    ///
    /// [`GroupError::NotFound`]; [`GroupError::Catalog`] if the cluster has no quorum.
    pub async fn abandon(&self, id: GroupId) -> Result<(), GroupError> {
        GroupAdmin::new(&self.client).abandon(id).await
    }

    /// The groups of the cluster, in ascending order, as far as this node knows.
    pub fn groups(&self) -> Vec<GroupId> {
        self.client.groups()
    }

    /// Where a group is, or is moving to, as far as this node knows.
    pub fn placement(&self, id: GroupId) -> Option<Placement> {
        self.client.catalog.plan(id).map(|plan| plan.placement.clone())
    }

    /// Up to `count` groups in ascending order, as far as this node knows.
    pub fn list_groups(&self, ids: RangeFrom<GroupId>, count: usize) -> Vec<ListedGroup> {
        self.client.list_groups(ids, count)
    }

    /// All groups with their placements, including all changes from before this call.
    ///
    /// # Errors
    ///
    /// [`GroupError::Catalog`] if the cluster has no quorum.
    pub async fn fetch_groups(&self) -> Result<Vec<(GroupId, Placement)>, GroupError> {
        GroupAdmin::new(&self.client).fetch_groups().await
    }

    /// The settings of automatic placement. This node's catalog then has all changes from before this call.
    ///
    /// # Errors
    ///
    /// [`GroupError::Catalog`] if the cluster has no quorum.
    pub async fn fetch_balancing(&self) -> Result<Balancing, GroupError> {
        self.client.read_catalog().await?;
        Ok(self.client.balancing())
    }

    /// Changes a setting of automatic placement for the cluster. Does not wait for the moves that follow.
    ///
    /// An automatic move that cannot finish needs no operator:
    ///
    /// - If its target dies or is full, the move is undone or redirected. A full node is tried again after 20 election timeouts.
    /// - If the move hangs, it goes on, but no longer counts for `Balancing::moves_max` after 60 election timeouts. That time doubles
    ///   with each further stall, up to 960. While other moves end, the move probably waits for its turn to send a snapshot, so it counts
    ///   for 1,800 election timeouts.
    ///
    /// # Errors
    ///
    /// [`GroupError::Invalid`] for a limit of 0, or the drain of a node that is no member.
    pub async fn change_balancing(&self, change: BalancingChange) -> Result<(), GroupError> {
        GroupAdmin::new(&self.client).change_balancing(change).await
    }
}
