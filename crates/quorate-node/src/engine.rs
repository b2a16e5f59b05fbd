//! The operations of a node that its handles call.
//!
//! Each future is boxed here. Otherwise every crate that awaits one would compile it again, with everything in it.

use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use quorate::sessions::RequestId;

use crate::disk::backup::{Backup, BackupError};
use crate::inner::Inner;
use crate::leader::many::Checked;
use crate::observe::ready::NotReady;
use crate::peers::messages::{Change, Request};
use crate::start::{Running, start};
use crate::state::command::Command;
use crate::state::on_disk::Machines;
use crate::types::builder::Builder;
use crate::types::error::{BootstrapError, JoinError, MembershipError, ProposeError, ReadError, StartError};
use crate::types::leadership::Leader;
use crate::types::member::{Member, NodeId};
use crate::types::status::Members;

/// A running node without the types of its application.
#[derive(Clone)]
pub(crate) struct Engine(pub(crate) Arc<Inner>);

impl Deref for Engine {
    type Target = Arc<Inner>;

    fn deref(&self) -> &Arc<Inner> {
        &self.0
    }
}

impl Engine {
    pub(crate) fn start(
        options: Builder,
        machines: Machines,
    ) -> BoxFuture<'static, Result<Running, StartError>> {
        Box::pin(start(options, machines))
    }

    pub(crate) fn propose(
        &self,
        command: Command,
        id: Option<RequestId>,
        within: Duration,
    ) -> BoxFuture<'_, Result<Bytes, ProposeError>> {
        Box::pin(self.0.propose(command, id, within))
    }

    pub(crate) fn propose_many(
        &self,
        commands: Vec<(Option<RequestId>, Checked)>,
        within: Duration,
    ) -> BoxFuture<'_, Vec<Result<Bytes, ProposeError>>> {
        Box::pin(self.0.propose_many(commands, within))
    }

    pub(crate) fn propose_as<'a>(
        &'a self,
        leader: &'a Leader,
        command: Command,
        within: Duration,
    ) -> BoxFuture<'a, Result<Bytes, ProposeError>> {
        Box::pin(self.0.propose_as(leader, command, within))
    }

    pub(crate) fn wait_linearizable(&self, within: Duration) -> BoxFuture<'_, Result<(), ReadError>> {
        Box::pin(self.0.wait_linearizable(within))
    }

    pub(crate) fn fetch_members(&self, within: Duration) -> BoxFuture<'_, Result<Members, ReadError>> {
        Box::pin(async move { Ok(self.0.call_leader(Request::Members, within).await?) })
    }

    pub(crate) fn bootstrap(&self, within: Duration) -> BoxFuture<'_, Result<(), BootstrapError>> {
        Box::pin(self.0.bootstrap(within))
    }

    pub(crate) fn join<'a>(
        &'a self,
        members: &'a [String],
        within: Duration,
    ) -> BoxFuture<'a, Result<(), JoinError>> {
        Box::pin(self.0.join(members, within))
    }

    pub(crate) fn vote_when_ready(&self, within: Duration) -> BoxFuture<'_, ()> {
        Box::pin(self.0.vote_when_ready(within))
    }

    pub(crate) fn change(
        &self,
        request: Request,
        within: Duration,
    ) -> BoxFuture<'_, Result<(), MembershipError>> {
        Box::pin(self.0.change(request, within))
    }

    pub(crate) fn change_when_ready(
        &self,
        change: Change,
        patience: Duration,
        within: Duration,
    ) -> BoxFuture<'_, Result<(), MembershipError>> {
        Box::pin(self.0.change_when_ready(change, patience, within))
    }

    pub(crate) fn replace(
        &self,
        old: NodeId,
        new: NodeId,
        member: Option<Member>,
        within: Duration,
    ) -> BoxFuture<'_, Result<(), MembershipError>> {
        Box::pin(self.0.replace(old, new, member, within))
    }

    pub(crate) fn snapshot(&self, within: Duration) -> BoxFuture<'_, Result<u64, ReadError>> {
        Box::pin(self.0.snapshot(within))
    }

    pub(crate) fn backup(&self, within: Duration) -> BoxFuture<'_, Result<Backup, BackupError>> {
        Box::pin(self.0.backup(within))
    }

    pub(crate) fn ask_voters(&self, question: Bytes, within: Duration) -> BoxFuture<'_, Option<Bytes>> {
        Box::pin(self.0.ask_voters(question, within))
    }

    pub(crate) fn ready(&self, within: Duration) -> BoxFuture<'_, Result<(), NotReady>> {
        Box::pin(self.0.ready(within))
    }

    pub(crate) fn prepare_stop(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.0.prepare_stop())
    }
}
