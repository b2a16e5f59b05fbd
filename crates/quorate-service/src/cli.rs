//! The commands that every application has: they run a node, or send requests to a cluster.

pub(crate) mod admin;
pub(crate) mod backup;
mod balance;
pub(crate) mod dump_output;
pub(crate) mod exit;
pub(crate) mod files;
mod first_token;
pub(crate) mod group;
pub(crate) mod help;
mod ignored;
pub(crate) mod input_file;
mod logger;
pub mod output;
pub(crate) mod parse;
pub(crate) mod progress;
mod recover;
mod replay;
pub(crate) mod serve;
#[cfg(feature = "testing")]
pub mod simulated;
mod status;
pub(crate) mod tables;
mod tls;
mod token;
mod traces;
mod verify;
mod waiting;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use clap::{Args, Subcommand, ValueHint};
use quorate_node::input;
use quorate_node::secret::may_be_secret;
use quorate_node::tls::{ClientTls, TlsError};

use crate::application::Application;
use crate::cli::exit::{Exit, Failure};
use crate::client::Client;
use crate::config::{AddressError, LISTEN, StatePlace};
use crate::descriptors;
use crate::path_prefix::client_address;
use crate::paths::{self, PathError};
use crate::secret::Secret;

/// Time after which a command gives up if no server can be reached, unless `--timeout` is given.
const UNREACHABLE_MAX: Duration = Duration::from_secs(2);

/// The beginning of an address that needs `--ca`.
const HTTPS: &str = "https://";

/// The heading of the options that commands ignore if they send no request.
const REQUESTS: &str = "Requests to a cluster";

/// Options for requests to a cluster, accepted by all commands.
#[derive(Debug, Clone, Args)]
#[command(about = None, long_about = None)]
pub struct Global {
    /// Client addresses of nodes, separated by commas; one node that responds is enough [default: QUORATE_SERVER, or else
    /// 127.0.0.1:7400]
    #[arg(
        long, short, global = true, value_name = "HOST:PORT", value_delimiter = ',',
        value_parser = server_in_list, help_heading = REQUESTS, display_order = 800
    )]
    server: Vec<String>,
    /// Connect over HTTPS, to servers with a certificate of the authorities in this file [default: QUORATE_CA]
    #[arg(long, global = true, value_name = "FILE", value_parser = authorities, value_hint = ValueHint::FilePath)]
    #[arg(help_heading = REQUESTS, display_order = 801)]
    ca: Option<ClientTls>,
    /// File with an access token, as `token create` prints it; - is standard input [default: the token in QUORATE_TOKEN]
    #[arg(long, global = true, value_name = "FILE", value_parser = paths::path_or_stream())]
    #[arg(help_heading = REQUESTS, display_order = 802)]
    token_file: Option<PathBuf>,
    /// The access token, which is not an argument, because others can see those.
    #[arg(skip)]
    token: Option<Secret>,
    /// Timeout of a request in seconds, including retries
    #[arg(long, global = true, value_name = "SECONDS", value_parser = clap::value_parser!(u64).range(1..=3600))]
    #[arg(help_heading = REQUESTS, display_order = 803)]
    timeout: Option<u64>,
    /// Print results and errors as JSON
    #[arg(long, global = true, display_order = 804)]
    pub json: bool,
}

