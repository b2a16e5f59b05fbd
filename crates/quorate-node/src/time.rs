//! Cluster time: the timestamps (*stamps*) that a leader writes into entries. [`Time`] has the guarantees.
//!
//! A *lease* here is one of the application, such as the time to live of a key. The leader's lease does not use cluster time.
//!
//! A state machine must be deterministic, so it takes the time from the log. The leader's wall clock would be a bad source: if leader A
//! grants a lease of ten seconds, and the clock of its successor is a minute ahead, the next entry would end the lease while its holder
//! still relies on it. So the leader reads the clocks of the voters in [`rounds`], and the [`stopwatch`] advances by the durations that
//! a majority has measured. That module defines *anchor*, *slip* and *date*. `proposals/timers.rs` wakes an idle state.
//! The time also slews towards the date by up to 1 %. If the quorum rule lets a minority commit, its clocks may decide alone.
//!
//! This file is the part that runs on every member. It keeps the leader's last [`TimeRecord`], in memory and on disk, and reports it
//! with its clocks. The log alone would not do: after an hour without entries, or a stop of all members, the next leader would continue
//! from the last stamp, and extend every lease by that hour. With the record, a stop still extends leases a little (`STORE_INTERVAL`).
//! Forward steps of the wall clock and new slip are stored at once for the opposite reason: after a crash, leases could end early.

pub(crate) mod drift;
mod rounds;
mod stopwatch;

use std::mem;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::future::join_all;
use quorate::async_runtime::WatchReceiver as _;
use quorate::rt::nonpoison::Mutex;
use quorate::watch;
use tokio::sync::{Notify, oneshot};
use tokio::time::{Instant, timeout, timeout_at};

pub(crate) use self::rounds::INTERVAL;
use self::rounds::TimeRounds;
pub(crate) use self::stopwatch::CORRECTION_PARTS;
use self::stopwatch::{Readings, SLIP_STEP};
use crate::api::leadership_watch::Leader;
use crate::api::member::NodeId;
use crate::api::time::Time;
use crate::cluster::calls;
use crate::cluster::local_member::LocalMember;
use crate::cluster::messages::{ClockReport, Redirect, TimeBroadcast, TimeReply};
use crate::cluster::peers::Peers;
use crate::leadership::Leadership;
use crate::reads::Reads;
use crate::state::records::quorums::Quorums;
use crate::state::records::raft_types::StoredMembership;
use crate::storage::time_file::{TimeRecord, WALL_STEP_MIN};
use quorate_host::Host;

/// Interval at which a member stores its record. After a stop of all members, the time may lose a fifth of this interval: the
/// stopwatch deducts that share for clock drift between a stored anchor and the newest stamp.
const STORE_INTERVAL: Duration = Duration::from_secs(3);

/// The interval while the cluster stamps nothing. The first stamp does not wait for the disk, or a slow disk could end leases that are
/// renewed rarely. So a crash of all members at that moment may lose a fifth of this interval.
const IDLE_STORE_INTERVAL: Duration = Duration::from_secs(40);

/// Maximum time for which a missing anchor delays readiness.
const ANCHOR_WAIT_MAX: Duration = Duration::from_secs(5);

/// Difference between a wall clock and the others from which there is an alarm.
const DIFFERENCE_MAX: Duration = Duration::from_secs(5);

/// A command that waits for its stamp. Each has been admitted, so their number is limited.
type StampRequest = oneshot::Sender<Time>;

/// The cluster's time, as this member knows it.
pub(crate) struct ClusterTime {
    local: Arc<LocalMember>,
    leadership: Arc<Leadership>,
    peers: Arc<Peers>,
    reads: Arc<Reads>,
    data_dir: PathBuf,
    /// The newest record that this member has received, and the one on its disk.
    record: watch::Sender<Option<TimeRecord>>,
    stored: watch::Sender<Option<TimeRecord>>,
    /// Whether the last write has failed, so that the disk has an older record than `stored`. Locked during a write.
    has_failed: tokio::sync::Mutex<bool>,
    anchor_deadline: OnceLock<Instant>,
    requests: Mutex<Vec<StampRequest>>,
    requested: Notify,
    /// On a leader: the voters with a wrong wall clock, and by how many seconds it is ahead.
    wrong_dates: Mutex<Vec<(NodeId, f64)>>,
}

