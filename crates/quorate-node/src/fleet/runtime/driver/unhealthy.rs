//! Selects the unhealthy replicas that a status names.
//!
//! One dead node or full disk makes thousands of replicas unhealthy, and this node does not know which problems merely follow from it. Any
//! ranking of the problems would let one cause fill the list and hide another. So the causes take turns.

use std::collections::{BTreeMap, BTreeSet};

use crate::api::member::NodeId;
use crate::fleet::model::types::{GroupStatus, HealthProblem};

/// Equal for replicas that the same fault explains.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Cause {
    problem: Option<HealthProblem>,
    /// The voters, if the problem names no node that is to blame.
    suspects: BTreeSet<NodeId>,
    is_moving: bool,
}

impl Cause {
    fn of(replica: &GroupStatus) -> Self {
        let problem = match replica.illness {
            Some(HealthProblem::ApplyLags { .. }) => Some(HealthProblem::ApplyLags { entries: 0 }),
            _ => replica.illness.clone(),
        };
        let suspects = match problem {
            Some(HealthProblem::NoLeader) => replica.voters.clone(),
            _ => BTreeSet::new(),
        };
        Self { problem, suspects, is_moving: replica.is_moving }
    }
}

/// Returns at most `count_max` of the replicas, worst first. Each cause gets one place before any cause gets a second one.
pub(super) fn select(replicas: Vec<GroupStatus>, count_max: usize) -> Vec<GroupStatus> {
    let mut counts: BTreeMap<Cause, usize> = BTreeMap::new();
    let mut by_turn = Vec::new();
    for replica in replicas {
        let turn = counts.entry(Cause::of(&replica)).or_default();
        *turn += 1;
        by_turn.push((*turn, replica));
    }
    by_turn.sort_by_cached_key(|(turn, replica)| (*turn, replica.illness.clone()));

    let mut selected = Vec::from_iter(by_turn.into_iter().take(count_max).map(|(_, replica)| replica));
    selected.sort_by_cached_key(|replica| (replica.illness.clone(), replica.id));
    selected
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_cause_hides_another() {
        let replica = |problem, voters: [NodeId; 2], is_moving| GroupStatus {
            illness: Some(problem),
            voters: voters.into(),
            is_moving,
            ..GroupStatus::default()
        };
        let causes = [
            replica(HealthProblem::NoLeader, [1, 3], false),
            replica(HealthProblem::NoLeader, [1, 6], false),
            replica(HealthProblem::OverQuota, [1, 3], false),
            replica(HealthProblem::NoSpace { node: 3 }, [1, 3], false),
            replica(HealthProblem::MemberAway { node: 2 }, [1, 2], false),
            replica(HealthProblem::MemberAway { node: 3 }, [1, 3], false),
            replica(HealthProblem::MemberAway { node: 3 }, [1, 3], true),
        ];
        for common in &causes {
            let lagging = (0..20).map(|entries| replica(HealthProblem::ApplyLags { entries }, [1, 3], false));
            let all = std::iter::repeat_n(common.clone(), 20).chain(lagging).chain(causes.clone());
            let selected = select(all.collect(), 10);
            assert_eq!(selected.len(), 10);
            assert!(causes.iter().all(|cause| selected.contains(cause)), "{common:?}");
            assert!(selected.is_sorted_by_key(|replica| &replica.illness));
        }
    }
}
