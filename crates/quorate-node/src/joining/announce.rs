//! Tells the cluster about this node: its addresses, command version and attributes, and each of its starts.
//!
//! Each handshake carries the addresses of both ends. So members that have moved find each other, and the leader can then update the
//! membership.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::join_all;
use quorate::async_runtime::WatchReceiver as _;
use quorate_core::quorum::majority;
use tokio::time::Instant;

use crate::api::attributes::AttributesChange;
use crate::api::error::MembershipError;
use crate::api::member::{Member, NodeId};
use crate::api::membership_change::MembershipChange;
use crate::cluster::messages::{PeerCallError, Redirect};
use crate::cluster::{calls, seeds};
use crate::joining::{ATTEMPT_MAX, BACKOFF, Joining, PAUSE_MAX, PAUSE_MIN, is_transient};
use crate::leadership::{RequestAttempts, RequestEffect};
use crate::state::records::raft_types::StoredMembership;
use crate::storage::incarnations::forget_own_starts;
use crate::util::backoff::Backoff;

/// Pauses before a member that did not answer is greeted again.
const GREETING_BACKOFF: Backoff = Backoff::new(PAUSE_MIN, Duration::from_secs(10));
/// Pauses before the attributes of this node are sent to the leader again.
const ATTRIBUTES_BACKOFF: Backoff = Backoff::new(PAUSE_MIN, Duration::from_secs(5));
/// Time for which a learner relies on the leader's confirmation that it is a member.
const CONFIRMED_FOR: Duration = Duration::from_secs(5);

/// The result of reporting this node's addresses and command version to the leader.
#[derive(PartialEq)]
enum Announcement {
    Accepted,
    Refused(MembershipError),
    NoLeader,
}

impl Joining {
    /// Keeps this node's entry in the membership up to date: its addresses, and the command version that it reads.
    ///
    /// Also completes a join that the death of a leader or of this node interrupted, at any point. The membership that this
    /// node knows is no proof: the leader that wrote it may have died before the others had it. So a node that does not vote
    /// asks the present leader from time to time. Other voters would hear from a voter when it campaigns.
    pub(crate) async fn announce(&self) {
        let mut server = self.local.raft().role_metrics();
        let (mut backoff, mut previous, mut accepted_at) = (BACKOFF, None, None);
        loop {
            let membership = server.borrow_and_update().membership_config.clone();
            if self.must_announce(&membership, accepted_at) {
                let result = self.announce_to(membership.nodes().map(|(_, member)| member)).await;
                backoff.wait().await;
                if let Announcement::Refused(error) = &result
                    && previous.as_ref() != Some(&result)
                {
                    tracing::warn!(%error, "the cluster does not accept this node as it is");
                }
                accepted_at = (result == Announcement::Accepted).then(Instant::now);
                previous = Some(result);
                continue;
            }
            tokio::select! {
                biased;
                changed = server.changed() => match changed {
                    Ok(()) => backoff = BACKOFF,
                    Err(_) => return,
                },
                () = tokio::time::sleep(PAUSE_MAX), if !self.votes_in(&membership) => {}
            }
        }
    }

    /// Whether this node has a cluster, and its entry in the membership is outdated or needs the leader's confirmation.
    fn must_announce(&self, membership: &StoredMembership, accepted_at: Option<Instant>) -> bool {
        let entry = membership.get_node(&self.local.id());
        let is_confirmed =
            self.votes_in(membership) || accepted_at.is_some_and(|at| at.elapsed() < CONFIRMED_FOR);
        self.local.cluster_id().is_some() && (entry != Some(self.local.member()) || !is_confirmed)
    }

    fn votes_in(&self, membership: &StoredMembership) -> bool {
        membership.voter_ids().any(|id| id == self.local.id())
    }

    /// Reports this node's addresses and command version to the leader, which writes them to the membership.
    async fn announce_to(&self, members: impl Iterator<Item = &Member>) -> Announcement {
        // A data directory with a new id may know its old one as the leader.
        let is_gone =
            |(id, leader): &(NodeId, Member)| *id != self.local.id() && leader.uid == self.local.member().uid;
        let leader = self.leadership.known().filter(|leader| !is_gone(leader));
        if leader.is_some() && self.is_accepted_by_leader().await {
            return Announcement::Accepted;
        }
        // The leader cannot reach a node that moved, so that node may not know the leader. Each attempt is a handshake,
        // in which both ends learn the other's address. So members find each other again even if all of them moved.
        // They can then elect a leader, which writes the new addresses to the membership.
        let known = members
            .filter(|member| member.uid != self.local.member().uid)
            .map(|member| member.peer_addr.clone());
        let mut result = Announcement::NoLeader;
        for addr in seeds::expand(&self.seed_addrs).await.into_iter().chain(known) {
            let mut asked = self.join_at(&addr, ATTEMPT_MAX).await;
            if let Err(PeerCallError::Redirect(Redirect { leader: Some(leader), .. })) = asked {
                asked = self.join_at(&leader.1.peer_addr, ATTEMPT_MAX).await;
            }
            match asked {
                Ok(Ok(_)) => return Announcement::Accepted,
                Ok(Err(error)) => result = Announcement::Refused(error),
                Err(_) => {}
            }
        }
        result
    }

