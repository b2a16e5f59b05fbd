//! The log store and the state machine. A restart keeps the log and the last snapshot.

use std::collections::BTreeMap;
use std::io;
use std::ops::RangeBounds;
use std::sync::{Arc, Mutex};

use futures_util::{Stream, TryStreamExt};
use openraft::storage::{EntryResponder, IOFlushed, LogState, RaftLogStorage, RaftStateMachine};
use openraft::type_config::alias::{
    EntryOf, LogIdOf, SnapshotMetaOf, SnapshotOf, StoredMembershipOf, VoteOf,
};
use openraft::{EntryPayload, RaftLogReader, RaftSnapshotBuilder, StoredMembership};

use crate::Types;

/// The reservations, as JSON.
pub type Snapshot = SnapshotOf<Types, String>;

/// The durable data of one node.
#[derive(Clone, Default)]
pub struct Disk(Arc<Mutex<Files>>);

#[derive(Default)]
struct Files {
    vote: Option<VoteOf<Types>>,
    purged: Option<LogIdOf<Types>>,
    entries: BTreeMap<u64, EntryOf<Types>>,
    snapshot: Option<Snapshot>,
}

impl Disk {
    /// Keeps the newer snapshot, because a build can finish after the installation of a later snapshot.
    fn save_snapshot(&self, new: Snapshot) {
        let saved = &mut self.0.lock().unwrap().snapshot;
        if saved.as_ref().is_none_or(|old| old.meta.last_log_id <= new.meta.last_log_id) {
            *saved = Some(new);
        }
    }
}

impl RaftLogReader<Types> for Disk {
    async fn try_get_log_entries<R: RangeBounds<u64>>(
        &mut self,
        range: R,
    ) -> io::Result<Vec<EntryOf<Types>>> {
        Ok(self.0.lock().unwrap().entries.range(range).map(|(_, entry)| entry.clone()).collect())
    }

    async fn read_vote(&mut self) -> io::Result<Option<VoteOf<Types>>> {
        Ok(self.0.lock().unwrap().vote)
    }
}

impl RaftLogStorage<Types> for Disk {
    type LogReader = Self;

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn get_log_state(&mut self) -> io::Result<LogState<Types>> {
        let files = self.0.lock().unwrap();
        let last = files.entries.last_key_value().map(|(_, entry)| entry.log_id);
        Ok(LogState { last_purged_log_id: files.purged, last_log_id: last.or(files.purged) })
    }

    async fn save_vote(&mut self, vote: &VoteOf<Types>) -> io::Result<()> {
        self.0.lock().unwrap().vote = Some(*vote);
        Ok(())
    }

    async fn append<I>(&mut self, entries: I, flushed: IOFlushed<Types>) -> io::Result<()>
    where
        I: IntoIterator<Item = EntryOf<Types>>,
    {
        self.0.lock().unwrap().entries.extend(entries.into_iter().map(|entry| (entry.log_id.index, entry)));
        flushed.io_completed(Ok(()));
        Ok(())
    }

    async fn truncate_after(&mut self, last: Option<LogIdOf<Types>>) -> io::Result<()> {
        self.0.lock().unwrap().entries.retain(|&index, _| last.is_some_and(|last| index <= last.index));
        Ok(())
    }

    async fn purge(&mut self, last: LogIdOf<Types>) -> io::Result<()> {
        let mut files = self.0.lock().unwrap();
        files.entries.retain(|&index, _| index > last.index);
        files.purged = Some(last);
        Ok(())
    }
}

/// The state machine. It starts empty, and the library restores it from the snapshot and the log.
#[derive(Clone)]
pub struct Seats {
    pub guests: BTreeMap<u32, String>,
    applied: SnapshotMetaOf<Types>,
    disk: Disk,
}

impl Seats {
    pub fn new(disk: Disk) -> Self {
        Self { guests: BTreeMap::new(), applied: Default::default(), disk }
    }
}

impl RaftStateMachine<Types> for Seats {
    type SnapshotData = String;
    type SnapshotBuilder = Self;

    async fn applied_state(&mut self) -> io::Result<(Option<LogIdOf<Types>>, StoredMembershipOf<Types>)> {
        Ok((self.applied.last_log_id, self.applied.last_membership.clone()))
    }

    async fn apply<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<Types>>> + Unpin,
    {
        while let Some((entry, responder)) = entries.try_next().await? {
            self.applied.last_log_id = Some(entry.log_id);
            let holder = match entry.payload {
                EntryPayload::Blank => None,
                EntryPayload::Normal(new) => Some(self.guests.entry(new.seat).or_insert(new.guest).clone()),
                EntryPayload::Membership(members) => {
                    self.applied.last_membership = StoredMembership::new(Some(entry.log_id), members);
                    None
                }
            };
            if let Some(responder) = responder {
                responder.send(holder);
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Self {
        self.clone()
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMetaOf<Types>, snapshot: String) -> io::Result<()> {
        self.guests = serde_json::from_str(&snapshot)?;
        self.applied = meta.clone();
        self.disk.save_snapshot(Snapshot { meta: meta.clone(), snapshot });
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        Ok(self.disk.0.lock().unwrap().snapshot.clone())
    }
}

impl RaftSnapshotBuilder<Types> for Seats {
    type SnapshotData = String;

    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        let built = Snapshot { meta: self.applied.clone(), snapshot: serde_json::to_string(&self.guests)? };
        self.disk.save_snapshot(built.clone());
        Ok(built)
    }
}
