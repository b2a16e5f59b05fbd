//! What the command of a group needs from the main group: members that read it, and a timestamp.

use std::collections::BTreeSet;
use std::sync::Once;
use std::time::Duration;

use quorate_core::quorum::majority;
use tokio::time::{Instant, timeout_at};

use crate::api::error::{NotAccepted, ProposeError};
use crate::api::member::NodeId;
use crate::api::time::Time;
use crate::cluster::readers::ReaderCheck;
use crate::fleet::model::error::GroupError;
use crate::fleet::store::replica_state::ReplicaState;
use crate::node::untyped::UntypedNode;
use crate::reads::shared_rounds::SharedRounds;
use crate::state::application::command::LogCommand;

/// Difference between the times of two clusters from which a restore warns.
const TIME_DIFFERENCE_MAX_MS: i128 = 1000;

/// Serves callers and the timers. It does not keep the node running.
pub(crate) struct CommandPreparer {
    pub(crate) node: UntypedNode,
    stamps: SharedRounds<Result<Time, ProposeError>>,
    time_warning: Once,
}

impl CommandPreparer {
    pub(crate) fn new(node: UntypedNode) -> Self {
        Self { node, stamps: SharedRounds::new(), time_warning: Once::new() }
    }

    /// Rejects a command that a node of the cluster may not read. `voters` are those of its group.
    pub(crate) async fn check_types(
        &self,
        command: &LogCommand,
        voters: &BTreeSet<NodeId>,
        within: Duration,
    ) -> Result<(), GroupError> {
        let local = &self.node.local;
        let Some(types) = local.state().command_types().filter(|types| types.needs_admission(command)) else {
            return Ok(());
        };
        let check = ReaderCheck {
            local,
            peers: &self.node.peers,
            types,
            commands: std::slice::from_ref(command),
            has_quorum_without: &|absent| voters.difference(absent).count() >= majority(voters.len()),
        };
        Box::pin(check.run(within)).await.into_iter().try_for_each(|verdict| verdict.map_err(refusal))
    }

    /// Rejects a command whose version a node of the cluster does not read.
    pub(crate) fn check_readers(&self, command: &LogCommand) -> Result<(), GroupError> {
        if command.version == 0 {
            return Ok(());
        }
        let members = self.node.local.state().members();
        self.node.proposals.check_readers(command.version, members.membership.nodes()).map_err(refusal)
    }

    /// Sets the timestamp of a command, if it has space for one.
    pub(crate) async fn prepare(&self, command: &mut LogCommand, within: Duration) -> Result<(), GroupError> {
        if command.stamp().is_some() {
            command.set_stamp(self.stamp(within).await?);
        }
        Ok(())
    }

    /// The time for the first state of a group, if that has [extras](crate::fleet::model::extras).
    pub(crate) async fn prepare_seed(
        &self,
        state: &ReplicaState,
        within: Duration,
    ) -> Result<Option<Time>, GroupError> {
        if state.header().extras.is_none() {
            return Ok(None);
        }
        self.stamp(within).await.map(Some)
    }

    /// Lets the cluster's time continue from that of a backup, unless it has begun. This node's catalog must be up to date.
    ///
    /// A time that has begun cannot go back. Nor can a restored group have an offset to it: states hold points in time, and applications
    /// pass these to other groups, for example in a split.
    pub(crate) async fn continue_time(&self, saved: Option<(Time, Time)>) -> Result<(), GroupError> {
        let Some(saved) = saved else { return Ok(()) };
        if self.node.local.state().time().is_none() {
            let within = self.node.local.timeouts().election_max;
            let has_quorum = self.node.time.begin_from(saved, within).await;
            if !has_quorum {
                return Err(GroupError::no_catalog(within));
            }
        }
        let ahead = |(time, date): (Time, Time)| i128::from(time.as_millis()) - i128::from(date.as_millis());
        let early_ms = self.node.time.dated().map_or(0, |own| ahead(own) - ahead(saved));
        if early_ms > TIME_DIFFERENCE_MAX_MS {
            self.time_warning.call_once(|| {
                tracing::warn!(early_ms, "the time of this cluster is ahead of that of the backup, so restored timers ring early; to avoid that, restore into a new cluster");
            });
        }
        Ok(())
    }

    /// The cluster time, as measured after this call has begun.
    pub(crate) async fn stamp(&self, within: Duration) -> Result<Time, GroupError> {
        let deadline = Instant::now() + within;
        let mut failure = GroupError::no_catalog(within);
        loop {
            let round = self.stamps.share(|| Box::pin(self.node.proposals.group_stamp(&self.node.peers)));
            match timeout_at(deadline, round).await.map_err(|_| failure)? {
                Err(ProposeError::NotAccepted(
                    reason @ (NotAccepted::NoLeader { .. } | NotAccepted::LeaderUnreachable { .. }),
                )) => failure = GroupError::Catalog(reason.into()),
                stamp => return stamp.map_err(GroupError::of_catalog),
            }
        }
    }
}

fn refusal(error: ProposeError) -> GroupError {
    match error {
        ProposeError::TooNew { version, member, reads } => GroupError::TooNew { version, member, reads },
        error => GroupError::Request(error),
    }
}
