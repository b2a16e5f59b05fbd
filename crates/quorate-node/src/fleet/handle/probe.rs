//! What a test cluster asks of a fleet, beside its public interface.

use super::Fleet;
use crate::fleet::model::types::{GroupId, ListedGroup};

impl Fleet<()> {
    pub(crate) fn generation(&self, group: GroupId) -> Option<u64> {
        Some(self.client.catalog.plan(group)?.generation)
    }

    pub(crate) fn listed_group(&self, group: GroupId) -> Option<ListedGroup> {
        self.list_groups(group.., 1).pop().filter(|listed| listed.id == group)
    }

    /// Whether this node leads a group, and has applied all commands that were acknowledged before the call.
    pub(crate) async fn confirm_leadership(&self, group: GroupId) -> bool {
        let own = Some(self.client.setup.node);
        let leads = async || self.group(group).status().await.is_ok_and(|status| status.leader == own);
        leads().await
            && self.client.read(group, false, &mut self.client.budget()).await.is_ok()
            && leads().await
    }
}
