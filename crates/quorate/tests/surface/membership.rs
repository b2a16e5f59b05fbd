//! The default membership as a `RaftMembership`, and the errors of that trait.

use std::collections::BTreeSet;
use std::error::Error;
use std::fmt;

use quorate::errors::*;
use quorate::membership::{NodeRole, QuorumSet, RaftMembership};
use quorate::metrics::ReplicationWaitError;
use quorate::raft::{AppendError, ConflictHint};
use quorate::type_config::alias::*;
use quorate::{AnyError, Membership};

use crate::types::*;

#[test]
fn the_default_membership_has_roles_and_accepts_empty_sets() {
    let members: MembershipOf<Adv> = membership();
    let member = |id| RaftMembership::get_node(&members, &id).unwrap();
    assert_eq!(
        format!("{:?}", [member(1).role, member(4).role, NodeRole::Empty]),
        "[NodeRole(Campaigner | ReceiveLogs), NodeRole(ReceiveLogs), NodeRole(Empty)]"
    );
    assert!(member(4).is_learner() && !member(1).is_learner());
    assert!(members.is_quorum([1, 2].iter()) && !stored_membership().is_quorum([2, 4].iter()));
    let new = |voters| Membership::<u64, ()>::new(vec![voters], ids([1]));
    assert_eq!(new(ids([])).unwrap().get_joint_config(), &[ids([])]);
    assert_eq!(new(ids([1, 2])), Err(NodeNotFound::new(2, Operation::None)));
}

#[test]
fn a_transition_is_direct_if_all_majorities_intersect() {
    let sets = || (1..64).map(|bits| ids((0..6).filter(|id| bits >> id & 1 == 1)));
    let of = |voters: &BTreeSet<u64>| Membership::<u64, ()>::from(voters.clone());
    let shared_min = |a: &BTreeSet<u64>, b: &BTreeSet<u64>| (a.len() / 2 + 1).saturating_sub((a - b).len());
    for a in sets() {
        for b in sets() {
            let intersect = shared_min(&a, &b) + shared_min(&b, &a) > (&a & &b).len();
            assert_eq!(of(&a).supports_direct_transition_to(&of(&b)), intersect, "{a:?} to {b:?}");
            assert!(of(&a).joint_with(&of(&b)).supports_direct_transition_to(&of(&b)));
        }
    }
}

#[test]
fn new_errors_have_their_texts() {
    let own = MembershipError::<u64, _>::UserDefined(fmt::Error).map_user_defined(|_| AnyError::error("x"));
    let own = ChangeMembershipError::<LeaderIdOf<Adv>, u64>::from(own);
    assert_eq!(own.source().unwrap().to_string(), "x");
    let conflict = |hint| AppendError::<Adv>::Conflict { log_id: log_id(1, 2, 5), hint };
    let hint = ConflictHint::new(vec![log_id(1, 2, 1), log_id(1, 2, 3)]);
    let texts: [(&dyn fmt::Display, &str); 9] = [
        (&own, "user-defined membership error: x"),
        (
            &UnprovenReadWriteIntersection { membership: "m".into() },
            "cannot prove that every read quorum intersects every write quorum: m",
        ),
        (&WriteVoterWithoutReceiveLogs { node_id: 3 }, "write voter 3 does not have NodeRole::ReceiveLogs"),
        (
            &UnsupportedMembershipTransition { previous: "a".into(), proposed: "b".into() },
            "unsupported membership transition: from a to b",
        ),
        (&ReplicationWaitError::NotLeader, "the local node is not a leader"),
        (&ReplicationWaitError::NodeNotFound, "the replication target is not in the effective membership"),
        (&conflict(None), "Conflict(T1-N2.5)"),
        (&conflict(Some(hint)), "Conflict(T1-N2.5), hint: [T1-N2.1,T1-N2.3]"),
        (&AppendError::<Adv>::HigherVote(vote(1, 2)), "HigherVote(<T1-N2:->)"),
    ];
    for (error, text) in texts {
        assert_eq!(error.to_string(), text);
    }
}
