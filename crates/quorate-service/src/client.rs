//! Client for the HTTP API. It finds the leader, and sends a request until it is answered or the time is over. A write is
//! applied once, however often it is sent.

mod backup;
pub(crate) mod call;
mod connect;
mod failover;
pub(crate) mod http;
mod request_ids;
mod route;
#[cfg(test)]
mod routing_tests;
mod state;
mod tokens;
mod verify;

use std::collections::BTreeMap;
use std::fmt;
use std::io::ErrorKind;
use std::marker::PhantomData;
use std::sync::{Arc, MutexGuard};
use std::time::Duration;

use hyper::header::HeaderValue;
use hyper::{Method, StatusCode};
use quorate::rt::nonpoison::Mutex;
use quorate_node::backoff::Backoff;
use quorate_node::fleet::{GroupId, GroupSurvey};
use quorate_node::monitoring::QuorumStatus;
use quorate_node::sessions;
use quorate_node::tls::ClientTls;
use quorate_node::{IdempotencyKey, NodeId};
use rand::RngExt as _;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::time::Instant;

pub use self::backup::BackupStream;
pub(crate) use self::call::{Attempt, Call, CallKind, decode};
use self::http::{Http, HttpResponse, NoResponse};
use self::request_ids::RequestIds;
use self::route::{PENALTY_FACTOR, Route};
use self::state::ChosenGroup;
use crate::api::{
    CLUSTER_HEADER, ErrorBody, GroupsReply, IDEMPOTENCY_HEADER, LEADER_HEADER, Outcome, REPLICA_HEADER,
    REPLICAS_MOVING, StatusReply,
};

/// Upper limit for the timeout of a request.
const TIMEOUT_MAX: Duration = Duration::from_secs(86_400);

/// Maximum time for a read or a write on one server before another one is tried. It doubles once all were tried, because
/// the request may only take long: a large value over a slow link, for example.
const ATTEMPT_MAX: Duration = Duration::from_secs(3);

/// Minimum and maximum pause between two attempts.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(10), Duration::from_millis(500));

/// The refusals that tell how far a change has come, so that its caller waits and repeats it.
const AWAITED_CODES: [&str; 3] = [REPLICAS_MOVING, "learner_not_ready", "rule_mismatch"];

/// Client for one cluster. Clones share their connections and the known leader.
///
/// `S` is the state machine of the application. `Client<()>` has what all applications have in common: status, members, backups
/// and access tokens.
pub struct Client<S = ()> {
    http: Http,
    route: Arc<Mutex<Route>>,
    ids: Arc<RequestIds>,
    group: Option<ChosenGroup>,
    /// The header `Idempotency-Key` of writes. These then have no request id.
    key: Option<HeaderValue>,
    has_lossy_answers: bool,
    timeout: Duration,
    unreachable_max: Duration,
    attempt_max: Duration,
    final_codes: &'static [&'static str],
    state: PhantomData<fn() -> S>,
}

/// Why a request failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ClientError {
    /// The server rejected the request. Nothing was changed, unless the text says so.
    #[error("{}", .0.error)]
    Refused(Box<ErrorBody>),
    /// No attempt was accepted in time. Nothing was changed, and it is safe to try again.
    #[error("{cause}{}", asked(*attempts, *waited))]
    NotAccepted {
        /// Number of attempts.
        attempts: u32,
        /// Total time of all attempts.
        waited: Duration,
        /// Error of the server that tried the longest.
        cause: String,
    },
    /// The request may have been applied, or may still be.
    #[error("{cause}")]
    OutcomeUnknown {
        /// Why the outcome is unknown.
        cause: String,
    },
    /// No server responded. Nothing was changed.
    #[error(
        "no response from {server} within {} ms: {cause}; check that a node runs there, and that this is its client \
         address",
        waited.as_millis()
    )]
    Unavailable {
        /// The last server that was tried.
        server: String,
        /// Total time of all attempts.
        waited: Duration,
        /// Error of the last attempt.
        cause: String,
    },
    /// The server is not a Quorate server, or has another version.
    #[error("unexpected response from {server} ({cause}); check that this is the client address of a node")]
    Protocol {
        /// The server.
        server: String,
        /// What is wrong with the response.
        cause: String,
    },
}

/// How an attempt failed, and whether to retry.
enum AttemptFailure {
    Final(ClientError),
    /// The server does not know the id of the write. Another id must name this log index.
    Expired {
        index: u64,
        cause: String,
    },
    /// The response is that of another program, or of a node of another version.
    Unreadable {
        stage: AttemptStage,
        cause: String,
        is_from_node: bool,
    },
    /// The request had no effect, or is idempotent.
    Retry {
        stage: AttemptStage,
        cause: String,
    },
}

