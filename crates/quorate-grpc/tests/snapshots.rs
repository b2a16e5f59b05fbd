//! Snapshots between nodes over loopback: whole, interrupted, damaged, cancelled, slow to install.

use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use quorate::errors::{ReplicationClosed, StreamingError};
use quorate::network::RPCOption;
use quorate::raft::SnapshotResponse;
use quorate::type_config::alias::SnapshotOf;
use quorate::{RaftNetworkV2, Snapshot, SnapshotMeta, StoredMembership, Vote};
use quorate_grpc::TransportOptions;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::sync::{Semaphore, mpsc, oneshot};

use crate::common::*;

/// Many chunks; the last one is small.
const LENGTH: usize = 40 * PIECE + 77;
const PIECE: usize = 64 * 1024;

fn pieces() -> TransportOptions {
    TransportOptions { snapshot_chunk_max: PIECE, ..options() }
}

/// The library's default timeout. A transfer may take longer.
fn ttl() -> RPCOption {
    RPCOption::new(Duration::from_millis(200))
}

fn content() -> Arc<Vec<u8>> {
    let mut content = vec![FILLER; LENGTH];
    for (number, block) in content.chunks_mut(1024).enumerate() {
        block[..16].fill((number % 251) as u8);
    }
    Arc::new(content)
}

fn snapshot(index: u64, checksum: Option<u32>) -> SnapshotOf<Types, TestSnapshot> {
    let last_membership = StoredMembership::default();
    let meta = SnapshotMeta { last_log_id: Some(log_id(index)), last_membership };
    Snapshot { meta, snapshot: TestSnapshot { content: content(), checksum, ..TestSnapshot::default() } }
}

async fn send(from: &Node, to: &Node, index: u64) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
    from.network_to(to).await.full_snapshot(vote(), snapshot(index, None), pending(), ttl()).await
}

#[tokio::test]
async fn a_snapshot_arrives_whole_in_many_pieces() {
    let (a, b) = (Node::start(1, pieces()).await, Node::start(2, pieces()).await);
    let response = send(&a, &b, 9).await.unwrap();
    assert_eq!(response.vote, vote());
    assert_eq!(*b.raft.installed.lock().unwrap(), [content().to_vec()]);
    assert_eq!(b.transport.metrics().snapshot_bytes_received.get(), LENGTH as u64);
}

#[tokio::test]
async fn an_empty_snapshot_arrives() {
    let (a, b) = (Node::start(1, pieces()).await, Node::start(2, pieces()).await);
    let mut empty = snapshot(9, None);
    empty.snapshot.content = Arc::default();
    a.network_to(&b).await.full_snapshot(vote(), empty, pending(), ttl()).await.unwrap();
    assert_eq!(*b.raft.installed.lock().unwrap(), [Vec::<u8>::new()]);
}

#[tokio::test]
async fn an_interrupted_transfer_goes_on_where_it_stopped() {
    let meddler = Meddler::new();
    let a = Node::start_meddled(1, pieces(), meddler.clone()).await;
    let b = Node::start(2, pieces()).await;
    meddler.set(Meddling::CutAfter(LENGTH / 2));
    let error = send(&a, &b, 9).await.unwrap_err();
    assert!(matches!(error, StreamingError::Network(_)), "{error:?}");
    assert!(b.raft.installed.lock().unwrap().is_empty());
    meddler.set(Meddling::Nothing);
    while send(&a, &b, 9).await.is_err() {
        // Reconnecting may be delayed for a moment.
        tokio::task::yield_now().await;
    }
    assert_eq!(*b.raft.installed.lock().unwrap(), [content().to_vec()]);
    assert_eq!(b.transport.metrics().snapshots_resumed.get(), 1);
    assert_eq!(b.snapshots.created.load(Ordering::SeqCst), 1);
    // No byte was stored twice.
    assert_eq!(b.transport.metrics().snapshot_bytes_received.get(), LENGTH as u64);
}

