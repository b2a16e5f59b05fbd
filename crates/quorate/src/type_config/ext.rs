//! Convenience methods for the runtime of a type config.

use std::error::Error;
use std::io;
use std::time::Duration;

use futures_util::{Stream, stream};

use super::RaftTypeConfig;
use super::alias::{
    AsyncRuntimeOf, CancelHandleOf, ErrorSourceOf, InstantOf, JoinHandleOf, MpscOf, MpscReceiverOf,
    MpscSenderOf, MutexOf, OneshotOf, OneshotReceiverOf, OneshotSenderOf, SleepOf, TimeoutOf, WatchOf,
    WatchReceiverOf, WatchSenderOf,
};
use crate::base::{OptionalSend, OptionalSync};
use crate::errors::ErrorSource;
use crate::runtime::{
    AsyncRuntime, Instant, Mpsc, MpscReceiver, Mutex, Oneshot, Select2, Select3, Select4, Watch,
};

/// Convenience methods for the runtime of a type config.
pub trait TypeConfigExt: RaftTypeConfig {
    /// The current instant.
    fn now() -> InstantOf<Self> {
        InstantOf::<Self>::now()
    }

    /// Completes after `duration`.
    #[track_caller]
    fn sleep(duration: Duration) -> SleepOf<Self> {
        AsyncRuntimeOf::<Self>::sleep(duration)
    }

    /// Lets other tasks run, by sleeping for a nanosecond.
    #[track_caller]
    fn yield_now() -> SleepOf<Self> {
        Self::sleep(Duration::from_nanos(1))
    }

    /// Completes at `deadline`.
    #[track_caller]
    fn sleep_until(deadline: InstantOf<Self>) -> SleepOf<Self> {
        AsyncRuntimeOf::<Self>::sleep_until(deadline)
    }

    /// Runs `future` with a timeout.
    #[track_caller]
    fn timeout<R, F: Future<Output = R> + OptionalSend>(
        duration: Duration,
        future: F,
    ) -> TimeoutOf<Self, R, F> {
        AsyncRuntimeOf::<Self>::timeout(duration, future)
    }

    /// Runs `future` with a deadline.
    #[track_caller]
    fn timeout_at<R, F: Future<Output = R> + OptionalSend>(
        deadline: InstantOf<Self>,
        future: F,
    ) -> TimeoutOf<Self, R, F> {
        AsyncRuntimeOf::<Self>::timeout_at(deadline, future)
    }

    /// Like [`AsyncRuntime::select2`].
    fn select2<A, B>(a: A, b: B) -> impl Future<Output = Select2<A::Output, B::Output>> + OptionalSend
    where
        A: Future + OptionalSend,
        B: Future + OptionalSend,
    {
        AsyncRuntimeOf::<Self>::select2(a, b)
    }

    /// Like [`AsyncRuntime::select3`].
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
        AsyncRuntimeOf::<Self>::select3(a, b, c)
    }

    /// Like [`AsyncRuntime::select4`].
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
        AsyncRuntimeOf::<Self>::select4(a, b, c, d)
    }

    /// Like [`AsyncRuntime::cancellable_by`].
    fn cancellable_by<F, Cancel>(
        future: F,
        cancel: Cancel,
    ) -> impl Future<Output = Option<F::Output>> + OptionalSend
    where
        F: Future + OptionalSend,
        Cancel: Future + OptionalSend,
    {
        AsyncRuntimeOf::<Self>::cancellable_by(future, cancel)
    }

    /// Like [`AsyncRuntime::cancellable`].
    fn cancellable<F: Future + OptionalSend>(
        future: F,
    ) -> (CancelHandleOf<Self>, impl Future<Output = Option<F::Output>> + OptionalSend) {
        AsyncRuntimeOf::<Self>::cancellable(future)
    }

    /// Creates a channel for a single value.
    fn oneshot<T: OptionalSend>() -> (OneshotSenderOf<Self, T>, OneshotReceiverOf<Self, T>) {
        OneshotOf::<Self>::channel()
    }

    /// Creates a queue for up to `buffer` items.
    fn mpsc<T: OptionalSend>(buffer: usize) -> (MpscSenderOf<Self, T>, MpscReceiverOf<Self, T>) {
        MpscOf::<Self>::channel(buffer)
    }

    /// Converts a queue to a stream, which ends when the queue is closed.
    fn mpsc_to_stream<T: OptionalSend>(rx: MpscReceiverOf<Self, T>) -> impl Stream<Item = T> {
        stream::unfold(rx, |mut rx| async move { rx.recv().await.map(|item| (item, rx)) })
    }

    /// Creates a channel that keeps only the latest value.
    fn watch_channel<T: OptionalSend + OptionalSync>(
        init: T,
    ) -> (WatchSenderOf<Self, T>, WatchReceiverOf<Self, T>) {
        WatchOf::<Self>::channel(init)
    }

    /// Creates a lock that may be held across an await.
    fn mutex<T: OptionalSend>(value: T) -> MutexOf<Self, T> {
        MutexOf::<Self, T>::new(value)
    }

    /// Spawns a task.
    #[track_caller]
    fn spawn<T>(future: T) -> JoinHandleOf<Self, T::Output>
    where
        T: Future + OptionalSend + 'static,
        T::Output: OptionalSend + 'static,
    {
        AsyncRuntimeOf::<Self>::spawn(future)
    }

    /// Runs `future` to completion on a new runtime, and blocks the calling thread.
    fn run<F, T>(future: F) -> T
    where
        F: Future<Output = T>,
    {
        AsyncRuntimeOf::<Self>::run(future)
    }

    /// Like [`AsyncRuntime::spawn_blocking`].
    fn spawn_blocking<F, T>(f: F) -> impl Future<Output = Result<T, io::Error>> + Send
    where
        F: FnOnce() -> T + Send + 'static,
        T: Send + 'static,
    {
        AsyncRuntimeOf::<Self>::spawn_blocking(f)
    }

    /// Creates the cause of an error from a text.
    fn err_from_string(text: impl ToString) -> ErrorSourceOf<Self> {
        ErrorSourceOf::<Self>::from_string(text)
    }

    /// Creates the cause of an error from another error.
    fn err_from_error<E: Error + 'static>(error: &E) -> ErrorSourceOf<Self> {
        ErrorSourceOf::<Self>::from_error(error)
    }
}

impl<T: RaftTypeConfig> TypeConfigExt for T {}