impl ClusterTime {
    pub(crate) fn new(
        local: Arc<LocalMember>,
        leadership: Arc<Leadership>,
        peers: Arc<Peers>,
        reads: Arc<Reads>,
        data_dir: PathBuf,
        stored: Option<TimeRecord>,
    ) -> Self {
        let (record, stored) = (watch::Sender::new(stored), watch::Sender::new(stored));
        let (has_failed, anchor_deadline, requests, requested, wrong_dates) = Default::default();
        let time = Self {
            local,
            leadership,
            peers,
            reads,
            data_dir,
            record,
            stored,
            has_failed,
            anchor_deadline,
            requests,
            requested,
            wrong_dates,
        };
        time.note_wall_step();
        time
    }

    /// The time by the clocks of this member alone; `None` until the cluster uses it.
    pub(crate) fn estimate(&self) -> Option<Time> {
        let (clocks, stamped) = (Host::default().clocks(), self.local.state().time());
        let estimate = match *self.record.borrow() {
            Some(TimeRecord { anchor: Some(anchor), confirmed, .. }) => {
                anchor.time_at(&clocks).max(confirmed)
            }
            Some(TimeRecord { confirmed, .. }) => confirmed,
            None => return stamped,
        };
        stamped.max(Some(Time::default() + estimate))
    }

    /// A recent time of the cluster, and the date at that time, for a backup.
    pub(crate) fn dated(&self) -> Option<(Time, Time)> {
        let record = self.record.borrow().filter(|record| !record.confirmed.is_zero())?;
        Some((Time::default() + record.confirmed, Time::default() + record.date))
    }

    /// Lets a time that has not begun continue from what [`dated`](Self::dated) has returned in another cluster. Returns whether a quorum
    /// has responded.
    ///
    /// The record has term 0 and no anchor. So any record of a leader overrules it, and it cannot change a time that has just begun.
    pub(crate) async fn begin_from(&self, (time, date): (Time, Time), within: Duration) -> bool {
        let record = Some(TimeRecord { anchor: None, ..TimeRecord::of_backup(time, date) });
        let (membership, mut requests) = (self.membership(), Vec::new());
        for (&id, member) in membership.nodes() {
            requests.push(async move {
                match id == self.local.id() {
                    true => timeout(within, self.receive(record)).await.is_ok().then_some(id),
                    false => {
                        let report = self.peers.ask::<calls::Clocks>((id, member), record, within).await;
                        report.is_ok().then_some(id)
                    }
                }
            });
        }
        let responded = join_all(requests).await;
        Quorums::of(membership.membership()).can_commit(|id| responded.contains(&Some(*id)))
    }

    /// The time for a command that has arrived at this leader.
    pub(crate) async fn stamp(&self, within: Duration) -> Result<Time, Redirect> {
        let not_leader = || self.leadership.redirect("this node does not lead");
        let (term, (request, stamp)) = (self.term().ok_or_else(not_leader)?, oneshot::channel());
        self.requests.lock().push(request);
        self.requested.notify_one();
        match timeout(within, stamp).await {
            // In a later term, the time may have continued from an earlier point.
            Ok(Ok(stamp)) if self.term() == Some(term) => Ok(stamp),
            Ok(_) => Err(not_leader()),
            Err(_) => Err(self
                .leadership
                .redirect("too few voters have reported their clocks to the leader, or these keep jumping")),
        }
    }

    /// Measures the time whenever this node leads.
    pub(crate) async fn keep_time(&self) {
        loop {
            self.leadership.until(|leader| leader.here).await;
            let Some(term) = self.term() else { continue };
            let mut leader = self.leadership.watch();
            tokio::select! {
                biased;
                () = async { drop(leader.wait_for(|leader| term_of(leader.as_ref()) != Some(term)).await) } => {}
                never = TimeRounds::new(self, term).run() => match never {},
            }
            drop(self.take_requests());
            self.wrong_dates.lock().clear();
        }
    }

    /// Writes the record to the data directory whenever the stored one is outdated.
    pub(crate) async fn keep_stored(&self) {
        let mut records = self.record.subscribe();
        loop {
            let stored = *self.stored.borrow();
            let is_due = |record: &Option<TimeRecord>| {
                record.is_some_and(|record| is_outdated(stored.as_ref(), &record))
            };
            let interval = if stored.is_some() { Host::default().paced(INTERVAL) } else { Duration::MAX };
            if timeout(interval, records.wait_for(is_due)).await.is_err() {
                self.note_wall_step();
            }
            self.store().await;
        }
    }

