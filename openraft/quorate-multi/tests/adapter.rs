//! The adapter alone. The tests of the example `multi-raft-kv` run whole groups over it.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::indexing_slicing)]

use std::io::Cursor;
use std::time::Duration;

use openraft::RaftNetworkV2;
use openraft::errors::{RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::RPCOption;
use openraft::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, TransferLeaderRequest, VoteRequest, VoteResponse,
};
use openraft::type_config::alias::{SnapshotOf, VoteOf};
use openraft_memstore::TypeConfig;
use quorate_multi::{GroupNetworkAdapter, GroupRouter};

type Group = &'static str;
type Data = Cursor<Vec<u8>>;

#[tokio::test]
async fn an_adapter_is_tied_to_a_node_and_a_group() {
    /// Reaches no node.
    #[derive(Clone)]
    struct Nowhere;

    impl GroupRouter<TypeConfig, Group> for Nowhere {
        type SnapshotData = Data;

        async fn append_entries(
            &self,
            target: u64,
            group_id: Group,
            _rpc: AppendEntriesRequest<TypeConfig>,
            _option: RPCOption,
        ) -> Result<AppendResult<TypeConfig>, RPCError<TypeConfig>> {
            Err(Unreachable::from_string(format!("{group_id} of {target}")).into())
        }

        async fn vote(
            &self,
            _target: u64,
            _group_id: Group,
            rpc: VoteRequest<TypeConfig>,
            _option: RPCOption,
        ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
            Ok(VoteResponse::new(rpc.vote, None, false))
        }

        async fn pre_vote(
            &self,
            target: u64,
            group_id: Group,
            rpc: VoteRequest<TypeConfig>,
            option: RPCOption,
        ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
            self.vote(target, group_id, rpc, option).await
        }

        async fn full_snapshot(
            &self,
            _target: u64,
            _group_id: Group,
            _vote: VoteOf<TypeConfig>,
            _snapshot: SnapshotOf<TypeConfig, Data>,
            cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
            _option: RPCOption,
        ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
            Err(cancel.await.into())
        }
    }

    let adapter = GroupNetworkAdapter::new(Nowhere, 7, "users");
    let mut adapter = adapter.clone();
    assert_eq!((adapter.target(), adapter.group_id()), (&7, &"users"));
    assert!(RaftNetworkV2::backoff(&adapter).is_none(), "the config says");

    let option = || RPCOption::new(Duration::from_secs(1));
    let vote = VoteOf::<TypeConfig>::new_committed(1, 1);
    let request = AppendEntriesRequest { vote, prev_log_id: None, entries: Vec::new(), leader_commit: None };
    let error = RaftNetworkV2::append_entries(&mut adapter, request, option()).await.unwrap_err();
    assert!(error.to_string().contains("users of 7"), "{error}");
    let request = TransferLeaderRequest::new(vote, 7, None);
    let error = RaftNetworkV2::transfer_leader(&mut adapter, request, option()).await.unwrap_err();
    assert!(error.to_string().contains("transfer_leader not implemented"), "{error}");
}
