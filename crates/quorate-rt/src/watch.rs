//! Channels that keep only the latest value.

use std::error::Error;
use std::fmt;
use std::fmt::{Debug, Display, Formatter};
use std::ops::Deref;

use crate::{OptionalSend, OptionalSync};

/// Creates channels that keep only the latest value.
pub trait Watch: Sized {
    /// Replaces the value.
    type Sender<T: OptionalSend + OptionalSync>: WatchSender<Self, T>;
    /// Reads the value and waits for changes.
    type Receiver<T: OptionalSend + OptionalSync>: WatchReceiver<Self, T>;
    /// A reference to the value.
    ///
    /// Preferably a snapshot of the value, so that senders do not wait for it. If it holds a lock, the node stops while
    /// an application holds a reference to its metrics.
    type Ref<'a, T: OptionalSend + 'a>: Deref<Target = T> + 'a;

    /// Creates a channel with the value `init`, which its receiver has already seen.
    fn channel<T: OptionalSend + OptionalSync>(init: T) -> (Self::Sender<T>, Self::Receiver<T>);
}

/// Replaces the value of a channel.
pub trait WatchSender<W: Watch, T: OptionalSend + OptionalSync>: OptionalSend + Clone {
    /// Replaces the value, or returns it if no receiver is left.
    fn send(&self, value: T) -> Result<(), SendError<T>>;

    /// Lets `modify` change the value, and returns its result. Receivers are notified if it returns true.
    fn send_if_modified<F>(&self, modify: F) -> bool
    where
        F: FnOnce(&mut T) -> bool;

    /// The current value.
    fn borrow_watched(&self) -> W::Ref<'_, T>;

    /// Creates a receiver that has seen the current value.
    fn subscribe(&self) -> W::Receiver<T>;

    /// Number of receivers, if the channel counts them. A node then publishes only the metrics that are read.
    fn receiver_count(&self) -> Option<usize> {
        None
    }

    /// Replaces the value if `value` is different. Returns whether it did.
    fn send_if_different(&self, value: T) -> bool
    where
        T: PartialEq,
    {
        self.send_if_modified(|current| {
            let differs = *current != value;
            if differs {
                *current = value;
            }
            differs
        })
    }

    /// Replaces the value if `value` is greater. Returns whether it did.
    fn send_if_greater(&self, value: T) -> bool
    where
        T: PartialOrd,
    {
        self.send_if_modified(|current| {
            let greater = value > *current;
            if greater {
                *current = value;
            }
            greater
        })
    }
}

/// Reads the value of a channel and waits for changes.
pub trait WatchReceiver<W: Watch, T: OptionalSend + OptionalSync>:
    OptionalSend + OptionalSync + Clone
{
    /// Waits for an unseen value and marks it as seen. Returns an error when all senders are gone.
    fn changed(&mut self) -> impl Future<Output = Result<(), RecvError>> + OptionalSend;

    /// The current value.
    fn borrow_watched(&self) -> W::Ref<'_, T>;

    /// The current value. Marks it as seen.
    fn borrow_and_update(&mut self) -> W::Ref<'_, T>;

    /// Waits until the value is at least `least`; the current one counts. Returns an error when all senders are gone.
    fn wait_until_ge(&mut self, least: &T) -> impl Future<Output = Result<T, RecvError>> + OptionalSend
    where
        T: PartialOrd + Clone,
    {
        self.wait_until(move |value| value >= least)
    }

    /// Waits until `condition` holds; the current value counts. Returns an error when all senders are gone.
    fn wait_until<F>(&mut self, condition: F) -> impl Future<Output = Result<T, RecvError>> + OptionalSend
    where
        T: Clone,
        F: Fn(&T) -> bool + OptionalSend,
    {
        async move {
            loop {
                let met = {
                    let value = self.borrow_and_update();
                    condition(&value).then(|| value.clone())
                };
                if let Some(value) = met {
                    return Ok(value);
                }
                self.changed().await?;
            }
        }
    }
}

/// No receiver is left. Contains the value that was not sent.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct SendError<T>(pub T);

impl<T> Debug for SendError<T> {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.debug_struct("SendError").finish_non_exhaustive()
    }
}

impl<T> Display for SendError<T> {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.write_str("watch channel closed")
    }
}

impl<T> Error for SendError<T> {}

/// All senders are gone.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RecvError(pub ());

impl Display for RecvError {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.write_str("watch channel closed")
    }
}

impl Error for RecvError {}
