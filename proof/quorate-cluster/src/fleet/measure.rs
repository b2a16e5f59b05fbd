//! The option `--measure`: what each node of a simulated fleet sends, and the real CPU time that its code takes.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::try_join_all;
use quorate_check::runner::print;
use quorate_node::fleet::{FleetStatus, Placement};
use quorate_node::testing::{Random, World};
use tokio::time::{Instant, sleep, sleep_until};

use crate::fleet::MACHINES;
use crate::fleet::any_fleet::AnyFleet;
use crate::fleet::checks::{answer, unless, until, within};
use crate::fleet::cluster::Cluster;
use crate::fleet::ledger::Load;
use crate::fleet::members::leader_of;
use crate::fleet::program::Machine;
use crate::fleet::record;
use crate::promise::{Promise, Verdict};
use crate::simulation::{cpu_time, report_progress};

const CATALOG_VOTERS: u64 = 5;
const COPIES: usize = 3;
/// Length of a measurement.
const WINDOW: Duration = Duration::from_secs(10);
const WARM_UP: Duration = Duration::from_secs(2);
/// Maximum time until all groups exist and rest.
const SETUP_MAX: Duration = Duration::from_secs(120);
/// Timed commands in the whole fleet.
const WRITES_PER_SECOND: u32 = 1000;
const CREATIONS: u64 = 100;
/// A machine whose process has no task. Its CPU time is that of the simulator's rounds.
const EMPTY: Machine = MACHINES + 1;

/// For each machine: messages of groups, packets, bytes, and milliseconds of CPU time.
type Costs = BTreeMap<Machine, [f64; 4]>;

/// Prints a table in Markdown.
pub(crate) fn measure(nodes: u64, groups: u64, seed: u64) -> Result<(), String> {
    unless((COPIES as u64..=MACHINES).contains(&nodes) && groups > 0, || {
        format!("a measurement needs {COPIES} to {MACHINES} nodes, and at least one group")
    })?;
    // The process ends, which is faster than ending each node.
    let (world, mut random) = (&*Box::leak(Box::new(World::new(seed))), Random::new(seed));
    world.set_cpu_clock(cpu_time);
    world.block_on(async {
        let mut cluster = Cluster::new(world, &mut random, false);
        set_up(&mut cluster, nodes, groups).await.map_err(|violation| violation.1)?;
        report_progress(&format!("{groups} groups rest on {nodes} nodes"));
        let members = cluster.clients.call(1, |fleet| async move { fleet.node().fetch_members().await });
        let leader = leader_of(&answer(members).await?);
        print("| load | node | messages of groups | packets | bytes | CPU ms |\n|---|---|--:|--:|--:|--:|\n");

        let (idle, _) = rates(&cluster, async {
            sleep(WINDOW).await;
            Ok(())
        })
        .await?;
        print_rows("idle, each second", leader, &idle);

        let (busy, seconds) = rates(&cluster, create(&cluster, nodes, groups)).await?;
        print_rows("one creation, above idle", leader, &difference(busy, &idle, CREATIONS as f64 / seconds));

        write(&cluster, &mut random, groups, WARM_UP).await?;
        let (busy, _) = rates(&cluster, write(&cluster, &mut random, groups, WINDOW)).await?;
        print_rows(&format!("{WRITES_PER_SECOND} timed writes, each second"), leader, &busy);
        record::with(|record| record.violation.take()).map_or(Ok(()), |violation| Err(violation.1))
    })
}

async fn set_up(cluster: &mut Cluster<'_>, nodes: u64, groups: u64) -> Verdict {
    cluster.use_defaults();
    cluster.configure(false, false, Some(CATALOG_VOTERS))?;
    cluster.machine(EMPTY).start();
    for node in 1..=nodes {
        cluster.add()?;
        let fetch = |fleet: AnyFleet| async move { fleet.fetch_groups().await };
        until(Promise::Serves, async || answer(cluster.clients.call(node, fetch)).await).await?;
    }
    // Otherwise the last node may still count as silent, and get its share by moves.
    sleep(WARM_UP).await;
    let create =
        move |fleet: AnyFleet| async move { fleet.create_many(0..groups, Placement::copies(COPIES)).await };
    within(SETUP_MAX, Promise::Serves, async || answer(cluster.clients.call(1, create)).await).await?;
    (0..groups)
        .try_for_each(|group| record::model(|model| model.created(group, Placement::copies(COPIES))))?;
    let rests = async || {
        sleep(WARM_UP).await;
        let statuses = statuses(cluster).await?;
        let resting: usize = statuses.iter().filter(|it| it.moving == 0).map(|it| it.resting).sum();
        unless(resting == groups as usize * COPIES, || format!("only {resting} replicas rest"))
    };
    within(SETUP_MAX, Promise::Rests, rests).await
}

