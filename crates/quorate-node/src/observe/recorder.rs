//! Samples the load of this node once a second, and turns changes of the leader, the members and the alarms into events. Both go to the
//! [history store](crate::cluster::history_store).

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use quorate::metrics::Latencies;
use tokio::time::sleep;

use crate::api::alarm::{Alarm, AlarmKind};
use crate::api::builder::millis;
use crate::api::history::{EventKind, Sample};
use crate::api::member::NodeId;
use crate::api::metrics::Metrics;
use crate::api::status::{Buckets, MemberKind, Members, Role, Status};
use crate::main_group::MainGroup;
use crate::observe::node_status::{operations, status};
use crate::observe::survey::buckets;
use quorate_host::Host;

const INTERVAL: Duration = Duration::from_secs(1);
/// Maximum duration of a sample. After a longer one, the process was paused, and knows nothing about that time.
const SAMPLE_MAX: Duration = Duration::from_secs(3);
/// Timeout for fetching the history of another member after a start.
const INHERIT_MAX: Duration = Duration::from_secs(5);
/// Maximum number of characters of an alarm that are kept.
const TEXT_CHARS_MAX: usize = 400;
/// Samples without the end of a move after which the earlier moves get their event.
const QUIET_SAMPLES: u32 = 3;

/// The node as it was at the last sample.
#[derive(Default)]
struct HistoryRecorder {
    at_ms: u64,
    metrics: Metrics,
    /// `None` until the node has contact with a leader: before, it does not know what is committed.
    committed: Option<u64>,
    members: BTreeMap<NodeId, MemberKind>,
    silent: BTreeSet<NodeId>,
    alarms: Vec<Alarm>,
    moves: EndedMoves,
}

/// Turns the moves of a fleet into few events. A node that joins causes thousands of moves.
#[derive(Default)]
struct EndedMoves {
    /// The count of the catalog at the last sample.
    counted: Option<u64>,
    /// The moves that have no event yet, and the samples since the last of them.
    pending: u64,
    quiet_samples: u32,
}

impl EndedMoves {
    /// Returns an event once no further move has ended for a while.
    fn sample(&mut self, count: u64) -> Option<EventKind> {
        let ended = self.counted.replace(count).map_or(0, |before| count.saturating_sub(before));
        self.pending = self.pending.saturating_add(ended);
        self.quiet_samples = if ended > 0 { 0 } else { self.quiet_samples.saturating_add(1) };
        let is_over = self.pending > 0 && self.quiet_samples >= QUIET_SAMPLES;
        is_over.then(|| EventKind::Moved { moves: std::mem::take(&mut self.pending) })
    }
}

/// Records the history of a node.
pub(crate) async fn record(group: Arc<MainGroup>) {
    let sampling = async {
        let mut recorder =
            HistoryRecorder { members: kinds(&group.leadership.members()), ..HistoryRecorder::default() };
        loop {
            sleep(Host::default().paced(INTERVAL)).await;
            recorder.take_sample(&group);
        }
    };
    let inherit = async {
        // A node that joins knows the members only then.
        drop(group.leadership.watch().wait_for(Option::is_some).await);
        sleep(INTERVAL).await;
        group.history_store.inherit(INHERIT_MAX).await;
    };
    let _: (Infallible, (), ()) = tokio::join!(biased; sampling, elections(&group), inherit);
}

/// Records each leader at once, because it may lead for less than a second.
async fn elections(group: &MainGroup) {
    let (mut leaders, mut last) = (group.leadership.watch(), None);
    loop {
        let leader = leaders.borrow_and_update().as_ref().map(|leader| (leader.term, leader.id));
        if let Some((term, member)) = leader.filter(|_| leader != last) {
            let is_transfer = group.leadership.follows_transfer(term);
            group.history_store.note(EventKind::Elected { member, term, is_transfer });
            last = leader;
        }
        if leaders.changed().await.is_err() {
            return;
        }
    }
}

impl HistoryRecorder {
    fn take_sample(&mut self, group: &MainGroup) {
        let (status, members, history_store) =
            (status(group), group.leadership.members(), &group.history_store);
        let (now_ms, metrics) = (history_store.now_ms(), operations(group));
        let silent = match status.role {
            Role::Leader => group.leadership.silent(&group.local.metrics()),
            _ => BTreeSet::new(),
        };
        let mut events = self.of_members(&status, &members);
        events.extend(self.of_silence(&status, &members, &silent));
        events.extend(self.of_alarms(&status.alarms));
        // Each member counts, so that a new leader knows of the moves before its term.
        let moved = group.local.placements().and_then(|catalog| self.moves.sample(catalog.moves_ended()));
        events.extend(moved.filter(|_| status.role == Role::Leader));
        events.into_iter().for_each(|what| history_store.note(what));

        let failures = |metrics: &Metrics| metrics.failed_writes.saturating_add(metrics.failed_reads);
        let responding = members.members.iter().filter(|member| !silent.contains(&member.id));
        let sample = Sample {
            from_ms: self.at_ms,
            until_ms: now_ms,
            role: status.role,
            leader: status.leader,
            commits: status.committed.zip(self.committed).map_or(0, |(now, then)| now.saturating_sub(then)),
            writes: filled(&metrics.writes.since(&self.metrics.writes)),
            reads: filled(&metrics.reads.since(&self.metrics.reads)),
            failures: failures(&metrics).saturating_sub(failures(&self.metrics)),
            lag: responding.filter_map(|member| Some((member.id, member.lag?))).collect(),
            silent,
            group_lag: group.local.fleet().totals().lag,
        };
        if now_ms.saturating_sub(self.at_ms) <= millis(Host::default().paced(SAMPLE_MAX)) {
            history_store.sample(sample);
        }
        self.committed = status.committed.filter(|_| self.committed.or(status.leader).is_some());
        (self.at_ms, self.metrics) = (now_ms, metrics);
    }

