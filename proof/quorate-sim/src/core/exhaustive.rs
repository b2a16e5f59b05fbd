//! Bounded exhaustive search: all schedules of a scripted situation with up to k deviations from its default schedule.
//!
//! Each step is a [script](crate::core::script) command, so the path to a violation is a script. `EXHAUSTIVE.md` is the manual.

mod situation;
mod state;

use std::collections::BTreeMap;

use quorate_check::{Checker, Outcome, Run, Violation};

use self::situation::Situation;
use self::state::SearchState;
use crate::core::{Adv, Ids, Std, script};
use crate::run;

/// Maximum fingerprints of one search, about 500 MB. Further states are searched each time that they are reached.
const FINGERPRINTS_MAX: usize = 16_000_000;
/// Maximum commands of one schedule.
const COMMANDS_MAX: usize = 2_000;

const STATES: &str = "states visited";
const FINGERPRINTS: &str = "distinct idle states";
const COMPLETED: &str = "schedules played to the recovery";
const MERGED: &str = "schedules that reached a known state";

/// The checker. A run searches one situation with one kind of leader ids; its seed only numbers these pairs.
#[derive(Clone, Copy, Debug, Default)]
pub struct Exhaustive {
    /// Maximum deviations in a schedule. With `None`, each situation has its own bound.
    pub deviations: Option<u8>,
}

impl Exhaustive {
    /// The number of seeds that cover all situations.
    pub fn runs() -> u64 {
        Situation::names().len() as u64
    }
}

impl Checker for Exhaustive {
    fn name(&self) -> String {
        "exhaustive".to_owned()
    }

    fn command(&self) -> String {
        let bound = self.deviations.map(|bound| format!(" --deviations {bound}"));
        format!("cargo xtask sim --exhaustive{}", bound.unwrap_or_default())
    }

    fn draw(&self, seed: u64) -> String {
        Situation::names().swap_remove((seed.wrapping_sub(1) % Self::runs()) as usize)
    }

    fn check_acts(&self, acts: &str) -> Result<(), String> {
        Situation::named(acts).map(drop)
    }

    fn play(&self, run: &Run) -> Result<Outcome, String> {
        quorate_check::mutants::switch_on(run.mutant)?;
        let situation = Situation::named(&run.acts)?;
        let outcome = search(&situation, self.deviations.unwrap_or(situation.deviations), true);
        if quorate_check::runner::is_interrupted() { Err("interrupted".to_owned()) } else { Ok(outcome) }
    }

    fn shrink(&self, _: &Run, _: &Violation) -> String {
        "no schedule with fewer deviations fails\n".to_owned()
    }

    fn floor(&self) -> &'static [(&'static str, u64)] {
        &[(STATES, 500_000), (FINGERPRINTS, 20_000), (COMPLETED, 10_000)]
    }

    fn runs_per_mutant(&self) -> u64 {
        Self::runs()
    }
}

/// Raises the bound step by step, so that a counterexample has the fewest deviations. The counts are those of the last bound.
fn search(situation: &Situation, deviations_max: u8, merges: bool) -> Outcome {
    let mut outcome = Outcome::default();
    for deviations in 0..=deviations_max {
        let mut search = Search { merges, ..Search::default() };
        let result = run::catch(|| match situation.is_adv {
            true => search.start::<Adv>(situation, deviations),
            false => search.start::<Std>(situation, deviations),
        });
        outcome = search.outcome();
        if let Err(violation) = result {
            outcome.violation = Some(search.counterexample(violation, deviations));
            break;
        }
    }
    outcome
}

/// A depth-first search with one bound.
#[derive(Default)]
struct Search {
    /// The commands that lead to the current state.
    path: Vec<String>,
    /// The fingerprint of each idle state, with the most deviations that were left when it was reached.
    visited: BTreeMap<u128, u8>,
    /// Whether a schedule ends at a known state. Only a test turns this off.
    merges: bool,
    states: u64,
    completed: u64,
    merged: u64,
}

impl Search {
    fn start<L: Ids>(&mut self, situation: &Situation, deviations: u8) {
        let state = SearchState::<L>::new(situation, &mut self.path);
        self.explore(state, deviations);
    }

