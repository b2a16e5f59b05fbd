//! Request bodies with timeouts, and bodies that count as memory until the response is sent.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::BoxError;
use axum::body::{Body, HttpBody};
use bytes::Bytes;
use hyper::body::{Frame, SizeHint};
use tokio::time::{Instant, Sleep, sleep_until};

use super::memory::Reserved;

type Next = Poll<Option<Result<Frame<Bytes>, axum::Error>>>;

/// Request body that fails if the client stops sending it, or takes too long for all of it.
pub(super) struct TimedBody<B> {
    body: B,
    timeouts: BodyTimeouts,
    begun: Instant,
    /// Ends when the client has sent nothing for too long, or when the time for the whole body is over. It exists only while a
    /// reader waits, because most bodies arrive with their head.
    deadline: Option<Pin<Box<Sleep>>>,
    has_rest: Arc<AtomicBool>,
}

/// How long a client may take for a body.
#[derive(Debug, Clone, Copy)]
pub(super) struct BodyTimeouts {
    /// Maximum pause.
    pub(super) silence_max: Duration,
    /// Maximum time for the whole body.
    pub(super) upload_max: Duration,
}

/// Request body that reserves memory for what has arrived.
pub(super) struct Counted {
    body: Body,
    memory: Arc<Reserved>,
}

/// Response body that holds the memory of its request until the connection has written the last byte.
pub(super) struct ReservedBody {
    body: Body,
    memory: Arc<Reserved>,
    /// Whether each piece counts by itself, until it is written.
    is_stream: bool,
}

/// Response bytes that are not written yet.
struct UnwrittenBytes {
    bytes: Bytes,
    _memory: Arc<Reserved>,
}

impl<B: HttpBody<Data = Bytes, Error: Into<BoxError>> + Send + Unpin + 'static> TimedBody<B> {
    /// `has_rest` is true until the body was read to its end.
    pub(super) fn body(body: B, timeouts: BodyTimeouts, has_rest: &Arc<AtomicBool>) -> Body {
        let is_complete = body.is_end_stream();
        has_rest.store(!is_complete, Ordering::Relaxed);
        if is_complete {
            Body::new(body)
        } else {
            Body::new(Self {
                body,
                timeouts,
                begun: Instant::now(),
                deadline: None,
                has_rest: has_rest.clone(),
            })
        }
    }
}

impl BodyTimeouts {
    /// When a client that sends nothing from now on is given up.
    fn deadline(&self, begun: Instant) -> Instant {
        (Instant::now() + self.silence_max).min(begun + self.upload_max)
    }
}

impl Counted {
    pub(super) fn body(body: Body, memory: Arc<Reserved>) -> Body {
        Body::new(Self { body, memory })
    }
}

impl ReservedBody {
    /// Counts a response, also beyond the share of its client: the result of a write must be sent.
    pub(super) fn body(body: Body, memory: Arc<Reserved>) -> Body {
        memory.force(Self::size(&body));
        Body::new(Self { is_stream: body.size_hint().exact().is_none(), body, memory })
    }

    /// The bytes of a response that are in memory. A stream has none yet.
    pub(super) fn size(body: &Body) -> usize {
        body.size_hint().exact().map_or(0, |bytes| usize::try_from(bytes).unwrap_or(usize::MAX))
    }
}

impl<B: HttpBody<Data = Bytes, Error: Into<BoxError>> + Unpin> HttpBody for TimedBody<B> {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Next {
        let BodyTimeouts { silence_max, upload_max } = self.timeouts;
        let is_late = self.begun.elapsed() >= upload_max;
        let next = Pin::new(&mut self.body).poll_frame(context);
        if next.is_ready() && !is_late {
            if matches!(next, Poll::Ready(None)) || self.body.is_end_stream() {
                self.has_rest.store(false, Ordering::Relaxed);
            }
            self.deadline = None;
            return next.map_err(|error| axum::Error::new(error.into()));
        }

        let timeouts = self.timeouts;
        let begun = self.begun;
        let deadline = self.deadline.get_or_insert_with(|| Box::pin(sleep_until(timeouts.deadline(begun))));
        // A frame that came too late is dropped, so nothing may follow it but the error.
        if !is_late {
            ready!(deadline.as_mut().poll(context));
        }
        let error = if self.begun.elapsed() >= upload_max {
            format!("the client took longer than {} s to send the request", upload_max.as_secs())
        } else {
            format!("the client sent nothing for {} s", silence_max.as_secs())
        };
        Poll::Ready(Some(Err(axum::Error::new(io::Error::new(io::ErrorKind::TimedOut, error)))))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

impl HttpBody for Counted {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Next {
        let next = ready!(Pin::new(&mut self.body).poll_frame(context));
        let bytes = match &next {
            Some(Ok(frame)) => frame.data_ref().map_or(0, Bytes::len),
            _ => 0,
        };
        Poll::Ready(if self.memory.grow(bytes) {
            next
        } else {
            Some(Err(axum::Error::new(io::Error::from(io::ErrorKind::OutOfMemory))))
        })
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

impl HttpBody for ReservedBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Next {
        let next = ready!(Pin::new(&mut self.body).poll_frame(context));
        let hold = |bytes: Bytes| {
            let memory = if self.is_stream { self.memory.beside(bytes.len()) } else { self.memory.clone() };
            Bytes::from_owner(UnwrittenBytes { bytes, _memory: memory })
        };
        Poll::Ready(next.map(|frame| frame.map(|frame| frame.map_data(hold))))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

impl AsRef<[u8]> for UnwrittenBytes {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}
