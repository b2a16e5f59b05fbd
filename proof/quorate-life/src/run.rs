//! Plays many sequences, several at a time, and shortens those that fail.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use crate::acts::{Acts, Verb};
use crate::draw::draw;
use crate::machine::Ports;
use crate::model::{Broken, Promise};
use crate::print;
use crate::reach::Reach;
use crate::shrink::shrink;
use crate::world::{Programs, Trouble, World};

/// Most runs to shorten a sequence.
const SHRINK_RUNS_MAX: u64 = 40;

/// Further attempts if a sequence cannot be played: another program may have taken one of its ports.
const ATTEMPTS_MAX: u64 = 2;

/// Factors for the election timeouts, with which a sequence is repeated if a handover took too long. A busy machine delays a handover
/// by the same time in each run. An election takes longer with the timeouts.
const SLOWNESS: [u32; 2] = [4, 8];

/// Maximum number of seeds in a row that lack the wanted acts.
const SKIPPED_MAX: u64 = 1_000_000;

/// What to play, and for how long.
#[derive(Clone, Debug)]
pub(crate) struct Search {
    pub(crate) programs: Programs,
    /// The folder for data and logs.
    pub(crate) dir: PathBuf,
    pub(crate) time: Duration,
    pub(crate) first: u64,
    pub(crate) seeds: Option<u64>,
    /// Only seeds whose sequences have all of these acts are played.
    pub(crate) with: Vec<Verb>,
    /// The same for those that are like this one.
    pub(crate) like: Option<Acts>,
    /// Whether seeded bugs must be found by drawn sequences, and not by their cases.
    pub(crate) draws: bool,
    /// Sequences to play before those of seeds.
    pub(crate) cases: Vec<Acts>,
    /// Sequences with the seeded bugs that they must find.
    pub(crate) mutants: Vec<(Option<u32>, Acts)>,
    pub(crate) jobs: usize,
    pub(crate) lists: bool,
    pub(crate) goes_on: bool,
    pub(crate) keeps_all: bool,
    pub(crate) shrinks: bool,
    /// Whether to print each violation, and to keep its data.
    pub(crate) reports: bool,
}

/// What all jobs share.
struct Shared<'a> {
    search: &'a Search,
    interrupted: &'a Arc<AtomicBool>,
    next: AtomicU64,
    seeds: Mutex<Box<dyn Iterator<Item = (u64, Acts)> + Send + 'a>>,
    reach: Mutex<Reach>,
    /// Number of runs, with those that shorten a sequence.
    runs: AtomicU64,
    played: AtomicU64,
    failed: Mutex<Vec<Failure>>,
    begin: Instant,
    /// Reports of sequences that could not be played.
    impossible: Mutex<BTreeSet<String>>,
}

/// Most attempts to find a seeded bug with its sequences. Some of them depend on the moment of a crash.
const MUTANT_ROUNDS_MAX: usize = 5;

/// Checks that each seeded bug is found, several bugs at a time. Returns whether all were.
pub(crate) fn search_mutants(search: &Search, interrupted: &Arc<AtomicBool>) -> Result<bool, String> {
    let numbers = search.mutants.iter().filter_map(|(mutant, _)| *mutant);
    let numbers: BTreeSet<u32> =
        numbers.filter(|number| search.programs.mutant.is_none_or(|only| only == *number)).collect();
    print(&search.programs.rig.missing());
    let (left, outcomes) = (Mutex::new(numbers), Mutex::new(Vec::new()));
    let next = || left.lock().unwrap_or_else(PoisonError::into_inner).pop_first();
    std::thread::scope(|scope| {
        for _ in 0..search.jobs {
            scope.spawn(|| {
                while let Some(number) = next() {
                    let found = find_mutant(number, search, interrupted);
                    outcomes.lock().unwrap_or_else(PoisonError::into_inner).push(found);
                }
            });
        }
    });
    let outcomes = outcomes.into_inner().unwrap_or_else(PoisonError::into_inner);
    outcomes.into_iter().try_fold(true, |all, found| Ok(all & found?))
}

