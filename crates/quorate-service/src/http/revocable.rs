//! Fails an upload once this node has applied the revocation of its token.
//!
//! Otherwise, a client could send the head of a request, and choose its body long after the revocation.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use axum::body::{Body, HttpBody};
use bytes::Bytes;
use hyper::body::{Frame, SizeHint};

use super::app::App;
use super::authorize::Grant;

/// Request body that checks its token at each frame, and at its end.
pub(super) struct RevocableBody {
    body: Body,
    app: App,
    grant: Grant,
}

impl RevocableBody {
    pub(super) fn body(body: Body, app: &App, grant: &Grant) -> Body {
        if body.is_end_stream() {
            body
        } else {
            Body::new(Self { body, app: app.clone(), grant: grant.clone() })
        }
    }
}

impl HttpBody for RevocableBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let next = ready!(Pin::new(&mut self.body).poll_frame(context));
        self.app.authorizer.check(&self.grant).map_err(axum::Error::new)?;
        Poll::Ready(next)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
