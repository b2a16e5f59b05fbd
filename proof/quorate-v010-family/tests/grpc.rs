//! `quorate-v010-grpc` alone, and in a cluster with `quorate-grpc`.

use std::collections::BTreeMap;
use std::io;
use std::net::{SocketAddr, TcpListener};
use std::sync::{Arc, Mutex};

use futures_util::{StreamExt, stream};
use quorate::entry::RaftEntry;
use quorate::network::RPCOption;
use quorate::raft::{AppendEntriesRequest, AppendError, ConflictHint, VoteRequest};
use quorate::testing::log_id;
use quorate::testing::network::{NetworkBuilder, Suite};
use quorate::{BasicNode, RaftNetworkFactory, RaftNetworkV2, ReadPolicy, Vote};
use quorate_grpc::{GrpcNetworkFactory, Transport};
use quorate_kit::{Machine, WAIT_MAX, soon};
use tempfile::TempDir;
use tokio::sync::oneshot;

use crate::members::new::Types;
use crate::members::{Application, new, old};

/// No lease ends in a test, so only a leadership transfer can change the leader.
const LEASE_MS: u64 = 3_600_000;

/// The port and the directory of a node, which outlast its restarts.
struct Site {
    id: u64,
    listener: TcpListener,
    directory: TempDir,
    starts: u64,
    server: Option<oneshot::Sender<()>>,
}

impl Site {
    fn new(id: u64) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        listener.set_nonblocking(true).unwrap();
        Self { id, listener, directory: TempDir::new().unwrap(), starts: 0, server: None }
    }

    fn address(&self) -> SocketAddr {
        self.listener.local_addr().unwrap()
    }
}

macro_rules! start {
    ($package:ident, $site:expr) => {{
        let site = &mut $site;
        site.starts += 1;
        let transport = $package::transport(site.id, site.starts);
        let raft = $package::raft(site.id, &transport, site.directory.path(), LEASE_MS).await;
        let listener = site.listener.try_clone().unwrap().try_into().unwrap();
        site.server = Some($package::serve(raft.clone(), transport, listener));
        raft
    }};
}

/// Waits until the first node leads, adds 1 to the sum, and returns the sum when the second node has applied it.
macro_rules! add {
    ($leader:ident, $follower:ident) => {{
        let wait = $leader.wait(WAIT_MAX);
        wait.metrics(|m| m.state.is_leader() && m.last_quorum_acked.is_some(), "leads").await.unwrap();
        let written = soon($leader.client_write("x".into())).await.unwrap();
        $follower.wait(WAIT_MAX).applied_index(Some(written.log_id.index), "applied").await.unwrap();
        written.data
    }};
}

/// With two voters, each election and each commit needs both.
#[tokio::test]
async fn a_cluster_moves_node_by_node_and_back() {
    let mut sites = [1, 2].map(Site::new);
    let (one, two) = (start!(old, sites[0]), start!(old, sites[1]));
    let members = sites.iter().map(|site| (site.id, alpha37::BasicNode::new(site.address())));
    one.initialize(BTreeMap::from_iter(members)).await.unwrap();
    assert_eq!(add!(one, two), 1);

    two.shutdown().await.unwrap();
    let two = start!(new, sites[1]);
    assert_eq!(add!(one, two), 2);
    one.trigger().transfer_leader(2).await.unwrap();
    assert_eq!(add!(two, one), 3);

    one.shutdown().await.unwrap();
    let one = start!(new, sites[0]);
    assert_eq!(add!(two, one), 4);
    two.trigger().transfer_leader(1).await.unwrap();
    assert_eq!(add!(one, two), 5);

    two.shutdown().await.unwrap();
    let two = start!(old, sites[1]);
    // Enough requests for a raw connection.
    for sum in 6..60 {
        assert_eq!(add!(one, two), sum);
    }
    soon(one.ensure_linearizable(ReadPolicy::ReadIndex)).await.unwrap();
    one.trigger().transfer_leader(2).await.unwrap();
    assert_eq!(add!(two, one), 60);
}

