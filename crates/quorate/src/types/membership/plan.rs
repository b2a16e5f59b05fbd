//! The entries that lead from one membership to the next.

use crate::membership::resolved::{Resolved, as_default, resolve, validate};
use crate::membership::{RaftMembership, RaftMembershipEdit};
use crate::type_config::alias::{ChangeMembershipErrorOf, MembershipEditOf, MembershipOf, NodeIdOf};
use crate::type_config::{RaftTypeConfig, TypeConfigExt};
use crate::types::rule::Rule;

/// A change of the membership, as its caller has described it.
pub(crate) struct Change<C: RaftTypeConfig> {
    pub(crate) edit: MembershipEditOf<C>,
    /// Whether removed voters become learners.
    pub(crate) retain: bool,
    pub(crate) rule: Option<NewRule<C>>,
    /// Whether other quorums always need a joint membership first.
    pub(crate) through_joint: bool,
}

/// The voters of a goal and their quorums.
pub(crate) struct NewRule<C: RaftTypeConfig> {
    pub(crate) rule: Rule<C::NodeId>,
    /// Only the default membership has rules. So this function comes from the call that sets the rule, where the types are known.
    pub(crate) apply: fn(MembershipEditOf<C>, &MembershipOf<C>, Rule<NodeIdOf<C>>, bool) -> MembershipOf<C>,
}

/// The entries of one membership change.
pub(crate) struct Plan<C: RaftTypeConfig> {
    /// Written first, if the goal cannot follow the current membership directly.
    pub(crate) joint: Option<Resolved<C>>,
    pub(crate) goal: Resolved<C>,
}

impl<C: RaftTypeConfig> Change<C> {
    /// The entries that lead from `current` to the result of this change. This runs code of the application.
    pub(crate) fn plan(self, current: &MembershipOf<C>) -> Result<Plan<C>, ChangeMembershipErrorOf<C>> {
        let Self { edit, retain, rule, through_joint } = self;
        let edited = match rule {
            Some(NewRule { rule, apply }) => Ok(apply(edit, current, rule, retain)),
            None => edit.apply(current, retain),
        };
        let goal = edited.map_err(|error| error.map_user_defined(|own| C::err_from_error(&own)))?;
        let goal = validate::<C>(goal)?;

        let is_direct = if through_joint {
            adds_no_configuration(current, &goal.membership)
        } else {
            current.supports_direct_transition_to(&goal.membership)
        };
        let joint = if is_direct { None } else { Some(resolve(current.joint_with(&goal.membership))?) };
        Ok(Plan { joint, goal })
    }
}

/// Whether `current` has each configuration of `goal` already. Each quorum of `current` then contains one of `goal`.
fn adds_no_configuration<M: RaftMembership>(current: &M, goal: &M) -> bool {
    let (Some(current), Some(goal)) = (as_default(current), as_default(goal)) else { return false };
    goal.rules().all(|rule| current.rules().any(|known| known == rule))
}
