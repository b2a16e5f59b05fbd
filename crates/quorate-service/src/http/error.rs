//! Error responses: a status for HTTP, a code for programs, cause and remedy for people.

use std::error::Error as _;
use std::iter::successors;
use std::time::Duration;

use axum::Json;
use axum::extract::rejection::{BytesRejection, JsonRejection};
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use quorate_node::errors::NotAccepted;
use quorate_node::membership::{BootstrapError, JoinError, MembershipError};
use quorate_node::{NodeId, ProposeError, ReadError, show};

use crate::access::AccessError;
use crate::api::{ErrorBody, Outcome, REPLICAS_MOVING};
use crate::descriptors::Connections;

/// Delay before a retry that a starting node suggests.
const STARTING_RETRY_AFTER_MS: u64 = 500;

/// Delay before a retry that a node with too many connections suggests.
const FULL_RETRY_AFTER_MS: u64 = 1000;

/// Delay before a retry if the idempotency keys are full before cluster version 6. The leader does not say then when the next one expires.
const KEYS_RETRY_AFTER: Duration = Duration::from_secs(60);

/// An error response, with an [`ErrorBody`] in JSON. In a handler, `?` turns the errors of a node into one.
#[derive(Debug, Clone)]
pub struct ApiError {
    status: StatusCode,
    body: Box<ErrorBody>,
}

impl ApiError {
    /// Creates the error for a request that changed nothing. `code` is for programs, `error` for people.
    pub fn new(status: StatusCode, code: &str, error: impl ToString) -> Self {
        Self {
            status,
            body: Box::new(ErrorBody {
                code: code.to_owned(),
                outcome: Outcome::NotAccepted,
                error: show::message(&error.to_string()),
                retry_after_ms: None,
                index: None,
            }),
        }
    }

    /// The error for a malformed request: 400, `invalid`.
    pub fn invalid(error: impl ToString) -> Self {
        Self::new(StatusCode::BAD_REQUEST, "invalid", error)
    }

    /// It does not name this node's cluster, because the client may have no token for that.
    pub(super) fn other_cluster() -> Self {
        let error = "this node belongs to another cluster than the one that the request names";
        Self::new(StatusCode::MISDIRECTED_REQUEST, "other_cluster", error)
    }

    /// The error for a body of `size` bytes, where `max` are allowed: 413, `too_large`.
    pub fn too_large(size: impl std::fmt::Display, max: usize) -> Self {
        let error = format!(
            "the request body has {size} bytes, the limit is {max}: split the value or the request into smaller ones"
        );
        Self::new(StatusCode::PAYLOAD_TOO_LARGE, "too_large", error)
    }

    /// The error that asks the client to retry after a pause: 503, `overloaded`.
    pub fn overloaded(retry_after_ms: u64, error: impl ToString) -> Self {
        let mut this = Self::new(StatusCode::SERVICE_UNAVAILABLE, "overloaded", error);
        this.body.retry_after_ms = Some(retry_after_ms);
        this
    }

    /// Returns the error of a node that is still reading its log.
    pub(super) fn starting() -> Self {
        let mut this = Self::unavailable("starting", "the node is starting; it is still reading its log");
        this.body.retry_after_ms = Some(STARTING_RETRY_AFTER_MS);
        this
    }

    /// The error for a client that has to wait for the first access token.
    pub(super) fn locked() -> Self {
        let error = "this node serves clients only with access tokens, and the cluster has none yet: a node with --admin-token \
                     creates the first one after the command `init`, or logs why it cannot";
        let mut this = Self::unavailable("no_token_yet", error);
        this.body.retry_after_ms = Some(STARTING_RETRY_AFTER_MS);
        this
    }

    /// Returns the error for a connection beyond the limit.
    pub(super) fn full() -> Self {
        let error = format!(
            "this node has reached its limit of client connections, {}: close idle ones, use another node, or raise the \
             limit of open files (ulimit -n) or of memory",
            Connections::allowed().served
        );
        Self::overloaded(FULL_RETRY_AFTER_MS, error)
    }

