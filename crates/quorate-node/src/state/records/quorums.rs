//! Which voters are a quorum: asks the rules of the library, and derives them from what the operator has set.
//!
//! [`Quorums`] wraps the core's `Membership`, so that the node need not count voters itself: with flexible quorums or zones, a majority
//! is not always a quorum. [`ClusterSettings::rule_for`] turns the configured kind of rule into the rule for a set of voters.

use std::collections::{BTreeMap, BTreeSet};

use quorate_core::Membership;
use quorate_core::quorum::Quorum;

use crate::api::attributes::QuorumRule;
use crate::api::error::MembershipError;
use crate::api::member::{Member, NodeId};
use crate::state::records::settings::ClusterSettings;

/// The voters of a configuration, and which of them are a quorum.
pub(crate) type Rule = quorate::rule::Rule<NodeId>;

/// Minimum number of voters for [`QuorumRule::Even`] to differ from a majority.
const EVEN_VOTERS_MIN: usize = 4;

/// The quorums of a membership: those of its only configuration, or during a change of all of them together.
pub(crate) struct Quorums(Membership<NodeId>);

impl Quorums {
    pub(crate) fn of(membership: &quorate::Membership<NodeId, Member>) -> Self {
        Self::with(membership.rules())
    }

    pub(crate) fn with(rules: impl IntoIterator<Item = Rule>) -> Self {
        Self(Membership::with_rules(rules, []))
    }

    /// All voters.
    pub(crate) fn voters(&self) -> BTreeSet<NodeId> {
        self.0.voters()
    }

    /// Whether these voters can commit entries with a leader among them.
    pub(crate) fn can_commit(&self, has: impl Fn(&NodeId) -> bool) -> bool {
        self.0.is_quorum(Quorum::Write, has)
    }

    /// See [`lacks_space`].
    pub(crate) fn lacks_space(&self, has_space: &BTreeMap<NodeId, bool>) -> bool {
        lacks_space(&self.0, |id| has_space.get(id).copied())
    }

    /// The end of the log entries that a quorum for commits holds; `end` returns that of each voter.
    pub(crate) fn quorum_end(&self, end: impl Fn(&NodeId) -> u64) -> u64 {
        self.0.reached(end).unwrap_or(0)
    }

    /// Whether these voters can elect a leader, which can then commit entries.
    pub(crate) fn can_elect(&self, has: impl Fn(&NodeId) -> bool) -> bool {
        self.0.is_quorum(Quorum::Election, has)
    }
}

/// Whether the voters that respond could commit, but only with some that have no disk space. `has_space` is `None` for the others.
///
/// A leader then rejects commands that free no space. They would wait in its log, in front of the commands that do.
pub(crate) fn lacks_space<N: quorate_core::ids::NodeId>(
    membership: &Membership<N>,
    has_space: impl Fn(&N) -> Option<bool>,
) -> bool {
    membership.is_quorum(Quorum::Write, |id| has_space(id).is_some())
        && !membership.is_quorum(Quorum::Write, |id| has_space(id) == Some(true))
}

impl ClusterSettings {
    /// The rule for these voters.
    ///
    /// # Errors
    ///
    /// [`MembershipError::RuleMismatch`] if the rule that the operator has set does not fit them, and
    /// [`MembershipError::Invalid`] if several of them are log-only.
    pub(crate) fn rule_for(&self, voters: &BTreeSet<NodeId>) -> Result<Rule, MembershipError> {
        let is_log_only = |id: &NodeId| self.of(*id).log_only;
        // A log-only voter that lags far behind gets a snapshot instead of entries, and drops those that it has. If several did so, too
        // few voters might be left with them.
        if voters.iter().filter(|id| is_log_only(id)).count() > 1 {
            let cause =
                "only one voter may be log-only; replace it instead of adding another one (member replace)";
            return Err(MembershipError::Invalid { cause: cause.to_owned() });
        }
        let rule = self.derived(voters)?;
        // Only the leader would hold the state then.
        if Quorums::with([rule.clone()]).can_commit(is_log_only) {
            let cause = "a log-only voter could commit alone, and it holds no state".to_owned();
            return Err(MembershipError::RuleMismatch { rule: self.rule.to_string(), cause });
        }
        Ok(rule)
    }

