//! The command `quorate`: runs a node of the key-value server, or sends requests to a cluster.

mod bench;
mod cluster;
mod dataset;
mod demo;
mod descendants;
mod dump;
mod dump_format;
mod kv;
mod leases;
mod load;
mod lock;
mod migrate;
mod process_group;
mod range;
mod signals;
#[cfg(feature = "testing")]
pub mod simulated;
mod table;

use std::ops::Deref;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use clap::{Parser, Subcommand};
use quorate_service::extension::cli::{self as service, Reach, TOOL, output};
use quorate_service::{Command, Failure, Global};

use crate::client::Client;
use crate::node::KeyValueApplication;

/// Replicated key-value store that survives the loss of any minority of its nodes
#[derive(Debug, Parser)]
#[command(name = "quorate", version, subcommand_help_heading = "Keys and values")]
struct ServerCli {
    #[command(flatten)]
    global: Global,
    #[command(subcommand)]
    command: ServerCommand,
}

/// Options for requests to a cluster.
struct ServerGlobal(Global);

#[derive(Debug, Subcommand)]
enum ServerCommand {
    #[command(flatten)]
    Service(Command),
    /// Set a key
    Put(kv::PutArgs),
    /// Print the value of a key
    Get(kv::GetArgs),
    /// Delete a key, or all keys with a prefix
    Delete(kv::DeleteArgs),
    /// Print keys and values in key order
    Range(range::RangeArgs),
    /// Set a key only if its current value is as expected (compare-and-set)
    Cas(kv::CasArgs),
    /// Write several keys at once, if several comparisons hold
    Transaction(kv::TransactionArgs),
    /// Grant, renew, revoke, show or list leases, whose keys end with them
    #[command(subcommand)]
    Lease(leases::LeaseCommand),
    /// Wait for a lock, and hold it while a program runs
    #[command(after_help = lock::DETAILS)]
    Lock(lock::LockArgs),
    /// Kill the program of a `lock` that has died or hangs
    #[command(hide = true)]
    LockGuard,
    /// Print changes as they happen
    Watch(kv::WatchArgs),
    /// Print permanent keys and their values as text, to edit or to load them elsewhere
    Dump(dump::DumpArgs),
    /// Set the keys in a text file that `dump` printed
    Load(dump::LoadArgs),
    /// Measure write throughput and latency, with puts of the keys bench/00000000 and up
    #[command(display_order = TOOL)]
    Bench(bench::BenchArgs),
    /// Move the data of an openraft cluster to new data directories
    #[command(display_order = TOOL)]
    Migrate(migrate::MigrateArgs),
    /// Start a cluster on this machine, load real data, kill the leader, and check that nothing was lost
    #[command(display_order = TOOL)]
    Demo(demo::DemoArgs),
}

impl ServerCommand {
    fn reach(&self) -> Reach {
        match self {
            Self::Service(command) => command.reach(),
            Self::Dump(args) if args.from.is_some() => Reach::Offline,
            Self::Migrate(_) | Self::Demo(_) | Self::LockGuard => Reach::Offline,
            Self::Range(_)
            | Self::Watch(_)
            | Self::Lock(_)
            | Self::Dump(_)
            | Self::Load(_)
            | Self::Bench(_) => Reach::Long,
            _ => Reach::Short,
        }
    }
}

impl ServerGlobal {
    /// Creates a client for `--server`. Its request timeout is `--timeout`, or `default` if that is not given.
    fn client(&self, default: Duration) -> Client {
        Client::over(self.0.client(default))
    }
}

impl Deref for ServerGlobal {
    type Target = Global;

    fn deref(&self) -> &Global {
        &self.0
    }
}

/// Runs the command that the arguments of this process name.
pub fn main() -> ExitCode {
    let cli: ServerCli = quorate_service::parse();
    service::finish(cli.global.json, run(cli))
}

async fn run(ServerCli { global, command }: ServerCli) -> Result<(), Failure> {
    service::run(global, command.reach(), |global| async { carry_out(&ServerGlobal(global), command).await })
        .await
}

