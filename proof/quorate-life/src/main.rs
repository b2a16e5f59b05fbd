//! The command behind `cargo xtask life`: plays random sequences of what operators and machines do to whole nodes, and
//! checks what must hold.

mod acts;
mod backend;
mod changes;
mod check;
mod clients;
mod clocks;
mod damage;
mod draw;
mod faults;
mod holders;
mod http;
mod leases;
mod machine;
mod members;
mod model;
mod observe;
mod operate;
mod play;
mod processes;
mod quorum;
mod reach;
mod run;
mod setup;
mod shrink;
mod simulated;
mod store;
mod tokens;
mod world;

use std::io::Write as _;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use crate::acts::Acts;
use crate::model::Promise;
use crate::processes::Programs;
use crate::processes::rig::Rig;
use crate::run::{Search, search, search_mutants};
use crate::world::Terms;

/// The allocator of the server, which a simulation runs in this program.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const HELP: &str = "\
Usage: cargo xtask life [options]

Plays random sequences of what operators and machines do to whole nodes: real processes and real commands.

  --simulated     run nodes and commands on simulated machines, in virtual time; a seed repeats its run
  --clocks        instead, play faults of clocks on simulated nodes whose locks are always held; knows the options for seeds,
                  time and seeded bugs
  --twice         with --simulated: play each sequence twice, and compare the digests of their events
  --release       for `cargo xtask`: use optimized builds
  --minutes M     stop after M minutes (default 1); fractions allowed
  --seed N        first seed; each seed is one sequence (default: from the clock)
  --seeds N       stop after N seeds
  --acts TEXT     play only this sequence, such as \"form 3, stop 2, write 1\"
  --cases         first play the sequences of `cases.txt`, which broke a promise once
  --with ACTS     play only seeds that have all of these acts, such as on-disk,fill
  --list          print the sequences of the seeds, and play none
  --jobs N        sequences at a time (default 4)
  --binary PATH   the program (default: `quorate` next to this one)
  --older PATH    another build of it, which the act `upgrade` switches to and from
  --dir DIR       keep data and logs under DIR (default: the system's directory for temporary files)
  --go-on         search on after a violation
  --keep          keep data and logs of sequences that hold too
  --whole         do not shorten sequences that fail
  --serve-timeout S
                  seconds within which healthy nodes must serve (default: 20, and more on a busy machine)
  --waive NAME    do not check the promise Truth, HandsOver or Heals, for a build that is known to break it
  --mutant N      switch on seeded bug N in the program
  --mutants       instead, check that each seeded bug of `cases.txt` is found by its sequences; with --mutant, only that one
  --draw          with --mutants: by drawn sequences, within the time for each; prints them shortened, for `cases.txt`

Exit code: 0 success, 1 a promise was broken, 2 the run was not possible.
";

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    if arguments.iter().any(|argument| argument == "--help" || argument == "-h") {
        print(HELP);
        return ExitCode::SUCCESS;
    }
    if let [option, job] = arguments.as_slice()
        && option == simulated::JOB_OPTION
    {
        simulated::play_job(job);
    }
    let interrupted = Arc::new(AtomicBool::new(false));
    let outcome = parse(&arguments).and_then(|mut wanted| {
        if arguments.iter().any(|argument| argument == "--clocks") {
            return clocks::search(&wanted);
        }
        std::fs::create_dir_all(&wanted.dir)
            .map_err(|error| format!("cannot create {}: {error}", wanted.dir.display()))?;
        match &mut wanted.simulator {
            Some(simulator) => simulator.prepare(&wanted.dir, wanted.keeps_all),
            None => wanted.programs.rig = Arc::new(Rig::prepare(&wanted.dir)),
        }
        watch_signals(&interrupted)?;
        if wanted.mutants.is_empty() {
            search(&wanted, &interrupted)
        } else {
            search_mutants(&wanted, &interrupted)
        }
    });
    match outcome {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(message) => {
            eprintln!("life: {message}");
            ExitCode::from(2)
        }
    }
}

fn defaults() -> Result<Search, String> {
    let own = std::env::current_exe().map_err(|error| error.to_string())?;
    Ok(Search {
        programs: Programs { newer: own.with_file_name("quorate"), older: None, rig: Arc::new(Rig::none()) },
        simulator: None,
        terms: Terms { mutant: None, has_older: false, slowness: 1, serve_timeout: None, waived: Vec::new() },
        dir: std::env::temp_dir(),
        time: Duration::from_secs(60),
        first: wall_clock().as_secs(),
        seeds: None,
        with: Vec::new(),
        like: None,
        draws: false,
        cases: Vec::new(),
        mutants: Vec::new(),
        jobs: 4,
        lists: false,
        goes_on: false,
        keeps_all: false,
        shrinks: true,
        reports: true,
    })
}