/// The commands for operators, to flatten into the subcommands of a program.
#[derive(Debug, Subcommand)]
#[command(about = None, long_about = None)]
#[non_exhaustive]
pub enum Command {
    /// Run a node
    #[command(after_help = help::unless_own_logger(
        "The log goes to standard error. QUORATE_LOG sets its levels, such as info,quorate_log=debug [default: info]"
    ))]
    Serve(Box<serve::ServeArgs>),
    /// Bootstrap a cluster with the node at --server as its first member
    Init,
    /// Join the node at --server to an existing cluster
    Join(admin::JoinArgs),
    /// Show role, term, applied index, lag and last contact of all members
    Status(status::StatusArgs),
    /// List, add, promote, remove, replace or refill members
    #[command(subcommand)]
    Member(admin::MemberCommand),
    /// Transfer leadership to another voter
    TransferLeader(admin::IdArgs),
    /// Show or change the time for which the cluster remembers an idempotency key
    KeyRetention(admin::KeyRetentionArgs),
    /// Take a snapshot on the node at --server
    Snapshot,
    /// Write everything to a file, while the cluster runs
    Backup(backup::BackupArgs),
    /// Create a new cluster from a backup
    Restore(backup::RestoreArgs),
    /// Create, list and revoke access tokens, with which clients prove what they may do
    #[command(subcommand)]
    Token(token::TokenCommand),
    /// Create certificates, with which members prove who they are
    #[command(subcommand)]
    Tls(tls::TlsCommand),
    /// Read what stopped nodes hold, to find the newest log after the loss of a quorum
    Inspect(recover::InspectArgs),
    /// Make a stopped node the only member of a new cluster, after the loss of a quorum
    Recover(recover::RecoverArgs),
    /// Check that all members have computed the same responses and the same state
    #[command(
        after_help = "Exits with 0 if all members agree, with 4 if one differs, and with 5 if one was not compared."
    )]
    Verify(verify::VerifyArgs),
    /// Apply the log of a stopped node with this program, and compare the results
    #[command(
        after_help = "Exits with 0 if the state is the same, with 4 if a result differs, and with 5 if the state was not compared."
    )]
    Replay(replay::ReplayArgs),
}

/// What a command works on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Reach {
    /// It runs a node.
    Serve,
    /// It sends no request to `--server`.
    Offline,
    /// It is for the first node in `--server` alone.
    OneNode,
    /// It ends as soon as its requests are answered.
    Short,
    /// It sends requests for a long time.
    Long,
}

impl Reach {
    fn uses_servers(self) -> bool {
        !matches!(self, Self::Serve | Self::Offline)
    }
}

impl Command {
    /// What this command works on, for [`run`].
    pub fn reach(&self) -> Reach {
        match self {
            Self::Serve(_) => Reach::Serve,
            Self::Restore(_) | Self::Tls(_) | Self::Inspect(_) | Self::Recover(_) | Self::Replay(_) => {
                Reach::Offline
            }
            Self::Init | Self::Join(_) | Self::Snapshot => Reach::OneNode,
            Self::Backup(_)
            | Self::Verify(_)
            | Self::Member(admin::MemberCommand::Refill(_) | admin::MemberCommand::Drain { .. }) => {
                Reach::Long
            }
            Self::Status(_)
            | Self::Member(_)
            | Self::TransferLeader(_)
            | Self::KeyRetention(_)
            | Self::Token(_) => Reach::Short,
        }
    }

    /// Executes this command for an application. Call it inside [`run`].
    ///
    /// # Errors
    ///
    /// If the command fails.
    pub async fn carry_out(self, global: &Global, application: Arc<dyn Application>) -> Result<(), Failure> {
        match self {
            Self::Serve(args) => serve::run(&*application, *args).await,
            Self::Init => admin::init(global).await,
            Self::Join(args) => admin::join(global, args).await,
            Self::Status(args) => status::run(global, &*application, args).await,
            Self::Member(command) => admin::member(global, application.has_groups(), command).await,
            Self::TransferLeader(args) => admin::transfer_leader(global, args).await,
            Self::KeyRetention(args) => admin::key_retention(global, args).await,
            Self::Snapshot => admin::snapshot(global).await,
            Self::Backup(args) => backup::backup(global, &*application, args).await,
            Self::Restore(args) => backup::restore(global, application, args).await,
            Self::Token(command) => token::run(global, command).await,
            Self::Tls(command) => tls::run(global, command),
            Self::Verify(args) => verify::verify(global, args).await,
            Self::Replay(args) => replay::run(global, application, args).await,
            Self::Inspect(args) => recover::inspect(global, args).await,
            Self::Recover(args) => recover::recover(global, application, args).await,
        }
    }
}

impl Global {
    /// Creates a client for `--server`, with the certificates, the access token and the timeout of these options.
    ///
    /// # Errors
    ///
    /// If an address needs `--ca`, or the access token cannot be read.
    pub fn connect<S>(mut self) -> Result<Client<S>, Failure> {
        self.prepare(Reach::Long)?;
        Ok(self.typed_client(admin::TIMEOUT))
    }

