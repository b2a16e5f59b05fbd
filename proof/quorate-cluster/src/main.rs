//! The command behind `cargo xtask cluster`: plays faults and operations on whole clusters, and checks what they promise.

mod acts;
mod clocks;
mod divergence;
mod faults;
mod fleet;
mod preload;
mod progress;
mod promise;
mod server;
mod simulation;
mod tables;

use std::path::PathBuf;
use std::process::ExitCode;

use clap::Parser;
use quorate_check::runner::{self, EXIT_CODES, Options, print};
use quorate_check::shrink::shrink;
use quorate_check::{Checker, Outcome, Run, Tally, Violation};

use crate::acts::Workload;
use crate::preload::Library;
use crate::server::{Programs, notebook};

/// The allocator of the server, which a simulation runs in this program.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Maximum runs to shrink a sequence.
const SHRINK_RUNS_MAX: u64 = 80;

/// Plays random sequences of faults and operations on whole clusters. On simulated machines, a seed repeats its run.
#[derive(Parser)]
#[command(bin_name = "cargo xtask cluster", after_help = EXIT_CODES)]
struct Arguments {
    /// What the nodes run
    workload: Workload,
    /// Run the nodes as real processes, instead of on simulated machines
    #[arg(long)]
    processes: bool,
    /// The server program [default: `quorate` next to this program]
    #[arg(long, value_name = "PATH", requires = "processes")]
    binary: Option<PathBuf>,
    /// Another build of it, which the act `upgrade` switches to and from
    #[arg(long, value_name = "PATH", requires = "processes")]
    older: Option<PathBuf>,
    /// Print each act and request of a simulation, and the log lines; QUORATE_LOG adds more of them
    #[arg(long, conflicts_with = "processes")]
    verbose: bool,
    /// Begin each sequence of `fleet` with `on-disk`, also the fixed cases
    #[arg(long, conflicts_with_all = ["processes", "measure"])]
    on_disk: bool,
    /// Draw only fleets of 10 to 30 nodes
    #[arg(long, conflicts_with_all = ["processes", "measure", "acts"])]
    large: bool,
    /// Use the build of the tests, which needs no further build and runs slower
    #[arg(long, conflicts_with = "release")]
    debug: bool,
    /// Use fully optimized builds, which check fewer invariants
    #[arg(long)]
    release: bool,
    /// Instead of a search, print the messages, bytes and CPU time of the nodes of a fleet of this size
    #[arg(long, num_args = 2, value_names = ["NODES", "GROUPS"], action = clap::ArgAction::Set, conflicts_with = "processes")]
    measure: Vec<u64>,
    /// The run that this process plays for another one
    #[arg(long, hide = true)]
    job: Option<String>,
    #[command(flatten)]
    options: Options,
}

struct Cluster {
    workload: Workload,
    backend: Backend,
    /// The options that choose the programs, for the command that repeats a run.
    flags: String,
    draws_large_fleets: bool,
}

enum Backend {
    /// With the library that makes a seed repeat its run, if that can be built.
    Simulated(Option<Library>),
    Processes(Programs),
}

fn main() -> ExitCode {
    if let Ok(workload) = std::env::var(notebook::VARIABLE) {
        return if workload == Workload::Service.name() {
            notebook::service::<0>().main()
        } else {
            notebook::fleet().main()
        };
    }
    let Arguments {
        workload,
        processes,
        binary,
        older,
        verbose,
        job,
        options,
        release,
        measure,
        on_disk,
        large,
        debug,
    } = Arguments::parse();
    if (on_disk || large) && workload != Workload::Fleet {
        return error("only the workload `fleet` has --on-disk and --large".to_owned());
    }
    if let [nodes, groups] = measure[..] {
        return match workload {
            Workload::Fleet => {
                fleet::measure(nodes, groups, options.seed).map_or_else(error, |()| ExitCode::SUCCESS)
            }
            _ => error("only the workload `fleet` has --measure".to_owned()),
        };
    }
    if let Some(job) = job {
        simulation::play_job(&job, verbose, |run, tally| match workload {
            Workload::Fleet if on_disk => {
                fleet::simulate(&Run { acts: format!("on-disk, {}", run.acts), ..run.clone() }, tally)
            }
            Workload::Fleet => fleet::simulate(run, tally),
            Workload::Clocks => clocks::simulate(run, tally),
            Workload::Tables => tables::simulate_one_group(run, tally),
            Workload::TablesFleet => tables::simulate_fleet(run, tally),
            _ => server::simulate(workload, run, tally),
        });
    }
    let switches =
        [(processes, " --processes"), (debug, " --debug"), (release, " --release"), (on_disk, " --on-disk")]
            .into_iter()
            .filter(|(is_on, _)| *is_on);
    let paths = [("binary", &binary), ("older", &older)].into_iter().filter_map(|(name, path)| {
        Some(format!(" --{name} '{}'", path.as_ref()?.display().to_string().replace('\'', r"'\''")))
    });
    let flags = switches.map(|(_, flag)| flag.to_owned()).chain(paths).collect();
    let backend = match (processes, workload) {
        (true, _) if workload == Workload::Fleet || workload.draws_while_running() => {
            Err("this workload has no real processes; `service-fleet` has".to_owned())
        }
        (true, _) => Programs::prepare(workload, binary, older).map(Backend::Processes),
        (false, _) => match Library::build(include_str!("simulation/seeded.c")) {
            Err(why) => skip("seeds that repeat", &why).map(|()| Backend::Simulated(None)),
            library => Ok(Backend::Simulated(library.ok())),
        },
    };
    match backend {
        Ok(backend) => {
            runner::main(&[&Cluster { workload, backend, flags, draws_large_fleets: large }], &options)
        }
        Err(why) => error(why),
    }
}