    fn of_members(&mut self, status: &Status, members: &Members) -> Vec<EventKind> {
        let before = std::mem::replace(&mut self.members, kinds(members));
        // A node that joins learns of changes that are long past.
        if !before.contains_key(&status.id) && status.role != Role::Leader {
            return Vec::new();
        }
        let changed = self.members.iter().filter_map(|(&member, &kind)| match before.get(&member) {
            None => Some(EventKind::Added { member, kind }),
            Some(was) => (*was != kind).then_some(EventKind::Became { member, kind }),
        });
        let removed = before.keys().filter(|id| !self.members.contains_key(id));
        changed.chain(removed.map(|&member| EventKind::Removed { member })).collect()
    }

    fn of_silence(
        &mut self,
        status: &Status,
        members: &Members,
        silent: &BTreeSet<NodeId>,
    ) -> Vec<EventKind> {
        if status.role != Role::Leader {
            self.silent.clear();
            return Vec::new();
        }
        let mut events = Vec::new();
        self.silent.retain(|id| self.members.contains_key(id));
        for member in &members.members {
            if silent.contains(&member.id) {
                events
                    .extend(self.silent.insert(member.id).then_some(EventKind::Silent { member: member.id }));
            } else if member.last_contact_ms.is_some() && self.silent.remove(&member.id) {
                events.push(EventKind::Responds { member: member.id });
            }
        }
        events
    }

    fn of_alarms(&mut self, alarms: &[Alarm]) -> Vec<EventKind> {
        let (mut ended, mut events) = (std::mem::take(&mut self.alarms), Vec::new());
        // Silent members have events of their own.
        let alarms = alarms.iter().filter(|alarm| alarm.kind != AlarmKind::SilentMember);
        let mut raised = Vec::from_iter(
            alarms.map(|alarm| Alarm::new(alarm.kind, alarm.text.chars().take(TEXT_CHARS_MAX).collect())),
        );
        // One kind can have several conditions at once, such as two certificates. So each earlier alarm continues in at most one.
        for continues in [has_same_words, may_be_reworded] {
            raised.retain(|alarm| {
                let known = ended.iter().position(|known| continues(known, alarm));
                self.alarms.extend(known.map(|known| ended.remove(known)));
                known.is_none()
            });
        }
        self.alarms.extend_from_slice(&raised);
        events.extend(
            raised.into_iter().map(|Alarm { kind, text, .. }| EventKind::Raised { alarm: kind, text }),
        );
        events
            .extend(ended.into_iter().map(|Alarm { kind, text, .. }| EventKind::Ended { alarm: kind, text }));
        events
    }
}

fn kinds(members: &Members) -> BTreeMap<NodeId, MemberKind> {
    members.members.iter().map(|member| (member.id, member.kind)).collect()
}

/// The numbers in a text change while its condition lasts, for example the minutes.
fn has_same_words(one: &Alarm, other: &Alarm) -> bool {
    let words = |alarm: &Alarm| alarm.text.replace(|letter: char| !letter.is_alphabetic(), "");
    one.kind == other.kind && words(one) == words(other)
}

/// Only the words tell two limits apart, or two alarms of an application. Other texts may change with their cause.
fn may_be_reworded(one: &Alarm, other: &Alarm) -> bool {
    one.kind == other.kind && !matches!(one.kind, AlarmKind::NearLimit | AlarmKind::Other)
}

/// The buckets that are not empty.
fn filled(latencies: &Latencies) -> Buckets {
    match latencies.count() {
        0 => Buckets::new(),
        _ => buckets(latencies).into_iter().filter(|(_, count)| *count > 0).collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_alarms_of_one_kind_have_their_own_events() {
        let expires = |name| Alarm::new(AlarmKind::Certificate, format!("that for {name} expires"));
        let mut recorder = HistoryRecorder::default();
        recorder.of_alarms(&[expires("members")]);
        let raised = recorder.of_alarms(&[expires("members"), expires("clients")]);
        assert!(matches!(&raised[..], [EventKind::Raised { text, .. }] if text.contains("clients")));
        let ended = recorder.of_alarms(&[expires("clients")]);
        assert!(matches!(&ended[..], [EventKind::Ended { text, .. }] if text.contains("members")));
    }
}
