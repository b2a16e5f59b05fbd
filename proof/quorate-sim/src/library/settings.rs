//! Random settings of a seed: nodes and their configuration, faults and their rates, and the behaviour of clients.

use std::collections::BTreeSet;
use std::time::Duration;

use quorate::membership::VoterAttributes;
use quorate::{Config, SnapshotPolicy, StepDownPolicy};
use quorate_log::Options;

use crate::core::failover::FailoverModes;
use crate::library::client::Habits;
use crate::library::net::NetFaults;
use quorate_check::rng::SeededRng;

/// Maximum clock drift, slightly below what the core allows, in parts per million.
const DRIFT_PPM_MAX: u64 = 40_000;
const MS: u64 = 1_000_000;

/// The settings of a seed, except for the configuration of the nodes.
#[derive(Debug)]
pub struct Settings {
    pub voters: u64,
    /// Additional machines that can become members.
    pub spares: u64,
    /// Duration of the faults, in nanoseconds.
    pub storm_ns: u64,
    /// Maximum time between two steps.
    pub act_ns_max: u64,
    pub faults: Faults,
    /// The snapshots of a leader get damaged just before one is sent to a node that was cut off.
    pub rot_sent: bool,
    pub net: NetFaults,
    pub habits: Habits,
    /// Maximum duration of a write to disk.
    pub disk_ns: u64,
    /// Maximum delay before the state machine starts a batch.
    pub slow_ns: u64,
    pub keeps: Keeps,
    pub parts_bytes: usize,
    pub drift_ppm_max: u64,
    /// Clocks drift by the maximum or not at all.
    pub drift_extreme: bool,
}

/// What a node keeps over restarts besides its log, vote and snapshots.
#[derive(Clone, Copy, Debug)]
pub struct Keeps {
    /// The application saves its state to its own storage after one in this many batches. If `None`, the state is in
    /// memory, and a restart begins with the last snapshot.
    pub state_one_in: Option<u64>,
    /// The nodes whose state is in an engine on disk, one bit for each id.
    pub on_disk: u64,
    /// Whether the log store saves the commit index. If not, it uses the default methods of the storage trait.
    pub commit: bool,
    /// Maximum number of client sessions.
    pub sessions: usize,
    /// The nodes without a state, and those that should rather lead than others, one bit for each id.
    pub log_only: u64,
    pub preferred: u64,
    pub failover: FailoverModes,
}

impl Keeps {
    fn draw(mut rng: SeededRng) -> Self {
        let state_one_in = rng.pick(&[None, None, Some(1), Some(2), Some(10)]).copied().flatten();
        let commit = rng.chance(1, 2);
        // With fewer sessions than clients, the state often forgets one that is in use.
        let sessions = rng.pick(&[2, 4, 1000, 1000]).copied().unwrap_or(1000);
        let on_disk = match rng.below(6) {
            0 => u64::MAX,
            1 => rng.next_u64(),
            _ => 0,
        };
        let (mut log_only, mut preferred) = (0, 0);
        if rng.chance(1, 3) {
            // Node 1 always holds a state, because it may be the only voter.
            (log_only, preferred) = (rng.next_u64() & rng.next_u64() & !2, rng.next_u64());
        }
        Self {
            state_one_in,
            on_disk,
            commit,
            sessions,
            log_only,
            preferred,
            failover: FailoverModes::draw(&mut rng),
        }
    }

    /// Whether the state of a node is in an engine on disk.
    pub fn is_on_disk(&self, node: u64) -> bool {
        self.on_disk >> (node % 64) & 1 == 1 && !self.is_log_only(node)
    }

    /// Whether a node holds no state.
    pub fn is_log_only(&self, node: u64) -> bool {
        self.log_only >> (node % 64) & 1 == 1
    }

    /// What is expected of each node.
    pub fn attributes(&self) -> impl Iterator<Item = (u64, VoterAttributes)> {
        let priority = |node: u64| (self.preferred >> (node % 64) & 1) as u32;
        (1..64).map(move |node| {
            (node, VoterAttributes { log_only: self.is_log_only(node), priority: priority(node) })
        })
    }

    /// All nodes without a state.
    pub fn log_only_nodes(&self) -> BTreeSet<u64> {
        (1..64).filter(|node| self.is_log_only(*node)).collect()
    }
}

impl Settings {
    /// A random clock drift, in parts per million.
    pub fn draw_drift(&self, rng: &mut SeededRng) -> i64 {
        let max = self.drift_ppm_max;
        let above = if self.drift_extreme { max * rng.below(3) } else { rng.below(2 * max + 1) };
        above as i64 - max as i64
    }
}

/// The rates of faults and operator actions, per 1,000 steps.
#[derive(Clone, Debug, Default)]
pub struct Faults {
    pub crash: u64,
    /// All machines crash at once.
    pub blackout: u64,
    /// The power fails between two operations of a disk.
    pub cut: u64,
    pub pause: u64,
    pub partition: u64,
    pub slow_link: u64,
    /// A leader is cut off in the middle of its work until another node leads.
    pub strand: u64,
    pub jump: u64,
    pub change: u64,
    /// Memberships have rules for quorums, and operators change them.
    pub rules: bool,
    pub transfer: u64,
    pub elect: u64,
    pub snapshot: u64,
    pub purge: u64,
    /// A write or a sync fails.
    pub disk_error: u64,
    pub disk_full: u64,
    pub disk_slow: u64,
    pub disk_hang: u64,
    /// Data on a disk is damaged, or a write is lost or misdirected.
    pub rot: u64,
}

/// A random number, once in `times` below `then`, otherwise below `usual`.
fn now_and_then(rng: &mut SeededRng, times: u64, then: u64, usual: u64) -> u64 {
    let end = if rng.chance(1, times) { then } else { usual };
    rng.below(end)
}

