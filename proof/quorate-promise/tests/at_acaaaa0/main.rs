//! Programs for what commit acaaaa0 added. Never edit them: see the documentation of this crate.

// Later compilers and releases warn about old programs.
#![allow(warnings)]

mod fleet;
mod interface;
mod service;
