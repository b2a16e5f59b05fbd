//! An application, described once for its command line and its HTTP interface.

pub(crate) mod command_line;
pub(crate) mod group_reader;
mod read_messages;
mod reads;
mod relay;
mod running;
mod state;
mod storage;
pub(crate) mod tables;
pub(crate) mod tokens;

use std::net::SocketAddr;
use std::path::Path;
use std::process::ExitCode;
use std::sync::Arc;
use std::{fmt, io};

use axum::Router;
use clap::Subcommand;
use futures_util::future::BoxFuture;
use quorate_host::fs::File;
use quorate_node::fleet::{
    Fleet, Group, GroupId, Limits, Placement, Restored, StorageEngine, StreamedImport,
};
use quorate_node::recovery::BackupError;
use quorate_node::{Builder, Disk, DiskStateMachine, Failed, Feed, Node, StateMachine};
use serde::Serialize;
use serde::de::DeserializeOwned;

use self::reads::ReadHandlers;
use self::storage::{DiskStorage, InGroups, InMemory, ServiceStorage, WithOwnRoutes};
use crate::application::no_import;
use crate::cli::exit::Failure;
use crate::cli::serve::ServeArgs;
use crate::cli::serve::embedded::Embedded;
use crate::cli::{Command, Global};
use crate::client::Client;

/// Creates a part of a service for a node that has started.
type ForNode<H, T> = Arc<dyn Fn(H) -> T + Send + Sync>;

/// As [`Hosted::import`](crate::application::Hosted::import). The fleet has the timeout.
type Import<H> =
    Arc<dyn Fn(&H, Fleet<()>, File) -> BoxFuture<'static, Result<Restored, BackupError>> + Send + Sync>;

/// A state machine with its routes and tasks. [`main`](Self::main) makes it a program, [`embed`](Self::embed) a part of your own
/// axum server, and [`Server::open`](crate::Server::open) serves it for a node that you have started yourself.
#[must_use = "a service does nothing until it is run"]
pub struct Service<S: StateMachine>(ServiceParts<S, Node<S>>);

/// A [`Service`] with [many groups](Service::in_groups). Its routes and tasks get the [`Fleet`].
///
/// A token that is limited to groups may use a [route](Self::routes) only if its parameter `{group}` is one of these.
#[must_use = "a service does nothing until it is run"]
pub struct FleetService<S: StateMachine>(ServiceParts<S, Fleet<S>>);

/// `H` is the handle that routes and tasks get.
struct ServiceParts<S: StateMachine, H> {
    name: &'static str,
    /// Empty if the application has given none.
    version: &'static str,
    storage: Arc<dyn ServiceStorage<S, H>>,
    configure: Arc<dyn Fn(Builder) -> Builder + Send + Sync>,
    accept: Arc<dyn Fn(&S::Command) -> bool + Send + Sync>,
    reads: ReadHandlers<S>,
    routes: Vec<ForNode<H, Router>>,
    public_routes: Vec<ForNode<H, Router>>,
    tasks: Vec<ForNode<H, BoxFuture<'static, ()>>>,
    metrics: Vec<ForNode<H, String>>,
    import: Import<H>,
}

impl<S: DiskStateMachine> Service<Disk<S>> {
    /// Describes an application with its state on disk. `open` is as for [`Builder::start_on_disk`].
    pub fn on_disk(
        name: &'static str,
        open: impl Fn(&Path) -> Result<S, Failed> + Send + Sync + 'static,
    ) -> Self {
        Self::with_storage(name, Arc::new(DiskStorage(Arc::new(open))))
    }

    /// As [`in_groups`](Self::in_groups), with the states of the groups on disk. `limits` and `open` are as for [`Fleet::start_on_disk`].
    pub fn in_groups_on_disk<E: StorageEngine<State = S>>(
        name: &'static str,
        limits: Limits,
        open: impl Fn(&Path) -> Result<E, Failed> + Send + Sync + 'static,
    ) -> FleetService<Disk<S>> {
        FleetService::with_storage(name, Arc::new(InGroups::on_disk(limits, open))).import_streamed(
            |import| {
                let mut whole = import.snapshot();
                Ok(import
                    .add_group(0, Placement::copies(3), |out| Ok(io::copy(&mut whole, out).map(drop)?))?)
            },
        )
    }
}

impl<S: StateMachine> FleetService<S> {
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