/// Data without repetitions, and the same with 1 % changed in the middle.
fn changed() -> [Arc<Vec<u8>>; 2] {
    let old: Vec<u8> =
        (0..LENGTH as u32 / 4).flat_map(|at| crc32c::crc32c(&at.to_le_bytes()).to_le_bytes()).collect();
    let mut new = old.clone();
    new[LENGTH / 2..][..LENGTH / 100].fill(1);
    [old, new].map(Arc::new)
}

#[tokio::test]
async fn data_that_the_receiver_has_is_not_sent() {
    let meddler = Meddler::new();
    let a = Node::start_meddled(1, pieces(), meddler.clone()).await;
    let b = Node::start(2, pieces()).await;
    let [old, new] = changed();
    *b.snapshots.own.lock().unwrap() = Some(TestSnapshot { content: old, ..TestSnapshot::default() });
    let send = async || {
        let mut snapshot = snapshot(9, None);
        snapshot.snapshot.content = new.clone();
        a.network_to(&b).await.full_snapshot(vote(), snapshot, pending(), ttl()).await
    };
    // Among the data that has changed.
    meddler.set(Meddling::CutAfter(LENGTH / 200));
    send().await.unwrap_err();
    meddler.set(Meddling::Nothing);
    while send().await.is_err() {
        tokio::task::yield_now().await;
    }
    assert!(*b.raft.installed.lock().unwrap() == [new.to_vec()]);
    assert_eq!(b.snapshots.created.load(Ordering::SeqCst), 1);
    let received = b.transport.metrics().snapshot_bytes_received.get();
    assert!((LENGTH as u64 / 100..LENGTH as u64 / 20).contains(&received), "{received}");
}

/// Copies the data, and removes, replaces or inserts random parts.
fn edited(rng: &mut StdRng, data: &[u8]) -> Vec<u8> {
    let mut edited = data.to_vec();
    for _ in 0..rng.random_range(0..6) {
        let start = rng.random_range(0..=edited.len());
        let end = edited.len().min(start + rng.random_range(0..100_000));
        let new = match rng.random_range(0..3) {
            0 => Vec::new(),
            1 => vec![rng.random(); rng.random_range(0..200_000)],
            // The receiver has it elsewhere, or more than once.
            _ => data[start.min(data.len())..end.min(data.len())].to_vec(),
        };
        edited = [&edited[..start], &new, &edited[end..]].concat();
    }
    edited
}

#[tokio::test]
async fn a_snapshot_arrives_whole_for_any_base_and_wherever_the_connection_breaks() {
    let [old, _] = changed();
    for seed in 0..24 {
        let (mut rng, meddler) = (StdRng::seed_from_u64(seed), Meddler::new());
        let a = Node::start_meddled(1, pieces(), meddler.clone()).await;
        let b = Node::start(2, pieces()).await;
        let mut sent = snapshot(9, None);
        sent.snapshot.content = Arc::new(edited(&mut rng, &old));
        // In some runs, its disk returns damaged data, from the comparison or only later.
        let reads_left = rng.random::<bool>().then(|| Arc::new(rng.random_range(0..300).into()));
        *b.snapshots.own.lock().unwrap() =
            Some(TestSnapshot { content: old.clone(), reads_left, ..TestSnapshot::default() });
        let mut attempts = 0;
        loop {
            attempts += 1;
            meddler.set(match attempts {
                1..5 => Meddling::CutAfter(rng.random_range(0..200_000)),
                _ => Meddling::Nothing,
            });
            let sent = sent.clone();
            if a.network_to(&b).await.full_snapshot(vote(), sent, pending(), ttl()).await.is_ok() {
                break;
            }
            tokio::task::yield_now().await;
        }
        assert!(*b.raft.installed.lock().unwrap() == [sent.snapshot.content.to_vec()], "{seed}");
        assert_eq!(b.snapshots.created.load(Ordering::SeqCst), 1, "{seed}: what had arrived is kept");
        assert!(b.snapshots.owned.load(Ordering::SeqCst) <= 1, "{seed}");
    }
}

