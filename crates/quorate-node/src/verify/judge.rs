//! Decides from the checksums of a verification which members agree with the majority, differ, or cannot be compared. Pure functions.

use std::collections::{BTreeMap, BTreeSet};

use quorate_core::quorum::majority;

use super::Participants;
use super::queries::{AuditSummary, OrderVerdict};
use crate::api::member::NodeId;
use crate::api::verification::{Divergence, DivergenceKind, Verdict};
use crate::state::checks::audit::OrderDifference;

/// The checksums that some members have for the response or the state at one index.
#[derive(Debug, Clone)]
pub(super) struct ChecksumsAt {
    pub(super) kind: DivergenceKind,
    pub(super) index: u64,
    pub(super) values: BTreeMap<NodeId, u64>,
}

/// What a comparison knows about the replicas of one group.
#[derive(Default)]
pub(super) struct Evidence {
    pub(super) group: Option<u64>,
    pub(super) participants: Participants,
    pub(super) summaries: BTreeMap<NodeId, AuditSummary>,
    /// Why a member is left out.
    pub(super) failures: BTreeMap<NodeId, String>,
    /// The entries at which responses differ, in the order of the log.
    pub(super) responses: Vec<ChecksumsAt>,
    pub(super) states: Option<ChecksumsAt>,
    /// The digests of the order of these states, from the members that have one.
    pub(super) orders: BTreeMap<NodeId, u64>,
}

impl Evidence {
    pub(super) fn verdict(&self, node: NodeId) -> Verdict {
        let is_outvoted = self.is_outvoted(node);
        // If only nodes 1 and 3 still have the checksum of an entry, it cannot decide between them. But once the states have outvoted
        // node 3, that difference no longer speaks against node 1.
        let found = self.responses.iter().chain(&self.states).find_map(|at| {
            let differs_from = Vec::from_iter(self.others(at, node, false));
            let counts = differs_from.iter().any(|other| is_outvoted || !self.is_outvoted(*other));
            counts.then_some(Divergence {
                node,
                group: self.group,
                kind: at.kind,
                index: at.index,
                differs_from,
                is_outvoted,
            })
        });
        let agrees = self.has_state_of_majority(node);
        let found = found.filter(|found| !agrees || found.kind == DivergenceKind::Response);
        match (found, self.known(node)) {
            // The first index is the one to examine.
            (Some(found), Some(known)) if known.index <= found.index => {
                Verdict::Differs(Divergence { is_outvoted, ..known.clone() })
            }
            (Some(found), _) => Verdict::Differs(found),
            (None, _) if agrees => Verdict::Agrees,
            (None, Some(known)) => Verdict::Differs(known.clone()),
            (None, None) => Verdict::NotCompared { cause: self.cause(node) },
        }
    }

    /// Compares the order of a member's state with that of the members that have the same content.
    pub(super) fn order_verdict(&self, node: NodeId) -> OrderVerdict {
        let Some((states, own)) = self.states.as_ref().zip(self.orders.get(&node)) else {
            return OrderVerdict::NotCompared;
        };
        let (same, differs_from): (Vec<_>, Vec<_>) = self
            .others(states, node, true)
            .filter(|other| self.orders.contains_key(other))
            .partition(|other| self.orders.get(other) == Some(own));

        let voters = self.participants.values().filter(|it| it.is_voter).count();
        let is_voter = |node: &&NodeId| self.participants.get(node).is_some_and(|it| it.is_voter);
        if same.iter().filter(is_voter).count() >= majority(voters) {
            OrderVerdict::Agrees
        } else if differs_from.is_empty() {
            OrderVerdict::NotCompared
        } else {
            OrderVerdict::Differs(OrderDifference { index: states.index, differs_from })
        }
    }

    pub(super) fn has_other_order(&self, node: NodeId) -> bool {
        matches!(self.order_verdict(node), OrderVerdict::Differs(_))
    }

    /// The members that differ from another one here, and are not in a majority.
    pub(super) fn suspects(&self, at: &ChecksumsAt) -> BTreeSet<NodeId> {
        let is_suspect =
            |node: &NodeId| self.others(at, *node, false).next().is_some() && !self.has_majority(at, *node);
        at.values.keys().copied().filter(is_suspect).collect()
    }

    pub(super) fn has_state_of_majority(&self, node: NodeId) -> bool {
        self.states.as_ref().is_some_and(|at| self.has_majority(at, node))
    }

    pub(super) fn is_comparable(&self, kind: DivergenceKind, node: NodeId, other: NodeId) -> bool {
        self.summaries
            .get(&node)
            .zip(self.summaries.get(&other))
            .is_some_and(|(one, two)| one.schemes.is_comparable(two.schemes, kind))
    }

    /// Whether two members have the same checksum. `None` if one has none, or they may differ by design.
    fn agree(&self, at: &ChecksumsAt, node: NodeId, other: NodeId) -> Option<bool> {
        let both = (*at.values.get(&node)?, *at.values.get(&other)?);
        self.summaries.get(&node)?.schemes.agrees(self.summaries.get(&other)?.schemes, at.kind, both)
    }

