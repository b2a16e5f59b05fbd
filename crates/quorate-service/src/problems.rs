//! Turns the alarms of all members and the unhealthy groups into one message for each cause, for the page and the command `status`.
//!
//! One dead node raises several alarms, and makes each of its groups unhealthy. Three causes are recognized: members that do not respond,
//! full disks of a fleet, and an upgrade. Each gets a message with its consequence and the remedy, in place of the alarms that follow
//! from it. All other alarms and unhealthy groups keep their texts, and equal texts are merged. A cluster version that has not risen
//! yet gets a note.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use quorate_node::fleet::Impact;
use quorate_node::membership::{MemberStatus, Members};
use quorate_node::monitoring::{Alarm, ClusterVersionStatus, PendingRaise, QuorumStatus, Role};
use quorate_node::{AlarmKind, NodeId, Status};
use serde::Serialize;

use crate::cli::output::thousands;
use crate::groups::{GroupsReply, UnhealthyGroup};

/// Time for which the leader's last contact with a member counts as present.
const CONTACT_MS_MAX: u64 = 1500;
/// Maximum ids of nodes or groups in one list.
const IDS_MAX: usize = 10;
/// Maximum messages about unhealthy groups.
const GROUP_MESSAGES_MAX: usize = 5;

/// One cause, with its consequence and the remedy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(crate) struct Problem {
    /// False for a planned change, and for a condition that has not lasted long enough for an alarm.
    pub(crate) is_fault: bool,
    pub(crate) text: String,
}

/// What the members have reported.
pub(crate) struct Reports<'a> {
    pub(crate) members: &'a Members,
    /// The status of each member that responded.
    pub(crate) nodes: Vec<&'a Status>,
    pub(crate) quorum: Option<&'a QuorumStatus>,
    pub(crate) groups: Option<&'a GroupsReply>,
}

/// An alarm, and the node that raises it.
type Raised<'a> = (NodeId, &'a Alarm);

impl<'a> Reports<'a> {
    /// All problems, the faults first.
    pub(crate) fn problems(&self) -> Vec<Problem> {
        // Each step takes the alarms that its message stands for.
        let mut alarms = Vec::from_iter(
            self.nodes.iter().flat_map(|node| node.alarms.iter().map(|alarm| (node.id, alarm))),
        );
        alarms.retain(|(node, alarm)| !self.is_of_deposed_leader(*node, alarm));
        let has_lasted = self.groups.is_some() && take(&mut alarms, |_, kind| kind == AlarmKind::IllGroups);

        let mut problems = Vec::from_iter(self.silent_members(&mut alarms, has_lasted));
        problems.extend(self.late_members(has_lasted));
        problems.extend(self.full_disks(&mut alarms));
        problems.extend(self.upgrade(&mut alarms));
        problems.extend(self.cluster_version());
        problems.extend(self.other_alarms(&alarms));
        problems.extend(self.groups.into_iter().flat_map(|groups| other_groups(groups, has_lasted)));
        problems.sort_by_key(|problem| !problem.is_fault);
        problems
    }

    /// A leader that was cut off still misses the members that have elected another one.
    fn is_of_deposed_leader(&self, id: NodeId, alarm: &Alarm) -> bool {
        let newest = self.nodes.iter().filter(|node| node.role == Role::Leader).map(|node| node.term).max();
        matches!(alarm.kind, AlarmKind::SilentMember | AlarmKind::NoSuccessor | AlarmKind::LostMajority)
            && self.nodes.iter().any(|node| node.id == id && Some(node.term) < newest)
    }

