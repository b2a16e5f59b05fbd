//! Hides the type of a state machine, which `Raft<C>` does not name, and records what the engine does not know of it.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use quorate::base::BoxFuture;

use crate::storage::{Applied, RaftStateMachine, Stored};
use crate::{
    LogId, OptionalSend, OptionalSync, RaftLogId as _, RaftSnapshotBuilder, RaftTypeConfig, Snapshot,
    SnapshotId, SnapshotMeta,
};

/// Any state machine.
pub(crate) struct Boxed<C: RaftTypeConfig> {
    machine: Box<dyn AnyMachine<C>>,
    noted: Arc<Noted<C>>,
}

/// What the state machine did last.
#[derive(Default)]
pub(crate) struct Noted<C: RaftTypeConfig> {
    /// Set before the clients get their responses. The engine counts entries as applied only after that.
    applied: Mutex<Option<LogId<C::NodeId>>>,
    snapshot_id: Mutex<SnapshotId>,
}

impl<C: RaftTypeConfig> Noted<C> {
    pub(crate) fn applied(&self) -> Option<LogId<C::NodeId>> {
        lock(&self.applied).clone()
    }

    pub(crate) fn snapshot_id(&self) -> SnapshotId {
        lock(&self.snapshot_id).clone()
    }

    fn note_snapshot(&self, meta: &SnapshotMeta<C::NodeId, C::Node>) {
        lock(&self.snapshot_id).clone_from(&meta.snapshot_id);
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl<C: RaftTypeConfig> Boxed<C> {
    pub(crate) fn new(machine: impl RaftStateMachine<C>, noted: Arc<Noted<C>>) -> Self {
        Self { machine: Box::new(machine), noted }
    }
}

impl<C: RaftTypeConfig> RaftStateMachine<C> for Boxed<C> {
    type SnapshotBuilder = BoxedBuilder<C>;

    async fn applied_state(&mut self) -> Stored<C, Applied<C>> {
        self.machine.applied().await
    }

    async fn apply<I: IntoIterator<Item = C::Entry> + OptionalSend>(
        &mut self,
        entries: I,
    ) -> Stored<C, Vec<C::R>> {
        let entries = Vec::from_iter(entries);
        let last = entries.last().map(|entry| entry.get_log_id().clone());
        let responses = self.machine.apply_all(entries).await?;
        *lock(&self.noted.applied) = last;
        Ok(responses)
    }

    async fn get_snapshot_builder(&mut self) -> BoxedBuilder<C> {
        BoxedBuilder { builder: self.machine.builder().await, noted: self.noted.clone() }
    }

    async fn begin_receiving_snapshot(&mut self) -> Stored<C, Box<C::SnapshotData>> {
        self.machine.begin().await
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta<C::NodeId, C::Node>,
        snapshot: Box<C::SnapshotData>,
    ) -> Stored<C, ()> {
        self.machine.install(meta, snapshot).await.map(|()| self.noted.note_snapshot(meta))
    }

    async fn get_current_snapshot(&mut self) -> Stored<C, Option<Snapshot<C>>> {
        Ok(self.machine.current().await?.inspect(|snapshot| self.noted.note_snapshot(&snapshot.meta)))
    }
}

/// Any snapshot builder.
pub(crate) struct BoxedBuilder<C: RaftTypeConfig> {
    builder: Box<dyn AnyBuilder<C>>,
    noted: Arc<Noted<C>>,
}

impl<C: RaftTypeConfig> RaftSnapshotBuilder<C> for BoxedBuilder<C> {
    async fn build_snapshot(&mut self) -> Stored<C, Snapshot<C>> {
        self.builder.build().await.inspect(|snapshot| self.noted.note_snapshot(&snapshot.meta))
    }
}

/// [`RaftStateMachine`] as a trait object.
trait AnyMachine<C: RaftTypeConfig>: OptionalSend + OptionalSync {
    fn applied(&mut self) -> BoxFuture<'_, Stored<C, Applied<C>>>;
    fn apply_all(&mut self, entries: Vec<C::Entry>) -> BoxFuture<'_, Stored<C, Vec<C::R>>>;
    fn builder(&mut self) -> BoxFuture<'_, Box<dyn AnyBuilder<C>>>;
    fn begin(&mut self) -> BoxFuture<'_, Stored<C, Box<C::SnapshotData>>>;
    fn current(&mut self) -> BoxFuture<'_, Stored<C, Option<Snapshot<C>>>>;
    fn install<'a>(
        &'a mut self,
        meta: &'a SnapshotMeta<C::NodeId, C::Node>,
        data: Box<C::SnapshotData>,
    ) -> BoxFuture<'a, Stored<C, ()>>;
}

impl<C: RaftTypeConfig, SM: RaftStateMachine<C>> AnyMachine<C> for SM {
    fn applied(&mut self) -> BoxFuture<'_, Stored<C, Applied<C>>> {
        Box::pin(self.applied_state())
    }

    fn apply_all(&mut self, entries: Vec<C::Entry>) -> BoxFuture<'_, Stored<C, Vec<C::R>>> {
        Box::pin(self.apply(entries))
    }

    fn builder(&mut self) -> BoxFuture<'_, Box<dyn AnyBuilder<C>>> {
        Box::pin(async { Box::new(self.get_snapshot_builder().await) as Box<dyn AnyBuilder<C>> })
    }

    fn begin(&mut self) -> BoxFuture<'_, Stored<C, Box<C::SnapshotData>>> {
        Box::pin(self.begin_receiving_snapshot())
    }

    fn current(&mut self) -> BoxFuture<'_, Stored<C, Option<Snapshot<C>>>> {
        Box::pin(self.get_current_snapshot())
    }

    fn install<'a>(
        &'a mut self,
        meta: &'a SnapshotMeta<C::NodeId, C::Node>,
        data: Box<C::SnapshotData>,
    ) -> BoxFuture<'a, Stored<C, ()>> {
        Box::pin(self.install_snapshot(meta, data))
    }
}

/// [`RaftSnapshotBuilder`] as a trait object.
trait AnyBuilder<C: RaftTypeConfig>: OptionalSend + OptionalSync {
    fn build(&mut self) -> BoxFuture<'_, Stored<C, Snapshot<C>>>;
}

impl<C: RaftTypeConfig, B: RaftSnapshotBuilder<C>> AnyBuilder<C> for B {
    fn build(&mut self) -> BoxFuture<'_, Stored<C, Snapshot<C>>> {
        Box::pin(self.build_snapshot())
    }
}
