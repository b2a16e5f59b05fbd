//! Commands for the cluster: `init`, `join`, `member …`, `transfer-leader`, `snapshot`.

use std::time::Duration;

use clap::{Args, Subcommand};
use quorate_node::NodeId;
use quorate_node::membership::{AttributesChange, ClusterId, MemberKind, QuorumRule};
use serde::Serialize;
use serde_json::json;
use tokio::time::Instant;

use crate::api::{
    AttributesRequest, Done, JoinRequest, KeyRetention, MemberId, NewMember, REPLICAS_MOVING, RemoveRequest,
    ReplaceRequest, RuleRequest, SnapshotReply,
};
use crate::cli::exit::{Exit, Failure};
use crate::cli::{Global, balance, output, status, verify};
use crate::client::{Client, ClientError};
use crate::config::server_address;
use crate::path_prefix::client_address;

/// Longer than the default request timeout of the nodes, so that their error response still arrives.
pub(super) const TIMEOUT: Duration = Duration::from_secs(12);

/// Timeout of commands that wait until other nodes have started or caught up.
pub(super) const OTHERS_TIMEOUT: Duration = Duration::from_secs(60);

/// Maximum time that a new member needs to report its zone.
const ZONE_REPORTED_WITHIN: Duration = Duration::from_secs(3);

/// Pause between two attempts to promote a learner, or to remove a member whose replicas are moving.
const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// Time for which a removal waits although no group finishes its move. A large state takes minutes to send.
pub(super) const MOVES_STALL_MAX: Duration = Duration::from_secs(300);

#[derive(Debug, Args)]
pub struct JoinArgs {
    /// Peer address of a member of the cluster
    #[arg(value_name = "HOST:PORT", value_parser = server_address)]
    member: String,
    /// Promote the node to a voter once it has caught up
    #[arg(long)]
    voter: bool,
}

#[derive(Debug, Args)]
pub struct IdArgs {
    /// Id of the member
    id: NodeId,
}

#[derive(Debug, Args)]
pub struct KeyRetentionArgs {
    /// New retention, at most 30 days. It also applies to the keys that are kept already
    #[arg(value_name = "SECONDS")]
    seconds: Option<u64>,
}

#[derive(Debug, Args)]
pub struct SetArgs {
    /// Id of the member
    id: NodeId,
    /// Zone of the member: the name of what fails as a whole, such as a rack or a data centre; "" for none. If the member is
    /// started with `serve --zone`, change that too
    #[arg(long, value_name = "NAME")]
    zone: Option<String>,
    /// How much the member should lead: the greater, the more; 0 by default. Like the zone, it may be an option of `serve` too
    #[arg(long, value_name = "NUMBER")]
    priority: Option<u8>,
}

#[derive(Debug, Subcommand)]
pub enum MemberCommand {
    /// List the members with their addresses and attributes, without asking each of them
    List,
    /// Add a running node as a learner; it must not belong to a cluster
    Add {
        /// Client address of the new node
        #[arg(value_name = "HOST:PORT", value_parser = client_address)]
        node: String,
        /// Promote the node to a voter once it has caught up
        #[arg(long)]
        voter: bool,
    },
    /// Promote a learner to a voter
    Promote(IdArgs),
    /// Remove a member permanently; in a cluster with many groups, its replicas first move to other members
    Remove {
        /// Id of the member
        id: NodeId,
        /// With many groups: do not move its replicas. Groups may lose their quorum or their only copy
        #[arg(long)]
        force: bool,
    },
    /// With many groups: move the replicas that the cluster places itself off a member, and give it no new ones
    Drain {
        /// Id of the member
        id: NodeId,
        /// Let the member have replicas again
        #[arg(long)]
        undo: bool,
    },
    /// Change what the cluster knows about a member
    Set(SetArgs),
    /// Show which voters must agree, or change it
    Rule {
        /// How many copies a commit needs: `majority`, `copies=NUMBER`, `even` (half of an even number of voters), or
        /// `zones=NAME,NAME,...` (a majority in a majority of these zones). Fewer copies mean more votes for an election
        #[arg(value_name = "RULE")]
        rule: Option<QuorumRule>,
    },
    /// Say which losses of nodes and zones the present voters survive, and which groups may not survive one
    Explain,
    /// Replace a member, dead or alive, by a running node that belongs to no cluster; that node gets its replicas of groups
    Replace {
        /// Id of the member to remove
        old: NodeId,
        /// Client address of the new node
        #[arg(value_name = "HOST:PORT", value_parser = client_address)]
        node: String,
    },
    /// Replace the state of a member that differs by that of the majority; the member first saves its own as a backup
    Refill(verify::RefillArgs),
}

