//! Seeded bugs show that a checker can find violations. `proof/mutants.txt` lists them, with the edits that put them into a copy of
//! the product.

use std::time::Instant;

use crate::runner::{Options, SearchResult, print, search, within};
use crate::{Checker, Run, Violation, cases};

/// The list, and the edits.
const LIST: &str = include_str!("../../mutants.txt");

/// Maximum seeds with which a fixed case is played. Many cases depend on the moment of a crash.
const CASE_SEEDS_MAX: usize = 20;

/// The stages of the search for a seeded bug. Only the first one shows that the ordinary search, with its scenarios, finds it.
const STAGES: [&str; 2] = ["seed", "its case, with seed"];

/// A seeded bug.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Mutant {
    /// The number of its `mutant!(…)` in the edits.
    pub number: u32,
    /// The names of the checkers that must find it.
    pub checkers: Vec<&'static str>,
    /// The oracle that it shows to work. The bugs of the core and of the storage name none, and may break any.
    pub oracle: Option<&'static str>,
    /// What it does wrong.
    pub what: &'static str,
}

/// All seeded bugs.
pub fn all() -> impl Iterator<Item = Mutant> {
    LIST.lines().take_while(|line| !line.starts_with("=== ")).filter_map(|line| {
        let (head, rest) = line.split_once(": ")?;
        let (oracle, what) = match rest.split_once(": ") {
            Some((oracle, what)) if !oracle.contains(' ') => (Some(oracle), what),
            _ => (None, rest),
        };
        let mut words = head.split(' ');
        Some(Mutant { number: words.next()?.parse().ok()?, checkers: words.collect(), oracle, what })
    })
}

/// Switches on the bug with this number in this process; 0 is none.
///
/// # Errors
/// The build has no seeded bugs.
pub fn switch_on(number: u32) -> Result<(), String> {
    if number == 0 { Ok(()) } else { Err("this build has no seeded bugs; see `cargo xtask`".to_owned()) }
}

/// Searches for the chosen bugs of each checker, and prints a table. Returns whether all were found.
pub(crate) fn find_all(checkers: &[&dyn Checker], options: &Options) -> Result<bool, String> {
    let is_chosen = |mutant: &Mutant| options.mutant.is_none_or(|only| only == mutant.number);
    let of = |checker: &dyn Checker| {
        all().filter(|it| it.checkers.contains(&&*checker.name())).collect::<Vec<_>>()
    };
    let pairs = checkers.iter().flat_map(|checker| of(*checker).into_iter().map(move |it| (*checker, it)));
    let chosen = Vec::from_iter(options.part_of(pairs.filter(|(_, mutant)| is_chosen(mutant))));
    if chosen.is_empty() {
        let place = if options.part.is_some() { "in this part" } else { "for this checker" };
        return Err(format!("there is no such seeded bug {place}"));
    }
    print(
        "| bug | what it does | checker | breaks | found by | runs | seconds |\n|--:|---|---|---|---|--:|--:|\n",
    );
    let mut by_stage = [0; STAGES.len()];
    for (checker, mutant @ Mutant { number, what, .. }) in &chosen {
        let (begun, mut runs) = (Instant::now(), 0);
        let (rule, by) = match find(*checker, mutant, options, &mut runs)? {
            None => (String::new(), "**NOT FOUND**".to_owned()),
            // The product itself is broken then, and the violation says nothing about the seeded bug.
            Some((run, _, _)) if checker.play(&Run { mutant: 0, ..run.clone() })?.violation.is_some() => {
                (String::new(), format!("**FAILS WITHOUT IT:** {}", run.command(*checker)))
            }
            Some((run, violation, stage)) => {
                by_stage[stage] += 1;
                (violation.rule, format!("{} {}", STAGES[stage], run.seed))
            }
        };
        let (name, seconds) = (checker.name(), begun.elapsed().as_secs_f64());
        print(&format!("| {number} | {what} | {name} | {rule} | {by} | {runs} | {seconds:.1} |\n"));
    }
    let ([drawn, fixed], found) = (by_stage, by_stage.iter().sum::<usize>());
    print(&format!("\n{found} of {} found: {drawn} by drawing, {fixed} by a fixed case\n", chosen.len()));
    Ok(found == chosen.len())
}

/// Returns the first run that fails with a bug, and its place in [`STAGES`].
///
/// The fixed case must break the oracle that the bug names. For a bug without a case, a drawn run must.
fn find(
    checker: &dyn Checker,
    &Mutant { number: mutant, oracle, .. }: &Mutant,
    options: &Options,
    played: &mut u64,
) -> Result<Option<(Run, Violation, usize)>, String> {
    let own = cases(checker.cases()).filter(|(mutants, _)| mutants.contains(&mutant));
    let own = Vec::from_iter(own.map(|(_, acts)| acts));
    let run = |seed, acts| Run { seed, acts, mutant, is_reported: false };
    let seeds = || (0..).map(|offset| options.seed.wrapping_add(offset));
    let draws =
        if options.cases && !own.is_empty() { 0 } else { options.seeds.unwrap_or(checker.runs_per_mutant()) };
    let drawn = seeds().take(draws as usize).map(|seed| run(seed, checker.draw(seed)));
    let fixed = seeds()
        .take(CASE_SEEDS_MAX)
        .flat_map(|seed| own.iter().map(move |acts| run(seed, (*acts).to_owned())));
    let stages: [Box<dyn Iterator<Item = Run> + Send>; STAGES.len()] =
        [Box::new(within(options.minutes, drawn)), Box::new(fixed)];
    let (options, mut errors) = (Options { go_on: false, ..options.clone() }, Vec::new());
    for (stage, mut runs) in stages.into_iter().enumerate() {
        let required = if stage > 0 || own.is_empty() { oracle } else { None };
        let counts = |violation: &Violation| required.is_none_or(|oracle| violation.rule == oracle);
        loop {
            let result = search(checker, &mut runs, &options);
            *played += result.runs;
            errors.extend(result.errors);
            if result.failures.is_empty() {
                break;
            }
            if let Some((run, violation)) =
                result.failures.into_iter().find(|(_, violation)| counts(violation))
            {
                return Ok(Some((run, violation, stage)));
            }
        }
    }
    SearchResult { runs: *played, errors, ..SearchResult::default() }.ensure_played().map(|()| None)
}
