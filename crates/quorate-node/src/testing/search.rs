//! Draws sequences of commands and faults from seeds, and shortens one that fails.

use std::collections::BTreeMap;
use std::fmt::{self, Debug};
use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind};

use super::faults::{SequenceStep, draw_faults};
use super::settle::{Compare, difference};
use super::{ClusterKind, OneGroup, Program, Random, TestCluster, TestFailure, text_of};
use crate::api::builder::millis;
use crate::fleet::GroupId;
use crate::state::application::state_machine::StateMachine;

/// Maximum number of runs to shorten a sequence.
const SHRINK_RUNS_MAX: usize = 200;
/// Average number of commands between the starts of two faults.
const COMMANDS_PER_FAULT: u64 = 6;

/// A search for commands and faults that break an application. See `docs/tutorials/testing.md#a-search`.
///
/// Each seed starts a [`TestCluster`], and submits commands to its members while [faults](TestCluster::pass_with_faults) come and go.
/// Then it ends all faults, and [settles](TestCluster::settle) the cluster. A seed fails if that fails, if a rule is broken, or if a task
/// or the state machine panics.
///
/// With a [`Program::fleet`], each command goes to a random group, and each rule must hold for each group.
#[must_use = "a search does nothing until it is run"]
pub struct Search<S: StateMachine, K: ClusterKind = OneGroup> {
    program: Program<S, K>,
    generate: Box<dyn Fn(&mut Random) -> S::Command>,
    always: Vec<(String, Box<dyn Fn(&S) -> bool>)>,
    finally: Vec<(String, Box<dyn Fn(&S, &[Outcome<S, K>]) -> bool>)>,
    seeds: Range<u64>,
    size: u64,
    commands: usize,
}

/// A command that a [`Search`] has submitted, and the result that its caller got.
#[non_exhaustive]
pub struct Outcome<S: StateMachine, K: ClusterKind = OneGroup> {
    /// The command.
    pub command: S::Command,
    /// `None` if the caller's process has ended first. The command may have been applied then.
    pub result: Option<Result<S::Response, K::ProposeError>>,
}

#[derive(Clone, Copy)]
enum Act {
    /// Submits the command of this seed to the running member at this position, modulo their number. The seed also chooses the group.
    Submit {
        seed: u64,
        position: u64,
    },
    Step(SequenceStep),
}

/// A run that has failed.
struct FailedRun {
    /// The rule that is broken. A shorter sequence counts only if it breaks the same one.
    rule: Option<String>,
    cause: String,
    calls: Vec<String>,
}

impl<S: StateMachine<Command: Debug>, K: ClusterKind> Search<S, K> {
    /// A search with the commands that `generate` draws. It must return the same command for the same random numbers.
    pub fn new(
        program: impl Into<Program<S, K>>,
        generate: impl Fn(&mut Random) -> S::Command + 'static,
    ) -> Self {
        let (program, generate) = (program.into(), Box::new(generate));
        Self {
            program,
            generate,
            always: Vec::new(),
            finally: Vec::new(),
            seeds: 0..10,
            size: 3,
            commands: 30,
        }
    }

    /// Adds a rule for each running member that holds a state. It is checked after each command, fault and pause of the generated
    /// sequence, and once the cluster has settled.
    pub fn always(mut self, rule: &str, holds: impl Fn(&S) -> bool + 'static) -> Self {
        self.always.push((rule.to_owned(), Box::new(holds)));
        self
    }

    /// Adds a rule for the settled state at the end. It gets all commands in the order of their submission, which need not be the order
    /// in which they were applied. In a fleet, it gets each group with the commands for that group.
    pub fn finally(mut self, rule: &str, holds: impl Fn(&S, &[Outcome<S, K>]) -> bool + 'static) -> Self {
        self.finally.push((rule.to_owned(), Box::new(holds)));
        self
    }

    /// The seeds to try. `0..10` by default.
    pub fn seeds(mut self, seeds: Range<u64>) -> Self {
        self.seeds = seeds;
        self
    }

    /// Number of members. 3 by default.
    pub fn members(mut self, size: u64) -> Self {
        self.size = size;
        self
    }

    /// Number of commands for each seed. 30 by default. There is about one fault for every six.
    pub fn commands(mut self, commands: usize) -> Self {
        self.commands = commands;
        self
    }