    /// The error for a client that uses HTTP and not HTTPS.
    pub(super) fn needs_https() -> Self {
        let error =
            "this server needs HTTPS: give the certificate of its authority with --ca, or use https://";
        Self::new(StatusCode::BAD_REQUEST, "needs_https", error)
    }

    /// The error for a write without a result from the node.
    pub fn no_result() -> Self {
        Self::unknown("outcome unknown: the node returned no result; read the state before trying again")
    }

    pub(super) fn unknown(error: impl ToString) -> Self {
        let mut this = Self::new(StatusCode::GATEWAY_TIMEOUT, "outcome_unknown", error);
        this.body.outcome = Outcome::Unknown;
        this
    }

    /// The error for a change that may have had an effect, and that the client must not repeat.
    pub(super) fn overtaken(code: &str, error: impl ToString) -> Self {
        let mut this = Self::conflict(code, error);
        this.body.outcome = Outcome::Unknown;
        this
    }

    /// The error for a committed change of the tokens that holds on all nodes only after `rest`. The client must wait instead of
    /// retrying, because the change may have locked it out.
    pub(crate) fn tokens_pending(rest: Duration) -> Self {
        let seconds = rest.as_secs().saturating_add(1);
        let error = format!(
            "the tokens are changed, but an unreachable or removed node may admit writes by the former ones for {seconds} s: wait that \
             long, and do not repeat the request"
        );
        let mut this = Self::overtaken("tokens_pending", error);
        this.body.retry_after_ms = Some(seconds.saturating_mul(1000));
        this
    }

    /// Returns the error of a node that could not do what was asked.
    pub(crate) fn failed(error: impl ToString) -> Self {
        Self::new(StatusCode::INTERNAL_SERVER_ERROR, "failed", error)
    }

    /// The error for a request that was not applied now, and whose client may send it again with a new id.
    pub(super) fn expired(index: u64, error: impl ToString) -> Self {
        let mut this = Self::conflict("expired", error);
        this.body.index = Some(index);
        this
    }

    /// A member does not respond to this node.
    pub(super) fn silent(id: NodeId) -> Self {
        Self::unavailable("unreachable", format!("node {id} does not respond to this one, or is no member"))
    }

    /// The error for a request that this node cannot serve now: 503. The client retries it.
    pub fn unavailable(code: &str, error: impl ToString) -> Self {
        Self::new(StatusCode::SERVICE_UNAVAILABLE, code, error)
    }

    pub(crate) fn conflict(code: &str, error: impl ToString) -> Self {
        Self::new(StatusCode::CONFLICT, code, error)
    }

    /// Adds what the failed request has changed, if anything.
    pub(super) fn with_note(mut self, note: Option<String>) -> Self {
        if let Some(note) = note {
            self.body.error = format!("{}; {note}", self.body.error);
        }
        self
    }

    /// The error with which another member has responded to a relayed request.
    pub(crate) fn of_member(node: NodeId, status: u16, body: ErrorBody) -> Self {
        let status = StatusCode::from_u16(status).unwrap_or(StatusCode::BAD_GATEWAY);
        Self { status, body: Box::new(ErrorBody { error: format!("node {node}: {}", body.error), ..body }) }
    }

    pub(crate) fn code(&self) -> &str {
        &self.body.code
    }

    /// The HTTP status code.
    pub fn status(&self) -> u16 {
        self.status.as_u16()
    }

    /// The body of the response.
    pub fn body(self) -> ErrorBody {
        *self.body
    }
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        let needs_token = self.status == StatusCode::UNAUTHORIZED;
        let retry_after = self.body.retry_after_ms.map(|ms| HeaderValue::from(ms.div_ceil(1000)));
        let mut response = (self.status, Json(*self.body)).into_response();
        if let Some(seconds) = retry_after {
            response.headers_mut().insert(header::RETRY_AFTER, seconds);
        }
        if needs_token {
            response.headers_mut().insert(header::WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
        }
        response
    }
}

