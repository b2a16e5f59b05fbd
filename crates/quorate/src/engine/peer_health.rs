//! Decides which failed calls to a peer get a warning: one when the peer begins to fail, and one line when it recovers.

use std::collections::BTreeMap;
use std::time::Duration;

/// Time without a failure after which a peer has recovered. Otherwise each lost call on a lossy link would get two lines.
const RECOVERY_TIME: Duration = Duration::from_secs(5);

/// What a call sends. One kind may fail while the others work, for example if a proxy limits the size of requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum CallKind {
    Entries,
    Heartbeat,
    Snapshot,
    Vote,
}

impl CallKind {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Entries => "entries",
            Self::Heartbeat => "heartbeat",
            Self::Snapshot => "snapshot",
            Self::Vote => "vote",
        }
    }

    /// Whether a success of this kind ends a failure of the kind `failed`. A leader requests no more votes, and a peer that accepts
    /// entries needs no snapshot.
    fn ends(self, failed: Self) -> bool {
        failed == self || failed == Self::Vote || (self, failed) == (Self::Entries, Self::Snapshot)
    }
}

/// The failures of a peer since it last worked.
#[derive(Default)]
pub(crate) struct PeerOutage {
    /// The kinds that got a warning, and whether each has worked since its last failure.
    reported: BTreeMap<CallKind, bool>,
    /// No call has succeeded since the last warning, which therefore explains the failures of all kinds.
    is_silent: bool,
    pub(crate) has_panicked: bool,
}

impl PeerOutage {
    /// Returns whether the failure needs a warning.
    pub(crate) fn failed(&mut self, kind: CallKind) -> bool {
        if self.is_silent && !self.reported.contains_key(&kind) {
            return false;
        }
        let is_new = self.reported.insert(kind, false).is_none();
        self.is_silent |= is_new;
        is_new
    }

    /// Returns whether the peer has recovered by this success.
    pub(crate) fn succeeded(&mut self, kind: CallKind, since_failure: Duration) -> bool {
        self.is_silent = false;
        self.reported.iter_mut().for_each(|(failed, works)| *works |= kind.ends(*failed));
        self.is_over(since_failure)
    }

    pub(crate) fn is_over(&self, since_failure: Duration) -> bool {
        since_failure >= RECOVERY_TIME && self.reported.values().all(|works| *works)
    }
}
