//! A type config with commands that cannot be printed or cloned, ids that are not `Copy`, and its own responder.

use std::collections::BTreeSet;
use std::fmt::Debug;
use std::io::Cursor;
use std::ops::RangeBounds;
use std::sync::{Arc, Mutex};

use quorate_v09::error::{InstallSnapshotError, RPCError, RaftError};
use quorate_v09::network::RPCOption;
use quorate_v09::raft::responder::Responder;
use quorate_v09::raft::{
    AppendEntriesRequest, AppendEntriesResponse, ClientWriteResult, InstallSnapshotRequest,
    InstallSnapshotResponse, VoteRequest, VoteResponse,
};
use quorate_v09::storage::{LogFlushed, RaftLogStorage, RaftStateMachine};
use quorate_v09::{
    Entry, EntryPayload, LogId, LogState, Raft, RaftLogReader, RaftNetwork, RaftNetworkFactory,
    RaftSnapshotBuilder, Snapshot, SnapshotMeta, StorageError, StoredMembership, Vote,
};
use tokio::sync::oneshot;

use crate::cluster::WAIT_MAX;

#[derive(serde::Serialize, serde::Deserialize)]
struct Add(u64);

quorate_v09::declare_raft_types!(Own: D = Add, R = u64, NodeId = String, Node = (), Responder = Doubling);

/// Doubles the command on its way in, and the response on its way out.
struct Doubling(oneshot::Sender<ClientWriteResult<Own>>);

impl Responder<Own> for Doubling {
    type Receiver = oneshot::Receiver<ClientWriteResult<Own>>;

    fn from_app_data(add: Add) -> (Add, Self, Self::Receiver) {
        let (tx, rx) = oneshot::channel();
        (Add(add.0 * 2), Self(tx), rx)
    }

    fn send(self, mut result: ClientWriteResult<Own>) {
        result.iter_mut().for_each(|written| written.data *= 2);
        let _ = self.0.send(result);
    }
}

type Stored<T> = Result<T, StorageError<String>>;
type Sent<T, E = quorate_v09::error::Infallible> = Result<T, RPCError<String, (), RaftError<String, E>>>;

/// The log, the state and the network of a node that is alone. Its entries become readable only with their callback.
#[derive(Clone, Default)]
struct Alone {
    entries: Arc<Mutex<Vec<Vec<u8>>>>,
    sum: u64,
}

impl RaftLogReader<Own> for Alone {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + Send>(
        &mut self,
        range: RB,
    ) -> Stored<Vec<Entry<Own>>> {
        let entries = self.entries.lock().unwrap();
        let entries = (0..).zip(entries.iter()).filter(|(index, _)| range.contains(index));
        Ok(entries.map(|(_, bytes)| serde_json::from_slice(bytes).unwrap()).collect())
    }
}

impl RaftLogStorage<Own> for Alone {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Stored<LogState<Own>> {
        Ok(LogState::default())
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, _: &Vote<String>) -> Stored<()> {
        Ok(())
    }

    async fn read_vote(&mut self) -> Stored<Option<Vote<String>>> {
        Ok(None)
    }

    async fn append<I: IntoIterator<Item = Entry<Own>> + Send>(
        &mut self,
        entries: I,
        flushed: LogFlushed<Own>,
    ) -> Stored<()> {
        let (log, entries) = (self.entries.clone(), Vec::from_iter(entries));
        assert_eq!(
            entries[0].log_id.index,
            log.lock().unwrap().len() as u64,
            "the previous append is complete"
        );
        tokio::spawn(async move {
            log.lock().unwrap().extend(entries.iter().map(|entry| serde_json::to_vec(entry).unwrap()));
            flushed.log_io_completed(Ok(()));
        });
        Ok(())
    }

    async fn truncate(&mut self, _: LogId<String>) -> Stored<()> {
        unreachable!()
    }

    async fn purge(&mut self, _: LogId<String>) -> Stored<()> {
        unreachable!()
    }
}

impl RaftStateMachine<Own> for Alone {
    type SnapshotBuilder = Self;

    async fn applied_state(&mut self) -> Stored<(Option<LogId<String>>, StoredMembership<String, ()>)> {
        Ok(Default::default())
    }

    async fn apply<I: IntoIterator<Item = Entry<Own>> + Send>(&mut self, entries: I) -> Stored<Vec<u64>> {
        let sums = entries.into_iter().map(|entry| {
            self.sum += if let EntryPayload::Normal(Add(number)) = entry.payload { number } else { 0 };
            self.sum
        });
        Ok(sums.collect())
    }

    async fn get_snapshot_builder(&mut self) -> Self {
        unreachable!()
    }

    async fn begin_receiving_snapshot(&mut self) -> Stored<Box<Cursor<Vec<u8>>>> {
        unreachable!()
    }

    async fn install_snapshot(
        &mut self,
        _: &SnapshotMeta<String, ()>,
        _: Box<Cursor<Vec<u8>>>,
    ) -> Stored<()> {
        unreachable!()
    }

    async fn get_current_snapshot(&mut self) -> Stored<Option<Snapshot<Own>>> {
        Ok(None)
    }
}

impl RaftSnapshotBuilder<Own> for Alone {
    async fn build_snapshot(&mut self) -> Stored<Snapshot<Own>> {
        unreachable!()
    }
}

impl RaftNetworkFactory<Own> for Alone {
    type Network = Self;

    async fn new_client(&mut self, _: String, (): &()) -> Self {
        unreachable!()
    }
}

impl RaftNetwork<Own> for Alone {
    async fn append_entries(
        &mut self,
        _: AppendEntriesRequest<Own>,
        _: RPCOption,
    ) -> Sent<AppendEntriesResponse<String>> {
        unreachable!()
    }

    async fn vote(&mut self, _: VoteRequest<String>, _: RPCOption) -> Sent<VoteResponse<String>> {
        unreachable!()
    }

    async fn install_snapshot(
        &mut self,
        _: InstallSnapshotRequest<Own>,
        _: RPCOption,
    ) -> Sent<InstallSnapshotResponse<String>, InstallSnapshotError> {
        unreachable!()
    }
}

#[tokio::test(start_paused = true)]
async fn writes_pass_through_the_responder_and_a_store_has_one_append_at_a_time() {
    let (id, alone) = ("one".to_owned(), Alone::default());
    let raft =
        Raft::<Own>::new(id.clone(), Arc::default(), alone.clone(), alone.clone(), alone).await.unwrap();
    raft.initialize(BTreeSet::from([id.clone()])).await.unwrap();
    raft.wait(WAIT_MAX).current_leader(id, "it leads").await.unwrap();
    let first = raft.client_write_ff(Add(1)).await.unwrap();
    tokio::task::yield_now().await;
    assert_eq!(raft.client_write(Add(10)).await.unwrap().data, 44);
    assert_eq!(first.await.unwrap().unwrap().data, 4);
    raft.shutdown().await.unwrap();
    assert!(raft.client_write(Add(1)).await.unwrap_err().fatal().is_some());
}
