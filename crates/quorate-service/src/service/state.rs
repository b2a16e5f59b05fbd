//! The routes `command`, `query` and `feed`: the state of an application, for clients that are no members. They are under `/v1`, or in a
//! fleet under `/v1/groups/{group}`.

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::{Request, State};
use axum::http::{HeaderMap, HeaderName, HeaderValue, StatusCode, Uri, header};
use axum::response::{IntoResponse as _, Response};
use axum::routing::{get, post};
use quorate_node::errors::NotAccepted;
use quorate_node::events::FeedError;
use quorate_node::fleet::{Group, GroupError, GroupId};
use quorate_node::{Node, ProposeError, StateMachine};

use super::reads::{FeedRead, LocalState, QueryRead, ReadHandlers, StateAnswer, StateRead, unread};
use super::relay::{GroupReads, RelayShare};
use crate::api::{
    CLUSTER_HEADER, FOREIGN_REQUEST, GENERATION_HEADER, INDEX_HEADER, REPLICA_HEADER, REQUEST_HEADER,
};
use crate::groups::scope::group_in_path;
use crate::http::app::{App, parse_request_id, request_id, time_limit};
use crate::http::authorize::Grant;
use crate::http::error::ApiError;
use crate::http::idempotency::Keyed;
use crate::http::lossless::{Json, is_named, value_body};
use crate::http::query::Params;
use crate::value_body::{NAMED, ValueBody};

/// The beginning of the routes of a group.
const GROUP_ROUTES: &str = "/v1/groups/{group}";

/// Maximum time that a request waits for events. Its client then asks again, and so finds out if the member has lost its cluster.
const FEED_WAIT_MAX: Duration = Duration::from_secs(2);

/// The states that these routes serve.
pub(super) enum ServedStates<S> {
    Node(Node<S>),
    Groups(Arc<GroupReads<S>>),
}

pub(super) struct StateRoutes<S: StateMachine> {
    pub(super) states: Arc<ServedStates<S>>,
    pub(super) accept: Arc<dyn Fn(&S::Command) -> bool + Send + Sync>,
    pub(super) reads: ReadHandlers<S>,
}

type RouteState<S> = State<(Arc<StateRoutes<S>>, App)>;

impl<S: StateMachine> StateRoutes<S> {
    /// `has_commands` is false for the catalog of a fleet.
    pub(super) fn router(self: &Arc<Self>, app: &App, has_commands: bool) -> Router {
        let (base, index) = match &*self.states {
            ServedStates::Node(_) => ("/v1", None),
            ServedStates::Groups(groups) => {
                (GROUP_ROUTES, Some(("index", get(index::<S>).with_state(groups.clone()))))
            }
        };
        let routes = [
            index,
            has_commands.then(|| ("command", post(command::<S>))),
            self.reads.query.is_some().then(|| ("query", post(query::<S>))),
            self.reads.feed.is_some().then(|| ("feed", get(feed::<S>))),
        ];
        let add = |router: Router<_>, (name, route)| router.route(&format!("{base}/{name}"), route);
        routes.into_iter().flatten().fold(Router::new(), add).with_state((self.clone(), app.clone()))
    }

    async fn read(
        &self,
        app: &App,
        grant: &Grant,
        uri: &Uri,
        headers: &HeaderMap,
        read: StateRead,
    ) -> Result<Response, ApiError> {
        let limit = limit_of(headers)?;
        let (answered, address) = match &*self.states {
            ServedStates::Node(node) => {
                (self.reads.answer(LocalState::Node(node.with_timeout(limit)), read).await, None)
            }
            ServedStates::Groups(groups) => {
                let (group, limited) =
                    (group_of(uri)?, grant.token().filter(|token| !token.prefix.is_empty()));
                let share =
                    limited.map_or(RelayShare::Group(group), |token| RelayShare::Token(token.digest.id()));
                Box::pin(groups.answer((group, share), read, limit)).await
            }
        };
        // The read may have brought newer tokens.
        app.authorizer.check(grant)?;
        let response = answered.and_then(|answer| respond(answer, accepts_named(headers)));
        Ok(with_replica(response.into_response(), app, address))
    }
}

fn respond(
    StateAnswer { body, index, generation }: StateAnswer,
    accepts_named: bool,
) -> Result<Response, ApiError> {
    if body.is_named && !accepts_named {
        let error = "JSON cannot hold the answer, which has a value such as infinity or `Some(None)`; change its type, or use \
            `quorate_service::Client`";
        return Err(ApiError::new(StatusCode::NOT_ACCEPTABLE, "not_json", error));
    }
    let mut response = body.into_response();
    for (name, number) in [(INDEX_HEADER, index), (GENERATION_HEADER, generation)] {
        response.headers_mut().extend(number.map(|number| (HeaderName::from_static(name), number.into())));
    }
    Ok(response)
}

/// Whether the request comes from the Rust client.
fn accepts_named(headers: &HeaderMap) -> bool {
    headers
        .get(header::ACCEPT)
        .and_then(|kinds| kinds.to_str().ok())
        .is_some_and(|kinds| kinds.contains(NAMED))
}

/// Whether a route only reads, although its method is `POST`.
pub(super) fn is_query(route: &str) -> bool {
    route == "/v1/query" || route.strip_prefix(GROUP_ROUTES) == Some("/query")
}

