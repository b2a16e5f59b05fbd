//! The workload `clocks`: holds the cluster's time to the promises of [`quorate_node::Time`].
//!
//! The acts of `server` are far apart, and most of them excuse a late lease. Here, some locks are held at every moment: the next
//! holder takes each one as soon as any member shows it as free. All times are the true ones of the simulated world.

mod holders;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_check::rng::SeededRng;
use quorate_node::monitoring::{Alarm, Role};
use quorate_node::testing::{Program, TestCluster};
use quorate_node::{AlarmKind, NodeId};
use quorate_server::machine::{Command, KeyValue};

use quorate_check::{Run, Tally};

use self::holders::Holders;
use crate::promise::{Promise, Trouble, Violation, broken, fail};
use crate::simulation::events;

const ACTS: usize = 14;

/// Interval at which the locks are looked at.
const STEP: Duration = Duration::from_millis(50);

/// Longest time for an election, and for a member to catch up.
const RECOVERY_MAX: Duration = Duration::from_secs(30);

/// What a change of the leader may cost beyond its duration: with right clocks, and if a wrong or returning one is needed.
const ELECTION_LOSS: Duration = Duration::from_millis(100);
const WRONG_CLOCK_LOSS: Duration = Duration::from_millis(600);

/// A leader whose clock stands still sees that a key is due only when it next reads the other clocks.
const WRONG_LEADER_DELAY: Duration = Duration::from_millis(500);

/// A new leader that needs a voter which has just returned may wait this long for an absent one: two election timeouts.
const ABSENT_VOTER_WAIT: Duration = Duration::from_secs(2);

/// Time in which a new leader commits its first entry, and reads the clocks.
const FIRST_ROUND_MAX: Duration = Duration::from_millis(300);

/// What a stop of all members may cost.
const RESTART_LOSS: Duration = Duration::from_millis(1500);

/// The commands of a stream, and the pause after each.
const STREAM_COMMANDS: u32 = 300;
const STREAM_PAUSE: Duration = Duration::from_millis(5);

/// Sizes of jumps, in milliseconds.
const JUMPS: [i64; 4] = [700, 8000, 120_000, 7_200_000];

/// One drawn sequence.
struct Sequence {
    cluster: TestCluster<KeyValue>,
    rng: SeededRng,
    holders: Holders,
    acts: Vec<String>,
    /// The minority whose clocks may do anything.
    wrong: BTreeSet<NodeId>,
    has_slews: bool,
    clocks: BTreeMap<NodeId, Clock>,
    away: BTreeMap<NodeId, Absence>,
    /// The leader that a quorum confirms, and since when.
    leader: Option<(NodeId, Duration)>,
    /// Whether a member has returned since a leader was last seen.
    has_returned: bool,
    cold_start: Option<ColdStart>,
}

/// The last start of all members.
#[derive(Clone, Copy)]
struct ColdStart {
    first_round_end: Duration,
    downtime: Duration,
}

