//! All integration tests in one program, so that the libraries are linked once.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::indexing_slicing)]

mod alarms;
mod backup;
mod bad_input;
mod cluster;
mod commands;
mod common;
mod damage;
mod edges;
mod feed;
mod fleet;
mod fleet_backup;
mod fleet_disks;
mod fleet_faults;
mod fleet_limits;
mod fleet_members;
mod fleet_salvage;
mod history;
mod identity;
mod life;
mod many;
mod members;
mod metrics;
mod on_disk;
mod once;
mod operators;
mod quorums;
mod repair;
mod simulated;
mod simulated_site;
mod space;
mod test_cluster;
mod time;
mod tls;
