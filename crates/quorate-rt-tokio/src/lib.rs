//! The runtime traits of `quorate-rt` for tokio: [`TokioRuntime`].
//!
//! It uses tokio's clock, so tests can pause time.
//!
//! ```
//! use quorate_rt::AsyncRuntime;
//! use quorate_rt_tokio::TokioRuntime;
//!
//! let sum = TokioRuntime::run(async {
//!     let task = TokioRuntime::spawn(async { 1 });
//!     task.await.map_or(0, |one| one + 1)
//! });
//! assert_eq!(sum, 2);
//! ```
#![forbid(unsafe_code)]

use std::any::Any;
use std::cell::Cell;
use std::fmt::{Debug, Formatter};
use std::ops::{Add, AddAssign, RangeInclusive, Sub, SubAssign};
use std::time::Duration;
use std::{fmt, io};

use quorate_rt::{
    AsyncRuntime, BoxFuture, Instant, Mpsc, MpscReceiver, MpscSender, MpscWeakSender, Mutex, Oneshot,
    OneshotSender, OptionalSend, SendError, TryRecvError,
};
use tokio::{sync, task, time};

#[doc(hidden)]
pub mod ordered_watch;
mod watch;

pub use watch::{TokioWatch, TokioWatchReceiver, TokioWatchRef, TokioWatchSender};

/// The tokio runtime.
///
/// With the feature `single-threaded`, tasks run only inside a `tokio::task::LocalSet`, such as the one that
/// [`block_on`](AsyncRuntime::block_on) creates.
pub struct TokioRuntime {
    runtime: tokio::runtime::Runtime,
}

impl Debug for TokioRuntime {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.debug_struct("TokioRuntime").finish_non_exhaustive()
    }
}

impl AsyncRuntime for TokioRuntime {
    type JoinError = task::JoinError;
    type JoinHandle<T: OptionalSend + 'static> = task::JoinHandle<T>;
    type Sleep = time::Sleep;
    type Instant = TokioInstant;
    type TimeoutError = time::error::Elapsed;
    type Timeout<R, T: Future<Output = R> + OptionalSend> = time::Timeout<T>;
    type ThreadLocalRng = rand::rngs::ThreadRng;
    type Mpsc = TokioMpsc;
    type Watch = TokioWatch;
    type Oneshot = TokioOneshot;
    type Mutex<T: OptionalSend + 'static> = TokioMutex<T>;

    #[track_caller]
    fn spawn<T>(future: T) -> Self::JoinHandle<T::Output>
    where
        T: Future + OptionalSend + 'static,
        T::Output: OptionalSend + 'static,
    {
        // Tokio compiles thousands of lines for each type of task. So there is one for each type of result.
        let future: BoxFuture<'static, T::Output> = Box::pin(future);
        #[cfg(not(feature = "single-threaded"))]
        return task::spawn(future);
        #[cfg(feature = "single-threaded")]
        return task::spawn_local(future);
    }

    #[track_caller]
    fn sleep(duration: Duration) -> Self::Sleep {
        time::sleep(duration)
    }

    #[track_caller]
    fn sleep_until(deadline: Self::Instant) -> Self::Sleep {
        time::sleep_until(deadline.0)
    }

    #[track_caller]
    fn timeout<R, F: Future<Output = R> + OptionalSend>(
        duration: Duration,
        future: F,
    ) -> Self::Timeout<R, F> {
        time::timeout(duration, future)
    }

    #[track_caller]
    fn timeout_at<R, F: Future<Output = R> + OptionalSend>(
        deadline: Self::Instant,
        future: F,
    ) -> Self::Timeout<R, F> {
        time::timeout_at(deadline.0, future)
    }

    fn is_panic(join_error: &Self::JoinError) -> bool {
        join_error.is_panic()
    }

    fn thread_rng() -> Self::ThreadLocalRng {
        rand::rng()
    }

    fn random_u64() -> u64 {
        RANDOM.get().map_or_else(rand::random, |random| random())
    }

    /// # Panics
    ///
    /// If the operating system cannot provide the threads or the event queue.
    #[expect(
        clippy::expect_used,
        reason = "the contract returns no error, and a process has nothing to go on with"
    )]
    fn new(threads: usize) -> Self {
        #[cfg(not(target_family = "wasm"))]
        let mut builder = tokio::runtime::Builder::new_multi_thread();
        #[cfg(target_family = "wasm")]
        let mut builder = tokio::runtime::Builder::new_current_thread();
        let runtime =
            builder.worker_threads(threads.max(1)).enable_all().build().expect("start the tokio runtime");
        Self { runtime }
    }

    fn block_on<F, T>(&mut self, future: F) -> T
    where
        F: Future<Output = T>,
    {
        #[cfg(not(feature = "single-threaded"))]
        return self.runtime.block_on(future);
        #[cfg(feature = "single-threaded")]
        return task::LocalSet::new().block_on(&self.runtime, future);
    }

    async fn spawn_blocking<F, T>(f: F) -> Result<T, io::Error>
    where
        F: FnOnce() -> T + Send + 'static,
        T: Send + 'static,
    {
        // One type of task for all results, as in `spawn`.
        let f: Work = Box::new(|| Box::new(f()));
        let result = BLOCKING.get()(f).await.map_err(io::Error::other)?;
        result.downcast().map(|result| *result).map_err(|_| io::Error::other("the result has another type"))
    }
}

type Work = Box<dyn FnOnce() -> Box<dyn Any + Send> + Send>;
type SpawnWork = fn(Work) -> task::JoinHandle<Box<dyn Any + Send>>;

thread_local! {
    static BLOCKING: Cell<SpawnWork> = const { Cell::new(task::spawn_blocking) };
    static RANDOM: Cell<Option<fn() -> u64>> = const { Cell::new(None) };
}