    /// Follows the default schedule from `state`, and tries each deviation before each of its steps.
    fn explore<L: Ids>(&mut self, mut state: SearchState<L>, deviations: u8) {
        // A fingerprint costs as much as dozens of steps. Schedules converge when the messages in flight are delivered, so only idle
        // states get one. After the last deviation, only the first of them does: a match would save just one schedule.
        let mut compares = true;
        while !quorate_check::runner::is_interrupted() {
            self.states += 1;
            if self.path.len() >= COMMANDS_MAX {
                // A storm of messages fails in this command, so that it also fails in the replay.
                state.run("stabilize", &mut self.path);
                panic!("a schedule has more than {COMMANDS_MAX} commands; shorten the situation");
            }
            if compares && state.is_idle() {
                if self.is_known(state.fingerprint(), deviations) && self.merges {
                    self.merged += 1;
                    return;
                }
                compares = deviations > 0;
            }
            if deviations > 0 {
                let length = self.path.len();
                for step in state.deviations() {
                    let mut branch = state.clone();
                    self.path.push("# deviation".to_owned());
                    branch.take(&step, &mut self.path);
                    self.explore(branch, deviations - 1);
                    self.path.truncate(length);
                }
            }
            let Some(step) = state.default_step() else {
                self.completed += 1;
                return state.run("recover", &mut self.path);
            };
            state.take(&step, &mut self.path);
        }
    }

    /// Records a state. It is known only if it was reached with at least as many deviations left; otherwise it has new successors now.
    fn is_known(&mut self, fingerprint: u128, deviations: u8) -> bool {
        let is_known = self.visited.get(&fingerprint).is_some_and(|left| *left >= deviations);
        if !is_known && self.visited.len() < FINGERPRINTS_MAX {
            self.visited.insert(fingerprint, deviations);
        }
        is_known
    }

    fn outcome(&self) -> Outcome {
        let digest = self.visited.keys().fold(0, |digest, fingerprint| digest ^ *fingerprint as u64);
        let mut outcome = Outcome { digest, ..Outcome::default() };
        outcome.tally.extend([
            (STATES, self.states),
            (FINGERPRINTS, self.visited.len() as u64),
            (COMPLETED, self.completed),
            (MERGED, self.merged),
        ]);
        outcome
    }

    /// Adds the path to a violation, and checks that it replays on a new cluster.
    fn counterexample(&self, violation: Violation, deviations: u8) -> Violation {
        let text = self.path.join("\n");
        let replays = script::check(&text).is_ok() && script::replay(&text).1.as_ref() == Err(&violation);
        let note = if replays { "Replay: cargo xtask sim --replay < FILE" } else { "IT DOES NOT REPLAY." };
        let what = format!("{}\n\n# Deviations: {deviations}. {note}\n{text}\n----\n", violation.what);
        Violation { what, ..violation }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SETUP: &str = "add-nodes 3\ninit 1 (1,2,3)\nstabilize\ncrash 1\npass 400\nsearch 2\n";

    #[test]
    fn a_counterexample_has_the_fewest_deviations_and_replays() {
        let text = format!("{SETUP}may drop $link\ncampaign 2\ncampaign 2\nexpect leader=2");
        let situation = Situation::parse(&text, true);
        assert_eq!(search(&situation, 1, true).violation, None);
        let found = search(&situation, 3, true).violation.unwrap();
        let (what, script) = found.what.split_once("\n\n").unwrap();
        assert_eq!(script.matches("# deviation\ndrop").count(), 2, "{script}");
        assert_eq!(script::replay(script).1.unwrap_err().what, what);
    }

    #[test]
    fn merging_schedules_loses_no_state() {
        let text = format!("{SETUP}may reorder\nmay drop $link\ncampaign 2\npropose 2");
        let [merged, whole] = [true, false].map(|merges| search(&Situation::parse(&text, false), 2, merges));
        assert_eq!((merged.violation, merged.digest), (None, whole.digest));
        assert!(merged.tally.count(STATES) < whole.tally.count(STATES));
    }

    #[test]
    fn a_state_is_searched_again_with_more_deviations_left() {
        let mut search = Search::default();
        assert_eq!([0, 0, 1, 0, 1].map(|left| search.is_known(7, left)), [false, true, false, true, true]);
    }

    #[test]
    fn small_differences_change_the_fingerprint() {
        let situation = Situation::parse(SETUP, false);
        let commands =
            ["heal", "unreachable 2->1", "unreachable 3->1", "cut 2->3", "hang 2", "pass 1", "clock 2 1"];
        let fingerprints = commands.map(|command| {
            let mut state = SearchState::<Std>::new(&situation, &mut Vec::new());
            state.run(command, &mut Vec::new());
            state.fingerprint()
        });
        assert_eq!(std::collections::BTreeSet::from(fingerprints).len(), commands.len());
    }
}