/// Proposes a command. Copies with the same request id or idempotency key are applied once.
async fn command<S: StateMachine>(
    State((routes, app)): RouteState<S>,
    (uri, headers, Keyed(key)): (Uri, HeaderMap, Keyed),
    Json(command): Json<S::Command>,
) -> Result<Response, ApiError> {
    let is_named = is_named(&headers);
    Params::of(&uri)?.finish()?;
    if !(routes.accept)(&command) {
        let error = "the application does not accept this command from clients: use its own routes";
        return Err(ApiError::new(StatusCode::FORBIDDEN, "command_refused", error));
    }
    let (id, limit) =
        (headers.get(REQUEST_HEADER).map(|id| id.to_str().unwrap_or_default()), limit_of(&headers)?);
    let encode = |response: S::Response| {
        let body = if is_named { ValueBody::of_command(&response) } else { ValueBody::json(&response) };
        body.map(ValueBody::into_response).map_err(|error| {
            let cause = format!("JSON cannot hold it ({error}); use `quorate_service::Client`");
            ProposeError::NoResponse { cause: if is_named { error.to_string() } else { cause } }
        })
    };
    match &*routes.states {
        ServedStates::Node(node) => {
            let node = node.with_timeout(limit);
            Ok(encode(match (key, id) {
                (Some(key), _) => node.propose_with_key(key, command).await?,
                (None, Some(id)) => {
                    node.propose_for_client(Some(request_id(&app.node, id).await?), command).await?
                }
                (None, None) => node.propose_for_client(None, command).await?,
            })?)
        }
        ServedStates::Groups(groups) => {
            let group = timed_group(groups, &uri, limit)?;
            // Unlike above, an id with the index 0 is proposed: a new group has no other index.
            let response = encode(match key {
                Some(key) => group.propose_with_key(key, command).await?,
                None => group
                    .propose_for_client(id.map(parse_request_id).transpose()?, command)
                    .await
                    .map_err(refused)?,
            })?;
            // The hint must not delay the response if the group has just been removed.
            let location = groups.fleet.with_timeout(Duration::ZERO).group(group.id()).locate().await.ok();
            Ok(with_replica(response, &app, location.and_then(|mut it| it.others.remove(&it.leader?))))
        }
    }
}

/// Answers a query, linearizably unless it has the parameter `stale`.
async fn query<S: StateMachine>(
    State((routes, app)): RouteState<S>,
    (grant, uri, headers): (Grant, Uri, HeaderMap),
    request: Request,
) -> Result<Response, ApiError> {
    let query = value_body(request).await?;
    let mut params = Params::of(&uri)?;
    let is_stale = params.flag("stale")?;
    params.finish()?;
    let read = QueryRead { query, is_stale, is_typed: accepts_named(&headers) };
    routes.read(&app, &grant, &uri, &headers, StateRead::Query(read)).await
}

/// Returns the next events after the index in the parameter `after`, or none if there are none for a while. Without the
/// parameter, it returns the present index at once.
async fn feed<S: StateMachine>(
    State((routes, app)): RouteState<S>,
    (grant, uri, headers): (Grant, Uri, HeaderMap),
) -> Result<Response, ApiError> {
    let mut params = Params::of(&uri)?;
    let after = params.number("after")?;
    let has_groups = matches!(*routes.states, ServedStates::Groups(_));
    let generation = if has_groups { params.number("generation")? } else { None };
    params.finish()?;
    if has_groups && after.is_some() && generation.is_none() {
        return Err(ApiError::invalid(format!(
            "after needs the parameter generation, because a group that is created again repeats its indexes: pass the header \
             {GENERATION_HEADER} of the response that gave you the index"
        )));
    }

    let limit = limit_of(&headers)?;
    let wait = if after.is_some() { FEED_WAIT_MAX.min(limit / 2) } else { Duration::ZERO };
    tokio::select! {
        biased;
        response = routes.read(&app, &grant, &uri, &headers, StateRead::Feed(FeedRead { after, generation, wait })) => response,
        () = app.closed() => Err(FeedError::Stopped.into()),
    }
}

/// Returns a recent index of a group, for the first request id of a client.
async fn index<S: StateMachine>(
    State(groups): State<Arc<GroupReads<S>>>,
    uri: Uri,
    headers: HeaderMap,
) -> Result<Response, ApiError> {
    Params::of(&uri)?.finish()?;
    Ok(json(
        timed_group(&groups, &uri, limit_of(&headers)?)?.fetch_index().await.map_err(unread)?.to_string(),
    ))
}

fn timed_group<S: StateMachine>(
    groups: &GroupReads<S>,
    uri: &Uri,
    limit: Duration,
) -> Result<Group<S>, ApiError> {
    Ok(groups.fleet.with_timeout(limit.min(groups.fleet.timeout())).group(group_of(uri)?))
}

fn group_of(uri: &Uri) -> Result<GroupId, ApiError> {
    group_in_path(GROUP_ROUTES, uri.path()).ok_or_else(|| ApiError::invalid("the id of a group is a number"))
}

fn limit_of(headers: &HeaderMap) -> Result<Duration, ApiError> {
    Ok(time_limit(headers)?.unwrap_or(Duration::MAX))
}

fn refused(error: GroupError) -> ApiError {
    match error {
        GroupError::Request(ProposeError::NotAccepted(NotAccepted::Invalid { .. })) => {
            ApiError::conflict(FOREIGN_REQUEST, error)
        }
        error => error.into(),
    }
}

/// Names the node that serves the group without a further hop.
fn with_replica(mut response: Response, app: &App, address: Option<String>) -> Response {
    if let Some((address, cluster)) = address
        .filter(|address| !address.is_empty())
        .and_then(|address| Some((address, app.node.cluster_id()?)))
    {
        for (name, value) in [(REPLICA_HEADER, address), (CLUSTER_HEADER, cluster.to_string())] {
            response.headers_mut().extend(
                HeaderValue::try_from(value).ok().map(|value| (HeaderName::from_static(name), value)),
            );
        }
    }
    response
}

fn json(body: String) -> Response {
    ([(header::CONTENT_TYPE, HeaderValue::from_static("application/json"))], body).into_response()
}
