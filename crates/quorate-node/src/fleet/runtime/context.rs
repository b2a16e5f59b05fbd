//! [`DriverContext`]: the resources that the driver lends to a replica for each step, such as the shared log, the links and the workers.
//!
//! A replica never blocks. It queues blocking work as a job, and receives the [`JobResult`] in a later round.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::sync::Arc;

use bytes::Bytes;
use quorate_core::message::{Ticket, WriteSeq};
use quorate_core::work::SendAppend;
use quorate_core::{Options, Time};
use quorate_log::shared::{Position, SharedLog};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};

use super::driver::checkpoint::Checkpoints;
use super::leader_changes::LeaderChanges;
use super::links::{Links, ResponseTarget, UnreachableNodes};
use super::scheduling::{DropQueue, PermitQueue, ReplicaQueue, ReplicaSemaphore, Workers};
use super::transfers::OutgoingSnapshot;
use super::window::SharedWindow;
use crate::api::builder::Builder;
use crate::api::member::NodeId;
use crate::cluster::local_member::LocalMember;
use crate::fleet::model::catalog::Catalog;
use crate::fleet::model::entry::{GroupMembership, Key, LeaderId, LogId, ReplicaId};
use crate::fleet::model::types::{Counters, GroupId, Limits};
use crate::fleet::model::wire::{CallOutcome, ReplicaResponse};
use crate::fleet::runtime::migrating::MigratingReplicas;
use crate::fleet::runtime::timer_queue::TimerQueue;
use crate::fleet::store::deduplication::NodeUsage;
use crate::fleet::store::engine::slots::Slots;
use crate::fleet::store::replica_state::{FrozenReplica, NewState, ReplicaState};
use crate::leadership::links::Links as LinkProbes;
use crate::leadership::{CatchUpRounds, LagPosition, Lasting};
use crate::proposals::Proposals;
use crate::state::application::command::unpanicked;
use crate::state::application::error::StateError;
use crate::state::checks::audit::Checkpoint;
use crate::state::checks::command_types::CommandTypes;
use crate::state::records::idempotency::KeyRetention;
use crate::storage::groups_folder::GroupSnapshots;
use crate::storage::space::Space;
use crate::storage::spool::Spool;
use crate::time::ClusterTime;
use crate::verify::Verifier;
use quorate_host::{Host, HostDirectory};

/// Maximum bytes of entries in one request, and in flight from one group to one peer. An entry may exceed it.
pub(crate) const APPEND_BYTES_MAX: u64 = 1 << 20;

/// Maximum entries in one job for a state machine. Then other groups have their turn.
const APPLY_ENTRIES_MAX: u64 = 256;

/// Maximum wait before failed work is repeated, in election timeouts.
const BACKOFF_TIMEOUTS_MAX: u32 = 4;

/// The key for a job of the driver itself. No replica has it.
pub(crate) const NO_REPLICA: Key = 0;

/// What is needed to open replicas, on any thread.
#[derive(Clone)]
pub(crate) struct Setup {
    pub(crate) node: NodeId,
    pub(crate) host: Host,
    pub(crate) options: Options,
    pub(crate) limits: Limits,
    pub(crate) new_state: NewState,
    pub(crate) clocks: Clocks,
    pub(crate) timers: Arc<TimerQueue>,
    pub(crate) migrating: Arc<MigratingReplicas>,
    pub(crate) deduplication: NodeUsage,
    /// Maximum bytes that wait for the disk before leaders accept no more commands.
    pub(crate) queued_bytes_max: u64,
    pub(crate) command_types: Option<Arc<CommandTypes>>,
    pub(crate) log: SharedLog<HostDirectory>,
    pub(crate) snapshots: GroupSnapshots,
    pub(crate) catalog: Arc<Catalog>,
    pub(crate) unreachable: Arc<UnreachableNodes>,
    /// Whether the node may have [superseded](crate::fleet::operations::recovery::superseded) replicas.
    pub(crate) is_returning: bool,
    /// The checkpoints of the last stop. Only set while the start opens the replicas.
    pub(crate) checkpoints: Arc<BTreeMap<Key, Checkpoint>>,
    #[cfg(feature = "testing")]
    pub(crate) probe: Option<Arc<super::probe::FleetProbe>>,
}

