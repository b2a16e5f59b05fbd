//! The options of all checkers, and the search: plays runs on several threads, counts what happens, and reports violations.

use std::io::Write as _;
use std::process::ExitCode;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock, Mutex};
use std::time::{Duration, Instant};

use signal_hook::consts::{SIGINT, SIGTERM};

use crate::{Checker, Outcome, Run, Tally, Violation, cases, mutants};

/// The last paragraph of `--help`.
pub const EXIT_CODES: &str = "Exit code: 0 success; 1 a violation, a seeded bug that was not found, or less than the floor; 2 the search was not possible.";

/// One seed in this many is played twice, to check that it repeats exactly.
const REPEAT_EVERY: u64 = 100;

/// The rule that a seed repeats its run.
const REPEATS: &str = "Repeats";

/// Maximum number of seeds in a row that lack the acts of `--with`.
const SKIPPED_MAX: usize = 1_000_000;

const PROGRESS_EVERY: Duration = Duration::from_secs(30);

static INTERRUPTED: LazyLock<Arc<AtomicBool>> = LazyLock::new(Arc::default);

/// Which runs to play, and when to stop.
#[derive(Clone, Debug, Default, clap::Args)]
#[command(about = None, long_about = None, group = clap::ArgGroup::new("list").multiple(true))]
pub struct Options {
    /// First seed; each seed is one run
    #[arg(long, value_name = "N", default_value_t = 1)]
    pub seed: u64,
    /// Stop after N seeds
    #[arg(long, value_name = "N")]
    pub seeds: Option<u64>,
    /// Stop after M minutes; fractions are allowed [default: 1, unless --seeds, --acts or --cases is given]
    #[arg(long, value_name = "M", value_parser = minutes)]
    pub minutes: Option<Duration>,
    /// Runs at a time [default: one for each core]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u8).range(1..))]
    pub jobs: Option<u8>,
    /// Play these acts, such as "form 3, stop 2, write 1", with each seed [default: one seed]
    #[arg(long, value_name = "TEXT", conflicts_with_all = ["with", "mutants"])]
    pub acts: Option<String>,
    /// Play the fixed cases first. With --mutants: draw only for bugs without a case
    #[arg(long, group = "list")]
    pub cases: bool,
    /// Play only seeds that have all of these acts, such as on-disk,fill
    #[arg(long, value_name = "ACTS", value_delimiter = ',', conflicts_with = "mutants")]
    pub with: Vec<String>,
    /// Fail if the search has done less than the minimum for CI
    #[arg(long, conflicts_with = "mutants")]
    pub floor: bool,
    /// Continue after a violation
    #[arg(long)]
    pub go_on: bool,
    /// Leave out acts of a run that fails, as long as it breaks the same rule
    #[arg(long, conflicts_with = "mutants")]
    pub shrink: bool,
    /// Play each run twice, and compare the digests
    #[arg(long)]
    pub twice: bool,
    /// Switch on seeded bug N. With --mutants: search only for that one
    #[arg(long, value_name = "N")]
    pub mutant: Option<u32>,
    /// Search for each seeded bug: in the first seeds, then in its fixed case. The run that finds it must pass without it
    #[arg(long, group = "list")]
    pub mutants: bool,
    /// Take only every Nth fixed case, or with --mutants every Nth seeded bug, beginning with the Kth. The parts 1/N to N/N cover all
    #[arg(long, value_name = "K/N", value_parser = part, requires = "list")]
    pub part: Option<(usize, usize)>,
}

/// The result of a search.
#[derive(Clone, Debug, Default)]
pub struct SearchResult {
    /// Number of runs that were played.
    pub runs: u64,
    /// The runs that broke a rule, by seed.
    pub failures: Vec<(Run, Violation)>,
    /// The counts of all runs.
    pub tally: Tally,
    /// The sum of all digests, which does not depend on their order.
    pub digest: u64,
    /// Why runs could not be played.
    pub errors: Vec<String>,
}

/// Does what the options say: a search with the first checker, or the search for the seeded bugs of all.
pub fn main(checkers: &[&dyn Checker], options: &Options) -> ExitCode {
    for signal in [SIGINT, SIGTERM] {
        // After the first signal, the runs end and remove their processes and files. A second one ends this program at once.
        let _ = signal_hook::flag::register_conditional_shutdown(signal, 2, INTERRUPTED.clone());
        let _ = signal_hook::flag::register(signal, INTERRUPTED.clone());
    }
    let has_passed = match checkers {
        [checker, ..] if !options.mutants => search_and_report(*checker, options),
        _ => mutants::find_all(checkers, options),
    };
    has_passed.map(|has_passed| ExitCode::from(u8::from(!has_passed))).unwrap_or_else(|why| {
        eprintln!("error: {why}");
        ExitCode::from(2)
    })
}

