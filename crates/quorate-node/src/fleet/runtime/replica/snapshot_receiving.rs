//! Installs a snapshot whose data has arrived (`driver/receptions.rs`).

use quorate_core::Install;
use quorate_core::log::next_index;

use super::GroupReplica;
use crate::fleet::model::entry::{Placed, ReplicaId, Vote};
use crate::fleet::model::failure::ReplicaFailure;
use crate::fleet::model::wire::ReplicaResponse;
use crate::fleet::runtime::context::{DriverContext, JobResult, SnapshotWriteError};
use crate::fleet::runtime::links::{NetworkEvent, ResponseTarget};
use crate::fleet::runtime::scheduling::DropOnWorker;
use crate::fleet::runtime::snapshot_files::IncomingFile;
use crate::fleet::store::replica_state::SnapshotPosition;

impl GroupReplica {
    /// A load counts too: only its end shows whether the state is disputed, and must be saved before a snapshot replaces it.
    pub(crate) fn is_installing(&self) -> bool {
        self.snapshots.sender.is_some() || self.is_loading()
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
                (self.snapshots.received, self.snapshots.sender) = (Some(Box::new(file)), Some(requester));
                if self.core.applied().is_some() {
                    self.prepare_install(context, vote.leader_id.node_id);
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
    fn prepare_install(&mut self, context: &DriverContext, sender: ReplicaId) {
        self.snapshots.is_preparing = true;
        let (group, key, state) = (self.group, self.key(), self.machine.clone());
        let (verifier, events) = (context.inner.verifier.clone(), context.links.snapshot_events());
        context.inner.local.lifecycle().spawn(async move {
            let is_allowed =
                verifier.prepare_install(Some(group), key, &*state, (sender.node, sender.since)).await;
            // An error means that the driver has ended.
            let _ = events.send(NetworkEvent::InstallPrepared(key, is_allowed));
        });
    }

    pub(crate) fn install_prepared(&mut self, context: &mut DriverContext, is_allowed: bool) {
        if !std::mem::take(&mut self.snapshots.is_preparing) || is_allowed {
            return;
        }
        self.core.install_failed();
        self.snapshots.received = None;
        if let Some(requester) = self.snapshots.sender.take() {
            context.respond(requester, ReplicaResponse::Refused);
        }
    }

    /// Starts the job that installs the received snapshot, if that is due.
    pub(super) fn install(&mut self, context: &mut DriverContext) -> bool {
        if self.snapshots.is_preparing || self.snapshots.is_writing || self.core.next_install().is_none() {
            return false;
        }
        let file = self.snapshots.received.take().and_then(|mut file| file.take());
        let (group, machine) = (self.group, self.machine.clone());
        if let Some(slots) = context.setup.slots() {
            slots.unmark(self.key());
            // After the installation, a checkpoint replaces the file by a marker.
            self.core.snapshot_now();
        }
        context.run(self.key(), move || {
            let file = file.ok_or_else(|| "the snapshot to install was not received".to_owned())?;
            Ok(JobResult::Installed(match file.publish() {
                Ok(stored) => match machine.install_file(stored) {
                    Err(ReplicaFailure::Transient(_)) if machine.is_on_disk() => {
                        Err(SnapshotWriteError::NoSpace)
                    }
                    installed => Ok(installed?),
                },
                Err(error) => Err(SnapshotWriteError::reported(group, &error)),
            }))
        });
        true
    }

    pub(super) fn installed(&mut self, context: &mut DriverContext, bytes: Result<u64, SnapshotWriteError>) {
        self.busy_since = None;
        let reply = bytes.ok().and_then(|_| self.core.installed());
        // Ends the installation if the snapshot was not stored. After a success, this has no effect.
        self.core.install_failed();
        self.snapshots.bytes = bytes.unwrap_or(self.snapshots.bytes);
        context.counters.snapshots_installed += u64::from(reply.is_some());
        debug_assert!(reply.is_none() || next_index(self.core.applied()) == self.core.log().first_index());
        match (self.snapshots.sender.take(), reply) {
            (Some(requester), Some(reply)) => {
                self.respond_after(
                    context,
                    reply.after,
                    requester,
                    ReplicaResponse::Installed(reply.message),
                );
            }
            (Some(requester), None) => {
                context.respond(requester, bytes.err().unwrap_or(SnapshotWriteError::Other).response())
            }
            (None, _) => {}
        }
    }
}
