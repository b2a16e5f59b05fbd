//! The methods of [`Node`] for requests with an idempotency key.

use std::time::Duration;

use futures_util::future::BoxFuture;

use crate::api::error::{NotAccepted, ProposeError};
use crate::api::idempotency_key::IdempotencyKey;
use crate::cluster::peers::Proposed;
use crate::node::Node;
use crate::node::untyped::UntypedNode;
use crate::state::command::LogCommand;
use crate::state::idempotency::digest_of;
use crate::state::response::EncodedResponse;
use crate::state::state_machine::StateMachine;

impl<S: StateMachine> Node<S> {
    /// Whether the cluster accepts [idempotency keys](Self::propose_with_key): always, because all supported releases read them.
    ///
    /// # Errors
    ///
    /// None.
    pub async fn accepts_idempotency_keys(&self) -> Result<bool, ProposeError> {
        Ok(true)
    }

    /// As [`propose`](Self::propose), for a remote client that sends the same key with each copy of its request, to any node.
    ///
    /// The first copy is applied, and the others get its response, concurrent ones too. The cluster keeps the key for one hour of
    /// [cluster time](crate::Time), also in snapshots and backups. **After that, a copy may be applied again.** It keeps up to 200,000
    /// keys, and 64 MiB of keys and responses. [`propose_for_client`](Self::propose_for_client) is faster, and has no such limit.
    ///
    /// Copies are compared by their values, the names of their variants and fields, and the order of all sequences except a plain
    /// `HashSet`. The order of a map does not count. So a true retry can be rejected as reused after an upgrade that adds a field, renames
    /// something or changes a type, or if `transparent` or custom serde code writes a hash table as a list: prefer a `BTreeSet`. It was
    /// applied once then.
    ///
    /// # Errors
    ///
    /// As [`propose`](Self::propose); an error says nothing about other copies. [`NotAccepted::KeyReused`] if the key came with
    /// [another command](StateMachine::requested) before, [`NotAccepted::TooManyKeys`] and [`NotAccepted::TooManyKeyBytes`].
    pub async fn propose_with_key(
        &self,
        key: IdempotencyKey,
        command: S::Command,
    ) -> Result<S::Response, ProposeError> {
        let result = self.propose_many_with_key(key, vec![command]).await?.pop();
        result.unwrap_or_else(|| Err(ProposeError::NoResponse { cause: "it is missing".to_owned() }))
    }

    /// As [`propose_many`](Self::propose_many), with one key as for [`propose_with_key`](Self::propose_with_key). Each command counts as
    /// a key. A retry must have the same commands, and applies those that were not applied before. These then follow the later commands
    /// of the batch: use one command for changes whose order matters. A batch must fit the limits on proposals in flight, or no retry
    /// completes it.
    ///
    /// # Errors
    ///
    /// That of the first command, or of one that cannot be encoded. The others were not proposed then.
    pub async fn propose_many_with_key(
        &self,
        key: IdempotencyKey,
        commands: Vec<S::Command>,
    ) -> Result<Vec<Result<S::Response, ProposeError>>, ProposeError> {
        let digest = digest_of::<S>(&commands).map_err(|cause| NotAccepted::Invalid { cause })?;
        let (mut encoded, mut within) = (Vec::with_capacity(commands.len()), self.request_timeout());
        for command in commands {
            encoded.push(self.encode(command, key.envelope_bytes(), &mut within).await?);
        }
        let results = self.inner.propose_with_key(key, digest, encoded, within).await;
        let results = results.map_err(|error| self.explained(error))?;
        Ok(results.into_iter().map(|result| self.decode(result.map(EncodedResponse::keyed))).collect())
    }
}

impl UntypedNode {
    fn propose_with_key(
        &self,
        key: IdempotencyKey,
        digest: u64,
        commands: Vec<LogCommand>,
        within: Duration,
    ) -> BoxFuture<'_, Result<Vec<Proposed>, ProposeError>> {
        Box::pin(self.proposals.propose_with_key(key, digest, commands, within))
    }
}
