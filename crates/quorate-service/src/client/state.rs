//! Commands, queries and events of an application.

use std::sync::atomic::{AtomicU64, Ordering};

use hyper::Method;
use quorate_codec::json::Source;
use quorate_node::StateMachine;
use quorate_node::fleet::GroupId;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::time::Instant;

use super::call::invalid;
use super::http::HttpResponse;
use super::{ATTEMPT_MAX, Call, CallKind, Client, ClientError};
use crate::api::{FOREIGN_REQUEST, FeedPage, GENERATION_HEADER, INDEX_HEADER};
use crate::value_body::{NAMED, ValueBody};

const NO_GENERATION: &str =
    "the generation of this index is unknown: keep the client of `query_at`, or use `in_generation`";

/// The group to which a client sends commands and queries.
pub(super) struct ChosenGroup {
    id: GroupId,
    /// The generation of the last index that the caller got; 0 before the first.
    generation: AtomicU64,
}

impl<S: StateMachine> Client<S> {
    /// Returns a client whose commands, queries and events are those of one [group](crate::Service::in_groups). This is cheap: it shares
    /// connections and sessions with this client.
    ///
    /// A group that is removed and created again repeats indexes. So call [`events`](Self::events) on the client that has made the
    /// [`query_at`](Self::query_at): it remembers the [generation](Self::generation) of that index.
    pub fn in_group(&self, id: GroupId) -> Self {
        self.in_generation(id, 0)
    }

    /// As [`in_group`](Self::in_group), for a subscriber that continues from a saved index and its generation.
    pub fn in_generation(&self, id: GroupId, generation: u64) -> Self {
        Self { group: Some(ChosenGroup { id, generation: generation.into() }), ..self.clone() }
    }

    /// The generation of the group at the last [`query_at`](Self::query_at) of this client. Those of its clones do not change it.
    pub fn generation(&self) -> Option<u64> {
        Some(self.group.as_ref()?.generation.load(Ordering::Relaxed)).filter(|generation| *generation > 0)
    }

    /// Returns a client that does not check whether its types hold an answer or an event whole. Such a type may choose some of the
    /// fields. But it also ignores a field that a later release of the application adds, and rounds a number that it cannot hold.
    pub fn with_lossy_answers(&self) -> Self {
        Self { has_lossy_answers: true, ..self.clone() }
    }

    /// Proposes a command, and returns its response. The command is applied once, however often it has to be sent.
    ///
    /// The members may run an older or newer program. They refuse a command if they would lose a part of it. A response is an error
    /// if this program would lose a part of it. Fields that hold their default do not count.
    ///
    /// # Errors
    ///
    /// [`ClientError`]. After [`ClientError::OutcomeUnknown`], or if the future is dropped, the command may have been applied, or
    /// may still be.
    pub async fn propose(&self, command: &S::Command) -> Result<S::Response, ClientError> {
        let path = self.path("command");
        let body = ValueBody::of_command(command)
            .map_err(|cause| invalid(format!("the command cannot be sent: {cause}")))?;
        let call = self.addressed(Call::new(Method::POST, &path, CallKind::Write).with_value(body));
        // Only a request id in a group needs the steps below.
        let Some(group) = call.group.filter(|_| self.key.is_none()) else {
            return self.send_command(&call).await;
        };
        let deadline = self.deadline();
        match self.propose_in(group, &call, deadline).await {
            // The sessions are those of an earlier group with this id. A refusal means that no copy was applied.
            Err(ClientError::Refused(body)) if body.code == FOREIGN_REQUEST => {
                self.ids.forget(group);
                self.propose_in(group, &call, deadline).await
            }
            result => result,
        }
    }

    /// Fetches an index before the first command. A group that has evicted sessions rejects an id without one, and if an attempt was lost
    /// before, the outcome would then be unknown.
    async fn propose_in(
        &self,
        group: GroupId,
        call: &Call<'_>,
        deadline: Instant,
    ) -> Result<S::Response, ClientError> {
        let timed = || self.with_timeout(deadline.saturating_duration_since(Instant::now()));
        let ids = self.ids.source(Some(group));
        if !ids.has_index() {
            ids.note_applied(
                timed()
                    .json(&self.addressed(Call::new(Method::GET, &self.path("index"), CallKind::Read)))
                    .await?,
            );
        }
        timed().send_command(call).await
    }

    async fn send_command(&self, call: &Call<'_>) -> Result<S::Response, ClientError> {
        let read = |_: &str, response: HttpResponse| {
            body_of(&response).decode(Source::Answer).map_err(|error| error.to_string())
        };
        self.send(call, read).await
    }

