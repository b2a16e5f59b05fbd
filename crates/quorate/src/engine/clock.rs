//! Sleeps until the replica's deadline, then steps a timeout.

use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use quorate_core::{Failover, Time};

use crate::config::Config;
use crate::engine::state::Engine;
use crate::runtime::AsyncRuntime;
use crate::stats::counting::NotificationName;
use crate::type_config::{RaftTypeConfig, TypeConfigExt};

/// Minimum time between two timeouts. A zero timeout, which the config allows, would otherwise starve the other loops.
const TIMEOUT_SPACING_MIN: Duration = Duration::from_millis(1);

/// The application's switches for the timers.
pub(crate) struct Timers {
    pub(crate) tick: bool,
    pub(crate) heartbeat: bool,
    pub(crate) heartbeats_wait_for_reads: bool,
}

impl Timers {
    pub(crate) fn new(config: &Config) -> Self {
        Self {
            tick: config.enable_tick,
            heartbeat: config.enable_heartbeat,
            heartbeats_wait_for_reads: false,
        }
    }

    /// Whether the timeouts of a leader send heartbeats.
    pub(crate) fn sends_heartbeats(&self) -> bool {
        self.heartbeat && self.tick
    }
}

/// Runs until the node stops.
pub(crate) async fn run<C: RaftTypeConfig>(engine: Arc<Engine<C>>) {
    let mut earliest = Time::ZERO;
    let mut rounds_reported: u64 = 0;
    let mut is_delayed = false;
    let count_rearm = || engine.counting.rearmed(|| engine.look(|state| state.replica.leading().is_some()));
    while let Some(deadline) = engine.arm_clock() {
        let Some(deadline) = deadline else {
            engine.clock_work.wait().await;
            count_rearm();
            continue;
        };
        let deadline = deadline.max(earliest);
        if engine.now() < deadline {
            let mut sleep = pin!(C::sleep_until(engine.instant_of(deadline)));
            // There is an earlier deadline now, or the node stops.
            std::future::poll_fn(|cx| match engine.clock_work.poll(cx) {
                Poll::Ready(()) => {
                    count_rearm();
                    Poll::Ready(())
                }
                Poll::Pending => sleep.as_mut().poll(cx),
            })
            .await;
            if let Some(delay) = delay_after_pause(&engine, deadline).filter(|_| !is_delayed) {
                (earliest, is_delayed) = (engine.now() + delay, true);
            }
        }
        if engine.now() >= earliest {
            engine.counting.notification(NotificationName::Tick);
            let random = random::<C>();
            let (now, rounds) = engine.step(|state, now| {
                if state.replica.leading().is_none() && state.replica.deadline().is_some_and(|due| due <= now)
                {
                    engine.counting.notification(NotificationName::ElectionDeadlineReached);
                }
                // If the log loop hangs in a purge, writes stay in the inbox. The replica must see them to notice that its store hangs.
                state.enter_inbox(&engine);
                state.replica.timeout(now, random);
                (now, state.replica.heartbeat_rounds())
            });
            (earliest, is_delayed) = (now + TIMEOUT_SPACING_MIN, false);
            for _ in rounds_reported..rounds {
                engine.recording.tell(|recorder| recorder.increment_heartbeat());
            }
            rounds_reported = rounds;
        }
    }
}

/// The time by which a quick failover delays a campaign, if the timer for `deadline` has fired more than a heartbeat interval late.
///
/// This process was paused then, and the leader's heartbeats may wait unread in its sockets. Followers that were paused together would grant
/// each other's pre-votes, and depose a healthy leader. A timeout is delayed only once, so that a node whose timers are always late still
/// campaigns.
fn delay_after_pause<C: RaftTypeConfig>(engine: &Engine<C>, deadline: Time) -> Option<Duration> {
    let now = engine.now();
    engine.look(|state| {
        let (replica, heartbeat) = (&state.replica, state.replica.options().heartbeat_interval);
        let is_quick = replica.failover() != Failover::AfterTimeout && replica.leading().is_none();
        (is_quick && now > deadline + heartbeat && replica.is_due_before(Some(now))).then_some(heartbeat)
    })
}

/// A new random number. Call this outside the lock.
pub(crate) fn random<C: RaftTypeConfig>() -> u64 {
    C::AsyncRuntime::random_u64()
}
