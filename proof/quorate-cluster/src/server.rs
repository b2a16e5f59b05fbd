//! The workloads `server` and `service`: nodes of a program on `quorate-service`, an operator with its commands, and clients.

mod backend;
mod changes;
mod check;
mod clients;
mod concurrent;
mod damage;
mod dead_paths;
mod draw;
mod elections;
mod failover;
mod faults;
mod features;
mod http;
mod idle;
mod leadership;
mod leases;
mod machine;
mod members;
mod model;
mod network;
pub(crate) mod notebook;
mod observe;
mod operate;
mod overload;
mod planned_stop;
mod play;
mod processes;
mod progress;
mod quorum;
mod replicas;
mod setup;
mod simulated;
mod store;
mod tokens;
mod world;

pub(crate) use self::draw::draw;
pub(crate) use self::features::pairs_met;
pub(crate) use self::processes::Programs;
pub(crate) use self::simulated::simulate;

/// Maximum number of machines. Some are spare at first.
pub(crate) const MACHINES: u8 = 7;

/// Their number in a sequence that does not name the last one.
const USUAL_MACHINES: u8 = 6;

/// The basic situations, which a search with `--floor` must reach.
pub(crate) const FLOOR: &[(&str, u64)] = &[
    ("acknowledged writes", 200),
    ("changes that watches reported", 20),
    ("concurrent operations checked", 500),
    ("connection faults under a stable leader", 10),
    ("failovers after a crash", 1),
    ("failovers after a freeze", 1),
    ("handovers while a client wrote", 1),
    ("progress: nodes that committed beside a fault", 2),
    ("progress: nodes that explained a stall", 1),
    ("repairs", 2),
    ("requests during planned stops", 100),
    ("snapshots sent by a leader with its state on disk", 2),
    ("states that a verification confirmed", 20),
    ("transactions with an effect", 10),
];

/// The same for `service`.
pub(crate) const SERVICE_FLOOR: &[(&str, u64)] = &[
    ("acknowledged writes", 50),
    ("added variants rejected", 1),
    ("changed programs noticed", 1),
    ("concurrent operations checked", 100),
    ("defects outvoted", 2),
    ("programs refused", 2),
    ("progress: nodes that committed beside a fault", 2),
    ("progress: nodes that explained a stall", 1),
    ("replicas refilled", 2),
    ("states that a replay confirmed", 1),
    ("writes refused without a token", 2),
];

/// The same for `service-fleet`, and for the few runs with real processes.
pub(crate) const SHORT_FLOOR: &[(&str, u64)] =
    &[("acknowledged writes", 3), ("concurrent operations checked", 100)];
