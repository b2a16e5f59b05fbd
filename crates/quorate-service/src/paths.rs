//! Checks each path that an operator gives, in an argument or in the configuration.
//!
//! Nearly any text is a valid path. So without this check, a URL or a variable that no shell has expanded becomes the name of a new folder,
//! and the command reports success.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use clap::builder::{OsStringValueParser, TypedValueParser};
use quorate_host::fs;

/// The name for standard input, and for standard output.
pub(crate) const STREAM: &str = "-";

/// Why a text is not accepted as a path. The text is not part of the error, because it may be secret.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum PathError {
    /// It is empty.
    #[error("the path is empty; check the variable that it comes from")]
    Empty,
    /// It begins with a scheme or a remote, such as `s3://` or `store:`.
    #[error(
        "this is a URL or a remote, and not a path on this machine; use a program such as rclone for the transfer, or begin a local path with ./"
    )]
    Url,
    /// It holds `$NAME`, `${NAME}` or `$(NAME)`, and nothing has that name.
    #[error("the path has a variable that was not expanded; write its value instead")]
    Variable,
    /// It is `-`, but a directory is needed, or a file that is opened again later.
    #[error("this needs a path, and cannot be standard input or output; for a file of that name, write ./-")]
    Stream,
}

/// The `value_parser` for a directory, or for a file that is opened more than once. It refuses an empty path, a URL, a variable that was
/// not expanded, and `-`. It replaces `~` by the home directory.
pub fn path() -> impl TypedValueParser<Value = PathBuf> {
    OsStringValueParser::new().try_map(|text: OsString| check(Path::new(&text)))
}

/// As [`path`], but accepts `-`. For the name of an [`InputFile`](crate::extension::cli::InputFile) or an
/// [`OutputFile`](crate::extension::cli::OutputFile).
pub fn path_or_stream() -> impl TypedValueParser<Value = PathBuf> {
    OsStringValueParser::new()
        .try_map(|text: OsString| if text == STREAM { Ok(text.into()) } else { check(Path::new(&text)) })
}

/// Checks a path as [`path`] does. Blocks.
pub(crate) fn check(path: &Path) -> Result<PathBuf, PathError> {
    let text = path.to_string_lossy();
    if text.trim().is_empty() {
        return Err(PathError::Empty);
    }
    if text == STREAM {
        return Err(PathError::Stream);
    }
    if is_url(&text) {
        return Err(PathError::Url);
    }

    // Folders may have such names on purpose, and 0.1.5 has created some for data that must still open.
    let path = at_home(path);
    let is_variable =
        |part: &&Path| part.file_name().is_some_and(|name| has_variable(&name.to_string_lossy()));
    match path.ancestors().find(is_variable) {
        Some(part) if !fs::exists(part) => Err(PathError::Variable),
        _ => Ok(path),
    }
}

/// The arguments of a command and its subcommands that take a path, but do not check it. For tests; not a stable API.
#[cfg(feature = "testing")]
pub fn unchecked_paths(command: &clap::Command) -> Vec<String> {
    let is_unchecked = |argument: &&clap::Arg| {
        let parser = argument.get_value_parser().clone();
        let names = argument.get_value_names().unwrap_or_default();
        let is_path = parser.type_id() == std::any::TypeId::of::<PathBuf>()
            || names.iter().any(|name| name == "FILE" || name == "DIR");

        let alone = clap::Command::new("").arg(clap::Arg::new("path").value_parser(parser));
        let refusal = alone.try_get_matches_from(["", "s3://bucket"]).err();
        is_path && !refusal.is_some_and(|error| error.to_string().contains(&PathError::Url.to_string()))
    };
    let own = command.get_arguments().filter(is_unchecked).map(|argument| argument.get_id().to_string());
    let below = command.get_subcommands().flat_map(unchecked_paths);
    own.chain(below).map(|argument| format!("{} {argument}", command.get_name())).collect()
}

/// Whether the first part of a text names a scheme or another machine: `s3://bucket`, rclone's `store:bucket`, or `user@host:file`.
fn is_url(text: &str) -> bool {
    let first = text.split('/').next().unwrap_or_default();
    let Some((before, after)) = first.split_once(':') else { return false };

    if text.starts_with(&format!("{before}://")) {
        return true;
    }

    // The names of backups often have a time of day.
    let hour_digits = before.chars().rev().take_while(char::is_ascii_digit).count();
    let minute_digits = after.chars().take_while(char::is_ascii_digit).count();
    let is_time = hour_digits > 0 && minute_digits == 2;
    !is_time && !fs::exists(first)
}

fn has_variable(name: &str) -> bool {
    let begins_variable = |first: char| first.is_ascii_alphabetic() || "_{(".contains(first);
    name.split('$').skip(1).any(|rest| rest.starts_with(begins_variable))
}

/// Replaces `~` at the beginning of a path by the home directory, as shells do for most arguments. A folder of that name that
/// exists is kept.
fn at_home(path: &Path) -> PathBuf {
    match (path.strip_prefix("~"), std::env::home_dir()) {
        (Ok(rest), Some(home)) if !fs::exists("~") => home.join(rest),
        _ => path.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_not_meant_as_a_path_is_refused() {
        for (text, error) in [
            ("", PathError::Empty),
            (" ", PathError::Empty),
            ("-", PathError::Stream),
            ("s3://bucket/backups", PathError::Url),
            ("store:bucket/2027", PathError::Url),
            ("nas01:2027", PathError::Url),
            ("user@host:", PathError::Url),
            ("git+ssh://host/file", PathError::Url),
            ("${STATE_DIRECTORY}/node", PathError::Variable),
            ("/backups/$(date +%F).backup", PathError::Variable),
            ("data-$ID", PathError::Variable),
        ] {
            assert_eq!(check(Path::new(text)), Err(error), "{text}");
        }
        for text in [
            "./-",
            "./s3://bucket",
            "./a:b",
            "x/a:b",
            "day-2027-01-10T03:00",
            "/share/c$/backups",
            "costs-5$",
            "$1",
            "a~",
        ] {
            assert_eq!(check(Path::new(text)), Ok(text.into()));
        }
    }

    #[test]
    fn a_folder_that_exists_may_look_like_a_variable() {
        let dir = tempfile::tempdir().unwrap();
        let folder = dir.path().join("${STATE_DIRECTORY}");
        fs::create_dir(&folder).unwrap();
        assert_eq!(check(&folder.join("new")), Ok(folder.join("new")));
        assert_eq!(check(&folder.join("$NEW")), Err(PathError::Variable));
    }
}
