//! Runs one seed, and turns the panic of a broken invariant into a violation.

use std::cell::RefCell;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Once;

use quorate_check::Violation;

use crate::layer::Layer;
use crate::plan::Plan;
use crate::tally::Tally;
use crate::trace::{Trace, TraceLine};

thread_local! {
    /// Message of this thread's last panic, set by the panic hook.
    static LAST_PANIC: RefCell<String> = const { RefCell::new(String::new()) };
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

/// Runs one seed and returns a broken invariant as a violation. Prints nothing.
pub fn check_seed(layer: Layer, seed: u64, plan: &Plan, trace: Option<Trace>) -> Result<Outcome, Violation> {
    catch(|| layer.run(seed, plan, trace))
}

/// Runs a simulation, and returns its panic as a violation.
pub(crate) fn catch<T>(simulate: impl FnOnce() -> T) -> Result<T, Violation> {
    keep_panics_quiet();
    catch_unwind(AssertUnwindSafe(simulate)).map_err(|_| violation(LAST_PANIC.take()))
}

/// The rule of a panic is the number of its invariant, such as `I7`. A panic of the product itself is named by its place.
pub(crate) fn violation(what: String) -> Violation {
    let is_number = |word: &&str| word.strip_prefix('I').is_some_and(|number| number.parse::<u8>().is_ok());
    let rule = match what.split(|c: char| !c.is_ascii_alphanumeric()).find(is_number) {
        Some(number) => number.to_owned(),
        None => format!("panic ({}", what.rsplit(" (").next().unwrap_or_default()),
    };
    Violation { rule, what }
}

/// Keeps panics of simulations as text instead of printing them: they are expected while searching for bugs.
pub fn keep_panics_quiet() {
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