/// How far an attempt got.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum AttemptStage {
    /// The name of the server is still being looked up.
    Resolving,
    /// No connection was established.
    Unreachable,
    /// The request was sent, but no response arrived.
    Silent,
    /// A proxy limits the rate of requests to this server, and asks for this pause.
    Limited(Duration),
    /// The server responded that the request had no effect, or that its outcome is unknown (`in_doubt`).
    Answered { in_doubt: bool, uninitialized: bool, pause: Option<Duration> },
}

/// Results of the attempts of one request.
#[derive(Debug, Default)]
struct AttemptResults {
    count: u32,
    /// How often all known servers were tried, and those that were tried since.
    rounds: u32,
    round: Vec<String>,
    /// Until when a proxy has asked to leave each server alone.
    retry_at: BTreeMap<String, Instant>,
    /// The servers at which another program responds, and what was wrong with its response.
    foreign: BTreeMap<String, String>,
    /// Number of consecutive servers that belong to no cluster.
    uninitialized: usize,
    /// Why the outcome of an attempt is unknown, if it is.
    doubt: Option<String>,
    /// Whether a server was reached, or may be once its name is looked up.
    reached: bool,
    /// Error of the server that tried the longest. It is more useful than the missing response of another.
    longest_error: Option<(Duration, String)>,
}

impl<S> Client<S> {
    /// Creates a client for these servers, each `host:port`, or `host:port/prefix` for an [embedded](crate::Embedded) service.
    /// `timeout` limits each request, including retries.
    pub fn new(servers: impl IntoIterator<Item = String>, timeout: Duration) -> Self {
        let route = Arc::new(Mutex::new(Route::new(servers)));
        Self {
            http: Http::new(None, None),
            route,
            ids: Arc::default(),
            group: None,
            key: None,
            has_lossy_answers: false,
            timeout,
            unreachable_max: Duration::MAX,
            attempt_max: ATTEMPT_MAX,
            final_codes: &[],
            state: PhantomData,
        }
    }

    /// Returns a client that connects over HTTPS, and accepts only servers that `tls` trusts.
    pub fn with_tls(&self, tls: ClientTls) -> Self {
        Self { http: self.http.with_tls(tls), ..self.clone() }
    }

    /// Returns a client that tries the next server after at most this time, with the same request id.
    pub fn with_attempt_max(&self, attempt_max: Duration) -> Self {
        Self { attempt_max: attempt_max.min(ATTEMPT_MAX), ..self.clone() }
    }