#[tokio::test]
async fn a_receiver_goes_on_reading_its_state_while_the_sender_is_away() {
    let receiver = TransportOptions { installing_interval: Duration::from_millis(1), ..pieces() };
    let (a, b) = (Node::start(1, pieces()).await, Node::start(2, receiver).await);
    let [old, new] = changed();
    *b.snapshots.own.lock().unwrap() = Some(TestSnapshot { content: old, ..TestSnapshot::default() });
    let mut sent = snapshot(9, None);
    sent.snapshot.content = new.clone();
    let snapshots = b.snapshots.clone();
    let owned = || snapshots.owned.load(Ordering::SeqCst);
    let (slow, gate) = std::sync::mpsc::channel();
    *snapshots.own_gate.lock().unwrap() = Some(gate);
    let mut network = a.network_to(&b).await;
    tokio::select! {
        result = network.full_snapshot(vote(), sent.clone(), pending(), ttl()) => panic!("{result:?}"),
        () = until(|| owned() == 1) => {}
    }
    drop(slow);
    // A newer snapshot, of the same data.
    sent.meta.last_log_id = Some(log_id(10));
    a.network_to(&b).await.full_snapshot(vote(), sent, pending(), ttl()).await.unwrap();
    assert!(*b.raft.installed.lock().unwrap() == [new.to_vec()]);
    assert_eq!(owned(), 1);
    assert!(b.transport.metrics().snapshot_bytes_received.get() < LENGTH as u64 / 20);
}

#[tokio::test]
async fn another_snapshot_is_written_to_another_file() {
    let meddler = Meddler::new();
    let a = Node::start_meddled(1, pieces(), meddler.clone()).await;
    let b = Node::start(2, pieces()).await;
    meddler.set(Meddling::CutAfter(LENGTH / 2));
    send(&a, &b, 9).await.unwrap_err();
    meddler.set(Meddling::Nothing);
    while send(&a, &b, 10).await.is_err() {
        tokio::task::yield_now().await;
    }
    assert_eq!(*b.raft.installed.lock().unwrap(), [content().to_vec()]);
    assert_eq!(b.transport.metrics().snapshots_resumed.get(), 0);
    assert_eq!(b.snapshots.created.load(Ordering::SeqCst), 2);
}

/// No leader lasts for more than a third of the data, and each has a snapshot that differs a little.
#[tokio::test]
async fn a_snapshot_arrives_although_the_leader_keeps_changing() {
    let receiver = Node::start(9, pieces()).await;
    let [mut data, _] = changed();
    let (stored, mut progress) = mpsc::unbounded_channel();
    *receiver.snapshots.stored.lock().unwrap() = Some(stored);
    let received = || receiver.transport.metrics().snapshot_bytes_received.get();
    let mut leaders = Vec::new();
    for term in 1..8 {
        let meddler = Meddler::new();
        let leader = Node::start_meddled(term, pieces(), meddler.clone()).await;
        meddler.set(Meddling::CutAfter(LENGTH / 3));
        Arc::make_mut(&mut data).splice(..10, vec![term as u8; 11]);
        let mut sent = snapshot(term, None);
        sent.snapshot.content = data.clone();
        let mut network = leader.network_to(&receiver).await;
        let sending = network.full_snapshot(Vote::new_committed(term, term), sent, pending(), ttl());
        if term == 1 {
            // Its connection stays open.
            let freezing = async {
                progress.recv().await.unwrap();
                meddler.set(Meddling::Freeze);
            };
            tokio::select! {
                result = sending => drop(result.unwrap_err()),
                () = freezing => {}
            }
        } else if sending.await.is_ok() {
            assert!(*receiver.raft.installed.lock().unwrap() == [data.to_vec()]);
            assert!(received() < LENGTH as u64 * 11 / 10, "{}", received());
            return;
        }
        leaders.push(leader);
    }
    panic!("{} bytes were received, and no snapshot", received());
}

