//! Channels that keep only the latest value.

use super::{BRIEF, Suite, join, waits};
use crate::watch::SendError;
use crate::{AsyncRuntime, RecvError, Watch, WatchReceiver, WatchSender};

impl<Rt: AsyncRuntime> Suite<Rt> {
    /// The initial value counts as seen.
    pub async fn test_watch_init_value() {
        let (tx, mut rx) = Rt::Watch::channel(1_u64);
        assert_eq!((sent::<Rt>(&tx), seen::<Rt>(&rx)), (1, 1));
        assert!(waits(rx.changed()).await, "the first value is seen already");
    }

    /// A new value replaces the previous one.
    pub async fn test_watch_overwrite_init_value() {
        let (tx, mut rx) = Rt::Watch::channel(1_u64);
        assert_eq!((tx.send(2), tx.send(3)), (Ok(()), Ok(())));
        assert_eq!((sent::<Rt>(&tx), seen::<Rt>(&rx)), (3, 3));
        assert_eq!(rx.changed().await, Ok(()));
        assert_eq!(*rx.borrow_and_update(), 3, "the latest value counts");
    }

    /// An unseen value is reported before the end of the channel.
    pub async fn test_watch_changed_reports_final_value_before_close() {
        let (tx, mut rx) = Rt::Watch::channel(1_u64);
        assert_eq!(tx.send(2), Ok(()));
        drop(tx);
        assert_eq!((rx.changed().await, seen::<Rt>(&rx)), (Ok(()), 2), "the last value is a change");
        assert!(rx.changed().await.is_err(), "the channel ends after its last value");
    }

    /// Without a receiver, sending returns the value.
    pub async fn test_watch_send_error_no_receiver() {
        let (tx, rx) = Rt::Watch::channel(1_u64);
        let other = rx.clone();
        assert_eq!(tx.receiver_count().unwrap_or(2), 2, "a clone counts as a receiver");
        drop(rx);
        assert_eq!(tx.receiver_count().unwrap_or(1), 1, "a dropped receiver does not count");
        assert_eq!(tx.send(2), Ok(()), "one receiver is enough");
        drop(other);
        assert_eq!(tx.send(3), Err(SendError(3)));
    }

    /// Receivers are notified if the closure returns true.
    pub async fn test_watch_send_if_modified() {
        let (tx, mut rx) = Rt::Watch::channel(1_u64);
        assert!(!tx.send_if_modified(|_| false), "it returns what the closure does");
        assert!(waits(rx.changed()).await, "no notification without a change");
        let modified = tx.send_if_modified(|value| {
            *value += 1;
            true
        });
        assert!(modified, "it returns what the closure does");
        assert_eq!(rx.changed().await, Ok(()));
        assert_eq!(seen::<Rt>(&rx), 2);
    }

    /// Sending an equal value is not a change.
    pub async fn test_watch_send_if_different() {
        let (tx, mut rx) = Rt::Watch::channel(1_u64);
        assert!(!tx.send_if_different(1));
        assert!(waits(rx.changed()).await, "the same value is no change");
        assert!(tx.send_if_different(2));
        assert_eq!(rx.changed().await, Ok(()));
        assert_eq!(seen::<Rt>(&rx), 2);
    }

    /// Sending a value that is not greater is not a change.
    pub async fn test_watch_send_if_greater() {
        let (tx, mut rx) = Rt::Watch::channel(2_u64);
        assert!(!tx.send_if_greater(1) && !tx.send_if_greater(2));
        assert!(waits(rx.changed()).await, "a value that is not greater is no change");
        assert!(tx.send_if_greater(3));
        assert_eq!(rx.changed().await, Ok(()));
        assert_eq!(seen::<Rt>(&rx), 3);
    }

    /// A receiver waits until a condition holds, starting with the current value.
    pub async fn test_watch_wait_until() {
        let (tx, mut rx) = Rt::Watch::channel(1_u64);
        assert_eq!(rx.wait_until(|value| *value == 1).await, Ok(1), "the present value counts");
        let mut other = rx.clone();
        let waiter = Rt::spawn(async move { other.wait_until(|value| value.is_multiple_of(5)).await });
        for value in [2, 3, 5] {
            Rt::sleep(BRIEF).await;
            assert_eq!(tx.send(value), Ok(()));
        }
        assert_eq!(join::<Rt, _>(waiter).await, Ok(5));
        drop(tx);
        assert_eq!(rx.wait_until(|value| *value == 5).await, Ok(5), "the last value still counts");
        assert_eq!(rx.wait_until(|value| *value == 1).await, Err(RecvError(())), "no other can come");
    }

    /// A receiver waits for a minimum value, starting with the current one.
    pub async fn test_watch_wait_until_ge() {
        let (tx, mut rx) = Rt::Watch::channel(3_u64);
        assert_eq!((rx.wait_until_ge(&2).await, rx.wait_until_ge(&3).await), (Ok(3), Ok(3)));
        let mut other = rx.clone();
        let waiter = Rt::spawn(async move { other.wait_until_ge(&6).await });
        for value in [5, 7] {
            Rt::sleep(BRIEF).await;
            assert_eq!(tx.send(value), Ok(()));
        }
        assert_eq!(join::<Rt, _>(waiter).await, Ok(7));
        drop(tx);
        assert_eq!(rx.wait_until_ge(&8).await, Err(RecvError(())), "no greater value can come");
    }

