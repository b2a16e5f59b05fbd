//! Conditions that an operator should look at.
//!
//! They are computed whenever the status is read, from what the components last found. No call acknowledges or clears an alarm.

use std::collections::BTreeSet;

use quorate::RaftMetrics;
use quorate_grpc::HandshakeError;

use crate::api::alarm::{Alarm, AlarmKind, LimitUsage};
use crate::api::idempotency_key::KEYS_MAX;
use crate::api::member::NodeId;
use crate::cluster::health::HealthCondition;
use crate::cluster::health::HealthConditions;
use crate::leadership::MemberProgress;
use crate::main_group::MainGroup;
use crate::members::MEMBERS_MAX;
use crate::observe::quorum::has_successor;
use crate::state::application::cluster_version::ClusterVersion;
use crate::state::records::quorums::Quorums;
use crate::state::records::raft_types::NodeConfig;

/// The present alarms, in the order of the checks.
pub(crate) fn alarms(group: &MainGroup, metrics: &RaftMetrics<NodeConfig>) -> Vec<Alarm> {
    let mut alarms = Vec::from_iter(divergence_alarm(group));
    let mut raise = |kind, text: String| alarms.push(Alarm::new(kind, text));
    stall_alarms(group, &mut raise);
    link_alarms(group, metrics, &mut raise);
    for (addr, cluster) in group.foreign_nodes.at_members() {
        let remedy = match group.local.fleet().has_groups() {
            true => {
                "and take its replicas along with `recover --into`; after a restore, join with an empty directory"
            }
            false => "keep its data until nothing is missed, and join with an empty directory",
        };
        let text = format!(
            "the node at {addr} belongs to another cluster, {cluster}. If that cluster was restored or recovered from \
             this one, stop this node, {remedy}. Else stop that node"
        );
        raise(AlarmKind::OtherCluster, text);
    }
    group.foreign_nodes.restore_alarms().into_iter().for_each(|text| raise(AlarmKind::OtherCluster, text));
    if metrics.state.is_leader() {
        leader_alarms(group, metrics, &mut alarms);
    }

    let mut raise = |kind, text: String| alarms.push(Alarm::new(kind, text));
    if group.space.is_full() {
        raise(AlarmKind::NoSpace, "the disk is full: make space on it, or delete data".to_owned());
    }
    if let Some(text) = group.space.memory.alarm() {
        raise(AlarmKind::NoMemory, text);
    }
    let retention = group.local.state().keys().retention().duration();
    if let Some(text) = group.space.memory.keys.alarm(retention, group.local.state().cluster_version()) {
        raise(AlarmKind::NearLimit, text);
    }
    if group.log_repair.is_running() {
        let text = match group.local.is_log_only() {
            true => {
                "the log was damaged; this node does not vote until enough other voters hold what it had: start those that are down"
            }
            false => "the data was damaged; this node does not vote until it has fetched it again",
        };
        raise(AlarmKind::Repairing, text.to_owned());
    }
    if let Some(damage) = group.local.state().damage() {
        raise(AlarmKind::DamagedState, damage.advice());
    }
    if let Some(cause) = group.backups.snapshots().failure() {
        let text = format!("the last snapshot failed ({cause}); until one succeeds, the log grows");
        raise(AlarmKind::SnapshotFailed, text);
    }
    for text in
        group.backups.snapshots().transfer_failure().into_iter().chain(group.verifier.unsavable_state())
    {
        raise(AlarmKind::SnapshotFailed, text);
    }
    for text in group.eligibility.certificates().alarms() {
        raise(AlarmKind::Certificate, text);
    }
    membership_alarms(group, metrics, &mut raise);
    alarms.extend(group.migrator.alarm());
    alarms.extend(group.checks.alarms());
    alarms.extend(limits(group).into_iter().filter_map(LimitUsage::alarm));
    alarms
}

/// The alarms about a disk or a state that is slow, or stands still.
fn stall_alarms(group: &MainGroup, raise: &mut impl FnMut(AlarmKind, String)) {
    let (hanging, slow) = (group.eligibility.probes().hanging(), group.eligibility.probes().slow());
    if !hanging.is_empty() {
        let names = Vec::from_iter(hanging.iter().map(|folder| folder.name)).join(", ");
        let text = format!("the disk hangs: a sync takes seconds for {names}; repair or replace the disk");
        return raise(AlarmKind::DiskHangs, text);
    }
    if !slow.is_empty() {
        let names = Vec::from_iter(slow.iter().map(|folder| folder.name)).join(", ");
        let text = format!(
            "the disk is slow: a sync takes half a second or more for {names}; use a faster or less busy disk"
        );
        raise(AlarmKind::SlowDisk, text);
    }
    if group.eligibility.own().has(HealthCondition::ApplyStalls) {
        let text = "the state applies no committed entries: a command or a reader of the application takes seconds; if that lasts, restart this node";
        raise(AlarmKind::ApplyStalls, text.to_owned());
    }
}

