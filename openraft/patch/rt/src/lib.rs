//! `quorate-rt` under the name and version of `openraft-rt` 0.10.2.
//!
//! With a `[patch]` entry for this package, a published runtime for openraft implements the traits of Quorate.
#![forbid(unsafe_code)]

pub use quorate_rt::*;
