//! Tokio's watch channel, for code that also runs in simulations.
//!
//! Tokio spreads the waiting receivers over eight lists at random, so they wake in an order that no seed decides. In a channel that
//! is created during a [simulation](crate::TokioRuntime::replace_random), they wait in one list instead. Elsewhere, this is Tokio's
//! channel. The methods are those of [`tokio::sync::watch`].

use std::sync::Arc;

use tokio::sync::watch::error::RecvError;
use tokio::sync::{Notify, watch};

/// Replaces the value.
#[derive(Debug)]
pub struct Sender<T> {
    // Fields are dropped in this order, so that a woken receiver finds the channel closed.
    channel: watch::Sender<T>,
    waiters: WaitingReceivers,
}

/// Reads the value, and waits for changes.
#[derive(Debug)]
pub struct Receiver<T> {
    channel: watch::Receiver<T>,
    waiters: Option<Arc<Notify>>,
}

/// The waiting receivers in a simulation. Dropping this wakes them.
#[derive(Debug, Clone)]
struct WaitingReceivers(Option<Arc<Notify>>);

/// A channel with a first value.
pub fn channel<T>(value: T) -> (Sender<T>, Receiver<T>) {
    let sender = Sender::new(value);
    let receiver = sender.subscribe();
    (sender, receiver)
}

impl<T> Sender<T> {
    /// A channel without receivers.
    pub fn new(value: T) -> Self {
        Self {
            channel: watch::Sender::new(value),
            waiters: WaitingReceivers(crate::RANDOM.get().map(|_| Arc::default())),
        }
    }

    /// A receiver that has seen the present value.
    pub fn subscribe(&self) -> Receiver<T> {
        Receiver { channel: self.channel.subscribe(), waiters: self.waiters.0.clone() }
    }

    /// Number of receivers.
    pub fn receiver_count(&self) -> usize {
        self.channel.receiver_count()
    }

    /// Whether there is no receiver.
    pub fn is_closed(&self) -> bool {
        self.channel.is_closed()
    }

    /// The value, under a read lock.
    pub fn borrow(&self) -> watch::Ref<'_, T> {
        self.channel.borrow()
    }

    /// Replaces the value, and returns the previous one.
    pub fn send_replace(&self, mut value: T) -> T {
        self.send_modify(|old| std::mem::swap(old, &mut value));
        value
    }

    /// Changes the value in place.
    pub fn send_modify(&self, modify: impl FnOnce(&mut T)) {
        self.channel.send_modify(modify);
        self.waiters.wake();
    }

    /// Changes the value in place. Receivers are woken only if `modify` returns true.
    pub fn send_if_modified(&self, modify: impl FnOnce(&mut T) -> bool) -> bool {
        let is_modified = self.channel.send_if_modified(modify);
        if is_modified {
            self.waiters.wake();
        }
        is_modified
    }
}

impl<T> Receiver<T> {
    /// The value, under a read lock.
    pub fn borrow(&self) -> watch::Ref<'_, T> {
        self.channel.borrow()
    }

    /// The value, under a read lock. Marks it as seen.
    pub fn borrow_and_update(&mut self) -> watch::Ref<'_, T> {
        self.channel.borrow_and_update()
    }

    /// Marks the value as unseen.
    pub fn mark_changed(&mut self) {
        self.channel.mark_changed();
    }

    /// Marks the value as seen.
    pub fn mark_unchanged(&mut self) {
        self.channel.mark_unchanged();
    }

    /// Whether the value is unseen. Fails if all senders are dropped.
    pub fn has_changed(&self) -> Result<bool, RecvError> {
        self.channel.has_changed()
    }

    /// Waits for an unseen value, and marks it as seen. Fails if all senders are dropped first. Cancellation safe.
    pub async fn changed(&mut self) -> Result<(), RecvError> {
        // A simulation has one thread, so no change can come between the check and the wait.
        while let Some(waiters) = &self.waiters
            && matches!(self.channel.has_changed(), Ok(false))
        {
            waiters.notified().await;
        }
        self.channel.changed().await
    }

    /// Waits for a value that meets a condition. Fails if all senders are dropped first. Cancellation safe.
    pub async fn wait_for(
        &mut self,
        mut condition: impl FnMut(&T) -> bool,
    ) -> Result<watch::Ref<'_, T>, RecvError> {
        while self.waiters.is_some() && !condition(&self.channel.borrow_and_update()) {
            self.changed().await?;
        }
        self.channel.wait_for(condition).await
    }
}

impl<T: Default> Default for Sender<T> {
    fn default() -> Self {
        Self::new(T::default())
    }
}

impl<T> Clone for Sender<T> {
    fn clone(&self) -> Self {
        Self { channel: self.channel.clone(), waiters: self.waiters.clone() }
    }
}

impl<T> Clone for Receiver<T> {
    fn clone(&self) -> Self {
        Self { channel: self.channel.clone(), waiters: self.waiters.clone() }
    }
}

impl WaitingReceivers {
    fn wake(&self) {
        if let Some(waiters) = &self.0 {
            waiters.notify_waiters();
        }
    }
}

impl Drop for WaitingReceivers {
    fn drop(&mut self) {
        self.wake();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::TokioRuntime;

    #[tokio::test]
    async fn in_a_simulation_receivers_wake_in_the_order_in_which_they_wait() {
        let real = TokioRuntime::replace_random(Some(|| 4));
        let sender = Sender::new(0);
        TokioRuntime::replace_random(real);
        let (woken, mut order) = tokio::sync::mpsc::unbounded_channel();
        for number in 0..20 {
            let (mut receiver, woken) = (sender.subscribe(), woken.clone());
            tokio::spawn(async move {
                woken.send((number, receiver.wait_for(|value| *value == 1).await.is_ok())).unwrap();
                woken.send((number, receiver.changed().await.is_ok())).unwrap();
            });
        }
        tokio::task::yield_now().await;
        sender.send_replace(1);
        for number in 0..20 {
            assert_eq!(order.recv().await, Some((number, true)));
        }
        drop(sender);
        for number in 0..20 {
            assert_eq!(order.recv().await, Some((number, false)));
        }
    }
}
