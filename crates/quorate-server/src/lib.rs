//! Replicated key-value server: an application of [`quorate_node`], its HTTP API, and a client for that API.
//!
//! The command `quorate` is in this crate too. Each server node is a [`machine::KeyValue`], or the same
//! state on disk, behind a [`quorate_node::Node`], served over [`http`]. What is not about keys and values comes from [`quorate_service`].
//! The [`client`] sends requests to a cluster of such nodes, and
//! [a page](docs::http) describes them for programs in other languages. The manual for operators is [`quorate_service::docs`].
//! [`docs::production`] and [`docs::trouble`] add what concerns keys.
// `cli::output` escapes what is printed.
#![warn(clippy::print_stdout, clippy::print_stderr)]

pub mod access;
#[cfg(feature = "http")]
pub mod api;
#[cfg(feature = "http")]
pub mod backups;
mod budget;
#[cfg(feature = "http")]
#[doc(hidden)]
pub mod cli;
#[cfg(feature = "http")]
pub mod client;
/// Limits on file descriptors, which client connections share with the log, the snapshots and the other members.
#[cfg(feature = "http")]
pub mod descriptors {
    /// Raises the soft descriptor limit to what a server with all its connections needs, as far as the hard limit allows.
    pub fn raise_limit() {
        quorate_service::extension::raise_descriptor_limit();
    }
}
#[cfg(feature = "disk")]
pub mod disk;
/// Guides.
#[cfg(feature = "http")]
pub mod docs {
    /// The HTTP interface, for programs in any language.
    #[doc = include_str!("../docs/http.md")]
    pub mod http {}

    /// All limits: of keys, requests, clients, members and files.
    #[doc = include_str!("../docs/limits.md")]
    pub mod limits {}

    /// Keys and leases in production.
    ///
    #[doc = include_str!("../docs/production.md")]
    pub mod production {}

    /// When things go wrong with keys and locks.
    ///
    #[doc = include_str!("../docs/trouble.md")]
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
mod requests;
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
