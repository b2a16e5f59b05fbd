//! The workloads `tables` and `tables-fleet`: an application on `quorate-tables` goes through two upgrades, under load and faults.
//!
//! The clients are jobs in the processes of the members. They check what they see, and leave the first violation in the model.

mod application;
mod members;
mod model;
mod reads;
mod restores;

use std::collections::BTreeMap;
use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use quorate_check::rng::SeededRng;
use quorate_check::{Run, Tally};
use quorate_node::NodeId;
use quorate_node::divergence::Verdict::Agrees;
use quorate_node::fleet::GroupId;
use quorate_node::testing::{ManyGroups, OneGroup, Task};
use tokio::time::{sleep, timeout};

use self::application::{Change, Command, EVENTS_KEPT, Item};
use self::members::{Kind, Member, MixedCluster, Replica};
use self::reads::{Audit, Order, Pager};
use crate::promise::{Promise, Trouble, Verdict, Violation, broken, fail};
use crate::simulation::events;

pub(crate) const FLOOR: &[(&str, u64)] = &[
    ("commands accepted", 200),
    ("commands refused", 20),
    ("duplicates rejected", 20),
    ("replicas seen with a failed index", 1),
    ("pages read from a cursor", 20),
    ("events received", 200),
    ("subscribers behind the retention", 1),
    ("snapshots installed", 1),
    ("timers fired", 10),
    (REPLICAS_CHECKED, 60),
];

const REPLICAS_CHECKED: &str = "replicas checked at the end";

/// Number of acts after the start, and after each upgrade of a member.
const ACTS_PER_PHASE: u64 = 8;
const NEWEST_RELEASE: u32 = 2;
const MEMBERS_MAX: usize = 5;

/// Numbers of different ids, tags, serials and codes. About one put in ten repeats a serial or a code.
const IDS: u64 = 48;
const TAGS: u64 = 6;
const SERIALS: u64 = 300;
const CODES: u64 = 400;

/// Maximum size of a long text, in bytes. The rows then need about three steps of a migration.
const LONG_TEXT_BYTES: u64 = 120_000;

/// Number and size of the commands that outrun a member. Together they fill more than a segment of the log.
const PADDED_COMMANDS: usize = 12;
const PADDING_BYTES: usize = 500_000;

/// Time in which the nodes notice that their logs have grown, and purge them.
const PURGE_TIME: Duration = Duration::from_secs(20);

/// Time for which a subscriber stays on one member.
const SUBSCRIPTION_TIME: Duration = Duration::from_secs(40);

/// Maximum time for an election and for all migrations, once the faults are repaired. A test cluster has a heartbeat of 3 s.
const RECOVERY_MAX: Duration = Duration::from_secs(300);
const RECOVERY_STEP: Duration = Duration::from_secs(10);

/// One drawn sequence.
struct Sequence<K: Kind> {
    cluster: MixedCluster<K>,
    /// The groups of the kind, and in the end a restored copy.
    groups: Vec<GroupId>,
    rng: SeededRng,
    members: BTreeMap<NodeId, MemberState>,
    /// The release that new members get.
    release: u32,
    has_long_texts: bool,
    next_command: u64,
    /// For each group, the client that is in the middle of a range.
    pagers: Arc<Mutex<BTreeMap<GroupId, Pager>>>,
    jobs: Vec<Task<()>>,
    acts: Vec<String>,
}

#[derive(Clone, Copy)]
struct MemberState {
    release: u32,
    fault: Option<Fault>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    Kill,
    Shutdown,
    FailPower,
    Halt,
    Cut,
    FillDisk,
}

pub(crate) fn simulate_one_group(run: &Run, tally: &mut Tally) -> Result<(), Trouble> {
    simulate(run, tally, Sequence::<OneGroup>::play)
}

pub(crate) fn simulate_fleet(run: &Run, tally: &mut Tally) -> Result<(), Trouble> {
    simulate::<ManyGroups>(run, tally, |sequence| {
        sequence.play()?;
        sequence.play_restores()
    })
}

