//! Keeps simulated code repeatable: time, random numbers, disk, network and threads must come from the traits that the
//! simulator implements, never from the operating system.

use super::{Findings, Rule};
use crate::paths::NamedPath;
use crate::repo::Repo;
use crate::source::Source;

/// The code that the simulator runs: folders ending in `/`, and single files. Tests in them are ignored.
const ZONES: &[&str] = &[
    "crates/quorate-core/src/",
    "crates/quorate/src/",
    "crates/quorate-rt/src/",
    "crates/quorate-log/src/",
    "crates/quorate-grpc/src/append.rs",
    "crates/quorate-grpc/src/codec.rs",
    "crates/quorate-grpc/src/snapshot.rs",
    "crates/quorate-grpc/src/testing.rs",
    "crates/quorate-node/src/state/",
    "crates/quorate-node/src/types/member.rs",
    "crates/quorate-server/src/access.rs",
    "crates/quorate-server/src/machine.rs",
    "crates/quorate-server/src/rules.rs",
    "crates/quorate-server/src/snapshot.rs",
    "crates/quorate-server/src/watch.rs",
    "crates/quorate-service/src/access.rs",
    "proof/quorate-sim/src/",
];

/// More code that runs on simulated machines. It may use tokio.
const NODES: &[&str] = &["crates/quorate-grpc/src/", "crates/quorate-node/src/"];

/// Paths that leave the simulation, and what to use instead.
const FORBIDDEN: &[(&str, &str)] = &[
    ("std::time::Instant", "use the runtime's `Instant`"),
    ("std::time::SystemTime", "the wall clock differs between runs"),
    ("std::time::UNIX_EPOCH", "the wall clock differs between runs"),
    ("chrono", "the wall clock differs between runs"),
    ("rand::rng", "use the runtime's `thread_rng`"),
    ("rand::random", "use the runtime's `thread_rng`"),
    ("rand::thread_rng", "use the runtime's `thread_rng`"),
    ("rand::rngs::ThreadRng", "use the runtime's `thread_rng`"),
    ("rand::rngs::SysRng", "use the runtime's `thread_rng`"),
    ("std::fs", "use a `Directory`"),
    ("std::os", "use a `Directory`"),
    ("rustix", "use a `Directory`"),
    ("std::net", "use a `RaftNetworkFactory`"),
    ("std::thread", "use the runtime's tasks and blocking calls"),
    ("std::process", "the process differs between runs"),
    ("std::env", "a run may depend only on its seed"),
    ("tokio", "use the runtime's tasks and timers"),
    ("quorate_rt_tokio", "the application chooses the runtime"),
];

/// The paths of the wall clock.
const WALL_CLOCK: &[&str] = &["std::time::SystemTime", "std::time::UNIX_EPOCH", "chrono"];

/// Files that may name the wall clock: to display it, to create unique names, or for the times of files, certificates and clusters.
const WALL_CLOCK_READERS: &[&str] = &[
    "crates/quorate/src/metrics/instant.rs",
    "crates/quorate-node/src/site.rs",
    "crates/quorate-node/src/site/host.rs",
    "crates/quorate-node/src/types/time.rs",
    "crates/quorate-node/src/site/real.rs",
    "crates/quorate-node/src/site/simulated/clocks.rs",
    "crates/quorate-node/src/site/simulated/machine.rs",
    "crates/quorate-node/src/site/simulated/process.rs",
    "crates/quorate-node/src/tls.rs",
    "crates/quorate-service/src/backups.rs",
    "crates/quorate-service/src/cli/traces.rs",
    "openraft/quorate-legacy/src/network_v1/sender.rs",
    "proof/quorate-chaos/src/main.rs",
    "proof/quorate-groups/src/record.rs",
    "proof/quorate-life/src/main.rs",
    "proof/quorate-life/src/simulated/events.rs",
];

/// Harmless exceptions from `FORBIDDEN`: channels and locks, and a function whose result depends only on the seed.
const HARMLESS: &[&str] = &[
    "tokio::sync",
    "quorate_rt_tokio::TokioMpsc",
    "quorate_rt_tokio::TokioMutex",
    "quorate_rt_tokio::TokioOneshot",
    "quorate_rt_tokio::TokioWatch",
    "std::thread::panicking",
];

