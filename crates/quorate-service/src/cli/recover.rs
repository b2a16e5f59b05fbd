//! `inspect` and `recover`, for a cluster that has lost its majority.

use std::fmt;
use std::path::PathBuf;
use std::str::FromStr;
use std::sync::Arc;

use clap::Args;
use quorate::AsyncRuntime as _;
use quorate::impls::TokioRuntime;
use quorate_node::fleet;
use quorate_node::membership::ClusterId;
use quorate_node::monitoring::LogPosition;
use quorate_node::recovery::{RecoverError, Survivor, inspect as inspect_dir};
use quorate_node::show::quoted;
use serde_json::json;

use crate::application::Application;
use crate::cli::exit::{Exit, Failure};
use crate::cli::{Global, output};
use crate::paths::path;

#[derive(Debug, Args)]
pub struct InspectArgs {
    /// Data directories of stopped nodes
    #[arg(required = true, value_name = "DIR", value_parser = path())]
    dirs: Vec<PathBuf>,
}

#[derive(Debug, Args)]
pub struct RecoverArgs {
    /// Data directory of the stopped node with the newest log
    #[arg(long, value_name = "DIR", value_parser = path())]
    data: PathBuf,
    /// Data directory of another stopped node, to compare its log; repeat it for each
    #[arg(long = "survivor", value_name = "DIR", value_parser = path())]
    survivors: Vec<PathBuf>,
    /// Number of log entries that may be lost, although other nodes hold them
    #[arg(long, value_name = "ENTRIES", default_value_t = 0)]
    lose_entries: u64,
    /// With many groups: keep this survivor's replicas, and join the cluster for which `recover` has printed this value; `inspect` shows it again
    #[arg(long, value_name = "RECOVERY", conflicts_with = "survivors")]
    into: Option<RecoveryName>,
}

/// Names a recovery on the command line: the new cluster, and the last entry that it has kept of the old one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct RecoveryName(ClusterId, LogPosition);

impl fmt::Display for RecoveryName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self(cluster_id, LogPosition { term, leader, index }) = self;
        write!(f, "{cluster_id}-{term}-{leader}-{index}")
    }
}

impl FromStr for RecoveryName {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let parsed = || {
            let [cluster_id, term, leader, index] = text.split('-').collect::<Vec<_>>().try_into().ok()?;
            let (term, leader, index) = (term.parse().ok()?, leader.parse().ok()?, index.parse().ok()?);
            Some(Self(cluster_id.parse().ok()?, LogPosition { term, leader, index }))
        };
        parsed()
            .ok_or("expected CLUSTER-TERM-LEADER-INDEX, as `recover` has printed it on the first survivor")
    }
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
        output::lines(found.iter().filter_map(|(dir, survivor)| {
            let recovered = survivor.as_ref().ok()?.recovered.as_ref()?;
            let name = RecoveryName(recovered.cluster_id, recovered.last_log);
            Some(format!("a survivor joins the cluster of {} with `recover --into {name}`", dir.display()))
        }))?;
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
    if let Some(recovery) = args.into {
        return rejoin(global, &*application, args, recovery).await;
    }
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
        "it is the only member of the new cluster {}, which rejects the old members. {}Start it, and let new nodes join \
         it with empty directories:",
        recovered.cluster_id,
        if has_groups { "Keep the directories of all other survivors. " } else { "" }
    ))?;
    output::line(&format!("  {name} serve --id {id} --data {}", quoted(data)))?;
    if has_groups {
        output::lines([
            "other survivors may hold the only copy of a group. Run this on each, and start it with --join:",
            &format!("  {name} recover --data DIR --into {}", RecoveryName(recovered.cluster_id, last)),
            "when all have joined, continue the groups that have lost their quorum:",
            &format!("  {name} group recover --to FILE"),
        ])?;
    }
    Ok(())
}

async fn rejoin(
    global: &Global,
    application: &dyn Application,
    RecoverArgs { data, lose_entries, .. }: RecoverArgs,
    RecoveryName(cluster_id, last_log): RecoveryName,
) -> Result<(), Failure> {
    if !application.has_groups() {
        let error = "--into is for nodes with many groups; let this node join with an empty directory";
        return Err(Failure::new(Exit::Failed, "recover", error));
    }
    let dir = data.clone();
    let rejoined = TokioRuntime::spawn_blocking(move || {
        fleet::rejoin(&dir, cluster_id, last_log, lose_entries)?;
        Ok::<_, RecoverError>(inspect_dir(&dir)?.id)
    });
    let id = rejoined.await.map_err(Failure::other)??;
    if global.json {
        return output::json(&json!({ "id": id, "cluster_id": cluster_id }));
    }
    output::lines([
        format!(
            "node {id} belongs to the cluster {cluster_id}, and keeps its replicas. Start it as before, with the recovered node in --join:"
        ),
        format!("  {} serve --id {id} --data {} --join ADDRESS", application.name(), quoted(data)),
    ])
}

impl From<RecoverError> for Failure {
    fn from(error: RecoverError) -> Self {
        match error {
            RecoverError::Start(error) => error.into(),
            RecoverError::NotNewest { .. } | RecoverError::Newer { .. } => {
                Self::new(Exit::Failed, "not_newest", error)
            }
            RecoverError::OtherProgram { .. } => Self::new(Exit::Failed, "cannot_apply", error),
            error => Self::new(Exit::Failed, "recover", error),
        }
    }
}
