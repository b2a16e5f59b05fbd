//! Creates a group from a saved state, its *seed*. Splits, restores, imports and recoveries all end here.
//!
//! The group begins with one voter on this node, whose first snapshot is the seed. An ordinary move then takes the
//! group to its placement.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::sync::Arc;

use tokio::time::Instant;

use super::GroupAdmin;
use crate::api::member::NodeId;
use crate::api::time::Time;
use crate::fleet::client::retry::RetryBudget;
use crate::fleet::model::catalog::{CatalogCommand, GroupPlan};
use crate::fleet::model::entry::{INDEX_GAP, Label, LeaderId, LogId, ReplicaId};
use crate::fleet::model::error::GroupError;
use crate::fleet::model::extras::{GroupExtras, SavedState};
use crate::fleet::model::types::{GroupId, GroupSnapshot, Placement};
use crate::fleet::runtime::context::Setup;
use crate::fleet::runtime::driver::{DriverRequest, InitialSnapshot};
use crate::fleet::runtime::snapshot_files;
use crate::fleet::store::replica_state::ReplicaState;
use crate::state::application::cluster_version::ClusterVersion;
use crate::state::application::error::{StateError, StateErrorKind};
use crate::state::application::stream::read_checked;
use crate::state::checks::audit::Audited as _;
use crate::state::records::idempotency::IdempotencyTable;

/// Maximum index of a snapshot from which a group starts.
const SEED_INDEX_MAX: u64 = 1 << 62;

/// Additional time for the other replicas to store and decode the first state of a group, as a multiple of the time that this node took.
const SEED_COPY_FACTOR: u32 = 4;

/// A group to create.
pub(crate) struct SeededGroup {
    pub(crate) id: GroupId,
    pub(crate) placement: Placement,
    pub(crate) state: SavedState,
    /// Identifies the backup that the state is from.
    pub(crate) source: Option<u64>,
    pub(crate) holds_timers: bool,
}

/// The group whose id a new one takes.
pub(crate) struct ReplacedGroup {
    pub(crate) plan: Arc<GroupPlan>,
    /// Those of its nodes whose logs the recovery did not examine.
    pub(crate) unasked: BTreeSet<NodeId>,
    /// Whether it still commits. It is then sealed first, or nodes with an outdated catalog would go on acknowledging its writes.
    pub(crate) is_live: bool,
}

/// A seed that the application has decoded.
struct LoadedSeed {
    machine: ReplicaState,
    /// The log index at which the group begins.
    index: u64,
    /// The size of the saved state.
    bytes: u64,
}

impl GroupAdmin {
    pub(crate) async fn create_from(
        &self,
        id: GroupId,
        placement: Placement,
        snapshot: GroupSnapshot,
    ) -> Result<(), GroupError> {
        let placement = self.placer.resolve(id, placement, &self.client.budget()).await?;
        let new = SeededGroup { id, placement, state: snapshot.into(), source: None, holds_timers: false };
        self.create_in_place_of(None, new).await
    }

    /// Creates a group, and waits until it is placed. `old` is replaced only after the new group has passed all checks.
    ///
    /// Loading and storing a state may take any time, so a new budget begins after each of them.
    pub(crate) async fn create_in_place_of(
        &self,
        old: Option<ReplacedGroup>,
        new: SeededGroup,
    ) -> Result<(), GroupError> {
        let client = &self.client;
        let SeededGroup { id, placement, state, source, holds_timers } = new;
        self.check(&placement, &client.budget()).await?;
        self.check_space(id, state.bytes.len(), old.as_ref()).await?;

        let load_began = Instant::now();
        let loaded = self.run_blocking(move |setup| LoadedSeed::load(setup, id, state, source)).await;
        let seed = loaded.map_err(|error| seed_error(id, &error))?;
        self.check_keys(&seed.machine)?;
        let mut budget = client.budget();
        if load_began.elapsed() > client.setup.options.lease {
            // A node of the placement may have left during a long load.
            self.check(&placement, &budget).await?;
        }
        let load_time = load_began.elapsed();

        let now = client.preparer.prepare_seed(&seed.machine, budget.left()).await?;
        let label = match &old {
            Some(old) if old.is_live => {
                self.seal(id, &old.plan, &mut budget).await?;
                let added =
                    self.add_to_catalog(id, placement, holds_timers, Some(old), &mut client.budget()).await;
                added.map_err(|error| GroupError::Failed {
                    group: id,
                    cause: format!("its present state is deleted, and the saved one is not in place yet ({error}); repeat the restore"),
                })?
            }
            _ => self.add_to_catalog(id, placement, holds_timers, old.as_ref(), &mut budget).await?,
        };
        let generation = label.replica_id.since;

        let store_began = Instant::now();
        let stored = self.run_blocking(move |setup| seed.store(setup, label, now)).await;
        let copy_time = (load_time + store_began.elapsed()).saturating_mul(SEED_COPY_FACTOR);
        let mut budget = client.retry_budget(client.timeout.saturating_add(copy_time));
        let snapshot = match stored {
            Ok(snapshot) => snapshot,
            // The group stays in the catalog without a state. So the status names it, until the restore is repeated.
            Err(error) if old.is_some() => {
                return Err(GroupError::Failed { group: id, cause: error.to_string() });
            }
            Err(error) => {
                let undo = CatalogCommand::Remove { group: id, generation };
                client.change(&undo, &budget).await.map_err(|_| budget.unknown(id))?;
                return Err(seed_error(id, &error));
            }
        };

        client.requests.send(DriverRequest::Seed(snapshot)).await.map_err(|_| budget.unknown(id))?;
        self.until_placed(id, generation, &mut budget).await
    }

