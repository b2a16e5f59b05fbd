//! Counts the groups of a cluster that lack a quorum or a copy, and explains which node failures the groups survive.

use super::survey::{FleetSurvey, Surveys};
use crate::fleet::client::timed::TimedClient;
use crate::fleet::model::catalog::tolerance::explain;
use crate::observe::quorum::explained_voters;

impl FleetSurvey {
    /// Groups that cannot commit: no member that responded leads them with a quorum. This includes groups without any running
    /// replica, and groups in an election.
    pub fn without_quorum(&self) -> usize {
        let led = self.nodes.values().map(|node| node.leading.saturating_sub(node.leading_without_quorum));
        // Members answer at different moments, so two of them may count the same group.
        self.groups.saturating_sub(led.fold(0, usize::saturating_add))
    }

    /// Groups that have a quorum, and a replica that is missing, does not respond, or has no space.
    pub fn under_replicated(&self) -> usize {
        let counted = self.nodes.values().map(|node| node.under_replicated).fold(0, usize::saturating_add);
        counted.min(self.groups)
    }

    /// The counts that are not zero, as phrases.
    pub(crate) fn problems(&self) -> Vec<String> {
        let counts =
            [("without a quorum", self.without_quorum()), ("that lack a copy", self.under_replicated())];
        let found = counts.into_iter().filter(|(_, count)| *count > 0);
        found.map(|(what, count)| format!("groups {what}: {count} of {}", self.groups)).collect()
    }
}

/// Surveys the members, and explains which failures the groups and the catalog survive.
pub(crate) async fn explain_quorum(client: &TimedClient) -> Vec<String> {
    let inner = client.inner().clone();
    let catalog = client.catalog.clone();
    let surveys = Surveys::new(client);
    let (survey, (_, quorum)) =
        tokio::join!(surveys.survey(), Box::pin(crate::observe::survey::survey(&inner)));

    let explained = client.setup.host.blocking(move || {
        let members = inner.local.state().members();
        let mut lines = explain(&catalog, &members, |node| survey.nodes.contains_key(&node));
        let problems = survey.problems();
        if !problems.is_empty() {
            lines.insert(0, format!("At present, there are {}.", problems.join("; ")));
        } else if survey.nodes.values().any(|node| node.ill_count > 0) {
            // The leader of a group may not have noticed yet that it lacks a copy.
            lines.insert(
                0,
                "At present, some replicas are unhealthy, and may not count; see `status`.".to_owned(),
            );
        } else if lines.is_empty() && survey.groups > 0 {
            lines.push("Each group survives the loss of any one node.".to_owned());
        }
        lines.extend(explained_voters(&inner, quorum.spare_voters));
        lines
    });
    explained.await.unwrap_or_else(|error| vec![format!("The explanation failed: {error}.")])
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fleet::model::types::FleetStatus;

    #[test]
    fn any_numbers_from_members_give_counts_within_the_groups() {
        let status =
            FleetStatus { leading: usize::MAX, under_replicated: usize::MAX, ..FleetStatus::default() };
        let nodes = [(1, status.clone()), (2, status)].into();
        let survey = FleetSurvey { groups: 5, nodes, ..FleetSurvey::default() };
        assert_eq!((survey.without_quorum(), survey.under_replicated()), (0, 5));
    }
}
