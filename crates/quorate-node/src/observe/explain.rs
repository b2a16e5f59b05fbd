//! Explains in sentences which losses of nodes and zones a quorum rule survives, for `Node::explain_quorum`. It asks the core about
//! every combination of lost voters, so it needs no formula for each kind of rule. Above 16 voters, it only states the rule.
//! In a fleet, this covers only the catalog. `fleet/operations/observe/health.rs` explains the groups.

use std::collections::BTreeMap;

use crate::api::member::NodeId;
use crate::state::records::quorums::{Quorums, Rule};

/// Maximum number of voters. Each more doubles the number of combinations.
const VOTERS_MAX: usize = 16;

/// Maximum number of combinations that are listed one by one.
const COMBINATIONS_SHOWN_MAX: usize = 12;

/// Explains the quorums with these rules; a joint configuration has several. `subject` is "cluster" or "catalog". `zone_of` returns the
/// zone of a voter, which may be empty. Takes some time with many voters.
pub(crate) fn explain(subject: &str, rules: Vec<Rule>, zone_of: impl Fn(NodeId) -> String) -> Vec<String> {
    let mut lines: Vec<String> =
        rules.iter().map(|rule| format!("A commit needs {}.", needs(rule))).collect();
    let quorums = Quorums::with(rules);
    let voters: Vec<NodeId> = quorums.voters().into_iter().collect();
    if voters.is_empty() {
        return vec!["This node belongs to no cluster yet.".to_owned()];
    }
    if voters.len() > VOTERS_MAX {
        lines.push(format!("There are more than {VOTERS_MAX} voters, so their losses are not listed."));
        return lines;
    }
    let mut zones: BTreeMap<String, usize> = BTreeMap::new();
    for (at, id) in voters.iter().enumerate() {
        *zones.entry(zone_of(*id)).or_default() |= 1 << at;
    }
    zones.remove("");
    let losses = |goes_on: &dyn Fn(&dyn Fn(&NodeId) -> bool) -> bool| {
        let stays = |lost: usize, id: &NodeId| voters.binary_search(id).is_ok_and(|at| lost >> at & 1 == 0);
        let bearable = (0..1 << voters.len()).map(|lost: usize| goes_on(&|id| stays(lost, id)));
        Losses { voters: &voters, zones: &zones, bearable: bearable.collect() }
    };
    let elections = losses(&|has| quorums.can_elect(has));
    let commits = losses(&|has| quorums.can_commit(has));
    lines.push(format!("The {subject} survives the loss of {}.", elections.bearable_ones()));
    lines.push(format!("No leader can be elected without {}.", elections.fatal_ones()));
    if commits.bearable != elections.bearable {
        lines.push(format!(
            "While the leader is not lost, writes survive the loss of {}.",
            commits.bearable_ones()
        ));
        lines.push(format!("Nothing can be committed without {}.", commits.fatal_ones()));
    }
    lines
}

/// What a rule needs for a commit, in words.
pub(crate) fn needs(rule: &Rule) -> String {
    match rule {
        Rule::Majority(_) => format!("a majority of {rule}"),
        rule => rule.to_string(),
    }
}

/// Which voters can be lost together. A combination is a number with one bit for each lost voter.
struct Losses<'a> {
    voters: &'a [NodeId],
    /// The voters in each zone.
    zones: &'a BTreeMap<String, usize>,
    /// For each combination, whether the cluster goes on without it.
    bearable: Vec<bool>,
}

impl Losses<'_> {
    fn is_bearable(&self, lost: usize) -> bool {
        self.bearable.get(lost) == Some(&true)
    }

    /// The number of voters that can be lost, whichever they are.
    fn any(&self) -> usize {
        let fatal = (0..self.bearable.len()).filter(|lost| !self.is_bearable(*lost));
        fatal.map(size).min().unwrap_or_default().saturating_sub(1)
    }

    fn bearable_ones(&self) -> String {
        let mut parts = Vec::new();
        match self.any() {
            0 => {
                let single = (0..self.voters.len()).filter(|at| self.is_bearable(1 << at));
                let single: Vec<String> =
                    single.filter_map(|at| Some(self.voters.get(at)?.to_string())).collect();
                if !single.is_empty() {
                    parts.push(format!("node {}", list(&single, "or")));
                }
            }
            1 => parts.push("any one node".to_owned()),
            count => parts.push(format!("any {count} nodes")),
        }
        let zones = self.zones.iter().filter(|(_, lost)| self.is_bearable(**lost));
        let zones: Vec<String> = zones.map(|(zone, _)| zone.clone()).collect();
        if !zones.is_empty() {
            parts.push(format!("all of zone {}", list(&zones, "or")));
        }
        if parts.is_empty() { "no node".to_owned() } else { parts.join("; ") }
    }

    /// The smallest combinations that cannot be lost. All others contain one of them.
    fn fatal_ones(&self) -> String {
        let bits = |lost: usize| (0..self.voters.len()).filter(move |at| lost >> at & 1 == 1);
        let is_smallest = |lost: &usize| {
            !self.is_bearable(*lost) && bits(*lost).all(|at| self.is_bearable(lost & !(1 << at)))
        };
        let fatal: Vec<usize> = (0..self.bearable.len()).filter(is_smallest).collect();
        let least = self.any().saturating_add(1);
        let count_of_size = (0..self.bearable.len()).filter(|lost| size(*lost) == least).count();
        if fatal.len() > 1 && fatal.len() == count_of_size && fatal.iter().all(|lost| size(*lost) == least) {
            // Every loss of `least` voters is fatal, whichever they are.
            return if least == 1 {
                "any of the nodes".to_owned()
            } else {
                format!("any {least} of the nodes")
            };
        }
        let name = |lost: &usize| {
            let ids: Vec<String> =
                bits(*lost).filter_map(|at| Some(self.voters.get(at)?.to_string())).collect();
            format!("{} {}", if ids.len() > 1 { "nodes" } else { "node" }, list(&ids, "and"))
        };
        let mut names: Vec<String> = fatal.iter().take(COMBINATIONS_SHOWN_MAX).map(name).collect();
        if fatal.len() > COMBINATIONS_SHOWN_MAX {
            names.push(format!("{} other combinations", fatal.len().saturating_sub(COMBINATIONS_SHOWN_MAX)));
        }
        list(&names, "or")
    }
}

