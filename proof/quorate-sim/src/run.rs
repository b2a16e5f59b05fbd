//! Runs seeds: one with its trace, or many on several threads, with counts and violations.

use std::cell::RefCell;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, Once};
use std::time::{Duration, Instant};

use crate::layer::Layer;
use crate::plan::Plan;
use crate::tally::Tally;
use crate::trace::{Trace, TraceLine};

/// One seed in this many runs twice, to check that it repeats exactly.
const REPEAT_EVERY: u64 = 100;
/// Violations after which a search stops.
pub const VIOLATIONS_MAX: usize = 10;

thread_local! {
    /// Message of this thread's last panic, set by the panic hook.
    static LAST_PANIC: RefCell<String> = const { RefCell::new(String::new()) };
}

/// A seed that broke an invariant.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// The seed.
    pub seed: u64,
    /// The panic message, which begins with the number of the invariant.
    pub what: String,
}

impl Violation {
    /// The number of the invariant, such as `I7`, or `panic` if the product itself panicked.
    pub fn invariant(&self) -> &str {
        let numbered = |word: &&str| {
            word.strip_prefix('I')
                .is_some_and(|rest| !rest.is_empty() && rest.bytes().all(|b| b.is_ascii_digit()))
        };
        self.what.split(|c: char| !c.is_ascii_alphanumeric()).find(numbered).unwrap_or("panic")
    }
}

/// What one seed did.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Outcome {
    /// Counts of what happened.
    pub tally: Tally,
    /// A hash over every step: two runs that differ anywhere have different hashes.
    pub hash: u64,
    /// Steps of the schedule.
    pub steps: u64,
    /// Acts in the run, which a [`Plan`] can leave out.
    pub acts: u64,
}

/// Which seeds to run, and when to stop.
#[derive(Clone, Copy, Debug)]
pub struct Search {
    /// What is simulated.
    pub layer: Layer,
    /// First seed; the others follow it.
    pub first: u64,
    /// Number of seeds; `u64::MAX` for as many as the time allows.
    pub seeds: u64,
    /// Maximum duration. Seeds already running are finished.
    pub time: Option<Duration>,
    /// Threads.
    pub jobs: usize,
    /// Stop at this many violations.
    pub violations: usize,
}

/// What a search found.
#[derive(Clone, Debug, Default)]
pub struct Found {
    /// Seeds that ran to their end.
    pub seeds: u64,
    /// Seeds that ran twice, with the same result.
    pub repeated: u64,
    /// Counts over all seeds.
    pub tally: Tally,
    /// Violations, sorted by seed.
    pub violations: Vec<Violation>,
    /// Duration of the search.
    pub took: Duration,
}

/// Runs one seed and returns a broken invariant as a violation. Prints nothing.
pub fn check_seed(layer: Layer, seed: u64, plan: &Plan, trace: Option<Trace>) -> Result<Outcome, Violation> {
    keep_panics_quiet();
    catch_unwind(AssertUnwindSafe(|| layer.run(seed, plan, trace)))
        .map_err(|_| Violation { seed, what: LAST_PANIC.with_borrow(String::clone) })
}

/// Keeps panics of simulations as text instead of printing them: they are expected while searching for bugs.
fn keep_panics_quiet() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        std::panic::set_hook(Box::new(|info| {
            let payload = info.payload();
            let text = payload.downcast_ref::<String>().map(String::as_str);
            let text = text
                .or_else(|| payload.downcast_ref::<&str>().copied())
                .unwrap_or("a panic without a message");
            let at = info.location().map_or(String::new(), |at| format!(" ({}:{})", at.file(), at.line()));
            LAST_PANIC.set(format!("{text}{at}"));
        }));
    });
}

/// The trace of a seed, with its outcome or violation.
pub fn explain(layer: Layer, seed: u64, plan: &Plan) -> (Vec<TraceLine>, Result<Outcome, Violation>) {
    let trace = Trace::default();
    let outcome = check_seed(layer, seed, plan, Some(trace.clone()));
    let lines = trace.take();
    (lines, outcome)
}

impl Search {
    /// Runs the seeds. `progress` is called after each seed with the results so far.
    pub fn run(&self, progress: impl Fn(&Found) + Sync) -> Found {
        let began = Instant::now();
        let next = AtomicU64::new(self.first);
        let found = Mutex::new(Found::default());
        std::thread::scope(|scope| {
            for _ in 0..self.jobs.max(1) {
                scope.spawn(|| {
                    while !self.is_over(began, &found) {
                        let seed = next.fetch_add(1, Ordering::Relaxed);
                        if seed - self.first >= self.seeds {
                            return;
                        }
                        let outcome = check_twice(self.layer, seed);
                        let mut found = found.lock().unwrap_or_else(|poisoned| poisoned.into_inner());
                        found.note(seed, outcome);
                        found.took = began.elapsed();
                        progress(&found);
                    }
                });
            }
        });
        let mut found = found.into_inner().unwrap_or_else(|poisoned| poisoned.into_inner());
        found.took = began.elapsed();
        found.violations.sort_by_key(|violation| violation.seed);
        found
    }

    fn is_over(&self, began: Instant, found: &Mutex<Found>) -> bool {
        let found = found.lock().unwrap_or_else(|poisoned| poisoned.into_inner());
        found.violations.len() >= self.violations || self.time.is_some_and(|time| began.elapsed() >= time)
    }
}

impl Found {
    fn note(&mut self, seed: u64, outcome: Result<Outcome, Violation>) {
        self.seeds += 1;
        self.repeated += u64::from(is_repeated(seed));
        match outcome {
            Ok(outcome) => self.tally.add(&outcome.tally),
            Err(violation) => self.violations.push(violation),
        }
    }
}

fn is_repeated(seed: u64) -> bool {
    seed.is_multiple_of(REPEAT_EVERY)
}

/// I20: the same seed repeats exactly, to the last step.
fn check_twice(layer: Layer, seed: u64) -> Result<Outcome, Violation> {
    let whole = Plan::default();
    let outcome = check_seed(layer, seed, &whole, None)?;
    if is_repeated(seed) && check_seed(layer, seed, &whole, None)? != outcome {
        return Err(Violation { seed, what: "I20: a second run of the seed differed".to_owned() });
    }
    Ok(outcome)
}
