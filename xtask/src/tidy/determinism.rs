//! Keeps simulated code repeatable: time, random numbers, files, network and threads must come from the traits that the
//! simulator implements, never from the operating system.
//!
//! Clippy's `disallowed-methods` does not fit here. It applies to whole crates with their tests, and cannot ban a module.

use super::imports::{ALL, Ban};
use super::{Findings, Rule};
use crate::repo::Repo;

pub(super) const RULES: &[Rule] = &[
    Rule {
        name: "deterministic",
        why: "a seed must replay exactly",
        check: |repo, found| LIBRARY.check(repo, found),
    },
    Rule {
        name: "through-host",
        why: "a simulated host must be able to replace the machine",
        check: |repo, found| ON_HOST.check(repo, found),
    },
    Rule {
        name: "random-order",
        why: "tokio chooses these orders at random, so a seed would not replay",
        check: random_order,
    },
    Rule {
        name: "no-wall-clock",
        why: "the wall clock can jump, which must not affect elections or leases",
        check: |repo, found| WALL_CLOCK.check(repo, found),
    },
];

pub(super) const BANS: &[Ban] = &[LIBRARY, ON_HOST, TOKIO_WATCH, WALL_CLOCK];

/// Code that runs on the simulator's own runtime.
const LIBRARY: Ban = Ban {
    places: &[
        "crates/quorate-core/src/",
        "crates/quorate/src/",
        "crates/quorate-rt/src/",
        "crates/quorate-log/src/",
        "crates/quorate-grpc/src/append.rs",
        "crates/quorate-grpc/src/codec.rs",
        "crates/quorate-grpc/src/snapshot.rs",
        "crates/quorate-grpc/src/testing.rs",
        "crates/quorate-node/src/state/",
        "crates/quorate-node/src/api/member.rs",
        "crates/quorate-server/src/access.rs",
        "crates/quorate-server/src/encoding.rs",
        "crates/quorate-server/src/machine.rs",
        "crates/quorate-server/src/rules.rs",
        "crates/quorate-server/src/snapshot.rs",
        "crates/quorate-server/src/watch.rs",
        "crates/quorate-service/src/access.rs",
        "proof/quorate-sim/src/",
    ],
    paths: &[
        (&["std::time::Instant"], "use the runtime's `Instant`"),
        (
            &["std::time::SystemTime", "std::time::UNIX_EPOCH", "chrono"],
            "the wall clock differs between runs",
        ),
        (&["rand::rng", "rand::random", "rand::thread_rng"], "use the runtime's `thread_rng`"),
        (&["rand::rngs::ThreadRng", "rand::rngs::SysRng"], "use the runtime's `thread_rng`"),
        (&["std::fs", "std::os", "rustix"], "use a `Directory`"),
        (&["std::net"], "use a `RaftNetworkFactory`"),
        (&["std::thread", "tokio"], "use the runtime's tasks, timers and blocking calls"),
        (&["std::process", "std::env"], "a run may depend only on its seed"),
        (&["quorate_rt_tokio"], "the application chooses the runtime"),
        (&["*::HashMap", "*::HashSet", "*::RandomState"], "its order differs between runs"),
    ],
    exceptions: &[
        // Everywhere: channels and locks, and a function whose result depends only on the seed.
        ("", &["tokio::sync", "std::thread::panicking"]),
        ("", &["quorate_rt_tokio::TokioMpsc", "quorate_rt_tokio::TokioOneshot"]),
        ("", &["quorate_rt_tokio::TokioMutex", "quorate_rt_tokio::TokioWatch"]),
        // Test suites that open real files and sockets, and never run in the simulator.
        ("crates/quorate/src/testing/", ALL),
        // Metrics show the wall clock when they are sent or printed; no decision depends on it.
        ("crates/quorate/src/metrics/instant.rs", &["std::time::SystemTime"]),
        // The contract accepts nodes in a `HashMap`; they are sorted by id first.
        ("crates/quorate/src/types/node.rs", &["*::HashMap"]),
        // Re-exports the name for applications.
        ("crates/quorate/src/lib.rs", &["quorate_rt_tokio"]),
        ("crates/quorate/src/type_config.rs", &["quorate_rt_tokio"]),
        ("crates/quorate/src/type_config/async_runtime.rs", &["quorate_rt_tokio"]),
        // The default for blocking calls, which the simulated runtime replaces.
        ("crates/quorate-rt/src/blocking.rs", &["std::thread"]),
        // A slot per thread stores the value while its task is polled; no thread is started.
        ("crates/quorate-rt/src/task_local.rs", &["std::thread"]),
        // Implements the trait for the system's clock, for real runtimes.
        ("crates/quorate-rt/src/instant.rs", &["std::time::Instant"]),
        // An operator names the file of a backup; the simulator opens none.
        ("crates/quorate-log/src/export.rs", &["std::fs"]),
        // The real disk, which the simulated one replaces.
        ("crates/quorate-log/src/disk.rs", ALL),
        // Frees the space of files on the real disk; the simulated one frees it at once.
        ("crates/quorate-log/src/reclaim.rs", ALL),
        // Reads the golden files of tests, and never runs in the simulator.
        ("crates/quorate-log/src/golden.rs", ALL),
        // The log's threads, which run only with a real disk; otherwise `Writer::step` does the work.
        ("crates/quorate-log/src/writer.rs", &["std::thread::Builder", "std::thread::JoinHandle"]),
        ("crates/quorate-log/src/writer/supply.rs", &["std::thread::Builder", "std::thread::JoinHandle"]),
        // The window of a real stream; the simulator only encodes and decodes requests.
        ("crates/quorate-grpc/src/append.rs", &["tokio::time"]),
        // The command returns an exit code.
        ("proof/quorate-sim/src/main.rs", &["std::process"]),
        // The test suite for runtimes needs blocking calls on another thread; simulations do not.
        ("proof/quorate-sim/src/library/runtime.rs", &["std::thread::spawn"]),
    ],
};

