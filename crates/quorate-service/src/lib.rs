//! Command line, HTTP interface and client for any application of `quorate-node`.
//!
//! `Service` turns a state machine into a program that operators can run, with health checks, metrics, access tokens, certificates and
//! backups. This is a whole program:
//!
//! ```no_run
//! #[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
//! struct Counter(u64);
//!
//! impl quorate_node::StateMachine for Counter {
//!     type Command = u64;
//!     type Response = u64;
//!
//!     fn apply(&mut self, _index: u64, add: u64) -> u64 {
//!         self.0 = self.0.saturating_add(add);
//!         self.0
//!     }
//! }
//!
//! fn main() -> std::process::ExitCode {
//!     quorate_service::Service::new("counter", Counter::default).query(|counter, ()| counter.0).main()
//! }
//! ```
//!
//! ```console
//! counter serve --id 1 --data data-1 &
//! counter init
//! curl --json 40 127.0.0.1:7400/v1/command     # 40
//! ```
//!
//! `FleetService` does the same for many groups, and `Client` sends commands from a program that is not a member. A program that needs more
//! control builds on [`extension`].
//!
//! The manual is in the repository. `docs/how-to/service.md` adds routes and subcommands, `docs/how-to/embedding.md` puts the service into
//! an existing program, and `docs/how-to/deploy.md` runs it in production.
// `cli::output` escapes what is printed.
#![warn(clippy::print_stdout, clippy::print_stderr)]

pub mod access;
#[cfg(feature = "http")]
pub mod api;
#[cfg(feature = "http")]
mod application;
#[cfg(feature = "http")]
mod backups;
#[cfg(feature = "http")]
mod cli;
#[cfg(feature = "http")]
pub mod client;
#[cfg(feature = "http")]
pub mod config;
#[cfg(feature = "http")]
mod descriptors;
/// Where to find each topic in the manual, which is the folder `docs` of the repository.
#[cfg(feature = "http")]
pub mod docs {
    /// Running a cluster in production.
    ///
    /// Read `docs/how-to/deploy.md` in the repository. The pages beside it cover quorums, TLS, access tokens, monitoring and upgrades.
    pub mod production {}

    /// Backups, and recovery from the loss of a disk, a node, a majority or a cluster.
    ///
    /// Read `docs/how-to/backups.md` and `docs/how-to/recover.md` in the repository.
    pub mod trouble {}
}
pub mod extension;
#[cfg(feature = "http")]
mod groups;
#[cfg(feature = "http")]
mod http;
#[cfg(feature = "http")]
mod path_prefix;
#[cfg(feature = "http")]
mod paths;
#[cfg(feature = "http")]
mod problems;
#[cfg(feature = "http")]
pub mod secret;
#[cfg(feature = "http")]
mod service;
#[cfg(feature = "http")]
mod threads;
#[cfg(feature = "http")]
mod value_body;

#[cfg(feature = "http")]
pub use {axum, clap};

#[cfg(feature = "http")]
pub use self::{
    cli::exit::Failure,
    cli::group::GroupArgs,
    cli::serve::{ServeArgs, embedded::Embedded},
    cli::{Command, Global},
    client::{Client, ClientError},
    http::Server,
    http::error::ApiError,
    http::lossless::{Json, Json as Lossless},
    service::{FleetService, Service, group_reader::GroupReader},
};

/// Compiles the example of the README.
#[cfg(all(doctest, feature = "http"))]
#[doc = include_str!("../README.md")]
struct Readme;
#[cfg(feature = "http")]
pub use service::command_line::parse;
