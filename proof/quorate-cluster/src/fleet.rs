//! The workload `fleet`: simulated nodes with many groups, whose replicas report each command to a model.

mod any_fleet;
mod backlog;
mod backups;
mod balance;
mod checks;
mod clients;
mod cluster;
mod disks;
mod draw;
mod elections;
mod engine;
mod healing;
mod import;
mod ledger;
mod measure;
mod members;
mod model;
mod on_disk;
mod overload;
mod play;
mod program;
mod progress;
mod record;
mod recovery;
mod replicas;
mod skip;
mod tickets;
mod version;

pub(crate) use self::draw::draw;
pub(crate) use self::measure::measure;
pub(crate) use self::play::simulate;

/// Maximum number of machines: a set has one digit for each. An act on a machine that has not joined does nothing.
pub(crate) const MACHINES: u64 = crate::acts::SET_BASE - 1;

/// The basic situations, which a search with `--floor` must reach.
pub(crate) const FLOOR: &[(&str, u64)] = &[
    ("added variants rejected", 1),
    ("automatic moves seen", 1),
    ("backups during a split", 1),
    ("changed programs noticed", 1),
    ("clusters recovered", 1),
    ("clusters with TLS", 1),
    ("commands acknowledged without a replica", 1),
    ("commands refused", 1),
    ("commands with an unknown outcome", 1),
    ("connection faults in a calm cluster", 1),
    ("entries of idle groups damaged", 1),
    ("entries skipped", 1),
    ("files damaged before a start", 1),
    ("files damaged under a node", 1),
    ("defects outvoted", 2),
    ("groups created from a snapshot", 1),
    ("groups healed beside a replica that stands still", 1),
    ("groups recovered", 1),
    ("groups removed", 1),
    ("groups that a repeated import created", 1),
    ("groups that a repeated import kept", 1),
    ("groups that served during a fault", 1),
    ("late disks that returned under a new id", 1),
    ("leaders lost under overload", 1),
    ("moves acknowledged", 1),
    ("nodes removed with their replicas", 1),
    ("nodes replaced", 1),
    ("nodes that became ready", 1),
    ("panics of state machines", 1),
    ("permanent failures healed", 3),
    ("programs refused", 2),
    ("progress: groups that committed", 1),
    ("raises acknowledged", 1),
    ("raises refused", 1),
    ("reads by a lease", 1),
    ("reads by a quorum", 1),
    ("removals refused", 1),
    ("replicas refilled", 2),
    ("replicas that rest before a fault", 1),
    ("skips acknowledged during a move", 1),
    ("skips begun during a fault", 1),
    ("skips refused", 1),
    ("snapshots installed", 1),
    ("snapshots that did not fit", 1),
    ("stalls of automatic moves", 1),
    ("states that a replay confirmed", 1),
    ("survivors that rejoined", 1),
    ("tickets expired on a replica", 1),
    ("tickets requested again", 1),
    ("tickets that lasted beside a wrong clock", 1),
    ("ways out of full disks", 1),
    ("wrong skips refused", 4),
    // On disk.
    ("directories in memory that started on disk", 1),
    ("engine-error met Apply", 1),
    ("engine-error met Sync", 1),
    ("engines lost", 1),
    ("engines replaced by an older copy", 1),
    ("power-fail-in met Destroy", 1),
    ("power-fail-in met Fill", 1),
    ("power-fail-in met Sync", 1),
    ("replicas on disk that stopped", 1),
    ("slots damaged", 1),
    ("snapshots that shared a sync", 1),
    ("transactions without space", 1),
];
