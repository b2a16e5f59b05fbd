//! Frame streams between two nodes in memory, on a paused clock.

use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt as _;
use quorate_grpc::{CallError, CallRefusal, FrameStream, HandshakeError, Lane, TransportError};
use tokio::time::{sleep, timeout};

use crate::common::*;

const MIB: usize = 1024 * 1024;

fn pair() -> (Node, Node) {
    Node::pair([options(), options()], Meddler::new())
}

async fn try_open(a: &Node, b: &Node, kind: u32, lane: Lane) -> Result<FrameStream, CallError> {
    a.transport.open_frame_stream::<Types>(&b.id, &b.member, kind, lane, WAIT_MAX).await
}

/// The dialer's end, and the listener's.
async fn open(a: &Node, b: &mut Node, lane: Lane) -> (FrameStream, FrameStream) {
    let near = try_open(a, b, 1, lane).await.unwrap();
    let (caller, found, far) = b.frame_streams.try_recv().unwrap();
    assert_eq!((caller.peer.node_id.as_str(), found), ("1", lane));
    (near, far)
}

async fn next(frame_stream: &mut FrameStream) -> Option<Bytes> {
    timeout(WAIT_MAX * 2, frame_stream.receiver.next()).await.expect("neither a frame nor the end")
}

fn frame(number: u8, size: usize) -> Bytes {
    vec![number; size].into()
}

/// Lets a second pass on the paused clock.
async fn settle() {
    sleep(Duration::from_secs(1)).await;
}

fn tasks() -> usize {
    tokio::runtime::Handle::current().metrics().num_alive_tasks()
}

#[tokio::test(start_paused = true)]
async fn frames_arrive_in_order_also_after_their_end_is_dropped() {
    let (a, mut b) = pair();
    let frames = [frame(1, 3), frame(2, 0), frame(3, MIB), frame(4, MIB), frame(5, MIB), frame(6, 1)];
    for lane in [Lane::Control, Lane::Bulk] {
        let (near, far) = open(&a, &mut b, lane).await;
        let (sending, receiving) = if lane == Lane::Bulk { (near, far) } else { (far, near) };
        assert_eq!(sending.sender.frame_size_max(), MIB);
        frames.iter().for_each(|frame| sending.sender.send(frame.clone()));
        drop(sending);
        settle().await;
        assert!(receiving.receiver.collect::<Vec<_>>().await == frames);
    }
}

#[tokio::test(start_paused = true)]
async fn each_direction_goes_on_after_the_other_has_ended() {
    let (a, mut b) = pair();
    for lane in [Lane::Control, Lane::Bulk] {
        let (near, far) = open(&a, &mut b, lane).await;
        let (FrameStream { sender, mut receiver }, mut other) =
            if lane == Lane::Bulk { (near, far) } else { (far, near) };
        drop(sender);
        assert_eq!(next(&mut other).await, None);
        settle().await;
        other.sender.send(frame(7, 1));
        assert_eq!(receiver.next().await, Some(frame(7, 1)));
    }
}

#[tokio::test(start_paused = true)]
async fn a_receiver_that_is_not_polled_holds_back_only_its_sender() {
    let (a, mut b) = pair();
    let (mut near, mut far) = open(&a, &mut b, Lane::Bulk).await;
    for number in 0..8 {
        near.sender.send(frame(number, MIB));
        far.sender.send(frame(number, MIB));
    }
    settle().await;
    assert!(near.sender.queued_bytes() >= 4 * MIB && far.sender.queued_bytes() >= 4 * MIB);
    assert_eq!(a.transport.call::<Types>(&2, &b.member, 1, frame(1, 9), WAIT_MAX).await, Ok(frame(1, 9)));
    for number in 0..8 {
        assert!(next(&mut near).await == Some(frame(number, MIB)));
        assert!(next(&mut far).await == Some(frame(number, MIB)));
    }
    assert_eq!((near.sender.queued_bytes(), far.sender.queued_bytes()), (0, 0));
}

