//! Plays sequences on simulated machines: the server and its commands run in this program, in virtual time.
//!
//! Each sequence has a process of its own. Tokio and the hash maps of the standard library seed their random numbers once for each
//! process, so only there can `seeded.c` answer them from the seed of the sequence.

mod events;
mod faults;
mod files;
mod network;
mod sites;

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tempfile::TempDir;

use self::sites::{ROOT, Sites};
use crate::acts::{Acts, Verb};
use crate::backend::Backend as _;
use crate::model::Promise;
use crate::print;
use crate::processes::rig::{LIBRARY, build};
use crate::reach::Reach;
use crate::world::{Terms, Trouble, World, broken};

/// The option with which this program plays one sequence for another instance of it.
pub(crate) const JOB_OPTION: &str = "--job";

/// Real time after which a sequence counts as endless.
const JOB_MAX: Duration = Duration::from_secs(600);

/// By how much `load` writes less. At its full size, it takes as long as a hundred other sequences.
const LOAD_DIVISOR: usize = 32;

/// The full size matters only beside `cramp`. There, it is used in sequences with up to this many acts, and for one of this many seeds.
const FULL_LOAD_ACTS_MAX: usize = 6;
const FULL_LOAD_SEEDS: u64 = 64;

/// Starts the processes of the sequences, and sums up their runs.
#[derive(Clone, Debug, Default)]
pub(crate) struct Simulator {
    pub(crate) plays_twice: bool,
    keeps_all: bool,
    library: Option<Arc<Result<TempDir, String>>>,
    /// The sum of all digests, which does not depend on their order.
    digest: Arc<AtomicU64>,
    virtual_ms: Arc<AtomicU64>,
}

/// What the process of a sequence is told.
#[derive(Serialize, Deserialize)]
struct Job {
    acts: String,
    seed: u64,
    terms: Terms,
    /// The real folder for the logs.
    dir: PathBuf,
    keeps_all: bool,
}

/// What it answers.
#[derive(Serialize, Deserialize)]
struct Played {
    outcome: Result<(), Trouble>,
    reach: Reach,
    digest: u64,
    time: Duration,
}

impl Simulator {
    /// Builds the library below `dir`.
    pub(crate) fn prepare(&mut self, dir: &Path, keeps_all: bool) {
        self.library = Some(Arc::new(build(dir, include_str!("simulated/seeded.c"))));
        self.keeps_all = keeps_all;
    }

    /// Says what a simulation lacks here.
    pub(crate) fn missing(&self) -> String {
        let why = self.library.as_deref().and_then(|library| library.as_ref().err());
        let library = why.map(|why| format!("no sequences that repeat here: {why}\n"));
        library.unwrap_or_default() + "acts that do nothing on simulated machines: upgrade\n"
    }

    pub(crate) fn summary(&self) -> String {
        let [digest, virtual_ms] = [&self.digest, &self.virtual_ms].map(|sum| sum.load(Ordering::Relaxed));
        let cpu =
            cpu_of_children().map(|seconds| format!(" in {seconds:.1} s of CPU time")).unwrap_or_default();
        format!("{} s of virtual time{cpu}; digest of all events: {digest:016x}\n", virtual_ms / 1000)
    }

    /// Plays a sequence. If it fails, its logs are written to `dir`.
    pub(crate) fn play(
        &self,
        (acts, seed): (&Acts, u64),
        terms: &Terms,
        dir: &Path,
        interrupted: &Arc<AtomicBool>,
        reach: &mut Reach,
    ) -> Result<(), Trouble> {
        let (acts, terms, keeps_all) = (acts.to_string(), terms.clone(), self.keeps_all);
        let mut job = Job { acts, seed, terms, dir: dir.to_owned(), keeps_all };
        let played = self.run(&job).map_err(|trouble| match interrupted.load(Ordering::Relaxed) {
            true => Trouble::Cannot("interrupted".to_owned()),
            false => trouble,
        })?;
        *reach = played.reach;
        self.digest.fetch_add(played.digest, Ordering::Relaxed);
        self.virtual_ms.fetch_add(played.time.as_millis() as u64, Ordering::Relaxed);
        if self.plays_twice && self.library().is_some() {
            job.dir.push("again");
            if self.run(&job)?.digest != played.digest {
                return broken(
                    Promise::Repeats,
                    "a second run has other events; --keep writes those of both",
                );
            }
            reach.add("sequences that a second run repeated", 1);
        }
        played.outcome
    }

