//! The acts `diverge`, `deploy` and `use-added` of `service` and `fleet`: replicas that compute something else, and other releases.

pub(crate) mod application;
mod witnesses;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use quorate_check::rng::SeededRng;
use quorate_node::divergence::{Refilled, Verification};

use self::application::{Defect, EXTENDED, FIRST, Mark, REDUCED, STAIN, deployment, release_of};
use self::witnesses::{Testimony, Witnesses};
use crate::acts::{Act, Verb};
use crate::faults;
use crate::promise::{Promise, Trouble, Verdict, broken, ensure};

pub(crate) const VERBS: [Verb; 3] = [Verb::Diverge, Verb::Deploy, Verb::UseAdded];
/// Interval of the scheduled comparisons in a sequence with these acts.
pub(crate) const VERIFY_EVERY: Duration = Duration::from_secs(2);
/// Pause between two looks at something that is awaited, and their maximum number.
const PAUSE: Duration = Duration::from_millis(250);
const LOOKS_MAX: u32 = 80;
/// The same for a scheduled comparison. A schedule pauses for 50 times what its last comparison took, and that one may have waited
/// several seconds for its index.
const SCHEDULE_LOOKS_MAX: u32 = 2400;
/// The errors that `replay` may have with the right program.
const NOT_REPLAYED: [&str; 2] = ["log-only node", "groups on disk"];

type Played<T = ()> = Result<T, Trouble>;

/// What the acts need of a workload. A service has only the group 0.
pub(crate) trait Replicas {
    /// Ends all faults, and starts all nodes.
    async fn recover_all(&mut self) -> Played;
    /// The same with a check. Returns a group with many voters, and the machines with its state, if all members are fit.
    async fn fit_group(&mut self) -> Played<Option<(u64, Vec<u64>)>>;
    fn running(&self) -> Vec<u64>;
    fn count(&mut self, event: &str);
    async fn pass(&mut self, time: Duration);
    /// Stops a node, in order or not.
    async fn end(&mut self, machine: u64, is_orderly: bool) -> Played;
    async fn launch(&mut self, machine: u64) -> Played;
    /// Starts a node that should end at once, and returns its error.
    async fn refusal(&mut self, machine: u64) -> Played<String>;
    /// The output of `replay` in JSON, or its error.
    fn replay(&mut self, machine: u64) -> Played<String>;
    fn files(&mut self, machine: u64) -> Played<BTreeMap<PathBuf, Vec<u8>>>;
    /// The text of the alarm `diverged`, which is empty without one.
    async fn alarm(&mut self, machine: u64) -> Played<String>;
    async fn leads(&mut self, machine: u64, group: u64) -> Played<bool>;
    /// Whether a read on this machine shows the stain. `None` if the read fails.
    async fn reads_stain(&mut self, machine: u64, group: u64) -> Option<bool>;
    /// The text in a forced backup.
    async fn force_backup(&mut self, machine: u64) -> Option<String>;
    /// A number that grows with each snapshot that the node installs.
    async fn snapshots_installed(&mut self, machine: u64) -> Option<u64>;
    /// Returns false if the command is too new.
    async fn propose(&mut self, machine: u64, group: u64, mark: Mark) -> Result<bool, String>;
    async fn compare(&mut self, machine: u64, group: u64) -> Result<Verification, String>;
    async fn refill(&mut self, machine: u64, group: u64) -> Result<Refilled, String>;
}

/// Draws acts that belong together. Others may come between them.
pub(crate) fn draw(rng: &mut SeededRng, nodes: &[u64], newest: u64) -> Vec<Act> {
    let [one, other] = [(); 2].map(|()| rng.pick(nodes).copied().unwrap_or(1));
    if rng.chance(3, 5) {
        let (target, kind) = (one * rng.below(2), rng.below(6));
        let mut acts = vec![Act::new(Verb::Diverge, &[target, 1 + kind % 2, 1 + kind / 2])];
        let end = rng.pick(&[Verb::Stop, Verb::PowerFail]).filter(|_| rng.chance(1, 2));
        let fault = end.map_or_else(|| faults::draw(rng, other, one)[0], |end| Act::new(*end, &[other]));
        if rng.chance(1, 2) {
            acts.extend([fault, Act::new(Verb::Pass, &[1500]), Act::new(Verb::Heal, &[])]);
        }
        return acts;
    }
    let deploy = |machine, release| Act::new(Verb::Deploy, &[machine, release]);
    let [first, rest] = [(); 2].map(|()| EXTENDED + rng.below(newest - FIRST));
    let mut acts = vec![deploy(one, first), Act::new(Verb::UseAdded, &[one])];
    match rng.below(5) {
        0 => acts.push(deploy(one, FIRST)),
        1 => acts.push(deploy(other, REDUCED)),
        _ => {
            acts.extend(nodes.iter().filter(|node| **node != one).map(|node| deploy(*node, rest)));
            acts.extend([Act::new(Verb::UseAdded, &[other]), deploy(other, rest - 1)]);
        }
    }
    acts
}

