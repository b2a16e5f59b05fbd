//! Runs the examples of `docs/how-to/storage-engine.md` as doctests. They need SQLite and redb, which only this workspace builds.

#[cfg(doctest)]
#[doc = include_str!("../../../docs/how-to/storage-engine.md")]
struct Guide;
