//! The real log store and state machine, wrapped to report to the observer.

use std::collections::BTreeMap;
use std::io::{self, Read as _};
use std::sync::Arc;
use std::time::Duration;

use futures_util::{Stream, StreamExt};
use quorate::rt::nonpoison::Mutex;
use quorate::storage::{EntryResponder, IOFlushed, RaftLogStorage, RaftStateMachine};
use quorate::type_config::alias::{SnapshotMetaOf, SnapshotOf, StoredMembershipOf};
use quorate::{EntryPayload, LogState, OptionalSend, RaftSnapshotBuilder};
use quorate_log::sim_disk::SimDisk;
use quorate_log::{LogStore, LogStoreReader, Postcard};
use quorate_rt::{AsyncRuntime, Oneshot};
use quorate_rt_tokio::TokioOneshot;

use crate::library::observer::{Watch, hash_of};
use crate::library::runtime::SimRuntime;
use crate::library::types::{LogId, Machine, Shared, SnapshotFile, Snapshots, Types, Vote};
use crate::library::world;

/// A node's log store that reports to the observer.
pub struct WatchedLog<C: Types> {
    pub node: u64,
    pub log: LogStore<C, Postcard, SimDisk>,
    /// Whether to save the commit index. If not, acts like the default methods of the trait.
    pub saves_commit: bool,
    pub watch: Watch<C>,
    pub pending: Arc<Mutex<Pending<C>>>,
}

type Ids<C> = Vec<(LogId<C>, u64)>;

/// Appends that are not known to be durable, by number.
pub struct Pending<C: Types> {
    appended: u64,
    entries: BTreeMap<u64, Ids<C>>,
}

impl<C: Types> Default for Pending<C> {
    fn default() -> Self {
        Self { appended: 0, entries: BTreeMap::new() }
    }
}

impl<C: Types> RaftLogStorage<C> for WatchedLog<C> {
    type LogReader = LogStoreReader<C, Postcard, SimDisk>;

    async fn get_log_state(&mut self) -> io::Result<LogState<C>> {
        self.log.get_log_state().await
    }

    async fn get_log_reader(&mut self) -> Self::LogReader {
        self.log.get_log_reader().await
    }

    async fn save_vote(&mut self, vote: &Vote<C>) -> io::Result<()> {
        self.log.save_vote(vote).await?;
        self.watch.saved(self.node, vote);
        Ok(())
    }

    async fn save_committed(&mut self, committed: Option<LogId<C>>) -> io::Result<()> {
        if self.saves_commit { self.log.save_committed(committed).await } else { Ok(()) }
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogId<C>>> {
        if self.saves_commit { self.log.read_committed().await } else { Ok(None) }
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<C>) -> io::Result<()>
    where
        I: IntoIterator<Item = C::Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries: Vec<C::Entry> = entries.into_iter().collect();
        for entry in &entries {
            if let EntryPayload::Membership(membership) = &entry.payload {
                self.watch.proposed(&entry.log_id, membership);
            }
        }
        let ids: Ids<C> = entries.iter().map(|entry| (entry.log_id.clone(), hash_of::<C>(entry))).collect();
        self.watch.appends(self.node, &ids);
        let number = {
            let mut pending = self.pending.lock();
            pending.appended += 1;
            let number = pending.appended;
            pending.entries.insert(number, ids);
            number
        };
        let (tx, rx) = TokioOneshot::channel::<io::Result<()>>();
        let (node, watch, pending) = (self.node, self.watch.clone(), self.pending.clone());
        // One task per append, so that callbacks may arrive in any order, as the contract allows.
        world::spawn(async move {
            if let Ok(outcome) = rx.await {
                if outcome.is_ok() {
                    // A callback also covers all earlier appends.
                    let mut pending = pending.lock();
                    let later = pending.entries.split_off(&(number + 1));
                    let flushed = std::mem::replace(&mut pending.entries, later);
                    watch.flushed(node, flushed.into_values().flatten().collect());
                }
                callback.io_completed(outcome);
            }
        });
        self.log.append(entries, IOFlushed::signal(tx)).await
    }

    async fn truncate_after(&mut self, last: Option<LogId<C>>) -> io::Result<()> {
        self.watch.truncates(self.node, last.as_ref().map_or(0, |last| last.index + 1));
        self.log.truncate_after(last).await
    }

    async fn purge(&mut self, upto: LogId<C>) -> io::Result<()> {
        self.watch.purges(self.node, upto.index);
        self.log.purge(upto).await
    }
}

/// The application's own storage for its state, separate from the log and from the snapshots that the library requests.
pub struct OwnState<C: Types> {
    /// Shares the state of the node, and writes it to its own disk.
    machine: Machine<C>,
    /// The state is saved after one in this many batches.
    one_in: u64,
}

impl<C: Types> OwnState<C> {
    /// Opens the storage and loads the saved state into `shared`.
    pub async fn open(disk: SimDisk, shared: Arc<Shared<C>>, one_in: u64) -> io::Result<Self> {
        let mut machine = Machine::new(shared, Arc::new(Snapshots::open(disk)?));
        if let Some(saved) = machine.get_current_snapshot().await? {
            machine.install_snapshot(&saved.meta, saved.snapshot).await?;
        }
        Ok(Self { machine, one_in })
    }

