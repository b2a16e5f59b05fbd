//! The async runtime of a node as traits: tasks, time, random numbers, channels and locks.
//!
//! `quorate-rt-tokio` implements [`AsyncRuntime`] for tokio. To use another runtime, implement the trait for it, and
//! run the test suite in [`testing`].
//!
//! Code that is written against the trait runs on any runtime:
//!
//! ```
//! use std::time::Duration;
//!
//! use quorate_rt::AsyncRuntime;
//! use quorate_rt::Oneshot;
//! use quorate_rt::OneshotSender;
//!
//! async fn answer_in_time<Rt: AsyncRuntime>() -> Option<u64> {
//!     let (tx, rx) = Rt::Oneshot::channel();
//!     drop(Rt::spawn(async move { tx.send(42) }));
//!     Rt::timeout(Duration::from_secs(1), rx).await.ok()?.ok()
//! }
//! ```
//!
//! This crate also contains task-local values ([`task_local`](mod@task_local)) and reproducible random numbers
//! ([`deterministic_rng`]). The feature `single-threaded` removes all `Send` and `Sync` bounds.
#![forbid(unsafe_code)]

mod async_runtime;
mod blocking;
mod boxes;
pub mod deterministic_rng;
pub mod instant;
pub mod mpsc;
pub mod mutex;
#[doc(hidden)]
pub mod nonpoison;
pub mod oneshot;
pub mod task_local;
pub mod testing;
pub mod watch;

pub use quorate_core::bounds::{OptionalSend, OptionalSync};

pub use async_runtime::{AsyncRuntime, CancelHandle, Select2, Select3, Select4};
pub use boxes::{BoxAny, BoxAsyncOnceMut, BoxFuture, BoxIterator, BoxMaybeAsyncOnceMut, BoxOnce, BoxStream};
pub use instant::Instant;
pub use mpsc::{Mpsc, MpscReceiver, MpscSender, MpscWeakSender, SendError, TryRecvError};
pub use mutex::{Mutex, OwnedGuard};
pub use oneshot::{Oneshot, OneshotSender};
pub use watch::{RecvError, Watch, WatchReceiver, WatchSender};