impl From<ProposeError> for ApiError {
    fn from(error: ProposeError) -> Self {
        match &error {
            ProposeError::NotAccepted(reason) => Self::not_accepted(reason, &error),
            ProposeError::OutcomeUnknown(_) | ProposeError::NoResponse { .. } => Self::unknown(error),
            ProposeError::TooLarge { .. } => Self::new(StatusCode::PAYLOAD_TOO_LARGE, "too_large", error),
            ProposeError::Overloaded { retry_after } => {
                let ms = u64::try_from(retry_after.as_millis()).unwrap_or(u64::MAX);
                Self::overloaded(ms, error)
            }
            ProposeError::Uninitialized => Self::unavailable("uninitialized", error),
            ProposeError::Stopped(_) => Self::unavailable("stopped", error),
            ProposeError::TooNew { .. } => Self::unavailable("too_new", error),
            ProposeError::Expired { index } => {
                let mut this = Self::expired(*index, &error);
                // Only the client knows whether it has sent the request before.
                this.body.outcome = Outcome::Unknown;
                this
            }
            _ => Self::unknown(error),
        }
    }
}

impl ApiError {
    fn keys_full(retry_after: Duration, error: impl ToString) -> Self {
        let mut this = Self::unavailable("too_many_idempotency_keys", error);
        this.body.retry_after_ms = Some(retry_after.as_millis().try_into().unwrap_or(u64::MAX));
        this
    }

    fn not_accepted(reason: &NotAccepted, error: impl ToString) -> Self {
        match reason {
            NotAccepted::NoLeader { .. } => Self::unavailable("no_leader", error),
            NotAccepted::LeaderUnreachable { .. } => Self::unavailable("leader_unreachable", error),
            NotAccepted::NoSpace => Self::unavailable("no_space", error),
            NotAccepted::Invalid { .. } => Self::invalid(error),
            NotAccepted::KeysFull { retry_after } => Self::keys_full(*retry_after, error),
            NotAccepted::TooManyKeys | NotAccepted::TooManyKeyBytes => {
                Self::keys_full(KEYS_RETRY_AFTER, error)
            }
            NotAccepted::Reused | NotAccepted::KeyReused => {
                Self::new(StatusCode::UNPROCESSABLE_ENTITY, "request_reused", error)
            }
            _ => Self::unavailable("not_accepted", error),
        }
    }
}

impl From<ReadError> for ApiError {
    fn from(error: ReadError) -> Self {
        match &error {
            ReadError::NoLeader(reason) => Self::not_accepted(reason, &error),
            ReadError::Lagging { .. } => Self::unavailable("lagging", error),
            ReadError::SnapshotUnfinished { .. } => Self::conflict("snapshot_unfinished", error),
            ReadError::SnapshotFailed { .. } => Self::conflict("snapshot_failed", error),
            ReadError::Uninitialized => Self::unavailable("uninitialized", error),
            ReadError::Diverged => Self::unavailable("diverged", error),
            ReadError::Unreadable { .. } => Self::unavailable("io", error),
            ReadError::LogOnly => Self::unavailable("log_only", error),
            _ => Self::unavailable("stopped", error),
        }
    }
}

impl From<MembershipError> for ApiError {
    fn from(error: MembershipError) -> Self {
        match &error {
            MembershipError::NotAccepted(reason) => Self::not_accepted(reason, &error),
            MembershipError::OutcomeUnknown(_) => Self::unknown(error),
            MembershipError::WouldLoseQuorum { .. } => Self::conflict("would_lose_quorum", error),
            MembershipError::NoQuorum { .. } => Self::conflict("would_lose_quorum", error),
            MembershipError::RuleMismatch { .. } => Self::conflict("rule_mismatch", error),
            MembershipError::EmptyVoters => Self::conflict("empty_voters", error),
            MembershipError::LearnerNotReady { .. } => Self::conflict("learner_not_ready", error),
            MembershipError::ChangeInProgress { .. } => Self::conflict("change_in_progress", error),
            MembershipError::DuplicateNode { .. } => Self::conflict("duplicate_node", error),
            MembershipError::IdReused { .. } => Self::conflict("id_reused", error),
            MembershipError::AddressInUse { .. } => Self::conflict("address_in_use", error),
            MembershipError::UnknownNode { .. } => Self::new(StatusCode::NOT_FOUND, "unknown_node", error),
            MembershipError::NotVoter { .. } => Self::conflict("not_voter", error),
            MembershipError::NotTakenOver { .. } => Self::conflict("not_taken_over", error),
            MembershipError::TooOld { .. } => Self::conflict("too_old", error),
            MembershipError::HasReplicas { is_moving: false, .. } => Self::conflict("has_replicas", error),
            MembershipError::HasReplicas { is_moving: true, .. } => {
                let mut this = Self::conflict(REPLICAS_MOVING, error);
                // The member stays, but the placements of its groups have changed.
                this.body.outcome = Outcome::Unknown;
                this
            }
            MembershipError::Invalid { .. } => Self::invalid(error),
            MembershipError::Uninitialized => Self::unavailable("uninitialized", error),
            _ => Self::unavailable("stopped", error),
        }
    }
}