    /// Sets the error codes with which the state machine itself rejects a write.
    ///
    /// Suppose that a write is applied, its response is lost, and the retry is rejected because the access token was revoked in
    /// between. That rejection says nothing about the first attempt, so the client reports [`ClientError::OutcomeUnknown`]. A
    /// response of the state machine is the same for all attempts with one request id. So these codes stay [`ClientError::Refused`].
    pub fn with_final_codes(self, final_codes: &'static [&'static str]) -> Self {
        Self { final_codes, ..self }
    }

    /// Returns a client that gives up after this time if no server can be reached, once it has tried all that it was given.
    pub fn with_unreachable_max(&self, unreachable_max: Duration) -> Self {
        Self { unreachable_max, ..self.clone() }
    }

    /// Returns a client that uses only this server and does not follow the leader.
    pub fn pinned(&self, server: &str) -> Self {
        Self {
            http: self.http.pinned(server),
            route: Arc::new(Mutex::new(Route::pinned(server))),
            ..self.clone()
        }
    }

    /// Returns a client for one of the known servers. It fails at once if that is down, or belongs to another cluster by now.
    fn at_member(&self, server: &str) -> Self {
        let route = Arc::new(Mutex::new(Route::pinned_to_member(server)));
        Self { route, unreachable_max: Duration::ZERO, ..self.pinned(server) }
    }

    /// Returns a client with another timeout for each request.
    pub fn with_timeout(&self, timeout: Duration) -> Self {
        Self { timeout, ..self.clone() }
    }

    /// Returns a client that sends this idempotency key with a write. Use it for one write: `client.with_key(id)?.propose(&command)`.
    ///
    /// Without a key, a write is applied once for each call. With a key, it is applied once for all calls within the key retention (by default an hour),
    /// also if another
    /// process repeats it after a crash or after [`ClientError::OutcomeUnknown`]. Each call returns the first response. A different
    /// write with the same key and access token is refused.
    ///
    /// # Errors
    ///
    /// [`ClientError::Refused`] unless the key has 1 to 255 characters of printable ASCII.
    pub fn with_key(&self, key: &str) -> Result<Self, ClientError> {
        IdempotencyKey::new(None, key).map_err(|error| call::invalid(error.to_string()))?;
        let quoted = format!("\"{}\"", key.replace('\\', "\\\\").replace('"', "\\\""));
        match HeaderValue::try_from(quoted) {
            Ok(header) if key.bytes().all(|byte| matches!(byte, b' '..=b'~')) => {
                Ok(Self { key: Some(header), ..self.clone() })
            }
            _ => Err(call::invalid("an idempotency key has only printable ASCII; use a UUID".to_owned())),
        }
    }

    /// Whether this client sends [an idempotency key](Self::with_key).
    pub fn has_key(&self) -> bool {
        self.key.is_some()
    }

    /// Returns the known servers, starting with the one that is tried first.
    pub fn servers(&self) -> Vec<String> {
        self.route().servers()
    }

    /// Learns the addresses of all members from the first server that responds.
    ///
    /// # Errors
    ///
    /// Those of [`status`](Self::status).
    pub async fn learn_members(&self) -> Result<StatusReply, ClientError> {
        let status = self.status(false).await?;
        let cluster = cluster_header(&status);
        let mut route = self.route();
        for member in &status.members.members {
            self.http.assign(&route, &member.member.client_addr, cluster.clone());
            route.add(&member.member.client_addr);
        }
        Ok(status)
    }

    /// Learns the members as the leader knows them, and forgets former ones. Returns a client that only this cluster serves.
    ///
    /// An address may later belong to another cluster, such as one that was restored from a backup. There, an id that this cluster has
    /// issued could name the resource of another client.
    ///
    /// # Errors
    ///
    /// Those of [`status`](Self::status).
    pub async fn bound_to_cluster(&self) -> Result<Self, ClientError> {
        let status = self.status(true).await?;
        let cluster = cluster_header(&status);
        let members: Vec<_> =
            status.members.members.iter().map(|member| &*member.member.client_addr).collect();
        let mut route = self.route();
        route.set_members(&members);
        members.iter().for_each(|member| self.http.assign(&route, member, cluster.clone()));
        let mut bound = self.clone();
        bound.http.only_cluster = cluster;
        Ok(bound)
    }

    /// Whether both clients are [bound](Self::bound_to_cluster) to the same cluster, or to none.
    pub fn has_cluster_of(&self, other: &Self) -> bool {
        self.http.only_cluster == other.http.only_cluster
    }

    /// Returns the status of the contacted node. With `leader`, the members are those known to the leader.
    ///
    /// # Errors
    ///
    /// [`ClientError`], but never [`ClientError::OutcomeUnknown`].
    pub async fn status(&self, leader: bool) -> Result<StatusReply, ClientError> {
        self.status_with(if leader { vec![("leader", "true")] } else { Vec::new() }).await
    }

    /// Returns the status of a member that may serve no clients, because it is log-only. The server asks that member.
    ///
    /// # Errors
    ///
    /// [`ClientError`], but never [`ClientError::OutcomeUnknown`].
    pub async fn status_of(&self, id: NodeId) -> Result<StatusReply, ClientError> {
        self.status_with(vec![("node", &id.to_string())]).await
    }

    async fn status_with(&self, query: Vec<(&str, &str)>) -> Result<StatusReply, ClientError> {
        self.json(&Call::new(Method::GET, "/v1/status", CallKind::Read).with_query(query)).await
    }

    /// Returns which voters must agree, as the leader knows it. With `explain`, also which losses they survive.
    ///
    /// # Errors
    ///
    /// [`ClientError`], but never [`ClientError::OutcomeUnknown`].
    pub async fn quorum(&self, explain: bool) -> Result<QuorumStatus, ClientError> {
        let query = if explain { vec![("explain", "true")] } else { Vec::new() };
        self.json(&Call::new(Method::GET, "/v1/quorum", CallKind::Read).with_query(query)).await
    }

    /// Returns the totals of an application with [many groups](crate::Service::fleet), and the unhealthy groups of the whole cluster.
    ///
    /// # Errors
    ///
    /// [`ClientError`], but never [`ClientError::OutcomeUnknown`].
    pub async fn groups(&self) -> Result<GroupsReply, ClientError> {
        self.json(&backup::get("/v1/groups", CallKind::Read)).await
    }

    /// Returns where one of these groups should be, and the status of each of its replicas.
    ///
    /// # Errors
    ///
    /// As [`groups`](Self::groups).
    pub async fn group(&self, id: GroupId) -> Result<GroupSurvey, ClientError> {
        self.json(&backup::get(&format!("/v1/groups/{id}"), CallKind::Read)).await
    }

    /// Sends the admin request with this name under `/v1/admin/`. Admin requests are idempotent, so they are retried. They have no
    /// request id: if a retry is refused, the outcome of the attempt before it stays unknown. A retry can also undo the change of
    /// another client in between, such as a later `move-group`.
    ///
    /// # Errors
    ///
    /// [`ClientError`]. After [`ClientError::OutcomeUnknown`], the change may have been made, or may still be.
    pub async fn admin<T: DeserializeOwned>(
        &self,
        name: &str,
        body: &impl Serialize,
    ) -> Result<T, ClientError> {
        self.post(&format!("/v1/admin/{name}"), body, CallKind::Change).await
    }

    /// As [`admin`](Self::admin), for a change that waits long. A retry after a lost response could undo a later change.
    pub(crate) async fn admin_once<T: DeserializeOwned>(
        &self,
        name: &str,
        body: &impl Serialize,
    ) -> Result<T, ClientError> {
        let path = format!("/v1/admin/{name}");
        self.json(&Call { once_until: Some(self.deadline()), ..Call::post(&path, body, CallKind::Change)? })
            .await
    }

    pub(crate) async fn get_json<T: DeserializeOwned>(&self, path: &str) -> Result<T, ClientError> {
        self.json(&backup::get(path, CallKind::Read)).await
    }

    async fn post<T: DeserializeOwned>(
        &self,
        path: &str,
        body: &impl Serialize,
        kind: CallKind,
    ) -> Result<T, ClientError> {
        self.json(&Call::post(path, body, kind)?).await
    }

    pub(crate) async fn json<T: DeserializeOwned>(&self, call: &Call<'_>) -> Result<T, ClientError> {
        self.send(call, |_, response| decode(&response)).await
    }

    async fn send<T>(
        &self,
        call: &Call<'_>,
        read: impl Fn(&str, HttpResponse) -> Result<T, String>,
    ) -> Result<T, ClientError> {
        self.send_with(call, |attempt| self.deliver(call, attempt), read).await
    }

    /// Passes the request to `deliver` until a server answers it, or the time is up.
    ///
    /// `read` gets the server and its successful response. If it fails, another program may have that address by now, while the nodes
    /// at the others are only away. So the request goes on there.
    ///
    /// # Errors
    ///
    /// [`ClientError`]. After [`ClientError::OutcomeUnknown`], the request may have been applied, or may still be.
    pub async fn send_with<T, F: Future<Output = Result<HttpResponse, NoResponse>>>(
        &self,
        call: &Call<'_>,
        deliver: impl Fn(Attempt) -> F,
        read: impl Fn(&str, HttpResponse) -> Result<T, String>,
    ) -> Result<T, ClientError> {
        let (started, deadline) = (Instant::now(), self.deadline());
        let (mut attempts, ids) = (AttemptResults::default(), self.ids.source(call.group));
        let mut write = (call.kind == CallKind::Write).then(|| ids.begin());
        let mut server = self.route().next(call.group, &[]);
        loop {
            if !attempts.round.contains(&server) {
                attempts.round.push(server.clone());
            }
            let checked = match call.once_until {
                Some(_) => Box::pin(self.check_responsive(call.kind, &server, deadline, &attempts)).await,
                None => Ok(()),
            };
            let begun = Instant::now();
            // A server prefers a request id to a key. With a key, `write` only records whether the outcome is in doubt.
            let id = write.as_ref().filter(|_| self.key.is_none()).map(sessions::Request::id);
            let end = call.once_until.unwrap_or_else(|| self.end_of_attempt(call.kind, deadline, &attempts));
            let attempt = Attempt { id, server: server.clone(), deadline: end };
            let failure = match checked {
                Ok(()) => match self.answered(call, &server, deliver(attempt).await, &read).await {
                    Ok(value) => return Ok(value),
                    Err(failure) => failure,
                },
                Err(failure) => failure,
            };
            let (stage, cause, is_final) = match failure {
                AttemptFailure::Unreadable { stage, cause, is_from_node } => {
                    attempts.foreign.insert(server.clone(), cause.clone());
                    (stage, cause, is_from_node || self.first_node(&attempts).is_none())
                }
                // The change in progress may be this one, from an attempt without a response. A refusal would promise that it is not made.
                AttemptFailure::Final(ClientError::Refused(body))
                    if body.code == "change_in_progress" && attempts.doubt.is_some() =>
                {
                    (AttemptStage::REJECTED, body.error, false)
                }
                AttemptFailure::Final(error) => {
                    return Err(attempts.qualify(call.kind, error).after(write.as_ref(), self.final_codes));
                }
                AttemptFailure::Expired { index, cause } => {
                    ids.note_applied(index);
                    if write.as_mut().is_some_and(|write| write.expired(index)) && begun < deadline {
                        // Stay at this server. The leader that it names may be silent, and it learns first of the next one.
                        continue;
                    }
                    return Err(ClientError::OutcomeUnknown { cause });
                }
                AttemptFailure::Retry { stage, cause } => (stage, cause, false),
            };
            let (took, is_spent) = (begun.elapsed(), call.once_until.is_some() && stage.is_in_doubt());
            attempts.note(call, &server, stage, took, &cause);
            // Servers do not propose a write whose id names no log index, except to a group.
            let is_proposed = call.group.is_some() || id.is_none_or(|id| id.after > 0);
            if let Some(write) = write.as_mut().filter(|_| stage.is_in_doubt() && is_proposed) {
                write.unanswered();
            }
            if is_final && !is_spent {
                return Err(protocol(&server, cause).after(write.as_ref(), self.final_codes));
            }
            let is_in_doubt =
                write.as_ref().map_or(call.kind == CallKind::Change, sessions::Request::is_in_doubt);
            let (pause, waited) = (self.move_on(&server, stage, took, &mut attempts), started.elapsed());
            let next = Instant::now() + pause;
            let is_late = stage != AttemptStage::Resolving
                && self.needs_whole_attempt(call.kind, is_in_doubt, &attempts)
                && next + took >= call.once_until.unwrap_or(deadline);
            if is_spent || is_late || next >= deadline || self.is_hopeless(&attempts, waited) {
                let silent = self.first_node(&attempts).filter(|_| !attempts.foreign.is_empty());
                return Err(attempts.error(is_in_doubt, silent.unwrap_or(server), waited, cause));
            }
            tokio::time::sleep(pause).await;
            server = self.route().next(call.group, &attempts.round);
        }
    }

    /// Asks a server for its status before a request that is sent only once. A server that hangs would leave its outcome unknown.
    async fn check_responsive(
        &self,
        kind: CallKind,
        server: &str,
        deadline: Instant,
        attempts: &AttemptResults,
    ) -> Result<(), AttemptFailure> {
        let call = backup::get("/v1/status", CallKind::Read);
        let deadline = self.end_of_attempt(call.kind, deadline, attempts);
        let delivered = self.deliver(&call, Attempt { id: None, server: server.to_owned(), deadline }).await;
        let mut result = self.answered(&call, server, delivered, |_, it| decode::<StatusReply>(&it)).await;
        if let Err(AttemptFailure::Retry { stage, .. } | AttemptFailure::Unreadable { stage, .. }) =
            &mut result
            && stage.is_in_doubt()
        {
            *stage = AttemptStage::Unreachable;
        }
        // A node that is cut off would take all of the time.
        if result?.node.leader.is_none() && kind == CallKind::Change && self.untried(attempts) > 0 {
            let cause = format!("{server} knows no leader");
            return Err(AttemptFailure::Retry { stage: AttemptStage::REJECTED, cause });
        }
        Ok(())
    }

    /// A known server at which no other program has responded.
    fn first_node(&self, attempts: &AttemptResults) -> Option<String> {
        self.servers().into_iter().find(|known| !attempts.foreign.contains_key(known))
    }

    /// The number of the user's servers that a request has never tried.
    fn untried(&self, attempts: &AttemptResults) -> usize {
        if attempts.rounds > 0 { 0 } else { self.route().untried(&attempts.round) }
    }

    /// Whether to stop if the time left is shorter than the last attempt took.
    ///
    /// Reads check this from the second round on. Writes check it before every retry: a response that came too late would leave the
    /// outcome unknown. If it is unknown already, they use all of the time.
    fn needs_whole_attempt(&self, kind: CallKind, is_in_doubt: bool, attempts: &AttemptResults) -> bool {
        let is_repeated = attempts.rounds > 0 || !matches!(kind, CallKind::Read | CallKind::Stream);
        let is_open = kind == CallKind::Write && is_in_doubt;
        is_repeated && attempts.reached && !is_open && self.untried(attempts) == 0
    }

    /// Whether no server belongs to a cluster, or none could be reached for too long.
    fn is_hopeless(&self, attempts: &AttemptResults, waited: Duration) -> bool {
        let is_unreachable =
            !attempts.reached && self.untried(attempts) == 0 && waited >= self.unreachable_max;
        is_unreachable || attempts.uninitialized >= self.route().len()
    }

    /// Leaves a server that has failed, and returns the pause before the next attempt. Each round tries each known server once.
    fn move_on(
        &self,
        server: &str,
        stage: AttemptStage,
        took: Duration,
        attempts: &mut AttemptResults,
    ) -> Duration {
        let mut route = self.route();
        match stage {
            AttemptStage::Answered { .. } => {}
            AttemptStage::Limited(pause) => {
                route.leave(server, pause);
                attempts.retry_at.insert(server.to_owned(), Instant::now() + pause);
            }
            _ => route.leave(server, took.min(ATTEMPT_MAX) * PENALTY_FACTOR),
        }
        let mut least = Duration::ZERO;
        if route.servers().iter().all(|known| attempts.round.contains(known)) {
            let now = Instant::now();
            let wait = |known: &String| attempts.retry_at.get(known).map_or(Duration::ZERO, |at| *at - now);
            least = route.servers().iter().map(wait).min().unwrap_or_default();
            attempts.round.retain(|known| wait(known) > least);
            attempts.rounds = attempts.rounds.saturating_add(1);
        }
        route.next(None, &[server.to_owned()]);
        match stage {
            AttemptStage::Answered { pause: Some(pause), .. } => pause.max(least),
            _ if attempts.rounds == 0 => Duration::ZERO,
            _ => jitter(BACKOFF.after(attempts.rounds)).min(self.attempt_max / 4).max(least),
        }
    }

    /// Each server that the user has named gets a part of the time, also if all before it are silent.
    fn end_of_attempt(&self, kind: CallKind, deadline: Instant, attempts: &AttemptResults) -> Instant {
        let now = Instant::now();
        let left = deadline.saturating_duration_since(now).max(Duration::from_millis(1));
        if kind == CallKind::Change || self.route().len() == 1 {
            return now + left;
        }
        let limit = self.attempt_max.saturating_mul(1 << attempts.rounds.min(16));
        now + limit.min(left / (self.untried(attempts) as u32 + 1))
    }

    /// Sends the request once. Gives up early if probes show that the server is lost.
    pub async fn deliver(&self, call: &Call<'_>, attempt: Attempt) -> Result<HttpResponse, NoResponse> {
        let mut request = call.request_for(&attempt)?;
        if let Some(key) = self.key.as_ref().filter(|_| call.kind == CallKind::Write) {
            request.headers_mut().insert(IDEMPOTENCY_HEADER, key.clone());
        }
        let server = &attempt.server;
        let abandon = |since| self.until_lost(call, server, since);
        self.http.send_unless(request, attempt.deadline, call.kind == CallKind::Stream, abandon).await
    }

    async fn answered<T>(
        &self,
        call: &Call<'_>,
        server: &str,
        delivered: Result<HttpResponse, NoResponse>,
        read: impl Fn(&str, HttpResponse) -> Result<T, String>,
    ) -> Result<T, AttemptFailure> {
        let response =
            delivered.map_err(|NoResponse { is_unseen, cause, connect_error }| AttemptFailure::Retry {
                stage: match connect_error {
                    Some(ErrorKind::WouldBlock) => AttemptStage::Resolving,
                    _ if is_unseen => AttemptStage::Unreachable,
                    _ => AttemptStage::Silent,
                },
                cause,
            })?;
        if response.is_from_other_cluster() {
            self.forget_foreign(server);
        } else {
            self.update_route(call, server, &response);
        }
        let (is_success, is_from_node) = (response.status.is_success(), response.has_header_of_node());
        // A leader sends no such header, and has applied the request.
        let unreadable =
            |cause| AttemptFailure::Unreadable { stage: AttemptStage::Silent, cause, is_from_node };
        if is_success && call.kind == CallKind::Stream {
            return read(server, response).map_err(unreadable);
        }
        let status = response.status;
        match response.complete().await {
            Ok(response) if is_success => read(server, response).map_err(unreadable),
            Ok(response) => Err(failed(&response)),
            Err(cause) => Err(AttemptFailure::Retry {
                stage: AttemptStage::Silent,
                cause: format!("{status} ({cause})"),
            }),
        }
    }

    /// Learns from a response where to send the next requests.
    fn update_route(&self, call: &Call<'_>, server: &str, response: &HttpResponse) {
        let mut route = self.route();
        route.note_response(server);
        if let Some(leader) = response.header(LEADER_HEADER)
            && route.reports.note_header(response)
        {
            self.http.assign(&route, leader, response.headers.get(CLUSTER_HEADER).cloned());
            route.follow(leader);
            // A leader that names its successor is not silent.
            route.reports.note_response(server);
        }
        if let Some(group) = call.group {
            let replica = response.header(REPLICA_HEADER);
            if let Some(replica) = replica {
                self.http.assign(&route, replica, response.headers.get(CLUSTER_HEADER).cloned());
            }
            route.prefer(group, replica.or(response.status.is_success().then_some(server)));
        }
    }

    /// Forgets a server of another cluster. Its cluster id stays, so that it also rejects the requests that are still queued for it.
    ///
    /// An address that the user has named means the cluster that runs there now: a restored one, for example.
    fn forget_foreign(&self, server: &str) {
        let mut route = self.route();
        route.forget(server);
        if route.contains(server) {
            self.http.assign(&route, server, None);
        }
    }

    /// The end of a request that begins now.
    fn deadline(&self) -> Instant {
        Instant::now() + self.timeout.min(TIMEOUT_MAX)
    }

    /// Switches from this server to the next one, unless another request already did. Call it when a stream falls silent.
    pub fn leave(&self, server: &str) {
        self.route().leave(server, ATTEMPT_MAX * PENALTY_FACTOR);
    }

    /// Whether a long-lived client should [learn the members](Self::bound_to_cluster) again. True for one caller in each interval.
    pub fn take_members_due(&self) -> bool {
        self.route().take_members_due()
    }

    fn route(&self) -> MutexGuard<'_, Route> {
        self.route.lock()
    }

    /// The connections of this client, for requests without retries.
    pub fn http(&self) -> &Http {
        &self.http
    }
}

