//! The methods of [`Fleet`] that report on its groups: status, surveys and metrics.

use super::Fleet;
use crate::fleet::model::error::GroupError;
use crate::fleet::model::types::{FleetStatus, GroupId};
use crate::fleet::operations::observe::health::explain_quorum;
use crate::fleet::operations::observe::prometheus::metrics_text;
use crate::fleet::operations::observe::survey::{FleetSurvey, GroupSurvey, Surveys};
use crate::state::application::state_machine::StateMachine;

impl<S: StateMachine> Fleet<S> {
    /// The status of the replicas on this node, with the unhealthy ones. The time for this grows with the number of replicas.
    ///
    /// # Errors
    ///
    /// [`GroupError::Stopped`].
    pub async fn status(&self) -> Result<FleetStatus, GroupError> {
        self.client.status().await
    }

    /// Asks all members for their [status](Self::status), to find the unhealthy groups of the whole cluster. It needs no quorum, and
    /// takes at most a second, or an election timeout if that is longer.
    pub async fn survey(&self) -> FleetSurvey {
        Surveys::new(&self.client).survey().await
    }

    /// Asks all replicas of one group for their status. It needs no quorum, and no replica on this node.
    ///
    /// # Errors
    ///
    /// [`GroupError::NotFound`] if this node's copy of the catalog has no such group.
    pub async fn survey_group(&self, id: GroupId) -> Result<GroupSurvey, GroupError> {
        Surveys::new(&self.client).survey_group(id).await
    }

    /// Like [`Node::explain_quorum`](crate::Node::explain_quorum), after a [survey](Self::survey). So it also counts stopped replicas,
    /// and knows on any node which members respond.
    pub async fn explain_quorum(&self) -> Vec<String> {
        explain_quorum(&self.client).await
    }

    /// The [metrics](crate::docs::metrics) of the node and the totals of its groups, in the text format of Prometheus.
    pub async fn prometheus(&self) -> String {
        metrics_text(&self.client).await
    }
}
