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
use crate::proposals::Proposals;
use crate::state::admission::RETRY_AFTER;
use crate::state::command::LogCommand;
use crate::state::idempotency::KeyedRequest;

impl Proposals {
    /// Proposes the commands of one request with a key. If the first fails, the others are not proposed.
    pub(crate) async fn propose_with_key(
        &self,
        peers: &Peers,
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
        if let Some(member) = self.member_without_keys(peers, within).await? {
            let cause = "runs an earlier version; upgrade it".to_owned();
            return Err(NotAccepted::KeysTooNew { member, cause }.into());
        }
        // The first command claims the key for the whole batch. If all were proposed at once, a longer batch with a used key would have
        // its additional commands applied.
        let mut results = vec![Ok(self.propose(first?, None, remaining()).await?)];
        results.extend(self.propose_many(keyed.map(|command| (None, command)).collect(), remaining()).await);
        Ok(results)
    }

    /// Rejects a stamped command with a new key while the kept responses are too large.
    pub(crate) fn check_key_bytes(&self, command: &LogCommand) -> Result<(), ProposeError> {
        let Some(((request, _), now)) = command.keyed().zip(command.stamp()) else { return Ok(()) };
        let has_space = self.local.state().position().extras.keys.has_bytes_for(&request.key, now);
        if has_space { Ok(()) } else { Err(NotAccepted::TooManyKeyBytes.into()) }
    }

    /// A member that is known not to read keys, before the first key of a cluster. Otherwise fails if the version of one is unknown.
    pub(crate) async fn member_without_keys(
        &self,
        peers: &Peers,
        within: Duration,
    ) -> Result<Option<NodeId>, ProposeError> {
        let (state, started) = (self.local.state(), Instant::now());
        if state.position().extras.keys.is_used() {
            return Ok(None);
        }
        // A node that lags knows neither the newest members, nor whether a key was used.
        let entry = self.reads.index(within).await?;
        let applied = timeout(within.saturating_sub(started.elapsed()), state.wait_applied(&entry)).await;
        applied.map_err(|_| ProposeError::Overloaded { retry_after: RETRY_AFTER })?;
        if state.position().extras.keys.is_used() {
            return Ok(None);
        }
        let membership = self.local.raft().server_metrics().borrow_watched().membership_config.clone();
        // A member that is down must leave time for the proposal.
        let within = (within.saturating_sub(started.elapsed()) / 2).min(self.local.timeouts().election_max);
        let mut questions = Vec::new();
        for (id, member) in membership.nodes().filter(|(id, _)| **id != self.local.id()) {
            let question = peers.ask_about::<IgnoredAny>((*id, member), Topic::IdempotencyKeys, within);
            questions.push(async move {
                let response = question.await;
                if lacks_keys(peers, *id, &response) { Err(*id) } else { Ok((*id, response.err())) }
            });
        }
        let responses = match try_join_all(questions).await {
            Ok(responses) => responses,
            Err(member) => return Ok(Some(member)),
        };
        for (member, error) in responses {
            // Records of command types came in the same release as keys.
            let is_known = state.command_types().is_some_and(|types| types.has_record_of(member));
            if let Some(error) = error.filter(|_| !is_known) {
                let cause = format!("does not respond ({error}); start or remove it");
                return Err(NotAccepted::KeysTooNew { member, cause }.into());
            }
        }
        Ok(None)
    }
}

/// Notes the response of a member. Without one, as during the restart for its upgrade, the previous one counts.
fn lacks_keys(peers: &Peers, member: NodeId, response: &Result<IgnoredAny, PeerCallError>) -> bool {
    let mut members = peers.without_keys.lock();
    match response {
        Ok(_) => members.retain(|id| *id != member),
        Err(PeerCallError::Unsupported(_)) if !members.contains(&member) => members.push(member),
        Err(_) => {}
    }
    members.contains(&member)
}
