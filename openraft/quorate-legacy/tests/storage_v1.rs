//! A store written for the storage trait of openraft 0.8 and 0.9, behind the adaptor.

use std::io::ErrorKind;
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream;
use openraft::async_runtime::Mutex;
use openraft::entry::RaftEntry;
use openraft::errors::StorageError;
use openraft::storage::{IOFlushed, RaftLogStorage, RaftLogStorageExt, RaftStateMachine};
use openraft::testing::log::{StoreBuilder, Suite};
use openraft::type_config::TypeConfigExt;
use openraft::type_config::alias::LeaderIdOf;
use openraft::vote::RaftLeaderId;
use openraft::{RaftLogReader, Vote};
use openraft_memstore::{ClientRequest, IntoMemClientRequest};
use quorate_legacy::storage_v1::{Adaptor, RaftStorage};

use crate::store::{Entry, Fault, LogId, Store, TypeConfig};

type Part = Adaptor<TypeConfig, Arc<Store>>;

struct Builder;

impl StoreBuilder<TypeConfig, Part, Part> for Builder {
    async fn build(&self) -> Result<((), Part, Part), StorageError<TypeConfig>> {
        let (log, machine) = Adaptor::new(Store::new());
        Ok(((), log, machine))
    }
}

#[tokio::test]
async fn a_store_of_the_old_trait_passes_the_suite() {
    Suite::test_all(Builder).await.unwrap();
}

fn id(term: u64, index: u64) -> LogId {
    LogId::new(LeaderIdOf::<TypeConfig>::new(term, 1).to_committed(), index)
}

fn put(term: u64, index: u64) -> Entry {
    Entry::new_normal(id(term, index), ClientRequest::make_request("a", index))
}

/// Truncates a log of entries 0 to 2 of term 1 and 3 to 5 of term 2. Returns the argument that the store received, and
/// the indexes that remain.
async fn truncate(purged: Option<LogId>, last: Option<LogId>) -> (Option<LogId>, Vec<u64>) {
    let store = Store::new();
    let (mut log, _) = Adaptor::new(store.clone());
    log.blocking_append((0..3).map(|index| put(1, index))).await.unwrap();
    log.blocking_append((3..6).map(|index| put(2, index))).await.unwrap();
    if let Some(purged) = purged {
        log.purge(purged).await.unwrap();
    }
    log.truncate_after(last).await.unwrap();
    let entries = log.get_log_reader().await.try_get_log_entries(..).await.unwrap();
    let deleted = std::mem::take(&mut store.lock().deleted_since);
    assert!(deleted.len() <= 1, "{deleted:?}");
    (deleted.first().copied(), entries.iter().map(|entry| entry.log_id.index).collect())
}

#[tokio::test]
async fn a_truncation_names_the_first_entry_to_remove() {
    assert_eq!(truncate(None, Some(id(1, 1))).await, (Some(id(1, 2)), vec![0, 1]));
    // The first entry to remove is of another leader than the last one to keep.
    assert_eq!(truncate(None, Some(id(1, 2))).await, (Some(id(2, 3)), vec![0, 1, 2]));
    assert_eq!(truncate(None, None).await, (Some(id(1, 0)), vec![]));
    assert_eq!(truncate(Some(id(1, 1)), None).await, (Some(id(1, 2)), vec![]));
    assert_eq!(truncate(Some(id(1, 1)), Some(id(1, 0))).await, (Some(id(1, 2)), vec![]));
}

#[tokio::test]
async fn a_truncation_that_removes_nothing_does_not_reach_the_store() {
    let all = vec![0, 1, 2, 3, 4, 5];
    assert_eq!(truncate(None, Some(id(2, 5))).await, (None, all.clone()));
    assert_eq!(truncate(None, Some(id(2, 9))).await, (None, all));
    assert_eq!(truncate(Some(id(2, 5)), None).await, (None, vec![]));
    assert_eq!(truncate(Some(id(2, 9)), Some(id(2, 7))).await, (None, vec![]));
}

