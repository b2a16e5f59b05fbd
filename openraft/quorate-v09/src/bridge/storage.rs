//! The engine's storage traits for the stores of an application.

use std::fmt::Debug;
use std::io;
use std::ops::RangeBounds;

use futures_util::{Stream, StreamExt as _, stream};
use quorate::storage::{EntryResponder, IOFlushed};
use quorate::type_config::alias::{SnapshotMetaOf, StoredMembershipOf};
use quorate::{LogIdOptionExt as _, LogState};
use ref_cast::RefCast;

use super::Convert;
use super::errors::io_error;
use super::types::{EngineLogId, EngineVote, Entry, Types};
use super::values::{EngineSnapshot, Named};
use crate::storage::{
    RaftLogReaderExt as _, RaftLogStorage, RaftLogStorageExt as _, RaftStateMachine, Stored, half_open,
};
use crate::{
    NodeId, OptionalSend, RaftLogId as _, RaftLogReader, RaftSnapshotBuilder, RaftTypeConfig, Snapshot,
    StorageError, Vote,
};

fn passed<A: Convert<B>, B, NID: NodeId>(result: Result<A, StorageError<NID>>) -> io::Result<B> {
    result.map(A::convert).map_err(io_error)
}

/// A log store of the application.
#[derive(RefCast)]
#[repr(transparent)]
pub(crate) struct Log<LS>(pub(crate) LS);

impl<C: RaftTypeConfig, LS: RaftLogStorage<C>> quorate::storage::RaftLogStorage<Types<C>> for Log<LS> {
    type LogReader = Reader<C, LS::LogReader>;

    async fn get_log_state(&mut self) -> io::Result<LogState<Types<C>>> {
        let state = self.0.get_log_state().await.map_err(io_error)?;
        Ok(LogState {
            last_purged_log_id: state.last_purged_log_id.convert(),
            last_log_id: state.last_log_id.convert(),
        })
    }

    async fn get_log_reader(&mut self) -> Self::LogReader {
        Reader { vote: self.0.read_vote().await, entries: self.0.get_log_reader().await }
    }

    async fn save_vote(&mut self, vote: &EngineVote<C::NodeId>) -> io::Result<()> {
        passed(self.0.save_vote(&vote.clone().convert()).await)
    }

    async fn save_committed(&mut self, committed: Option<EngineLogId<C::NodeId>>) -> io::Result<()> {
        passed(self.0.save_committed(committed.convert()).await)
    }

    async fn read_committed(&mut self) -> io::Result<Option<EngineLogId<C::NodeId>>> {
        passed(self.0.read_committed().await)
    }

    /// Waits for the callback, so that a store may make entries readable only then, and never has two writes at once.
    ///
    /// So a leader sends only entries that it has stored. That is needed if it crashes and restarts with openraft, which leads on
    /// in the old term: it would give the log ids of lost entries to other ones.
    async fn append<I>(&mut self, entries: I, callback: IOFlushed<Types<C>>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry<C>> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        self.0.blocking_append(entries.into_iter().map(unwrapped)).await.map_err(io_error)?;
        callback.io_completed(Ok(()));
        Ok(())
    }

    /// The store expects the id of the first entry that is removed.
    async fn truncate_after(&mut self, last_log_id: Option<EngineLogId<C::NodeId>>) -> io::Result<()> {
        let purged = self.0.get_log_state().await.map_err(io_error)?.last_purged_log_id;
        let first = last_log_id.next_index().max(crate::LogIdOptionExt::next_index(&purged));
        match self.0.try_get_log_entry(first).await.map_err(io_error)? {
            Some(first) => passed(self.0.truncate(first.get_log_id().clone()).await),
            None => Ok(()),
        }
    }

    async fn purge(&mut self, log_id: EngineLogId<C::NodeId>) -> io::Result<()> {
        passed(self.0.purge(log_id.convert()).await)
    }
}

fn unwrapped<C: RaftTypeConfig>(entry: Entry<C>) -> C::Entry {
    entry.0
}

/// A log reader of the application.
pub(crate) struct Reader<C: RaftTypeConfig, LR> {
    entries: LR,
    /// The vote when the reader was created. Only the store can read it, and the engine asks only when it starts.
    vote: Stored<C, Option<Vote<C::NodeId>>>,
}

