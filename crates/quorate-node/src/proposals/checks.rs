//! Checks a command before it enters the log: its size, whether all members can read it, and where it would place groups of a fleet.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use quorate::Membership;
use quorate::async_runtime::WatchReceiver as _;
use tokio::time::Instant;

use crate::api::error::{NotAccepted, ProposeError};
use crate::api::member::{Member, NodeId};
use crate::cluster::messages::Redirect;
use crate::cluster::readers::ReaderCheck;
use crate::proposals::{Checked, Proposals, part_len};
use crate::state::application::cluster_version::ClusterVersion;
use crate::state::application::command::{LogCommand, Mark};
use crate::state::checks::command_types::CommandTypes;
use crate::state::checks::divergences::MAIN;
use crate::state::records::quorums::Quorums;
use crate::state::records::replicated_metadata::ReplicatedMetadata;

/// Rejects the commands that fail a check.
pub(super) fn check_each(commands: &mut [Checked], check: impl Fn(&LogCommand) -> Result<(), ProposeError>) {
    for checked in commands {
        if let Ok(Err(error)) = checked.as_ref().map(&check) {
            *checked = Err(error);
        }
    }
}

impl Proposals {
    /// Checks a command of a peer again, because an entry that cannot be read would stop every member.
    pub(crate) fn check_of_peer(&self, command: &LogCommand) -> Result<(), ProposeError> {
        self.check_size(command)?;
        self.check_readers(command.version, [])?;
        if command.changes_metadata() {
            return Ok(());
        }
        self.local.state().application.check(command).map_err(|cause| NotAccepted::Invalid { cause }.into())
    }

    /// The leader's checks, and its mark. A redirect applies to all commands, so that none overtakes another.
    pub(super) fn check_here(&self, commands: &mut [Checked]) -> Result<(), Redirect> {
        if !self.local.state().divergences.serves(MAIN) {
            return Err(self.leadership.redirect("its state differs from that of the majority"));
        }
        if self.local.state().is_halted() {
            return Err(self.leadership.redirect("its state applies no commands at present"));
        }

        // The first leader of a new cluster writes its version at once. A refusal before that entry would not be rolled back.
        let state = self.local.state();
        if state.application.schema_version().is_some() && state.cluster_version() < ClusterVersion::BASELINE
        {
            return Err(self.leadership.redirect("it has not applied the cluster version yet"));
        }

        if commands.iter().flatten().any(|command| command.version > 0) {
            let server = self.local.raft().role_metrics().borrow_watched().clone();
            // Only the leader knows which command version each member reads.
            if !server.state.is_leader() {
                return Err(self.leadership.redirect("this node does not lead"));
            }
            check_each(commands, |command| {
                self.check_readers(command.version, server.membership_config.nodes())
            });
        }

        check_each(commands, |command| self.check_placement(command));

        if let Some(mark) = self.mark() {
            for command in commands.iter_mut().flatten().filter(|command| !command.changes_metadata()) {
                command.mark(mark);
            }
        }
        Ok(())
    }

    /// The [mark](LogCommand::mark) for new commands. `None` while a member may not read it.
    ///
    /// The applied members suffice, also on a node that lags: no node joins with a lower version than all members have.
    pub(crate) fn mark(&self) -> Option<Mark> {
        let state = self.local.state();
        if state.cluster_version() < ClusterVersion::V6 {
            return None;
        }

        let mut schema_version = state.application.schema_version().unwrap_or(0);
        if schema_version > 0 {
            let members = state.members();
            let reported = members.membership.nodes().filter_map(|(_, member)| member.command_version);
            schema_version = reported.fold(schema_version, u32::min);
        }
        Some(Mark { schema_version, schema_digest: state.application.schema_digest(schema_version) })
    }

    /// Rejects a command for the catalog of a fleet that conflicts with a change of the members.
    fn check_placement(&self, command: &LogCommand) -> Result<(), ProposeError> {
        if let Some(node) = self.leaving_target(command) {
            let cause =
                format!("node {node} is leaving the cluster, or has left it; place the group on other nodes");
            return Err(NotAccepted::Invalid { cause }.into());
        }
        if let Some(cause) = self.objection(command) {
            return Err(NotAccepted::Invalid { cause }.into());
        }
        Ok(())
    }

    /// Why a command would replace a group of a fleet without the replica of a member. That member's join may not be applied yet.
    fn objection(&self, command: &LogCommand) -> Option<String> {
        let placements = self.local.placements()?;
        let published = self.local.raft().role_metrics().borrow_watched().membership_config.clone();
        placements.objection(command, &self.local.state().members(), &published)
    }

    /// A node on which a command would place a group of a fleet, although it is being removed.
    ///
    /// The removal has checked that the node holds no replica. A group that is created there before the removal is committed would have
    /// no quorum from its start.
    fn leaving_target(&self, command: &LogCommand) -> Option<NodeId> {
        let targets = self.local.placements()?.targets_of(command);

        // The log may hold a removal that is not applied yet, also one of an earlier leader. Metrics are published with a delay.
        let applied = self.local.state().members();
        let published = self.local.raft().role_metrics().borrow_watched().membership_config.clone();
        let newest =
            if published.log_id() > applied.membership.log_id() { &*published } else { &applied.membership };

        targets
            .into_iter()
            .find(|node| is_leaving(newest.membership(), *node) || self.local.fleet().is_draining(*node))
    }