/// Draws the settings of a seed.
pub fn settings(rng: &mut SeededRng) -> Settings {
    let keeps = Keeps::draw(SeededRng::of(rng.0, 0, 1));
    let rules = SeededRng::of(rng.0, 0, 3).chance(1, 2);
    let mut rate = |often: u64, max: u64| if rng.chance(often, 10) { 1 + rng.below(2 * max) } else { 0 };
    let mut faults = Faults {
        crash: rate(7, 40),
        blackout: rate(2, 4),
        cut: rate(6, 40),
        pause: rate(5, 20),
        partition: rate(6, 40),
        slow_link: rate(3, 20),
        strand: rate(4, 20),
        jump: rate(3, 10),
        change: rate(6, 40),
        rules,
        transfer: rate(4, 30),
        elect: rate(2, 10),
        snapshot: rate(4, 20),
        purge: rate(3, 20),
        disk_error: rate(4, 20),
        disk_full: rate(3, 15),
        disk_slow: rate(4, 30),
        disk_hang: rate(3, 15),
        rot: rate(4, 20),
    };
    let net = NetFaults {
        lose: rate(6, 150),
        duplicate: rate(5, 200),
        delay: rate(6, 150),
        flip: rate(4, 30),
        spoil: rate(4, 30),
        hang: rate(3, 50),
        latency_ns: 50_000 + rng.below(2 * MS),
        delay_ns_max: 5 * MS + rng.below(3_000 * MS),
    };
    let rot_sent = rng.chance(1, 4);
    if faults.rot > 0 || rot_sent {
        // With damaged disks, only replacements of damaged machines may change the membership. Otherwise it would be
        // unknown which machines the cluster can lose.
        faults.change = 0;
    }
    let mut habits = habits(rng, &faults);
    habits.lease_reads &= keeps.failover.allows_lease_reads();
    Settings {
        voters: 1 + rng.below(5) + if rng.chance(1, 5) { rng.below(3) } else { 0 },
        spares: rng.below(3),
        storm_ns: 3_000 * MS + rng.below(27_000 * MS),
        act_ns_max: 10 * MS + rng.below(200 * MS),
        faults,
        rot_sent,
        net,
        habits,
        disk_ns: 20_000 + now_and_then(rng, 4, 30 * MS, MS),
        slow_ns: if rng.chance(1, 4) { rng.below(100 * MS) } else { 0 },
        keeps,
        // A compare-and-set with two values, or a joint membership of nine nodes, must fit.
        parts_bytes: if rng.chance(1, 3) { 2_000 + rng.below(2_000) as usize } else { 64 * 1024 },
        drift_ppm_max: match rng.below(6) {
            0..=1 => rng.below(DRIFT_PPM_MAX),
            2 => DRIFT_PPM_MAX,
            _ => 0,
        },
        drift_extreme: rng.chance(1, 3),
    }
}

fn habits(rng: &mut SeededRng, faults: &Faults) -> Habits {
    Habits {
        clients: 1 + rng.below(5),
        keys: 1 + rng.below(5),
        writes: 2 + rng.below(8),
        // A clock jump or a forced election breaks the promise that lease reads depend on.
        lease_reads: faults.jump == 0 && faults.elect == 0,
        follower_reads: rng.chance(1, 2),
        pause_ns_max: 5 * MS + rng.below(100 * MS),
        timeout: Duration::from_millis(300 + now_and_then(rng, 5, 10_000, 2_000)),
        value_bytes_max: 16 + rng.below(400),
        repeats: SeededRng::of(rng.0, 0, 2).chance(1, 2),
    }
}

/// Draws the configuration of the nodes.
pub fn config(rng: &mut SeededRng) -> Config {
    let heartbeat = 20 + rng.below(60);
    let election_min = heartbeat * 3 + rng.below(100);
    Config {
        cluster_name: "sim".to_owned(),
        heartbeat_interval: heartbeat,
        election_timeout_min: election_min,
        election_timeout_max: election_min + 10 + now_and_then(rng, 3, 20, 340),
        install_snapshot_timeout: 200 + rng.below(1_000),
        max_payload_entries: 1 + now_and_then(rng, 2, 8, 300),
        max_append_entries: Some(1 + now_and_then(rng, 3, 8, 4_096)),
        replication_lag_threshold: 1 + rng.below(50),
        snapshot_policy: match rng.below(4) {
            0 => SnapshotPolicy::Never,
            _ => SnapshotPolicy::LogsSinceLast(5 + rng.below(100)),
        },
        snapshot_max_chunk_size: 64 + rng.below(4_096),
        max_in_snapshot_log_to_keep: rng.below(40),
        purge_batch_size: 1 + rng.below(4),
        api_channel_size: Some(1 + now_and_then(rng, 4, 4, 1_000)),
        api_batch_capacity: Some(1 + rng.below(100)),
        api_batch_linger_ms: rng.chance(1, 8).then(|| rng.below(5)),
        state_machine_channel_size: Some(1 + rng.below(100)),
        enable_leader_restore: Some(rng.chance(1, 2)),
        removed_leader_step_down: match rng.below(4) {
            0 => StepDownPolicy::Never,
            _ => StepDownPolicy::After(100 + rng.below(300)),
        },
        enable_pre_vote: Some(rng.chance(1, 2)),
        backoff: Some(format!("{}ms", 10 + rng.below(200))),
        ..Config::default()
    }
}

/// Draws the options of the logs: usually the smallest possible segments.
pub fn log_options(rng: &mut SeededRng) -> Options {
    Options {
        segment_bytes: (64 * 1024) << rng.below(2),
        tail_bytes: 512 + rng.below(64 * 1024),
        queue_bytes: 4_096 + rng.below(1 << 20),
    }
}