impl From<BootstrapError> for ApiError {
    fn from(error: BootstrapError) -> Self {
        match &error {
            BootstrapError::AlreadyInitialized { .. } => Self::conflict("already_initialized", error),
            BootstrapError::OthersHaveCluster { .. } => Self::conflict("others_have_cluster", error),
            BootstrapError::Unreachable { .. } => Self::new(StatusCode::BAD_GATEWAY, "unreachable", error),
            BootstrapError::Io { .. } => Self::new(StatusCode::INTERNAL_SERVER_ERROR, "io", error),
            BootstrapError::NotLeading { .. } => Self::unknown(error),
            _ => Self::unavailable("stopped", error),
        }
    }
}

impl From<JoinError> for ApiError {
    fn from(error: JoinError) -> Self {
        match error {
            JoinError::Refused(refused) => refused.into(),
            JoinError::WrongCluster { .. } => Self::conflict("wrong_cluster", error),
            JoinError::SelfConnection { .. } => Self::conflict("self_connection", error),
            JoinError::Unreachable { .. } => Self::new(StatusCode::BAD_GATEWAY, "unreachable", error),
            JoinError::Io { .. } => Self::new(StatusCode::INTERNAL_SERVER_ERROR, "io", error),
            _ => Self::unavailable("stopped", error),
        }
    }
}

impl From<AccessError> for ApiError {
    fn from(error: AccessError) -> Self {
        match &error {
            AccessError::Missing | AccessError::Unknown => {
                Self::new(StatusCode::UNAUTHORIZED, "unauthorized", error)
            }
            AccessError::Role { .. } | AccessError::Prefix { .. } => {
                Self::new(StatusCode::FORBIDDEN, "forbidden", error)
            }
            AccessError::FirstNotAdmin | AccessError::AdminPrefix => Self::invalid(error),
            AccessError::NoSuchToken(_) => Self::new(StatusCode::NOT_FOUND, "no_such_token", error),
            AccessError::Exists(_) => Self::conflict("token_exists", error),
            AccessError::LastAdmin => Self::conflict("last_admin", error),
            AccessError::TooMany => Self::conflict("too_many_tokens", error),
        }
    }
}

impl From<BytesRejection> for ApiError {
    fn from(rejection: BytesRejection) -> Self {
        let mut causes = successors(rejection.source(), |&cause| cause.source());
        if let Some(error) = causes.find_map(|cause| cause.downcast_ref::<AccessError>()) {
            error.clone().into()
        } else if rejection.status() == StatusCode::PAYLOAD_TOO_LARGE {
            let error =
                "the request body exceeds the limit of its route: split the request into smaller ones";
            Self::new(rejection.status(), "too_large", error)
        } else {
            Self::invalid(rejection.body_text())
        }
    }
}

impl From<JsonRejection> for ApiError {
    fn from(rejection: JsonRejection) -> Self {
        Self::new(rejection.status(), "invalid", rejection.body_text())
    }
}

#[cfg(test)]
mod tests {
    use quorate_node::membership::ClusterId;
    use std::time::Duration;

    use quorate_node::StopReason;
    use quorate_node::errors::OutcomeUnknown;

    use super::*;

    const WAITED: Duration = Duration::from_millis(1500);

    fn no_leader() -> NotAccepted {
        NotAccepted::NoLeader { waited: WAITED }
    }

