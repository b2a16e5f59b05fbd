//! The time with which a leader stamps entries. [`Time`] says what it promises.
//!
//! Once a cluster uses time, its leader tells the members the time now and then, and reads their clocks. So the next leader can
//! continue, also after an hour without entries.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::group::calendars::{Calendars, DIFFERENCE_MAX, Running};
use crate::group::leadership::Leadership;
use crate::group::messages::{Elsewhere, Miss, Peers, Reading, Told};
use crate::group::replica::Replica;
use crate::site::Site;
use crate::state::quorums::Quorums;
use crate::types::error::{NotAccepted, ProposeError};
use crate::types::member::NodeId;
use crate::types::time::Time;

/// Interval at which a leader tells the time.
const INTERVAL: Duration = Duration::from_secs(2);
/// How long a leader waits for the other members, once a majority of the voters has responded.
const GRACE: Duration = Duration::from_millis(100);
/// A told time that is this far behind was held up on its way.
const DELAY_MAX: Duration = Duration::from_secs(1);

const TOO_FEW: &str = "too few voters have told the leader their clocks";

/// The time of a leader, or why it stamps no command.
pub(super) type Stamp = Result<Result<Time, ProposeError>, Elsewhere>;

/// The cluster's time, as this member knows it.
pub(crate) struct ClusterTime {
    replica: Arc<Replica>,
    leadership: Arc<Leadership>,
    peers: Arc<Peers>,
    known: Mutex<Known>,
    /// Held while a new leader finds its time.
    beginning: tokio::sync::Mutex<()>,
}

#[derive(Default)]
struct Known {
    running: Option<Running>,
    /// The term in which this node has found its time as the leader.
    led: Option<u64>,
    /// The seconds by which the calendar of each voter is ahead, as this leader last read them.
    ahead: BTreeMap<NodeId, f64>,
    /// Why the calendars gave this leader no time.
    refusal: Option<String>,
}

/// The responses of the members.
struct Survey {
    /// Those of the voters, and when each arrived.
    readings: BTreeMap<NodeId, (Instant, Reading)>,
    quorums: Quorums,
    /// A member that cannot read stamps.
    too_old: Option<NodeId>,
}

impl ClusterTime {
    pub(super) fn new(replica: Arc<Replica>, leadership: Arc<Leadership>, peers: Arc<Peers>) -> Self {
        Self { replica, leadership, peers, known: Mutex::default(), beginning: tokio::sync::Mutex::new(()) }
    }

    /// The time as far as this member knows; `None` until the cluster uses it.
    pub(crate) fn estimate(&self) -> Option<Time> {
        self.reading().running.map(|told| told.time).max(self.replica.state().time())
    }

    /// The time of this leader. The first call in a term reads the clocks of the voters.
    pub(super) async fn stamp(&self, within: Duration) -> Stamp {
        let term = self.term().ok_or_else(|| self.leadership.elsewhere("this node does not lead"))?;
        if let Some(time) = self.time_in(term) {
            return Ok(Ok(time));
        }
        let begun = timeout(within, self.begin(term)).await.unwrap_or_else(|_| Err(TOO_FEW.to_owned()));
        begun.map_err(|cause| self.leadership.elsewhere(cause))
    }

    /// Tells the members the time, and follows their calendars, while this node leads a cluster that uses time.
    pub(crate) async fn keep_time(&self) {
        loop {
            sleep(Site::default().paced(INTERVAL)).await;
            let term = self.term().filter(|_| self.estimate().is_some() || self.lock().refusal.is_some());
            match term {
                Some(term) if matches!(self.stamp(INTERVAL).await, Ok(Ok(_))) => self.tell(term).await,
                _ => self.lock().ahead.clear(),
            }
        }
    }

    /// Takes the time that a leader tells, and returns the clocks of this member.
    pub(super) fn hear(&self, told: Option<Told>) -> Reading {
        let reading = self.reading();
        if let Some(mut told) = told.filter(|told| reading.running.is_none_or(|own| own.term <= told.term)) {
            if let Some(own) = reading.running.filter(|own| told.time + DELAY_MAX < own.time) {
                told.time = own.time;
            }
            self.lock().running = Some(Running::new(told, Instant::now()));
        }
        reading
    }

    /// Checks that every member reads stamps and the annex.
    pub(crate) async fn check_readers(&self, within: Duration) -> Result<(), ProposeError> {
        let membership = self.replica.metrics().membership_config;
        let others = membership.nodes().filter(|(id, _)| **id != self.replica.id());
        let within = within.min(self.replica.timeouts().election_max);
        let ask =
            async |(id, member): (&NodeId, _)| (*id, self.peers.time((*id, member), None, within).await);
        match join_all(others.map(ask)).await.into_iter().find_map(|(id, answer)| Some((id, answer.err()?))) {
            None => Ok(()),
            Some((id, Miss::Unknown(_))) => Err(too_old(id)),
            Some((id, miss)) => Err(unreadable(format!(
                "node {id} does not respond ({miss}), and may run a version that cannot read it; start or remove that member"
            ))),
        }
    }

    /// On a leader: what is wrong with the calendars, and what to do.
    pub(crate) fn alarms(&self) -> Vec<String> {
        let known = self.lock();
        if let Some(refusal) = &known.refusal {
            return vec![refusal.clone()];
        }
        let behind =
            known.running.filter(|_| !known.ahead.is_empty()).map_or(0.0, |running| running.behind());
        if behind.abs() >= DIFFERENCE_MAX.as_secs_f64() {
            return vec![format!(
                "the system clocks of most voters differ from the cluster's time by {behind:+.0} s: correct them. If they are \
                 right, the cluster's time follows by 1 %; it jumps forward when all voters are stopped, and started again"
            )];
        }
        let wrong = known.ahead.iter().filter(|(_, ahead)| ahead.abs() >= DIFFERENCE_MAX.as_secs_f64());
        let text = |(id, ahead)| {
            format!(
                "the system clock of node {id} differs from the cluster's time by {ahead:+.0} s: correct it"
            )
        };
        wrong.map(text).collect()
    }

