//! Directories that the published `openraft-rocksstore` 0.7.6 wrote, read entry by entry.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::indexing_slicing)]

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use example_mem_store::{Request, Response};
use openraft::compat::testing::{StoreBuilder, StoreBuilder07, Suite07};
use openraft::entry::{RaftEntry, RaftPayload};
use openraft::errors::{RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::RPCOption;
use openraft::raft::{AppendEntriesRequest, AppendResult, SnapshotResponse, VoteRequest, VoteResponse};
use openraft::storage::{RaftLogStorage, RaftLogStorageExt, RaftStateMachine};
use openraft::testing::log_id;
use openraft::type_config::alias::{EntryOf, SnapshotOf, VoteOf};
use openraft::vote::{RaftLeaderId, RaftVote, leader_id_std};
use openraft::{
    Config, EmptyNode, EntryPayload, Membership, Raft, RaftLogReader, RaftNetworkFactory, RaftNetworkV2,
    RaftTypeConfig,
};
use openraft07::types::v070 as old;
use openraft07::types::v070::RaftStorage;
use quorate_rocksstore::layout::{DATA, FAMILIES, LOGS, SNAPSHOT};
use quorate_rocksstore::{Changes, LogStore, StateMachine};
use rocksdb::{DB, IteratorMode, Options};
use rocksstore07::{RocksRequest, RocksStore};
use serde_json::Value;
use tempfile::TempDir;

openraft::declare_raft_types!(
    /// Several leaders in a term, the default.
    pub Adv: D = Request, R = Response, Node = EmptyNode,
);
openraft::declare_raft_types!(
    /// One leader in a term.
    pub Std: D = Request, R = Response, Node = EmptyNode, LeaderId = leader_id_std::LeaderId<u64, u64>,
);

openraft::declare_raft_types!(
    /// The nodes of the old key-value store from 0.8 on.
    pub AdvWithAddresses: D = Request, R = Response,
);
openraft::declare_raft_types!(
    /// The same with one leader in a term.
    pub StdWithAddresses: D = Request, R = Response, LeaderId = leader_id_std::LeaderId<u64, u64>,
);

openraft::declare_raft_types!(
    /// Another application.
    pub Numbers: D = u64, R = u64,
);

const ENTRIES: u64 = 500;
const PURGED: u64 = 100;
const APPLIED: u64 = 450;

fn apply(entry: &EntryOf<Adv>, map: &mut Changes<'_>) -> io::Result<Response> {
    let EntryPayload::Normal(Request::Set { key, value }) = &entry.payload else {
        return Ok(Response { value: None });
    };
    map.put(key, value.as_str());
    Ok(Response { value: Some(value.clone()) })
}

fn ids<const N: usize>(ids: [u64; N]) -> BTreeSet<u64> {
    ids.into()
}

/// The entries of a cluster that changes its members now and then. `sole` is the only voter at the end, if given.
fn old_entries(sole: Option<u64>) -> Vec<old::Entry<RocksRequest>> {
    let payload = |index: u64| match index {
        0 => old::EntryPayload::Membership(old::Membership::new_single(ids([1, 2, 3]))),
        _ if index == ENTRIES - 60 && sole.is_some() => {
            old::EntryPayload::Membership(old::Membership::new_single(sole.into_iter().collect()))
        }
        _ if index % 100 == 30 => {
            old::EntryPayload::Membership(old::Membership::new_multi(vec![ids([1, 2, 3]), ids([3, 4, 5])]))
        }
        _ if index % 50 == 1 => old::EntryPayload::Blank,
        _ => old::EntryPayload::Normal(RocksRequest::Set {
            key: format!("key {}", index % 70),
            value: format!("\"{index}\" \u{e4}\n"),
        }),
    };
    let term = |index| if index == 0 { 0 } else { 1 + index / 50 };
    let entry = |index| old::Entry { log_id: old::LogId::new(term(index), index), payload: payload(index) };
    (0..ENTRIES).map(entry).collect()
}

/// Writes a directory with the old version: everything that it can hold.
async fn write_old(dir: &Path, entries: &[old::Entry<RocksRequest>]) {
    let store = RocksStore::new(dir).await;
    store.save_hard_state(&old::HardState { current_term: 12, voted_for: Some(3) }).await.unwrap();
    store.append_to_log(&entries.iter().collect::<Vec<_>>()).await.unwrap();
    store.apply_to_state_machine(&entries[..=300].iter().collect::<Vec<_>>()).await.unwrap();
    store.build_snapshot().await.unwrap();
    store.apply_to_state_machine(&entries[301..=APPLIED as usize].iter().collect::<Vec<_>>()).await.unwrap();
    store.purge_logs_upto(entries[PURGED as usize].log_id).await.unwrap();
}

/// What an old entry must become.
fn expected<C>(entry: &old::Entry<RocksRequest>) -> C::Entry
where
    C: RaftTypeConfig<
            D = Request,
            NodeId = u64,
            Node = EmptyNode,
            Term = u64,
            Membership = Membership<u64, EmptyNode>,
        >,
{
    let payload = match &entry.payload {
        old::EntryPayload::Blank => C::Payload::blank(),
        old::EntryPayload::Normal(RocksRequest::Set { key, value }) => {
            C::Payload::normal(Request::set(key, value))
        }
        old::EntryPayload::Membership(membership) => C::Payload::membership(Membership::new_with_defaults(
            membership.get_configs().clone(),
            membership.all_nodes().clone(),
        )),
    };
    C::Entry::new(log_id::<C>(entry.log_id.term, 0, entry.log_id.index), payload)
}

type Open<C> = fn(&Path) -> (LogStore<C>, StateMachine<C>);

/// Opens a directory with an application that ignores its entries.
macro_rules! open {
    ($types:ty) => {
        |dir| rocksstore_compat07::open::<$types, _>(dir, |_, _| Ok(Response { value: None })).unwrap()
    };
}

async fn compare<C>(dir: &Path, entries: &[old::Entry<RocksRequest>], open: Open<C>)
where
    C: RaftTypeConfig<
            D = Request,
            R = Response,
            NodeId = u64,
            Node = EmptyNode,
            Term = u64,
            Membership = Membership<u64, EmptyNode>,
        >,
{
    let (mut log, mut machine) = open(dir);
    let id = |index: u64| Some(log_id::<C>(entries[index as usize].log_id.term, 0, index));

    let mut reader = log.get_log_reader().await;
    let vote = VoteOf::<C>::from_leader_id(C::LeaderId::new(12, 3), false);
    assert_eq!(reader.read_vote().await.unwrap(), Some(vote));
    let state = log.get_log_state().await.unwrap();
    assert_eq!((state.last_purged_log_id, state.last_log_id), (id(PURGED), id(ENTRIES - 1)));

    let found = reader.try_get_log_entries(..).await.unwrap();
    assert_eq!(found.len() as u64, ENTRIES - PURGED - 1);
    for (found, entry) in found.iter().zip(&entries[PURGED as usize + 1..]) {
        assert_eq!(format!("{found:?}"), format!("{:?}", expected::<C>(entry)));
    }

    let (applied, membership) = machine.applied_state().await.unwrap();
    assert_eq!(applied, id(APPLIED));
    let is_membership = |entry: &&old::Entry<_>| matches!(entry.payload, old::EntryPayload::Membership(_));
    let last = entries[..=APPLIED as usize].iter().rfind(is_membership).unwrap();
    assert_eq!(*membership.log_id(), id(last.log_id.index));
    assert_eq!(Some(membership.membership().clone()), expected::<C>(last).get_membership());
    assert!(machine.get_current_snapshot().await.unwrap().is_none(), "old snapshots lack the membership");

    let mut map = BTreeMap::new();
    for entry in &entries[..=APPLIED as usize] {
        if let old::EntryPayload::Normal(RocksRequest::Set { key, value }) = &entry.payload {
            map.insert(key, value);
        }
    }
    assert_eq!(map.len(), 70);
    for (key, value) in map {
        assert_eq!(machine.get(key).await.unwrap().as_deref(), Some(value.as_bytes()), "{key}");
    }

    // New entries follow the old ones, and both survive a restart.
    let next = C::Entry::new_blank(log_id::<C>(20, 2, ENTRIES));
    log.blocking_append([next]).await.unwrap();
    drop((log, machine, reader));
    let (mut log, _machine) = open(dir);
    let again = log.get_log_reader().await.try_get_log_entries(..).await.unwrap();
    assert_eq!(format!("{:?}", &again[..found.len()]), format!("{found:?}"));
    assert_eq!(again.last().unwrap().log_id(), log_id::<C>(20, 2, ENTRIES));
}

#[tokio::test]
async fn everything_old_is_read() {
    let entries = old_entries(None);
    for std_mode in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        write_old(dir.path(), &entries).await;
        if std_mode {
            compare(dir.path(), &entries, open!(Std)).await;
        } else {
            compare(dir.path(), &entries, open!(Adv)).await;
        }
    }
}

