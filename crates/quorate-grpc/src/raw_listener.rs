//! The listener's end of a raw connection: one task reads the requests, passes them to the library, and writes the responses.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use futures_util::{StreamExt as _, stream};
use prost::Message as _;
use quorate::RaftTypeConfig;
use quorate::rt::nonpoison::Mutex;
use tokio::time::sleep;

use crate::admission::{AcceptedConnection, RequestKind};
use crate::append::{AppendDecoder, AppendWindow};
use crate::error::TransportError;
use crate::frames::{self, Frame, Frames};
use crate::inner::TransportInner;
use crate::io::{Guarded, hang_up};
use crate::raft_messages::write_stream_result;
use crate::raw_connection::poll_idle;
use crate::service::PeerService;
use crate::wire;

/// Serves a raw connection until its stream ends, or until it is silent for longer than its dialer keeps it.
pub(crate) async fn serve<C: RaftTypeConfig, P: PeerService<C>>(
    inner: &TransportInner,
    raft: &P,
    session: &AcceptedConnection,
    connection: Guarded,
) {
    if inner.admission.admit_request(session, RequestKind::Raft).is_err() {
        return;
    }
    let (options, gate) = (&inner.options, connection.gate());
    let frames = Arc::new(Mutex::new(Frames::new(connection, options.frame_size_max())));
    let window = AppendWindow::new(options.append_in_flight_max, options.append_in_flight_bytes_max);
    let requests = stream::poll_fn({
        let (frames, gate) = (Arc::clone(&frames), Arc::clone(&gate));
        move |cx| {
            let request = ready!(poll_request(cx, &mut frames.lock()));
            if matches!(request, Err(TransportError::Lost { .. })) {
                // The dialer is gone, so the responses are not needed.
                gate.close();
                return Poll::Ready(None);
            }
            Poll::Ready(Some(request))
        }
    });
    let mut responses =
        Box::pin(raft.stream_append(AppendDecoder::new(requests, Arc::clone(&window), P::decode_shared)));
    let idle_max = options.keep_alive_interval.saturating_add(options.keep_alive_timeout);
    let (mut idle, mut has_ended) = (pin!(sleep(idle_max)), false);
    let mut poll_respond = |cx: &mut Context<'_>| -> Poll<Result<(), TransportError>> {
        while !has_ended && !gate.is_closed() {
            if frames.lock().is_full() {
                ready!(frames.lock().poll_flush(cx))?;
            }
            match responses.poll_next_unpin(cx) {
                Poll::Ready(Some(Ok(response))) => {
                    window.pop();
                    frames.lock().put(&write_stream_result("an answer", &response)?.encode_to_vec(), true);
                }
                Poll::Ready(Some(Err(_)) | None) => has_ended = true,
                Poll::Pending => break,
            }
        }
        ready!(frames.lock().poll_flush(cx))?;
        if has_ended { Poll::Ready(Ok(())) } else { Poll::Pending }
    };
    let is_flushed = poll_fn(|cx| match poll_respond(cx) {
        Poll::Ready(responded) => Poll::Ready(responded.is_ok()),
        Poll::Pending if gate.is_closed() => Poll::Ready(false),
        Poll::Pending => poll_idle(cx, idle.as_mut(), frames.lock().moved(), idle_max).map(|()| false),
    });
    let is_flushed = is_flushed.await;
    drop(responses);
    window.take_error().inspect(|error| inner.metrics.count_failure(error));
    match Arc::into_inner(frames).filter(|_| is_flushed) {
        Some(frames) => {
            hang_up(&mut frames.into_inner().into_connection()).await;
        }
        None => gate.close(),
    }
}

/// Reads the next request, and returns the probes before it.
fn poll_request(
    cx: &mut Context<'_>,
    frames: &mut Frames,
) -> Poll<Result<wire::AppendRequest, TransportError>> {
    loop {
        if frames.is_full() {
            ready!(frames.poll_flush(cx))?;
        }
        match ready!(frames.poll_next(cx))? {
            Frame::Message(request) => return Poll::Ready(frames::decode(request)),
            Frame::Probe => frames.put_probe(),
        }
    }
}
