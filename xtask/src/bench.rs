//! `cargo xtask bench`: compares Quorate with other libraries, side by side on this machine.
//!
//! The programs that are measured are in `bench/`, which is not part of the workspace. Each measurement is a process of
//! its own. Ours and theirs run in turns, so that other load on the machine affects both.

mod groups;
mod measure;
mod plot;
mod tables;

use std::path::{Path, PathBuf};
use std::process::Command;

use measure::{Run, Spread};

/// Compare the speed with that of other libraries
///
/// Runs Quorate and its peers in turns, and prints for each comparison a line `ratio NAME VALUE`: our operations a second divided by
/// theirs, higher is better. Close other programs first. `docs/reference/performance.md` has the method.
#[derive(clap::Args)]
#[command(after_help = help())]
pub(crate) struct Options {
    /// Five pairs of half a second instead of eleven of one, three pairs for servers; counts fewer instructions, and leaves out how
    /// the speed changes with more nodes, a longer log, many groups or tables
    #[arg(long)]
    quick: bool,
    /// One comparison, such as library, or one of its lines, such as library/64
    #[arg(long, value_name = "NAME")]
    only: Option<String>,
    /// Data on each of the three nodes of groups/disk/size [default: 10240, or 1024 with --quick]
    #[arg(long, value_name = "MIB")]
    data_mib: Option<u64>,
}

/// A comparison with one peer. It has a line for each size.
struct Comparison {
    name: &'static str,
    /// What is counted.
    about: &'static str,
    /// Names of subjects in `bench/src/main.rs`, or in `bench/src/servers/main.rs`.
    ours: &'static str,
    theirs: &'static str,
    /// Numbers of clients, or of entries in a batch.
    sizes: &'static [u64],
    kind: Kind,
}

/// What a comparison takes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    /// A second for each run.
    Short,
    /// Server processes, which take seconds to start. Valgrind does not see them.
    Servers,
    /// How the speed changes with the size of something else. Takes minutes, so `--quick` leaves it out.
    Growth,
}

const CLIENTS: &[u64] = &[1, 64, 256, 1024, 4096];

