//! Busy append streams on their raw connections, in virtual time.

use std::time::Duration;

use futures_util::StreamExt;
use quorate::errors::RPCError;
use quorate_grpc::{HandshakeError, TransportOptions, VersionRange};
use tokio::time::{Instant, sleep, timeout};

use crate::common::*;

const SECOND: Duration = Duration::from_secs(1);

fn nodes() -> (Node, Node) {
    Node::pair(Default::default(), Meddler::new())
}

fn raw_switches(node: &Node) -> u64 {
    node.transport.metrics().shortcuts.get()
}

/// Asserts that the node got each entry up to `last` once, in order.
fn assert_seen(node: &mut Node, last: u64) {
    let seen: Vec<_> = std::iter::from_fn(|| node.seen.try_recv().ok()).collect();
    assert_eq!(seen, (0..last).map(|prev| (Some(prev), 1)).collect::<Vec<_>>());
}

#[tokio::test(start_paused = true)]
async fn requests_of_any_size_stay_in_order_while_they_change_ways() {
    let (near, mut far) = nodes();
    let mut network = near.network_to(&far).await;
    let mut appends = Appends::open(&mut network, SECOND).await;
    for round in 1..=3 {
        for burst in 0..20 {
            for size in [0, 1, 3_000, 70_000].into_iter().cycle().skip(burst).take(burst % 7 + 1) {
                appends.send(size);
            }
            appends.settle().await;
        }
        assert_eq!(raw_switches(&near), round);
        // An idle raw connection is closed, and the stream goes on.
        assert!(timeout(3 * SECOND, appends.answers.next()).await.is_err());
    }
    let last = appends.send(1);
    appends.settle().await;
    assert_seen(&mut far, last);
}

#[tokio::test(start_paused = true)]
async fn no_request_passes_one_that_waits_on_http2() {
    let (near, mut far) = nodes();
    let mut network = near.network_to(&far).await;
    far.raft.reads.forget_permits(usize::MAX);
    far.raft.reads.add_permits(BUSY);
    let mut appends = Appends::open(&mut network, WAIT_MAX).await;
    let last = (0..2 * BUSY).map(|_| appends.send(1)).last().unwrap();
    for _ in 0..BUSY {
        appends.answers.next().await.unwrap().unwrap().unwrap();
    }
    assert!(timeout(SECOND, appends.answers.next()).await.is_err());
    assert_eq!((far.transport.metrics().accepted.get(), raw_switches(&near)), (2, 0));
    far.raft.reads.add_permits(BUSY);
    appends.end();
    assert_eq!(appends.answers.count().await, BUSY);
    assert_seen(&mut far, last);
}

#[tokio::test(start_paused = true)]
async fn a_stream_ends_after_its_last_response() {
    let (near, far) = nodes();
    let mut network = near.network_to(&far).await;
    let mut appends = Appends::open(&mut network, SECOND).await;
    appends.one_by_one(BUSY).await;
    appends.send(1);
    appends.end();
    let begun = Instant::now();
    appends.settle().await;
    assert!(appends.answers.next().await.is_none());
    assert_eq!((raw_switches(&near), begun.elapsed()), (1, Duration::ZERO));
}

#[tokio::test(start_paused = true)]
async fn a_conflict_is_the_last_response() {
    let (near, far) = nodes();
    *far.raft.conflict_at.lock().unwrap() = Some(BUSY as u64);
    let mut network = near.network_to(&far).await;
    let mut appends = Appends::open(&mut network, SECOND).await;
    appends.one_by_one(BUSY).await;
    appends.send(1);
    appends.send(1);
    let answers: Vec<_> = appends.answers.map(Result::unwrap).collect().await;
    assert_eq!((answers, raw_switches(&near)), (vec![Err(conflict(log_id(BUSY as u64)))], 1));
}

#[tokio::test(start_paused = true)]
async fn an_entry_that_is_too_large_has_its_error() {
    let (near, far) = Node::pair([TransportOptions::default(), options()], Meddler::new());
    let mut network = near.network_to(&far).await;
    let mut appends = Appends::open(&mut network, SECOND).await;
    appends.one_by_one(BUSY).await;
    appends.send(options().message_size_max);
    let error = appends.answers.next().await.unwrap().unwrap_err();
    assert_eq!((near.transport.metrics().oversize.get(), raw_switches(&near)), (1, 1), "{error}");
}

