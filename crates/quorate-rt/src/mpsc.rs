//! Bounded queues with many senders and one receiver.

use std::collections::VecDeque;
use std::error::Error;
use std::fmt;
use std::fmt::{Debug, Display, Formatter};
use std::ops::RangeInclusive;
use std::sync::Arc;

use crate::nonpoison::Mutex;
use crate::{AsyncRuntime, CancelHandle, OptionalSend, OptionalSync, Watch, WatchReceiver, WatchSender};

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

    /// A receiver that never makes senders wait for long: a task moves their items to a buffer without a limit, in order.
    fn with_unbounded_buffer<Rt: AsyncRuntime>(self) -> BufferedReceiver<Rt, T>
    where
        Self: Sized + 'static,
        T: OptionalSend + 'static,
    {
        BufferedReceiver::new(self)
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

    /// Waits for the next item, without removing it. Returns `None` at the end of the queue.
    ///
    /// If the future is dropped before it completes, no item is lost.
    pub async fn peek(&mut self) -> Option<&T> {
        self.next = self.recv().await;
        self.next.as_ref()
    }

    /// The next item, without waiting and without removing it.
    pub fn try_peek(&mut self) -> Result<&T, TryRecvError> {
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

/// The result of [`MpscReceiver::with_unbounded_buffer`]. Dropping it ends its task, which closes the queue.
pub struct BufferedReceiver<Rt: AsyncRuntime, T: OptionalSend + 'static> {
    /// Shared with the task, until the queue has ended.
    buffer: Arc<Mutex<VecDeque<T>>>,
    arrivals: <Rt::Watch as Watch>::Receiver<()>,
    _task: CancelHandle<Rt>,
}

impl<Rt: AsyncRuntime, T: OptionalSend + 'static> BufferedReceiver<Rt, T> {
    fn new(mut queue: impl MpscReceiver<T> + 'static) -> Self {
        let buffer = Arc::new(Mutex::new(VecDeque::new()));
        let (filled, (arrived, arrivals)) = (buffer.clone(), Rt::Watch::channel(()));
        let (_task, fill) = Rt::cancellable(async move {
            while let Some(item) = queue.recv().await {
                filled.lock().push_back(item);
                // The receiver may be gone.
                let _ = arrived.send(());
            }
            // Before `arrived`, so that `try_recv` reports the end once `recv` has.
            drop(filled);
        });
        drop(Rt::spawn(fill));
        Self { buffer, arrivals, _task }
    }
}

impl<Rt: AsyncRuntime, T: OptionalSend + 'static> MpscReceiver<T> for BufferedReceiver<Rt, T> {
    async fn recv(&mut self) -> Option<T> {
        while self.buffer.lock().is_empty() && self.arrivals.changed().await.is_ok() {}
        self.try_recv().ok()
    }

    fn try_recv(&mut self) -> Result<T, TryRecvError> {
        // Read first: the task may add its last item and end at any time.
        let has_ended = Arc::get_mut(&mut self.buffer).is_some();
        self.buffer.lock().pop_front().ok_or(if has_ended {
            TryRecvError::Disconnected
        } else {
            TryRecvError::Empty
        })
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
