//! Commands, queries and events of an application.

use std::time::Duration;

use hyper::Method;
use quorate_node::StateMachine;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::{ATTEMPT_MAX, Call, CallKind, Client, ClientError, decode};
use crate::api::{FeedPage, INDEX_HEADER};

impl<S: StateMachine> Client<S> {
    /// Proposes a command, and returns its response. The command is applied once, however often it has to be sent.
    ///
    /// # Errors
    ///
    /// [`ClientError`]. After [`ClientError::OutcomeUnknown`], or if the future is dropped, the command may have been applied, or
    /// may still be.
    pub async fn propose(&self, command: &S::Command) -> Result<S::Response, ClientError> {
        self.post("/v1/command", command, CallKind::Write).await
    }

    /// Sends a [query](crate::Service::query). The answer includes every command that was acknowledged before.
    ///
    /// # Errors
    ///
    /// [`ClientError`], but never [`ClientError::OutcomeUnknown`].
    pub async fn query<A: DeserializeOwned>(&self, query: &impl Serialize) -> Result<A, ClientError> {
        self.post("/v1/query", query, CallKind::Read).await
    }

    /// As [`query`](Self::query), from the local state of the contacted member, which may be outdated.
    ///
    /// # Errors
    ///
    /// As [`query`](Self::query).
    pub async fn query_stale<A: DeserializeOwned>(&self, query: &impl Serialize) -> Result<A, ClientError> {
        self.json(&Call { query: vec![("stale", "true")], ..Call::post("/v1/query", query, CallKind::Read)? })
            .await
    }

    /// As [`query`](Self::query), and also returns the index after which to ask for [`events`](Self::events). See
    /// [`Node::read_at`](quorate_node::Node::read_at).
    ///
    /// # Errors
    ///
    /// As [`query`](Self::query).
    pub async fn query_at<A: DeserializeOwned>(
        &self,
        query: &impl Serialize,
    ) -> Result<(A, u64), ClientError> {
        self.send(&Call::post("/v1/query", query, CallKind::Read)?, |_, response| {
            let index = response.header(INDEX_HEADER).and_then(|index| index.parse().ok());
            let index = index.ok_or_else(|| format!("the header {INDEX_HEADER} is missing"))?;
            Ok((decode(&response)?, index))
        })
        .await
    }

    /// Waits for the next events of the [feed](crate::Service::feed) after an index, and advances that index. Continues on any
    /// member. Never returns an empty list. Cancellation safe.
    ///
    /// # Errors
    ///
    /// [`ClientError::Refused`] with the code `dropped` if no known member has the next events: begin again with
    /// [`query_at`](Self::query_at). Else as [`query`](Self::query).
    pub async fn events<E: DeserializeOwned>(&self, after: &mut u64) -> Result<Vec<(u64, E)>, ClientError> {
        loop {
            let page: FeedPage<E> = self.feed_page(*after).await?;
            *after = page.after;
            if !page.events.is_empty() {
                return Ok(page.events.into_iter().map(|event| (event.index, event.event)).collect());
            }
        }
    }

    async fn feed_page<E: DeserializeOwned>(&self, after: u64) -> Result<FeedPage<E>, ClientError> {
        let after = after.to_string();
        let call = Call {
            method: Method::GET,
            path: "/v1/feed",
            query: vec![("after", &after)],
            body: None,
            kind: CallKind::Read,
        };
        let call = &call;
        self.on_any_member(|client| async move { client.json(call).await }).await
    }
}

impl<S> Client<S> {
    /// Sends a request for recent events to each known member until one has them. A member that was restarted has fewer than the
    /// others.
    ///
    /// # Errors
    ///
    /// The error of the first request. Further members are asked only if it has the code `dropped`.
    pub async fn on_any_member<T, F: Future<Output = Result<T, ClientError>>>(
        &self,
        ask: impl Fn(Self) -> F,
    ) -> Result<T, ClientError> {
        let dropped = match ask(self.clone()).await {
            Err(ClientError::Refused(body)) if body.code == "dropped" => body,
            response => return response,
        };
        // The user may have named only some of the members.
        drop(self.learn_members().await);
        for server in self.servers() {
            let member = self
                .pinned(&server)
                .with_unreachable_max(Duration::ZERO)
                .with_timeout(self.timeout.min(ATTEMPT_MAX));
            if let Ok(response) = ask(member).await {
                return Ok(response);
            }
        }
        Err(ClientError::Refused(dropped))
    }
}
