//! The caller's side of proposals with an idempotency key. [`idempotency`](crate::state::records::idempotency) decides which are applied.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use crate::api::error::{NotAccepted, ProposeError};
use crate::api::idempotency_key::IdempotencyKey;
use crate::cluster::messages::Proposed;
use crate::proposals::Proposals;
use crate::state::application::command::LogCommand;
use crate::state::records::idempotency::KeyedRequest;

impl Proposals {
    /// Proposes the commands of one request with a key. If the first fails, the others are not proposed.
    pub(crate) async fn propose_with_key(
        self: &Arc<Self>,
        key: IdempotencyKey,
        digest: u64,
        commands: Vec<LogCommand>,
        within: Duration,
    ) -> Result<Vec<Proposed>, ProposeError> {
        let started = Instant::now();
        let remaining = || within.saturating_sub(started.elapsed());
        let mut keyed = commands.into_iter().zip(0..).map(|(command, part)| {
            let request = KeyedRequest {
                key: IdempotencyKey { part, ..key.clone() },
                digest,
                needs_time: command.stamp().is_some(),
            };
            command.with_key(&request).map_err(|cause| ProposeError::from(NotAccepted::Invalid { cause }))
        });

        let Some(first) = keyed.next() else { return Ok(Vec::new()) };
        // The first command claims the key for the whole batch. If all were proposed at once, a longer batch with a used key would have
        // its additional commands applied.
        let response = self.propose(first?, None, remaining()).await?;
        let mut results = vec![Ok(response)];

        let rest = keyed.map(|command| (None, command)).collect();
        results.extend(self.propose_many(rest, remaining()).await);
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