impl<S> Clone for Client<S> {
    fn clone(&self) -> Self {
        Self {
            http: self.http.clone(),
            route: self.route.clone(),
            ids: self.ids.clone(),
            group: self.group.clone(),
            key: self.key.clone(),
            ..*self
        }
    }
}

impl<S> fmt::Debug for Client<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Client").field("servers", &self.servers()).finish_non_exhaustive()
    }
}

impl ClientError {
    /// The error for a write. If an earlier copy may have been applied, the refusal of this one does not count, unless the
    /// state machine decided it for all.
    fn after(self, write: Option<&sessions::Request<'_>>, final_codes: &[&str]) -> Self {
        match self {
            Self::Refused(body)
                if !final_codes.contains(&&*body.code)
                    && write.is_some_and(sessions::Request::is_in_doubt) =>
            {
                Self::OutcomeUnknown { cause: body.error }
            }
            Self::Protocol { server, cause } if write.is_some_and(sessions::Request::is_in_doubt) => {
                Self::OutcomeUnknown {
                    cause: doubt(CallKind::Write, &server, &format!("unexpected response ({cause})")),
                }
            }
            other => other,
        }
    }
}

impl AttemptStage {
    const REJECTED: Self = Self::Answered { in_doubt: false, uninitialized: false, pause: None };

