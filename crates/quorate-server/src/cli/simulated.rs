//! The command `quorate` in a process of a simulated machine. Not a stable API.

use std::ffi::OsString;

use clap::CommandFactory as _;
pub use quorate_service::extension::cli::simulated::Console;
use quorate_service::extension::cli::simulated::{finish, parse};

use crate::cli::{ServerCli, run};

/// Runs the command with these arguments, and returns its exit code. The caller collects the events of `tracing`.
pub fn main(arguments: &[String], console: Console) -> impl Future<Output = u8> + use<> {
    let arguments: Vec<OsString> =
        ["quorate".into()].into_iter().chain(arguments.iter().map(Into::into)).collect();
    let parsed = parse::<ServerCli>(ServerCli::command(), &arguments);
    finish(console, parsed.map(|cli| (cli.global.json, Box::pin(run(cli)))))
}