fn simulate<K: Kind>(
    Run { seed, .. }: &Run,
    tally: &mut Tally,
    play: fn(&mut Sequence<K>) -> Verdict,
) -> Result<(), Trouble> {
    let mut rng = SeededRng(*seed);
    let mut sequence = Sequence::<K> {
        cluster: MixedCluster::start(*seed, 3),
        groups: K::GROUPS.to_vec(),
        has_long_texts: rng.chance(1, 3),
        rng,
        members: (1..=3).map(|id| (id, MemberState { release: 0, fault: None })).collect(),
        release: 0,
        next_command: 0,
        pagers: Arc::default(),
        jobs: Vec::new(),
        acts: Vec::new(),
    };
    // A test cluster reports its failures by panicking.
    let played = catch_unwind(AssertUnwindSafe(|| play(&mut sequence))).unwrap_or_else(|panic| {
        broken(Promise::Runs, panic.downcast_ref::<String>().map_or("a panic", String::as_str))
    });
    model::record(played);

    model::with(|model| tally.extend(model.tally.iter()));
    for id in sequence.members.keys() {
        let count = |log: &str| log.matches(K::SNAPSHOT_LINE).count();
        tally.add("snapshots installed", events::with_log(*id, count) as u64);
    }
    events::hash((&sequence.acts, sequence.cluster.digest()));
    match model::with(|model| model.violation.take()) {
        Some(Violation(promise, what)) => {
            broken(promise, format!("{what}\n  {}", sequence.acts.join("\n  ")))
        }
        None => Ok(()),
    }
}

impl<K: Kind> Sequence<K> {
    fn play(&mut self) -> Verdict {
        self.fill();
        self.back_up();
        self.await_jobs();
        self.play_phase()?;
        let releases =
            if self.rng.chance(1, 5) { NEWEST_RELEASE..=NEWEST_RELEASE } else { 1..=NEWEST_RELEASE };
        for release in releases {
            self.release = release;
            while let Some(id) = self.pick_member(|member| member.release < release) {
                self.upgrade(id)?;
                self.play_phase()?;
            }
            self.play_phase()?;
        }

        self.repair()?;
        self.await_jobs();
        self.check_end()
    }

    /// What must hold without faults, once all members have the newest release.
    fn check_end(&mut self) -> Verdict {
        self.await_migrations()?;
        self.commit_last_commands();
        self.check_replicas()?;
        self.verify();
        self.pass(Duration::ZERO)
    }

    /// Gives each group its first rows. Some of them have the same code.
    fn fill(&mut self) {
        for &group in K::GROUPS {
            let put = |id| Change::Put(id, Item { serial: Some(id as u32), ..self.draw_item(group) });
            let changes = (0..IDS).map(put).collect();
            let command = self.command(changes);
            self.propose(1, group, vec![command]);
            self.await_jobs();
            model::with_group(group, |group| group.consumed = group.newest().0);
        }
    }

    fn play_phase(&mut self) -> Verdict {
        for _ in 0..ACTS_PER_PHASE {
            let group = self.pick_group();
            match self.rng.below(20) {
                0..4 => self.inject_fault(),
                4..8 => self.repair()?,
                8 => self.add_member()?,
                9..11 => self.snapshot_or_move(group),
                11..13 => self.remove_duplicates(group),
                13 if self.rng.chance(1, 2) => self.outrun(group)?,
                14 => self.back_up(),
                _ => {}
            }
            self.start_clients();

            // A command takes a few milliseconds. So the next act often meets commands in flight.
            let pause_max = self.rng.pick(&[20, 200, 5000, 40_000]).copied().unwrap_or(0);
            let pause = Duration::from_millis(self.rng.below(pause_max));
            self.pass(pause)?;
        }
        Ok(())
    }

    /// Mostly keeps a majority healthy, so that a sequence is not spent waiting.
    fn inject_fault(&mut self) {
        if self.rng.chance(1, 10) {
            return self.ids().into_iter().for_each(|id| self.inject(id, Fault::FailPower));
        }
        let is_healthy = self.members.values().all(|member| member.fault.is_none());
        let faults =
            [Fault::Kill, Fault::Shutdown, Fault::FailPower, Fault::Halt, Fault::Cut, Fault::FillDisk];
        if (is_healthy || self.rng.chance(1, 4))
            && let Some(id) = self.pick_member(|member| member.fault.is_none())
            && let Some(&fault) = self.rng.pick(&faults)
        {
            self.inject(id, fault);
        }
    }