    /// Creates a client for `--server`. Its request timeout is `--timeout`, or `default` if that is not given.
    ///
    /// Call it on the options that [`run`] passes to a command: only those include the environment variables and the access token.
    /// Elsewhere, use [`connect`](Self::connect).
    pub fn client(&self, default: Duration) -> Client {
        self.typed_client(default)
    }

    fn typed_client<S>(&self, default: Duration) -> Client<S> {
        let client = Client::new(self.server.iter().cloned(), self.timeout(default));
        let client = self.ca.clone().map_or(client.clone(), |ca| client.with_tls(ca));
        let client = self.token.as_ref().map_or(client.clone(), |token| client.with_token(token));
        // Give up early: an unreachable address is more often a typo than a node that is starting. An explicit
        // --timeout waits for such a node.
        if self.timeout.is_none() { client.with_unreachable_max(UNREACHABLE_MAX) } else { client }
    }

    /// Completes the options for requests: reads the variables, checks the addresses, and reads the access token.
    fn prepare(&mut self, reach: Reach) -> Result<(), Failure> {
        if self.server.is_empty() {
            let listed = variable("QUORATE_SERVER", server_in_list)?.filter(|list| !list.is_empty());
            self.server.push(listed.unwrap_or_else(|| LISTEN.to_owned()));
        }
        if self.ca.is_none() {
            self.ca = variable("QUORATE_CA", authorities)?;
        }
        self.server = entries(&self.server);
        if reach == Reach::OneNode {
            self.server.truncate(1);
        }
        for server in &mut self.server {
            if let Some(address) = server.strip_prefix(HTTPS) {
                if self.ca.is_none() {
                    let error = format!(
                        "{server} needs --ca or QUORATE_CA with the certificate of the server's authority"
                    );
                    return Err(Failure::new(Exit::Usage, "config", error));
                }
                *server = address.to_owned();
            }
        }
        self.read_token()
    }

    /// Reads the access token, if there is one.
    fn read_token(&mut self) -> Result<(), Failure> {
        // A pipe cannot be read again.
        if self.token.is_some() {
            return Ok(());
        }
        self.token = match (&self.token_file, std::env::var("QUORATE_TOKEN")) {
            (Some(file), _) => Some(Secret::read(file)?),
            (None, Ok(text)) if !text.is_empty() => Some(Secret::parse(&text).map_err(|error| {
                Failure::new(Exit::Usage, "config", format!("the variable QUORATE_TOKEN: {error}"))
            })?),
            _ => None,
        };
        Ok(())
    }

    /// Returns a warning for each given option that a command with this reach ignores. [`run`] prints them.
    pub fn ignored_options(&self, reach: Reach) -> Vec<String> {
        ignored::of_command(self, reach)
    }

    /// Returns `--timeout`, or `default` if that is not given.
    pub fn timeout(&self, default: Duration) -> Duration {
        self.timeout.map_or(default, Duration::from_secs)
    }
}

/// Reads a variable that stands in for an option. Commands that would ignore the option never call this.
fn variable<T, E: ToString>(name: &str, parse: fn(&str) -> Result<T, E>) -> Result<Option<T>, Failure> {
    let Some(value) = std::env::var_os(name).filter(|value| !value.is_empty()) else { return Ok(None) };
    let parsed = value.to_str().ok_or_else(|| "it is not UTF-8".to_owned()).and_then(|text| {
        parse(text).map_err(|error| match may_be_secret(text) {
            true => "it is not accepted, and is not shown because it looks like a secret".to_owned(),
            false => error.to_string(),
        })
    });
    parsed
        .map(Some)
        .map_err(|error| Failure::new(Exit::Usage, "config", format!("the variable {name}: {error}")))
}

/// Checks the addresses between two commas, which spaces or semicolons may separate. Returns them with spaces between them.
fn server_in_list(text: &str) -> Result<String, AddressError> {
    let checked = input::list(text).map(|text| match text.strip_prefix(HTTPS) {
        Some(rest) => client_address(rest).map(|address| format!("{HTTPS}{address}")),
        None => client_address(text),
    });
    Ok(checked.collect::<Result<Vec<_>, _>>()?.join(" "))
}

/// The entries of an option that takes a list.
fn entries(lists: &[String]) -> Vec<String> {
    lists.iter().flat_map(|list| input::list(list)).map(str::to_owned).collect()
}

