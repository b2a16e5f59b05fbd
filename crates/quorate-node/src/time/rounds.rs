//! The rounds in which a leader reads the clocks of the members, advances the [`Stopwatch`], and stamps the waiting commands.
//!
//! One RPC delivers a member's [`TimeRecord`] from the previous round, and returns its clocks. Waiting commands share a round among the
//! voters. Once the cluster uses time, *full* rounds run periodically, and include learners, so that every member that responds has a
//! recent anchor. A round waits for learners only while no command waits. A learner that misses its round still gets an anchor.
//!
//! A command gets its stamp from a round that began after it arrived, as a linearizable read gets its index. The leader cannot
//! extrapolate from the last round with its own clock. If that clock jumps ahead by a minute, the stamp ends all shorter leases of the
//! application. If it stands still for eight seconds, a lease of ten seconds gets a stamp that is eight seconds old. The next round catches
//! up with the majority, and the lease ends after two seconds.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::future::ready;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use tokio::time::{Instant, sleep, timeout_at};

use super::stopwatch::{Readings, Stopwatch};
use super::{ClusterTime, StampRequest, since_1970};
use crate::api::member::{Member, NodeId};
use crate::api::time::Time;
use crate::cluster::calls;
use crate::cluster::messages::{ClockReport, PeerCallError};
use crate::state::records::quorums::Quorums;
use crate::storage::time_file::TimeRecord;
use quorate_host::Host;
use quorate_host::clock::ClockReading;

/// Interval at which a leader reads the clocks of all members, whether commands wait or not.
pub(crate) const INTERVAL: Duration = Duration::from_millis(500);

/// Number of rounds at each interval. The second one delivers the anchors of the first, and corrects those that were far behind.
const FULL_ROUNDS: u32 = 2;

/// The rounds of one term.
pub(super) struct TimeRounds<'a> {
    time: &'a ClusterTime,
    term: u64,
    /// `None` until a quorum has responded.
    stopwatch: Option<Stopwatch>,
    first_quorum: Option<Instant>,
    number: u64,
    /// At most one request for each member, with the number of its round. A round ends without the slowest members. Their requests go
    /// on, because HTTP/2 takes a flood of cancelled ones for an attack.
    requests: FuturesUnordered<BoxFuture<'a, (NodeId, u64, Result<ClockReport, PeerCallError>)>>,
    /// The members with a request in flight, and the record in that request.
    asked: BTreeMap<NodeId, Option<TimeRecord>>,
    /// The members whose last request has failed. Only a round without a quorum waits for them.
    silent: BTreeSet<NodeId>,
}

/// The responses to one round.
struct Round {
    readings: Readings,
    records: BTreeMap<NodeId, TimeRecord>,
    /// The responses of learners to earlier rounds, each with the record in its request.
    late: BTreeMap<NodeId, (TimeRecord, ClockReading)>,
    has_quorum: bool,
}

impl<'a> TimeRounds<'a> {
    pub(super) fn new(time: &'a ClusterTime, term: u64) -> Self {
        let (requests, asked) = Default::default();
        // Otherwise the first stamp would wait two rounds for the clocks of a frozen leader.
        let silent = time.leadership.silent_predecessor().into_iter().collect();
        Self { time, term, stopwatch: None, first_quorum: None, number: 0, requests, asked, silent }
    }

    /// Runs rounds once the cluster uses time.
    pub(super) async fn run(mut self) -> Infallible {
        let timeouts = self.time.local.timeouts();
        let (mut waiting, mut next_full, mut full_rounds) = (Vec::<StampRequest>::new(), Instant::now(), 0);
        // The stamps of earlier leaders must be applied, because the time continues from the newest one.
        let mut has_caught_up = false;
        loop {
            if waiting.is_empty() && full_rounds == 0 {
                drop(timeout_at(next_full, self.time.until_requested()).await);
            }
            waiting.append(&mut self.time.take_requests());
            waiting.retain(|request| !request.is_closed());
            let is_due = Instant::now() >= next_full;
            if is_due {
                next_full = Instant::now() + Host::default().paced(INTERVAL);
            }
            if waiting.is_empty() && self.time.estimate().is_none() {
                full_rounds = 0;
                continue;
            }
            if is_due || self.stopwatch.is_none() {
                full_rounds = FULL_ROUNDS;
            }
            has_caught_up = has_caught_up || self.time.reads.catch_up(timeouts.election_max).await.is_ok();
            let is_full = full_rounds > 0;
            full_rounds = full_rounds.saturating_sub(1);
            if !has_caught_up || !self.run_round(is_full, &mut waiting).await {
                full_rounds = 0;
                sleep(timeouts.heartbeat).await;
            }
        }
    }

