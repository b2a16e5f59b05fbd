//! Counts the memory for the idempotency keys and the client sessions of all groups on a node.
//!
//! The groups of a node share its memory. What a replica applies must not depend on its
//! node, so only leaders act on these sums: they refuse new keys, and propose entries that evict sessions. They spare a group that has
//! less than an even share of the limit. Otherwise a few busy groups would stop all others.

use std::sync::Arc;

use quorate::rt::nonpoison::Mutex;

use crate::fleet::model::extras::GroupExtras;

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
        let key_bytes = extras.and_then(|it| it.keys.as_ref()).map_or(0, |keys| keys.usage().bytes);
        let clients = extras.and_then(|it| it.clients.as_ref());
        let (sessions, session_bytes) = clients.map_or((0, 0), |table| (table.len(), table.memory_bytes()));
        self.sessions = sessions;
        self.set(DeduplicationUsage {
            key_bytes,
            session_bytes,
            replicas: 1,
            with_keys: u64::from(key_bytes > 0),
            with_sessions: u64::from(sessions > 0),
        });
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.own.key_bytes.saturating_add(self.own.session_bytes)
    }

    /// The memory for the keys of this replica: what the others leave of `limit`, and at least an even share.
    pub(crate) fn key_bytes_max(&self, limit: u64) -> u64 {
        self.bytes_max(limit, |usage| (usage.key_bytes, usage.with_keys))
    }

    /// The number of sessions to keep, if this replica should evict the others.
    pub(crate) fn sessions_to_keep(&self, limit: u64) -> Option<usize> {
        let bytes_max = self.bytes_max(limit, |usage| (usage.session_bytes, usage.with_sessions));
        let keep = self.sessions / 2;
        (self.own.session_bytes > bytes_max && keep > 0).then_some(keep)
    }

    /// Only the replicas that use the limit share it. But then each later one adds a share to the total, so above twice the limit all count.
    fn bytes_max(&self, limit: u64, part: fn(DeduplicationUsage) -> (u64, u64)) -> u64 {
        let all = self.node.get();
        let ((total, users), (own, _)) = (part(all), part(self.own));
        let sharing = if total / 2 > limit { all.replicas } else { users };
        limit.saturating_sub(total.saturating_sub(own)).max(limit / sharing.max(1))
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
