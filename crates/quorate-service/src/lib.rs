//! Command line, HTTP interface and client for any application of `quorate-node`. Start with `Service`.
//!
#![cfg_attr(feature = "http", doc = include_str!("../docs/guide.md"))]
// `cli::output` escapes what is printed.
#![warn(clippy::print_stdout, clippy::print_stderr)]

pub mod access;
#[cfg(feature = "http")]
pub mod api;
#[cfg(feature = "http")]
#[doc(hidden)]
pub mod application;
#[cfg(feature = "http")]
#[doc(hidden)]
pub mod backups;
#[doc(hidden)]
pub mod budget;
#[cfg(feature = "http")]
#[doc(hidden)]
pub mod cli;
#[cfg(feature = "http")]
pub mod client;
#[cfg(feature = "http")]
pub mod config;
#[cfg(feature = "http")]
#[doc(hidden)]
pub mod descriptors;
#[cfg(feature = "http")]
mod groups;
#[cfg(feature = "http")]
#[doc(hidden)]
pub mod http;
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
    service::Service,
};

/// Compiles the example of the README.
#[cfg(all(doctest, feature = "http"))]
#[doc = include_str!("../README.md")]
struct Readme;
#[cfg(feature = "http")]
pub use service::command_line::parse;
