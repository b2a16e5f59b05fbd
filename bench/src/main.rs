//! Measures one subject under one load, and prints a line: `operations N seconds S cpu S`.
//!
//! `cargo xtask bench` runs this program for two subjects in turns and compares the lines. `docs/reference/performance.md` has the method.
//! To measure or profile a single subject:
//!
//! `cargo run --release -- SUBJECT SIZE [--seconds S] [--operations N]`
//!
//! SIZE is the number of clients, or what `xtask/src/bench.rs` varies for the subject. `in-flight` measures
//! Quorate alone, and prints a sentence. `quorate-groups` and `openraft-groups` take the arguments of `groups::main`.
#![forbid(unsafe_code)]

mod log;
mod protocol;

use std::process::ExitCode;

use load::{Load, ReadMode, memory_of};
use quorate_bench::subject::{self, Subject};
use quorate_bench::{groups, load};

mod quorate_library {
    use quorate as lib;
    include!("library.rs");
    include!("library_loads.rs");
    include!("library_groups.rs");
}

mod openraft_0_10 {
    use openraft as lib;
    include!("library.rs");
    include!("library_loads.rs");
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
const SUBJECTS: &[Subject] = &[
    ("quorate", quorate_library::run),
    ("openraft-0.10", openraft_0_10::run),
    ("quorate-v09", quorate_0_9::run),
    ("openraft-0.9", openraft_0_9::run),
    ("quorate-pipelined", quorate_library::pipelined),
    ("openraft-pipelined", openraft_0_10::pipelined),
    ("quorate-index", |load| quorate_library::reads(load, ReadMode::Index)),
    ("openraft-index", |load| openraft_0_10::reads(load, ReadMode::Index)),
    ("quorate-lease", |load| quorate_library::reads(load, ReadMode::Lease)),
    ("openraft-lease", |load| openraft_0_10::reads(load, ReadMode::Lease)),
    ("quorate-local", |load| quorate_library::reads(load, ReadMode::LocalLease)),
    ("openraft-local", |load| openraft_0_10::reads(load, ReadMode::LocalLease)),
    ("quorate-relaxed", |load| quorate_library::reads(load, ReadMode::Relaxed)),
    ("openraft-relaxed", |load| openraft_0_10::reads(load, ReadMode::Relaxed)),
    ("quorate-nodes", quorate_library::by_nodes),
    ("openraft-nodes", openraft_0_10::by_nodes),
    ("quorate-down", quorate_library::by_nodes_down),
    ("openraft-down", openraft_0_10::by_nodes_down),
    ("quorate-slow", quorate_library::by_delay),
    ("openraft-slow", openraft_0_10::by_delay),
    ("quorate-long", quorate_library::by_log_length),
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
];

fn main() -> ExitCode {
    let args: Vec<String> = std::env::args().skip(1).collect();
    match args.first().map(String::as_str) {
        Some("in-flight") => in_flight(),
        Some("quorate-groups") => groups::main::<quorate_library::Rafts>(&args[1..]),
        Some("openraft-groups") => groups::main::<openraft_0_10::Rafts>(&args[1..]),
        _ => subject::main(SUBJECTS, &args),
    }
}

/// Prints the memory that a write takes until its client has the result.
fn in_flight() -> ExitCode {
    let writes = 60_000;
    let [few, many] = [1, writes].map(|size| {
        quorate_library::run(Load { size, operations: size, ..Load::default() });
        memory_of(std::process::id(), "VmHWM:")
    });
    println!(
        "a small write in flight takes {:.1} KiB of memory: its client's task, and the entry on three nodes",
        (many - few) / writes as f64
    );
    ExitCode::SUCCESS
}