    /// Stores a step of the wall clock that [`keep_stored`](Self::keep_stored) has not seen yet. After a reboot, that step would count as
    /// elapsed time, and operators often correct the date just before they reboot.
    pub(crate) async fn prepare_stop(&self) {
        self.note_wall_step();
        // The disk may hang.
        drop(timeout(self.local.timeouts().election_min, self.store()).await);
    }

    /// Writes the record, if the stored one is outdated or the last write has failed.
    async fn store(&self) {
        let mut has_failed = self.has_failed.lock().await;
        let (stored, record) = (*self.stored.borrow(), *self.record.borrow());
        let Some(record) = record.filter(|record| *has_failed || is_outdated(stored.as_ref(), record)) else {
            return;
        };
        let dir = self.data_dir.clone();
        let written = self.local.change_directory(move || record.write(&dir)).await;
        if let Some(error) = written.as_ref().err().filter(|_| !*has_failed) {
            tracing::warn!(%error, "cannot write the file `clock`; after a stop of all voters, leases may end early or late");
        }
        // After a failure too: leases must expire while the disks are full.
        self.stored.send_replace(Some(record));
        *has_failed = written.is_err();
    }

    /// Waits until this member has stored an anchor of this boot, if the cluster uses time. Call it after catching up with a leader.
    ///
    /// A new member has none, and one whose machine has rebooted has an old one. If a rolling restart went on without it,
    /// too few voters would know the time. It would then continue from the last stamp, or from the wall clocks.
    pub(crate) async fn until_anchored(&self) {
        let is_anchored = |record: &Option<TimeRecord>| {
            record.and_then(|record| record.anchor).is_some_and(|anchor| anchor.downtime.is_none())
        };
        let deadline =
            *self.anchor_deadline.get_or_init(|| Instant::now() + Host::default().paced(ANCHOR_WAIT_MAX));
        if is_anchored(&self.stored.borrow()) || Instant::now() >= deadline {
            return;
        }
        let anchored = async {
            if self.estimate().is_some() || (self.local.is_log_only() && self.leader_uses_time().await) {
                drop(self.stored.subscribe().wait_for(is_anchored).await);
            }
        };
        drop(timeout_at(deadline, anchored).await);
    }

    /// A log-only member applies no stamps, so it must ask.
    async fn leader_uses_time(&self) -> bool {
        let (membership, within) = (self.membership(), self.local.timeouts().election_max);
        let leader = self.leadership.watch().borrow().as_ref().map(|leader| leader.id);
        let Some((id, member)) = membership.nodes().find(|(id, _)| Some(**id) == leader) else {
            return false;
        };
        self.peers.uses_time((*id, member), within).await
    }

    /// Keeps the record that a leader has sent, and reads the clocks of this member.
    pub(crate) async fn receive(&self, record: Option<TimeRecord>) -> ClockReport {
        if let Some(record) = record {
            self.keep(record);
            // The leader stamps after this response. If all members stop then, the next leader must still learn of the slip.
            drop(self.stored.subscribe().wait_for(|stored| !lacks_slip(stored.as_ref(), &record)).await);
        }
        if self.record.borrow().and_then(|own| own.anchor).is_some_and(|anchor| anchor.downtime.is_some()) {
            self.note_wall_step();
        }
        ClockReport { clocks: Host::default().clocks(), record: *self.record.borrow() }
    }

    /// The response to [`leader_uses_time`](Self::leader_uses_time).
    pub(crate) fn reply(&self) -> TimeReply {
        let (clocks, record) = (Host::default().clocks(), *self.record.borrow());
        let running = record.and_then(|record| {
            Some(TimeBroadcast { term: record.term, time: Time::default() + record.anchor?.time_at(&clocks) })
        });
        TimeReply { wall_clock: Time::default() + clocks.wall, running }
    }

    /// On a leader: the wall clocks that differ from those of the other voters. A difference from the cluster's time is harmless.
    pub(crate) fn alarms(&self) -> Vec<String> {
        let text = |(id, ahead): &(NodeId, f64)| {
            format!(
                "the system clock of node {id} differs from those of the other voters by {ahead:+.0} s: correct the wrong ones"
            )
        };
        self.wrong_dates.lock().iter().map(text).collect()
    }

