//! Derives the cluster time from the durations that the clocks of the voters measure. This is pure arithmetic;
//! [`rounds`](super::rounds) does the I/O.
//!
//! A clock is *right* if its rate is within the bound that [`Time`](crate::Time) states. The *date* is what wall clocks show. It gives
//! the initial time, and later slews the time by up to 1 %. Wall clocks also measure the duration across a reboot.
//!
//! Each member has an [`Anchor`]: the cluster time at one reading of its clocks. The anchor plus the duration since that reading is the
//! member's *estimate*. In each round, the time advances to the greatest estimate that a majority has reached, as a commit index
//! follows the match indexes. While most voters have right clocks, any majority includes one, so a minority of fast clocks cannot end an
//! application's lease early. If the quorum rule lets a minority commit, and only that minority responds, the time follows its least
//! estimate. So each quorum needs a right clock.
//!
//! The time may fall behind the right clocks. That only extends leases, but the time must never catch up in a jump. Suppose that A and
//! B are right, C's clock stands still, and B is unreachable for a minute. The majority is A and C, so the time stands still too. A
//! lease of ten seconds is granted, and B returns. With their old anchors, A and B would agree that a minute has passed, and the lease
//! would end at once.
//!
//! So each round moves the anchors of the responding members (A) back to the time. It cannot reach those of absent members (B), so it
//! adds the loss to the *slip*, a running total. The slip that has accrued since an anchor was set is deducted from its estimate.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_core::quorum::majority;

use crate::api::member::NodeId;
use crate::storage::time_file::{Anchor, TimeRecord};
use quorate_host::clock::ClockReading;

/// Limits the slew towards the date to `1 / CORRECTION_PARTS` of the elapsed time.
pub(crate) const CORRECTION_PARTS: u32 = 100;

/// How far an estimate may be ahead of the time before its anchor is moved. Clocks are read at slightly different moments. Without a
/// tolerance, each round would lose that difference.
const TOLERANCE: Duration = Duration::from_millis(25);

/// Maximum slip that a round with stamps may add, and that a member may have acknowledged without storing it.
pub(super) const SLIP_STEP: Duration = Duration::from_millis(25);

/// The budget grows by `1 / BUDGET_PARTS` of the elapsed time. That covers the drift between two clocks that are not being slewed.
const BUDGET_PARTS: u32 = 1000;

/// The slip of a round in which too few voters have an anchor: ten years. The anchors of the absent members then count for nothing.
const SLIP_UNKNOWN: Duration = Duration::from_secs(10 * 365 * 24 * 3600);

/// By how much the estimate of a member without a boot id may be behind before that counts as a step of its wall clock.
const MARGIN_WITHOUT_BOOT_ID: Duration = Duration::from_secs(1);

/// One right clock gains at most `1 / DRIFT_PARTS` of the elapsed time on another: each may be slewed by 8.3 %, and the time by 1 %.
const DRIFT_PARTS: u32 = 5;

/// Time after the last stamp from which the members store their records less often.
const IDLE_AFTER: Duration = Duration::from_secs(10);

/// The cluster's time, as the leader of one term measures it.
#[derive(Debug)]
pub(super) struct Stopwatch {
    time: Duration,
    /// The newest time with which an entry may have been stamped.
    stamped: Duration,
    slip: Duration,
    /// The slip that a round may add without waiting for further voters. The [shortfall](Self::shortfall) of each round is deducted from it.
    budget: Duration,
    /// The median of the wall clocks at `time`. It decides nothing.
    date: Duration,
    anchors: BTreeMap<NodeId, Anchor>,
}

/// The readings of one round. All were taken after it began.
#[derive(Debug)]
pub(super) struct Readings {
    /// All voters, also those without a reading.
    pub(super) voters: BTreeSet<NodeId>,
    /// The first and the last reading of each member. They differ only for the leader, which has thereby read its clocks both before and
    /// after all others. So a slow response does not look like a clock that is ahead.
    pub(super) members: BTreeMap<NodeId, (ClockReading, ClockReading)>,
}

