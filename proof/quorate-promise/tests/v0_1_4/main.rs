//! Programs for what release 0.1.4 added. Never edit them: see the documentation of this crate.

// Later compilers and releases warn about old programs.
#![allow(warnings)]

mod by_name;
mod changed_types;
mod embedded;
mod groups_on_disk;
mod interface;