    /// Saves the state, or skips this batch. Returns the last entry covered if it was saved.
    async fn save(&mut self) -> io::Result<Option<LogId<C>>> {
        if !world::chance(1, self.one_in) {
            return Ok(None);
        }
        let saved = self.machine.get_snapshot_builder().await.build_snapshot().await?;
        Ok(saved.meta.last_log_id)
    }
}

/// The state of a node, whose data the observer compares with that of others.
pub struct WatchedState<C: Types> {
    pub shared: Arc<Shared<C>>,
    /// Returns a checksum of the application's data.
    pub checksum: Arc<dyn Fn() -> u32 + Send + Sync>,
}

impl<C: Types> Clone for WatchedState<C> {
    fn clone(&self) -> Self {
        Self { shared: self.shared.clone(), checksum: self.checksum.clone() }
    }
}

/// A node's state machine that reports to the observer.
pub struct WatchedMachine<C: Types> {
    pub node: u64,
    pub machine: Machine<C>,
    /// If `None`, the state is in memory.
    pub own: Option<OwnState<C>>,
    /// Whether the state is in an engine on disk.
    pub is_on_disk: bool,
    /// The state, if the node holds one.
    pub state: Option<WatchedState<C>>,
    /// The node holds no state, so its snapshots hold only their position.
    pub is_log_only: bool,
    /// Maximum delay before a batch starts.
    pub slow_ns: u64,
    pub watch: Watch<C>,
}

impl<C: Types> WatchedMachine<C> {
    async fn save(&mut self) -> io::Result<()> {
        let Some(own) = &mut self.own else { return Ok(()) };
        if let Some(last) = own.save().await? {
            self.watch.saved_state(self.node, last.index + 1);
        }
        Ok(())
    }
}

impl<C: Types> RaftStateMachine<C> for WatchedMachine<C> {
    type SnapshotData = SnapshotFile<C>;
    type SnapshotBuilder = WatchedBuilder<C>;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId<C>>, StoredMembershipOf<C>)> {
        self.machine.applied_state().await
    }

    async fn apply<Strm>(&mut self, entries: Strm) -> io::Result<()>
    where
        Strm: Stream<Item = io::Result<EntryResponder<C>>> + Unpin + OptionalSend,
    {
        if self.slow_ns > 0 && world::chance(1, 4) {
            SimRuntime::sleep(Duration::from_nanos(world::below(self.slow_ns))).await;
        }
        let (node, watch) = (self.node, &self.watch);
        let entries = entries.map(move |next| {
            if let Ok((entry, _)) = &next {
                watch.applied(node, entry);
            }
            next
        });
        self.machine.apply(entries).await?;
        self.watch.holds_state(self.node, self.state.as_ref());
        self.save().await
    }

    async fn get_snapshot_builder(&mut self) -> Self::SnapshotBuilder {
        let builder = self.machine.get_snapshot_builder().await;
        WatchedBuilder { node: self.node, builder, is_log_only: self.is_log_only, watch: self.watch.clone() }
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMetaOf<C>,
        snapshot: Self::SnapshotData,
    ) -> io::Result<()> {
        self.machine.install_snapshot(meta, snapshot).await?;
        let Some(last) = &meta.last_log_id else { return Ok(()) };
        self.watch.installed(self.node, last);
        self.watch.uses(self.node, &meta.last_membership);
        self.watch.holds_state(self.node, self.state.as_ref());
        if self.is_on_disk {
            self.watch.synced(self.node, last);
        }
        self.save().await?;
        if self.is_log_only {
            return Ok(());
        }
        let current = self.machine.get_current_snapshot().await?;
        if let Some(SnapshotFile::<C>::Stored(stored)) = current.map(|current| current.snapshot)
            && stored.position.applied.as_ref() == Some(last)
        {
            let mut bytes = Vec::new();
            if stored.read().read_to_end(&mut bytes).is_ok() {
                self.watch.holds_snapshot(self.node, last, crc32c::crc32c(&bytes));
            }
        }
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<SnapshotOf<C, Self::SnapshotData>>> {
        self.machine.get_current_snapshot().await
    }
}

/// A snapshot builder that reports to the observer.
pub struct WatchedBuilder<C: Types> {
    node: u64,
    builder: <Machine<C> as RaftStateMachine<C>>::SnapshotBuilder,
    is_log_only: bool,
    watch: Watch<C>,
}

impl<C: Types> RaftSnapshotBuilder<C> for WatchedBuilder<C> {
    type SnapshotData = SnapshotFile<C>;

    async fn build_snapshot(&mut self) -> io::Result<SnapshotOf<C, SnapshotFile<C>>> {
        let built = self.builder.build_snapshot().await?;
        let Some(last) = &built.meta.last_log_id else { return Ok(built) };
        self.watch.uses(self.node, &built.meta.last_membership);
        if self.is_log_only {
            self.watch.has_snapshot(self.node, last.index + 1);
        } else if let SnapshotFile::<C>::Stored(stored) = &built.snapshot {
            let mut bytes = Vec::new();
            stored.read().read_to_end(&mut bytes)?;
            self.watch.built(self.node, last, crc32c::crc32c(&bytes));
        } else {
            self.watch.synced(self.node, last);
        }
        Ok(built)
    }
}
