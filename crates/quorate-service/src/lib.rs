//! Command line, HTTP interface and client for any application of `quorate-node`. Start with `Service`. A program that
//! needs more control builds on [`extension`].
//!
#![cfg_attr(feature = "http", doc = include_str!("../docs/guide.md"))]
// `cli::output` escapes what is printed.
#![warn(clippy::print_stdout, clippy::print_stderr)]

pub mod access;
#[cfg(feature = "http")]
pub mod api;
#[cfg(feature = "http")]
mod application;
#[cfg(feature = "http")]
mod backups;
#[cfg_attr(not(feature = "http"), expect(dead_code, reason = "only `serve` reads the memory limit"))]
mod budget;
#[cfg(feature = "http")]
mod cli;
#[cfg(feature = "http")]
pub mod client;
#[cfg(feature = "http")]
mod command_body;
#[cfg(feature = "http")]
pub mod config;
#[cfg(feature = "http")]
mod descriptors;
/// The operator's manual, for every program that is built on this crate.
#[cfg(feature = "http")]
pub mod docs {
    /// Running a cluster in production: quorums, disks, memory, certificates, access tokens, monitoring.
    ///
    #[doc = include_str!("../docs/production.md")]
    pub mod production {}

    /// When things go wrong: backups, and lost disks, nodes, majorities and clusters.
    ///
    #[doc = include_str!("../docs/trouble.md")]
    pub mod trouble {}
}
pub mod extension;
#[cfg(feature = "http")]
mod groups;
#[cfg(feature = "http")]
mod http;
#[cfg(feature = "http")]
pub mod secret;
#[cfg(feature = "http")]
mod service;
#[cfg(feature = "http")]
mod threads;

#[cfg(feature = "http")]
pub use {axum, clap};

#[cfg(feature = "http")]
pub use self::{
    cli::exit::Failure,
    cli::{Command, Global},
    client::{Client, ClientError},
    http::Server,
    http::error::ApiError,
    service::{FleetService, Service},
};

/// Compiles the example of the README.
#[cfg(all(doctest, feature = "http"))]
#[doc = include_str!("../README.md")]
struct Readme;
#[cfg(feature = "http")]
pub use service::command_line::parse;
