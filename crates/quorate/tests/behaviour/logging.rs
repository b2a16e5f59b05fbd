//! What the log of a cluster tells.

use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use quorate::{BasicNode, Config};
use tracing::subscriber::{DefaultGuard, NoSubscriber};
use tracing::{Dispatch, Instrument, Level, info_span};

use super::cluster::{Cluster, by_hand, compact, config, elapse, write};
use super::network::Failure;
use super::stores::Add;

const SECOND: Duration = Duration::from_secs(1);

#[derive(Default)]
struct Text(Mutex<Vec<u8>>);

impl io::Write for &Text {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.lock().unwrap().write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// The log of this thread.
struct Log {
    text: Arc<Text>,
    _guard: DefaultGuard,
    /// With only one subscriber in the process, `tracing` lets the thread of another test disable a call site for all threads.
    _second: Dispatch,
}

impl Log {
    fn at(level: Level) -> Self {
        let second = Dispatch::new(NoSubscriber::new());
        let text = Arc::new(Text::default());
        let format = tracing_subscriber::fmt().with_ansi(false).without_time().with_target(false);
        let guard =
            tracing::subscriber::set_default(format.with_max_level(level).with_writer(text.clone()).finish());
        Self { text, _guard: guard, _second: second }
    }

    fn text(&self) -> String {
        String::from_utf8(self.text.0.lock().unwrap().clone()).unwrap()
    }

    /// The number of lines that contain all `parts`.
    fn count(&self, parts: &[&str]) -> usize {
        self.text().lines().filter(|line| parts.iter().all(|part| line.contains(part))).count()
    }

    #[track_caller]
    fn has(&self, parts: &[&str]) {
        assert!(self.count(parts) > 0, "no line has {parts:?}");
    }
}

impl Drop for Log {
    fn drop(&mut self) {
        println!("{}", self.text());
    }
}

#[tokio::test(start_paused = true)]
async fn a_write_leads_from_the_span_of_its_caller_to_its_commit() {
    let log = Log::at(Level::DEBUG);
    let (cluster, leader, _) = Cluster::of_three(config()).await;
    let log_id = leader.client_write(Add(1)).instrument(info_span!("order")).await.unwrap().log_id;
    log.has(&["order:write{id=1", &format!("the write is committed log_id={log_id}")]);
    log.has(&["raft{id=1}:replication{peer=2}:stream{term=1}: the application calls kind=Append"]);
    log.has(&["raft{id=1}:log_store:append{", &format!("last={log_id}"), "the application stores"]);
    log.has(&["raft{id=1}:state_machine:apply{", &format!("last={log_id}"), "the application applies"]);

    leader.client_write_ff(Add(1), None).instrument(info_span!("forgotten")).await.unwrap();
    cluster.applied(log_id.index + 1).await;
    log.has(&["forgotten:write{", "the write is committed"]);

    cluster.nodes[&2].client_write(Add(1)).instrument(info_span!("misled")).await.unwrap_err();
    log.has(&["misled:write{id=2", "the write failed"]);
}

#[tokio::test(start_paused = true)]
async fn a_peer_that_is_down_gets_one_warning_and_one_line_for_its_return() {
    let log = Log::at(Level::INFO);
    let (mut cluster, leader, [peer, _]) = Cluster::of_three(config()).await;
    for outages in 1..=2 {
        cluster.stop(peer).await;
        let index = write(&leader, 3).await;
        elapse(SECOND * 30).await;
        assert_eq!(log.count(&["WARN"]), outages);

        cluster.start(peer).await;
        cluster.applied(index).await;
        elapse(SECOND * 6).await;
        assert_eq!((log.count(&["WARN"]), log.count(&["work again"])), (outages, outages));
    }
}

#[tokio::test(start_paused = true)]
async fn a_snapshot_that_fails_is_explained_once() {
    let log = Log::at(Level::INFO);
    let (mut cluster, leader, _) = Cluster::of_three(by_hand()).await;
    write(&leader, 3).await;
    compact(&leader).await;
    log.has(&["built a snapshot", "it was requested"]);

    cluster.start(4).await;
    cluster.router.fail(4, Failure::TooLarge);
    let index = leader.add_learner(4, BasicNode::default(), false).await.unwrap().log_id.index;
    elapse(SECOND * 60).await;
    log.has(&["the membership changed", "learners={4}", "it was requested"]);
    log.has(&["WARN", "peer=4", "snapshot", "413: the body is too large"]);
    assert_eq!((log.count(&["WARN"]), log.count(&["sending a snapshot", "purged"])), (1, 1));

    cluster.router.restore(4);
    cluster.applied(index).await;
    log.has(&["installed a snapshot id=4"]);
    elapse(SECOND * 6).await;
    assert_eq!(log.count(&["work again", "peer=4"]), 1);
}

#[tokio::test(start_paused = true)]
async fn a_lost_election_and_a_conflict_are_explained() {
    let log = Log::at(Level::DEBUG);
    let (mut cluster, leader, _) =
        Cluster::of_three(Config { enable_pre_vote: Some(false), ..config() }).await;
    cluster.router.isolate(3);
    let index = write(&leader, 3).await;
    cluster.stop(1).await;
    cluster.router.restore(3);
    cluster.nodes[&2].runtime_config().elect(false);
    elapse(SECOND * 5).await;
    cluster.nodes[&2].runtime_config().elect(true);
    cluster.applied(index + 1).await;

    log.has(&["INFO", "starting an election id=3", "no leader was heard"]);
    log.has(&["INFO", "starting an election id=3", "got no quorum in time"]);
    log.has(&["vote{id=2", "refused the vote", "the candidate's log is behind"]);
    log.has(&["raft{id=3}:votes{peer=2}", "refused its vote", "its log is ahead"]);
    log.has(&["INFO", "lost the election id=3"]);
    log.has(&["INFO", "following a new leader id=3", "leader=2"]);
    log.has(&["append_entries{id=3", "conflict", "own_last="]);
}

#[tokio::test(start_paused = true)]
async fn a_panic_of_the_network_is_an_error() {
    let log = Log::at(Level::INFO);
    let (cluster, _leader, _) = Cluster::of_three(config()).await;
    cluster.router.fail(3, Failure::Panic);
    elapse(SECOND / 5).await;
    assert_eq!(log.count(&["ERROR", "the network panicked", "peer=3", "no connection"]), 1);
}

#[tokio::test(start_paused = true)]
async fn a_lossy_peer_gets_one_warning() {
    let log = Log::at(Level::INFO);
    let (cluster, _leader, _) = Cluster::of_three(by_hand()).await;
    for _ in 0..20 {
        elapse(SECOND).await;
        cluster.router.isolate(3);
        elapse(SECOND / 5).await;
        cluster.router.restore(3);
    }
    assert_eq!((log.count(&["WARN"]), log.count(&["work again"])), (1, 0));
}

#[tokio::test(start_paused = true)]
async fn a_failed_transfer_is_a_warning_within_the_span_of_its_group() {
    let log = Log::at(Level::INFO);
    let (cluster, leader, _) = Cluster::of_three(config()).instrument(info_span!("group")).await;
    cluster.router.isolate(3);
    leader.trigger().transfer_leader(3).await.unwrap();
    elapse(SECOND).await;
    log.has(&["WARN group:", "failed to send a leadership transfer", "to=3"]);
}
