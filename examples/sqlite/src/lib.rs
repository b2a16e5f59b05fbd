//! Runs the examples of the pages on storage engines as doctests. They need SQLite and redb, which only this workspace builds.

#[cfg(doctest)]
#[doc = include_str!("../../../docs/how-to/storage-engine.md")]
struct Guide;

#[cfg(doctest)]
#[doc = include_str!("../../../docs/how-to/groups-on-disk.md")]
struct GroupsGuide;
