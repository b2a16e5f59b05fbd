//! `group`: the commands of an application with many groups.

use std::collections::BTreeSet;
use std::io::{self, Read as _};
use std::path::PathBuf;
use std::time::Duration;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use clap::{Args, Subcommand};
use quorate::rt::nonpoison::Mutex;
use quorate_host::Host;
use quorate_host::fs::File;
use quorate_node::NodeId;
use quorate_node::fleet::{
    EncodedState, FleetStatus, GroupId, GroupStatus, GroupSurvey, Origin, Placement, Restored, SavedGroup,
    SavedGroups,
};
use quorate_node::recovery::BackupFile;
use quorate_node::secret::shown_file;

use crate::api::Done;
use crate::cli::admin::{OTHERS_TIMEOUT, TIMEOUT, done, this_node};
use crate::cli::exit::{Exit, Failure};
use crate::cli::output::{self, thousands};
use crate::cli::progress::ProgressLine;
use crate::cli::{self, Global, Reach, backup, balance};
use crate::client::Client;
use crate::groups::scope::GroupSet;
use crate::groups::{
    CreateGroups, GroupsReply, MoveGroup, PIECE_BYTES, RemoveGroup, RestoreGroup, RestoreTokens,
    SkipGroupEntry, StatePiece,
};

/// Timeout for the restore of one group, until it has reached all its nodes.
const RESTORE_TIMEOUT: Duration = Duration::from_secs(600);

/// Maximum groups that an error names.
const NAMED_MAX: usize = 100;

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
    Restore {
        /// The file of `backup`, or of `group recover`
        #[arg(long, value_name = "FILE")]
        from: PathBuf,
        /// Restore only these groups, and no access tokens
        #[arg(value_name = "ID")]
        ids: Vec<GroupId>,
    },
    /// Divide the backup of a single group among new groups; repeat it after an interruption
    Import {
        /// The file of `backup`, from the cluster with one group
        #[arg(long, value_name = "FILE")]
        from: PathBuf,
    },
    /// Continue the groups whose majority is removed or damaged, from the newest logs on the members; first take all survivors in with `recover --into`, because writes that no member has are lost
    Recover {
        /// New file for the states of these replicas; after an interruption, continue with `group restore --from FILE`
        #[arg(long, value_name = "FILE")]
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
            let Done { .. } = client.admin("remove-group", &RemoveGroup { id, abandon }).await?;
            done(global, &format!("group {id} is removed"))
        }
        GroupCommand::Restore { from, ids } => restore(global, from, ids.into_iter().collect()).await,
        GroupCommand::Import { from } => import(global, from).await,
        GroupCommand::Recover { to } => {
            SavedGroups::refuse_existing(to.clone()).await?;
            backup::await_quorum(global).await?;
            backup::download_from(global, "/v1/admin/survivors", &to, BackupFile::finish).await?;
            restore(global, to, BTreeSet::new()).await
        }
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

