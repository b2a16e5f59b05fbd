//! A store in the style of openraft 0.9: the vote, the log and the state machine in one `Arc<Store>`.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::io;
use std::io::Cursor;
use std::ops::RangeBounds;
use std::sync::{Arc, Mutex, MutexGuard};

use openraft::async_runtime::Mutex as _;
use openraft::storage::{LogState, RaftSnapshotBuilder, Snapshot};
use openraft::type_config::TypeConfigExt;
use openraft::type_config::alias::{
    EntryOf, LogIdOf, MutexOf, SnapshotMetaOf, SnapshotOf, StoredMembershipOf, VoteOf,
};
use openraft::{EntryPayload, OptionalSend, SnapshotMeta, StoredMembership};
use openraft_memstore::{ClientRequest, ClientResponse};
use quorate_legacy::storage_v1::{RaftLogReader, RaftStorage};

openraft::declare_raft_types!(
    pub(crate) TypeConfig:
        D = ClientRequest,
        R = ClientResponse,
        NodeId = u64,
        Node = (),
);

pub(crate) type Entry = EntryOf<TypeConfig>;
pub(crate) type LogId = LogIdOf<TypeConfig>;

/// What the store does wrong.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub(crate) enum Fault {
    #[default]
    None,
    /// The method of this name fails.
    Error(&'static str),
    /// `apply_to_state_machine` returns this many responses.
    Responses(usize),
    /// Reads return no entries.
    NoEntries,
}

pub(crate) struct Store {
    inner: Mutex<Inner>,
    /// While a test holds this lock, the state machine does not apply entries.
    pub(crate) busy: MutexOf<TypeConfig, ()>,
}

#[derive(Default)]
pub(crate) struct Inner {
    pub(crate) fault: Fault,
    /// The arguments of all calls of `delete_conflict_logs_since`.
    pub(crate) deleted_since: Vec<LogId>,
    /// The number of entries in each call of `apply_to_state_machine`.
    pub(crate) batches: Vec<usize>,
    /// The status of each client.
    pub(crate) status: BTreeMap<String, String>,
    vote: Option<VoteOf<TypeConfig>>,
    committed: Option<LogId>,
    purged: Option<LogId>,
    entries: BTreeMap<u64, Entry>,
    applied: Option<LogId>,
    membership: StoredMembershipOf<TypeConfig>,
    snapshot: Option<(SnapshotMetaOf<TypeConfig>, Vec<u8>)>,
}

impl Store {
    pub(crate) fn new() -> Arc<Self> {
        Arc::new(Self { inner: Mutex::default(), busy: TypeConfig::mutex(()) })
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().unwrap()
    }

    /// Starts a call of `method`, which fails if the test wants it to.
    fn begin(&self, method: &'static str) -> io::Result<MutexGuard<'_, Inner>> {
        let inner = self.lock();
        if inner.fault == Fault::Error(method) {
            return Err(io::Error::new(io::ErrorKind::StorageFull, format!("no space for {method}")));
        }
        Ok(inner)
    }
}

impl Inner {
    fn apply(&mut self, entry: &Entry) -> ClientResponse {
        self.applied = Some(entry.log_id);
        ClientResponse(match &entry.payload {
            EntryPayload::Blank => None,
            EntryPayload::Normal(request) => {
                self.status.insert(request.client.clone(), request.status.clone())
            }
            EntryPayload::Membership(membership) => {
                self.membership = StoredMembership::new(Some(entry.log_id), membership.clone());
                None
            }
        })
    }
}

impl RaftLogReader<TypeConfig> for Arc<Store> {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> io::Result<Vec<Entry>> {
        let inner = self.begin("try_get_log_entries")?;
        let visible = inner.fault != Fault::NoEntries;
        Ok(inner.entries.range(range).filter(|_| visible).map(|(_, entry)| entry.clone()).collect())
    }
}

impl RaftSnapshotBuilder<TypeConfig> for Arc<Store> {
    type SnapshotData = Cursor<Vec<u8>>;

