//! Bounded queues with many senders and one receiver.

use std::error::Error;
use std::fmt;
use std::fmt::{Debug, Display, Formatter};
use std::ops::RangeInclusive;

use crate::{OptionalSend, OptionalSync};

/// Creates bounded queues.
pub trait Mpsc: Sized {
    /// Sends items. The queue stays open while a sender exists.
    type Sender<T: OptionalSend>: MpscSender<Self, T>;
    /// Receives items.
    type Receiver<T: OptionalSend>: MpscReceiver<T>;
    /// A sender that does not keep the queue open.
    type WeakSender<T: OptionalSend>: MpscWeakSender<Self, T>;

    /// Creates a queue with capacity for `buffer` items.
    fn channel<T: OptionalSend>(buffer: usize) -> (Self::Sender<T>, Self::Receiver<T>);

    /// The capacities that [`channel`](Self::channel) supports; by default all.
    fn buffer_size_range() -> RangeInclusive<usize> {
        0..=usize::MAX
    }
}

/// Sends items to a queue.
pub trait MpscSender<MU: Mpsc, T: OptionalSend>: OptionalSend + OptionalSync + Clone {
    /// Waits for capacity, then sends `item`. Returns an error with the item if the receiver is gone.
    ///
    /// If the future is dropped before it completes, the item is not sent.
    fn send(&self, item: T) -> impl Future<Output = Result<(), SendError<T>>> + OptionalSend;

    /// A sender that does not keep the queue open.
    fn downgrade(&self) -> MU::WeakSender<T>;
}

/// Receives items from a queue.
pub trait MpscReceiver<T>: OptionalSend {
    /// Waits for the next item. Returns `None` when all senders are gone and the queue is empty.
    ///
    /// If the future is dropped before it completes, no item is lost.
    fn recv(&mut self) -> impl Future<Output = Option<T>> + OptionalSend;

    /// The next item, without waiting.
    fn try_recv(&mut self) -> Result<T, TryRecvError>;

    /// A receiver that can peek at the next item.
    fn peekable(self) -> PeekableReceiver<Self, T>
    where
        Self: Sized,
        T: OptionalSend,
    {
        PeekableReceiver::new(self)
    }
}

/// A sender that does not keep the queue open.
pub trait MpscWeakSender<MU: Mpsc, T: OptionalSend>: OptionalSend + OptionalSync + Clone {
    /// A sender, unless the queue is already closed.
    fn upgrade(&self) -> Option<MU::Sender<T>>;
}

/// A receiver that can peek at the next item.
pub struct PeekableReceiver<R, T>
where
    R: MpscReceiver<T>,
    T: OptionalSend,
{
    inner: R,
    next: Option<T>,
}

impl<R, T> PeekableReceiver<R, T>
where
    R: MpscReceiver<T>,
    T: OptionalSend,
{
    /// Wraps `inner`.
    pub fn new(inner: R) -> Self {
        Self { inner, next: None }
    }

    /// The next item, without waiting and without removing it.
    pub fn peek(&mut self) -> Result<&T, TryRecvError> {
        let next = match self.next.take() {
            Some(item) => item,
            None => self.inner.try_recv()?,
        };
        Ok(self.next.insert(next))
    }
}

impl<R, T> MpscReceiver<T> for PeekableReceiver<R, T>
where
    R: MpscReceiver<T>,
    T: OptionalSend,
{
    async fn recv(&mut self) -> Option<T> {
        match self.next.take() {
            Some(item) => Some(item),
            None => self.inner.recv().await,
        }
    }

    fn try_recv(&mut self) -> Result<T, TryRecvError> {
        self.next.take().map_or_else(|| self.inner.try_recv(), Ok)
    }
}

/// The receiver is gone. Contains the item that was not sent.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct SendError<T>(pub T);

impl<T> Debug for SendError<T> {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.debug_struct("SendError").finish_non_exhaustive()
    }
}

impl<T> Display for SendError<T> {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.write_str("channel closed")
    }
}

impl<T> Error for SendError<T> {}

/// Why no item was received.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TryRecvError {
    /// The queue is empty.
    Empty,
    /// The queue is empty, and all senders are gone.
    Disconnected,
}

impl Display for TryRecvError {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Empty => "receiving on an empty channel",
            Self::Disconnected => "receiving on a closed channel",
        })
    }
}

impl Error for TryRecvError {}