impl<C: RaftTypeConfig, LR: RaftLogReader<C>> Reader<C, LR> {
    async fn read(
        &mut self,
        range: impl RangeBounds<u64> + Clone + Debug + OptionalSend,
    ) -> io::Result<Vec<C::Entry>> {
        // Many stores have only met half-open ranges.
        let entries = match half_open(&range) {
            (Some(start), Some(end)) => self.entries.try_get_log_entries(start..end).await,
            _ => self.entries.try_get_log_entries(range).await,
        };
        entries.map_err(io_error)
    }
}

impl<C: RaftTypeConfig, LR: RaftLogReader<C>> quorate::RaftLogReader<Types<C>> for Reader<C, LR> {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> io::Result<Vec<Entry<C>>> {
        Ok(self.read(range).await?.into_iter().map(Entry).collect())
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<Entry<C>>> {
        let entries = self.entries.limited_get_log_entries(start, end).await;
        Ok(entries.map_err(io_error)?.into_iter().map(Entry).collect())
    }

    async fn entries_stream<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> impl Stream<Item = io::Result<Entry<C>>> + OptionalSend {
        match self.read(range).await {
            Ok(entries) => stream::iter(entries.into_iter().map(|entry| Ok(Entry(entry)))).left_stream(),
            Err(error) => stream::iter([Err(error)]).right_stream(),
        }
    }

    async fn read_vote(&mut self) -> io::Result<Option<EngineVote<C::NodeId>>> {
        passed(self.vote.clone().map(|vote| vote.filter(|vote| *vote != Vote::default())))
    }
}

/// A state machine of the application.
#[derive(RefCast)]
#[repr(transparent)]
pub(crate) struct Machine<SM>(pub(crate) SM);

impl<C: RaftTypeConfig, SM: RaftStateMachine<C>> quorate::storage::RaftStateMachine<Types<C>>
    for Machine<SM>
{
    type SnapshotData = Named<C>;
    type SnapshotBuilder = Builder<SM::SnapshotBuilder>;

    async fn applied_state(
        &mut self,
    ) -> io::Result<(Option<EngineLogId<C::NodeId>>, StoredMembershipOf<Types<C>>)> {
        let (applied, membership) = self.0.applied_state().await.map_err(io_error)?;
        Ok((applied.convert(), membership.convert()))
    }

    async fn apply<Strm>(&mut self, mut read: Strm) -> io::Result<()>
    where
        Strm: Stream<Item = io::Result<EntryResponder<Types<C>>>> + Unpin + OptionalSend,
    {
        let count = read.size_hint().0;
        let (mut entries, mut responders) = (Vec::with_capacity(count), Vec::new());
        while let Some(next) = read.next().await {
            let (Entry(entry), responder) = next?;
            if let Some(responder) = responder {
                responders.reserve(count.saturating_sub(entries.len()));
                responders.push((entries.len(), responder));
            }
            entries.push(entry);
        }
        let count = entries.len();
        let responses = self.0.apply(entries).await.map_err(io_error)?;
        if responses.len() != count {
            let found = responses.len();
            return Err(io::Error::other(format!(
                "`apply` must return one response for each of {count} entries, not {found}"
            )));
        }
        let mut responders = responders.into_iter().peekable();
        for (at, response) in responses.into_iter().enumerate() {
            if let Some((_, responder)) = responders.next_if(|(of, _)| *of == at) {
                responder.send(response);
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Self::SnapshotBuilder {
        Builder(self.0.get_snapshot_builder().await)
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMetaOf<Types<C>>,
        snapshot: Named<C>,
    ) -> io::Result<()> {
        let Snapshot::<C> { meta, snapshot } = quorate::Snapshot { meta: meta.clone(), snapshot }.convert();
        passed(self.0.install_snapshot(&meta, snapshot).await)
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<EngineSnapshot<C>>> {
        passed(self.0.get_current_snapshot().await)
    }
}

/// A snapshot builder of the application.
pub(crate) struct Builder<B>(B);

impl<C: RaftTypeConfig, B: RaftSnapshotBuilder<C>> quorate::RaftSnapshotBuilder<Types<C>> for Builder<B> {
    type SnapshotData = Named<C>;

    async fn build_snapshot(&mut self) -> io::Result<EngineSnapshot<C>> {
        passed(self.0.build_snapshot().await)
    }
}
