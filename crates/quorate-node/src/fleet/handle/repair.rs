//! The methods of [`Fleet`] for replicas that differ, or that a command has stopped.

use super::Fleet;
use crate::api::member::NodeId;
use crate::api::verification::{RefillError, Refilled, Verification};
use crate::fleet::model::error::GroupError;
use crate::fleet::model::types::GroupId;
use crate::fleet::operations::skip::EntrySkipper;
use crate::state::application::state_machine::StateMachine;

impl<S: StateMachine> Fleet<S> {
    /// Compares the replicas of a group, as [`Node::verify`](crate::Node::verify) does. It works on any node, and wakes no idle group.
    ///
    /// # Errors
    ///
    /// [`GroupError::NotFound`].
    pub async fn verify(&self, group: GroupId) -> Result<Verification, GroupError> {
        self.client.plan(group, &self.client.budget()).await?;
        Ok(self.client.inner().verify(Some(group)).await)
    }

    /// Replaces the replica of a group on a node by a new one, if it differs from the majority. See [`Node::refill`](crate::Node::refill).
    ///
    /// # Errors
    ///
    /// [`RefillError`].
    pub async fn refill(&self, group: GroupId, node: NodeId) -> Result<Refilled, RefillError> {
        let plan = self.client.fresh_plan(group, &self.client.budget()).await;
        plan.map_err(|error| RefillError::Refused { node, cause: error.to_string() })?;
        self.client.inner().refill(Some(group), node, None).await
    }

    /// Gives up a command that no replica of a group can apply. The status of the stopped replicas names the index of the `entry`.
    ///
    /// Afterwards, restart their nodes one by one, **with the same program**. The other groups go on. See the
    /// manual (`docs/how-to/groups.md#when-a-command-stops-a-group`).
    ///
    /// # Errors
    ///
    /// [`GroupError::Invalid`] if no replica has stopped at this entry, or if one may have applied it. Nothing has changed then.
    /// After [`GroupError::OutcomeUnknown`], call it again before any restart: a node may not know of the skip yet.
    pub async fn skip_entry(&self, group: GroupId, entry: u64) -> Result<(), GroupError> {
        EntrySkipper::new(&self.client).skip_entry(group, entry).await
    }
}
