//! The observer's own quorum arithmetic, so that it cannot share a mistake with the core's.
//!
//! A tabulated membership was compared with this arithmetic when it was made, for all sets of voters: see `core/tables.rs`.

use std::collections::BTreeSet;

use quorate_core::quorum::Quorum;
use quorate_core::rule::Group;
use quorate_core::{Membership, Rule};

/// Whether an entry is committed that these nodes have.
pub fn commits(membership: &Membership<u64>, has: impl Fn(u64) -> bool) -> bool {
    if is_tabulated(membership) {
        return membership.is_quorum(Quorum::Write, |id| has(*id));
    }
    !membership.configs().is_empty() && membership.rules().all(|rule| writes(&rule, &has))
}

/// Whether these nodes find every committed entry.
pub fn finds(membership: &Membership<u64>, has: impl Fn(u64) -> bool) -> bool {
    if is_tabulated(membership) {
        return membership.is_quorum(Quorum::Read, |id| has(*id));
    }
    !membership.configs().is_empty() && membership.rules().all(|rule| reads(&rule, &has))
}

/// Whether these nodes can elect a leader.
pub fn elects(membership: &Membership<u64>, has: impl Fn(u64) -> bool) -> bool {
    commits(membership, &has) && finds(membership, &has)
}

/// Whether these nodes can elect a leader, and each configuration has one among them that is not log-only. So is a campaigner.
pub fn serves(membership: &Membership<u64>, log_only: &BTreeSet<u64>, has: impl Fn(u64) -> bool) -> bool {
    let holds_state = |id: &u64| has(*id) && !log_only.contains(id) && membership.receives_log(id);
    elects(membership, &has)
        && membership.configs().iter().all(|voters| voters.iter().any(holds_state))
        && membership.nodes().iter().any(|id| holds_state(id) && may_lead(membership, *id))
}

/// Whether `id` campaigns and receives the log.
pub fn may_lead(membership: &Membership<u64>, id: u64) -> bool {
    membership.campaigns(&id) && membership.receives_log(&id)
}

/// Whether tables define the quorums, and no rule.
pub fn is_tabulated(membership: &Membership<u64>) -> bool {
    membership.configs().len() == 1 && membership.rules().next().is_none()
}

fn writes(rule: &Rule<u64>, has: &dyn Fn(u64) -> bool) -> bool {
    match rule {
        Rule::Majority(voters) => 2 * voters.iter().filter(|id| has(**id)).count() > voters.len(),
        Rule::Thresholds(thresholds) => {
            let groups = thresholds.groups();
            group_writes(groups, groups.len() - 1, has)
        }
        _ => panic!("the observer does not know {rule}"),
    }
}

fn group_writes(groups: &[Group<u64>], at: usize, has: &dyn Fn(u64) -> bool) -> bool {
    let voters = groups[at].voters.iter().filter(|(id, _)| has(**id));
    let members = groups[at].groups.iter().filter(|(member, _)| group_writes(groups, **member as usize, has));
    let weight: u32 =
        voters.map(|(_, weight)| weight).sum::<u32>() + members.map(|(_, weight)| weight).sum::<u32>();
    u64::from(weight) >= groups[at].need
}

/// By definition: the voters that do not take part cannot have committed anything.
fn reads(rule: &Rule<u64>, has: &dyn Fn(u64) -> bool) -> bool {
    match rule {
        Rule::Majority(_) => writes(rule, has),
        _ => !writes(rule, &|id| !has(id)),
    }
}

/// Whether all that one of the memberships commits is found by the other, checked for all sets of nodes.
pub fn intersect(a: &Membership<u64>, b: &Membership<u64>) -> bool {
    let nodes: Vec<u64> = a.voters().union(&b.voters()).copied().collect();
    (0_u32..1 << nodes.len()).all(|set| {
        let has = |id: u64| nodes.iter().position(|node| *node == id).is_some_and(|at| set & (1 << at) != 0);
        let lacks = |id: u64| !has(id);
        !(finds(a, has) && commits(b, lacks) || commits(a, has) && finds(b, lacks))
    })
}
