//! `quorate-v010` under the name and version of openraft 0.10.2, so that a `[patch]` entry can replace openraft in a whole build.
#![forbid(unsafe_code)]

pub use quorate_v010::*;