/// Plays sequences with a seeded bug until one breaks a promise. Returns whether one did.
///
/// These are its cases, or drawn ones. To save time, seeds are skipped unless their sequence is like the first case.
fn find_mutant(number: u32, search: &Search, interrupted: &Arc<AtomicBool>) -> Result<bool, String> {
    let cases = search.mutants.iter().filter(|(mutant, _)| *mutant == Some(number));
    let cases: Vec<Acts> = cases.map(|(_, acts)| acts.clone()).collect();
    // The other build does not have the bug.
    let older = search.programs.older.clone().or_else(|| Some(search.programs.newer.clone()));
    let with_bug = Search {
        programs: Programs { mutant: Some(number), older, ..search.programs.clone() },
        like: cases.first().cloned(),
        cases: vec![cases; if search.draws { 0 } else { MUTANT_ROUNDS_MAX }].concat(),
        seeds: if search.draws { search.seeds } else { Some(0) },
        jobs: 1,
        goes_on: false,
        reports: false,
        ..search.clone()
    };
    let begin = Instant::now();
    let Found { played, failed, .. } = Shared::new(&with_bug, interrupted).play_all()?;
    let time = format!("{played} sequences, {} s", begin.elapsed().as_secs());
    let Some(Failure { name, broken: Broken { promise, what }, acts }) = failed.first() else {
        print(&format!("seeded bug {number}: NOT FOUND, {time}\n"));
        return Ok(false);
    };
    let what = what.lines().next().unwrap_or_default().trim_end_matches(':');
    print(&format!("seeded bug {number}: found by {name}, {time}; broke {promise:?}: {what}\n"));
    if search.draws && search.shrinks {
        print(&format!("{number}: {}\n", Shared::new(&with_bug, interrupted).shorten(acts, *promise)));
    }
    Ok(true)
}

/// Plays sequences until the time is over or one fails. Returns whether none failed.
pub(crate) fn search(search: &Search, interrupted: &Arc<AtomicBool>) -> Result<bool, String> {
    if search.lists {
        let seeds = search.drawn().take(search.seeds.unwrap_or(1) as usize);
        seeds.for_each(|(seed, acts)| print(&format!("{seed}: {acts}\n")));
        return Ok(true);
    }
    let begin = Instant::now();
    let Found { played, failed, reach } = Shared::new(search, interrupted).play_all()?;
    print(&format!("{reach}{}", search.programs.rig.missing()));
    let seconds = begin.elapsed().as_secs();
    print(&format!("{played} sequences played in {seconds} s, {} broke a promise\n", failed.len()));
    match interrupted.load(Ordering::Relaxed) {
        true => Err("interrupted".to_owned()),
        false => Ok(failed.is_empty()),
    }
}

/// The outcome of many sequences.
struct Found {
    played: u64,
    failed: Vec<Failure>,
    reach: Reach,
}

/// A sequence that broke a promise.
struct Failure {
    name: String,
    broken: Broken,
    acts: Acts,
}

impl Search {
    /// The seeds to play, with their sequences.
    fn drawn(&self) -> impl Iterator<Item = (u64, Acts)> + Send {
        let mut seeds = (0..).map(|number| self.first.wrapping_add(number)).map(|seed| (seed, draw(seed)));
        let is_wanted = |(_, acts): &(u64, Acts)| {
            // A large state takes most of the time of its sequence.
            let is_like = |like| acts.is_like(like) && acts.has(&[Verb::Load]) == like.has(&[Verb::Load]);
            self.with.iter().all(|verb| acts.has(&[*verb])) && self.like.iter().all(is_like)
        };
        let next = move || seeds.by_ref().take(SKIPPED_MAX as usize).find(is_wanted);
        std::iter::from_fn(next).take(self.seeds.map_or(usize::MAX, |seeds| seeds as usize))
    }
}

impl<'a> Shared<'a> {
    fn new(search: &'a Search, interrupted: &'a Arc<AtomicBool>) -> Self {
        Self {
            search,
            interrupted,
            next: AtomicU64::new(0),
            seeds: Mutex::new(Box::new(search.drawn())),
            reach: Mutex::default(),
            runs: AtomicU64::new(0),
            played: AtomicU64::new(0),
            failed: Mutex::default(),
            begin: Instant::now(),
            impossible: Mutex::default(),
        }
    }

    fn play_all(self) -> Result<Found, String> {
        std::thread::scope(|scope| {
            for _ in 0..self.search.jobs {
                scope.spawn(|| self.work());
            }
        });
        let impossible = self.impossible.into_inner().unwrap_or_else(PoisonError::into_inner);
        impossible.iter().for_each(|why| print(&format!("not played: {why}\n")));
        match self.played.into_inner() {
            0 => Err("no sequence could be played".to_owned()),
            played => {
                let failed = self.failed.into_inner().unwrap_or_else(PoisonError::into_inner);
                Ok(Found {
                    played,
                    failed,
                    reach: self.reach.into_inner().unwrap_or_else(PoisonError::into_inner),
                })
            }
        }
    }

