//! Fails an upload, or a streaming response, once this node has applied the revocation of its token.
//!
//! Otherwise, a client could send the head of a request, and choose its body long after the revocation. Or it could keep a stream open,
//! and receive new data indefinitely.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use axum::body::{Body, HttpBody};
use axum::response::Response;
use bytes::Bytes;
use hyper::body::{Frame, SizeHint};
use tokio::time::{Interval, MissedTickBehavior, interval};

use super::app::App;
use super::authorize::Grant;

/// Interval at which the token of an idle stream is checked.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Body that checks its token at each frame, and at its end.
pub(super) struct RevocableBody {
    body: Body,
    app: App,
    grant: Grant,
    /// Only for a response. An idle upload ends by its timeout.
    idle_checks: Option<Interval>,
}

impl RevocableBody {
    pub(super) fn request(body: Body, app: &App, grant: &Grant) -> Body {
        if body.is_end_stream() {
            return body;
        }
        Body::new(Self { body, app: app.clone(), grant: grant.clone(), idle_checks: None })
    }

    /// A response of a known size is sent whole, because it may be the result of the request that has revoked the token.
    pub(super) fn response(response: Response, app: &App, grant: Grant) -> Response {
        if response.body().size_hint().exact().is_some() {
            return response;
        }
        let mut idle_checks = interval(IDLE_CHECK_INTERVAL);
        idle_checks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        response.map(|body| Body::new(Self { body, app: app.clone(), grant, idle_checks: Some(idle_checks) }))
    }
}

impl HttpBody for RevocableBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let next = Pin::new(&mut self.body).poll_frame(context);
        if next.is_pending() {
            let Some(idle_checks) = &mut self.idle_checks else { return Poll::Pending };
            while idle_checks.poll_tick(context).is_ready() {}
        }

        self.app.authorizer.check(&self.grant).map_err(axum::Error::new)?;
        next
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
