//! Sleeps until the replica's deadline, then steps a timeout.

use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use quorate_core::Time;

use crate::engine::state::Engine;
use crate::runtime::AsyncRuntime;
use crate::stats::counting::NotificationName;
use crate::type_config::{RaftTypeConfig, TypeConfigExt};

/// Minimum time between two timeouts. A zero timeout, which the config allows, would otherwise starve the other loops.
const TIMEOUT_SPACING_MIN: Duration = Duration::from_millis(1);

/// Runs until the node stops.
pub(crate) async fn run<C: RaftTypeConfig>(engine: Arc<Engine<C>>) {
    let mut earliest = Time::ZERO;
    let mut rounds_reported: u64 = 0;
    while let Some(deadline) = engine.arm_clock() {
        let Some(deadline) = deadline else {
            engine.clock_work.wait().await;
            continue;
        };
        let deadline = deadline.max(earliest);
        if engine.now() < deadline {
            let mut sleep = pin!(C::sleep_until(engine.instant_of(deadline)));
            // There is an earlier deadline now, or the node stops.
            std::future::poll_fn(|cx| match engine.clock_work.poll(cx) {
                Poll::Ready(()) => Poll::Ready(()),
                Poll::Pending => sleep.as_mut().poll(cx),
            })
            .await;
        }
        if engine.look(|state| state.tick_enabled) && engine.now() >= earliest {
            engine.counting.notification(NotificationName::Tick);
            let random = random::<C>();
            let (now, rounds) = engine.step(|state, now| {
                state.replica.timeout(now, random);
                (now, state.replica.heartbeat_rounds())
            });
            earliest = now + TIMEOUT_SPACING_MIN;
            for _ in rounds_reported..rounds {
                engine.recording.tell(|recorder| recorder.increment_heartbeat());
            }
            rounds_reported = rounds;
        }
    }
}

/// A new random number. Call this outside the lock.
pub(crate) fn random<C: RaftTypeConfig>() -> u64 {
    C::AsyncRuntime::random_u64()
}