/// The most important one first.
#[rustfmt::skip]
const COMPARISONS: &[Comparison] = &[
    Comparison { name: "pipelined", ours: "quorate-pipelined", theirs: "openraft-pipelined", sizes: &[1024, 4096], kind: Kind::Short,
        about: "writes of one client to three nodes in one process, stores in memory, by writes in flight" },
    Comparison { name: "library", ours: "quorate", theirs: "openraft-0.10", sizes: CLIENTS, kind: Kind::Short,
        about: "writes to the same nodes, by number of clients that wait for each write" },
    Comparison { name: "library-0.9", ours: "quorate", theirs: "openraft-0.9", sizes: CLIENTS, kind: Kind::Short,
        about: "the same beside openraft 0.9" },
    Comparison { name: "v09", ours: "quorate-v09", theirs: "openraft-0.9", sizes: CLIENTS, kind: Kind::Short,
        about: "one program for openraft 0.9, on quorate-v09 and on openraft" },
    Comparison { name: "reads-index", ours: "quorate-index", theirs: "openraft-index", sizes: &[1, 64, 1024], kind: Kind::Short,
        about: "linearizable reads at the leader of the same nodes, confirmed by a quorum, by number of clients" },
    Comparison { name: "reads-lease", ours: "quorate-lease", theirs: "openraft-lease", sizes: &[1, 64, 1024], kind: Kind::Short,
        about: "the same reads under the leader's lease" },
    Comparison { name: "reads-local", ours: "quorate-local", theirs: "openraft-local", sizes: &[1, 64, 1024], kind: Kind::Short,
        about: "the same with get_local_read_linearizer" },
    Comparison { name: "reads-relaxed", ours: "quorate-relaxed", theirs: "openraft-relaxed", sizes: &[64, 1024], kind: Kind::Short,
        about: "the same with relaxed reads; each twentieth operation is a write" },
    Comparison { name: "core", ours: "quorate-core", theirs: "omnipaxos", sizes: &[1, 64, 1024], kind: Kind::Short,
        about: "the protocol alone on one thread, by proposals in flight, beside OmniPaxos" },
    Comparison { name: "core-raft-rs", ours: "quorate-core", theirs: "raft-rs", sizes: &[1, 64, 1024], kind: Kind::Short,
        about: "the same beside raft-rs" },
    Comparison { name: "log", ours: "quorate-log", theirs: "plain-file", sizes: &[1, 16, 256], kind: Kind::Short,
        about: "durable entries of 256 bytes, by entries in a batch; plain-file: a loop of write and fdatasync" },
    Comparison { name: "log-tikv", ours: "quorate-log", theirs: "raft-engine", sizes: &[1, 16, 256], kind: Kind::Short,
        about: "the same beside TiKV's raft-engine" },
    Comparison { name: "log-groups", ours: "quorate-shared", theirs: "raft-engine-1k", sizes: &[1, 16, 256], kind: Kind::Short,
        about: "the same for 1,000 groups, which take turns with one entry each" },
    Comparison { name: "log-thread", ours: "quorate-log", theirs: "raft-engine-thread", sizes: &[1, 16, 256], kind: Kind::Short,
        about: "as log-tikv, but raft-engine also writes on a second thread" },
    Comparison { name: "cluster", ours: "quorate-puts", theirs: "etcd-puts", sizes: &[1, 64, 256], kind: Kind::Servers,
        about: "durable puts of 256 bytes to three server processes, by number of clients with a connection each" },
    Comparison { name: "cluster-reads", ours: "quorate-reads", theirs: "etcd-reads", sizes: &[1, 64, 256], kind: Kind::Servers,
        about: "linearizable reads of 256 bytes from the same servers" },
    Comparison { name: "cluster-large", ours: "quorate-large", theirs: "etcd-large", sizes: &[16], kind: Kind::Servers,
        about: "puts of 100 kB to the same servers" },
    Comparison { name: "disk", ours: "disk-puts", theirs: "etcd-puts", sizes: &[1, 64, 256], kind: Kind::Servers,
        about: "as cluster, with our state on disk" },
    Comparison { name: "disk-reads", ours: "disk-reads", theirs: "etcd-reads", sizes: &[1, 64, 256], kind: Kind::Servers,
        about: "as cluster-reads, with our state on disk" },
    Comparison { name: "batched", ours: "batched-puts", theirs: "etcd-one-puts", sizes: &[64, 256], kind: Kind::Servers,
        about: "as cluster, by number of tasks that share one client; ours joins their requests into batches" },
    Comparison { name: "batched-reads", ours: "batched-reads", theirs: "etcd-one-reads", sizes: &[64, 256], kind: Kind::Servers,
        about: "the same for reads" },
    Comparison { name: "failover", ours: "quorate-killed", theirs: "etcd-killed", sizes: &[3], kind: Kind::Servers,
        about: "the pause in writes when the leader of three servers is killed; 50 a second mean 20 ms" },
    Comparison { name: "frozen", ours: "quorate-frozen", theirs: "etcd-frozen", sizes: &[3], kind: Kind::Servers,
        about: "the same when it falls silent" },
    Comparison { name: "nodes", ours: "quorate-nodes", theirs: "openraft-nodes", sizes: &[3, 5, 7], kind: Kind::Growth,
        about: "64 clients of the library, by number of nodes" },
    Comparison { name: "down", ours: "quorate-down", theirs: "openraft-down", sizes: &[0, 1, 2], kind: Kind::Growth,
        about: "64 clients of five nodes, by number of nodes that are down" },
    Comparison { name: "slow", ours: "quorate-slow", theirs: "openraft-slow", sizes: &[1, 10, 100], kind: Kind::Growth,
        about: "64 clients of three nodes, by milliseconds that one follower takes for each request" },
    Comparison { name: "long", ours: "quorate-long", theirs: "openraft-long", sizes: &[10_000, 1_000_000, 10_000_000], kind: Kind::Growth,
        about: "64 clients of three nodes, by entries that the log had before" },
];

/// The programs in `bench/` that run one subject at a time.
const LIBRARIES: &str = "quorate-bench";
const SERVERS: &str = "quorate-bench-servers";

/// Programs and their arguments that measure Quorate alone, and print a sentence.
const FIGURES: &[(&str, &str)] =
    &[(SERVERS, "idle"), (LIBRARIES, "in-flight"), (SERVERS, "snapshot"), (SERVERS, "growth")];

/// How to measure.
struct Bench {
    program: PathBuf,
    /// Where the programs run. The logs write to its disk.
    folder: PathBuf,
    quick: bool,
    valgrind: bool,
    etcd: bool,
}

/// The result of one line of a comparison.
struct Line {
    name: String,
    /// The ratio of each pair.
    ratio: Spread,
}