#[tokio::test]
async fn hints_and_the_vote_of_a_transfer_reach_the_members_that_know_them() {
    let (mut on_old, mut on_new) = (Site::new(2), Site::new(3));
    let _nodes = (start!(old, on_old), start!(new, on_new));
    let (vote, first, missing) =
        (Vote::new_committed(1, 1), log_id::<Types>(1, 1, 0), log_id::<Types>(1, 1, 5));
    let option = || RPCOption::new(WAIT_MAX.unwrap());
    let append =
        |prev_log_id, entries| AppendEntriesRequest { vote, prev_log_id, entries, leader_commit: None };
    let mut network = new::transport(4, 1).network::<Types, _>(4, Arc::new(Application));

    for (site, is_new) in [(&on_old, false), (&on_new, true)] {
        let mut client = network.new_client(site.id, &BasicNode::new(site.address())).await;
        let request = append(None, vec![RaftEntry::new_blank(first)]);
        assert_eq!(client.append_entries(request, option()).await, Ok(Ok(Some(first))));

        let hint = is_new.then(|| ConflictHint::new(vec![first]));
        let conflict = Ok(Err(AppendError::Conflict { log_id: missing, hint }));
        let request = append(Some(missing), Vec::new());
        assert_eq!(client.append_entries(request.clone(), option()).await, conflict);
        let responses = client.stream_append(stream::iter([request]), option()).await.unwrap();
        assert_eq!(responses.collect::<Vec<_>>().await, [conflict]);

        let mut request = VoteRequest::new(Vote::new(2, 4), Some(first));
        assert!(!client.vote(request.clone(), option()).await.unwrap().vote_granted, "the lease binds");
        request.leadership_transfer_from = Some(Vote::new_committed(1, 0));
        let is_granted = client.vote(request, option()).await.unwrap().vote_granted;
        assert_eq!(is_granted, !is_new, "only `quorate-v010` sees that the transfer is another leader's");
    }

    let mut network = old::transport(5, 1).network::<old::Types, _>(5, Arc::new(Application));
    let node = alpha37::BasicNode::new(on_new.address());
    let mut client = alpha37::RaftNetworkFactory::new_client(&mut network, 3, &node).await;
    let option = || alpha37::network::RPCOption::new(WAIT_MAX.unwrap());
    let request = serde_json::from_value(serde_json::json!(append(Some(missing), Vec::new()))).unwrap();
    let response = alpha37::RaftNetworkV2::append_entries(&mut client, request, option()).await;
    assert!(response.unwrap().is_conflict(), "`quorate` ignores the hint");
    for (term, leadership_transfer, is_granted) in [(2, false, false), (3, true, false), (2, true, true)] {
        let (vote, last_log_id) =
            (alpha37::Vote::new(term, 5), Some(alpha37::testing::log_id::<old::Types>(1, 1, 0)));
        let request = alpha37::raft::VoteRequest { vote, last_log_id, leadership_transfer };
        let response = alpha37::RaftNetworkV2::vote(&mut client, request, option()).await.unwrap();
        assert_eq!(response.vote_granted, is_granted, "term {term}, transfer {leadership_transfer}");
    }
}

struct Builder {
    directory: TempDir,
    transports: Mutex<BTreeMap<u64, Transport>>,
}

impl Builder {
    fn transport(&self, id: u64) -> Transport {
        self.transports.lock().unwrap().entry(id).or_insert_with(|| new::transport(id, 1)).clone()
    }
}

impl NetworkBuilder<Types, Machine<Types>> for Builder {
    type Factory = GrpcNetworkFactory<Types, Application>;
    type Server = oneshot::Sender<()>;

    fn factory(&self, id: u64) -> Self::Factory {
        self.transport(id).network(id, Arc::new(Application))
    }

    async fn raft(&self, id: u64) -> new::Raft {
        new::raft(id, &self.transport(id), &self.directory.path().join(id.to_string()), 1000).await
    }

    async fn serve(&self, raft: new::Raft) -> io::Result<(SocketAddr, Self::Server)> {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await?;
        let transport = self.transport(*raft.node_id());
        Ok((listener.local_addr()?, new::serve(raft, transport, listener)))
    }

    fn node(&self, address: SocketAddr) -> BasicNode {
        BasicNode::new(address)
    }

    fn app_data(&self, bytes: usize) -> String {
        "x".repeat(bytes)
    }
}

/// The other cases are about connections, which are the same in both packages.
#[tokio::test]
async fn the_messages_pass_the_suite_for_networks() {
    let builder = || Builder { directory: TempDir::new().unwrap(), transports: Mutex::default() };
    Suite::calls_arrive_and_are_answered(&builder()).await;
    Suite::stream_answers_in_order_and_ends_with_its_input(&builder()).await;
    Suite::stream_ends_at_a_conflict(&builder()).await;
    Suite::higher_vote_is_an_answer(&builder()).await;
    Suite::snapshot_arrives(&builder()).await;
}
