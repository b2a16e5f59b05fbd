//! Many loops in one task. A loop that wakes another one does not wake the task.
//!
//! A runtime treats a task that is woken during its own poll as one that yields. tokio then wakes a second thread, which takes
//! as long as a whole write in memory. So the task polls the woken loop before it returns.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, Ordering};
use std::task::{Context, Poll, Wake, Waker};

use crate::base::BoxFuture;

/// Maximum passes over the loops in one poll. Loops that keep waking each other would otherwise starve other tasks.
const PASSES_MAX: usize = 4;

// States of the task: it waits for a wake, it polls its loops, or a loop was woken since the last pass began.
const ASLEEP: u8 = 0;
const POLLING: u8 = 1;
const WOKEN: u8 = 2;

/// Futures that are polled in the order in which they were added, each only if it was woken.
///
/// A loop that wakes itself yields: it continues after the other tasks of the runtime had their turn.
pub(crate) struct Loops {
    loops: Vec<Loop>,
    task: Arc<LoopsTask>,
}

struct Loop {
    future: BoxFuture<'static, ()>,
    flag: Arc<Flag>,
    /// Sets `flag`.
    waker: Waker,
}

/// The task that polls the loops.
struct LoopsTask {
    state: AtomicU8,
    waker: Waker,
}

/// Whether one loop was woken.
struct Flag {
    is_set: AtomicBool,
    task: Arc<LoopsTask>,
}

impl Loops {
    pub(crate) fn new() -> Self {
        Self { loops: Vec::new(), task: LoopsTask::new(Waker::noop()) }
    }

    /// Adds a loop. The next [`poll`](Self::poll) starts it.
    pub(crate) fn push(&mut self, future: BoxFuture<'static, ()>) {
        self.loops.push(Loop::new(future, &self.task));
    }

    /// Polls the loops that were woken. Ready if all have ended.
    pub(crate) fn poll(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if !self.task.waker.will_wake(cx.waker()) {
            // Usually only in the first poll. All loops are polled, and so register their new wakers.
            self.task = LoopsTask::new(cx.waker());
            self.loops = self.loops.drain(..).map(|old| Loop::new(old.future, &self.task)).collect();
        }
        for _ in 0..PASSES_MAX {
            self.task.state.swap(POLLING, Ordering::AcqRel);
            let yields = self.pass();
            if self.loops.is_empty() {
                return Poll::Ready(());
            }
            if yields {
                break;
            }
            if self.task.state.compare_exchange(POLLING, ASLEEP, Ordering::AcqRel, Ordering::Acquire).is_ok()
            {
                return Poll::Pending;
            }
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    }

    /// Polls each woken loop once, and removes those that end. Returns whether a loop yields.
    fn pass(&mut self) -> bool {
        let mut yields = false;
        self.loops.retain_mut(|Loop { future, flag, waker }| {
            if !flag.is_set.load(Ordering::Relaxed) {
                return true;
            }
            flag.is_set.swap(false, Ordering::AcqRel);
            let goes_on = future.as_mut().poll(&mut Context::from_waker(waker)).is_pending();
            yields |= flag.is_set.load(Ordering::Relaxed);
            goes_on
        });
        yields
    }
}

impl Loop {
    fn new(future: BoxFuture<'static, ()>, task: &Arc<LoopsTask>) -> Self {
        let flag = Arc::new(Flag { is_set: AtomicBool::new(true), task: task.clone() });
        Self { future, waker: flag.clone().into(), flag }
    }
}

impl LoopsTask {
    fn new(waker: &Waker) -> Arc<Self> {
        Arc::new(Self { state: AtomicU8::new(POLLING), waker: waker.clone() })
    }
}

impl Wake for Flag {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        self.is_set.store(true, Ordering::Release);
        if self.task.state.swap(WOKEN, Ordering::AcqRel) == ASLEEP {
            self.task.waker.wake_by_ref();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicU64;

    use super::*;
    use crate::engine::sync::{Signal, yield_now};

    #[derive(Default)]
    struct Count(AtomicU64);

    impl Wake for Count {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }

    impl Count {
        fn take(&self) -> u64 {
            self.0.swap(0, Ordering::Relaxed)
        }
    }

    fn task() -> (Arc<Count>, Waker) {
        let wakes = Arc::new(Count::default());
        (wakes.clone(), wakes.into())
    }

    /// A loop that raises `to` whenever `from` is raised.
    fn relay(from: &Arc<Signal>, to: &Arc<Signal>) -> BoxFuture<'static, ()> {
        let (from, to) = (from.clone(), to.clone());
        Box::pin(async move {
            loop {
                from.wait().await;
                to.raise();
            }
        })
    }

    #[test]
    fn only_a_wake_from_outside_reaches_the_task_that_polled_last() {
        let [first, second, third] = [(); 3].map(|()| Arc::new(Signal::default()));
        let mut loops = Loops::new();
        loops.push(relay(&second, &third));
        loops.push(relay(&first, &second));
        for (wakes, waker) in [task(), task()] {
            assert!(loops.poll(&mut Context::from_waker(&waker)).is_pending());
            first.raise();
            assert_eq!(wakes.take(), 1);
            assert!(loops.poll(&mut Context::from_waker(&waker)).is_pending());
            assert!(third.lower());
            assert_eq!(wakes.take(), 0);
        }
    }

    #[test]
    fn loops_that_keep_waking_each_other_let_other_tasks_run() {
        let [ping, pong] = [(); 2].map(|()| Arc::new(Signal::default()));
        let (mut loops, (wakes, waker)) = (Loops::new(), task());
        loops.push(relay(&ping, &pong));
        loops.push(relay(&pong, &ping));
        ping.raise();
        for _ in 0..3 {
            assert!(loops.poll(&mut Context::from_waker(&waker)).is_pending());
            assert_eq!(wakes.take(), 1);
        }
    }

    #[test]
    fn a_loop_that_yields_continues_in_the_next_poll() {
        let (mut loops, (wakes, waker)) = (Loops::new(), task());
        loops.push(Box::pin(yield_now()));
        assert!(loops.poll(&mut Context::from_waker(&waker)).is_pending());
        assert_eq!(wakes.take(), 1);
        assert!(loops.poll(&mut Context::from_waker(&waker)).is_ready());
    }
}
