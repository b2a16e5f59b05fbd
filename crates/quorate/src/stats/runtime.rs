//! All counts and latencies, as one value.

use std::fmt;
use std::fmt::{Display, Formatter};
use std::time::Duration;

use base2histogram::Histogram;

use crate::stats::counting::{CommandName, NotificationName, RaftMsgName};
use crate::stats::log_stages::{LogStageHistograms, LogStages, Stage};
use crate::type_config::alias::InstantOf;
use crate::type_config::{RaftTypeConfig, TypeConfigExt};

/// Default of `Config::log_stage_capacity`.
const LOG_STAGE_CAPACITY: usize = 1024;

/// Counts and histograms since the node started.
///
/// Batch histograms have one sample per batch. Those in [`log_stage_histograms`](Self::log_stage_histograms) have one
/// per entry, in microseconds. The histograms of budgets and their usage stay empty: callers step the node directly, so
/// there is no message queue with a budget. They exist for compatibility.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RuntimeStats<C: RaftTypeConfig> {
    /// Entries applied per batch.
    pub apply_batch: Histogram,
    /// Entries written to the log store per batch.
    pub append_batch: Histogram,
    /// Entries sent to a peer per request.
    pub replicate_batch: Histogram,
    /// Messages handled per batch.
    pub raft_msg_per_run: Histogram,
    /// Client entries written to the log store per batch.
    pub write_batch: Histogram,
    /// Always empty.
    pub raft_msg_budget: Histogram,
    /// Always empty.
    pub notification_budget: Histogram,
    /// Always empty.
    pub raft_msg_usage_permille: Histogram,
    /// Always empty.
    pub notification_usage_permille: Histogram,
    /// Count of each [`CommandName`], at its `index()`.
    pub command_counts: Vec<u64>,
    /// Count of each [`RaftMsgName`], at its `index()`.
    pub raft_msg_counts: Vec<u64>,
    /// Count of each [`NotificationName`], at its `index()`.
    pub notification_counts: Vec<u64>,
    /// Total time in steps of the protocol, including the wait for the node's lock.
    pub core_busy_duration: Duration,
    /// Microseconds of each step.
    pub core_busy_histogram: Histogram,
    /// Wakes of the timer for a new deadline, on a node that does not lead.
    pub election_rearm_wakes: u64,
    /// Wakes of the timer for a new deadline, on a leader.
    pub heartbeat_rearm_wakes: u64,
    /// Always zero: each read has its own timer.
    pub pending_read_rearm_wakes: u64,
    /// Values sent to the watch of all metrics.
    pub metrics_sends: u64,
    /// Values sent to the watch of the data metrics.
    pub data_metrics_sends: u64,
    /// Values sent to the watch of the server metrics.
    pub server_metrics_sends: u64,
    /// When the newest entries reached each stage.
    pub log_stage: LogStages<InstantOf<C>>,
    /// Latencies between stages, as of the last [`build_log_stage_histograms`](Self::build_log_stage_histograms).
    pub log_stage_histograms: LogStageHistograms,
}

impl<C: RaftTypeConfig> Default for RuntimeStats<C> {
    fn default() -> Self {
        Self::new(0, None)
    }
}

impl<C: RaftTypeConfig> RuntimeStats<C> {
    /// Empty statistics. `next` is the index of the next entry.
    pub(crate) fn new(next: u64, log_stage_capacity: Option<u64>) -> Self {
        let capacity = log_stage_capacity.map_or(LOG_STAGE_CAPACITY, |capacity| capacity as usize);
        Self {
            apply_batch: Histogram::new(),
            append_batch: Histogram::new(),
            replicate_batch: Histogram::new(),
            raft_msg_per_run: Histogram::new(),
            write_batch: Histogram::new(),
            raft_msg_budget: Histogram::new(),
            notification_budget: Histogram::new(),
            raft_msg_usage_permille: Histogram::new(),
            notification_usage_permille: Histogram::new(),
            command_counts: vec![0; CommandName::COUNT],
            raft_msg_counts: vec![0; RaftMsgName::COUNT],
            notification_counts: vec![0; NotificationName::COUNT],
            core_busy_duration: Duration::ZERO,
            core_busy_histogram: Histogram::new(),
            election_rearm_wakes: 0,
            heartbeat_rearm_wakes: 0,
            pending_read_rearm_wakes: 0,
            metrics_sends: 0,
            data_metrics_sends: 0,
            server_metrics_sends: 0,
            log_stage: LogStages::new(next, capacity),
            log_stage_histograms: LogStageHistograms::default(),
        }
    }

    /// Counts a command.
    pub fn record_command(&mut self, name: CommandName) {
        count(&mut self.command_counts, name.index());
    }

