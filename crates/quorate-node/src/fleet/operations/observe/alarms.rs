//! The alarms of a node with many groups: unhealthy groups, and limits that are near.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use quorate::rt::nonpoison::Mutex;
use tokio::time::sleep;

use super::survey::Surveys;
use crate::api::alarm::{Alarm, AlarmKind};
use crate::api::status::Role;
use crate::fleet::client::timed::{TimedClient, WeakClient};
use crate::fleet::model::catalog::GROUPS_MAX;
use crate::fleet::model::types::{FleetStatus, GroupId};

/// Minimum interval at which the alarm looks at all replicas.
const CHECK_EVERY: Duration = Duration::from_secs(5);

/// Raises an alarm while a group is unhealthy at two checks in a row. An election or a start is over sooner.
pub(crate) struct HealthAlarm {
    client: WeakClient,
    /// The text of the alarm, while it is raised.
    text: Arc<Mutex<Option<String>>>,
    /// The groups that were unhealthy at the last check.
    suspects: BTreeSet<GroupId>,
    /// The group that the text names.
    named: Option<GroupId>,
}

impl HealthAlarm {
    pub(crate) fn spawn(client: &TimedClient) {
        let alarm =
            Self { client: client.downgrade(), text: Arc::default(), suspects: BTreeSet::new(), named: None };
        let text = alarm.text.clone();
        client.inner().checks.add(Arc::new(move || {
            let text = text.lock().clone()?;
            Some(Alarm { kind: AlarmKind::IllGroups, text, is_shown_by_survey: true })
        }));
        client.inner().local.lifecycle().spawn(alarm.run());
    }

    async fn run(mut self) {
        loop {
            sleep(self.interval()).await;
            let Some(client) = self.client.upgrade() else { return };
            if let Some((unhealthy, phrases)) = unhealthy_groups(&client).await {
                self.update(unhealthy, phrases);
            }
        }
    }

    fn interval(&self) -> Duration {
        if !self.suspects.is_empty() {
            return CHECK_EVERY;
        }
        self.client.upgrade().map_or(CHECK_EVERY, |client| client.scan_interval().max(CHECK_EVERY))
    }

    fn update(&mut self, unhealthy: Vec<GroupId>, mut phrases: Vec<String>) {
        // Keep naming one group while it is unhealthy, so that the text does not change with each check.
        if self.named.is_none_or(|group| !unhealthy.contains(&group)) {
            self.named = unhealthy.iter().copied().find(|group| self.suspects.contains(group));
        }
        *self.text.lock() = self.named.map(|group| {
            phrases.push(format!(
                "group {group} is unhealthy, and others may be: the status lists them with their causes"
            ));
            phrases.join("; ")
        });
        self.suspects = unhealthy.into_iter().collect();
    }
}

/// The unhealthy groups that this node watches, and phrases with their counts.
///
/// Each node watches its own replicas. That misses a group whose replicas are all on stopped or removed nodes, so the leader of the
/// catalog watches the whole cluster. One node is enough: a survey by each would grow with the square of the members.
async fn unhealthy_groups(client: &TimedClient) -> Option<(Vec<GroupId>, Vec<String>)> {
    let ids = |status: &FleetStatus| status.ill.iter().map(|group| group.id).collect::<Vec<_>>();
    if client.node.role() != Role::Leader || client.catalog.lock().plans.groups.is_empty() {
        return Some((ids(&client.status().await.ok()?), Vec::new()));
    }
    let survey = Surveys::new(client).survey().await;
    let unhealthy = survey.unseen.iter().copied().chain(survey.nodes.values().flat_map(ids));
    Some((unhealthy.collect(), survey.problems()))
}

/// Lets the node warn before the groups reach their limit.
pub(crate) fn watch_limits(client: &TimedClient) {
    let weak = client.downgrade();
    client.node.watch_limit("groups", "remove or merge groups", move || {
        (weak.upgrade().map_or(0, |client| client.group_count()), GROUPS_MAX)
    });
}
