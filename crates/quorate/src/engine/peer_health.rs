//! Decides which failed calls to a peer get a warning: one when the peer begins to fail, and one line when it recovers.

/// What a call sends. One kind may fail while the others work, for example if a proxy limits the size of requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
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

#[derive(Default)]
pub(crate) struct PeerHealth {
    /// The failures that got a warning, and have not ended.
    reported: Vec<CallKind>,
    /// No call has succeeded since the last warning, which therefore explains the failures of all kinds.
    is_silent: bool,
}

impl PeerHealth {
    /// Returns whether the failure needs a warning.
    pub(crate) fn failed(&mut self, kind: CallKind) -> bool {
        let is_new = !self.is_silent && !self.reported.contains(&kind);
        if is_new {
            self.reported.push(kind);
            self.is_silent = true;
        }
        is_new
    }

    /// Returns whether the peer has recovered by this success.
    pub(crate) fn succeeded(&mut self, kind: CallKind) -> bool {
        if self.reported.is_empty() {
            return false;
        }
        self.is_silent = false;
        self.reported.retain(|failed| !kind.ends(*failed));
        self.reported.is_empty()
    }
}
