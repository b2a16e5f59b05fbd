//! Counts the needless elections of a fleet: the terms that a reset or the restart of a proxy begins in a calm cluster.

use tokio::time::sleep;

use crate::acts::{Act, Verb};
use crate::divergence::application::deployment;
use crate::faults::{SHORT_OUTAGE_MS, outage_ms};
use crate::fleet::checks::{CONNECT_MAX, settled_groups, until};
use crate::fleet::play::Play;
use crate::fleet::record::count;
use crate::promise::{Promise, Verdict, Violation, ensure};
use crate::simulation::events::note;

/// The longest outage of all links that leaders must survive. Followers hold their pre-votes back for three leases, and no longer.
const OUTAGE_MS_MAX: u64 = 2500;

/// The same for the proxy of one node. A leader that accepts no connections may give way after four election timeouts.
const PROXY_OUTAGE_MS_MAX: u64 = 4000;

impl Play<'_> {
    pub(crate) async fn interrupt(&mut self, act: Act) -> Verdict {
        let is_calm = self.is_undisturbed() && deployment(|all| all.defect.is_none());
        let before = if is_calm { Some(self.sum_of_terms().await?) } else { None };
        (self.is_calm, self.balance.is_disturbed) = (false, true);
        self.cluster.interrupt(act).await;
        let Some(before) = before else { return Ok(()) };
        sleep(CONNECT_MAX).await;
        let elections = self.sum_of_terms().await?.saturating_sub(before);
        count("connection faults in a calm cluster", 1);
        count("needless elections", elections);
        self.is_calm = outage_ms(act) <= SHORT_OUTAGE_MS;
        count("needless elections after a long outage", if self.is_calm { 0 } else { elections });
        note(format_args!("{elections} needless elections after {act}"));
        let survived_ms = if act.verb == Verb::RestartProxies { OUTAGE_MS_MAX } else { PROXY_OUTAGE_MS_MAX };
        let has_cause = outage_ms(act) > survived_ms;
        ensure(elections == 0 || has_cause, Promise::Elects, || format!("it causes {elections} elections"))
    }

    /// Asks one voter of each group.
    async fn sum_of_terms(&self) -> Result<u64, Violation> {
        let mut sum = 0;
        for (group, placement) in settled_groups() {
            // The balancer may move the other groups, and their leaders.
            if let Some(voter) = placement.voters.first().filter(|_| placement.copies.is_none()) {
                sum += until(Promise::Serves, async || self.group_status(*voter, group).await).await?.term;
            }
        }
        Ok(sum)
    }
}
