//! Sends requests no faster than the link carries them.
//!
//! TCP fills every buffer in the network. With 4 MB in the buffers in front of a link of 1 Mbit/s, a heartbeat, a vote or a
//! ping takes half a minute, even on a connection of its own. So a connection sends requests in pieces, and limits the bytes
//! in flight. An empty request behind them, a probe, measures how long they take: the delay of the link, and the time for
//! which they wait for each other. While they hardly wait, the limit doubles. Otherwise, it becomes what the link has carried.

use std::pin::Pin;
use std::sync::{Arc, MutexGuard};
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use bytes::Bytes;
use http_body::Frame;
use quorate::network::Progress;
use quorate::rt::nonpoison::Mutex;
use tokio::time::{Instant, Sleep, sleep_until};
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::{Service, http};
use tonic::transport::Channel;

use crate::wire;

/// Initial and minimum limit of bytes in flight.
const WINDOW_MIN: usize = 16 * 1024;
/// Maximum limit of bytes in flight. The receiver accepts no more unread data on a connection.
pub(crate) const WINDOW_MAX: usize = 8 * 1024 * 1024;
/// Number of pieces in flight.
const PIECES: usize = 8;
/// How long data should wait for other data on a link in full use.
const QUEUE_TIME: Duration = Duration::from_millis(100);
/// If data waits for less than this, the link carries more.
const QUEUE_TIME_MIN: Duration = Duration::from_millis(25);
/// Shorter pauses between pieces are left out, because timers are no more precise.
const PAUSE_MIN: Duration = Duration::from_millis(2);
/// Maximum time over which the pieces of one window are spread. A probe that met a partition or a paused peer has taken seconds, and
/// the next data would otherwise crawl over a healthy link.
const SPREAD_MAX: Duration = Duration::from_millis(400);
/// Minimum time between two probes, unless the limit is near.
const PROBE_INTERVAL: Duration = Duration::from_millis(50);

/// How much a connection may send.
#[derive(Debug, Default)]
pub(crate) struct Pacer(Mutex<PacerState>);

#[derive(Debug)]
struct PacerState {
    /// Maximum bytes in flight.
    window: usize,
    /// Bytes sent so far, those before the last probe, and those that have arrived.
    sent: u64,
    probed: u64,
    arrived: u64,
    last_probe: Option<Instant>,
    /// How long the last probe took, and the fastest one: the delay of the link.
    time: Duration,
    time_min: Option<Duration>,
    /// When the next piece may be sent.
    next: Option<Instant>,
    /// Requests that wait for capacity.
    waiting: Vec<Waker>,
}

/// A measurement in progress.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RateProbe {
    begun: Instant,
    /// Bytes sent before it, and those of them that had not arrived.
    sent: u64,
    load: usize,
}

impl Default for PacerState {
    fn default() -> Self {
        Self {
            window: WINDOW_MIN,
            sent: 0,
            probed: 0,
            arrived: 0,
            last_probe: None,
            time: Duration::ZERO,
            time_min: None,
            next: None,
            waiting: Vec::new(),
        }
    }
}

impl PacerState {
    fn load(&self) -> usize {
        usize::try_from(self.sent.saturating_sub(self.arrived)).unwrap_or(usize::MAX)
    }

    /// Reserves capacity for a piece of at most `size` bytes. Returns its size, and when to send it: the pieces are spread over
    /// the time that they take. `None` if there is no capacity before the next probe.
    fn take(&mut self, size: usize, now: Instant) -> Option<(usize, Instant)> {
        if self.load() >= self.window {
            return None;
        }
        let size = size.min(self.window / PIECES);
        self.sent = self.sent.saturating_add(size as u64);
        let at = self.next.map_or(now, |next| next.max(now));
        self.next = Some(at + self.time.min(SPREAD_MAX).mul_f64(size as f64 / self.window as f64));
        Some((size, at))
    }

