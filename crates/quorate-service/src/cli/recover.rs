//! `inspect` and `recover`, for a cluster that has lost its majority.

use std::path::PathBuf;
use std::sync::Arc;

use clap::Args;
use quorate::AsyncRuntime as _;
use quorate::impls::TokioRuntime;
use quorate_node::show::quoted;
use quorate_node::{RecoverError, Survivor, inspect as inspect_dir};
use serde_json::json;

use crate::application::Application;
use crate::cli::exit::{Exit, Failure};
use crate::cli::{Global, output};

#[derive(Debug, Args)]
pub struct InspectArgs {
    /// Data directories of stopped nodes
    #[arg(required = true, value_name = "DIR")]
    dirs: Vec<PathBuf>,
}

#[derive(Debug, Args)]
pub struct RecoverArgs {
    /// Data directory of the stopped node with the newest log
    #[arg(long, value_name = "DIR")]
    data: PathBuf,
    /// Data directory of another stopped node, to compare its log; repeat it for each
    #[arg(long = "survivor", value_name = "DIR")]
    survivors: Vec<PathBuf>,
    /// Number of log entries that may be lost, although other nodes hold them
    #[arg(long, value_name = "ENTRIES", default_value_t = 0)]
    lose_entries: u64,
}

pub(crate) async fn inspect(global: &Global, args: InspectArgs) -> Result<(), Failure> {
    let found = TokioRuntime::spawn_blocking(move || {
        let read = |dir: PathBuf| {
            let survivor = inspect_dir(&dir);
            (dir, survivor)
        };
        args.dirs.into_iter().map(read).collect::<Vec<_>>()
    });
    let found = found.await.map_err(Failure::other)?;
    let (mut rows, mut newest, mut failed) = (Vec::new(), None, Vec::new());
    for (dir, survivor) in &found {
        match survivor {
            Ok(survivor) if global.json => output::json(&json!({ "dir": dir, "node": survivor }))?,
            Ok(survivor) => rows.push(row(dir.display().to_string(), survivor)),
            Err(error) => failed.push(format!("{}: {error}", dir.display())),
        }
        if let Ok(survivor) = survivor
            && !survivor.is_damaged
            && survivor.last_log > newest.and_then(|(_, last)| last)
        {
            newest = Some((dir, survivor.last_log));
        }
    }
    if !global.json {
        let head =
            ["directory", "node", "cluster", "last vote", "last entry", "committed", "snapshot", "voters"];
        output::bytes(output::table(&head, &rows).as_bytes())?;
        if let Some((dir, _)) = newest {
            output::line(&format!("the newest log is in {}", dir.display()))?;
        }
    }
    let Some((first, others)) = failed.split_first() else { return Ok(()) };
    Err(Failure::new(Exit::Failed, "start", first).with_details(others))
}

fn row(dir: String, survivor: &Survivor) -> Vec<String> {
    let known = |number: Option<u64>| number.map_or_else(|| "-".to_owned(), |number| number.to_string());
    let voters: Vec<String> = survivor.voters.keys().map(ToString::to_string).collect();
    vec![
        dir,
        survivor.id.to_string(),
        survivor.cluster_id.map_or_else(|| "-".to_owned(), |id| id.to_string()),
        survivor.vote.map_or_else(|| "-".to_owned(), |(term, id)| format!("term {term}, node {id}")),
        match survivor.last_log {
            _ if survivor.is_damaged => "damaged".to_owned(),
            Some(last) => last.to_string(),
            None => "-".to_owned(),
        },
        known(survivor.committed),
        known(survivor.snapshot),
        voters.join(","),
    ]
}

pub(crate) async fn recover(
    global: &Global,
    application: Arc<dyn Application>,
    args: RecoverArgs,
) -> Result<(), Failure> {
    let (name, data, has_groups) = (application.name(), args.data.clone(), application.has_groups());
    let recovered = TokioRuntime::spawn_blocking(move || {
        let others = args.survivors.iter().map(inspect_dir).collect::<Result<Vec<_>, _>>()?;
        application.recover(&args.data, &others, args.lose_entries)
    });
    let recovered = recovered.await.map_err(Failure::other)??;
    if global.json {
        return output::json(&recovered);
    }
    let (id, last) = (recovered.id, recovered.last_log);
    output::line(&format!("node {id} holds everything up to log entry {last}"))?;
    if recovered.unconfirmed > 0 {
        output::line(&format!(
            "the outcome of the last {} entries was unknown; they count as committed now",
            recovered.unconfirmed
        ))?;
    }
    if recovered.lost > 0 {
        output::line(&format!("{} entries of other nodes are lost", recovered.lost))?;
    }
    output::line(&format!(
        "it is the only member of the new cluster {}, which rejects the old members. Start it, and let new nodes join \
         it with empty directories:",
        recovered.cluster_id
    ))?;
    output::line(&format!("  {name} serve --id {id} --data {}", quoted(data)))?;
    if has_groups {
        output::line("then continue the groups that have lost their quorum too:")?;
        output::line(&format!("  {name} group recover --to FILE"))?;
    }
    Ok(())
}

impl From<RecoverError> for Failure {
    fn from(error: RecoverError) -> Self {
        match error {
            RecoverError::Start(error) => error.into(),
            RecoverError::NotNewest { .. } => Self::new(Exit::Failed, "not_newest", error),
            RecoverError::OtherProgram { .. } => Self::new(Exit::Failed, "cannot_apply", error),
            error => Self::new(Exit::Failed, "recover", error),
        }
    }
}