    /// `has_lasted` tells whether groups have been unhealthy for long enough to raise an alarm.
    fn silent_members(&self, alarms: &mut Vec<Raised<'a>>, has_lasted: bool) -> Option<Problem> {
        let silent = self.members.members.iter().filter(|member| self.is_silent(member));
        let silent = BTreeSet::from_iter(silent.map(|member| member.id));
        let (verb, them) = match silent.len() {
            0 => return None,
            1 => ("does", "it"),
            _ => ("do", "them"),
        };

        // The leader may also miss a member that has responded here. Only its alarms name that one.
        let missed = alarms.iter().filter(|(_, alarm)| alarm.kind == AlarmKind::SilentMember).count();
        if missed <= silent.len() {
            take(alarms, |_, kind| kind == AlarmKind::SilentMember);
        }
        let has_leader = self.has_leader();
        let cannot_commit = take(alarms, |_, kind| {
            kind == AlarmKind::LostMajority || kind == AlarmKind::NoLeader && !has_leader
        });
        let has_no_successor = take(alarms, |_, kind| kind == AlarmKind::NoSuccessor);

        let mut sentences = vec![format!("{} {verb} not respond.", named("Node", &silent))];
        let groups = self.counted_groups();
        sentences.extend(groups.into_iter().flat_map(absence));
        sentences.extend(self.quorum_consequence(cannot_commit, has_no_successor).map(str::to_owned));
        let start = format!("Start {} again", named("node", &silent));
        sentences.push(match groups {
            Some(groups) if groups.absent.without_quorum > 0 => format!(
                "{start}. If the data is lost, see Quorate's docs/how-to/groups.md#recover-groups-without-a-quorum."
            ),
            _ if cannot_commit => format!("{start}, or check the network."),
            _ => format!("{start}, or check the network. If the data is lost, replace {them}."),
        });
        Some(Problem { is_fault: missed > 0 || cannot_commit || has_lasted, text: sentences.join(" ") })
    }

    fn late_members(&self, has_lasted: bool) -> Option<Problem> {
        let late = self.late();
        let text = format!(
            "The groups on {} are not reported in time. That is normal during a start. Otherwise, check the load and the network there.",
            named("node", &late)
        );
        (!late.is_empty()).then_some(Problem { is_fault: has_lasted, text })
    }

    /// The groups, if their counts can be trusted. They treat a late member as lost, although its replicas may well work.
    fn counted_groups(&self) -> Option<&GroupsReply> {
        self.groups.filter(|_| self.late().is_empty())
    }

    /// The members that run, but have not told the status of their groups.
    fn late(&self) -> BTreeSet<NodeId> {
        let running = self.members.members.iter().filter(|member| !self.is_silent(member));
        let is_absent = |id: &NodeId| self.groups.is_some_and(|groups| groups.absent.nodes.contains(id));
        running.map(|member| member.id).filter(is_absent).collect()
    }

    /// A member that the leader or another voter has just heard works, even if it cannot be reached from here.
    fn is_silent(&self, member: &MemberStatus) -> bool {
        let is_heard = member.leader || member.last_contact_ms.is_some_and(|ms| ms < CONTACT_MS_MAX);
        let is_running = self.quorum.is_some_and(|quorum| quorum.running.contains(&member.id));
        !is_heard && !is_running && self.nodes.iter().all(|node| node.id != member.id)
    }