    /// Sets how `group import --from FILE` divides the backup of a single group. `empty` and `divide` are as for [`Fleet::import`].
    /// By default, the whole state becomes group 0, with three copies.
    ///
    /// The command sends the file, of up to 4 GiB, to one node. During the import, that node keeps an unnamed copy in its `TMPDIR`.
    pub fn import<Old: StateMachine, Parts: IntoIterator<Item = (GroupId, Placement, S)> + 'static>(
        mut self,
        empty: impl Fn() -> Old + Send + Sync + 'static,
        divide: impl Fn(Old) -> Parts + Send + Sync + 'static,
    ) -> Self {
        let divide = Arc::new(divide);
        self.0.import = Arc::new(move |fleet, untyped, backup| {
            let (fleet, empty, divide) = (fleet.with_timeout(untyped.timeout()), empty(), divide.clone());
            Box::pin(async move { fleet.import_upload(backup, empty, move |old| divide(old)).await })
        });
        self
    }

    /// As [`import`](Self::import), with no state whole in memory. `divide` is as for [`Fleet::import_streamed`].
    pub fn import_streamed(
        self,
        divide: impl Fn(&mut StreamedImport) -> Result<(), Failed> + Send + Sync + 'static,
    ) -> Self {
        Self(ServiceParts { import: streamed_import(divide), ..self.0 })
    }
}

fn streamed_import<H>(
    divide: impl Fn(&mut StreamedImport) -> Result<(), Failed> + Send + Sync + 'static,
) -> Import<H> {
    let divide = Arc::new(divide);
    Arc::new(move |_, fleet, backup| {
        let divide = divide.clone();
        Box::pin(async move { fleet.import_upload_streamed(backup, move |import| divide(import)).await })
    })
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
            Arc::new(WithOwnRoutes(InGroups::in_memory(limits, Arc::new(new_state)), Arc::new(routes))),
        )
    }

    /// As [`fleet`](Self::fleet), with the states of the groups on disk. `limits` and `open` are as for [`Fleet::start_on_disk`].
    pub fn fleet_on_disk<E: StorageEngine>(
        name: &'static str,
        limits: Limits,
        open: impl Fn(&Path) -> Result<E, Failed> + Send + Sync + 'static,
        routes: impl Fn(Fleet<Disk<E::State>>) -> Router + Send + Sync + 'static,
    ) -> Self {
        Self::with_storage(name, Arc::new(WithOwnRoutes(InGroups::on_disk(limits, open), Arc::new(routes))))
    }

    /// As [`FleetService::import_streamed`], for a [`fleet`](Self::fleet) or a [`fleet_on_disk`](Self::fleet_on_disk). Without it, they refuse
    /// `group import`, because only the application knows which groups its routes expect.
    pub fn import_streamed(
        self,
        divide: impl Fn(&mut StreamedImport) -> Result<(), Failed> + Send + Sync + 'static,
    ) -> Self {
        Self(ServiceParts { import: streamed_import(divide), ..self.0 })
    }
}

impl<S: StateMachine> Service<S> {
    /// Describes an application with its state in memory. `name` is that of its program, and `empty` creates the state before
    /// the first command.
    pub fn new(name: &'static str, empty: impl Fn() -> S + Send + Sync + 'static) -> Self {
        Self::with_storage(name, Arc::new(InMemory(empty)))
    }

    /// Describes an application with [many groups](crate#many-groups), each with a state of its own. `limits` and `new_state` are as for
    /// [`Fleet::start_with`].
    ///
    /// Commands, queries and the feed are under `/v1/groups/ID`, on every node. [`main`](FleetService::main) adds the command `group`.
    #[doc(alias = "multi-raft")]
    pub fn in_groups(
        name: &'static str,
        limits: Limits,
        new_state: impl Fn(GroupId) -> S + Send + Sync + 'static,
    ) -> FleetService<S> {
        let new_state = Arc::new(new_state);
        FleetService::with_storage(name, Arc::new(InGroups::in_memory(limits, new_state.clone())))
            .import(move || new_state(0), |whole| [(0, Placement::copies(3), whole)])
    }
}