#[tokio::test(start_paused = true)]
async fn a_member_of_protocol_1_gets_no_raw_connection_and_takes_none() {
    let old = TransportOptions { protocol: VersionRange { min: 1, max: 1 }, ..Default::default() };
    for options in [[old.clone(), TransportOptions::default()], [TransportOptions::default(), old]] {
        let (near, far) = Node::pair(options, Meddler::new());
        let mut network = near.network_to(&far).await;
        Appends::open(&mut network, SECOND).await.one_by_one(2 * BUSY).await;
        assert_eq!(far.transport.metrics().accepted.get(), 1);
    }
}

#[tokio::test(start_paused = true)]
async fn a_stream_whose_raw_connection_is_refused_goes_on_and_asks_less_often() {
    let full = TransportOptions { connections_max: 1, ..Default::default() };
    let (near, far) = Node::pair([TransportOptions::default(), full], Meddler::new());
    let mut network = near.network_to(&far).await;
    Appends::open(&mut network, SECOND).await.one_by_one(600).await;
    assert_eq!(near.transport.metrics().refused(&HandshakeError::Busy { max: 1 }), 4);
}

#[tokio::test(start_paused = true)]
async fn a_broken_raw_connection_fails_its_requests_and_the_next_stream_works() {
    let meddler = Meddler::new();
    let (near, far) = Node::pair(Default::default(), meddler.clone());
    let mut network = near.network_to(&far).await;
    let mut appends = Appends::open(&mut network, SECOND).await;
    appends.one_by_one(BUSY).await;
    meddler.set(Meddling::CutAfter(100));
    appends.send(1000);
    assert!(matches!(appends.answers.next().await, Some(Err(RPCError::Network(_)))));
    meddler.set(Meddling::Nothing);
    drop(appends);
    Appends::open(&mut network, SECOND).await.one_by_one(BUSY).await;
    assert_eq!((near.transport.metrics().dials.get(), raw_switches(&near)), (1, 2));
}

#[tokio::test(start_paused = true)]
async fn both_ends_give_up_a_raw_connection_that_falls_silent() {
    let meddler = Meddler::new();
    let (near, far) = Node::pair(Default::default(), meddler.clone());
    let mut network = near.network_to(&far).await;
    let mut appends = Appends::open(&mut network, SECOND).await;
    appends.one_by_one(BUSY).await;
    meddler.set(Meddling::Freeze);
    appends.send(1);
    // The dialer keeps its end, as after a power failure.
    assert!(timeout(SECOND, appends.answers.next()).await.is_err());
    sleep(5 * SECOND).await;
    assert!(!far.transport.is_connected(None));
    assert!(matches!(appends.answers.next().await, Some(Err(_))));
}

#[tokio::test(start_paused = true)]
async fn a_peer_that_does_not_respond_gets_a_limited_number_of_requests_and_times_out() {
    let eager = TransportOptions { append_in_flight_max: 1000, ..Default::default() };
    let wary = TransportOptions { append_in_flight_max: 5, ..Default::default() };
    let (near, mut far) = Node::pair([eager, wary], Meddler::new());
    let mut network = near.network_to(&far).await;
    let mut appends = Appends::open(&mut network, SECOND).await;
    appends.one_by_one(BUSY).await;
    far.raft.answers.forget_permits(usize::MAX);
    (0..100).for_each(|_| _ = appends.send(1));
    assert!(matches!(appends.answers.next().await, Some(Err(RPCError::Timeout(_)))));
    assert_seen(&mut far, BUSY as u64 + 5);
}

#[tokio::test(start_paused = true)]
async fn a_closed_transport_takes_no_request_from_a_raw_connection() {
    let (near, mut far) = nodes();
    let mut network = near.network_to(&far).await;
    let mut appends = Appends::open(&mut network, SECOND).await;
    appends.one_by_one(BUSY).await;
    far.transport.close();
    appends.send(1);
    assert!(matches!(appends.answers.next().await, Some(Err(_))));
    assert_seen(&mut far, BUSY as u64);
}
