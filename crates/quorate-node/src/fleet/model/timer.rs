//! The deadline of a group in cluster time.

use std::time::Duration;

use crate::api::time::Time;

/// Delay of a timer from which its group counts as unhealthy.
const OVERDUE_AFTER: Duration = Duration::from_secs(10);

/// The next thing that a group has to do by itself.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct GroupTimer {
    pub(crate) due: Time,
    pub(crate) kind: TimerKind,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum TimerKind {
    Wake,
    /// Otherwise only a new key removes expired ones, and thousands of idle groups would keep theirs in memory.
    KeyExpiry,
}

impl GroupTimer {
    pub(crate) fn is_overdue(self, now: Option<Time>) -> bool {
        now > Some(self.due + OVERDUE_AFTER)
    }
}
