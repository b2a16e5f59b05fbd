//! The async runtime of a node: tasks, timers, random numbers and channels for one value.

use std::error::Error;
use std::fmt::{self, Debug, Display, Formatter};
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::{task, time};

use crate::{Instant, OptionalSend, OptionalSync, TokioInstant};

/// An async runtime. The default is [`TokioRuntime`].
pub trait AsyncRuntime: Debug + Default + PartialEq + Eq + OptionalSend + OptionalSync + 'static {
    /// Why a task has no result.
    type JoinError: Debug + Display + OptionalSend;
    /// The result of a task. Dropping it does not cancel the task.
    type JoinHandle<T: OptionalSend + 'static>: Future<Output = Result<T, Self::JoinError>>
        + OptionalSend
        + OptionalSync
        + Unpin;
    /// A timer.
    type Sleep: Future<Output = ()> + OptionalSend + OptionalSync;
    /// A point in time.
    type Instant: Instant;
    /// The error of an expired timeout.
    type TimeoutError: Debug + Display + OptionalSend;
    /// A future with a timeout.
    type Timeout<R, T: Future<Output = R> + OptionalSend>: Future<Output = Result<R, Self::TimeoutError>>
        + OptionalSend;
    /// A random number generator, with the trait of `rand` 0.8.
    type ThreadLocalRng: rand08::Rng;
    /// The sender of one value.
    type OneshotSender<T: OptionalSend>: AsyncOneshotSendExt<T> + OptionalSend + OptionalSync + Debug + Sized;
    /// The error of a receiver whose sender was dropped.
    type OneshotReceiverError: Error + OptionalSend;
    /// The receiver of one value.
    type OneshotReceiver<T: OptionalSend>: OptionalSend
        + OptionalSync
        + Future<Output = Result<T, Self::OneshotReceiverError>>
        + Unpin;

    /// Runs `future` as a task.
    fn spawn<T>(future: T) -> Self::JoinHandle<T::Output>
    where
        T: Future + OptionalSend + 'static,
        T::Output: OptionalSend + 'static;

    /// Completes after `duration`.
    fn sleep(duration: Duration) -> Self::Sleep;

    /// Completes at `deadline`.
    fn sleep_until(deadline: Self::Instant) -> Self::Sleep;

    /// Runs `future` for `duration` at most.
    fn timeout<R, F: Future<Output = R> + OptionalSend>(duration: Duration, future: F)
    -> Self::Timeout<R, F>;

    /// Runs `future` until `deadline` at most.
    fn timeout_at<R, F: Future<Output = R> + OptionalSend>(
        deadline: Self::Instant,
        future: F,
    ) -> Self::Timeout<R, F>;

    /// Whether the task panicked.
    fn is_panic(join_error: &Self::JoinError) -> bool;

    /// The random number generator of this thread.
    fn thread_rng() -> Self::ThreadLocalRng;

    /// Creates a channel for one value.
    fn oneshot<T: OptionalSend>() -> (Self::OneshotSender<T>, Self::OneshotReceiver<T>);
}

/// The sender of one value.
pub trait AsyncOneshotSendExt<T> {
    /// Sends the value. Returns it if the receiver was dropped.
    fn send(self, t: T) -> Result<(), T>;
}

/// The runtime tokio.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct TokioRuntime;

impl AsyncRuntime for TokioRuntime {
    type JoinError = task::JoinError;
    type JoinHandle<T: OptionalSend + 'static> = task::JoinHandle<T>;
    type Sleep = time::Sleep;
    type Instant = TokioInstant;
    type TimeoutError = time::error::Elapsed;
    type Timeout<R, T: Future<Output = R> + OptionalSend> = time::Timeout<T>;
    type ThreadLocalRng = rand08::rngs::ThreadRng;
    type OneshotSender<T: OptionalSend> = TokioOneShotSender<T>;
    type OneshotReceiverError = oneshot::error::RecvError;
    type OneshotReceiver<T: OptionalSend> = oneshot::Receiver<T>;

    fn spawn<T>(future: T) -> Self::JoinHandle<T::Output>
    where
        T: Future + OptionalSend + 'static,
        T::Output: OptionalSend + 'static,
    {
        <quorate_rt_tokio::TokioRuntime as quorate::AsyncRuntime>::spawn(future)
    }

    fn sleep(duration: Duration) -> Self::Sleep {
        time::sleep(duration)
    }

    fn sleep_until(deadline: Self::Instant) -> Self::Sleep {
        time::sleep_until(deadline)
    }

    fn timeout<R, F: Future<Output = R> + OptionalSend>(
        duration: Duration,
        future: F,
    ) -> Self::Timeout<R, F> {
        time::timeout(duration, future)
    }

    fn timeout_at<R, F: Future<Output = R> + OptionalSend>(
        deadline: Self::Instant,
        future: F,
    ) -> Self::Timeout<R, F> {
        time::timeout_at(deadline, future)
    }

    fn is_panic(join_error: &Self::JoinError) -> bool {
        join_error.is_panic()
    }

    fn thread_rng() -> Self::ThreadLocalRng {
        rand08::thread_rng()
    }

    fn oneshot<T: OptionalSend>() -> (Self::OneshotSender<T>, Self::OneshotReceiver<T>) {
        let (tx, rx) = oneshot::channel();
        (TokioOneShotSender(tx), rx)
    }
}

/// Tokio's sender of one value.
pub struct TokioOneShotSender<T: OptionalSend>(pub oneshot::Sender<T>);

impl<T: OptionalSend> AsyncOneshotSendExt<T> for TokioOneShotSender<T> {
    fn send(self, t: T) -> Result<(), T> {
        self.0.send(t)
    }
}

impl<T: OptionalSend> Debug for TokioOneShotSender<T> {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.debug_tuple("TokioOneShotSender").finish_non_exhaustive()
    }
}

pub(crate) mod clock {
    use std::fmt::Debug;
    use std::ops::{Add, AddAssign, Sub, SubAssign};
    use std::panic::{RefUnwindSafe, UnwindSafe};
    use std::time::Duration;

    use crate::{OptionalSend, OptionalSync};

    /// A point in time on a clock that never goes back.
    pub trait Instant:
        Add<Duration, Output = Self>
        + AddAssign<Duration>
        + Sub<Duration, Output = Self>
        + Sub<Self, Output = Duration>
        + SubAssign<Duration>
        + Clone
        + Copy
        + Debug
        + Eq
        + Ord
        + PartialEq
        + PartialOrd
        + RefUnwindSafe
        + UnwindSafe
        + OptionalSend
        + OptionalSync
        + Unpin
        + 'static
    {
        /// The current time.
        fn now() -> Self;

        /// The time that has passed since; zero for a point in the future.
        fn elapsed(&self) -> Duration {
            Self::now().max(*self) - *self
        }
    }

    /// A point in time on tokio's clock.
    pub type TokioInstant = tokio::time::Instant;

    impl Instant for TokioInstant {
        fn now() -> Self {
            Self::now()
        }
    }
}
