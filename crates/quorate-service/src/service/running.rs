//! A service with its node: the routes behind their checks, and the tasks.

use std::future::pending;
use std::sync::Arc;

use axum::Router;
use axum::extract::DefaultBodyLimit;
use axum::http::Method;
use futures_util::future::BoxFuture;
use quorate_node::fleet::Fleet;
use quorate_node::{Node, StateMachine};
use tokio::task::JoinSet;

use super::storage::Started;
use super::tokens::MetadataTokens;
use super::{Service, state};
use crate::access::{AccessError, TokenRole};
use crate::application::{Hosted, TokenRequest, TokenSource};
use crate::http::Server;
use crate::http::app::App;
use crate::http::error::ApiError;
use crate::http::routes::{JSON_BYTES_MAX, Terms, guard, public};

pub(super) struct RunningService<S: StateMachine> {
    service: Service<S>,
    node: Node<S>,
    untyped: Node<()>,
    tokens: Arc<MetadataTokens>,
    fleet: Option<(Fleet<()>, Router)>,
}

impl Server {
    /// Serves a node of a service from now on, and runs the tasks of the service until [`close`](Self::close). Only the first call
    /// has an effect.
    ///
    /// Start the node with [`Builder::client_addr`](quorate_node::Builder::client_addr), so that clients find the leader. The
    /// service keeps its access tokens in the [replicated metadata](Node::metadata) of the node.
    pub fn open<S: StateMachine>(&self, service: &Service<S>, node: Node<S>) {
        self.host_and_work(RunningService::hosted(service.clone(), node.into()));
    }
}

impl<S: StateMachine> RunningService<S> {
    pub(super) fn hosted(service: Service<S>, Started { node, fleet }: Started<S>) -> Arc<dyn Hosted> {
        Arc::new(Self {
            service,
            untyped: node.untyped(),
            tokens: MetadataTokens::new(node.untyped()),
            node,
            fleet,
        })
    }
}

impl<S: StateMachine> Hosted for RunningService<S> {
    fn node(&self) -> &Node<()> {
        &self.untyped
    }

    fn fleet(&self) -> Option<&Fleet<()>> {
        self.fleet.as_ref().map(|(fleet, _)| fleet)
    }

    fn routes(&self, app: &App) -> Router {
        let Self { service, node, .. } = self;
        let mut of_state = match &self.fleet {
            Some((_, routes)) => Router::new().merge(routes.clone().with_state(())),
            None => Router::new().route("/v1/command", state::command(node.clone(), service.accept.clone())),
        };
        for (path, route) in [("/v1/query", &service.query), ("/v1/feed", &service.feed)] {
            if let Some(route) = route {
                of_state = of_state.route(path, route(node.clone()));
            }
        }
        let merged = |all: &[super::ForNode<S, Router>], first: Router| {
            let routes = all.iter().fold(first, |merged, routes| merged.merge(routes(node.clone())));
            routes.layer(DefaultBodyLimit::max(JSON_BYTES_MAX))
        };
        guard(merged(&service.routes, of_state.with_state(app.clone())), app, terms)
            .merge(public(merged(&service.public_routes, Router::new()), app))
    }

    fn tokens(&self) -> TokenSource {
        self.tokens.source()
    }

    fn change_tokens(
        &self,
        request: TokenRequest,
    ) -> BoxFuture<'_, Result<Result<(), AccessError>, ApiError>> {
        Box::pin(self.tokens.change(request))
    }

    fn work(&self) -> BoxFuture<'_, String> {
        Box::pin(async {
            let mut leadership = self.node.leadership();
            while self.node.cluster_id().is_none() || self.node.is_log_only() {
                if leadership.changed().await.is_err() {
                    return pending().await;
                }
            }
            let mut tasks: JoinSet<()> =
                self.service.tasks.iter().map(|task| task(self.node.clone())).collect();
            while let Some(ended) = tasks.join_next().await {
                if let Err(error) = ended {
                    return format!("a task of the application has failed: {error}");
                }
            }
            pending().await
        })
    }
}

fn terms(method: &Method, route: &str) -> Terms {
    let is_read = [Method::GET, Method::HEAD].contains(method) || route == "/v1/query";
    let role = if is_read { TokenRole::Read } else { TokenRole::Write };
    Terms { is_read, is_checked_once: true, may_raise_limit: true, ..Terms::new(method, Some(role)) }
}