    /// Begins a probe if one is due. So one is always in progress while requests wait for capacity.
    fn probe(&mut self, now: Instant) -> Option<RateProbe> {
        let (load, unprobed) = (self.load(), self.sent.saturating_sub(self.probed));
        let is_due = load >= self.window / 2
            || self.last_probe.is_none_or(|last| now.saturating_duration_since(last) >= PROBE_INTERVAL);
        if !is_due || unprobed < (self.window / PIECES) as u64 {
            return None;
        }
        (self.probed, self.last_probe) = (self.sent, Some(now));
        Some(RateProbe { begun: now, sent: self.sent, load })
    }

    /// Adapts the limit to a probe that took `time`.
    fn measured(&mut self, probe: &RateProbe, time: Duration) {
        self.arrived = self.arrived.max(probe.sent);
        self.time = time;
        let delay = *self.time_min.insert(self.time_min.map_or(time, |min| min.min(time)));
        let target = delay + QUEUE_TIME;
        // The link has carried the load in this time.
        let carried = probe.load as u128 * target.as_micros() / time.as_micros().max(1);
        let carried = usize::try_from(carried).unwrap_or(WINDOW_MAX);
        self.window = if time < delay + QUEUE_TIME_MIN {
            self.window.max(probe.load.saturating_mul(2))
        } else if time <= target {
            self.window.max(carried)
        } else if probe.load > WINDOW_MIN {
            carried
        } else {
            // So little data does not wait for itself: the link has become slower, or others use it.
            self.time_min = Some(time);
            self.window
        };
        self.window = self.window.clamp(WINDOW_MIN, WINDOW_MAX);
    }
}

impl Pacer {
    /// Number of bytes that the link carries at once: a good size for a request.
    pub(crate) fn window(&self) -> usize {
        self.lock().window
    }

    /// Adapts the limit to a probe that has just returned.
    pub(crate) fn measured(&self, probe: &RateProbe) {
        self.change(|state| state.measured(probe, probe.begun.elapsed()));
    }

    /// The bytes sent so far, if there is no capacity for more.
    pub(crate) fn blocked_at(&self) -> Option<u64> {
        let state = self.lock();
        (state.load() >= state.window).then_some(state.sent)
    }

    /// Frees the capacity of the first `bytes` bytes, without a measurement.
    pub(crate) fn arrived(&self, bytes: u64) {
        self.change(|state| state.arrived = state.arrived.max(bytes));
    }

    fn change(&self, change: impl FnOnce(&mut PacerState)) {
        let mut state = self.lock();
        change(&mut state);
        let waiting = std::mem::take(&mut state.waiting);
        drop(state);
        waiting.into_iter().for_each(Waker::wake);
    }

    fn lock(&self) -> MutexGuard<'_, PacerState> {
        self.0.lock()
    }
}

/// A connection that sends its requests at a [`Pacer`].
#[derive(Debug, Clone)]
pub(crate) struct Paced {
    channel: Channel,
    pace: Arc<Pacer>,
}

impl Paced {
    pub(crate) fn new(channel: Channel) -> Self {
        Self { channel, pace: Arc::default() }
    }

    pub(crate) fn pace(&self) -> &Arc<Pacer> {
        &self.pace
    }

    fn probe(&self, probe: RateProbe) {
        let Self { channel, pace } = self.clone();
        tokio::spawn(async move {
            // Any response will do. After an error of
            // the connection, nothing is sent on it any more.
            let _ = wire::peer_client::PeerClient::new(channel).probe(wire::Empty {}).await;
            pace.measured(&probe);
        });
    }
}

impl Service<http::Request<Body>> for Paced {
    type Response = <Channel as Service<http::Request<Body>>>::Response;
    type Error = <Channel as Service<http::Request<Body>>>::Error;
    type Future = <Channel as Service<http::Request<Body>>>::Future;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        self.channel.poll_ready(cx)
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let progress = request.extensions().get::<Progress>().cloned().unwrap_or_default();
        let link = self.clone();
        let request = request.map(|body| {
            Body::new(PacedBody { body, rest: Bytes::new(), link, progress, turn: Turn::default() })
        });
        self.channel.call(request)
    }
}

