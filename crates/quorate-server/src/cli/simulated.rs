//! The command `quorate` in a process of a simulated machine. Not a stable API.

use std::ffi::OsString;
use std::future::Future;
use std::pin::pin;

use futures_util::stream::poll_fn;
use tokio::sync::{mpsc, oneshot};

use crate::cli::exit::Exit;
use crate::cli::{Cli, Command, parse, serve};

/// What the operating system gives to a real process.
pub struct Console {
    /// Takes what is printed, and whether it is for standard error.
    pub print: Box<dyn Fn(bool, &[u8]) + Send + Sync>,
    /// SIGTERM.
    pub terminate: oneshot::Receiver<()>,
    /// SIGHUP.
    pub hangups: mpsc::UnboundedReceiver<()>,
}

tokio::task_local! {
    static PRINT: Box<dyn Fn(bool, &[u8]) + Send + Sync>;
}

/// Runs the command with these arguments, and returns its exit code. The caller collects the events of `tracing`.
pub fn main(
    arguments: &[String],
    Console { print, terminate, mut hangups }: Console,
) -> impl Future<Output = u8> + use<> {
    let arguments: Vec<OsString> =
        ["quorate".into()].into_iter().chain(arguments.iter().map(Into::into)).collect();
    PRINT.scope(print, async move {
        let cli = match parse::parse(&arguments) {
            Ok(cli) => cli,
            Err(error) => {
                self::print(true, error.to_string().as_bytes());
                return Exit::Usage as u8;
            }
        };
        let json = cli.global.json;
        let run = async {
            let Cli { command: Command::Serve(args), .. } = cli else { return super::run(cli).await };
            let (options, settings) = args.checked()?;
            let end = pin!(async { _ = terminate.await });
            serve::run_until(&options, settings, end, &mut poll_fn(|context| hangups.poll_recv(context)))
                .await
        };
        run.await.map_or_else(|failure| failure.report(json), |()| 0)
    })
}

/// Returns false outside of such a process.
pub(super) fn print(is_error: bool, bytes: &[u8]) -> bool {
    PRINT.try_with(|print| print(is_error, bytes)).is_ok()
}
