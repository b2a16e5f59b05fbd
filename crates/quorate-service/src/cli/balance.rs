//! `group list`, `group balance` and `member drain`: the commands for automatic placement.

use std::time::Duration;

use clap::Args;
use quorate_node::NodeId;
use quorate_node::fleet::{BalancingChange, GroupSurvey, ListedGroup};
use tokio::time::{Instant, sleep};

use crate::api::{Done, REPLICAS_MOVING};
use crate::cli::Global;
use crate::cli::admin::{MOVES_STALL_MAX, TIMEOUT, done};
use crate::cli::exit::{Exit, Failure};
use crate::cli::group::list;
use crate::cli::output::{self, thousands};
use crate::cli::progress::ProgressLine;
use crate::client::Client;
use crate::groups::{BalancingReply, Remaining};

/// Pause between two requests for the progress of a drain.
const POLL_PAUSE: Duration = Duration::from_millis(500);
/// Maximum groups in which a drain that does not end looks for the cause.
const EXAMINED_MAX: usize = 8;

#[derive(Debug, Args)]
pub(crate) struct BalanceArgs {
    /// Begin no further moves, not even to replace lost copies
    #[arg(long, conflicts_with = "resume")]
    pause: bool,
    /// End a pause
    #[arg(long)]
    resume: bool,
    /// Maximum moves in flight
    #[arg(long, value_name = "NUMBER")]
    moves_max: Option<usize>,
    /// Time after which a member that does not respond loses its replicas
    #[arg(long, value_name = "SECONDS")]
    absence_max: Option<u64>,
}

pub(super) async fn fetch_groups(client: &Client, node: Option<NodeId>) -> Result<Vec<ListedGroup>, Failure> {
    let (mut groups, mut next) = (Vec::new(), Some(0));
    while let Some(first) = next {
        let page: Vec<ListedGroup> = client.get_json(&format!("/v1/placements/{first}")).await?;
        next = page.last().and_then(|last| last.id.checked_add(1)).filter(|next| *next > first);
        groups.extend(page.into_iter().filter(|group| node.is_none_or(|node| group.nodes.contains(&node))));
    }
    Ok(groups)
}

pub(super) async fn list_groups(global: &Global, node: Option<NodeId>) -> Result<(), Failure> {
    let groups = fetch_groups(&global.client(TIMEOUT), node).await?;
    if global.json {
        return output::json(&groups);
    }
    let rows = groups.iter().map(|ListedGroup { id, placement, is_moving, nodes, .. }| {
        let cells = [
            id.to_string(),
            placement.copies.map_or_else(|| "explicit".to_owned(), |copies| copies.to_string()),
            list(&placement.voters),
            list(&placement.learners),
            list(&placement.preferred),
            if *is_moving { "yes" } else { "no" }.to_owned(),
            list(&(nodes - &placement.nodes().collect())),
        ];
        cells.map(|cell| if cell.is_empty() { "-".to_owned() } else { cell }).to_vec()
    });
    let head = ["group", "copies", "voters", "learners", "preferred", "moving", "leaves"];
    output::bytes(output::table(&head, &rows.collect::<Vec<_>>()).as_bytes())?;

    let held = list(groups.iter().filter(|group| group.holds_timers).map(|group| &group.id));
    output::lines(
        (!held.is_empty())
            .then(|| format!("groups whose timers are held until `group release-timers`: {held}")),
    )
}

pub(super) async fn configure(global: &Global, args: BalanceArgs) -> Result<(), Failure> {
    let client = global.client(TIMEOUT);
    let changes = [
        args.pause.then_some(BalancingChange::Paused(true)),
        args.moves_max.map(BalancingChange::MovesMax),
        args.absence_max.map(Duration::from_secs).map(BalancingChange::AbsenceMax),
        args.resume.then_some(BalancingChange::Paused(false)),
    ];
    for change in changes.into_iter().flatten() {
        let Done { .. } = client.admin("change-balancing", &change).await?;
    }
    let reply: BalancingReply = client.get_json("/v1/balancing").await?;
    if global.json {
        return output::json(&reply);
    }
    let BalancingReply { settings, automatic, moving, drains } = reply;
    let paused = if settings.is_paused { "; the balancing is paused" } else { "" };
    output::lines([
        format!("groups with automatic placement: {}{paused}", thousands(automatic)),
        format!("moving: {}, at most {}", thousands(moving), settings.moves_max),
        format!("a member loses its replicas after an absence of {} s", settings.absence_max.as_secs()),
    ])?;
    output::lines(drains.into_iter().map(|(id, remaining)| describe(id, remaining)))
}