/// How the states use the time.
#[derive(Clone)]
pub(crate) struct Clocks {
    /// The command version of wake entries.
    pub(crate) wake_version: u32,
    /// Whether the commands of a group get timestamps. It may create an empty state, because a node without a replica stamps them too.
    pub(crate) has_clock: Arc<dyn Fn(GroupId) -> bool + Send + Sync>,
}

/// Everything in the driver but the replicas.
pub(crate) struct DriverContext {
    pub(crate) setup: Setup,
    pub(crate) main: MainComponents,
    /// The time of this round. It is read after the inputs have arrived, and before the outputs leave. So a leader counts its lease from
    /// before it sent a heartbeat, and a follower refuses votes for a lease from after it received it: the leader's lease ends first.
    pub(crate) now: Time,
    pub(crate) links: Links,
    /// The setting of the cluster, as the driver has last read it.
    pub(crate) key_retention: KeyRetention,
    pub(crate) workers: Workers<(Key, JobResult)>,
    /// Replicas that may have work.
    pub(crate) ready: ReplicaQueue,
    /// Writes that are not durable yet, oldest first.
    pub(crate) unsynced: VecDeque<UnsyncedWrite>,
    /// Permits to load a state. Otherwise, the commands of loaded replicas would wait behind all other loads.
    pub(crate) loading: ReplicaSemaphore,
    /// Whether all work on the states waits until the program is [checked](crate::node::row_check) against the rows.
    pub(crate) awaits_row_check: bool,
    /// Permits to build a snapshot, and the replicas that wait for one.
    pub(crate) building: Arc<Semaphore>,
    pub(crate) builders: PermitQueue<OwnedSemaphorePermit>,
    /// For states on disk, these replace the building of snapshots.
    pub(crate) checkpoints: Checkpoints,
    /// Permits to open a small snapshot for a peer. On a slow disk, these jobs would otherwise take all workers.
    pub(crate) opening: ReplicaSemaphore,
    /// Permits to send a large snapshot.
    pub(crate) sending: Arc<Semaphore>,
    /// Permits to keep the file of a received snapshot open.
    pub(crate) receiving: Arc<Semaphore>,
    /// The files of transfers that have ended. The driver passes them to a worker.
    pub(crate) dropped: DropQueue,
    pub(crate) dropped_receiver: mpsc::UnboundedReceiver<Box<dyn Send>>,
    /// Permits to campaign. They limit the concurrent elections after the failure of a node that led many groups.
    pub(crate) campaigning: ReplicaSemaphore,
    /// The states of replicas that have ended. A reader may still hold one, and would free it on a thread of the runtime if it held the
    /// last reference. So they are [disposed of](Self::dispose) only when no other reference is left.
    pub(crate) ended: Vec<(Key, Arc<ReplicaState>)>,
    pub(crate) counters: Counters,
    pub(crate) leader_changes: LeaderChanges,
    /// From when an election counts as another [failover](Counters::failovers).
    pub(crate) next_failover: Time,
    /// The followers that lacked entries at the last status, by the keys of their leaders.
    pub(crate) lagging: Lasting<(Key, LagPosition)>,
    /// The progress of these followers.
    pub(crate) catch_up: CatchUpRounds<(Key, NodeId)>,
    pub(crate) window: SharedWindow,
    /// The disk hangs. No group may keep its followers from electing another leader.
    pub(crate) is_stalled: bool,
    /// The node is about to stop, and takes no leadership over.
    pub(crate) is_leaving: bool,
}

/// The components of the [main group](crate::main_group) that replicas use.
pub(crate) struct MainComponents {
    pub(crate) local: Arc<LocalMember>,
    /// For the reports of leaders to the catalog.
    pub(crate) proposals: Arc<Proposals>,
    /// Saves a disputed state before a snapshot replaces it.
    pub(crate) verifier: Arc<Verifier>,
    /// For the memory limit of the node.
    pub(crate) space: Arc<Space>,
    /// Asks other nodes about their links.
    pub(crate) link_probes: Arc<LinkProbes>,
    pub(crate) time: Arc<ClusterTime>,
}

