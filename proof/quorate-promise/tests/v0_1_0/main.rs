//! Programs for release 0.1.0. Never edit them: see the documentation of this crate.

// Later compilers and releases warn about old programs.
#![allow(warnings)]

mod client;
mod interface;
mod library;
mod node;
