//! The caller's side of proposals with an idempotency key. [`idempotency`](crate::state::records::idempotency) decides which are applied.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use crate::api::error::{NotAccepted, ProposeError};
use crate::api::idempotency_key::IdempotencyKey;
use crate::cluster::messages::Proposed;
use crate::proposals::Proposals;
use crate::state::application::command::LogCommand;
use crate::state::records::idempotency::KeyTerms;
use crate::storage::memory::keys::KeyRoom;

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
        let terms = self.local.state().key_terms();
        let mut keyed = Vec::with_capacity(commands.len());
        for (command, part) in commands.into_iter().zip(0..) {
            let key = IdempotencyKey { part, ..key.clone() };
            let terms = terms.map(|terms| KeyTerms { follows_previous: part > 0, ..terms });
            let command =
                command.with_key(&key, digest, terms).map_err(|cause| NotAccepted::Invalid { cause })?;
            // No retry could get past this command.
            self.check_size(&command)?;
            keyed.push(command);
        }

        let mut keyed = keyed.into_iter();
        let Some(first) = keyed.next() else { return Ok(Vec::new()) };
        // The first command claims the key for the whole batch. If all were proposed at once, a longer batch with a used key would have
        // its additional commands applied.
        let mut results = vec![Ok(self.propose(first, None, remaining()).await?)];
        let rest = keyed.map(|command| (None, Ok(command)));
        results.extend(self.propose_many(rest.collect(), remaining()).await);
        Ok(results)
    }

    /// Rejects a stamped command with a new key for which the memory has no room.
    pub(crate) fn check_key_room(&self, command: &LogCommand) -> Result<(), ProposeError> {
        if command.keyed().is_none() {
            return Ok(());
        }
        let state = self.local.state();
        let memory = &self.space.memory;
        let room =
            KeyRoom { bytes_max: memory.keys.bytes_max(), may_grow: memory.voters_have_room_for_keys() };
        Ok(room.check(&state.keys(), command, &*state.application)?)
    }
}
