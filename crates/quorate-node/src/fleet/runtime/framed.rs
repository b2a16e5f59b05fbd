//! One end of a frame stream of a [link](super::links). It batches the messages of a driver's round into one frame, or several if large.

use std::mem::take;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use futures_util::StreamExt as _;
use quorate_grpc::FrameStream;
use serde::Serialize;
use tokio::sync::mpsc;

use crate::fleet::model::entry::extend;
use crate::fleet::model::signal::Signal;
use crate::fleet::model::wire::PROTOCOL;

/// Size at which a frame is sent before the round ends.
const FRAME_BYTES: usize = 256 << 10;
/// Maximum frames that are taken from one stream in a round.
const FRAMES_PER_TURN_MAX: usize = 4;

pub(crate) struct Framed {
    end: FramedEnd,
    /// The frame that is being written.
    frame: Vec<u8>,
    /// Raised if frames may have arrived. Each heartbeat of each node causes a round. If that polled all streams, an idle node would cost
    /// the square of the nodes.
    readable: Arc<Signal>,
}

enum FramedEnd {
    Remote(Box<FrameStream>),
    /// Between two replicas of one group on the same node, while the group moves from one to the other. The windows of the link limit the
    /// queues.
    Local(mpsc::UnboundedSender<Bytes>, mpsc::UnboundedReceiver<Bytes>),
}

impl Framed {
    pub(crate) fn new(stream: FrameStream) -> Self {
        Self::with(FramedEnd::Remote(Box::new(stream)))
    }

    fn with(end: FramedEnd) -> Self {
        let readable = Arc::new(Signal::default());
        readable.raise();
        Self { end, frame: Vec::new(), readable }
    }

    /// Both ends of a frame stream within this node.
    pub(crate) fn local() -> (Self, Self) {
        let ((requests, requested), (responses, responded)) =
            (mpsc::unbounded_channel(), mpsc::unbounded_channel());
        let end = |sender, receiver| Self::with(FramedEnd::Local(sender, receiver));
        (end(requests, responded), end(responses, requested))
    }

    /// Bytes that the connection has not taken yet.
    pub(crate) fn queued_bytes(&self) -> usize {
        match &self.end {
            FramedEnd::Remote(stream) => stream.sender.queued_bytes(),
            FramedEnd::Local(..) => 0,
        }
    }

    pub(crate) fn write(&mut self, message: &impl Serialize) {
        if self.frame.is_empty() {
            self.frame.reserve(256);
            self.frame.push(PROTOCOL);
        }
        self.frame = extend(take(&mut self.frame), message);
        if self.frame.len() >= FRAME_BYTES {
            self.flush();
        }
    }

    pub(crate) fn flush(&mut self) {
        if self.frame.is_empty() {
            return;
        }
        let frame = take(&mut self.frame).into();
        match &self.end {
            FramedEnd::Remote(stream) => stream.sender.send(frame),
            // The receiver shows when the other end is gone.
            FramedEnd::Local(sender, _) => drop(sender.send(frame)),
        }
    }

    pub(crate) fn is_readable(&self) -> bool {
        self.readable.is_raised()
    }

    /// Passes on the frames that have arrived, and `None` at the end of the stream. Returns whether there was any.
    pub(crate) fn poll(&mut self, cx: &Context<'_>, mut take: impl FnMut(Option<Bytes>)) -> bool {
        if !self.is_readable() {
            return false;
        }
        self.readable.take(cx);
        let waker = Waker::from(self.readable.clone());
        let cx = &mut Context::from_waker(&waker);
        for count in 0..FRAMES_PER_TURN_MAX {
            let polled = match &mut self.end {
                FramedEnd::Remote(stream) => stream.receiver.poll_next_unpin(cx),
                FramedEnd::Local(_, receiver) => receiver.poll_recv(cx),
            };
            let Poll::Ready(frame) = polled else { return count > 0 };
            let has_ended = frame.is_none();
            take(frame);
            if has_ended {
                break;
            }
        }
        self.readable.keep_raised();
        true
    }
}
