//! Counts the memory that views of a state keep alive: that of the pairs which were replaced or deleted since.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// The counters of a state. Clones share them. The lock of the state orders their changes.
#[derive(Debug, Clone, Default)]
pub(crate) struct Retention(Arc<RetentionCounters>);

#[derive(Debug, Default)]
struct RetentionCounters {
    /// The revision of the newest view. No view has a pair that was written later, so a key that changes often counts once.
    viewed_revision: AtomicU64,
    /// The size of all removed pairs that a view may have had. It only grows.
    removed_bytes: AtomicU64,
}

/// The counters, as they were when a view was taken.
#[cfg(feature = "http")]
#[derive(Debug, Clone)]
pub(crate) struct ViewRetention {
    retention: Retention,
    removed_before: u64,
}

impl Retention {
    /// The state has dropped data that was written at this revision.
    pub(crate) fn note_removal(&self, revision: u64, bytes: usize) {
        if revision <= self.0.viewed_revision.load(Relaxed) {
            self.0.removed_bytes.fetch_add(bytes as u64, Relaxed);
        }
    }

    #[cfg(feature = "http")]
    pub(crate) fn note_view(&self, revision: u64) -> ViewRetention {
        self.0.viewed_revision.fetch_max(revision, Relaxed);
        ViewRetention { retention: self.clone(), removed_before: self.0.removed_bytes.load(Relaxed) }
    }
}

#[cfg(feature = "http")]
impl ViewRetention {
    /// An upper bound for the pairs that this view and all later ones keep alive together. So a limit for each view holds for all.
    pub(crate) fn bytes(&self) -> u64 {
        self.retention.0.removed_bytes.load(Relaxed) - self.removed_before
    }
}

#[cfg(all(test, feature = "http"))]
mod tests {
    use quorate_node::{Snapshot as _, StateMachine as _};

    use crate::machine::{Command, KeyValue};

    #[test]
    fn a_view_is_charged_for_the_values_that_only_it_holds() {
        let mut state = KeyValue::default();
        let put = |key: &str| Command::Put { key: key.into(), value: vec![0; 10_000].into() };
        for (index, key) in (1..).zip(["a", "b", "c"]) {
            state.apply(index, put(key));
        }
        let (view, retention) = state.view();
        for index in 4..100 {
            state.apply(index, put(if index % 2 == 0 { "a" } else { "new" }));
        }
        assert_eq!(retention.bytes() / 10_000, 1);
        state.apply(100, Command::Delete { key: "b".into() });
        assert_eq!((retention.bytes() / 10_000, view.len(), view.revision()), (2, 3, 3));

        let mut snapshot = Vec::new();
        KeyValue::write_snapshot(state.freeze(), &mut snapshot).unwrap();
        state.read_snapshot(&mut snapshot.as_slice()).unwrap();
        assert!(retention.bytes() > 30_000);
    }
}
