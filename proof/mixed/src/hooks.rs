//! A hook at the start of each method of the application. It records the call, and injects the faults of `comparison`.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::io;
use std::panic::resume_unwind;
use std::task::{Poll, ready};
use std::time::Duration;

use tokio::time::{Instant, sleep, sleep_until};

use crate::member::Process;

/// Duration of a slow call: several election timeouts.
pub(crate) const SLOW_CALL: Duration = Duration::from_secs(2);

/// Time before an error or a panic. Without it, a library that retries at once would stop the virtual clock.
const FAILED_CALL: Duration = Duration::from_millis(5);

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Behavior {
    /// Blocks its thread. The whole calling task stops; other tasks continue, as on other worker threads.
    Blocks,
    Waits,
    Fails,
    Panics,
}

/// Selects calls by their machine.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Site {
    /// Storage calls on this machine.
    On(u64),
    /// Network calls from any machine to this one.
    Toward(u64),
    Everywhere,
}

#[derive(Clone, Copy)]
pub(crate) struct Fault {
    pub(crate) method: &'static str,
    pub(crate) site: Site,
    pub(crate) behavior: Behavior,
}

/// The phases of a process, in their order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Phase {
    /// Within `Raft::new`.
    Startup,
    #[default]
    Uninitialized,
    /// The first election and the first writes.
    Formation,
    Scenario,
}

#[derive(Default)]
pub(crate) struct Hooks {
    pub(crate) phase: Phase,
    pub(crate) fault: Option<Fault>,
    pub(crate) has_injected: bool,
    /// By machine and method.
    pub(crate) first_calls: BTreeMap<(u64, &'static str), Phase>,
}

impl Process {
    /// The hook of a storage method.
    pub(crate) async fn hook(&self, method: &'static str) -> io::Result<()> {
        inject(self.record_call(method, Site::On(self.id))).await
    }

    /// The hook of a network method.
    pub(crate) async fn hook_toward(&self, peer: u64, method: &'static str) -> io::Result<()> {
        inject(self.record_call(method, Site::Toward(peer))).await
    }

    /// The hook of the only method that is not `async`. Its task stops when it next yields.
    pub(crate) fn hook_backoff(&self, peer: u64) {
        match self.record_call("backoff", Site::Toward(peer)) {
            Some(Behavior::Blocks) => block_task(),
            Some(Behavior::Panics) => panic_silently(),
            _ => {}
        }
    }

    fn record_call(&self, method: &'static str, site: Site) -> Option<Behavior> {
        if !self.is_alive() {
            return None;
        }
        let has_started = self.world.running(self.id).is_some();
        let hooks = &mut self.world.lock().hooks;
        let phase = if has_started { hooks.phase } else { Phase::Startup };
        hooks.first_calls.entry((self.id, method)).or_insert(phase);

        let fault = hooks.fault?;
        let applies = fault.method == method && [site, Site::Everywhere].contains(&fault.site);
        hooks.has_injected |= applies;
        applies.then_some(fault.behavior)
    }
}

async fn inject(behavior: Option<Behavior>) -> io::Result<()> {
    match behavior {
        None => {}
        Some(Behavior::Blocks) => {
            block_task();
            sleep(SLOW_CALL).await;
        }
        Some(Behavior::Waits) => sleep(SLOW_CALL).await,
        Some(Behavior::Fails) => {
            sleep(FAILED_CALL).await;
            return Err(io::Error::other("injected error"));
        }
        Some(Behavior::Panics) => {
            sleep(FAILED_CALL).await;
            panic_silently();
        }
    }
    Ok(())
}

fn panic_silently() -> ! {
    resume_unwind(Box::new("injected panic"))
}

tokio::task_local! {
    static BLOCKED_UNTIL: Cell<Option<Instant>>;
}

fn block_task() {
    // The simulation's own tasks are not `blockable`. Each makes one call at a time, so waiting has the same effect.
    let _ = BLOCKED_UNTIL.try_with(|until| until.set(Some(Instant::now() + SLOW_CALL)));
}

/// Wraps a task of a library, so that it is not polled while one of its calls blocks.
pub(crate) fn blockable<F: Future>(task: F) -> impl Future<Output = F::Output> {
    let mut task = Box::pin(task);
    let mut blocked = None;
    let task = poll_fn(move |context| -> Poll<F::Output> {
        if let Some(until) = BLOCKED_UNTIL.with(Cell::take) {
            blocked = Some(Box::pin(sleep_until(until)));
        }
        if let Some(timer) = &mut blocked {
            ready!(timer.as_mut().poll(context));
            blocked = None;
        }
        task.as_mut().poll(context)
    });
    BLOCKED_UNTIL.scope(Cell::new(None), task)
}
