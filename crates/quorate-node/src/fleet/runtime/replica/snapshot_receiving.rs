//! Installs a snapshot whose data has arrived (`driver/receptions.rs`).

use std::sync::Arc;

use quorate_core::log::next_index;

use super::Core;
use super::responses::Responses;
use super::snapshot_building::Snapshots;
use crate::fleet::model::entry::{Key, ReplicaId};
use crate::fleet::model::types::{Counters, GroupId};
use crate::fleet::model::wire::ReplicaResponse;
use crate::fleet::runtime::context::{DriverContext, JobResult, report_unstored};
use crate::fleet::runtime::links::{Links, NetworkEvent, ResponseTarget};
use crate::fleet::runtime::scheduling::DropOnWorker;
use crate::fleet::runtime::snapshot_files::IncomingFile;
use crate::fleet::store::replica_state::ReplicaState;
use crate::state::application::error::{StateError, StateErrorKind};
use crate::state::checks::audit::Audited as _;

/// The snapshot that the core has accepted, if any.
#[derive(Default)]
pub(super) struct Receiving {
    phase: Phase,
}

/// The phases of a snapshot that the core has accepted, in their order. Its sender gets a response at their end.
#[derive(Default)]
enum Phase {
    #[default]
    Idle,
    /// Waits until the present state is saved, or known to be undisputed.
    Preparing(Box<ReceivedSnapshot>),
    /// Waits for the earlier writes and jobs of the replica.
    Ready(Box<ReceivedSnapshot>),
    /// A job of the state machine has the file.
    Installing { sender: ResponseTarget },
}

pub(super) struct ReceivedSnapshot {
    pub(super) file: DropOnWorker<IncomingFile>,
    pub(super) sender: ResponseTarget,
}

impl Receiving {
    pub(super) fn sender(&self) -> Option<ResponseTarget> {
        match &self.phase {
            Phase::Idle => None,
            Phase::Preparing(snapshot) | Phase::Ready(snapshot) => Some(snapshot.sender),
            Phase::Installing { sender } => Some(*sender),
        }
    }

    /// Whether a snapshot waits for its installation.
    pub(super) fn has_file(&self) -> bool {
        matches!(self.phase, Phase::Preparing(_) | Phase::Ready(_))
    }

    pub(super) fn is_installing(&self) -> bool {
        matches!(self.phase, Phase::Installing { .. })
    }

    /// Keeps a snapshot of `leader` that the core has just accepted.
    pub(super) fn accept(
        &mut self,
        core: &Core,
        machine: &Arc<ReplicaState>,
        context: &DriverContext,
        group: GroupId,
        leader: ReplicaId,
        snapshot: ReceivedSnapshot,
    ) {
        debug_assert!(self.sender().is_none(), "the core accepts one snapshot at a time");
        let snapshot = Box::new(snapshot);
        if core.applied().is_some() {
            self.phase = Phase::Preparing(snapshot);
            prepare_install(machine, context, group, core.id().since, leader);
        } else {
            self.phase = Phase::Ready(snapshot);
        }
    }

    pub(super) fn install_prepared(&mut self, core: &mut Core, links: &mut Links, is_allowed: bool) {
        debug_assert!(matches!(self.phase, Phase::Preparing(_)), "the verifier responds once");
        self.phase = match std::mem::take(&mut self.phase) {
            Phase::Preparing(snapshot) if is_allowed => Phase::Ready(snapshot),
            Phase::Preparing(snapshot) => {
                core.install_failed();
                drop(snapshot.file);
                links.respond_to(snapshot.sender, ReplicaResponse::Refused);
                Phase::Idle
            }
            other => other,
        };
    }

    /// Starts the job that installs the received snapshot, if that is due.
    pub(super) fn install(
        &mut self,
        core: &mut Core,
        machine: &Arc<ReplicaState>,
        snapshots: &Snapshots,
        context: &mut DriverContext,
        group: GroupId,
    ) -> bool {
        let Phase::Ready(snapshot) = &mut self.phase else { return false };
        // A snapshot that is being built is older, and its file could replace the received one.
        if snapshots.is_building() || core.next_install().is_none() {
            return false;
        }
        let file = snapshot.file.take();
        self.phase = Phase::Installing { sender: snapshot.sender };

        if let Some(slots) = context.setup.slots() {
            slots.unmark(core.id().since);
            // After the installation, a checkpoint replaces the file by a marker.
            core.snapshot_now();
        }

        let machine = machine.clone();
        context.run(core.id().since, move || {
            let file = file.ok_or_else(|| StateError::broken("the snapshot to install was not received"))?;
            publish_and_load(group, file, &machine)
        });
        true
    }

    /// Takes the result of that job, and responds to the sender. An error stops the replica.
    pub(super) fn installed(
        &mut self,
        core: &mut Core,
        snapshots: &mut Snapshots,
        responses: &mut Responses,
        links: &mut Links,
        counters: &mut Counters,
        bytes: Result<u64, StateError>,
    ) -> Result<(), StateError> {
        let Phase::Installing { sender } = self.phase else {
            let cause = "invariant R8 is broken: the installed snapshot was not received";
            return Err(StateError::broken(cause));
        };
        self.phase = Phase::Idle;

        match bytes {
            Ok(bytes) => snapshots.note_installed(bytes),
            Err(error) => {
                core.install_failed();
                let refusal = if error.is_lack_of_space() {
                    ReplicaResponse::NO_SPACE
                } else {
                    ReplicaResponse::Refused
                };
                links.respond_to(sender, refusal);
                return Ok(());
            }
        }

        let Some(reply) = core.installed() else {
            // The log contradicts the snapshot. The core is broken, which stops the replica (R1).
            links.respond_to(sender, ReplicaResponse::Refused);
            return Ok(());
        };
        debug_assert_eq!(next_index(core.applied()), core.log().first_index());
        counters.snapshots_installed += 1;
        responses.respond_after(core, links, reply.after, sender, ReplicaResponse::Installed(reply.message));
        Ok(())
    }
}

/// Lets the verifier save the present state, if it is disputed.
fn prepare_install(
    machine: &Arc<ReplicaState>,
    context: &DriverContext,
    group: GroupId,
    key: Key,
    sender: ReplicaId,
) {
    let state = machine.clone();
    let verifier = context.main.verifier.clone();
    let events = context.links.snapshot_events();
    context.main.local.lifecycle().spawn(async move {
        let is_allowed =
            verifier.prepare_install(Some(group), key, &*state, (sender.node, sender.since)).await;
        // An error means that the driver has ended.
        let _ = events.send(NetworkEvent::InstallPrepared(key, is_allowed));
    });
}

/// Replaces the snapshot file of a replica, and then its state. Blocks.
fn publish_and_load(
    group: GroupId,
    file: IncomingFile,
    machine: &ReplicaState,
) -> Result<JobResult, StateError> {
    let stored = match file.publish() {
        Ok(stored) => stored,
        Err(error) => return Ok(JobResult::Installed(Err(report_unstored(group, error)))),
    };
    match machine.install_file(stored) {
        Ok(bytes) => Ok(JobResult::Installed(Ok(bytes))),
        Err(error) if error.is_transient() && machine.is_on_disk() => {
            // The sender knows only one reason to try again.
            Ok(JobResult::Installed(Err(StateError::new(StateErrorKind::NoSpace, error))))
        }
        Err(failure) => Err(failure),
    }
}