/// The alarms about the links that commits need.
fn link_alarms(
    group: &MainGroup,
    metrics: &RaftMetrics<NodeConfig>,
    raise: &mut impl FnMut(AlarmKind, String),
) {
    let broken = group.links.broken();
    let is_cut_off =
        group.local.lifecycle().stop_reason().is_none() && group.leadership.confirmed(metrics).is_none();
    if is_cut_off && metrics.state.is_leader() {
        let advice = advice(group, "start them, or check the network");
        raise(AlarmKind::LostMajority, format!("too few voters respond to this leader: {advice}"));
    } else if is_cut_off && group.local.cluster_id().is_some() {
        let advice = advice(group, "check that a quorum of the voters runs, and the network between them");
        let links = broken.iter().map(|(id, cause)| format!("; no link with node {id} ({cause})"));
        let links = links.collect::<Vec<_>>().concat();
        raise(AlarmKind::NoLeader, format!("no leader responds: {advice}{links}"));
    } else {
        // Without heartbeats between the two, the other member may just be down.
        let (contact, timeout) = (MemberProgress::of(metrics).contact, group.local.timeouts().election_max);
        let has_heartbeats = |id| {
            metrics.current_leader.as_ref() == Some(id) || contact.get(id).is_some_and(|age| *age < timeout)
        };
        let awaited = group.links.awaited_readers();
        let me = group.local.id();
        for (id, cause) in &broken {
            let text = if has_heartbeats(id) {
                let advice =
                    advice(group, "check the MTU, the firewall and the name resolution of both machines");
                format!(
                    "the link between node {me} and node {id} carries heartbeats, but a probe fails ({cause}): {advice}"
                )
            } else if awaited.contains(id) {
                let advice =
                    advice(group, "start the voters that are down, or check the network between the two");
                format!(
                    "the commands of node {me} wait for node {id}, which runs another program and must read them first, but a probe \
                     fails ({cause}): {advice}"
                )
            } else {
                continue;
            };
            raise(AlarmKind::BrokenLink, text);
        }
    }
}

/// Names the first replica that differs.
fn divergence_alarm(group: &MainGroup) -> Option<Alarm> {
    let divergences = group.verifier.divergences();
    let (first, further) = divergences.split_first()?;
    let is_alone = further.iter().all(|other| other.group == first.group);
    let more = if is_alone { "" } else { ". Further groups differ too: `verify` lists them" };
    Some(Alarm::new(AlarmKind::Diverged, format!("{first}{more}")))
}

/// The limits of the node and of its application.
pub(crate) fn limits(group: &MainGroup) -> Vec<LimitUsage> {
    let (used, max) = (group.proposals.in_flight(), group.proposals.in_flight_max());
    let members = group.local.state().members().membership.nodes().count();
    let advice = "clients write faster than the cluster commits; let them send less at once";
    let mut limits = vec![
        LimitUsage { name: "members", advice: "remove learners", used: members, max: MEMBERS_MAX },
        LimitUsage { name: "proposals", advice, used: used.0, max: max.0 },
        LimitUsage { name: "proposal_bytes", advice, used: used.1, max: max.1 },
    ];
    if group.local.state().cluster_version() < ClusterVersion::V6 {
        let kept = group.local.state().keys().usage_at(group.time.estimate().unwrap_or_default());
        let advice = "new idempotency keys are refused at the limit; cluster version 6 has no such limit, so complete the upgrade";
        limits.push(LimitUsage::new("idempotency_keys", advice, kept.keys, KEYS_MAX));
    }
    limits.extend(group.space.memory.limits());
    limits.extend(group.checks.limits());
    limits
}

/// The alarms about upgrades and changes of the members that are not complete.
fn membership_alarms(
    group: &MainGroup,
    metrics: &RaftMetrics<NodeConfig>,
    raise: &mut impl FnMut(AlarmKind, String),
) {
    let membership = &metrics.membership_config;
    // A member that has just been added has not reported its version yet.
    let versions = BTreeSet::from_iter(membership.nodes().filter_map(|(_, member)| member.command_version));
    if versions.len() > 1 {
        raise(
            AlarmKind::MixedVersions,
            "the members run different versions; complete the upgrade".to_owned(),
        );
    }
    for (peer, refusal) in group.peers.transport().refused_peers() {
        let is_member = membership.nodes().any(|(_, member)| Some(member.uid.0) == peer.uid);
        if is_member && matches!(refusal, HandshakeError::OldRelease { .. }) {
            raise(AlarmKind::SilentMember, refusal.to_string());
        }
    }
    if membership.get_joint_config().len() > 1 {
        let text = "a membership change is in progress; it needs quorums of the old and of the new voters";
        raise(AlarmKind::MembershipChange, text.to_owned());
    }
    if let Some(error) = group.joining.promotion_refusal() {
        raise(AlarmKind::MembershipChange, format!("this node has joined, but does not vote yet ({error})"));
    }
}

