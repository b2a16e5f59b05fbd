//! The commands `tables`, `rows` and `dump` of a program on `quorate-tables`.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::PathBuf;

use clap::{Args, Subcommand};
use futures_util::stream::{self, StreamExt as _, TryStreamExt as _};
use quorate::AsyncRuntime as _;
use quorate::impls::TokioRuntime;
use quorate_node::disk::{KeySelection, TablePosition, TableQuery, TableSize};
use quorate_node::fleet::{GroupId, read_saved_states};
use quorate_node::recovery::BackupLocation;

use crate::cli::admin::TIMEOUT;
use crate::cli::dump_output::DumpOutput;
use crate::cli::exit::{Exit, Failure};
use crate::cli::output::{self, thousands};
use crate::cli::{self, Global, Reach, balance};
use crate::client::{Call, CallKind, Client};
use crate::paths::path_or_stream;
use crate::service::tables::{DumpTables, TableReply, TableRequest};

/// Maximum groups that are counted at once.
const COUNTED_GROUPS_MAX: usize = 8;

#[derive(Debug, Subcommand)]
pub(crate) enum TableCommand {
    /// List the tables and indexes, with their rows and bytes
    Tables {
        /// Only this group, in place of the sum of all
        #[arg(long, value_name = "ID")]
        group: Option<GroupId>,
    },
    /// Print rows of a table or an index, as lines of JSON
    Rows(RowsArgs),
    /// Print all rows of one moment, as lines of JSON; in a fleet, each group is consistent by itself
    Dump(DumpArgs),
}

#[derive(Debug, Args)]
pub(crate) struct RowsArgs {
    /// Name of the table or the index
    table: String,
    /// Only this key, in JSON, such as 7, '"tea"' or '[7, "tea"]'
    #[arg(long, value_name = "JSON", allow_hyphen_values = true)]
    key: Option<String>,
    /// Only the keys that are tuples with these first elements, such as '[7]'
    #[arg(long, value_name = "JSON", conflicts_with = "key")]
    prefix: Option<String>,
    /// The group
    #[arg(long, value_name = "ID")]
    group: Option<GroupId>,
    /// Maximum number of rows
    #[arg(long, value_name = "NUMBER", default_value_t = 100, value_parser = clap::value_parser!(u64).range(1..))]
    limit: u64,
}

#[derive(Debug, Args)]
pub(crate) struct DumpArgs {
    /// Read a backup instead of a running cluster; - is standard input
    #[arg(long, value_name = "FILE", value_parser = path_or_stream())]
    from: Option<PathBuf>,
    /// Write to this file instead of standard output; an existing one is replaced when the new one is complete
    #[arg(long, value_name = "FILE", value_parser = path_or_stream())]
    to: Option<PathBuf>,
    /// Only this group
    #[arg(long, value_name = "ID")]
    group: Option<GroupId>,
}

/// What the commands need to know of the program.
#[derive(Clone, Copy)]
pub(crate) struct TableProgram {
    /// `None` if it has no tables.
    pub(crate) dump: Option<DumpTables>,
    pub(crate) has_groups: bool,
}

impl TableCommand {
    /// Hides one of these commands, or its option for groups, if the program has no use for it. Leaves all other commands as they are.
    pub(crate) fn adapt(command: clap::Command, program: TableProgram) -> clap::Command {
        let ours = Self::augment_subcommands(clap::Command::new(""));
        if ours.find_subcommand(command.get_name()).is_none_or(|ours| ours.get_about() != command.get_about())
        {
            return command;
        }
        command.hide(program.dump.is_none()).mut_arg("group", |group| group.hide(!program.has_groups))
    }

    pub(crate) async fn execute(self, global: Global, program: TableProgram) -> Result<(), Failure> {
        let Some(dump_tables) = program.dump else {
            return Err(Failure::new(
                Exit::Usage,
                "config",
                "this command needs a program on `quorate-tables`",
            ));
        };
        let reach = if matches!(self, Self::Dump(DumpArgs { from: Some(_), .. })) {
            Reach::Offline
        } else {
            Reach::Long
        };
        let run = |global: Global| async move {
            match self {
                Self::Tables { group } => tables(&global, group, program.has_groups).await,
                Self::Rows(RowsArgs { group: None, .. }) if program.has_groups => Err(Failure::new(
                    Exit::Usage,
                    "config",
                    "each group has its own rows: give one with --group",
                )),
                Self::Rows(args) => rows(&global, args).await,
                Self::Dump(args) => dump(&global, args, dump_tables).await,
            }
        };
        cli::run(global, reach, run).await
    }
}

