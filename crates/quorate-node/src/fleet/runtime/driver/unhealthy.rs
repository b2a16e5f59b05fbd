//! Selects the unhealthy replicas that a status names.
//!
//! One dead node or full disk makes thousands of replicas unhealthy, and this node does not know which problems merely follow from it. Any
//! ranking of the problems would let one cause fill the list and hide another. So the causes take turns.

use std::collections::{BTreeMap, BTreeSet};
use std::mem::discriminant;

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

/// Returns at most `count_max` of the replicas, worst first. The kinds of problems take turns, and within each kind its causes do. One
/// fault may have hundreds of causes: an isolated node has no leader for any set of voters.
pub(super) fn select(mut replicas: Vec<GroupStatus>, count_max: usize) -> Vec<GroupStatus> {
    let worst_first = |replica: &GroupStatus| (replica.illness.clone(), replica.id);
    replicas.sort_by_cached_key(worst_first);

    let kind = |replica: &GroupStatus| replica.illness.as_ref().map(discriminant);
    let kinds = replicas.chunk_by(|one, other| kind(one) == kind(other));
    let mut by_turn = Vec::from_iter(kinds.flat_map(|of_kind| by_turn_of_cause(of_kind).enumerate()));
    by_turn.sort_by_key(|(turn, _)| *turn);

    let mut selected =
        Vec::from_iter(by_turn.into_iter().take(count_max).map(|(_, replica)| replica.clone()));
    selected.sort_by_cached_key(worst_first);
    selected
}

/// Each cause gets one place before any cause gets a second one.
fn by_turn_of_cause(replicas: &[GroupStatus]) -> impl Iterator<Item = &GroupStatus> {
    let mut counts: BTreeMap<Cause, usize> = BTreeMap::new();
    let mut by_turn = Vec::new();
    for replica in replicas {
        let turn = counts.entry(Cause::of(replica)).or_default();
        *turn += 1;
        by_turn.push((*turn, replica));
    }
    by_turn.sort_by_key(|(turn, _)| *turn);
    by_turn.into_iter().map(|(_, replica)| replica)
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
            let selected = select(all.collect(), 15);
            assert_eq!(selected.len(), 15);
            assert!(causes.iter().all(|cause| selected.contains(cause)), "{common:?}");
            assert!(selected.is_sorted_by_key(|replica| &replica.illness));
        }

        let isolated = (10..30).map(|voter| replica(HealthProblem::NoLeader, [1, voter], false));
        let over_quota = replica(HealthProblem::OverQuota, [1, 3], false);
        assert!(select(isolated.chain([over_quota.clone()]).collect(), 10).contains(&over_quota));
    }
}