async fn restore(global: &Global, from: PathBuf, ids: BTreeSet<GroupId>) -> Result<(), Failure> {
    // Only hints: without a response, the restore fails with a better error.
    let client = global.client(TIMEOUT);
    if let Ok((cluster, status)) = tokio::try_join!(client.groups(), client.status(false)) {
        warn_of_restore(&cluster, status.members.members.iter().map(|member| member.id), &ids);
    }
    let mut line = ProgressLine::new(global);
    line.step("verifying the file");
    let saved = SavedGroups::open(from.clone()).await?;
    line.step("restoring groups");
    let (origin, count, metadata) = (saved.origin, saved.count, saved.metadata.clone());
    // One node gets all pieces of a state, and holds those of one state at a time.
    let (client, turn) =
        (this_node(global)?.with_timeout(global.timeout(RESTORE_TIMEOUT)), tokio::sync::Mutex::new(()));
    let progress = Mutex::new((line, 0_u64, ids.clone()));
    let again = format!("then continue with `group restore --from {}`", quorate_node::show::quoted(&from));
    let (client, turn, progress_of, ids, again) = (&client, &turn, &progress, &ids, &again);
    let existing = super::balance::fetch_groups(client, None).await?.iter().map(|group| group.id).collect();
    let restored = saved.restore_each(&existing, |group, state| async move {
        let (id, mut restored) = (group.id, Restored::default());
        if ids.is_empty() || ids.contains(&id) {
            let _turn = if state.size() > PIECE_BYTES as u64 { Some(turn.lock().await) } else { None };
            let sent = send(client, origin, group, state).await;
            restored =
                sent.map_err(|error| error.with_note(&format!("group {id} is not restored; {again}")))?;
            if !ids.is_empty() {
                restored = restored.of_chosen(id)?;
            }
        }
        let (line, done, missing) = &mut *progress_of.lock();
        *done = done.saturating_add(1);
        missing.remove(&id);
        line.count(*done, Some(count), "groups");
        Ok::<_, Failure>(restored)
    });
    let restored = restored.await?;
    let missing = progress.into_inner().2;
    let mut has_tokens = None;
    if ids.is_empty() && !metadata.is_empty() {
        has_tokens = Some(
            client
                .admin("restore-tokens", &RestoreTokens { metadata: BASE64_STANDARD.encode(metadata) })
                .await?,
        );
    }
    if global.json {
        output::json(&restored)?
    } else {
        let verb = if origin.is_stale { "recovered" } else { "restored" };
        output::lines(report(&restored, verb, origin.is_stale, has_tokens))?
    }
    if !missing.is_empty() {
        return Err(Failure::new(
            Exit::NotFound,
            "no_group",
            format!("the file lacks the groups {}", list(&missing)),
        ));
    }
    check_complete(&restored, ids.is_empty())
}

/// Sends the file to one node, which divides it.
async fn import(global: &Global, from: PathBuf) -> Result<(), Failure> {
    let name = shown_file(&from).display().to_string();
    let unread = |error: io::Error| Failure::new(Exit::Failed, "io", format!("cannot read {name}: {error}"));
    let mut file = Host::default().blocking(move || File::open(from)).await?.map_err(unread)?;
    let client = this_node(global)?.with_timeout(global.timeout(RESTORE_TIMEOUT));
    let mut line = ProgressLine::new(global);
    line.step("sending the file");
    let (upload, mut number) = (rand::random(), 0_usize);
    let last = loop {
        let read = move || {
            let mut bytes = Vec::new();
            (&mut file).take(PIECE_BYTES as u64).read_to_end(&mut bytes).map(|_| (file, bytes))
        };
        let bytes;
        (file, bytes) = Host::default().blocking(read).await?.map_err(unread)?;
        let piece = StatePiece { upload, number, data: BASE64_STANDARD.encode(&bytes) };
        if bytes.len() < PIECE_BYTES {
            break piece;
        }
        let Done { .. } = client.admin("upload-state", &piece).await?;
        number = number.saturating_add(1);
    };
    line.step("creating groups");
    let imported: Restored = client.admin_once("import-groups", &last).await?;
    drop(line);
    if imported.created == 0 && imported.existing == 0 {
        let error = "no group was imported: this cluster has imported the backup before; use a new backup or a new cluster";
        return Err(Failure::new(Exit::Failed, "not_imported", error));
    }
    if global.json {
        return output::json(&imported);
    }
    let mut lines = report(&imported, "imported", false, imported.kept_metadata.then_some(false));
    if !imported.kept_metadata && imported.created > 0 {
        lines.push("if the backup has access tokens, clients need them from now on".to_owned());
    }
    output::lines(lines)
}