/// How to open the published store of one version.
macro_rules! builder {
    ($name:ident, $rocksstore:ident, $write:ident!($($types:tt)*)) => {
        struct $name;

        openraft::compat::testing::$write!($name, Arc<$rocksstore::RocksStore>, $($types)*);

        impl StoreBuilder07 for $name {
            type D = $rocksstore::RocksRequest;
            type R = $rocksstore::RocksResponse;
            type S = Arc<$rocksstore::RocksStore>;

            async fn build(&self, path: &Path) -> Self::S {
                $rocksstore::RocksStore::new(path).await
            }

            fn sample_app_data(&self) -> Self::D {
                $rocksstore::RocksRequest::Set { key: "foo".to_owned(), value: "bar".to_owned() }
            }
        }
    };
}

builder!(Builder07, rocksstore07, write_with_07!(openraft07));
builder!(Builder08, rocksstore08, write_with_08!(rocksstore08::TypeConfig, openraft08));
builder!(Builder09, rocksstore09, write_with_08!(rocksstore09::TypeConfig, openraft09));

/// Opens the new store with these types.
struct BuilderLatest<C: RaftTypeConfig>(Open<C>);

impl<C> StoreBuilder for BuilderLatest<C>
where
    C: RaftTypeConfig<D = Request, R = Response>,
    LogStore<C>: RaftLogStorage<C>,
    StateMachine<C>: RaftStateMachine<C>,
{
    type C = C;
    type LS = LogStore<C>;
    type SM = StateMachine<C>;

    async fn build(&self, path: &Path) -> (LogStore<C>, StateMachine<C>) {
        (self.0)(path)
    }

    fn sample_app_data(&self) -> Request {
        Request::set("foo", "bar")
    }
}