async fn carry_out(global: &ServerGlobal, command: ServerCommand) -> Result<(), Failure> {
    match command {
        ServerCommand::Service(command) => command.carry_out(global, Arc::new(KeyValueApplication)).await,
        ServerCommand::Put(args) => kv::put(global, args).await,
        ServerCommand::Get(args) => kv::get(global, args).await,
        ServerCommand::Delete(args) => kv::delete(global, args).await,
        ServerCommand::Range(args) => range::range(global, args).await,
        ServerCommand::Cas(args) => kv::cas(global, args).await,
        ServerCommand::Transaction(args) => kv::transaction(global, args).await,
        ServerCommand::Lease(command) => leases::run(global, command).await,
        ServerCommand::Lock(args) => lock::run(global, args).await,
        ServerCommand::LockGuard => Ok(process_group::guard().await?),
        ServerCommand::Watch(args) => kv::watch(global, args).await,
        ServerCommand::Dump(args) => dump::dump(global, args).await,
        ServerCommand::Load(args) => dump::load(global, args).await,
        ServerCommand::Bench(args) => bench::run(global, args).await,
        ServerCommand::Migrate(args) => migrate::run(global, args).await,
        ServerCommand::Demo(args) => demo::run(global, args).await,
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use clap::CommandFactory as _;

    use super::*;

    #[test]
    fn the_command_line_is_consistent() {
        ServerCli::command().debug_assert();
    }

    #[test]
    fn servers_and_flags_stand_before_or_after_the_command() {
        let cli =
            ServerCli::try_parse_from(["quorate", "get", "k", "--stale", "-s", "a:1,b:2", "--json"]).unwrap();
        assert_eq!(cli.global.client(Duration::ZERO).servers(), ["a:1", "b:2"]);
        assert!(cli.global.json);
        assert!(matches!(cli.command, ServerCommand::Get(_)));
        assert!(ServerCli::try_parse_from(["quorate", "--timeout", "0", "status"]).is_err());
    }

    #[test]
    fn each_path_is_checked() {
        assert_eq!(quorate_service::extension::cli::unchecked_paths(&ServerCli::command()), [""; 0]);
    }

    #[test]
    fn a_command_names_the_options_that_it_ignores() {
        for (line, ignored) in [
            ("serve", ""),
            (
                "serve --json -s 127.0.0.1:7400 --timeout 3 --token-file t",
                "--server --token-file --timeout --json",
            ),
            ("get k --json -s a:1,b:1 --timeout 3 --token-file t", ""),
            ("recover --data d --json --timeout 3", "--timeout"),
            ("restore --from f --data d -s a:1", "--server"),
            ("inspect d -s a:1", "--server"),
            ("migrate --from a --to b --member 1=a:1 -s a:1", "--server"),
            ("tls init -s a:1", "--server"),
            ("demo -s a:1", "--server"),
            ("dump -s a:1", ""),
            ("dump --from f -s a:1", "--server"),
            ("init -s a:1,", ""),
            ("init -s a:1,b:1", "--server"),
            ("snapshot -s a:1,b:1", "--server"),
        ] {
            let cli = ServerCli::try_parse_from(["quorate"].into_iter().chain(line.split(' '))).unwrap();
            let warnings = cli.global.ignored_options(cli.command.reach());
            let names: Vec<_> = warnings.iter().filter_map(|warning| warning.split(' ').next()).collect();
            assert_eq!(names.join(" "), ignored, "{line}");
        }
    }

    /// Whether this is the argument that a release showed as `--flag`, `--option <VALUE>` or `1 <FIRST>`.
    fn is_released_as(arg: &clap::Arg, released: &str) -> bool {
        let (name, value) = released.split_once(' ').unwrap_or((released, ""));
        let is_named = |long: &&str| name.strip_prefix("--") == Some(long);
        arg.get_index().is_some_and(|position| name == position.to_string())
            || (arg.get_short().is_some_and(|short| name == format!("-{short}"))
                || arg.get_long().iter().chain(arg.get_all_aliases().iter().flatten()).any(is_named))
                && arg.get_action().takes_values() != value.is_empty()
    }

    /// The file lists the arguments that the help of the last release shows.
    #[test]
    fn command_lines_of_the_last_release_work() {
        let release = include_str!("../tests/golden/commands-0.1.5.txt");
        let mut all = ServerCli::command();
        all.build();
        let mut released = BTreeMap::<_, Vec<_>>::new();
        // The changelog has the upgrade step, and `tests/processes/divergence.rs` checks that the error names it.
        for line in release.lines().filter(|line| !line.ends_with("--stop-serving-if-diverged")) {
            let (path, argument) = line.split_once(": ").unwrap();
            released.entry(path).or_default().push(argument);
        }
        // The service adds this command while it parses. `tests/processes/terminal.rs` runs it.
        released.remove("quorate completions");
        for (path, arguments) in released {
            let found = path.split(' ').skip(1).try_fold(&all, |command, name| command.find_subcommand(name));
            let command = found.unwrap_or_else(|| panic!("`{path}` is missing"));
            for released in &arguments {
                let released = released.trim_end_matches(" needed");
                let found = command.get_arguments().any(|arg| is_released_as(arg, released));
                assert!(found, "`{path}` has no argument `{released}` any more");
            }
            for arg in command.get_arguments().filter(|arg| arg.is_required_set()) {
                let mut needed = arguments.iter().filter_map(|released| released.strip_suffix(" needed"));
                assert!(needed.any(|released| is_released_as(arg, released)), "`{path}` needs a new {arg}");
            }
        }
    }
}
