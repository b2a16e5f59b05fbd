//! The number of polls of a node's tasks per write. Changes must not increase it. Time is paused, so followers apply
//! nothing while the writes are counted: they do so once a millisecond.

use std::sync::atomic::Ordering;
use std::time::Duration;

use quorate::Config;
use quorate_kit::{Cluster, soon};

use super::names::{Several, Unique};
use crate::thin::Thin;

/// The polls of the two tasks that each node starts: its driver, and that of its state machine.
#[derive(Debug, Clone, Copy, PartialEq)]
struct Polls {
    driver: f64,
    apply: f64,
}

/// The polls per write of each node's tasks, the leader first, with this many concurrent clients.
async fn polls_per_write(clients: usize, rounds: u64) -> Vec<Polls> {
    Thin::forget();
    let mut cluster = Cluster::<Several>::new(Config::default());
    let leader = cluster.found([1, 2, 3]).await;
    cluster.applied(1).await;
    let counters = Thin::polls();
    let now = || -> Vec<u64> { counters.iter().map(|polls| polls.load(Ordering::Relaxed)).collect() };
    tokio::time::sleep(Duration::from_millis(75)).await;
    let before = now();
    for _ in 0..rounds {
        let writes = (0..clients).map(|n| leader.client_write(Unique(n as u64)));
        for write in soon(futures_util::future::join_all(writes)).await {
            write.unwrap();
        }
    }
    let writes = (rounds * clients as u64) as f64;
    let per_write: Vec<f64> =
        before.iter().zip(now()).map(|(before, after)| (after - before) as f64 / writes).collect();
    let of = |id: u64| {
        let at = (id as usize - 1) * 2;
        Polls { driver: per_write[at], apply: per_write[at + 1] }
    };
    let first = cluster.number_of(&leader);
    let others = [1, 2, 3].into_iter().filter(|id| *id != first);
    std::iter::once(first).chain(others).map(of).collect()
}

#[tokio::test(start_paused = true)]
async fn one_write_wakes_few_tasks() {
    let polls = polls_per_write(1, 200).await;
    println!("one client at a time: leader {:?}, followers {:?}", polls[0], &polls[1..]);
    // The state machine's task yields before each batch. One follower soon gets its entries together.
    assert!(polls[0].driver <= 2.1 && polls[0].apply <= 2.1, "{polls:?}");
    assert!(polls[1].driver + polls[2].driver <= 1.3 && polls[1].apply + polls[2].apply <= 0.1, "{polls:?}");
}

#[tokio::test(start_paused = true)]
async fn writes_at_one_time_share_their_wakes() {
    let polls = polls_per_write(64, 20).await;
    println!("64 clients at a time: leader {:?}, followers {:?}", polls[0], &polls[1..]);
    for node in &polls {
        assert!(node.driver <= 0.1 && node.apply <= 0.1, "{polls:?}");
    }
}
