//! Measures three nodes with many groups. `docs/reference/performance.md` describes the method.

use std::fs;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::{StreamExt, future, stream};
use tokio::time::sleep;

use crate::load::{Load, Outcome};

/// Groups that are created at a time.
const CREATING_MAX: usize = 256;
/// Concurrent writers.
const CLIENTS: u64 = 64;
/// Pause after the start of the nodes, and after the creation of the groups.
const SETTLE: Duration = Duration::from_secs(2);
/// Interval at which leaders are counted.
const POLL: Duration = Duration::from_millis(50);
/// Maximum time of a part, besides its measurement.
const PART_MAX: Duration = Duration::from_secs(180);

/// Nodes 1, 2 and 3, which each hold a replica of every group.
#[expect(async_fn_in_trait, reason = "only writes run in other tasks")]
pub trait Nodes: Send + Sync + 'static {
    /// Starts the nodes for at most `groups` groups, but creates none.
    async fn start(groups: u64) -> Self;

    /// Creates a group that `leader` should lead.
    async fn create(&self, group: u64, leader: u64);

    /// Writes to a group on one node. Returns whether the write was applied.
    fn write(&self, node: u64, group: u64, value: u64) -> impl Future<Output = bool> + Send;

    /// Number of groups that a node leads.
    async fn leading(&self, node: u64) -> u64;

    /// The elections that a node has started, if it counts them.
    async fn elections(&self, _node: u64) -> Option<u64> {
        None
    }

    /// The leader of a group, or 0 if none was heard lately, and its term, if node 2 tells them.
    async fn leader(&self, _group: u64) -> Option<(u64, u64)> {
        None
    }

    /// Sets the timer of a group again. If groups have none, this is any write.
    async fn renew_timer(&self, node: u64, group: u64) {
        self.write(node, group, 0).await;
    }

    /// Measures how a fourth node gets its share of the groups.
    async fn measure_join(&self, _groups: u64) {
        println!("  this subject does not place groups");
    }

    /// Stops a node without a leadership transfer.
    async fn abort(&self, node: u64);
}

/// Measures one part and prints its figures. The arguments are `PART GROUPS [SECONDS]`.
pub fn main<N: Nodes>(arguments: &[String]) -> ExitCode {
    let number = |at: usize| arguments.get(at).and_then(|text| text.parse::<u64>().ok()).filter(|n| *n > 0);
    let (Some(part @ ("idle" | "writes" | "failover" | "join")), Some(groups)) =
        (arguments.first().map(String::as_str), number(1))
    else {
        eprintln!("arguments: idle|writes|failover|join GROUPS [SECONDS]");
        return ExitCode::from(2);
    };
    let time = Duration::from_secs(number(2).unwrap_or(5));
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let nodes = Arc::new(runtime.block_on(N::start(groups)));
    let measure = async {
        match part {
            "idle" => idle(&*nodes, groups, time).await,
            "writes" => writes(&nodes, groups, time).await,
            "join" => nodes.measure_join(groups).await,
            _ => failover(&*nodes, groups).await,
        }
    };
    let limit = PART_MAX + 3 * time;
    if runtime.block_on(async { tokio::time::timeout(limit, measure).await }).is_err() {
        println!("  did not finish within {} s", limit.as_secs());
    }
    runtime.shutdown_background();
    ExitCode::SUCCESS
}

async fn idle(nodes: &impl Nodes, groups: u64, time: Duration) {
    let empty = cpu_share(SETTLE).await;
    let memory = resident_kib();
    create(nodes, groups).await;
    let share = cpu_share(time).await;
    print("memory of an idle replica", (resident_kib() - memory) / 3.0 / groups as f64, 1, "KiB");
    print("CPU of an idle node", share, 2, "% of a core");
    print("the same before the first group", empty, 2, "% of a core");
    for_each_group(groups, |group| nodes.renew_timer(leader_of(group), group)).await;
    sleep(SETTLE + time).await;
    print("CPU soon after a command to each group", cpu_share(time).await, 2, "% of a core");
    print("memory of a replica then", (resident_kib() - memory) / 3.0 / groups as f64, 1, "KiB");
}

async fn writes(nodes: &Arc<impl Nodes>, groups: u64, time: Duration) {
    create(&**nodes, groups).await;
    let load = Load { size: CLIENTS, time, ..Load::default() };
    let before = cpu_seconds();
    let clients = load.run(&[], |client, end| {
        let nodes = nodes.clone();
        async move {
            // In a fixed order, the clients would gather in one group and share its batches.
            let (mut random, mut done) = (client + 1, 0);
            while !end.reached(done) {
                random = random.wrapping_mul(6364136223846793005).wrapping_add(1442695040888963407);
                let group = (random >> 33) % groups;
                // After an election, another node leads.
                for node in [group, group + 1, group + 2].map(leader_of) {
                    if nodes.write(node, group, done).await {
                        done += 1;
                        break;
                    }
                    tokio::task::yield_now().await;
                }
            }
            done
        }
    });
    let Outcome { operations, seconds, .. } = clients.await;
    print("writes of 64 clients", operations as f64 / seconds, 0, "a second");
    print("CPU time of a write", (cpu_seconds() - before) * 1e6 / operations as f64, 0, "µs");
}

