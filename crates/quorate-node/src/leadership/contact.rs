//! Records when this node last heard from the leader, and when it learned of each member.
//!
//! The library reports the last leader until another one is elected, which never happens without a quorum. With the time of the last
//! contact, the status can report that there is no leader.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate::rt::nonpoison::Mutex;
use tokio::time::Instant;

use crate::api::member::NodeId;
use crate::state::records::raft_types::{StoredMembership, Vote};

/// When this node had contact with others.
#[derive(Debug, Default)]
pub(crate) struct Contact {
    /// The last request of a leader, with its vote.
    leader: Mutex<Option<(Vote, Instant)>>,
    /// The members, and when this node learned of each.
    members: Mutex<BTreeMap<NodeId, Instant>>,
}

impl Contact {
    /// Records a request of a leader. Those of a former leader do not count.
    pub(crate) fn heard(&self, vote: &Vote) {
        self.heard_at(vote, Instant::now());
    }

    fn heard_at(&self, vote: &Vote, now: Instant) {
        let mut leader = self.leader.lock();
        if leader.as_ref().is_none_or(|(newest, _)| newest <= vote) {
            *leader = Some((*vote, now));
        }
    }

    /// When the last request of this leader came. `None` if there was none since the start of this process.
    pub(crate) fn last_request_of(&self, term: u64, id: NodeId) -> Option<Instant> {
        let leader = self.leader.lock();
        let (vote, heard) = leader.as_ref()?;
        ((vote.leader_id.term, vote.leader_id.node_id) == (term, id)).then_some(*heard)
    }

    /// The last other node that was heard as a leader, and how long ago.
    pub(crate) fn last_leader(&self) -> Option<(NodeId, Duration)> {
        self.leader.lock().map(|(vote, heard)| (vote.leader_id.node_id, heard.elapsed()))
    }

    /// Records the membership that is in effect.
    pub(crate) fn know(&self, membership: &StoredMembership) {
        self.know_at(membership, Instant::now());
    }

    fn know_at(&self, membership: &StoredMembership, now: Instant) {
        let mut members = self.members.lock();
        let known = |(id, _): (&NodeId, _)| (*id, members.get(id).copied().unwrap_or(now));
        *members = membership.nodes().map(known).collect();
    }

    /// The time since this node learned of a member.
    pub(crate) fn age_of(&self, id: NodeId) -> Duration {
        self.members.lock().get(&id).map_or(Duration::ZERO, Instant::elapsed)
    }
}

#[cfg(test)]
mod tests {
    use quorate::vote::leader_id_adv::LeaderId;

    use super::*;
    use crate::api::member::{Member, Uid};
    use crate::state::records::raft_types::NodeConfig;

    #[test]
    fn the_contact_with_a_leader_is_that_of_its_own_requests() {
        let vote = |term, node_id| Vote { leader_id: LeaderId { term, node_id }, committed: true };
        let contact = Contact::default();
        let begin = Instant::now();
        let after = |seconds| begin + Duration::from_secs(seconds);
        assert_eq!(contact.last_request_of(2, 1), None);
        contact.heard_at(&vote(2, 1), after(1));
        contact.heard_at(&vote(2, 1), after(2));
        assert_eq!(contact.last_request_of(2, 1), Some(after(2)));
        contact.heard_at(&vote(3, 2), after(3));
        contact.heard_at(&vote(2, 1), after(4));
        assert_eq!([contact.last_request_of(2, 1), contact.last_request_of(3, 2)], [None, Some(after(3))]);
    }

    #[test]
    fn a_member_that_comes_back_is_new() {
        let membership = |ids: &[NodeId]| {
            let nodes = ids.iter().map(|id| (*id, Member::new(Uid((*id).into()), "host:1")));
            let nodes: BTreeMap<_, _> = nodes.collect();
            StoredMembership::<NodeConfig>::new(
                None,
                quorate::Membership::new(vec![[1].into()], nodes).unwrap(),
            )
        };
        let contact = Contact::default();
        let begin = Instant::now();
        let after = |seconds| begin + Duration::from_secs(seconds);
        contact.know_at(&membership(&[1, 2]), after(1));
        contact.know_at(&membership(&[1, 3]), after(2));
        contact.know_at(&membership(&[1, 2, 3]), after(3));
        assert_eq!(*contact.members.lock(), [(1, after(1)), (2, after(3)), (3, after(2))].into());
    }
}
