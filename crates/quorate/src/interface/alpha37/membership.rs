//! Memberships with rules, and their changes.

use std::collections::BTreeSet;

use crate::errors::{EmptyMembership, MembershipError, UnsupportedMembershipTransition};
use crate::membership::{ChangeMembers, Membership, StoredMembership};
use crate::type_config::RaftTypeConfig;
use crate::types::node::{IntoNodes, Node, NodeId};
use crate::types::requests::ChangeMembershipRequest;
use crate::types::rule::Rule;
use crate::vote::RaftCommittedLeaderId;

impl<NID: NodeId, N: Node> Membership<NID, N> {
    /// A membership with these voter configurations and nodes. Nodes in no configuration are learners.
    ///
    /// Errors if a configuration is empty, or if a voter is not among the nodes.
    pub fn new<T>(config: Vec<BTreeSet<NID>>, nodes: T) -> Result<Self, MembershipError<NID>>
    where
        T: IntoNodes<NID, N>,
    {
        let membership = Self::from_parts(config, nodes.into_nodes());
        membership.ensure_valid()?;
        Ok(membership)
    }

    /// A membership with these configurations, each with its voters and its rule for quorums. Nodes in no configuration
    /// are learners.
    ///
    /// Errors if a configuration is empty, or if a voter is not among the nodes.
    pub fn with_rules<T>(
        rules: impl IntoIterator<Item = Rule<NID>>,
        nodes: T,
    ) -> Result<Self, MembershipError<NID>>
    where
        T: IntoNodes<NID, N>,
    {
        let membership = Self::from_rules(rules, nodes.into_nodes());
        membership.ensure_valid()?;
        Ok(membership)
    }

    /// The learners, ordered by id.
    pub fn learner_ids(&self) -> impl Iterator<Item = NID> + '_ {
        self.non_write_voter_ids()
    }

    /// Errors if a configuration is empty, or if a voter is not among the nodes.
    pub(crate) fn ensure_valid(&self) -> Result<(), MembershipError<NID>> {
        if self.configs.iter().filter(|config| config.is_empty()).count() != self.rules.len() {
            return Err(EmptyMembership {}.into());
        }
        Ok(self.ensure_voters_are_nodes()?)
    }
}

impl<CLID: RaftCommittedLeaderId, NID: NodeId, N: Node> StoredMembership<CLID, NID, N> {
    /// Like [`Membership::voter_ids`].
    pub fn voter_ids(&self) -> impl Iterator<Item = NID> {
        self.membership().voter_ids()
    }

    /// Like [`Membership::get_node`].
    pub fn get_node(&self, node_id: &NID) -> Option<&N> {
        self.membership().get_node(node_id)
    }
}

impl<C: RaftTypeConfig> ChangeMembershipRequest<C> {
    /// Sets the voters and which of them are a quorum. The voters of the change itself do not count then.
    ///
    /// From then on, the voters change only together with their rule, until that is a majority again.
    pub fn with_rule(mut self, rule: Rule<C::NodeId>) -> Self {
        self.rule = Some(rule);
        self
    }
}

impl<NID: NodeId, N: Node> ChangeMembers<NID, N> {
    /// The joint membership, if the voters or their rule change, and the goal.
    ///
    /// A `rule` names the new voters and their quorums. Without one, other voters need a majority, and the same voters keep
    /// their rule. A configuration with another rule than a majority only changes its voters together with its rule.
    pub(crate) fn steps(
        self,
        current: &Membership<NID, N>,
        rule: Option<Rule<NID>>,
        retain: bool,
    ) -> Result<(Option<Membership<NID, N>>, Membership<NID, N>), UnsupportedMembershipTransition<NID>> {
        let rules: Vec<Rule<NID>> = current.rules().collect();
        let (voters, nodes) = self.applied_to(current);
        let target = match (rule, rules.last()) {
            (Some(rule), _) => rule,
            (None, Some(last)) if voters == last.voters() => last.clone(),
            (None, Some(Rule::Thresholds(_))) => {
                let previous = rules.iter().map(Rule::voters).collect();
                return Err(UnsupportedMembershipTransition { previous, proposed: vec![voters] });
            }
            _ => Rule::Majority(voters),
        };
        // One step leads from a joint membership to any of its configurations, because each quorum of the joint one
        // contains a quorum of that configuration.
        let last = rules.last().filter(|_| !rules.contains(&target));
        let mut updated = current.clone();
        updated.nodes.extend(nodes.clone());
        let goal = current.goal(target, nodes, retain);
        Ok((last.map(|last| updated.joint([last.clone()], &goal)), goal))
    }
}
