//! Installs a snapshot whose data has arrived (`driver/receptions.rs`).

use quorate_core::Install;
use quorate_core::log::next_index;

use super::GroupReplica;
use crate::fleet::model::entry::{Placed, ReplicaId, Vote};
use crate::fleet::model::types::GroupId;
use crate::fleet::model::wire::ReplicaResponse;
use crate::fleet::runtime::context::{DriverContext, JobResult, report_unstored};
use crate::fleet::runtime::links::{NetworkEvent, ResponseTarget};
use crate::fleet::runtime::scheduling::DropOnWorker;
use crate::fleet::runtime::snapshot_files::IncomingFile;
use crate::fleet::store::replica_state::{ReplicaState, SnapshotPosition};
use crate::state::application::error::{StateError, StateErrorKind};
use crate::state::checks::audit::Audited as _;

/// The phases of a snapshot that the core has accepted, in their order. Its sender gets a response at their end.
#[derive(Default)]
pub(super) enum Receiving {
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
    file: DropOnWorker<IncomingFile>,
    sender: ResponseTarget,
}

impl Receiving {
    pub(super) fn sender(&self) -> Option<ResponseTarget> {
        match self {
            Self::Idle => None,
            Self::Preparing(snapshot) | Self::Ready(snapshot) => Some(snapshot.sender),
            Self::Installing { sender } => Some(*sender),
        }
    }
}

impl GroupReplica {
    /// A load counts too: only its end shows whether the state is disputed, and must be saved before a snapshot replaces it.
    pub(crate) fn refuses_snapshots(&self) -> bool {
        !matches!(self.receiving, Receiving::Idle) || self.is_loading()
    }

    /// Offers a complete snapshot to the core.
    pub(crate) fn offer(
        &mut self,
        context: &mut DriverContext,
        requester: ResponseTarget,
        vote: Vote,
        mut file: DropOnWorker<IncomingFile>,
    ) {
        let position = file.get_mut().and_then(|file| file.position().ok());
        let Some(SnapshotPosition { applied: Some(last), members_at, members }) = position else {
            return context.respond(requester, ReplicaResponse::Refused);
        };

        match self.core.install(context.now, &vote, &last, Placed::new(members_at, members.membership())) {
            Install::Accepted => {
                self.note_followed(members_at, members.plan);
                debug_assert!(self.receiving.sender().is_none(), "the core accepts one snapshot at a time");
                let snapshot = Box::new(ReceivedSnapshot { file, sender: requester });
                if self.core.applied().is_some() {
                    self.receiving = Receiving::Preparing(snapshot);
                    self.prepare_install(context, vote.leader_id.node_id);
                } else {
                    self.receiving = Receiving::Ready(snapshot);
                }
            }
            Install::Covered(reply) | Install::HigherVote(reply) => {
                self.respond_after(
                    context,
                    reply.after,
                    requester,
                    ReplicaResponse::Installed(reply.message),
                );
            }
            Install::Busy | Install::Impossible(_) => context.respond(requester, ReplicaResponse::Refused),
        }
    }

    /// Lets the verifier save the present state, if it is disputed.
    fn prepare_install(&self, context: &DriverContext, sender: ReplicaId) {
        let group = self.group;
        let key = self.key();
        let state = self.machine.clone();
        let verifier = context.inner.verifier.clone();
        let events = context.links.snapshot_events();
        context.inner.local.lifecycle().spawn(async move {
            let is_allowed =
                verifier.prepare_install(Some(group), key, &*state, (sender.node, sender.since)).await;
            // An error means that the driver has ended.
            let _ = events.send(NetworkEvent::InstallPrepared(key, is_allowed));
        });
    }

    pub(crate) fn install_prepared(&mut self, context: &mut DriverContext, is_allowed: bool) {
        debug_assert!(matches!(self.receiving, Receiving::Preparing(_)), "the verifier responds once");
        self.receiving = match std::mem::take(&mut self.receiving) {
            Receiving::Preparing(snapshot) if is_allowed => Receiving::Ready(snapshot),
            Receiving::Preparing(snapshot) => {
                self.core.install_failed();
                drop(snapshot.file);
                context.respond(snapshot.sender, ReplicaResponse::Refused);
                Receiving::Idle
            }
            other => other,
        };
    }

    /// Starts the job that installs the received snapshot, if that is due.
    pub(super) fn install(&mut self, context: &mut DriverContext) -> bool {
        let Receiving::Ready(snapshot) = &mut self.receiving else { return false };
        // A snapshot that is being built is older, and its file could replace the received one.
        if self.building.is_running() || self.core.next_install().is_none() {
            return false;
        }
        let file = snapshot.file.take();
        self.receiving = Receiving::Installing { sender: snapshot.sender };

        if let Some(slots) = context.setup.slots() {
            slots.unmark(self.key());
            // After the installation, a checkpoint replaces the file by a marker.
            self.core.snapshot_now();
        }

        let group = self.group;
        let machine = self.machine.clone();
        context.run(self.key(), move || {
            let file = file.ok_or_else(|| StateError::broken("the snapshot to install was not received"))?;
            publish_and_load(group, file, &machine)
        });
        true
    }

    pub(super) fn installed(&mut self, context: &mut DriverContext, bytes: Result<u64, StateError>) {
        self.busy_since = None;
        let Receiving::Installing { sender } = self.receiving else {
            let cause = "invariant R8 is broken: the installed snapshot was not received";
            return self.fail(StateError::broken(cause));
        };
        self.receiving = Receiving::Idle;

        match bytes {
            Ok(bytes) => self.snapshot_file_bytes = bytes,
            Err(error) => {
                self.core.install_failed();
                let refusal = if error.is_lack_of_space() {
                    ReplicaResponse::NO_SPACE
                } else {
                    ReplicaResponse::Refused
                };
                return context.respond(sender, refusal);
            }
        }

        let Some(reply) = self.core.installed() else {
            // The log contradicts the snapshot. The core is broken, which stops the replica (R1).
            return context.respond(sender, ReplicaResponse::Refused);
        };
        debug_assert_eq!(next_index(self.core.applied()), self.core.log().first_index());
        context.counters.snapshots_installed += 1;
        self.respond_after(context, reply.after, sender, ReplicaResponse::Installed(reply.message));
    }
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
