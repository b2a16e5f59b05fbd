//! Manual triggers and runtime switches.

use crate::bridge::Convert as _;
use crate::error::Fatal;
use crate::{Raft, RaftTypeConfig};

type Triggered<C> = Result<(), Fatal<<C as RaftTypeConfig>::NodeId>>;

/// Starts work on a node, even if its timers are off. The methods do not wait for the result.
pub struct Trigger<'r, C: RaftTypeConfig> {
    raft: &'r Raft<C>,
}

impl<C: RaftTypeConfig> Trigger<'_, C> {
    /// Starts an election, unless the node leads.
    pub async fn elect(&self) -> Triggered<C> {
        self.raft.published(self.raft.inner.engine.trigger().elect(false).await.convert())
    }

    /// Sends heartbeats, if the node leads.
    pub async fn heartbeat(&self) -> Triggered<C> {
        self.raft.inner.engine.trigger().heartbeat().await.convert()
    }

    /// Builds a snapshot.
    pub async fn snapshot(&self) -> Triggered<C> {
        self.raft.inner.engine.trigger().snapshot().await.convert()
    }

    /// Purges the log up to and including the index `upto`, as far as a snapshot covers it.
    pub async fn purge_log(&self, upto: u64) -> Triggered<C> {
        self.raft.inner.engine.trigger().purge_log(upto).await.convert()
    }
}

/// In 0.9, elections need both switches. The engine's elections do not depend on its ticks.
pub(super) struct ElectionSwitches {
    pub(super) tick: bool,
    pub(super) elect: bool,
}

/// Switches of a running node.
pub struct RuntimeConfigHandle<'r, C: RaftTypeConfig> {
    raft: &'r Raft<C>,
}

impl<C: RaftTypeConfig> RuntimeConfigHandle<'_, C> {
    /// See [`Config::enable_tick`](crate::Config::enable_tick).
    pub fn tick(&self, enabled: bool) {
        self.raft.inner.engine.runtime_config().tick(enabled);
        self.switch_elections(|switches| switches.tick = enabled);
    }

    /// See [`Config::enable_heartbeat`](crate::Config::enable_heartbeat).
    pub fn heartbeat(&self, enabled: bool) {
        self.raft.inner.engine.runtime_config().heartbeat(enabled);
    }

    /// See [`Config::enable_elect`](crate::Config::enable_elect).
    pub fn elect(&self, enabled: bool) {
        self.switch_elections(|switches| switches.elect = enabled);
    }

    fn switch_elections(&self, change: impl FnOnce(&mut ElectionSwitches)) {
        let mut switches = self.raft.inner.election_switches.lock();
        change(&mut switches);
        self.raft.inner.engine.runtime_config().elect(switches.tick && switches.elect);
    }
}

impl<C: RaftTypeConfig> Raft<C> {
    /// Manual triggers: elections, heartbeats, snapshots and purges.
    pub fn trigger(&self) -> Trigger<'_, C> {
        Trigger { raft: self }
    }

    /// Switches for timers, heartbeats and elections.
    pub fn runtime_config(&self) -> RuntimeConfigHandle<'_, C> {
        RuntimeConfigHandle { raft: self }
    }

    /// See [`RuntimeConfigHandle::tick`].
    #[deprecated(note = "use `runtime_config().tick()`")]
    pub fn enable_tick(&self, enabled: bool) {
        self.runtime_config().tick(enabled);
    }

    /// See [`RuntimeConfigHandle::heartbeat`].
    #[deprecated(note = "use `runtime_config().heartbeat()`")]
    pub fn enable_heartbeat(&self, enabled: bool) {
        self.runtime_config().heartbeat(enabled);
    }

    /// See [`RuntimeConfigHandle::elect`].
    #[deprecated(note = "use `runtime_config().elect()`")]
    pub fn enable_elect(&self, enabled: bool) {
        self.runtime_config().elect(enabled);
    }

    /// See [`Trigger::elect`].
    #[deprecated(note = "use `trigger().elect()`")]
    pub async fn trigger_elect(&self) -> Triggered<C> {
        self.trigger().elect().await
    }

    /// See [`Trigger::heartbeat`].
    #[deprecated(note = "use `trigger().heartbeat()`")]
    pub async fn trigger_heartbeat(&self) -> Triggered<C> {
        self.trigger().heartbeat().await
    }

    /// See [`Trigger::snapshot`].
    #[deprecated(note = "use `trigger().snapshot()`")]
    pub async fn trigger_snapshot(&self) -> Triggered<C> {
        self.trigger().snapshot().await
    }

    /// See [`Trigger::purge_log`].
    #[deprecated(note = "use `trigger().purge_log()`")]
    pub async fn purge_log(&self, upto: u64) -> Triggered<C> {
        self.trigger().purge_log(upto).await
    }
}
