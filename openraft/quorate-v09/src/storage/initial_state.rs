//! Reads the state of a node from its stores.

use std::marker::PhantomData;

use ref_cast::RefCast as _;

use super::{RaftLogStorage, RaftStateMachine, Stored};
use crate::bridge::Convert as _;
use crate::bridge::storage::{Log, Machine};
use crate::bridge::types::Types;
use crate::type_config::InstantOf;
use crate::{MembershipState, RaftState, RaftTypeConfig, StoredMembership};

/// Reads the state of a node from its stores, as a node does when it starts.
pub struct StorageHelper<'a, C: RaftTypeConfig, LS: RaftLogStorage<C>, SM: RaftStateMachine<C>> {
    log: &'a mut LS,
    machine: &'a mut SM,
    config: PhantomData<C>,
}

impl<'a, C: RaftTypeConfig, LS: RaftLogStorage<C>, SM: RaftStateMachine<C>> StorageHelper<'a, C, LS, SM> {
    /// A helper for these stores.
    pub fn new(sto: &'a mut LS, sm: &'a mut SM) -> Self {
        Self { log: sto, machine: sm, config: PhantomData }
    }

    /// Repairs what a crash left unfinished, applies committed entries again, and returns the state.
    pub async fn get_initial_state(&mut self) -> Stored<C, RaftState<C::NodeId, C::Node, InstantOf<C>>> {
        let state = self.engine().get_initial_state().await.map_err(|error| error.convert())?;
        let snapshot = self.machine.get_current_snapshot().await?;
        Ok(RaftState::of_engine(
            &state,
            snapshot.map(|snapshot| snapshot.meta.snapshot_id).unwrap_or_default(),
        ))
    }

    /// Returns the last two memberships of the log and the state machine.
    pub async fn get_membership(&mut self) -> Stored<C, MembershipState<C::NodeId, C::Node>> {
        self.engine().get_membership().await.convert()
    }

    /// Returns the last two memberships in the log from `since_index` on, the older one first.
    pub async fn last_membership_in_log(
        &mut self,
        since_index: u64,
    ) -> Stored<C, Vec<StoredMembership<C::NodeId, C::Node>>> {
        self.engine().last_membership_in_log(since_index).await.convert()
    }

    fn engine(&mut self) -> quorate::StorageHelper<'_, Types<C>, Log<LS>, Machine<SM>> {
        let (log, machine) = (Log::ref_cast_mut(self.log), Machine::ref_cast_mut(self.machine));
        quorate::StorageHelper::new(log, machine).with_id(C::NodeId::default())
    }
}
