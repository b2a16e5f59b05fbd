//! Nodes with their states on disk: the faults of their [engines](super::engine), and what only these nodes promise.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::PathBuf;
use std::pin::pin;
use std::time::Duration;

use futures_util::future::join_all;
use quorate_host::fs;
use quorate_node::fleet::{GroupId, HealthProblem, Placement, Slot};
use quorate_node::testing::Random;
use quorate_node::{AlarmKind, Snapshot as _};
use tokio::time::{Instant, sleep, timeout};

use crate::acts::{Act, Verb};
use crate::divergence::Replicas as _;
use crate::fleet::balance::BALANCED_WITHIN;
use crate::fleet::checks::{Catalog, SAMPLE, answer, unless, until, within};
use crate::fleet::clients::Read;
use crate::fleet::engine::stored_slots;
use crate::fleet::ledger::{Ledger, Load, POISONED};
use crate::fleet::model::Change;
use crate::fleet::play::{CROWD, Play, pick};
use crate::fleet::program::{DATA, Machine, id_of};
use crate::fleet::record::{self, count};
use crate::promise::{Promise, Verdict, ensure};
use crate::simulation::events::with_log;
use crate::simulation::{address, here};

pub(super) const ENGINE: &str = "/data/groups/state";
/// The error of `engine-error`.
pub(crate) const INJECTED: &str = "the engine has an injected error";
/// The groups that `checkpoint` writes to.
const CHECKPOINT_GROUPS: u64 = 24;
/// The groups of `starve` and `outgrow`.
const STARVED: GroupId = 94;
pub(crate) const HEAVY: GroupId = 95;
/// The size that an engine reports for a slot of [`HEAVY`]. It is more than ten times that of any disk.
pub(crate) const HEAVY_BYTES: u64 = 1 << 40;
/// Maximum time of the verification in `verify-busy`. Each attempt that misses its index makes the next one four times as long.
const VERIFIED_WITHIN: Duration = Duration::from_secs(2);

/// The calls that the checker counts. Acts name the first ones, in this order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum EngineCall {
    Apply = 1,
    Sync,
    Fill,
    Destroy,
    Read,
    Restored,
}

/// What the checker knows of the engines of all machines.
#[derive(Default)]
pub(crate) struct Engines {
    /// The machines that start on disk. 0 means all.
    pub(crate) machines: BTreeSet<Machine>,
    /// The act that waits for a call of each engine.
    pub(crate) armed: BTreeMap<Machine, Act>,
    pub(crate) damaged_slots: BTreeSet<Slot>,
    /// The slots with damage that no call meets. Only `damage()` reports it.
    pub(crate) cold_damage: BTreeSet<Slot>,
    /// The call that finds no space.
    starved: Option<(Machine, EngineCall)>,
    /// The machines on which an act has damaged or refilled a replica since the last check.
    pub(crate) damaged: BTreeSet<Machine>,
    calls: BTreeMap<(Machine, EngineCall), u64>,
    /// The length of each machine's log at the last check.
    judged: BTreeMap<Machine, usize>,
}

/// The files of an engine.
pub(crate) type EngineCopy = Vec<(PathBuf, Vec<u8>)>;

