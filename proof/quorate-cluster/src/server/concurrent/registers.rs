//! Concurrent clients that read, write, delete and compare-and-set single keys.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use quorate_check::linearizability::{Operation, What};
use quorate_server::client::{ClientError, Consistency};
use quorate_server::machine::{Expect, Value};

use super::{AnyClient, SharedHistory, Worker, body};
use crate::server::http::{Request, Response, Silence};
use crate::server::network::exchange;
use crate::server::notebook::{Edit, Title};

/// Number of keys. They are few, so that operations meet.
const KEYS: u64 = 3;

/// Operations that a client of the key-value server begins together in some turns. Only concurrent operations travel in a batch.
const CONCURRENT_OPERATIONS: usize = 6;

/// Timeout of each copy of a write with an idempotency key.
const KEYED_TIMEOUT: Duration = Duration::from_millis(700);

impl Worker {
    pub(super) async fn use_registers(mut self, client: AnyClient, mostly_reads: bool) {
        // The value that this client has last seen or written in each key.
        let mut last = BTreeMap::new();
        while self.proceed().await {
            let gathers = matches!(client, AnyClient::Server(_)) && self.rng.chance(1, 4);
            let count = if gathers { CONCURRENT_OPERATIONS } else { 1 };
            let drawn = Vec::from_iter((0..count).map(|_| self.draw(&last, mostly_reads)));
            let seen =
                async |(key, what)| match perform(&client, &self.shared, (self.number, key), what).await {
                    Some(What::Put(value) | What::Cas { new: value, met: true, .. }) => (key, Some(value)),
                    Some(What::Get(found)) => (key, found),
                    _ => (key, None),
                };
            last.extend(join_all(drawn.into_iter().map(seen)).await);
        }
    }

    fn draw(&mut self, last: &BTreeMap<u64, Option<u64>>, mostly_reads: bool) -> (u64, What<u64>) {
        let (key, new) = (self.rng.below(KEYS), self.shared.fresh_value());
        let what = match self.rng.below(if mostly_reads { 25 } else { 10 }) {
            0..3 => What::Put(new),
            3..6 => What::Cas { expect: last.get(&key).copied().flatten(), new, met: true },
            6 => What::Delete,
            _ => What::Get(None),
        };
        (key, what)
    }
}

pub(super) async fn read_all(client: &AnyClient, shared: &SharedHistory) -> Option<()> {
    for key in 0..KEYS {
        perform(client, shared, (0, key), What::Get(None)).await?;
    }
    Some(())
}

/// Sends a request and records it. Returns it with its response, if there is one.
async fn perform(
    client: &AnyClient,
    shared: &SharedHistory,
    (by, key): (u64, u64),
    what: What<u64>,
) -> Option<What<u64>> {
    let (key, began) = (format!("{}register-{key}", shared.prefix), shared.now());
    let edit = async |value, expect| {
        let revision = client.edit(&key, value, expect).await?;
        value.zip(revision).into_iter().for_each(|(value, revision)| shared.note_revision(value, revision));
        Ok::<_, Failure>(revision.is_some())
    };
    let response = match what {
        What::Get(_) => {
            let found = client.get(&key).await.ok()?;
            Ok(What::Get(found.map(|value| shared.number(&key, &value))))
        }
        What::Put(value) if value % 4 == 0 && matches!(client, AnyClient::Server(_)) => {
            put_with_key(shared, &key, value).await.map(|()| What::Put(value))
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
        Err(Failure::Unknown) => (what, None),
        // The write claims to have changed nothing. If its value is read later, no write in the history explains that.
        Err(Failure::NoEffect) => return None,
    };
    shared.lock().registers.push(Operation { client: by, key, began, ended, what: what.clone() });
    ended.map(|_| what)
}

/// Sends a write with an idempotency key to one node after the other. All must respond with the same revision.
async fn put_with_key(shared: &SharedHistory, key: &str, value: u64) -> Result<(), Failure> {
    let (servers, token) = &shared.keyed;
    let (path, text) = (format!("/v1/kv/{key}"), String::from_utf8_lossy(&body(value)).into_owned());
    let (headers, mut result) =
        (format!("{token}idempotency-key: {key}-{value}\r\n"), Err(Failure::NoEffect));
    for server in servers {
        match send(&Request::new(*server, ("PUT", &path, &text), &headers, KEYED_TIMEOUT)).await {
            Ok(written) => {
                shared.note_revision(value, written.get("revision").and_then(|it| it.as_u64()).unwrap_or(0));
                result = Ok(());
            }
            Err(Failure::Unknown) => result = result.or(Err(Failure::Unknown)),
            Err(Failure::NoEffect) => {}
        }
    }
    result
}

/// What a request without a response has done.
enum Failure {
    Unknown,
    NoEffect,
}

impl From<ClientError> for Failure {
    fn from(error: ClientError) -> Self {
        match error {
            ClientError::OutcomeUnknown { .. } | ClientError::Protocol { .. } => Self::Unknown,
            _ => Self::NoEffect,
        }
    }
}

impl AnyClient {
    /// Writes a value that no history has. Returns whether it was acknowledged.
    pub(crate) async fn put(&self, key: &str) -> bool {
        self.edit(key, Some(1), None).await.is_ok()
    }

    async fn get(&self, key: &str) -> Result<Option<Value>, Failure> {
        let range: serde_json::Value = match self {
            Self::Server(client) => return Ok(client.get(key, Consistency::Linearizable).await?),
            Self::Service(client) => client.query(&key.to_owned()).await?,
        };
        let text = range.pointer("/entries/0/value/text").and_then(|text| text.as_str());
        let revision = range.pointer("/entries/0/revision").and_then(|revision| revision.as_u64());
        Ok(text.zip(revision).map(|(text, revision)| Value { bytes: text.to_owned().into(), revision }))
    }

    /// Performs an [`Edit`]. Returns the revision of a value, or `None` if the condition was not met.
    async fn edit(&self, key: &str, value: Option<u64>, expect: Option<u64>) -> Result<Option<u64>, Failure> {
        let edit = Edit {
            title: Title { key: key.to_owned() },
            text: value.map(|value| String::from_utf8_lossy(&body(value)).into()),
            expect,
            mark: Default::default(),
            spot: Default::default(),
        };
        let written = match (self, value.map(body), expect) {
            (Self::Service(client), ..) => return Ok(client.propose(&edit).await?.revision),
            (Self::Server(client), None, _) => return Ok(client.delete(key).await.map(|_| Some(0))?),
            (Self::Server(client), Some(value), None) => client.put(key, value).await,
            (Self::Server(client), Some(value), Some(0)) => client.cas(key, &Expect::Absent, &value).await,
            (Self::Server(client), Some(value), Some(revision)) => {
                client.cas(key, &Expect::Revision(revision), &value).await
            }
        };
        match written {
            Err(ClientError::Refused(error)) if error.code == "mismatch" => Ok(None),
            written => Ok(Some(written?.revision)),
        }
    }
}

async fn send(request: &Request) -> Result<serde_json::Value, Failure> {
    match Response::of(exchange(request).await) {
        Ok(Response { status: 200, body, .. }) if !body.is_null() => Ok(body),
        Ok(Response { body, .. }) if body.get("outcome").is_some_and(|it| it == "not_accepted") => {
            Err(Failure::NoEffect)
        }
        Err(Silence::Refused) => Err(Failure::NoEffect),
        _ => Err(Failure::Unknown),
    }
}
