//! Keeps leadership with a member that is fit for it.

use std::time::Duration;

use tokio::time::{Instant, timeout};

use crate::inner::Inner;
use crate::peers::fitness::{Flaw, Flaws, Grade};

/// Maximum interval at which a node looks at its own flaws, and a leader asks for those of the others.
const INTERVAL_MAX: Duration = Duration::from_millis(500);
/// Pause after a handover that failed. Writes wait during each attempt, so it doubles each time.
const PAUSE_MIN: Duration = Duration::from_secs(5);
/// Maximum pause after such a handover.
const PAUSE_MAX: Duration = Duration::from_secs(80);

impl Inner {
    /// Keeps the flaws of all members current, and hands leadership over while this node has any. Runs until it stops.
    pub(crate) async fn keep_fit(&self) {
        // The library hands over to a preferred voter after some election timeouts. Its flaws must be known by then.
        let interval = INTERVAL_MAX.min(self.options.election_max);
        let (mut next, mut pause, mut logged) = (Instant::now(), PAUSE_MIN, self.fitness.own());
        while timeout(interval, self.stopping()).await.is_err() {
            let own = self.fitness.own();
            if own != logged && !own.has(Flaw::Stopping) {
                log(&own);
                logged = own.clone();
            }
            // The library decides for a log-only leader, and a node that stops hands over itself.
            if own.grade() == Grade::Fit || own.has(Flaw::LogOnly) || own.has(Flaw::Stopping) {
                (next, pause) = (Instant::now(), PAUSE_MIN);
            } else if Instant::now() >= next && self.hand_over().await == Some(false) {
                (next, pause) = (Instant::now() + pause, pause.saturating_mul(2).min(PAUSE_MAX));
            }
            self.ask_members(self.options.election_max).await;
            self.tell_standings();
        }
    }
}

fn log(own: &Flaws) {
    match own.grade() {
        Grade::Fit => tracing::info!("this node is fit to lead again"),
        _ => tracing::warn!(reason = %own, "this node is not fit to lead"),
    }
}