impl Stopwatch {
    /// Continues the time of earlier leaders, from the records of the members that have responded, and the newest stamp in the log.
    pub(super) fn resume(
        records: &BTreeMap<NodeId, TimeRecord>,
        readings: &Readings,
        stamped: Duration,
    ) -> Self {
        // A leader that failed at once may have confirmed a time that its successor never saw.
        let newest = records.values().max_by_key(|record| (record.term, record.confirmed));
        let time = newest.map_or(stamped, |record| record.confirmed.max(stamped));
        let slip = records.values().map(|record| record.slip).max().unwrap_or_default();
        let date = newest.map_or(time, |record| record.date);
        let mut stopwatch = Self { time, stamped, slip, budget: SLIP_STEP, date, anchors: BTreeMap::new() };
        records.iter().for_each(|(id, record)| stopwatch.adopt(*id, record));
        // The time begins at the date. Later, only the distance from a recorded date says something about it.
        if stopwatch.anchors.is_empty() {
            let dated = newest.filter(|record| !record.confirmed.is_zero());
            let time_at = |wall: Duration| {
                dated.map_or(wall, |record| record.confirmed.saturating_add(wall.saturating_sub(record.date)))
            };
            for (id, (clocks, _)) in &readings.members {
                stopwatch.anchors.insert(*id, Anchor::new(*clocks, time_at(clocks.wall), slip));
            }
        }
        stopwatch
    }

    /// Takes over the anchor that an earlier leader has given to a member, unless the member has one from this leader.
    pub(super) fn adopt(&mut self, id: NodeId, record: &TimeRecord) {
        let Some(mut anchor) = record.anchor else { return };
        // Stamps that are newer than an anchor may have come with slip that no record has.
        if anchor.time <= self.stamped.saturating_add(TOLERANCE) {
            anchor.time = anchor.time.saturating_sub(2 * SLIP_STEP);
        }
        self.anchors.entry(id).or_insert(anchor);
    }

    /// Takes over the anchor of a member if that shows a step of its wall clock, which this leader would count as elapsed time.
    ///
    /// The leader measures with a member's wall clock in two cases. A member that has rebooted has [followed](Anchor::follow_wall_clock)
    /// the steps since its first start. A member whose host has no boot id may have rebooted at any time.
    pub(super) fn discount_step(&mut self, id: NodeId, record: &TimeRecord, clocks: &ClockReading) {
        let Some((known, own)) = self.anchors.get(&id).zip(record.anchor) else { return };
        let margin = if clocks.boot.is_some() { 4 * TOLERANCE } else { MARGIN_WITHOUT_BOOT_ID };
        let uses_wall = clocks.boot.is_none() || clocks.boot != known.clocks.boot;
        if uses_wall && known.time_at(clocks) > own.time_at(clocks).saturating_add(margin) {
            self.anchors.remove(&id);
            self.adopt(id, record);
        }
    }

    /// Whether further readings could not advance the time noticeably.
    ///
    /// The rounds share one budget, because a limit for each round does not bound the total loss. Suppose that the nearest follower's
    /// clock stands still, and commands arrive every 10 ms. Each round would lose only 10 ms, and end without the other follower, so the
    /// time would stand still too.
    pub(super) fn is_settled_by(&self, readings: &Readings) -> bool {
        self.measure(readings).1 <= self.budget
    }

    /// By how much the time may stay behind the right clocks if it advances with these readings, but at most behind the fastest one.
    ///
    /// Unlike the slip, this leaves out what is merely assumed about a lagging anchor, which may recur in every full round.
    pub(super) fn shortfall(&self, readings: &Readings) -> Duration {
        let estimates = readings.members.iter().filter(|(id, _)| readings.voters.contains(id));
        let fastest =
            estimates.filter_map(|(id, (clocks, _))| Some(self.anchors.get(id)?.time_at(clocks))).max();
        let (reached, slip) = self.measure(readings);
        slip.min(fastest.unwrap_or_default().saturating_sub(reached).saturating_sub(TOLERANCE))
    }

