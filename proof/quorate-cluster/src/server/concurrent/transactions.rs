//! Concurrent clients with transactions, deletions by prefix and leases, and one that watches their keys.

use std::time::Duration;

use quorate_check::revisions::{self, Change, Expiry, Operation, Pair, Request, Response, Transaction};
use quorate_server::api::{self, TransactionRequest, WatchEvent};
use quorate_server::client::{Client, ClientError, Consistency, RangeQuery};
use quorate_server::machine::{self, Expect, Value};

use super::{SharedHistory, Worker, body};
use crate::promise::Promise;

/// By how much a lease may end early, in microseconds like all times here. So only the long lifetime is a promise; `leases.rs` has the
/// strict rules.
pub(super) const SLACK: u64 = 600_000_000;

/// Lifetimes of leases and keys.
const LIFETIMES: [u64; 3] = [200_000, 1_000_000, 6 * SLACK];

impl Worker {
    pub(super) async fn transact(mut self, client: Client) {
        let mut known = revisions::Client::new(&prefix(&self.shared), &LIFETIMES);
        while self.proceed().await {
            let (value, began) = (self.shared.fresh_value(), self.shared.now());
            let operation = match self.rng.pick(&LIFETIMES).copied().filter(|_| self.rng.chance(1, 8)) {
                None => send(&client, &self.shared, known.draw(&mut self.rng, value)).await,
                Some(lifetime) => {
                    client.grant_lease(Duration::from_micros(lifetime)).await.ok().map(|lease| {
                        let request = Request::Renew { lease, lifetime };
                        Operation { began, ended: self.shared.now(), request, response: Response::Done }
                    })
                }
            };
            if let Some(operation) = operation {
                known.hear(&operation).unwrap_or_else(|what| self.shared.fail(Promise::Linearizable, what));
                self.shared.lock().transactions.push(operation);
            }
        }
    }

    /// If no member has the next changes, it reads the keys, and watches from there.
    pub(super) async fn watch(mut self, client: Client) {
        while self.proceed().await {
            let Some(after) = read_all(&client, &self.shared).await else { continue };
            let (mut stream, mut changes) = (client.watch(&prefix(&self.shared), Some(after)), Vec::new());
            loop {
                let event = tokio::select! {
                    biased;
                    _ = self.budget.wait_for(|_| false) => break,
                    event = stream.next() => event,
                };
                changes.push(match event {
                    Ok(WatchEvent::Put(pair)) => {
                        let (key, Pair { value, revision }) = pair_of(&self.shared, pair);
                        Change { revision, key, value: Some(value) }
                    }
                    Ok(WatchEvent::Delete { key, revision }) => Change { revision, key, value: None },
                    Err(_) => break,
                });
            }
            let until = stream.revision().unwrap_or(after);
            // The client may have stopped in the middle of a revision.
            while changes.last().is_some_and(|last| last.revision == until + 1) {
                changes.pop();
            }
            let (ended, response) = (self.shared.now(), Response::Changes { until, changes });
            self.shared.lock().transactions.push(Operation {
                began: 0,
                ended,
                request: Request::Watch(after),
                response,
            });
        }
    }
}

/// Reads all keys for the history. Returns the revision if that succeeds.
pub(super) async fn read_all(client: &Client, shared: &SharedHistory) -> Option<u64> {
    let operation = send(client, shared, Request::Range(prefix(shared))).await?;
    let revision = operation.revision();
    shared.lock().transactions.push(operation);
    revision
}

fn prefix(shared: &SharedHistory) -> String {
    format!("{}store/", shared.prefix)
}

/// Returns `None` if the request has changed nothing, and says nothing.
async fn send(client: &Client, shared: &SharedHistory, request: Request) -> Option<Operation> {
    let began = shared.now();
    let changed = |revision: Option<u64>, count| {
        revision.map_or(Response::Done, |revision| Response::Changed { revision, count })
    };
    let of_lease = |exists| if exists { Response::Done } else { Response::NoLease };
    let outcome = match &request {
        Request::Transaction(transaction) => {
            client.transaction(&request_of(transaction)).await.map(|done| changed(done.revision, None))
        }
        Request::DeletePrefix(prefix) => {
            client.delete_prefix(prefix).await.map(|done| changed(done.revision, Some(done.deleted)))
        }
        Request::Renew { lease, .. } => client.renew_lease(*lease).await.map(of_lease),
        Request::Revoke(lease) => client.revoke_lease(*lease).await.map(of_lease),
        Request::Range(prefix) => {
            let range = RangeQuery { prefix: prefix.clone(), ..RangeQuery::default() };
            let page = client.range(&range, Consistency::Linearizable).await.ok()?;
            let pairs = page.entries.into_iter().map(|pair| pair_of(shared, pair)).collect();
            Ok(Response::Found { revision: Some(page.revision), pairs })
        }
        // The client has no call that reads a list of keys.
        Request::Read(_) | Request::Watch(_) => return None,
    };
    let response = match outcome {
        Ok(response) => response,
        Err(ClientError::Refused(error)) if error.code == "mismatch" => Response::Mismatch,
        Err(ClientError::Refused(error)) if error.code == "no_lease" => Response::NoLease,
        Err(ClientError::OutcomeUnknown { .. } | ClientError::Protocol { .. }) => Response::Unknown,
        Err(_) => return None,
    };
    Some(Operation { began, ended: shared.now(), request, response })
}

fn request_of(Transaction { expect, value, puts, deletes }: &Transaction) -> TransactionRequest {
    let (mut request, value) = (TransactionRequest::default(), body(*value));
    for (key, pair) in expect {
        request = request.expect(key, &pair.map_or(Expect::Absent, |pair| Expect::Revision(pair.revision)));
    }
    for (key, expiry) in puts {
        request = match *expiry {
            Expiry::Never => request.put(key, &value),
            Expiry::Lease(lease) => request.put_expiring(key, &value, machine::Expiry::Lease(lease)),
            Expiry::After(lifetime) => {
                request.put_expiring(key, &value, machine::Expiry::AfterMs(lifetime / 1000))
            }
        };
    }
    deletes.iter().fold(request, |request, key| request.delete(key))
}

fn pair_of(shared: &SharedHistory, api::Pair { key, value, revision }: api::Pair) -> (String, Pair) {
    let value = shared.number(&key, &Value { bytes: value.into_bytes().unwrap_or_default(), revision });
    (key, Pair { value, revision })
}
