//! `replay`: tries this program on the data of a stopped node.

use std::path::PathBuf;
use std::sync::Arc;

use clap::Args;
use quorate_host::Host;
use quorate_node::disk::has_state_on_disk;
use quorate_node::divergence::{Replay, ReplayError, ReplayVerdict};

use crate::application::Application;
use crate::cli::exit::{Exit, Failure};
use crate::cli::input_file::InputFile;
use crate::cli::{Global, output};
use crate::config::StatePlace;
use crate::paths::{path, path_or_stream};

#[derive(Debug, Args)]
pub struct ReplayArgs {
    /// Data directory of a node that was stopped with SIGTERM, or better a copy; a state on disk needs its space a second time
    #[arg(long, value_name = "DIR", value_parser = path())]
    data: PathBuf,
    /// For a state on disk whose log is no longer complete: an earlier backup of the cluster, which the log continues; - is standard input
    #[arg(long, value_name = "FILE", value_parser = path_or_stream())]
    from_backup: Option<PathBuf>,
}

pub(super) async fn run(
    global: &Global,
    application: Arc<dyn Application>,
    ReplayArgs { data, from_backup }: ReplayArgs,
) -> Result<(), Failure> {
    let has_groups = application.has_groups();
    let has_groups_on_disk = has_groups && application.places() == [StatePlace::Disk];
    if from_backup.is_some() && !has_groups_on_disk && !has_state_on_disk(&data) {
        let error =
            format!("{} holds no state on disk: check --data, or leave out --from-backup", data.display());
        return Err(Failure::new(Exit::Usage, "config", error));
    }
    let backup = from_backup.map(|file| InputFile::open(&file)?.into_backup()).transpose()?;
    let replays = Host::default().blocking(move || application.replay(&data, backup)).await;
    let replays = replays.map_err(Failure::other)?.map_err(|error| match error {
        ReplayError::Start(error) => Failure::from(error),
        error => Failure::new(Exit::Failed, "replay", error),
    })?;
    for replay in &replays {
        match replay.group {
            _ if global.json => output::json(replay)?,
            None if has_groups => output::line(&format!("catalog: {replay}"))?,
            _ => output::line(&replay.to_string())?,
        }
    }
    if replays.iter().any(|replay| matches!(replay.verdict, ReplayVerdict::Differs { .. })) {
        let error = "this program computes other results from the same log; do not deploy it before `apply` treats old commands as \
                     before, and depends only on the state and the command";
        return Err(Failure::new(Exit::NotFound, "diverged", error));
    }
    // The catalog runs no code of the application, so it proves nothing alone.
    let confirms =
        |replay: &Replay| replay.verdict == ReplayVerdict::Same && replay.group.is_some() == has_groups;
    let is_complete =
        |replay: &Replay| matches!(replay.verdict, ReplayVerdict::Same | ReplayVerdict::NoCommands);
    if replays.iter().any(confirms) && replays.iter().all(is_complete) {
        return Ok(());
    }
    Err(Failure::new(
        Exit::NotAccepted,
        "not_compared",
        "no difference was found, but the comparison is incomplete; the output says why",
    ))
}
