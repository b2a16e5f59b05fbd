//! Points in time, sleeps and deadlines.

use std::cmp::Ordering;
use std::future::{pending, ready};
use std::time::Duration;

use super::{BRIEF, LONG, Suite, waits};
use crate::{AsyncRuntime, Instant};

/// A duration that every clock can distinguish from zero.
const SECOND: Duration = Duration::from_secs(1);

impl<Rt: AsyncRuntime> Suite<Rt> {
    /// Time never runs backwards.
    pub async fn test_instant() {
        let before = Rt::Instant::now();
        Rt::sleep(BRIEF).await;
        let after = Rt::Instant::now();
        assert!(after > before, "time passes in a sleep");
        assert!(before.elapsed() >= after - before, "`elapsed` counts up to the present");
        assert_eq!(
            (before + LONG).elapsed(),
            Duration::ZERO,
            "nothing has elapsed since what is still to come"
        );
    }

    /// Adding and subtracting the same duration changes nothing.
    pub async fn test_instant_arithmetic() {
        let start = Rt::Instant::now();
        assert_eq!(start + SECOND - SECOND, start);
        assert_eq!(start + SECOND + SECOND, start + 2 * SECOND);
        let mut moved = start;
        moved += SECOND;
        assert_eq!(moved, start + SECOND, "`+=` does what `+` does");
        moved -= SECOND;
        assert_eq!(moved, start, "`-=` does what `-` does");
    }

    /// The checked operations agree with the operators, and do not panic outside the range of the clock.
    pub async fn test_instant_checked_arithmetic() {
        let start = Rt::Instant::now();
        let later = start + SECOND;
        assert_eq!((start.checked_add(SECOND), later.checked_sub(SECOND)), (Some(later), Some(start)));
        assert_eq!((later.checked_add(Duration::MAX), start.checked_sub(Duration::MAX)), (None, None));
    }

    /// Points in time are ordered chronologically.
    pub async fn test_instant_ord() {
        let start = Rt::Instant::now();
        let later = start + SECOND;
        assert_eq!((start.cmp(&later), later.cmp(&start)), (Ordering::Less, Ordering::Greater));
        assert_eq!((start.cmp(&start), start.partial_cmp(&later)), (Ordering::Equal, Some(Ordering::Less)));
        assert_eq!((start.max(later), start.min(later)), (later, start));
    }

    /// Subtracting two points returns the duration between them.
    pub async fn test_instant_sub_instant() {
        let start = Rt::Instant::now();
        assert_eq!((start + SECOND) - start, SECOND);
        let same = start;
        assert_eq!(start - same, Duration::ZERO);
    }

    /// The duration since a later point is zero.
    pub async fn test_instant_saturating_duration_since() {
        let start = Rt::Instant::now();
        let later = start + SECOND;
        assert_eq!(later.saturating_duration_since(start), SECOND);
        assert_eq!(start.saturating_duration_since(later), Duration::ZERO);
        assert_eq!(start.saturating_duration_since(start), Duration::ZERO);
    }

    /// A sleep does not end early.
    pub async fn test_sleep() {
        let start = Rt::Instant::now();
        Rt::sleep(BRIEF).await;
        assert!(start.elapsed() >= BRIEF, "a sleep lasts as long as it should");
        assert!(waits(Rt::sleep(LONG)).await, "a sleep makes wait");
    }

    /// A sleep does not end before its deadline. If the deadline has passed, it ends immediately.
    pub async fn test_sleep_until() {
        let deadline = Rt::Instant::now() + BRIEF;
        Rt::sleep_until(deadline).await;
        assert!(Rt::Instant::now() >= deadline, "a sleep lasts until its deadline");
        Rt::sleep_until(deadline).await;
        assert!(waits(Rt::sleep_until(deadline + LONG)).await, "a sleep makes wait");
    }

    /// A timeout does not expire early. A future that completes in time returns its output.
    pub async fn test_timeout() {
        let start = Rt::Instant::now();
        let outcome = Rt::timeout(BRIEF, pending::<()>()).await;
        assert!(outcome.is_err(), "what never ends is given up");
        assert!(start.elapsed() >= BRIEF, "it is not given up early");
        assert_eq!(Rt::timeout(LONG, ready(1)).await.ok(), Some(1));
        assert_eq!(
            Rt::timeout(LONG, Rt::sleep(BRIEF)).await.ok(),
            Some(()),
            "what ends in time is not given up"
        );
    }

    /// Like [`test_timeout`](Self::test_timeout), with a deadline.
    pub async fn test_timeout_at() {
        let deadline = Rt::Instant::now() + BRIEF;
        let outcome = Rt::timeout_at(deadline, pending::<()>()).await;
        assert!(outcome.is_err(), "what never ends is given up");
        assert!(Rt::Instant::now() >= deadline, "it is not given up early");
        assert!(
            Rt::timeout_at(deadline, pending::<()>()).await.is_err(),
            "a deadline may have passed already"
        );
        let far = Rt::Instant::now() + LONG;
        assert_eq!(Rt::timeout_at(far, ready(1)).await.ok(), Some(1));
        assert_eq!(
            Rt::timeout_at(far, Rt::sleep(BRIEF)).await.ok(),
            Some(()),
            "what ends in time is not given up"
        );
    }
}
