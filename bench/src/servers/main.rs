//! Measures three server processes, ours or those of etcd, under one load.
//!
//! `cargo run --release --no-default-features --features cluster --bin quorate-bench-servers -- SUBJECT CLIENTS [--seconds S]`
//!
//! Build `quorate-bench-server` first. `idle`, `snapshot` and `growth` measure Quorate alone, and print sentences.
#![forbid(unsafe_code)]

mod bare;
mod cluster;
mod etcd;
mod failover;
mod figures;
mod growth;
mod plain;
mod quorate;
mod requests;

use std::process::ExitCode;

use quorate_bench::subject::{self, Subject};

use crate::requests::Operation::{LargePut, Put, Read};

/// The allocator of our server, for the bare ones.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const SUBJECTS: &[Subject] = &[
    ("quorate-puts", |load| requests::quorate(load, Put, "memory")),
    ("quorate-reads", |load| requests::quorate(load, Read, "memory")),
    ("quorate-large", |load| requests::quorate(load, LargePut, "memory")),
    ("disk-puts", |load| requests::quorate(load, Put, "disk")),
    ("disk-reads", |load| requests::quorate(load, Read, "disk")),
    ("batched-puts", |load| requests::quorate_shared(load, Put)),
    ("batched-reads", |load| requests::quorate_shared(load, Read)),
    ("etcd-puts", |load| requests::etcd(load, Put)),
    ("etcd-reads", |load| requests::etcd(load, Read)),
    ("etcd-large", |load| requests::etcd(load, LargePut)),
    ("etcd-one-puts", |load| requests::etcd_shared(load, Put)),
    ("etcd-one-reads", |load| requests::etcd_shared(load, Read)),
    ("hyper-puts", |load| requests::bare(load, Put, "hyper")),
    ("hyper-reads", |load| requests::bare(load, Read, "hyper")),
    ("axum-puts", |load| requests::bare(load, Put, "axum")),
    ("axum-reads", |load| requests::bare(load, Read, "axum")),
    ("quorate-killed", |_| failover::run(async || quorate::start("memory").await, "KILL")),
    ("quorate-frozen", |_| failover::run(async || quorate::start("memory").await, "STOP")),
    ("etcd-killed", |_| failover::run(etcd::start, "KILL")),
    ("etcd-frozen", |_| failover::run(etcd::start, "STOP")),
];

fn main() -> ExitCode {
    let args: Vec<String> = std::env::args().skip(1).collect();
    match Vec::from_iter(args.iter().map(String::as_str))[..] {
        ["idle"] => figures::idle(),
        ["snapshot"] => figures::snapshot(),
        ["growth"] => growth::run(),
        ["bare", library, address] => bare::serve(library, address),
        _ => subject::main(SUBJECTS, &args),
    }
}
