//! Finds the members that do not catch up with this leader, because their link or disk is slower than the writes.
//!
//! A lag in entries does not show that: ten entries may be ten megabytes. So this measures rounds, as for a new server (thesis §4.2.1).
//! A round ends when the member has the entries that the leader had at its start.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

use crate::api::member::NodeId;

#[derive(Default)]
pub(super) struct CatchUpRounds(BTreeMap<NodeId, Round>);

#[derive(Clone, Copy)]
struct Round {
    began: Instant,
    last_index: Option<u64>,
    /// The duration of the round before, if that took longer than its own predecessor.
    overrun: Duration,
    previous: Duration,
}

impl CatchUpRounds {
    /// Records the end of the leader's log and the match index of each member that responds. Forgets the other members.
    pub(super) fn sample(
        &mut self,
        last_index: Option<u64>,
        members: impl Iterator<Item = (NodeId, Option<u64>)>,
    ) {
        let first =
            Round { began: Instant::now(), last_index, overrun: Duration::ZERO, previous: Duration::ZERO };
        let next = |round: Round, matched| {
            if matched < round.last_index {
                return round;
            }
            let time = round.began.elapsed();
            Round {
                previous: time,
                overrun: if time >= round.previous { time } else { Duration::ZERO },
                ..first
            }
        };
        let rounds =
            members.map(|(id, matched)| (id, self.0.get(&id).map_or(first, |round| next(*round, matched))));
        self.0 = rounds.collect();
    }

    /// The members whose rounds take this long, and get no shorter.
    pub(super) fn longer_than(&self, time: Duration) -> Vec<NodeId> {
        let is_long =
            |round: &Round| round.overrun >= time || round.began.elapsed() >= time.max(round.previous);
        self.0.iter().filter(|(_, round)| is_long(round)).map(|(id, _)| *id).collect()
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
            rounds.sample(Some(last), members.into_iter().map(|(id, matched)| (id, Some(matched))));
            if second > 250 {
                assert_eq!(rounds.longer_than(Duration::from_secs(60)), [3], "after {second} s");
            }
            tokio::time::advance(Duration::from_secs(1)).await;
        }
    }
}
