//! `group`: the commands of an application with many groups.

mod restore;

use std::path::PathBuf;

use clap::{Args, Subcommand};
use quorate_node::NodeId;
use quorate_node::fleet::{FleetStatus, GroupId, GroupStatus, GroupSurvey, Placement};

use crate::api::Done;
use crate::cli::admin::{OTHERS_TIMEOUT, TIMEOUT, done};
use crate::cli::exit::Failure;
use crate::cli::output::{self, thousands};
use crate::cli::{self, Global, Reach, balance};
use crate::client::ClientError;
use crate::groups::scope::GroupSet;
use crate::groups::{CreateGroups, GroupsReply, MoveGroup, ReleaseTimers, RemoveGroup, SkipGroupEntry};
use crate::paths::{path, path_or_stream};

/// The command `group` of a fleet, for a program with its own parser: add the variant `Group(GroupArgs)` to its subcommands.
#[derive(Debug, Args)]
#[command(about = "Create, show, move, remove, restore and recover groups", long_about = None)]
pub struct GroupArgs {
    #[command(subcommand)]
    command: GroupCommand,
}

impl GroupArgs {
    /// Runs the command on the caller's runtime.
    ///
    /// # Errors
    ///
    /// If the command fails.
    pub async fn execute(self, global: Global) -> Result<(), Failure> {
        cli::run(global, Reach::Long, |global| async move { run(&global, self.command).await }).await
    }
}

#[derive(Debug, Subcommand)]
enum GroupCommand {
    /// Create empty groups that the cluster places itself; those that exist stay as they are
    Create {
        /// Ids of the groups, such as 1-100,200
        ids: GroupSet,
        /// Number of voters of each
        #[arg(long, value_name = "NUMBER", default_value_t = 3)]
        copies: usize,
    },
    /// List the groups with their placements
    List {
        /// Only those with a replica on this node
        #[arg(long, value_name = "NODE")]
        node: Option<NodeId>,
    },
    /// Show how the cluster moves the groups that it places itself, or change that
    Balance(balance::BalanceArgs),
    /// Show where a group should be, and how each of its replicas is
    Show {
        /// Id of the group
        id: GroupId,
    },
    /// Move a group to other nodes, or change its roles, while it serves clients
    Move {
        /// Id of the group
        id: GroupId,
        /// Ids of its voters, separated by commas
        #[arg(long, required_unless_present = "copies", value_name = "NODES", value_delimiter = ',')]
        voters: Vec<NodeId>,
        /// Ids of nodes that hold its state, but do not vote
        #[arg(long, value_name = "NODES", value_delimiter = ',')]
        learners: Vec<NodeId>,
        /// Id of the voter that should lead
        #[arg(long, value_name = "NODE")]
        prefer: Option<NodeId>,
        /// Let the cluster choose this number of voters, and move them as needed
        #[arg(long, value_name = "NUMBER", conflicts_with_all = ["voters", "learners", "prefer"])]
        copies: Option<usize>,
    },
    /// Give up a command that no replica of a group can apply
    Skip {
        /// Id of the group
        id: GroupId,
        /// Index of its log entry, as `group show` names it
        entry: u64,
    },
    /// Remove a group, and delete its data
    Remove {
        /// Id of the group
        id: GroupId,
        /// Do not ask the group, because it has lost its quorum
        #[arg(long)]
        abandon: bool,
    },
    /// Create the groups of a backup in a running cluster; repeat it after an interruption
    Restore(restore::RestoreArgs),
    /// Let the timers fire in groups that were restored with --hold-timers
    ReleaseTimers {
        /// Ids of the groups, such as 1-100,200
        ids: GroupSet,
    },
    /// Divide the backup of a single group among new groups; repeat it after an interruption
    Import {
        /// The file of `backup`, from the cluster with one group; - is standard input
        #[arg(long, value_name = "FILE", value_parser = path_or_stream())]
        from: PathBuf,
    },
    /// Continue the groups whose majority is removed or damaged, from the newest logs on the members; first take all survivors in with `recover --into`, because writes that no member has are lost
    Recover {
        /// New file for the states of these replicas; after an interruption, continue with `group restore --from FILE`
        #[arg(long, value_name = "FILE", value_parser = path())]
        to: PathBuf,
    },
}