/// Code of a node that runs on simulated hosts. It may use tokio's tasks and timers.
const ON_HOST: Ban = Ban {
    places: &[
        "crates/quorate-node/src/main_group.rs",
        "crates/quorate-node/src/main_group/",
        "crates/quorate-node/src/cluster/",
        "crates/quorate-node/src/leadership",
        "crates/quorate-node/src/compaction",
        "crates/quorate-node/src/reads",
        "crates/quorate-node/src/time",
        "crates/quorate-node/src/proposals",
        "crates/quorate-node/src/backups",
        "crates/quorate-node/src/members",
        "crates/quorate-node/src/joining",
        "crates/quorate-node/src/repair/",
        "crates/quorate-node/src/verify",
        "crates/quorate-node/src/storage/",
        "crates/quorate-node/src/offline/",
        "crates/quorate-node/src/tls/",
        "crates/quorate-node/src/node/start.rs",
        "crates/quorate-node/src/node.rs",
        "crates/quorate-tables/src/",
    ],
    paths: &[
        (&["std::fs", "rustix", "std::net", "tokio::net", "std::thread", "rand"], "use the node's host"),
        (&["std::time::SystemTime", "std::time::Instant"], "use the clock of the host or the runtime"),
    ],
    exceptions: &[
        // Checks the storage engine of an application, which has real files.
        ("crates/quorate-node/src/storage/disk_state_check.rs", ALL),
        // The standard input of a child process, which only a real machine has.
        ("crates/quorate-node/src/storage/backup_location.rs", &["std::fs::File"]),
        // The tree on a real disk, which `flat.rs` replaces.
        ("crates/quorate-tables/src/engine/damage.rs", ALL),
        ("crates/quorate-tables/src/engine/files.rs", ALL),
        ("crates/quorate-tables/src/engine/tree.rs", ALL),
        // Starts threads, and lets them pause, only on a host that has threads.
        ("crates/quorate-tables/src/engine/scheduler.rs", &["std::thread", "std::time::Instant"]),
        // Only compares the numbers of errors.
        ("crates/quorate-tables/src/database/buffer.rs", &["rustix::io::Errno"]),
        ("crates/quorate-tables/src/engine.rs", &["rustix::io::Errno"]),
        // Only lets addresses and dates be keys.
        ("crates/quorate-tables/src/key/known.rs", &["std::net", "std::time::SystemTime"]),
    ],
};