#[tokio::test]
async fn a_damaged_piece_is_refused_and_sent_again() {
    let meddler = Meddler::new();
    let a = Node::start_meddled(1, pieces(), meddler.clone()).await;
    let b = Node::start(2, pieces()).await;
    meddler.set(Meddling::Flip);
    let error = send(&a, &b, 9).await.unwrap_err();
    assert!(matches!(error, StreamingError::Network(_)), "worth trying again at once: {error:?}");
    assert!(error.to_string().contains("snapshot damaged in transit"), "{error}");
    assert_eq!(b.transport.metrics().snapshots_corrupt.get(), 1);
    assert!(b.raft.installed.lock().unwrap().is_empty());
    send(&a, &b, 9).await.unwrap();
    assert_eq!(*b.raft.installed.lock().unwrap(), [content().to_vec()]);
}

#[tokio::test]
async fn a_snapshot_that_is_not_what_was_announced_is_refused_whole() {
    let (a, b) = (Node::start(1, pieces()).await, Node::start(2, pieces()).await);
    let wrong = snapshot(9, Some(crc32c::crc32c(&content()) ^ 1));
    let sent = a.network_to(&b).await.full_snapshot(vote(), wrong, pending(), ttl()).await;
    let error = sent.unwrap_err();
    assert!(error.to_string().contains("snapshot damaged in transit"), "{error}");
    assert_eq!(b.transport.metrics().snapshots_corrupt.get(), 1);
    assert!(b.raft.installed.lock().unwrap().is_empty());
}

