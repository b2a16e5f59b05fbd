//! The command `quorate`: runs a node of the key-value server, or sends requests to a cluster.

mod admin;
mod backup;
mod bench;
mod cluster;
mod dataset;
mod demo;
mod dump;
mod exit;
mod files;
mod first_token;
mod ignored;
mod kv;
mod load;
mod logger;
mod migrate;
mod output;
mod parse;
mod recover;
mod serve;
#[cfg(feature = "testing")]
pub mod simulated;
mod status;
mod table;
mod tls;
mod token;
mod traces;
mod waiting;

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use clap::{Args, Parser, Subcommand};
use quorate_node::input;
use quorate_node::tls::{ClientTls, TlsError};

use crate::cli::exit::{CODES, Exit, Failure};
use crate::client::Client;
use crate::config::{AddressError, LISTEN, server_address};
use crate::descriptors;
use crate::secret::Secret;

/// Time after which a command gives up if no server can be reached, unless `--timeout` is given.
const UNREACHABLE_MAX: Duration = Duration::from_secs(2);

/// The beginning of an address that needs `--ca`.
const HTTPS: &str = "https://";

/// Replicated key-value store that survives the loss of any minority of its nodes
#[derive(Debug, Parser)]
#[command(name = "quorate", version, after_help = CODES)]
struct Cli {
    #[command(flatten)]
    global: Global,
    #[command(subcommand)]
    command: Command,
}

/// Options for requests to a cluster, accepted by all commands.
#[derive(Debug, Clone, Args)]
struct Global {
    /// Client addresses of nodes, separated by commas; one node that responds is enough [default: 127.0.0.1:7400]
    #[arg(
        long, short, global = true, value_name = "HOST:PORT", value_delimiter = ',',
        value_parser = server_in_list
    )]
    server: Vec<String>,
    /// Connect over HTTPS, to servers with a certificate of the authorities in this file
    #[arg(long, global = true, value_name = "FILE", value_parser = authorities)]
    ca: Option<ClientTls>,
    /// File with an access token, as `quorate token create` prints it [default: the token in QUORATE_TOKEN]
    #[arg(long, global = true, value_name = "FILE")]
    token_file: Option<PathBuf>,
    /// The access token, which is not an argument, because others can see those.
    #[arg(skip)]
    token: Option<Secret>,
    /// Timeout of a request in seconds, including retries
    #[arg(long, global = true, value_name = "SECONDS", value_parser = clap::value_parser!(u64).range(1..=3600))]
    timeout: Option<u64>,
    /// Print results and errors as JSON, and no notes or warnings
    #[arg(long, global = true)]
    json: bool,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Run a node
    Serve(Box<serve::ServeArgs>),
    /// Bootstrap a cluster with the node at --server as its first member
    Init,
    /// Join the node at --server to an existing cluster
    Join(admin::JoinArgs),
    /// Set a key
    Put(kv::PutArgs),
    /// Print the value of a key
    Get(kv::GetArgs),
    /// Delete a key
    Delete(kv::DeleteArgs),
    /// Print keys and values in key order
    Range(kv::RangeArgs),
    /// Set a key only if its current value is as expected (compare-and-set)
    Cas(kv::CasArgs),
    /// Print changes as they happen
    Watch(kv::WatchArgs),
    /// Show role, term, applied index, lag and last contact of all members
    Status(status::StatusArgs),
    /// Add, promote, remove or replace members
    #[command(subcommand)]
    Member(admin::MemberCommand),
    /// Transfer leadership to another voter
    TransferLeader(admin::IdArgs),
    /// Take a snapshot on the node at --server
    Snapshot,
    /// Write everything to a file, while the cluster runs
    Backup(backup::BackupArgs),
    /// Create a new cluster from a backup
    Restore(backup::RestoreArgs),
    /// Print keys and values as text, to edit or to load them elsewhere
    Dump(dump::DumpArgs),
    /// Set the keys in a text file that `dump` printed
    Load(dump::LoadArgs),
    /// Create, list and revoke access tokens, with which clients prove what they may do
    #[command(subcommand)]
    Token(token::TokenCommand),
    /// Create certificates, with which members prove who they are
    #[command(subcommand)]
    Tls(tls::TlsCommand),
    /// Show what stopped nodes hold, to find the newest log after the loss of a quorum
    Inspect(recover::InspectArgs),
    /// Make a stopped node the only member of a new cluster, after the loss of a quorum
    Recover(recover::RecoverArgs),
    /// Measure write throughput and latency
    Bench(bench::BenchArgs),
    /// Move the data of an openraft cluster to new data directories
    Migrate(migrate::MigrateArgs),
    /// Start a cluster on this machine, load real data, kill the leader, and check that nothing was lost
    Demo(demo::DemoArgs),
}

