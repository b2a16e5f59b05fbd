//! `quorate-v09` under the name and version of openraft 0.9.26, so that a `[patch]` entry can replace openraft in a whole build.
#![forbid(unsafe_code)]

pub use quorate_v09::*;