    /// Asks the leader to confirm this node's id and addresses. In a fleet, the node then has the replicas of its machine's earlier
    /// nodes.
    pub(crate) async fn is_accepted_by_leader(&self) -> bool {
        let here = |within| self.members.join_here(self.local.id(), self.local.member().clone(), within);
        let there = |id, member, within| async move {
            let own = (self.local.id(), self.local.member().clone());
            self.peers.ask::<calls::Join>((id, &member), own, within).await
        };
        matches!(
            self.leadership
                .ask(&mut RequestAttempts::new(RequestEffect::Change, ATTEMPT_MAX), here, there)
                .await,
            Ok(Ok(_))
        )
    }

    /// Tells the leader the attributes that this node was started with, once for each start. An operator may change them
    /// later.
    pub(crate) async fn announce_attributes(&self, attributes: AttributesChange) {
        let (mut backoff, mut logged) = (ATTRIBUTES_BACKOFF, None);
        let mut server = self.local.raft().role_metrics();
        // An error means that the node is stopping.
        drop(server.wait_until(|server| server.membership_config.get_node(&self.local.id()).is_some()).await);
        while !attributes.is_empty() {
            let change = MembershipChange::SetAttributes(self.local.id(), attributes.clone());
            let Err(refusal) = self.members.change(change, ATTEMPT_MAX).await else { return };
            if !is_transient(&refusal) && logged.as_ref() != Some(&refusal) {
                tracing::warn!(error = %refusal, ?attributes, "cannot set the attributes of this node yet; trying again");
                logged = Some(refusal);
            }
            backoff.wait().await;
        }
    }

    /// Completes a handshake with each other member, so that all record this incarnation, and can refuse an older copy of the
    /// directory. Raft alone would not connect two followers.
    pub(crate) async fn greet_members(&self) {
        let mut server = self.local.raft().role_metrics();
        let (mut greeted, mut backoff) = (BTreeSet::from([self.local.member().uid]), GREETING_BACKOFF);
        let mut lists_starts = !self.local.identity().own_starts.is_empty();
        loop {
            let membership = server.borrow_and_update().membership_config.clone();
            let new = membership.nodes().filter(|(_, member)| !greeted.contains(&member.uid));
            let answers =
                join_all(new.map(async |(id, member)| (member.uid, self.greet(*id, member).await))).await;
            let is_done = answers.iter().all(|(_, has_answered)| *has_answered);
            greeted.extend(answers.into_iter().filter(|(_, has_answered)| *has_answered).map(|(uid, _)| uid));
            let voters = membership.voter_ids().filter_map(|id| membership.get_node(&id));
            let accepting = voters.filter(|voter| greeted.contains(&voter.uid)).count();
            if lists_starts && accepting >= majority(membership.voter_ids().count()) {
                let dir = self.data_dir.clone();
                lists_starts = self.local.change_directory(move || forget_own_starts(&dir)).await.is_err();
            }
            if backoff.peek() >= PAUSE_MAX && greeted.len() < majority(membership.nodes().count()) {
                // The others may have moved while this node was down. They would call a member, but not a node that they have removed
                // or replaced since. Such a node learns that only from a handshake at the addresses that it was started with.
                let is_new =
                    |addr: &&String| membership.nodes().all(|(_, member)| member.peer_addr != **addr);
                let seeds = seeds::expand(&self.seed_addrs).await;
                join_all(seeds.iter().filter(is_new).map(|addr| self.join_at(addr, ATTEMPT_MAX))).await;
            }
            tokio::select! {
                biased;
                changed = server.changed(), if is_done => if changed.is_err() { return },
                () = backoff.wait(), if !is_done => {}
            }
        }
    }

    /// Any answer will do: the handshake of the connection tells both ends what they need.
    async fn greet(&self, id: NodeId, member: &Member) -> bool {
        self.peers.ask::<calls::Uptime>((id, member), (), ATTEMPT_MAX).await.is_ok()
    }
}

#[cfg(test)]
mod tests {
    use crate::storage::incarnations::Incarnations;
    use crate::test_group::{TestGroup, assert_causes, builder, dir, run};

    #[test]
    fn a_member_tells_the_leader_its_new_address() {
        run(async |_| {
            let [leader, second, _third] = TestGroup::voters().await;
            second.close().await;
            let second = TestGroup::open(builder(2).client_addr("127.0.0.1:80")).await;
            let is_known =
                || leader.local.metrics().membership_config.get_node(&2) == Some(second.local.member());
            assert_causes(second.joining.announce(), is_known).await;
        });
    }

    #[test]
    fn followers_learn_of_the_starts_of_each_other() {
        run(async |_| {
            let [_leader, second, third] = TestGroup::voters().await;
            let is_known = || Incarnations::open(&dir(3)).latest(second.local.member().uid).is_some();
            assert_causes(second.joining.greet_members(), is_known).await;
            drop(third);
        });
    }
}