/// Names that must not occur in any path.
const UNORDERED: &[&str] = &["HashMap", "HashSet", "RandomState"];

/// A place that may use some forbidden names.
struct Exception {
    /// A file, or a folder ending in `/`.
    place: &'static str,
    /// The allowed names; all if empty.
    names: &'static [&'static str],
    #[cfg_attr(not(test), expect(dead_code, reason = "documentation for readers of the table"))]
    why: &'static str,
}

const EXCEPTIONS: &[Exception] = &[
    Exception {
        place: "crates/quorate/src/testing/",
        names: &[],
        why: "test suites that open real files and sockets, and never run in the simulator",
    },
    Exception {
        place: "crates/quorate-rt/src/testing/",
        names: &[],
        why: "the test suite for runtimes checks real threads and clocks",
    },
    Exception {
        place: "crates/quorate/src/metrics/instant.rs",
        names: &["std::time::SystemTime", "chrono"],
        why: "metrics show the wall clock when they are sent or printed; no decision depends on it",
    },
    Exception {
        place: "crates/quorate/src/types/node.rs",
        names: &["HashMap"],
        why: "the contract accepts nodes in a `HashMap`; they are sorted by id first",
    },
    Exception {
        place: "crates/quorate/src/lib.rs",
        names: &["quorate_rt_tokio"],
        why: "re-exports the name for applications",
    },
    Exception {
        place: "crates/quorate/src/type_config.rs",
        names: &["quorate_rt_tokio"],
        why: "re-exports the name for applications",
    },
    Exception {
        place: "crates/quorate/src/type_config/async_runtime.rs",
        names: &["quorate_rt_tokio"],
        why: "re-exports the name for applications",
    },
    Exception {
        place: "crates/quorate-rt/src/blocking.rs",
        names: &["std::thread"],
        why: "the default for blocking calls, which the simulated runtime replaces",
    },
    Exception {
        place: "crates/quorate-rt/src/task_local.rs",
        names: &["std::thread"],
        why: "a slot per thread stores the value while its task is polled; no thread is started",
    },
    Exception {
        place: "crates/quorate-rt/src/instant.rs",
        names: &["std::time::Instant"],
        why: "implements the trait for the system's clock, for real runtimes",
    },
    Exception {
        place: "crates/quorate-log/src/export.rs",
        names: &["std::fs"],
        why: "an operator names the file of a backup; the simulator opens none",
    },
    Exception {
        place: "crates/quorate-log/src/disk.rs",
        names: &[],
        why: "the real disk, which the simulated one replaces",
    },
    Exception {
        place: "crates/quorate-log/src/reclaim.rs",
        names: &[],
        why: "frees the space of files on the real disk; the simulated one frees it at once",
    },
    Exception {
        place: "crates/quorate-log/src/golden.rs",
        names: &[],
        why: "reads the golden files of tests, and never runs in the simulator",
    },
    Exception {
        place: "crates/quorate-log/src/writer.rs",
        names: &["std::thread::Builder", "std::thread::JoinHandle"],
        why: "the log's threads, which run only with a real disk; otherwise `Writer::step` does the work",
    },
    Exception {
        place: "crates/quorate-grpc/src/append.rs",
        names: &["tokio::time"],
        why: "the window of a real stream; the simulator only encodes and decodes requests",
    },
    Exception {
        place: "proof/quorate-sim/src/main.rs",
        names: &[],
        why: "the command reads arguments and measures the duration of a search",
    },
    Exception {
        place: "proof/quorate-sim/src/run.rs",
        names: &["std::time::Instant", "std::thread"],
        why: "the search runs seeds in parallel with a time limit; neither affects a seed",
    },
    Exception {
        place: "proof/quorate-sim/src/library/runtime.rs",
        names: &["std::thread::spawn"],
        why: "the test suite for runtimes needs blocking calls on another thread; simulations do not",
    },
];

