//! `status`: shows every member, as reported by itself and by the leader.

use std::time::Duration;

use futures_util::future::{join, join_all};
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use quorate_host::Host;
use quorate_node::AlarmKind;
use quorate_node::membership::{MemberKind, MemberStatus, Members, QuorumRule};
use quorate_node::monitoring::{QuorumStatus, Role};
use serde::Serialize;
use tokio::time::timeout;

use crate::api::{GroupsReply, StatusReply};
use crate::application::Application;
use crate::cli::exit::{Exit, Failure};
use crate::cli::output::{self, thousands};
use crate::cli::{Global, group};
use crate::client::{Client, ClientError};
use crate::path_prefix::without_prefix;
use crate::problems::{Problem, Reports};

/// Timeout for the response of a member. Short, so that a dead member does not delay the table.
const TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for the lookups. A resolver usually waits 5 s for its first name server.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(12);

/// Timeout for the status of many groups. The node that is asked waits for the others.
const GROUPS_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug, clap::Args)]
pub struct StatusArgs {
    /// Exit with 1 if a member cannot be reached or has an alarm, if a group is unhealthy or lacks a quorum or a copy, if there
    /// is no cluster yet, or if the addresses of --server belong to different clusters
    #[arg(long)]
    check: bool,
}

/// The members of the cluster, and the status of each node.
#[derive(Debug, Serialize)]
struct ClusterOverview {
    members: Members,
    nodes: Vec<Seen>,
    /// `None` if the node that was asked has not told it in time.
    quorum: Option<QuorumStatus>,
    /// Only of an application with many groups.
    #[serde(skip_serializing_if = "Option::is_none")]
    groups: Option<GroupsReply>,
    /// Says which of the given addresses belongs to which cluster, if they differ.
    #[serde(skip_serializing_if = "Option::is_none")]
    different_clusters: Option<String>,
    problems: Vec<Problem>,
}

/// A member, and its own status if it responds.
#[derive(Debug, Serialize)]
struct Seen {
    member: MemberStatus,
    answer: Option<StatusReply>,
    error: Option<String>,
}

pub(crate) async fn run(
    global: &Global,
    application: &dyn Application,
    StatusArgs { check }: StatusArgs,
) -> Result<(), Failure> {
    await_first_lookup(global).await;
    let client = global.client(TIMEOUT);
    let asked = client.status(false).await?;
    if asked.node.role == Role::Uninitialized {
        uninitialized(global, application.name(), &asked)?;
        return if check { Err(unhealthy("there is no cluster yet")) } else { Ok(()) };
    }
    // Without a leader, use the members known to the node that responded.
    let (members, no_leader) = match client.status(true).await {
        Ok(reply) => (reply.members, None),
        Err(error) => (asked.members.clone(), Some(error)),
    };
    // A node that cannot read its token file yet does not tell it. The table must not wait for that.
    let quorum = timeout(TIMEOUT, client.quorum(false)).await.ok().and_then(Result::ok);
    let is_log_only = |id| {
        let attributes = quorum.as_ref().and_then(|quorum| quorum.attributes.get(&id));
        attributes.is_some_and(|attributes| attributes.log_only)
    };
    await_lookups(global, &Vec::from_iter(members.members.iter().map(|it| it.member.client_addr.clone())))
        .await;
    let nodes = join_all(members.members.iter().map(async |member| {
        // Its address may not be known to the others yet, for example after a restore.
        if member.id == asked.node.id {
            return Seen { member: member.clone(), answer: Some(asked.clone()), error: None };
        }
        ask(&client, member, is_log_only(member.id)).await
    }));
    let (nodes, different_clusters) = join(nodes, different_clusters(global)).await;
    let quorum = of_leader(&client, &nodes, quorum).await;
    // The command of another application, such as `quorate`, learns from the alarm that this cluster has groups.
    let mut alarms = nodes.iter().flat_map(|seen| &seen.answer).flat_map(|answer| &answer.node.alarms);
    let has_groups = application.has_groups() || alarms.any(|alarm| alarm.kind == AlarmKind::IllGroups);
    let groups = if has_groups { Some(global.client(GROUPS_TIMEOUT).groups().await) } else { None };
    let (groups, no_groups) =
        groups.transpose().map_or_else(|error| (None, Some(error)), |groups| (groups, None));
    let statuses = nodes.iter().flat_map(|seen| &seen.answer).map(|answer| &answer.node).collect();
    let reports =
        Reports { members: &members, nodes: statuses, quorum: quorum.as_ref(), groups: groups.as_ref() };
    let problems = reports.problems();
    let cluster = ClusterOverview { members, nodes, quorum, groups, different_clusters, problems };
    if global.json {
        output::json(&cluster)?
    } else {
        print(&cluster, application.profile().size_heading, has_groups)?
    }
    match no_leader.or(no_groups) {
        Some(error) => Err(error.into()),
        None if cluster.nodes.iter().all(|seen| seen.answer.is_none()) => Err(Failure::new(
            Exit::Unavailable,
            "unreachable",
            "no member responds at its client address; check the addresses that the nodes advertise \
             (serve --advertise)",
        )),
        None if check => check_all(&cluster),
        None => Ok(()),
    }
}

