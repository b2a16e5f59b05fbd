//! What a machine gives to a node: disk, network, calendar, random numbers and threads.

pub(crate) mod files;
pub(crate) mod listen;
pub(crate) mod locked;
pub(crate) mod place;
pub(crate) mod probe;
pub(crate) mod security;

use std::io;
use std::time::SystemTime;

use quorate::AsyncRuntime as _;
use quorate::impls::TokioRuntime;

/// The machine of a node. The default is this machine. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub(crate) struct Site {}

#[allow(dead_code)]
impl Site {
    /// The time of the calendar. It may jump; measure durations with Tokio's clock.
    pub(crate) fn now(&self) -> SystemTime {
        SystemTime::now()
    }

    /// A random number.
    pub(crate) fn random(&self) -> u64 {
        rand::random()
    }

    /// Runs work that waits for the disk, or takes long. Fails if the work panics.
    pub(crate) async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> io::Result<T> {
        TokioRuntime::spawn_blocking(work).await
    }
}