pub(super) const RULES: &[Rule] = &[
    Rule { name: "deterministic", why: "a seed must replay exactly", check: deterministic },
    Rule {
        name: "nodes-repeat",
        why: "tokio chooses these orders at random, so a seed would not repeat a run of nodes",
        check: nodes_repeat,
    },
    Rule {
        name: "no-wall-clock",
        why: "the wall clock can jump, which must not affect elections or leases",
        check: no_wall_clock,
    },
    Rule {
        name: "exception-in-use",
        why: "an unused exception hides later mistakes",
        check: exception_in_use,
    },
];

fn deterministic(repo: &Repo, findings: &mut Findings) {
    for (path, source) in repo.sources.iter().filter(|(path, _)| is_in(path, ZONES)) {
        let excused: Vec<&Exception> = EXCEPTIONS.iter().filter(|each| covers(each.place, path)).collect();
        let mut before = None;
        for (line, found, instead) in forbidden(source) {
            let is_excused = excused
                .iter()
                .any(|each| each.names.is_empty() || each.names.iter().any(|name| found.is(name)));
            let shown = (line, found.shown());
            if !is_excused && before.as_ref() != Some(&shown) {
                findings.add(path, line, format!("`{}`: {instead}", shown.1));
                before = Some(shown);
            }
        }
    }
}

fn nodes_repeat(repo: &Repo, findings: &mut Findings) {
    for (path, source) in repo.sources.iter().filter(|(path, _)| is_in(path, NODES)) {
        let lines: Vec<_> = source.product_lines().filter(|(_, line)| !line.trim().is_empty()).collect();
        for ((number, line), (_, next)) in lines.iter().zip(lines.iter().skip(1)) {
            if line.contains("select!") && !next.contains("biased;") {
                findings.add(path, *number, "`select!` without `biased;`".to_owned());
            }
        }
        let mut named = source.paths.iter().filter(|named| !source.is_test(named.line));
        if let Some(named) = named.find(|named| named.is_below("tokio::sync::watch")) {
            findings.add(path, named.line, "`tokio::sync::watch`: use `quorate::watch`".to_owned());
        }
    }
}

fn no_wall_clock(repo: &Repo, findings: &mut Findings) {
    let is_product = |path: &str| {
        ["crates/", "openraft/", "proof/"].iter().any(|top| path.starts_with(top)) && path.contains("/src/")
    };
    let sources = repo.sources.iter().filter(|(path, _)| is_product(path));
    for (path, source) in sources.filter(|(path, _)| !is_in(path, WALL_CLOCK_READERS)) {
        let named = source.paths.iter().filter(|named| !source.is_test(named.line));
        for named in named.filter(|named| WALL_CLOCK.iter().any(|clock| named.is_below(clock))) {
            findings.add(path, named.line, format!("`{}`: use a monotonic clock", named.parts.join("::")));
        }
    }
}

fn exception_in_use(repo: &Repo, findings: &mut Findings) {
    for each in EXCEPTIONS.iter().filter(|each| repo.crates.iter().any(|other| other.holds(each.place))) {
        let sources = || repo.sources.iter().filter(|(path, _)| covers(each.place, path));
        if sources().next().is_none() {
            findings.add(each.place, 0, "unused exception in `determinism.rs`: no such file".to_owned());
        }
        for name in each.names {
            let uses = |source: &Source| forbidden(source).iter().any(|(_, found, _)| found.is(name));
            if !sources().any(|(_, source)| uses(source)) {
                findings.add(each.place, 0, format!("unused exception in `determinism.rs`: `{name}`"));
            }
        }
    }
}

fn is_in(path: &str, places: &[&str]) -> bool {
    places.iter().any(|place| covers(place, path))
}

fn covers(place: &str, path: &str) -> bool {
    if place.ends_with('/') { path.starts_with(place) } else { path == place }
}

/// A forbidden name in a file.
enum Found<'a> {
    Path(&'a NamedPath),
    Unordered(&'static str),
}

impl Found<'_> {
    /// Whether an exception for `name` covers this.
    fn is(&self, name: &str) -> bool {
        match self {
            Found::Path(path) => path.is_below(name),
            Found::Unordered(found) => *found == name,
        }
    }

    fn shown(&self) -> String {
        match self {
            Found::Path(path) => path.parts.join("::"),
            Found::Unordered(name) => (*name).to_owned(),
        }
    }
}

