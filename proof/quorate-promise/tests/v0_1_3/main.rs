//! Programs for what release 0.1.3 added. Never edit them: see the documentation of this crate.

// Later compilers and releases warn about old programs.
#![allow(warnings)]

mod application;
pub(crate) mod interface;
