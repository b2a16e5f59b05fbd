//! The command `quorate` as an operator uses it: real processes, disks and sockets.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::indexing_slicing)]

mod access;
mod application;
mod backups;
mod bad_input;
mod browser;
mod cluster;
#[cfg(all(target_os = "linux", feature = "disk"))]
mod command_table;
mod commands;
mod deployment;
mod disasters;
mod disk;
mod divergence;
mod full_disk;
mod guide;
mod life;
#[cfg(target_os = "linux")]
mod lock;
#[cfg(target_os = "linux")]
mod memory;
mod migrate;
mod page;
#[cfg(feature = "disk")]
mod power;
mod prerequisites;
mod secrets;
#[cfg(target_os = "linux")]
mod terminal;
mod tls;
mod traces;
mod upgrade;