    /// The term in which this node leads.
    fn term(&self) -> Option<u64> {
        self.leadership.watch().borrow().as_ref().filter(|leader| leader.here).map(|leader| leader.term)
    }

    fn time_in(&self, term: u64) -> Option<Time> {
        let (stamped, now, mut known) = (self.replica.state().time(), Instant::now(), self.lock());
        let time = known.running.filter(|_| known.led == Some(term))?.at(now).time;
        // The entries of an earlier leader may be applied only now.
        let Some(later) = stamped.filter(|stamped| *stamped > time) else { return Some(time) };
        known.running = Some(Running::new(Told { term, time: later }, now));
        Some(later)
    }

    /// Finds the time of a new leader, or why that may succeed later.
    async fn begin(&self, term: u64) -> Result<Result<Time, ProposeError>, String> {
        let _alone = self.beginning.lock().await;
        if let Some(time) = self.time_in(term) {
            return Ok(Ok(time));
        }
        let (survey, stamped) = (self.survey(None).await, self.replica.state().time());
        if let Some(id) = survey.too_old.filter(|_| stamped.is_none()) {
            return Ok(Err(too_old(id)));
        }
        if self.term() != Some(term) {
            return Err("this node does not lead".to_owned());
        }
        let (begun, mut known) = (survey.begin(stamped), self.lock());
        known.refusal = begun.clone().err().filter(|cause| cause != TOO_FEW);
        let time = begun?;
        (known.running, known.led) = (Some(Running::new(Told { term, time }, Instant::now())), Some(term));
        Ok(Ok(time))
    }

    async fn tell(&self, term: u64) {
        let survey = self.survey(self.time_in(term).map(|time| Told { term, time })).await;
        let ((readings, calendars), now) = (survey.now(), Instant::now());
        let known = &mut *self.lock();
        let Some(running) = known.running.as_mut().filter(|running| running.at(now).term == term) else {
            return;
        };
        running.steer(&calendars, now);
        let seconds = |time: Time| time.as_millis() as f64 / 1000.0;
        let ahead = readings.iter().map(|reading| seconds(reading.calendar) - seconds(running.at(now).time));
        known.ahead = survey.readings.keys().copied().zip(ahead).collect();
    }

    async fn survey(&self, told: Option<Told>) -> Survey {
        let (membership, within) =
            (self.replica.metrics().membership_config, self.replica.timeouts().election_max);
        let quorums = Quorums::of(membership.membership());
        let (voters, mut survey) =
            (quorums.voters(), Survey { readings: BTreeMap::new(), quorums, too_old: None });
        let ask = async |(id, member): (&NodeId, _)| match *id == self.replica.id() {
            true => (*id, Ok(self.reading())),
            false => (*id, self.peers.time((*id, member), told, within).await),
        };
        let mut answers: FuturesUnordered<_> = membership.nodes().map(ask).collect();
        let mut deadline = Instant::now() + within;
        while let Ok(Some((id, answer))) = timeout_at(deadline, answers.next()).await {
            match answer {
                Ok(reading) if voters.contains(&id) => {
                    survey.readings.insert(id, (Instant::now(), reading));
                }
                Err(Miss::Unknown(_)) => survey.too_old = Some(id),
                _ => {}
            }
            // Commands wait for a new leader, whose predecessor is probably dead.
            if told.is_none() && survey.begin(None).is_ok() {
                deadline = deadline.min(Instant::now() + GRACE);
            }
        }
        survey
    }

    fn reading(&self) -> Reading {
        let running = self.lock().running.map(|running| running.at(Instant::now()));
        Reading { calendar: Site::default().now().into(), running }
    }

    fn lock(&self) -> MutexGuard<'_, Known> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Survey {
    /// The time with which a new leader begins, or why these responses are not enough.
    fn begin(&self, stamped: Option<Time>) -> Result<Time, String> {
        if !self.quorums.can_commit(|id| self.readings.contains_key(id)) {
            return Err(TOO_FEW.to_owned());
        }
        let (readings, calendars) = self.now();
        calendars.begin(&readings, stamped).map_err(|difference| {
            format!(
                "the cluster's time cannot begin, because the system clocks of the voters that respond differ by {} s: correct \
                 them, or start the other voters",
                difference.as_secs()
            )
        })
    }

    /// The readings, advanced to the present.
    fn now(&self) -> (Vec<Reading>, Calendars) {
        let advance = |(arrived, Reading { calendar, running }): &(Instant, Reading)| Reading {
            calendar: *calendar + arrived.elapsed(),
            running: running.map(|told| Told { time: told.time + arrived.elapsed(), ..told }),
        };
        let readings: Vec<Reading> = self.readings.values().map(advance).collect();
        let calendars = Calendars::new(&readings, self.quorums.voters().len());
        (readings, calendars)
    }
}

fn too_old(id: NodeId) -> ProposeError {
    unreadable(format!(
        "node {id} runs an earlier version of quorate-node, which cannot read it; upgrade that member"
    ))
}

fn unreadable(cause: String) -> ProposeError {
    NotAccepted::Invalid { cause }.into()
}
