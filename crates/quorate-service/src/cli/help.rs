//! The first page of the help, with commands in groups, and completions for shells.

use std::collections::BTreeSet;

use clap::builder::StyledStr;
use clap::{Arg, ArgMatches, Command};
use clap_complete::Shell;
use tracing::subscriber::NoSubscriber;

use crate::cli::exit::CODES;

/// A command of an application with this `display_order` is listed last, among the tools.
pub const TOOL: usize = 900;

/// The commands that every application has. The application's own come first.
const GROUPS: [(&str, &[&str]); 4] = [
    (
        "Nodes and members",
        &["serve", "init", "join", "status", "member", "transfer-leader", "verify", "key-retention"],
    ),
    ("Backups and recovery", &["backup", "restore", "snapshot", "inspect", "recover", "replay"]),
    ("Access", &["token", "tls"]),
    ("Tools", &[COMPLETIONS]),
];

const COMPLETIONS: &str = "completions";

const VARIABLES: &str = "\
Environment:
  QUORATE_SERVER  default of --server
  QUORATE_CA      default of --ca
  QUORATE_TOKEN   the access token itself, instead of --token-file";

const LOG_VARIABLE: &str = "\n  QUORATE_LOG     serve: log levels, such as info,quorate_log=debug";

/// Omits a text about `QUORATE_LOG` if the program has its own subscriber, on which the variable has no effect.
pub(super) fn unless_own_logger(text: &str) -> &str {
    if tracing::dispatcher::get_default(tracing::Dispatch::is::<NoSubscriber>) { text } else { "" }
}

/// Lists the commands in groups, which clap cannot do, and adds the variables and the exit codes.
pub(super) fn grouped(command: Command) -> Command {
    let group_of = |sub: &Command| match sub.get_display_order() {
        TOOL => Some(GROUPS.len() - 1),
        _ => GROUPS.iter().position(|(_, names)| names.contains(&sub.get_name())),
    };
    let own = (None, command.get_subcommand_help_heading().unwrap_or("Commands"));
    let common = GROUPS.iter().enumerate().map(|(group, (heading, _))| (Some(group), *heading));
    let sections: Vec<String> = std::iter::once(own)
        .chain(common)
        .filter_map(|(group, heading)| {
            let listed = command.get_subcommands().filter(|sub| group_of(sub) == group && !sub.is_hide_set());
            let list = Command::new("").subcommands(listed.cloned()).help_template("{subcommands}");
            list.has_subcommands().then(|| {
                let list = list.disable_help_subcommand(true).render_help();
                section(&command, &format!("{heading}:\n{}", list.ansi()))
            })
        })
        .collect();
    let own_footer = command.get_after_help().map(|footer| footer.ansi().to_string());
    let variables = [VARIABLES, unless_own_logger(LOG_VARIABLE)].concat();
    let footer: Vec<_> =
        own_footer.into_iter().chain([&variables, CODES].map(|text| section(&command, text))).collect();
    let options = section(&command, "Options:\n{options}");
    let template = format!(
        "{{about-with-newline}}\n{{usage-heading}} {{usage}}\n\n{{before-help}}{options}{{after-help}}"
    );
    command
        .before_help(StyledStr::from(sections.join("\n\n")))
        .after_help(StyledStr::from(footer.join("\n\n")))
        .help_template(template)
}

/// Styles the first line of a text as a heading.
fn section(command: &Command, text: &str) -> String {
    let style = command.get_styles().get_header();
    let (heading, rest) = text.split_once('\n').unwrap_or((text, ""));
    format!("{style}{heading}{style:#}\n{}", rest.trim_end())
}

/// Adds the command `completions`, unless the application has its own.
pub(super) fn with_completions(command: Command) -> Command {
    if command.find_subcommand(COMPLETIONS).is_some() {
        return command;
    }
    let name = command.get_name();
    let usage = format!(
        "Add one line to the configuration of your shell:\n  \
         ~/.bashrc                   source <({name} completions bash)\n  \
         ~/.zshrc, after compinit    source <({name} completions zsh)\n  \
         ~/.config/fish/config.fish  {name} completions fish | source"
    );
    let shell =
        Arg::new(COMPLETIONS).value_name("SHELL").required(true).value_parser(["bash", "zsh", "fish"]);
    let about = "Print a script with which a shell completes commands and options";
    command
        .subcommand(Command::new(COMPLETIONS).about(about).after_help(usage).arg(shell).display_order(TOOL))
}

