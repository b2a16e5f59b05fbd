//! Replicated key-value server: an application of [`quorate_node`], its HTTP API, and a client for that API.
//!
//! The command `quorate` is in this crate too. Each server node is a [`machine::KeyValue`], or the same
//! state on disk, behind a [`quorate_node::Node`], served over [`http`]. What is not about keys and values comes from [`quorate_service`].
//! The [`client`] sends requests to a cluster of such nodes.
//!
//! The manual is in the repository. `docs/tutorials/cluster.md` starts a cluster, and `docs/reference/http.md` describes the requests for
//! programs in other languages.
// `cli::output` escapes what is printed.
#![warn(clippy::print_stdout, clippy::print_stderr)]

pub mod access;
#[cfg(feature = "http")]
pub mod api;
#[cfg(feature = "http")]
mod binary_batch;
mod budget;
#[cfg(feature = "http")]
#[doc(hidden)]
pub mod cli;
#[cfg(feature = "http")]
pub mod client;
#[cfg(feature = "disk")]
pub mod disk;
/// Where to find each topic in the manual, which is the folder `docs` of the repository.
#[cfg(feature = "http")]
pub mod docs {
    /// The HTTP interface, for programs in any language.
    ///
    /// Read `docs/reference/http.md` in the repository.
    pub mod http {}

    /// All limits: of keys, requests, clients, members and files.
    ///
    /// Read `docs/reference/limits.md` in the repository.
    pub mod limits {}

    /// Running the key-value server in production.
    ///
    /// Read `docs/how-to/deploy.md` in the repository. The details are in `docs/reference/operations.md`.
    pub mod production {}

    /// Backups and recovery, and their effect on keys, watches and locks.
    ///
    /// Read `docs/how-to/recover.md` in the repository. The details are in `docs/reference/operations.md`.
    pub mod trouble {}
}
mod encoding;
#[cfg(feature = "http")]
pub mod http;
mod lease_format;
mod leases;
pub mod machine;
#[cfg(feature = "http")]
pub mod node;
#[cfg(feature = "http")]
pub mod old_store;
#[cfg(feature = "http")]
mod patience;
#[cfg(feature = "http")]
mod requests;
mod retention;
mod rules;
#[cfg(feature = "testing")]
#[doc(hidden)]
pub use http::testing;
mod snapshot;
mod transaction;
pub mod watch;

use quorate_service::access as tokens;
#[cfg(feature = "http")]
pub use quorate_service::{config, secret};
