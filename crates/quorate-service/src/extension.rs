//! Building blocks for a program with its own routes, commands and client.
//!
//! Most applications need only `Service`, which also takes additional routes and subcommands. Use this module if the state
//! machine holds the access tokens, if routes need their own roles and limits, or if the client has its own protocol. The program
//! still gets `serve`, the commands for operators, TLS, metrics, health checks and the status page. `quorate-server` is a complete
//! example.
//!
//! | step | the program supplies | the service supplies |
//! |---|---|---|
//! | 1. Node | an `Application`, which starts, restores and recovers a node | options, signals, scheduled backups |
//! | 2. Routes | a `Hosted`: the running node, with its routes and access tokens | `http`: authorization, admission, extractors |
//! | 3. Client | a type around `Client`, with a method for each route | `client`: leader discovery, retries, request ids |
//! | 4. Commands | a parser that includes `Global` and `Command` | `cli`: help, output, exit codes |
//!
//! The command `serve` connects them. It opens the client port, calls `Application::start`, and serves the routes of the returned
//! `Hosted` beside its own. A program without that command calls `Server::start_with` and `Server::host` instead.
//!
//! Each submodule has an example, and `MetadataTokens` one of a `Hosted`. Everything except [`MemoryShare`] needs the feature `http`.

#[cfg(feature = "http")]
pub use futures_util::future::BoxFuture;

#[cfg(feature = "http")]
pub use crate::{
    application::{Application, Gauge, Hosted, Profile, TokenChange, TokenRequest, TokenSource},
    backups::Backups,
    descriptors::raise_descriptor_limit,
    service::tokens::MetadataTokens,
};
pub use quorate_host::memory::MemoryShare;

#[cfg(feature = "http")]
pub mod http {
    //! Routes of the application, for [`Hosted::routes`](super::Hosted::routes).
    //!
    //! Put them behind [`guard`]: without it, a route needs no access token. The guard checks each request against its [`Terms`].
    //! A handler then extracts the token as a [`Grant`], and the id of a write as [`Requested`]. It passes that id to
    //! [`Node::propose_for_client`](quorate_node::Node::propose_for_client), so that a retry is not applied twice. [`Requested`] needs the
    //! [`App`] from the state of the router: implement `FromRef<YourState>` for it. A route honours `Idempotency-Key` only if it
    //! extracts [`Keyed`].
    //!
    //! ```
    //! use quorate_service::access::TokenRole;
    //! use quorate_service::axum::{Json, Router, routing::get};
    //! use quorate_service::extension::http::{App, Terms, guard};
    //!
    //! fn routes(app: &App) -> Router {
    //!     let routes = Router::new().route("/v1/total", get(async || Json(7)));
    //!     guard(routes, app, |method, _route| Terms::new(method, Some(TokenRole::Read)))
    //! }
    //! ```

    pub use crate::http::app::{App, Requested, check_request_id, parse_request_id, request_id, time_limit};
    pub use crate::http::authorize::Grant;
    pub use crate::http::headers::wants_json;
    pub use crate::http::idempotency::Keyed;
    pub use crate::http::json::{JsonBody, whole_body, without_mark};
    pub use crate::http::memory::Reserved;
    pub use crate::http::query::{Params, percent_decode};
    pub use crate::http::routes::{JSON_BYTES_MAX, Terms, TermsTable, guard, strict};
    pub use crate::http::{RETRY_AFTER_MS, UNBUFFERED};
}

#[cfg(feature = "http")]
pub mod client {
    //! Requests to the routes of the application.
    //!
    //! Describe a request as a [`Call`]. [`Client::send_with`](crate::Client::send_with) picks a server for each [`Attempt`], and
    //! decides on retries. [`Client::deliver`](crate::Client::deliver) sends an attempt by itself. A client that combines attempts
    //! into batches sends those over [`Http`] instead.
    //!
    //! ```
    //! use quorate_service::axum::http::Method;
    //! use quorate_service::extension::client::{Call, CallKind, decode};
    //! use quorate_service::{Client, ClientError};
    //!
    //! async fn total(client: &Client) -> Result<u64, ClientError> {
    //!     let call = Call::new(Method::GET, "/v1/total", CallKind::Read);
    //!     client.send_with(&call, |attempt| client.deliver(&call, attempt), |_, response| decode(&response)).await
    //! }
    //! ```

    pub use crate::client::call::{Attempt, Call, CallKind, decode, served_within};
    pub use crate::client::http::{Http, HttpResponse, NoResponse};
}

#[cfg(feature = "http")]
pub mod cli {
    //! Commands of the application, beside those for operators.
    //!
    //! Parse the arguments with [`parse`](crate::parse), wrap the command in [`run`], and pass that to [`finish`]. Print through
    //! [`output`], which escapes control characters.
    //!
    //! ```
    //! use std::{process::ExitCode, sync::Arc, time::Duration};
    //!
    //! use quorate_service::extension::Application;
    //! use quorate_service::extension::cli::{Reach, finish, output, run};
    //! use quorate_service::{Command, Global};
    //!
    //! #[derive(clap::Parser)]
    //! struct Arguments {
    //!     #[command(flatten)]
    //!     global: Global,
    //!     #[command(subcommand)]
    //!     action: Action,
    //! }
    //!
    //! #[derive(clap::Subcommand)]
    //! enum Action {
    //!     #[command(flatten)]
    //!     Service(Command),
    //!     /// Print the version of the server
    //!     Version,
    //! }
    //!
    //! fn program(application: Arc<dyn Application>) -> ExitCode {
    //!     let Arguments { global, action } = quorate_service::parse();
    //!     let reach = if let Action::Service(command) = &action { command.reach() } else { Reach::Short };
    //!     finish(global.json, run(global, reach, |global| async move {
    //!         match action {
    //!             Action::Service(command) => command.carry_out(&global, application).await,
    //!             Action::Version => output::line(&global.client(Duration::from_secs(5)).status(false).await?.version),
    //!         }
    //!     }))
    //! }
    //! ```

    pub use crate::cli::admin::promote_when_ready;
    pub use crate::cli::dump_output::{DUMP_FORMAT, DumpOutput};
    pub use crate::cli::exit::Exit;
    pub use crate::cli::files::OutputFile;
    pub use crate::cli::help::TOOL;
    pub use crate::cli::input_file::{InputError, InputFile, RereadableInput, no_copy};
    pub use crate::cli::progress::{INTERVAL as PROGRESS_INTERVAL, ProgressLine};
    #[cfg(feature = "testing")]
    pub use crate::cli::simulated;
    pub use crate::cli::{Reach, finish, output, run};
    #[cfg(feature = "testing")]
    pub use crate::paths::unchecked_paths;
    pub use crate::paths::{PathError, path, path_or_stream};
}
