//! [`FrameStream`]: an ordered, two-way stream of frames between two members.
//!
//! A frame stream is one gRPC stream. HTTP/2 takes frames straight from the sender's queue, and the receiver reads straight from
//! HTTP/2, so its flow control reaches from one application to the other. The task of a frame stream only cleans up.

use std::collections::VecDeque;
use std::fmt;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, MutexGuard, Weak};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{self, FutureExt as _};
use futures_util::task::AtomicWaker;
use futures_util::{Stream, StreamExt as _};
use quorate::impls::TokioRuntime;
use quorate::rt::nonpoison::Mutex;
use quorate::{AsyncRuntime as _, RaftTypeConfig};
use tokio::sync::{Notify, oneshot};
use tonic::{Code, Request, Streaming};

use crate::admission::{AcceptedConnection, RequestKind};
use crate::error::{CallError, CallRefusal, TransportError};
use crate::identity::PeerAddress;
use crate::inner::TransportInner;
use crate::peer::{Lane, PeerConnection};
use crate::transport::Transport;
use crate::wire;

/// Maximum bytes in the queue of a [`FrameSender`]: 256 MiB. More break the frame stream.
pub const FRAME_QUEUE_MAX: usize = 256 * 1024 * 1024;

/// Minimum bytes of a batch: the frames that HTTP/2 takes from the queue at once, and sends in one DATA frame. Smaller ones are padded.
///
/// `h2` closes a connection that has too many unread DATA frames of under 256 bytes, long before flow control stops the sender. A
/// buffer at the receiver would only delay that. The headers of a padded frame add at least 7 bytes.
const BATCH_BYTES_MIN: usize = 249;

/// The headers of the request that opens a frame stream.
const KIND: &str = "pipe-kind";
const LANE: &str = "pipe-lane";

/// One end of an ordered, two-way stream of frames. See [`Transport::open_frame_stream`].
///
/// Frames arrive in order and without gaps until the frame stream breaks. It breaks when its connection is closed or
/// [replaced](Transport::renew_connections), and at the first frame from a node that was removed from the cluster. Dropping both
/// halves ends it: the other end still gets the frames that were sent.
#[derive(Debug)]
pub struct FrameStream {
    /// Sends frames to the other end.
    pub sender: FrameSender,
    /// Receives its frames.
    pub receiver: FrameReceiver,
}

/// The sending half of a [`FrameStream`]. Dropping it ends the other end's receiver, after the queued frames.
pub struct FrameSender {
    shared: Arc<FrameStreamState>,
    frame_size_max: usize,
}

/// The receiving half of a [`FrameStream`]: a stream that ends when the frame stream breaks, or the other end drops its sender.
///
/// While it is not polled, frames queue up at the sender, after about 2 MiB. After it is dropped, they are discarded. A frame
/// may share its memory with its neighbours; copy a small part that is kept for long.
pub struct FrameReceiver {
    /// The frames, and where they go when this half has ended.
    open: Option<(Frames, oneshot::Sender<Frames>)>,
    shared: Arc<FrameStreamState>,
    pub(crate) session: Arc<AcceptedConnection>,
    // Weak, so that a frame stream does not keep a stopped node alive.
    inner: Weak<TransportInner>,
}

type Frames = Streaming<wire::Frame>;

/// What the parts of one end share.
#[derive(Default)]
struct FrameStreamState {
    queue: Mutex<FrameQueue>,
    is_broken: AtomicBool,
    outbound: AtomicWaker,
    receiver: AtomicWaker,
    /// Tells the task of the frame stream that it is broken.
    broke: Notify,
}

#[derive(Default)]
struct FrameQueue {
    frames: VecDeque<Bytes>,
    bytes: usize,
    /// Bytes that were taken since the queue was last empty.
    batch_bytes: usize,
    /// Whether further frames are discarded.
    is_closed: bool,
}

/// The queued frames, as HTTP/2 takes them.
pub(crate) struct OutboundFrames {
    shared: Arc<FrameStreamState>,
    _alive: oneshot::Sender<()>,
}

/// An end of a frame stream that cannot receive yet.
pub(crate) struct Opening {
    sender: FrameSender,
    session: Arc<AcceptedConnection>,
    /// Closed when HTTP/2 has dropped the [`OutboundFrames`].
    sent: oneshot::Receiver<()>,
}