async fn run(global: &Global, command: GroupCommand) -> Result<(), Failure> {
    let client = global.client(TIMEOUT);
    match command {
        GroupCommand::Create { ids, copies } => {
            let request = CreateGroups { ids: ids.to_string(), placement: Placement::copies(copies) };
            let Done { .. } =
                client.with_timeout(global.timeout(OTHERS_TIMEOUT)).admin("create-groups", &request).await?;
            done(global, &format!("these groups exist: {ids}"))
        }
        GroupCommand::List { node } => balance::list_groups(global, node).await,
        GroupCommand::Balance(args) => balance::configure(global, args).await,
        GroupCommand::Show { id } => {
            let group = client.group(id).await?;
            if global.json { output::json(&group) } else { show(id, &group) }
        }
        GroupCommand::Move { id, voters, learners, prefer, copies } => {
            let mut placement = Placement::voters(voters).with_learners(learners);
            (placement.preferred, placement.copies) = (prefer, copies);
            let text = format!("group {id} has {}", placed(&placement));
            let client = client.with_timeout(global.timeout(OTHERS_TIMEOUT));
            let Done { .. } = client.admin_once("move-group", &MoveGroup { id, placement }).await?;
            done(global, &text)
        }
        GroupCommand::Skip { id, entry } => {
            let Done { .. } = client.admin("skip-group-entry", &SkipGroupEntry { id, entry }).await?;
            done(global, "skipped; now restart the nodes of the stopped replicas, with the same program")
        }
        GroupCommand::Remove { id, abandon } => {
            match client.admin("remove-group", &RemoveGroup { id, abandon }).await {
                Ok(Done { .. }) => done(global, &format!("group {id} is removed")),
                Err(ClientError::Refused(body)) if body.code == "no_group" => done(
                    global,
                    &format!("there is no group {id}: it was removed before, or the id is wrong"),
                ),
                Err(error) => Err(error.into()),
            }
        }
        GroupCommand::Restore(args) => restore::restore(global, args).await,
        GroupCommand::ReleaseTimers { ids } => {
            let client = client.with_timeout(global.timeout(OTHERS_TIMEOUT));
            let released: Vec<GroupId> =
                client.admin("release-timers", &ReleaseTimers { ids: ids.to_string() }).await?;
            done(
                global,
                &format!("groups whose timers were held, and fire now: {}", thousands(released.len() as u64)),
            )
        }
        GroupCommand::Import { from } => restore::import(global, from).await,
        GroupCommand::Recover { to } => restore::recover(global, to).await,
    }
}

/// The part of `status` with the groups on each node.
pub(super) fn print_status(reply: &GroupsReply) -> Result<(), Failure> {
    let row = |(node, status): (&NodeId, &FleetStatus)| {
        let counts =
            [status.replicas, status.leading, status.without_leader, status.moving, status.ill_count];
        let numbers = counts.map(|count| Some(count as u64)).into_iter();
        let numbers = numbers.chain([Some(status.log_bytes), Some(status.data_bytes)]);
        let cells = numbers.map(|number| number.map_or_else(|| "-".to_owned(), thousands));
        [node.to_string()].into_iter().chain(cells).collect()
    };
    let verdict =
        if reply.ill.is_empty() && reply.problems().is_empty() { ", none is unhealthy" } else { "" };
    output::lines(["", &format!("groups: {}{verdict}", thousands(reply.groups as u64))])?;
    let head = ["node", "replicas", "leads", "no leader", "moving", "unhealthy", "log bytes", "data bytes"];
    output::bytes(output::table(&head, &reply.nodes.iter().map(row).collect::<Vec<_>>()).as_bytes())
}

fn show(id: GroupId, group: &GroupSurvey) -> Result<(), Failure> {
    let verb = if group.is_moving { "is moving to" } else { "has" };
    output::line(&format!("group {id} {verb} {}", placed(&group.placement)))?;
    if group.holds_timers {
        output::line(&format!("its timers are held until `group release-timers {id}`"))?;
    }
    let row = |node: NodeId, replica: &GroupStatus| {
        let role = match () {
            () if replica.leader == Some(node) => "leader",
            () if replica.voters.contains(&node) => "voter",
            () if replica.learners.contains(&node) => "learner",
            () => "-",
        };
        let GroupStatus { term, last_index, applied, log_bytes, snapshot_bytes, .. } = *replica;
        let numbers = [Some(term), last_index, applied, Some(log_bytes), Some(snapshot_bytes)];
        let numbers = numbers.map(|number| number.map_or_else(|| "-".to_owned(), thousands));
        [node.to_string(), role.to_owned()].into_iter().chain(numbers).collect()
    };
    let rows = group.replicas.iter().filter_map(|(node, replica)| Some(row(*node, replica.as_ref().ok()?)));
    let head = ["node", "role", "term", "last entry", "applied", "log bytes", "snapshot bytes"];
    output::bytes(output::table(&head, &rows.collect::<Vec<_>>()).as_bytes())?;
    output::lines(group.replicas.iter().filter_map(|(node, replica)| {
        Some(format!(
            "node {node} knows of skipped entries, the last at {}",
            replica.as_ref().ok()?.skipped.last()?
        ))
    }))?;
    output::lines(group.replicas.iter().filter_map(|(node, replica)| match replica {
        Ok(replica) => Some(format!("node {node}: {}", replica.illness.as_ref()?)),
        Err(cause) => Some(format!("node {node}: {cause}")),
    }))
}

fn placed(placement: &Placement) -> String {
    let mut text = format!("the voters {}", list(&placement.voters));
    match placement.copies {
        Some(copies) if placement.voters.is_empty() => {
            text = format!("automatic placement (copies: {copies})")
        }
        Some(copies) => text = format!("{text} by automatic placement (copies: {copies})"),
        None => {}
    }
    if !placement.learners.is_empty() {
        text = format!("{text} and the learners {}", list(&placement.learners));
    }
    placement.preferred.map_or_else(|| text.clone(), |node| format!("{text}; node {node} should lead"))
}

pub(super) fn list<'a>(ids: impl IntoIterator<Item = &'a u64>) -> String {
    ids.into_iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
}
