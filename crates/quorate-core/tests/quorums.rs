//! Properties of quorums, for random rules and all sets of voters.

use std::collections::{BTreeMap, BTreeSet};

use quorate_check::rng::SeededRng;
use quorate_core::quorum::Quorum;
use quorate_core::rule::{GROUPS_MAX, Group, InvalidRule, Thresholds};
use quorate_core::{Membership, Rule};
use quorate_sim::core::rules;
use quorate_sim::invariants::quorum::intersect;

const ROUNDS: u64 = 2000;

fn uniform(rule: Rule<u64>) -> Membership<u64> {
    Membership::with_rules([rule], [])
}

fn voters(count: u64) -> BTreeSet<u64> {
    (1..=count).collect()
}

/// A tree of one group.
fn group(need: u64, voters: &[u64]) -> Thresholds<u64> {
    Thresholds::new(need, voters.iter().map(|id| (*id, 1)), []).unwrap()
}

#[test]
fn a_read_quorum_is_any_set_that_meets_every_write_quorum() {
    let mut rng = SeededRng(1);
    for _ in 0..ROUNDS {
        let count = 1 + rng.below(8);
        let rule = rules::draw(&mut rng, voters(count));
        if matches!(rule, Rule::Majority(_)) {
            continue;
        }
        let membership = uniform(rule);
        for set in 0_u64..1 << count {
            let has = |id: &u64| set >> (id - 1) & 1 == 1;
            let reads = membership.is_quorum(Quorum::Read, has);
            // The others contain no write quorum exactly if this set has a voter of each.
            assert_eq!(reads, !membership.is_quorum(Quorum::Write, |id| !has(id)), "{membership:?} {set:b}");
            let elects = reads && membership.is_quorum(Quorum::Write, has);
            assert_eq!(membership.is_quorum(Quorum::Election, has), elects, "{membership:?} {set:b}");
        }
    }
}

#[test]
fn a_majority_finds_what_another_majority_committed() {
    for count in 1..=8 {
        let membership = uniform(Rule::Majority(voters(count)));
        for quorum in [Quorum::Read, Quorum::Write, Quorum::Election] {
            assert!(membership.is_quorum(quorum, |id| *id <= count / 2 + 1));
            assert!(!membership.is_quorum(quorum, |id| *id <= count / 2));
        }
    }
}

#[test]
fn a_write_quorum_has_reached_what_each_of_its_voters_has() {
    let mut rng = SeededRng(2);
    for _ in 0..ROUNDS {
        let count = 1 + rng.below(7);
        let joint = (0..1 + rng.below(2)).map(|_| rules::draw(&mut rng, voters(count)));
        let membership = Membership::with_rules(joint.collect::<Vec<_>>(), []);
        let at: BTreeMap<u64, u64> = (1..=count).map(|id| (id, rng.below(5))).collect();
        let reached = membership.reached(|id| at[id]).unwrap();
        let have = |least: u64| membership.is_quorum(Quorum::Write, |id| at[id] >= least);
        assert!(have(reached) && !have(reached + 1), "{membership:?} {at:?} {reached}");
    }
}

/// Compared with an observer that counts in another way, and tries all sets of nodes.
#[test]
fn a_membership_follows_another_exactly_if_their_quorums_intersect() {
    let mut rng = SeededRng(3);
    let (mut direct, mut refused) = (0, 0);
    for _ in 0..2 * ROUNDS {
        let mut one = || {
            let rules = (0..1 + rng.below(5) / 4).map(|_| {
                let some: BTreeSet<u64> = (1..=6).filter(|_| rng.chance(3, 4)).collect();
                rules::draw(&mut rng, if some.is_empty() { voters(1) } else { some })
            });
            Membership::with_rules(rules.collect::<Vec<_>>(), [])
        };
        let (before, next) = (one(), one());
        let safe = intersect(&before, &next);
        assert_eq!(before.may_be_followed_by(&next), safe, "{before:?} {next:?}");
        *(if safe { &mut direct } else { &mut refused }) += 1;
    }
    assert!(direct > ROUNDS / 10 && refused > ROUNDS / 10, "{direct} {refused}");
}