fn error(why: String) -> ExitCode {
    eprintln!("error: {why}");
    ExitCode::from(2)
}

/// Says that this system lacks something. In CI, that is an error.
fn skip(what: &str, why: &str) -> Result<(), String> {
    let text = format!("no {what} here: {why}");
    if std::env::var_os("QUORATE_NO_SKIPS").is_some() {
        return Err(text);
    }
    print(&format!("{text}\n"));
    Ok(())
}

impl Cluster {
    fn is_simulated(&self) -> bool {
        matches!(self.backend, Backend::Simulated(_))
    }
}

impl Checker for Cluster {
    fn name(&self) -> String {
        self.workload.name()
    }

    fn command(&self) -> String {
        format!("cargo xtask cluster {}{}", self.workload.name(), self.flags)
    }

    fn draw(&self, seed: u64) -> String {
        match self.workload {
            Workload::Fleet => fleet::draw(seed, self.draws_large_fleets).to_string(),
            workload if workload.draws_while_running() => String::new(),
            _ => server::draw(self.workload, seed).to_string(),
        }
    }

    fn check_acts(&self, acts: &str) -> Result<(), String> {
        match self.workload {
            workload if workload.draws_while_running() => {
                Err("this workload draws its acts while it runs, and takes none".to_owned())
            }
            workload => workload.parse(acts).map(drop),
        }
    }

    fn has_verb(&self, name: &str) -> bool {
        self.workload.verb(name).is_some()
    }

    fn play(&self, run: &Run) -> Result<Outcome, String> {
        match &self.backend {
            Backend::Simulated(seeded) => simulation::spawn_job(run, seeded.as_ref()),
            Backend::Processes(programs) => programs.play(run),
        }
    }

    fn shrink(&self, run: &Run, violation: &Violation) -> String {
        let with = |acts: &[&str]| Run { acts: acts.join(", "), ..run.clone() };
        let acts =
            shrink(run.acts.split_terminator(',').map(str::trim).collect(), SHRINK_RUNS_MAX, |kept, _| {
                // Without `form`, the acts cannot be played.
                let again = self.play(&with(&kept)).ok()?.violation?;
                (again.rule == violation.rule).then_some(kept)
            });
        format!("in short:\n  {}\n\n", with(&acts).command(self))
    }

    fn cases(&self) -> &'static str {
        match self.workload {
            Workload::Server => include_str!("../cases/server.txt"),
            Workload::Service => include_str!("../cases/service.txt"),
            Workload::Fleet => include_str!("../cases/fleet.txt"),
            Workload::ServiceFleet => include_str!("../cases/service-fleet.txt"),
            Workload::Clocks | Workload::Tables | Workload::TablesFleet => "",
        }
    }

    fn floor(&self) -> &'static [(&'static str, u64)] {
        match self.workload {
            Workload::Server if self.is_simulated() => server::FLOOR,
            Workload::Service if self.is_simulated() => server::SERVICE_FLOOR,
            Workload::Server | Workload::Service | Workload::ServiceFleet => server::SHORT_FLOOR,
            Workload::Fleet => fleet::FLOOR,
            Workload::Clocks => &[("locks taken", 100)],
            Workload::Tables | Workload::TablesFleet => tables::FLOOR,
        }
    }

    fn runs_per_mutant(&self) -> u64 {
        if self.is_simulated() { 1000 } else { 20 }
    }

    fn is_deterministic(&self) -> bool {
        matches!(self.backend, Backend::Simulated(Some(_)))
    }

    fn summary(&self, tally: &Tally) -> String {
        let count = |verb: acts::Verb| format!("{} {}", verb.name(), tally.count(verb.name()));
        let acts = Vec::from_iter(self.workload.verbs().map(count));
        let mut events = Tally::default();
        events.extend(tally.iter().filter(|(name, _)| !self.has_verb(name) && !name.contains(" + ")));
        let lines = String::from_iter(acts.chunks(8).map(|line| format!("  {}\n", line.join(", "))));
        // A tally leaves out zeros, but this one is a result.
        let is_zero = self.is_simulated() && tally.count("needless elections") == 0;
        let zero = if is_zero { format!("{:>12}  needless elections\n", 0) } else { String::new() };
        match self.workload {
            Workload::Server => {
                format!("acts with an effect:\n{lines}{events}{zero}{}", server::pairs_met(tally))
            }
            workload if workload.draws_while_running() => events.to_string(),
            _ => format!("acts:\n{lines}{events}{zero}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use quorate_check::{cases, mutants};

    use super::*;

    #[test]
    fn each_case_can_be_played_and_names_seeded_bugs_of_its_workload() {
        for workload in [Workload::Server, Workload::Service, Workload::ServiceFleet, Workload::Fleet] {
            let backend = Backend::Simulated(None);
            let cluster = Cluster { workload, backend, flags: String::new(), draws_large_fleets: false };
            for (numbers, acts) in cases(cluster.cases()) {
                assert_eq!(workload.parse(acts).map(|acts| acts.to_string()).as_deref(), Ok(acts));
                let own = mutants::all().filter(|it| it.checkers.contains(&&*cluster.name()));
                assert_eq!(own.filter(|it| numbers.contains(&it.number)).count(), numbers.len(), "{acts}");
            }
        }
    }
}