    /// Whether the request may have had an effect.
    fn is_in_doubt(self) -> bool {
        matches!(self, Self::Silent | Self::Answered { in_doubt: true, .. })
    }
}

impl AttemptResults {
    /// The refusal of a change says nothing about an earlier attempt without a response. The token may have been revoked in between, or
    /// the second server may belong to another cluster. Only the [refusals that callers wait out](AWAITED_CODES) stay.
    fn qualify(&self, kind: CallKind, error: ClientError) -> ClientError {
        match (error, &self.doubt) {
            (ClientError::Refused(body), Some(doubt))
                if kind == CallKind::Change && !AWAITED_CODES.contains(&&*body.code) =>
            {
                ClientError::OutcomeUnknown {
                    cause: format!("{doubt}; the next attempt was rejected: {}", body.error),
                }
            }
            (error, _) => error,
        }
    }

    fn note(&mut self, call: &Call<'_>, server: &str, stage: AttemptStage, took: Duration, cause: &str) {
        // The error of a change would say that a retry is safe.
        let kind = if call.once_until.is_some() { CallKind::Write } else { call.kind };
        self.longest_error.take_if(|_| call.once_until.is_some() && stage.is_in_doubt());
        self.count = self.count.saturating_add(1);
        self.reached |= stage != AttemptStage::Unreachable;
        let is_uninitialized = matches!(stage, AttemptStage::Answered { uninitialized: true, .. });
        self.uninitialized = if is_uninitialized { self.uninitialized.saturating_add(1) } else { 0 };
        match stage {
            AttemptStage::Silent => self.doubt = Some(doubt(kind, server, cause)),
            AttemptStage::Answered { in_doubt: true, .. } => self.doubt = Some(cause.to_owned()),
            _ => {}
        }
        if matches!(stage, AttemptStage::Answered { .. } | AttemptStage::Limited(_))
            && self.longest_error.as_ref().is_none_or(|(longest, _)| took >= *longest)
        {
            self.longest_error = Some((took, cause.to_owned()));
        }
    }