    fn inject(&mut self, id: NodeId, fault: Fault) {
        self.note(format_args!("{fault:?} {id}"));
        let cluster = self.cluster.get();
        match fault {
            Fault::Kill => cluster.kill(id),
            Fault::Shutdown => cluster.shutdown(id),
            Fault::FailPower => cluster.fail_power(id),
            Fault::Halt => cluster.halt(id),
            Fault::Cut => cluster.cut(&[id]),
            Fault::FillDisk => cluster.fill_disk(id),
        }
        self.members.entry(id).and_modify(|member| member.fault = Some(fault));
    }

    fn repair(&mut self) -> Verdict {
        self.cluster.get().heal();
        for (id, MemberState { release, fault }) in self.members.clone() {
            let Some(fault) = fault else { continue };
            self.note(format_args!("repair {id}"));
            self.cluster.get().free_disk(id);
            self.cluster.get().resume(id);
            self.members.insert(id, MemberState { release, fault: None });
            if matches!(fault, Fault::Kill | Fault::Shutdown | Fault::FailPower) {
                self.restart(id, release)?;
            }
        }
        Ok(())
    }

    /// The other members keep their faults.
    fn upgrade(&mut self, id: NodeId) -> Verdict {
        if let Some(&stop) = self.rng.pick(&[Fault::Shutdown, Fault::Shutdown, Fault::Kill, Fault::FailPower])
        {
            self.cluster.get().free_disk(id);
            self.inject(id, stop);
        }
        self.restart(id, self.release)
    }

    fn restart(&mut self, id: NodeId, release: u32) -> Verdict {
        self.note(format_args!("start {id} with release {release}"));
        self.members.insert(id, MemberState { release, fault: None });
        self.cluster.restart(id, release).or_else(|error| fail!(Runs, "node {id} does not start: {error}"))
    }

    fn add_member(&mut self) -> Verdict {
        if self.members.len() < MEMBERS_MAX {
            self.repair()?;
            let release = self.release;
            self.note(format_args!("add a member with release {release}"));
            let id = self.cluster.add_member(release);
            self.members.insert(id, MemberState { release, fault: None });
            model::count("members added");
        }
        Ok(())
    }

    fn snapshot_or_move(&mut self, group: GroupId) {
        let Some(id) = self.pick_member(MemberState::runs) else { return };
        let mut voters = self.ids();
        while voters.len() > 3 {
            voters.remove(self.rng.below(voters.len() as u64) as usize);
        }
        self.note(format_args!("{id} takes a snapshot, or moves group {group} to {voters:?}"));
        self.spawn(id, async move |member| {
            member.snapshot_or_move(group, voters).await;
            Ok(())
        });
    }

    /// Lets the log grow while a member is cut off, so that it needs a snapshot after the next repair.
    fn outrun(&mut self, group: GroupId) -> Verdict {
        self.repair()?;
        let Some(lagging) = self.pick_member(|_| true) else { return Ok(()) };
        self.inject(lagging, Fault::Cut);
        let Some(id) = self.pick_member(|member| member.fault.is_none()) else { return Ok(()) };

        self.note(format_args!("{id} proposes large commands in group {group}"));
        let padded = |_| Command { padding: "x".repeat(PADDING_BYTES), ..self.draw_command(group) };
        let commands = (0..PADDED_COMMANDS).map(padded).collect();
        self.propose(id, group, commands);
        self.pass(PURGE_TIME)
    }

    /// Changes or deletes one row of each pair with the same code, as an operator does after the alarm `migration_failed`.
    fn remove_duplicates(&mut self, group: GroupId) {
        let (_, items) = model::with_group(group, |group| group.newest());
        let mut changes = Vec::new();
        for (id, item) in &items {
            for earlier in items.range(..id).filter(|(_, earlier)| model::have_common_code(item, earlier)) {
                let (id, item) = if self.rng.chance(1, 2) { (id, item) } else { earlier };
                let without_codes = Change::Put(*id, Item { codes: Vec::new(), ..item.clone() });
                changes.push(if self.rng.chance(1, 2) { without_codes } else { Change::Delete(*id) });
            }
        }
        // Before the index exists, its duplicates must stay.
        if !changes.is_empty()
            && self.members.values().all(|member| member.release > 0)
            && let Some(id) = self.pick_member(MemberState::runs)
        {
            self.note(format_args!("remove the duplicates of group {group}"));
            let command = self.command(changes);
            self.propose(id, group, vec![command]);
        }
    }

