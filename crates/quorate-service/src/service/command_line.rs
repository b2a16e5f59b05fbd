//! A service as a program.

use std::process::ExitCode;
use std::sync::Arc;

use clap::{CommandFactory as _, Parser, Subcommand};
use quorate_node::StateMachine;

use super::ServiceParts;
use crate::application::Application as _;
use crate::cli::exit::Failure;
use crate::cli::group::GroupArgs;
use crate::cli::tables::{TableCommand, TableProgram};
use crate::cli::{self, Command, Global};
use crate::client::Client;

#[derive(Parser)]
struct ServiceCli<C: Subcommand> {
    #[command(flatten)]
    global: Global,
    #[command(subcommand)]
    command: Either<C>,
}

#[derive(Subcommand)]
enum Either<C: Subcommand> {
    #[command(flatten)]
    Own(C),
    #[command(flatten)]
    Shared(Command),
    #[command(flatten)]
    Tables(TableCommand),
}

#[derive(Subcommand)]
enum WithGroups<C: Subcommand> {
    #[command(flatten)]
    Own(C),
    Group(GroupArgs),
}

#[derive(Subcommand)]
enum NoSubcommand {}

impl<C: Subcommand> ServiceCli<C> {
    fn widen(self) -> ServiceCli<WithGroups<C>> {
        let command = match self.command {
            Either::Own(command) => Either::Own(WithGroups::Own(command)),
            Either::Shared(command) => Either::Shared(command),
            Either::Tables(command) => Either::Tables(command),
        };
        ServiceCli { global: self.global, command }
    }
}

/// Parses the arguments of this process, as [`Parser::parse`] does. It also groups the commands in the help, adds the command
/// `completions`, and keeps secrets out of errors.
pub fn parse<T: Parser>() -> T {
    cli::parse::main(T::command())
}

impl<S: StateMachine, H: Clone + Send + Sync + 'static> ServiceParts<S, H> {
    pub(super) fn main(self) -> ExitCode {
        self.main_with(async |command: NoSubcommand, _| match command {})
    }

    pub(super) fn main_with<C: Subcommand>(
        self,
        run: impl AsyncFnOnce(C, Client<S>) -> Result<(), Failure>,
    ) -> ExitCode {
        // Other applications may have a command `group` of their own.
        let ServiceCli { global, command } = match self.has_groups() {
            true => cli::parse::main(self.parser::<WithGroups<C>>()),
            false => cli::parse::main::<ServiceCli<C>>(self.parser::<C>()).widen(),
        };
        match command {
            Either::Own(WithGroups::Own(command)) => {
                cli::finish(global.json, async { run(command, global.connect()?).await })
            }
            Either::Own(WithGroups::Group(command)) => cli::finish(global.json, command.execute(global)),
            Either::Shared(command) => self.run(global, command),
            Either::Tables(command) => {
                cli::finish(global.json, command.execute(global, self.table_program()))
            }
        }
    }

    pub(super) fn run(self, global: Global, command: Command) -> ExitCode {
        cli::finish(global.json, self.carry_out(global, command))
    }

    #[cfg(feature = "testing")]
    pub(super) async fn main_on(self, arguments: Vec<String>, console: cli::simulated::Console) -> u8 {
        let arguments: Vec<std::ffi::OsString> =
            [self.name.into()].into_iter().chain(arguments.into_iter().map(Into::into)).collect();
        let parsed = match self.has_groups() {
            true => cli::simulated::parse(self.parser::<WithGroups<NoSubcommand>>(), &arguments),
            false => cli::simulated::parse(self.parser::<NoSubcommand>(), &arguments)
                .map(ServiceCli::<NoSubcommand>::widen),
        };
        let parsed = parsed.map(|ServiceCli { global, command }| {
            let json = global.json;
            let work = async move {
                match command {
                    Either::Own(WithGroups::Group(command)) => command.execute(global).await,
                    Either::Shared(command) => self.carry_out(global, command).await,
                    Either::Tables(command) => command.execute(global, self.table_program()).await,
                }
            };
            (json, Box::pin(work))
        });
        cli::simulated::finish(console, parsed).await
    }

    fn table_program(&self) -> TableProgram {
        TableProgram { dump: self.storage.dump_tables(), has_groups: self.has_groups() }
    }

    fn parser<C: Subcommand>(&self) -> clap::Command {
        let about = C::augment_subcommands(clap::Command::new(self.name)).get_about().cloned();
        let hide = |name| move |command: clap::Command| command.mut_arg(name, |argument| argument.hide(true));
        // The state has one place, and tokens have no prefix.
        ServiceCli::<C>::command()
            .name(self.name)
            .about(about.unwrap_or_else(|| "A replicated service".into()))
            .mut_subcommands(|command| TableCommand::adapt(command, self.table_program()))
            .mut_subcommand("serve", hide("state"))
            .mut_subcommand("restore", |restore| hide("state")(restore).hide(self.has_groups()))
            .mut_subcommand("backup", |backup| backup.mut_arg("partial", |it| it.hide(!self.has_groups())))
            .mut_subcommand("token", |token| {
                token.mut_subcommand("create", |create| {
                    hide("prefix")(create).mut_arg("groups", |it| it.hide(!self.has_groups()))
                })
            })
    }

    pub(super) async fn carry_out(self, global: Global, command: Command) -> Result<(), Failure> {
        cli::run(
            global,
            command.reach(),
            |global| async move { command.carry_out(&global, Arc::new(self)).await },
        )
        .await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::paths::unchecked_paths;

    #[test]
    fn each_path_is_checked() {
        let own = clap::Arg::new("own").long("own").value_parser(clap::value_parser!(std::path::PathBuf));
        let command = ServiceCli::<WithGroups<NoSubcommand>>::command().name("shop").arg(own);
        assert_eq!(unchecked_paths(&command), ["shop own"]);
    }
}