/// Whether the user has asked the search to end.
pub fn is_interrupted() -> bool {
    INTERRUPTED.load(Ordering::Relaxed)
}

/// Prints to stdout. Unlike `print!`, does not panic when the reader (such as `head`) has closed the pipe.
pub fn print(text: &str) {
    let mut out = std::io::stdout().lock();
    let _ = out.write_all(text.as_bytes()).and_then(|()| out.flush());
}

fn search_and_report(checker: &dyn Checker, options: &Options) -> Result<bool, String> {
    if let Some(number) = options.mutant.filter(|number| mutants::all().all(|it| it.number != *number)) {
        return Err(format!("there is no seeded bug {number}; see proof/mutants.txt"));
    }
    mutants::switch_on(options.mutant.unwrap_or(0))?;
    if options.twice && !checker.is_deterministic() {
        return Err("these runs do not repeat, so --twice would compare nothing".to_owned());
    }
    options.acts.iter().try_for_each(|acts| checker.check_acts(acts))?;
    if let Some(unknown) = options.with.iter().find(|verb| !checker.has_verb(verb)) {
        return Err(format!("this checker draws no act `{unknown}`"));
    }
    let begun = Instant::now();
    let found = search(checker, options.runs(checker), options);
    let (SearchResult { runs, failures, tally, digest, errors }, time) = (&found, begun.elapsed());
    print(&checker.summary(tally));
    errors.iter().for_each(|why| print(&format!("not played: {why}\n")));
    let floor = checker.floor().iter().filter(|_| options.floor);
    let missed = Vec::from_iter(floor.filter(|(event, least)| tally.count(event) < *least));
    for (event, least) in &missed {
        print(&format!("too little: {} {event}, at least {least} required\n", tally.count(event)));
    }
    let noun = if *runs == 1 { "run" } else { "runs" };
    let (per_minute, violations) = (*runs as f64 * 60.0 / time.as_secs_f64(), failures.len());
    print(&format!(
        "{runs} {noun} in {time:.1?}, {per_minute:.0} a minute, digest {digest:016x}: {violations} violations\n"
    ));
    if violations > 0 { Ok(false) } else { found.ensure_played().map(|()| missed.is_empty()) }
}

/// Plays runs until they are used up, or one fails.
pub fn search(
    checker: &dyn Checker,
    runs: impl Iterator<Item = Run> + Send,
    options: &Options,
) -> SearchResult {
    let (runs, found) = (Mutex::new(runs), Mutex::new(SearchResult::default()));
    let last_progress = Mutex::new(Instant::now());
    let next = || {
        let is_over = is_interrupted() || !options.go_on && !found.lock().unwrap().failures.is_empty();
        if is_over { None } else { runs.lock().unwrap().next() }
    };
    let work = || {
        while let Some(run) = next() {
            let outcome = play(checker, &run, options.twice || run.seed.is_multiple_of(REPEAT_EVERY));
            let outcome = outcome.map_err(|why| format!("{why}\n  {}", run.command(checker)));
            let violation = outcome.as_ref().ok().and_then(|outcome| outcome.violation.clone());
            let progress = found.lock().unwrap().add(&run, outcome);
            if let Some(violation) = violation.filter(|_| run.is_reported) {
                let Violation { rule, what } = &violation;
                let twice = if rule == REPEATS { " --twice" } else { "" };
                print(&format!("{rule} is broken: {what}\n  {}{twice}\n\n", run.command(checker)));
                if options.shrink {
                    print(&checker.shrink(&Run { is_reported: false, ..run.clone() }, &violation));
                }
            }
            let mut last = last_progress.lock().unwrap();
            if run.is_reported && last.elapsed() > PROGRESS_EVERY {
                *last = Instant::now();
                print(&format!("{progress} runs so far\n"));
            }
        }
    };
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    std::thread::scope(|scope| {
        (0..options.jobs.map_or(cores, usize::from)).for_each(|_| _ = scope.spawn(work))
    });
    let mut found = found.into_inner().unwrap();
    found.failures.sort_by_key(|(run, _)| run.seed);
    found
}

