//! Commands in a process of a simulated machine. For tests.

use std::ffi::OsString;

use clap::{Command, FromArgMatches};
use quorate::rt::nonpoison::Mutex;
use tokio::sync::{mpsc, oneshot};

use crate::cli::exit::{Exit, Failure};
use crate::cli::parse::matches;

/// What the operating system gives to a real process.
pub struct Console {
    /// Takes what is printed, and whether it is for standard error.
    pub print: Box<dyn Fn(bool, &[u8]) + Send + Sync>,
    /// SIGTERM.
    pub terminate: oneshot::Receiver<()>,
    /// SIGHUP.
    pub hangups: mpsc::UnboundedReceiver<()>,
}

/// SIGTERM and SIGHUP.
type Signals = (oneshot::Receiver<()>, mpsc::UnboundedReceiver<()>);

tokio::task_local! {
    static PRINT: Box<dyn Fn(bool, &[u8]) + Send + Sync>;
    static SIGNALS: Mutex<Option<Signals>>;
}

/// As [`parse`](crate::parse), but takes the arguments, and returns an error instead of ending the process.
pub fn parse<T: FromArgMatches>(mut command: Command, arguments: &[OsString]) -> Result<T, clap::Error> {
    T::from_arg_matches(&matches(&command, arguments)?).map_err(|error| error.format(&mut command))
}

/// Runs a parsed command, and returns its exit code. The flag is that of `--json`. The caller collects the events of `tracing`.
pub async fn finish(
    Console { print, terminate, hangups }: Console,
    parsed: Result<(bool, impl Future<Output = Result<(), Failure>>), clap::Error>,
) -> u8 {
    let run = async {
        match parsed {
            Ok((json, command)) => command.await.map_or_else(|failure| failure.report(json), |()| 0),
            Err(error) => {
                self::print(true, error.to_string().as_bytes());
                Exit::Usage as u8
            }
        }
    };
    PRINT.scope(print, SIGNALS.scope(Mutex::new(Some((terminate, hangups))), run)).await
}

/// Returns false outside of such a process.
pub(super) fn print(is_error: bool, bytes: &[u8]) -> bool {
    PRINT.try_with(|print| print(is_error, bytes)).is_ok()
}

/// Takes the signals; `None` outside of such a process.
pub(super) fn signals() -> Option<Signals> {
    SIGNALS.try_with(|signals| signals.lock().take()).ok()?
}
