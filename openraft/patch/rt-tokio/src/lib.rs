//! `quorate-rt-tokio` under the name and version of `openraft-rt-tokio` 0.10.2.
//!
//! With a `[patch]` entry for this package, a crate that names openraft's runtime for tokio gets that of Quorate.
#![forbid(unsafe_code)]

pub use quorate_rt_tokio::*;
