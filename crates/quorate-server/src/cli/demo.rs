//! `quorate demo`: starts a local cluster, loads real records, kills the leader, and reports what was lost.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use clap::Args;
use hdrhistogram::Histogram;
use indicatif::{ProgressBar, ProgressStyle};
use quorate_service::Failure;
use serde::Serialize;
use tokio::signal::unix::{SignalKind, signal};
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::cluster::LocalCluster;
use super::dataset::Dataset;
use super::load::{self, LoadProgress, milliseconds};
use crate::api::RANGE_LIMIT_MAX;
use crate::cli::ServerGlobal;
use crate::cli::output::{self, thousands};
use crate::client::{Client, Consistency, RangeQuery};

/// Timeout of a request, including retries.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(12);

/// Maximum time to wait for a new leader, or for a restarted node to catch up.
const WAIT_MAX: Duration = Duration::from_secs(60);

/// Pause between two checks of the progress.
const LOOK_PAUSE: Duration = Duration::from_millis(2);

/// Update interval of the progress bar.
const BAR_PERIOD: Duration = Duration::from_millis(100);

/// With `--keep`: number of concurrent clients, and their pause after each write and read.
const KEPT_USERS: usize = 8;
const KEPT_PAUSE: Duration = Duration::from_millis(10);

/// With `--keep`: time until a leader is killed, and until it is restarted.
const KEPT_LEADER: Duration = Duration::from_secs(20);
const KEPT_OUTAGE: Duration = Duration::from_secs(10);

#[derive(Debug, Args)]
pub(crate) struct DemoArgs {
    /// Records to load: a table whose first column has the keys, or a dump; - is standard input [default: 7,884 airports]
    #[arg(long, value_name = "FILE", value_parser = quorate_service::extension::cli::path_or_stream())]
    load: Option<PathBuf>,
    /// Number of nodes
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u64).range(1..=9))]
    nodes: u64,
    /// Number of concurrent clients
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u16).range(1..=1024))]
    clients: u16,
    /// Directory for the data of the nodes; must be empty or not exist [default: a temporary directory]
    #[arg(long, value_parser = quorate_service::extension::cli::path())]
    dir: Option<PathBuf>,
    /// Keep the cluster running until Ctrl-C, with some load, and kill its leader twice a minute
    #[arg(long)]
    keep: bool,
    /// Write for this number of seconds, and repeat the records under new keys
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..=86_400))]
    seconds: Option<u64>,
}

/// Results of the demo.
#[derive(Debug, Serialize)]
struct DemoSummary {
    nodes: u64,
    seconds: f64,
    puts_per_second: u64,
    p50_us: u64,
    p99_us: u64,
    killed: u64,
    new_leader: u64,
    failover_ms: u64,
    caught_up_ms: u64,
    outcome_unknown: u64,
    acknowledged: u64,
    lost: u64,
    applied: BTreeMap<u64, Option<u64>>,
    read_back: BTreeMap<u64, ReadBack>,
}

/// Comparison of the data on a node with the acknowledged writes.
#[derive(Debug, Default, Clone, Serialize)]
struct ReadBack {
    found: u64,
    missing: u64,
    different: u64,
    unexpected: u64,
}

/// The killed leader, its successor, and the time that recovery took.
struct Outage {
    killed: u64,
    new_leader: u64,
    failover: Duration,
    caught_up: Duration,
}

/// Progress messages, except with `--json`, and a progress bar on terminals.
struct DemoOutput {
    bar: ProgressBar,
    talks: bool,
}

pub(crate) async fn run(global: &ServerGlobal, args: DemoArgs) -> Result<(), Failure> {
    let dataset = Arc::new(Dataset::load(args.load.as_deref())?);
    let directory = DemoDirectory::prepare(args.dir.as_deref())?;
    let mut stage = DemoOutput { bar: ProgressBar::hidden(), talks: !global.json };
    let mut cluster = LocalCluster::plan(args.nodes, directory.path(), REQUEST_TIMEOUT)?;
    // One stream for all of the time: a signal that comes while nothing waits for it is not lost.
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let summary = tokio::select! {
        summary = play(&args, dataset.clone(), &mut cluster, &mut stage) => summary?,
        _ = interrupt.recv() => return Err(Failure::other("interrupted; the nodes were killed")),
        _ = terminate.recv() => return Err(Failure::other("terminated; the nodes were killed")),
    };
    if global.json {
        output::json(&summary)?;
    } else {
        print(&summary)?;
    }
    if cfg!(debug_assertions) {
        stage.say("this is a debug build: a release build is several times as fast");
    }
    if args.keep {
        stage.say("the cluster runs until you press Ctrl-C");
        tokio::select! {
            never = keep(&mut cluster, &dataset, &stage) => match never? {},
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
        }
    }
    cluster.end().await?;
    if args.dir.is_some() {
        output::note(&format!("the data of the nodes is in {}", directory.path().display()));
    }
    let wrong: u64 = summary.read_back.values().map(|node| node.different + node.unexpected).sum();
    if summary.lost + wrong == 0 {
        Ok(())
    } else {
        Err(Failure::other(format!(
            "{} acknowledged writes were lost, {wrong} values are wrong",
            summary.lost
        )))
    }
}