/// The script, if the arguments ask for one.
pub(super) fn completions(command: &mut Command, matches: &ArgMatches) -> Option<String> {
    let shell = matches.subcommand_matches(COMPLETIONS)?.try_get_one::<String>(COMPLETIONS).ok()??;
    let (name, mut script) = (command.get_name().to_owned(), Vec::new());
    clap_complete::generate(shell.parse::<Shell>().ok()?, command, &name, &mut script);
    // For bash, clap_complete 4.6 spells a name with a hyphen in two ways, and then completes no subcommand's arguments.
    let (wrong, right) = (name.replace('-', "__subcmd__"), name.replace('-', "__"));
    let mut script = String::from_utf8_lossy(&script).replace(&wrong, &right);
    // It also offers hidden options: in a line each, or for bash in a list.
    for name in options(command, true).difference(&options(command, false)) {
        let marks = [format!("--{name}["), format!("--{name}=["), format!(" -l {name} ")];
        let lines = script.split_inclusive('\n').filter(|line| !marks.iter().any(|mark| line.contains(mark)));
        script = lines.collect::<String>().replace(&format!(" --{name} "), " ");
    }
    Some(script)
}

/// The names of the hidden options, or of the others, in all subcommands.
fn options(command: &Command, is_hidden: bool) -> BTreeSet<&str> {
    let own = command.get_arguments().filter(|arg| arg.is_hide_set() == is_hidden).filter_map(Arg::get_long);
    own.chain(command.get_subcommands().flat_map(|sub| options(sub, is_hidden))).collect()
}

#[cfg(test)]
mod tests {
    use clap::{Args as _, Subcommand as _};

    use super::*;

    fn application() -> Command {
        let own = [Command::new("submit").about("Add a job"), Command::new("drill").display_order(TOOL)];
        let command =
            crate::cli::Global::augment_args(Command::new("job-queue").after_help("See the guide."));
        with_completions(crate::cli::Command::augment_subcommands(command).subcommands(own))
    }

    #[test]
    fn bash_completes_a_program_with_a_hyphen() {
        let matches = application().get_matches_from(["job-queue", "completions", "bash"]);
        let script = completions(&mut application(), &matches).unwrap();
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, script).unwrap();
        let typed = "source $0; COMP_WORDS=(job-queue member li) COMP_CWORD=2; _job__queue job-queue li member; echo $COMPREPLY";
        let output =
            std::process::Command::new("bash").args(["-c", typed]).arg(file.path()).output().unwrap();
        assert_eq!(output.stdout, b"list\n", "{output:?}");
    }

    #[test]
    fn a_program_with_its_own_logger_offers_no_log_variable() {
        let _logger = tracing::subscriber::set_default(tracing_subscriber::registry());
        let mut command = grouped(application());
        for help in [command.render_help(), command.find_subcommand_mut("serve").unwrap().render_help()] {
            assert!(!help.to_string().contains("QUORATE_LOG"), "{help}");
        }
    }

    #[test]
    fn each_command_is_listed_once_in_its_group() {
        // Another test sets a global subscriber.
        let _logger = tracing::dispatcher::set_default(&tracing::Dispatch::none());
        let help = grouped(application()).term_width(200).render_help().to_string();
        let (_, lists) = help.split_once("Commands:\n").unwrap();
        let (lists, rest) = lists.split_once("Options:").unwrap();
        let words: Vec<_> = lists.lines().filter_map(|line| line.split_whitespace().next()).collect();
        let expected = "submit Nodes serve init join status member transfer-leader key-retention verify Backups snapshot backup restore inspect \
                        recover replay Access: token tls Tools: completions drill";
        assert_eq!(words.join(" "), expected, "{help}");
        for text in ["--server", "See the guide.", "QUORATE_LOG", "Exit codes:"] {
            assert!(rest.contains(text), "{help}");
        }
    }
}
