//! `backup` and `restore`.

use std::io::{Read as _, Write as _};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use quorate::AsyncRuntime as _;
use quorate::impls::TokioRuntime;
use quorate_node::recovery::{BackupError, BackupFile, BackupLocation, PartialBackup};
use quorate_node::show::quoted;
use quorate_node::{AlarmKind, NodeId};
use serde_json::json;

use crate::application::Application;
use crate::cli::exit::{Exit, Failure};
use crate::cli::files::{FileTarget, OutputFile, PRIVATE, Stream};
use crate::cli::input_file::{InputFile, temporary_folder, with_folder_advice};
use crate::cli::progress::ProgressLine;
use crate::cli::{Global, admin, output, place};
use crate::config::StatePlace;
use crate::paths::{path, path_or_stream};

const FORCED_ROUTE: &str = "/v1/admin/forced-backup";

/// Number of bytes that are passed to a pipe at a time.
const PIECE_BYTES: usize = 64 * 1024;

/// Timeout for the snapshot of a large state.
const TIMEOUT: Duration = Duration::from_secs(600);
/// Timeout for the alarms of the server that has sent a backup.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug, Args)]
pub struct BackupArgs {
    /// File for the backup, or - for standard output; an existing file is replaced when the new one is complete
    #[arg(long, value_name = "FILE", value_parser = path_or_stream())]
    to: PathBuf,
    /// If groups cannot be read, save the others as FILE.partial, name the missing ones, and exit with 1
    #[arg(long, hide = true)]
    partial: bool,
    /// Save the state of the one member in --server, although the majority has outvoted it; in a fleet, only its outvoted groups
    #[arg(long = "force", conflicts_with = "partial")]
    is_forced: bool,
}

#[derive(Debug, Args)]
pub struct RestoreArgs {
    /// The backup, or a snapshot from a data directory; - is standard input
    #[arg(long, value_name = "FILE", value_parser = path_or_stream())]
    from: PathBuf,
    /// Data directory of the first node of the new cluster; must hold no data
    #[arg(long, value_name = "DIR", value_parser = path())]
    data: PathBuf,
    /// Id of that node
    #[arg(long, default_value_t = 1)]
    id: NodeId,
    /// Where that node keeps its state [default: in memory, if the program can]
    #[arg(long, value_enum, ignore_case = true)]
    state: Option<StatePlace>,
    /// Fire no timer of the restored state, so that it can be read as it was; the node then accepts no other member
    #[arg(long)]
    hold_timers: bool,
}

pub(crate) async fn backup(
    global: &Global,
    application: &dyn Application,
    args: BackupArgs,
) -> Result<(), Failure> {
    let is_partial = args.partial && application.has_groups();
    if args.is_forced && global.server.len() != 1 {
        let message = "--force saves the state of one member: give only that member with --server";
        return Err(Failure::new(Exit::Usage, "backup", message));
    }
    // Returns the file that was written, and what it lacks.
    let take = async |to: &BackupLocation| {
        await_quorum(global).await?;
        if args.is_forced {
            let info = download_from(global, FORCED_ROUTE, to, BackupFile::finish).await?;
            return Ok((to.name().to_owned(), info, None));
        }
        if !is_partial {
            let info =
                download_from(global, "/v1/backup", to, BackupFile::finish).await.map_err(|error| {
                    match application.has_groups() {
                        true => error.with_note("if groups are missing, `backup --partial` saves the others"),
                        false => error,
                    }
                })?;
            return Ok::<_, Failure>((to.name().to_owned(), info, None));
        }
        let backup =
            download_from(global, "/v1/admin/partial-backup", to, BackupFile::finish_partial).await?;
        let PartialBackup { file, info, missing, cause, .. } = backup;
        Ok((file, info, cause.map(|cause| (missing, cause))))
    };
    let (file, info, lacks, is_stdout) = match FileTarget::checked(global, &args.to, None)? {
        FileTarget::Regular(path) => {
            let (file, info, lacks) = take(&path.into()).await?;
            (if lacks.is_some() { file } else { args.to.clone() }, info, lacks, false)
        }
        FileTarget::Stream(stream) if stream.is_terminal() => {
            let message =
                "a backup is not text, and would garble this terminal: give a file with --to, or use a pipe";
            return Err(Failure::new(Exit::Usage, "backup", message));
        }
        FileTarget::Stream(stream) => {
            // The reader of a pipe gets a verified file, or nothing.
            let copy = unnamed()?;
            let (_, info, lacks) = take(&copy).await?;
            let is_stdout = matches!(stream, Stream::Stdout);
            pass_on(&copy, OutputFile::at(&args.to, FileTarget::Stream(stream), PRIVATE)?)?;
            (args.to.clone(), info, lacks, is_stdout)
        }
    };
    let name = if is_stdout { "the backup".into() } else { file.to_string_lossy() };
    if let Some((missing, cause)) = lacks {
        if global.json {
            output::about(
                is_stdout,
                &json!({ "file": name, "backup": info, "missing": missing }).to_string(),
            )?;
        }
        let error = format!("{name} is a partial backup, and holds all other groups; {cause}");
        return Err(Failure::new(Exit::Failed, "groups_missing", error));
    }
    let text = if global.json {
        serde_json::to_string(&info).map_err(Failure::other)?
    } else {
        let (index, bytes) = (info.index, output::thousands(info.bytes));
        match application.has_groups() {
            true if args.is_forced => {
                format!("{name} holds the outvoted groups of that member ({bytes} bytes)")
            }
            true => format!("{name} holds all groups, each consistent by itself ({bytes} bytes)"),
            false => format!("{name} holds everything up to index {index} ({bytes} bytes)"),
        }
    };
    output::about(is_stdout, &text)
}

