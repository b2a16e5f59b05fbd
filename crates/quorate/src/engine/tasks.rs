//! The tasks of the peers' loops and of the timer for reads. Each loop has its own, so that a call that blocks its thread delays no other call.

use std::panic::AssertUnwindSafe;
use std::sync::Arc;

use futures_util::FutureExt;
use futures_util::future::{AbortHandle, abortable};
use tracing::{Instrument, Span};

use crate::base::BoxFuture;
use crate::engine::state::Engine;
use crate::errors::Fatal;
use crate::type_config::alias::JoinHandleOf;
use crate::type_config::{RaftTypeConfig, TypeConfigExt};

/// Running tasks. Dropping this cancels them.
pub(crate) struct LoopTasks<C: RaftTypeConfig> {
    engine: Arc<Engine<C>>,
    tasks: Vec<(AbortHandle, JoinHandleOf<C, ()>)>,
}

impl<C: RaftTypeConfig> LoopTasks<C> {
    pub(crate) fn new(engine: Arc<Engine<C>>) -> Self {
        Self { engine, tasks: Vec::new() }
    }

    /// Starts a task. If it panics, the node stops.
    pub(crate) fn spawn(&mut self, span: Span, future: BoxFuture<'static, ()>) {
        let (future, abort) = abortable(AssertUnwindSafe(future).catch_unwind());
        let engine = self.engine.clone();
        let task = future.map(move |end| {
            if let Ok(Err(_)) = end {
                engine.stop(Fatal::Panicked);
            }
        });
        self.tasks.push((abort, C::spawn(task.instrument(span.or_current()))));
    }

    /// Frees the tasks that have ended.
    pub(crate) fn remove_ended(&mut self) {
        self.tasks.retain_mut(|(_, task)| task.now_or_never().is_none());
    }

    /// Waits until all tasks have ended. Cancel safe.
    pub(crate) async fn join(&mut self) {
        while let Some((_, task)) = self.tasks.last_mut() {
            // The task has reported its panic.
            let _ = task.await;
            self.tasks.pop();
        }
    }

    pub(crate) fn cancel(&self) {
        self.tasks.iter().for_each(|(abort, _)| abort.abort());
    }
}

impl<C: RaftTypeConfig> Drop for LoopTasks<C> {
    fn drop(&mut self) {
        self.cancel();
    }
}