impl TokioRuntime {
    /// Replaces how this thread starts blocking work, and returns the previous way. For simulators, which have one thread.
    #[doc(hidden)]
    pub fn replace_spawn_blocking(spawn: SpawnWork) -> SpawnWork {
        BLOCKING.replace(spawn)
    }

    /// Replaces the source of this thread's random numbers, and returns the previous one. `None` is the system's. For simulators.
    #[doc(hidden)]
    pub fn replace_random(random: Option<fn() -> u64>) -> Option<fn() -> u64> {
        RANDOM.replace(random)
    }
}

/// A point in time on tokio's clock.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct TokioInstant(time::Instant);

impl Add<Duration> for TokioInstant {
    type Output = Self;

    fn add(self, rhs: Duration) -> Self {
        Self(self.0 + rhs)
    }
}

impl AddAssign<Duration> for TokioInstant {
    fn add_assign(&mut self, rhs: Duration) {
        self.0 += rhs;
    }
}

impl Sub<Duration> for TokioInstant {
    type Output = Self;

    fn sub(self, rhs: Duration) -> Self {
        Self(self.0 - rhs)
    }
}

impl Sub<Self> for TokioInstant {
    type Output = Duration;

    fn sub(self, rhs: Self) -> Duration {
        self.0 - rhs.0
    }
}

impl SubAssign<Duration> for TokioInstant {
    fn sub_assign(&mut self, rhs: Duration) {
        self.0 -= rhs;
    }
}

impl Instant for TokioInstant {
    fn now() -> Self {
        Self(time::Instant::now())
    }

    fn checked_add(&self, duration: Duration) -> Option<Self> {
        self.0.checked_add(duration).map(Self)
    }

    fn checked_sub(&self, duration: Duration) -> Option<Self> {
        self.0.checked_sub(duration).map(Self)
    }
}

/// Bounded queues of tokio.
pub struct TokioMpsc;

/// Sends items to a tokio queue.
pub struct TokioMpscSender<T>(sync::mpsc::Sender<T>);

/// Receives items from a tokio queue.
pub struct TokioMpscReceiver<T>(sync::mpsc::Receiver<T>);

/// A sender that does not keep a tokio queue open.
pub struct TokioMpscWeakSender<T>(sync::mpsc::WeakSender<T>);

impl<T> Clone for TokioMpscSender<T> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<T> Clone for TokioMpscWeakSender<T> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl Mpsc for TokioMpsc {
    type Sender<T: OptionalSend> = TokioMpscSender<T>;
    type Receiver<T: OptionalSend> = TokioMpscReceiver<T>;
    type WeakSender<T: OptionalSend> = TokioMpscWeakSender<T>;

    fn channel<T: OptionalSend>(buffer: usize) -> (Self::Sender<T>, Self::Receiver<T>) {
        let (tx, rx) = sync::mpsc::channel(buffer.clamp(1, sync::Semaphore::MAX_PERMITS));
        (TokioMpscSender(tx), TokioMpscReceiver(rx))
    }

    fn buffer_size_range() -> RangeInclusive<usize> {
        1..=sync::Semaphore::MAX_PERMITS
    }
}

impl<T: OptionalSend> MpscSender<TokioMpsc, T> for TokioMpscSender<T> {
    async fn send(&self, item: T) -> Result<(), SendError<T>> {
        self.0.send(item).await.map_err(|e| SendError(e.0))
    }

    fn downgrade(&self) -> TokioMpscWeakSender<T> {
        TokioMpscWeakSender(self.0.downgrade())
    }
}

impl<T: OptionalSend> MpscReceiver<T> for TokioMpscReceiver<T> {
    async fn recv(&mut self) -> Option<T> {
        self.0.recv().await
    }

    fn try_recv(&mut self) -> Result<T, TryRecvError> {
        self.0.try_recv().map_err(|e| match e {
            sync::mpsc::error::TryRecvError::Empty => TryRecvError::Empty,
            sync::mpsc::error::TryRecvError::Disconnected => TryRecvError::Disconnected,
        })
    }
}

impl<T: OptionalSend> MpscWeakSender<TokioMpsc, T> for TokioMpscWeakSender<T> {
    fn upgrade(&self) -> Option<TokioMpscSender<T>> {
        self.0.upgrade().map(TokioMpscSender)
    }
}

/// Channels of tokio for a single value.
pub struct TokioOneshot;

/// Sends the single value of a tokio channel.
pub struct TokioOneshotSender<T>(sync::oneshot::Sender<T>);

impl Oneshot for TokioOneshot {
    type Sender<T: OptionalSend> = TokioOneshotSender<T>;
    type Receiver<T: OptionalSend> = sync::oneshot::Receiver<T>;
    type ReceiverError = sync::oneshot::error::RecvError;

    fn channel<T: OptionalSend>() -> (Self::Sender<T>, Self::Receiver<T>) {
        let (tx, rx) = sync::oneshot::channel();
        (TokioOneshotSender(tx), rx)
    }
}

impl<T: OptionalSend> OneshotSender<T> for TokioOneshotSender<T> {
    fn send(self, value: T) -> Result<(), T> {
        self.0.send(value)
    }
}

/// The tokio mutex, which may be held across an await.
pub struct TokioMutex<T>(sync::Mutex<T>);

impl<T: OptionalSend + 'static> Mutex<T> for TokioMutex<T> {
    type Guard<'a> = sync::MutexGuard<'a, T>;

    fn new(value: T) -> Self {
        Self(sync::Mutex::new(value))
    }

    async fn lock(&self) -> Self::Guard<'_> {
        self.0.lock().await
    }
}
