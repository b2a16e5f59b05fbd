//! Runs the examples of the guide "Your data in an engine" as doctests. They need SQLite and redb, which only this workspace builds.

#[cfg(doctest)]
#[doc = include_str!("../../../crates/quorate-node/docs/engine.md")]
struct Guide;