/// The body of a request, in pieces that the link carries quickly. HTTP/2 sends those of several requests in turn.
struct PacedBody {
    body: Body,
    /// What is left of the last part of the body.
    rest: Bytes,
    link: Paced,
    progress: Progress,
    turn: Turn,
}

impl http_body::Body for PacedBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let this = &mut *self;
        while this.rest.is_empty() {
            match ready!(Pin::new(&mut this.body).poll_frame(cx)) {
                Some(Ok(frame)) => match frame.into_data() {
                    Ok(data) => this.rest = data,
                    Err(trailers) => return Poll::Ready(Some(Ok(trailers))),
                },
                end => return Poll::Ready(end),
            }
        }
        let size =
            ready!(this.turn.poll(cx, &this.link.pace, this.rest.len(), |probe| this.link.probe(probe)));
        this.progress.note();
        Poll::Ready(Some(Ok(Frame::data(this.rest.split_to(size)))))
    }
}

/// A sender's wait for its next piece.
#[derive(Default)]
pub(crate) struct Turn {
    /// Size of the next piece, until its time has come.
    pause: Option<(usize, Pin<Box<Sleep>>)>,
}

impl Turn {
    /// Ready when the next piece of `rest` bytes may be sent, with its size. Calls `send` if a probe must precede it.
    pub(crate) fn poll(
        &mut self,
        cx: &mut Context<'_>,
        pace: &Pacer,
        rest: usize,
        send: impl FnOnce(RateProbe),
    ) -> Poll<usize> {
        if self.pause.is_none() {
            let now = Instant::now();
            let probe = pace.lock().probe(now);
            if let Some(probe) = probe {
                send(probe);
            }
            let mut state = pace.lock();
            let Some((size, at)) = state.take(rest, now) else {
                if !state.waiting.iter().any(|waker| waker.will_wake(cx.waker())) {
                    state.waiting.push(cx.waker().clone());
                }
                return Poll::Pending;
            };
            if at <= now + PAUSE_MIN {
                return Poll::Ready(size);
            }
            self.pause = Some((size, Box::pin(sleep_until(at))));
        }
        let Some((size, pause)) = &mut self.pause else { return Poll::Pending };
        ready!(pause.as_mut().poll(cx));
        let size = *size;
        self.pause = None;
        Poll::Ready(size)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The window after `count` probes that take `time`, each when the window is full.
    fn window_after(state: &mut PacerState, count: u32, time: Duration) -> usize {
        let now = Instant::now();
        for _ in 0..count {
            while state.take(usize::MAX, now).is_some() {}
            let probe = state.probe(now).unwrap();
            assert!(state.take(1, now).is_none());
            state.measured(&probe, time);
        }
        state.window
    }

    #[test]
    fn a_fast_link_is_soon_unlimited() {
        assert_eq!(window_after(&mut PacerState::default(), 9, Duration::from_millis(1)), WINDOW_MAX);
    }

    #[test]
    fn a_probe_that_met_a_partition_does_not_delay_the_next_data_for_as_long() {
        let mut state = PacerState::default();
        window_after(&mut state, 1, Duration::from_secs(10));
        let now = Instant::now();
        let (_, last) = std::iter::from_fn(|| state.take(usize::MAX, now)).last().unwrap();
        assert!(last <= now + SPREAD_MAX, "{:?}", last - now);
    }

    /// Such as another program that fills the buffers of the same link, or a route over another continent.
    #[test]
    fn a_link_that_others_slow_down_is_still_used() {
        let (mut state, slow) = (PacerState::default(), Duration::from_secs(1));
        assert_eq!(window_after(&mut state, 1, Duration::from_millis(1)), 2 * WINDOW_MIN);
        assert_eq!(window_after(&mut state, 2, slow), WINDOW_MIN);
        assert!(window_after(&mut state, 9, slow) > 1024 * 1024);
    }
}
