//! Plays many sequences, each in a process of its own, and reports what they found and reached.
//!
//! Libraries take random numbers and the time from the system. In such a process, `seeded.c` of `quorate-life` answers them from the
//! seed, so that the seed repeats the run.

use std::fmt::Write as _;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};
use tempfile::TempDir;

use crate::acts::{Acts, VERBS};
use crate::draw::draw;
use crate::model::{Promise, Violation};
use crate::play::{Played, play};
use crate::record::{self, Reach};
use crate::{Options, print};

/// The option with which this program plays one sequence for another instance of it.
pub(crate) const JOB_OPTION: &str = "--job";
/// Real time after which a sequence counts as endless.
const JOB_MAX: Duration = Duration::from_secs(900);
/// Maximum runs to shorten a sequence.
const SHRINK_RUNS_MAX: usize = 60;
/// Maximum seeds with which the case of a seeded bug is played.
const CASE_SEEDS_MAX: u64 = 20;

/// What a search with `--floor` must reach. Without these, it would pass because nothing happened.
const FLOOR: &[&str] = &[
    "backups during a split",
    "clusters recovered",
    "clusters with TLS",
    "commands acknowledged without a replica",
    "commands refused",
    "commands with an unknown outcome",
    "entries of idle groups damaged",
    "files damaged before a start",
    "files damaged under a node",
    "groups created from a snapshot",
    "groups recovered",
    "groups removed",
    "groups that served during a fault",
    "late disks that returned under a new id",
    "leaders lost under overload",
    "moves acknowledged",
    "nodes removed with their replicas",
    "nodes replaced",
    "nodes that became ready",
    "panics of state machines",
    "reads by a lease",
    "reads by a quorum",
    "removals refused",
    "replicas that rest before a fault",
    "snapshots installed",
    "snapshots that did not fit",
    "survivors that rejoined",
    "ways out of full disks",
];

#[derive(Clone, Serialize, Deserialize)]
struct Job {
    acts: String,
    seed: u64,
    mutant: u32,
    is_verbose: bool,
}

pub(crate) struct Search {
    options: Options,
    /// The folder of the library `seeded.so`, if it can be built.
    library: Option<TempDir>,
}

#[derive(Default)]
struct Sum {
    sequences: u64,
    /// The first one.
    broken: Option<(u64, Promise)>,
    reach: Reach,
    digest: u64,
}

impl Search {
    pub(crate) fn new(options: Options) -> Self {
        let library = build_library();
        if library.is_none() {
            print("a seed may not repeat its run here: that needs Linux with the GNU C library, and `cc`\n");
        }
        Self { options, library }
    }

    /// Returns whether all promises held, and the floor was reached.
    pub(crate) fn run(&self) -> bool {
        let (options, begun) = (&self.options, Instant::now());
        let cases = options.cases.iter().map(|(_, acts)| (acts.clone(), options.first));
        let sum = self.play_all(cases.chain(self.drawn()), options.mutant, true);
        let is_act = |name: &str| VERBS.iter().any(|(_, verb, _)| *verb == name);
        let (acts, events): (Vec<_>, Vec<_>) = sum.reach.iter().partition(|(name, _)| is_act(name));
        let acts: Vec<_> = acts.iter().map(|(name, count)| format!("{name} {count}")).collect();
        let mut text = format!("acts: {}\n", acts.join(", "));
        events.iter().for_each(|(event, count)| _ = writeln!(text, "{count:>8}  {event}"));
        let missed: Vec<_> =
            FLOOR.iter().filter(|event| options.has_floor && !sum.reach.contains_key(**event)).collect();
        missed.iter().for_each(|event| _ = writeln!(text, "below the floor: no {event}"));
        let (sequences, seconds, digest) = (sum.sequences, begun.elapsed().as_secs(), sum.digest);
        let verdict = if sum.broken.is_some() { "a promise was broken" } else { "all promises held" };
        print(&format!("{text}{sequences} sequences in {seconds} s, digest {digest:016x}: {verdict}\n"));
        sum.broken.is_none() && missed.is_empty()
    }

    /// Returns whether each seeded bug was found by a run that holds without it.
    pub(crate) fn run_mutants(&self) -> bool {
        let (options, mut has_found_all) = (&self.options, true);
        for (mutant, case) in &options.cases {
            let Some(mutant) = mutant.filter(|mutant| [0, *mutant].contains(&options.mutant)) else {
                continue;
            };
            let seeds = (options.first..).take(CASE_SEEDS_MAX as usize).map(|seed| (case.clone(), seed));
            let sum = if options.draws {
                self.play_all(self.drawn(), mutant, false)
            } else {
                self.play_all(seeds, mutant, false)
            };
            let control = sum.broken.and_then(|(seed, _)| {
                self.play(&if options.draws { draw(seed) } else { case.clone() }, seed, 0).violation
            });
            has_found_all &= sum.broken.is_some() && control.is_none();
            print(&match (sum.broken, control) {
                (None, _) => format!("{mutant}: NOT FOUND in {} sequences\n", sum.sequences),
                (Some((seed, promise)), None) => format!("{mutant}: seed {seed} breaks {promise:?}\n"),
                (Some((seed, _)), Some(other)) => {
                    format!("{mutant}: seed {seed} FAILS WITHOUT IT: {other:?}\n")
                }
            });
        }
        has_found_all
    }

    fn drawn(&self) -> impl Iterator<Item = (Acts, u64)> + Send {
        let (options, begun) = (&self.options, Instant::now());
        let seeds = (options.first..).take(options.seeds).take_while(move |_| begun.elapsed() < options.time);
        seeds.map(|seed| (draw(seed), seed))
    }