impl Command {
    /// Whether the command sends requests to `--server`.
    fn uses_servers(&self) -> bool {
        match self {
            Self::Dump(args) => args.from.is_none(),
            Self::Serve(_)
            | Self::Restore(_)
            | Self::Tls(_)
            | Self::Inspect(_)
            | Self::Recover(_)
            | Self::Migrate(_)
            | Self::Demo(_) => false,
            _ => true,
        }
    }

    /// Whether the command is for the first node in `--server` alone.
    fn is_for_one_node(&self) -> bool {
        matches!(self, Self::Init | Self::Join(_) | Self::Snapshot)
    }

    /// Whether the command ends as soon as its requests are answered.
    fn is_short(&self) -> bool {
        self.uses_servers()
            && !matches!(
                self,
                Self::Watch(_) | Self::Backup(_) | Self::Dump(_) | Self::Load(_) | Self::Bench(_)
            )
    }
}

impl Global {
    /// Creates a client for `--server`. Its request timeout is `--timeout`, or `default` if that is not given.
    fn client(&self, default: Duration) -> Client {
        let client = Client::new(self.server.iter().cloned(), self.timeout(default));
        let client = self.ca.clone().map_or(client.clone(), |ca| client.with_tls(ca));
        let client = self.token.as_ref().map_or(client.clone(), |token| client.with_token(token));
        // Give up early: an unreachable address is more often a typo than a node that is starting. An explicit
        // --timeout waits for such a node.
        if self.timeout.is_none() { client.with_unreachable_max(UNREACHABLE_MAX) } else { client }
    }

    /// Completes the options for requests: checks the addresses, and reads the access token.
    fn prepare(&mut self, command: &Command) -> Result<(), Failure> {
        self.server = if self.server.is_empty() { vec![LISTEN.to_owned()] } else { entries(&self.server) };
        if command.is_for_one_node() {
            self.server.truncate(1);
        }
        for server in &mut self.server {
            if let Some(address) = server.strip_prefix(HTTPS) {
                if self.ca.is_none() {
                    let error = format!("{server} needs --ca with the certificate of the server's authority");
                    return Err(Failure::new(Exit::Usage, "config", error));
                }
                *server = address.to_owned();
            }
        }
        self.read_token()
    }

    /// Reads the access token, if there is one.
    fn read_token(&mut self) -> Result<(), Failure> {
        self.token = match (&self.token_file, std::env::var("QUORATE_TOKEN")) {
            (Some(file), _) => Some(Secret::read(file)?),
            (None, Ok(text)) if !text.is_empty() => Some(Secret::parse(&text).map_err(|error| {
                Failure::new(Exit::Usage, "config", format!("the variable QUORATE_TOKEN: {error}"))
            })?),
            _ => None,
        };
        Ok(())
    }

    fn timeout(&self, default: Duration) -> Duration {
        self.timeout.map_or(default, Duration::from_secs)
    }
}

/// Checks the addresses between two commas, which spaces or semicolons may separate. Returns them with spaces between them.
fn server_in_list(text: &str) -> Result<String, AddressError> {
    let checked = input::list(text).map(|text| match text.strip_prefix(HTTPS) {
        Some(rest) => server_address(rest).map(|address| format!("{HTTPS}{address}")),
        None => server_address(text),
    });
    Ok(checked.collect::<Result<Vec<_>, _>>()?.join(" "))
}

/// The entries of an option that takes a list.
fn entries(lists: &[String]) -> Vec<String> {
    lists.iter().flat_map(|list| input::list(list)).map(str::to_owned).collect()
}

fn authorities(file: &str) -> Result<ClientTls, TlsError> {
    ClientTls::open(Path::new(file))
}

