//! Parses the command line. Errors repeat no argument that may be secret.

use std::ffi::OsString;
use std::io::{self, Write as _};

use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{ArgMatches, Command, FromArgMatches, Subcommand as _};
use quorate_node::secret::{HIDDEN, may_be_secret};
use quorate_node::show;

use crate::cli::tables::TableCommand;
use crate::cli::{help, output};
use crate::config::upgrade_step;

/// Parses the arguments of this process. Ends the process after an error, the help, or a script for completions.
pub(crate) fn main<T: FromArgMatches>(command: Command) -> T {
    let mut command = help::with_completions(prefer_own(command));
    let arguments: Vec<_> = std::env::args_os().collect();
    let matches = matches(&command, &arguments).unwrap_or_else(|error| exit(&error));
    if let Some(script) = help::completions(&mut command, &matches) {
        std::process::exit(
            output::bytes(script.as_bytes()).map_or_else(|failure| failure.report(false), |()| 0).into(),
        );
    }
    T::from_arg_matches(&matches).unwrap_or_else(|error| error.format(&mut command).exit())
}

/// Prints an error or the help. The parser's own way to do so would exit with 0 after a help that could not be written.
fn exit(error: &clap::Error) -> ! {
    let code = match error.print().and_then(|()| io::stdout().flush()) {
        Err(cause) if !error.use_stderr() => output::unprinted(&cause).report(false).into(),
        _ => error.exit_code(),
    };
    std::process::exit(code)
}

/// Applications may have had commands with these names before the service got them. They keep theirs.
fn prefer_own(mut command: Command) -> Command {
    let newer = [
        ("verify", "service-verify"),
        ("replay", "service-replay"),
        ("tables", "service-tables"),
        ("rows", "service-rows"),
        ("dump", "service-dump"),
    ];
    for (name, unused) in newer {
        if command.get_subcommands().filter(|sub| sub.get_name() == name).count() > 1 {
            let shared =
                TableCommand::augment_subcommands(crate::cli::Command::augment_subcommands(Command::new("")));
            let about = shared.find_subcommand(name).and_then(Command::get_about);
            // clap cannot remove a command.
            command = command.mut_subcommands(|sub| {
                if sub.get_about() == about { sub.name(unused).hide(true) } else { sub }
            });
        }
    }
    command
}

/// The error of the parser repeats arguments, whole or in pieces. So the error that is shown comes from a second attempt, in
/// which the parser never sees a secret, a control character or a long text. The help is such an error too.
pub(super) fn matches(command: &Command, arguments: &[OsString]) -> Result<ArgMatches, clap::Error> {
    command.clone().try_get_matches_from(arguments).map_err(|_| {
        let mut command = help::grouped(command.clone());
        let error = command.try_get_matches_from_mut(arguments.iter().map(without_secret)).err();
        if let Some(ContextValue::String(argument)) = error.as_ref().and_then(|error| error.get(ContextKind::InvalidArg))
            && let Some(step) = argument.strip_prefix("--").and_then(upgrade_step)
            && arguments.iter().any(|argument| argument == "serve")
        {
            return command.error(ErrorKind::UnknownArgument, format!("there is no option {argument} any more: {step}"));
        }
        error.unwrap_or_else(|| {
            let message = "an argument is not accepted, and is not shown because it looks like a secret: give the name of the \
                           file that holds a key or a token, and put -- before a value that begins with a hyphen";
            command.error(ErrorKind::InvalidValue, message)
        })
    })
}

fn without_secret(argument: &OsString) -> OsString {
    let text = argument.to_string_lossy();
    let is_option = |name: &str| {
        name.starts_with("--") && name.bytes().all(|byte| byte.is_ascii_lowercase() || byte == b'-')
    };
    match text.split_once('=').filter(|(name, _)| is_option(name)) {
        Some((name, value)) if may_be_secret(value) => format!("{name}={HIDDEN}").into(),
        None if may_be_secret(&text) => HIDDEN.into(),
        _ if show::message(&text) != text => show::message(&text).into(),
        _ => argument.clone(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_application_keeps_its_own_verify() {
        let own = Command::new("verify").arg(clap::Arg::new("receipt"));
        let command =
            prefer_own(crate::cli::Command::augment_subcommands(Command::new("shop")).subcommand(own));
        assert_eq!(
            command.try_get_matches_from(["shop", "verify", "7"]).unwrap().subcommand_name(),
            Some("verify")
        );
    }
}