    fn derived(&self, voters: &BTreeSet<NodeId>) -> Result<Rule, MembershipError> {
        let mismatch = |cause: String| MembershipError::RuleMismatch { rule: self.rule.to_string(), cause };
        let count = voters.len();
        let rule = match &self.rule {
            QuorumRule::Majority => return Ok(Rule::Majority(voters.clone())),
            QuorumRule::Even if count < EVEN_VOTERS_MIN || count % 2 == 1 => {
                return Ok(Rule::Majority(voters.clone()));
            }
            QuorumRule::Even => Rule::half(voters.clone()),
            QuorumRule::Copies(copies) if usize::try_from(*copies).is_ok_and(|copies| copies > count) => {
                return Err(mismatch(format!("the number of voters would be {count}")));
            }
            QuorumRule::Copies(copies) => Rule::copies(*copies, voters.clone()),
            QuorumRule::Zones(zones) => {
                let mut groups: BTreeMap<&str, BTreeSet<NodeId>> =
                    zones.iter().map(|zone| (zone.as_str(), BTreeSet::new())).collect();
                for id in voters {
                    let zone = self.of(*id).zone;
                    let Some(group) = groups.get_mut(zone.as_str()) else {
                        let place =
                            if zone.is_empty() { "no zone".to_owned() } else { format!("zone {zone}") };
                        return Err(mismatch(format!(
                            "voter {id} is in {place} (member set {id} --zone NAME)"
                        )));
                    };
                    group.insert(*id);
                }
                if let Some((zone, _)) = groups.iter().find(|(_, group)| group.is_empty()) {
                    return Err(mismatch(format!("no voter would be in zone {zone}")));
                }
                Rule::zones(groups.into_values())
            }
        };
        rule.map_err(|error| mismatch(error.to_string()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::attributes::Attributes;

    /// Members 1 and 2 are in zone a, 3 and 4 in b, 5 in c, and the others in none.
    fn settings(rule: &str) -> ClusterSettings {
        let mut settings = ClusterSettings { rule: rule.parse().unwrap(), ..ClusterSettings::default() };
        for (id, zone) in [(1, "a"), (2, "a"), (3, "b"), (4, "b"), (5, "c")] {
            let attributes = Attributes { zone: zone.to_owned(), ..Attributes::default() };
            settings = settings.with(id, attributes);
        }
        settings
    }

    fn derived(rule: &str, voters: impl IntoIterator<Item = NodeId>) -> String {
        match settings(rule).rule_for(&voters.into_iter().collect()) {
            Ok(rule) => rule.to_string(),
            Err(error) => error.to_string(),
        }
    }

    #[test]
    fn the_rule_follows_the_voters() {
        assert_eq!(derived("majority", 1..=4), "(1, 2, 3, 4)");
        assert_eq!(derived("copies=2", 1..=3), "2 of (1, 2, 3)");
        assert_eq!(derived("copies=2", 1..=5), "2 of (1, 2, 3, 4, 5)");
        assert_eq!(derived("even", 1..=4), "2 of (1, 2, 3, 4)");
        assert_eq!(derived("even", 1..=5), "(1, 2, 3, 4, 5)");
        assert_eq!(derived("even", 1..=2), "(1, 2)");
        assert_eq!(derived("zones=a,b,c", 1..=5), "2 of (2 of (1, 2), 2 of (3, 4), 1 of (5))");
        assert_eq!(derived("zones=a,b", 2..=4), "2 of (1 of (2), 2 of (3, 4))");
    }

    #[test]
    fn a_rule_that_does_not_fit_the_voters_says_why() {
        for (rule, voters, cause) in [
            ("copies=3", vec![1, 2], "the number of voters would be 2"),
            ("copies=0", vec![1, 2], "must need 1 to 2"),
            ("zones=a,b", vec![1, 3, 5], "voter 5 is in zone c"),
            ("zones=a,b", vec![1, 3, 6], "voter 6 is in no zone (member set 6 --zone NAME)"),
            ("zones=a,b,c", vec![1, 3], "no voter would be in zone c"),
        ] {
            let text = derived(rule, voters);
            assert!(text.contains(rule) && text.contains(cause), "{text}");
        }
        let log_only = Attributes { log_only: true, ..Attributes::default() };
        for (rule, fits) in [("majority", true), ("copies=1", false)] {
            let rule = settings(rule).with(3, log_only.clone()).rule_for(&[1, 2, 3].into());
            assert_eq!(rule.is_ok(), fits, "{rule:?}");
        }
        let two = settings("majority").with(3, log_only.clone()).with(5, log_only);
        let refusal = two.rule_for(&[1, 2, 3, 4, 5].into()).unwrap_err().to_string();
        assert!(refusal.contains("only one voter may be log-only"), "{refusal}");
    }
}