    /// Starts a writer, an audit, a page and perhaps a subscriber, each on any member.
    fn start_clients(&mut self) {
        for client in 0..4 {
            let Some(id) = self.pick_member(MemberState::runs) else { return };
            let group = self.pick_group();
            match client {
                0 => {
                    let commands = (0..1 + self.rng.below(8)).map(|_| self.draw_command(group)).collect();
                    self.propose(id, group, commands);
                }
                1 => self.audit(id, group),
                2 => self.read_page(id, group),
                _ if self.rng.chance(1, 3) => self.subscribe(id, group),
                _ => {}
            }
        }
    }

    /// Proposes one command after the other, until one fails.
    fn propose(&mut self, id: NodeId, group: GroupId, commands: Vec<Command>) {
        self.spawn(id, async move |member| {
            for command in commands {
                if !propose(&*member, group, command).await? {
                    break;
                }
            }
            Ok(())
        });
    }

    fn audit(&mut self, id: NodeId, group: GroupId) {
        let delay = Duration::from_millis(self.rng.below(100));
        self.spawn(id, async move |member| {
            sleep(delay).await;
            let Some(Replica { release, view, migration }) = member.replica(group).await else {
                return Ok(());
            };
            model::count("replicas audited");
            if migration.is_some_and(|migration| migration.has_failed) {
                model::count("replicas seen with a failed index");
            }
            Audit::of(&view, release).map(drop)
        });
    }

    /// Continues the range that another member has served before, sometimes in the opposite direction.
    fn read_page(&mut self, id: NodeId, group: GroupId) {
        let pagers = self.pagers.clone();
        let (drawn, turns) = (Pager::draw(&mut self.rng), self.rng.chance(1, 5));
        self.spawn(id, async move |member| {
            let Some(Replica { release, view, .. }) = member.replica(group).await else { return Ok(()) };
            let mut pagers = pagers.lock().unwrap_or_else(PoisonError::into_inner);
            let mut pager = pagers.remove(&group).unwrap_or(drawn);
            pager.is_backward ^= turns;
            if pager.advance(&view, release)? {
                pagers.insert(group, pager);
            }
            Ok(())
        });
    }

    /// Continues where the consumer of the group has stopped, or begins at an earlier command, up to twice the retention back.
    fn subscribe(&mut self, id: NodeId, group: GroupId) {
        let back = self.rng.chance(1, 3).then(|| self.rng.below(2 * EVENTS_KEPT) as usize);
        let after = model::with_group(group, |group| {
            let earlier = back.and_then(|back| group.events.iter().nth_back(back));
            earlier.map_or(group.consumed, |(index, _)| *index)
        });
        self.spawn(id, async move |member| {
            let followed = timeout(SUBSCRIPTION_TIME, follow(&*member, group, after, u64::MAX)).await;
            followed.map_or(Ok(()), |reached| reached.map(drop))
        });
    }

    /// Waits until no replica has a migration left. Only duplicates may hold one up.
    fn await_migrations(&mut self) -> Verdict {
        let deadline = self.cluster.get().elapsed() + RECOVERY_MAX;
        loop {
            self.groups.clone().into_iter().for_each(|group| self.remove_duplicates(group));
            self.pass(RECOVERY_STEP)?;

            let unfinished = Arc::new(Mutex::new(Vec::new()));
            for (id, group) in self.all_replicas() {
                let unfinished = unfinished.clone();
                self.spawn(id, async move |member| {
                    if let Some(migration) = member.replica(group).await.and_then(|replica| replica.migration)
                    {
                        let text = format!("group {group} on node {id}: {}", migration.text);
                        unfinished.lock().unwrap_or_else(PoisonError::into_inner).push(text);
                    }
                    Ok(())
                });
            }
            self.await_jobs();

            let unfinished = unfinished.lock().unwrap_or_else(PoisonError::into_inner);
            if unfinished.is_empty() {
                return Ok(());
            }
            if self.cluster.get().elapsed() > deadline {
                fail!(Migrates, "{RECOVERY_MAX:?} after the last fault, these are left: {unfinished:?}");
            }
        }
    }