/// Whether a replica may stay wrong during an act. Others change the members, or copy or lose states.
pub(crate) fn keeps_defect(verb: Verb) -> bool {
    use Verb::*;
    verb.is_fault()
        || (Start..=Fill).contains(&verb)
        || (Write..=Pass).contains(&verb)
        || (StartAll..=Only).contains(&verb)
        || matches!(
            verb,
            Heal | Transfer | Snapshot | Free | Wait | FleetWrite | FleetRead | Lease | Burst | Serve
        )
}

/// Only the machine with a defect may have the alarm, and only for the group with the defect.
pub(crate) fn judge_alarm(machine: u64, text: &str) -> Verdict {
    let explains =
        |defect: &Defect| defect.machine == machine || !defect.is_outvoted && text.contains("no majority");
    let is_true = deployment(|all| all.is_blurred || all.defect.as_ref().is_some_and(explains));
    let group = text.strip_prefix("in group ").map_or(Some(0), |rest| rest.split(',').next()?.parse().ok());
    let is_true = is_true && group == deployment(|all| all.wrong_group);
    ensure(is_true || text.is_empty(), Promise::Agree, || format!("machine {machine} says: {text}"))
}

/// Performs one of [`VERBS`], and returns whether it had an effect.
pub(crate) async fn perform(nodes: &mut impl Replicas, act: Act) -> Played<bool> {
    let [machine, number, ..] = act.numbers;
    match act.verb {
        _ if deployment(|all| all.is_blurred) => Ok(false),
        Verb::Diverge => diverge(nodes, machine, act).await,
        Verb::Deploy => deploy(nodes, machine, number).await,
        _ => use_added(nodes, machine).await,
    }
}

async fn deploy(nodes: &mut impl Replicas, machine: u64, release: u64) -> Played<bool> {
    let former = release_of(machine);
    // Only a member that has caught up knows what the log needs.
    let is_known = (former..REDUCED).contains(&release) || nodes.fit_group().await?.is_some();
    if !is_known || !nodes.running().contains(&machine) {
        return Ok(false);
    }
    if release == REDUCED {
        // Only a variant in use keeps a program out.
        let Some((group, holders)) = nodes.fit_group().await? else { return Ok(false) };
        if nodes.propose(holders.first().copied().unwrap_or(machine), group, Mark::Bait).await != Ok(true) {
            return Ok(false);
        }
        nodes.pass(Duration::from_secs(2)).await;
    }
    stop_and_replay(nodes, machine).await?;
    deployment(|all| all.releases.insert(machine, release));
    if release == REDUCED || release < deployment(|all| all.needed) {
        let (before, error) = (nodes.files(machine)?, nodes.refusal(machine).await?);
        let mut causes = vec!["the newer program"];
        if release == REDUCED {
            causes.push("Bait");
        }
        // Without `Bait`, the variant `Added` has another position. So a command by position may be unreadable for that release too.
        if deployment(|all| all.needed) > FIRST {
            causes.push("Added");
        }
        let is_refused = causes.iter().any(|cause| error.contains(cause));
        ensure(is_refused, Promise::Refuses, || format!("release {release} is not refused: {error}"))?;
        ensure(before == nodes.files(machine)?, Promise::Refuses, || "a refusal changes files".to_owned())?;
        deployment(|all| all.releases.insert(machine, former));
        nodes.count("programs refused");
    }
    nodes.launch(machine).await.map(|()| true)
}

