//! On real threads. A test waits for what must happen, and asserts no time.

use std::sync::RwLock;
use std::sync::atomic::{AtomicUsize, Ordering};

use quorate_node::{Node, ReadError, StateMachine};
use serde::{Deserialize, Serialize};
use tokio::task::yield_now;
use tokio::time::sleep;

use super::*;

const PATIENCE: Duration = Duration::from_secs(120);

fn is_on_protocol_thread() -> bool {
    std::thread::current().name() == Some("node")
}

async fn until(condition: impl Fn() -> bool) {
    let waiting = async {
        while !condition() {
            sleep(Duration::from_millis(5)).await;
        }
    };
    timeout(PATIENCE, waiting).await.unwrap();
}

#[test]
fn guests_are_turned_away_if_several_leave_the_thread_no_real_rest() {
    let start = Instant::now();
    let (rests, half, late) = (Rests::new(start), start + WORK_MAX / 2, start + WORK_MAX);
    assert!(!rests.turns_away(1, half) && !rests.turns_away(2, half));
    rests.begin(half);
    rests.end(half + REST_MIN / 2);
    assert!(rests.turns_away(1, late) && rests.turns_away(2, late));
    rests.begin(late);
    rests.end(late + REST_MIN);
    assert!(!rests.turns_away(1, late + WORK_MAX * 10));
    assert!(rests.turns_away(2, late + WORK_MAX * 10));
}

#[tokio::test]
async fn work_leaves_the_thread_when_it_is_busy_and_returns_when_it_is_not() {
    let (thread, left, returned) =
        (ProtocolThread::start().unwrap(), Arc::new(AtomicUsize::new(0)), Arc::new(AtomicUsize::new(0)));
    let guest = || {
        let (left, returned) = (left.clone(), returned.clone());
        thread.lend(async move {
            until(is_on_protocol_thread).await;
            while left.load(Ordering::SeqCst) == 0 {
                left.fetch_add((!is_on_protocol_thread()).into(), Ordering::SeqCst);
                yield_now().await;
            }
            until(is_on_protocol_thread).await;
            returned.fetch_add(1, Ordering::SeqCst);
        })
    };
    timeout(PATIENCE, async { tokio::join!(guest(), guest()) }).await.unwrap();
    assert_eq!(returned.load(Ordering::SeqCst), 2);
}

/// Commands wait while this is locked.
static GATE: RwLock<()> = RwLock::new(());
static STALLED: AtomicUsize = AtomicUsize::new(0);

#[derive(Clone, Serialize, Deserialize)]
struct Stalling;

impl StateMachine for Stalling {
    type Command = ();
    type Response = ();

    fn apply(&mut self, _index: u64, (): ()) {
        STALLED.fetch_add(1, Ordering::SeqCst);
        drop(GATE.read());
    }
}

#[test]
fn heartbeats_go_on_while_all_state_machines_and_the_whole_pool_stall() {
    let (folder, threads) =
        (tempfile::tempdir().unwrap(), [(); 3].map(|()| ProtocolThread::start().unwrap()));
    let [pool, test] =
        [(); 2].map(|()| Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap());
    let mut nodes: Vec<Node<Stalling>> = Vec::new();
    for (id, thread) in (1..).zip(&threads) {
        let builder = Node::builder(id, folder.path().join(id.to_string()), "127.0.0.1:0").state_may_block();
        let builder = match nodes.first() {
            None => builder.bootstrap(),
            Some(first) => builder.join(first.member().peer_addr.clone()),
        };
        nodes.push(test.block_on(thread.handle().spawn(builder.start(Stalling))).unwrap().unwrap());
    }

    let gate = GATE.write().unwrap();
    let first = nodes[0].with_timeout(PATIENCE);
    let proposed = test.spawn(async move { first.propose(()).await });
    test.block_on(until(|| STALLED.load(Ordering::SeqCst) == 3));
    let reader = nodes[0].clone();
    let read = pool.spawn(async move { reader.read_stale(|_| ()) });

    // A leader confirms each read with heartbeats, before the read waits for the state.
    for node in &nodes {
        let node = node.with_timeout(Duration::from_millis(200));
        let confirmed = async { while !matches!(node.read(|_| ()).await, Err(ReadError::Lagging { .. })) {} };
        test.block_on(async { timeout(PATIENCE, confirmed).await }).unwrap();
    }
    assert!(!read.is_finished() && !proposed.is_finished());

    drop(gate);
    test.block_on(proposed).unwrap().unwrap();
    test.block_on(read).unwrap();
}