    /// Each group must accept a command again. The row has no unique keys, so the model allows no refusal.
    fn commit_last_commands(&mut self) {
        for group in self.groups.clone() {
            let item = Item { serial: None, codes: Vec::new(), ..self.draw_item(group) };
            let attempts = 0..RECOVERY_MAX.as_secs() / RECOVERY_STEP.as_secs();
            let commands = Vec::from_iter(attempts.map(|_| self.command(vec![Change::Put(0, item.clone())])));
            self.spawn(1, async move |member| {
                for command in commands {
                    if propose(&*member, group, command).await? {
                        return Ok(());
                    }
                    sleep(RECOVERY_STEP).await;
                }
                fail!(Serves, "group {group} accepts no command for {RECOVERY_MAX:?}")
            });
        }
        self.await_jobs();
    }

    /// Each replica must have the last command, the indexes of the newest release, and the newest events.
    fn check_replicas(&mut self) -> Verdict {
        let settled = self.cluster.get().settle_by(|tables| {
            let audit = Audit::of(&tables.view(), NEWEST_RELEASE);
            audit.map_err(|violation| model::record(Err(violation)))
        });
        settled.or_else(|failure| broken::<_, Violation>(Promise::Agree, failure))?;

        let count_checked = || model::with(|model| model.tally.count(REPLICAS_CHECKED));
        let checked_before = count_checked();
        for (id, group) in self.all_replicas() {
            let (last, after) = model::with_group(group, |group| {
                let oldest = group.events.iter().nth_back(EVENTS_KEPT as usize / 2).or(group.events.first());
                (group.newest().0, oldest.map_or(0, |(index, _)| index - 1))
            });
            self.spawn(id, async move |member| {
                if let [first, ..] = &member.divergences()[..] {
                    fail!(Agree, "{first}");
                }
                let Some(replica) = member.replica(group).await else { return Ok(()) };
                let audit = Audit::of(&replica.view, replica.release)?;
                if audit.last < last {
                    fail!(Rows, "the last command has index {} instead of {last}", audit.last);
                }
                if audit.ready != [Order::Serial, Order::Code, Order::Label] || !audit.has_all_labels {
                    fail!(Migrates, "all migrations have ended, and the replica is {audit:?}");
                }

                let followed = timeout(RECOVERY_MAX, follow(&*member, group, after, last)).await;
                if followed.ok().transpose()?.is_none_or(|reached| reached < last) {
                    fail!(Watches, "the events of group {group} up to index {last} do not arrive");
                }
                model::count(REPLICAS_CHECKED);
                Ok(())
            });
        }
        self.await_jobs();

        let checked = count_checked() - checked_before;
        if checked < 3 * self.groups.len() as u64 {
            fail!(Agree, "only {checked} replicas of the groups {:?} can be read", self.groups);
        }
        Ok(())
    }

    /// The digests also cover what no read shows, such as the progress of the indexes.
    fn verify(&mut self) {
        for group in self.groups.clone() {
            self.spawn(1, async move |member| {
                let verdicts = member.verify(group).await.map(|verification| verification.members);
                let agreeing = verdicts.iter().flatten().filter(|(_, verdict)| **verdict == Agrees).count();
                if agreeing < 3 || verdicts.as_ref().is_none_or(|verdicts| verdicts.len() > agreeing) {
                    fail!(Agree, "the verification of group {group} gives {verdicts:?}");
                }
                Ok(())
            });
            self.await_jobs();
        }
    }

    fn draw_command(&mut self, group: GroupId) -> Command {
        let count = 1 + self.rng.below(4);
        let draw = |_| match (self.rng.below(12), self.rng.below(IDS)) {
            (0, id) => Change::Delete(id),
            (1, _) => Change::DeleteTagged(self.rng.below(2 * TAGS) as u32),
            (2..5, id) => Change::Take(id),
            (_, id) => Change::Put(id, self.draw_item(group)),
        };
        let changes = (0..count).map(draw).collect();
        self.command(changes)
    }

