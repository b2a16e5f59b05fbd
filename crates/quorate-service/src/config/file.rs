//! The configuration file: TOML with the names of the flags as its keys.
//!
//! Each value goes through the parser of its flag, so the file and the command line accept the same. No error repeats a line or a text,
//! because it may be secret, or the file may be a key.

use std::collections::BTreeMap;
use std::error::Error as _;
use std::num::ParseIntError;
use std::path::{Path, PathBuf};

use clap::builder::{BoolishValueParser, Resettable};
use clap::{Arg, ArgAction, Command, CommandFactory as _, FromArgMatches as _};
use quorate_node::secret::shown;
use toml::{Spanned, Value};

use super::{ConfigError, Options};

/// Adds the options in the file to those of the flags.
pub(super) fn add(mut options: Options, path: &Path, text: &str) -> Result<Options, ConfigError> {
    let entries: BTreeMap<String, Value> =
        toml::from_str(text).map_err(|error| syntax(path, text, &error))?;
    let flags = serde_json::to_value(&options).map_err(|_| ConfigError::FlagNotUtf8)?;
    let command = Options::command_for_update().no_binary_name(true).mut_args(for_file);

    for (key, value) in entries {
        let path = path.to_owned();
        let Some(option) = command.get_arguments().find(|option| option.get_long() == Some(&key)) else {
            let key = shown(&key).to_owned();
            return Err(ConfigError::UnknownKey { path, suggestion: closest(&command, &key), key });
        };
        if flags.get(&key).is_some() {
            return Err(ConfigError::GivenTwice { path, key });
        }

        let invalid = |cause| ConfigError::Value { path, line: line_of(text, &key), key: key.clone(), cause };
        let value = match as_argument(option, value) {
            Ok(value) => value,
            Err(cause) => return Err(invalid(cause.to_owned())),
        };
        let matches = command.clone().try_get_matches_from([format!("--{key}={value}")]);
        matches
            .and_then(|matches| options.update_from_arg_matches(&matches))
            .map_err(|error| invalid(expected(option, &error)))?;
    }
    Ok(options)
}

/// Lets an option be parsed alone, and gives a switch a value. [`Options::settings`] checks how the options combine.
fn for_file(option: Arg) -> Arg {
    let option = option.requires(Resettable::Reset);
    match option.get_action() {
        ArgAction::SetTrue => option.action(ArgAction::Set).value_parser(BoolishValueParser::new()),
        _ => option,
    }
}

/// A value as it would stand on the command line, or else the remedy.
fn as_argument(option: &Arg, value: Value) -> Result<String, &'static str> {
    let parsed = option.get_value_parser().type_id();
    let is_list =
        option.get_value_names().is_some_and(|names| names.iter().any(|name| name.ends_with(",...")));
    match value {
        Value::String(text) => Ok(text),
        // `admin-token = true` must not create a file of that name.
        _ if parsed == std::any::TypeId::of::<PathBuf>() => Err("give a path in quotes"),
        Value::Boolean(switch) if parsed == std::any::TypeId::of::<bool>() => Ok(switch.to_string()),
        Value::Integer(number) => Ok(number.to_string()),
        Value::Array(entries) if is_list => {
            let texts: Option<Vec<&str>> = entries.iter().map(Value::as_str).collect();
            texts.map(|texts| texts.join(",")).ok_or("put each entry in quotes")
        }
        _ => Err("give a whole number, or a text in quotes"),
    }
}

/// What an option accepts. The error's own text would repeat the value.
fn expected(option: &Arg, error: &clap::Error) -> String {
    let choices = option.get_possible_values();
    let choices: Vec<&str> =
        choices.iter().filter(|choice| !choice.is_hide_set()).map(|choice| choice.get_name()).collect();
    if !choices.is_empty() {
        return format!("give {}", choices.join(" or "));
    }
    match error.source() {
        Some(cause) if cause.is::<ParseIntError>() => format!("{cause}; give a whole number"),
        Some(cause) => cause.to_string(),
        None => "it is empty; give a value, or remove the line".to_owned(),
    }
}