async fn stop_and_replay(nodes: &mut impl Replicas, machine: u64) -> Played {
    nodes.end(machine, true).await?;
    let output = nodes.replay(machine)?;
    let has_run = output.contains(r#""verdict""#) || NOT_REPLAYED.iter().any(|cause| output.contains(cause));
    ensure(has_run, Promise::Agree, || format!("`replay` fails: {output}"))?;
    output.matches(r#""same""#).for_each(|_| nodes.count("states that a replay confirmed"));
    Ok(ensure(!output.contains(r#""differs""#), Promise::Agree, || format!("`replay` says {output}"))?)
}

async fn use_added(nodes: &mut impl Replicas, machine: u64) -> Played<bool> {
    let Some((group, holders)) = nodes.fit_group().await? else { return Ok(false) };
    // A log-only node takes no command, and any node of a fleet does.
    let (release, callers) = (release_of(machine), if group == 0 { holders } else { nodes.running() });
    if release == FIRST || !callers.contains(&machine) {
        return Ok(false);
    }
    let is_readable = nodes.running().into_iter().all(|other| release_of(other) >= release);
    // Only log-only members are older. They decode no command, so the model cannot tell the oldest release that starts.
    if !is_readable && callers.iter().all(|other| release_of(*other) >= release) {
        return Ok(false);
    }
    if is_readable {
        deployment(|all| {
            all.needed = all.needed.max(release);
            all.releases.retain(|_, other| *other >= release);
        });
    }
    nodes.count(if is_readable { "added variants accepted" } else { "added variants rejected" });
    until(nodes, Promise::Refuses, async |nodes| match nodes.propose(machine, group, Mark::Added).await {
        Ok(true) if !is_readable => {
            broken(Promise::Refuses, "a command is accepted that a member cannot read")
        }
        result => Ok((result != Ok(is_readable)).then(|| format!("the added variant gets {result:?}"))),
    })
    .await
    .map(|()| true)
}

async fn diverge(nodes: &mut impl Replicas, mut machine: u64, act: Act) -> Played<bool> {
    let Some((group, holders)) = nodes.fit_group().await? else { return Ok(false) };
    for holder in &holders {
        if !holders.contains(&machine) && nodes.leads(*holder, group).await? {
            machine = *holder;
        }
    }
    if holders.len() < 3
        || !holders.contains(&machine)
        || !nodes.compare(machine, group).await.is_ok_and(|it| it.all_agree())
    {
        return Ok(false);
    }
    let (is_late, in_response) = (act.has("found-by=restart"), act.has("wrong=response"));
    let in_state = is_late || !in_response;
    let arm = |defect: &mut Defect| (defect.in_state, defect.in_response) = (in_state, in_response);
    deployment(|all| all.defect = Some(Defect { machine, group, ..Defect::default() }));
    deployment(|all| all.wrong_group = Some(group));
    if !is_late {
        with_defect(arm);
    }
    let witnesses = Witnesses::of(nodes, &holders).await;
    until(nodes, Promise::Serves, async |nodes| Ok(nodes.propose(machine, group, Mark::Bait).await.err()))
        .await?;
    nodes.pass(PAUSE).await;
    if is_late {
        stop_and_replay(nodes, machine).await?;
        with_defect(arm);
        with_defect(|defect| defect.applied.remove(&machine));
        let output = nodes.replay(machine)?;
        // A snapshot may cover the command.
        let is_replayed = with_defect(|defect| defect.applied.contains(&machine));
        let is_found = output.contains(r#""differs""#);
        ensure(is_found == is_replayed, Promise::Notices, || format!("`replay` says {output}"))?;
        nodes.launch(machine).await?;
    } else if with_defect(|defect| holders.iter().any(|holder| !defect.applied.contains(holder))) {
        deployment(|all| all.is_blurred = true);
    }
    await_alarm(nodes, act, &witnesses).await.map(|()| true)
}

/// The machine with the defect raises the alarm, and no other does. It gives up the leadership, and keeps the alarm in a restart.
async fn await_alarm(nodes: &mut impl Replicas, act: Act, witnesses: &Witnesses) -> Played {
    let Defect { machine, group, index, in_state, in_response, .. } = with_defect(|defect| defect.clone());
    let is_late = act.has("found-by=restart");
    let words = if is_late { "before its restart" } else { "in the minority" };
    let is_scheduled = act.has("found-by=schedule");
    let looks_max = if is_scheduled { SCHEDULE_LOOKS_MAX } else { LOOKS_MAX };
    until_within(nodes, Promise::Notices, looks_max, async |nodes| {
        if !is_scheduled {
            drop(nodes.compare(machine, group).await);
        }
        let (mut alarms, leads) = (alarms(nodes).await?, nodes.leads(machine, group).await?);
        let text = alarms.remove(&machine).unwrap_or_default();
        let named = text.split(if in_response { "log entry " } else { "at index " }).nth(1);
        let named = named.and_then(|rest| rest.split(' ').next()?.parse().ok());
        let has_index = if in_response { named == index } else { named >= index };
        if has_index && text.contains(words) && alarms.is_empty() && !leads {
            let is_served = !is_late && nodes.reads_stain(machine, group).await == Some(true);
            ensure(!is_served, Promise::Notices, || format!("machine {machine} is outvoted, and serves its wrong state"))?;
            nodes.count(if is_late { "changed programs noticed" } else { "defects outvoted" });
            with_defect(|defect| defect.is_outvoted = !is_late);
            return Ok(None);
        }
        // States that agree cannot decide between two responses, so only the witnesses can.
        let testimony = if in_state { Testimony::Majority } else { witnesses.against(nodes, machine).await };
        if testimony == Testimony::Minority && has_index && text.contains("no majority") && !alarms.is_empty() {
            nodes.count("wrong responses with too few witnesses");
            // A group is not refilled without a majority.
            deployment(|all| all.is_blurred |= group != 0);
            return Ok(None);
        }
        let is_gone = in_state && is_stained(nodes, machine, group).await == Some(false)
            || testimony == Testimony::Missing && text.is_empty();
        Ok((!is_gone).then(|| format!("machine {machine} is wrong at {index:?}, leads: {leads}, and says {text:?}; others say {alarms:?}")))
    })
    .await?;
    // The alarm shows before it is stored.
    nodes.pass(PAUSE).await;
    if in_state && !is_late {
        nodes.end(machine, act.has("found-by=verify")).await?;
        nodes.launch(machine).await?;
        let is_silent =
            nodes.alarm(machine).await?.is_empty() && is_stained(nodes, machine, group).await == Some(true);
        ensure(!is_silent || deployment(|all| all.is_blurred), Promise::Notices, || {
            "a restart ends the alarm".to_owned()
        })?;
    }
    Ok(())
}

/// Corrects the program of the machine with a defect, if there is one, and refills its replica unless a snapshot has done that.
pub(crate) async fn end_defect(nodes: &mut impl Replicas) -> Played {
    let Some(Defect { machine, group, .. }) = deployment(|all| all.defect.clone()) else { return Ok(()) };
    nodes.recover_all().await?;
    until(nodes, Promise::WayOut, async |nodes| {
        let Some(is_stained) = is_stained(nodes, machine, group).await else {
            return Ok(Some(format!("machine {machine} does not serve")));
        };
        with_defect(|defect| (defect.in_state, defect.in_response) = (false, false));
        let (found, alarms) = (nodes.compare(machine, group).await, alarms(nodes).await?);
        if !is_stained && alarms.is_empty() && found.as_ref().is_ok_and(Verification::all_agree) {
            return Ok(None);
        }
        let refilled = nodes.refill(machine, group).await;
        if let Ok(Refilled { saved, .. }) = &refilled {
            let has_stain = |bytes: &Vec<u8>| String::from_utf8_lossy(bytes).contains(&STAIN.to_string());
            let is_saved = nodes.files(machine)?.get(saved).map(has_stain) == Some(is_stained);
            ensure(is_saved, Promise::WayOut, || format!("{saved:?} lacks the former state"))?;
            nodes.count("replicas refilled");
        }
        Ok(Some(format!("the alarms are {alarms:?} after {found:?}, and a refill gives {refilled:?}")))
    })
    .await?;
    if deployment(|all| all.defect.take().is_some() && all.is_blurred) {
        nodes.count("defects that a snapshot has blurred");
    }
    Ok(())
}

/// Whether the state of a machine has the stain. An outvoted replica shows its state only in a forced backup.
async fn is_stained(nodes: &mut impl Replicas, machine: u64, group: u64) -> Option<bool> {
    if let Some(is_stained) = nodes.reads_stain(machine, group).await {
        return Some(is_stained);
    }
    let backup = nodes.force_backup(machine).await?;
    nodes.count("forced backups");
    Some(backup.contains(&STAIN.to_string()))
}

async fn alarms(nodes: &mut impl Replicas) -> Played<BTreeMap<u64, String>> {
    let mut alarms = BTreeMap::new();
    for machine in nodes.running() {
        let text = nodes.alarm(machine).await?;
        judge_alarm(machine, &text)?;
        alarms.extend((!text.is_empty()).then_some((machine, text)));
    }
    Ok(alarms)
}

/// Repeats a look until it finds nothing late.
async fn until<R: Replicas>(
    nodes: &mut R,
    promise: Promise,
    look: impl AsyncFnMut(&mut R) -> Played<Option<String>>,
) -> Played {
    until_within(nodes, promise, LOOKS_MAX, look).await
}

async fn until_within<R: Replicas>(
    nodes: &mut R,
    promise: Promise,
    looks_max: u32,
    mut look: impl AsyncFnMut(&mut R) -> Played<Option<String>>,
) -> Played {
    let mut looks = 0..looks_max;
    while !deployment(|all| all.is_blurred)
        && let Some(what) = look(nodes).await?
    {
        ensure(looks.next().is_some(), promise, || what)?;
        nodes.pass(PAUSE).await;
    }
    Ok(())
}

fn with_defect<T>(work: impl FnOnce(&mut Defect) -> T) -> T {
    deployment(|all| work(all.defect.get_or_insert_default()))
}