#[tokio::test]
async fn a_truncation_fails_if_the_store_hides_its_entries() {
    let store = Store::new();
    let (mut log, _) = Adaptor::new(store.clone());
    log.blocking_append([put(1, 0), put(1, 1)]).await.unwrap();
    store.lock().fault = Fault::NoEntries;
    let error = log.truncate_after(Some(id(1, 0))).await.unwrap_err();
    assert!(error.to_string().contains("from entry 1 on"), "{error}");
}

#[tokio::test]
async fn entries_are_applied_in_batches() {
    for (entries, batches) in [(0, vec![]), (1, vec![1]), (512, vec![256, 256]), (600, vec![256, 256, 88])] {
        let store = Store::new();
        let (_, mut machine) = Adaptor::new(store.clone());
        let items: Vec<_> = (0..entries).map(|index| Ok((put(1, index), None))).collect();
        machine.apply(stream::iter(items)).await.unwrap();
        assert_eq!(store.lock().batches, batches);
        let (applied, _) = machine.applied_state().await.unwrap();
        assert_eq!(applied, entries.checked_sub(1).map(|last| id(1, last)));
    }
}

#[tokio::test]
async fn an_error_of_the_store_is_passed_on_unchanged() {
    let store = Store::new();
    let (mut log, mut machine) = Adaptor::new(store.clone());
    let fail = |method| store.lock().fault = Fault::Error(method);

    fail("append_to_log");
    let (flushed, mut callback) = TypeConfig::oneshot();
    let error = log.append([put(1, 0)], IOFlushed::signal(flushed)).await.unwrap_err();
    assert_eq!(
        (error.kind(), error.to_string()),
        (ErrorKind::StorageFull, "no space for append_to_log".into())
    );
    assert!(callback.try_recv().is_err(), "the entries are not reported as durable");

    fail("apply_to_state_machine");
    let error = machine.apply(stream::iter([Ok((put(1, 0), None))])).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::StorageFull);

    fail("read_vote");
    let error = log.get_log_reader().await.read_vote().await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::StorageFull);
}

#[tokio::test]
async fn after_a_failed_save_the_vote_is_read_from_the_store() {
    for is_saved in [false, true] {
        let mut store = Store::new();
        let (mut log, _) = Adaptor::new(store.clone());
        let mut reader = log.get_log_reader().await;
        assert_eq!(reader.read_vote().await.unwrap(), None);
        let (old, new) = (Vote::new(1, 1), Vote::new(2, 2));
        log.save_vote(&old).await.unwrap();
        assert_eq!(reader.read_vote().await.unwrap(), Some(old));

        store.lock().fault = Fault::Error("save_vote");
        log.save_vote(&new).await.unwrap_err();
        store.lock().fault = Fault::None;
        // The error may have come after the vote was written.
        if is_saved {
            store.save_vote(&new).await.unwrap();
        }
        assert_eq!(reader.read_vote().await.unwrap(), Some(if is_saved { new } else { old }));
    }
}

#[tokio::test(start_paused = true)]
async fn log_readers_do_not_wait_for_the_state_machine() {
    let store = Store::new();
    let (mut log, mut machine) = Adaptor::new(store.clone());
    let mut reader = log.get_log_reader().await;
    log.save_vote(&Vote::new_committed(1, 1)).await.unwrap();
    log.blocking_append([put(1, 0)]).await.unwrap();

    let busy = store.busy.lock().await;
    let applying =
        TypeConfig::spawn(async move { machine.apply(stream::iter([Ok((put(1, 0), None))])).await });
    TypeConfig::yield_now().await;
    let wait_max = Duration::from_secs(1);
    TypeConfig::timeout(wait_max, log.get_log_state()).await.expect_err("one call of the store at a time");
    let vote = TypeConfig::timeout(wait_max, reader.read_vote()).await.expect("the vote is known").unwrap();
    assert_eq!(vote, Some(Vote::new_committed(1, 1)));
    let entries = TypeConfig::timeout(wait_max, reader.try_get_log_entries(..)).await.unwrap().unwrap();
    assert_eq!(entries, [put(1, 0)]);

    drop(busy);
    applying.await.unwrap().unwrap();
    log.get_log_state().await.unwrap();
}