    /// Advances the time, and gives it to the waiting commands if it may. Returns `false` if the round has failed.
    async fn run_round(&mut self, is_full: bool, waiting: &mut Vec<StampRequest>) -> bool {
        let (round, stamped) = (self.ask(is_full, !waiting.is_empty()).await, self.time.local.state().time());
        if !round.has_quorum {
            return false;
        }
        // The first round only collects records, so the members do not know the slip with which this leader resumes. It must not
        // stamp yet: if it granted a lease and failed, its successor could use the old anchors without that deduction, and the time
        // would jump past the end of the lease.
        let has_sent_records = self.stopwatch.is_some();
        if !has_sent_records {
            self.stopwatch = self.resume(&round, stamped.unwrap_or_default());
        }
        let Some(stopwatch) = &mut self.stopwatch else { return false };
        if stopwatch.advance(&round.readings) && has_sent_records && !waiting.is_empty() {
            let stamp = Time::default() + stopwatch.stamp();
            waiting.drain(..).for_each(|request| _ = request.send(stamp));
        }
        for (id, (sent, clocks)) in &round.late {
            stopwatch.anchor_late(*id, sent, *clocks);
        }
        if is_full {
            self.time.compare_dates(&round.readings, stopwatch.date());
        }
        true
    }

    /// Continues the time of earlier leaders. Returns `None` to wait for absent voters, for at most two election timeouts.
    ///
    /// After a stop of all three voters, two may be back: one has measured an hour and the other nothing. The time would
    /// follow the slower one, and lose the whole stop, although the third voter is about to start and could decide. No lease expires or
    /// is renewed during the wait, so the leader waits only if the possible loss is longer than the wait.
    fn resume(&mut self, round: &Round, stamped: Time) -> Option<Stopwatch> {
        let Round { readings, records, .. } = round;
        let stopwatch = Stopwatch::resume(records, readings, since_1970(stamped));
        let wait_max = 2 * self.time.local.timeouts().election_max;
        let is_complete = readings.voters.iter().all(|id| readings.members.contains_key(id));
        let waited = self.first_quorum.get_or_insert_with(Instant::now).elapsed();
        (is_complete || stopwatch.shortfall(readings) <= wait_max || waited >= wait_max).then_some(stopwatch)
    }

