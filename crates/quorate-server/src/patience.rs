//! How long the writer of a stream waits for its reader.

use std::time::Duration;

use tokio::time::Instant;

/// The time by which a reader may still fall behind a minimum rate. Only the time for which the writer waits counts.
#[derive(Debug)]
pub(crate) struct Patience {
    lag_max: Duration,
    bytes_per_second: u32,
    left: Duration,
    waiting_since: Option<Instant>,
}

impl Patience {
    pub(crate) fn new(lag_max: Duration, bytes_per_second: u32) -> Self {
        Self { lag_max, bytes_per_second, left: lag_max, waiting_since: None }
    }

    /// The writer now waits until the reader has taken so many bytes. Returns the time that the reader has for them.
    pub(crate) fn begin_wait(&mut self, bytes: usize) -> Duration {
        let earned = Duration::from_secs(bytes as u64) / self.bytes_per_second;
        self.left = (self.left + earned).min(self.lag_max);
        self.waiting_since = Some(Instant::now());
        self.left
    }

    pub(crate) fn end_wait(&mut self) {
        let waited = self.waiting_since.take().map_or(Duration::ZERO, |since| since.elapsed());
        self.left = self.left.saturating_sub(waited);
    }

    pub(crate) fn is_exhausted(&self) -> bool {
        self.waiting_since.is_some_and(|since| since.elapsed() >= self.left)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The second in which a reader of so many bytes a second has exhausted the patience, if it does within 100.
    async fn exhausted_after(bytes: usize) -> Option<u64> {
        let mut patience = Patience::new(Duration::from_secs(10), 100);
        for second in 1..100 {
            patience.begin_wait(bytes);
            tokio::time::advance(Duration::from_secs(1)).await;
            if patience.is_exhausted() {
                return Some(second);
            }
            patience.end_wait();
            // The writer's own time.
            tokio::time::advance(Duration::from_secs(60)).await;
            assert!(!patience.is_exhausted());
        }
        None
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_reader_below_the_rate_exhausts_it() {
        assert_eq!(exhausted_after(0).await, Some(10));
        assert_eq!(exhausted_after(50).await, Some(19));
        assert_eq!(exhausted_after(100).await, None);
    }
}