/// Keeps a slow name server from using up [`TIMEOUT`]. If a lookup fails, the request reports that.
async fn await_lookups(global: &Global, servers: &[String]) {
    let servers = Vec::from_iter(servers.iter().map(|server| without_prefix(server).to_owned()));
    let _ = timeout(global.timeout(LOOKUP_TIMEOUT), Host::default().await_lookups(&servers)).await;
}

/// One of the given servers is enough to begin with.
async fn await_first_lookup(global: &Global) {
    let mut lookups =
        FuturesUnordered::from_iter(global.server.chunks(1).map(|server| await_lookups(global, server)));
    lookups.next().await;
}

/// `member list`: what the members are, whether or not they run.
pub(crate) async fn list(global: &Global) -> Result<(), Failure> {
    await_first_lookup(global).await;
    let client = global.client(TIMEOUT);
    let asked = client.status(false).await?;
    if asked.node.role == Role::Uninitialized {
        let error = format!("node {} belongs to no cluster yet: use the command init or join", asked.node.id);
        return Err(Failure::new(Exit::Failed, "uninitialized", error));
    }
    // A follower may not know the newest change yet.
    let members = client.status(true).await.map_or(asked.members, |reply| reply.members);
    let quorum = timeout(TIMEOUT, client.quorum(false)).await.ok().and_then(Result::ok);
    let attributes = quorum.map(|quorum| quorum.attributes);
    if global.json {
        return output::json(&serde_json::json!({ "members": members, "attributes": attributes }));
    }
    let row = |MemberStatus { id, member, kind, leader, .. }: &MemberStatus| {
        let known = attributes.as_ref().map(|attributes| attributes.get(id).cloned().unwrap_or_default());
        let kind = match (kind, known.as_ref().is_some_and(|known| known.log_only)) {
            (MemberKind::Voter, false) => "voter",
            (MemberKind::Voter, true) => "log-only voter",
            (MemberKind::Learner, false) => "learner",
            (MemberKind::Learner, true) => "log-only learner",
        };
        let kind = if *leader { format!("{kind}, leads") } else { kind.to_owned() };
        let (zone, priority) =
            known.map(|known| (known.zone, known.priority.to_string())).unwrap_or_default();
        let cells =
            [id.to_string(), kind, member.client_addr.clone(), member.peer_addr.clone(), zone, priority];
        cells.map(|cell| if cell.is_empty() { "-".to_owned() } else { cell }).to_vec()
    };
    let rows: Vec<_> = members.members.iter().map(row).collect();
    let head = ["node", "kind", "client address", "peer address", "zone", "priority"];
    output::bytes(output::table(&head, &rows).as_bytes())?;
    if !members.members.iter().any(|member| member.leader && member.id == members.from) {
        output::note(&format!(
            "warning: no leader responds; these are the members that node {} knows",
            members.from
        ));
    }
    if members.joint { output::line("a membership change is in progress") } else { Ok(()) }
}

