//! Counts of what happened in a run: they show that it made progress, and which faults it had.

/// The counters, each with its name in a summary.
macro_rules! tally {
    ($($(#[$doc:meta])* $field:ident: $name:literal,)*) => {
        /// The counts of one run.
        #[derive(Clone, Debug, Default, PartialEq, Eq)]
        pub struct Tally {
            $(#[doc = $name] $(#[$doc])* pub $field: u64,)*
        }

        impl Tally {
            /// Adds the counts of another part of the run.
            pub fn add(&mut self, other: &Tally) {
                $(self.$field = self.$field.saturating_add(other.$field);)*
            }

            /// Every counter with its name.
            pub fn rows(&self) -> Vec<(&'static str, u64)> {
                vec![$(($name, self.$field)),*]
            }
        }
    };
}

tally! {
    /// Steps of a node, after each of which all invariants are checked.
    events: "events",
    simulated_us: "simulated microseconds",
    elections: "elections won",
    commits: "entries committed",
    changes: "membership changes committed",
    writes: "writes acknowledged",
    reads: "reads by a quorum",
    leased: "reads by the lease",
    /// Requests with an id, of which each copy may be in the log.
    requests: "requests applied once",
    built: "snapshots built",
    installed: "snapshots installed",
    preferred_transfers: "transfers to a preferred voter",
    paused_changes: "changes that waited for a voter",
    last_stands: "trials of the only possible leader",
    tables: "tabulated memberships proposed",
    last_resorts: "elections won by a voter that does not campaign",
    hints: "conflict hints",
    fetches: "fetches of entries",
    fetch_truncations: "fetches that removed entries",
    fetched_snapshots: "fetches of snapshots",
    relaxed: "relaxed reads",
    foreign_commits: "fault: commits of a later leader announced",
    bridges: "fault: leaders that reach too few voters",
    unreachable: "leaders reported as unreachable",
    crashes: "fault: crashes",
    dropped: "fault: messages lost",
    duplicated: "fault: messages duplicated",
    late: "fault: messages late",
    cuts: "fault: links cut",
    stalls: "fault: slow disks",
    hangs: "fault: hung disks",
    wiped: "fault: disks permanently lost",
    blackouts: "fault: majorities crashed at once",
    pauses: "fault: nodes paused",
    starved: "fault: timers starved",
    leaps: "fault: clock jumps",
    delayed: "fault: messages held back",
    slow_links: "fault: links slow or flapping",
    disk_errors: "fault: disk errors",
    damages: "fault: damage to disks",
    refused: "starts refused",
    reused: "crashes in a reused segment",
    reused_shared: "crashes in a reused segment of groups",
    undetected: "undetectable damage",
    log_reads: "reads of the log",
    power_cuts: "fault: power cuts during disk operations",
    full_disks: "fault: full disks",
    corrupted: "fault: messages corrupted",
    unanswered: "fault: calls and connections never answered",
    strandings: "fault: leaders cut off until another one leads",
    probes: "leases checked",
    keys: "histories of keys checked",
    undecided: "histories of keys left undecided",
    transfers: "operator: leadership transfers",
    orders: "operator: forced elections",
}
