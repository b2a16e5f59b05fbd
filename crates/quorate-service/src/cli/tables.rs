//! The commands `tables`, `rows` and `dump` of a program on `quorate-tables`.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use futures_util::stream::{self, StreamExt as _, TryStreamExt as _};
use quorate::AsyncRuntime as _;
use quorate::impls::TokioRuntime;
use quorate_node::disk::{KeySelection, TableAnswer, TablePosition, TableQuery, TableSize};
use quorate_node::fleet::{GroupId, read_saved_states};
use quorate_node::secret::shown_file;
use tempfile::TempDir;

use crate::cli::admin::TIMEOUT;
use crate::cli::exit::{Exit, Failure};
use crate::cli::files::{OutputFile, PRIVATE, temporary};
use crate::cli::output::{self, thousands};
use crate::cli::{self, Global, Reach, backup, balance};
use crate::client::{Call, CallKind, Client};
use crate::service::tables::{DumpTables, TableRequest};

/// Maximum groups that are counted at once.
const COUNTED_GROUPS_MAX: usize = 8;

/// Size from which the text of a dump is printed, in bytes.
const PART_BYTES: usize = 64 * 1024;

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
    /// Read a backup instead of a running cluster
    #[arg(long, value_name = "FILE")]
    from: Option<PathBuf>,
    /// Write to this file instead of standard output; an existing one is replaced when the new one is complete
    #[arg(long, value_name = "FILE")]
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

/// Collects the lines of a dump, and prints them in parts.
struct DumpOutput {
    file: Option<OutputFile>,
    text: Vec<u8>,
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
        let answer = ask(client, group, TableQuery::Sizes { from }).await?;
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
    while limit > 0 {
        let answer = ask(&client, args.group, TableQuery::Rows { from, keys: keys.clone(), limit }).await?;
        let mut text = Vec::new();
        for row in &answer.rows {
            add_line(&mut text, args.group, row);
        }
        output::bytes(&text)?;

        let Some(next) = answer.next else { return Ok(()) };
        from = next;
        limit = limit.saturating_sub(answer.rows.len() as u64);
    }
    output::note(&format!(
        "more rows follow after the first {}; raise --limit, or use `dump`",
        thousands(args.limit)
    ));
    Ok(())
}

async fn ask(client: &Client, group: Option<GroupId>, query: TableQuery) -> Result<TableAnswer, Failure> {
    let request = TableRequest { group, query };
    let call = Call::post("/v1/admin/read-tables", &request, CallKind::Read)?;
    Ok(client.json(&call).await?)
}

async fn dump(global: &Global, args: DumpArgs, dump_tables: DumpTables) -> Result<(), Failure> {
    if let Some(backup) = &args.from
        && args.to.as_ref().is_some_and(|to| is_same_file(backup, to))
    {
        let error = "the dump would overwrite its backup; give --to another file";
        return Err(Failure::new(Exit::Usage, "usage", error));
    }

    let file = args.to.map(|to| OutputFile::create(&to, PRIVATE)).transpose()?;
    let (backup, downloaded) = match args.from {
        Some(backup) => (backup, None),
        None => {
            let folder = temporary()?;
            let backup = folder.path().join("backup");
            backup::download(global, &backup).await?;
            (backup, Some(folder))
        }
    };

    let output = DumpOutput { file, text: Vec::new() };
    let printed = TokioRuntime::spawn_blocking(move || {
        print_backup(&backup, downloaded, args.group, dump_tables, output)
    });
    let missing = printed.await.map_err(Failure::other)??;
    if missing.is_empty() {
        return Ok(());
    }
    let error =
        format!("the backup is partial, so the dump lacks groups: {}", thousands(missing.len() as u64));
    Err(Failure::new(Exit::Failed, "groups_missing", error))
}

/// False if one of them does not exist.
fn is_same_file(one: &Path, other: &Path) -> bool {
    one.canonicalize().is_ok_and(|one| other.canonicalize().is_ok_and(|other| one == other))
}

/// Returns the wanted groups that a partial backup lacks. Blocks.
fn print_backup(
    backup: &Path,
    mut downloaded: Option<TempDir>,
    wanted: Option<GroupId>,
    dump_tables: DumpTables,
    mut output: DumpOutput,
) -> Result<Vec<GroupId>, Failure> {
    let name = if downloaded.is_some() {
        "the cluster".to_owned()
    } else {
        shown_file(backup).display().to_string()
    };
    let mut is_found = false;
    let missing = read_saved_states(backup, |group, state| {
        // The file is open now. Without its name, its space is free again however this process ends.
        drop(downloaded.take());
        if wanted.is_some() && group != wanted {
            return Ok(());
        }
        is_found = true;

        let mut printed = Ok(());
        let read = dump_tables(state, &mut |row| {
            printed = output.add(group, row);
            if printed.is_ok() { Ok(()) } else { Err(io::ErrorKind::Other.into()) }
        });
        // An error of the output also ends the reading.
        printed?;
        read.map_err(|error| {
            Failure::new(Exit::Failed, "backup", format!("cannot read the rows of {name}: {error}"))
        })
    })?;

    if let Some(group) = wanted
        && !is_found
    {
        return Err(Failure::new(Exit::Failed, "backup", format!("{name} has no group {group}")));
    }
    output.finish()?;
    Ok(if wanted.is_some() { Vec::new() } else { missing })
}

impl DumpOutput {
    fn add(&mut self, group: Option<GroupId>, row: &str) -> Result<(), Failure> {
        add_line(&mut self.text, group, row);
        if self.text.len() >= PART_BYTES { self.print() } else { Ok(()) }
    }

    fn finish(mut self) -> Result<(), Failure> {
        self.print()?;
        self.file.map_or(Ok(()), OutputFile::finish)
    }

    fn print(&mut self) -> Result<(), Failure> {
        let text = std::mem::take(&mut self.text);
        match &mut self.file {
            Some(file) => file.write(&text),
            None => output::bytes(&text),
        }
    }
}

/// A row is an object in JSON. In a fleet, its group becomes its first field.
fn add_line(text: &mut Vec<u8>, group: Option<GroupId>, row: &str) {
    match group.zip(row.strip_prefix('{')) {
        Some((group, fields)) => text.extend(format!(r#"{{"group":{group},{fields}"#).bytes()),
        None => text.extend(row.bytes()),
    }
    text.push(b'\n');
}
