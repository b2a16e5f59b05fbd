//! Lets concurrent callers share one request to the leader, if it is sent after all of them have arrived. `reads.rs` says why that matters.

use std::sync::Arc;

use quorate::rt::nonpoison::Mutex;
use tokio::sync::OnceCell;

/// Groups callers into rounds. One round is in flight at a time, and the callers that arrive during it form the next one.
pub(crate) struct SharedRounds<T> {
    /// The round that new callers join. It has not sent its request yet.
    gathering: Mutex<Arc<OnceCell<T>>>,
    /// Held by the round whose request is in flight.
    asking: tokio::sync::Mutex<()>,
}

impl<T: Clone> SharedRounds<T> {
    pub(crate) fn new() -> Self {
        Self { gathering: Mutex::default(), asking: tokio::sync::Mutex::default() }
    }

    /// The result of the `request` of one caller in this round. If that caller is dropped, another one sends its own.
    pub(crate) async fn share<F: Future<Output = T>>(&self, request: impl FnOnce() -> F) -> T {
        let round = self.join();
        let asked = round.get_or_init(|| async {
            let _turn = self.asking.lock().await;
            self.close(&round);
            request().await
        });
        asked.await.clone()
    }

    fn join(&self) -> Arc<OnceCell<T>> {
        self.gathering.lock().clone()
    }

    fn close(&self, round: &Arc<OnceCell<T>>) {
        let mut gathering = self.gathering.lock();
        if Arc::ptr_eq(&gathering, round) {
            *gathering = Arc::default();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_round_that_has_sent_its_request_accepts_no_readers() {
        let rounds = SharedRounds::<()>::new();
        let (first, second) = (rounds.join(), rounds.join());
        assert!(Arc::ptr_eq(&first, &second), "those who come before it asks share a round");
        rounds.close(&first);
        let third = rounds.join();
        assert!(!Arc::ptr_eq(&first, &third), "who comes later must not be given an older answer");
        rounds.close(&second);
        assert!(Arc::ptr_eq(&third, &rounds.join()), "a round is closed once");
    }
}
