//! Counts the memory for the idempotency keys and the client sessions of all groups on a node.
//!
//! The limits of each group alone would allow hundreds of gigabytes for ten thousand groups. What a replica applies must not depend on its
//! node, so only leaders act on these sums: they refuse new keys, and propose entries that evict sessions. They spare a group that has
//! less than an even share of the limit. Otherwise a few busy groups would stop all others.

use std::sync::Arc;

use quorate::rt::nonpoison::Mutex;

use crate::fleet::model::extras::GroupExtras;
use crate::state::records::idempotency::IdempotencyTable;

const SESSION_OVERHEAD_BYTES: usize = 200;

/// The sum of all [`UsageShare`]s of a node.
#[derive(Clone, Default)]
pub(crate) struct NodeUsage(Arc<Mutex<DeduplicationUsage>>);

#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct DeduplicationUsage {
    pub(crate) key_bytes: u64,
    pub(crate) session_bytes: u64,
    replicas: u64,
    /// The replicas with any keys, and with any sessions.
    with_keys: u64,
    with_sessions: u64,
}

/// The usage of one replica. It counts for its node until it is dropped.
#[derive(Default)]
pub(crate) struct UsageShare {
    node: NodeUsage,
    own: DeduplicationUsage,
    sessions: usize,
}

impl NodeUsage {
    pub(crate) fn get(&self) -> DeduplicationUsage {
        *self.0.lock()
    }

    pub(crate) fn share(&self) -> UsageShare {
        UsageShare { node: self.clone(), own: DeduplicationUsage::default(), sessions: 0 }
    }
}

impl UsageShare {
    pub(crate) fn count(&mut self, extras: Option<&GroupExtras>) {
        let key_bytes = extras.and_then(|it| it.keys.as_ref()).map_or(0, IdempotencyTable::memory_bytes);
        let clients = extras.and_then(|it| it.clients.as_ref());
        let (sessions, response_bytes) = clients.map_or((0, 0), |table| (table.len(), table.bytes()));
        self.sessions = sessions;
        self.set(DeduplicationUsage {
            key_bytes,
            session_bytes: response_bytes.saturating_add(sessions * SESSION_OVERHEAD_BYTES) as u64,
            replicas: 1,
            with_keys: u64::from(key_bytes > 0),
            with_sessions: u64::from(sessions > 0),
        });
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.own.key_bytes.saturating_add(self.own.session_bytes)
    }

    pub(crate) fn has_too_many_keys(&self, limit: u64) -> bool {
        self.exceeds(limit, |usage| (usage.key_bytes, usage.with_keys))
    }

    /// The number of sessions to keep, if this replica should evict the others.
    pub(crate) fn sessions_to_keep(&self, limit: u64) -> Option<usize> {
        self.exceeds(limit, |usage| (usage.session_bytes, usage.with_sessions))
            .then_some(self.sessions / 2)
            .filter(|keep| *keep > 0)
    }

    /// Only the replicas that use the limit share it. But then each later one adds a share to the total, so above twice the limit all count.
    fn exceeds(&self, limit: u64, part: fn(DeduplicationUsage) -> (u64, u64)) -> bool {
        let all = self.node.get();
        let ((total, users), (own, _)) = (part(all), part(self.own));
        let sharing = if total / 2 > limit { all.replicas } else { users };
        total > limit && own > limit / sharing.max(1)
    }

    fn set(&mut self, new: DeduplicationUsage) {
        let old = std::mem::replace(&mut self.own, new);
        if old != new {
            let mut all = self.node.0.lock();
            all.key_bytes = all.key_bytes.wrapping_sub(old.key_bytes).wrapping_add(new.key_bytes);
            all.session_bytes =
                all.session_bytes.wrapping_sub(old.session_bytes).wrapping_add(new.session_bytes);
            all.replicas = all.replicas - old.replicas + new.replicas;
            all.with_keys = all.with_keys - old.with_keys + new.with_keys;
            all.with_sessions = all.with_sessions - old.with_sessions + new.with_sessions;
        }
    }
}

impl Drop for UsageShare {
    fn drop(&mut self) {
        self.set(DeduplicationUsage::default());
    }
}
