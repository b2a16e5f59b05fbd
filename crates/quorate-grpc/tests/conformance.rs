//! Runs the library's conformance suite for networks over this transport.

use std::collections::HashMap;
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::{Stream, StreamExt};
use quorate::base::BoxStream;
use quorate::errors::{RPCError, ReplicationClosed, StreamingError, Unreachable};
use quorate::network::{
    NetAppend, NetSnapshot, NetStreamAppend, NetVote, RPCOption, RaftNetworkV2, stream_append_sequential,
};
use quorate::raft::{
    AppendEntriesRequest, AppendError, AppendResult, SnapshotResponse, VoteRequest, VoteResponse,
};
use quorate::testing::network::{NetworkBuilder, Suite};
use quorate::type_config::alias::{SnapshotOf, VoteOf};
use quorate::{Config, Raft, RaftNetworkFactory};
use quorate_grpc::{GrpcNetwork, GrpcNetworkFactory, NoCalls, Transport, TransportOptions, tcp_incoming};
use quorate_kit::{Log, Number};
use tokio::net::TcpListener;
use tokio::task::JoinHandle;

use crate::common::{self, CLUSTER, TestNode, TestSnapshot, TestSnapshots, Types};

/// Counts the bytes of its entries. Its snapshots have that length.
type Machine = quorate_kit::Machine<Types>;

quorate_kit::kind!(Types, TestSnapshot, member);

impl Number for TestSnapshot {
    fn of(number: u64) -> Self {
        Self { content: Arc::new(vec![7; number as usize]), ..Self::default() }
    }

    fn number(&self) -> u64 {
        self.content.len() as u64
    }
}

/// A member that is known by its address alone.
fn member(address: impl ToString) -> TestNode {
    TestNode { address: address.to_string(), uid: 0 }
}

struct Builder {
    config: Arc<Config>,
    /// One transport per node, for serving and for calling.
    transports: Mutex<HashMap<u64, Transport>>,
}

impl Builder {
    fn transport(&self, id: u64) -> Transport {
        self.transports.lock().unwrap().entry(id).or_insert_with(|| transport(id)).clone()
    }
}

/// Stops serving when dropped.
struct Serving(JoinHandle<()>);

impl Drop for Serving {
    fn drop(&mut self) {
        self.0.abort();
    }
}

fn transport(id: u64) -> Transport {
    let options = TransportOptions {
        reconnect_delay_max: Duration::from_millis(100),
        keep_alive_interval: Duration::from_millis(200),
        ..Default::default()
    };
    common::transport(id, Some(CLUSTER), "", options).0
}

impl NetworkBuilder<Types, Machine> for Builder {
    type Factory = GrpcNetworkFactory<Types, TestSnapshots>;
    type Server = Serving;

    fn factory(&self, id: u64) -> Self::Factory {
        self.transport(id).network(id, Arc::new(TestSnapshots::default()))
    }

    async fn raft(&self, id: u64) -> Raft<Types, Machine> {
        Raft::new(id, self.config.clone(), self.factory(id), Log::default(), Machine::default())
            .await
            .unwrap()
    }

    async fn serve(&self, raft: Raft<Types, Machine>) -> Result<(SocketAddr, Serving), io::Error> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let address = listener.local_addr()?;
        let transport = self.transport(*raft.node_id());
        let serving = tokio::spawn(async move {
            let (incoming, snapshots) = (tcp_incoming(listener), Arc::new(TestSnapshots::default()));
            let never = std::future::pending();
            transport
                .serve::<Types, _, _, _>(incoming, Arc::new(raft), snapshots, Arc::new(NoCalls), never)
                .await
                .unwrap();
        });
        Ok((address, Serving(serving)))
    }

    fn node(&self, address: SocketAddr) -> TestNode {
        member(address)
    }

    fn app_data(&self, bytes: usize) -> String {
        "x".repeat(bytes)
    }
}

fn builder() -> Builder {
    let config = Config {
        election_timeout_min: 500,
        election_timeout_max: 1000,
        heartbeat_interval: 100,
        ..Config::default()
    };
    Builder { config: Arc::new(config.validate().unwrap()), transports: Mutex::default() }
}

macro_rules! cases {
    ($($case:ident)*) => {
        $(
            #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            async fn $case() {
                Suite::<Types, Machine, Builder>::$case(&builder()).await;
            }
        )*
    };
}

cases! {
    calls_arrive_and_are_answered
    stream_answers_in_order_and_ends_with_its_input
    stream_ends_at_a_conflict
    higher_vote_is_an_answer
    snapshot_arrives
    duplicate_request_is_answered_again
    closed_port_is_an_error
    silent_peer_does_no_lasting_harm
    cut_connection_is_replaced
    late_answer_is_not_taken_for_another
    dropped_calls_do_not_confuse_later_ones
    oversize_entry_does_no_lasting_harm
    wrong_peer_is_not_talked_to
    snapshot_is_given_up_when_cancelled
    stuck_snapshot_does_not_stand_before_a_heartbeat
    server_survives_garbage
    stopped_node_is_an_error
    cluster_works_on_after_faults
}