#[test]
fn large_memberships_change_directly_between_majorities_only() {
    let plain = |count| uniform(Rule::Majority(voters(count)));
    let copies = |copies, count| uniform(Rule::copies(copies, voters(count)).unwrap());
    assert!(plain(41).may_be_followed_by(&plain(42)));
    assert!(!plain(41).may_be_followed_by(&plain(43)), "21 and 22 of these may share no node");
    assert!(copies(9, 16).may_be_followed_by(&plain(16)), "decided for 16 common voters");
    assert!(!copies(9, 17).may_be_followed_by(&plain(17)), "not decided for more, although it would be safe");
    assert!(copies(9, 17).may_be_followed_by(&copies(9, 17)));
}

#[test]
fn a_rule_that_would_count_wrong_cannot_be_made() {
    let invalid = |rule: Result<Thresholds<u64>, _>| rule.unwrap_err();
    assert_eq!(invalid(Thresholds::new(0, [(1, 1)], [])), InvalidRule::Need { need: 0, total: 1 });
    assert_eq!(invalid(Thresholds::new(3, [(1, 1), (2, 1)], [])), InvalidRule::Need { need: 3, total: 2 });
    assert_eq!(invalid(Thresholds::new(1, [], [])), InvalidRule::Need { need: 1, total: 0 });
    assert_eq!(invalid(Thresholds::new(1, [(1, 1), (2, 0)], [])), InvalidRule::Weightless);
    assert_eq!(invalid(Thresholds::new(1, [(1, 1), (1, 2)], [])), InvalidRule::VoterTwice(1));
    let twice = [(group(1, &[1, 2]), 1), (group(1, &[2, 3]), 1)];
    assert_eq!(invalid(Thresholds::new(1, [], twice)), InvalidRule::VoterTwice(2));
    assert_eq!(invalid(Thresholds::new(1, [], [(group(1, &[1]), 0)])), InvalidRule::Weightless);
    let many = (1..=GROUPS_MAX as u64).map(|id| (group(1, &[id]), 1));
    assert_eq!(invalid(Thresholds::new(1, [], many)), InvalidRule::NoTree);
    for (rule, text) in [
        (Rule::half(voters(2)), "half of 2 voters cannot be a quorum: it takes an even number, at least 4"),
        (Rule::half(voters(5)), "half of 5 voters cannot be a quorum: it takes an even number, at least 4"),
        (
            Rule::copies(4, voters(3)),
            "a quorum needs a weight of 4, but must need 1 to 3, that of all members",
        ),
        (Rule::zones([]), "a quorum needs a weight of 1, but must need 1 to 0, that of all members"),
    ] {
        assert_eq!(rule.unwrap_err().to_string(), text);
    }
}

/// From a disk or a peer, groups may come in any shape.
#[test]
fn groups_that_are_no_tree_are_refused() {
    let member = |voters: &[u64], groups: &[u32]| Group {
        need: 1,
        voters: voters.iter().map(|id| (*id, 1)).collect(),
        groups: groups.iter().map(|at| (*at, 1)).collect(),
    };
    let tree = |groups: &[Group<u64>]| Thresholds::try_from(groups.to_vec());
    assert!(tree(&[member(&[1], &[]), member(&[2], &[0])]).is_ok());
    for broken in [
        vec![],
        vec![member(&[1], &[0])],
        vec![member(&[1], &[1]), member(&[2], &[0])],
        vec![member(&[1], &[]), member(&[2], &[])],
        vec![member(&[1], &[]), member(&[2], &[0]), member(&[3], &[0, 1])],
        vec![member(&[1], &[9])],
    ] {
        assert_eq!(tree(&broken), Err(InvalidRule::NoTree), "{broken:?}");
    }
}

#[test]
fn the_named_rules_survive_what_they_promise() {
    let half = uniform(Rule::half(voters(4)).unwrap());
    assert!(half.is_quorum(Quorum::Write, |id| *id <= 2) && !half.is_quorum(Quorum::Election, |id| *id <= 2));
    assert!(half.is_quorum(Quorum::Election, |id| *id != 1));
    let zones = [voters(3), [4, 5, 6].into(), [7].into()];
    let zones = uniform(Rule::zones(zones).unwrap());
    assert!(zones.is_quorum(Quorum::Election, |id| *id > 3), "a whole zone is lost");
    assert!(zones.is_quorum(Quorum::Election, |id| ![1, 4, 7].contains(id)));
    assert!(!zones.is_quorum(Quorum::Write, |id| ![1, 4, 5].contains(id) && *id != 7));
}
