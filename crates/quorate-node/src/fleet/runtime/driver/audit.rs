//! The driver's side of verification (`fleet/operations/verify.rs`): provides the states of replicas, transfers the leadership of an outvoted replica,
//! and stops one for a refill.
//!
//! To read a state takes no step of its replica, so a quiesced group stays so.

use std::sync::Arc;

use tokio::sync::oneshot;

use super::FleetDriver;
use crate::fleet::model::entry::Key;
use crate::fleet::runtime::replica::OUTVOTED;
use crate::fleet::store::replica_state::ReplicaState;
use crate::state::application::error::StateError;
use crate::verify::{LocalReplica, ReplicaFilter};

pub(crate) enum AuditRequest {
    State(Key, oneshot::Sender<Arc<ReplicaState>>),
    Select(ReplicaFilter, oneshot::Sender<Vec<LocalReplica>>),
    /// See [`VerifiedGroups::sideline`](crate::verify::VerifiedGroups::sideline).
    Sideline(Key, oneshot::Sender<bool>),
    /// Stops a replica as damaged, for a refill. `fleet/operations/repair.rs` then replaces it.
    Discard(Key),
}

impl FleetDriver {
    pub(super) fn take_audit_request(&mut self, request: AuditRequest) {
        match request {
            AuditRequest::State(key, caller) => {
                if let Some(replica) = self.replicas.get(&key).filter(|replica| !replica.is_loading()) {
                    drop(caller.send(replica.state().clone()));
                }
            }
            AuditRequest::Select(filter, caller) => {
                let selected =
                    self.replicas.iter().filter(|(key, replica)| filter(**key, &**replica.state()));
                let selected = selected.map(|(key, replica)| LocalReplica {
                    group: Some(replica.group),
                    key: *key,
                    state: replica.state().clone(),
                    bytes: replica.snapshot_bytes().saturating_add(self.context.setup.log.bytes_of(*key)),
                });
                drop(caller.send(selected.collect()));
            }
            AuditRequest::Sideline(key, caller) => {
                if !self.context.main.local.state().divergences.serves(key) {
                    self.wake(key, |replica, context| replica.step_down(context, OUTVOTED));
                }
                let _ = caller.send(self.replicas.contains_key(&key) || self.absent.contains_key(&key));
            }
            AuditRequest::Discard(key) => {
                self.stop_replica(key, StateError::damaged("its state differs from that of the majority"));
            }
        }
    }
}
