//! Plays many sequences, several at a time, and shortens those that fail.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use crate::acts::{Acts, Verb};
use crate::draw::draw;
use crate::model::{Broken, Promise};
use crate::print;
use crate::processes::Programs;
use crate::reach::Reach;
use crate::shrink::shrink;
use crate::simulated::Simulator;
use crate::world::{Terms, Trouble};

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
    /// Plays in place of these programs.
    pub(crate) simulator: Option<Simulator>,
    pub(crate) terms: Terms,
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
        numbers.filter(|number| search.terms.mutant.is_none_or(|only| only == *number)).collect();
    print(&search.missing());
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
/// These are its cases, or drawn ones. To save time, seeds are skipped unless their sequence is like the first case, if any is.
fn find_mutant(number: u32, search: &Search, interrupted: &Arc<AtomicBool>) -> Result<bool, String> {
    let cases = search.mutants.iter().filter(|(mutant, _)| *mutant == Some(number));
    let cases: Vec<Acts> = cases.map(|(_, acts)| acts.clone()).collect();
    if search.simulator.is_some() && cases.iter().all(|acts| acts.has(&[Verb::Upgrade])) {
        print(&format!("seeded bug {number}: needs two builds, and so processes\n"));
        return Ok(true);
    }
    if search.simulator.is_none() && cases.iter().all(Acts::needs_virtual_time) {
        print(&format!("seeded bug {number}: needs virtual time, and so --simulated\n"));
        return Ok(true);
    }
    // The other build does not have the bug.
    let older = search.programs.older.clone().or_else(|| Some(search.programs.newer.clone()));
    let mut with_bug = Search {
        programs: Programs { older, ..search.programs.clone() },
        terms: Terms { mutant: Some(number), ..search.terms.clone() },
        like: cases.first().cloned(),
        cases: vec![cases; if search.draws { 0 } else { MUTANT_ROUNDS_MAX }].concat(),
        seeds: if search.draws { search.seeds } else { Some(0) },
        jobs: 1,
        goes_on: false,
        reports: false,
        ..search.clone()
    };
    if search.draws && with_bug.drawn().next().is_none() {
        with_bug.like = None;
    }
    let begin = Instant::now();
    let Found { played, failed, .. } = Shared::new(&with_bug, interrupted).play_all()?;
    let time = format!("{played} sequences, {} s", begin.elapsed().as_secs());
    let Some(Failure { sequence, broken: Broken { promise, what } }) = failed.first() else {
        print(&format!("seeded bug {number}: NOT FOUND, {time}\n"));
        return Ok(false);
    };
    let name = &sequence.name;
    let what = what.lines().next().unwrap_or_default().trim_end_matches(':');
    print(&format!("seeded bug {number}: found by {name}, {time}; broke {promise:?}: {what}\n"));
    if search.draws && search.shrinks {
        print(&format!("{number}: {}\n", Shared::new(&with_bug, interrupted).shorten(sequence, *promise)));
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
    print(&format!("{reach}{}", search.missing()));
    print(&search.simulator.as_ref().map(Simulator::summary).unwrap_or_default());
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
    sequence: Sequence,
    broken: Broken,
}

/// What is played.
#[derive(Clone)]
struct Sequence {
    name: String,
    /// Decides everything in a simulation that the acts leave open.
    seed: u64,
    acts: Acts,
}

impl Search {
    /// Says which acts do nothing in this run.
    fn missing(&self) -> String {
        self.simulator.as_ref().map_or_else(|| self.programs.rig.missing(), Simulator::missing)
    }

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

    fn next(&self) -> Option<Sequence> {
        let number = self.next.fetch_add(1, Ordering::Relaxed);
        let search = self.search;
        if let Some(acts) = usize::try_from(number).ok().and_then(|place| search.cases.get(place)) {
            let seed = search.first.wrapping_add(number);
            return Some(Sequence { name: format!("case {}", number + 1), seed, acts: acts.clone() });
        }
        let (seed, acts) = self.seeds.lock().unwrap_or_else(PoisonError::into_inner).next()?;
        (self.begin.elapsed() <= search.time).then(|| Sequence { name: format!("seed {seed}"), seed, acts })
    }

    fn has_failed(&self) -> bool {
        !self.failed.lock().unwrap_or_else(PoisonError::into_inner).is_empty()
    }

    fn work(&self) {
        while !self.interrupted.load(Ordering::Relaxed) && (self.search.goes_on || !self.has_failed()) {
            let Some(sequence) = self.next() else { return };
            let keeps = self.search.reports;
            let mut outcome = self.play(&sequence, keeps);
            for _ in 0..ATTEMPTS_MAX {
                if let Err((Trouble::Cannot(_), _)) = outcome {
                    outcome = self.play(&sequence, keeps);
                }
            }
            match outcome {
                Ok(()) => {
                    self.played.fetch_add(1, Ordering::Relaxed);
                }
                Err((Trouble::Cannot(why), _)) => {
                    self.impossible
                        .lock()
                        .unwrap_or_else(PoisonError::into_inner)
                        .insert(format!("{}: {why}", sequence.name));
                }
                Err((Trouble::Broken(broken), logs)) => {
                    self.played.fetch_add(1, Ordering::Relaxed);
                    self.report(&sequence, &broken, &logs);
                }
            }
        }
    }

    fn report(&self, sequence: &Sequence, broken: &Broken, logs: &str) {
        let (Sequence { name, seed, acts }, Broken { promise, what }) = (sequence, broken);
        let failure = Failure { sequence: sequence.clone(), broken: broken.clone() };
        self.failed.lock().unwrap_or_else(PoisonError::into_inner).push(failure);
        if !self.search.reports {
            return;
        }
        let options =
            self.search.simulator.as_ref().map(|_| format!("--simulated --seed {seed} ")).unwrap_or_default();
        print(&format!("{name} broke {promise:?}: {what}\n  {options}--acts \"{acts}\"\n  logs: {logs}\n"));
        if !self.search.shrinks {
            return;
        }
        let shortest = self.shorten(sequence, *promise);
        print(&format!("{name} in short, {promise:?}:\n  {options}--acts \"{shortest}\"\n"));
    }

    fn shorten(&self, sequence: &Sequence, promise: Promise) -> Acts {
        let fails = |shorter: &Acts| {
            let outcome = self.play(&Sequence { acts: shorter.clone(), ..sequence.clone() }, false);
            matches!(outcome, Err((Trouble::Broken(other), _)) if other.promise == promise)
        };
        shrink(&sequence.acts, SHRINK_RUNS_MAX, fails)
    }

    /// Plays one sequence. With processes, a handover that looks wrong counts only if it does so with longer timeouts too.
    fn play(&self, sequence: &Sequence, keeps: bool) -> Result<(), (Trouble, String)> {
        let mut slower = SLOWNESS.into_iter().filter(|_| self.search.simulator.is_none());
        let mut terms = self.search.terms.clone();
        loop {
            let outcome = self.play_once(&terms, sequence, keeps);
            match (&outcome, slower.next()) {
                (
                    Err((Trouble::Broken(Broken { promise: Promise::HandsOver, .. }), logs)),
                    Some(slowness),
                ) => {
                    // It is gone already unless it was kept.
                    let _ = std::fs::remove_dir_all(logs);
                    terms.slowness = slowness;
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
    fn play_once(&self, terms: &Terms, sequence: &Sequence, keeps: bool) -> Result<(), (Trouble, String)> {
        let (search, Sequence { seed, acts, .. }) = (self.search, sequence);
        let cannot = |error: std::io::Error| (Trouble::Cannot(error.to_string()), String::new());
        let mut dir =
            tempfile::Builder::new().prefix("quorate-life-").tempdir_in(&search.dir).map_err(cannot)?;
        let (run, mut reach) = (self.runs.fetch_add(1, Ordering::Relaxed), Reach::default());
        let outcome = match &search.simulator {
            Some(simulator) => simulator.play((acts, *seed), terms, dir.path(), self.interrupted, &mut reach),
            None => search.programs.play((acts, run), terms, dir.path(), self.interrupted, &mut reach),
        };
        self.reach.lock().unwrap_or_else(PoisonError::into_inner).include(&reach);
        if keeps && (search.keeps_all || matches!(outcome, Err(Trouble::Broken(_)))) {
            dir.disable_cleanup(true);
        }
        outcome.map_err(|trouble| (trouble, dir.path().display().to_string()))
    }
}
