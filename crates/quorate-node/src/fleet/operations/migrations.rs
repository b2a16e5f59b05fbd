//! Proposes the steps of the [migrations](crate::state::application::migration) in the groups that this node leads, and reports them.

use std::collections::BTreeSet;
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt as _};
use quorate::rt::nonpoison::Mutex;
use quorate_host::Host;
use tokio::sync::{Semaphore, mpsc};
use tokio::time::sleep;

use super::timers::propose_unadmitted;
use crate::api::alarm::Alarm;
use crate::fleet::client::timed::TimedClient;
use crate::fleet::model::entry::ReplicaId;
use crate::fleet::runtime::driver::DriverRequest;
use crate::fleet::runtime::migrating::MigratingReplicas;
use crate::proposals::Proposals;
use crate::proposals::timers::{PAUSE_FAILED, PAUSE_MIN};
use crate::state::application::command::{LogCommand, Mark};

/// Maximum steps of a node in flight. Each keeps a worker busy on every replica of its group.
const STEPS_IN_FLIGHT_MAX: usize = 4;

pub(crate) struct MigrationTask {
    proposals: Arc<Proposals>,
    requests: mpsc::Sender<DriverRequest>,
    replicas: Arc<MigratingReplicas>,
    /// Timeout of each step.
    within: Duration,
    /// Fair, so that a large group does not starve the others.
    in_flight: Semaphore,
    alarm: Arc<Mutex<Option<Alarm>>>,
}

impl MigrationTask {
    pub(crate) fn spawn(client: &TimedClient) {
        let task = Self {
            proposals: client.inner().proposals.clone(),
            requests: client.requests.clone(),
            replicas: client.setup.migrating.clone(),
            within: client.setup.options.election_timeout_max.saturating_mul(2),
            in_flight: Semaphore::new(STEPS_IN_FLIGHT_MAX),
            alarm: Arc::default(),
        };
        let alarm = task.alarm.clone();
        client.inner().checks.add(Arc::new(move || alarm.lock().clone()));
        client.inner().local.lifecycle().spawn(task.run());
    }

    async fn run(self) {
        let mut running = BTreeSet::new();
        let mut migrations = FuturesUnordered::new();
        loop {
            let ids = self.replicas.ids();
            *self.alarm.lock() = self.alarm_about(&ids);
            let mark = self.proposals.mark();
            for &id in &ids {
                if self.can_advance(id, mark) && running.insert(id) {
                    migrations.push(self.migrate(id));
                }
            }

            let mut next_round = pin!(async {
                if ids.is_empty() {
                    self.replicas.has_new.notified().await
                } else {
                    sleep(PAUSE_FAILED).await
                }
            });
            loop {
                tokio::select! {
                    biased;
                    () = &mut next_round => break,
                    Some(id) = migrations.next() => drop(running.take(&id)),
                }
            }
        }
    }

    /// Describes one group, and prefers one whose migration has failed.
    fn alarm_about(&self, ids: &[ReplicaId]) -> Option<Alarm> {
        let states = ids.iter().filter_map(|id| self.replicas.get(*id));
        let migrations = states.filter_map(|state| Some((state.group, state.migration()?)));
        let (group, migration) =
            migrations.min_by_key(|(group, migration)| (!migration.has_failed, *group))?;

        let mut alarm = migration.alarm(self.proposals.mark());
        alarm.text = match ids.len() {
            1 => format!("in group {group}, {}", alarm.text),
            count => {
                format!("{count} groups that it leads are not migrated yet; in group {group}, {}", alarm.text)
            }
        };
        Some(alarm)
    }

    fn can_advance(&self, id: ReplicaId, mark: Option<Mark>) -> bool {
        let migration = self.replicas.get(id).and_then(|state| state.migration());
        migration.is_some_and(|migration| migration.can_advance(mark))
    }

    /// Writes steps until none is left, or one fails. The status of the group then says why it commits nothing.
    async fn migrate(&self, id: ReplicaId) -> ReplicaId {
        while self.can_advance(id, self.proposals.mark()) {
            match Box::pin(self.step(id)).await {
                Ok(true) => sleep(PAUSE_MIN).await,
                Ok(false) => break,
                Err(error) => {
                    tracing::debug!(%error, "cannot read the next step of a migration");
                    break;
                }
            }
        }
        id
    }

    /// Returns false if the replica has not applied the step.
    async fn step(&self, id: ReplicaId) -> io::Result<bool> {
        let _permit = self.in_flight.acquire().await;
        let Some(state) = self.replicas.get(id) else { return Ok(false) };
        let step = Host::default().blocking(move || state.migration_step()).await??;

        let Some(mark) = self.proposals.mark() else { return Ok(false) };
        let mut command = LogCommand::migrate(step);
        command.mark(mark);
        Ok(propose_unadmitted(&self.requests, id, command, step.frees_space, self.within).await)
    }
}