const TOKIO_WATCH: Ban = Ban {
    places: &[
        "crates/quorate-codec/src/",
        "crates/quorate-grpc/src/",
        "crates/quorate-host/src/",
        "crates/quorate-node/src/",
    ],
    paths: &[(&["tokio::sync::watch"], "use `quorate::watch`")],
    exceptions: &[],
};

const WALL_CLOCK: Ban = Ban {
    places: &["crates/", "openraft/", "proof/"],
    paths: &[(&["std::time::SystemTime", "std::time::UNIX_EPOCH", "chrono"], "use a monotonic clock")],
    // These display the time, create unique names, or handle the times of files, certificates and clusters.
    exceptions: &[
        // Only lets dates be keys.
        ("crates/quorate-tables/src/key/known.rs", ALL),
        ("crates/quorate/src/metrics/instant.rs", ALL),
        ("crates/quorate-host/src/lib.rs", ALL),
        ("crates/quorate-host/src/system.rs", ALL),
        ("crates/quorate-node/src/api/time.rs", ALL),
        ("crates/quorate-host/src/read_only.rs", ALL),
        ("crates/quorate-host/src/real.rs", ALL),
        ("crates/quorate-host/src/simulated/clocks.rs", ALL),
        ("crates/quorate-host/src/simulated/process.rs", ALL),
        ("crates/quorate-node/src/tls.rs", ALL),
        ("crates/quorate-service/src/backups", ALL),
        ("crates/quorate-service/src/cli/traces.rs", ALL),
        ("openraft/quorate-legacy/src/network_v1/sender.rs", ALL),
        ("proof/quorate-cluster/src/server/processes.rs", ALL),
        ("proof/quorate-cluster/src/simulation/events.rs", ALL),
    ],
};

fn random_order(repo: &Repo, findings: &mut Findings) {
    TOKIO_WATCH.check(repo, findings);
    for (path, source) in repo.sources.iter().filter(|(path, _)| TOKIO_WATCH.covers(path)) {
        for line in source.unbiased_selects.iter().filter(|line| !source.is_test(**line)) {
            findings.add(path, *line, "`select!` without `biased;`");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::{assert_rule, findings};

    #[test]
    fn the_library_uses_only_its_runtime() {
        for violation in [
            "fn f() { std::time::Instant::now(); }",
            "use std::time::*;",
            "use rand::{Rng, rng};",
            "fn f() { assert!(std::fs::exists(path)); }",
            "use std::net::TcpStream;",
            "use std::thread as t;",
            "use tokio::{sync::watch, task};",
            "use imbl::HashSet;",
        ] {
            assert_rule("deterministic", "crates/quorate/src/a.rs", violation, "use tokio::sync::watch;");
        }
        assert!(findings("deterministic", &[("crates/quorate/tests/a.rs", "use std::fs;")]).is_empty());
    }

    #[test]
    fn an_exception_allows_only_its_paths() {
        let path = "crates/quorate-log/src/writer.rs";
        assert_rule("deterministic", path, "use std::thread::sleep;", "use std::thread::Builder;");
    }

    #[test]
    fn a_node_is_repeatable() {
        let path = "crates/quorate-node/src/node/start.rs";
        assert_rule("through-host", path, "use std::fs::File;", "use tokio::time::Instant;");
        assert_rule("random-order", path, "select! { () = a => {} }", "select! { biased; () = a => {} }");
        assert_rule("random-order", path, "use tokio::sync::watch;", "use quorate::watch;");
        assert_rule("no-wall-clock", path, "use std::time::SystemTime;", "use std::time::Duration;");
    }
}