#[derive(Clone, Copy)]
struct Clock {
    rate_permille: u32,
    offset_ms: i64,
    /// What its rate has added to the date so far.
    drift_ms: f64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Absence {
    Killed,
    PoweredOff,
    Halted,
    Cut,
}

pub(crate) fn simulate(Run { seed, .. }: &Run, tally: &mut Tally) -> Result<(), Trouble> {
    let mut rng = SeededRng(*seed);
    let size = if rng.chance(1, 5) { 5 } else { 3 };
    let cluster = TestCluster::start(
        *seed,
        size,
        Program::new(KeyValue::default).heartbeat(Duration::from_millis(100)),
    );
    let (first, has_slews) = (rng.below(size), rng.chance(1, 3));
    let wrong =
        (0..if rng.chance(2, 3) { size / 2 } else { 0 }).map(|more| (first + more) % size + 1).collect();
    let clocks =
        (1..=size).map(|id| (id, Clock { rate_permille: 1000, offset_ms: 0, drift_ms: 0.0 })).collect();
    let holders = Holders::new(&mut rng, has_slews);
    let mut sequence = Sequence {
        cluster,
        rng,
        holders,
        acts: Vec::new(),
        wrong,
        has_slews,
        clocks,
        away: BTreeMap::new(),
        leader: None,
        has_returned: false,
        cold_start: None,
    };
    let result = sequence.play();
    tally.add("locks taken", sequence.holders.taken());
    events::hash(&sequence.acts);
    let (wrong, acts) = (&sequence.wrong, sequence.acts.join("\n  "));
    result.or_else(|Violation(promise, what)| {
        broken(promise, format!("{what}\n  wrong clocks: {wrong:?}\n  {acts}"))
    })
}

impl Sequence {
    fn play(&mut self) -> Result<(), Violation> {
        self.pass(Duration::from_secs(2))?;
        for _ in 0..ACTS {
            match self.rng.below(15) {
                0..3 => self.change_wrong_clock(),
                3 => self.slew(),
                4 => self.correct_dates()?,
                5 => self.transfer()?,
                6 => self.stop_all()?,
                7 => self.bring_back_all(),
                8 => self.jump_as_leader()?,
                9 => self.swap_beside_slow_clock()?,
                10 => self.stamp_often()?,
                _ => self.replace_absent(),
            }
            let time = self.pick([0, 200, 1000, 3000, 8000]);
            self.pass(Duration::from_millis(time))?;
        }
        self.check_alarm()
    }

    fn change_wrong_clock(&mut self) {
        let Some(&id) = self.rng.pick(&Vec::from_iter(self.wrong.clone())) else { return };
        match self.rng.below(5) {
            0 | 1 => self.jump(id),
            2 => self.step_dates(&[id]),
            _ => {
                let rate = self.pick([0, 0, 500, 1000, 3000]);
                self.set_rate(id, rate);
            }
        }
    }

    fn jump(&mut self, id: NodeId) {
        let jump = Duration::from_millis(self.pick(JUMPS).unsigned_abs());
        self.note(format_args!("the monotonic clock of {id} jumps by {jump:?}"));
        self.cluster.advance_monotonic_clock(id, jump);
    }

    fn slew(&mut self) {
        for id in self.cluster.ids() {
            if self.has_slews && self.rng.chance(2, 3) {
                let rate = self.pick([917, 1000, 1083]);
                self.set_rate(id, rate);
            }
        }
    }

    /// Steps the wall clocks of a majority or of all, as an operator does who finds that they were wrong.
    fn correct_dates(&mut self) -> Result<(), Violation> {
        self.recover()?;
        let ids = self.cluster.ids().into_iter().skip(self.pick([0, 1])).collect::<Vec<_>>();
        self.step_dates(&ids);
        self.pass(Duration::from_millis(1200))
    }

    fn transfer(&mut self) -> Result<(), Violation> {
        self.recover()?;
        for _ in 0..self.pick([1, 6]) {
            let to = 1 + self.rng.below(self.clocks.len() as u64);
            self.transfer_to(to)?;
        }
        Ok(())
    }

    fn transfer_to(&mut self, to: NodeId) -> Result<(), Violation> {
        let begun = self.cluster.elapsed();
        self.note(format_args!("transfer to {to}"));
        drop(self.cluster.run(to, async |node| node.transfer_leader(to).await));
        self.holders.excuse(self.cluster.elapsed() - begun);
        self.pass(Duration::from_millis(1500))
    }

    /// A leader's clock jumps just before it stamps a command, so no earlier round has seen the jump.
    fn jump_as_leader(&mut self) -> Result<(), Violation> {
        let Some(&id) = self.wrong.first() else { return Ok(()) };
        self.recover()?;
        self.transfer_to(id)?;
        self.jump(id);
        let command = Command::GrantLease { ttl_ms: 1000, prefix: String::new() };
        self.cluster.spawn(id, |node| async move { drop(node.propose(command).await) });
        Ok(())
    }

