//! Parses the command line. Errors repeat no argument that may be secret.

use std::ffi::OsString;

use clap::error::ErrorKind;
use clap::{Command, FromArgMatches};
use quorate_node::secret::{HIDDEN, may_be_secret};
use quorate_node::show;

/// The error of the parser repeats arguments, whole or in pieces. So the error that is shown comes from a second attempt, in
/// which the parser never sees a secret, a control character or a long text.
pub fn parse<T: FromArgMatches>(mut command: Command, arguments: &[OsString]) -> Result<T, clap::Error> {
    let mut parse = |arguments: Vec<OsString>| {
        let mut matches = command.try_get_matches_from_mut(arguments)?;
        T::from_arg_matches_mut(&mut matches).map_err(|error| error.format(&mut command))
    };
    let parsed =
        parse(arguments.to_vec()).map_err(|_| parse(arguments.iter().map(without_secret).collect()).err());
    parsed.map_err(|error| {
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