/// Runs the comparisons, prints the results and draws them.
pub(crate) fn run(Options { quick, only, data_mib }: Options) -> Result<bool, String> {
    let only = only.as_deref();
    let wanted: Vec<(&Comparison, Vec<u64>)> = COMPARISONS
        .iter()
        .map(|comparison| (comparison, comparison.sizes_of(only)))
        .filter(|(comparison, _)| !quick || only.is_some() || comparison.kind != Kind::Growth)
        .filter(|(_, sizes)| !sizes.is_empty())
        .collect();
    let parts = groups::selected(only.unwrap_or(if quick { "" } else { "groups" }));
    let table_sizes = tables::selected(only.unwrap_or(if quick { "" } else { "tables" }));
    if wanted.is_empty() && parts.is_empty() && table_sizes.is_empty() {
        return Err(format!("no comparison `{}`\n\n{}", only.unwrap_or_default(), help()));
    }
    let kinds = Vec::from_iter(wanted.iter().map(|(comparison, _)| comparison.kind));
    let bench = Bench::build(quick, &kinds, &parts, !table_sizes.is_empty())?;
    let machine = machine();
    crate::print(&format!("{machine}\n"))?;
    let mut lines = Vec::new();
    for (comparison, sizes) in wanted {
        if comparison.kind == Kind::Servers && !bench.etcd {
            let name = comparison.name;
            crate::print(&format!("\n{name}: skipped, etcd is not installed (Debian: etcd-server)\n"))?;
            continue;
        }
        let header = measure::header(comparison.kind == Kind::Servers);
        crate::print(&format!("\n{}: {}\n{header}", comparison.name, comparison.about))?;
        for (position, size) in sizes.into_iter().enumerate() {
            lines.push(bench.compare(comparison, size, position == 0)?);
        }
    }
    if !quick && only.is_none() && bench.etcd {
        crate::print("\n")?;
        for (name, figure) in FIGURES {
            let mut program = Command::new(bench.program.with_file_name(name));
            program.arg(figure);
            crate::print(&bench.output(program)?.0)?;
        }
    }
    // The plot does not depend on these, and must not be lost if the disk is too small for them.
    let measured =
        tables::run(&bench, &table_sizes).and_then(|()| groups::run(&bench, &parts, data_mib)).map(|()| true);
    if lines.is_empty() {
        return measured;
    }
    let file = bench.folder.join("bench.svg");
    std::fs::write(&file, plot::draw(&machine, &lines))
        .map_err(|error| format!("cannot write {}: {error}", file.display()))?;
    crate::print(&format!("\nplot: {}\n", file.display())).and(measured)
}

fn help() -> String {
    let names = COMPARISONS.iter().map(|each| format!("  {:<13} {}\n", each.name, each.about));
    format!("Comparisons:\n{}{}{}", names.collect::<String>(), tables::HELP, groups::HELP)
}

impl Comparison {
    fn line(&self, size: u64) -> String {
        format!("{}/{size}", self.name)
    }

    /// The sizes that `--only` selects.
    fn sizes_of(&self, only: Option<&str>) -> Vec<u64> {
        let wanted = |size: &u64| only.is_none_or(|only| only == self.name || only == self.line(*size));
        self.sizes.iter().copied().filter(wanted).collect()
    }
}

impl Bench {
    fn build(quick: bool, kinds: &[Kind], parts: &[groups::Part], has_tables: bool) -> Result<Self, String> {
        eprintln!("building the benchmarks, which takes minutes the first time");
        let installed = |name| Command::new(name).arg("--version").output().is_ok();
        let (valgrind, etcd) = (installed("valgrind"), installed("etcd"));
        let has_libraries = kinds.iter().any(|kind| *kind != Kind::Servers);
        let has_servers = etcd && kinds.contains(&Kind::Servers);
        if has_libraries || parts.iter().any(|part| part.own_program().is_none()) {
            build_programs("libraries", &[LIBRARIES])?;
        }

        // A build of their own, because hiqlite and `libraries` need different features of openraft.
        let mut programs: Vec<&str> = parts.iter().filter_map(groups::Part::own_program).collect();
        programs.dedup();
        programs.extend(has_tables.then_some("quorate-bench-tables"));
        let mut features = vec![if has_tables { "tables" } else { "fleet" }];
        if has_servers {
            features.push("cluster");
            programs.extend([SERVERS, "quorate-bench-server"]);
        }
        if !programs.is_empty() {
            build_programs(&features.join(","), &programs)?;
        }

        if has_libraries && !valgrind {
            eprintln!("valgrind is not installed: instructions are not counted");
        }
        let folder = crate::target()?;
        Ok(Self { program: folder.join("release").join(LIBRARIES), folder, quick, valgrind, etcd })
    }

