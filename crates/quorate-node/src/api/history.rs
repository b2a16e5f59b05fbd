//! The recent past of a cluster: load, latency, lag and events.
//!
//! Each incarnation of a node records its own history (a *run*), with times since its start. Runs are merged by their age, so wall clocks
//! do not matter.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::api::alarm::AlarmKind;
use crate::api::builder::millis;
use crate::api::member::NodeId;
use crate::api::status::{MemberKind, Role};

/// Maximum age of a sample.
const SPAN_MAX: Duration = Duration::from_secs(600);
/// Maximum number of samples of one run. It has one for each second at most.
const SAMPLES_MAX: usize = 600;
/// Maximum number of events of one run.
const EVENTS_MAX: usize = 100;
/// Maximum number of runs.
const RUNS_MAX: usize = 64;

/// What members remember: ten minutes of load, latency and lag, a hundred events, and their use of disk and memory.
///
/// It is made for display. Serialize it to read it; later versions may add fields and kinds of events.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct History {
    /// The present, on the clock of the node that holds this history.
    pub(crate) now_ms: u64,
    pub(crate) runs: Vec<ProcessHistory>,
    /// Only of members that have just responded.
    pub(crate) resources: BTreeMap<NodeId, Resources>,
}

/// The records of one process of a node. Their times are milliseconds since its start, in ascending order.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ProcessHistory {
    pub(crate) node: NodeId,
    pub(crate) incarnation: u64,
    /// The start, on the clock of [`History::now_ms`].
    pub(crate) start_ms: i64,
    pub(crate) samples: Vec<Sample>,
    pub(crate) events: Vec<HistoryEvent>,
}

/// One second of a node, or many seconds in which it was idle.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Sample {
    pub(crate) from_ms: u64,
    pub(crate) until_ms: u64,
    pub(crate) role: Role,
    pub(crate) leader: Option<NodeId>,
    /// Number of entries that were committed. Each member sees this load, so it outlives the leader.
    pub(crate) commits: u64,
    /// Number of requests through this node by their latency, as in [`Buckets`](crate::monitoring::Buckets). Empty buckets are left out.
    pub(crate) writes: BTreeMap<u64, u64>,
    pub(crate) reads: BTreeMap<u64, u64>,
    pub(crate) failures: u64,
    /// On a leader: the number of entries that each member lacks, if it responds.
    pub(crate) lag: BTreeMap<NodeId, u64>,
    /// On a leader: the members that do not respond.
    pub(crate) silent: BTreeSet<NodeId>,
    /// In a fleet: the node that lacks the most entries of a group that this node leads, and their number.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) group_lag: Option<(NodeId, u64)>,
}

/// A change that a node has noticed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct HistoryEvent {
    /// Counts the events of a run.
    pub(crate) number: u64,
    pub(crate) at_ms: u64,
    #[serde(flatten)]
    pub(crate) what: EventKind,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "event", rename_all = "snake_case")]
pub(crate) enum EventKind {
    Started,
    Elected {
        member: NodeId,
        term: u64,
        /// Whether the leader of the term before has announced a transfer to the node that records this.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        is_transfer: bool,
    },
    /// The node that records this has tried to give its leadership of this term away.
    GaveWay {
        term: u64,
        reason: String,
    },
    Added {
        member: NodeId,
        kind: MemberKind,
    },
    /// A learner became a voter, or the reverse.
    Became {
        member: NodeId,
        kind: MemberKind,
    },
    Removed {
        member: NodeId,
    },
    Silent {
        member: NodeId,
    },
    Responds {
        member: NodeId,
    },
    Raised {
        alarm: AlarmKind,
        text: String,
    },
    Ended {
        alarm: AlarmKind,
        text: String,
    },
    /// In a fleet: moves of groups have ended, each soon after the one before.
    Moved {
        moves: u64,
    },
    /// In a fleet: the node that records this has tried to give this number of leaderships away.
    GaveGroupsAway {
        count: u64,
        reason: String,
    },
    /// In a fleet: the node that records this has won this number of elections in groups that had lost their leader.
    TookGroupsOver {
        count: u64,
    },
    /// An event of a later version.
    #[serde(other)]
    Unknown,
}

