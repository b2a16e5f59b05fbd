//! Changes of the default membership.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::fmt;
use std::fmt::{Display, Formatter};

use crate::errors::{MembershipError, UnprovenReadWriteIntersection};
use crate::membership::{Membership, RaftMembershipEdit, RaftMembershipEditOps};
use crate::types::display::{DisplayList, comma_separated};
use crate::types::node::{Node, NodeId};
use crate::types::rule::Rule;

/// A change of a membership.
#[derive(Debug, Clone, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize), serde(bound = ""))]
pub enum ChangeMembers<NID: NodeId, N: Node> {
    /// Makes learners voters.
    AddVoterIds(BTreeSet<NID>),
    /// Adds nodes as voters. A known node keeps its data.
    AddVoters(BTreeMap<NID, N>),
    /// Removes voters.
    RemoveVoters(BTreeSet<NID>),
    /// Replaces all voters. The new voters must be known nodes.
    ReplaceAllVoters(BTreeSet<NID>),
    /// Adds nodes as learners. A known node keeps its data.
    AddNodes(BTreeMap<NID, N>),
    /// Adds nodes, or replaces the data of known ones. Never give two nodes the same address: that splits the cluster.
    SetNodes(BTreeMap<NID, N>),
    /// Removes learners.
    RemoveNodes(BTreeSet<NID>),
    /// Replaces all nodes. The new nodes must include all voters.
    ReplaceAllNodes(BTreeMap<NID, N>),
    /// Several changes, applied in order.
    Batch(Vec<ChangeMembers<NID, N>>),
}

impl<NID: NodeId, N: Node> ChangeMembers<NID, N> {
    /// Returns the goal of this change if `rule` names its voters and their quorums.
    pub(crate) fn apply_with_rule(
        self,
        now: &Membership<NID, N>,
        rule: Rule<NID>,
        retain: bool,
    ) -> Membership<NID, N> {
        let (_, nodes) = self.applied_to(now);
        now.goal(rule, nodes, retain)
    }

    fn edits_voters(&self) -> bool {
        match self {
            Self::AddNodes(_) | Self::SetNodes(_) | Self::RemoveNodes(_) | Self::ReplaceAllNodes(_) => false,
            Self::AddVoterIds(_) | Self::AddVoters(_) | Self::RemoveVoters(_) | Self::ReplaceAllVoters(_) => {
                true
            }
            Self::Batch(edits) => edits.iter().any(Self::edits_voters),
        }
    }

    /// The voters of the last configuration, and all nodes, after this change.
    fn applied_to(self, current: &Membership<NID, N>) -> (BTreeSet<NID>, BTreeMap<NID, N>) {
        let mut voters = current.rules().last().map(|rule| rule.voters()).unwrap_or_default();
        let mut nodes = current.nodes.clone();
        self.edit(&mut voters, &mut nodes);
        (voters, nodes)
    }

    fn edit(self, voters: &mut BTreeSet<NID>, nodes: &mut BTreeMap<NID, N>) {
        match self {
            Self::AddVoterIds(ids) => voters.extend(ids),
            Self::AddVoters(added) => {
                voters.extend(added.keys().cloned());
                add_missing(nodes, added);
            }
            Self::RemoveVoters(ids) => voters.retain(|id| !ids.contains(id)),
            Self::ReplaceAllVoters(ids) => *voters = ids,
            Self::AddNodes(added) => add_missing(nodes, added),
            Self::SetNodes(set) => nodes.extend(set),
            Self::RemoveNodes(ids) => nodes.retain(|id, _| !ids.contains(id)),
            Self::ReplaceAllNodes(all) => *nodes = all,
            Self::Batch(changes) => {
                for change in changes {
                    change.edit(voters, nodes);
                }
            }
        }
    }
}

impl<NID: NodeId, N: Node> RaftMembershipEdit<Membership<NID, N>> for ChangeMembers<NID, N> {
    type Error = Infallible;

    /// Voters with a [rule](crate::rule) keep it. Other voters need a new one, from
    /// [`with_rule`](crate::raft::ChangeMembershipRequest::with_rule): a majority would give up what the rule guarantees.
    fn apply(
        self,
        now: &Membership<NID, N>,
        retain: bool,
    ) -> Result<Membership<NID, N>, MembershipError<NID, Self::Error>> {
        let keeps_voters = !self.edits_voters();
        let (voters, nodes) = self.applied_to(now);
        if keeps_voters {
            // A joint membership stays joint.
            return Ok(Membership::from_rules(now.rules(), nodes));
        }

        let rule = match now.rules().last() {
            Some(rule @ Rule::Thresholds(_)) if rule.voters() == voters => rule,
            Some(rule @ Rule::Thresholds(_)) => {
                let membership = format!(
                    "the voters {voters:?} have no quorum rule yet, and the present rule is {rule}; name theirs with \
                     `ChangeMembershipRequest::with_rule`"
                );
                return Err(UnprovenReadWriteIntersection { membership }.into());
            }
            _ => Rule::Majority(voters),
        };
        Ok(now.goal(rule, nodes, retain))
    }
}