impl Play<'_> {
    /// Restarts a node with the program on disk, or with 0 all nodes.
    pub(crate) fn switch_to_disk(&mut self, machine: Machine) {
        let in_memory = Vec::from_iter(self.cluster.ids().into_iter().filter(|it| !is_on_disk(*it)));
        engines(|all| all.machines.insert(machine));
        for machine in in_memory.into_iter().filter(|it| is_on_disk(*it)) {
            self.fault(Verb::Kill, machine, 0);
            self.fault(Verb::Start, machine, 0);
            count("directories in memory that started on disk", 1);
        }
    }

    /// Lets a fault wait for a call of an engine.
    pub(crate) fn arm(&mut self, machine: Machine, act: Act) {
        if is_on_disk(machine) {
            engines(|all| all.armed.insert(machine, act));
            self.fault(act.verb, machine, 0);
        }
    }

    /// Many groups turn the log of a node over, with far fewer syncs than snapshots. Then it starts without reading any data.
    pub(crate) async fn checkpoint(&mut self, machine: Machine) -> Verdict {
        if !self.runs_on_disk(machine) {
            return Ok(());
        }
        self.calm().await?;
        self.crowd(CHECKPOINT_GROUPS, Placement::voters([machine])).await;
        self.check().await?;
        let calls = |call| calls(machine, call);
        let built = async || self.status(machine).await.map_or(0, |status| status.counters.snapshots_built);
        let before = (calls(EngineCall::Sync), built().await);
        let load = Load::Passing("c".repeat(self.cluster.log_bytes().min(1 << 20) as usize / 100));
        for _ in 0..12 {
            let write =
                |group| answer(self.cluster.clients.write(machine, CROWD + group, load.clone(), false));
            join_all((0..CHECKPOINT_GROUPS).map(write)).await;
        }
        sleep(Duration::from_secs(2)).await;
        let (syncs, snapshots) = (calls(EngineCall::Sync) - before.0, built().await.saturating_sub(before.1));
        count("snapshots that shared a sync", snapshots.saturating_sub(syncs));
        ensure(syncs * 2 <= snapshots, Promise::Checkpoints, || {
            format!("{snapshots} snapshots take {syncs} syncs")
        })?;

        // Scheduled comparisons read the states.
        let may_read = self.cluster.verifies_often();
        let reads = || calls(EngineCall::Fill) + if may_read { 0 } else { calls(EngineCall::Read) };
        let before = reads();
        self.fault(Verb::PowerFail, machine, 0);
        self.fault(Verb::Start, machine, 0);
        self.until_member(machine).await?;
        self.write(machine, CROWD).await?;
        ensure(reads() == before, Promise::Checkpoints, || {
            format!("a start reads {} states", reads() - before)
        })
    }

    /// An engine has no space for its syncs or transactions, although the log has. The node raises an alarm, and loses nothing.
    pub(crate) async fn starve(&mut self, machine: Machine, is_sync: bool) -> Verdict {
        if !self.runs_on_disk(machine) {
            return Ok(());
        }
        self.calm().await?;
        self.unsettle();
        // A group that begins with a state wants a checkpoint at once.
        engines(|all| all.starved = is_sync.then_some((machine, EngineCall::Sync)));
        self.complete(Promise::Serves, machine, STARVED, Change::Copy(Placement::voters([machine]), 1))
            .await?;
        engines(|all| _ = all.starved.get_or_insert((machine, EngineCall::Apply)));
        self.burst(STARVED, 40).await;
        let has_alarm = async || {
            let problem = self.group_status(machine, STARVED).await?.illness;
            let alarms =
                self.cluster.clients.call(machine, |fleet| async move { fleet.node().status().alarms });
            let is_raised = alarms.await.iter().flatten().any(|alarm| alarm.kind == AlarmKind::IllGroups);
            unless(is_raised && problem == Some(HealthProblem::NoSpace { node: id_of(machine) }), || {
                format!("an engine without space gives the problem {problem:?}; alarm: {is_raised}")
            })
        };
        let alarm = until(Promise::Space, has_alarm).await;
        let end = self.random.pick([Verb::PowerFail, Verb::Heal]);
        self.fault(end, machine, 0);
        engines(|all| all.starved = None);
        self.check().await.and(alarm)?;
        self.unsettle();
        self.complete(Promise::Serves, machine, STARVED, Change::Remove).await
    }

    /// A slot takes most of the disk of its node, which is not full. The balancer moves it to a larger disk.
    pub(crate) async fn outgrow(&mut self, machine: Machine) -> Verdict {
        // A machine that has had another directory need not get a sole copy.
        let may_move = self.balance.has_begun() && record::with(|record| record.renamed.is_empty());
        let Some(others) = self.others(machine).filter(|_| may_move && is_on_disk(machine)) else {
            return Ok(());
        };
        self.calm().await?;
        self.unsettle();
        for other in others {
            self.cluster.machine(other).disk(DATA).set_capacity(Some(4 * HEAVY_BYTES));
        }
        for change in [Change::Create(Placement::voters([machine])), Change::Place(Placement::copies(1))] {
            self.complete(Promise::Serves, machine, HEAVY, change).await?;
        }
        let has_left = async || {
            let layout = self.layout().await.map_err(|broken| broken.1)?;
            unless(layout.automatic().any(|it| it.id == HEAVY && !it.nodes.contains(&machine)), || {
                format!("node {machine} keeps a slot that takes most of its disk")
            })
        };
        within(self.balance.absence + BALANCED_WITHIN, Promise::Balances, has_left).await?;
        self.complete(Promise::Serves, machine, HEAVY, Change::Remove).await?;
        self.check().await
    }

    /// A verification that confirms all replicas at rest also does so while each transaction has many commands.
    pub(crate) async fn verify_busy(&mut self, machine: Machine, group: GroupId) -> Verdict {
        self.calm().await?;
        let clients = self.cluster.clients.clone();
        if !self.compare(machine, group).await.is_ok_and(|found| found.all_agree()) {
            return Ok(());
        }
        let mut random = Random::new(self.random.below(u64::MAX));
        let mut verification = pin!(self.compare(machine, group));
        let end = Instant::now() + VERIFIED_WITHIN;
        let found = loop {
            ensure(Instant::now() < end, Promise::Agree, || {
                format!("under load, the verification of group {group} does not end")
            })?;
            // Batches of one size would end at the index that the verification chooses.
            (0..10 + random.below(30)).for_each(|_| drop(clients.write(machine, group, Load::None, false)));
            if let Ok(found) = timeout(Duration::from_millis(10), &mut verification).await {
                break found;
            }
        };
        ensure(found.as_ref().is_ok_and(|found| found.all_agree()), Promise::Agree, || {
            format!("under load, group {group} has {found:?}")
        })
    }

    fn runs_on_disk(&self, machine: Machine) -> bool {
        is_on_disk(machine) && self.cluster.ids().contains(&machine)
    }

    /// Each replica on disk has one slot, reports its size, and has no whole snapshot. None has stopped without a cause.
    pub(crate) async fn check_engines(&self, catalog: &Catalog) -> Verdict {
        for node in self.cluster.ids().into_iter().filter(|node| is_on_disk(*node)) {
            let placed = catalog.iter().filter(|(_, placed)| placed.nodes().any(|at| at == node));
            let placed = Vec::from_iter(placed.map(|(group, _)| *group));
            let has_no_more = async || {
                let found = self
                    .cluster
                    .machine(node)
                    .with(|| io::Result::Ok((stored_slots(ENGINE)?, whole_snapshots()?)));
                let (mut slots, files) = found.map_err(|error| error.to_string())?;
                slots.sort_unstable();
                let damaged = slots.iter().find(|(_, slot)| engines(|all| all.cold_damage.contains(slot)));
                unless(damaged.is_none(), || format!("node {node} keeps the damaged slot {damaged:?}"))?;
                unless(slots.iter().map(|(group, _)| group).eq(&placed) && files.is_empty(), || {
                    format!(
                        "node {node} has the slots {slots:?} and the snapshots {files:?} for the groups {placed:?}"
                    )
                })
            };
            until(Promise::Frees, has_no_more).await?;
            for group in placed.into_iter().take(SAMPLE as usize) {
                let reports_size = async || {
                    let size = self.cluster.clients.call(node, move |fleet| async move {
                        fleet.read(group, Read::Stale, |ledger| Ledger::bytes(&ledger.freeze())).await
                    });
                    let (size, status) = (answer(size).await?, self.group_status(node, group).await?);
                    unless(status.snapshot_bytes == size, || {
                        format!("a slot of node {node} has {size} bytes: {status:?}")
                    })
                };
                until(Promise::Space, reports_size).await?;
            }
        }
        self.cluster.clients.ids().into_iter().try_for_each(judge_stops)
    }
}