/// Fails unless every member responds, none has an alarm, and each group is healthy.
fn check_all(
    ClusterOverview { nodes, groups, different_clusters, .. }: &ClusterOverview,
) -> Result<(), Failure> {
    let group = groups
        .as_ref()
        .and_then(|groups| groups.ill.first())
        .map(|group| format!("group {} is unhealthy", group.id));
    let counts = groups.iter().flat_map(GroupsReply::problems);
    let problems: Vec<String> = counts
        .chain(nodes.iter().filter_map(problem))
        .chain(group)
        .chain(different_clusters.clone())
        .collect();
    if problems.is_empty() { Ok(()) } else { Err(unhealthy(&problems.join("; "))) }
}

fn problem(Seen { member, answer, .. }: &Seen) -> Option<String> {
    let Some(StatusReply { node, .. }) = answer else {
        return Some(format!("node {} cannot be reached", member.id));
    };
    if matches!(node.role, Role::Uninitialized | Role::Stopped) {
        return Some(format!("node {} is {}", member.id, node.role));
    }
    node.alarms.first().map(|alarm| format!("node {} has the alarm {}", member.id, alarm.kind))
}

fn unhealthy(problems: &str) -> Failure {
    Failure::new(Exit::Failed, "unhealthy", format!("the check failed: {problems}"))
}

fn uninitialized(global: &Global, name: &str, asked: &StatusReply) -> Result<(), Failure> {
    if global.json {
        return output::json(asked);
    }
    let node = &asked.node;
    output::line(&format!(
        "node {} at {} belongs to no cluster yet: bootstrap one with `{name} init`, or join one with `{name} join`",
        node.id, node.client_addr
    ))
}

/// Describes the clusters at the given addresses, if there are several. Each may be healthy, but a client would write to any of them.
async fn different_clusters(global: &Global) -> Option<String> {
    if global.server.len() < 2 {
        return None;
    }
    let client = global.client(TIMEOUT).with_timeout(TIMEOUT).with_unreachable_max(Duration::ZERO);
    let asked = global
        .server
        .iter()
        .map(async |server| Some((server, client.pinned(server).status(false).await.ok()?.node.cluster_id?)));
    let found: Vec<_> = join_all(asked).await.into_iter().flatten().collect();
    let (_, first) = found.first()?;
    let list = Vec::from_iter(found.iter().map(|(server, id)| format!("{server} to {id}"))).join(", ");
    found.iter().any(|(_, id)| id != first).then(|| format!(
        "the addresses belong to different clusters ({list}): correct --server, or keep one cluster, and let the other \
         nodes join it with empty data directories"
    ))
}

/// Asks the newest leader instead, if the node that was asked knows of no commits. That node may be cut off from the leader.
async fn of_leader(client: &Client, nodes: &[Seen], quorum: Option<QuorumStatus>) -> Option<QuorumStatus> {
    let quorum = quorum?;
    let leaders = nodes.iter().filter_map(|seen| {
        let node = &seen.answer.as_ref()?.node;
        (node.role == Role::Leader).then_some((node.term, &seen.member.member.client_addr))
    });
    let Some((_, leader)) = leaders.max().filter(|_| quorum.can_commit != Some(true)) else {
        return Some(quorum);
    };

    match timeout(TIMEOUT, client.pinned(leader).quorum(false)).await {
        Ok(Ok(of_leader)) => Some(of_leader),
        Ok(Err(_)) | Err(_) => Some(quorum),
    }
}

async fn ask(client: &Client, member: &MemberStatus, is_log_only: bool) -> Seen {
    // Try only once: the table shows whether a member is reachable now.
    let member_client = client.pinned(&member.member.client_addr).with_unreachable_max(Duration::ZERO);
    let answer = match is_log_only {
        true => client.status_of(member.id).await,
        false => member_client.status(false).await,
    };
    let (answer, error) = match answer {
        Ok(StatusReply { node, .. }) if node.uid != member.member.uid => {
            (None, Some(format!("another node responds at its address, with the id {}", node.id)))
        }
        Ok(answer) => (Some(answer), None),
        Err(ClientError::Unavailable { cause, .. }) => (None, Some(cause)),
        Err(error) => (None, Some(error.to_string())),
    };
    Seen { member: member.clone(), answer, error }
}

