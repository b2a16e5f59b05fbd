//! Schedules that broke other implementations, run against the whole library. These are the numbered scenarios that
//! need more than the core. The others are the numbered scripts in `crates/quorate-core/tests/scripts`.

mod clients;
mod combined;
mod compaction;
mod load;
mod logs;
mod restarts;
mod transfers;
