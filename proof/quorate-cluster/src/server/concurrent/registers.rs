//! Concurrent clients that read, write, delete and compare-and-set single keys.

use std::collections::BTreeMap;

use quorate_check::linearizability::{Operation, What};
use quorate_server::client::{ClientError, Consistency};
use quorate_server::machine::{Expect, Value};

use super::{Clients, SharedHistory, Worker, body};
use crate::server::notebook::Edit;

/// Number of keys. They are few, so that operations meet.
const KEYS: u64 = 3;

impl Worker {
    pub(super) async fn use_registers(mut self, mostly_reads: bool) {
        // The value that this client has last seen or written in each key.
        let mut last = BTreeMap::new();
        while self.proceed().await {
            let (key, new) = (self.rng.below(KEYS), self.shared.fresh_value());
            let what = match self.rng.below(if mostly_reads { 25 } else { 10 }) {
                0..3 => What::Put(new),
                3..6 => What::Cas { expect: last.get(&key).copied().flatten(), new, met: true },
                6 => What::Delete,
                _ => What::Get(None),
            };
            let seen = match perform(&self.client, &self.shared, (self.number, key), what).await {
                Some(What::Put(value) | What::Cas { new: value, met: true, .. }) => Some(value),
                Some(What::Get(found)) => found,
                _ => None,
            };
            last.insert(key, seen);
        }
    }
}

pub(super) async fn read_all(client: &Clients, shared: &SharedHistory) {
    for key in 0..KEYS {
        perform(client, shared, (0, key), What::Get(None)).await;
    }
}

/// Sends a request and records it. Returns it with its response, if there is one.
async fn perform(
    client: &Clients,
    shared: &SharedHistory,
    (by, key): (u64, u64),
    what: What<u64>,
) -> Option<What<u64>> {
    let (key, began) = (format!("{}register-{key}", shared.prefix), shared.now());
    let edit = async |value, expect| {
        let revision = client.edit(shared.is_service, &key, value, expect).await?;
        value.zip(revision).into_iter().for_each(|(value, revision)| shared.note_revision(value, revision));
        Ok::<_, ClientError>(revision.is_some())
    };
    let response = match what {
        What::Get(_) => {
            let found = client.get(shared.is_service, &key).await.ok()?;
            Ok(What::Get(found.map(|value| shared.number(&key, &value))))
        }
        What::Put(value) => edit(Some(value), None).await.map(|_| What::Put(value)),
        What::Delete => edit(None, None).await.map(|_| What::Delete),
        What::Cas { expect, new, .. } => {
            let revision = expect.and_then(|value| shared.lock().revisions.get(&value).copied());
            edit(Some(new), Some(revision.unwrap_or(0))).await.map(|met| What::Cas { expect, new, met })
        }
    };
    let (what, ended) = match response {
        Ok(what) => (what, Some(shared.now())),
        Err(ClientError::OutcomeUnknown { .. } | ClientError::Protocol { .. }) => (what, None),
        // The write claims to have changed nothing. If its value is read later, no write in the history explains that.
        Err(_) => return None,
    };
    shared.lock().registers.push(Operation { client: by, key, began, ended, what: what.clone() });
    ended.map(|_| what)
}

impl Clients {
    async fn get(&self, is_service: bool, key: &str) -> Result<Option<Value>, ClientError> {
        if !is_service {
            return self.server.get(key, Consistency::Linearizable).await;
        }
        let range: serde_json::Value = self.service.query(&key).await?;
        let text = range.pointer("/entries/0/value/text").and_then(|text| text.as_str());
        let revision = range.pointer("/entries/0/revision").and_then(|revision| revision.as_u64());
        Ok(text.zip(revision).map(|(text, revision)| Value { bytes: text.to_owned().into(), revision }))
    }

    /// Performs an [`Edit`]. Returns the revision of a value, or `None` if the condition was not met.
    async fn edit(
        &self,
        is_service: bool,
        key: &str,
        value: Option<u64>,
        expect: Option<u64>,
    ) -> Result<Option<u64>, ClientError> {
        let written = match (value.map(body), expect) {
            (value, _) if is_service => {
                let text = value.map(|value| String::from_utf8_lossy(&value).into_owned());
                return Ok(self.service.propose(&Edit { key: key.to_owned(), text, expect }).await?.revision);
            }
            (None, _) => return self.server.delete(key).await.map(|_| Some(0)),
            (Some(value), None) => self.server.put(key, value).await,
            (Some(value), Some(0)) => self.server.cas(key, &Expect::Absent, &value).await,
            (Some(value), Some(revision)) => self.server.cas(key, &Expect::Revision(revision), &value).await,
        };
        match written {
            Err(ClientError::Refused(error)) if error.code == "mismatch" => Ok(None),
            written => written.map(|written| Some(written.revision)),
        }
    }
}
