//! The workloads `server` and `service`: nodes of a program on `quorate-service`, an operator with its commands, and clients.

mod backend;
mod changes;
mod check;
mod clients;
mod concurrent;
mod damage;
mod draw;
mod elections;
mod failover;
mod faults;
mod features;
mod http;
mod leases;
mod machine;
mod members;
mod model;
mod network;
pub(crate) mod notebook;
mod observe;
mod operate;
mod play;
mod processes;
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
use crate::acts::{Acts, Verb, Workload, digits};

/// Number of machines. Some are spare at first.
const MACHINES: u8 = 6;

/// The basic situations, which a search with `--floor` must reach.
pub(crate) const FLOOR: &[(&str, u64)] = &[
    ("acknowledged writes", 200),
    ("changes that watches reported", 20),
    ("concurrent operations checked", 500),
    ("connection faults under a stable leader", 10),
    ("failovers after a crash", 1),
    ("failovers after a freeze", 1),
    ("handovers while a client wrote", 1),
    ("repairs", 2),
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
    ("replicas refilled", 2),
    ("states that a replay confirmed", 1),
    ("writes refused without a token", 2),
];

/// The same for `service-fleet`, and for the few runs with real processes.
pub(crate) const SHORT_FLOOR: &[(&str, u64)] =
    &[("acknowledged writes", 3), ("concurrent operations checked", 100)];

/// Parses a sequence, and checks the range of each number.
pub(crate) fn parse(workload: Workload, text: &str) -> Result<Acts, String> {
    let (acts, machines) = (workload.parse(text)?, 1..=u64::from(MACHINES));
    for act in &acts.0 {
        let ranges = match act.verb {
            Verb::RecoverCut | Verb::Load | Verb::PowerFailAt | Verb::Lock => [machines.clone(), 1..=255],
            Verb::Interrupt | Verb::Sleep => [1..=255, 0..=0],
            Verb::Diverge => [0..=*machines.end(), 1..=6],
            Verb::Deploy => [machines.clone(), 1..=4],
            Verb::Rule => [1..=4, 0..=0],
            Verb::Failover => [1..=2, 0..=1000],
            Verb::Cut | Verb::Block | Verb::Bridge | Verb::Reset | Verb::Refuse => {
                [0..=*machines.end(), machines.clone()]
            }
            Verb::Isolate if digits(act.numbers[0]).any(|it| it > *machines.end()) => {
                [machines.clone(), 0..=0]
            }
            Verb::Pass | Verb::Lag | Verb::Isolate | Verb::RestartProxies => [0..=1_000_000, 0..=0],
            verb if verb.is_fault() || play::HITS_LEADER.contains(&verb) => [0..=*machines.end(), 0..=10_000],
            _ => [machines.clone(), machines.clone()],
        };
        let count = workload.verbs().find(|(verb, _)| *verb == act.verb).map_or(0, |(_, count)| count);
        if let Some((_, range)) =
            act.numbers.iter().zip(&ranges).take(count).find(|(it, range)| !range.contains(it))
        {
            return Err(format!("`{act}`: one of its numbers is not in {range:?}"));
        }
    }
    Ok(acts)
}