fn play(checker: &dyn Checker, run: &Run, twice: bool) -> Result<Outcome, String> {
    let mut outcome = checker.play(run)?;
    if twice && checker.is_deterministic() && outcome.violation.is_none() {
        if checker.play(run)? != outcome {
            let what = "a second run of the seed differs".to_owned();
            outcome.violation = Some(Violation { rule: REPEATS.to_owned(), what });
        }
        outcome.tally.add("runs that were played twice", 1);
    }
    Ok(outcome)
}

impl Options {
    /// The fixed cases if they are wanted, and then the seeds.
    pub fn runs<'a>(&'a self, checker: &'a dyn Checker) -> impl Iterator<Item = Run> + Send + 'a {
        let run = |seed, acts| Run { seed, acts, mutant: self.mutant.unwrap_or(0), is_reported: true };
        let fixed = self
            .part_of(cases(checker.cases()))
            .filter(|_| self.cases)
            .map(move |(_, acts)| run(self.seed, acts.to_owned()));
        let mut all = (0..)
            .map(|offset| self.seed.wrapping_add(offset))
            .map(move |seed| run(seed, self.acts.clone().unwrap_or_else(|| checker.draw(seed))));
        let is_wanted = |run: &Run| {
            self.with.iter().all(|verb| run.acts.split(", ").any(|act| act.split(' ').next() == Some(verb)))
        };
        let drawn = std::iter::from_fn(move || all.by_ref().take(SKIPPED_MAX).find(is_wanted));
        let (seeds, minutes) = match (self.seeds, self.minutes) {
            (None, None) if self.acts.is_some() || self.cases => (self.acts.iter().count(), None),
            (None, None) => (usize::MAX, Some(Duration::from_secs(60))),
            (seeds, minutes) => (seeds.map_or(usize::MAX, |seeds| seeds as usize), minutes),
        };
        fixed.chain(within(minutes, drawn.take(seeds)))
    }

    /// The cases or seeded bugs that `--part` chooses.
    pub(crate) fn part_of<I: Iterator>(&self, all: I) -> impl Iterator<Item = I::Item> + use<I> {
        let (first, parts) = self.part.unwrap_or((1, 1));
        all.skip(first - 1).step_by(parts)
    }
}

/// Ends the runs when this time has passed since the first of them.
pub(crate) fn within(time: Option<Duration>, runs: impl Iterator<Item = Run>) -> impl Iterator<Item = Run> {
    let mut begun = None;
    runs.take_while(move |_| time.is_none_or(|time| begun.get_or_insert_with(Instant::now).elapsed() <= time))
}

impl Run {
    /// The command that plays this run again.
    pub fn command(&self, checker: &dyn Checker) -> String {
        let mutant = if self.mutant == 0 { String::new() } else { format!(" --mutant {}", self.mutant) };
        let acts =
            if self.acts.is_empty() { "--seeds 1".to_owned() } else { format!("--acts \"{}\"", self.acts) };
        format!("{}{mutant} --seed {} {acts}", checker.command(), self.seed)
    }
}

impl SearchResult {
    /// Returns the number of runs so far.
    fn add(&mut self, run: &Run, outcome: Result<Outcome, String>) -> u64 {
        match outcome {
            Ok(Outcome { violation, tally, digest }) => {
                (self.runs, self.digest) = (self.runs + 1, self.digest.wrapping_add(digest));
                self.tally.extend(tally.iter());
                self.failures.extend(violation.map(|violation| (run.clone(), violation)));
            }
            Err(why) => self.errors.push(format!("seed {}: {why}", run.seed)),
        }
        self.runs
    }

    /// A search without violations proves nothing if it was cut short, or if a run has no verdict.
    pub(crate) fn ensure_played(&self) -> Result<(), String> {
        match self.errors.first() {
            _ if is_interrupted() => Err("interrupted".to_owned()),
            None if self.runs == 0 => Err("the options choose no run".to_owned()),
            Some(why) => Err(format!("{} runs could not be played; the first was {why}", self.errors.len())),
            _ => Ok(()),
        }
    }
}

fn part(text: &str) -> Result<(usize, usize), &'static str> {
    let numbers = text.split_once('/').and_then(|(first, parts)| first.parse().ok().zip(parts.parse().ok()));
    numbers
        .filter(|(first, parts)| (1..=*parts).contains(first))
        .ok_or("write K/N with K from 1 to N, such as 2/5")
}

fn minutes(text: &str) -> Result<Duration, String> {
    let minutes: f64 = text.parse().map_err(|_| "not a number")?;
    Duration::try_from_secs_f64(minutes * 60.0).map_err(|error| error.to_string())
}