fn size(lost: usize) -> usize {
    usize::try_from(lost.count_ones()).unwrap_or(usize::MAX)
}

/// Joins names as in `a, b or c`.
fn list(names: &[String], last: &str) -> String {
    match names {
        [] => String::new(),
        [name] => name.clone(),
        [first @ .., name] => format!("{} {last} {name}", first.join(", ")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The voters 1, 2, … are in the zones with these names.
    fn explained(rule: impl Fn(std::collections::BTreeSet<NodeId>) -> Rule, zones: &[&str]) -> Vec<String> {
        let voters = (1..).zip(zones).map(|(id, _)| id).collect();
        let zone = |id: NodeId| zones[usize::try_from(id).unwrap() - 1].to_owned();
        explain("cluster", vec![rule(voters)], zone)[1..].to_vec()
    }

    #[test]
    fn majorities_and_copies_are_explained() {
        assert_eq!(
            explained(Rule::Majority, &["a", "b", "b"]),
            [
                "The cluster survives the loss of any one node; all of zone a.",
                "No leader can be elected without any 2 of the nodes."
            ]
        );
        assert_eq!(
            explain("cluster", Vec::new(), |_| String::new()),
            ["This node belongs to no cluster yet."]
        );
        for zones in [&[""][..], &["", ""]] {
            assert_eq!(explained(Rule::Majority, zones)[0], "The cluster survives the loss of no node.");
        }
        assert_eq!(explained(Rule::Majority, &[""])[1], "No leader can be elected without node 1.");
        assert_eq!(
            explained(Rule::Majority, &["", ""])[1],
            "No leader can be elected without any of the nodes."
        );
        assert_eq!(
            explained(|voters| Rule::copies(2, voters).unwrap(), &[""; 5]),
            [
                "The cluster survives the loss of any one node.",
                "No leader can be elected without any 2 of the nodes.",
                "While the leader is not lost, writes survive the loss of any 3 nodes.",
                "Nothing can be committed without any 4 of the nodes.",
            ]
        );
    }

    #[test]
    fn zones_are_explained() {
        let rule = |_| Rule::zones([[1, 2].into(), [3, 4].into(), [5].into()]).unwrap();
        assert_eq!(
            explained(rule, &["a", "a", "b", "b", "c"]),
            [
                "The cluster survives the loss of any one node; all of zone a, b or c.",
                "No leader can be elected without nodes 1 and 3, nodes 2 and 3, nodes 1 and 4, nodes 2 and 4, \
                 nodes 1 and 5, nodes 2 and 5, nodes 3 and 5 or nodes 4 and 5.",
            ]
        );
        let rule = |_| Rule::zones([[1].into(), [2, 3, 4].into()]).unwrap();
        assert_eq!(
            explained(rule, &["a", "b", "b", "b"])[..2],
            [
                "The cluster survives the loss of node 2, 3 or 4.",
                "No leader can be elected without node 1, nodes 2 and 3, nodes 2 and 4 or nodes 3 and 4.",
            ]
        );
    }

    #[test]
    fn long_lists_end_and_more_voters_are_refused() {
        let zones = |_| Rule::zones([1, 5, 9, 13].map(|first| (first..first + 4).collect())).unwrap();
        let text = explained(zones, &[""; 16]).join(" ");
        assert!(text.contains("other combinations") && text.len() < 2_000, "{text}");
        assert!(explained(Rule::Majority, &[""; 17])[0].contains("more than 16"));
    }
}