    pub(crate) fn check_size(&self, command: &LogCommand) -> Result<(), ProposeError> {
        let size = command.limited_bytes();
        let max = self.command_bytes_max;
        // A restore sets the replicated metadata in one entry, also if the application has a low limit for its own commands.
        let is_allowed =
            size <= max || size <= 2 * ReplicatedMetadata::FLEET_BYTES_MAX && command.changes_metadata();
        if is_allowed { Ok(()) } else { Err(ProposeError::TooLarge { size, max }) }
    }

    /// Rejects the commands that a member may not read. Returns the time that is left.
    ///
    /// The caller's node checks, because a leader with the older program cannot tell an unknown variant from garbage. The leader checks
    /// again, because it may know more members.
    pub(super) async fn check_types(&self, commands: &mut [Checked], within: Duration) -> Duration {
        let Some(types) = self.local.state().own_command_types() else { return within };
        let mut doubtful = Vec::new();
        for checked in commands {
            if let Ok(command) = checked
                && self.check_size(command).is_ok()
                && types.needs_admission(command)
            {
                doubtful.push(checked);
            }
        }

        if doubtful.is_empty() {
            return within;
        }
        Box::pin(self.ask_readers(types, doubtful, within)).await
    }

    async fn ask_readers(
        &self,
        types: &Arc<CommandTypes>,
        mut doubtful: Vec<&mut Checked>,
        within: Duration,
    ) -> Duration {
        let started = Instant::now();
        let quorums = Quorums::of(self.local.metrics().membership_config.membership());
        let has_quorum_without = |absent: &BTreeSet<NodeId>| quorums.can_commit(|id| !absent.contains(id));

        while !doubtful.is_empty() {
            let commands = doubtful.iter().filter_map(|checked| checked.as_ref().ok());
            let count = part_len(commands.clone().map(|command| command.payload.len()));
            let part = Vec::from_iter(commands.take(count).cloned());
            let check = ReaderCheck {
                local: &self.local,
                peers: &self.peers,
                types,
                commands: &part,
                has_quorum_without: &has_quorum_without,
            };
            let verdicts = check.run(within.saturating_sub(started.elapsed())).await;

            for (checked, verdict) in doubtful.drain(..count).zip(verdicts) {
                if let Err(error) = verdict {
                    self.meter.count_failure();
                    *checked = Err(error);
                }
            }
        }
        within.saturating_sub(started.elapsed())
    }

    /// Rejects a command that this node or one of these members cannot read.
    pub(crate) fn check_readers<'a>(
        &self,
        version: u32,
        members: impl IntoIterator<Item = (&'a NodeId, &'a Member)>,
    ) -> Result<(), ProposeError> {
        let own = self.local.id();
        let others = members.into_iter().filter(|(id, _)| **id != own);
        let readers = others.filter_map(|(id, member)| Some((*id, member.command_version?)));
        let own_version = self.local.state().application.command_version();
        let oldest = readers.chain([(own, own_version)]).min_by_key(|(_, reads)| *reads);

        match oldest {
            Some((member, reads)) if reads < version => Err(ProposeError::TooNew { version, member, reads }),
            _ => Ok(()),
        }
    }
}

/// Whether the node is no member, or a voter that this joint membership removes.
fn is_leaving(membership: &Membership<NodeId, Member>, node: NodeId) -> bool {
    let votes = Vec::from_iter(membership.rules().map(|rule| rule.voters().contains(&node)));
    membership.get_node(&node).is_none() || matches!(votes[..], [true, .., false])
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use quorate::rule::Rule;

    use super::*;
    use crate::api::member::Uid;

    #[test]
    fn a_voter_leaves_under_each_quorum_rule() {
        let majority = |voters: &[NodeId]| Rule::Majority(voters.iter().copied().collect());
        let copies = |voters: &[NodeId]| Rule::copies(2, voters.iter().copied().collect()).unwrap();
        let leaving = |rules: &[Rule<NodeId>]| {
            let nodes = BTreeMap::from_iter((1..=6).map(|id| (id, Member::new(Uid(1), "peer"))));
            let membership = Membership::with_rules(rules.to_vec(), nodes).unwrap();
            Vec::from_iter((1..=7).filter(|node| is_leaving(&membership, *node)))
        };
        // Node 6 is a learner, and node 7 is no member.
        let old = [1, 2, 3, 4];
        let new = [1, 2, 3, 5];

        assert_eq!(leaving(&[copies(&old)]), [7]);
        assert_eq!(leaving(&[majority(&old), majority(&new)]), [4, 7]);
        assert_eq!(leaving(&[copies(&old), copies(&new)]), [4, 7]);
        assert_eq!(leaving(&[majority(&old), copies(&new)]), [4, 7]);
    }
}