/// Creates groups one after another.
async fn create(cluster: &Cluster<'_>, node: Machine, first: u64) -> Result<(), String> {
    for group in first..first + CREATIONS {
        let call = move |fleet: AnyFleet| async move {
            fleet.create(group, Placement::copies(COPIES)).await.map(drop)
        };
        answer(cluster.clients.call(node, call)).await?;
    }
    Ok(())
}

/// The nodes take turns at writing to a random group, and do not wait for the responses.
async fn write(
    cluster: &Cluster<'_>,
    random: &mut Random,
    groups: u64,
    time: Duration,
) -> Result<(), String> {
    let (begun, mut calls) = (Instant::now(), Vec::new());
    let offsets = (0..).map(|number| Duration::from_secs(number) / WRITES_PER_SECOND);
    for (offset, node) in offsets.take_while(|offset| *offset < time).zip(cluster.ids().into_iter().cycle()) {
        sleep_until(begun + offset).await;
        calls.push(answer(cluster.clients.write(node, random.below(groups), Load::Timed, false)));
    }
    try_join_all(calls).await.map(drop)
}

/// The costs for each second of virtual time while a load lasts, and these seconds.
async fn rates(
    cluster: &Cluster<'_>,
    load: impl Future<Output = Result<(), String>>,
) -> Result<(Costs, f64), String> {
    let machines = || cluster.ids().into_iter().chain([EMPTY]);
    let usage = || Vec::from_iter(machines().map(|machine| cluster.machine(machine).usage()));
    // A status visits each replica, so both are outside of the measured time.
    let (first, begun) = ((statuses(cluster).await?, usage()), Instant::now());
    load.await?;
    let (seconds, used) = (begun.elapsed().as_secs_f64(), usage());
    let [before, after] = [first, (statuses(cluster).await?, used)].map(|(statuses, used)| {
        let messages = statuses.iter().map(|status| status.counters.messages_sent).chain([0]);
        let costs = messages.zip(used).map(|(messages, it)| {
            [messages as f64, it.packets as f64, it.bytes as f64, it.cpu_time.as_secs_f64() * 1e3]
        });
        Costs::from_iter(machines().zip(costs))
    });
    Ok((difference(after, &before, seconds), seconds))
}

fn difference(mut costs: Costs, base: &Costs, divisor: f64) -> Costs {
    for (cost, base) in costs.values_mut().flatten().zip(base.values().flatten()) {
        *cost = (*cost - base) / divisor;
    }
    costs
}

async fn statuses(cluster: &Cluster<'_>) -> Result<Vec<FleetStatus>, String> {
    let status = |node| answer(cluster.clients.call(node, |fleet| async move { fleet.status().await }));
    try_join_all(cluster.ids().into_iter().map(status)).await
}

fn print_rows(load: &str, leader: Machine, costs: &Costs) {
    let others = Vec::from_iter(costs.iter().filter(|(it, _)| ![leader, EMPTY].contains(it)).map(|it| it.1));
    let column = |at: usize| others.iter().filter_map(move |costs| costs.get(at).copied());
    let of = |machine| costs.get(&machine).copied().unwrap_or_default();
    for (node, [messages, packets, bytes, cpu_ms]) in [
        ("leader of the catalog", of(leader)),
        ("others, mean", std::array::from_fn(|at| column(at).sum::<f64>() / others.len() as f64)),
        ("others, maximum", std::array::from_fn(|at| column(at).fold(f64::MIN, f64::max))),
        ("empty process", of(EMPTY)),
    ] {
        print(&format!("| {load} | {node} | {messages:.1} | {packets:.1} | {bytes:.0} | {cpu_ms:.2} |\n"));
    }
}