    /// A stream of commands leaves little time between two rounds, so each round sees only a small part of a clock's error.
    fn stamp_often(&mut self) -> Result<(), Violation> {
        self.recover()?;
        if let Some(&id) = self.wrong.first() {
            let rate = self.pick([0, 500, 3000]);
            self.set_rate(id, rate);
        }
        let Some((leader, _)) = self.leader else { return Ok(()) };
        self.note(format_args!("{leader} gets a stream of commands"));
        self.cluster.spawn(leader, |node| async move {
            for _ in 0..STREAM_COMMANDS {
                drop(node.propose(Command::GrantLease { ttl_ms: 1000, prefix: String::new() }).await);
                tokio::time::sleep(STREAM_PAUSE).await;
            }
        });
        self.pass(STREAM_PAUSE * STREAM_COMMANDS)
    }

    /// The time falls behind while a slow clock is needed. Then an absent voter, which has not seen that, takes the place of the one
    /// that has, and the slow clock jumps ahead of it.
    fn swap_beside_slow_clock(&mut self) -> Result<(), Violation> {
        let right = Vec::from_iter(self.cluster.ids().into_iter().filter(|id| !self.wrong.contains(id)));
        let (Some(&slow), &[first, second]) = (self.wrong.first(), &*right) else { return Ok(()) };
        self.recover()?;
        self.set_rate(slow, 500);
        self.take_away(first, Absence::Killed);
        self.pass(Duration::from_secs(12))?;
        self.take_away(second, Absence::Killed);
        self.jump(slow);
        self.bring_back(first);
        Ok(())
    }

    /// A cold start. Its time counts, so little is excused.
    fn stop_all(&mut self) -> Result<(), Violation> {
        self.recover()?;
        let (ids, reboots, corrects) = (self.cluster.ids(), self.rng.chance(1, 2), self.rng.chance(1, 3));
        if reboots && corrects {
            self.note(format_args!("all are cut off"));
            ids.iter().for_each(|id| self.cluster.cut(&[*id]));
            self.step_dates(&ids);
            // The leader does not know at once that it has no quorum.
            self.holders.excuse(Duration::from_millis(1200));
            self.pass(Duration::from_millis(1200))?;
            self.cluster.heal();
        }
        let (absence, time) =
            (if reboots { Absence::PoweredOff } else { Absence::Killed }, self.pick([1, 6, 25, 400]));
        ids.iter().for_each(|id| self.take_away(*id, absence));
        if corrects && !reboots {
            self.step_dates(&ids);
        }
        self.advance(Duration::from_secs(time));
        self.change_wrong_clock();
        self.holders.excuse(RESTART_LOSS);
        // The first round of a leader uses the voters that respond at once.
        let late = self.rng.chance(1, 3).then(|| 1 + self.rng.below(ids.len() as u64));
        if late.is_some() && !self.wrong.is_empty() {
            self.holders.excuse(Duration::from_secs(time));
        }
        let first = Vec::from_iter(ids.into_iter().filter(|id| Some(*id) != late));
        first.iter().for_each(|id| self.bring_back(*id));
        if reboots && self.rng.chance(1, 3) {
            self.note(format_args!("all are cut off before an election"));
            first.iter().for_each(|id| self.cluster.cut(&[*id]));
            self.pass(STEP)?;
            let restarts = self.rng.chance(1, 2);
            if restarts {
                first.iter().for_each(|id| self.take_away(*id, Absence::Killed));
            }
            self.step_dates(&first);
            if restarts {
                first.iter().for_each(|id| self.bring_back(*id));
            }
            // A step back may be deducted from the downtime.
            self.holders.excuse(Duration::from_secs(time) + RESTART_LOSS);
            self.pass(Duration::from_millis(1200))?;
            self.cluster.heal();
        }
        self.await_leader()?;
        self.cold_start = Some(ColdStart {
            first_round_end: self.cluster.elapsed() + FIRST_ROUND_MAX,
            downtime: Duration::from_secs(time),
        });
        Ok(())
    }