/// Runs the demo: starts the nodes, loads the records, kills the leader, and reads everything back.
async fn play(
    args: &DemoArgs,
    dataset: Arc<Dataset>,
    cluster: &mut LocalCluster,
    stage: &mut DemoOutput,
) -> Result<DemoSummary, Failure> {
    if let Some(process) = cluster.processes.first() {
        let time = if args.keep { "" } else { " (with --keep, there is time to look)" };
        stage.say(&format!("watch it in a browser: http://{}/{time}", process.client_addr));
    }
    stage.say(&format!("starting {} nodes", args.nodes));
    cluster.start().await?;
    let client = cluster.client.clone();

    let progress = Arc::new(LoadProgress::default());
    let started = Instant::now();
    let end = args.seconds.map(|seconds| started + Duration::from_secs(seconds));
    stage.begin(&dataset, args.seconds);
    let source = source(dataset.clone(), progress.clone(), end);
    let writing = load::run(vec![client.clone(); args.clients.into()], WAIT_MAX, source, progress.clone());
    let striking = strike(cluster, &progress, started, half(args, &dataset), stage);
    let (latencies, outage) = tokio::select! {
        both = async { tokio::try_join!(writing, striking) } => both?,
        never = stage.follow(&progress, started, args.seconds.is_some()) => match never {},
    };
    let seconds = started.elapsed().as_secs_f64();
    stage.bar.finish_and_clear();

    let acknowledged = progress.acknowledged();
    stage.say(&format!("reading {} pairs back from each node", thousands(acknowledged)));
    let expected: BTreeMap<String, Bytes> = (0..acknowledged).map(|number| dataset.pair(number)).collect();
    let mut read_back = BTreeMap::new();
    let mut applied = BTreeMap::new();
    for process in &cluster.processes {
        let node = client.pinned(&process.client_addr).with_timeout(WAIT_MAX);
        read_back.insert(process.id, compare(&node, &expected).await?);
        applied.insert(process.id, node.status(false).await?.node.applied);
    }
    Ok(summary(args, seconds, &progress, &latencies, &outage, applied, read_back))
}

/// Returns the records in order, then again under new keys until the time is up and the cluster has recovered.
fn source(dataset: Arc<Dataset>, progress: Arc<LoadProgress>, end: Option<Instant>) -> load::Source {
    Arc::new(move |number| {
        let enough = match end {
            Some(end) => Instant::now() >= end,
            None => number >= dataset.len(),
        };
        (!enough || progress.resumed().is_none()).then(|| dataset.pair(number))
    })
}

/// Returns a function that tells whether half of the work is done.
fn half(args: &DemoArgs, dataset: &Dataset) -> impl Fn(&LoadProgress, Duration) -> bool + use<> {
    let (seconds, records) = (args.seconds, dataset.len());
    move |progress, elapsed| match seconds {
        Some(seconds) => elapsed >= Duration::from_secs(seconds) / 2,
        None => progress.acknowledged() >= records / 2,
    }
}