    /// Refuses a state from another cluster with idempotency keys that a member of this cluster may not read.
    fn check_keys(&self, state: &ReplicaState) -> Result<(), GroupError> {
        let version = self.client.inner().local.state().cluster_version();
        let header = state.header();
        let keys = header.extras.as_ref().and_then(|extras| extras.keys.as_ref());
        if version < ClusterVersion::V6 && keys.is_some_and(IdempotencyTable::needs_version_6) {
            let cause = format!(
                "its idempotency keys need cluster version 6, and this cluster has version {}; complete its upgrade first",
                version.0
            );
            return Err(GroupError::Invalid { cause });
        }
        Ok(())
    }

    /// Refuses a state that does not fit on this node, even without the local replica of the `old` group.
    async fn check_space(
        &self,
        group: GroupId,
        bytes: u64,
        old: Option<&ReplacedGroup>,
    ) -> Result<(), GroupError> {
        let client = &self.client;
        let mut freed = 0;
        if let Some(replica_id) = old.and_then(|old| old.plan.replica_id(client.setup.node)) {
            let status = client.request(|caller| DriverRequest::GroupStatus(replica_id.since, caller)).await;
            freed = status.map_or(0, |status| status.snapshot_bytes.saturating_add(status.log_bytes));
        }
        if !client.setup.log.has_space_for_snapshot(bytes, freed) {
            return Err(GroupError::NoSpace { group });
        }
        Ok(())
    }

    /// Adds the group, and waits until this node's catalog has it. Returns the label of its first replica.
    async fn add_to_catalog(
        &self,
        group: GroupId,
        placement: Placement,
        holds_timers: bool,
        old: Option<&ReplacedGroup>,
        budget: &mut RetryBudget,
    ) -> Result<Label, GroupError> {
        let node = self.client.setup.node;
        let change = match old {
            None => CatalogCommand::Create {
                group,
                placement: placement.clone(),
                seeded_on: Some(node),
                holds_timers,
            },
            Some(old) => CatalogCommand::Replace {
                group,
                generation: old.plan.generation,
                placement: placement.clone(),
                seeded_on: node,
                unasked: old.unasked.clone(),
                holds_timers,
            },
        };

        let since = self.client.change(&change, budget).await?;
        if !self.client.until_revision(since, budget).await {
            return Err(budget.unknown(group));
        }
        Ok(GroupPlan::new(since, placement, Some(node)).label(group, ReplicaId { node, since }))
    }

    async fn run_blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Setup) -> Result<T, StateError> + Send + 'static,
    ) -> Result<T, StateError> {
        let setup = self.client.setup.clone();
        let done = self.client.setup.host.blocking(move || work(&setup)).await;
        done.unwrap_or_else(|error| Err(StateError::panicked(error.to_string())))
    }
}

/// The error of a call whose seed could not be loaded or stored. `Invalid` tells the caller not to try again, so it must not stand for
/// a fault of this node.
fn seed_error(group: GroupId, error: &StateError) -> GroupError {
    let cause = error.to_string();
    match error.kind() {
        StateErrorKind::NoSpace => GroupError::NoSpace { group },
        StateErrorKind::Shortage | StateErrorKind::File | StateErrorKind::Broken => {
            GroupError::Failed { group, cause }
        }
        // A storage engine reports bytes that it cannot read like a failure of its own.
        StateErrorKind::Engine
        | StateErrorKind::Damaged
        | StateErrorKind::Unreadable
        | StateErrorKind::WrongProgram
        | StateErrorKind::Panicked
        | StateErrorKind::Unsavable => GroupError::Invalid { cause },
    }
}

impl LoadedSeed {
    /// Reads the first state of a group. Blocks.
    fn load(
        setup: &Setup,
        id: GroupId,
        mut snapshot: SavedState,
        source: Option<u64>,
    ) -> Result<Self, StateError> {
        if snapshot.index > SEED_INDEX_MAX {
            let cause = format!("the snapshot has index {}, the limit is {SEED_INDEX_MAX}", snapshot.index);
            return Err(StateError::unreadable(cause));
        }

        let bytes = snapshot.bytes.len();
        let machine = setup.empty_state(id, Default::default())?;
        let extras = GroupExtras::read(&mut snapshot.bytes, snapshot.extras_bytes).map_err(|error| {
            match error.kind() {
                ErrorKind::InvalidData | ErrorKind::UnexpectedEof => StateError::unreadable(error),
                _ => StateError::of_file(error),
            }
        })?;
        read_checked(snapshot.bytes, |state| machine.install_state(state)).map_err(StateError::of_file)??;
        machine.inherit(GroupExtras { source: source.or(extras.source), ..extras });
        if snapshot.index == 0 {
            // Tables hold their events by log index, and the indexes of this group begin again.
            if machine.application().schema_version().is_some() {
                machine.restored(0)?;
            }
            return Ok(Self { machine, index: 0, bytes });
        }

        let index = snapshot.index + INDEX_GAP;
        machine.restored(index)?;
        Ok(Self { machine, index, bytes })
    }

    /// Writes the state as the first snapshot of a replica. Blocks.
    fn store(
        self,
        setup: &Setup,
        label: Label,
        now: Option<Time>,
    ) -> Result<Box<InitialSnapshot>, StateError> {
        let Self { machine, index, bytes } = self;
        let last = LogId::new(LeaderId { term: 0, node_id: label.replica_id }, index);
        machine.begin(last, label.initial_members.clone(), now)?;

        let stored = snapshot_files::store(setup, label.replica_id.since, machine.freeze()?, Some(bytes));
        let bytes = stored.map_err(StateError::of_snapshot)?;
        Ok(Box::new(InitialSnapshot { label, machine, snapshot: (last, bytes) }))
    }
}
