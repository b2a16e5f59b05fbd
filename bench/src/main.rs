//! Measures one subject under one load, and prints a line: `operations N seconds S cpu S`.
//!
//! `cargo xtask bench` runs this program for two subjects in turns and compares the lines; `NOTES.md` explains the
//! result. To measure or profile a single subject:
//!
//! `cargo run --release -- SUBJECT SIZE [--seconds S] [--operations N]`
//!
//! SIZE is the number of clients, or what `xtask/src/bench.rs` varies for the subject. `idle`, `in-flight`,
//! `snapshot` and `growth` measure Quorate alone, and print sentences. `quorate-groups` and `openraft-groups` take the
//! arguments of `groups::main`.
#![forbid(unsafe_code)]

#[cfg(feature = "cluster")]
mod cluster;
#[cfg(feature = "cluster")]
mod failover;
#[cfg(feature = "cluster")]
mod figures;
#[cfg(feature = "cluster")]
mod growth;
mod log;
mod protocol;

use std::process::ExitCode;
use std::time::Duration;

use load::{Load, Outcome, ReadMode};
use quorate_bench::{groups, load};

mod quorate_library {
    use quorate as lib;
    use quorate::raft::AppendEntriesResponse as AppendResponse;
    include!("library.rs");
    include!("library_groups.rs");
}

mod quorate_0_10 {
    use quorate_v010 as lib;
    include!("library.rs");
    include!("library_0_10.rs");
}

mod openraft_0_10 {
    use openraft as lib;
    include!("library.rs");
    include!("library_0_10.rs");
    include!("library_groups.rs");
}

mod quorate_0_9 {
    use quorate_v09 as lib;
    include!("library_0_9.rs");
}

mod openraft_0_9 {
    use ::openraft_0_9 as lib;
    include!("library_0_9.rs");
}

/// What can be measured.
const SUBJECTS: &[(&str, fn(Load) -> Outcome)] = &[
    ("quorate", quorate_library::run),
    ("quorate-v010", quorate_0_10::run),
    ("openraft-0.10", openraft_0_10::run),
    ("quorate-v09", quorate_0_9::run),
    ("openraft-0.9", openraft_0_9::run),
    ("quorate-pipelined", quorate_0_10::pipelined),
    ("openraft-pipelined", openraft_0_10::pipelined),
    ("quorate-index", |load| quorate_0_10::reads(load, ReadMode::Index)),
    ("openraft-index", |load| openraft_0_10::reads(load, ReadMode::Index)),
    ("quorate-lease", |load| quorate_0_10::reads(load, ReadMode::Lease)),
    ("openraft-lease", |load| openraft_0_10::reads(load, ReadMode::Lease)),
    ("quorate-local", |load| quorate_0_10::reads(load, ReadMode::LocalLease)),
    ("openraft-local", |load| openraft_0_10::reads(load, ReadMode::LocalLease)),
    ("quorate-relaxed", |load| quorate_0_10::reads(load, ReadMode::Relaxed)),
    ("openraft-relaxed", |load| openraft_0_10::reads(load, ReadMode::Relaxed)),
    ("quorate-nodes", quorate_0_10::by_nodes),
    ("openraft-nodes", openraft_0_10::by_nodes),
    ("quorate-down", quorate_0_10::by_nodes_down),
    ("openraft-down", openraft_0_10::by_nodes_down),
    ("quorate-slow", quorate_0_10::by_delay),
    ("openraft-slow", openraft_0_10::by_delay),
    ("quorate-long", quorate_0_10::by_log_length),
    ("openraft-long", openraft_0_10::by_log_length),
    ("quorate-core", protocol::quorate),
    ("omnipaxos", protocol::omnipaxos),
    ("raft-rs", protocol::raft_rs),
    ("quorate-log", log::quorate_log),
    ("plain-file", log::plain_file),
    ("raft-engine", |load| log::raft_engine(load, 1)),
    ("raft-engine-thread", log::raft_engine_on_thread),
    ("quorate-shared", |load| log::shared_log(load, 1000)),
    ("raft-engine-1k", |load| log::raft_engine(load, 1000)),
    #[cfg(feature = "cluster")]
    ("quorate-puts", cluster::quorate_puts),
    #[cfg(feature = "cluster")]
    ("etcd-puts", cluster::etcd_puts),
    #[cfg(feature = "cluster")]
    ("quorate-reads", cluster::quorate_reads),
    #[cfg(feature = "cluster")]
    ("etcd-reads", cluster::etcd_reads),
    #[cfg(feature = "cluster")]
    ("quorate-killed", |_| failover::run(cluster::quorate, "KILL")),
    #[cfg(feature = "cluster")]
    ("etcd-killed", |_| failover::run(cluster::etcd, "KILL")),
    #[cfg(feature = "cluster")]
    ("quorate-frozen", |_| failover::run(cluster::quorate, "STOP")),
    #[cfg(feature = "cluster")]
    ("etcd-frozen", |_| failover::run(cluster::etcd, "STOP")),
];

fn main() -> ExitCode {
    let args: Vec<String> = std::env::args().skip(1).collect();
    #[cfg(feature = "cluster")]
    match args.first().map(String::as_str) {
        Some("idle") => return figures::idle(),
        Some("in-flight") => return figures::in_flight(),
        Some("snapshot") => return figures::snapshot(),
        Some("growth") => return growth::run(args.get(1)),
        _ => {}
    }
    match args.first().map(String::as_str) {
        Some("quorate-groups") => return groups::main::<quorate_library::Rafts>(&args[1..]),
        Some("openraft-groups") => return groups::main::<openraft_0_10::Rafts>(&args[1..]),
        _ => {}
    }
    let [subject, size, options @ ..] = args.as_slice() else {
        let names: Vec<&str> = SUBJECTS.iter().map(|(name, _)| *name).collect();
        eprintln!(
            "usage: quorate-bench SUBJECT SIZE [--seconds S] [--operations N]\nsubjects: {}",
            names.join(", ")
        );
        return ExitCode::from(2);
    };
    let mut load = Load { size: size.parse().expect("SIZE is a number"), ..Load::default() };
    for option in options.chunks(2) {
        match option {
            [name, value] if name == "--seconds" => {
                load.time = Duration::from_secs_f64(value.parse().expect("--seconds takes a number"));
            }
            [name, value] if name == "--operations" => {
                load.operations = value.parse().expect("--operations takes a number");
            }
            _ => panic!("no option {option:?}"),
        }
    }
    let run = SUBJECTS.iter().find(|(name, _)| name == subject).expect("a known subject").1;
    let Outcome { operations, seconds, cpu } = run(load);
    println!("operations {operations} seconds {seconds:.6} cpu {cpu:.6}");
    ExitCode::SUCCESS
}
