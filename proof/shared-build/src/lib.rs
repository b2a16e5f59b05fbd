//! No code: the purpose of this crate is the features of its dependencies.
#![forbid(unsafe_code)]

// Cargo would report these as unused.
use {quorate_server as _, rand08 as _, reqwest as _, rust_decimal as _};