#[tokio::test(start_paused = true)]
async fn frame_streams_that_are_dropped_while_full_leave_nothing_behind() {
    let (a, mut b) = pair();
    drop(open(&a, &mut b, Lane::Bulk).await);
    settle().await;
    let before = tasks();
    // Together they would fill the window of the connection.
    for _ in 0..5 {
        let (near, far) = open(&a, &mut b, Lane::Bulk).await;
        for number in 0..4 {
            near.sender.send(frame(number, MIB));
            far.sender.send(frame(number, MIB));
        }
        settle().await;
    }
    settle().await;
    assert_eq!(tasks(), before);
    assert_eq!(a.transport.metrics().dials.get(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_frame_above_the_limit_breaks_the_frame_stream_without_a_gap() {
    let (a, mut b) = pair();
    let (mut near, mut far) = open(&a, &mut b, Lane::Bulk).await;
    near.sender.send(frame(1, MIB + 1));
    near.sender.send(frame(2, 1));
    assert_eq!((next(&mut near).await, next(&mut far).await), (None, None));
}

#[tokio::test(start_paused = true)]
async fn a_queue_above_the_limit_breaks_the_frame_stream() {
    let (a, mut b) = pair();
    let (mut near, _far) = open(&a, &mut b, Lane::Bulk).await;
    let large = frame(1, MIB);
    (0..quorate_grpc::FRAME_QUEUE_MAX / MIB).for_each(|_| near.sender.send(large.clone()));
    assert_eq!(near.sender.queued_bytes(), quorate_grpc::FRAME_QUEUE_MAX);
    near.sender.send(frame(2, 1));
    assert_eq!((near.sender.queued_bytes(), next(&mut near).await), (0, None));
}

#[tokio::test(start_paused = true)]
async fn a_frame_stream_ends_with_its_connection() {
    for fault in 0..4 {
        let meddler = Meddler::new();
        let (a, mut b) = Node::pair([options(), options()], meddler.clone());
        let (mut near, mut far) = open(&a, &mut b, Lane::Control).await;
        match fault {
            0 => meddler.set(Meddling::CutAfter(100)),
            1 => meddler.set(Meddling::Freeze),
            2 => a.transport.close(),
            _ => timeout(WAIT_MAX, b.shutdown()).await.expect("a frame stream keeps the server running"),
        }
        near.sender.send(frame(1, 1000));
        assert_eq!((next(&mut near).await, next(&mut far).await), (None, None), "fault {fault}");
        settle().await;
        far.sender.send(frame(2, 1));
        assert_eq!((near.sender.queued_bytes(), far.sender.queued_bytes()), (0, 0));
    }
}

#[tokio::test(start_paused = true)]
async fn a_frame_stream_does_not_keep_a_replaced_connection() {
    let (a, mut b) = pair();
    drop(open(&a, &mut b, Lane::Control).await);
    settle().await;
    let before = tasks();
    let (mut near, mut far) = open(&a, &mut b, Lane::Control).await;
    a.transport.renew_connections().await;
    assert_eq!((next(&mut near).await, next(&mut far).await), (None, None));
    settle().await;
    assert_eq!(
        tasks(),
        before,
        "the tasks of one connection, although both ends of the frame stream are kept"
    );
    let (near, mut far) = open(&a, &mut b, Lane::Control).await;
    near.sender.send(frame(1, 1));
    assert_eq!(next(&mut far).await, Some(frame(1, 1)));
}

#[tokio::test(start_paused = true)]
async fn an_unknown_kind_and_a_removed_member_are_refused() {
    let (a, mut b) = pair();
    let unknown = TransportError::Refused(CallRefusal::UnknownKind { kind: 2 });
    assert_eq!(try_open(&a, &b, 2, Lane::Bulk).await.unwrap_err(), CallError::NotDelivered(unknown));

    let (mut near, mut far) = open(&a, &mut b, Lane::Bulk).await;
    *b.roster.removed.lock().unwrap() = Some("1".into());
    near.sender.send(frame(1, 1));
    assert_eq!((next(&mut far).await, next(&mut near).await), (None, None));
    let refused = try_open(&a, &b, 1, Lane::Bulk).await.unwrap_err();
    assert!(
        matches!(refused.reason(), TransportError::Handshake(HandshakeError::Removed { .. })),
        "{refused}"
    );
}

#[tokio::test(start_paused = true)]
async fn unread_small_frames_hold_back_their_sender() {
    let (a, mut b) = pair();
    let (near, far) = open(&a, &mut b, Lane::Control).await;
    for _ in 0..20_000 {
        near.sender.send(frame(1, 1));
        far.sender.send(frame(2, 16));
        // Each gets a DATA frame of its own.
        sleep(Duration::from_millis(1)).await;
    }
    assert!(near.sender.queued_bytes() > 0 && far.sender.queued_bytes() > 0);
    drop((near.sender, far.sender));
    assert_eq!(tokio::join!(near.receiver.count(), far.receiver.count()), (20_000, 20_000));
}