/// A write to the shared log that needs an action once it is durable.
pub(crate) struct UnsyncedWrite {
    pub(crate) position: Position,
    pub(crate) key: Key,
    pub(crate) action: Synced,
}

pub(crate) enum Synced {
    /// Tell the replica's core.
    Write(WriteSeq),
    /// Delete the snapshot of the removed replica.
    Removal,
}

/// The result of a job.
pub(crate) enum JobResult {
    Loaded(Result<(), StateError>),
    Applied {
        last: LogId,
        outcomes: Vec<(u64, CallOutcome)>,
        /// False if a transient error has stopped the job before `last`.
        is_complete: bool,
    },
    Read {
        peer: ReplicaId,
        append: Box<SendAppend<LeaderId>>,
        entries: Vec<Bytes>,
    },
    /// The entries from an index on, or with `None` the snapshot, could not be read for a peer.
    ReadFailed {
        peer: ReplicaId,
        ticket: Ticket,
        first: Option<u64>,
        failure: StateError,
    },
    Frozen(Box<FrozenSnapshot>),
    Built(Result<BuiltSnapshot, StateError>),
    /// A snapshot for a peer, in this session of the core's replication stream.
    Opened {
        ticket: Ticket,
        session: u64,
        snapshot: Box<OutgoingSnapshot>,
    },
    /// The size of a received snapshot, or why it could not be stored.
    Installed(Result<u64, StateError>),
    /// The result for each replica of a checkpoint, unless its sync has failed.
    Checkpoint(io::Result<Vec<(Key, JobResult)>>),
    SlotsDestroyed,
    /// A transient error has kept the snapshot of a removed replica.
    DeletionFailed,
    Failed(StateError),
    Nothing,
}

/// A frozen state, and the permit to write its snapshot.
pub(crate) struct FrozenSnapshot {
    pub(crate) frozen: FrozenReplica,
    /// The size of the snapshot, if that was measured.
    pub(crate) size: Option<u64>,
    pub(crate) permit: OwnedSemaphorePermit,
}

/// A snapshot that is durable.
pub(crate) struct BuiltSnapshot {
    pub(crate) last: Option<LogId>,
    /// 0 for the marker of a state on disk.
    pub(crate) bytes: u64,
}

/// Logs why a snapshot is not on the disk, and classifies it. The replica goes on.
pub(crate) fn report_unstored(group: GroupId, error: io::Error) -> StateError {
    tracing::warn!(group, %error, "cannot store a snapshot; trying again later");
    StateError::of_file(error)
}

/// The destination for the outcome of a call: a task on this node, or another node.
pub(crate) enum CallOrigin {
    Here(oneshot::Sender<CallOutcome>),
    There(ResponseTarget),
}

impl CallOrigin {
    pub(crate) fn complete(self, links: &mut Links, outcome: CallOutcome) {
        match self {
            // The caller may have given up.
            Self::Here(caller) => drop(caller.send(outcome)),
            Self::There(requester) => links.respond_to(requester, ReplicaResponse::Call(outcome)),
        }
    }
}

/// Receives the state of a replica, or why the replica has failed. Dropped if there is no such replica.
pub(crate) type Reader = oneshot::Sender<Result<Arc<ReplicaState>, String>>;

impl Setup {
    /// The state of a replica before its first entry.
    pub(crate) fn empty_state(
        &self,
        group: GroupId,
        initial_members: GroupMembership,
    ) -> Result<ReplicaState, StateError> {
        let state = ReplicaState::new(&self.new_state, group, initial_members)?;
        state.count_in(&self.deduplication);
        state.publish();
        Ok(state.with_command_types(self.command_types.clone()))
    }

    /// An empty spool on the disk of the groups.
    pub(crate) fn spool(&self) -> Spool {
        let mut spool = Spool::with_disk((self.log.clone(), self.snapshots.clone()));
        spool.needs_disk = self.slots().is_some();
        spool
    }

