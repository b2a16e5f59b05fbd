//! The operations of a node without the application's types. [`Node`](crate::Node) calls them, and they delegate to the main group.
//!
//! Each future is boxed here. Otherwise every crate that awaits one would compile it again, with everything in it.

use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use quorate::sessions::RequestId;

use crate::api::builder::Builder;
use crate::api::error::{BootstrapError, JoinError, MembershipError, ProposeError, ReadError, StartError};
use crate::api::history::History;
use crate::api::idempotency_key::IdempotencyKey;
use crate::api::leadership_watch::Leader;
use crate::api::member::{Member, NodeId};
use crate::api::membership_change::MembershipChange;
use crate::api::status::Members;
use crate::api::verification::{RefillError, Refilled, Verification};
use crate::cluster::messages::Proposed;
use crate::joining::VoteIntent;
use crate::main_group::MainGroup;
use crate::node::start::{RunningNode, start};
use crate::observe::ready::{NotReady, ready};
use crate::proposals::Checked;
use crate::state::application::command::LogCommand;
use crate::state::checks::command_types::ProgramCommands;
use crate::state::replicated::backing::StoreFactory;
use crate::storage::backup_file::{Backup, BackupError};

/// A running node without the types of its application.
#[derive(Clone)]
pub(crate) struct UntypedNode(pub(super) Arc<MainGroup>);

impl Deref for UntypedNode {
    type Target = Arc<MainGroup>;

    fn deref(&self) -> &Arc<MainGroup> {
        &self.0
    }
}