#[tokio::test]
async fn the_store_passes_the_suite_for_old_data() {
    let builder_latest = BuilderLatest::<Adv>(open!(Adv));
    Suite07 { builder07: Builder07, builder_latest }.test_all().await.unwrap();
    let builder_latest = BuilderLatest::<AdvWithAddresses>(open!(AdvWithAddresses));
    Suite07 { builder07: Builder08, builder_latest }.test_all().await.unwrap();
    let builder_latest = BuilderLatest::<AdvWithAddresses>(open!(AdvWithAddresses));
    Suite07 { builder07: Builder09, builder_latest }.test_all().await.unwrap();
}

fn copy_of(dir: &Path) -> TempDir {
    let copy = tempfile::tempdir().unwrap();
    for entry in fs::read_dir(dir).unwrap() {
        let entry = entry.unwrap();
        fs::copy(entry.path(), copy.path().join(entry.file_name())).unwrap();
    }
    copy
}

#[tokio::test]
async fn an_interrupted_conversion_continues() {
    let entries = old_entries(None);
    let dir = tempfile::tempdir().unwrap();
    write_old(dir.path(), &entries).await;

    // Converts a copy, and moves half of its entries to the original.
    let converted = copy_of(dir.path());
    drop(rocksstore_compat07::open::<Adv, _>(converted.path(), apply).unwrap());
    let from = DB::open_cf(&Options::default(), converted.path(), FAMILIES).unwrap();
    let mut to =
        DB::open_cf(&Options::default(), dir.path(), FAMILIES.iter().filter(|name| **name != SNAPSHOT))
            .unwrap();
    to.create_cf(SNAPSHOT, &Options::default()).unwrap();
    for item in from.iterator_cf(from.cf_handle(LOGS).unwrap(), IteratorMode::Start).take(200) {
        let (key, value) = item.unwrap();
        to.put_cf(to.cf_handle(LOGS).unwrap(), key, value).unwrap();
    }
    drop((from, to));

    // The old version would misread it, so it must not open it.
    let path = dir.path().to_owned();
    let opened = tokio::spawn(async move { drop(RocksStore::new(path).await) }).await;
    assert!(opened.is_err_and(|error| error.is_panic()));

    compare(dir.path(), &entries, open!(Adv)).await;
}