    /// Measures one line of a comparison, and prints it.
    fn compare(&self, comparison: &Comparison, size: u64, first: bool) -> Result<Line, String> {
        let (pairs, seconds) = match (self.quick, comparison.kind) {
            (true, Kind::Short) => (5, "0.5"),
            (false, Kind::Short) => (11, "1"),
            (true, Kind::Servers) | (_, Kind::Growth) => (3, "1"),
            (false, Kind::Servers) => (5, "3"),
        };
        let (mut ours, mut theirs) = (Vec::new(), Vec::new());
        for pair in 0..pairs {
            let run = |subject| self.run(comparison.kind, subject, size, seconds);
            // Change the order with each pair: the second of both may find a warmer or a slower machine.
            if pair % 2 == 0 {
                ours.push(run(comparison.ours)?);
                theirs.push(run(comparison.theirs)?);
            } else {
                theirs.push(run(comparison.theirs)?);
                ours.push(run(comparison.ours)?);
            }
        }
        let ratios = ours.iter().zip(&theirs).map(|(ours, theirs)| ours.rate() / theirs.rate()).collect();
        let ratio = Spread::of(ratios).ok_or("no pairs were measured")?;
        let name = comparison.line(size);
        let mut text = format!("ratio {name} {:.2}\n", ratio.median);
        for (subject, runs) in [(comparison.ours, &ours), (comparison.theirs, &theirs)] {
            // Valgrind takes seconds for each, and minutes for the warm-up of `raft-engine` with many groups.
            let count = self.valgrind && comparison.kind == Kind::Short && (first || !self.quick);
            let instructions = if count { Some(self.instructions(subject, size)?) } else { None };
            text.push_str(&measure::row(subject, runs, instructions));
        }
        crate::print(&text)?;
        Ok(Line { name, ratio })
    }

    fn run(&self, kind: Kind, subject: &str, size: u64, seconds: &str) -> Result<Run, String> {
        let program = if kind == Kind::Servers { SERVERS } else { LIBRARIES };
        let mut command = Command::new(self.program.with_file_name(program));
        command.args([subject, &size.to_string(), "--seconds", seconds]);
        Run::parse(&self.output(command)?.0)
    }

    /// Instructions of one operation. A short run is subtracted from a longer one, which removes the start.
    fn instructions(&self, subject: &str, size: u64) -> Result<f64, String> {
        let short = 250 * size.min(16);
        let count = |operations: u64| {
            let mut command = Command::new("valgrind");
            command.args(["--tool=callgrind", "--callgrind-out-file=/dev/null"]).arg(&self.program);
            command.args([subject, &size.to_string(), "--operations", &operations.to_string()]);
            let (stdout, stderr) = self.output(command)?;
            Ok::<_, String>((Run::parse(&stdout)?.operations, measure::collected(&stderr)?))
        };
        let (few, start) = count(short)?;
        let (many, all) = count(4 * short)?;
        Ok((all - start) / (many - few))
    }

    /// Runs a program, and returns what it wrote to stdout and stderr.
    fn output(&self, mut command: Command) -> Result<(String, String), String> {
        let output = command
            .current_dir(&self.folder)
            .output()
            .map_err(|error| format!("cannot run {command:?}: {error}"))?;
        let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
        if !output.status.success() {
            return Err(format!("{command:?} failed: {stderr}"));
        }
        Ok((String::from_utf8_lossy(&output.stdout).into_owned(), stderr))
    }
}

fn build_programs(features: &str, programs: &[&str]) -> Result<(), String> {
    let mut build = crate::cargo("build", &Path::new(&crate::repo::top()?).join("bench"))?;
    build.args(["--release", "--no-default-features", "--features", features]);
    for program in programs {
        build.arg("--bin").arg(program);
    }
    if !build.status().is_ok_and(|status| status.success()) {
        return Err(format!("cannot build {}", programs.join(", ")));
    }
    Ok(())
}

/// One line with the date, the revision, the processor and the load. Parts that this system does not tell are left out.
fn machine() -> String {
    let date = Command::new("date").arg("+%Y-%m-%d").output().ok();
    let date = date.map(|output| String::from_utf8_lossy(&output.stdout).trim().to_owned());
    let revision = crate::repo::git(&["describe", "--always", "--dirty"]).ok();
    let revision = revision.map(|revision| format!("revision {}", revision.trim()));
    let processor = std::fs::read_to_string("/proc/cpuinfo").ok().and_then(|text| {
        let line = text.lines().find(|line| line.starts_with("model name"))?;
        Some(line.split_once(':')?.1.trim().to_owned())
    });
    let cores = std::thread::available_parallelism().ok().map(|cores| format!("{cores} cores"));
    let load = std::fs::read_to_string("/proc/loadavg").ok();
    let load = load.and_then(|text| Some(format!("load {} before the start", text.split(' ').next()?)));
    [date, revision, processor, cores, load].into_iter().flatten().collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_selects_a_comparison_or_a_line() {
        let selected = |only| COMPARISONS.iter().map(|each| each.sizes_of(only).len()).collect::<Vec<_>>();
        let all = selected(None).into_iter().sum::<usize>();
        assert_eq!(selected(Some("library")).into_iter().sum::<usize>(), CLIENTS.len());
        assert_eq!(selected(Some("library-0.9/64")).into_iter().sum::<usize>(), 1);
        assert_eq!(selected(Some("lib")), vec![0; COMPARISONS.len()]);
        assert!(all > CLIENTS.len());
        assert_eq!(["tables", "tables/64", "library"].map(|only| tables::selected(only).len()), [3, 1, 0]);
    }
}
