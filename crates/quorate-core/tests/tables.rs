//! Tabulated memberships: what is refused, and which changes are safe.

use std::collections::{BTreeMap, BTreeSet};

use quorate_check::rng::SeededRng;
use quorate_core::membership::Role;
use quorate_core::quorum::{DisjointQuorums, InvalidQuorums, Quorum};
use quorate_core::{InitializeRefusal, Membership, Options, Replica, Stored};
use quorate_sim::core::{rules, tables};
use quorate_sim::invariants::quorum::intersect;

use crate::common::{L, NOW};

const VOTER: Role = Role { campaigns: true, receives_log: true };
const PASSIVE: Role = Role { campaigns: false, ..VOTER };

/// Nodes from 1 on with these roles. The first `voters` vote. Quorums have at least `reads` or `writes` voters.
fn counted(
    roles: &[Role],
    voters: u64,
    reads: usize,
    writes: usize,
) -> Result<Membership<u64>, InvalidQuorums<u64>> {
    let nodes = BTreeMap::from_iter((1..).zip(roles.iter().copied()));
    Membership::tabulate(nodes, (1..=voters).collect(), |set| set.len() >= reads, |set| set.len() >= writes)
}

#[test]
fn an_invalid_membership_is_refused_with_its_cause() {
    for (voters, reads, writes) in [(0, 0, 0), (0, 1, 1), (3, 0, 3), (3, 3, 0), (3, 4, 2), (3, 2, 4)] {
        assert_eq!(counted(&[VOTER; 3], voters, reads, writes), Err(InvalidQuorums::Empty));
    }
    assert_eq!(counted(&[VOTER; 21], 21, 11, 11), Err(InvalidQuorums::TooManyVoters { voters: 21 }));
    assert_eq!(counted(&[VOTER; 2], 3, 2, 2), Err(InvalidQuorums::UnknownVoter(3)));
    let without_log = Role { receives_log: false, ..VOTER };
    assert_eq!(counted(&[VOTER, without_log, VOTER], 3, 2, 2), Err(InvalidQuorums::WriteVoterWithoutLog(2)));
    assert_eq!(counted(&[PASSIVE, without_log], 1, 1, 1), Err(InvalidQuorums::NoCampaigner));
    let quorums = DisjointQuorums { read: [1, 2].into(), write: [3, 4, 5].into() };
    assert_eq!(counted(&[VOTER; 8], 8, 2, 3), Err(InvalidQuorums::Disjoint(quorums)));
}

#[test]
fn a_set_that_contains_a_quorum_is_one() {
    let (nodes, five) = ((1..=9).map(|id| (id, VOTER)).collect(), |set: &[&u64]| set.len() == 5);
    assert_eq!(Membership::tabulate(nodes, (1..=9).collect(), five, five), counted(&[VOTER; 9], 9, 5, 5));
}

#[test]
fn a_table_never_passes_for_a_majority() {
    let table = counted(&[VOTER; 3], 3, 3, 1).unwrap();
    assert_eq!((table.rules().count(), &table.to_uniform(false)), (0, &table));
    assert!(!table.may_be_followed_by(&Membership::new(table.configs().to_vec(), [])));
}

#[test]
fn only_a_campaigner_initializes() {
    let initialize = |id| {
        let membership = counted(&[PASSIVE, VOTER], 1, 1, 1).unwrap();
        Replica::<L>::new(id, Options::default(), Stored::default(), NOW, 7)
            .initialize(NOW, 7, membership)
            .err()
    };
    assert_eq!([1, 2].map(initialize), [Some(InitializeRefusal::NotInMembers), None]);
}

#[test]
fn tables_are_compared_beyond_the_limit_of_rules() {
    let [old, safe, other] = [(17, 9, 9), (18, 10, 10), (17, 8, 10)]
        .map(|(voters, reads, writes)| counted(&[VOTER; 18], voters, reads, writes).unwrap());
    assert!(old.may_be_followed_by(&safe) && !old.may_be_followed_by(&other));
}

#[test]
fn an_unsafe_change_has_two_minimal_disjoint_quorums() {
    let (mut rng, mut verdicts) = (SeededRng(1), [0, 0]);
    for round in 0..300 {
        let [Some(old), Some(new)] = [(); 2].map(|()| {
            let voters = BTreeSet::from_iter((1..=2 + round % 8).filter(|id| *id == 2 || rng.chance(5, 6)));
            let rule = rules::draw(&mut rng, voters);
            tables::draw(&mut rng, rule, &[1].into())
        }) else {
            continue;
        };
        let (is_safe, disjoint) = (intersect(&old, &new), old.disjoint_quorums(&new));
        assert_eq!((old.may_be_followed_by(&new), disjoint.is_none()), (is_safe, is_safe), "{old:?} {new:?}");
        verdicts[usize::from(is_safe)] += 1;
        let joint = tables::joint(&old, &new);
        assert!(old.may_be_followed_by(&joint) && joint.may_be_followed_by(&new), "{old:?} {new:?}");
        let Some(DisjointQuorums { read, write }) = disjoint else { continue };
        let is_minimal = |membership: &Membership<u64>, quorum, set: &BTreeSet<u64>| {
            let without = |spare: &u64| membership.is_quorum(quorum, |id| id != spare && set.contains(id));
            without(&0) && !set.iter().any(without)
        };
        let fits = |reader, writer| {
            is_minimal(reader, Quorum::Read, &read) && is_minimal(writer, Quorum::Write, &write)
        };
        assert!(read.is_disjoint(&write) && (fits(&old, &new) || fits(&new, &old)), "{old:?} {new:?}");
    }
    assert!(verdicts.iter().all(|count| *count >= 5), "{verdicts:?}");
}
