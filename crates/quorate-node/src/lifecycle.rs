//! The stop signal of a node: a cancellation token with a [`StopReason`].
//!
//! Any component can stop the node. That cancels the background tasks, and the [main group](crate::main_group) then closes the library,
//! the connections and the data directory.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use quorate::AsyncRuntime as _;
use quorate::impls::TokioRuntime;
use quorate::watch;
use tokio::task::JoinHandle;

use crate::api::error::StopReason;
use crate::api::leadership_watch::stopping;

/// Whether a node runs. All clones stop together.
#[derive(Debug, Clone, Default)]
pub(crate) struct Lifecycle {
    stopped: watch::Sender<Option<StopReason>>,
    is_graceful: Arc<AtomicBool>,
}

impl Lifecycle {
    /// Stops the node. Only the first reason counts.
    pub(crate) fn stop(&self, reason: StopReason) {
        self.stopped.send_if_modified(|stopped| {
            let is_first = stopped.is_none();
            stopped.get_or_insert(reason);
            is_first
        });
    }

    /// Stops the node, and lets it sync its states on disk. Any other stop does not wait for a disk that may have failed.
    pub(crate) fn stop_gracefully(&self) {
        self.is_graceful.store(true, Ordering::Relaxed);
        self.stop(StopReason::Shutdown);
    }

    pub(crate) fn is_graceful_stop(&self) -> bool {
        self.is_graceful.load(Ordering::Relaxed) && self.stop_reason() == Some(StopReason::Shutdown)
    }

    pub(crate) fn stop_reason(&self) -> Option<StopReason> {
        self.stopped.borrow().clone()
    }

    /// Waits until the node begins to stop, and returns the reason.
    pub(crate) async fn stopping(&self) -> StopReason {
        stopping(&mut self.watch()).await
    }

    pub(crate) fn watch(&self) -> watch::Receiver<Option<StopReason>> {
        self.stopped.subscribe()
    }

    /// Runs a task in the background. It is dropped when the node stops, and goes on when its handle is dropped.
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) -> JoinHandle<()> {
        let lifecycle = self.clone();
        TokioRuntime::spawn(async move {
            tokio::select! {
                biased;
                _ = lifecycle.stopping() => {}
                () = task => {}
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn tasks_end_with_the_first_reason_to_stop() {
        let lifecycle = Lifecycle::default();
        let task = lifecycle.spawn(std::future::pending());
        lifecycle.stop(StopReason::Removed { index: 7 });
        lifecycle.stop(StopReason::Shutdown);
        task.await.unwrap();
        assert_eq!(lifecycle.stopping().await, StopReason::Removed { index: 7 });
    }
}