impl<NID: NodeId, N: Node> RaftMembershipEditOps<Membership<NID, N>> for ChangeMembers<NID, N> {
    fn add_learner(id: NID, node: N) -> Self {
        Self::AddNodes([(id, node)].into())
    }
}

impl<NID: NodeId, N: Node> Membership<NID, N> {
    /// The uniform membership that follows this one. With `retain`, removed voters become learners.
    fn goal(&self, rule: Rule<NID>, mut nodes: BTreeMap<NID, N>, retain: bool) -> Self {
        let voters = rule.voters();
        nodes.retain(|id, _| retain || voters.contains(id) || !self.is_voter(id));
        Self::from_rules([rule], nodes)
    }
}

fn add_missing<NID: NodeId, N: Node>(nodes: &mut BTreeMap<NID, N>, added: BTreeMap<NID, N>) {
    for (id, node) in added {
        nodes.entry(id).or_insert(node);
    }
}

impl<NID: NodeId, N: Node, I: IntoIterator<Item = NID>> From<I> for ChangeMembers<NID, N> {
    /// Replaces all voters with these.
    fn from(ids: I) -> Self {
        Self::ReplaceAllVoters(ids.into_iter().collect())
    }
}

/// Maximum number of changes of a batch that are printed.
const BATCH_ITEMS: usize = 1024;

impl<NID: NodeId, N: Node> Display for ChangeMembers<NID, N> {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let (name, nodes) = match self {
            Self::AddVoterIds(ids) => return write!(f, "AddVoterIds({})", DisplayList::short(ids.iter())),
            Self::RemoveVoters(ids) => return write!(f, "RemoveVoters({})", DisplayList::short(ids.iter())),
            Self::ReplaceAllVoters(ids) => {
                return write!(f, "ReplaceAllVoters({})", DisplayList::short(ids.iter()));
            }
            Self::RemoveNodes(ids) => return write!(f, "RemoveNodes({})", DisplayList::short(ids.iter())),
            Self::Batch(changes) => {
                return write!(f, "Batch({})", DisplayList::up_to(BATCH_ITEMS, changes.iter()));
            }
            Self::AddVoters(nodes) => ("AddVoters", nodes),
            Self::AddNodes(nodes) => ("AddNodes", nodes),
            Self::SetNodes(nodes) => ("SetNodes", nodes),
            Self::ReplaceAllNodes(nodes) => ("ReplaceAllNodes", nodes),
        };
        write!(f, "{name}(")?;
        comma_separated(f, nodes, |f, (id, node)| write!(f, "{id}:{node:?}"))?;
        f.write_str(")")
    }
}

#[cfg(test)]
#[cfg(feature = "tokio-rt")]
mod tests {
    use super::*;
    use crate::errors::{EmptyMembership, LearnerNotFound};
    use crate::membership::plan::Plan;
    use crate::type_config::alias::ChangeMembershipErrorOf;
    use crate::types::requests::ChangeMembershipRequest;

    type Change = ChangeMembers<u64, char>;
    type Error = ChangeMembershipErrorOf<Types>;

    fn ids(ids: &[u64]) -> BTreeSet<u64> {
        ids.iter().copied().collect()
    }

    fn nodes(of: &[u64]) -> BTreeMap<u64, char> {
        of.iter().map(|id| (*id, 'n')).collect()
    }

    /// A membership with these voter configurations, and nodes 1 to 4.
    fn membership(configs: &[&[u64]]) -> Membership<u64, char> {
        let configs = configs.iter().map(|config| ids(config)).collect();
        Membership::from_parts(configs, nodes(&[1, 2, 3, 4]))
    }

    crate::declare_raft_types!(Types: Node = char);

    /// The first membership that a change writes on its way through a joint membership.
    fn next(
        current: &Membership<u64, char>,
        change: Change,
        rule: Option<Rule<u64>>,
        retain: bool,
    ) -> Result<Membership<u64, char>, Error> {
        let mut request = ChangeMembershipRequest::<Types>::new(change, retain).through_joint();
        if let Some(rule) = rule {
            request = request.with_rule(rule);
        }
        let Plan { joint, goal } = request.change.plan(current)?;
        Ok(joint.unwrap_or(goal).membership)
    }

    /// The voter configurations and the node ids of the next membership.
    fn step(configs: &[&[u64]], change: Change, retain: bool) -> Result<(Vec<Vec<u64>>, Vec<u64>), Error> {
        let next = next(&membership(configs), change, None, retain)?;
        let configs = next.get_joint_config().iter().map(|config| config.iter().copied().collect()).collect();
        Ok((configs, next.nodes.keys().copied().collect()))
    }