/// A node replaces a damaged replica by itself, which would hide an early purge from all other checks.
fn judge_stops(machine: Machine) -> Verdict {
    with_log(machine, |log| {
        let from = engines(|all| all.judged.insert(machine, log.len())).unwrap_or(0);
        let is_damaged = engines(|all| all.damaged.remove(&machine));
        let has_cause = |line: &&str| match line.contains("the replica is damaged") {
            true => is_damaged,
            false => line.contains(POISONED) || line.contains(INJECTED),
        };
        let lines = log.get(from..).filter(|_| is_on_disk(machine)).unwrap_or_default().lines();
        let loss = lines.clone().find(|line| line.contains("a peer lost acknowledged entries"));
        let mut stops = lines.filter(|line| line.contains("a replica has stopped"));
        count("replicas on disk that stopped", stops.clone().count() as u64);
        let stop = stops.find(|line| !has_cause(line)).or(loss);
        ensure(stop.is_none(), Promise::Intact, || format!("node {machine} logs {stop:?}"))
    })
}

/// The snapshot files that hold a ledger, and not just a marker.
fn whole_snapshots() -> io::Result<Vec<String>> {
    let has_ledger = |bytes: Vec<u8>| String::from_utf8_lossy(&bytes).contains(r#""life":"#);
    let files =
        fs::list(format!("{DATA}/groups"))?.into_iter().filter(|file| file.name().starts_with("group-"));
    Ok(files.filter(|file| fs::read(&file.path).is_ok_and(has_ledger)).map(|file| file.name()).collect())
}

/// Counts a call of the engine, and begins the fault that waits for it. Returns whether the call must fail.
pub(crate) fn begin(call: EngineCall) -> bool {
    let Some(machine) = here() else { return false };
    let armed = engines(|all| {
        *all.calls.entry((machine, call)).or_default() += 1;
        all.armed.get(&machine).filter(|act| act.numbers[1] == call as u64)?;
        all.armed.remove(&machine)
    });
    let Some(Act { verb, numbers: [_, _, change, _] }) = armed else { return false };
    count(&format!("{} met {call:?}", verb.name()), 1);
    if let Some(world) = record::with(|record| record.world.upgrade()).filter(|_| verb == Verb::PowerFailIn) {
        world.machine(address(machine)).fail_power_after(Some(change - 1));
    }
    verb == Verb::EngineError
}

pub(crate) fn calls(machine: Machine, call: EngineCall) -> u64 {
    engines(|all| all.calls.get(&(machine, call)).copied().unwrap_or(0))
}

pub(crate) fn is_starved(call: EngineCall) -> bool {
    here().is_some_and(|machine| engines(|all| all.starved == Some((machine, call))))
}

pub(crate) fn copy_engine() -> io::Result<EngineCopy> {
    fs::list(ENGINE)?.into_iter().map(|file| Ok((file.path.clone(), fs::read(file.path)?))).collect()
}

/// Removes the folder of the engine, and puts these files there.
pub(crate) fn replace_engine(copy: EngineCopy) -> io::Result<()> {
    count(if copy.is_empty() { "engines lost" } else { "engines replaced by an older copy" }, 1);
    fs::remove_dir_all(ENGINE)?;
    copy.into_iter().try_for_each(|(path, bytes)| fs::create_dir_all(ENGINE).and(fs::write(path, bytes)))
}

/// Returns whether the engine has a slot to damage.
pub(crate) fn damage_slot(random: &mut Random, is_cold: bool) -> io::Result<bool> {
    let slots = Vec::from_iter(stored_slots(ENGINE)?.into_iter().map(|(_, slot)| slot));
    let slot = pick(random, &slots);
    engines(|all| if is_cold { all.cold_damage.insert(slot) } else { all.damaged_slots.insert(slot) });
    count("slots damaged", (!slots.is_empty()).into());
    Ok(!slots.is_empty())
}

pub(crate) fn is_on_disk(machine: Machine) -> bool {
    engines(|all| all.machines.contains(&0) || all.machines.contains(&machine))
}

pub(crate) fn engines<T>(work: impl FnOnce(&mut Engines) -> T) -> T {
    record::with(|record| work(&mut record.engines))
}