    /// Sends a [query](crate::Service::query). The answer includes every command that was acknowledged before.
    ///
    /// A member refuses the query if it would ignore a field that is not `None`. The client refuses the answer if `A` would ignore a
    /// field that is not empty, or round a number. To choose some of the fields, use [`with_lossy_answers`](Self::with_lossy_answers).
    ///
    /// # Errors
    ///
    /// [`ClientError`], but never [`ClientError::OutcomeUnknown`].
    pub async fn query<A: Serialize + DeserializeOwned>(
        &self,
        query: &(impl Serialize + DeserializeOwned + 'static),
    ) -> Result<A, ClientError> {
        self.fetch(&self.query_call(&self.path("query"), query)?).await
    }

    /// As [`query`](Self::query), from the local state of the contacted member, which may be outdated.
    ///
    /// # Errors
    ///
    /// As [`query`](Self::query).
    pub async fn query_stale<A: Serialize + DeserializeOwned>(
        &self,
        query: &(impl Serialize + DeserializeOwned + 'static),
    ) -> Result<A, ClientError> {
        self.fetch(&self.query_call(&self.path("query"), query)?.with_query(vec![("stale", "true")])).await
    }

    /// As [`query`](Self::query), and also returns the index after which to ask for [`events`](Self::events). See
    /// [`Node::read_at`](quorate_node::Node::read_at).
    ///
    /// # Errors
    ///
    /// As [`query`](Self::query).
    pub async fn query_at<A: Serialize + DeserializeOwned>(
        &self,
        query: &(impl Serialize + DeserializeOwned + 'static),
    ) -> Result<(A, u64), ClientError> {
        self.send(&self.query_call(&self.path("query"), query)?, |_, response| {
            let index = response.header(INDEX_HEADER).and_then(|index| index.parse().ok());
            let index = index.ok_or_else(|| format!("the header {INDEX_HEADER} is missing"))?;
            let answer = self.decode_answer(&response)?.inspect(|_| self.note_generation(&response));
            Ok(answer.map(|answer| (answer, index)))
        })
        .await?
    }

    /// Waits for the next events of the [feed](crate::Service::feed) after an index, and advances that index. Continues on any
    /// member. Never returns an empty list. Cancellation safe.
    ///
    /// # Errors
    ///
    /// [`ClientError::Refused`] with the code `dropped` if no known member has the next events: begin again with
    /// [`query_at`](Self::query_at). Else as [`query`](Self::query).
    pub async fn events<E: Serialize + DeserializeOwned>(
        &self,
        after: &mut u64,
    ) -> Result<Vec<(u64, E)>, ClientError> {
        loop {
            let page: FeedPage<E> = self.feed_page(*after).await?;
            *after = page.after;
            if !page.events.is_empty() {
                return Ok(page.events.into_iter().map(|event| (event.index, event.event)).collect());
            }
        }
    }

    async fn feed_page<E: Serialize + DeserializeOwned>(
        &self,
        after: u64,
    ) -> Result<FeedPage<E>, ClientError> {
        let (path, after) = (self.path("feed"), after.to_string());
        let generation = self.generation().map(|generation| generation.to_string());
        let query =
            [("after", &*after)].into_iter().chain(generation.as_deref().map(|it| ("generation", it)));
        let call = Call::new(Method::GET, &path, CallKind::Read).with_query(query.collect());
        let call = &self.addressed(Call { is_long_poll: true, accepts_named: true, ..call });
        match call.group {
            Some(_) if generation.is_none() => Err(invalid(NO_GENERATION.to_owned())),
            // The server asks all replicas.
            Some(_) => self.fetch(call).await,
            None => self.on_any_member(|client| async move { client.fetch(call).await }).await,
        }
    }

    fn path(&self, name: &str) -> String {
        self.group
            .as_ref()
            .map_or_else(|| format!("/v1/{name}"), |group| format!("/v1/groups/{}/{name}", group.id))
    }

    fn addressed<'a>(&self, call: Call<'a>) -> Call<'a> {
        Call { group: self.group.as_ref().map(|group| group.id), ..call }
    }

    fn query_call<'a>(
        &self,
        path: &'a str,
        query: &(impl Serialize + DeserializeOwned + 'static),
    ) -> Result<Call<'a>, ClientError> {
        let body = ValueBody::of_read(query)
            .map_err(|cause| invalid(format!("the query cannot be sent: {cause}")))?;
        let call = Call::new(Method::POST, path, CallKind::Read).with_value(body);
        Ok(self.addressed(Call { accepts_named: true, ..call }))
    }

    async fn fetch<A: Serialize + DeserializeOwned>(&self, call: &Call<'_>) -> Result<A, ClientError> {
        self.send(call, |_, response| self.decode_answer(&response)).await?
    }

    /// A loss is final. After the outer error, the request goes on at another server.
    fn decode_answer<A: Serialize + DeserializeOwned>(
        &self,
        response: &HttpResponse,
    ) -> Result<Result<A, ClientError>, String> {
        let body = body_of(response);
        let decoded = if self.has_lossy_answers { body.decode_lossy() } else { body.decode(Source::Answer) };
        match decoded {
            Ok(answer) => Ok(Ok(answer)),
            Err(error) if error.lost().is_empty() => Err(error.to_string()),
            Err(error) => Ok(Err(invalid(format!(
                "this client cannot read the answer: {error}; upgrade the client, or use \
`with_lossy_answers` to ignore that part"
            )))),
        }
    }

    /// Remembers the generation of the index that a response gives the caller.
    fn note_generation(&self, response: &HttpResponse) {
        if let Some((group, generation)) = self.group.as_ref().zip(response.header(GENERATION_HEADER)) {
            group.generation.store(generation.parse().unwrap_or(0), Ordering::Relaxed);
        }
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
            let member = self.at_member(&server).with_timeout(self.timeout.min(ATTEMPT_MAX));
            if let Ok(response) = ask(member).await {
                return Ok(response);
            }
        }
        Err(ClientError::Refused(dropped))
    }
}

fn body_of(response: &HttpResponse) -> ValueBody {
    ValueBody { bytes: response.content(), is_named: response.header("content-type") == Some(NAMED) }
}

impl Clone for ChosenGroup {
    fn clone(&self) -> Self {
        Self { id: self.id, generation: self.generation.load(Ordering::Relaxed).into() }
    }
}