impl Transport {
    /// Opens a frame stream to a member, on the connection of `lane`. `kind` names its purpose. Returns once the member's
    /// [handler](crate::CallHandler::accept_frame_stream) has accepted it.
    ///
    /// Frames from this end are paced like all requests, so that they do not delay heartbeats on a slow link. Those from the
    /// other end are not. So open a frame stream at the end that sends most, or use a [`PacedSender`](crate::PacedSender).
    ///
    /// # Errors
    /// If the member cannot be reached within `ttl`, or refuses. A member whose version has no frame streams refuses with
    /// [`CallRefusal::UnknownKind`].
    pub async fn open_frame_stream<C>(
        &self,
        target: &C::NodeId,
        node: &C::Node,
        kind: u32,
        lane: Lane,
        ttl: Duration,
    ) -> Result<FrameStream, CallError>
    where
        C: RaftTypeConfig,
        C::Node: PeerAddress,
    {
        let open = |mut link: PeerConnection| async move {
            let (opening, outbound) = Opening::new(Arc::clone(&link.session));
            let mut request = Request::new(outbound);
            request.metadata_mut().insert(KIND, kind.into());
            request.metadata_mut().insert(LANE, u32::from(lane == Lane::Bulk).into());
            let response = link.client.pipe(request).await.map_err(|status| match status.code() {
                Code::Unimplemented => TransportError::Refused(CallRefusal::UnknownKind { kind }).to_status(),
                _ => status,
            })?;
            Ok(response.map(|frames| opening.finish(frames, &self.inner, link.retired())))
        };
        Ok(self.peer::<C>(target, node).request(lane, ttl, open).await?)
    }
}

/// Reads the kind and the lane from the request that opens a frame stream.
pub(crate) fn read_head<T>(request: &Request<T>) -> Result<(u32, Lane), TransportError> {
    let number = |name| request.metadata().get(name)?.to_str().ok()?.parse::<u32>().ok();
    match (number(KIND), number(LANE)) {
        (Some(kind), Some(0)) => Ok((kind, Lane::Control)),
        (Some(kind), Some(1)) => Ok((kind, Lane::Bulk)),
        _ => Err(TransportError::Malformed { what: "a frame stream without a valid kind and lane".into() }),
    }
}

impl FrameSender {
    /// Queues a frame, without blocking. It is lost if the frame stream is broken.
    ///
    /// A frame above [`frame_size_max`](Self::frame_size_max) breaks the frame stream, and so does a queue above [`FRAME_QUEUE_MAX`].
    /// Hold frames back by [`queued_bytes`](Self::queued_bytes).
    pub fn send(&self, frame: Bytes) {
        let mut queue = self.shared.lock();
        if queue.is_closed {
            return;
        }
        let (size, queued) = (frame.len(), queue.bytes.saturating_add(frame.len()));
        if size > self.frame_size_max || queued > FRAME_QUEUE_MAX {
            drop(queue);
            let size_max = self.frame_size_max;
            tracing::warn!(
                size,
                size_max,
                queued,
                "closing a frame stream: a frame or its queue is too large"
            );
            return self.shared.cut();
        }
        queue.bytes = queued;
        queue.frames.push_back(frame);
        drop(queue);
        self.shared.outbound.wake();
    }

    /// Bytes of the frames that the connection has not taken yet. 0 if the frame stream is broken.
    pub fn queued_bytes(&self) -> usize {
        self.shared.lock().bytes
    }

    /// Maximum size of a frame in bytes: the smaller [`message_size_max`](crate::TransportOptions::message_size_max) of the
    /// two ends.
    pub fn frame_size_max(&self) -> usize {
        self.frame_size_max
    }
}

impl Drop for FrameSender {
    fn drop(&mut self) {
        self.shared.lock().is_closed = true;
        self.shared.outbound.wake();
    }
}

impl Stream for FrameReceiver {
    type Item = Bytes;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Bytes>> {
        let this = &mut *self;
        let Some((frames, _)) = &mut this.open else { return Poll::Ready(None) };
        this.shared.receiver.register(cx.waker());
        if !this.shared.is_broken.load(Ordering::Acquire) {
            match ready!(frames.poll_next_unpin(cx)) {
                Some(Ok(frame)) if this.is_admitted() => return Poll::Ready(Some(frame.data)),
                Some(_) => this.shared.cut(),
                None => {}
            }
        }
        this.end();
        Poll::Ready(None)
    }
}