    fn library(&self) -> Option<PathBuf> {
        Some(self.library.as_deref()?.as_ref().ok()?.path().join(LIBRARY))
    }

    fn run(&self, job: &Job) -> Result<Played, Trouble> {
        let output = Command::new(std::env::current_exe()?)
            .args([JOB_OPTION, &serde_json::to_string(job).map_err(std::io::Error::from)?])
            .envs(self.library().map(|library| ("LD_PRELOAD", library)))
            .env("QUORATE_LIFE_SEED", job.seed.to_string())
            .env_remove("QUORATE_TOKEN")
            .stdin(Stdio::null())
            .output()?;
        serde_json::from_slice(&output.stdout).or_else(|_| {
            let error = String::from_utf8_lossy(&output.stderr);
            broken(Promise::Repeats, format!("the simulation ended with {}:\n{error}", output.status))
        })
    }
}

/// Plays a sequence in this process, prints the result, and ends the process.
pub(crate) fn play_job(job: &str) -> ! {
    std::thread::spawn(|| {
        std::thread::sleep(JOB_MAX);
        eprintln!("it is stuck, or takes more than {} s", JOB_MAX.as_secs());
        std::process::exit(2);
    });
    let played = serde_json::from_str(job).map_err(|error| error.to_string()).and_then(|job| play(&job));
    let played = played.unwrap_or_else(|why| Played {
        outcome: Err(Trouble::Cannot(why)),
        reach: Reach::default(),
        digest: 0,
        time: Duration::ZERO,
    });
    print(&serde_json::to_string(&played).unwrap_or_default());
    std::process::exit(0)
}

fn play(job: &Job) -> Result<Played, String> {
    quorate_sim::mutants::switch_on(job.terms.mutant.unwrap_or(0))?;
    events::listen(job.keeps_all);
    let (acts, sites): (Acts, _) = (job.acts.parse()?, Rc::new(Sites::new(job.seed)));
    let world = World::new(&job.terms, sites.clone(), Path::new(ROOT), &Arc::default());
    let mut world = world.map_err(|trouble| format!("{trouble:?}"))?;
    let is_full = acts.has(&[Verb::Cramp])
        && (acts.0.len() <= FULL_LOAD_ACTS_MAX || job.seed.is_multiple_of(FULL_LOAD_SEEDS));
    world.load_divisor = if is_full { 1 } else { LOAD_DIVISOR };
    let outcome = world
        .play(&acts)
        .and_then(|()| events::first_panic().map_or(Ok(()), |panic| broken(Promise::Runs, panic)));
    if job.keeps_all || outcome.is_err() {
        events::write_logs(&job.dir).map_err(|error| format!("cannot write the logs: {error}"))?;
    }
    let played = Played {
        outcome,
        reach: std::mem::take(&mut world.reach),
        digest: events::digest(),
        time: sites.now(),
    };
    // The process ends, which is faster than ending each node.
    std::mem::forget(world);
    Ok(played)
}

/// The seconds that the processes of all sequences have computed.
fn cpu_of_children() -> Option<f64> {
    let status = std::fs::read_to_string("/proc/self/stat").ok()?;
    let ticks =
        status.rsplit_once(") ")?.1.split(' ').skip(13).take(2).map(|ticks| ticks.parse::<f64>().ok());
    // Linux always counts hundredths of a second here.
    Some(ticks.sum::<Option<f64>>()? / 100.0)
}
