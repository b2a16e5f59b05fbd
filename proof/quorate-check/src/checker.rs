//! The interface between the runner and a checker.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

/// A randomized test of one part of the product. Several threads call it at once.
pub trait Checker: Sync {
    /// Its name in `proof/mutants.txt`.
    fn name(&self) -> String;

    /// The command that starts it, for reports.
    fn command(&self) -> String;

    /// The acts of a seed, separated by commas. Empty if the checker draws them while it plays.
    fn draw(&self, _seed: u64) -> String {
        String::new()
    }

    /// Checks the acts of `--acts` before the search.
    ///
    /// # Errors
    /// They cannot be played.
    fn check_acts(&self, _acts: &str) -> Result<(), String> {
        Err("this checker draws its acts while it plays, and takes none".to_owned())
    }

    /// Whether its sequences have acts with this first word.
    fn has_verb(&self, _verb: &str) -> bool {
        false
    }

    /// Plays one run.
    ///
    /// # Errors
    /// The run is not possible, which says nothing about the product: its acts are invalid, or a port is taken.
    fn play(&self, run: &Run) -> Result<Outcome, String>;

    /// Describes the smallest part of a failing run that breaks the same rule.
    fn shrink(&self, run: &Run, violation: &Violation) -> String;

    /// Its fixed cases, in the format of [`cases`].
    fn cases(&self) -> &'static str {
        ""
    }

    /// The minimum counts of a search with `--floor`. Without them, a search could pass because nothing happened.
    fn floor(&self) -> &'static [(&'static str, u64)];

    /// The number of drawn runs after which a seeded bug counts as not found.
    fn runs_per_mutant(&self) -> u64;

    /// Whether a seed repeats its run exactly.
    fn is_deterministic(&self) -> bool {
        true
    }

    /// The counts of a search, as text.
    fn summary(&self, tally: &Tally) -> String {
        tally.to_string()
    }
}

/// The input of one run.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Run {
    /// Decides everything that the acts leave open.
    pub seed: u64,
    /// Drawn from the seed, or those of a fixed case.
    pub acts: String,
    /// The seeded bug that is switched on; 0 is none.
    pub mutant: u32,
    /// Whether a violation will be printed. Only then are its logs worth keeping.
    pub is_reported: bool,
}

/// The result of one run.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Outcome {
    /// The first rule that was broken.
    pub violation: Option<Violation>,
    /// What happened.
    pub tally: Tally,
    /// A hash of all events. Two runs that differ anywhere have different digests.
    pub digest: u64,
}

/// A broken invariant or promise.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Violation {
    /// Its name, such as `I7` or `Linearizable`.
    pub rule: String,
    /// What was expected, and what was seen.
    pub what: String,
}

/// How often each event has happened. A search that never reaches a situation says nothing about it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tally(BTreeMap<String, u64>);

impl Tally {
    /// Counts an event.
    pub fn add(&mut self, event: &str, count: u64) {
        if count > 0 {
            *self.0.entry(event.to_owned()).or_default() += count;
        }
    }

    /// The count of an event.
    pub fn count(&self, event: &str) -> u64 {
        self.0.get(event).copied().unwrap_or(0)
    }

    /// The events that have happened, by name.
    pub fn iter(&self) -> impl Iterator<Item = (&str, u64)> {
        self.0.iter().map(|(event, count)| (event.as_str(), *count))
    }
}

impl<'a> Extend<(&'a str, u64)> for Tally {
    fn extend<I: IntoIterator<Item = (&'a str, u64)>>(&mut self, counts: I) {
        counts.into_iter().for_each(|(event, count)| self.add(event, count));
    }
}

impl fmt::Display for Tally {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.iter().try_for_each(|(event, count)| writeln!(f, "{count:>12}  {event}"))
    }
}

/// Parses fixed cases: one on each line, and comments after `#`. Numbers before a colon are the seeded bugs that the case finds.
pub fn cases(text: &str) -> impl Iterator<Item = (Vec<u32>, &str)> {
    text.lines().filter(|line| !line.is_empty() && !line.starts_with('#')).map(|line| {
        let (mutants, acts) = line.split_once(": ").unwrap_or(("", line));
        let number = |number: &str| number.parse().unwrap_or_else(|_| panic!("no seeded bug: {line}"));
        (mutants.split_whitespace().map(number).collect(), acts)
    })
}