/// The forbidden names in a file's product code, with their lines and what to use instead.
fn forbidden(source: &Source) -> Vec<(usize, Found<'_>, &'static str)> {
    let mut all = Vec::new();
    for path in source.paths.iter().filter(|path| !source.is_test(path.line)) {
        let unordered = UNORDERED.iter().copied().find(|name| path.parts.iter().any(|part| part == name));
        if let Some(name) = unordered {
            all.push((path.line, Found::Unordered(name), "its order differs between runs"));
        }
        let leads_out = FORBIDDEN.iter().find(|(start, _)| path.is_below(start));
        if let Some((_, instead)) = leads_out.filter(|_| !HARMLESS.iter().any(|start| path.is_below(start))) {
            all.push((path.line, Found::Path(path), *instead));
        }
    }
    all
}

#[cfg(test)]
mod tests {
    use super::super::tests::findings;
    use super::*;

    const FILE: &str = "crates/quorate/src/engine/host.rs";

    /// The names that the rule finds in a file with this text.
    fn names(path: &str, text: &str) -> Vec<String> {
        let found = findings("deterministic", &[(path, text)]);
        found.iter().filter_map(|line| line.split('`').nth(1)).map(str::to_owned).collect()
    }

    #[test]
    fn what_leads_out_of_the_simulation_is_found() {
        for (text, name) in [
            ("let now = std::time::Instant::now();", "std::time::Instant::now"),
            ("use std::time::{Duration, Instant};", "std::time::Instant"),
            ("use std::time::*;", "std::time::*"),
            ("use std::time::SystemTime as Wall;", "std::time::SystemTime"),
            ("let x: u8 = rand::random();", "rand::random"),
            ("use rand::{Rng, rng};", "rand::rng"),
            ("use rand::thread_rng;", "rand::thread_rng"),
            ("std::fs::read(path)?;", "std::fs::read"),
            ("use std::os::unix::fs::FileExt;", "std::os::unix::fs::FileExt"),
            ("use ::std::net::TcpStream;", "std::net::TcpStream"),
            ("std::thread::spawn(f);", "std::thread::spawn"),
            ("tokio::spawn(f);", "tokio::spawn"),
            ("tokio::select! {}", "tokio::select"),
            ("fn f() -> tokio::time::Sleep {}", "tokio::time::Sleep"),
            ("use tokio::{sync::watch, task};", "tokio::task"),
            ("type M = std::collections::HashMap<u8, u8>;", "HashMap"),
            ("use imbl::HashSet;", "HashSet"),
            ("use std::hash::RandomState;", "RandomState"),
            ("use quorate_rt_tokio::TokioRuntime;", "quorate_rt_tokio::TokioRuntime"),
        ] {
            assert_eq!(names(FILE, text), [name], "{text}");
        }
        assert_eq!(
            names(FILE, "use std::time;\nfn f() { time::Instant::now(); }"),
            ["std::time::Instant::now"]
        );
    }

    #[test]
    fn what_goes_through_the_traits_is_left_alone() {
        for text in [
            "C::now(); C::AsyncRuntime::thread_rng(); RT::Instant::now(); C::sleep(d).await;",
            "use std::time::Duration;\nuse crate::runtime::Instant;\nfn f<I: Instant>() { I::now(); }",
            "use tokio::sync::watch;\nuse rand::Rng;\nuse quorate_rt_tokio::TokioWatch;",
            "use std::collections::{BTreeMap, VecDeque};",
            "fn thread_rng() -> Self::ThreadLocalRng { dice() }",
            "//! A `HashMap`, std::fs.\n/// ```\n/// tokio::spawn(f);\n/// ```\n// std::thread\nlet x = \"std::fs\";",
            "fn f(x: Instant) {}\n#[cfg(test)]\nmod tests {\n    use std::time::Instant;\n}\n",
        ] {
            assert!(names(FILE, text).is_empty(), "{text}");
        }
    }