    /// Advances the time, and moves the anchors. Returns whether entries may be stamped with the new time. If not, the members must
    /// first store the new slip, in another round.
    ///
    /// Otherwise this leader could grant a lease and crash as the only node that knows the slip. Its successor would use the old
    /// anchors without the deduction, and the time would jump past the end of that lease.
    pub(super) fn advance(&mut self, readings: &Readings) -> bool {
        let shortfall = self.shortfall(readings);
        let (before, (reached, slip)) = (self.time, self.measure(readings));
        (self.time, self.slip) = (reached, self.slip.saturating_add(slip));
        for (id, (clocks, last)) in &readings.members {
            // `before` was known before the reading. So an anchor that is raised to it runs ahead of no right clock.
            let estimate = self.anchors.get(id).map_or(before, |anchor| anchor.time_at(clocks));
            let time = estimate.max(before).min(reached.saturating_add(TOLERANCE));
            let anchor = Anchor::new(*clocks, time, self.slip);
            self.anchors.insert(*id, Anchor { lag: reached.saturating_sub(anchor.time_at(last)), ..anchor });
        }

        let passed = reached.saturating_sub(before);
        let budget = self.budget.saturating_add(passed / BUDGET_PARTS);
        // The new anchors may be apart by `passed`, which includes any wait for a distant voter. The budget must be able to cover that
        // and the drift that is assumed on top. Otherwise one round that waits would make all later ones wait.
        let budget_max = SLIP_STEP.saturating_add(passed.saturating_mul(2));
        self.budget = budget.saturating_sub(shortfall).min(budget_max);
        self.follow_date(readings, passed);
        slip <= SLIP_STEP
    }

    /// Sets the anchor of a learner whose reading has missed its round. Under a steady load, a distant learner misses every round.
    ///
    /// The learner read its clocks after it had received `sent`, so an anchor at that time runs ahead of no right clock. An anchor at
    /// the present time would be ahead by the delay of the response.
    pub(super) fn anchor_late(&mut self, id: NodeId, sent: &TimeRecord, clocks: ClockReading) {
        let anchor = Anchor::new(clocks, sent.confirmed, sent.slip);
        self.anchors.insert(id, Anchor { lag: self.time.saturating_sub(sent.confirmed), ..anchor });
    }

    /// Returns the time for entries whose commands arrived before the last round began.
    pub(super) fn stamp(&mut self) -> Duration {
        self.stamped = self.time;
        self.time
    }

    pub(super) fn date(&self) -> Duration {
        self.date
    }

    /// The record to send to a member.
    pub(super) fn record_for(&self, id: NodeId, term: u64) -> TimeRecord {
        let anchor = self.anchors.get(&id).copied();
        let is_idle = self.time > self.stamped.saturating_add(IDLE_AFTER);
        TimeRecord { term, confirmed: self.time, date: self.date, slip: self.slip, anchor, is_idle }
    }

    /// Forgets the members that have left.
    pub(super) fn retain(&mut self, is_member: impl Fn(&NodeId) -> bool) {
        self.anchors.retain(|id, _| is_member(id));
    }

    /// The time that a majority has reached, and by how much the right clocks may be ahead of it.
    fn measure(&self, readings: &Readings) -> (Duration, Duration) {
        let estimate =
            |id, clocks: &ClockReading| self.anchors.get(&id).map(|anchor| (anchor.time_at(clocks), anchor));
        let (reached, _) = readings.majority(|id, (_, last)| {
            estimate(id, last).map_or(self.time, |(time, anchor)| time.saturating_sub(self.gain_max(anchor)))
        });
        let (_, unpassed) = readings.majority(|id, (first, _)| {
            estimate(id, first).map_or(Duration::MAX, |(time, anchor)| time.saturating_add(self.lag(anchor)))
        });
        let reached = reached.max(self.time);
        (reached, unpassed.saturating_sub(reached).saturating_sub(TOLERANCE).min(SLIP_UNKNOWN))
    }

    /// By how much a right clock may have gained on the stamps since its anchor was set.
    fn gain_max(&self, anchor: &Anchor) -> Duration {
        let slip = self.slip.saturating_sub(anchor.slip);
        let unobserved = self.stamped.saturating_sub(anchor.time).saturating_add(slip);
        slip.saturating_add(unobserved / DRIFT_PARTS)
    }

    /// By how much the estimate of a right clock may have been behind the time in the last round.
    fn lag(&self, anchor: &Anchor) -> Duration {
        let unobserved = self.time.saturating_sub(anchor.time).saturating_sub(anchor.lag);
        anchor.lag.saturating_add(unobserved / DRIFT_PARTS)
    }

