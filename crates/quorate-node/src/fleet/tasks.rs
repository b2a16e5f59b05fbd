//! Runs a task of the application for each group that has a replica on this node.

use std::collections::{BTreeMap, BTreeSet};
use std::panic::resume_unwind;
use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt as _};
use quorate::AsyncRuntime as _;
use quorate::impls::TokioRuntime;
use tokio::sync::oneshot;
use tokio::time::sleep;

use super::Fleet;
use super::entry::Key;
use super::group::Group;
use super::types::GroupId;
use crate::api::error::StopReason;
use crate::state::state_machine::StateMachine;

/// Pause between a change of the catalog and the next scan of it. A balancing changes it thousands of times.
const SCAN_PAUSE: Duration = Duration::from_millis(100);

impl<S: StateMachine> Fleet<S> {
    /// Spawns `task` once for each replica that this node has or gets, and drops it shortly after that replica has left. Returns when the
    /// node stops. The tasks end then, or when this future is dropped.
    ///
    /// A group with three replicas has three tasks. The group stays idle while they wait for its [events](Group::subscribe).
    ///
    /// # Panics
    ///
    /// If a task panics.
    pub async fn run_on_replicas<F>(&self, task: impl Fn(Group<S>) -> F) -> StopReason
    where
        F: Future<Output = ()> + Send + 'static,
    {
        // Dropping a sender cancels its task.
        let (mut running, mut handles) = (BTreeMap::<_, oneshot::Sender<()>>::new(), FuturesUnordered::new());
        let local = &self.inner().local;
        loop {
            let next = local.state().applied().map_or(0, |applied| applied.saturating_add(1));
            let replicas = self.local_replicas();
            running.retain(|replica, _| replicas.contains(replica));
            for (group, key) in replicas {
                running.entry((group, key)).or_insert_with(|| {
                    let ((cancel, cancelled), task) = (oneshot::channel(), Box::pin(task(self.group(group))));
                    handles.push(TokioRuntime::spawn(async {
                        drop(futures_util::future::select(cancelled, task).await)
                    }));
                    cancel
                });
            }
            let changed = async {
                local.state().wait_applied_index(next).await;
                sleep(SCAN_PAUSE).await;
            };
            let panicked = async {
                loop {
                    if let Err(error) = handles.next().await? {
                        return error.try_into_panic().ok();
                    }
                }
            };
            tokio::select! {
                biased;
                reason = local.lifecycle().stopping() => return reason,
                Some(panic) = panicked => resume_unwind(panic),
                () = changed => {}
            }
        }
    }

    fn local_replicas(&self) -> BTreeSet<(GroupId, Key)> {
        let (copy, node) = (self.catalog().lock(), self.client.setup.node);
        copy.plans.groups.iter().filter_map(|(id, plan)| Some((*id, plan.replica_id(node)?.since))).collect()
    }
}
