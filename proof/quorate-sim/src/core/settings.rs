//! Random settings of a seed: faults and their rates, nodes, options and clocks.

use std::time::Duration;

use quorate_core::{Options, VoterAttributes};

use crate::core::node::Clock;
use quorate_check::rng::SeededRng;

/// Clock drift bounds configured for clusters, in parts per million.
const DRIFT_BOUNDS_PPM: [u32; 4] = [500, 10_000, 50_000, 200_000];
/// Maximum drift of clocks that keep no bound, in parts per million.
const DRIFT_WILD_PPM: u64 = 400_000;

/// The faults of a run and their rates, per 1000 steps unless stated otherwise.
#[derive(Debug, Default)]
pub(crate) struct Faults {
    /// Time passes slowly, from one deadline to the next, so that much happens between two deadlines.
    pub(crate) siege: bool,
    /// Four voters. Each new leader immediately adds or removes one. With four voters, the quorums of two single-step
    /// changes from the same membership may not overlap (raft-dev, July 2015).
    pub(crate) hasty: bool,
    pub(crate) drop: u64,
    pub(crate) duplicate: u64,
    pub(crate) give_up: u64,
    pub(crate) crash: u64,
    /// How many in 10 crashes take down a majority or all nodes at once.
    pub(crate) blackout: u64,
    /// How many in 10 restarts end in another crash a few effects later.
    pub(crate) crash_on_start: u64,
    /// How many in 10 leaders crash right after counting a quorum, before any follower hears of the commit.
    pub(crate) crash_after_commit: u64,
    pub(crate) partition: u64,
    pub(crate) heal: u64,
    /// A link repeatedly fails and recovers.
    pub(crate) flap: u64,
    /// A link with long delays.
    pub(crate) slow_link: u64,
    /// A message is held back, perhaps until another node leads.
    pub(crate) hold: u64,
    /// A node stops for a while, and then continues with everything that has queued up.
    pub(crate) pause: u64,
    /// The timers of a node stop; everything else continues.
    pub(crate) starve: u64,
    /// A disk hangs for a while or forever.
    pub(crate) hang: u64,
    /// The clock of a node jumps.
    pub(crate) leap: u64,
    /// Clocks keep no drift bound, so lease reads are off.
    pub(crate) wild_clocks: bool,
    /// A node permanently loses its disk, and another node replaces it.
    pub(crate) wipe: u64,
    pub(crate) change: u64,
    pub(crate) transfer: u64,
    pub(crate) elect: u64,
    pub(crate) snapshot: u64,
    /// A leader and one other node lose each other; all others continue.
    pub(crate) rebel: u64,
    /// Two nodes take turns as leader, and neither gets far.
    pub(crate) duel: u64,
    /// Two leaders change the membership, each with some followers.
    pub(crate) rivals: u64,
    /// Messages sent before a change of leader arrive after it: responses, transfer requests, or appends.
    pub(crate) late: u64,
    /// The disk of a leader hangs forever while everything else works.
    pub(crate) stuck_leader: u64,
    /// A leader fails after it has sent its first entry only to a node that another leader was adding as a voter.
    pub(crate) stranded: u64,
    /// A node hears no node for a while, and then rejects its leader.
    pub(crate) deaf: u64,
    /// A log-only node takes the place of a voter while another one is away.
    pub(crate) stand_in: u64,
    /// So many nodes are lost that the others commit entries, but could elect no leader.
    pub(crate) last_stand: u64,
    /// A leader reaches too few voters, some of which belong to a connected quorum.
    pub(crate) bridge: u64,
    /// A preferred voter never takes over.
    pub(crate) in_vain: u64,
    /// A node asks another one for a greater log.
    pub(crate) fetch: u64,
    /// Memberships have rules for quorums, and operators change them.
    pub(crate) rules: bool,
    /// Most memberships are tabulated, with read quorums of their own and with roles.
    pub(crate) tables: bool,
    /// Some voters hold no state, and some should rather lead than others.
    pub(crate) attributes: bool,
    /// How many in 10 client requests are writes.
    pub(crate) writes: u64,
    /// How many times in 10 a node does all its work at once instead of one effect.
    pub(crate) eager: u64,
    /// How many times in 10 the disk is slower than everything else.
    pub(crate) slow_disk: u64,
    /// How many times in 10 time jumps to the deadline of one node instead of passing for all.
    pub(crate) early_timeouts: u64,
    /// How many times in 10 the oldest message is delivered instead of a random one.
    pub(crate) in_order: u64,
    /// Whether the state machine survives a crash on its own.
    pub(crate) durable_state: bool,
}