/// Takes a verified backup into a private file without a name, in `TMPDIR`. If a server fails, another one of `--server` does the work.
pub(crate) async fn download_unnamed(global: &Global) -> Result<BackupLocation, Failure> {
    let copy = unnamed()?;
    await_quorum(global).await?;
    download_from(global, "/v1/backup", &copy, BackupFile::finish).await?;
    Ok(copy)
}

fn unnamed() -> Result<BackupLocation, Failure> {
    BackupLocation::unnamed_in(&temporary_folder()).map_err(with_folder_advice)
}

fn pass_on(backup: &BackupLocation, mut to: OutputFile) -> Result<(), Failure> {
    let mut from = backup.rewound()?;
    let mut piece = vec![0; PIECE_BYTES];
    loop {
        let read = from.read(&mut piece).map_err(|error| BackupError::io("read", backup.name(), &error))?;
        let Some(bytes @ [_, ..]) = piece.get(..read) else { return to.finish() };
        to.write(bytes)?;
    }
}

/// Fails soon without a quorum. The request for a backup would be repeated on each server for as long as a large snapshot may take.
pub(super) async fn await_quorum(global: &Global) -> Result<(), Failure> {
    global.client(admin::TIMEOUT).status(true).await?;
    Ok(())
}

/// Writes the backup of any route to a file, with the function that ends the file.
pub(super) async fn download_from<T>(
    global: &Global,
    route: &str,
    to: &BackupLocation,
    finish: fn(BackupFile) -> Result<T, BackupError>,
) -> Result<T, Failure> {
    let mut client = global.client(TIMEOUT);
    // Any other backup may come from any member.
    if route == FORCED_ROUTE
        && let Some(server) = global.server.first()
    {
        client = client.pinned(server);
    }
    let (mut attempts, mut line) = (global.server.len(), ProgressLine::new(global));
    loop {
        let mut file = BackupFile::create(to.clone())?;
        line.step("waiting for the snapshot");
        let mut backup = client.backup_at(route).await?;
        let (mut received, size) = (0_u64, backup.size());
        line.step("receiving the backup");
        attempts = attempts.saturating_sub(1);
        loop {
            match backup.next().await {
                Ok(Some(bytes)) => {
                    file.write_all(&bytes).map_err(|error| BackupError::io("write", to.name(), &error))?;
                    received = received.saturating_add(bytes.len() as u64);
                    line.count(received, size, "bytes");
                }
                Ok(None) => {
                    line.step("verifying the backup");
                    let finished = finish(file)?;
                    drop(line);
                    // Unless the member is outvoted, it may have the last good state.
                    if let Ok(Ok(status)) = tokio::time::timeout(STATUS_TIMEOUT, client.status(false)).await
                        && let Some(alarm) =
                            status.node.alarms.iter().find(|alarm| alarm.kind == AlarmKind::Diverged)
                    {
                        output::note(&format!("warning: the backup may hold a wrong state: {}", alarm.text));
                    }
                    return Ok(finished);
                }
                Err(error) if attempts == 0 => return Err(error.into()),
                Err(_) => break,
            }
        }
    }
}

pub(crate) async fn restore(
    global: &Global,
    application: Arc<dyn Application>,
    args: RestoreArgs,
) -> Result<(), Failure> {
    let RestoreArgs { from, data, id, state, hold_timers } = args;
    let (name, state) = (application.name(), place(&*application, state, StatePlace::Memory)?);
    let dir = data.clone();
    let restored = TokioRuntime::spawn_blocking(move || {
        // The data directory has space for the state, and may be the only encrypted disk.
        let backup = InputFile::open(&from)?.into_backup_beside(&dir)?;
        let restored = application.restore(state, backup, &dir, id)?;
        if hold_timers {
            quorate_node::recovery::hold_timers(&dir)?;
        }
        Ok::<_, Failure>(restored)
    });
    let (cluster, info) = restored.await.map_err(Failure::other)??;
    if global.json {
        return output::json(&json!({ "cluster_id": cluster, "backup": info }));
    }
    let next = match hold_timers {
        true => "Its timers are held, and `status` tells how to release them. Start its node",
        false => "Start its first node, and let others join it with empty directories",
    };
    output::line(&format!(
        "cluster {cluster} begins with the backup, up to index {} of the old cluster. {next}:",
        info.index
    ))?;
    output::line(&format!("  {name} serve --id {id} --data {}", quoted(data)))
}

impl From<BackupError> for Failure {
    fn from(error: BackupError) -> Self {
        match error {
            BackupError::Io(error) => error.into(),
            BackupError::Damaged { .. } => Self::new(Exit::Failed, "damaged", error),
            error => Self::new(Exit::Failed, "backup", error),
        }
    }
}