    /// Takes a member away, often the leader, and mostly brings another one back at the same moment.
    fn replace_absent(&mut self) {
        let any = 1 + self.rng.below(self.clocks.len() as u64);
        let id = self.leader.map(|(id, _)| id).filter(|_| self.rng.chance(1, 3)).unwrap_or(any);
        if self.away.contains_key(&id) {
            return self.bring_back(id);
        }
        let (absence, earlier) = (
            self.pick([Absence::Killed, Absence::PoweredOff, Absence::Halted, Absence::Cut]),
            self.away.clone(),
        );
        self.take_away(id, absence);
        if self.rng.chance(1, 2) {
            self.change_wrong_clock();
        }
        if earlier.len() >= self.clocks.len() / 2 && self.rng.chance(5, 6) {
            earlier.into_keys().take(1).for_each(|id| self.bring_back(id));
        }
    }

    /// Wall clocks that differ raise an alarm. It ends when they are set to one date, regardless of what the cluster's time is.
    fn check_alarm(&mut self) -> Result<(), Violation> {
        self.recover()?;
        self.cluster.ids().into_iter().for_each(|id| self.set_rate(id, 1000));
        for offset in [60_000, 0] {
            for (id, clock) in &mut self.clocks {
                clock.offset_ms = 3_600_000 + i64::from(*id == 1) * offset - clock.drift_ms as i64;
                self.cluster.set_clock(*id, clock.offset_ms);
            }
            self.pass(Duration::from_secs(2))?;
            let leader = self.cluster.leader();
            let alarms = self.cluster.run(leader, async |node| node.status().alarms);
            // The alarm about a clock's rate is of the same kind, and ends later.
            let is_about_dates =
                |alarm: &Alarm| alarm.kind == AlarmKind::ClockDrift && alarm.text.contains("system clock");
            if alarms.iter().any(is_about_dates) != (offset > 0) {
                fail!(Truth, "the wall clocks differ by {offset} ms, and the alarms are {alarms:?}");
            }
        }
        Ok(())
    }

    fn take_away(&mut self, id: NodeId, absence: Absence) {
        self.note(format_args!("{id} is {absence:?}"));
        match absence {
            Absence::Killed => self.cluster.kill(id),
            Absence::PoweredOff => self.cluster.fail_power(id),
            Absence::Halted => self.cluster.halt(id),
            Absence::Cut => self.cluster.cut(&[id]),
        }
        self.away.insert(id, absence);
        // A voter that leaves before the leader's first round is as absent as one that starts late. So the leader counts as new again.
        if let Some(start) = self.cold_start.filter(|start| self.cluster.elapsed() < start.first_round_end) {
            self.leader = None;
            self.has_returned = true;
            if !self.wrong.is_empty() {
                self.holders.excuse(start.downtime);
            }
        }
        if self.leader.take_if(|(leader, _)| *leader == id).is_none() && self.away.len() < self.clocks.len() {
            self.holders.excuse(self.election_loss());
        }
    }

    fn bring_back(&mut self, id: NodeId) {
        self.note(format_args!("{id} is back"));
        match self.away.remove(&id) {
            Some(Absence::Halted) => self.cluster.resume(id),
            Some(Absence::Cut) => {
                self.cluster.heal();
                self.away
                    .iter()
                    .filter(|(_, absence)| **absence == Absence::Cut)
                    .for_each(|(id, _)| self.cluster.cut(&[*id]));
            }
            _ => self.cluster.restart(id),
        }
        self.has_returned = true;
        self.holders.excuse(WRONG_CLOCK_LOSS);
    }

    fn bring_back_all(&mut self) {
        self.away.clone().into_keys().for_each(|id| self.bring_back(id));
    }

    /// Brings all members back, and waits until they have been connected for a while.
    fn recover(&mut self) -> Result<(), Violation> {
        self.bring_back_all();
        let begun = self.cluster.elapsed();
        for id in self.cluster.ids() {
            self.cluster
                .run(id, async |node| node.ready(RECOVERY_MAX).await)
                .map_err(|error| Violation(Promise::Serves, format!("node {id}: {error}")))?;
        }
        self.drift(self.cluster.elapsed() - begun);
        self.holders.excuse(self.cluster.elapsed() - begun);
        self.pass(Duration::from_millis(2500))
    }

