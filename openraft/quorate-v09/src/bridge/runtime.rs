//! The engine's runtime for a runtime of 0.9. Channels and locks are tokio's, which work on any runtime.

use std::convert::Infallible;
use std::marker::PhantomData;
use std::ops::{Add, AddAssign, Sub, SubAssign};
use std::time::Duration;

use quorate_rt_tokio::{TokioMpsc, TokioMutex, TokioOneshot, TokioRuntime, TokioWatch};

use crate::{AsyncRuntime, Instant, OptionalSend};

/// The engine creates a runtime only in its test suites. That one is tokio.
#[derive(Debug)]
pub(crate) struct Runtime<A>(TokioRuntime, PhantomData<A>);

impl<A: AsyncRuntime> quorate::AsyncRuntime for Runtime<A> {
    type JoinError = A::JoinError;
    type JoinHandle<T: OptionalSend + 'static> = A::JoinHandle<T>;
    type Sleep = A::Sleep;
    type Instant = At<A::Instant>;
    type TimeoutError = A::TimeoutError;
    type Timeout<R, T: Future<Output = R> + OptionalSend> = A::Timeout<R, T>;
    type ThreadLocalRng = Random<A::ThreadLocalRng>;
    type Mpsc = TokioMpsc;
    type Watch = TokioWatch;
    type Oneshot = TokioOneshot;
    type Mutex<T: OptionalSend + 'static> = TokioMutex<T>;

    fn spawn<T>(future: T) -> Self::JoinHandle<T::Output>
    where
        T: Future + OptionalSend + 'static,
        T::Output: OptionalSend + 'static,
    {
        A::spawn(future)
    }

    fn sleep(duration: Duration) -> Self::Sleep {
        A::sleep(duration)
    }

    fn sleep_until(deadline: Self::Instant) -> Self::Sleep {
        A::sleep_until(deadline.0)
    }

    fn timeout<R, F: Future<Output = R> + OptionalSend>(
        duration: Duration,
        future: F,
    ) -> Self::Timeout<R, F> {
        A::timeout(duration, future)
    }

    fn timeout_at<R, F: Future<Output = R> + OptionalSend>(
        deadline: Self::Instant,
        future: F,
    ) -> Self::Timeout<R, F> {
        A::timeout_at(deadline.0, future)
    }

    fn is_panic(join_error: &Self::JoinError) -> bool {
        A::is_panic(join_error)
    }

    fn thread_rng() -> Self::ThreadLocalRng {
        Random(A::thread_rng())
    }

    fn new(threads: usize) -> Self {
        Self(TokioRuntime::new(threads), PhantomData)
    }

    fn block_on<F: Future<Output = T>, T>(&mut self, future: F) -> T {
        self.0.block_on(future)
    }
}

/// A generator of `rand` 0.8.
pub(crate) struct Random<R>(R);

impl<R: rand08::Rng> rand::TryRng for Random<R> {
    type Error = Infallible;

    fn try_next_u32(&mut self) -> Result<u32, Infallible> {
        Ok(self.0.next_u32())
    }

    fn try_next_u64(&mut self) -> Result<u64, Infallible> {
        Ok(self.0.next_u64())
    }

    fn try_fill_bytes(&mut self, bytes: &mut [u8]) -> Result<(), Infallible> {
        self.0.fill_bytes(bytes);
        Ok(())
    }
}

/// A point in time of the application's runtime.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct At<I>(pub(crate) I);

impl<I: Instant> quorate::Instant for At<I> {
    fn now() -> Self {
        Self(I::now())
    }
}

impl<I: Instant> Add<Duration> for At<I> {
    type Output = Self;

    fn add(self, duration: Duration) -> Self {
        Self(self.0 + duration)
    }
}

impl<I: Instant> AddAssign<Duration> for At<I> {
    fn add_assign(&mut self, duration: Duration) {
        self.0 += duration;
    }
}

impl<I: Instant> Sub<Duration> for At<I> {
    type Output = Self;

    fn sub(self, duration: Duration) -> Self {
        Self(self.0 - duration)
    }
}

impl<I: Instant> SubAssign<Duration> for At<I> {
    fn sub_assign(&mut self, duration: Duration) {
        self.0 -= duration;
    }
}

impl<I: Instant> Sub for At<I> {
    type Output = Duration;

    fn sub(self, earlier: Self) -> Duration {
        self.0 - earlier.0
    }
}
