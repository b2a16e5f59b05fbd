//! The idempotency key in the envelope of a command.
//!
//! The payload of such a command is a timestamp, from cluster version 6 on its [`KeyTerms`], a [`KeyedRequest`], and the bytes of the
//! application.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::api::idempotency_key::{IdempotencyKey, RETENTION};
use crate::api::time::Time;
use crate::state::application::command::{
    ENVELOPE_KEYED, ENVELOPE_KEYED_WITH_TERMS, LogCommand, STAMP_BYTES, encode,
};

/// The time for which the cluster keeps a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct KeyRetention {
    /// The index of the entry in the main group's log that has set it; 0 for the default.
    #[serde(with = "postcard::fixint::le")]
    pub(crate) revision: u64,
    #[serde(with = "postcard::fixint::le")]
    pub(crate) seconds: u32,
}

/// What a command says about its key from cluster version 6 on. It has a fixed size.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct KeyTerms {
    /// The setting as the proposer knows it. The groups of a fleet learn it in this way, because their replicas must not depend on how far
    /// their nodes have applied the main group's log.
    pub(crate) retention: KeyRetention,
    /// Whether the command is applied only if the previous part of its key is.
    pub(crate) follows_previous: bool,
}

/// The key of a command. The first three fields are those of an [`IdempotencyKey`].
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct KeyedRequest<'a> {
    pub(super) client: Option<u64>,
    pub(super) text: &'a str,
    pub(super) part: u32,
    /// Digest of what the client requested. The proposer computes it, so that members with different programs store the same.
    pub(super) digest: u64,
    /// Whether the application needs the time for this command. Otherwise its timestamp only serves to expire keys.
    pub(crate) needs_time: bool,
}

/// The parts of a command with a key.
pub(crate) struct KeyedCommand<'a> {
    /// `None` if the command was proposed before cluster version 6.
    pub(crate) terms: Option<KeyTerms>,
    pub(crate) request: KeyedRequest<'a>,
    pub(crate) application_payload: &'a [u8],
}

impl KeyRetention {
    pub(crate) fn duration(self) -> Duration {
        Duration::from_secs(self.seconds.into())
    }

    /// The time before which keys are expired.
    pub(super) fn oldest_kept(self, now: Time) -> Time {
        Time::from_millis(now.as_millis().saturating_sub(u64::from(self.seconds) * 1000))
    }
}

impl Default for KeyRetention {
    fn default() -> Self {
        Self { revision: 0, seconds: RETENTION.as_secs() as u32 }
    }
}

impl IdempotencyKey {
    /// An upper bound of what the key adds to the [limited size](LogCommand::limited_bytes) of a command, in bytes.
    pub(crate) fn envelope_bytes(&self) -> usize {
        self.text.len().saturating_add(STAMP_BYTES + 34)
    }
}

impl LogCommand {
    /// The same command of an application, with a key and space for a timestamp. `digest` is that of the client's request.
    pub(crate) fn with_key(
        self,
        key: &IdempotencyKey,
        digest: u64,
        terms: Option<KeyTerms>,
    ) -> Result<Self, String> {
        let needs_time = self.stamp().is_some();
        let request =
            KeyedRequest { client: key.client, text: &key.text, part: key.part, digest, needs_time };
        let (envelope, head) = match terms {
            Some(terms) => (ENVELOPE_KEYED_WITH_TERMS, encode(&(terms, request))?),
            None => (ENVELOPE_KEYED, encode(&request)?),
        };

        let (_, command) = self.payload.split_at(if needs_time { STAMP_BYTES } else { 0 });
        let payload = [&[0; STAMP_BYTES], &head[..], command].concat().into();
        Ok(Self { envelope, payload, ..self })
    }

    /// The parts of the command, if it has a key.
    pub(crate) fn keyed(&self) -> Option<KeyedCommand<'_>> {
        let (terms, rest) = match self.envelope {
            ENVELOPE_KEYED => (None, self.payload.get(STAMP_BYTES..)?),
            ENVELOPE_KEYED_WITH_TERMS => {
                let (terms, rest) = postcard::take_from_bytes(self.payload.get(STAMP_BYTES..)?).ok()?;
                (Some(terms), rest)
            }
            _ => return None,
        };
        let (request, application_payload) = postcard::take_from_bytes(rest).ok()?;
        Some(KeyedCommand { terms, request, application_payload })
    }
}