/// Makes sure that the node has a cluster. Automation may run it again, and on each node.
pub(crate) async fn init(global: &Global) -> Result<(), Failure> {
    let client = this_node(global)?;
    let before = client.status(false).await?.node;
    let patient = client.with_timeout(global.timeout(OTHERS_TIMEOUT));
    let bootstrapped = patient.admin("init", &json!({})).await;
    let bootstrapped_here = bootstrapped.is_ok();
    let what = match (bootstrapped, before.cluster_id) {
        (Ok(Done { .. }), None) => "bootstrapped a cluster, and is its leader".to_owned(),
        (Ok(_), Some(cluster)) => format!("already bootstrapped cluster {cluster}; nothing has changed"),
        (Err(error), _) => {
            let has_cluster = matches!(&error, ClientError::Refused(body)
                if matches!(body.code.as_str(), "already_initialized" | "others_have_cluster"));
            let joined =
                if has_cluster { joined_cluster(&client, global.timeout(TIMEOUT)).await } else { None };
            format!("already belongs to cluster {}; no new cluster was bootstrapped", joined.ok_or(error)?)
        }
    };
    if global.json {
        return output::json(&json!({ "ok": true, "bootstrapped_here": bootstrapped_here }));
    }
    output::line(&format!("node {} {what}", before.id))
}

/// Waits until a node has joined the cluster of the nodes in its `--join`. It does so by itself, unless that cluster rejects it.
async fn joined_cluster(client: &Client, timeout: Duration) -> Option<ClusterId> {
    let deadline = Instant::now() + timeout;
    loop {
        let cluster = client.status(false).await.ok()?.node.cluster_id;
        if cluster.is_some() || Instant::now() >= deadline {
            return cluster;
        }
        tokio::time::sleep(RETRY_PAUSE).await;
    }
}

pub(crate) async fn join(global: &Global, args: JoinArgs) -> Result<(), Failure> {
    let client = this_node(global)?;
    let before = client.status(false).await?;
    let id = before.node.id;
    let patient = client.with_timeout(global.timeout(OTHERS_TIMEOUT));
    let Done { .. } = patient.admin("join", &JoinRequest { member: args.member }).await?;
    if args.voter {
        promote_new(&client, id, global).await?;
    }
    let was_member = before.members.members.iter().any(|member| member.id == id);
    let what = if was_member { "was a member already, and is" } else { "joined as" };
    done(global, &format!("node {id} {what} a {}", kind(&client, id).await?))
}