async fn tables(global: &Global, group: Option<GroupId>, has_groups: bool) -> Result<(), Failure> {
    let client = global.client(TIMEOUT);
    let groups = match group {
        None if has_groups => {
            balance::fetch_groups(&client, None).await?.iter().map(|group| Some(group.id)).collect()
        }
        group => vec![group],
    };

    let mut totals = BTreeMap::<String, TableSize>::new();
    let mut counts =
        stream::iter(groups).map(|group| count(&client, group)).buffer_unordered(COUNTED_GROUPS_MAX);
    while let Some(parts) = counts.try_next().await? {
        for part in parts {
            let total =
                totals.entry(part.name.clone()).or_insert(TableSize { rows: 0, bytes: 0, ..part.clone() });
            total.rows = total.rows.saturating_add(part.rows);
            total.bytes = total.bytes.saturating_add(part.bytes);
        }
    }

    let mut sizes = Vec::from_iter(totals.into_values());
    sizes.sort_by_key(|size| {
        (size.index_of.clone().unwrap_or_else(|| size.name.clone()), size.index_of.is_some())
    });
    if global.json {
        return output::json(&sizes);
    }
    let cells = |size: TableSize| {
        let kind = size.index_of.map_or_else(|| "table".to_owned(), |table| format!("index of {table}"));
        vec![size.name, kind, thousands(size.rows), thousands(size.bytes)]
    };
    let rows = Vec::from_iter(sizes.into_iter().map(cells));
    output::bytes(output::table(&["name", "kind", "rows", "bytes"], &rows).as_bytes())
}

/// The sizes of the parts of all tables in one state.
async fn count(client: &Client, group: Option<GroupId>) -> Result<Vec<TableSize>, Failure> {
    let mut parts = Vec::new();
    let mut from = None;
    loop {
        let answer = ask(client, group, TableQuery::Sizes { from }).await?.answer;
        parts.extend(answer.sizes);
        from = answer.next;
        if from.is_none() {
            return Ok(parts);
        }
    }
}

async fn rows(global: &Global, args: RowsArgs) -> Result<(), Failure> {
    let client = global.client(TIMEOUT);
    let keys = args
        .key
        .map(KeySelection::Key)
        .or(args.prefix.map(KeySelection::Prefix))
        .unwrap_or(KeySelection::All);
    let mut from = TablePosition { table: args.table, cursor: None };
    let mut limit = args.limit;
    let mut indexes = BTreeSet::new();
    let has_more = loop {
        let query = TableQuery::Rows { from, keys: keys.clone(), limit };
        let TableReply { answer, index } = ask(&client, args.group, query).await?;
        indexes.insert(index);
        let text = String::from_iter(answer.rows.iter().map(|row| with_group(args.group, row) + "\n"));
        output::bytes(text.as_bytes())?;

        limit = limit.saturating_sub(answer.rows.len() as u64);
        match answer.next {
            Some(next) if limit > 0 => from = next,
            next => break next.is_some(),
        }
    };

    if indexes.len() > 1 {
        output::note(
            "the rows were read in parts, and commands ran in between, so they may not be of one moment; `dump` prints one moment",
        );
    }
    if has_more {
        let limit = thousands(args.limit);
        output::note(&format!("more rows follow after the first {limit}; raise --limit, or use `dump`"));
    }
    Ok(())
}

async fn ask(client: &Client, group: Option<GroupId>, query: TableQuery) -> Result<TableReply, Failure> {
    let request = TableRequest { group, query };
    let call = Call::post("/v1/admin/read-tables", &request, CallKind::Read)?;
    Ok(client.json(&call).await?)
}

async fn dump(global: &Global, args: DumpArgs, dump_tables: DumpTables) -> Result<(), Failure> {
    let (output, backup) = DumpOutput::begin(global, args.from.as_deref(), args.to.as_deref()).await?;
    let printed = TokioRuntime::spawn_blocking(move || print_backup(backup, &args, dump_tables, output));
    printed.await.map_err(Failure::other)?
}

/// Blocks.
fn print_backup(
    backup: BackupLocation,
    args: &DumpArgs,
    dump_tables: DumpTables,
    mut output: DumpOutput,
) -> Result<(), Failure> {
    let name =
        if args.from.is_some() { backup.name().display().to_string() } else { "the cluster".to_owned() };
    let mut is_found = false;
    let missing = read_saved_states(backup, |group, state| {
        if args.group.is_some() && group != args.group {
            return Ok(());
        }
        is_found = true;

        let mut printed = Ok(());
        let read = dump_tables(state, &mut |row| {
            printed = output.add(&with_group(group, row));
            if printed.is_ok() { Ok(()) } else { Err(io::ErrorKind::Other.into()) }
        });
        // An error of the output also ends the reading.
        printed?;
        read.map_err(|error| {
            Failure::new(Exit::Failed, "backup", format!("cannot read the rows of {name}: {error}"))
        })
    })?;

    match args.group {
        Some(group) if !is_found => {
            Err(Failure::new(Exit::Failed, "backup", format!("{name} has no group {group}")))
        }
        None if !missing.is_empty() => {
            output.finish_partial("rows", missing.len())?;
            let error = format!(
                "the backup is partial, so the dump lacks groups: {}",
                thousands(missing.len() as u64)
            );
            Err(Failure::new(Exit::Failed, "groups_missing", error))
        }
        _ => output.finish("rows"),
    }
}

/// A row is an object in JSON. In a fleet, its group becomes its first field.
fn with_group(group: Option<GroupId>, row: &str) -> String {
    match group.zip(row.strip_prefix('{')) {
        Some((group, fields)) => format!(r#"{{"group":{group},{fields}"#),
        None => row.to_owned(),
    }
}
