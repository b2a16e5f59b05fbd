//! The runner, with a checker whose runs fail as the test says.

use std::collections::BTreeSet;
use std::process::ExitCode;
use std::sync::Mutex;

use clap::Parser;
use quorate_check::runner::{self, Options};
use quorate_check::shrink::shrink;
use quorate_check::{Checker, Outcome, Run, Violation, mutants};

/// Has the seeded bugs of the checker `clocks`, which begin with 306.
struct Scripted {
    play: fn(&Run, u64) -> Result<Outcome, String>,
    played: Mutex<Vec<Run>>,
}

#[derive(Parser)]
struct Arguments {
    #[command(flatten)]
    options: Options,
}

impl Checker for Scripted {
    fn name(&self) -> String {
        "clocks".to_owned()
    }

    fn command(&self) -> String {
        "check".to_owned()
    }

    fn draw(&self, seed: u64) -> String {
        if seed.is_multiple_of(3) { "form 3, fill 1" } else { "form 3, fill-all" }.to_owned()
    }

    fn check_acts(&self, _: &str) -> Result<(), String> {
        Ok(())
    }

    fn has_verb(&self, verb: &str) -> bool {
        verb != "jump"
    }

    fn play(&self, run: &Run) -> Result<Outcome, String> {
        let mut played = self.played.lock().unwrap();
        played.push(run.clone());
        (self.play)(run, played.len() as u64)
    }

    fn shrink(&self, _: &Run, _: &Violation) -> String {
        String::new()
    }

    fn cases(&self) -> &'static str {
        "# Why.\nform 1\n\n306 310: form 2"
    }

    fn floor(&self) -> &'static [(&'static str, u64)] {
        &[("writes", 3)]
    }

    fn runs_per_mutant(&self) -> u64 {
        5
    }
}

fn outcome(fails: bool) -> Result<Outcome, String> {
    let violation = fails.then(|| Violation { rule: "Lasts".to_owned(), what: String::new() });
    let mut outcome = Outcome { violation, ..Outcome::default() };
    outcome.tally.add("writes", 1);
    Ok(outcome)
}

/// Returns the exit code, and the runs.
fn run(arguments: &str, play: fn(&Run, u64) -> Result<Outcome, String>) -> (u8, Vec<Run>) {
    let arguments = Arguments::parse_from(["check", "--jobs=1"].into_iter().chain(arguments.split(' ')));
    let checker = Scripted { play, played: Mutex::default() };
    let code = runner::main(&[&checker], &arguments.options);
    ((0..3).find(|it| ExitCode::from(*it) == code).unwrap(), checker.played.into_inner().unwrap())
}

fn seeds((code, runs): (u8, Vec<Run>)) -> (u8, Vec<u64>) {
    (code, runs.iter().map(|run| run.seed).collect())
}

#[test]
fn options_choose_the_runs() {
    let passes = |_: &Run, _| outcome(false);
    assert_eq!(seeds(run("--seed 7 --seeds 3", passes)), (0, vec![7, 8, 9]));
    assert_eq!(seeds(run("--with fill --seeds 2", passes)), (0, vec![3, 6]));
    assert_eq!(seeds(run("--with jump", passes)), (2, vec![]));
    assert_eq!(seeds(run("--acts x --seed 4", passes)), (0, vec![4]));
    let acts = Vec::from_iter(run("--cases --seeds 1", passes).1.into_iter().map(|run| run.acts));
    assert_eq!(acts, ["form 1", "form 2", "form 3, fill-all"]);
}

#[test]
fn a_violation_ends_the_search_unless_it_should_go_on() {
    assert_eq!(seeds(run("--seeds 3", |run, _| outcome(run.seed == 2))), (1, vec![1, 2]));
    assert_eq!(seeds(run("--seeds 3 --go-on", |run, _| outcome(run.seed == 2))), (1, vec![1, 2, 3]));
}

#[test]
fn a_search_that_proves_nothing_fails() {
    assert_eq!(run("--seeds 3 --floor", |_, _| outcome(false)).0, 0);
    assert_eq!(run("--seeds 2 --floor", |_, _| outcome(false)).0, 1);
    assert_eq!(run("--seeds 0", |_, _| outcome(false)).0, 2);
    assert_eq!(
        run("--seeds 99", |run, _| if run.seed == 2 { Err("busy".into()) } else { outcome(false) }).0,
        2
    );
}

#[test]
fn a_seed_must_repeat_its_run() {
    let differs = |_: &Run, digest| Ok(Outcome { digest, ..Outcome::default() });
    assert_eq!(seeds(run("--seed 99 --seeds 3", differs)), (1, vec![99, 100, 100]));
    assert_eq!(run("--seeds 1 --twice", differs).0, 1);
}