    fn command(&mut self, changes: Vec<Change>) -> Command {
        self.next_command += 1;
        Command { id: self.next_command, changes, padding: String::new() }
    }

    fn draw_item(&mut self, group: GroupId) -> Item {
        let rng = &mut self.rng;
        let text_bytes_max = if self.has_long_texts && group == 0 { LONG_TEXT_BYTES } else { 100 };
        Item {
            tags: (0..rng.below(4)).map(|_| rng.below(TAGS) as u32).collect(),
            serial: rng.chance(1, 2).then(|| rng.below(SERIALS) as u32),
            codes: (0..rng.below(3)).map(|_| rng.below(CODES) as u32).collect(),
            count: rng.below(4) as u32,
            text_bytes: rng.below(text_bytes_max) as usize,
        }
    }

    fn spawn<F>(&mut self, id: NodeId, job: impl FnOnce(Box<dyn Member>) -> F)
    where
        F: Future<Output = Verdict> + Send + 'static,
    {
        let release = self.members.get(&id).map_or(0, |member| member.release);
        let locate = move |Violation(promise, what)| Violation(promise, format!("on node {id}, {what}"));
        let task = self.cluster.spawn(
            id,
            release,
            Box::new(|member| {
                let verdict = job(member);
                Box::pin(async move { model::record(verdict.await.map_err(locate)) })
            }),
        );
        self.jobs.push(task);
    }

    fn await_jobs(&mut self) {
        for job in std::mem::take(&mut self.jobs) {
            self.cluster.get().wait(job);
        }
    }

    /// Fails if a node or a replica has stopped by itself, before a restart could hide that.
    fn pass(&mut self, time: Duration) -> Verdict {
        self.cluster.get().pass(time);
        model::with(|model| model.violation.clone()).map_or(Ok(()), Err)?;
        self.cluster.get().check_none_stopped().or_else(|failure| broken(Promise::Runs, failure))
    }

    fn ids(&self) -> Vec<NodeId> {
        self.members.keys().copied().collect()
    }

    /// Each member with each group, although a member of a fleet may have no replica of it.
    fn all_replicas(&self) -> Vec<(NodeId, GroupId)> {
        self.members.keys().flat_map(|id| self.groups.iter().map(|group| (*id, *group))).collect()
    }

    fn pick_member(&mut self, is_wanted: impl Fn(&MemberState) -> bool) -> Option<NodeId> {
        let wanted = self.members.iter().filter(|(_, member)| is_wanted(member));
        self.rng.pick(&Vec::from_iter(wanted.map(|(id, _)| *id))).copied()
    }

    fn pick_group(&mut self) -> GroupId {
        self.rng.pick(K::GROUPS).copied().unwrap_or(0)
    }

    fn note(&mut self, act: fmt::Arguments<'_>) {
        self.acts.push(format!("{:8.2}  {act}", self.cluster.get().elapsed().as_secs_f64()));
    }
}

impl MemberState {
    fn runs(&self) -> bool {
        matches!(self.fault, None | Some(Fault::Cut | Fault::FillDisk))
    }
}

/// Returns whether the command has got a response.
async fn propose(member: &dyn Member, group: GroupId, command: Command) -> Result<bool, Violation> {
    let id = command.id;
    let Some(response) = member.propose(group, command).await else { return Ok(false) };
    model::with_group(group, |group| group.check_response(id, &response))?;
    Ok(true)
}

/// Checks the events after one index, until the index `last`, or until the member ends the subscription. Returns the index that it has reached.
async fn follow(member: &dyn Member, group: GroupId, mut after: u64, last: u64) -> Result<u64, Violation> {
    let Some(mut subscription) = member.subscribe(group, after).await else { return Ok(after) };
    while after < last {
        let Some(position) = reads::next_events(group, &mut subscription, after).await? else { break };
        after = position;
        model::with_group(group, |group| group.consumed = group.consumed.max(position));
    }
    Ok(after)
}