    fn await_leader(&mut self) -> Result<(), Violation> {
        let deadline = self.cluster.elapsed() + RECOVERY_MAX;
        while self.leader.is_none() {
            if self.cluster.elapsed() > deadline {
                return broken(Promise::Serves, "no leader after a restart of all");
            }
            self.pass(STEP)?;
        }
        Ok(())
    }

    fn pass(&mut self, time: Duration) -> Result<(), Violation> {
        let end = self.cluster.elapsed() + time;
        while self.cluster.elapsed() < end {
            let begun = self.cluster.elapsed();
            self.cluster.pass(STEP);
            let present: Vec<NodeId> =
                self.cluster.ids().into_iter().filter(|id| !self.away.contains_key(id)).collect();
            // The last leader first, because each question takes a little time.
            let mut asked = self.leader.map(|(id, _)| id).into_iter().chain(present.iter().copied());
            let leader = asked.find(|id| self.cluster.run(*id, async |node| node.role()) == Role::Leader);
            let leader = leader.filter(|_| present.len() > self.clocks.len() / 2);
            if leader != self.leader.map(|(id, _)| id) {
                let wait = ABSENT_VOTER_WAIT * u32::from(self.has_returned && !self.away.is_empty());
                self.leader = leader.map(|id| (id, self.cluster.elapsed() + wait));
                self.holders.excuse((self.election_loss() + wait) * u32::from(leader.is_some()));
            }
            self.has_returned &= leader.is_none();
            let passed = self.cluster.elapsed() - begun;
            self.drift(passed);
            if leader.is_none()
                || present.iter().filter(|id| !self.wrong.contains(id)).count() <= self.clocks.len() / 2
            {
                self.holders.excuse(passed);
            }
            let is_wrong = self.leader.is_some_and(|(id, _)| self.wrong.contains(&id));
            let wake_delay = if is_wrong { WRONG_LEADER_DELAY } else { Duration::ZERO };
            self.holders.step(&mut self.cluster, &present, self.leader, wake_delay)?;
        }
        Ok(())
    }

    /// Lets time pass while no member runs.
    fn advance(&mut self, time: Duration) {
        self.note(format_args!("{time:?} pass"));
        self.cluster.pass(time);
        self.drift(time);
    }

    fn drift(&mut self, time: Duration) {
        for clock in self.clocks.values_mut() {
            clock.drift_ms += time.as_secs_f64() * (f64::from(clock.rate_permille) - 1000.0);
        }
    }

    fn set_rate(&mut self, id: NodeId, permille: u32) {
        self.note(format_args!("the clocks of {id} run at {permille}/1000"));
        self.cluster.set_clock_rate(id, permille);
        self.clocks.entry(id).and_modify(|clock| clock.rate_permille = permille);
    }

    fn step_dates(&mut self, ids: &[NodeId]) {
        let step = self.pick(JUMPS) * self.pick([1, -1]);
        self.note(format_args!("the wall clocks of {ids:?} step by {step} ms"));
        for (id, clock) in self.clocks.iter_mut().filter(|(id, _)| ids.contains(id)) {
            clock.offset_ms += step;
            self.cluster.set_clock(*id, clock.offset_ms);
        }
    }

    fn election_loss(&self) -> Duration {
        if self.wrong.is_empty() { ELECTION_LOSS } else { WRONG_CLOCK_LOSS }
    }

    #[expect(clippy::indexing_slicing, reason = "the number is below the length")]
    fn pick<T: Copy, const N: usize>(&mut self, from: [T; N]) -> T {
        from[self.rng.below(N as u64) as usize]
    }

    fn note(&mut self, act: std::fmt::Arguments<'_>) {
        self.acts.push(format!("{:8.2}  {act}", self.cluster.elapsed().as_secs_f64()));
    }
}