    /// The next sequence, with its name.
    fn next(&self) -> Option<(String, Acts)> {
        let number = self.next.fetch_add(1, Ordering::Relaxed);
        let search = self.search;
        if let Some(acts) = usize::try_from(number).ok().and_then(|place| search.cases.get(place)) {
            return Some((format!("case {}", number + 1), acts.clone()));
        }
        let (seed, acts) = self.seeds.lock().unwrap_or_else(PoisonError::into_inner).next()?;
        (self.begin.elapsed() <= search.time).then(|| (format!("seed {seed}"), acts))
    }

    fn has_failed(&self) -> bool {
        !self.failed.lock().unwrap_or_else(PoisonError::into_inner).is_empty()
    }

    fn work(&self) {
        while !self.interrupted.load(Ordering::Relaxed) && (self.search.goes_on || !self.has_failed()) {
            let Some((name, acts)) = self.next() else { return };
            let keeps = self.search.reports;
            let mut outcome = self.play(&acts, keeps);
            for _ in 0..ATTEMPTS_MAX {
                if let Err((Trouble::Cannot(_), _)) = outcome {
                    outcome = self.play(&acts, keeps);
                }
            }
            match outcome {
                Ok(()) => {
                    self.played.fetch_add(1, Ordering::Relaxed);
                }
                Err((Trouble::Cannot(why), _)) => {
                    self.impossible.lock().unwrap_or_else(PoisonError::into_inner).insert(why);
                }
                Err((Trouble::Broken(broken), logs)) => {
                    self.played.fetch_add(1, Ordering::Relaxed);
                    self.report(&name, &acts, &broken, &logs);
                }
            }
        }
    }

    fn report(&self, name: &str, acts: &Acts, broken: &Broken, logs: &str) {
        let Broken { promise, what } = broken;
        self.failed.lock().unwrap_or_else(PoisonError::into_inner).push(Failure {
            name: name.to_owned(),
            broken: broken.clone(),
            acts: acts.clone(),
        });
        if !self.search.reports {
            return;
        }
        print(&format!("{name} broke {promise:?}: {what}\n  --acts \"{acts}\"\n  logs: {logs}\n"));
        if !self.search.shrinks {
            return;
        }
        let shortest = self.shorten(acts, *promise);
        print(&format!("{name} in short, {promise:?}:\n  --acts \"{shortest}\"\n"));
    }

    fn shorten(&self, acts: &Acts, promise: Promise) -> Acts {
        let fails = |shorter: &Acts| matches!(self.play(shorter, false), Err((Trouble::Broken(other), _)) if other.promise == promise);
        shrink(acts, SHRINK_RUNS_MAX, fails)
    }

    /// Plays one sequence. A handover that looks wrong counts only if it does so with longer timeouts too.
    fn play(&self, acts: &Acts, keeps: bool) -> Result<(), (Trouble, String)> {
        let mut slower = SLOWNESS.into_iter();
        let mut programs = self.search.programs.clone();
        loop {
            let outcome = self.play_once(&programs, acts, keeps);
            match (&outcome, slower.next()) {
                (
                    Err((Trouble::Broken(Broken { promise: Promise::HandsOver, .. }), logs)),
                    Some(slowness),
                ) => {
                    // It is gone already unless it was kept.
                    let _ = std::fs::remove_dir_all(logs);
                    programs.slowness = slowness;
                    self.reach
                        .lock()
                        .unwrap_or_else(PoisonError::into_inner)
                        .add("runs repeated with longer timeouts", 1);
                }
                _ => return outcome,
            }
        }
    }

    /// Plays a sequence in a folder of its own, which stays if `keeps` and a promise was broken. Returns that folder too.
    fn play_once(&self, programs: &Programs, acts: &Acts, keeps: bool) -> Result<(), (Trouble, String)> {
        let cannot = |error: std::io::Error| (Trouble::Cannot(error.to_string()), String::new());
        let mut dir =
            tempfile::Builder::new().prefix("quorate-life-").tempdir_in(&self.search.dir).map_err(cannot)?;
        let run = self.runs.fetch_add(1, Ordering::Relaxed).wrapping_add(std::process::id().into());
        let ports = Ports::take(run).map_err(cannot)?;
        let outcome = World::new(programs, dir.path(), ports, self.interrupted).and_then(|mut world| {
            let outcome = world.play(acts);
            self.reach.lock().unwrap_or_else(PoisonError::into_inner).include(&world.reach);
            outcome
        });
        if keeps && (self.search.keeps_all || matches!(outcome, Err(Trouble::Broken(_)))) {
            dir.disable_cleanup(true);
        }
        outcome.map_err(|trouble| (trouble, dir.path().display().to_string()))
    }
}