/// Runs the command that the arguments of this process name.
pub fn main() -> ExitCode {
    let cli = parse::parse(&std::env::args_os().collect::<Vec<_>>()).unwrap_or_else(|error| error.exit());
    descriptors::raise_limit();
    let json = cli.global.json;
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build();
    let result = match runtime {
        Ok(runtime) => {
            let result = runtime.block_on(run(cli));
            // Do not wait for the remaining tasks: their results are not needed, and they may wait for their peers.
            runtime.shutdown_background();
            result
        }
        Err(error) => Err(Failure::from(error)),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => failure.report(json).into(),
    }
}

/// Runs a command. Says which options it ignores, and what it is waiting for if it takes long.
async fn run(Cli { mut global, command }: Cli) -> Result<(), Failure> {
    // With --json, scripts read standard error as one value. That of a node is a log in any case.
    if !global.json || matches!(command, Command::Serve(_)) {
        for warning in ignored::of_command(&global, &command) {
            output::note(&format!("warning: {warning}"));
        }
    }
    if command.uses_servers() {
        global.prepare(&command)?;
    }
    let tells = !global.json && command.is_short();
    let mut work = Box::pin(carry_out(&global, command));
    tokio::select! {
        result = &mut work => return result,
        reason = waiting::reason(&global), if tells => output::note(&reason),
    }
    work.await
}

async fn carry_out(global: &Global, command: Command) -> Result<(), Failure> {
    match command {
        Command::Serve(args) => serve::run(*args).await,
        Command::Init => admin::init(global).await,
        Command::Join(args) => admin::join(global, args).await,
        Command::Put(args) => kv::put(global, args).await,
        Command::Get(args) => kv::get(global, args).await,
        Command::Delete(args) => kv::delete(global, args).await,
        Command::Range(args) => kv::range(global, args).await,
        Command::Cas(args) => kv::cas(global, args).await,
        Command::Watch(args) => kv::watch(global, args).await,
        Command::Status(args) => status::run(global, args).await,
        Command::Member(command) => admin::member(global, command).await,
        Command::TransferLeader(args) => admin::transfer_leader(global, args).await,
        Command::Snapshot => admin::snapshot(global).await,
        Command::Backup(args) => backup::backup(global, args).await,
        Command::Restore(args) => backup::restore(global, args).await,
        Command::Dump(args) => dump::dump(global, args).await,
        Command::Load(args) => dump::load(global, args).await,
        Command::Token(command) => token::run(global, command).await,
        Command::Tls(command) => tls::run(global, command),
        Command::Inspect(args) => recover::inspect(global, args).await,
        Command::Recover(args) => recover::recover(global, args).await,
        Command::Bench(args) => bench::run(global, args).await,
        Command::Migrate(args) => migrate::run(global, args).await,
        Command::Demo(args) => demo::run(global, args).await,
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use clap::CommandFactory as _;

    use super::*;

    #[test]
    fn the_command_line_is_consistent() {
        Cli::command().debug_assert();
    }

    #[test]
    fn servers_and_flags_stand_before_or_after_the_command() {
        let cli = Cli::try_parse_from(["quorate", "get", "k", "--stale", "-s", "a:1,b:2", "--json"]).unwrap();
        assert_eq!(cli.global.server, ["a:1", "b:2"]);
        assert!(cli.global.json);
        assert!(matches!(cli.command, Command::Get(_)));
        assert!(Cli::try_parse_from(["quorate", "--timeout", "0", "status"]).is_err());
    }

    #[test]
    fn a_list_of_servers_has_any_separator() {
        let cli = Cli::try_parse_from(["quorate", "status", "-s", "a:1 http://b:2/;c:3,\r\nd:4\n,"]).unwrap();
        assert_eq!(entries(&cli.global.server), ["a:1", "b:2", "c:3", "d:4"]);
        assert!(Cli::try_parse_from(["quorate", "status", "-s", "a:1 b"]).is_err());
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

    /// Each file lists the arguments of a release. It is never edited.
    #[test]
    fn command_lines_of_releases_work() {
        accepts_all_of(include_str!("../tests/golden/commands-0.1.txt"));
        accepts_all_of(include_str!("../tests/golden/commands-2526ff8.txt"));
    }

    fn accepts_all_of(release: &str) {
        let mut all = Cli::command();
        all.build();
        let mut released = BTreeMap::<_, Vec<_>>::new();
        for line in release.lines() {
            let (path, argument) = line.split_once(": ").unwrap();
            released.entry(path).or_default().push(argument);
        }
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