    /// Returns the error to report if there is no time for another attempt.
    fn error(self, is_in_doubt: bool, server: String, waited: Duration, cause: String) -> ClientError {
        match (self.doubt, self.longest_error) {
            (Some(cause), _) if is_in_doubt => ClientError::OutcomeUnknown { cause },
            (_, Some((_, cause))) => ClientError::NotAccepted { attempts: self.count, waited, cause },
            (_, None) => match self.foreign.first_key_value() {
                None => ClientError::Unavailable { server, waited, cause },
                Some((other, response)) => ClientError::Unavailable {
                    server,
                    waited,
                    cause: format!("{other} has responded instead, but not as a node does ({response})"),
                },
            },
        }
    }
}

fn cluster_header(status: &StatusReply) -> Option<HeaderValue> {
    status.node.cluster_id?.to_string().try_into().ok()
}

/// Describes the number of attempts and their total time, if there was more than one.
fn asked(attempts: u32, waited: Duration) -> String {
    if attempts > 1 {
        format!(" ({attempts} attempts within {} ms)", waited.as_millis())
    } else {
        String::new()
    }
}

/// Error text for a request without a response.
fn doubt(kind: CallKind, server: &str, cause: &str) -> String {
    let advice = match kind {
        CallKind::Change => "check the status, or try again: that is safe",
        _ => "read the state before trying again",
    };
    format!("outcome unknown: {server}: {cause}; {advice}")
}

