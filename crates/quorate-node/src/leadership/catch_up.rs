//! Finds the members that do not catch up with this leader, because their link or disk is slower than the writes.
//!
//! A lag in entries does not show that: ten entries may be ten megabytes. So this measures rounds, as for a new server (thesis §4.2.1).
//! A round ends when the member has the entries that the leader had at its start.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

/// Election timeouts after which a round that gets no shorter shows that its member falls behind.
const CATCH_UP_TIMEOUTS: u32 = 60;

/// The current round of each member `M`.
#[derive(Default)]
pub(crate) struct CatchUpRounds<M>(BTreeMap<M, Round>);

/// The end of a leader's log, and how far a member matches it.
pub(crate) struct CatchUpSample {
    pub(crate) last_index: Option<u64>,
    pub(crate) matched: Option<u64>,
}

#[derive(Clone, Copy)]
struct Round {
    began: Instant,
    last_index: Option<u64>,
    /// The duration of the round before, if that took longer than its own predecessor.
    overrun: Duration,
    previous: Duration,
}

impl<M: Ord> CatchUpRounds<M> {
    /// Records the members that respond, and forgets the others.
    pub(crate) fn sample(&mut self, members: impl IntoIterator<Item = (M, CatchUpSample)>) {
        let before = std::mem::take(&mut self.0);
        for (member, CatchUpSample { last_index, matched }) in members {
            let first = Round {
                began: Instant::now(),
                last_index,
                overrun: Duration::ZERO,
                previous: Duration::ZERO,
            };
            let round = match before.get(&member) {
                None => first,
                Some(round) if matched < round.last_index => *round,
                Some(round) => {
                    let time = round.began.elapsed();
                    let overrun = if time >= round.previous { time } else { Duration::ZERO };
                    Round { previous: time, overrun, ..first }
                }
            };
            self.0.insert(member, round);
        }
    }

    /// Whether the rounds of a member take long, and get no shorter.
    pub(crate) fn falls_behind(&self, member: &M, election_timeout: Duration) -> bool {
        let time = election_timeout.saturating_mul(CATCH_UP_TIMEOUTS);
        self.0
            .get(member)
            .is_some_and(|round| round.overrun >= time || round.began.elapsed() >= time.max(round.previous))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_a_member_that_is_slower_than_the_writes_falls_behind() {
        let mut rounds = CatchUpRounds::default();
        for second in 0..1000 {
            let last = 2000 + 10 * second;
            let members = [(1, last - 30), (2, last.min(15 * second)), (3, 2000 + 5 * second)];
            rounds.sample(
                members.map(|(id, matched)| {
                    (id, CatchUpSample { last_index: Some(last), matched: Some(matched) })
                }),
            );
            if second > 250 {
                let behind = [1, 2, 3].map(|id| rounds.falls_behind(&id, Duration::from_secs(1)));
                assert_eq!(behind, [false, false, true], "after {second} s");
            }
            tokio::time::advance(Duration::from_secs(1)).await;
        }
    }
}
