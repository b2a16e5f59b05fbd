//! Detects clock drift between the leader and the other voters.
//!
//! Leader leases and elections measure time on several machines. They allow for clocks whose speed differs by 5 %. More happens only where
//! something is broken, such as the clock of a virtual machine.
//!
//! The leader compares the monotonic clock of each voter with its own. The result only raises an alarm, and does not affect cluster
//! time.

use std::collections::BTreeMap;
use std::sync::{Arc, MutexGuard};
use std::time::Duration;

use futures_util::future::join_all;
use quorate::rt::nonpoison::Mutex;
use tokio::time::{Instant, sleep};

use crate::api::member::{Member, NodeId};
use crate::cluster::calls;
use crate::cluster::local_member::LocalMember;
use crate::cluster::peers::Peers;
use quorate_host::Host;

/// Interval at which a leader reads the clocks of the voters.
const INTERVAL: Duration = Duration::from_secs(10);
/// Maximum time for a reading. A slow response says little about the time at which it was written.
const READING_MAX: Duration = Duration::from_millis(100);
/// Minimum time between two readings that are compared.
const SPAN_MIN: Duration = Duration::from_secs(60);

/// Difference in speed, in percent, from which there is an alarm.
const ALARM_PERCENT: f64 = 1.0;

/// The clock of one member.
#[derive(Debug)]
struct PeerClock {
    /// The time here and there at an earlier reading.
    earlier: (Instant, Duration),
    /// How much faster it runs than the clock here, in percent.
    ahead: Option<f64>,
}

impl PeerClock {
    /// The difference in percent, if it is large.
    fn error(&self) -> Option<f64> {
        self.ahead.filter(|ahead| ahead.abs() >= ALARM_PERCENT)
    }

    fn new(here: Instant, there: Duration) -> Self {
        Self { earlier: (here, there), ahead: None }
    }

    fn read(&mut self, here: Instant, there: Duration) {
        let (here_before, there_before) = self.earlier;
        let span = here.saturating_duration_since(here_before);
        // A member counts from its start. If the earlier reading was soon after a start too, a restart need not lower the count.
        let is_restarted = there <= span + READING_MAX;
        match there.checked_sub(there_before).filter(|_| !is_restarted) {
            None => *self = Self::new(here, there),
            Some(passed) if span >= SPAN_MIN => {
                self.ahead = Some((passed.as_secs_f64() / span.as_secs_f64() - 1.0) * 100.0);
                self.earlier = (here, there);
            }
            Some(_) => {}
        }
    }
}

/// The clocks of the other voters, as this leader sees them.
pub(crate) struct ClockDriftMonitor {
    local: Arc<LocalMember>,
    peers: Arc<Peers>,
    clocks: Mutex<BTreeMap<NodeId, PeerClock>>,
}

impl ClockDriftMonitor {
    pub(crate) fn new(local: Arc<LocalMember>, peers: Arc<Peers>) -> Self {
        Self { local, peers, clocks: Mutex::default() }
    }

    /// Reads the clocks of the other voters while this node leads.
    pub(crate) async fn compare(&self) {
        loop {
            sleep(Host::default().paced(INTERVAL)).await;
            let metrics = self.local.metrics();
            if !metrics.state.is_leader() {
                self.lock().clear();
                continue;
            }
            let membership = &metrics.membership_config;
            let others = membership.voter_ids().filter(|id| *id != self.local.id());
            let others = others.filter_map(|id| Some((id, membership.get_node(&id)?)));
            let readings =
                join_all(others.map(async |(id, member)| (id, self.read_clock(id, member).await))).await;
            let mut clocks = self.lock();
            clocks.retain(|id, _| membership.voter_ids().any(|voter| voter == *id));
            for (id, reading) in readings {
                let Some((here, there)) = reading else { continue };
                clocks.entry(id).or_insert_with(|| PeerClock::new(here, there)).read(here, there);
            }
        }
    }

    /// The time here and at another member.
    async fn read_clock(&self, id: NodeId, member: &Member) -> Option<(Instant, Duration)> {
        let begun = Instant::now();
        let there = self.peers.ask::<calls::Uptime>((id, member), (), READING_MAX).await.ok()?;
        Some((begun + begun.elapsed() / 2, there))
    }

    /// The members whose clocks run much faster or slower than the one here, with the difference in percent.
    pub(crate) fn wrong(&self) -> Vec<(NodeId, f64)> {
        self.lock().iter().filter_map(|(id, clock)| Some((*id, clock.error()?))).collect()
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<NodeId, PeerClock>> {
        self.clocks.lock()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_group::{TestGroup, assert_causes, run};

    #[test]
    fn a_clock_is_wrong_while_its_speed_differs() {
        let (begin, second) = (Instant::now(), Duration::from_secs(1));
        let mut clock = PeerClock::new(begin, 1000 * second);
        let mut read = |here: u32, there: u32| {
            clock.read(begin + here * second, there * second);
            clock.error().into_iter().map(f64::round).collect::<Vec<_>>()
        };
        assert!(read(10, 1020).is_empty(), "too short to tell");
        assert_eq!(read(100, 1110), [10.0]);
        assert_eq!(read(150, 1160), [10.0]);
        assert!(read(200, 1210).is_empty(), "it is right again");
        assert_eq!(read(300, 1290), [-20.0]);
        assert!(read(400, 5).is_empty(), "a restart is not a difference");
        assert!(read(500, 105).is_empty());
        assert!(read(610, 107).is_empty(), "nor is one after which the count is higher");
        assert_eq!(read(710, 157), [-50.0]);
    }

    #[test]
    fn a_leader_compares_the_clocks_of_the_voters() {
        run(async |_| {
            let [leader, _second] = TestGroup::voters().await;
            assert_causes(leader.clock_drift.compare(), || {
                leader.clock_drift.lock().get(&2).is_some_and(|clock| clock.ahead.is_some())
            })
            .await;
            assert_eq!(leader.clock_drift.wrong(), []);
        });
    }
}