#[tokio::test]
async fn a_failed_conversion_changes_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let entries = old_entries(None);
    write_old(dir.path(), &entries).await;
    let opened = rocksstore_compat07::open::<Numbers, _>(dir.path(), |_, _| Ok(0));
    let error = opened.unwrap_err().to_string();
    assert!(error.contains("the key `102` of the column family `logs`"), "{error}");

    let store = RocksStore::new(dir.path()).await;
    let found: Vec<old::Entry<RocksRequest>> = store.try_get_log_entries(..).await.unwrap();
    assert_eq!(found.len() as u64, ENTRIES - PURGED - 1);
}

/// Creates a database from the text form of an old store.
fn write_golden(version: &str, dir: &Path) {
    let path = format!("{}/../../../proof/old-data/golden/{version}/store.jsonl", env!("CARGO_MANIFEST_DIR"));
    let mut options = Options::default();
    options.create_if_missing(true);
    options.create_missing_column_families(true);
    let db = DB::open_cf(&options, dir, FAMILIES.iter().filter(|name| **name != SNAPSHOT)).unwrap();
    for line in fs::read_to_string(path).unwrap().lines() {
        let (family, key, value): (String, Value, Value) = serde_json::from_str(line).unwrap();
        let key = match key {
            Value::String(key) => key.into_bytes(),
            index => index.as_u64().unwrap().to_be_bytes().to_vec(),
        };
        let value = match value {
            Value::String(text) if family == DATA => text,
            value => value.to_string(),
        };
        db.put_cf(db.cf_handle(&family).unwrap(), key, value).unwrap();
    }
}

async fn check_golden<C>(version: &str, open: Open<C>)
where
    C: RaftTypeConfig<D = Request, NodeId = u64, Term = u64>,
{
    let dir = tempfile::tempdir().unwrap();
    write_golden(version, dir.path());
    for _ in 0..2 {
        let (mut log, mut machine) = open(dir.path());
        let mut reader = log.get_log_reader().await;
        let vote = VoteOf::<C>::from_leader_id(C::LeaderId::new(4, 3), false);
        assert_eq!(reader.read_vote().await.unwrap(), Some(vote), "{version}");
        let entries = reader.try_get_log_entries(..).await.unwrap();
        assert!(entries.iter().map(RaftEntry::index).eq(3..=10), "{version}: {entries:?}");
        assert_eq!(log.get_log_state().await.unwrap().last_purged_log_id.unwrap().index, 2);
        let (applied, membership) = machine.applied_state().await.unwrap();
        assert_eq!(applied.unwrap().index, 8);
        assert_eq!(membership.voter_ids().collect::<Vec<_>>(), [2, 3, 4]);
        assert_eq!(machine.get("a").await.unwrap().as_deref(), Some(&b"2"[..]));
        assert!(machine.get_current_snapshot().await.unwrap().is_none());
    }
}