    fn play_all(
        &self,
        sequences: impl Iterator<Item = (Acts, u64)> + Send,
        mutant: u32,
        reports: bool,
    ) -> Sum {
        let (sequences, sum, is_over) =
            (Mutex::new(sequences), Mutex::<Sum>::default(), AtomicBool::new(false));
        let next = || sequences.lock().ok().filter(|_| !is_over.load(Ordering::Relaxed))?.next();
        let work = || {
            while let Some((acts, seed)) = next() {
                let played = self.play(&acts, seed, mutant);
                if let Some(violation) = &played.violation {
                    is_over.store(!self.options.goes_on, Ordering::Relaxed);
                    if reports {
                        self.report(acts, seed, violation.clone());
                    }
                }
                sum.lock().unwrap_or_else(PoisonError::into_inner).add(seed, played);
            }
        };
        std::thread::scope(|scope| (0..self.options.jobs).for_each(|_| drop(scope.spawn(work))));
        sum.into_inner().unwrap_or_else(PoisonError::into_inner)
    }

    fn report(&self, mut acts: Acts, seed: u64, mut violation: Violation) {
        let (mut length, mut runs) = (if self.options.shrinks { acts.0.len() / 2 } else { 0 }, 0);
        while length > 0 {
            // From the end, because what follows a violation is free to remove. `form` stays.
            let mut end = acts.0.len();
            while end > 1 && runs < SHRINK_RUNS_MAX {
                let (start, mut shorter) = (end.saturating_sub(length).max(1), acts.clone());
                shorter.0.drain(start..end);
                let again = self.play(&shorter, seed, self.options.mutant).violation;
                if let Some(again) = again.filter(|again| again.0 == violation.0) {
                    (acts, violation) = (shorter, again);
                }
                (end, runs) = (start, runs + 1);
            }
            length /= 2;
        }
        let Violation(promise, what) = violation;
        print(&format!("{promise:?} is broken: {what}\n  --seed {seed} --acts \"{acts}\"\n\n"));
    }

    fn play(&self, acts: &Acts, seed: u64, mutant: u32) -> Played {
        let job = Job { acts: acts.to_string(), seed, mutant, is_verbose: self.options.is_verbose };
        let mut played = self.start(&job);
        if self.options.plays_twice && self.start(&job).digest != played.digest {
            played.violation = Some(Violation(Promise::Repeats, "a second run has other packets".to_owned()));
        }
        played
    }

    fn start(&self, job: &Job) -> Played {
        let output = std::env::current_exe().and_then(|own| {
            Command::new(own)
                .args([JOB_OPTION, &serde_json::to_string(job)?])
                .envs(self.library.as_ref().map(|folder| ("LD_PRELOAD", folder.path().join("seeded.so"))))
                .env("QUORATE_LIFE_SEED", job.seed.to_string())
                .stderr(if job.is_verbose { Stdio::inherit() } else { Stdio::piped() })
                .output()
        });
        let played = output.map_err(|error| error.to_string()).and_then(|output| {
            let error = String::from_utf8_lossy(&output.stderr);
            serde_json::from_slice(&output.stdout)
                .map_err(|_| format!("it ended with {}:\n{error}", output.status))
        });
        played.unwrap_or_else(|why| Played {
            violation: Some(Violation(Promise::Repeats, format!("the simulation has no result: {why}"))),
            ..Played::default()
        })
    }
}

impl Sum {
    fn add(&mut self, seed: u64, played: Played) {
        self.sequences += 1;
        self.digest = self.digest.wrapping_add(played.digest);
        let broken = played.violation.map(|Violation(promise, _)| (seed, promise));
        self.broken = self.broken.into_iter().chain(broken).min_by_key(|(seed, _)| *seed);
        played.reach.into_iter().for_each(|(event, count)| *self.reach.entry(event).or_default() += count);
    }
}

/// Plays a sequence in this process, and prints the result.
pub(crate) fn play_job(job: &str) -> Result<bool, String> {
    std::thread::spawn(|| {
        std::thread::sleep(JOB_MAX);
        eprintln!("it is stuck, or takes more than {} s", JOB_MAX.as_secs());
        std::process::exit(2);
    });
    let job: Job = serde_json::from_str(job).map_err(|error| error.to_string())?;
    switch_on(job.mutant)?;
    record::listen(job.is_verbose);
    print(&serde_json::to_string(&play(&job.acts.parse()?, job.seed)).map_err(|error| error.to_string())?);
    std::process::exit(0)
}

/// Switches on the seeded bug with this number; 0 is none.
pub(crate) fn switch_on(mutant: u32) -> Result<(), String> {
    if mutant == 0 { Ok(()) } else { Err("this build has no seeded bugs".to_owned()) }
}

fn build_library() -> Option<TempDir> {
    let folder = tempfile::Builder::new().prefix("quorate-groups-").tempdir().ok()?;
    let source = include_str!("../../quorate-life/src/simulated/seeded.c");
    std::fs::write(folder.path().join("seeded.c"), source).ok()?;
    let arguments = ["-shared", "-fPIC", "-O1", "-o", "seeded.so", "seeded.c", "-ldl"];
    let is_built = cfg!(all(target_os = "linux", target_env = "gnu"))
        && Command::new("cc").args(arguments).current_dir(folder.path()).output().ok()?.status.success();
    is_built.then_some(folder)
}