/// What a node uses of its machine. `None` is unknown.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Resources {
    /// The stored state, and the log that was applied since. In a fleet, this includes the replicas of the groups.
    pub(crate) data_bytes: u64,
    /// Of its fullest disk.
    pub(crate) free_bytes: Option<u64>,
    /// Resident memory of the process.
    pub(crate) memory_bytes: Option<u64>,
    pub(crate) backup_age_ms: Option<u64>,
}

impl History {
    /// The records of the last `span`.
    pub(crate) fn last(&self, span: Duration) -> Self {
        let runs = self.runs.iter().map(|run| run.after(run.before(self.now_ms, span)));
        let runs = runs.filter(|run| !run.samples.is_empty() || !run.events.is_empty());
        Self { now_ms: self.now_ms, runs: runs.collect(), resources: BTreeMap::new() }
    }

    /// Adds the history that another node has just reported.
    pub(crate) fn merge(&mut self, reported: Self) {
        let shift = signed(self.now_ms).saturating_sub(signed(reported.now_ms));
        for mut run in reported.runs {
            run.start_ms = run.start_ms.saturating_add(shift);
            let is_same =
                |known: &&mut ProcessHistory| (known.node, known.incarnation) == (run.node, run.incarnation);
            match self.runs.iter_mut().find(is_same) {
                Some(known) => known.merge(run),
                None => self.runs.push(run),
            }
        }
        self.resources.extend(reported.resources);
        self.trim();
    }

    /// Keeps at most this number of samples in all. The runs that ended first lose theirs, and keep their events.
    pub(crate) fn keep_samples(&mut self, mut count: usize) {
        self.runs.sort_by_key(ProcessHistory::end_in_history);
        for run in self.runs.iter_mut().rev() {
            keep_last(&mut run.samples, count);
            count -= run.samples.len();
        }
    }

    /// Forgets what exceeds the limits.
    pub(crate) fn trim(&mut self) {
        self.runs.iter_mut().for_each(|run| run.trim(self.now_ms));
        self.runs.retain(|run| !run.samples.is_empty() || !run.events.is_empty());
        if self.runs.len() > RUNS_MAX {
            self.runs.sort_by_key(ProcessHistory::end_in_history);
            keep_last(&mut self.runs, RUNS_MAX);
        }
    }
}

impl ProcessHistory {
    /// Adds a sample. If it says nothing new, the last one is extended, and the result is `false`.
    pub(crate) fn sample(&mut self, sample: Sample) -> bool {
        let is_idle = (sample.commits, sample.failures) == (0, 0)
            && sample.writes.is_empty()
            && sample.reads.is_empty();
        let Some(last) = self.samples.last_mut().filter(|last| {
            is_idle && **last == Sample { from_ms: last.from_ms, until_ms: sample.from_ms, ..sample.clone() }
        }) else {
            self.samples.push(sample);
            return true;
        };
        last.until_ms = sample.until_ms;
        false
    }

    pub(crate) fn note(&mut self, at_ms: u64, what: EventKind) {
        let number = self.events.last().map_or(0, |last| last.number.saturating_add(1));
        self.events.push(HistoryEvent { number, at_ms, what });
    }

    pub(crate) fn trim(&mut self, now_ms: u64) {
        let oldest = self.before(now_ms, SPAN_MAX);
        self.samples.drain(..self.samples.partition_point(|sample| sample.until_ms < oldest));
        keep_last(&mut self.samples, SAMPLES_MAX);
        keep_last(&mut self.events, EVENTS_MAX);
    }

    /// The records from this time on.
    pub(crate) fn after(&self, ms: u64) -> Self {
        Self {
            samples: self.samples.iter().filter(|sample| sample.until_ms >= ms).cloned().collect(),
            events: self.events.iter().filter(|event| event.at_ms >= ms).cloned().collect(),
            ..*self
        }
    }

    /// The time of this run that is `span` before a time of its history.
    pub(crate) fn before(&self, now_ms: u64, span: Duration) -> u64 {
        u64::try_from(signed(now_ms).saturating_sub(self.start_ms)).unwrap_or(0).saturating_sub(millis(span))
    }

