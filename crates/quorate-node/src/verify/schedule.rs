//! Decides when this node compares its replicas with those of the other members, unless background comparisons are off.
//!
//! Each replica is responsible for itself, and a verdict on its state from any coordinator resets its timer. An expensive digest
//! delays the next one, also for a state that differs.
//!
//! | what | when |
//! |---|---|
//! | responses | every few seconds, if commands were applied |
//! | a state in memory | soon after a start or a received snapshot, because a start may have brought another program |
//! | each state | in each interval of [`Builder::verify_every`](crate::Builder::verify_every); in a fleet, only if commands were applied |
//! | a state that differs | twice a minute, so that the alarm ends with its cause |

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use quorate_host::Host;
use tokio::time::{Instant, sleep};

use super::compare::Comparison;
use super::{ReplicaFilter, Verifier, recorded_findings};
use crate::api::verification::{DivergenceKind, Verdict};
use crate::state::checks::audit::Audited;
use crate::state::checks::divergences::MAIN;

/// Interval between the looks for new responses.
const RESPONSES_INTERVAL: Duration = Duration::from_secs(5);
/// Minimum interval between the looks for states that are due.
pub(super) const STATES_INTERVAL: Duration = Duration::from_secs(20);
/// Time after a start until a state on disk is compared. A whole interval could be longer than the nodes ever run.
pub(super) const FIRST_WAIT: Duration = Duration::from_secs(600);
/// Pause after each comparison, which limits the load of a fleet.
pub(super) const GROUP_PAUSE: Duration = Duration::from_millis(50);

impl Verifier {
    /// Background task. A digest may take hours, so each kind of work has a loop of its own.
    pub(crate) async fn keep_comparing(self: &Arc<Self>) {
        let Some(interval) = self.interval else { return self.keep_findings().await };
        tokio::join!(
            biased;
            self.keep_findings(),
            self.keep_checkpoints(),
            self.keep_comparing_responses(),
            self.keep_comparing_states(interval),
            self.keep_trying_snapshots(interval)
        );
    }

    /// Keeps the alarms and the file `diverged` current, and the outvoted replicas of a fleet from leading.
    async fn keep_findings(&self) {
        loop {
            // An outvoted replica may get the leadership back, and must not keep it for long.
            let next_scan = Instant::now() + self.scan_pause(RESPONSES_INTERVAL);
            sleep(Host::default().paced(RESPONSES_INTERVAL)).await;
            while Instant::now() < next_scan && self.local.state().divergences.all().is_empty() {
                sleep(RESPONSES_INTERVAL.min(next_scan - Instant::now())).await;
            }
            if let Some(groups) = self.groups.get() {
                let keys = Vec::from_iter(
                    self.local.state().divergences.all().into_keys().filter(|key| *key != MAIN),
                );
                for key in keys {
                    if !groups.sideline(key).await {
                        self.local.state().divergences.remove(key);
                    }
                }
                let id = self.local.id();
                let has_findings =
                    move |_, state: &dyn Audited| !recorded_findings(id, None, state).is_empty();
                let replicas = groups.replicas(Box::new(has_findings)).await;
                let found = replicas.iter().flat_map(|it| recorded_findings(id, it.group, &*it.state));
                *self.group_findings.lock() = found.collect();
            }
            self.store_divergences().await;
        }
    }

    async fn keep_comparing_responses(self: &Arc<Self>) {
        let is_due = |_, state: &dyn Audited| {
            let record = state.audit().record();
            record.changed > record.responses_compared
        };
        loop {
            sleep(self.scan_pause(RESPONSES_INTERVAL)).await;
            for (group, key) in self.due(Box::new(is_due)).await {
                let Some(state) = self.replica(key).await else { continue };
                let end = state.audit().range().end;
                Comparison::of_responses(self, group).await.conclude().await;
                // A member that lags or is down compares these entries when it applies them.
                state.audit().record().responses_compared = end;
                sleep(GROUP_PAUSE).await;
            }
        }
    }

    async fn keep_comparing_states(self: &Arc<Self>, interval: Duration) {
        let (host, started, main) =
            (Host::default(), self.peers.listening_since(), self.local.state().clone());
        let is_due = move |key, state: &dyn Audited| {
            let differs = main.divergences.get(key).is_some();
            let record = state.audit().record();
            let has_changed = record.changed > record.state_compared;
            let wait = match record.verified_at {
                _ if differs || record.replay_mismatch.is_some() || record.has_disputed_order() => {
                    Duration::ZERO
                }
                _ if key != MAIN && !has_changed => return false,
                None if has_changed && !state.is_on_disk() => Duration::ZERO,
                None => FIRST_WAIT,
                Some(_) if record.undecided > 0 => {
                    (STATES_INTERVAL / 2).saturating_mul(2_u32.saturating_pow(record.undecided - 1))
                }
                Some(_) => interval,
            };
            started.elapsed().saturating_sub(record.verified_at.unwrap_or_default()) > wait.min(interval)
        };
        // Members that were started together should not coordinate together.
        let offset = 1.0 + (self.local.id() % 8) as f64 / 8.0;
        loop {
            sleep(host.paced(STATES_INTERVAL).min(interval).mul_f64(offset)).await;
            for (group, key) in self.due(Box::new(is_due.clone())).await {
                let Some(state) = self.replica(key).await.filter(|state| is_due(key, &**state)) else {
                    continue;
                };
                let mut comparison = Comparison::of_responses(self, group).await;
                let (evidence, own) = (&comparison.evidence, self.local.id());
                let is_partner =
                    |other: &_| *other != own && evidence.is_comparable(DivergenceKind::State, own, *other);
                if evidence.summaries.keys().any(is_partner) || evidence.known(own).is_some() {
                    comparison.add_states().await;
                }
                comparison.conclude().await;
                self.reschedule(&*state, &comparison);
                // The pause of each group alone would let a thousand of them read the disk all the time.
                let pause =
                    if key != MAIN && state.is_on_disk() { comparison.pause() } else { Duration::ZERO };
                drop(state);
                sleep(pause.max(GROUP_PAUSE)).await;
            }
        }
    }

    /// Restarts the timer of a replica. If its comparison gave no verdict, the next one comes soon, with an exponential back-off.
    fn reschedule(&self, state: &dyn Audited, comparison: &Comparison<'_>) {
        let (evidence, mut record) = (&comparison.evidence, state.audit().record());
        // An expensive comparison delays the next one, in proportion to its cost.
        record.verified_at = self.peers.listening_since().elapsed().checked_add(comparison.pause());
        if evidence.participants.len() < 2 {
            record.state_compared = record.changed;
        } else if let Verdict::NotCompared { cause } = evidence.verdict(self.local.id()) {
            record.undecided = record.undecided.saturating_add(1);
            self.undecided.fetch_add(1, Ordering::Relaxed);
            // A member that is down has an alarm already, and concerns thousands of groups.
            if record.undecided == 2 && evidence.failures.contains_key(&self.local.id()) {
                tracing::warn!(
                    group = evidence.group,
                    cause,
                    "the state of this node cannot be compared with the others"
                );
            }
        }
    }

    /// The groups and keys of some replicas. Holding their states for a whole pass would keep the memory of removed ones.
    pub(super) async fn due(&self, filter: ReplicaFilter) -> Vec<(Option<u64>, u64)> {
        self.local_replicas(filter).await.into_iter().map(|replica| (replica.group, replica.key)).collect()
    }
}