    fn voters(configs: &[&[u64]], change: impl Into<Change>) -> Vec<Vec<u64>> {
        step(configs, change.into(), true).unwrap().0
    }

    #[test]
    fn a_change_of_voters_goes_through_a_joint_membership() {
        assert_eq!(voters(&[&[1, 2]], [3]), [vec![1, 2], vec![3]]);
        assert_eq!(voters(&[&[1, 2], &[3]], [3]), [vec![3]]);
        assert_eq!(voters(&[&[1, 2], &[2]], [1, 2]), [vec![1, 2]]);
        assert_eq!(voters(&[&[1], &[2]], [3]), [vec![1], vec![2], vec![3]]);
        assert_eq!(voters(&[&[1, 2], &[3]], Change::AddVoterIds(ids(&[]))), [vec![3]]);
        assert_eq!(voters(&[&[1, 2]], [2, 1]), [vec![1, 2]]);
    }

    #[test]
    fn each_change_does_what_it_says() {
        let one = |change| step(&[&[1, 2]], change, true).unwrap();
        assert_eq!(one(Change::AddVoterIds(ids(&[3]))).0, [vec![1, 2], vec![1, 2, 3]]);
        assert_eq!(
            one(Change::AddVoters(nodes(&[5]))),
            (vec![vec![1, 2], vec![1, 2, 5]], vec![1, 2, 3, 4, 5])
        );
        assert_eq!(one(Change::RemoveVoters(ids(&[2, 9]))).0, [vec![1, 2], vec![1]]);
        assert_eq!(one(Change::RemoveVoters(ids(&[9]))).0, [vec![1, 2]]);
        assert_eq!(one(Change::AddNodes(nodes(&[5]))), (vec![vec![1, 2]], vec![1, 2, 3, 4, 5]));
        assert_eq!(one(Change::RemoveNodes(ids(&[3, 9]))), (vec![vec![1, 2]], vec![1, 2, 4]));
        assert_eq!(one(Change::ReplaceAllNodes(nodes(&[1, 2, 7]))), (vec![vec![1, 2]], vec![1, 2, 7]));
        let batch = vec![Change::AddNodes(nodes(&[5])), Change::AddVoterIds(ids(&[5])), [5].into()];
        assert_eq!(one(Change::Batch(batch)).0, [vec![1, 2], vec![5]]);
    }

    #[test]
    fn nodes_are_set_whether_they_are_known_or_not() {
        let one = |change| step(&[&[1, 2]], change, true).unwrap();
        assert_eq!(one(Change::SetNodes(nodes(&[2, 5]))), (vec![vec![1, 2]], vec![1, 2, 3, 4, 5]));
        // All nodes but the voters can be replaced, and the data of all nodes.
        let all = Change::ReplaceAllNodes([(1, 'o'), (2, 'o')].into());
        let next = next(&membership(&[&[1, 2]]), all, None, true).unwrap();
        assert_eq!(next.nodes, BTreeMap::from([(1, 'o'), (2, 'o')]));
        let without = Change::ReplaceAllNodes(nodes(&[1, 3]));
        assert_eq!(step(&[&[1, 2]], without, true), Err(LearnerNotFound { node_id: 2 }.into()));
    }

    #[test]
    fn a_batch_is_applied_in_order_and_judged_as_a_whole() {
        let batch = |changes| step(&[&[1, 2]], Change::Batch(changes), true);
        let (add, remove) = (|| Change::AddNodes(nodes(&[5])), || Change::RemoveNodes(ids(&[5])));
        assert_eq!(batch(vec![add(), remove()]).unwrap().1, [1, 2, 3, 4]);
        assert_eq!(batch(vec![remove(), add()]).unwrap().1, [1, 2, 3, 4, 5]);
        // Only the result counts: a voter may be added before its node, and the voter set may be empty in between.
        let early = vec![Change::from([]), Change::AddVoterIds(ids(&[1, 5])), add()];
        assert_eq!(batch(early).unwrap().0, [vec![1, 2], vec![1, 5]]);
        let nested = vec![Change::Batch(vec![add()]), Change::Batch(vec![]), Change::RemoveVoters(ids(&[2]))];
        assert_eq!(batch(nested).unwrap(), (vec![vec![1, 2], vec![1]], vec![1, 2, 3, 4, 5]));
        assert_eq!(batch(vec![]).unwrap().0, [vec![1, 2]]);
        assert_eq!(
            batch(vec![Change::from([9]), Change::from([1])]).unwrap().0,
            [vec![1, 2], vec![1]],
            "only where it ends counts"
        );
        assert_eq!(batch(vec![Change::RemoveVoters(ids(&[1, 2]))]), Err(EmptyMembership {}.into()));
    }

