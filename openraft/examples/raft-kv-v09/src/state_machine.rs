//! The state machine: a map from strings to strings.

use std::collections::BTreeMap;
use std::io::Cursor;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use openraft::storage::RaftStateMachine;
use openraft::{
    BasicNode, Entry, EntryPayload, LogId, RaftSnapshotBuilder, Snapshot, SnapshotMeta, StorageError,
    StorageIOError, StoredMembership,
};

use crate::{NodeId, Request, Response, TypeConfig};

type Stored<T> = Result<T, StorageError<NodeId>>;

/// An in-memory map. Clones share the same map, so an application can keep one for reads.
#[derive(Debug, Clone, Default)]
pub struct StateMachine {
    inner: Arc<Mutex<Inner>>,
}

#[derive(Debug, Default)]
struct Inner {
    applied: Option<LogId<NodeId>>,
    membership: StoredMembership<NodeId, BasicNode>,
    map: BTreeMap<String, String>,
    snapshot: Option<Snapshot<TypeConfig>>,
}

impl StateMachine {
    /// The value of a key on this node, which may lag.
    pub fn get(&self, key: &str) -> Option<String> {
        self.lock().map.get(key).cloned()
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Encodes the map as of the builder's creation, while the node keeps applying entries.
#[derive(Debug)]
pub struct SnapshotBuilder {
    machine: StateMachine,
    meta: SnapshotMeta<NodeId, BasicNode>,
    map: BTreeMap<String, String>,
}

impl RaftSnapshotBuilder<TypeConfig> for SnapshotBuilder {
    async fn build_snapshot(&mut self) -> Stored<Snapshot<TypeConfig>> {
        let data =
            serde_json::to_vec(&self.map).map_err(|error| StorageIOError::write_snapshot(None, &error))?;
        let snapshot = Snapshot { meta: self.meta.clone(), snapshot: Box::new(Cursor::new(data)) };
        self.machine.lock().snapshot = Some(snapshot.clone());
        Ok(snapshot)
    }
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotBuilder = SnapshotBuilder;

    async fn applied_state(
        &mut self,
    ) -> Stored<(Option<LogId<NodeId>>, StoredMembership<NodeId, BasicNode>)> {
        let inner = self.lock();
        Ok((inner.applied, inner.membership.clone()))
    }

    async fn apply<I>(&mut self, entries: I) -> Stored<Vec<Response>>
    where
        I: IntoIterator<Item = Entry<TypeConfig>> + Send,
    {
        let mut inner = self.lock();
        let responses = entries.into_iter().map(|entry| {
            inner.applied = Some(entry.log_id);
            let value = match entry.payload {
                EntryPayload::Blank => None,
                EntryPayload::Normal(Request::Set { key, value }) => {
                    inner.map.insert(key, value.clone());
                    Some(value)
                }
                EntryPayload::Membership(membership) => {
                    inner.membership = StoredMembership::new(Some(entry.log_id), membership);
                    None
                }
            };
            Response { value }
        });
        Ok(responses.collect())
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder {
        let inner = self.lock();
        // Snapshots up to the same entry have the same bytes, so that entry can name them.
        let snapshot_id = inner.applied.unwrap_or_default().to_string();
        let meta = SnapshotMeta {
            last_log_id: inner.applied,
            last_membership: inner.membership.clone(),
            snapshot_id,
        };
        SnapshotBuilder { machine: self.clone(), meta, map: inner.map.clone() }
    }

    async fn begin_receiving_snapshot(&mut self) -> Stored<Box<Cursor<Vec<u8>>>> {
        Ok(Box::default())
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta<NodeId, BasicNode>,
        snapshot: Box<Cursor<Vec<u8>>>,
    ) -> Stored<()> {
        let map = serde_json::from_slice(snapshot.get_ref());
        *self.lock() = Inner {
            applied: meta.last_log_id,
            membership: meta.last_membership.clone(),
            map: map.map_err(|error| StorageIOError::read_snapshot(Some(meta.signature()), &error))?,
            snapshot: Some(Snapshot { meta: meta.clone(), snapshot }),
        };
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> Stored<Option<Snapshot<TypeConfig>>> {
        Ok(self.lock().snapshot.clone())
    }
}
