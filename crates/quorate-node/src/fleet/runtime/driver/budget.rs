//! How much work a round of the driver takes on.
//!
//! Coalesced heartbeats leave and are answered only between rounds, and the round trip of one takes several rounds on both nodes. With
//! little CPU time, rounds of a fixed size make that longer than a lease. Then all leases of the node end, each group needs a turn and
//! heartbeats of its own, and the rounds stay long. So rounds shrink while they are slow. Large rounds are still the normal case, because
//! they share a frame and a sync among more groups.

use std::time::Duration;

const STEPS_MIN: usize = 8;
const STEPS_MAX: usize = 256;

/// Rounds that should fit into a heartbeat interval.
const ROUNDS_PER_HEARTBEAT: u32 = 4;

/// Rounds of work in progress from which no new work begins.
const QUEUED_ROUNDS_MAX: usize = 4;
/// Interval of the rounds that begin new work regardless.
const ADMISSION_ROUNDS_MAX: u64 = 16;

pub(super) struct Budget {
    steps: usize,
    /// Steps of all kinds in the current round.
    spent: usize,
    rounds: u64,
}

impl Default for Budget {
    fn default() -> Self {
        Self { steps: STEPS_MAX, spent: 0, rounds: 0 }
    }
}

impl Budget {
    /// Maximum steps of a round for each kind of work: callers' requests, messages, results of jobs, durable writes, and turns.
    pub(super) fn steps(&self) -> usize {
        self.steps
    }

    /// Maximum elections in flight. With more, each takes so long that the other voters campaign too, and split the votes.
    pub(super) fn campaigns(&self) -> usize {
        self.steps * 2
    }

    /// Whether a round begins new work, for callers' requests and timers, while this many turns and messages are `queued`.
    ///
    /// An election needs several turns on each voter. If each of them waited behind the timers of thousands of groups, or behind the
    /// commands of all clients, the election would time out and begin again. So new work waits outside. Some rounds take it anyway,
    /// because the messages of faster nodes can keep the queue long.
    pub(super) fn admits(&self, queued: usize) -> bool {
        queued < self.steps * QUEUED_ROUNDS_MAX || self.rounds.is_multiple_of(ADMISSION_ROUNDS_MAX)
    }

    pub(super) fn spend(&mut self) {
        self.spent = self.spent.saturating_add(1);
    }

    /// Whether the current round has done enough for its duration to show the cost of a step.
    pub(super) fn is_busy(&self) -> bool {
        self.spent >= STEPS_MIN
    }

    /// Ends a round that took this `time`, with that of the other tasks that ran after it.
    ///
    /// The budget grows only while the pace of the round shows that a larger one would fit. Otherwise, the idle rounds between two
    /// bursts would restore it, and each burst would begin with a round that is far too long.
    pub(super) fn end_round(&mut self, time: Duration, heartbeat_interval: Duration) {
        if self.is_busy() {
            let target = heartbeat_interval / ROUNDS_PER_HEARTBEAT;
            let fitting = (target.as_nanos().saturating_mul(self.spent as u128)).checked_div(time.as_nanos());
            let fitting = fitting.and_then(|steps| usize::try_from(steps).ok()).unwrap_or(usize::MAX);
            // A busy round exhausts the budget of about two kinds of work.
            let steps = (fitting / 2).clamp(self.steps / 4, self.steps + self.steps / 4);
            self.steps = steps.clamp(STEPS_MIN, STEPS_MAX);
        }
        self.spent = 0;
        self.rounds = self.rounds.wrapping_add(1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs rounds that exhaust the budget of two kinds of work, and returns the duration of the last one.
    fn busy_rounds(budget: &mut Budget, rounds: u32, step_time: Duration) -> Duration {
        (0..rounds).fold(Duration::ZERO, |_, _| {
            let steps = budget.steps() as u32 * 2;
            (0..steps).for_each(|_| budget.spend());
            budget.end_round(step_time * steps, Duration::from_millis(100));
            step_time * steps
        })
    }

    #[test]
    fn the_budget_follows_the_cost_of_a_step_and_idle_rounds_do_not_restore_it() {
        let mut budget = Budget::default();
        assert!(busy_rounds(&mut budget, 3, Duration::from_micros(600)) <= Duration::from_millis(25));
        let steps = budget.steps();
        (0..100).for_each(|_| budget.end_round(Duration::ZERO, Duration::from_millis(100)));
        assert_eq!(budget.steps(), steps);
        busy_rounds(&mut budget, 15, Duration::from_micros(5));
        assert_eq!(budget.steps(), STEPS_MAX);
    }
}
