//! The state machine: a set of words in memory. At a start, the library restores it from the last snapshot and the log.

use std::collections::BTreeSet;
use std::io::{self, BufReader, Write};
use std::path::PathBuf;
use std::sync::Arc;

use futures_util::{Stream, TryStreamExt};
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::type_config::alias::{LogIdOf, SnapshotMetaOf, SnapshotOf, StoredMembershipOf};
use openraft::{EntryPayload, RaftSnapshotBuilder, Snapshot, StoredMembership};
use quorate_log::{DiskDirectory, SnapshotStore};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::Mutex;
use tokio::task::spawn_blocking;

use crate::Types;

/// Clones share the same state.
#[derive(Clone)]
pub(crate) struct Machine {
    state: Arc<Mutex<State>>,
    snapshot: DurableValue,
}

/// The last applied entry and membership, and the words.
type State = (SnapshotMetaOf<Types>, BTreeSet<String>);

impl Machine {
    pub(crate) fn open(directory: PathBuf) -> io::Result<Self> {
        Ok(Self { state: Arc::default(), snapshot: DurableValue::open(directory)? })
    }

    /// The words on this node, which may lag.
    pub(crate) async fn words(&self) -> Vec<String> {
        self.state.lock().await.1.iter().cloned().collect()
    }
}

impl RaftStateMachine<Types> for Machine {
    type SnapshotData = Vec<u8>;
    type SnapshotBuilder = Self;

    async fn applied_state(&mut self) -> io::Result<(Option<LogIdOf<Types>>, StoredMembershipOf<Types>)> {
        let (meta, _) = &*self.state.lock().await;
        Ok((meta.last_log_id, meta.last_membership.clone()))
    }

    async fn apply<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<Types>>> + Unpin + Send,
    {
        while let Some((entry, responder)) = entries.try_next().await? {
            let (meta, words) = &mut *self.state.lock().await;
            meta.last_log_id = Some(entry.log_id);
            match entry.payload {
                EntryPayload::Blank => {}
                EntryPayload::Normal(word) => _ = words.insert(word),
                EntryPayload::Membership(new) => {
                    meta.last_membership = StoredMembership::new(meta.last_log_id, new)
                }
            }
            if let Some(responder) = responder {
                responder.send(());
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Self {
        self.clone()
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMetaOf<Types>, data: Vec<u8>) -> io::Result<()> {
        let mut state = self.state.lock().await;
        *state = (meta.clone(), serde_json::from_slice(&data)?);
        self.snapshot.save(&*state).await
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<SnapshotOf<Types, Vec<u8>>>> {
        let _excludes_saves = self.state.lock().await;
        self.snapshot.load().await?.as_ref().map(snapshot_of).transpose()
    }
}

impl RaftSnapshotBuilder<Types> for Machine {
    type SnapshotData = Vec<u8>;

    /// Holds the lock until the file is durable, so that it cannot replace a newer snapshot. A large state would save a copy.
    async fn build_snapshot(&mut self) -> io::Result<SnapshotOf<Types, Vec<u8>>> {
        let state = self.state.lock().await;
        self.snapshot.save(&*state).await?;
        snapshot_of(&state)
    }
}

fn snapshot_of((meta, words): &State) -> io::Result<SnapshotOf<Types, Vec<u8>>> {
    Ok(Snapshot { meta: meta.clone(), snapshot: serde_json::to_vec(words)? })
}

/// A value in a snapshot file, which has a checksum and is replaced atomically.
#[derive(Clone)]
pub(crate) struct DurableValue(SnapshotStore<DiskDirectory>);

impl DurableValue {
    pub(crate) fn open(directory: PathBuf) -> io::Result<Self> {
        Ok(Self(SnapshotStore::open(DiskDirectory::open(directory)?, 1)?))
    }

    pub(crate) async fn load<T: DeserializeOwned + Send + 'static>(&self) -> io::Result<Option<T>> {
        let store = self.0.clone();
        let read = |file| serde_json::from_reader(BufReader::new(file));
        spawn_blocking(move || Ok(store.newest()?.snapshot.map(read).transpose()?)).await?
    }

    pub(crate) async fn save(&self, value: &impl Serialize) -> io::Result<()> {
        let (store, bytes) = (self.0.clone(), serde_json::to_vec(value)?);
        spawn_blocking(move || {
            let mut file = store.create(&[])?;
            file.write_all(&bytes)?;
            file.finish()?;
            Ok(())
        })
        .await?
    }
}