#[tokio::test]
async fn later_old_versions_are_read_too() {
    for version in ["0.7", "0.8", "0.9"] {
        check_golden(version, open!(AdvWithAddresses)).await;
    }
    for version in ["0.7", "0.8-single-term-leader", "0.9-single-term-leader"] {
        check_golden(version, open!(StdWithAddresses)).await;
    }
}

#[tokio::test]
async fn new_and_foreign_directories_are_left_to_the_store() {
    let dir = tempfile::tempdir().unwrap();
    drop(rocksstore_compat07::open::<Adv, _>(dir.path().join("new"), apply).unwrap());
    drop(quorate_rocksstore::open::<Adv, _>(dir.path().join("new"), apply).unwrap());

    DB::open_default(dir.path().join("foreign")).unwrap().put("a", "b").unwrap();
    let error =
        rocksstore_compat07::open::<Adv, _>(dir.path().join("foreign"), apply).unwrap_err().to_string();
    assert!(error.contains("another program"), "{error}");

    write_old(&dir.path().join("old"), &old_entries(None)).await;
    let error = quorate_rocksstore::open::<Adv, _>(dir.path().join("old"), apply).unwrap_err().to_string();
    assert!(error.contains("open it with rocksstore-compat07"), "{error}");
    drop(rocksstore_compat07::open::<Adv, _>(dir.path().join("old"), apply).unwrap());
}

/// The network of a node without peers.
struct Alone;

impl RaftNetworkFactory<Adv> for Alone {
    type Network = Self;

    async fn new_client(&mut self, _target: u64, _node: &EmptyNode) -> Self {
        Self
    }
}

fn unreachable() -> Unreachable<Adv> {
    Unreachable::from_string("there are no peers")
}

impl RaftNetworkV2<Adv> for Alone {
    type SnapshotData = io::Cursor<Vec<u8>>;

    async fn append_entries(
        &mut self,
        _rpc: AppendEntriesRequest<Adv>,
        _option: RPCOption,
    ) -> Result<AppendResult<Adv>, RPCError<Adv>> {
        Err(unreachable().into())
    }

    async fn vote(
        &mut self,
        _rpc: VoteRequest<Adv>,
        _option: RPCOption,
    ) -> Result<VoteResponse<Adv>, RPCError<Adv>> {
        Err(unreachable().into())
    }

    async fn full_snapshot(
        &mut self,
        _vote: VoteOf<Adv>,
        _snapshot: SnapshotOf<Adv, io::Cursor<Vec<u8>>>,
        _cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<Adv>, StreamingError<Adv>> {
        Err(unreachable().into())
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_continues_with_old_data() {
    let dir = tempfile::tempdir().unwrap();
    write_old(dir.path(), &old_entries(Some(1))).await;
    let (log, machine) = rocksstore_compat07::open::<Adv, _>(dir.path(), apply).unwrap();
    let config = Arc::new(Config::default().validate().unwrap());
    let raft = Raft::new(1, config, Alone, log, machine.clone()).await.unwrap();
    raft.wait(Some(Duration::from_secs(20))).current_leader(1, "it leads").await.unwrap();
    let written = raft.client_write(Request::set("new", "value")).await.unwrap();
    assert!(written.log_id.index > ENTRIES, "{}", written.log_id);
    assert_eq!(machine.get("new").await.unwrap().as_deref(), Some(&b"value"[..]));
    // The last old entry, which the old version had not applied.
    let last = format!("key {}", (ENTRIES - 1) % 70);
    let value = format!("\"{}\" \u{e4}\n", ENTRIES - 1);
    assert_eq!(machine.get(last).await.unwrap().as_deref(), Some(value.as_bytes()));
    let snapshot = raft.get_snapshot().await.unwrap().unwrap();
    assert!(snapshot.meta.last_log_id.is_some_and(|last| last.index >= APPLIED), "{snapshot}");
    raft.shutdown().await.unwrap();
}
