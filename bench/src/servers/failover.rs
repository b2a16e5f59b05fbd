//! The pause in acknowledged writes when the leader of three servers fails. A run has one operation, which takes that long.

use std::hash::{BuildHasher as _, RandomState};
use std::process::Command;
use std::time::{Duration, Instant};

use quorate_bench::load::Outcome;
use tokio::sync::mpsc;
use tokio::time::{interval, sleep, timeout};

use crate::cluster::{Servers, Store, runtime};

/// Writes begin at this interval, and do not wait for each other. So the retries of a client do not count.
const WRITE_INTERVAL: Duration = Duration::from_millis(5);
const WRITE_TIMEOUT: Duration = Duration::from_millis(500);
/// Acknowledged writes before the signal, and after it.
const WRITES: usize = 100;
const PAUSE_MAX: Duration = Duration::from_secs(30);

/// Sends `signal` to the leader, while a follower takes writes.
pub fn run<S: Store>(start: impl AsyncFn() -> (Servers, S), signal: &str) -> Outcome {
    runtime().block_on(async {
        let (servers, _) = start().await;
        // A new member of etcd shortens its first election timeout.
        sleep(Duration::from_secs(2)).await;
        let leader = servers.leader::<S>().await;
        // Either follower, so that some runs write to the successor, and others are forwarded.
        let offset = 1 + RandomState::new().hash_one(()) as usize % 2;
        let follower = S::of(&servers.addresses[(leader + offset) % servers.addresses.len()]);
        let (sender, mut acknowledged) = mpsc::unbounded_channel();
        tokio::spawn(keep_writing(follower, sender));
        let mut times = Vec::new();
        while times.len() < 2 * WRITES {
            times.push(timeout(PAUSE_MAX, acknowledged.recv()).await.expect("writes resume").unwrap());
            if times.len() == WRITES {
                let id = servers.processes[leader].id().to_string();
                assert!(Command::new("kill").args(["-s", signal, &id]).status().unwrap().success());
            }
        }
        let pause = times[WRITES - 1..].windows(2).map(|pair| pair[1] - pair[0]).max().unwrap();
        Outcome { operations: 1, seconds: pause.as_secs_f64(), cpu: 0.0, served: None }
    })
}

async fn keep_writing(store: impl Store, acknowledged: mpsc::UnboundedSender<Instant>) {
    let mut ticks = interval(WRITE_INTERVAL);
    loop {
        ticks.tick().await;
        let (mut store, acknowledged) = (store.clone(), acknowledged.clone());
        tokio::spawn(async move {
            if let Ok(Ok(())) = timeout(WRITE_TIMEOUT, store.put("k".to_owned(), "v".into())).await {
                let _ = acknowledged.send(Instant::now());
            }
        });
    }
}
