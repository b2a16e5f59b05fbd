//! The caller's side of proposals with an idempotency key. [`idempotency`](crate::state::idempotency) decides which are applied.

use std::time::Duration;

use futures_util::future::try_join_all;
use quorate::async_runtime::WatchReceiver as _;
use serde::de::IgnoredAny;
use tokio::time::{Instant, timeout};

use crate::api::error::{NotAccepted, ProposeError};
use crate::api::idempotency_key::IdempotencyKey;
use crate::api::member::NodeId;
use crate::cluster::peers::{PeerCallError, Peers, Proposed, Topic};
use crate::requests::admission::RETRY_AFTER;
use crate::requests::proposals::Proposals;
use crate::state::command::LogCommand;
use crate::state::idempotency::KeyedRequest;

/// Combines the digests of a batch in their order. The result is stored, so never change it.
const DIGEST_FACTOR: u64 = 0x9e37_79b9_7f4a_7c15;

impl Proposals {
    /// Proposes the commands of one request with a key. If the first fails, the others are not proposed.
    pub(crate) async fn propose_with_key(
        &self,
        peers: &Peers,
        key: IdempotencyKey,
        commands: Vec<LogCommand>,
        within: Duration,
    ) -> Result<Vec<Proposed>, ProposeError> {
        let started = Instant::now();
        let remaining = || within.saturating_sub(started.elapsed());
        let digest = commands.iter().fold(1_u64, |digest, command| {
            let requested = self.local.state().application.requested(command).unwrap_or(0);
            (digest.rotate_left(23) ^ requested).wrapping_mul(DIGEST_FACTOR)
        });
        let mut keyed = commands.into_iter().zip(0..).map(|(command, part)| {
            let request = KeyedRequest { key: IdempotencyKey { part, ..key.clone() }, digest };
            command.with_key(&request).map_err(|cause| ProposeError::from(NotAccepted::Invalid { cause }))
        });
        let Some(first) = keyed.next() else { return Ok(Vec::new()) };
        self.check_key_readers(peers, within).await?;
        // The first command claims the key for the whole batch. If all were proposed at once, a longer batch with a used key would have
        // its additional commands applied.
        let mut results = vec![Ok(self.propose(first?, None, remaining()).await?)];
        results.extend(self.propose_many(keyed.map(|command| (None, command)).collect(), remaining()).await);
        Ok(results)
    }

    /// Checks before the first key of a cluster that every member can read it.
    async fn check_key_readers(&self, peers: &Peers, within: Duration) -> Result<(), ProposeError> {
        let (state, started) = (self.local.state(), Instant::now());
        if state.position().extras.keys.is_used() {
            return Ok(());
        }
        // A node that lags knows neither the newest members, nor whether a key was used.
        let entry = self.reads.index(within).await?;
        let applied = timeout(within.saturating_sub(started.elapsed()), state.wait_applied(&entry)).await;
        applied.map_err(|_| ProposeError::Overloaded { retry_after: RETRY_AFTER })?;
        if state.position().extras.keys.is_used() {
            return Ok(());
        }
        let membership = self.local.raft().server_metrics().borrow_watched().membership_config.clone();
        let within = within.saturating_sub(started.elapsed()).min(self.local.timeouts().election_max);
        let mut questions = Vec::new();
        for (id, member) in membership.nodes().filter(|(id, _)| **id != self.local.id()) {
            let question = peers.ask_about::<IgnoredAny>((*id, member), Topic::IdempotencyKeys, within);
            questions.push(async move { question.await.map_err(|error| unsupported(*id, &error)) });
        }
        try_join_all(questions).await.map(drop)
    }
}

fn unsupported(member: NodeId, error: &PeerCallError) -> ProposeError {
    let cause = match error {
        PeerCallError::Unsupported(_) => "runs an earlier version; upgrade it".to_owned(),
        error => format!("does not respond ({error}); start or remove it"),
    };
    NotAccepted::KeysTooNew { member, cause }.into()
}