pub(crate) async fn member(global: &Global, has_groups: bool, command: MemberCommand) -> Result<(), Failure> {
    let client = global.client(TIMEOUT);
    match command {
        MemberCommand::List => status::list(global).await,
        MemberCommand::Add { node, voter } => {
            let new = describe(&client, &node).await?;
            let id = new.id;
            let Done { .. } = client.admin("add-learner", &new).await?;
            if voter {
                promote_new(&client, id, global).await?;
            }
            done(global, &format!("node {id} is a {}", kind(&client, id).await?))
        }
        MemberCommand::Promote(IdArgs { id }) => {
            let Done { .. } = client.admin("promote", &MemberId { id }).await?;
            done(global, &format!("node {id} is a voter"))
        }
        MemberCommand::Remove { id, force } => {
            change_after_moves(global, &client, "remove", &RemoveRequest { id, force }).await?;
            done(global, &format!("node {id} is no longer a member"))
        }
        MemberCommand::Drain { .. } if !has_groups => {
            let error = "only a cluster with many groups can drain a member, and this program has one group; \
                         for such a cluster, use the program that its nodes run";
            Err(Failure::new(Exit::Failed, "no_groups", error))
        }
        MemberCommand::Drain { id, undo } => balance::drain(global, id, undo).await,
        MemberCommand::Refill(args) => verify::refill(global, args).await,
        MemberCommand::Set(args) => done(global, &set(&client, args).await?),
        MemberCommand::Rule { rule: None } => {
            let quorum = client.quorum(false).await?;
            if global.json {
                output::json(&quorum)
            } else {
                output::lines(status::quorum_lines(&quorum, has_groups))
            }
        }
        MemberCommand::Rule { rule: Some(rule) } => {
            let Done { .. } = client.admin("set-rule", &RuleRequest { rule: rule.clone() }).await?;
            done(global, &format!("the quorum rule is {rule}"))
        }
        MemberCommand::Explain => {
            let quorum = client.quorum(true).await?;
            if global.json { output::json(&quorum) } else { output::lines(&quorum.explanation) }
        }
        MemberCommand::Replace { old, node } => {
            let new = describe(&client, &node).await?;
            let id = new.id;
            let client = client.with_timeout(global.timeout(OTHERS_TIMEOUT));
            change_after_moves(global, &client, "replace", &ReplaceRequest { old, new }).await?;
            done(global, &format!("node {id} replaced node {old}"))
        }
    }
}

pub(crate) async fn key_retention(global: &Global, args: KeyRetentionArgs) -> Result<(), Failure> {
    let request = KeyRetention { seconds: args.seconds };
    let retention: KeyRetention = global.client(TIMEOUT).admin("key-retention", &request).await?;
    if global.json {
        return output::json(&retention);
    }
    output::lines(retention.seconds.map(|seconds| format!("idempotency keys are kept for {seconds} s")))
}

/// Sends a change that removes a member, and repeats it while the replicas of that member move away.
///
/// The time for the moves grows with the groups, so only `--timeout` limits the whole wait. One long request would not do: the client
/// would then also wait that long for a cluster without a leader.
async fn change_after_moves(
    global: &Global,
    client: &Client,
    name: &str,
    body: &impl Serialize,
) -> Result<(), Failure> {
    let started = Instant::now();
    let limit = global.timeout(Duration::MAX);
    let mut client = client.clone();
    let mut remaining = None;
    let mut progressed = started;
    loop {
        let error = match client.admin(name, body).await {
            Ok(Done { .. }) => return Ok(()),
            Err(ClientError::Refused(error)) if error.code == REPLICAS_MOVING => error.error,
            Err(error) if remaining.is_none() => return Err(error.into()),
            // "Nothing has changed" holds only for the last request.
            Err(error) => {
                let message = format!(
                    "{error}; the replicas of the member have begun to move, and go on: repeat the command"
                );
                return Err(Failure::new(Exit::OutcomeUnknown, REPLICAS_MOVING, message));
            }
        };
        let left = limit.saturating_sub(started.elapsed());
        // The text counts the groups that remain, so it changes when one has moved.
        let has_progressed = remaining.as_ref() != Some(&error);
        if has_progressed {
            progressed = Instant::now();
        }
        if left < limit.min(TIMEOUT) / 2 || progressed.elapsed() >= global.timeout(MOVES_STALL_MAX) {
            let message =
                format!("the node is still a member after {} s: {error}", started.elapsed().as_secs());
            return Err(Failure::new(Exit::OutcomeUnknown, REPLICAS_MOVING, message));
        }
        if has_progressed && !global.json {
            output::note(&format!("waiting: {}", error.trim_start_matches("refused: ")));
        }
        (client, remaining) = (client.with_timeout(left.min(TIMEOUT)), Some(error));
        tokio::time::sleep(RETRY_PAUSE).await;
    }
}

