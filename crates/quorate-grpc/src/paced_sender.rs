//! [`PacedSender`]: sends bulk data from the accepting end of a frame stream.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use futures_util::StreamExt as _;

use crate::frame_stream::FrameStream;
use crate::pace::{Pacer, RateProbe, Turn};

/// Maximum bytes without an acknowledgement; the last frame may exceed it. Unread frames take the window of the whole connection.
const UNACKED_BYTES_MAX: usize = 1 << 20;

/// Sends bytes on an accepted [`FrameStream`] no faster than the link carries them, so that other responses do not wait behind them.
///
/// The other end must concatenate the frames, and acknowledge each one with a frame, also an empty one.
pub struct PacedSender {
    stream: FrameStream,
    pace: Pacer,
    turn: Turn,
    unacked: VecDeque<SentFrame>,
    unacked_bytes: usize,
}

enum SentFrame {
    Data(usize),
    Probe(RateProbe),
}

impl PacedSender {
    /// Takes both directions of a frame stream.
    pub fn new(stream: FrameStream) -> Self {
        let (pace, turn, unacked) = Default::default();
        Self { stream, pace, turn, unacked, unacked_bytes: 0 }
    }

    /// Waits until all of `data` is queued. Returns false if the frame stream has ended. If this future is dropped, drop the sender too.
    #[must_use]
    pub async fn send(&mut self, mut data: Bytes) -> bool {
        poll_fn(|cx| self.poll_send(cx, &mut data)).await
    }

    fn poll_send(&mut self, cx: &mut Context<'_>, rest: &mut Bytes) -> Poll<bool> {
        let FrameStream { sender, receiver } = &mut self.stream;
        while let Poll::Ready(acknowledgement) = receiver.poll_next_unpin(cx) {
            match acknowledgement.and_then(|_| self.unacked.pop_front()) {
                Some(SentFrame::Data(size)) => self.unacked_bytes = self.unacked_bytes.saturating_sub(size),
                Some(SentFrame::Probe(probe)) => self.pace.measured(&probe),
                None => return Poll::Ready(false),
            }
        }
        while !rest.is_empty() && self.unacked_bytes < UNACKED_BYTES_MAX {
            let size =
                ready!(self.turn.poll(cx, &self.pace, rest.len().min(sender.frame_size_max()), |probe| {
                    sender.send(Bytes::new());
                    self.unacked.push_back(SentFrame::Probe(probe));
                }));
            let size = size.min(rest.len());
            sender.send(rest.split_to(size));
            self.unacked.push_back(SentFrame::Data(size));
            self.unacked_bytes = self.unacked_bytes.saturating_add(size);
        }
        if rest.is_empty() { Poll::Ready(true) } else { Poll::Pending }
    }
}

impl std::fmt::Debug for PacedSender {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("PacedSender").field("unacked_bytes", &self.unacked_bytes).finish_non_exhaustive()
    }
}
