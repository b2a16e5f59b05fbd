//! The replicas that this node leads, and whose states have a [migration](crate::state::application::migration).
//! `fleet/operations/migrations.rs` proposes their steps.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use quorate::rt::nonpoison::Mutex;
use tokio::sync::Notify;

use crate::fleet::model::entry::ReplicaId;
use crate::fleet::store::replica_state::ReplicaState;

#[derive(Default)]
pub(crate) struct MigratingReplicas {
    states: Mutex<BTreeMap<ReplicaId, Weak<ReplicaState>>>,
    pub(crate) has_new: Notify,
}

impl MigratingReplicas {
    pub(crate) fn add(&self, replica: ReplicaId, state: &Arc<ReplicaState>) {
        self.states.lock().insert(replica, Arc::downgrade(state));
        self.has_new.notify_one();
    }

    pub(crate) fn remove(&self, replica: ReplicaId) {
        self.states.lock().remove(&replica);
    }

    pub(crate) fn get(&self, replica: ReplicaId) -> Option<Arc<ReplicaState>> {
        self.states.lock().get(&replica)?.upgrade()
    }

    pub(crate) fn ids(&self) -> Vec<ReplicaId> {
        self.states.lock().keys().copied().collect()
    }
}