fn print(cluster: &ClusterOverview, size_heading: Option<&str>, has_groups: bool) -> Result<(), Failure> {
    let rows: Vec<Vec<String>> = cluster.nodes.iter().map(row).collect();
    let mut head = vec!["node", "role", "votes", "client address", "term", "applied", "lag", "last contact"];
    // Cells without a heading are left out.
    head.extend(size_heading);
    output::bytes(output::table(&head, &rows).as_bytes())?;
    let unreachable = |seen: &Seen| Some(format!("node {}: {}", seen.member.id, seen.error.as_ref()?));
    output::lines(cluster.nodes.iter().filter_map(unreachable))?;
    output::lines(cluster.different_clusters.clone())?;
    let is_plain =
        |quorum: &QuorumStatus| quorum.rule == QuorumRule::Majority && quorum.attributes.is_empty();
    match &cluster.quorum {
        Some(quorum) if is_plain(quorum) => output::lines(outlook(quorum, has_groups))?,
        Some(quorum) => output::lines(quorum_lines(quorum, has_groups))?,
        None => {}
    }
    if let Some(groups) = &cluster.groups {
        group::print_status(groups)?;
    }

    // Last, because the tables of a large cluster scroll away.
    output::lines((!cluster.problems.is_empty()).then_some(""))?;
    output::lines(cluster.problems.iter().map(|Problem { is_fault, text }| match is_fault {
        true => format!("problem: {text}"),
        false => format!("note: {text}"),
    }))
}

/// Which voters must agree, and what follows from that.
pub(crate) fn quorum_lines(quorum: &QuorumStatus, has_groups: bool) -> Vec<String> {
    if quorum.needs.is_empty() {
        return vec!["this node belongs to no cluster yet".to_owned()];
    }
    let needs = quorum.needs.join(", and ");
    let mut lines = vec![format!("quorum rule {}: a commit needs {needs}", quorum.rule)];
    let zones = quorum.attributes.iter().filter(|(_, attributes)| !attributes.zone.is_empty());
    let zones: Vec<String> =
        zones.map(|(id, attributes)| format!("node {id}: {}", attributes.zone)).collect();
    if !zones.is_empty() {
        lines.push(format!("zones: {}", zones.join(", ")));
    }
    lines.extend(outlook(quorum, has_groups));
    let spare_voters = quorum.spare_voters.filter(|_| has_groups);
    lines
        .extend(spare_voters.map(|count| format!("further failures that the catalog survives now: {count}")));
    lines
}

/// Whether the cluster can commit, and whether another leader could be elected. In a fleet, this quorum decides only for the catalog.
fn outlook(quorum: &QuorumStatus, has_groups: bool) -> Option<String> {
    let verdict = match (quorum.can_commit?, quorum.could_elect?) {
        (true, true) => "can commit; if the leader fails, another voter can take over",
        (true, false) => "can commit; if the leader fails, no other voter can take over",
        (false, true) => "cannot commit; the voters that respond can elect a leader",
        (false, false) => "cannot commit; the voters that respond cannot elect a leader",
    };
    Some(format!("the {} {verdict}", if has_groups { "catalog of the groups" } else { "cluster" }))
}

fn row(seen: &Seen) -> Vec<String> {
    let member = &seen.member;
    let node = seen.answer.as_ref().map(|answer| &answer.node);
    let number = |value: Option<u64>| value.map_or_else(|| "-".to_owned(), thousands);
    let contact = if member.leader { None } else { member.last_contact_ms };
    vec![
        member.id.to_string(),
        node.map_or_else(|| "unreachable".to_owned(), |node| node.role.to_string()),
        if member.kind == MemberKind::Voter { "yes" } else { "no" }.to_owned(),
        member.member.client_addr.clone(),
        number(node.map(|node| node.term)),
        number(node.and_then(|node| node.applied)),
        if member.leader { "-".to_owned() } else { number(member.lag) },
        contact.map_or_else(|| "-".to_owned(), |ms| format!("{} ms", thousands(ms))),
        number(seen.answer.as_ref().map(|answer| answer.keys)),
    ]
}
