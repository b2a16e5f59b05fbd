//! Keeps the recent load samples and events of this node in memory, and those that it has received. `Node::history` also asks the other
//! members. A *run* is one incarnation of a node. `observe/recorder.rs` adds the records. Their times count from the run's start.
//!
//! Clients talk to the leader, and only the leader hears from all members. So its records matter most, and they must outlive it: it
//! attaches them to the health checks that it sends anyway. A node that starts asks the others once, so the history also
//! outlives a restart of all members one by one.

use std::sync::{Arc, MutexGuard};
use std::time::Duration;

use futures_util::future::join_all;
use quorate::rt::nonpoison::Mutex;
use tokio::time::Instant;

use crate::api::builder::millis;
use crate::api::history::{EventKind, History, ProcessHistory, Resources, Sample};
use crate::cluster::calls;
use crate::cluster::local_member::LocalMember;
use crate::cluster::peers::Peers;
use crate::storage::space::Space;
use quorate_host::Host;
use quorate_host::memory::resident_bytes;

/// Time for which the leader repeats a record. A member that misses a health check still gets it.
const NEWS_SPAN: Duration = Duration::from_secs(3);

/// Maximum samples of other processes that a node keeps: ten minutes of five busy nodes. Each member sends its copies to a page that
/// opens, so without a limit, their size would grow with the square of the members.
const COPIED_SAMPLES_MAX: usize = 3000;

/// The history on this node. It is in a layer below `observe`, because the health checks of `eligibility` carry its records.
pub(crate) struct HistoryStore {
    local: Arc<LocalMember>,
    peers: Arc<Peers>,
    space: Arc<Space>,
    start: Instant,
    kept: Mutex<Kept>,
}

#[derive(Default)]
struct Kept {
    own: ProcessHistory,
    /// The runs of other processes.
    others: History,
    /// When `own` got a record for the last time.
    changed_ms: u64,
    /// The age of the newest backup, and when it had that age.
    backup: Option<(Duration, Instant)>,
}

impl HistoryStore {
    pub(crate) fn new(local: Arc<LocalMember>, peers: Arc<Peers>, space: Arc<Space>) -> Self {
        let mut own = ProcessHistory {
            node: local.id(),
            incarnation: local.identity().incarnation(),
            ..ProcessHistory::default()
        };
        own.note(0, EventKind::Started);
        Self { local, peers, space, start: Instant::now(), kept: Mutex::new(Kept { own, ..Kept::default() }) }
    }

    /// Milliseconds since the start of this run.
    pub(crate) fn now_ms(&self) -> u64 {
        millis(self.start.elapsed())
    }

    pub(crate) fn sample(&self, sample: Sample) {
        let (mut kept, now_ms) = (self.kept(), self.now_ms());
        if kept.own.sample(sample) {
            kept.changed_ms = now_ms;
        }
        kept.own.trim(now_ms);
        kept.others.trim();
    }

    pub(crate) fn note(&self, what: EventKind) {
        let (mut kept, now_ms) = (self.kept(), self.now_ms());
        kept.own.note(now_ms, what);
        kept.own.trim(now_ms);
        kept.changed_ms = now_ms;
    }

    pub(crate) fn note_backup(&self, age: Duration) {
        let mut kept = self.kept();
        if kept.backup_age().is_none_or(|newest| age < newest) {
            kept.backup = Some((age, Instant::now()));
        }
    }

    /// The last `span`, as all members remember it that respond in time.
    pub(crate) async fn gather(&self, span: Duration, within: Duration) -> History {
        let received = self.ask_members(span, within).await;
        let mut history = self.tell(span);
        received.into_iter().for_each(|received| history.merge(received));
        history
    }

    /// Takes over what the other members remember.
    pub(crate) async fn inherit(&self, within: Duration) {
        self.ask_members(Duration::MAX, within).await.into_iter().for_each(|received| self.learn(received));
    }

    /// Sends the newest records to all members, because this node is about to stop.
    pub(crate) async fn send_news(&self, within: Duration) {
        let Some(news) = self.news() else { return };
        let membership = self.local.metrics().membership_config;
        let others = membership.nodes().filter(|(id, _)| **id != self.local.id());
        let send = |(id, member): (&_, _)| {
            self.peers.ask::<calls::Health>((*id, member), Some(news.clone()), within)
        };
        join_all(others.map(send)).await;
    }

    /// The newest records of this node, for the other members. `None` while it is idle.
    pub(crate) fn news(&self) -> Option<History> {
        let (kept, now_ms) = (self.kept(), self.now_ms());
        // `before` computes a time, and `after` selects the records from then on.
        let since = kept.own.before(now_ms, Host::default().paced(NEWS_SPAN));
        if kept.changed_ms < since {
            return None;
        }
        Some(History { now_ms, runs: vec![kept.own.after(since)], ..History::default() })
    }

    /// Keeps the history or the [`news`](Self::news) of another member.
    pub(crate) fn learn(&self, mut received: History) {
        let mut kept = self.kept();
        received.runs.retain(|run| (run.node, run.incarnation) != (kept.own.node, kept.own.incarnation));
        received.resources.clear();
        kept.others.merge(received);
        kept.others.keep_samples(COPIED_SAMPLES_MAX);
    }

    /// What this node remembers of the last `span`.
    pub(crate) fn tell(&self, span: Duration) -> History {
        let resources = self.resources();
        let kept = self.kept();
        let mut history = kept.others.last(span);
        history.runs.push(kept.own.after(kept.own.before(history.now_ms, span)));
        history.resources.insert(kept.own.node, resources);
        history
    }

    /// The histories of the other members. Omits those that do not respond in time, or whose version lacks this request.
    async fn ask_members(&self, span: Duration, within: Duration) -> Vec<History> {
        let membership = self.local.metrics().membership_config;
        let others = membership.nodes().filter(|(id, _)| **id != self.local.id());
        let answers = join_all(others.map(async |(id, member)| {
            let received = self.peers.ask::<calls::History>((*id, member), millis(span), within).await;
            received.ok().map(|received| (received, Instant::now()))
        }));
        // An answer gets older while another member is silent.
        let aged = |(received, at): (History, Instant)| History {
            now_ms: received.now_ms.saturating_add(millis(at.elapsed())),
            ..received
        };
        answers.await.into_iter().flatten().map(aged).collect()
    }

    fn resources(&self) -> Resources {
        let usage = self.space.usage();
        Resources {
            data_bytes: usage.data().saturating_add(self.local.fleet().totals().data_bytes),
            free_bytes: Some(usage.least_free()).filter(|free| *free < u64::MAX),
            memory_bytes: resident_bytes(),
            backup_age_ms: self.kept().backup_age().map(millis),
        }
    }

    fn kept(&self) -> MutexGuard<'_, Kept> {
        let mut kept = self.kept.lock();
        kept.others.now_ms = self.now_ms();
        kept
    }
}

impl Kept {
    fn backup_age(&self) -> Option<Duration> {
        self.backup.map(|(age, at)| age.saturating_add(at.elapsed()))
    }
}
