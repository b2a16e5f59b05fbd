//! The types and calls in which a test cluster of fleets differs from one of nodes with one group.

use futures_util::future::BoxFuture;

use crate::api::error::{ProposeError, ReadError};
use crate::fleet::{Fleet, GroupError, GroupId};
use crate::node::Node;
use crate::state::application::state_machine::StateMachine;

/// [`OneGroup`] or [`ManyGroups`]. The [`Program`](super::Program) decides it, so a test names it only in signatures.
pub trait ClusterKind: sealed::Sealed + 'static {
    /// The handle of a member, for tasks and [`run`](super::TestCluster::run).
    type Handle<S>: Clone;
    /// The error of a command.
    type ProposeError: std::error::Error + Send + Sync + 'static;
    /// The error of a read.
    type ReadError: std::error::Error + Send + Sync + 'static;

    #[doc(hidden)]
    const HAS_GROUPS: bool;

    #[doc(hidden)]
    fn untyped<S: StateMachine>(handle: &Self::Handle<S>) -> (Node<()>, Option<Fleet<()>>);

    #[doc(hidden)]
    fn propose<S: StateMachine>(
        handle: Self::Handle<S>,
        group: GroupId,
        command: S::Command,
    ) -> BoxFuture<'static, Result<S::Response, Self::ProposeError>>;

    #[doc(hidden)]
    fn read<S: StateMachine, T>(
        handle: &Self::Handle<S>,
        group: GroupId,
        read: impl FnOnce(&S) -> T,
    ) -> impl Future<Output = Result<T, Self::ReadError>>;
}

/// Each member is a [`Node`].
#[derive(Debug)]
pub enum OneGroup {}

/// Each member is a [`Fleet`]. See [`Program::fleet`](super::Program::fleet).
#[derive(Debug)]
pub enum ManyGroups {}

impl ClusterKind for OneGroup {
    type Handle<S> = Node<S>;
    type ProposeError = ProposeError;
    type ReadError = ReadError;

    const HAS_GROUPS: bool = false;

    fn untyped<S: StateMachine>(node: &Node<S>) -> (Node<()>, Option<Fleet<()>>) {
        (node.untyped(), None)
    }

    fn propose<S: StateMachine>(
        node: Node<S>,
        _group: GroupId,
        command: S::Command,
    ) -> BoxFuture<'static, Result<S::Response, ProposeError>> {
        Box::pin(async move { node.propose(command).await })
    }

    async fn read<S: StateMachine, T>(
        node: &Node<S>,
        _group: GroupId,
        read: impl FnOnce(&S) -> T,
    ) -> Result<T, ReadError> {
        node.read(read).await
    }
}

impl ClusterKind for ManyGroups {
    type Handle<S> = Fleet<S>;
    type ProposeError = GroupError;
    type ReadError = GroupError;

    const HAS_GROUPS: bool = true;

    fn untyped<S: StateMachine>(fleet: &Fleet<S>) -> (Node<()>, Option<Fleet<()>>) {
        (fleet.node().clone(), Some(fleet.untyped()))
    }

    fn propose<S: StateMachine>(
        fleet: Fleet<S>,
        group: GroupId,
        command: S::Command,
    ) -> BoxFuture<'static, Result<S::Response, GroupError>> {
        Box::pin(async move { fleet.group(group).propose(command).await })
    }

    async fn read<S: StateMachine, T>(
        fleet: &Fleet<S>,
        group: GroupId,
        read: impl FnOnce(&S) -> T,
    ) -> Result<T, GroupError> {
        fleet.group(group).read(read).await
    }
}

mod sealed {
    pub trait Sealed {}

    impl Sealed for super::OneGroup {}
    impl Sealed for super::ManyGroups {}
}