#[tokio::test]
async fn a_cancelled_transfer_ends_and_can_go_on_later() {
    let (a, b) = (Node::start(1, pieces()).await, Node::start(2, pieces()).await);
    let (stored, mut progress) = mpsc::unbounded_channel();
    *b.snapshots.stored.lock().unwrap() = Some(stored);
    let (cancel, cancelled) = oneshot::channel::<()>();
    let cancelling = async move {
        let _ = cancelled.await;
        ReplicationClosed::new("the leader stepped down")
    };
    let mut network = a.network_to(&b).await;
    let sending = network.full_snapshot(vote(), snapshot(9, None), cancelling, ttl());
    let watching = async {
        progress.recv().await.unwrap();
        cancel.send(()).unwrap();
    };
    let (result, ()) = tokio::join!(sending, watching);
    assert!(matches!(result, Err(StreamingError::Closed(_))), "{result:?}");
    assert!(b.raft.installed.lock().unwrap().is_empty());
    send(&a, &b, 9).await.unwrap();
    assert_eq!(*b.raft.installed.lock().unwrap(), [content().to_vec()]);
    assert_eq!(b.transport.metrics().snapshots_resumed.get(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_slow_installation_is_waited_for_beyond_the_stall_timeout() {
    let stall = Duration::from_secs(1);
    let sender = TransportOptions { snapshot_stall_timeout: stall, ..pieces() };
    let receiver = TransportOptions { installing_interval: stall / 10, ..pieces() };
    let (a, b) = Node::pair([sender, receiver], Meddler::new());
    b.raft.installs.forget_permits(Semaphore::MAX_PERMITS);
    let mut network = a.network_to(&b).await;
    let mut sending = Box::pin(network.full_snapshot(vote(), snapshot(9, None), pending(), ttl()));
    // During the installation, an unanswered call takes longer than a transfer may stall.
    let slow = async {
        b.raft.installing.notified().await;
        let unanswered = a.transport.call::<Types>(&b.id, &b.member, 3, Bytes::new(), stall * 2);
        unanswered.await.unwrap_err();
    };
    tokio::select! {
        result = &mut sending => panic!("{result:?}"),
        () = slow => {}
    }
    b.raft.installs.add_permits(1);
    sending.await.unwrap();
    assert_eq!(b.raft.installed.lock().unwrap().len(), 1);
}

#[tokio::test]
async fn a_sender_that_comes_back_finds_its_installation_in_flight() {
    let (a, b) = (Node::start(1, pieces()).await, Node::start(2, pieces()).await);
    b.raft.installs.forget_permits(Semaphore::MAX_PERMITS);
    let first = send(&a, &b, 9);
    tokio::select! {
        result = first => panic!("{result:?}"),
        () = b.raft.installing.notified() => {}
    }
    // The first sender has left. The second sends no data again, and gets the response.
    let second = send(&a, &b, 9);
    b.raft.installs.add_permits(1);
    second.await.unwrap();
    assert_eq!(b.raft.installed.lock().unwrap().len(), 1);
    assert_eq!(b.transport.metrics().snapshot_bytes_received.get(), LENGTH as u64);
}

#[tokio::test]
async fn a_heartbeat_and_a_vote_pass_a_transfer_that_stands_still() {
    let (a, b) = (Node::start(1, pieces()).await, Node::start(2, pieces()).await);
    b.raft.installs.forget_permits(Semaphore::MAX_PERMITS);
    let mut network = a.network_to(&b).await;
    let mut sending = Box::pin(network.full_snapshot(vote(), snapshot(9, None), pending(), ttl()));
    tokio::select! {
        result = &mut sending => panic!("{result:?}"),
        () = b.raft.installing.notified() => {}
    }
    let mut other = a.heartbeats_to(&b).await;
    let beaten = other.append_entries(heartbeat(), RPCOption::new(WAIT_MAX)).await.unwrap();
    assert!(beaten.is_ok());
    b.raft.installs.add_permits(1);
    sending.await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_frozen_connection_is_given_up_and_replaced() {
    let brisk = TransportOptions {
        keep_alive_interval: Duration::from_millis(100),
        keep_alive_timeout: Duration::from_millis(100),

        snapshot_stall_timeout: Duration::from_secs(1),
        ..pieces()
    };
    let meddler = Meddler::new();
    let (a, b) = Node::pair([brisk, pieces()], meddler.clone());
    let (stored, mut progress) = mpsc::unbounded_channel();
    *b.snapshots.stored.lock().unwrap() = Some(stored);
    let mut network = a.network_to(&b).await;
    let sending = network.full_snapshot(vote(), snapshot(9, None), pending(), RPCOption::new(Duration::ZERO));
    let freezing = async {
        progress.recv().await.unwrap();
        meddler.set(Meddling::Freeze);
    };
    let (result, ()) = tokio::join!(sending, freezing);
    let error = result.unwrap_err();
    assert!(matches!(error, StreamingError::Timeout(_) | StreamingError::Network(_)), "{error:?}");
    meddler.set(Meddling::Nothing);
    while send(&a, &b, 9).await.is_err() {
        tokio::time::advance(Duration::from_millis(1)).await;
    }
    assert_eq!(*b.raft.installed.lock().unwrap(), [content().to_vec()]);
    assert_eq!(b.transport.metrics().snapshots_resumed.get(), 1);
}

#[tokio::test]
async fn a_snapshot_larger_than_the_receiver_takes_is_refused_by_its_length() {
    let small = TransportOptions { snapshot_size_max: LENGTH as u64 - 1, ..pieces() };
    let (a, b) = (Node::start(1, pieces()).await, Node::start(2, small).await);
    let error = send(&a, &b, 9).await.unwrap_err();
    assert!(matches!(error, StreamingError::Unreachable(_)), "{error:?}");
    assert_eq!(b.snapshots.created.load(Ordering::SeqCst), 0);
    assert_eq!(b.transport.metrics().oversize.get(), 1);
}