    /// Tries the seeds, until one fails.
    ///
    /// # Errors
    ///
    /// The cause, and a short sequence that shows it, as code for a test. Shortening takes up to 200 more runs.
    pub fn run(&self) -> Result<(), TestFailure>
    where
        S: PartialEq + Debug,
    {
        self.run_with(&difference)
    }

    /// As [`run`](Self::run), but compares the members as [`settle_by`](TestCluster::settle_by) does.
    ///
    /// # Errors
    ///
    /// As [`run`](Self::run).
    pub fn run_by<V: PartialEq + Debug>(&self, view: impl Fn(&S) -> V) -> Result<(), TestFailure> {
        self.run_with(&|left, right| difference(&view(left), &view(right)))
    }

    fn run_with(&self, compare: Compare<'_, S>) -> Result<(), TestFailure> {
        for seed in self.seeds.clone() {
            let acts = self.draw(seed);
            let Err(first) = self.attempt(seed, &acts, compare) else { continue };
            let before = first.calls.len();
            let FailedRun { cause, calls, .. } =
                shrink(acts, first, |acts| self.attempt(seed, acts, compare).err());
            let code: String = calls.iter().map(|call| format!("\n    cluster.{call};")).collect();
            return Err(TestFailure(format!(
                "{cause}\n\nThese {} calls of {before} show it. To repeat the search, use `.seeds({seed}..{})`.\n\n    \
                 let mut cluster = TestCluster::start({seed}, {}, program);{code}\n",
                calls.len(),
                seed + 1,
                self.size,
            )));
        }
        Ok(())
    }

    fn draw(&self, seed: u64) -> Vec<Act> {
        let (mut random, timeouts) = (Random::new(seed), self.program.timeouts());
        let (mut acts, mut faults) = (Vec::new(), Vec::new().into_iter());
        for _ in 0..self.commands {
            acts.push(Act::Submit { seed: random.below(u64::MAX), position: random.below(self.size) });
            // A command takes a few milliseconds. So the next act often meets it in flight.
            let pause_max = random.pick([10, 100, millis(timeouts.heartbeat) * 2]);
            acts.push(Act::Step(SequenceStep::Pass { ms: random.below(pause_max) }));
            // Halved, because the steps of a fault, one per command, take about the other half of the interval.
            if faults.len() == 0 && random.below(COMMANDS_PER_FAULT / 2) == 0 {
                faults =
                    draw_faults(&mut random, self.size, timeouts.election_max, K::HAS_GROUPS).into_iter();
            }
            acts.extend(faults.next().map(Act::Step));
        }
        acts.extend(faults.map(Act::Step));
        acts
    }

    fn attempt(&self, seed: u64, acts: &[Act], compare: Compare<'_, S>) -> Result<(), FailedRun> {
        let (mut calls, mut rule) = (Vec::new(), None);
        let played = catch_unwind(AssertUnwindSafe(|| self.play(seed, acts, compare, &mut calls, &mut rule)));
        let played = played.unwrap_or_else(|panic| Err(TestFailure(text_of(&*panic).to_owned())));
        played.map_err(|TestFailure(cause)| FailedRun { rule, cause, calls })
    }