fn parse(arguments: &[String]) -> Result<Search, String> {
    let mut wanted = defaults()?;
    let (mut rest, mut has_cases) = (arguments.iter(), false);
    while let Some(name) = rest.next() {
        let mut value = || rest.next().ok_or_else(|| format!("`{name}` wants a value"));
        match name.as_str() {
            "--simulated" | "--clocks" => drop(wanted.simulator.get_or_insert_default()),
            "--twice" => wanted.simulator.get_or_insert_default().plays_twice = true,
            "--draw" => wanted.draws = true,
            "--with" => wanted.with = value()?.split(',').map(str::parse).collect::<Result<_, _>>()?,
            "--serve-timeout" => {
                wanted.terms.serve_timeout = Some(Duration::from_secs(number::<u16>(name, value()?)?.into()))
            }
            "--waive" => {
                let wanted_name = value()?;
                let promise =
                    Promise::WAIVABLE.into_iter().find(|promise| format!("{promise:?}") == *wanted_name);
                wanted
                    .terms
                    .waived
                    .push(promise.ok_or_else(|| format!("`{name}` wants one of {:?}", Promise::WAIVABLE))?);
            }
            "--list" => wanted.lists = true,
            "--go-on" => wanted.goes_on = true,
            "--keep" => wanted.keeps_all = true,
            "--whole" => wanted.shrinks = false,
            "--minutes" => {
                let minutes: f64 = number(name, value()?)?;
                wanted.time =
                    Duration::try_from_secs_f64(minutes * 60.0).map_err(|error| error.to_string())?;
            }
            "--seed" => wanted.first = number(name, value()?)?,
            "--seeds" => wanted.seeds = Some(number(name, value()?)?),
            "--jobs" => wanted.jobs = number::<usize>(name, value()?)?.clamp(1, 64),
            "--acts" => {
                wanted.cases.push(value()?.parse()?);
                wanted.seeds = Some(0);
            }
            "--cases" => has_cases = true,
            "--mutants" => wanted.mutants = known_cases()?,
            "--binary" => wanted.programs.newer = PathBuf::from(value()?),
            "--older" => wanted.programs.older = Some(PathBuf::from(value()?)),
            "--dir" => wanted.dir = PathBuf::from(value()?),
            "--mutant" => wanted.terms.mutant = Some(number(name, value()?)?),
            other => return Err(format!("no option `{other}`\n\n{HELP}")),
        }
    }
    if has_cases {
        let cases = known_cases()?.into_iter().map(|(_, acts)| acts);
        wanted.cases.extend(cases.filter(|acts| wanted.simulator.is_some() || !acts.needs_virtual_time()));
        // Several seeded bugs may have the same one.
        wanted.cases.dedup();
    }
    for program in [Some(&wanted.programs.newer), wanted.programs.older.as_ref()].into_iter().flatten() {
        if !program.is_file() && wanted.simulator.is_none() {
            return Err(format!("no program at {}; build it or pass --binary", program.display()));
        }
    }
    Ok(wanted)
}

fn number<T: std::str::FromStr>(name: &str, text: &str) -> Result<T, String> {
    text.parse().map_err(|_| format!("`{name}` wants a number, not `{text}`"))
}

/// The sequences of `cases.txt`, each with the seeded bug that it finds, if there is one.
fn known_cases() -> Result<Vec<(Option<u32>, Acts)>, String> {
    let lines = include_str!("../cases.txt").lines();
    let lines = lines.filter(|line| !line.is_empty() && !line.starts_with('#'));
    let case = |line: &str| match line.split_once(": ") {
        Some((mutant, acts)) => Ok((Some(number("the seeded bug of a case", mutant)?), acts.parse()?)),
        None => Ok((None, line.parse()?)),
    };
    lines.map(case).collect()
}

/// Notes Ctrl-C and SIGTERM, so that all processes and files are removed before the program ends.
fn watch_signals(interrupted: &Arc<AtomicBool>) -> Result<(), String> {
    use tokio::signal::unix::{SignalKind, signal};
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(|error| error.to_string())?;
    let interrupted = interrupted.clone();
    let (ready, is_ready) = std::sync::mpsc::channel();
    std::thread::spawn(move || {
        runtime.block_on(async {
            let signals = signal(SignalKind::interrupt())
                .and_then(|first| Ok((first, signal(SignalKind::terminate())?)));
            let (mut interrupt, mut terminate) = match signals {
                Ok(signals) => signals,
                Err(error) => return drop(ready.send(Err(error.to_string()))),
            };
            drop(ready.send(Ok(())));
            tokio::select! {
                _ = interrupt.recv() => {}
                _ = terminate.recv() => {}
            }
            interrupted.store(true, Ordering::Relaxed);
        });
    });
    is_ready.recv().map_err(|error| error.to_string())?
}

/// The time since 1970: for the first seed, and to compare acts with logs.
pub(crate) fn wall_clock() -> Duration {
    std::time::UNIX_EPOCH.elapsed().unwrap_or_default()
}

/// Prints to stdout. Unlike `print!`, does not panic when the reader is gone.
pub(crate) fn print(text: &str) {
    let mut out = std::io::stdout().lock();
    let _ = out.write_all(text.as_bytes()).and_then(|()| out.flush());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_known_cases_can_be_played() {
        let cases = known_cases().unwrap();
        assert!(cases.len() > 10 && cases.iter().any(|(mutant, _)| mutant.is_none()));
        let edits = include_str!("../../quorate-sim/mutants.txt");
        for number in cases.iter().filter_map(|(mutant, _)| *mutant) {
            assert!(edits.contains(&format!("mutant!({number})")), "seeded bug {number} has no edit");
        }
    }

    #[test]
    fn options_are_checked() {
        let parsed = |arguments: &[&str]| {
            let arguments: Vec<String> = arguments.iter().map(|argument| (*argument).to_owned()).collect();
            parse(&arguments)
        };
        let program = std::env::current_exe().unwrap().display().to_string();
        let wanted = parsed(&["--binary", &program, "--seed", "7", "--acts", "form 3, stop 1"]).unwrap();
        assert_eq!((wanted.first, wanted.cases.len()), (7, 1));
        for (arguments, part) in [
            (&["--binary", "/no/such/program"][..], "no program at"),
            (&["--seed", "x"], "wants a number"),
            (&["--acts"], "wants a value"),
            (&["--with", "fill,jump"], "no act `jump`"),
            (&["--waive", "Kept"], "wants one of"),
            (&["--jump"], "no option"),
        ] {
            let error = parsed(arguments).err().unwrap();
            assert!(error.contains(part), "{error}");
        }
    }
}