fn syntax(path: &Path, text: &str, error: &toml::de::Error) -> ConfigError {
    let line = line_at(text, error.span().map_or(0, |span| span.start));
    let content = text.lines().nth(line.saturating_sub(1)).unwrap_or_default();
    // Text that was copied from a web page has these characters, and they look like the right ones.
    let hint = if content.contains(|c: char| c.is_whitespace() && !c.is_ascii()) {
        "the line has a no-break space or another special one; type its spaces again: "
    } else if content.contains(['\u{2018}', '\u{2019}', '\u{201c}', '\u{201d}']) {
        "the line has typographic quotes; replace them with plain ones: "
    } else {
        ""
    };
    let cause = format!("{hint}{}", error.message().trim_end().replace('\n', " "));
    ConfigError::Syntax { path: path.to_owned(), line, cause }
}

/// Number of the line with this key, in a text that is valid TOML.
fn line_of(text: &str, key: &str) -> usize {
    let table = toml::de::DeTable::parse(text).map(Spanned::into_inner).unwrap_or_default();
    line_at(text, table.keys().find(|found| found.get_ref() == key).map_or(0, |found| found.span().start))
}

fn line_at(text: &str, offset: usize) -> usize {
    text.bytes().take(offset).filter(|byte| *byte == b'\n').count().saturating_add(1)
}

/// Returns the most similar option, if it is similar enough to suggest.
fn closest(command: &Command, key: &str) -> Option<String> {
    let key = key.replace('_', "-").to_lowercase();
    let names = command.get_arguments().filter_map(Arg::get_long);
    let (distance, name) = names.map(|name| (strsim::levenshtein(&key, name), name)).min()?;
    (distance <= name.len().div_ceil(3)).then(|| name.to_owned())
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::*;

    fn read(flags: &[&str], text: &str) -> Result<Options, ConfigError> {
        Options::parse_from(["serve"].iter().chain(flags)).with_text(Path::new("node.toml"), text)
    }

    #[test]
    fn values_may_be_in_quotes_and_in_capitals() {
        let plain =
            "id = 7\nstate = 'disk'\nlearner = true\nlog-only = false\nsnapshot-every = 1_000\nzone = '1'";
        let templated = "id = '7'\nstate = 'DISK'\nlearner = 'True'\nlog-only = 'FALSE'\nsnapshot-every = '1000'\nzone = 1";
        let expected =
            read(&["--id=7", "--state=Disk", "--learner", "--snapshot-every=1000", "--zone=1"], "");
        let expected = expected.unwrap();
        assert_eq!([read(&[], plain).unwrap(), read(&[], templated).unwrap()], [expected.clone(), expected]);

        let verify =
            |every: &str| read(&["--id=1", "--data=d"], &format!("verify-every = '{every}'"))?.settings();
        assert!(verify("Never").is_ok() && verify("1H").is_ok());
        assert!(verify("1M").is_err(), "a month must not become a minute");
    }

    #[test]
    fn a_text_keeps_its_case_and_a_flag_its_value() {
        let options = read(&["--learner", "--id=18446744073709551615"], "zone = '--Rack A=1'").unwrap();
        assert_eq!((options.zone.as_deref(), options.learner), (Some("--Rack A=1"), true));
        assert_eq!(options.id, Some(u64::MAX));
    }

    #[test]
    fn an_error_names_the_line_and_the_remedy_but_not_the_value() {
        for (line, says) in [
            ("id = 'hunter2'", "give a whole number"),
            ("id = 1.5", "give a whole number"),
            ("state = 'hunter2'", "give memory or disk"),
            ("learner = 'hunter2'", "give true or false"),
            ("admin-token = true", "give a path in quotes"),
            ("zone = ['hunter2']", "a text in quotes"),
            ("data = ''", "empty"),
            ("zone\u{a0}= 'hunter2'", "no-break space"),
            ("zone =\u{a0}'hunter2'", "no-break space"),
            ("zone = \u{201c}hunter2\u{201d}", "typographic quotes"),
        ] {
            let error = read(&[], &format!("# node 1\n{line}\n")).unwrap_err().to_string();
            assert!(error.contains("line 2") && error.contains(says) && !error.contains("hunter"), "{error}");
        }
    }
}
