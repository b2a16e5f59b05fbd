//! Tabulated memberships: any read and write quorums, and roles.
//!
//! Each one is made by [`tabulate`], which compares the core's answer for every set of voters with the observer's own count. A
//! membership never changes, so the invariants may use it afterwards without sharing a mistake with the core.

use std::collections::{BTreeMap, BTreeSet};

use quorate_check::rng::SeededRng;
use quorate_core::membership::Role;
use quorate_core::quorum::Quorum;
use quorate_core::{Membership, Rule};

use crate::core::rules;
use crate::invariants::quorum::{commits, finds, is_tabulated};

/// Whether the nodes for which the argument returns true are a quorum.
type IsQuorum<'a> = &'a dyn Fn(&dyn Fn(u64) -> bool) -> bool;

/// I12: the core accepts exactly the valid memberships, and counts as their definitions do. `None` for an invalid one.
pub fn tabulate(
    nodes: BTreeMap<u64, Role>,
    voters: BTreeSet<u64>,
    reads: IsQuorum,
    writes: IsQuorum,
) -> Option<Membership<u64>> {
    let made = Membership::tabulate(
        nodes.clone(),
        voters.clone(),
        |set| reads(&|id| set.contains(&&id)),
        |set| writes(&|id| set.contains(&&id)),
    );
    let voters = Vec::from_iter(voters);
    let mut is_valid = nodes.values().any(|role| role.campaigns && role.receives_log);
    for set in 0_u32..1 << voters.len() {
        let has = |id: u64| voters.binary_search(&id).is_ok_and(|at| set >> at & 1 == 1);
        let (read, write) = (reads(&has), writes(&has));
        is_valid &= !write || !reads(&|id| !has(id)) && writes(&|id| has(id) && nodes[&id].receives_log);
        if let Ok(made) = &made {
            let found =
                [Quorum::Read, Quorum::Write, Quorum::Election].map(|it| made.is_quorum(it, |id| has(*id)));
            assert_eq!(found, [read, write, read && write], "I12: the set {set:b} is miscounted in {made:?}");
        }
    }
    assert_eq!(made.is_ok(), is_valid, "I12: the wrong verdict on a membership: {made:?}");
    let made = made.ok()?;
    assert!(nodes.iter().all(|(id, role)| role_of(&made, *id) == *role), "I12: the wrong roles in {made:?}");
    Some(made)
}

/// Random read quorums and roles for the write quorums of `rule`. Some are invalid.
pub fn draw(rng: &mut SeededRng, rule: Rule<u64>, others: &BTreeSet<u64>) -> Option<Membership<u64>> {
    let writes = Membership::with_rules([rule], others.clone());
    let mut voters = writes.voters();
    voters.extend(others.iter().filter(|_| rng.chance(1, 3)));
    let extra = Membership::with_rules([rules::draw(rng, voters.clone())], []);
    let (kind, unusual) = (rng.below(6), rng.below(4));
    let reads = |has: &dyn Fn(u64) -> bool| match kind {
        0 => commits(&extra, has),
        1 | 2 => finds(&writes, has) && commits(&extra, has),
        _ => finds(&writes, has),
    };
    let role = |id: u64| {
        let campaigns = voters.contains(&id) != rng.chance(unusual, 6);
        (
            id,
            Role { campaigns, receives_log: !rng.chance(unusual, if writes.is_voter(&id) { 60 } else { 6 }) },
        )
    };
    let nodes = writes.nodes().into_iter().map(role).collect();
    tabulate(nodes, voters, &reads, &|has| commits(&writes, has))
}

/// The joint configuration of two memberships, as one table. Old voters keep their old roles too.
pub fn joint(old: &Membership<u64>, goal: &Membership<u64>) -> Membership<u64> {
    let role = |id: u64| {
        let (was, will) = (role_of(if old.is_voter(&id) { old } else { goal }, id), role_of(goal, id));
        (
            id,
            Role {
                campaigns: was.campaigns || will.campaigns,
                receives_log: was.receives_log || will.receives_log,
            },
        )
    };
    let nodes = goal.nodes().into_iter().chain(old.voters()).map(role).collect();
    let reads: IsQuorum = &|has| finds(old, has) && finds(goal, has);
    let writes: IsQuorum = &|has| commits(old, has) && commits(goal, has);
    tabulate(nodes, &old.voters() | &goal.voters(), reads, writes).expect("both sides are valid")
}

/// The rules of a membership. For a tabulated one, a majority of its voters.
pub(crate) fn rules_like(membership: &Membership<u64>) -> Vec<Rule<u64>> {
    if is_tabulated(membership) {
        vec![Rule::Majority(membership.voters())]
    } else {
        membership.rules().collect()
    }
}

fn role_of(membership: &Membership<u64>, id: u64) -> Role {
    Role { campaigns: membership.campaigns(&id), receives_log: membership.receives_log(&id) }
}
