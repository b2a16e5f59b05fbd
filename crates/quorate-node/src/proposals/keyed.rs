//! The caller's side of proposals with an idempotency key. [`idempotency`](crate::state::records::idempotency) decides which are applied.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use crate::api::error::{NotAccepted, ProposeError};
use crate::api::idempotency_key::IdempotencyKey;
use crate::cluster::messages::Proposed;
use crate::proposals::Proposals;
use crate::state::application::cluster_version::ClusterVersion;
use crate::state::application::command::LogCommand;
use crate::state::records::idempotency::KeyedRequest;

impl Proposals {
    /// Proposes the commands of one request with a key. From cluster version 6 on, no command is applied before all earlier ones are.
    pub(crate) async fn propose_with_key(
        self: &Arc<Self>,
        key: IdempotencyKey,
        digest: u64,
        commands: Vec<LogCommand>,
        within: Duration,
    ) -> Result<Vec<Proposed>, ProposeError> {
        let started = Instant::now();
        let remaining = || within.saturating_sub(started.elapsed());
        let mut keyed = Vec::with_capacity(commands.len());
        for (command, part) in commands.into_iter().zip(0..) {
            let key = IdempotencyKey { part, ..key.clone() };
            let request = KeyedRequest { key, digest, needs_time: command.stamp().is_some() };
            let command = command.with_key(&request).map_err(|cause| NotAccepted::Invalid { cause })?;
            // No retry could get past this command.
            self.check_size(&command)?;
            keyed.push(command);
        }

        let mut keyed = keyed.into_iter();
        let Some(first) = keyed.next() else { return Ok(Vec::new()) };
        // The first command claims the key for the whole batch. If all were proposed at once, a longer batch with a used key would have
        // its additional commands applied.
        let mut results = vec![Ok(self.propose(first, None, remaining()).await?)];

        // The previous release does not know this mark.
        let is_ordered = self.local.state().cluster_version() >= ClusterVersion::V6;
        let rest =
            keyed.map(|command| (None, Ok(if is_ordered { command.after_previous() } else { command })));
        results.extend(self.propose_many(rest.collect(), remaining()).await);
        Ok(results)
    }

    /// Rejects a stamped command with a new key while the kept responses are too large.
    pub(crate) fn check_key_bytes(&self, command: &LogCommand) -> Result<(), ProposeError> {
        let Some((request, _)) = command.keyed() else { return Ok(()) };
        let Some(now) = command.stamp() else { return Ok(()) };
        let has_space = self.local.state().position().extras.keys.has_bytes_for(&request.key, now);
        if has_space { Ok(()) } else { Err(NotAccepted::TooManyKeyBytes.into()) }
    }
}
