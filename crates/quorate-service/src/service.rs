//! An application, described once for its command line and its HTTP interface.

pub(crate) mod command_line;
mod running;
mod state;
mod storage;
pub(crate) mod tokens;

use std::fmt;
use std::path::Path;
use std::sync::Arc;

use axum::Router;
use axum::routing::MethodRouter;
use futures_util::future::BoxFuture;
use quorate_node::fleet::{Fleet, GroupId, Limits};
use quorate_node::{Builder, Disk, DiskStateMachine, Failed, Feed, Node, StateMachine};
use serde::Serialize;
use serde::de::DeserializeOwned;

use self::storage::{DiskStorage, InGroups, InMemory, ServiceStorage};
pub(crate) use self::tokens::TOKENS_MAX as METADATA_TOKENS_MAX;
use crate::http::app::App;

/// Creates a part of a service for a node that has started.
type ForNode<S, T> = Arc<dyn Fn(Node<S>) -> T + Send + Sync>;

/// A state machine with its routes and tasks. [`main`](Self::main) makes it a program, and
/// [`Server::open`](crate::Server::open) serves it for a node that you have started yourself.
#[must_use = "a service does nothing until it is run"]
pub struct Service<S: StateMachine> {
    name: &'static str,
    storage: Arc<dyn ServiceStorage<S>>,
    configure: Arc<dyn Fn(Builder) -> Builder + Send + Sync>,
    accept: Arc<dyn Fn(&S::Command) -> bool + Send + Sync>,
    query: Option<ForNode<S, MethodRouter<App>>>,
    feed: Option<ForNode<S, MethodRouter<App>>>,
    routes: Vec<ForNode<S, Router>>,
    public_routes: Vec<ForNode<S, Router>>,
    tasks: Vec<ForNode<S, BoxFuture<'static, ()>>>,
}

impl<S: DiskStateMachine> Service<Disk<S>> {
    /// Describes an application with its state on disk. `open` is as for [`Builder::start_on_disk`].
    pub fn on_disk(
        name: &'static str,
        open: impl Fn(&Path) -> Result<S, Failed> + Send + Sync + 'static,
    ) -> Self {
        Self::with_storage(name, Arc::new(DiskStorage(Arc::new(open))))
    }
}

impl Service<()> {
    /// Describes an application with [many groups](crate#many-groups) on each node. `limits` and `new_state` are as for
    /// [`Fleet::start_with`].
    ///
    /// `routes` is called once the fleet has started, and may spawn tasks that run until [`Fleet::stopped`]. Its routes are guarded as
    /// those of [`routes`](Self::routes). There is no `/v1/command`, because only the application knows the group of a command.
    ///
    /// Run it with [`main`](Self::main) or [`main_with`](Self::main_with), which add the command `group`.
    pub fn fleet<S: StateMachine>(
        name: &'static str,
        limits: Limits,
        new_state: impl Fn(GroupId) -> S + Send + Sync + 'static,
        routes: impl Fn(Fleet<S>) -> Router + Send + Sync + 'static,
    ) -> Self {
        Self::with_storage(
            name,
            Arc::new(InGroups { limits, new_state: Arc::new(new_state), routes: Arc::new(routes) }),
        )
    }
}

impl<S: StateMachine> Service<S> {
    /// Describes an application with its state in memory. `name` is that of its program, and `empty` creates the state before
    /// the first command.
    pub fn new(name: &'static str, empty: impl Fn() -> S + Send + Sync + 'static) -> Self {
        Self::with_storage(name, Arc::new(InMemory(empty)))
    }

    /// Adds routes. Once the cluster has access tokens, `GET` and `HEAD` need the role `read`, and other methods the role `write`.
    ///
    /// The paths `/`, `/page.*`, `/v1/*`, `/metrics`, `/healthz` and `/readyz` are taken; axum panics at a conflict. The fallback
    /// of the router is not used. A handler that streams a body without a length must limit it itself.
    pub fn routes(mut self, routes: impl Fn(Node<S>) -> Router + Send + Sync + 'static) -> Self {
        self.routes.push(Arc::new(routes));
        self
    }