    /// The verdict of an earlier comparison, if the member differs.
    pub(super) fn known(&self, node: NodeId) -> Option<&Divergence> {
        self.summaries.get(&node)?.divergence.as_ref()
    }

    pub(super) fn is_outvoted(&self, node: NodeId) -> bool {
        let outvotes =
            |at: &ChecksumsAt| self.others(at, node, false).any(|other| self.has_majority(at, other));
        // The majority that has outvoted a response drops its checksums one by one. The last member with one must not become a suspect.
        let lasts = |known: &Divergence| {
            let differs =
                |at: &ChecksumsAt| at.index == known.index && self.others(at, node, false).next().is_some();
            !self.has_state_of_majority(node) || self.responses.iter().any(differs)
        };
        self.responses.iter().chain(&self.states).any(outvotes)
            || self.known(node).is_some_and(|known| known.is_outvoted && lasts(known))
    }

    /// The comparable members whose checksum equals that of `node`, itself included; or those whose checksum does not.
    fn others<'a>(
        &'a self,
        at: &'a ChecksumsAt,
        node: NodeId,
        is_equal: bool,
    ) -> impl Iterator<Item = NodeId> + 'a {
        at.values.keys().copied().filter(move |other| self.agree(at, node, *other) == Some(is_equal))
    }

    /// Whether a majority of all voters with a state has the checksum of `node`. There is only one such majority, whichever respond.
    ///
    /// A member whose own replay has differed does not count. Otherwise a rolling upgrade to a faulty program would outvote the last
    /// good state. Nor does the response of an outvoted member count: with an `apply` that has two random results, changing pairs would
    /// outvote one member after the other, until none is left to serve or to refill from. Its state counts only if all voters have it:
    /// with 0.1.5, it may have led while no other could, and have sent its snapshot to a second member.
    fn has_majority(&self, at: &ChecksumsAt, node: NodeId) -> bool {
        let is_voter = |node: &NodeId| self.participants.get(node).is_some_and(|it| it.is_voter);
        let voters = self.participants.keys().copied().filter(is_voter).count();
        let is_unanimous = self.others(at, node, true).filter(is_voter).count() == voters;
        let counts = |node: &NodeId| {
            self.summaries.get(node).is_some_and(|it| it.replay_mismatch.is_none())
                && (at.kind == DivergenceKind::State && is_unanimous
                    || self.known(*node).is_none_or(|known| !known.is_outvoted))
        };
        self.others(at, node, true).filter(is_voter).filter(counts).count() >= majority(voters)
    }

    fn cause(&self, node: NodeId) -> String {
        let has_other_fields =
            |at: &ChecksumsAt| at.values.keys().any(|other| self.agree(at, node, *other).is_none());
        let is_mixed = self.states.as_ref().is_some_and(has_other_fields)
            || self.summaries.keys().any(|other| !self.is_comparable(DivergenceKind::State, node, *other));
        match self.failures.get(&node) {
            Some(cause) => cause.clone(),
            None if is_mixed => {
                "too few voters have its version of the state; complete the upgrade".to_owned()
            }
            None => "too few voters have taken part".to_owned(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::verify::Participant;

    /// One character for each member. In the checksums, `-` is a missing one. In the result, `=` agrees, `!` is outvoted, `~` differs
    /// without a majority, and `?` is not compared.
    fn verdicts(voters: u64, responses: &str, states: &str) -> String {
        let at = |kind, index, values: &str| {
            let values = (1..).zip(values.chars()).filter(|(_, value)| *value != '-');
            ChecksumsAt { kind, index, values: values.map(|(node, value)| (node, value.into())).collect() }
        };
        let nodes = 1..=states.len() as u64;
        let evidence = Evidence {
            participants: nodes
                .clone()
                .map(|node| (node, Participant { key: 0, is_voter: node <= voters }))
                .collect(),
            summaries: nodes.clone().map(|node| (node, AuditSummary::default())).collect(),
            responses: vec![at(DivergenceKind::Response, 5, responses)],
            states: Some(at(DivergenceKind::State, 9, states)),
            ..Evidence::default()
        };
        let sign = |node| match evidence.verdict(node) {
            Verdict::Agrees => '=',
            Verdict::Differs(Divergence { is_outvoted: true, .. }) => '!',
            Verdict::Differs(_) => '~',
            Verdict::NotCompared { .. } => '?',
        };
        nodes.map(sign).collect()
    }

    #[test]
    fn only_a_majority_of_all_voters_outvotes_a_member() {
        assert_eq!(verdicts(3, "", "aab"), "==!");
        assert_eq!(verdicts(3, "", "abc"), "~~~");
        assert_eq!(verdicts(3, "", "a--"), "???");
        assert_eq!(verdicts(5, "", "aab--"), "~~~??");
        assert_eq!(verdicts(3, "", "aabbb"), "==!!!");
    }

    #[test]
    fn states_decide_between_two_responses() {
        assert_eq!(verdicts(3, "a-b", "---"), "~?~");
        assert_eq!(verdicts(3, "a-b", "aab"), "==!");
        assert_eq!(verdicts(3, "aab", "aaa"), "==!");
    }
}
