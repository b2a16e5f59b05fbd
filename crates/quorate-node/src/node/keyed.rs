//! The methods of [`Node`] for requests with an idempotency key.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;

use crate::api::error::{NotAccepted, ProposeError};
use crate::api::idempotency_key::IdempotencyKey;
use crate::cluster::peers::Proposed;
use crate::node::Node;
use crate::node::untyped::UntypedNode;
use crate::state::command::LogCommand;
use crate::state::state_machine::StateMachine;

impl<S: StateMachine> Node<S> {
    /// As [`propose`](Self::propose), for a remote client that sends the same key with each copy of its request, to any node.
    ///
    /// The first copy is applied, and the others get its response, concurrent ones too. The cluster keeps the key for one hour of
    /// [cluster time](crate::Time), also in snapshots and backups. **After that, a copy may be applied again.** It keeps up to 200,000
    /// keys, and 64 MiB of keys and responses. [`propose_for_client`](Self::propose_for_client) is faster, and has no such limit.
    ///
    /// After the first key, no member can run a version that does not know keys.
    ///
    /// # Errors
    ///
    /// As [`propose`](Self::propose); an error says nothing about other copies. [`NotAccepted::KeyReused`] if the key came with
    /// [another command](StateMachine::requested) before, [`NotAccepted::TooManyKeys`] and [`NotAccepted::KeysTooNew`].
    pub async fn propose_with_key(
        &self,
        key: IdempotencyKey,
        command: S::Command,
    ) -> Result<S::Response, ProposeError> {
        let result = self.propose_many_with_key(key, vec![command]).await?.pop();
        result.unwrap_or_else(|| Err(ProposeError::NoResponse { cause: "it is missing".to_owned() }))
    }

    /// As [`propose_many`](Self::propose_many), with one key as for [`propose_with_key`](Self::propose_with_key). Each command counts as
    /// a key. A retry must have the same commands, and applies those that were not applied before.
    ///
    /// # Errors
    ///
    /// That of the first command, or of one that cannot be encoded. The others were not proposed then.
    pub async fn propose_many_with_key(
        &self,
        key: IdempotencyKey,
        commands: Vec<S::Command>,
    ) -> Result<Vec<Result<S::Response, ProposeError>>, ProposeError> {
        let encoded: Result<_, _> =
            commands.into_iter().map(|command| self.state.command(&command)).collect();
        let encoded = encoded.map_err(|cause| NotAccepted::Invalid { cause })?;
        let results = self.inner.propose_with_key(key, encoded, self.request_timeout()).await?;
        let decode =
            |response: Bytes| S::FORMAT.decode(&response).map_err(|cause| ProposeError::NoResponse { cause });
        Ok(results.into_iter().map(|result| result.and_then(decode)).collect())
    }
}

impl UntypedNode {
    fn propose_with_key(
        &self,
        key: IdempotencyKey,
        commands: Vec<LogCommand>,
        within: Duration,
    ) -> BoxFuture<'_, Result<Vec<Proposed>, ProposeError>> {
        Box::pin(self.proposals.propose_with_key(&self.peers, key, commands, within))
    }
}
