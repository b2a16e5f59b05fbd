//! The log store and the state machine of the application for 0.9.

use std::io::Cursor;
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
        Ok(self.entries(range))
    }
}

impl RaftLogStorage<Types> for Disk {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Stored<LogState<Types>> {
        let purged = self.record(Record::Purged);
        let last = self.last_entry().map(|entry: Entry| entry.log_id);
        Ok(LogState { last_purged_log_id: purged, last_log_id: last.or(purged) })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> Stored<()> {
        self.write_durably(Write::Record(Record::Vote, self.encode(vote))).await;
        Ok(())
    }

    async fn read_vote(&mut self) -> Stored<Option<Vote>> {
        Ok(self.record(Record::Vote))
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> Stored<()> {
        Disk::save_committed(self, &committed);
        Ok(())
    }

    async fn read_committed(&mut self) -> Stored<Option<LogId>> {
        Ok(self.record(Record::Committed).flatten())
    }

    async fn append<I>(&mut self, entries: I, callback: LogFlushed<Types>) -> Stored<()>
    where
        I: IntoIterator<Item = Entry> + Send,
    {
        for entry in entries {
            self.write(Write::Entry(entry.log_id.index, self.encode(&entry)));
        }
        self.flush_then(|| callback.log_io_completed(Ok(())));
        Ok(())
    }

    async fn truncate(&mut self, first: LogId) -> Stored<()> {
        self.write_durably(Write::Truncate(first.index)).await;
        Ok(())
    }

    async fn purge(&mut self, last: LogId) -> Stored<()> {
        self.write_durably(Write::Purge(last.index, self.encode(&last))).await;
        Ok(())
    }
}

impl RaftStateMachine<Types> for Disk {
    type SnapshotBuilder = Builder;

    async fn applied_state(&mut self) -> Stored<(Option<LogId>, Membership)> {
        Ok(position(self, &self.state()))
    }

    async fn apply<I>(&mut self, entries: I) -> Stored<Vec<Option<u64>>>
    where
        I: IntoIterator<Item = Entry> + Send,
    {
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
        Builder { disk: self.clone(), state: self.state() }
    }

    async fn begin_receiving_snapshot(&mut self) -> Stored<Box<Cursor<Vec<u8>>>> {
        Ok(Box::default())
    }

    async fn install_snapshot(&mut self, meta: &Meta, data: Box<Cursor<Vec<u8>>>) -> Stored<()> {
        assert_eq!(meta.snapshot_id, snapshot_id(data.get_ref()), "the id and the data survive the transfer");
        Disk::install_snapshot(self, self.encode(meta), data.get_ref()).await;
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> Stored<Option<Snapshot<Types>>> {
        Ok(self.snapshot().map(|(meta, data)| Snapshot { meta, snapshot: Box::new(Cursor::new(data)) }))
    }
}

pub(crate) struct Builder {
    disk: Disk,
    state: State,
}

impl RaftSnapshotBuilder<Types> for Builder {
    async fn build_snapshot(&mut self) -> Stored<Snapshot<Types>> {
        let (last_log_id, last_membership) = position(&self.disk, &self.state);
        let data = self.disk.encode(&self.state);
        let meta = Meta { last_log_id, last_membership, snapshot_id: snapshot_id(&data) };
        self.disk.save_snapshot(self.disk.encode(&meta), self.state.clone()).await;
        Ok(Snapshot { meta, snapshot: Box::new(Cursor::new(data)) })
    }
}

fn snapshot_id(data: &[u8]) -> String {
    format!("{:x}", crate::world::digest(data))
}

fn position(disk: &Disk, state: &State) -> (Option<LogId>, Membership) {
    let membership = state.membership.as_ref().map(|bytes| disk.decode(bytes));
    (state.applied.as_ref().map(|bytes| disk.decode(bytes)), membership.unwrap_or_default())
}
