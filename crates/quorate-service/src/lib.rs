//! The operator's half of an application of [`quorate_node`].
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
#[doc(hidden)]
pub mod http;
#[cfg(feature = "http")]
pub mod secret;