impl FrameReceiver {
    /// A frame stream lasts for long, so each frame is judged like a request.
    fn is_admitted(&self) -> bool {
        let inner = self.inner.upgrade();
        inner.is_some_and(|inner| inner.admission.admit_request(&self.session, RequestKind::Raft).is_ok())
    }

    fn end(&mut self) {
        if let Some((frames, unread)) = self.open.take() {
            drop(unread.send(frames));
        }
    }
}

impl Drop for FrameReceiver {
    fn drop(&mut self) {
        self.end();
    }
}

impl Opening {
    pub(crate) fn new(session: Arc<AcceptedConnection>) -> (Self, OutboundFrames) {
        let (shared, (alive, sent)) = (Arc::<FrameStreamState>::default(), oneshot::channel());
        let sender = FrameSender { shared: Arc::clone(&shared), frame_size_max: session.message_size_max };
        (Self { sender, session, sent }, OutboundFrames { shared, _alive: alive })
    }

    /// Returns the frame stream that receives `frames`. It breaks when `retired` completes.
    pub(crate) fn finish(
        self,
        frames: Frames,
        inner: &Arc<TransportInner>,
        retired: impl Future<Output = ()> + Send + 'static,
    ) -> FrameStream {
        let Self { sender, session, sent } = self;
        let (shared, (end, unread)) = (Arc::clone(&sender.shared), oneshot::channel());
        TokioRuntime::spawn(clean_up(Arc::clone(&shared), unread, sent, retired));
        let receiver =
            FrameReceiver { open: Some((frames, end)), shared, session, inner: Arc::downgrade(inner) };
        FrameStream { sender, receiver }
    }
}

/// Breaks the frame stream when its connection is retired, and discards the frames that arrive after the receiver has ended.
///
/// Unread frames would block the other end's half of the stream. With both halves blocked, the stream would stay open, and hold
/// a part of the connection's window, for as long as the connection lasts.
async fn clean_up(
    shared: Arc<FrameStreamState>,
    unread: oneshot::Receiver<Frames>,
    sent: oneshot::Receiver<()>,
    retired: impl Future<Output = ()>,
) {
    let sent = sent.map(drop).shared();
    let discarded = async {
        let Ok(mut frames) = unread.await else { return };
        while let Some(Ok(_)) = frames.next().await {}
    };
    let broken = async {
        tokio::select! {
            biased;
            () = shared.broke.notified() => {}
            () = retired => shared.cut(),
        }
        sent.clone().await;
    };
    tokio::select! {
        biased;
        () = broken => {}
        _ = future::join(discarded, sent.clone()) => {}
    }
}

impl FrameStreamState {
    /// Breaks the frame stream.
    fn cut(&self) {
        self.discard_queue();
        self.is_broken.store(true, Ordering::Release);
        self.outbound.wake();
        self.receiver.wake();
        self.broke.notify_one();
    }

    fn discard_queue(&self) {
        *self.lock() = FrameQueue { is_closed: true, ..FrameQueue::default() };
    }

    fn lock(&self) -> MutexGuard<'_, FrameQueue> {
        self.queue.lock()
    }
}

impl Stream for OutboundFrames {
    type Item = wire::Frame;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<wire::Frame>> {
        self.shared.outbound.register(cx.waker());
        let mut queue = self.shared.lock();
        match queue.frames.pop_front() {
            Some(data) => {
                queue.bytes = queue.bytes.saturating_sub(data.len());
                queue.batch_bytes = queue.batch_bytes.saturating_add(data.len());
                let mut padding = Bytes::from_static(&[0; BATCH_BYTES_MIN]);
                padding.truncate(match queue.frames.is_empty() {
                    true => BATCH_BYTES_MIN.saturating_sub(std::mem::take(&mut queue.batch_bytes)),
                    false => 0,
                });
                Poll::Ready(Some(wire::Frame { data, padding }))
            }
            None if queue.is_closed => Poll::Ready(None),
            None => Poll::Pending,
        }
    }
}

impl Drop for OutboundFrames {
    fn drop(&mut self) {
        self.shared.discard_queue();
    }
}

impl fmt::Debug for FrameSender {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FrameSender").field("queued_bytes", &self.queued_bytes()).finish_non_exhaustive()
    }
}

impl fmt::Debug for FrameReceiver {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FrameReceiver").field("peer", &self.session.peer.node_id).finish_non_exhaustive()
    }
}
