//! The runtime trait.

use std::fmt::{Debug, Display};
use std::future::poll_fn;
use std::io;
use std::pin::pin;
use std::task::Poll;
use std::time::Duration;

use crate::{Instant, Mpsc, MpscReceiver, Mutex, Oneshot, OptionalSend, TryRecvError, Watch, blocking};

/// Number of worker threads of a runtime that [`AsyncRuntime::run`] creates.
const RUN_THREADS: usize = 8;

/// An async runtime: tasks, time, random numbers, channels and locks.
///
/// Functions without a receiver use the runtime of the calling task.
pub trait AsyncRuntime: Debug + 'static {
    /// Why a task returned no result.
    type JoinError: Debug + Display + OptionalSend;

    /// Waits for a task. Dropping the handle does not stop the task.
    type JoinHandle<T: OptionalSend + 'static>: Future<Output = Result<T, Self::JoinError>>
        + OptionalSend
        + Unpin;

    /// Completes at a point in time.
    type Sleep: Future<Output = ()> + OptionalSend;

    /// A point in time on the runtime's clock.
    type Instant: Instant;

    /// The error of an expired timeout.
    type TimeoutError: Debug + Display + OptionalSend;

    /// A future with a deadline.
    type Timeout<R, T: Future<Output = R> + OptionalSend>: Future<Output = Result<R, Self::TimeoutError>>
        + OptionalSend;

    /// A random number generator.
    type ThreadLocalRng: rand::Rng;

    /// Bounded queues.
    type Mpsc: Mpsc;

    /// Channels that keep only the latest value.
    type Watch: Watch;

    /// Channels for a single value.
    type Oneshot: Oneshot;

    /// A lock that may be held across an await.
    type Mutex<T: OptionalSend + 'static>: Mutex<T>;

    /// Spawns a task.
    fn spawn<T>(future: T) -> Self::JoinHandle<T::Output>
    where
        T: Future + OptionalSend + 'static,
        T::Output: OptionalSend + 'static;

    /// Completes after `duration`.
    fn sleep(duration: Duration) -> Self::Sleep;

    /// Completes at `deadline`.
    fn sleep_until(deadline: Self::Instant) -> Self::Sleep;

    /// Runs `future` for at most `duration`.
    fn timeout<R, F: Future<Output = R> + OptionalSend>(duration: Duration, future: F)
    -> Self::Timeout<R, F>;

    /// Runs `future` until `deadline` at the latest.
    fn timeout_at<R, F: Future<Output = R> + OptionalSend>(
        deadline: Self::Instant,
        future: F,
    ) -> Self::Timeout<R, F>;

    /// Whether the task panicked.
    fn is_panic(join_error: &Self::JoinError) -> bool;

    /// A random number generator for immediate use. Do not store it.
    fn thread_rng() -> Self::ThreadLocalRng;

    /// A number from [`thread_rng`](Self::thread_rng), unless a simulator has replaced that.
    #[doc(hidden)]
    fn random_u64() -> u64 {
        rand::Rng::next_u64(&mut Self::thread_rng())
    }

    /// Creates a runtime with `threads` worker threads.
    fn new(threads: usize) -> Self;

    /// Runs `future` to completion on this runtime. Blocks the calling thread.
    fn block_on<F, T>(&mut self, future: F) -> T
    where
        F: Future<Output = T>;

    /// The output of the future that completes first; if both are ready, of the first argument. Drops the other.
    fn select2<A, B>(a: A, b: B) -> impl Future<Output = Select2<A::Output, B::Output>> + OptionalSend
    where
        A: Future + OptionalSend,
        B: Future + OptionalSend,
    {
        async move {
            let (mut a, mut b) = (pin!(a), pin!(b));
            poll_fn(|cx| {
                if let Poll::Ready(out) = a.as_mut().poll(cx) {
                    return Poll::Ready(Select2::First(out));
                }
                b.as_mut().poll(cx).map(Select2::Second)
            })
            .await
        }
    }

    /// Like [`select2`](Self::select2), for three futures.
    fn select3<A, B, C>(
        a: A,
        b: B,
        c: C,
    ) -> impl Future<Output = Select3<A::Output, B::Output, C::Output>> + OptionalSend
    where
        A: Future + OptionalSend,
        B: Future + OptionalSend,
        C: Future + OptionalSend,
    {
        async move {
            let (mut a, mut b, mut c) = (pin!(a), pin!(b), pin!(c));
            poll_fn(|cx| {
                if let Poll::Ready(out) = a.as_mut().poll(cx) {
                    return Poll::Ready(Select3::First(out));
                }
                if let Poll::Ready(out) = b.as_mut().poll(cx) {
                    return Poll::Ready(Select3::Second(out));
                }
                c.as_mut().poll(cx).map(Select3::Third)
            })
            .await
        }
    }

    /// Like [`select2`](Self::select2), for four futures.
    fn select4<A, B, C, D>(
        a: A,
        b: B,
        c: C,
        d: D,
    ) -> impl Future<Output = Select4<A::Output, B::Output, C::Output, D::Output>> + OptionalSend
    where
        A: Future + OptionalSend,
        B: Future + OptionalSend,
        C: Future + OptionalSend,
        D: Future + OptionalSend,
    {
        async move {
            let (mut a, mut b, mut c, mut d) = (pin!(a), pin!(b), pin!(c), pin!(d));
            poll_fn(|cx| {
                if let Poll::Ready(out) = a.as_mut().poll(cx) {
                    return Poll::Ready(Select4::First(out));
                }
                if let Poll::Ready(out) = b.as_mut().poll(cx) {
                    return Poll::Ready(Select4::Second(out));
                }
                if let Poll::Ready(out) = c.as_mut().poll(cx) {
                    return Poll::Ready(Select4::Third(out));
                }
                d.as_mut().poll(cx).map(Select4::Fourth)
            })
            .await
        }
    }

    /// The output of `future`, or `None` if `cancel` completes first or both are ready.
    fn cancellable_by<F, Cancel>(
        future: F,
        cancel: Cancel,
    ) -> impl Future<Output = Option<F::Output>> + OptionalSend
    where
        F: Future + OptionalSend,
        Cancel: Future + OptionalSend,
    {
        async move {
            match Self::select2(cancel, future).await {
                Select2::First(_) => None,
                Select2::Second(output) => Some(output),
            }
        }
    }

    /// A handle, and a future with the output of `future`, or with `None` once the handle is cancelled or dropped.
    fn cancellable<F>(
        future: F,
    ) -> (CancelHandle<Self>, impl Future<Output = Option<F::Output>> + OptionalSend)
    where
        Self: Sized,
        F: Future + OptionalSend,
    {
        let (sender, dropped) = Self::Oneshot::channel();
        (CancelHandle { sender: Some(sender) }, Self::cancellable_by(future, dropped))
    }

    /// Runs `future` to completion on a new runtime. Blocks the calling thread.
    fn run<F, T>(future: F) -> T
    where
        Self: Sized,
        F: Future<Output = T>,
    {
        Self::new(RUN_THREADS).block_on(future)
    }

    /// Runs a blocking closure outside the threads that poll tasks.
    ///
    /// The default implementation starts a thread for each call. Returns an error if the thread cannot be started or
    /// the closure panics. Dropping the future does not stop a closure that has started.
    ///
    /// A deterministic runtime may run the closure in the calling task instead.
    fn spawn_blocking<F, T>(f: F) -> impl Future<Output = Result<T, io::Error>> + Send
    where
        F: FnOnce() -> T + Send + 'static,
        T: Send + 'static,
    {
        blocking::on_thread(f)
    }

    /// The next item of `rx`. Returns [`TryRecvError::Empty`] if none arrives before `deadline`, or
    /// [`TryRecvError::Disconnected`] if all senders are gone.
    fn mpsc_recv_deadline<T: OptionalSend>(
        rx: &mut <Self::Mpsc as Mpsc>::Receiver<T>,
        deadline: Self::Instant,
    ) -> impl Future<Output = Result<T, TryRecvError>> + OptionalSend {
        async move {
            match Self::select2(rx.recv(), Self::sleep_until(deadline)).await {
                Select2::First(item) => item.ok_or(TryRecvError::Disconnected),
                Select2::Second(()) => Err(TryRecvError::Empty),
            }
        }
    }
}

/// Cancels a future from [`AsyncRuntime::cancellable`].
#[must_use = "dropping the handle cancels the future"]
pub struct CancelHandle<R: AsyncRuntime> {
    sender: Option<<R::Oneshot as Oneshot>::Sender<()>>,
}

impl<R: AsyncRuntime> CancelHandle<R> {
    /// Cancels the future, unless it has completed. Later calls do nothing.
    pub fn cancel(&mut self) {
        self.sender = None;
    }
}

impl<R: AsyncRuntime> Drop for CancelHandle<R> {
    fn drop(&mut self) {
        self.cancel();
    }
}

/// The first of two futures to complete.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Select2<A, B> {
    /// The first one.
    First(A),
    /// The second one.
    Second(B),
}

/// The first of three futures to complete.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Select3<A, B, C> {
    /// The first one.
    First(A),
    /// The second one.
    Second(B),
    /// The third one.
    Third(C),
}

/// The first of four futures to complete.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Select4<A, B, C, D> {
    /// The first one.
    First(A),
    /// The second one.
    Second(B),
    /// The third one.
    Third(C),
    /// The fourth one.
    Fourth(D),
}
