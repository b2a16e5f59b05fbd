//! How slowly a client may read.
//!
//! An unread response holds memory and a connection. While there is enough of both, a client only has to read something now and
//! then. While other requests are rejected, it has to keep up a minimum rate.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::time::{Instant, Sleep, sleep};

use super::memory::Memory;

/// Time after which a connection is closed if its client reads nothing of a response.
const STALL_MAX: Duration = Duration::from_secs(60);

/// Minimum rate at which a client reads while others are rejected, in bytes a second. Uploads need the same.
const RATE_MIN: u32 = 32 * 1024;

/// Maximum time by which it may be behind that rate.
const LAG_MAX: Duration = Duration::from_secs(10);

/// Maximum time without output for a client that has closed its sending side, while others are rejected. Most such clients are gone.
const DEPARTED_MAX: Duration = Duration::from_secs(1);

/// Interval at which a waiting write checks these limits.
const CHECK_PERIOD: Duration = Duration::from_secs(1);

/// The pace of the client of one connection.
#[derive(Debug)]
pub(super) struct ClientPace {
    memory: Arc<Memory>,
    /// Time that writes have waited, less the time that their bytes may take.
    lag: Duration,
    /// Since when a write waits for the client, and its next check.
    waiting: Option<(Instant, Pin<Box<Sleep>>)>,
}

impl ClientPace {
    pub(super) fn new(memory: Arc<Memory>) -> Self {
        Self { memory, lag: Duration::ZERO, waiting: None }
    }

    /// Returns the result of a write, or an error if the client is too slow.
    pub(super) fn written(
        &mut self,
        context: &mut Context<'_>,
        result: Poll<io::Result<usize>>,
    ) -> Poll<io::Result<usize>> {
        match result {
            Poll::Ready(Ok(bytes)) => {
                let waited = self.waiting.take().map_or(Duration::ZERO, |(since, _)| since.elapsed());
                let allowed = Duration::from_secs(bytes as u64) / RATE_MIN;
                // A client that was slow for long need not make up for all of it.
                self.lag = self.lag.saturating_add(waited).saturating_sub(allowed).min(LAG_MAX);
                result
            }
            Poll::Ready(Err(_)) => result,
            Poll::Pending => self.wait(LAG_MAX.saturating_sub(self.lag), context).map(Err),
        }
    }

    /// Counts the time until the next write as a stall, because the client has closed its sending side. Fails if that is too long.
    pub(super) fn input_ended(&mut self, context: &mut Context<'_>) -> io::Result<()> {
        match self.wait(DEPARTED_MAX, context) {
            Poll::Ready(error) => Err(error),
            Poll::Pending => Ok(()),
        }
    }

    /// Whether a write waits for the client.
    pub(super) fn is_waiting(&self) -> bool {
        self.waiting.is_some()
    }

    /// `short_max` is the limit while other requests are rejected.
    fn wait(&mut self, short_max: Duration, context: &mut Context<'_>) -> Poll<io::Error> {
        let (since, check) =
            self.waiting.get_or_insert_with(|| (Instant::now(), Box::pin(sleep(CHECK_PERIOD))));
        loop {
            let waited = since.elapsed();
            if waited >= STALL_MAX || (waited >= short_max && self.memory.is_short()) {
                return Poll::Ready(io::Error::new(io::ErrorKind::TimedOut, "the client reads too slowly"));
            }
            ready!(check.as_mut().poll(context));
            check.as_mut().reset(Instant::now() + CHECK_PERIOD);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use tokio::io::{AsyncReadExt as _, AsyncWrite as _};

    use super::*;

    /// The second of the simulated clock in which a client loses its connection, if it does within ten minutes. It reads this many bytes twice a second,
    /// and other clients are rejected from a certain second on.
    async fn closed_after(bytes: usize, short_from: u64) -> Option<u64> {
        let (memory, begun) = (Memory::new(0), Instant::now());
        let (mut server, mut client) = tokio::io::duplex(64 * 1024);
        let mut pace = ClientPace::new(memory.clone());
        let mut write = |context: &mut Context<'_>| {
            let result = Pin::new(&mut server).poll_write(context, &[0; 16 * 1024]);
            pace.written(context, result)
        };
        let reading = async {
            let mut ticks = tokio::time::interval(Duration::from_millis(500));
            while begun.elapsed().as_secs() < 600 {
                ticks.tick().await;
                client.read_exact(&mut vec![0; bytes]).await.unwrap();
                if begun.elapsed().as_secs() >= short_from {
                    memory.note_rejection();
                }
            }
        };
        tokio::select! {
            () = async { while poll_fn(&mut write).await.is_ok() {} } => Some(begun.elapsed().as_secs()),
            () = reading => None,
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_that_reads_nothing_loses_its_connection() {
        assert_eq!(closed_after(0, u64::MAX).await, Some(STALL_MAX.as_secs()));
        assert_eq!(closed_after(0, 0).await, Some(LAG_MAX.as_secs()));
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_client_loses_its_connection_only_while_others_are_rejected() {
        assert_eq!(closed_after(100, u64::MAX).await, None);
        assert_eq!(closed_after(100, 200).await, Some(200));
        assert_eq!(closed_after(RATE_MIN as usize, 0).await, None);
    }
}