    /// Moves the time a little towards the wall clocks of a majority, after it has advanced by `passed`.
    fn follow_date(&mut self, readings: &Readings, passed: Duration) {
        let (one, other) = readings.majority(|_, (_, last)| last.wall);
        let nearest = |time: Duration| time.max(one.min(other)).min(one.max(other));
        self.date = nearest(self.date.saturating_add(passed));
        let (time, aim) = (self.time, nearest(self.time));
        let step = aim.abs_diff(time).min(passed / CORRECTION_PARTS);
        let times = self.anchors.values_mut().map(|anchor| &mut anchor.time).chain([&mut self.time]);
        for moved in times {
            *moved = if aim > time { moved.saturating_add(step) } else { moved.saturating_sub(step) };
        }
    }
}

impl Readings {
    /// The greatest value that a majority of the voters has reached, and the least one that a majority has not passed. Both are the
    /// median if all have responded. They are the minimum and the maximum if the quorum rule has let a minority suffice.
    ///
    /// This is not a Raft quorum. It outvotes wrong clocks, so each voter counts once under every quorum rule. The round has checked
    /// before that the responding voters are a quorum.
    fn majority(
        &self,
        value: impl Fn(NodeId, &(ClockReading, ClockReading)) -> Duration,
    ) -> (Duration, Duration) {
        let voters = self.members.iter().filter(|(id, _)| self.voters.contains(id));
        let mut sorted: Vec<Duration> = voters.map(|(id, clocks)| value(*id, clocks)).collect();
        sorted.sort_unstable();
        let majority = majority(self.voters.len()).min(sorted.len());
        let at = |position: usize| sorted.get(position).copied().unwrap_or_default();
        (at(sorted.len() - majority), at(majority.saturating_sub(1)))
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::SmallRng;
    use rand::{RngExt as _, SeedableRng as _};

    use super::*;

    const DATE: Duration = Duration::from_secs(1_800_000_000);

    /// Voters whose leader is driven by hand.
    struct Voters {
        now: Duration,
        /// The clocks of each voter, and their rate in thousandths.
        clocks: Vec<(ClockReading, u32)>,
        records: BTreeMap<NodeId, TimeRecord>,
        leader: Option<Stopwatch>,
        term: u64,
        /// The true time of each stamp, and its value.
        stamps: Vec<(Duration, Duration)>,
    }

    impl Voters {
        fn new(count: usize) -> Self {
            let clocks = ClockReading { boot: Some(1), monotonic: Duration::ZERO, wall: DATE };
            let (now, records, leader, term, stamps) = Default::default();
            Self { now, clocks: vec![(clocks, 1000); count], records, leader, term, stamps }
        }

        fn pass(&mut self, time: Duration) {
            self.now += time;
            for (clocks, rate) in &mut self.clocks {
                let counted = time * *rate / 1000;
                (clocks.monotonic, clocks.wall) = (clocks.monotonic + counted, clocks.wall + counted);
            }
        }

        fn readings(&self, responding: &[NodeId]) -> Readings {
            let read = |id: &NodeId| (*id, (self.clocks[*id as usize].0, self.clocks[*id as usize].0));
            let members = responding.iter().map(read).collect();
            Readings { voters: (0..self.clocks.len() as u64).collect(), members }
        }

        fn round(&mut self, responding: &[NodeId], stamps: bool) {
            let readings = self.readings(responding);
            if let Some(leader) = &mut self.leader {
                for id in responding {
                    let sent = leader.record_for(*id, self.term);
                    let kept = self.records.get(id).and_then(|record| record.anchor);
                    self.records.insert(*id, TimeRecord { anchor: sent.anchor.or(kept), ..sent });
                    leader.adopt(*id, &self.records[id]);
                }
            }
            let is_new = self.leader.is_none();
            let leader = self.leader.get_or_insert_with(|| {
                self.term += 1;
                let records = self.records.clone().into_iter().filter(|(id, _)| responding.contains(id));
                let stamped = self.stamps.last().map_or(Duration::ZERO, |(_, stamp)| *stamp);
                Stopwatch::resume(&records.collect(), &readings, stamped)
            });
            if leader.advance(&readings) && stamps && !is_new {
                self.stamps.push((self.now, leader.stamp()));
            }
        }
    }

    /// Two of three voters have rebooted, or have no boot id. Their dates step by two hours while one second passes.
    #[test]
    fn a_leader_does_not_count_a_step_that_the_members_have_seen() {
        const SECOND: Duration = Duration::from_secs(1);
        for (before, after) in [(Some(1), Some(2)), (None, None)] {
            let mut voters = Voters::new(3);
            voters.clocks[1..].iter_mut().for_each(|(clocks, _)| clocks.boot = before);
            (0..2).for_each(|_| voters.round(&[0, 1, 2], true));
            voters.pass(SECOND);
            for id in [1, 2] {
                let clocks = &mut voters.clocks[id as usize].0;
                (clocks.boot, clocks.wall) = (after, clocks.wall + 7200 * SECOND);
                let anchor = Some(Anchor::new(*clocks, DATE + SECOND, Duration::ZERO));
                let record = TimeRecord { anchor, ..voters.records[&id] };
                voters.leader.as_mut().unwrap().discount_step(id, &record, clocks);
            }
            (0..2).for_each(|_| voters.round(&[0, 1, 2], true));
            assert!(
                voters.stamps.last().unwrap().1.abs_diff(DATE + SECOND) < SECOND / 10,
                "{:?}",
                voters.stamps
            );
        }
    }

    /// Returns how far the time advances in ten seconds with a round every 10 ms, and how many rounds wait for voter 2, which is distant.
    fn run_beside_distant_voter(near_rate: u32) -> (Duration, usize) {
        let mut voters = Voters::new(3);
        voters.round(&[0, 1, 2], false);
        voters.clocks[1].1 = near_rate;
        let mut waits = 0;
        for _ in 0..1000 {
            voters.pass(Duration::from_millis(10));
            if voters.leader.as_ref().unwrap().is_settled_by(&voters.readings(&[0, 1])) {
                voters.round(&[0, 1], true);
            } else {
                waits += 1;
                voters.round(&[0, 1, 2], true);
            }
        }
        (voters.stamps.last().unwrap().1 - DATE, waits)
    }

    #[test]
    fn frequent_rounds_do_not_follow_a_slow_clock_that_responds_first() {
        for rate in [0, 500, 917] {
            let (passed, _) = run_beside_distant_voter(rate);
            let loss = Duration::from_secs(10).saturating_sub(passed);
            assert!(loss <= Duration::from_millis(100), "{loss:?} at rate {rate}");
        }
    }

    #[test]
    fn ordinary_drift_lets_no_round_wait_for_a_distant_voter() {
        for rate in [999, 1000, 1001] {
            assert_eq!(run_beside_distant_voter(rate).1, 0, "at rate {rate}");
        }
    }

    /// Its old anchor is discounted, so the time would stand still in a round that ended with it.
    #[test]
    fn a_voter_that_returns_settles_no_round() {
        let mut voters = Voters::new(3);
        (0..2).for_each(|_| voters.round(&[0, 1, 2], false));
        voters.pass(Duration::from_secs(2));
        voters.round(&[0, 2], true);
        voters.pass(Duration::from_millis(10));
        assert!(!voters.leader.as_ref().unwrap().is_settled_by(&voters.readings(&[0, 1])));
    }

    /// Slews the clock of voter 1 for `slew`, and returns when a round last waited for voter 2, which is distant.
    fn last_wait_after_slew(slew: Duration, rate: u32, round_trip: Duration, pause: Duration) -> Duration {
        let mut voters = Voters::new(3);
        voters.round(&[0, 1, 2], false);
        let mut last_wait = Duration::ZERO;
        while voters.now < Duration::from_secs(800) {
            voters.clocks[1].1 = if voters.now < slew { rate } else { 1000 };
            voters.pass(pause);
            let mut readings = voters.readings(&[0, 1]);
            if !voters.leader.as_ref().unwrap().is_settled_by(&readings) {
                last_wait = voters.now;
                voters.pass(round_trip / 2);
                readings.members.extend(voters.readings(&[2]).members);
                voters.pass(round_trip / 2);
                readings.members.get_mut(&0).unwrap().1 = voters.clocks[0].0;
            }
            voters.leader.as_mut().unwrap().advance(&readings);
        }
        last_wait
    }

    #[test]
    fn rounds_stop_waiting_for_a_distant_voter_after_a_slew_has_ended() {
        const SLEW: Duration = Duration::from_secs(20);
        for millis in [[60, 10], [60, 100], [120, 10], [400, 100]] {
            let [round_trip, pause] = millis.map(Duration::from_millis);
            for rate in [0, 917, 1083] {
                let last_wait = last_wait_after_slew(SLEW, rate, round_trip, pause);
                let expected = SLEW / 2..SLEW + (round_trip + pause + SLIP_STEP) * BUDGET_PARTS;
                assert!(expected.contains(&last_wait), "{last_wait:?} with {millis:?} at rate {rate}");
            }
        }
    }

    #[test]
    fn a_delayed_response_puts_no_learner_ahead() {
        let (mut voters, delay) = (Voters::new(1), Duration::from_secs(1));
        voters.round(&[0], true);
        let (sent, clocks) = (voters.leader.as_ref().unwrap().record_for(9, 1), voters.clocks[0].0);
        voters.pass(delay);
        voters.round(&[0], true);
        let leader = voters.leader.as_mut().unwrap();
        leader.anchor_late(9, &sent, clocks);
        let anchor = leader.record_for(9, 1).anchor.unwrap();
        assert_eq!((anchor.time_at(&voters.clocks[0].0), anchor.lag), (DATE + delay, delay));
    }

    /// A minority of the clocks does anything. The others are slewed, and their dates are corrected while their machines run.
    #[test]
    fn no_two_stamps_are_further_apart_than_the_fastest_right_clock_says() {
        // The last three have a lagging anchor, an old one, and a member without one.
        for seed in (0..300).chain([922, 4693, 10_395]) {
            let mut random = SmallRng::seed_from_u64(seed);
            let count = [3, 3, 5][seed as usize % 3];
            let mut voters = Voters::new(count);
            for _ in 0..300 {
                let (id, span) = (
                    random.random_range(0..count),
                    Duration::from_millis(10_u64.pow(random.random_range(0..7))),
                );
                let (is_wrong, (clocks, rate)) = (id < count / 2, &mut voters.clocks[id]);
                match random.random_range(0..10) {
                    0 if is_wrong => clocks.monotonic += span,
                    1 if is_wrong => *rate = [0, 500, 1000, 3000][random.random_range(0..4)],
                    2 if is_wrong => {
                        clocks.wall = if random.random() { clocks.wall + span } else { clocks.wall - span }
                    }
                    3 if is_wrong => clocks.boot = Some(random.random()),
                    0 | 1 => *rate = [917, 1000, 1083][random.random_range(0..3)],
                    2 => clocks.wall += span,
                    4 => voters.leader = None,
                    5 => voters.pass(span),
                    _ => {
                        let mut responding: Vec<NodeId> = (0..count as u64).collect();
                        for _ in 0..random.random_range(0..=count / 2) {
                            responding.swap_remove(random.random_range(0..responding.len()));
                        }
                        (0..random.random_range(1..4))
                            .for_each(|_| voters.round(&responding, random.random()));
                    }
                }
            }
            // The stamp that lags most is the worst start for a lease.
            let gain = |(now, stamp): &(Duration, Duration)| stamp.as_secs_f64() - now.as_secs_f64() * 1.094;
            let mut least = f64::MAX;
            for stamp in &voters.stamps {
                least = least.min(gain(stamp));
                assert!(gain(stamp) - least < 0.1, "seed {seed}: {} s early", gain(stamp) - least);
            }
        }
    }

    #[test]
    fn the_time_follows_the_date_of_a_majority_by_one_percent() {
        let after_100_s = |offsets: [i64; 3]| {
            let mut voters = Voters::new(3);
            voters.round(&[0, 1, 2], false);
            for ((clocks, _), offset) in voters.clocks.iter_mut().zip(offsets) {
                clocks.wall = Duration::from_millis((DATE.as_millis() as i64 + offset) as u64);
            }
            voters.pass(Duration::from_secs(100));
            voters.round(&[0, 1, 2], true);
            (voters.stamps[0].1 - DATE).as_millis()
        };
        assert_eq!(after_100_s([0, 0, 9_000_000]), 100_000);
        assert_eq!(after_100_s([0, 9_000_000, 9_000_000]), 101_000);
        assert_eq!(after_100_s([0, -9_000_000, -9_000_000]), 99_000);
        assert_eq!(after_100_s([300; 3]), 100_300);
    }
}
