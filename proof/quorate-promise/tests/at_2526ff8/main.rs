//! Programs for what commit 2526ff8 added. Never edit them: see the documentation of this crate.

// Later compilers and releases warn about old programs.
#![allow(warnings)]

mod interface;
mod node;
