//! Clients with transactions, deletions by prefix and leases, and one that watches their keys.

use std::sync::{Arc, PoisonError};
use std::time::Duration;

use quorate_server::api::{self, TransactionRequest, WatchEvent};
use quorate_server::client::{Client, ClientError, Consistency, RangeQuery};
use quorate_server::machine::{self, Expect, Value};
use quorate_sim::revisions::{
    self, Change, Expiry, Operation, Pair, Request, Response, Transaction, Verdict,
};
use tokio::sync::watch;

use crate::clients::{Ledger, Worker, body};
use crate::report::{Tally, Trouble};

/// Number of these clients, without the one that watches.
pub(crate) const TRANSACTORS: u64 = 3;

/// By how much a lease may end early, in microseconds like all times here. The time of a cluster may lag on a busy machine, and catch up
/// after a restart. So only the long lifetime is a promise.
const SLACK: u64 = 600_000_000;

/// Lifetimes of leases and keys.
const LIFETIMES: [u64; 3] = [200_000, 1_000_000, 6 * SLACK];

/// Minimum pause between two requests, so that histories stay short.
const PAUSE_MIN: Duration = Duration::from_millis(10);

/// Pause after a watch has failed.
const WATCH_PAUSE: Duration = Duration::from_millis(200);

/// Each round has its own keys.
pub(crate) fn prefix(round: u64) -> String {
    format!("round-{round}/store/")
}

impl Worker {
    /// Sends random requests until told to stop.
    pub(crate) async fn transact(mut self, stop: watch::Receiver<bool>) -> Result<(), Trouble> {
        let (client, mut known) = (self.client(), revisions::Client::new(&prefix(self.round), &LIFETIMES));
        while !*stop.borrow() {
            let (value, began) = (self.ledger.fresh_value(), self.ledger.now());
            let lifetime = self.rng.pick(&LIFETIMES).copied().filter(|_| self.rng.chance(1, 12));
            let operation = match lifetime {
                None => send(&client, &self.ledger, known.draw(&mut self.rng, value)).await,
                Some(lifetime) => {
                    client.grant_lease(Duration::from_micros(lifetime)).await.ok().map(|lease| {
                        let request = Request::Renew { lease, lifetime };
                        Operation { began, ended: self.ledger.now(), request, response: Response::Done }
                    })
                }
            };
            if let Some(operation) = operation {
                known.hear(&operation).map_err(Trouble::Violation)?;
                record(&self.ledger, operation);
            }
            tokio::time::sleep(PAUSE_MIN).await;
            self.pause().await;
        }
        Ok(())
    }

    /// Watches until told to stop. If no member has the next changes, it reads the keys, and watches from there.
    pub(crate) async fn follow(mut self, mut stop: watch::Receiver<bool>) -> Result<(), Trouble> {
        let client = self.client();
        while !*stop.borrow() {
            let Some(after) = read(&client, &self.ledger, self.round).await else {
                tokio::time::sleep(WATCH_PAUSE).await;
                continue;
            };
            let (mut stream, mut changes) = (client.watch(&prefix(self.round), Some(after)), Vec::new());
            loop {
                let event = tokio::select! {
                    event = stream.next() => event,
                    _ = stop.wait_for(|stop| *stop) => break,
                };
                changes.push(match event {
                    Ok(WatchEvent::Put(pair)) => {
                        let (key, Pair { value, revision }) = pair_of(&self.ledger, pair);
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
            self.ledger.tally.add_many("changes that a watch reported", changes.len() as u64);
            let (ended, response) = (self.ledger.now(), Response::Changes { until, changes });
            record(&self.ledger, Operation { began: 0, ended, request: Request::Watch(after), response });
        }
        Ok(())
    }
}

/// Reads the keys of a round for the history. Returns the revision if that succeeds.
pub(crate) async fn read(client: &Client, ledger: &Ledger, round: u64) -> Option<u64> {
    let operation = send(client, ledger, Request::Range(prefix(round))).await?;
    let revision = operation.revision();
    record(ledger, operation);
    revision
}

/// Checks the history of a round, and starts a new one.
pub(crate) fn check(ledger: &Ledger, tally: &Arc<Tally>) -> Result<(), Trouble> {
    let mut history = ledger.transactions.lock().unwrap_or_else(PoisonError::into_inner);
    match revisions::check(&history, SLACK) {
        Verdict::Linearizable => tally.add_many("operations on several keys checked", history.len() as u64),
        Verdict::Undecided => tally.add("histories on several keys that were too hard to check"),
        Verdict::Violation(fault, what) => {
            return Err(Trouble::Violation(format!("not linearizable ({fault:?}): {what}")));
        }
    }
    history.clear();
    Ok(())
}

fn record(ledger: &Ledger, operation: Operation) {
    ledger.tally.add(match (&operation.request, &operation.response) {
        (_, Response::Unknown) => "unknown outcome",
        (Request::Transaction(_), _) => "acknowledged: transaction",
        (Request::DeletePrefix(_), _) => "acknowledged: deletion by prefix",
        (Request::Renew { .. } | Request::Revoke(_), _) => "acknowledged: request for a lease",
        (Request::Read(_) | Request::Range(_), _) => "acknowledged: range",
        (Request::Watch(_), _) => "watches",
    });
    ledger.transactions.lock().unwrap_or_else(PoisonError::into_inner).push(operation);
}

/// Returns `None` if the request has changed nothing, and says nothing.
async fn send(client: &Client, ledger: &Ledger, request: Request) -> Option<Operation> {
    let began = ledger.now();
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
            let pairs = page.entries.into_iter().map(|pair| pair_of(ledger, pair)).collect();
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
    Some(Operation { began, ended: ledger.now(), request, response })
}

fn request_of(Transaction { expect, value, puts, deletes }: &Transaction) -> TransactionRequest {
    let (mut request, value) = (TransactionRequest::default(), body(*value, 0));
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

fn pair_of(ledger: &Ledger, api::Pair { key, value, revision }: api::Pair) -> (String, Pair) {
    let value = ledger.number(&key, &Value { bytes: value.into_bytes().unwrap_or_default(), revision });
    (key, Pair { value: value.unwrap_or(0), revision })
}