/// What a broken network does wrong.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Wrong {
    /// Returns the response to the previous call.
    AnswersLate,
    /// Treats a missing response as a granted vote.
    GrantsByItself,
    /// Treats the response as a failure.
    FailsAtHigherVotes,
    /// Loses the last response of a stream.
    EndsStreamsEarly,
    /// Accepts any node that answers.
    TrustsAnybody,
}

struct BrokenBuilder(Builder, Wrong);

struct BrokenFactory(GrpcNetworkFactory<Types, TestSnapshots>, Wrong);

struct BrokenNetwork {
    network: GrpcNetwork<Types, TestSnapshots>,
    wrong: Wrong,
    voted: Option<VoteResponse<Types>>,
}

impl RaftNetworkFactory<Types> for BrokenFactory {
    type Network = BrokenNetwork;

    async fn new_client(&mut self, target: u64, node: &TestNode) -> BrokenNetwork {
        let target = if self.1 == Wrong::TrustsAnybody { 3 } else { target };
        BrokenNetwork { network: self.0.new_client(target, node).await, wrong: self.1, voted: None }
    }
}

impl RaftNetworkV2<Types> for BrokenNetwork {
    type SnapshotData = TestSnapshot;

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<Types>,
        option: RPCOption,
    ) -> Result<AppendResult<Types>, RPCError<Types>> {
        let answer = NetAppend::append_entries(&mut self.network, rpc, option).await?;
        match answer {
            Err(AppendError::HigherVote(_)) if self.wrong == Wrong::FailsAtHigherVotes => {
                Err(Unreachable::from_string("the peer does not want us").into())
            }
            answer => Ok(answer),
        }
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        option: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, Result<AppendResult<Types>, RPCError<Types>>>, RPCError<Types>>>
    where
        S: Stream<Item = AppendEntriesRequest<Types>> + Send + Unpin + 'static,
    {
        if self.wrong == Wrong::EndsStreamsEarly {
            return NetStreamAppend::stream_append(&mut self.network, input.take(40), option);
        }
        stream_append_sequential(self, input, option)
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<Types>,
        option: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        let answer = NetVote::vote(&mut self.network, rpc.clone(), option).await;
        match self.wrong {
            Wrong::AnswersLate => {
                let answer = answer?;
                Ok(self.voted.replace(answer.clone()).unwrap_or(answer))
            }
            Wrong::GrantsByItself => Ok(answer.unwrap_or(VoteResponse::new(rpc.vote, None, true))),
            _ => answer,
        }
    }

    async fn full_snapshot(
        &mut self,
        vote: VoteOf<Types>,
        snapshot: SnapshotOf<Types, TestSnapshot>,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        option: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        NetSnapshot::full_snapshot(&mut self.network, vote, snapshot, cancel, option).await
    }
}

impl NetworkBuilder<Types, Machine> for BrokenBuilder {
    type Factory = BrokenFactory;
    type Server = Serving;

    fn factory(&self, id: u64) -> BrokenFactory {
        BrokenFactory(self.0.factory(id), self.1)
    }

    async fn raft(&self, id: u64) -> Raft<Types, Machine> {
        self.0.raft(id).await
    }

    async fn serve(&self, raft: Raft<Types, Machine>) -> Result<(SocketAddr, Serving), io::Error> {
        self.0.serve(raft).await
    }

    fn node(&self, address: SocketAddr) -> TestNode {
        self.0.node(address)
    }

    fn app_data(&self, bytes: usize) -> String {
        self.0.app_data(bytes)
    }
}

macro_rules! broken {
    ($($wrong:ident in $case:ident: $reported:literal)*) => {
        $(
            #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            #[should_panic(expected = $reported)]
            #[allow(non_snake_case)]
            async fn $wrong() {
                let broken = BrokenBuilder(builder(), Wrong::$wrong);
                Suite::<Types, Machine, BrokenBuilder>::$case(&broken).await;
            }
        )*
    };
}

broken! {
    AnswersLate in late_answer_is_not_taken_for_another: "with a late answer to another"
    GrantsByItself in closed_port_is_an_error: "no node listens"
    FailsAtHigherVotes in higher_vote_is_an_answer: "the leader of an old term learns the newer vote"
    EndsStreamsEarly in stream_answers_in_order_and_ends_with_its_input: "each request is answered"
    TrustsAnybody in wrong_peer_is_not_talked_to: "node 3 answered what node 2 was asked"
}
