//! Delays before reconnecting to a peer that is down.

use std::time::Duration;

use quorate::AsyncRuntime as _;
use quorate::impls::TokioRuntime;

/// Delays that double from `min` to `max`. Each is shortened at random by up to half, so that nodes that lost a peer at
/// the same moment do not reconnect at the same moment.
pub(crate) fn delays(min: Duration, max: Duration) -> impl Iterator<Item = Duration> + Send + 'static {
    let mut next = min.min(max);
    std::iter::repeat_with(move || {
        let whole = next;
        next = next.saturating_mul(2).min(max);
        jittered(whole)
    })
}

/// The delay after a failed attempt, if attempts have failed for `outage`.
///
/// A delay that doubled could make an outage twice as long. A proxy that restarts for half an election timeout would then hold back
/// the heartbeats of a healthy leader until its followers replace it.
pub(crate) fn delay_after(outage: Duration, min: Duration, max: Duration) -> Duration {
    jittered((outage / 8).max(min).min(max))
}

/// A number that no other process draws. In a simulation, it follows from the seed.
pub(crate) fn random_id() -> u128 {
    (u128::from(TokioRuntime::random_u64()) << 64) | u128::from(TokioRuntime::random_u64())
}

fn jittered(whole: Duration) -> Duration {
    whole.mul_f64(1.0 - f64::from(TokioRuntime::random_u64() as u32) / f64::from(u32::MAX) / 2.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIN: Duration = Duration::from_millis(50);
    const MAX: Duration = Duration::from_secs(1);

    #[test]
    fn delays_double_up_to_the_longest_and_keep_at_least_half() {
        let wholes = [50, 100, 200, 400, 800, 1000, 1000].map(Duration::from_millis);
        for (delay, whole) in delays(MIN, MAX).zip(wholes) {
            assert!(delay <= whole && delay >= whole / 2, "{delay:?} for {whole:?}");
        }
    }

    #[test]
    fn a_delay_adds_little_to_an_outage() {
        for (outage, whole) in [(Duration::ZERO, MIN), (MIN * 8, MIN), (MAX, MAX / 8), (Duration::MAX, MAX)] {
            let delay = delay_after(outage, MIN, MAX);
            assert!(delay >= whole / 2 && delay <= whole, "{delay:?} after {outage:?}");
        }
    }
}