    fn unreachable_leader() -> NotAccepted {
        NotAccepted::LeaderUnreachable { leader: 2, waited: WAITED, cause: "refused".into() }
    }

    fn invalid() -> NotAccepted {
        NotAccepted::Invalid { cause: "?".into() }
    }

    /// Checks status, code and outcome of each error. The text is that of the original error.
    fn check<E: ToString + Into<ApiError> + Clone>(cases: &[(E, u16, &str, Outcome)]) {
        for (error, status, code, outcome) in cases {
            let answer: ApiError = error.clone().into();
            let got = (answer.status.as_u16(), answer.body.code.as_str(), answer.body.outcome);
            assert_eq!(got, (*status, *code, *outcome), "{}", error.to_string());
            assert_eq!(answer.body().error, error.to_string());
        }
    }

    #[test]
    fn writes_tell_what_may_have_happened() {
        use Outcome::{NotAccepted as Nothing, Unknown};
        check(&[
            (ProposeError::from(no_leader()), 503, "no_leader", Nothing),
            (unreachable_leader().into(), 503, "leader_unreachable", Nothing),
            (invalid().into(), 400, "invalid", Nothing),
            (OutcomeUnknown::LeaderChanged.into(), 504, "outcome_unknown", Unknown),
            (ProposeError::TooLarge { size: 2, max: 1 }, 413, "too_large", Nothing),
            (ProposeError::Overloaded { retry_after: WAITED }, 503, "overloaded", Nothing),
            (ProposeError::Uninitialized, 503, "uninitialized", Nothing),
            (ProposeError::Stopped(StopReason::Shutdown), 503, "stopped", Nothing),
            (ProposeError::Expired { index: 7 }, 409, "expired", Unknown),
            (NotAccepted::Reused.into(), 422, "request_reused", Nothing),
        ]);
        check(&[
            (ReadError::from(no_leader()), 503, "no_leader", Nothing),
            (ReadError::Lagging { wanted: 9, applied: Some(3), waited: WAITED }, 503, "lagging", Nothing),
            (ReadError::SnapshotUnfinished { waited: WAITED }, 409, "snapshot_unfinished", Nothing),
            (ReadError::SnapshotFailed { cause: "full".into() }, 409, "snapshot_failed", Nothing),
            (ReadError::Uninitialized, 503, "uninitialized", Nothing),
            (ReadError::Diverged, 503, "diverged", Nothing),
            (ReadError::LogOnly, 503, "log_only", Nothing),
            (ReadError::Stopped(StopReason::Shutdown), 503, "stopped", Nothing),
        ]);
    }

    /// Other HTTP servers on the same library get the status from there.
    #[test]
    fn the_library_names_the_same_status() {
        let reasons =
            || [no_leader(), unreachable_leader(), invalid(), NotAccepted::NoSpace, NotAccepted::Reused];
        for error in reasons().map(ProposeError::from).into_iter().chain([
            OutcomeUnknown::LeaderChanged.into(),
            ProposeError::TooLarge { size: 2, max: 1 },
            ProposeError::Overloaded { retry_after: WAITED },
            ProposeError::Uninitialized,
            ProposeError::TooNew { version: 2, member: 3, reads: 1 },
            ProposeError::NoResponse { cause: "?".into() },
            ProposeError::Expired { index: 7 },
        ]) {
            assert_eq!(ApiError::from(error.clone()).status(), error.http_status(), "{error}");
        }
        for error in [
            no_leader().into(),
            ReadError::Lagging { wanted: 9, applied: Some(3), waited: WAITED },
            ReadError::SnapshotUnfinished { waited: WAITED },
            ReadError::Uninitialized,
        ] {
            assert_eq!(ApiError::from(error.clone()).status(), error.http_status(), "{error}");
        }
    }

    #[test]
    fn an_overloaded_node_says_when_to_come_back_in_whole_seconds() {
        let error = ApiError::from(ProposeError::Overloaded { retry_after: WAITED });
        assert_eq!(error.body.retry_after_ms, Some(1500));
        let response = error.into_response();
        assert_eq!(response.headers().get(header::RETRY_AFTER), Some(&HeaderValue::from(2)));
        let other = ApiError::invalid("no").into_response();
        assert_eq!(other.headers().get(header::RETRY_AFTER), None);
    }

