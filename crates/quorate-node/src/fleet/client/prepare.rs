//! What a command with [extras](crate::fleet::extras) needs from the main group: members that read it, and a timestamp.

use tokio::time::timeout_at;

use super::{FleetClient, RetryBudget};
use crate::api::error::{NotAccepted, ProposeError};
use crate::api::time::Time;
use crate::fleet::driver::DriverRequest;
use crate::fleet::entry::{GroupProposal, ReplicaId};
use crate::fleet::error::GroupError;
use crate::fleet::wire::{CallOutcome, LeaderCall};
use crate::state::command::LogCommand;

impl FleetClient {
    /// Checks that all members read the command, and sets its timestamp if it has space for one.
    pub(super) async fn prepare(
        &self,
        command: &mut LogCommand,
        budget: &RetryBudget,
    ) -> Result<(), GroupError> {
        self.check_readers_of_extras(budget).await?;
        if command.stamp().is_some() {
            command.set_stamp(self.stamp(budget).await?);
        }
        Ok(())
    }

    /// Asks the members once after each start of this node. Extras came in the same release as idempotency keys.
    pub(crate) async fn check_readers_of_extras(&self, budget: &RetryBudget) -> Result<(), GroupError> {
        let node = self.node.inner();
        let checked = self.readers_of_extras.get_or_try_init(|| async {
            match node.proposals.member_without_keys(&node.peers, budget.left()).await {
                Ok(None) => Ok(()),
                Ok(Some(member)) => Err(GroupError::NotUpgraded {
                    member,
                    cause: "runs an earlier version; upgrade it".to_owned(),
                }),
                Err(ProposeError::NotAccepted(NotAccepted::KeysTooNew { member, cause })) => {
                    Err(GroupError::NotUpgraded { member, cause })
                }
                Err(error) => Err(GroupError::of_catalog(error)),
            }
        });
        timeout_at(budget.deadline, checked).await.map_err(|_| budget.no_catalog())?.copied()
    }

    /// The cluster time, as measured after this call has begun.
    pub(crate) async fn stamp(&self, budget: &RetryBudget) -> Result<Time, GroupError> {
        let (node, within) = (self.node.inner(), self.setup.options.election_timeout_max.saturating_mul(2));
        let mut failure = None;
        loop {
            let round = self.stamps.share(|| Box::pin(node.proposals.group_stamp(&node.peers, within)));
            match timeout_at(budget.deadline, round).await {
                Ok(Err(
                    error @ ProposeError::NotAccepted(
                        NotAccepted::NoLeader { .. } | NotAccepted::LeaderUnreachable { .. },
                    ),
                )) => failure = Some(error),
                Ok(stamp) => return stamp.map_err(GroupError::of_catalog),
                Err(_) => return Err(failure.map_or_else(|| budget.no_catalog(), GroupError::Catalog)),
            }
        }
    }

    /// Proposes a wake entry to a local replica, and returns whether that has applied it.
    ///
    /// It needs no session, because a second one does no harm. Nor is it admitted as commands are: leases must also end in a group that
    /// is overloaded, or out of space.
    pub(crate) async fn wake(&self, to: ReplicaId, budget: &RetryBudget) -> Result<bool, GroupError> {
        let mut command = LogCommand::wake(self.setup.wake_version.unwrap_or_default());
        self.check_readers(&command)?;
        self.prepare(&mut command, budget).await?;
        let proposal = GroupProposal { node: 0, start: 0, number: 0, floor: 0, command }.encode();
        let call = LeaderCall::Propose { proposal, frees_space: true };
        let outcome = self.request(|caller| DriverRequest::Call { to, call, caller });
        Ok(matches!(timeout_at(budget.deadline, outcome).await, Ok(Some(CallOutcome::Response(_)))))
    }
}