    /// As [`routes`](Self::routes), for routes that need no token, such as a page without data.
    pub fn public_routes(mut self, routes: impl Fn(Node<S>) -> Router + Send + Sync + 'static) -> Self {
        self.public_routes.push(Arc::new(routes));
        self
    }

    /// Limits the commands that clients may send to `/v1/command`; by default, they may send all. Routes and tasks can still
    /// propose the others.
    pub fn accept(self, accept: impl Fn(&S::Command) -> bool + Send + Sync + 'static) -> Self {
        Self { accept: Arc::new(accept), ..self }
    }

    /// Answers the queries that clients send to `/v1/query`. A service has one type of query: use an enum for several kinds.
    ///
    /// In memory, commands wait while `answer` runs. On disk, it runs on a thread that may block.
    pub fn query<Q, A>(self, answer: impl Fn(&S, Q) -> A + Send + Sync + 'static) -> Self
    where
        Q: DeserializeOwned + Send + 'static,
        A: Serialize + Send + 'static,
    {
        self.try_query(move |state, query| Ok(answer(state, query)))
    }

    /// As [`query`](Self::query), for a state that may be unreadable on this member. The client then tries another member.
    pub fn try_query<Q, A>(self, answer: impl Fn(&S, Q) -> Result<A, Failed> + Send + Sync + 'static) -> Self
    where
        Q: DeserializeOwned + Send + 'static,
        A: Serialize + Send + 'static,
    {
        let (answer, detach) = (Arc::new(answer), self.storage.detach());
        Self { query: Some(Arc::new(move |node| state::query(node, detach, answer.clone()))), ..self }
    }

    /// Offers the events of a [`Feed`] of the state at `/v1/feed`.
    pub fn feed<E: Clone + Serialize + Send + 'static>(self, feed: fn(&S) -> &Feed<E>) -> Self {
        Self { feed: Some(Arc::new(move |node| state::feed(node, feed))), ..self }
    }

    /// Adds a task that runs on each member with a state, once that member belongs to a cluster. It is dropped at shutdown. If it
    /// panics, the command `serve` ends with an error.
    ///
    /// For work that only one member should do, call [`Node::run_on_leader`] in it.
    pub fn task<F>(mut self, task: impl Fn(Node<S>) -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = ()> + Send + 'static,
    {
        self.tasks.push(Arc::new(move |node| Box::pin(task(node))));
        self
    }

    /// Changes the builder of the node, after the options of `serve` were applied to it.
    pub fn configure(self, configure: impl Fn(Builder) -> Builder + Send + Sync + 'static) -> Self {
        let before = self.configure.clone();
        Self { configure: Arc::new(move |builder| configure(before(builder))), ..self }
    }

    fn with_storage(name: &'static str, storage: Arc<dyn ServiceStorage<S>>) -> Self {
        Self {
            name,
            storage,
            configure: Arc::new(|builder| builder),
            accept: Arc::new(|_| true),
            query: None,
            feed: None,
            routes: Vec::new(),
            public_routes: Vec::new(),
            tasks: Vec::new(),
        }
    }
}

impl<S: StateMachine> Clone for Service<S> {
    fn clone(&self) -> Self {
        Self {
            name: self.name,
            storage: self.storage.clone(),
            configure: self.configure.clone(),
            accept: self.accept.clone(),
            query: self.query.clone(),
            feed: self.feed.clone(),
            routes: self.routes.clone(),
            public_routes: self.public_routes.clone(),
            tasks: self.tasks.clone(),
        }
    }
}

impl<S: StateMachine> fmt::Debug for Service<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Service").field("name", &self.name).finish_non_exhaustive()
    }
}