/// Changes the attributes of a member, and says what they are now.
async fn set(client: &Client, SetArgs { id, zone, priority }: SetArgs) -> Result<String, ClientError> {
    let before = client.quorum(false).await?.attributes.remove(&id).unwrap_or_default();
    let mut attributes = AttributesChange::default();
    (attributes.zone, attributes.priority) = (zone.clone(), priority);
    let Done { .. } = client.admin("set-attributes", &AttributesRequest { id, attributes }).await?;
    let (zone, priority) = (zone.unwrap_or_else(|| before.zone.clone()), priority.unwrap_or(before.priority));
    let note = if zone == before.zone && priority == before.priority { "; nothing has changed" } else { "" };
    let zone = if zone.is_empty() { "no zone".to_owned() } else { format!("the zone {zone}") };
    Ok(format!("node {id} has {zone} and the priority {priority}{note}"))
}

pub(crate) async fn transfer_leader(global: &Global, IdArgs { id }: IdArgs) -> Result<(), Failure> {
    let Done { .. } = global.client(TIMEOUT).admin("transfer-leader", &MemberId { id }).await?;
    done(global, &format!("node {id} is the leader"))
}

pub(crate) async fn snapshot(global: &Global) -> Result<(), Failure> {
    let SnapshotReply { index } = this_node(global)?.admin("snapshot", &json!({})).await?;
    if global.json {
        output::json(&SnapshotReply { index })
    } else {
        output::line(&format!("a snapshot covers the log up to index {index}"))
    }
}

/// Promotes a node that this command has added. If that fails, the error says that the node is a member.
async fn promote_new(client: &Client, id: NodeId, global: &Global) -> Result<(), Failure> {
    let promoted = promote_when_ready(client, id, global.timeout(OTHERS_TIMEOUT)).await;
    promoted.map_err(|error| {
        let note =
            format!("node {id} is a learner now: promote it later (member promote {id}), or remove it");
        Failure::from(error).with_note(&note)
    })
}

/// Promotes a learner. Retries until it has caught up or the time is up.
pub async fn promote_when_ready(client: &Client, id: NodeId, timeout: Duration) -> Result<(), ClientError> {
    let begun = Instant::now();
    let deadline = begun + timeout;
    loop {
        match client.admin::<Done>("promote", &MemberId { id }).await {
            Err(ClientError::Refused(body))
                if matches!(body.code.as_str(), "learner_not_ready" | "change_in_progress")
                    && Instant::now() < deadline
                    // A new member reports its zone a moment after it was added.
                    || body.code == "rule_mismatch" && begun.elapsed() < ZONE_REPORTED_WITHIN =>
            {
                tokio::time::sleep(RETRY_PAUSE).await;
            }
            result => return result.map(|_| ()),
        }
    }
}

/// Returns whether a member is a voter or a learner. A member that is added again keeps its role.
async fn kind(client: &Client, id: NodeId) -> Result<&'static str, ClientError> {
    let members = client.status(true).await?.members.members;
    let is_voter = members.iter().any(|member| member.id == id && member.kind == MemberKind::Voter);
    Ok(if is_voter { "voter" } else { "learner" })
}

/// Returns what the cluster needs to know to add a running node.
///
/// A node of another cluster would reject its new one, so it is not added.
async fn describe(client: &Client, address: &str) -> Result<NewMember, Failure> {
    let node = client.pinned(address).status(false).await?.node;
    if let Some(theirs) = node.cluster_id
        && let Some(ours) = client.status(false).await?.node.cluster_id
        && theirs != ours
    {
        let text = format!(
            "node {} at {address} belongs to cluster {theirs}, and not to {ours}; start it with an empty directory",
            node.id
        );
        return Err(Failure::new(Exit::Failed, "wrong_cluster", text));
    }
    Ok(NewMember { id: node.id, uid: node.uid, peer_addr: node.peer_addr, client_addr: node.client_addr })
}

/// Returns a client for the first node in `--server`, even if it is not the leader.
pub(crate) fn this_node(global: &Global) -> Result<Client, Failure> {
    let client = global.client(TIMEOUT);
    let first = global.server.first().map_or("", String::as_str);
    Ok(client.pinned(first))
}

pub(super) fn done(global: &Global, text: &str) -> Result<(), Failure> {
    if global.json { output::json(&Done { ok: true }) } else { output::line(text) }
}