/// Why the file of `--ca` is not accepted.
#[derive(Debug, thiserror::Error)]
enum AuthoritiesError {
    #[error(transparent)]
    Path(#[from] PathError),
    #[error(transparent)]
    Tls(#[from] TlsError),
}

/// The file cannot be standard input: a long command reads it again when it changes.
fn authorities(file: &str) -> Result<ClientTls, AuthoritiesError> {
    Ok(ClientTls::open(&paths::check(Path::new(file))?)?)
}

/// The place for a state: the given one if the application has it, else the one that was found, or its default.
fn place(
    application: &dyn Application,
    given: Option<StatePlace>,
    found: StatePlace,
) -> Result<StatePlace, Failure> {
    let places = application.places();
    match given {
        Some(place) if places.contains(&place) => Ok(place),
        Some(place) => {
            let place = if place == StatePlace::Disk { "on disk" } else { "in memory" };
            let message = format!("this program cannot keep its state {place}: leave out --state");
            Err(Failure::new(Exit::Usage, "config", message))
        }
        None if places.contains(&found) => Ok(found),
        None => Ok(places.first().copied().unwrap_or(found)),
    }
}

/// Runs a command as the whole work of this process, and reports its failure.
/// It starts a runtime, so call it from a plain `main`. `json` is [`Global::json`].
pub fn finish(json: bool, command: impl Future<Output = Result<(), Failure>>) -> ExitCode {
    descriptors::raise_descriptor_limit();
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build();
    let result = match runtime {
        // Only an attempt tells whether this thread may block. `Handle::try_current` also succeeds after a harmless `Runtime::enter`.
        Ok(runtime) if catch_unwind(AssertUnwindSafe(|| runtime.block_on(async {}))).is_err() => {
            runtime.shutdown_background();
            let error =
                "a Tokio runtime runs already: remove #[tokio::main], or call `Service::execute` instead";
            Err(Failure::new(Exit::Usage, "config", error))
        }
        Ok(runtime) => {
            let result = runtime.block_on(command);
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
///
/// A `command` that sends requests gets the options with the environment variables and the access token filled in.
///
/// # Errors
///
/// If the options are invalid, or the command fails.
pub async fn run<F: Future<Output = Result<(), Failure>>>(
    mut global: Global,
    reach: Reach,
    command: impl FnOnce(Global) -> F,
) -> Result<(), Failure> {
    // With --json, scripts read standard error as one value. That of a node is a log in any case.
    if !global.json || reach == Reach::Serve {
        for warning in global.ignored_options(reach) {
            output::note(&format!("warning: {warning}"));
        }
    }
    if reach.uses_servers() {
        global.prepare(reach)?;
    }
    let tells = !global.json && reach.uses_servers();
    let mut work = Box::pin(command(global.clone()));
    tokio::select! {
        result = &mut work => return result,
        Some(reason) = waiting::reason(&global, reach), if tells => output::note(&reason),
    }
    work.await
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Debug, Parser)]
    struct Cli {
        #[command(flatten)]
        global: Global,
        #[command(subcommand)]
        command: Command,
    }

    #[test]
    fn a_second_runtime_is_refused_where_it_would_panic() {
        let run = || finish(false, async { Ok(()) });
        let other = tokio::runtime::Builder::new_current_thread().build().unwrap();
        assert_eq!(other.block_on(async { run() }), ExitCode::from(2));
        assert_eq!(other.block_on(other.spawn(async move { run() })).unwrap(), ExitCode::from(2));
        assert_eq!(other.block_on(other.spawn_blocking(run)).unwrap(), ExitCode::SUCCESS);
        let _entered = other.enter();
        assert_eq!(run(), ExitCode::SUCCESS);
    }

    #[test]
    fn a_list_of_servers_has_any_separator() {
        let cli = Cli::try_parse_from(["quorate", "status", "-s", "a:1 http://b:2/;c:3,\r\nd:4\n,"]).unwrap();
        assert_eq!(entries(&cli.global.server), ["a:1", "b:2", "c:3", "d:4"]);
        assert!(Cli::try_parse_from(["quorate", "status", "-s", "a:1 b"]).is_err());
    }
}