async fn failover(nodes: &impl Nodes, groups: u64) {
    create(nodes, groups).await;
    print("the node that dies leads", nodes.leading(1).await as f64, 0, "groups");
    let elections = async || Some(nodes.elections(2).await? + nodes.elections(3).await?);
    let leaders = async || future::join_all((0..groups).map(|group| nodes.leader(group))).await;
    let (before, old_leaders, begun) = (elections().await, leaders().await, Instant::now());
    let led_again = async {
        all_lead(nodes, &[2, 3], groups).await;
        begun.elapsed()
    };
    let ((), time) = future::join(nodes.abort(1), led_again).await;
    print("every group leads again after", time.as_secs_f64(), 2, "s");
    if let Some((before, after)) = before.zip(elections().await) {
        print("the other nodes have started", (after - before) as f64, 0, "elections");
        // Under load, a follower may not have heard its leader lately. The term tells whether that was deposed.
        let is_deposed = |(old, new): &(Option<(u64, u64)>, Option<(u64, u64)>)| {
            old.zip(*new).is_none_or(|((leader, term), (_, new_term))| leader != 1 && term != new_term)
        };
        let deposed = old_leaders.into_iter().zip(leaders().await).filter(is_deposed).count();
        print("surviving leaders that were deposed", deposed as f64, 0, "groups");
    }
}

/// Creates the groups, and lets them come to rest.
async fn create(nodes: &impl Nodes, groups: u64) {
    let begun = Instant::now();
    for_each_group(groups, |group| nodes.create(group, leader_of(group))).await;
    all_lead(nodes, &[1, 2, 3], groups).await;
    print("all groups are created and lead after", begun.elapsed().as_secs_f64(), 2, "s");
    // A fleet may still hand groups over to their preferred nodes. That would count as idle work, or as lost leaderships.
    let preferred =
        [1, 2, 3].map(|node| (0..groups).filter(|group| leader_of(*group) == node).count() as u64);
    let leading = async || future::join_all([1, 2, 3].map(|node| nodes.leading(node))).await;
    while nodes.elections(1).await.is_some() && leading().await != preferred {
        sleep(POLL).await;
    }
    sleep(SETTLE).await;
}

/// Makes a call for each group, several at a time.
pub async fn for_each_group<F: Future<Output = ()>>(groups: u64, call: impl FnMut(u64) -> F) {
    stream::iter(0..groups).for_each_concurrent(CREATING_MAX, call).await;
}

fn leader_of(group: u64) -> u64 {
    group % 3 + 1
}

async fn all_lead(nodes: &impl Nodes, among: &[u64], groups: u64) {
    while future::join_all(among.iter().map(|node| nodes.leading(*node))).await.iter().sum::<u64>() < groups {
        sleep(POLL).await;
    }
}

/// CPU time of one node during `time`, in percent of a core.
async fn cpu_share(time: Duration) -> f64 {
    let (before, begun) = (cpu_seconds(), Instant::now());
    sleep(time).await;
    (cpu_seconds() - before) / begun.elapsed().as_secs_f64() / 3.0 * 100.0
}

/// CPU time of this process, in steps of 10 ms. Unlike `schedstat`, it includes threads that have ended.
pub fn cpu_seconds() -> f64 {
    let stat = fs::read_to_string("/proc/self/stat").unwrap_or_default();
    let Some((_, fields)) = stat.rsplit_once(')') else { return f64::NAN };
    fields.split_whitespace().skip(11).take(2).map(|ticks| ticks.parse().unwrap_or(f64::NAN)).sum::<f64>()
        / 100.0
}

fn resident_kib() -> f64 {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
    line.and_then(|line| line.split_whitespace().next()?.parse().ok()).unwrap_or(f64::NAN)
}

/// Prints one figure.
pub fn print(what: &str, value: f64, decimals: usize, unit: &str) {
    println!("  {what:<40} {value:>9.decimals$} {unit}");
}

/// Prints the median of at least one value, and the extremes.
pub fn print_spread(what: &str, values: impl IntoIterator<Item = f64>, decimals: usize, unit: &str) {
    let mut values = Vec::from_iter(values);
    values.sort_by(f64::total_cmp);
    let last = values.len() - 1;
    let median = f64::midpoint(values[last / 2], values[last.div_ceil(2)]);
    print(
        what,
        median,
        decimals,
        &format!("{unit} ({:.decimals$} to {:.decimals$})", values[0], values[last]),
    );
}