    #[test]
    fn only_what_the_simulator_runs_is_looked_at() {
        let text = "std::thread::spawn(f);";
        for path in ["proof/quorate-sim/src/tier_a.rs", "crates/quorate-node/src/state/apply.rs"] {
            assert_eq!(names(path, text), ["std::thread::spawn"], "{path}");
        }
        for path in
            ["crates/quorate-node/src/site/listen.rs", "crates/quorate/tests/a.rs", "xtask/src/main.rs"]
        {
            assert!(names(path, text).is_empty(), "{path}");
        }
    }

    #[test]
    fn random_orders_of_tokio_are_found_in_nodes() {
        let found = |text| findings("nodes-repeat", &[("crates/quorate-node/src/start.rs", text)]).len();
        assert_eq!(found("tokio::select! {\n    () = a => {}\n}\n"), 1);
        assert_eq!(found("tokio::select! {\n    // First.\n    biased;\n    () = a => {}\n}\n"), 0);
        assert_eq!(found("use tokio::sync::{oneshot, watch};"), 1);
        assert_eq!(found("use quorate::watch;"), 0);
    }

    /// A clock that jumps.
    #[test]
    fn nothing_of_the_product_reads_the_wall_clock() {
        let text = "let now = std::time::SystemTime::now();";
        let found = |path| findings("no-wall-clock", &[(path, text)]).len();
        for path in ["crates/quorate-node/src/start.rs", "crates/quorate-grpc/src/server.rs", FILE] {
            assert_eq!(found(path), 1, "{path}");
        }
        for path in
            ["crates/quorate/src/metrics/instant.rs", "crates/quorate/tests/a.rs", "xtask/src/main.rs"]
        {
            assert_eq!(found(path), 0, "{path}");
        }
        let monotonic = "let now = std::time::Instant::now();";
        assert!(findings("no-wall-clock", &[("crates/quorate-node/src/start.rs", monotonic)]).is_empty());
    }

    #[test]
    fn an_exception_holds_for_its_place_and_names_alone() {
        assert!(names("crates/quorate-log/src/disk.rs", "use std::fs;").is_empty());
        assert!(names("crates/quorate/src/testing/proxy.rs", "use std::net::TcpStream;").is_empty());
        assert!(names("crates/quorate/src/types/node.rs", "use std::collections::HashMap;").is_empty());
        assert_eq!(names("crates/quorate/src/types/node.rs", "use std::fs;"), ["std::fs"]);
        let threads = "std::thread::Builder::new();\nstd::thread::sleep(d);";
        assert_eq!(names("crates/quorate-log/src/writer.rs", threads), ["std::thread::sleep"]);
    }

    #[test]
    fn an_unneeded_exception_is_found() {
        let manifest = ("crates/quorate-log/Cargo.toml", "");
        let disk = ("crates/quorate-log/src/disk.rs", "use std::fs;");
        let export = ("crates/quorate-log/src/export.rs", "use std::fs;");
        let golden = ("crates/quorate-log/src/golden.rs", "use std::fs;");
        let reclaim = ("crates/quorate-log/src/reclaim.rs", "use std::fs;");
        let writer = "crates/quorate-log/src/writer.rs";
        let threads = "use std::thread::{Builder, JoinHandle};";
        assert!(
            findings("exception-in-use", &[manifest, disk, export, golden, reclaim, (writer, threads)])
                .is_empty()
        );
        assert!(findings("exception-in-use", &[disk]).is_empty(), "only crates that exist are checked");
        assert_eq!(
            findings(
                "exception-in-use",
                &[manifest, export, golden, reclaim, (writer, "use std::thread::Builder;")]
            ),
            [
                "crates/quorate-log/src/disk.rs:1: unused exception in `determinism.rs`: no such file",
                "crates/quorate-log/src/writer.rs:1: unused exception in `determinism.rs`: `std::thread::JoinHandle`",
            ]
        );
    }

    #[test]
    fn every_exception_is_within_a_zone_and_says_why() {
        for each in EXCEPTIONS {
            assert!(is_in(each.place, ZONES) || ZONES.contains(&each.place), "{}", each.place);
            assert!(!each.why.is_empty(), "{}", each.place);
        }
    }
}