#[test]
fn a_seeded_bug_is_found_only_by_a_run_that_passes_without_it() {
    let one = "--mutants --mutant 306";
    assert_eq!(seeds(run(one, |run, _| outcome(run.mutant == 306 && run.seed == 2))), (0, vec![1, 2, 2]));
    assert_eq!(run(one, |run, _| outcome(run.seed == 2)).0, 1);
    assert_eq!(run(one, |_, _| outcome(false)).0, 1);
    let by_case = |run: &Run, _| outcome(run.mutant == 306 && run.acts == "form 2");
    assert_eq!(seeds(run(one, by_case)), (0, vec![1, 2, 3, 4, 5, 1, 1]));
    assert_eq!(seeds(run("--mutants --mutant 306 --cases", by_case)), (0, vec![1, 1]));
    assert_eq!(run("--mutants --mutant 1", by_case).0, 2);
}

#[test]
fn a_seeded_bug_must_break_the_oracle_that_it_names() {
    let breaks_lasts = |run: &Run, _| outcome(run.mutant > 0);
    assert_eq!(run("--mutants --cases --mutant 306", breaks_lasts).0, 0);
    assert_eq!(seeds(run("--mutants --cases --mutant 315", breaks_lasts)), (1, vec![1, 2, 3, 4, 5]));
}

#[test]
fn above_the_core_and_the_log_an_oracle_has_at_most_three_seeded_bugs() {
    for checker in ["library", "server", "service", "fleet", "clocks"] {
        let own = Vec::from_iter(mutants::all().filter(|mutant| mutant.checkers.contains(&checker)));
        for mutant in &own {
            let count = own.iter().filter(|other| other.oracle == mutant.oracle).count();
            assert!(mutant.oracle.is_some() && count <= 3, "{mutant:?}");
        }
    }
}

#[test]
fn the_parts_have_each_seeded_bug_once() {
    let own = mutants::all().filter(|mutant| mutant.checkers.contains(&"clocks"));
    let part =
        |part| run(&format!("--mutants --seeds 1 --part {part}/3"), |run, _| outcome(run.mutant > 0)).1;
    let mut found = Vec::from_iter((1..=3).flat_map(part).map(|run| run.mutant).filter(|it| *it > 0));
    found.sort_unstable();
    assert_eq!(found, Vec::from_iter(BTreeSet::from_iter(own.map(|mutant| mutant.number))));
}

#[test]
fn a_part_divides_the_cases_and_not_the_seeds() {
    let acts =
        |options| Vec::from_iter(run(options, |_, _| outcome(false)).1.into_iter().map(|run| run.acts));
    assert_eq!(acts("--cases --part 1/2"), ["form 1"]);
    assert_eq!(acts("--cases --part 2/2 --seeds 1"), ["form 2", "form 3, fill-all"]);
    for wrong in ["--cases --part 0/2", "--cases --part 3/2", "--cases --part 1/0", "--part 1/2"] {
        assert!(Arguments::try_parse_from(format!("check {wrong}").split(' ')).is_err(), "{wrong}");
    }
}

#[test]
fn the_list_has_exactly_the_bugs_of_the_edits() {
    let edits = include_str!("../../mutants.txt").split("mutant!(").skip(1);
    let edited = BTreeSet::from_iter(edits.filter_map(|rest| rest.split(')').next()?.parse().ok()));
    assert_eq!(BTreeSet::from_iter(mutants::all().map(|mutant| mutant.number)), edited);
    let known = [
        "core",
        "exhaustive",
        "library",
        "storage",
        "server",
        "service",
        "fleet",
        "clocks",
        "tables",
        "tables-fleet",
        "core-tests",
        "log-tests",
        "tables-tests",
    ];
    let mut seen = BTreeSet::new();
    for mutant in mutants::all() {
        let is_new =
            |checker: &&str| known.contains(checker) && seen.insert((mutant.number, checker.to_string()));
        assert!(!mutant.checkers.is_empty() && mutant.checkers.iter().all(is_new), "{mutant:?}");
    }
}

#[test]
fn shrinking_keeps_only_the_acts_that_matter() {
    let (all, mut runs) = (Vec::from_iter(0..1000), 0);
    let mut fails = |kept: Vec<u32>, _: &[u32]| {
        runs += 1;
        [100, 250, 700].iter().all(|act| kept.contains(act)).then_some(kept)
    };
    assert_eq!(shrink(all.clone(), 1000, &mut fails), [100, 250, 700]);
    assert_eq!(shrink(all, 2, &mut fails).len(), 1000);
    assert!(runs < 200, "{runs}");
}
