//! The drop-in for openraft 0.10.2: the library [`quorate`], under a name that says which openraft it replaces.
#![forbid(unsafe_code)]

pub use quorate::*;