    /// Adopts a leader's record, unless this member has a newer one. Records may be delayed on their way.
    fn keep(&self, record: TimeRecord) {
        let now = Host::default().clocks();
        self.record.send_if_modified(|own| {
            let is_newest =
                own.is_none_or(|own| (own.term, own.confirmed) <= (record.term, record.confirmed));
            if is_newest {
                // A leader's anchor knows nothing of later steps of the wall clock, and one without a quorum repeats it for a while.
                let mut current = record.anchor.filter(|anchor| anchor.clocks.boot == now.boot);
                current.iter_mut().for_each(|anchor| anchor.follow_wall_clock(now));
                let anchor = current.or(own.and_then(|own| own.anchor)).or(record.anchor);
                *own = Some(TimeRecord { anchor, ..record });
            }
            is_newest
        });
    }

    /// Moves the anchor with a step of the wall clock. A leader would do that too, but there may be none before the next reboot.
    fn note_wall_step(&self) {
        let now = Host::default().clocks();
        self.record.send_if_modified(|record| {
            let anchor = record.as_mut().and_then(|record| record.anchor.as_mut());
            anchor.map(|anchor| anchor.follow_wall_clock(now)).is_some()
        });
    }

    fn compare_dates(&self, readings: &Readings, date: Duration) {
        let walls: Vec<(NodeId, Duration)> = readings
            .members
            .iter()
            .map(|(id, (_, last))| (*id, last.wall))
            .filter(|(id, _)| readings.voters.contains(id))
            .collect();
        // Of two clocks that differ, the date may be in the middle, and near both.
        let reference =
            walls.iter().map(|(_, wall)| *wall).min_by_key(|wall| wall.abs_diff(date)).unwrap_or(date);
        let wrong = walls.into_iter().filter(|(_, wall)| wall.abs_diff(reference) >= DIFFERENCE_MAX);
        *self.wrong_dates.lock() =
            wrong.map(|(id, wall)| (id, wall.as_secs_f64() - reference.as_secs_f64())).collect();
    }

    async fn until_requested(&self) {
        while self.requests.lock().is_empty() {
            self.requested.notified().await;
        }
    }

    fn take_requests(&self) -> Vec<StampRequest> {
        mem::take(&mut self.requests.lock())
    }

    fn membership(&self) -> Arc<StoredMembership> {
        self.local.raft().role_metrics().borrow_watched().membership_config.clone()
    }

    /// The term in which this node leads.
    fn term(&self) -> Option<u64> {
        term_of(self.leadership.watch().borrow().as_ref())
    }
}

fn term_of(leader: Option<&Leader>) -> Option<u64> {
    leader.filter(|leader| leader.here).map(|leader| leader.term)
}

/// Whether `record` has so much more slip than the stored one that it must be stored before the response. That is unnecessary if a
/// record of a later term is stored: the sender is deposed.
fn lacks_slip(stored: Option<&TimeRecord>, record: &TimeRecord) -> bool {
    stored.is_none_or(|stored| {
        stored.term <= record.term && record.slip.saturating_sub(stored.slip) > SLIP_STEP
    })
}

/// Whether the record must be written: every [`STORE_INTERVAL`], and at once after a change that would distort the time after a crash.
///
/// An unstored step of the wall clock would count as elapsed time after a reboot. With an old term or an old slip in the anchor, the
/// next leader would deduct the slip of a deposed leader, or slip that the anchor already includes.
fn is_outdated(stored: Option<&TimeRecord>, record: &TimeRecord) -> bool {
    let has_moved = match (stored.and_then(|stored| stored.anchor), record.anchor) {
        (Some(old), Some(new)) => {
            let passed = new.clocks.since(&old.clocks);
            let stepped = old.clocks.wall.saturating_add(passed).abs_diff(new.clocks.wall);
            let is_idle = record.is_idle && stored.is_some_and(|stored| stored.is_idle);
            passed >= Host::default().paced(if is_idle { IDLE_STORE_INTERVAL } else { STORE_INTERVAL })
                || stepped >= WALL_STEP_MIN
                || old.clocks.boot != new.clocks.boot
                || old.downtime != new.downtime
                || old.slip.abs_diff(new.slip) > SLIP_STEP
        }
        (old, new) => old != new,
    };
    has_moved || lacks_slip(stored, record) || stored.is_some_and(|stored| stored.term != record.term)
}

fn since_1970(time: Time) -> Duration {
    Duration::from_millis(time.as_millis())
}