/// What to do about members that do not respond. They are not at fault if they refuse this node.
fn advice(group: &MainGroup, usual: &'static str) -> &'static str {
    match group.eligibility.certificates().has_expired() {
        true => "the certificate of this node has expired, so issue a new one first",
        false => usual,
    }
}

/// Whether other voters have passed on a recent report of this one.
fn is_running(group: &MainGroup, id: NodeId) -> bool {
    group.reports.knowledge().reports.contains_key(&id)
}

/// The alarm of a leader about a member that does not respond.
fn silent_member_alarm(group: &MainGroup, id: NodeId) -> Alarm {
    let is_expired = group.eligibility.conditions_of(id).has(HealthCondition::CertificateExpired);
    let is_running = is_running(group, id);
    let remedy = if is_expired {
        "its certificate has expired: issue a new one"
    } else if is_running {
        "it runs and reaches other voters, so check the network between the two"
    } else {
        "start it again, or check the network"
    };
    Alarm {
        kind: AlarmKind::SilentMember,
        text: format!("node {id} does not respond to the leader; {}", advice(group, remedy)),
        is_shown_by_survey: !is_expired && !is_running && !group.eligibility.certificates().has_expired(),
    }
}

/// The alarms about other members. Only the leader hears from all of them.
fn leader_alarms(group: &MainGroup, metrics: &RaftMetrics<NodeConfig>, alarms: &mut Vec<Alarm>) {
    let silent = group.leadership.silent(metrics);
    alarms.extend(silent.iter().map(|id| silent_member_alarm(group, *id)));

    let mut raise = |kind, text: String| alarms.push(Alarm::new(kind, text));
    for id in group.leadership.falling_behind() {
        let text = format!(
            "node {id} does not catch up: unless it is receiving a large snapshot, give it a faster link or disk, or write less"
        );
        raise(AlarmKind::FallsBehind, text);
    }
    let quorums = Quorums::of(metrics.membership_config.membership());
    let unhealthy = |is_named: fn(&HealthConditions) -> bool| -> Vec<String> {
        let voters = quorums.voters().into_iter().filter(|id| !silent.contains(id));
        let named = voters
            .map(|id| (id, group.eligibility.conditions_of(id)))
            .filter(|(_, conditions)| is_named(conditions));
        named.map(|(id, conditions)| format!("node {id}: {conditions}")).collect()
    };
    if let Some(causes) = group.eligibility.commit_obstacle() {
        let text = format!(
            "nothing can be committed ({causes}): see the alarms of these nodes, and check the links to them"
        );
        raise(AlarmKind::LostMajority, text);
    }
    // One or two voters never have a successor. That is the operator's choice.
    let is_possible = quorums.can_elect(|id| *id != group.local.id());
    if is_possible && !has_successor(group, &quorums, &silent) {
        let mut causes = unhealthy(|conditions| {
            !conditions.votes()
                || conditions.has(HealthCondition::StateHangs)
                || conditions.has(HealthCondition::StateHalted)
                || conditions.has(HealthCondition::ApplyStalls)
        });
        let unlinked =
            Vec::from_iter((&quorums.voters() - &silent).into_iter().filter(|id| group.links.is_broken(*id)));
        causes.extend(unlinked.iter().map(|id| format!("node {id} has a broken link with it")));
        // The leader's end of these links may be at fault.
        let doubt = if unlinked.is_empty() { "" } else { "perhaps " };
        let (running, down): (Vec<NodeId>, Vec<NodeId>) =
            silent.iter().partition(|id| is_running(group, **id));
        causes.extend(running.iter().map(|id| format!("node {id} has no link with it")));
        let doubt = if running.is_empty() { doubt } else { "perhaps " };
        if !down.is_empty() {
            causes.push(
                advice(group, "start the voters that do not respond, or check their network").to_owned(),
            );
        }
        let text =
            format!("if this leader fails, {doubt}no other node can be elected: {}", causes.join("; "));
        raise(AlarmKind::NoSuccessor, text);
    }
    if let Some(error) = group.members.rule_refusal() {
        let rule = &group.local.state().members().settings.rule;
        let text = format!("the quorum rule {rule} was set, but is not in force yet ({error})");
        raise(AlarmKind::MembershipChange, text);
    }
    for (id, ahead) in group.clock_drift.wrong() {
        let text = format!(
            "the clock of node {id} differs from the leader's by {ahead:+.1} %; with 5 %, leases are not safe: \
             correct the clock of its machine"
        );
        raise(AlarmKind::ClockDrift, text);
    }
    for text in group.time.alarms() {
        raise(AlarmKind::ClockDrift, text);
    }
    if group.space.is_quorum_full() {
        let text = "too few voters have disk space for a commit: make space on their disks, or delete data"
            .to_owned();
        raise(AlarmKind::NoSpace, text);
    }
}
