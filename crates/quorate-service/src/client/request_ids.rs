//! The sources of request ids. An id names a log index, so each group of a fleet needs a source of its own.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use quorate::rt::nonpoison::Mutex;
use quorate_node::fleet::GroupId;
use quorate_node::sessions;

/// Maximum groups for which a client keeps its sessions and a server.
pub(super) const GROUPS_MAX: usize = 65_536;

#[derive(Default)]
pub(super) struct RequestIds {
    main: Arc<IdSource>,
    groups: Mutex<BTreeMap<GroupId, Arc<IdSource>>>,
}

pub(super) struct IdSource {
    sessions: sessions::Client,
    /// The greatest log index that a server has reported.
    applied: AtomicU64,
    has_index: AtomicBool,
}

impl RequestIds {
    pub(super) fn source(&self, group: Option<GroupId>) -> Arc<IdSource> {
        let Some(group) = group else { return self.main.clone() };
        let mut groups = self.groups.lock();
        if groups.len() >= GROUPS_MAX && !groups.contains_key(&group) {
            groups.pop_first();
        }
        groups.entry(group).or_default().clone()
    }

    /// Later requests to this group begin new sessions. Those in flight keep their ids.
    pub(super) fn forget(&self, group: GroupId) {
        self.groups.lock().remove(&group);
    }
}

impl IdSource {
    pub(super) fn begin(&self) -> sessions::Request<'_> {
        self.sessions.begin(self.applied.load(Ordering::Relaxed))
    }

    pub(super) fn has_index(&self) -> bool {
        self.has_index.load(Ordering::Acquire)
    }

    pub(super) fn note_applied(&self, index: u64) {
        self.applied.fetch_max(index, Ordering::Relaxed);
        self.has_index.store(true, Ordering::Release);
    }
}

impl Default for IdSource {
    fn default() -> Self {
        Self {
            sessions: sessions::Client::new(rand::random()),
            applied: AtomicU64::new(0),
            has_index: AtomicBool::new(false),
        }
    }
}