    /// Reads the clocks of a quorum. A full round reads those of all members that respond soon after it.
    async fn ask(&mut self, is_full: bool, has_commands: bool) -> Round {
        let (membership, timeouts) = (self.time.membership(), self.time.local.timeouts());
        let quorums = Quorums::of(membership.membership());
        let readings = Readings { voters: quorums.voters(), members: BTreeMap::new() };
        let members: BTreeMap<NodeId, &Member> = membership
            .nodes()
            .map(|(id, member)| (*id, member))
            .filter(|(id, _)| is_full || readings.voters.contains(id))
            .collect();
        let mut round =
            Round { readings, records: BTreeMap::new(), late: BTreeMap::new(), has_quorum: false };
        self.number += 1;
        members.iter().for_each(|(id, member)| self.send(*id, member, has_commands));
        if is_full {
            self.silent.retain(|id| members.contains_key(id));
            self.stopwatch.iter_mut().for_each(|stopwatch| stopwatch.retain(|id| members.contains_key(id)));
        }
        // An election timeout is at least ten round trips, but a heartbeat may be less than one. A distant voter that missed every
        // round could not outvote a wrong clock, and would have no anchor when a restart makes it part of the majority.
        let grace = timeouts.heartbeat.max(timeouts.election_min / 5);
        let mut deadline = Instant::now() + timeouts.election_max;
        let mut awaits_voters = true;
        let mut retried = BTreeSet::new();
        loop {
            let next = tokio::select! {
                biased;
                next = timeout_at(deadline, self.requests.next()) => next,
                () = ready(()), if !awaits_voters && has_commands => break,
                () = self.time.until_requested(), if !awaits_voters => break,
                // A voter whose request has failed may be back, while the round waits for one that is cut off.
                () = sleep(timeouts.heartbeat), if !round.has_quorum => {
                    for (id, member) in &members {
                        if round.readings.voters.contains(id) && self.has_failed(*id) {
                            retried.insert(*id);
                            self.send(*id, member, has_commands);
                        }
                    }
                    continue;
                }
            };
            let Ok(Some((id, number, response))) = next else { break };
            // The other readings are older by now, and the time would lose the difference. So the next round reads all again.
            let starts_over = response.is_ok() && retried.contains(&id) && !round.has_quorum;
            self.receive(&mut round, id, number, response);
            if starts_over {
                break;
            }
            if number != self.number {
                members.get(&id).into_iter().for_each(|member| self.send(id, member, has_commands));
            }
            // The leader reads its own clocks first, so that reading is older than the others by the network delay. A slow response
            // would look like a clock that is ahead, and add slip. A second reading puts the others between the leader's two.
            if let Some((_, last)) = round.readings.members.get_mut(&self.time.local.id()) {
                *last = Host::default().clocks();
            }
            round.has_quorum = quorums.can_commit(|id| round.readings.members.contains_key(id));
            if round.has_quorum {
                let is_settled =
                    !is_full && self.stopwatch.as_ref().is_some_and(|it| it.is_settled_by(&round.readings));
                let awaited =
                    || self.asked.keys().filter(|id| members.contains_key(id) && !self.silent.contains(id));
                if is_settled || awaited().next().is_none() {
                    break;
                }
                awaits_voters = awaited().any(|id| round.readings.voters.contains(id));
                deadline = deadline.min(Instant::now() + grace);
            }
        }
        round
    }

    /// Whether the last request to a member has failed, and no other is in flight.
    fn has_failed(&self, id: NodeId) -> bool {
        self.silent.contains(&id) && !self.asked.contains_key(&id)
    }

    /// Adds a member's response to the request of round `number`.
    fn receive(
        &mut self,
        round: &mut Round,
        id: NodeId,
        number: u64,
        response: Result<ClockReport, PeerCallError>,
    ) {
        let sent = self.asked.remove(&id).flatten();
        let Ok(ClockReport { clocks, record }) = response else {
            self.silent.insert(id);
            return;
        };
        self.silent.remove(&id);
        // This reading may be older than the commands that wait, so it must not count for their stamp.
        if number != self.number {
            if !round.readings.voters.contains(&id) {
                round.late.extend(sent.map(|sent| (id, (sent, clocks))));
            }
            return;
        }
        round.late.remove(&id);
        round.readings.members.insert(id, (clocks, clocks));
        if let Some((stopwatch, record)) = self.stopwatch.as_mut().zip(record) {
            stopwatch.adopt(id, &record);
            stopwatch.discount_step(id, &record, &clocks);
        }
        round.records.extend(record.map(|record| (id, record)));
    }

    /// Sends a member its record, and asks for its clocks, unless a request to it is in flight.
    fn send(&mut self, id: NodeId, member: &Member, has_commands: bool) {
        if self.asked.contains_key(&id) {
            return;
        }
        let (time, number, member) = (self.time, self.number, member.clone());
        let record = self.stopwatch.as_ref().map(|stopwatch| stopwatch.record_for(id, self.term));
        let record = record.map(|record| TimeRecord { is_idle: record.is_idle && !has_commands, ..record });
        self.asked.insert(id, record);
        self.requests.push(Box::pin(async move {
            let response = match id == time.local.id() {
                true => Ok(time.receive(record).await),
                false => {
                    let within = time.local.timeouts().election_max;
                    time.peers.ask::<calls::Clocks>((id, &member), record, within).await
                }
            };
            (id, number, response)
        }));
    }
}