    /// The storage engine, if the states are on disk.
    pub(crate) fn slots(&self) -> Option<&Arc<Slots>> {
        if let NewState::Disk(slots) = &self.new_state { Some(slots) } else { None }
    }

    /// Removes the snapshot file of a replica, and releases the slot that it names. Blocks.
    pub(crate) fn remove_snapshot(&self, key: Key) -> Result<(), StateError> {
        self.snapshots.remove(key)?;
        self.slots().inspect(|slots| slots.release(key));
        Ok(())
    }

    /// Exponential backoff: 0, 1, 3, 7, … heartbeat intervals for 0, 1, 2, 3, … consecutive `failures`, up to a limit.
    pub(crate) fn backoff(&self, failures: u32) -> std::time::Duration {
        let wait = self.options.heartbeat_interval.saturating_mul(2_u32.saturating_pow(failures) - 1);
        wait.min(self.options.election_timeout_max.saturating_mul(BACKOFF_TIMEOUTS_MAX))
    }
}

impl DriverContext {
    /// Passes free permits to the replicas that wait for them.
    pub(crate) fn pass_permits(&mut self) {
        let ready = &mut self.ready;
        if !self.awaits_row_check {
            self.loading.wake_waiting(ready);
        }
        self.builders.revoke_unused(self.now, ready);
        while self.builders.grant(ready, || self.building.clone().try_acquire_owned().ok()) {}
        self.opening.wake_waiting(ready);
        self.campaigning.wake_waiting(ready);
        self.links.pass_permits(self.now, &self.sending, ready);
    }

    /// False if a majority has outvoted the state of this replica.
    pub(crate) fn serves(&self, key: Key) -> bool {
        self.main.local.state().divergences.serves(key)
    }

    /// Runs blocking work for a replica. An error stops the replica.
    pub(crate) fn run(
        &mut self,
        key: Key,
        job: impl FnOnce() -> Result<JobResult, StateError> + Send + 'static,
    ) {
        self.workers.push(move || (key, job().unwrap_or_else(JobResult::Failed)));
    }

    /// Drops a value on a worker's thread.
    ///
    /// A state with millions of allocations takes seconds to free. On the driver's task, that would delay the heartbeats of all groups.
    pub(crate) fn dispose(&mut self, key: Key, value: impl Send + 'static) {
        self.run(key, move || {
            if let Err(panic) = unpanicked(|| drop(value)) {
                tracing::error!(panic, "the state of a group panicked while it was dropped");
            }
            Ok(JobResult::Nothing)
        });
    }

    pub(crate) fn dispose_of_ended(&mut self) {
        let unused: Vec<_> =
            self.ended.extract_if(.., |(_, machine)| Arc::strong_count(machine) == 1).collect();
        for (key, machine) in unused {
            self.dispose(key, machine);
        }
    }

    /// Deletes the snapshot of a replica that is gone. After a transient error the driver repeats that, and otherwise the next start does.
    pub(crate) fn delete_snapshot(&mut self, key: Key) {
        let setup = self.setup.clone();
        self.run(key, move || match setup.remove_snapshot(key) {
            Ok(()) => Ok(JobResult::Nothing),
            Err(error) if error.is_transient() => Ok(JobResult::DeletionFailed),
            Err(cause) => {
                tracing::warn!(%cause, "cannot delete the snapshot of a removed replica");
                Ok(JobResult::Nothing)
            }
        });
    }
}

/// The settings of all replicas.
pub(crate) fn options_of(builder: &Builder) -> Options {
    let timeouts = builder.timeouts;
    Options {
        election_timeout_min: timeouts.election_min,
        election_timeout_max: timeouts.election_max,
        lease: timeouts.election_max,
        heartbeat_interval: timeouts.heartbeat,
        pre_vote: true,
        // Each membership names the plan that it follows, so all come from `replica/moves.rs`.
        finish_joint: false,
        removed_leader_step_down: Some(std::time::Duration::ZERO),
        inflight_bytes_max: APPEND_BYTES_MAX,
        apply_entries_max: APPLY_ENTRIES_MAX,
        snapshot_after: Some(builder.snapshot_every),
        keep_in_log: builder.snapshot_keep,
        ..Options::default()
    }
}
