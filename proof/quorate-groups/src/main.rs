//! The command behind `cargo xtask groups`: plays faults and changes on simulated nodes with many groups, and checks what must hold.

mod acts;
mod backups;
mod checks;
mod clients;
mod cluster;
mod disks;
mod draw;
mod ledger;
mod members;
mod model;
mod overload;
mod play;
mod program;
mod record;
mod recovery;
mod search;

use std::io::Write as _;
use std::process::ExitCode;
use std::str::FromStr;
use std::time::Duration;

use crate::acts::Acts;
use crate::search::Search;

const HELP: &str = "\
Usage: cargo xtask groups [options]

Plays random sequences of faults and changes on simulated nodes with many groups. A seed repeats its run.

  --release     for `cargo xtask`: use an optimized build
  --seed N      first seed; each seed is one sequence (default 1)
  --seeds N     stop after N seeds
  --minutes M   stop after M minutes (default: 1, without --seeds); fractions allowed
  --acts TEXT   play only this sequence, such as \"form 3, create 1 123, kill 2, serve\"
  --cases       first play the sequences of `cases.txt` that have no seeded bug
  --floor       fail if the sequences have not reached each basic situation
  --jobs N      sequences at a time (default 2)
  --go-on       search on after a violation
  --shrink      leave out acts of a sequence that fails, as long as it breaks the same promise
  --twice       play each sequence twice, and compare the digests
  --verbose     print each act and call, and the log lines that QUORATE_LOG chooses
  --mutant N    switch on seeded bug N
  --mutants     instead, check that each seeded bug of `cases.txt` is found by its sequence; with --mutant, only that one
  --draw        with --mutants: by drawn sequences

Exit code: 0 success, 1 a promise was broken, 2 the run was not possible.
";

#[derive(Debug, Default)]
struct Options {
    first: u64,
    seeds: usize,
    time: Duration,
    /// Fixed sequences, each with the seeded bug that it finds, if there is one.
    cases: Vec<(Option<u32>, Acts)>,
    jobs: usize,
    mutant: u32,
    tries_mutants: bool,
    draws: bool,
    has_floor: bool,
    goes_on: bool,
    shrinks: bool,
    plays_twice: bool,
    is_verbose: bool,
}

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let outcome = match arguments.as_slice() {
        [option, job] if option == search::JOB_OPTION => search::play_job(job),
        _ if arguments.iter().any(|argument| argument == "--help" || argument == "-h") => {
            print(HELP);
            Ok(true)
        }
        _ => parse(&arguments).and_then(|options| {
            search::switch_on(options.mutant.max(options.tries_mutants.into()))?;
            let run = if options.tries_mutants { Search::run_mutants } else { Search::run };
            Ok(run(&Search::new(options)))
        }),
    };
    match outcome {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(message) => {
            eprintln!("groups: {message}");
            ExitCode::from(2)
        }
    }
}

fn parse(arguments: &[String]) -> Result<Options, String> {
    let mut options = Options { first: 1, jobs: 2, ..Options::default() };
    let (mut rest, mut seeds, mut minutes) = (arguments.iter(), None, None);
    while let Some(name) = rest.next() {
        let mut value = || rest.next().ok_or_else(|| format!("`{name}` wants a value"));
        match name.as_str() {
            "--seed" => options.first = number::<u32>(name, value()?)?.into(),
            "--seeds" => seeds = Some(number(name, value()?)?),
            "--minutes" => minutes = Some(number::<f64>(name, value()?)?),
            "--acts" => {
                options.cases.push((None, value()?.parse()?));
                seeds = Some(0);
            }
            "--cases" => options.cases.extend(cases()?.into_iter().filter(|(mutant, _)| mutant.is_none())),
            "--floor" => options.has_floor = true,
            "--jobs" => options.jobs = number::<usize>(name, value()?)?.clamp(1, 64),
            "--go-on" => options.goes_on = true,
            "--shrink" => options.shrinks = true,
            "--twice" => options.plays_twice = true,
            "--verbose" => options.is_verbose = true,
            "--mutant" => options.mutant = number(name, value()?)?,
            "--mutants" => (options.tries_mutants, options.cases) = (true, cases()?),
            "--draw" => options.draws = true,
            other => return Err(format!("no option `{other}`\n\n{HELP}")),
        }
    }
    options.seeds = seeds.unwrap_or(usize::MAX);
    options.time = match minutes.or(seeds.is_none().then_some(1.0)) {
        Some(minutes) => Duration::try_from_secs_f64(minutes * 60.0).map_err(|error| error.to_string())?,
        None => Duration::MAX,
    };
    Ok(options)
}

fn number<T: FromStr>(name: &str, text: &str) -> Result<T, String> {
    text.parse().map_err(|_| format!("`{name}` wants a number, not `{text}`"))
}

fn cases() -> Result<Vec<(Option<u32>, Acts)>, String> {
    let lines =
        include_str!("../cases.txt").lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
    let case = |line: &str| match line.split_once(": ") {
        Some((mutant, acts)) => Ok((Some(number("the seeded bug of a case", mutant)?), acts.parse()?)),
        None => Ok((None, line.parse()?)),
    };
    lines.map(case).collect()
}

/// Prints to stdout. Unlike `print!`, does not panic when the reader is gone.
fn print(text: &str) {
    let mut out = std::io::stdout().lock();
    let _ = out.write_all(text.as_bytes()).and_then(|()| out.flush());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_seeded_bug_of_a_case_has_an_edit() {
        let edits = include_str!("../../quorate-sim/mutants.txt");
        for number in cases().unwrap().iter().filter_map(|(mutant, _)| *mutant) {
            assert!(edits.contains(&format!("mutant!({number})")), "seeded bug {number} has no edit");
        }
    }

    #[test]
    fn a_number_of_seeds_has_no_time_limit() {
        let parsed = |text: &str| parse(&text.split(' ').map(str::to_owned).collect::<Vec<_>>());
        assert_eq!(parsed("--seeds 3").unwrap().time, Duration::MAX);
        assert_eq!(parsed("--seed 3").unwrap().time, Duration::from_secs(60));
        assert!(parsed("--seeds x").unwrap_err().contains("wants a number"));
    }
}