    #[test]
    fn learners_are_never_dropped_by_a_change_of_voters() {
        assert_eq!(step(&[&[1], &[2]], Change::from([2]), false).unwrap(), (vec![vec![2]], vec![2, 3, 4]));
        let moved = step(&[&[1], &[2]], Change::from([3]), false).unwrap();
        assert_eq!(moved, (vec![vec![1], vec![2], vec![3]], vec![1, 2, 3, 4]));
    }

    #[test]
    fn only_set_nodes_changes_a_known_node() {
        let other = BTreeMap::from([(1, 'o')]);
        let node = |change| {
            let next = next(&membership(&[&[1, 2]]), change, None, true).unwrap();
            *next.get_node(&1).unwrap()
        };
        assert_eq!(node(Change::AddNodes(other.clone())), 'n');
        assert_eq!(node(Change::AddVoters(other.clone())), 'n');
        assert_eq!(node(Change::SetNodes(other.clone())), 'o');
        // The joint membership still needs a voter that leaves. That voter keeps its data.
        let leaves = Change::Batch(vec![Change::SetNodes(other), Change::from([2])]);
        assert_eq!(next(&membership(&[&[1, 2]]), leaves, None, false).unwrap().get_node(&1), Some(&'n'));
    }

    #[test]
    fn voters_that_go_stay_as_learners_if_retained() {
        let to_two = || Change::from([2]);
        // They stay in the joint membership, where they still vote.
        assert_eq!(step(&[&[1, 2]], to_two(), false).unwrap().1, [1, 2, 3, 4]);
        assert_eq!(step(&[&[1, 2], &[2]], to_two(), false).unwrap().1, [2, 3, 4]);
        assert_eq!(step(&[&[1, 2], &[2]], to_two(), true).unwrap().1, [1, 2, 3, 4]);
    }

    #[test]
    fn a_rule_stays_with_its_voters_and_changes_through_a_joint_membership() {
        let copies = |count, of: &[u64]| Rule::copies(count, ids(of)).unwrap();
        let change = |current: &Membership<u64, char>, change: Change, rule| {
            let next = next(current, change, rule, true)?;
            Ok::<_, Error>(next)
        };
        let rules = |membership: &Membership<u64, char>| membership.rules().collect::<Vec<_>>();
        let nothing = || Change::AddNodes(nodes(&[]));
        let plain = membership(&[&[1, 2, 3]]);
        let joint = change(&plain, nothing(), Some(copies(3, &[1, 2, 3]))).unwrap();
        assert_eq!(rules(&joint), [Rule::Majority(ids(&[1, 2, 3])), copies(3, &[1, 2, 3])]);
        assert_eq!(*joint.get_joint_config(), [ids(&[1, 2, 3]), ids(&[])], "no majority of these is counted");
        let ruled = change(&joint, [1, 2, 3].into(), None).unwrap();
        assert_eq!(rules(&ruled), [copies(3, &[1, 2, 3])]);
        assert_eq!(
            (ruled.voter_ids().collect::<Vec<_>>(), ruled.non_write_voter_ids().count()),
            (vec![1, 2, 3], 1)
        );
        assert_eq!(ruled.to_string(), "{voters:[3 of (1, 2, 3) {1:'n',2:'n',3:'n'}], learners:[4:'n']}");

        let learners = change(&ruled, Change::AddNodes(nodes(&[5])), None).unwrap();
        assert_eq!(rules(&learners), rules(&ruled));
        let Err(Error::UnprovenReadWriteIntersection(_)) = change(&ruled, [1, 2].into(), None) else {
            panic!("other voters need another rule")
        };
        let back = change(&ruled, nothing(), Some(Rule::Majority(ids(&[1, 2])))).unwrap();
        assert_eq!(rules(&back), [copies(3, &[1, 2, 3]), Rule::Majority(ids(&[1, 2]))]);
        let unknown = change(&plain, nothing(), Some(copies(1, &[1, 9])));
        assert_eq!(unknown, Err(LearnerNotFound { node_id: 9 }.into()));
    }

    #[test]
    fn a_membership_without_voters_or_with_unknown_ones_is_refused() {
        assert_eq!(step(&[&[1, 2]], Change::from([]), true), Err(EmptyMembership {}.into()));
        assert_eq!(step(&[&[1]], Change::from([1, 9, 8]), true), Err(LearnerNotFound { node_id: 8 }.into()));
        assert_eq!(
            step(&[&[1, 2]], Change::RemoveNodes(ids(&[2])), true),
            Err(LearnerNotFound { node_id: 2 }.into())
        );
        let no_members = Membership::<u64, char>::default();
        let refused = next(&no_members, Change::AddNodes(nodes(&[1])), None, true);
        assert_eq!(refused, Err(EmptyMembership {}.into()));
    }
}
