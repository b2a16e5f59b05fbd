//! The state machine: a map from strings to strings.

use std::collections::BTreeMap;
use std::io;
use std::io::Cursor;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use futures_util::{Stream, StreamExt};
use openraft::storage::{EntryResponder, RaftStateMachine, Snapshot};
use openraft::type_config::alias::{LogIdOf, SnapshotMetaOf, SnapshotOf, StoredMembershipOf};
use openraft::{EntryPayload, OptionalSend, RaftSnapshotBuilder, SnapshotMeta, StoredMembership};

use crate::{Request, Response, TypeConfig};

/// An in-memory map. Clones share the same map, so an application can keep one for reads.
#[derive(Debug, Clone, Default)]
pub struct StateMachine {
    inner: Arc<Mutex<Inner>>,
}

#[derive(Debug, Clone, Default)]
struct Inner {
    applied: Option<LogIdOf<TypeConfig>>,
    membership: StoredMembershipOf<TypeConfig>,
    map: BTreeMap<String, String>,
    snapshot: Option<SnapshotOf<TypeConfig, Cursor<Vec<u8>>>>,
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
    meta: SnapshotMetaOf<TypeConfig>,
    map: BTreeMap<String, String>,
}

impl RaftSnapshotBuilder<TypeConfig> for SnapshotBuilder {
    type SnapshotData = Cursor<Vec<u8>>;

    async fn build_snapshot(&mut self) -> Result<SnapshotOf<TypeConfig, Cursor<Vec<u8>>>, io::Error> {
        let data = Cursor::new(serde_json::to_vec(&self.map)?);
        let snapshot = Snapshot { meta: self.meta.clone(), snapshot: data };
        self.machine.lock().snapshot = Some(snapshot.clone());
        Ok(snapshot)
    }
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotData = Cursor<Vec<u8>>;
    type SnapshotBuilder = SnapshotBuilder;

    async fn applied_state(
        &mut self,
    ) -> Result<(Option<LogIdOf<TypeConfig>>, StoredMembershipOf<TypeConfig>), io::Error> {
        let inner = self.lock();
        Ok((inner.applied, inner.membership.clone()))
    }

    async fn apply<Strm>(&mut self, mut entries: Strm) -> Result<(), io::Error>
    where
        Strm: Stream<Item = Result<EntryResponder<TypeConfig>, io::Error>> + Unpin + OptionalSend,
    {
        while let Some((entry, responder)) = entries.next().await.transpose()? {
            let mut inner = self.lock();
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
            // Only the leader that received the request has a responder.
            if let Some(responder) = responder {
                responder.send(Response { value });
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder {
        let inner = self.lock();
        let meta = SnapshotMeta { last_log_id: inner.applied, last_membership: inner.membership.clone() };
        SnapshotBuilder { machine: self.clone(), meta, map: inner.map.clone() }
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMetaOf<TypeConfig>,
        snapshot: Cursor<Vec<u8>>,
    ) -> Result<(), io::Error> {
        let map = serde_json::from_slice(snapshot.get_ref())?;
        *self.lock() = Inner {
            applied: meta.last_log_id,
            membership: meta.last_membership.clone(),
            map,
            snapshot: Some(Snapshot { meta: meta.clone(), snapshot }),
        };
        Ok(())
    }

    async fn get_current_snapshot(
        &mut self,
    ) -> Result<Option<SnapshotOf<TypeConfig, Cursor<Vec<u8>>>>, io::Error> {
        Ok(self.lock().snapshot.clone())
    }
}
