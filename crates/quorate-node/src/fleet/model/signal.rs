//! A flag that wakes the driver, and tells it which of its many inputs has news.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Wake, Waker};

#[derive(Default)]
pub(crate) struct Signal {
    is_raised: AtomicBool,
    /// Of the driver, which stays in one task.
    waker: OnceLock<Waker>,
}

impl Signal {
    pub(crate) fn raise(&self) {
        self.keep_raised();
        self.waker.get().into_iter().for_each(Waker::wake_by_ref);
    }

    /// Raises it without a wake-up, for work that the driver itself leaves to its next round.
    pub(crate) fn keep_raised(&self) {
        self.is_raised.swap(true, Ordering::AcqRel);
    }

    pub(crate) fn is_raised(&self) -> bool {
        self.is_raised.load(Ordering::Acquire)
    }

    /// Lowers it, and returns whether it was raised. The next [`raise`](Self::raise) wakes this task.
    pub(crate) fn take(&self, cx: &Context<'_>) -> bool {
        self.waker.get_or_init(|| cx.waker().clone());
        self.is_raised.swap(false, Ordering::AcqRel)
    }
}

impl Wake for Signal {
    fn wake(self: Arc<Self>) {
        self.raise();
    }
}