    /// `changed` marks the value as seen, and fails after the last sender is dropped.
    pub async fn test_watch_changed_marks_as_seen() {
        let (tx, mut rx) = Rt::Watch::channel(1_u64);
        assert_eq!(tx.send(2), Ok(()));
        assert_eq!(rx.changed().await, Ok(()));
        assert!(waits(rx.changed()).await, "a change is reported once");
        let other = tx.clone();
        drop(tx);
        assert!(waits(rx.changed()).await, "one sender is enough");
        drop(other);
        assert_eq!(rx.changed().await, Err(RecvError(())), "no other value can come");
    }

    /// `changed` returns immediately for an unseen value. Otherwise, the next value wakes the receiver.
    pub async fn test_watch_changed_returns_immediately_when_unseen() {
        let (tx, mut rx) = Rt::Watch::channel(1_u64);
        assert_eq!(tx.send(2), Ok(()));
        assert!(!waits(rx.changed()).await, "there is a value that was not seen");
        let waiter = Rt::spawn(async move {
            let changed = rx.changed().await;
            (changed, seen::<Rt>(&rx))
        });
        Rt::sleep(BRIEF).await;
        assert_eq!(tx.send(3), Ok(()));
        assert_eq!(join::<Rt, _>(waiter).await, (Ok(()), 3));
    }

    /// `borrow_and_update` marks the value as seen.
    pub async fn test_watch_borrow_and_update_marks_seen() {
        let (tx, mut rx) = Rt::Watch::channel(1_u64);
        assert_eq!(tx.send(2), Ok(()));
        assert_eq!(*rx.borrow_and_update(), 2);
        assert!(waits(rx.changed()).await, "the value was seen");
    }

    /// `borrow_watched` does not mark the value as seen.
    pub async fn test_watch_multiple_borrow_then_changed() {
        let (tx, mut rx) = Rt::Watch::channel(1_u64);
        assert_eq!(tx.send(2), Ok(()));
        assert_eq!((seen::<Rt>(&rx), seen::<Rt>(&rx)), (2, 2));
        assert!(!waits(rx.changed()).await, "the value is still to be reported");
        assert!(waits(rx.changed()).await, "a change is reported once");
    }

    /// Each receiver is notified of each change. A clone has seen what the original had.
    pub async fn test_watch_multiple_receivers() {
        let (tx, mut first) = Rt::Watch::channel(1_u64);
        let mut second = first.clone();
        assert_eq!(tx.send(2), Ok(()));
        assert_eq!((first.changed().await, second.changed().await), (Ok(()), Ok(())));
        assert_eq!((seen::<Rt>(&first), seen::<Rt>(&second)), (2, 2));
        assert_eq!(tx.clone().send(3), Ok(()));
        assert_eq!(*first.borrow_and_update(), 3);
        assert!(!waits(second.changed()).await, "what one has seen, the other has not");
        assert!(waits(first.clone().changed()).await, "a clone has seen what the receiver had");
    }

    /// A new receiver has seen the current value, and is notified of the next.
    pub async fn test_watch_subscribe() {
        let (tx, rx) = Rt::Watch::channel(1_u64);
        assert_eq!(tx.send(2), Ok(()));
        drop(rx);
        let mut late = tx.subscribe();
        assert_eq!(seen::<Rt>(&late), 2);
        assert!(waits(late.changed()).await, "a new receiver has seen the present value");
        assert_eq!(tx.send(3), Ok(()));
        assert_eq!(late.changed().await, Ok(()));
        assert_eq!(seen::<Rt>(&late), 3);
    }

    /// Alternating `borrow_and_update` and `changed` never misses the final value.
    pub async fn test_watch_wait_loop_pattern() {
        const LAST: u64 = 100;
        let (tx, mut rx) = Rt::Watch::channel(0_u64);
        let sender = Rt::spawn(async move {
            for value in 1..=LAST {
                if value.is_multiple_of(25) {
                    Rt::sleep(BRIEF).await;
                }
                assert_eq!(tx.send(value), Ok(()));
            }
            tx
        });
        let mut latest = *rx.borrow_and_update();
        while latest < LAST {
            assert_eq!(rx.changed().await, Ok(()));
            let value = *rx.borrow_and_update();
            assert!(value > latest, "values follow each other");
            latest = value;
        }
        drop(join::<Rt, _>(sender).await);
    }
}

/// The value as the receiver sees it. The reference is dropped immediately, since it may hold a lock.
fn seen<Rt: AsyncRuntime>(rx: &<Rt::Watch as Watch>::Receiver<u64>) -> u64 {
    *rx.borrow_watched()
}

/// The value as the sender sees it.
fn sent<Rt: AsyncRuntime>(tx: &<Rt::Watch as Watch>::Sender<u64>) -> u64 {
    *tx.borrow_watched()
}
