//! A service with its node: the routes behind their checks, and the tasks.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::DefaultBodyLimit;
use axum::http::Method;
use axum::middleware::from_fn;
use futures_util::future::BoxFuture;
use quorate_host::fs::File;
use quorate_node::fleet::{Fleet, Restored};
use quorate_node::recovery::BackupError;
use quorate_node::{Node, StateMachine};
use tokio::task::JoinSet;

use super::relay::GroupReads;
use super::state::{ServedStates, StateRoutes};
use super::storage::{Started, StartedStates};
use super::tables::{self, TableReader};
use super::tokens::MetadataTokens;
use super::{Service, ServiceParts, state};
use crate::access::{AccessError, TokenRole};
use crate::application::{Hosted, TokenRequest, TokenSource, no_import};
use crate::http::Server;
use crate::http::app::App;
use crate::http::error::ApiError;
use crate::http::idempotency::report_ignored;
use crate::http::routes::{JSON_BYTES_MAX, Terms, guard, public};

pub(super) struct RunningService<S: StateMachine, H> {
    service: ServiceParts<S, H>,
    handle: H,
    node: Node<()>,
    state: Arc<StateRoutes<S>>,
    /// The states of `state`, or the groups of [`Service::fleet`].
    tables: Arc<dyn TableReader>,
    tokens: Arc<MetadataTokens>,
    fleet: Option<Fleet<()>>,
    /// The routes of [`Service::fleet`], which take the place of that for commands.
    group_routes: Option<Router>,
}

impl Server {
    /// Serves a node of a service from now on, and runs the tasks of the service until [`close`](Self::close). Only the first call
    /// has an effect.
    ///
    /// Start the node with [`Builder::client_addr`](quorate_node::Builder::client_addr), so that clients find the leader. The
    /// service keeps its access tokens in the replicated metadata of the node.
    pub fn open<S: StateMachine>(&self, service: &Service<S>, node: Node<S>) {
        self.host_and_work(RunningService::hosted(service.0.clone(), node.into()));
    }
}

impl<S: StateMachine, H: Clone + Send + Sync + 'static> RunningService<S, H> {
    pub(super) fn hosted(
        service: ServiceParts<S, H>,
        Started { handle, states }: Started<S, H>,
    ) -> Arc<dyn Hosted> {
        let reads = service.reads.clone();
        let mut own_groups = None;
        let (node, fleet, states) = match states {
            StartedStates::Node(node) => (node.untyped(), None, ServedStates::Node(node)),
            StartedStates::Catalog(node, fleet, routes, tables) => {
                own_groups = Some((routes, tables));
                (node.untyped(), Some(fleet), ServedStates::Node(node))
            }
            StartedStates::Groups(fleet) => {
                let groups = Arc::new(GroupReads::new(fleet.clone(), reads.clone()));
                (fleet.node().clone(), Some(fleet.untyped()), ServedStates::Groups(groups))
            }
        };

        let states = Arc::new(states);
        let (group_routes, group_tables) = own_groups.unzip();
        let tables = group_tables.unwrap_or_else(|| states.clone());
        let state = Arc::new(StateRoutes { states, accept: service.accept.clone(), reads });
        let tokens = MetadataTokens::new(node.clone());
        Arc::new(Self { service, handle, node, state, tables, tokens, fleet, group_routes })
    }
}

impl<S: StateMachine, H: Clone + Send + Sync + 'static> Hosted for RunningService<S, H> {
    fn node(&self) -> &Node<()> {
        &self.node
    }

    fn fleet(&self) -> Option<&Fleet<()>> {
        self.fleet.as_ref()
    }

    fn routes(&self, app: &App) -> Router {
        let Self { service, handle, group_routes, .. } = self;
        let of_state =
            self.state.router(app, group_routes.is_none()).merge(group_routes.clone().unwrap_or_default());
        let merged = |all: &[super::ForNode<H, Router>], first: Router| {
            let own = all.iter().map(|routes| routes(handle.clone()).layer(from_fn(report_ignored)));
            own.fold(first, Router::merge).layer(DefaultBodyLimit::max(JSON_BYTES_MAX))
        };
        let of_tables = service.storage.dump_tables().map(|_| tables::router(self.tables.clone(), app));
        guard(merged(&service.routes, of_state), app, terms)
            .merge(of_tables.unwrap_or_default())
            .merge(public(merged(&service.public_routes, Router::new()), app))
    }

    fn has_tokens_in_metadata(&self) -> bool {
        true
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

    fn metrics(&self) -> String {
        let mut text = String::new();
        for metrics in &self.service.metrics {
            text.extend(metrics(self.handle.clone()).lines().flat_map(|line| [line, "\n"]));
        }
        text
    }

    fn import(&self, backup: File, timeout: Duration) -> BoxFuture<'_, Result<Restored, BackupError>> {
        let Some(fleet) = &self.fleet else { return no_import() };
        (self.service.import)(&self.handle, fleet.with_timeout(timeout), backup)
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
                self.service.tasks.iter().map(|task| task(self.handle.clone())).collect();
            let states = self.tables.clone();
            tasks.spawn(async move { states.serve().await });
            if let Some(fleet) = self.fleet.clone() {
                tasks.spawn(async move { fleet.node().keep_metadata_lease().await });
            }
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
    let is_read = [Method::GET, Method::HEAD].contains(method) || state::is_query(route);
    let role = if is_read { TokenRole::Read } else { TokenRole::Write };
    Terms { is_read, is_checked_once: true, ..Terms::new(method, Some(role)) }
}
