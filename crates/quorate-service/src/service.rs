//! An application, described once for its command line and its HTTP interface.

pub(crate) mod command_line;
mod reads;
mod relay;
mod running;
mod state;
mod storage;
pub(crate) mod tokens;

use std::fmt;
use std::path::Path;
use std::sync::Arc;

use axum::Router;

use futures_util::future::BoxFuture;
use quorate_node::fleet::{Fleet, Group, GroupId, Limits};
use quorate_node::{Builder, Disk, DiskStateMachine, Failed, Feed, Node, StateMachine};
use serde::Serialize;
use serde::de::DeserializeOwned;

use self::reads::ReadHandlers;
use self::storage::{DiskStorage, InGroups, InMemory, ServiceStorage, WithOwnRoutes};
pub(crate) use self::tokens::TOKENS_MAX as METADATA_TOKENS_MAX;

/// Creates a part of a service for a node that has started.
type ForNode<H, T> = Arc<dyn Fn(H) -> T + Send + Sync>;

/// A state machine with its routes and tasks. [`main`](Self::main) makes it a program, and
/// [`Server::open`](crate::Server::open) serves it for a node that you have started yourself.
///
/// `H` is the handle that routes and tasks get: a [`Node`], or [a `Fleet`](Service::in_groups).
#[must_use = "a service does nothing until it is run"]
pub struct Service<S: StateMachine, H = Node<S>> {
    name: &'static str,
    storage: Arc<dyn ServiceStorage<S, H>>,
    configure: Arc<dyn Fn(Builder) -> Builder + Send + Sync>,
    accept: Arc<dyn Fn(&S::Command) -> bool + Send + Sync>,
    reads: ReadHandlers<S>,
    routes: Vec<ForNode<H, Router>>,
    public_routes: Vec<ForNode<H, Router>>,
    tasks: Vec<ForNode<H, BoxFuture<'static, ()>>>,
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

impl<S: StateMachine> Service<S, Fleet<S>> {
    /// Describes an application with [many groups](crate#many-groups), each with a state of its own. `limits` and `new_state` are as for
    /// [`Fleet::start_with`].
    ///
    /// Commands, queries and the feed are under `/v1/groups/ID`, on every node. [`main`](Self::main) adds the command `group`.
    #[doc(alias = "multi-raft")]
    pub fn in_groups(
        name: &'static str,
        limits: Limits,
        new_state: impl Fn(GroupId) -> S + Send + Sync + 'static,
    ) -> Self {
        Self::with_storage(name, Arc::new(InGroups { limits, new_state: Arc::new(new_state) }))
    }

    /// Adds a task that runs on each replica of each group, with [`Fleet::run_on_replicas`]. For work that only one replica should do, let
    /// the task claim it with a command.
    pub fn group_task<F>(self, task: impl Fn(Group<S>) -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let task = Arc::new(task);
        self.task(move |fleet| {
            let task = task.clone();
            async move { drop(fleet.run_on_replicas(move |group| task(group)).await) }
        })
    }
}

impl Service<()> {
    /// As [`in_groups`](Service::in_groups), for an application whose clients use only its own routes, and do not name groups. The other
    /// methods of this service see only the node of the catalog, and no state.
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
            Arc::new(WithOwnRoutes(InGroups { limits, new_state: Arc::new(new_state) }, Arc::new(routes))),
        )
    }
}

impl<S: StateMachine> Service<S> {
    /// Describes an application with its state in memory. `name` is that of its program, and `empty` creates the state before
    /// the first command.
    pub fn new(name: &'static str, empty: impl Fn() -> S + Send + Sync + 'static) -> Self {
        Self::with_storage(name, Arc::new(InMemory(empty)))
    }
}

impl<S: StateMachine, H: 'static> Service<S, H> {
    /// Adds routes. Once the cluster has access tokens, `GET` and `HEAD` need the role `read`, and other methods the role `write`.
    ///
    /// The paths `/`, `/page.*`, `/v1/*`, `/metrics`, `/healthz` and `/readyz` are taken; axum panics at a conflict. The fallback
    /// of the router is not used. A handler that streams a body without a length must limit it itself.
    ///
    /// In a fleet, a token that is limited to groups may use a route only if its parameter `{group}` is one of these.
    pub fn routes(mut self, routes: impl Fn(H) -> Router + Send + Sync + 'static) -> Self {
        self.routes.push(Arc::new(routes));
        self
    }

    /// As [`routes`](Self::routes), for routes that need no token, such as a page without data.
    pub fn public_routes(mut self, routes: impl Fn(H) -> Router + Send + Sync + 'static) -> Self {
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
    pub fn try_query<Q, A>(
        mut self,
        answer: impl Fn(&S, Q) -> Result<A, Failed> + Send + Sync + 'static,
    ) -> Self
    where
        Q: DeserializeOwned + Send + 'static,
        A: Serialize + Send + 'static,
    {
        self.reads.query = Some(reads::query_handler(self.storage.detach(), answer));
        self
    }

    /// Offers the events of a [`Feed`] of the state at `/v1/feed`.
    pub fn feed<E: Clone + Serialize + Send + 'static>(mut self, feed: fn(&S) -> &Feed<E>) -> Self {
        self.reads.feed = Some(reads::feed_handler(feed));
        self
    }

    /// Adds a task that runs on each member with a state, once that member belongs to a cluster. It is dropped at shutdown. If it
    /// panics, the command `serve` ends with an error.
    ///
    /// For work that only one member should do, call [`Node::run_on_leader`] in it.
    pub fn task<F>(mut self, task: impl Fn(H) -> F + Send + Sync + 'static) -> Self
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

    fn with_storage(name: &'static str, storage: Arc<dyn ServiceStorage<S, H>>) -> Self {
        Self {
            name,
            storage,
            configure: Arc::new(|builder| builder),
            accept: Arc::new(|_| true),
            reads: ReadHandlers { query: None, feed: None },
            routes: Vec::new(),
            public_routes: Vec::new(),
            tasks: Vec::new(),
        }
    }
}

impl<S: StateMachine, H> Clone for Service<S, H> {
    fn clone(&self) -> Self {
        Self {
            name: self.name,
            storage: self.storage.clone(),
            configure: self.configure.clone(),
            accept: self.accept.clone(),
            reads: self.reads.clone(),
            routes: self.routes.clone(),
            public_routes: self.public_routes.clone(),
            tasks: self.tasks.clone(),
        }
    }
}

impl<S: StateMachine, H> fmt::Debug for Service<S, H> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Service").field("name", &self.name).finish_non_exhaustive()
    }
}