/// The methods of both kinds of service.
///
/// One public type with the handle as a second parameter would need more annotations, even with a default: in
/// `|service| Service::task(service, |node| …)`, the type of `node` would not be inferred.
macro_rules! service_methods {
    ($service:ident, $handle:ident) => {
        impl<S: StateMachine> $service<S> {
            /// Adds routes. Once the cluster has access tokens, `GET` and `HEAD` need the role `read`, and other methods the role `write`.
            ///
            /// The paths `/`, `/page.*`, `/v1/*`, `/metrics`, `/healthz` and `/readyz` are taken; axum panics at a conflict. The fallback
            /// of the router is not used. A body may have at most 8 MiB, also if it is sent in chunks.
            pub fn routes(mut self, routes: impl Fn($handle<S>) -> Router + Send + Sync + 'static) -> Self {
                self.0.routes.push(Arc::new(routes));
                self
            }

            /// As [`routes`](Self::routes), for routes that need no token, such as a page without data.
            pub fn public_routes(
                mut self,
                routes: impl Fn($handle<S>) -> Router + Send + Sync + 'static,
            ) -> Self {
                self.0.public_routes.push(Arc::new(routes));
                self
            }

            /// Limits the commands that clients may send to `/v1/command`; by default, they may send all. Routes and tasks can still
            /// propose the others.
            pub fn accept(self, accept: impl Fn(&S::Command) -> bool + Send + Sync + 'static) -> Self {
                Self(ServiceParts { accept: Arc::new(accept), ..self.0 })
            }

            /// Answers the queries that clients send to `/v1/query`. A service has one type of query: use an enum for several kinds.
            ///
            /// `answer` sees one state, so commands wait while it runs. On disk, it runs on a thread that may block; for long queries,
            /// use [`query_view`](Self::query_view). A query with a field that `Q` ignores gets 422, unless that field is null.
            pub fn query<Q, A>(self, answer: impl Fn(&S, Q) -> A + Send + Sync + 'static) -> Self
            where
                Q: Serialize + DeserializeOwned + Send + 'static,
                A: Serialize + DeserializeOwned + Send + 'static,
            {
                self.try_query(move |state, query| Ok(answer(state, query)))
            }

            /// As [`query`](Self::query), for a state that may be unreadable on this member. The client then tries another member.
            pub fn try_query<Q, A>(
                mut self,
                answer: impl Fn(&S, Q) -> Result<A, Failed> + Send + Sync + 'static,
            ) -> Self
            where
                Q: Serialize + DeserializeOwned + Send + 'static,
                A: Serialize + DeserializeOwned + Send + 'static,
            {
                self.0.reads.query = Some(reads::query_handler(answer));
                self
            }

            /// Offers the events of a [`Feed`] of the state at `/v1/feed`.
            pub fn feed<E: Clone + Serialize + DeserializeOwned + Send + 'static>(
                mut self,
                feed: fn(&S) -> &Feed<E>,
            ) -> Self {
                self.0.reads.feed = Some(reads::feed_handler(feed));
                self
            }

            /// Adds a task that runs on each member with a state, once that member belongs to a cluster. It is dropped at shutdown. If it
            /// panics, the command `serve` ends with an error.
            ///
            /// For work that only one member should do, call [`Node::run_on_leader`] in it.
            pub fn task<F>(mut self, task: impl Fn($handle<S>) -> F + Send + Sync + 'static) -> Self
            where
                F: Future<Output = ()> + Send + 'static,
            {
                self.0.tasks.push(Arc::new(move |node| Box::pin(task(node))));
                self
            }

            /// Appends your own metrics to `/metrics`. `render` returns the text format of Prometheus, and must not block. The names that
            /// begin with `quorate_` are taken.
            pub fn metrics(mut self, render: impl Fn($handle<S>) -> String + Send + Sync + 'static) -> Self {
                self.0.metrics.push(Arc::new(render));
                self
            }

            /// Sets the version of the application, such as `env!("CARGO_PKG_VERSION")`. The page shows it for each node, and `status` names
            /// the nodes that differ. Without a version, both show a digest of the executable.
            pub fn version(self, version: &'static str) -> Self {
                Self(ServiceParts { version, ..self.0 })
            }

            /// Changes the builder of the node, after the options of `serve` were applied to it.
            pub fn configure(self, configure: impl Fn(Builder) -> Builder + Send + Sync + 'static) -> Self {
                let before = self.0.configure.clone();
                Self(ServiceParts {
                    configure: Arc::new(move |builder| configure(before(builder))),
                    ..self.0
                })
            }

            /// Runs the command that the arguments of this process name: `serve`, `status`, `member`, `backup` and the others of
            /// [`Command`]. It starts a runtime, so call it from a plain `fn main`. Under `#[tokio::main]`, call
            /// [`execute`](Self::execute) instead.
            ///
            /// If the program has set a global `tracing` subscriber, `serve` logs to it, and `QUORATE_LOG` has no effect.
            pub fn main(self) -> ExitCode {
                self.0.main()
            }

            /// As [`main`](Self::main), with subcommands of your own. `run` gets a client for `--server`, `--ca` and `--token-file`. The
            /// documentation of `C` becomes the first line of the help.
            pub fn main_with<C: Subcommand>(
                self,
                run: impl AsyncFnOnce(C, Client<S>) -> Result<(), Failure>,
            ) -> ExitCode {
                self.0.main_with(run)
            }

            /// As [`main`](Self::main), for a program that flattens [`Global`] and [`Command`] into a parser of its own. See
            /// [`parse`](crate::parse).
            pub fn run(self, global: Global, command: Command) -> ExitCode {
                self.0.run(global, command)
            }

            /// As [`run`](Self::run), on the caller's runtime. For the command `group`, see [`GroupArgs`](crate::GroupArgs).
            ///
            /// # Errors
            ///
            /// If the command fails. [`Failure::report`] prints the error, and returns its exit code.
            pub async fn execute(self, global: Global, command: Command) -> Result<(), Failure> {
                self.0.carry_out(global, command).await
            }

            /// Starts a node as the command `serve` does, for your own HTTP server, which listens on `address`. The routes are under
            /// `prefix`, such as `/quorate`. Returns once the node has read its log. See [`Embedded`] for an example.
            ///
            /// # Errors
            ///
            /// If the prefix or an option is invalid, or the node cannot start. `--cert` and `--trace-to` are invalid here, because the
            /// program owns the connections and the `tracing` subscriber.
            pub async fn embed(
                self,
                arguments: impl Into<ServeArgs>,
                address: SocketAddr,
                prefix: &str,
            ) -> Result<Embedded<$handle<S>>, Failure> {
                let start = |builder| self.0.start_with_handle(builder);
                Embedded::start(&self.0, arguments.into(), address, prefix, start).await
            }

            /// As [`main`](Self::main), with this console in place of the process. For tests.
            #[cfg(feature = "testing")]
            pub async fn main_on(
                self,
                arguments: Vec<String>,
                console: crate::cli::simulated::Console,
            ) -> u8 {
                self.0.main_on(arguments, console).await
            }

            fn with_storage(name: &'static str, storage: Arc<dyn ServiceStorage<S, $handle<S>>>) -> Self {
                Self(ServiceParts {
                    name,
                    version: "",
                    storage,
                    configure: Arc::new(|builder| builder),
                    accept: Arc::new(|_| true),
                    reads: ReadHandlers { query: None, feed: None, tables: tables::handler() },
                    routes: Vec::new(),
                    public_routes: Vec::new(),
                    tasks: Vec::new(),
                    metrics: Vec::new(),
                    import: Arc::new(|_, _, _| no_import()),
                })
            }
        }

        impl<S: DiskStateMachine> $service<Disk<S>> {
            /// As [`try_query`](Self::try_query), from a [view](DiskStateMachine::view). Commands go on while `answer` runs.
            pub fn query_view<Q, A>(
                mut self,
                answer: impl Fn(&S::View, Q) -> Result<A, Failed> + Send + Sync + 'static,
            ) -> Self
            where
                Q: Serialize + DeserializeOwned + Send + 'static,
                A: Serialize + DeserializeOwned + Send + 'static,
            {
                self.0.reads.query = Some(reads::view_handler(answer));
                self
            }
        }

        impl<S: StateMachine> Clone for $service<S> {
            fn clone(&self) -> Self {
                Self(self.0.clone())
            }
        }

        impl<S: StateMachine> fmt::Debug for $service<S> {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.debug_struct(stringify!($service)).field("name", &self.0.name).finish_non_exhaustive()
            }
        }
    };
}

service_methods!(Service, Node);
service_methods!(FleetService, Fleet);

impl<S: StateMachine, H> Clone for ServiceParts<S, H> {
    fn clone(&self) -> Self {
        Self {
            name: self.name,
            version: self.version,
            storage: self.storage.clone(),
            configure: self.configure.clone(),
            accept: self.accept.clone(),
            reads: self.reads.clone(),
            routes: self.routes.clone(),
            public_routes: self.public_routes.clone(),
            tasks: self.tasks.clone(),
            metrics: self.metrics.clone(),
            import: self.import.clone(),
        }
    }
}
