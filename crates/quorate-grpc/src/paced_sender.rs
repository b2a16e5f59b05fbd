//! [`PacedSender`]: sends bulk data from the accepting end of a frame stream.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::task::{Context, Poll};

use bytes::Bytes;
use futures_util::StreamExt as _;

use crate::frame_stream::FrameStream;
use crate::pace::{RateProbe, Turn};

/// Maximum bytes without an acknowledgement; the last frame may exceed it. Unread frames take the window of the whole connection.
const UNACKED_BYTES_MAX: usize = 1 << 20;

/// Sends bytes on an accepted [`FrameStream`] no faster than the link carries them, so that other responses do not wait behind them.
///
/// The other end must concatenate the frames, and acknowledge each one with a frame, also an empty one. The senders on a
/// connection share its rate.
pub struct PacedSender {
    stream: FrameStream,
    turn: Turn,
    unacked: VecDeque<SentFrame>,
    unacked_bytes: usize,
}

enum SentFrame {
    Data(usize),
    Probe(RateProbe),
    /// An empty frame behind this many bytes of all senders.
    Marker(u64),
}

impl PacedSender {
    /// Takes both directions of a frame stream.
    pub fn new(stream: FrameStream) -> Self {
        let (turn, unacked) = Default::default();
        Self { stream, turn, unacked, unacked_bytes: 0 }
    }

    /// Waits until all of `data` is queued. Returns false if the frame stream has ended. If this future is dropped, drop the sender too.
    #[must_use]
    pub async fn send(&mut self, mut data: Bytes) -> bool {
        poll_fn(|cx| self.poll_send(cx, &mut data)).await
    }

    /// Waits for all acknowledgements, or the end of the frame stream. Later senders need these measurements.
    pub async fn finish(mut self) {
        poll_fn(|cx| {
            if self.take_acknowledgements(cx) && !self.unacked.is_empty() {
                Poll::Pending
            } else {
                Poll::Ready(())
            }
        })
        .await;
    }

    /// Returns false if the frame stream has ended.
    fn take_acknowledgements(&mut self, cx: &mut Context<'_>) -> bool {
        while let Poll::Ready(acknowledgement) = self.stream.receiver.poll_next_unpin(cx) {
            let pace = &self.stream.receiver.session.responses;
            match acknowledgement.and_then(|_| self.unacked.pop_front()) {
                Some(SentFrame::Data(size)) => self.unacked_bytes = self.unacked_bytes.saturating_sub(size),
                Some(SentFrame::Probe(probe)) => pace.measured(&probe),
                Some(SentFrame::Marker(bytes)) => pace.arrived(bytes),
                None => return false,
            }
        }
        true
    }

    fn poll_send(&mut self, cx: &mut Context<'_>, rest: &mut Bytes) -> Poll<bool> {
        if !self.take_acknowledgements(cx) {
            return Poll::Ready(false);
        }
        let (sender, pace) = (&self.stream.sender, &self.stream.receiver.session.responses);
        while !rest.is_empty() && self.unacked_bytes < UNACKED_BYTES_MAX {
            let turn = self.turn.poll(cx, pace, rest.len().min(sender.frame_size_max()), |probe| {
                sender.send(Bytes::new());
                self.unacked.push_back(SentFrame::Probe(probe));
            });
            let Poll::Ready(size) = turn.map(|size| size.min(rest.len())) else { break };
            sender.send(rest.split_to(size));
            self.unacked.push_back(SentFrame::Data(size));
            self.unacked_bytes = self.unacked_bytes.saturating_add(size);
        }
        if rest.is_empty() {
            return Poll::Ready(true);
        }
        // The probes that would free the capacity may belong to a sender that was dropped, or whose receiver does not read.
        if let Some(bytes) = pace.blocked_at().filter(|_| self.unacked.is_empty()) {
            sender.send(Bytes::new());
            self.unacked.push_back(SentFrame::Marker(bytes));
        }
        Poll::Pending
    }
}

impl std::fmt::Debug for PacedSender {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("PacedSender").field("unacked_bytes", &self.unacked_bytes).finish_non_exhaustive()
    }
}