    fn merge(&mut self, other: Self) {
        // Clocks drift apart, so the start is taken from the newer copy.
        if other.end_ms() > self.end_ms() {
            self.start_ms = other.start_ms;
        }
        self.samples.extend(other.samples);
        self.samples.sort_by_key(|sample| (sample.from_ms, u64::MAX - sample.until_ms));
        self.samples.dedup_by_key(|sample| sample.from_ms);
        self.events.extend(other.events);
        self.events.sort_by_key(|event| (event.number, event.what == EventKind::Unknown));
        self.events.dedup_by_key(|event| event.number);
    }

    /// The end of this run, on the clock of its history.
    fn end_in_history(&self) -> i64 {
        self.start_ms.saturating_add(signed(self.end_ms()))
    }

    fn end_ms(&self) -> u64 {
        let sampled = self.samples.last().map(|last| last.until_ms);
        sampled.max(self.events.last().map(|last| last.at_ms)).unwrap_or(0)
    }
}

fn keep_last<T>(list: &mut Vec<T>, count: usize) {
    list.drain(..list.len().saturating_sub(count));
}

fn signed(ms: u64) -> i64 {
    i64::try_from(ms).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn second(second: u64, commits: u64) -> Sample {
        Sample {
            from_ms: second * 1000,
            until_ms: (second + 1) * 1000,
            role: Role::Leader,
            leader: Some(1),
            commits,
            writes: BTreeMap::new(),
            reads: BTreeMap::new(),
            failures: 0,
            lag: BTreeMap::new(),
            silent: BTreeSet::new(),
            group_lag: None,
        }
    }

    /// The history of a node after this many seconds, each with this many commits and one event.
    fn of(node: NodeId, seconds: u64, commits: u64) -> History {
        let mut run = ProcessHistory { node, ..ProcessHistory::default() };
        for number in 0..seconds {
            run.sample(second(number, commits));
            run.note(number * 1000, EventKind::Started);
            run.trim((number + 1) * 1000);
        }
        History { now_ms: seconds * 1000, runs: vec![run], ..History::default() }
    }

    #[test]
    fn a_run_is_limited_and_idle_time_is_one_sample() {
        let (busy, idle) = (&of(1, 2000, 7).runs[0], &of(1, 2000, 0).runs[0]);
        assert_eq!((busy.samples.len(), busy.samples[0].from_ms), (SAMPLES_MAX, 1_400_000));
        assert_eq!((busy.events.len(), busy.events[0].number), (EVENTS_MAX, 1900));
        assert_eq!(idle.samples, [Sample { until_ms: 2_000_000, ..second(0, 0) }]);
    }

    #[test]
    fn pieces_of_a_run_are_joined_by_their_age() {
        let mut history = History { now_ms: 5000, ..History::default() };
        history.merge(of(2, 20, 1).last(Duration::from_secs(3)));
        history.now_ms += 10_000;
        for _ in 0..2 {
            history.merge(of(2, 30, 1));
        }
        assert_eq!(history.runs, [ProcessHistory { start_ms: -15_000, ..of(2, 30, 1).runs.remove(0) }]);
    }

    #[test]
    fn the_runs_that_ended_first_are_forgotten() {
        let mut history = History::default();
        for node in 1..=100 {
            history.now_ms += 1000;
            history.merge(of(node, 1, 1));
        }
        assert!(history.runs.iter().map(|run| run.node).eq(37..=100));
    }

    #[test]
    fn a_copy_keeps_the_samples_of_the_runs_that_ended_last() {
        let mut history = History::default();
        for node in 1..=3 {
            history.now_ms += 10_000;
            history.merge(of(node, 10, 1));
        }
        history.keep_samples(14);
        let kept = history.runs.iter().map(|run| (run.node, run.samples.len(), run.events.len()));
        assert!(kept.eq([(1, 0, 10), (2, 4, 10), (3, 10, 10)]));
    }

    #[test]
    fn extreme_times_and_events_of_later_versions_are_accepted() {
        let event = r#"{"number":0,"at_ms":18446744073709551615,"event":"later","with":1}"#;
        let run = format!(
            r#"{{"node":2,"incarnation":1,"start_ms":{},"samples":[],"events":[{event}]}}"#,
            i64::MIN
        );
        let reported = format!(r#"{{"now_ms":{},"runs":[{run}],"resources":{{"2":{{}}}}}}"#, u64::MAX);
        let mut history = History::default();
        history.merge(serde_json::from_str(&reported).unwrap());
        assert_eq!(history.last(Duration::MAX).runs[0].events[0].what, EventKind::Unknown);
    }
}