    /// Records each call in `calls` before it is made, and the rule that is checked in `rule`, because both may panic.
    fn play(
        &self,
        seed: u64,
        acts: &[Act],
        compare: Compare<'_, S>,
        calls: &mut Vec<String>,
        rule: &mut Option<String>,
    ) -> Result<(), TestFailure> {
        let mut cluster = TestCluster::<S, K>::start(seed, self.size, self.program.clone());
        let (command, mut submitted) = (|seed| (self.generate)(&mut Random::new(seed)), Vec::new());
        for act in acts.iter().chain([&Act::Step(SequenceStep::Repair)]) {
            match *act {
                Act::Step(step) => cluster.play(step, calls),
                Act::Submit { seed, position } => {
                    let id = cluster.with_state(None).into_iter().cycle().nth(position as usize);
                    let group = Random::new(!seed).choose(cluster.application_groups());
                    let Some((id, group)) = id.zip(group) else { continue };
                    let receiver = group.map(|group| format!("group({group}).")).unwrap_or_default();
                    calls.push(format!("{receiver}submit({id}, {:?})", command(seed)));
                    submitted.push((seed, group, cluster.submit_in(group, id, command(seed))));
                }
            }
            self.check_always(&cluster, rule)?;
        }
        // `settle` alone would not wait for commands that have not reached a leader yet. Each ends within its timeout.
        let (mut outcomes, pause) = (
            BTreeMap::<_, Vec<_>>::new(),
            SequenceStep::Pass { ms: millis(cluster.timeouts().election_max) },
        );
        for (seed, group, mut task) in submitted {
            let result = loop {
                match task.take() {
                    Some(result) => break result,
                    None => cluster.play(pause, calls),
                }
            };
            outcomes.entry(group).or_default().push(Outcome { command: command(seed), result });
        }
        calls.push("settle()?".to_owned());
        cluster.settle_with(compare)?;
        if cluster.application_groups().is_empty()
            && cluster.machines.trace.all().iter().all(|trace| trace.group().is_none())
        {
            return Err(cluster
                .failure("the fleet has no group, so nothing is tested; name some in `Program::fleet`"));
        }
        self.check_always(&cluster, rule)?;
        for group in cluster.application_groups() {
            let outcomes = outcomes.remove(&group).unwrap_or_default();
            // The group may have begun to move while later ones settled, so a replica may be behind.
            let replicas = cluster.machines.replicas(group);
            let newest = cluster
                .with_state(group)
                .into_iter()
                .rev()
                .max_by_key(|id| replicas.get(id).map(|replica| replica.applied));
            for (name, holds) in &self.finally {
                check(&cluster, group, newest, name, rule, |state| holds(state, &outcomes))?;
            }
        }
        Ok(())
    }

    fn check_always(
        &self,
        cluster: &TestCluster<S, K>,
        rule: &mut Option<String>,
    ) -> Result<(), TestFailure> {
        cluster.check_none_stopped()?;
        for (name, holds) in &self.always {
            for group in cluster.application_groups() {
                check(cluster, group, cluster.with_state(group), name, rule, holds)?;
            }
        }
        Ok(())
    }
}

/// Checks a rule on some members. Leaves its name in `rule` unless it holds.
fn check<S: StateMachine, K: ClusterKind>(
    cluster: &TestCluster<S, K>,
    group: Option<GroupId>,
    ids: impl IntoIterator<Item = u64>,
    name: &str,
    rule: &mut Option<String>,
    holds: impl Fn(&S) -> bool,
) -> Result<(), TestFailure> {
    *rule = Some(name.to_owned());
    if let Some(id) = ids.into_iter().find(|id| !cluster.read_stale_in(group, *id, &holds)) {
        return Err(cluster.failure_in(group, format_args!("node {id} breaks the rule {name:?}")));
    }
    *rule = None;
    Ok(())
}

/// Leaves out halves of a sequence, then quarters, and so on, as long as it breaks the same rule.
/// All failures outside a rule, such as a panic of the state machine, count as the same.
fn shrink(
    mut acts: Vec<Act>,
    mut found: FailedRun,
    attempt: impl Fn(&[Act]) -> Option<FailedRun>,
) -> FailedRun {
    let (mut length, mut runs) = (acts.len().div_ceil(2), 0);
    while length > 0 {
        let (mut end, before) = (acts.len(), acts.len());
        // From the end, because what follows a failure is free to remove.
        while end > 0 && runs < SHRINK_RUNS_MAX {
            let (start, mut shorter) = (end.saturating_sub(length), acts.clone());
            shorter.drain(start..end);
            if let Some(again) = attempt(&shorter).filter(|again| again.rule == found.rule) {
                acts = shorter;
                // Fewer acts may take more calls, if the failure then shows only once the cluster settles.
                if again.calls.len() <= found.calls.len() {
                    found = again;
                }
            }
            (end, runs) = (start, runs + 1);
        }
        // Halve the length. At 1, repeat until a pass removes nothing.
        length =
            if length == 1 { usize::from(acts.len() < before) } else { length.min(acts.len()).div_ceil(2) };
    }
    found
}

impl<S: StateMachine, K: ClusterKind> Debug for Search<S, K> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Search").field("seeds", &self.seeds).finish_non_exhaustive()
    }
}

impl<S: StateMachine<Command: Debug, Response: Debug>, K: ClusterKind> Debug for Outcome<S, K> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Outcome").field("command", &self.command).field("result", &self.result).finish()
    }
}