    #[test]
    fn each_refusal_of_a_membership_has_a_code_of_its_own() {
        use Outcome::{NotAccepted as Nothing, Unknown};
        let lost = MembershipError::WouldLoseQuorum { voters: 3, needed: 2, live: 1, advice: String::new() };
        let not_ready = MembershipError::LearnerNotReady { id: 4, lag: None, lag_max: 10 };
        let twice = MembershipError::DuplicateNode { id: 4, addr_a: "a:1".into(), addr_b: "b:1".into() };
        let taken = MembershipError::AddressInUse { addr: "a:1".into(), member: 1, id: 4 };
        check(&[
            (MembershipError::from(no_leader()), 503, "no_leader", Nothing),
            (OutcomeUnknown::Timeout { waited: WAITED }.into(), 504, "outcome_unknown", Unknown),
            (lost, 409, "would_lose_quorum", Nothing),
            (MembershipError::EmptyVoters, 409, "empty_voters", Nothing),
            (not_ready.clone(), 409, "learner_not_ready", Nothing),
            (MembershipError::ChangeInProgress { index: Some(7) }, 409, "change_in_progress", Nothing),
            (twice, 409, "duplicate_node", Nothing),
            (MembershipError::IdReused { id: 4, removed_at: 9 }, 409, "id_reused", Nothing),
            (taken, 409, "address_in_use", Nothing),
            (MembershipError::UnknownNode { id: 4 }, 404, "unknown_node", Nothing),
            (MembershipError::NotVoter { id: 4 }, 409, "not_voter", Nothing),
            (MembershipError::NotTakenOver { id: 4, waited: WAITED }, 409, "not_taken_over", Nothing),
            (MembershipError::Invalid { cause: "?".into() }, 400, "invalid", Nothing),
            (MembershipError::Uninitialized, 503, "uninitialized", Nothing),
            (MembershipError::Stopped(StopReason::Shutdown), 503, "stopped", Nothing),
        ]);
        assert!(not_ready.to_string().contains("the whole log"), "{not_ready}");
        let short = MembershipError::LearnerNotReady { id: 4, lag: Some(70), lag_max: 10 };
        assert!(short.to_string().contains("70 entries"), "{short}");
    }

    #[test]
    fn founding_and_joining_tell_whose_fault_it_is() {
        use Outcome::{NotAccepted as Nothing, Unknown};
        let (ours, theirs) = (ClusterId(1), ClusterId(2));
        let (cause, addr) = (String::new, || "a:1".to_owned());
        check(&[
            (BootstrapError::AlreadyInitialized { cluster: ours }, 409, "already_initialized", Nothing),
            (
                BootstrapError::OthersHaveCluster { addr: addr(), cluster: ours },
                409,
                "others_have_cluster",
                Nothing,
            ),
            (
                BootstrapError::Unreachable { addr: addr(), waited: WAITED, cause: cause() },
                502,
                "unreachable",
                Nothing,
            ),
            (BootstrapError::Io { cause: cause() }, 500, "io", Nothing),
            (BootstrapError::NotLeading { waited: WAITED }, 504, "outcome_unknown", Unknown),
            (BootstrapError::Stopped(StopReason::Shutdown), 503, "stopped", Nothing),
        ]);
        let away = JoinError::Unreachable { addr: addr(), waited: WAITED, cause: cause() };
        check(&[
            (JoinError::WrongCluster { addr: addr(), ours, theirs }, 409, "wrong_cluster", Nothing),
            (JoinError::SelfConnection { addr: addr() }, 409, "self_connection", Nothing),
            (away, 502, "unreachable", Nothing),
            (MembershipError::NotVoter { id: 4 }.into(), 409, "not_voter", Nothing),
            (JoinError::Io { cause: cause() }, 500, "io", Nothing),
            (JoinError::Stopped(StopReason::Shutdown), 503, "stopped", Nothing),
        ]);
    }
}