    fn quorum_consequence(&self, cannot_commit: bool, has_no_successor: bool) -> Option<&'static str> {
        match (cannot_commit, has_no_successor, self.groups.is_some()) {
            (true, _, false) => Some("Nothing can be committed."),
            (true, _, true) => Some("The catalog has no quorum, so no group can be created or moved."),
            (false, true, false) => Some("If the leader fails too, no other node can be elected."),
            (false, true, true) => Some("The catalog cannot lose another voter."),
            (false, false, _) => None,
        }
    }

    /// The alarm of a single group says all that there is to say. In a fleet, it lacks the consequence for the groups.
    fn full_disks(&self, alarms: &mut Vec<Raised<'a>>) -> Option<Problem> {
        let full = &self.groups?.full;
        let nodes = named("node", &full.nodes);
        let mut sentences = vec![match full.nodes.len() {
            0 => return None,
            1 => format!("The disk of {nodes} is full."),
            _ => format!("The disks of {nodes} are full."),
        }];
        let follows = |kind| matches!(kind, AlarmKind::NoSpace | AlarmKind::SnapshotFailed);
        take(alarms, |node, kind| follows(kind) && full.nodes.contains(&node));

        sentences.extend(self.counted_groups().into_iter().flat_map(lack_of_space));
        sentences.push("Make space there, delete data, or add nodes.".to_owned());
        Some(Problem { is_fault: true, text: sentences.join(" ") })
    }

    fn upgrade(&self, alarms: &mut Vec<Raised<'a>>) -> Option<Problem> {
        let mut nodes_by_program: BTreeMap<String, BTreeSet<NodeId>> = BTreeMap::new();
        for node in &self.nodes {
            if let Some(program) = self.program_of(node) {
                nodes_by_program.entry(program).or_default().insert(node.id);
            }
        }
        if nodes_by_program.len() < 2 {
            return None;
        }

        let mut sentences = vec!["The nodes run different programs.".to_owned()];
        sentences.extend(nodes_by_program.iter().map(|(program, nodes)| {
            format!("{} {} {program}.", named("Node", nodes), if nodes.len() == 1 { "runs" } else { "run" })
        }));
        if take(alarms, |_, kind| kind == AlarmKind::MixedVersions) {
            sentences.push("Commands of the newer version are refused.".to_owned());
        }
        sentences.push(
            "To complete an upgrade, restart the remaining nodes with the new program, one at a time."
                .to_owned(),
        );
        Some(Problem { is_fault: false, text: sentences.join(" ") })
    }

    /// When the cluster version rises, or what that waits for.
    fn cluster_version(&self) -> Option<Problem> {
        let ClusterVersionStatus { current, newest, raise, .. } = self.quorum?.cluster_version?;
        let rises = format!("It rises to {newest}");
        let plan = match raise? {
            PendingRaise::Operator { node } => format!(
                "Node {node} holds it. {rises} an hour after no member has `--hold-cluster-version`, or at once with \
                 `POST /v1/admin/raise-version`."
            ),
            PendingRaise::Upgrade { node } => {
                format!("{rises} an hour after the last upgrade, and waits for that of node {node}.")
            }
            PendingRaise::Response { node } => {
                format!("{rises} only while all members respond, and waits for node {node}.")
            }
            PendingRaise::Time { seconds } => {
                let when = match seconds {
                    0..=60 => "within a minute".to_owned(),
                    _ => format!("in {} minutes", seconds.div_ceil(60)),
                };
                format!(
                    "{rises} {when}, an hour after the last start or removal of a member. Until then, the nodes can go back to the \
                     previous release."
                )
            }
            _ => format!("{rises} later."),
        };
        Some(Problem { is_fault: false, text: format!("The cluster version is {current}. {plan}") })
    }

    /// The alarms that no recognized cause explains.
    fn other_alarms(&self, alarms: &[Raised<'_>]) -> Vec<Problem> {
        let mut merged: Vec<(&Alarm, BTreeSet<NodeId>)> = Vec::new();
        for &(node, alarm) in alarms {
            match merged.iter_mut().find(|(known, _)| *known == alarm) {
                Some((_, nodes)) => _ = nodes.insert(node),
                None => merged.push((alarm, [node].into())),
            }
        }

        let problem = |(alarm, nodes): (&Alarm, BTreeSet<NodeId>)| {
            let text = match alarm.kind {
                // These are about the cluster, or name their node.
                AlarmKind::SilentMember
                | AlarmKind::NoSuccessor
                | AlarmKind::FallsBehind
                | AlarmKind::BrokenLink
                | AlarmKind::MixedVersions => capitalized(&alarm.text),
                _ => format!("{}: {alarm}", named("Node", &nodes)),
            };
            Problem { is_fault: !self.is_planned(alarm, &nodes), text }
        };
        merged.into_iter().map(problem).collect()
    }

    /// Whether an ordinary join or upgrade raises this alarm on these nodes.
    fn is_planned(&self, alarm: &Alarm, nodes: &BTreeSet<NodeId>) -> bool {
        let is_new = |id: &NodeId| self.nodes.iter().any(|node| node.id == *id && node.applied.is_none());
        match alarm.kind {
            AlarmKind::MembershipChange | AlarmKind::MixedVersions | AlarmKind::Migration => true,
            AlarmKind::NoLeader => self.has_leader() && nodes.iter().all(is_new),
            _ => false,
        }
    }

    fn has_leader(&self) -> bool {
        self.nodes.iter().any(|node| node.role == Role::Leader)
    }

    /// The application, and the release of Quorate if that differs. The build stands in for a version that the application has not given.
    ///
    /// `None` if only the release is known, and that tells no difference. A node that has just started may have missed the survey.
    fn program_of(&self, node: &Status) -> Option<String> {
        let release = format!("Quorate {}", node.version);
        let is_same_release = self.nodes.iter().all(|other| other.version == node.version);
        let Some(program) = self.quorum.and_then(|quorum| quorum.programs.get(&node.id)) else {
            return (!is_same_release).then_some(release);
        };
        let application = match program.version.as_str() {
            "" => format!("{} build {}", program.name, program.build.get(..8).unwrap_or(&program.build)),
            version => format!("{} {version}", program.name),
        };
        Some(if is_same_release { application } else { format!("{application} on {release}") })
    }
}

