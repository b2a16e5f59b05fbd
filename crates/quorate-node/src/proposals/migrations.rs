//! Proposes the steps of the state's [migration](crate::state::application::migration), while this node leads.

use std::io;
use std::sync::Arc;

use quorate::rt::nonpoison::Mutex;
use tokio::time::sleep;

use crate::api::alarm::Alarm;
use crate::cluster::local_member::LocalMember;
use crate::leadership::Leadership;
use crate::proposals::Proposals;
use crate::proposals::timers::{PAUSE_FAILED, PAUSE_MIN};
use crate::state::application::command::LogCommand;
use crate::state::application::migration::Migration;

pub(crate) struct Migrator {
    local: Arc<LocalMember>,
    leadership: Arc<Leadership>,
    proposals: Arc<Proposals>,
    /// What this node has last found as the leader.
    found: Mutex<Option<Migration>>,
}

impl Migrator {
    pub(crate) fn new(
        local: Arc<LocalMember>,
        leadership: Arc<Leadership>,
        proposals: Arc<Proposals>,
    ) -> Self {
        Self { local, leadership, proposals, found: Mutex::default() }
    }

    pub(crate) fn alarm(&self) -> Option<Alarm> {
        let found = self.found.lock().clone()?;
        Some(found.alarm(self.proposals.mark()))
    }

    pub(crate) async fn keep_migrating(&self) {
        let mut has_warned = false;
        loop {
            if !self.local.raft().is_leader() {
                *self.found.lock() = None;
            }
            self.leadership.until(|leader| leader.here).await;

            let result = self.advance().await;
            if let Err(error) = &result
                && !has_warned
            {
                tracing::warn!(%error, "cannot migrate the state; trying again");
            }
            has_warned = result.is_err();
            sleep(if has_warned { PAUSE_FAILED } else { PAUSE_MIN }).await;
        }
    }

    /// Writes one step, or waits until there may be one. The versions of the members and of the cluster also change only with an entry.
    async fn advance(&self) -> io::Result<()> {
        let state = self.local.state();
        // Read the index first. Otherwise an entry that is applied during the next lines would not end the wait.
        let next_index = state.applied().map_or(0, |applied| applied.saturating_add(1));
        let migration = state.backing.ask_store(|store| store.migration()).await?;
        self.found.lock().clone_from(&migration);

        if !migration.is_some_and(|migration| migration.can_advance(self.proposals.mark())) {
            tokio::select! {
                biased;
                () = state.wait_applied_index(next_index) => sleep(PAUSE_FAILED).await,
                _ = self.leadership.until(|leader| !leader.here) => {}
            }
            return Ok(());
        }

        let step = state.backing.ask_store(|store| store.migration_step()).await?;
        let within = self.local.timeouts().request;
        match self.proposals.propose_here(LogCommand::migrate(step), None, within).await {
            Ok(applied) => applied.map(drop).map_err(io::Error::other),
            Err(redirect) => Err(io::Error::other(redirect.cause)),
        }
    }
}
