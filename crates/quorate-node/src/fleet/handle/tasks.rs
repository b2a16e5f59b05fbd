//! Runs a task of the application for each group that has a replica on this node.

use std::collections::{BTreeMap, BTreeSet};
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{FutureExt as _, select};
use quorate::AsyncRuntime as _;
use quorate::impls::TokioRuntime;
use tokio::sync::oneshot;
use tokio::time::sleep;

use super::Fleet;
use super::group::Group;
use crate::api::error::StopReason;
use crate::fleet::model::entry::Key;
use crate::fleet::model::types::GroupId;
use crate::state::application::state_machine::StateMachine;

/// Pause between a change of the catalog and the next scan of it. A balancing changes it thousands of times.
const SCAN_PAUSE: Duration = Duration::from_millis(100);
/// Pause before a task that has panicked begins again.
const RESTART_PAUSE: Duration = Duration::from_secs(10);

impl<S: StateMachine> Fleet<S> {
    /// Spawns `task` once for each replica that this node has or gets, and drops it shortly after that replica has left. Returns when the
    /// node stops. The tasks end then, or when this future is dropped.
    ///
    /// A group with three replicas has three tasks. The group stays idle while they wait for its [events](Group::subscribe).
    ///
    /// A task that panics is logged, and begins again after ten seconds. The other groups go on.
    pub async fn run_on_replicas<F>(&self, task: impl Fn(Group<S>) -> F + Send + Sync + 'static) -> StopReason
    where
        F: Future<Output = ()> + Send + 'static,
    {
        // Dropping a sender cancels its task.
        let (mut running, task) = (BTreeMap::<_, oneshot::Sender<()>>::new(), Arc::new(task));
        let local = &self.client.inner().local;
        loop {
            let revision = || self.client.catalog.lock().plans.revision;
            let scanned = revision();
            let replicas = self.local_replicas();
            running.retain(|replica, _| replicas.contains(replica));
            for (group, key) in replicas {
                running.entry((group, key)).or_insert_with(|| {
                    let (cancel, cancelled) = oneshot::channel();
                    let task = Box::pin(restart_after_panics(task.clone(), self.group(group)));
                    TokioRuntime::spawn(select(cancelled, task).map(drop));
                    cancel
                });
            }
            let changed = async {
                // Most entries are stamps, which change no plan.
                local.state().wait_until(|_| revision() != scanned).await;
                sleep(SCAN_PAUSE).await;
            };
            tokio::select! {
                biased;
                reason = local.lifecycle().stopping() => return reason,
                () = changed => {}
            }
        }
    }

    fn local_replicas(&self) -> BTreeSet<(GroupId, Key)> {
        let copy = self.client.catalog.lock();
        let node = self.client.setup.node;
        copy.plans.groups.iter().filter_map(|(id, plan)| Some((*id, plan.replica_id(node)?.since))).collect()
    }
}

/// The data of one group can make its task panic on each replica, and after each start. That must not end their nodes.
async fn restart_after_panics<S: StateMachine, F: Future<Output = ()>>(
    task: Arc<impl Fn(Group<S>) -> F>,
    group: Group<S>,
) {
    while AssertUnwindSafe(async { task(group.clone()).await }).catch_unwind().await.is_err() {
        tracing::error!(
            group = group.id(),
            "the task of a group has panicked; starting it again after a pause"
        );
        #[cfg(feature = "testing")]
        if let Some(probe) = &group.client.setup.probe {
            probe.failure.get_or_init(|| (group.id(), "its task has panicked".to_owned()));
        }
        sleep(RESTART_PAUSE).await;
    }
}
