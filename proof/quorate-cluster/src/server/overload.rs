//! The act `storm`: clients without request ids write more than the links carry, and send each write again when it fails.

use std::time::Duration;

use crate::promise::{Trouble, fail};
use crate::server::http::Request;
use crate::server::store::JSON;
use crate::server::world::World;

const VALUE_BYTES: u32 = 50_000;
/// The patience of a client. The nodes' own timeout is a little shorter.
const PATIENCE: Duration = Duration::from_secs(4);
/// The writes of one wave take this many seconds on a link.
const WAVE_SECONDS: u32 = 10;
const WAVES: u32 = 3;
/// The bandwidths for which the act has an effect, in bytes a second. Below, the least window of a leader outlasts the timeout.
const BANDWIDTHS: std::ops::RangeInclusive<u32> = 800_000..=2_000_000;

impl World {
    /// The last wave must complete what the links carry in a second. The surplus must be refused, and not time out in the log.
    pub(crate) fn storm(&mut self) -> Result<bool, Trouble> {
        let faults = self.faults.borrow().clone();
        let is_only_limit = faults.lag.is_zero() && faults.longest_sync().is_zero();
        if !BANDWIDTHS.contains(&faults.bandwidth) || !is_only_limit || !self.check_progress(0)? {
            return Ok(false);
        }
        let mut voters = self.working_voters();
        if voters.len() != self.awake().len() {
            return Ok(false);
        }
        voters.retain(|number| !self.disk(*number).is_log_only);

        let capacity = (faults.bandwidth / VALUE_BYTES) as usize;
        let (method, path, body) = self.put_value_request("progress", "p".repeat(VALUE_BYTES as usize));
        let mut wave = Vec::new();
        for number in voters.iter().cycle().take(capacity * WAVE_SECONDS as usize) {
            let headers = self.token_header(*number) + JSON;
            wave.push(Request::new(
                self.machine(*number).addresses[0],
                (method, &path, &body),
                &headers,
                PATIENCE,
            ));
        }

        let mut completed = 0;
        let mut late = 0;
        for _ in 0..WAVES {
            let before = self.leader(0)?;
            let answers = self.backend.network().exchange_all(&wave);
            completed = answers.iter().flatten().filter(|answer| answer.status == 200).count();
            // If a preferred voter has taken over, the writes that were forwarded to its predecessor are in doubt, and cannot be refused.
            let is_replaced = before
                .zip(self.leader(0)?)
                .is_some_and(|(before, after)| self.machine(after).priority > self.machine(before).priority);
            for (number, answer) in voters.iter().cycle().zip(&answers) {
                let may_be_in_doubt = is_replaced && before != Some(*number);
                late += usize::from(!answer.as_ref().is_ok_and(|it| it.status != 504 || may_be_in_doubt));
            }
        }
        if late > 2 * capacity {
            fail!(
                Commits,
                "the links carry {capacity} writes a second, and {late} time out instead of being refused"
            );
        }
        if completed < capacity.min(wave.len()) {
            fail!(
                Commits,
                "the links carry {capacity} writes a second, but only {completed} of {} complete",
                wave.len()
            );
        }
        self.tally.add("storm: writes of last waves that completed", completed as u64);
        self.check_progress(0)
    }
}