pub(crate) fn protocol(server: &str, cause: String) -> ClientError {
    ClientError::Protocol { server: server.to_owned(), cause }
}

/// Interprets a response with an error status.
fn failed(response: &HttpResponse) -> AttemptFailure {
    let status = response.status;
    let body: ErrorBody = match decode(response) {
        Ok(body) => body,
        Err(_) if status == StatusCode::TOO_MANY_REQUESTS => {
            let seconds = response.header("retry-after").and_then(|seconds| seconds.parse::<u32>().ok());
            let stage = AttemptStage::Limited(Duration::from_secs(seconds.unwrap_or(0).into()));
            return AttemptFailure::Retry {
                stage,
                cause: format!("a proxy limits the rate ({status}); try again later"),
            };
        }
        // A proxy that cannot reach the server.
        Err(cause) if status.is_server_error() => {
            return AttemptFailure::Retry {
                stage: AttemptStage::Silent,
                cause: format!("{status} ({cause})"),
            };
        }
        Err(cause) => {
            let cause = match status.as_u16() {
                300..400 => "a redirect; for HTTPS, give the certificate authority with --ca",
                404 => "an embedded service needs its path prefix in the address",
                413 | 414 => "a proxy may limit the size of requests",
                _ => &cause,
            };
            return AttemptFailure::Unreadable {
                is_from_node: false,
                stage: AttemptStage::Unreachable,
                cause: format!("{status}, {cause}"),
            };
        }
    };
    if let Some(index) = body.index {
        return AttemptFailure::Expired { index, cause: body.error };
    }
    let is_elsewhere = status == StatusCode::MISDIRECTED_REQUEST;
    if is_elsewhere || status == StatusCode::SERVICE_UNAVAILABLE || status == StatusCode::GATEWAY_TIMEOUT {
        let pause = body.retry_after_ms.map(|ms| jitter(Duration::from_millis(ms)));
        let (in_doubt, uninitialized) = (body.outcome == Outcome::Unknown, body.code == "uninitialized");
        return AttemptFailure::Retry {
            stage: AttemptStage::Answered { in_doubt, uninitialized, pause },
            cause: body.error,
        };
    }
    AttemptFailure::Final(ClientError::Refused(Box::new(body)))
}

/// Keeps clients from retrying in step.
fn jitter(pause: Duration) -> Duration {
    pause.mul_f64(rand::rng().random_range(0.5..=1.0))
}
