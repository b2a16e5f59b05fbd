//! Exponential backoff between the attempts of an operation. Not a stable API.

use std::time::Duration;

/// Pauses that double up to a maximum. To begin again, assign the initial value.
#[derive(Debug, Clone, Copy)]
pub struct Backoff {
    next: Duration,
    max: Duration,
}

impl Backoff {
    /// Begins with the pause `first`.
    pub const fn new(first: Duration, max: Duration) -> Self {
        Self { next: first, max }
    }

    /// The next pause.
    pub fn peek(&self) -> Duration {
        self.next
    }

    /// The pause that follows `count` others.
    pub fn after(&self, count: u32) -> Duration {
        self.next.saturating_mul(2_u32.saturating_pow(count)).min(self.max)
    }

    /// Returns the next pause, and doubles the one after it.
    pub fn advance(&mut self) -> Duration {
        let doubled = self.after(1);
        std::mem::replace(&mut self.next, doubled)
    }

    /// Sleeps for the next pause. A wait that is cancelled does not count.
    pub async fn wait(&mut self) {
        tokio::time::sleep(self.next).await;
        self.advance();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_double_up_to_the_maximum() {
        let mut backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(5));
        assert_eq!([0, 2, u32::MAX].map(|count| backoff.after(count).as_secs()), [1, 4, 5]);
        assert_eq!([(); 5].map(|()| backoff.advance().as_secs()), [1, 2, 4, 5, 5]);
    }
}
