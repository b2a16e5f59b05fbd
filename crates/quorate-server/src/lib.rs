//! Replicated key-value server: an application of [`quorate_node`], its HTTP API, and a client for that API.
//!
//! The command `quorate` is in this crate too. Each server node is a [`machine::KeyValue`], or the same
//! state on disk, behind a [`quorate_node::Node`], served over [`http`]. The [`client`] sends requests to a cluster of such nodes, and
//! [a page](docs::http) describes them for programs in other languages. The manual for operators is [`docs::production`]
//! and [`docs::trouble`].
// `cli::output` escapes what is printed.
#![warn(clippy::print_stdout, clippy::print_stderr)]

pub mod access;
#[cfg(feature = "http")]
pub mod api;
#[cfg(feature = "http")]
pub mod backups;
#[cfg_attr(
    not(all(feature = "http", feature = "disk")),
    expect(dead_code, reason = "each feature has some buffers")
)]
mod budget;
#[cfg(feature = "http")]
#[doc(hidden)]
pub mod cli;
#[cfg(feature = "http")]
pub mod client;
#[cfg(feature = "http")]
pub mod config;
#[cfg(feature = "http")]
pub mod descriptors;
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

    /// Running the server in production: quorums, disks, memory, certificates, access tokens, monitoring.
    #[doc = include_str!("../docs/production.md")]
    pub mod production {}

    /// When things go wrong: backups, and lost disks, nodes, majorities and clusters.
    #[doc = include_str!("../docs/trouble.md")]
    pub mod trouble {}
}
#[cfg(feature = "http")]
pub mod http;
pub mod machine;
#[cfg(feature = "http")]
pub mod node;
#[cfg(feature = "http")]
pub mod old_store;
mod rules;
#[cfg(feature = "http")]
pub mod secret;
#[cfg(feature = "testing")]
#[doc(hidden)]
pub use http::testing;
mod snapshot;
mod tokens;
pub mod watch;