impl UntypedNode {
    pub(crate) fn start(
        options: Builder,
        machines: StoreFactory,
        commands: ProgramCommands,
    ) -> BoxFuture<'static, Result<RunningNode, StartError>> {
        Box::pin(start(options, machines, commands))
    }

    /// Whether the node has a state but no membership. That is the case only while it [rejoins](crate::fleet::rejoin) a recovered
    /// fleet.
    pub(crate) fn is_rejoining(&self) -> bool {
        let position = self.local.state().position();
        position.applied.is_some() && position.members.membership.nodes().next().is_none()
    }

    pub(crate) fn history(&self, span: Duration) -> BoxFuture<'_, History> {
        // A longer span has larger responses.
        let within = (span / 20).clamp(Duration::from_millis(500), Duration::from_secs(2));
        Box::pin(self.history_store.gather(span, within))
    }

    pub(crate) fn propose(
        &self,
        command: LogCommand,
        id: Option<RequestId>,
        within: Duration,
    ) -> BoxFuture<'_, Proposed> {
        Box::pin(self.proposals.propose(command, id, within))
    }

    pub(crate) fn propose_many(
        &self,
        commands: Vec<(Option<RequestId>, Checked)>,
        within: Duration,
    ) -> BoxFuture<'_, Vec<Proposed>> {
        Box::pin(self.proposals.propose_many(commands, within))
    }

    pub(crate) fn propose_with_key(
        &self,
        key: IdempotencyKey,
        digest: u64,
        commands: Vec<LogCommand>,
        within: Duration,
    ) -> BoxFuture<'_, Result<Vec<Proposed>, ProposeError>> {
        Box::pin(self.proposals.propose_with_key(key, digest, commands, within))
    }

    pub(crate) fn propose_as<'a>(
        &'a self,
        leader: &'a Leader,
        command: LogCommand,
        within: Duration,
    ) -> BoxFuture<'a, Proposed> {
        Box::pin(self.proposals.propose_as(leader, command, within))
    }

    pub(crate) fn set_metadata(
        &self,
        replaced: u64,
        bytes: Bytes,
        within: Duration,
    ) -> BoxFuture<'_, Result<bool, ProposeError>> {
        Box::pin(self.proposals.set_metadata(replaced, bytes, within))
    }

    pub(crate) fn relay_confirms_metadata(&self, within: Duration) -> BoxFuture<'_, bool> {
        Box::pin(self.reads.relay_confirms_metadata(within))
    }

    pub(crate) fn keep_metadata_lease(&self) -> BoxFuture<'_, ()> {
        Box::pin(async { match self.reads.keep_metadata_lease().await {} })
    }

    pub(crate) fn enforce_metadata(&self, within: Duration) -> BoxFuture<'_, Result<(), Duration>> {
        Box::pin(self.reads.enforce_metadata(within))
    }

    pub(crate) fn wait_linearizable(&self, within: Duration) -> BoxFuture<'_, Result<(), ReadError>> {
        Box::pin(self.reads.wait_linearizable(within))
    }

    pub(crate) fn fetch_members(&self, within: Duration) -> BoxFuture<'_, Result<Members, ReadError>> {
        Box::pin(async move { Ok(self.members.list(within).await?) })
    }

    pub(crate) fn bootstrap(&self, within: Duration) -> BoxFuture<'_, Result<(), BootstrapError>> {
        Box::pin(self.joining.bootstrap(within))
    }

    pub(crate) fn join<'a>(
        &'a self,
        members: &'a [String],
        intent: VoteIntent,
        within: Duration,
    ) -> BoxFuture<'a, Result<(), JoinError>> {
        Box::pin(self.joining.join(members, intent, within))
    }

    pub(crate) fn vote_when_ready(&self, within: Duration) -> BoxFuture<'_, ()> {
        Box::pin(self.joining.vote_when_ready(within))
    }

    pub(crate) fn change(
        &self,
        change: MembershipChange,
        within: Duration,
    ) -> BoxFuture<'_, Result<(), MembershipError>> {
        Box::pin(self.members.change(change, within))
    }

    pub(crate) fn change_when_drained(
        &self,
        change: MembershipChange,
        within: Duration,
    ) -> BoxFuture<'_, Result<(), MembershipError>> {
        Box::pin(self.members.change_when_drained(change, within))
    }

    pub(crate) fn transfer_leader(
        &self,
        to: NodeId,
        within: Duration,
    ) -> BoxFuture<'_, Result<(), MembershipError>> {
        Box::pin(self.members.transfer_leader(to, within))
    }

    pub(crate) fn change_when_ready(
        &self,
        change: MembershipChange,
        progress_timeout: Duration,
        within: Duration,
    ) -> BoxFuture<'_, Result<(), MembershipError>> {
        Box::pin(self.members.change_when_ready(change, progress_timeout, within))
    }

    pub(crate) fn replace(
        &self,
        old: NodeId,
        new: NodeId,
        member: Option<Member>,
        within: Duration,
    ) -> BoxFuture<'_, Result<(), MembershipError>> {
        Box::pin(self.members.replace(old, new, member, within))
    }

    pub(crate) fn snapshot(&self, within: Duration) -> BoxFuture<'_, Result<u64, ReadError>> {
        Box::pin(self.backups.snapshot(within))
    }

    pub(crate) fn backup(&self, within: Duration) -> BoxFuture<'_, Result<Backup, BackupError>> {
        Box::pin(self.backups.backup(within))
    }

    pub(crate) fn force_backup(&self, within: Duration) -> BoxFuture<'_, Result<Backup, BackupError>> {
        Box::pin(self.backups.force_backup(within))
    }

    pub(crate) fn ask_voters(&self, question: Bytes, within: Duration) -> BoxFuture<'_, Option<Bytes>> {
        Box::pin(self.queries.ask_voters(question, within))
    }

    pub(crate) fn ready(&self, within: Duration) -> BoxFuture<'_, Result<(), NotReady>> {
        Box::pin(ready(&self.0, within))
    }

    pub(crate) fn verify(&self, group: Option<u64>) -> BoxFuture<'_, Verification> {
        Box::pin(self.verifier.verify(group))
    }

    pub(crate) fn refill(
        &self,
        group: Option<u64>,
        node: NodeId,
        from: Option<NodeId>,
    ) -> BoxFuture<'_, Result<Refilled, RefillError>> {
        Box::pin(self.verifier.refill(group, node, from))
    }

    pub(crate) fn step_down(&self) -> BoxFuture<'_, bool> {
        Box::pin(self.transfer.step_down())
    }

    pub(crate) fn prepare_stop(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {
            self.transfer.prepare_stop().await;
            tokio::join!(biased; self.time.prepare_stop(), self.verifier.store_checkpoints());
        })
    }
}