pub(crate) fn faults(rng: &mut SeededRng) -> Faults {
    let mut rate = |often: u64, max: u64| if rng.chance(often, 10) { 1 + rng.below(2 * max) } else { 0 };
    let (drop, duplicate, give_up) = (rate(6, 100), rate(5, 60), rate(5, 30));
    let (crash, partition) = (rate(7, 20), rate(6, 12));
    let (change, transfer, elect) = (rate(6, 20), rate(4, 15), rate(2, 10));
    let snapshot = rate(5, 20);
    let (flap, slow_link, hold) = (rate(2, 8), rate(2, 5), rate(3, 15));
    let (pause, starve, hang) = (rate(3, 4), rate(2, 4), rate(3, 4));
    let (leap, wipe) = (rate(1, 4), rate(2, 2));
    let (duel, rivals, stuck_leader) = (rate(1, 1), rate(1, 1), rate(1, 1));
    let (late, stranded, deaf) = (rate(3, 2), rate(2, 1), rate(2, 1));
    let (stand_in, last_stand, bridge, in_vain) = (rate(2, 2), rate(3, 2), rate(2, 1), rate(1, 1));
    let siege = rng.chance(1, 4);
    let hasty = siege && rng.chance(1, 2);
    let wild_clocks = rng.chance(1, 8);
    let faults = Faults {
        siege: false,
        hasty: false,
        drop,
        duplicate,
        give_up,
        crash,
        blackout: rng.below(3),
        crash_on_start: if rng.chance(1, 3) { rng.below(6) } else { 0 },
        crash_after_commit: if rng.chance(1, 5) { 1 + rng.below(3) } else { 0 },
        partition,
        heal: 1 + rng.below(12),
        flap,
        slow_link,
        hold,
        pause,
        starve,
        hang,
        leap,
        wild_clocks,
        wipe,
        change,
        transfer,
        elect,
        snapshot,
        rebel: if rng.chance(1, 4) { 1 + rng.below(5) } else { 0 },
        duel,
        rivals,
        late,
        stuck_leader,
        stranded,
        deaf,
        stand_in,
        last_stand,
        bridge,
        in_vain,
        fetch: 0,
        rules: !hasty && rng.chance(1, 2),
        tables: false,
        attributes: rng.chance(1, 2),
        // Without writes, even a node that was away for long has a log that can win elections.
        writes: if rng.chance(1, 3) { rng.below(2) } else { 6 },
        eager: rng.below(10),
        slow_disk: rng.below(10),
        early_timeouts: rng.below(8),
        in_order: rng.below(11),
        durable_state: rng.chance(1, 2),
    };
    if !siege {
        return faults;
    }
    // Everything works quickly except for links that stay cut for long: two leaders, each with some followers.
    let partition = 10 + rng.below(20);
    let quiet = Faults { flap: 0, slow_link: 0, pause: 0, starve: 0, hang: 0, wipe: 0, ..faults };
    Faults { siege, hasty, drop: 0, crash: 0, partition, heal: 2, eager: 8, ..quiet }
}

/// Settings that the library's `Config::validate` accepts.
pub(crate) fn options(rng: &mut SeededRng) -> Options {
    let least = 50 + rng.below(250);
    // If the range is too narrow, two candidates may collide for a very long time.
    let most = least + least / 2 + rng.below(least);
    let heartbeat = (least / (2 + rng.below(6))).max(5);
    let rarely = if rng.chance(1, 3) { rng.below((least - heartbeat).max(2) - 1) } else { 0 };
    let millis = Duration::from_millis;
    Options {
        election_timeout_min: millis(least),
        election_timeout_max: millis(most),
        // The library uses the maximum election timeout. A leader needs a lease longer than a round trip to everyone.
        lease: millis(if rng.chance(3, 4) { most } else { least + rng.below(2 * most) }),
        heartbeat_interval: millis(heartbeat),
        heartbeat_min_interval: millis(rarely),
        quorum_loss_probe_interval: rng.chance(1, 8).then(|| millis((2 + rng.below(3)) * most)),
        clock_drift_ppm: *rng.pick(&DRIFT_BOUNDS_PPM).unwrap(),
        disk_stall_max: rng.chance(3, 4).then_some(millis(2 * most)),
        pre_vote: rng.chance(1, 2),
        restore_leader: rng.chance(1, 2),
        removed_leader_step_down: rng.chance(3, 4).then_some(millis(150)),
        payload_entries_max: 1 + rng.below(8),
        inflight_entries_max: 1 + rng.below(16),
        inflight_bytes_max: 100 * (1 + rng.below(16)),
        apply_entries_max: 1 + rng.below(8),
        write_entries_max: 1 + rng.below(8),
        proposals_together_max: 1 + rng.below(8),
        snapshot_after: rng.chance(2, 3).then(|| 3 + rng.below(20)),
        keep_in_log: rng.below(8),
        purge_batch: 1 + rng.below(3),
        ..Options::default()
    }
}

/// What memberships say about a node. Node 1 always holds a state, because it may be the only voter.
pub(crate) fn attributes(rng: &mut SeededRng, id: u64) -> VoterAttributes {
    VoterAttributes { log_only: rng.chance(1, 3) && id > 1, priority: rng.below(3) as u32 }
}

/// A clock that keeps the configured drift bound, or none.
pub(crate) fn clock(rng: &mut SeededRng, options: &Options, wild: bool) -> Clock {
    // Slightly less than the bound, because the simulated clock counts whole microseconds.
    let most = if wild { DRIFT_WILD_PPM } else { u64::from(options.clock_drift_ppm) * 9 / 10 };
    let drift_ppm = rng.below(2 * most + 1) as i64 - most as i64;
    Clock { drift_ppm, offset_us: rng.below(1_000_000_000) }
}
