//! Keeps leadership with a member that is fit for it.

use std::time::Duration;

use tokio::time::{Instant, timeout};

use crate::inner::Inner;
use crate::peers::fitness::{Flaw, Flaws, Grade};

/// Interval at which a node looks at its own flaws. Writes can fail until it has handed over.
const CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// Maximum interval at which a leader asks for the flaws of the others.
const ASK_INTERVAL_MAX: Duration = Duration::from_millis(500);
/// Pause after a handover that failed. Writes wait during each attempt, so it doubles each time.
const PAUSE_MIN: Duration = Duration::from_secs(5);
/// Maximum pause after such a handover.
const PAUSE_MAX: Duration = Duration::from_secs(80);

impl Inner {
    /// Keeps the flaws of all members current, and hands leadership over while this node has any. Runs until it stops.
    pub(crate) async fn keep_fit(&self) {
        tokio::join!(self.watch_members(), self.watch_own_flaws());
    }

    async fn watch_members(&self) {
        // The library hands over to a preferred voter after some election timeouts. Its flaws must be known by then.
        let interval = ASK_INTERVAL_MAX.min(self.options.election_max);
        while timeout(interval, self.stopping()).await.is_err() {
            self.ask_members(self.options.election_max).await;
            self.tell_standings();
        }
    }

    async fn watch_own_flaws(&self) {
        let (mut next, mut pause, mut logged) = (Instant::now(), PAUSE_MIN, self.fitness.own());
        while timeout(CHECK_INTERVAL, self.stopping()).await.is_err() {
            let own = self.fitness.own();
            if own != logged && !own.has(Flaw::Stopping) {
                log(&own);
                logged = own.clone();
            }
            if own.grade() > Grade::Unable {
                self.succeed_removed_leader().await;
            }
            // The library decides for a log-only leader, and a node that stops hands over itself.
            if own.grade() == Grade::Fit || own.has(Flaw::LogOnly) || own.has(Flaw::Stopping) {
                (next, pause) = (Instant::now(), PAUSE_MIN);
            } else if Instant::now() >= next {
                next = match self.hand_over().await {
                    Some(false) => {
                        let doubled = pause.saturating_mul(2).min(PAUSE_MAX);
                        Instant::now() + std::mem::replace(&mut pause, doubled)
                    }
                    _ => Instant::now() + ASK_INTERVAL_MAX,
                };
            }
        }
    }

    /// Campaigns at once if this node has replaced the leader as the only voter. That leader could hand over only after its
    /// removal, and this node refuses its requests from then on.
    async fn succeed_removed_leader(&self) {
        let (members, leader) =
            (self.shared.members(), self.leader.borrow().as_ref().map(|leader| leader.id));
        let is_removed = leader.is_some_and(|id| members.tombstones.contains_key(&id));
        if is_removed && members.membership.voter_ids().eq([self.options.id]) {
            // A pre-vote would wait for the lease of that leader. An error means that the node is stopping.
            let _ = self.raft.trigger().elect(false).await;
        }
    }
}

fn log(own: &Flaws) {
    match own.grade() {
        Grade::Fit => tracing::info!("this node is fit to lead again"),
        _ => tracing::warn!(reason = %own, "this node is not fit to lead"),
    }
}
