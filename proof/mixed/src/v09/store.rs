//! The log store and the state machine of the application for 0.9.

use std::io::{self, Cursor};
use std::ops::RangeBounds;

use super::app::Types;
use super::openraft::storage::{LogFlushed, RaftLogStorage, RaftStateMachine};
use super::openraft::{
    self, BasicNode, EntryPayload, LogState, RaftLogReader, RaftSnapshotBuilder, Snapshot, StorageError,
};
use crate::disk::{Disk, Effect, Record, State, Write};

type Entry = openraft::Entry<Types>;
type LogId = openraft::LogId<u64>;
type Vote = openraft::Vote<u64>;
type Membership = openraft::StoredMembership<u64, BasicNode>;
type Meta = openraft::SnapshotMeta<u64, BasicNode>;
type Stored<T> = Result<T, StorageError<u64>>;

impl RaftLogReader<Types> for Disk {
    async fn try_get_log_entries<R: RangeBounds<u64> + Send>(&mut self, range: R) -> Stored<Vec<Entry>> {
        self.process.hook("try_get_log_entries").await.map_err(storage_error)?;
        Ok(self.entries(range))
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> Stored<Vec<Entry>> {
        self.process.hook("limited_get_log_entries").await.map_err(storage_error)?;
        RaftLogReader::<Types>::try_get_log_entries(self, start..end).await
    }
}

impl RaftLogStorage<Types> for Disk {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Stored<LogState<Types>> {
        self.process.hook("get_log_state").await.map_err(storage_error)?;
        let purged = self.record(Record::Purged);
        let last = self.last_entry().map(|entry: Entry| entry.log_id);
        Ok(LogState { last_purged_log_id: purged, last_log_id: last.or(purged) })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.process.hook("get_log_reader").await.expect("cannot fail");
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> Stored<()> {
        self.process.hook("save_vote").await.map_err(storage_error)?;
        self.write_durably(Write::Record(Record::Vote, self.encode(vote))).await;
        Ok(())
    }

    async fn read_vote(&mut self) -> Stored<Option<Vote>> {
        self.process.hook("read_vote").await.map_err(storage_error)?;
        Ok(self.record(Record::Vote))
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> Stored<()> {
        self.process.hook("save_committed").await.map_err(storage_error)?;
        Disk::save_committed(self, &committed);
        Ok(())
    }

    async fn read_committed(&mut self) -> Stored<Option<LogId>> {
        self.process.hook("read_committed").await.map_err(storage_error)?;
        Ok(self.record(Record::Committed).flatten())
    }

    async fn append<I>(&mut self, entries: I, callback: LogFlushed<Types>) -> Stored<()>
    where
        I: IntoIterator<Item = Entry> + Send,
    {
        self.process.hook("append").await.map_err(storage_error)?;
        for entry in entries {
            self.write(Write::Entry(entry.log_id.index, self.encode(&entry)));
        }
        self.flush_then(|result| callback.log_io_completed(result));
        Ok(())
    }

    async fn truncate(&mut self, first: LogId) -> Stored<()> {
        self.process.hook("truncate_after").await.map_err(storage_error)?;
        self.write_durably(Write::Truncate(first.index)).await;
        Ok(())
    }

    async fn purge(&mut self, last: LogId) -> Stored<()> {
        self.process.hook("purge").await.map_err(storage_error)?;
        self.write_durably(Write::Purge(last.index, self.encode(&last))).await;
        Ok(())
    }
}

impl RaftStateMachine<Types> for Disk {
    type SnapshotBuilder = Builder;

    async fn applied_state(&mut self) -> Stored<(Option<LogId>, Membership)> {
        self.process.hook("applied_state").await.map_err(storage_error)?;
        Ok(position(self, &self.state()))
    }

    async fn apply<I>(&mut self, entries: I) -> Stored<Vec<Option<u64>>>
    where
        I: IntoIterator<Item = Entry> + Send,
    {
        self.process.hook("apply").await.map_err(storage_error)?;
        let apply = |entry: Entry| {
            let (log_id, bytes) = (entry.log_id, self.encode(&entry));
            let effect = match entry.payload {
                EntryPayload::Blank => Effect::Nothing,
                EntryPayload::Normal(put) => Effect::Put(put),
                EntryPayload::Membership(new) => {
                    Effect::Membership(self.encode(&Membership::new(Some(log_id), new)))
                }
            };
            Disk::apply(self, log_id.index, self.encode(&log_id), bytes, effect)
        };
        Ok(entries.into_iter().map(apply).collect())
    }

    async fn get_snapshot_builder(&mut self) -> Builder {
        self.process.hook("get_snapshot_builder").await.expect("cannot fail");
        Builder { disk: self.clone(), state: self.state() }
    }

    async fn begin_receiving_snapshot(&mut self) -> Stored<Box<Cursor<Vec<u8>>>> {
        self.process.hook("begin_receiving_snapshot").await.map_err(storage_error)?;
        Ok(Box::default())
    }

    async fn install_snapshot(&mut self, meta: &Meta, data: Box<Cursor<Vec<u8>>>) -> Stored<()> {
        self.process.hook("install_snapshot").await.map_err(storage_error)?;
        assert_eq!(meta.snapshot_id, snapshot_id(data.get_ref()), "the id and the data survive the transfer");
        Disk::install_snapshot(self, self.encode(meta), data.get_ref()).await;
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> Stored<Option<Snapshot<Types>>> {
        self.process.hook("get_current_snapshot").await.map_err(storage_error)?;
        Ok(self.snapshot().map(|(meta, data)| Snapshot { meta, snapshot: Box::new(Cursor::new(data)) }))
    }
}

pub(crate) struct Builder {
    disk: Disk,
    state: State,
}

impl RaftSnapshotBuilder<Types> for Builder {
    async fn build_snapshot(&mut self) -> Stored<Snapshot<Types>> {
        self.disk.process.hook("build_snapshot").await.map_err(storage_error)?;
        let (last_log_id, last_membership) = position(&self.disk, &self.state);
        let data = self.disk.encode(&self.state);
        let meta = Meta { last_log_id, last_membership, snapshot_id: snapshot_id(&data) };
        self.disk.save_snapshot(self.disk.encode(&meta), self.state.clone()).await;
        Ok(Snapshot { meta, snapshot: Box::new(Cursor::new(data)) })
    }
}

fn storage_error(error: io::Error) -> StorageError<u64> {
    openraft::StorageIOError::write(&error).into()
}

fn snapshot_id(data: &[u8]) -> String {
    format!("{:x}", crate::world::digest(data))
}

fn position(disk: &Disk, state: &State) -> (Option<LogId>, Membership) {
    let membership = state.membership.as_ref().map(|bytes| disk.decode(bytes));
    (state.applied.as_ref().map(|bytes| disk.decode(bytes)), membership.unwrap_or_default())
}