    /// Counts a message.
    pub fn record_raft_msg(&mut self, name: RaftMsgName) {
        self.raft_msg_per_run.record(1);
        count(&mut self.raft_msg_counts, name.index());
    }

    /// Counts a notification.
    pub fn record_notification(&mut self, name: NotificationName) {
        count(&mut self.notification_counts, name.index());
    }

    /// Records that all entries before `end` reached `stage` at `at`.
    pub(crate) fn record_log_stage(&mut self, stage: Stage, end: u64, at: InstantOf<C>) {
        self.log_stage.record(stage, end, at);
    }

    /// Records that all entries before `end` have reached `stage` now.
    pub(crate) fn record_log_stage_now(&mut self, stage: Stage, end: u64) {
        self.record_log_stage(stage, end, C::now());
    }

    /// Updates [`log_stage_histograms`](Self::log_stage_histograms) from [`log_stage`](Self::log_stage).
    pub fn build_log_stage_histograms(&mut self) {
        self.log_stage_histograms = self.log_stage.compute_histograms();
    }

    /// Formats the statistics, by default on one line.
    pub fn display(&self) -> RuntimeStatsDisplay<C> {
        RuntimeStatsDisplay { stats: self.clone(), mode: DisplayMode::Compact }
    }
}

fn count(counts: &mut [u64], index: usize) {
    if let Some(count) = counts.get_mut(index) {
        *count = count.saturating_add(1);
    }
}

/// Format of [`RuntimeStatsDisplay`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum DisplayMode {
    /// One line.
    #[default]
    Compact,
    /// One line per histogram and per group of counts.
    Multiline,
    /// One line per item, with a heading per group. Items without a count are omitted.
    HumanReadable,
}

/// [`RuntimeStats`] as text.
#[derive(Debug, Clone)]
#[must_use = "it shows itself when it is formatted"]
pub struct RuntimeStatsDisplay<C: RaftTypeConfig> {
    stats: RuntimeStats<C>,
    mode: DisplayMode,
}

impl<C: RaftTypeConfig> RuntimeStatsDisplay<C> {
    /// Formats as one line.
    pub fn compact(self) -> Self {
        self.mode(DisplayMode::Compact)
    }

    /// Formats as one line per histogram and per group of counts.
    pub fn multiline(self) -> Self {
        self.mode(DisplayMode::Multiline)
    }

    /// Formats as one line per item, with a heading per group. Items without a count are omitted.
    pub fn human_readable(self) -> Self {
        self.mode(DisplayMode::HumanReadable)
    }

    /// Sets the format.
    pub fn mode(mut self, mode: DisplayMode) -> Self {
        self.mode = mode;
        self
    }

    fn sizes(&self) -> [(&'static str, &Histogram); 5] {
        let stats = &self.stats;
        [
            ("apply_batch", &stats.apply_batch),
            ("append_batch", &stats.append_batch),
            ("replicate_batch", &stats.replicate_batch),
            ("write_batch", &stats.write_batch),
            ("raft_msg_per_run", &stats.raft_msg_per_run),
        ]
    }

    fn counts(&self) -> [(&'static str, Vec<(&'static str, u64)>); 3] {
        fn named<T>(all: &[T], name: fn(&T) -> &'static str, counts: &[u64]) -> Vec<(&'static str, u64)> {
            all.iter().map(name).zip(counts.iter().copied()).filter(|(_, count)| *count > 0).collect()
        }
        let stats = &self.stats;
        [
            ("commands", named(CommandName::ALL, CommandName::as_str, &stats.command_counts)),
            ("messages", named(RaftMsgName::ALL, RaftMsgName::as_str, &stats.raft_msg_counts)),
            (
                "notifications",
                named(NotificationName::ALL, NotificationName::as_str, &stats.notification_counts),
            ),
        ]
    }
}

impl<C: RaftTypeConfig> Display for RuntimeStatsDisplay<C> {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let (between, item, heading) = match self.mode {
            DisplayMode::Compact => (", ", " ", ""),
            DisplayMode::Multiline => ("\n", " ", ""),
            DisplayMode::HumanReadable => ("\n", "\n  ", "\n"),
        };
        let mut separator = "";
        for (name, histogram) in self.sizes() {
            if histogram.total() > 0 || self.mode != DisplayMode::HumanReadable {
                write!(f, "{separator}{name}:{item}{}", histogram.percentile_stats())?;
                separator = between;
            }
        }
        for (name, counts) in self.counts() {
            write!(f, "{separator}{heading}{name}:")?;
            for (name, count) in counts {
                write!(f, "{item}{name}={count}")?;
            }
            separator = between;
        }
        write!(f, "{separator}{heading}log_stage_us:{item}{}", self.stats.log_stage_histograms)
    }
}