/// Kills the leader halfway, waits for the next acknowledged write, restarts the node, and waits for it to catch up.
async fn strike(
    cluster: &mut LocalCluster,
    progress: &LoadProgress,
    started: Instant,
    half: impl Fn(&LoadProgress, Duration) -> bool,
    stage: &DemoOutput,
) -> Result<Outage, Failure> {
    while !half(progress, started.elapsed()) {
        tokio::time::sleep(LOOK_PAUSE).await;
    }
    let client = cluster.client.clone();
    let killed = leader(&client).await?;
    let moment = Instant::now();
    cluster.process(killed)?.kill().await?;
    progress.begin_outage();
    stage.say(&format!(
        "killed node {killed}, the leader, after {} writes",
        thousands(progress.acknowledged())
    ));

    let alone = cluster.processes.len() < 3;
    let mut back = Instant::now();
    if alone {
        // The other nodes are no majority, so they cannot elect a leader until this one is back.
        cluster.process(killed)?.spawn()?;
    }
    let resumed = loop {
        match progress.resumed() {
            Some(resumed) => break resumed,
            None if moment.elapsed() > WAIT_MAX => {
                return Err(Failure::other(format!(
                    "no write was acknowledged for {} s",
                    WAIT_MAX.as_secs()
                )));
            }
            None => tokio::time::sleep(LOOK_PAUSE).await,
        }
    };
    let failover = resumed.saturating_duration_since(moment);
    let new_leader = leader(&client).await?;
    stage.say(&format!("node {new_leader} leads; no write was acknowledged for {} ms", failover.as_millis()));

    if !alone {
        back = Instant::now();
        cluster.process(killed)?.spawn()?;
    }
    let process = cluster.process(killed)?;
    process.ready(&client).await?;
    let node = client.pinned(&process.client_addr).with_timeout(WAIT_MAX);
    // A linearizable read on this node succeeds once the node has applied what the leader has committed.
    node.get("caught up?", Consistency::Linearizable).await?;
    let caught_up = back.elapsed();
    stage.say(&format!("node {killed} restarted and caught up within {} ms", caught_up.as_millis()));
    Ok(Outage { killed, new_leader, failover, caught_up })
}

/// Writes and reads a little, kills the leader regularly, and restarts it. Returns only on errors.
async fn keep(
    cluster: &mut LocalCluster,
    dataset: &Arc<Dataset>,
    stage: &DemoOutput,
) -> Result<Infallible, Failure> {
    let client = cluster.client.clone();
    let mut users = JoinSet::new();
    for first in 0..KEPT_USERS {
        users.spawn(use_a_little(client.clone(), dataset.clone(), first));
    }
    // Fewer than three nodes have no majority without their leader.
    while cluster.processes.len() >= 3 {
        tokio::time::sleep(KEPT_LEADER).await;
        let killed = leader(&client).await?;
        cluster.process(killed)?.kill().await?;
        stage.say(&format!("killed node {killed}, the leader"));
        tokio::time::sleep(KEPT_OUTAGE).await;
        stage.say(&format!("node {} leads; node {killed} starts again", leader(&client).await?));
        cluster.process(killed)?.spawn()?;
        cluster.process(killed)?.ready(&client).await?;
    }
    std::future::pending().await
}

/// Writes records again and reads them back, with pauses. Errors do not matter: the next request may succeed.
async fn use_a_little(client: Client, dataset: Arc<Dataset>, first: usize) {
    for number in (0..dataset.len()).cycle().skip(first).step_by(KEPT_USERS) {
        let (key, value) = dataset.pair(number);
        let _ = client.put(&key, value).await;
        let _ = client.get(&key, Consistency::Linearizable).await;
        tokio::time::sleep(KEPT_PAUSE).await;
    }
}

async fn leader(client: &Client) -> Result<u64, Failure> {
    let deadline = Instant::now() + WAIT_MAX;
    loop {
        match client.status(false).await?.node.leader {
            Some(leader) => return Ok(leader),
            None if Instant::now() > deadline => return Err(Failure::other("no leader is known")),
            None => tokio::time::sleep(LOOK_PAUSE).await,
        }
    }
}

/// Compares everything on one node with the expected pairs, using linearizable reads.
async fn compare(node: &Client, expected: &BTreeMap<String, Bytes>) -> Result<ReadBack, Failure> {
    let mut result = ReadBack::default();
    let mut query = RangeQuery { limit: Some(RANGE_LIMIT_MAX), ..RangeQuery::default() };
    loop {
        let page = node.range(&query, Consistency::Linearizable).await?;
        for pair in page.entries {
            let value = pair.value.into_bytes().map_err(Failure::other)?;
            match expected.get(&pair.key) {
                Some(wanted) if *wanted == value => result.found += 1,
                Some(_) => result.different += 1,
                None => result.unexpected += 1,
            }
        }
        let Some(next) = page.next else { break };
        query.start = Some(next);
    }
    result.missing = (expected.len() as u64).saturating_sub(result.found + result.different);
    Ok(result)
}