/// Removes the alarms that `is_covered` accepts by their node and kind, unless they name a rare cause. Returns whether there were any.
fn take(alarms: &mut Vec<Raised<'_>>, is_covered: impl Fn(NodeId, AlarmKind) -> bool) -> bool {
    let count = alarms.len();
    alarms.retain(|(node, alarm)| has_rare_cause(alarm) || !is_covered(*node, alarm.kind));
    alarms.len() < count
}

/// Whether the alarm may name a cause that no other report shows, such as an expired certificate.
fn has_rare_cause(alarm: &Alarm) -> bool {
    matches!(alarm.kind, AlarmKind::SilentMember | AlarmKind::IllGroups) && !alarm.is_shown_by_survey
}

/// What the absent members mean for the groups, and what the fleet will do about it.
fn absence(reply: &GroupsReply) -> Vec<String> {
    let GroupsReply { groups, absent, .. } = reply;
    let mut sentences = Vec::new();
    if absent.without_quorum > 0 {
        sentences.push(format!(
            "{} no quorum{}.",
            share(absent.without_quorum, *groups),
            without_quorum(absent)
        ));
    }
    if absent.under_replicated == 0 {
        return sentences;
    }
    let copies = copies(absent).unwrap_or_else(|| "too few copies".to_owned());
    sentences.push(format!("{} {copies}.", share(absent.under_replicated, *groups)));

    // Only the leader of the catalog reports the time. Without it, nothing will be copied.
    let waits = reply.nodes.values().flat_map(|node| &node.replacement_seconds);
    let wait = waits.filter(|(node, _)| absent.nodes.contains(node)).map(|(_, seconds)| *seconds).max();
    let subject = match absent.replaceable {
        0 => return sentences,
        1 if absent.under_replicated == 1 => "It".to_owned(),
        all if all == absent.under_replicated => "They".to_owned(),
        some => format!("{} of them", number(some)),
    };
    let is = if absent.replaceable == 1 { "is" } else { "are" };
    sentences.extend(wait.map(|seconds| match seconds {
        0 => format!("{subject} {is} being copied to other nodes."),
        1..=60 => format!("{subject} will be copied to other nodes within a minute."),
        _ => format!("{subject} will be copied to other nodes in {} minutes.", seconds.div_ceil(60)),
    }));
    sentences
}