/// Fails if the result names groups that do not run. `is_whole_file` tells that no ids were given.
fn check_complete(restored: &Restored, is_whole_file: bool) -> Result<(), Failure> {
    if !restored.stateless.is_empty() {
        let error = format!(
            "groups that an earlier restore or recovery has left without a state: {}; finish that with `group restore --from` and its file",
            named(&restored.stateless)
        );
        return Err(Failure::new(Exit::Failed, "groups_stateless", error));
    }
    if !restored.lost.is_empty() {
        let error = format!(
            "groups without a surviving replica: {}; `group show` names their nodes. If the directory of one still exists, also below a disk that was mounted later, Quorate's docs/reference/groups.md#late-survivors tells how to save its groups. Otherwise use `group remove --abandon` for each, and restore them from a backup",
            named(&restored.lost)
        );
        return Err(Failure::new(Exit::Failed, "groups_lost", error));
    }
    if is_whole_file && !restored.missing.is_empty() {
        let error = format!(
            "groups that this partial backup lacks: {}; restore them from another backup",
            named(&restored.missing)
        );
        return Err(Failure::new(Exit::Failed, "groups_missing", error));
    }
    Ok(())
}

fn warn_of_restore(cluster: &GroupsReply, members: impl Iterator<Item = NodeId>, ids: &BTreeSet<GroupId>) {
    let silent: Vec<_> = members.filter(|member| !cluster.nodes.contains_key(member)).collect();
    if !silent.is_empty() {
        output::note(&format!(
            "warning: nodes that do not respond: {}. The restore waits at each group that is placed on one of them; start them, or \
             remove them with `member remove --force`",
            list(&silent)
        ));
    }
    if !ids.is_empty() && cluster.groups > 0 {
        output::note(
            "warning: a restored group is older than the others. If it has split since the file was written, two groups then claim the \
             same data; restore all groups into a new cluster instead",
        );
    }
}

/// Sends one group, in pieces if it is large.
async fn send(
    client: &Client,
    origin: Origin,
    group: SavedGroup,
    mut rest: EncodedState,
) -> Result<Restored, Failure> {
    let (upload, mut number) = (rand::random(), 0_usize);
    loop {
        let piece;
        (piece, rest) = rest
            .split(PIECE_BYTES)
            .await
            .map_err(|error| Failure::other(format!("cannot read the file: {error}")))?;
        let piece = StatePiece { upload, number, data: BASE64_STANDARD.encode(piece) };
        if rest.size() == 0 {
            return Ok(client.admin("restore-group", &RestoreGroup { origin, group, last: piece }).await?);
        }
        let Done { .. } = client.admin("upload-state", &piece).await?;
        number = number.saturating_add(1);
    }
}

fn report(restored: &Restored, verb: &str, is_recovery: bool, has_tokens: Option<bool>) -> Vec<String> {
    let mut lines = vec![format!("groups {verb}: {}", thousands(restored.created))];
    if restored.existing > 0 {
        lines.push(format!("groups that exist already, and are unchanged: {}", thousands(restored.existing)));
    }
    if restored.live > 0 {
        lines.push(format!(
            "of those, groups with their present state, and not that of the file: {}",
            thousands(restored.live)
        ));
    }
    if restored.shrunk > 0 {
        let count = thousands(restored.shrunk);
        lines.push(format!("groups with fewer voters than before: {count}; add nodes, and use `group move`"));
    }
    if !restored.truncated.is_empty() {
        let groups = named(&restored.truncated);
        lines.push(format!(
            "groups that lose their log from an entry that cannot be read or applied: {groups}"
        ));
    }
    if !restored.sealed.is_empty() {
        let groups = named(&restored.sealed);
        lines.push(format!(
            "groups whose removal had begun: {groups}; finish it with `group remove --abandon`"
        ));
    }
    if is_recovery && restored.created == 0 && restored.existing == 0 {
        lines.push(
            "a group is recovered only if a majority of its voters is damaged, or removed with `member remove --force`".to_owned(),
        );
    }
    lines.extend(has_tokens.map(|has_tokens| match has_tokens {
        true => "the access tokens of the backup apply".to_owned(),
        false => "the cluster keeps its own access tokens; those of the backup do not apply".to_owned(),
    }));
    lines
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

/// The number of groups, and the first of their ids.
fn named(groups: &[GroupId]) -> String {
    format!("{} ({})", groups.len(), list(groups.iter().take(NAMED_MAX)))
}

pub(super) fn list<'a>(ids: impl IntoIterator<Item = &'a u64>) -> String {
    ids.into_iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
}
