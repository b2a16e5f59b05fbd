//! The log store and the state machine of the application for 0.10.

use std::io;
use std::ops::RangeBounds;

use futures_util::{Stream, StreamExt};

use super::app::Types;
use super::openraft::storage::{EntryResponder, IOFlushed, RaftLogStorage, RaftStateMachine};
use super::openraft::type_config::alias::{
    EntryOf, LogIdOf, SnapshotMetaOf, SnapshotOf, StoredMembershipOf, VoteOf,
};
use super::openraft::{EntryPayload, LogState, RaftLogReader, RaftSnapshotBuilder};
use crate::disk::{Disk, Effect, Record, State, Write};

type Entry = EntryOf<Types>;
type LogId = LogIdOf<Types>;
type Membership = StoredMembershipOf<Types>;
type Meta = SnapshotMetaOf<Types>;
pub(super) type Snapshot = SnapshotOf<Types, Vec<u8>>;

impl RaftLogReader<Types> for Disk {
    async fn try_get_log_entries<R: RangeBounds<u64> + Send>(&mut self, range: R) -> io::Result<Vec<Entry>> {
        self.process.hook("try_get_log_entries").await?;
        Ok(self.entries(range))
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<Entry>> {
        self.process.hook("limited_get_log_entries").await?;
        RaftLogReader::<Types>::try_get_log_entries(self, start..end).await
    }

    async fn read_vote(&mut self) -> io::Result<Option<VoteOf<Types>>> {
        self.process.hook("read_vote").await?;
        Ok(self.record(Record::Vote))
    }
}

impl RaftLogStorage<Types> for Disk {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<Types>> {
        self.process.hook("get_log_state").await?;
        let purged = self.record(Record::Purged);
        let last = self.last_entry().map(|entry: Entry| entry.log_id);
        Ok(LogState { last_purged_log_id: purged, last_log_id: last.or(purged) })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.process.hook("get_log_reader").await.expect("cannot fail");
        self.clone()
    }

    async fn save_vote(&mut self, vote: &VoteOf<Types>) -> io::Result<()> {
        self.process.hook("save_vote").await?;
        self.write_durably(Write::Record(Record::Vote, self.encode(vote))).await;
        Ok(())
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> io::Result<()> {
        self.process.hook("save_committed").await?;
        Disk::save_committed(self, &committed);
        Ok(())
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogId>> {
        self.process.hook("read_committed").await?;
        Ok(self.record(Record::Committed).flatten())
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<Types>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + Send,
    {
        self.process.hook("append").await?;
        for entry in entries {
            self.write(Write::Entry(entry.log_id.index, self.encode(&entry)));
        }
        self.flush_then(|result| callback.io_completed(result));
        Ok(())
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> io::Result<()> {
        self.process.hook("truncate_after").await?;
        self.write_durably(Write::Truncate(last.map_or(0, |last| last.index + 1))).await;
        Ok(())
    }

    async fn purge(&mut self, last: LogId) -> io::Result<()> {
        self.process.hook("purge").await?;
        self.write_durably(Write::Purge(last.index, self.encode(&last))).await;
        Ok(())
    }
}

impl RaftStateMachine<Types> for Disk {
    type SnapshotData = Vec<u8>;
    type SnapshotBuilder = Builder;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, Membership)> {
        self.process.hook("applied_state").await?;
        Ok(position(self, &self.state()))
    }

    async fn apply<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<Types>>> + Unpin + Send,
    {
        self.process.hook("apply").await?;
        self.process.world.pause(0, self.process.world.settings.apply_ms_max).await;
        while let Some((entry, responder)) = entries.next().await.transpose()? {
            let (log_id, bytes) = (entry.log_id, self.encode(&entry));
            let effect = match entry.payload {
                EntryPayload::Blank => Effect::Nothing,
                EntryPayload::Normal(put) => Effect::Put(put),
                EntryPayload::Membership(new) => {
                    Effect::Membership(self.encode(&Membership::new(Some(log_id), new)))
                }
            };
            let previous = Disk::apply(self, log_id.index, self.encode(&log_id), bytes, effect);
            if let Some(responder) = responder {
                responder.send(previous);
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Builder {
        self.process.hook("get_snapshot_builder").await.expect("cannot fail");
        Builder { disk: self.clone(), state: self.state() }
    }

    async fn install_snapshot(&mut self, meta: &Meta, data: Vec<u8>) -> io::Result<()> {
        self.process.hook("install_snapshot").await?;
        Disk::install_snapshot(self, self.encode(meta), &data).await;
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        self.process.hook("get_current_snapshot").await?;
        Ok(self.snapshot().map(|(meta, snapshot)| Snapshot { meta, snapshot }))
    }
}

pub(crate) struct Builder {
    disk: Disk,
    state: State,
}

impl RaftSnapshotBuilder<Types> for Builder {
    type SnapshotData = Vec<u8>;

    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        self.disk.process.hook("build_snapshot").await?;
        let (last_log_id, last_membership) = position(&self.disk, &self.state);
        let meta = Meta { last_log_id, last_membership };
        self.disk.save_snapshot(self.disk.encode(&meta), self.state.clone()).await;
        Ok(Snapshot { meta, snapshot: self.disk.encode(&self.state) })
    }
}

fn position(disk: &Disk, state: &State) -> (Option<LogId>, Membership) {
    let membership = state.membership.as_ref().map(|bytes| disk.decode(bytes));
    (state.applied.as_ref().map(|bytes| disk.decode(bytes)), membership.unwrap_or_default())
}
