//! What the library adds to the values of the core, which knows neither the addresses of members nor the content of
//! entries: memberships with addresses, the connections to these addresses, and the entries that are read for a peer.

use std::collections::BTreeMap;

use quorate::log_id::LogIdOptionExt;
use quorate::type_config::alias::StoredMembershipOf;
use quorate_core::Membership;
use quorate_node::membership::Member;

use crate::library::types::{LogId, Types};

/// The members of a cluster, with their addresses.
pub type Members = quorate::Membership<u64, Member>;

/// The voters of a membership with their rules, for the observer's quorum arithmetic.
pub fn rules_of(members: &Members) -> Membership<u64> {
    Membership::with_rules(members.rules(), [])
}

/// The additions of all nodes. Each check returns the violation, if any.
pub struct Added<C: Types> {
    /// Every membership that any log ever contained.
    memberships: BTreeMap<LogId<C>, Members>,
    /// The log of each node, as its store was asked to write it.
    logs: BTreeMap<u64, BTreeMap<u64, LogId<C>>>,
    /// The address at which a node last called another one.
    calls: BTreeMap<(u64, u64), String>,
}

impl<C: Types> Default for Added<C> {
    fn default() -> Self {
        Self { memberships: BTreeMap::new(), logs: BTreeMap::new(), calls: BTreeMap::new() }
    }
}

impl<C: Types> Added<C> {
    /// A node writes a membership to its log.
    pub fn proposed(&mut self, log_id: &LogId<C>, members: &Members) {
        self.memberships.insert(log_id.clone(), members.clone());
    }

    /// Every membership that any log ever contained, with the id of its entry.
    pub fn memberships(&self) -> impl Iterator<Item = (&LogId<C>, &Members)> {
        self.memberships.iter()
    }

    /// I12: a node uses the membership of the entry that it names, with all addresses.
    pub fn uses(&self, node: u64, stored: &StoredMembershipOf<C>) -> Option<String> {
        let (log_id, used) = (stored.log_id().as_ref()?, stored.membership());
        let written = self.memberships.get(log_id).filter(|written| *written != used)?;
        Some(format!("I12: node {node} uses {used:?} as the members of {log_id}, which contains {written:?}"))
    }

    /// A node starts with these entries in its log.
    pub fn started(&mut self, node: u64, has: &BTreeMap<u64, LogId<C>>) {
        self.logs.insert(node, has.clone());
    }

    /// A node writes entries to its log.
    pub fn appends<'a>(&mut self, node: u64, entries: impl Iterator<Item = &'a LogId<C>>)
    where
        C: 'a,
    {
        self.logs.entry(node).or_default().extend(entries.map(|log_id| (log_id.index, log_id.clone())));
    }

    /// A node removes the entries from `from` on.
    pub fn truncates(&mut self, node: u64, from: u64) {
        self.logs.entry(node).or_default().split_off(&from);
    }

    /// A node removes the entries up to and including `upto`.
    pub fn purges(&mut self, node: u64, upto: u64) {
        let log = self.logs.entry(node).or_default();
        *log = log.split_off(&(upto + 1));
    }

    /// I4: a leader sends the entries that its log has after the one that it names, without a gap.
    pub fn sends(&self, node: u64, prev: &Option<LogId<C>>, entries: &[LogId<C>]) -> Option<String> {
        let log = self.logs.get(&node)?;
        let is_other = |log_id: &LogId<C>| log.get(&log_id.index).is_some_and(|own| own != log_id);
        let places = prev.next_index()..;
        let wrong = prev.iter().find(|prev| is_other(prev)).or_else(|| {
            let placed = entries.iter().zip(places);
            placed
                .map(|(entry, at)| (entry, entry.index != at || is_other(entry)))
                .find(|(_, wrong)| *wrong)
                .map(|(entry, _)| entry)
        })?;
        Some(format!("I4: node {node} sends {wrong} after {prev:?}, but that is not its log there"))
    }

    /// A node calls another one at this address.
    pub fn calls(&mut self, from: u64, to: u64, address: &str) {
        self.calls.insert((from, to), address.to_owned());
    }

    /// Forgets all calls.
    pub fn forget_calls(&mut self) {
        self.calls.clear();
    }

    /// I12: a node with these members calls each of them at its address. Call this when the members have been the same for
    /// a while.
    pub fn called(&self, node: u64, members: &Members) -> Option<String> {
        let calls = self.calls.iter().filter(|((from, _), _)| *from == node);
        let mut wrong = calls.filter_map(|((_, to), address)| {
            let member = members.get_node(to).filter(|member| member.peer_addr != *address)?;
            Some(format!("I12: node {node} calls {to} at {address}, but its address is {}", member.peer_addr))
        });
        wrong.next()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use quorate::type_config::alias::{LeaderIdOf, StoredMembershipOf};
    use quorate::vote::RaftLeaderId;

    use super::*;
    use crate::library::cluster::{member, moved};
    use crate::library::types::Std;

    fn id(term: u64, index: u64) -> LogId<Std> {
        LogId::<Std>::new(LeaderIdOf::<Std>::new(term, 1).to_committed(), index)
    }

    fn members(second: Member) -> Members {
        let nodes = BTreeMap::from([(1, member(1)), (2, second)]);
        Members::new(vec![BTreeSet::from([1, 2])], nodes).unwrap()
    }

    #[test]
    fn a_membership_with_another_address_is_seen() {
        let mut added = Added::<Std>::default();
        added.proposed(&id(1, 3), &members(member(2)));
        let uses = |at, members| added.uses(1, &StoredMembershipOf::<Std>::new(Some(at), members));
        assert_eq!(uses(id(1, 3), members(member(2))), None);
        assert_eq!(uses(id(1, 4), members(moved(2, 7))), None, "its entry is not written yet");
        assert!(uses(id(1, 3), members(moved(2, 7))).unwrap().starts_with("I12: node 1 uses"));
    }

    #[test]
    fn a_call_to_an_old_address_is_seen() {
        let mut added = Added::<Std>::default();
        added.calls(1, 2, &member(2).peer_addr);
        added.calls(1, 3, "of a removed member");
        assert_eq!(added.called(1, &members(member(2))), None);
        assert_eq!(added.called(2, &members(moved(2, 7))), None, "another node made the call");
        assert!(added.called(1, &members(moved(2, 7))).unwrap().starts_with("I12: node 1 calls 2 at"));
        added.forget_calls();
        assert_eq!(added.called(1, &members(moved(2, 7))), None);
    }

    #[test]
    fn entries_that_are_not_those_of_the_log_are_seen() {
        let mut added = Added::<Std>::default();
        added.started(1, &BTreeMap::from([(3, id(1, 3)), (4, id(1, 4))]));
        added.appends(1, [id(2, 5), id(2, 6), id(2, 7)].iter());
        added.purges(1, 3);
        added.truncates(1, 7);
        let sends = |prev, entries: &[LogId<Std>]| added.sends(1, &prev, entries);
        assert_eq!(sends(Some(id(1, 4)), &[id(2, 5), id(2, 6)]), None);
        assert_eq!(sends(Some(id(1, 3)), &[]), None, "purged entries are not compared");
        for (prev, entries) in [
            (Some(id(1, 4)), vec![id(2, 6)]),
            (Some(id(1, 4)), vec![id(1, 5)]),
            (Some(id(2, 4)), vec![]),
            (None, vec![id(1, 4)]),
        ] {
            assert!(sends(prev, &entries).unwrap().starts_with("I4: node 1 sends"), "{entries:?}");
        }
    }
}