fn summary(
    args: &DemoArgs,
    seconds: f64,
    progress: &LoadProgress,
    latencies: &Histogram<u64>,
    outage: &Outage,
    applied: BTreeMap<u64, Option<u64>>,
    read_back: BTreeMap<u64, ReadBack>,
) -> DemoSummary {
    let ms = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
    DemoSummary {
        nodes: args.nodes,
        seconds,
        puts_per_second: (progress.acknowledged() as f64 / seconds) as u64,
        p50_us: latencies.value_at_quantile(0.5),
        p99_us: latencies.value_at_quantile(0.99),
        killed: outage.killed,
        new_leader: outage.new_leader,
        failover_ms: ms(outage.failover),
        caught_up_ms: ms(outage.caught_up),
        outcome_unknown: progress.unknown(),
        acknowledged: progress.acknowledged(),
        lost: read_back.values().map(|node| node.missing).max().unwrap_or(0),
        applied,
        read_back,
    }
}

fn print(summary: &DemoSummary) -> Result<(), Failure> {
    let per_node = |value: &dyn Fn(u64) -> String| {
        let nodes: Vec<String> =
            summary.read_back.keys().map(|id| format!("node {id}: {}", value(*id))).collect();
        nodes.join(", ")
    };
    let applied = per_node(&|id| match summary.applied.get(&id).copied().flatten() {
        Some(index) => thousands(index),
        None => "-".to_owned(),
    });
    let found = per_node(&|id| thousands(summary.read_back.get(&id).map_or(0, |node| node.found)));
    let unknown = format!("{} (retried)", thousands(summary.outcome_unknown));
    let killed = format!("node {}, followed by node {}", summary.killed, summary.new_leader);
    let rows = [
        ("puts/s, including outage", thousands(summary.puts_per_second)),
        ("latency p50", milliseconds(summary.p50_us)),
        ("latency p99", milliseconds(summary.p99_us)),
        ("killed leader", killed),
        ("failover time", format!("{} ms", thousands(summary.failover_ms))),
        ("restart and catch-up", format!("{} ms", thousands(summary.caught_up_ms))),
        ("outcome unknown", unknown),
        ("last applied", applied),
        ("read back", found),
        ("acknowledged", thousands(summary.acknowledged)),
        ("lost", thousands(summary.lost)),
    ];
    for (name, value) in rows {
        output::line(&format!("{name:<24} {value}"))?;
    }
    Ok(())
}

impl DemoOutput {
    fn say(&self, text: &str) {
        if self.talks {
            self.bar.suspend(|| output::note(text));
        }
    }

    /// Shows the progress bar, if there is a terminal.
    fn begin(&mut self, dataset: &Dataset, seconds: Option<u64>) {
        if !self.talks {
            return;
        }
        let (length, unit) = match seconds {
            Some(seconds) => (seconds, "s"),
            None => (dataset.len(), "records"),
        };
        self.bar = ProgressBar::new(length);
        let template = format!("{{bar:40}} {{human_pos}}/{{human_len}} {unit}  {{msg}}");
        if let Ok(style) = ProgressStyle::with_template(&template) {
            self.bar.set_style(style);
        }
    }

    /// Updates the progress bar until the future is dropped.
    async fn follow(&self, progress: &LoadProgress, started: Instant, timed: bool) -> Infallible {
        let mut last = (started, 0);
        loop {
            tokio::time::sleep(BAR_PERIOD).await;
            let now = (Instant::now(), progress.acknowledged());
            let rate = now.1.saturating_sub(last.1) as f64 / (now.0 - last.0).as_secs_f64();
            last = now;
            self.bar.set_position(if timed { started.elapsed().as_secs() } else { now.1 });
            self.bar.set_message(format!("{} puts, {} puts/s", thousands(now.1), thousands(rate as u64)));
        }
    }
}

/// Directory for the data of the nodes. A temporary one is removed at the end.
enum DemoDirectory {
    Temporary(tempfile::TempDir),
    Kept(PathBuf),
}

impl DemoDirectory {
    fn prepare(dir: Option<&Path>) -> Result<Self, Failure> {
        let Some(dir) = dir else {
            return Ok(Self::Temporary(tempfile::Builder::new().prefix("quorate-demo-").tempdir()?));
        };
        std::fs::create_dir_all(dir)?;
        if std::fs::read_dir(dir)?.next().is_some() {
            return Err(Failure::other(format!("{} is not empty: give another directory", dir.display())));
        }
        Ok(Self::Kept(dir.to_owned()))
    }

    fn path(&self) -> &Path {
        match self {
            Self::Temporary(dir) => dir.path(),
            Self::Kept(dir) => dir,
        }
    }
}