    async fn build_snapshot(&mut self) -> io::Result<SnapshotOf<TypeConfig, Cursor<Vec<u8>>>> {
        let mut inner = self.begin("build_snapshot")?;
        let data = serde_json::to_vec(&inner.status)?;
        let meta = SnapshotMeta { last_log_id: inner.applied, last_membership: inner.membership.clone() };
        inner.snapshot = Some((meta.clone(), data.clone()));
        Ok(Snapshot { meta, snapshot: Cursor::new(data) })
    }
}

impl RaftStorage<TypeConfig> for Arc<Store> {
    type SnapshotData = Cursor<Vec<u8>>;
    type LogReader = Self;
    type SnapshotBuilder = Self;

    async fn save_vote(&mut self, vote: &VoteOf<TypeConfig>) -> io::Result<()> {
        self.begin("save_vote")?.vote = Some(*vote);
        Ok(())
    }

    async fn read_vote(&mut self) -> io::Result<Option<VoteOf<TypeConfig>>> {
        Ok(self.begin("read_vote")?.vote)
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> io::Result<()> {
        self.begin("save_committed")?.committed = committed;
        Ok(())
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogId>> {
        Ok(self.begin("read_committed")?.committed)
    }

    async fn get_log_state(&mut self) -> io::Result<LogState<TypeConfig>> {
        let inner = self.begin("get_log_state")?;
        let last = inner.entries.values().next_back().map(|entry| entry.log_id);
        Ok(LogState { last_purged_log_id: inner.purged, last_log_id: last.or(inner.purged) })
    }

    async fn get_log_reader(&mut self) -> Self::LogReader {
        self.clone()
    }

    async fn append_to_log<I>(&mut self, entries: I) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
    {
        let mut inner = self.begin("append_to_log")?;
        inner.entries.extend(entries.into_iter().map(|entry| (entry.log_id.index, entry)));
        Ok(())
    }

    async fn delete_conflict_logs_since(&mut self, log_id: LogId) -> io::Result<()> {
        let mut inner = self.begin("delete_conflict_logs_since")?;
        inner.deleted_since.push(log_id);
        inner.entries.split_off(&log_id.index);
        Ok(())
    }

    async fn purge_logs_upto(&mut self, log_id: LogId) -> io::Result<()> {
        let mut inner = self.begin("purge_logs_upto")?;
        inner.purged = Some(log_id);
        inner.entries = inner.entries.split_off(&(log_id.index + 1));
        Ok(())
    }

    async fn last_applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembershipOf<TypeConfig>)> {
        let inner = self.begin("last_applied_state")?;
        Ok((inner.applied, inner.membership.clone()))
    }

    async fn apply_to_state_machine(&mut self, entries: &[Entry]) -> io::Result<Vec<ClientResponse>> {
        let _idle = self.busy.lock().await;
        let mut inner = self.begin("apply_to_state_machine")?;
        inner.batches.push(entries.len());
        let mut responses: Vec<_> = entries.iter().map(|entry| inner.apply(entry)).collect();
        if let Fault::Responses(count) = inner.fault {
            responses.resize(count, ClientResponse(None));
        }
        Ok(responses)
    }

    async fn get_snapshot_builder(&mut self) -> Self::SnapshotBuilder {
        self.clone()
    }

    async fn begin_receiving_snapshot(&mut self) -> io::Result<Box<Cursor<Vec<u8>>>> {
        Ok(Box::default())
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMetaOf<TypeConfig>,
        snapshot: Box<Cursor<Vec<u8>>>,
    ) -> io::Result<()> {
        let mut inner = self.begin("install_snapshot")?;
        let data = snapshot.into_inner();
        inner.status = serde_json::from_slice(&data)?;
        inner.applied = meta.last_log_id;
        inner.membership = meta.last_membership.clone();
        inner.snapshot = Some((meta.clone(), data));
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<SnapshotOf<TypeConfig, Cursor<Vec<u8>>>>> {
        let snapshot = self.begin("get_current_snapshot")?.snapshot.clone();
        Ok(snapshot.map(|(meta, data)| Snapshot { meta, snapshot: Cursor::new(data) }))
    }
}
