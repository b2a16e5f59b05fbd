//! Shows the replicas of a node to a test cluster.
//!
//! A request to the driver takes virtual time, so a check would change the run that it checks. The driver reports to a [`FleetProbe`]
//! instead, which the test reads while the simulated machines stand still.

use std::any::Any;
use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock, Weak};

use quorate::rt::nonpoison::Mutex;

use crate::fleet::model::entry::{Key, Label};
use crate::fleet::model::types::{GroupId, HealthProblem};
use crate::fleet::store::replica_state::ReplicaState;
use crate::node::subscription::FeedProgress as _;
use crate::state::checks::audit::{ApplyObserver, Audited};

tokio::task_local! {
    /// Set by a test cluster around the start of a fleet.
    pub(crate) static PROBE: Arc<FleetProbe>;
}

/// Returns the observer for a replica of a group and generation. Also gets the state, if the group begins with one.
type NewObserver = dyn Fn((GroupId, u64), Option<&dyn Audited>) -> ApplyObserver + Send + Sync;

/// The replicas of one process.
pub(crate) struct FleetProbe {
    new_observer: Box<NewObserver>,
    /// The newest replica of each group, with its key and generation.
    replicas: Mutex<BTreeMap<GroupId, (Key, u64, Weak<ReplicaState>)>>,
    /// The first replica that has stopped, and why. It stays when the group moves away.
    pub(crate) failure: OnceLock<(GroupId, String)>,
}

/// A replica that runs.
pub(crate) struct ProbedReplica {
    pub(crate) state: Arc<dyn Audited>,
    pub(crate) applied: Option<u64>,
    /// The index of the last snapshot that it has loaded.
    pub(crate) loaded: u64,
}

impl FleetProbe {
    pub(crate) fn new(new_observer: Box<NewObserver>) -> Arc<Self> {
        Arc::new(Self { new_observer, replicas: Mutex::default(), failure: OnceLock::new() })
    }

    pub(crate) fn replica(&self, group: GroupId, generation: u64) -> Option<ProbedReplica> {
        let (_, state) = self.running(group).filter(|(own, _)| *own == generation)?;
        let applied = state.header().applied.map(|last| last.index);
        Some(ProbedReplica { applied, loaded: state.complete_after(), state })
    }

    /// The `ApplicationState` of a replica.
    pub(crate) fn typed(&self, group: GroupId) -> Option<Arc<dyn Any + Send + Sync>> {
        Some(self.running(group)?.1.typed.clone())
    }

    /// Observes the commands that a state applies from now on. If it `is_seed`, its group begins with it.
    pub(crate) fn observe(&self, label: &Label, state: &ReplicaState, is_seed: bool) {
        let seed = is_seed.then_some(state as &dyn Audited);
        state.audit().observer.get_or_init(|| (self.new_observer)((label.group, label.generation), seed));
    }

    pub(crate) fn add(&self, label: &Label, state: &Arc<ReplicaState>) {
        self.observe(label, state, false);
        let (mut replicas, key) = (self.replicas.lock(), label.replica_id.since);
        if replicas.get(&label.group).is_none_or(|(other, ..)| *other <= key) {
            replicas.insert(label.group, (key, label.generation, Arc::downgrade(state)));
        }
    }

    pub(crate) fn note_problem(&self, group: GroupId, problem: &HealthProblem) {
        if let HealthProblem::Failed { cause } = problem {
            self.failure.get_or_init(|| (group, cause.clone()));
        }
    }

    fn running(&self, group: GroupId) -> Option<(u64, Arc<ReplicaState>)> {
        let (_, generation, state) = self.replicas.lock().get(&group)?.clone();
        Some((generation, state.upgrade().filter(|state| state.last_index().is_ok())?))
    }
}