/// What the full disks mean for the groups.
fn lack_of_space(GroupsReply { groups, full, .. }: &GroupsReply) -> Vec<String> {
    let mut sentences = Vec::new();
    if full.without_quorum > 0 {
        let share = share(full.without_quorum, *groups);
        sentences.push(format!("{share} too few voters with space for new data{}.", without_quorum(full)));
    }
    if full.under_replicated > 0 {
        let copies = copies(full).map_or("a copy without space".to_owned(), |it| format!("space for {it}"));
        sentences.push(format!("{} {copies}.", share(full.under_replicated, *groups)));
    }
    sentences
}

/// The unhealthy groups that no recognized cause explains.
fn other_groups(reply: &GroupsReply, has_lasted: bool) -> Vec<Problem> {
    // A move that hangs raises an alarm. But so does an absent or full node, whose replicas are then moved in the ordinary way.
    let may_hang = has_lasted && reply.absent.nodes.is_empty() && reply.full.nodes.is_empty();
    let is_shown = |group: &&UnhealthyGroup| !group.is_consequence && (may_hang || !group.is_usual_in_move);
    let mut by_text: Vec<Vec<&UnhealthyGroup>> = Vec::new();
    for group in reply.ill.iter().filter(is_shown) {
        match by_text.iter_mut().find(|same| same.iter().any(|known| known.text == group.text)) {
            Some(same) => same.push(group),
            None => by_text.push(vec![group]),
        }
    }

    let message = |same: &Vec<&UnhealthyGroup>| {
        let groups = named("Group", &same.iter().map(|group| group.id).collect());
        let nodes = BTreeSet::from_iter(same.iter().flat_map(|group| group.nodes.iter().copied()));
        let place = if nodes.is_empty() { String::new() } else { format!(" on {}", named("node", &nodes)) };
        Some(format!("{groups}{place}: {}", same.first()?.text))
    };
    let mut texts = Vec::from_iter(by_text.iter().take(GROUP_MESSAGES_MAX).filter_map(message));
    let is_cut = reply.has_more && !by_text.is_empty();
    if by_text.len() > GROUP_MESSAGES_MAX || is_cut {
        texts.push("Further groups are unhealthy; `status --json` lists up to a hundred.".to_owned());
    }
    texts.into_iter().map(|text| Problem { is_fault: has_lasted, text }).collect()
}

/// For example "9 of 12 groups have".
fn share(count: usize, groups: usize) -> String {
    let noun = if groups == 1 { "group" } else { "groups" };
    format!("{} of {} {noun} {}", number(count), number(groups), if count == 1 { "has" } else { "have" })
}

/// For example ": groups 4 and 7".
fn without_quorum(impact: &Impact) -> String {
    let is_all = impact.without_quorum_ids.len() == impact.without_quorum;
    format!("{} {}", if is_all { ":" } else { ", such as" }, named("group", &impact.without_quorum_ids))
}

/// For example "two of three copies".
fn copies(impact: &Impact) -> Option<String> {
    const WORDS: [&str; 10] =
        ["none", "one", "two", "three", "four", "five", "six", "seven", "eight", "nine"];
    let (left, all) = impact.copies?;
    Some(format!("{} of {} copies", WORDS.get(left)?, WORDS.get(all)?))
}

/// For example "Node 2", "Nodes 2 and 5", or "Groups 1, 2, … and 90 more".
fn named(noun: &str, ids: &BTreeSet<u64>) -> String {
    let mut names = Vec::from_iter(ids.iter().take(IDS_MAX).map(u64::to_string));
    if ids.len() > IDS_MAX {
        names.push(format!("{} more", ids.len() - IDS_MAX));
    }
    match names.split_last() {
        None => format!("no {noun}"),
        Some((only, [])) => format!("{noun} {only}"),
        Some((last, others)) => format!("{noun}s {} and {last}", others.join(", ")),
    }
}

fn number(count: usize) -> String {
    thousands(count as u64)
}

fn capitalized(text: &str) -> String {
    let mut letters = text.chars();
    letters.next().into_iter().flat_map(char::to_uppercase).chain(letters).collect()
}