pub(super) async fn drain(global: &Global, id: NodeId, undo: bool) -> Result<(), Failure> {
    let client = global.client(TIMEOUT);
    let change = if undo { BalancingChange::Undrain(id) } else { BalancingChange::Drain(id) };
    let Done { .. } = client.admin("change-balancing", &change).await?;
    if undo {
        return done(global, &format!("node {id} takes replicas again"));
    }
    match await_drain(global, &client, id).await? {
        remaining if remaining == Remaining::default() => done(global, &describe(id, remaining)),
        remaining => Err(Failure::new(Exit::Failed, "replicas_stay", describe(id, remaining))),
    }
}

/// Shows the progress until no replica is left that the cluster will move.
async fn await_drain(global: &Global, client: &Client, id: NodeId) -> Result<Remaining, Failure> {
    let (mut line, started) = (ProgressLine::new(global), Instant::now());
    let (mut total, mut least, mut progressed) = (0, u64::MAX, started);
    let unfinished = |cause: String| {
        let message =
            format!("{cause}; the drain goes on: see `group list --node {id}`, or repeat the command");
        Failure::new(Exit::OutcomeUnknown, REPLICAS_MOVING, message)
    };
    line.step("moving replicas");
    loop {
        let reply: BalancingReply =
            client.get_json("/v1/balancing").await.map_err(|error| unfinished(error.to_string()))?;
        let Some(&remaining) = reply.drains.get(&id) else {
            let message = format!("node {id} was removed, or its drain was undone");
            return Err(Failure::new(Exit::Failed, "drain_ended", message));
        };
        if remaining.leaving == 0 {
            return Ok(remaining);
        }
        if reply.settings.is_paused {
            let message = format!(
                "the balancing is paused; the drain of node {id} continues after `group balance --resume`"
            );
            return Err(Failure::new(Exit::Failed, "balancing_paused", message));
        }
        if remaining.leaving < least {
            (least, progressed) = (remaining.leaving, Instant::now());
        }
        if started.elapsed() >= global.timeout(Duration::MAX)
            || progressed.elapsed() >= global.timeout(MOVES_STALL_MAX)
        {
            let obstacle =
                find_obstacle(client, id).await.map(|cause| format!("; {cause}")).unwrap_or_default();
            return Err(unfinished(describe(id, remaining) + &obstacle));
        }
        total = remaining.leaving.max(total);
        line.count(total - remaining.leaving, Some(total), "replicas");
        sleep(POLL_PAUSE).await;
    }
}

/// Why one of the groups on a drained node does not leave it.
async fn find_obstacle(client: &Client, drained: NodeId) -> Option<String> {
    let mut groups = fetch_groups(client, Some(drained)).await.ok()?;
    groups.retain(|group| group.is_moving || group.placement.copies.is_some());
    groups.sort_by_key(|group| !group.is_moving);
    for ListedGroup { id, .. } in groups.iter().take(EXAMINED_MAX) {
        let survey: GroupSurvey = client.get_json(&format!("/v1/groups/{id}")).await.ok()?;
        let problems = Vec::from_iter(survey.replicas.into_iter().filter_map(|(node, status)| {
            let problem = status.map_or_else(Some, |status| Some(status.illness?.to_string()))?;
            Some(format!("on node {node}: {problem}"))
        }));
        if !problems.is_empty() {
            return Some(format!("group {id} is unhealthy ({})", problems.join("; ")));
        }
    }
    let cause = "none is moving: the members that could take them are down or full (see `status`), or other moves come first";
    (!groups.first()?.is_moving).then(|| cause.to_owned())
}

fn describe(id: NodeId, Remaining { leaving, explicit, without_target }: Remaining) -> String {
    let kinds = [
        (leaving, "that have yet to move", ""),
        (explicit, "with an explicit placement", " (use `group move` or `member remove`)"),
        (without_target, "that no other member can take", " (add a node)"),
    ];
    let held = kinds.into_iter().filter(|(count, ..)| *count > 0);
    let held =
        Vec::from_iter(held.map(|(count, what, fix)| format!("replicas {what}: {}{fix}", thousands(count))));
    format!(
        "the drained node {id} holds {}",
        if held.is_empty() { "no replicas".to_owned() } else { held.join("; ") }
    )
}
