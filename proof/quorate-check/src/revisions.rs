//! Checks whether a history of transactions, deletions by prefix, leases, reads of several keys and watches is linearizable.
//!
//! These operations join keys, so [`linearizability`](crate::linearizability) cannot check them one key at a time. But most responses have
//! a revision, and revisions give a total order. The check replays that order on a model of the store. It searches only for the place of
//! what has no revision: responses such as a mismatch, operations with an unknown outcome, and expiry.
//!
//! Each transaction writes a value of its own. A read of that value reveals the revision of a transaction whose response was lost.
//! Other clients may write other keys of the same store, so revisions may have gaps.

mod client;
mod search;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

pub use self::client::Client;
use self::search::{Course, Stuck};

/// Maximum configurations of a search; beyond that, the result is [`Verdict::Undecided`]. Each takes about a kilobyte.
pub const CONFIGURATIONS_MAX: usize = 200_000;

/// An operation of a client, and its response. Leave refused operations out of a history.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Operation {
    /// When the operation began, from a clock that all clients share. It is 0 for a watch and for a stale read, which may lag.
    pub began: u64,
    /// When the response arrived. Ignored if the outcome is unknown.
    pub ended: u64,
    pub request: Request,
    pub response: Response,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Request {
    Transaction(Transaction),
    DeletePrefix(String),
    /// Grants or renews a lease. If that succeeds, the lease lasts at least `lifetime` from `began`.
    Renew {
        lease: u64,
        lifetime: u64,
    },
    Revoke(u64),
    /// Reads these keys from one state.
    Read(Vec<String>),
    /// Reads all keys with this prefix.
    Range(String),
    /// Watches all keys of the history after this revision.
    Watch(u64),
}

/// Comparisons and writes. No key is written twice.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Transaction {
    /// What each of these keys must hold, as a client has seen it.
    pub expect: Vec<(String, Option<Pair>)>,
    /// The value of all puts. No other transaction has it.
    pub value: u64,
    pub puts: Vec<(String, Expiry)>,
    pub deletes: Vec<String>,
}

/// When a key is deleted without a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Expiry {
    Never,
    /// Together with all other keys of this lease.
    Lease(u64),
    /// At least this long after the operation began.
    After(u64),
}

/// A value, and the revision that wrote it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Pair {
    pub value: u64,
    pub revision: u64,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Response {
    /// The operation may take effect at any later time, or never.
    Unknown,
    /// Keys were changed. A deletion by prefix also tells how many.
    Changed {
        revision: u64,
        count: Option<u64>,
    },
    /// Success without a revision: of a lease, or of a write that found nothing to change.
    Done,
    Mismatch,
    NoLease,
    /// The keys that exist, and the revision of the state if the response has it.
    Found {
        revision: Option<u64>,
        pairs: BTreeMap<String, Pair>,
    },
    /// All changes up to a revision, as they arrived.
    Changes {
        until: u64,
        changes: Vec<Change>,
    },
}

/// An event of a watch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Change {
    pub revision: u64,
    pub key: String,
    /// `None`: the key was deleted.
    pub value: Option<u64>,
}

/// The result of a check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// Some order explains every response.
    Linearizable,
    /// No order does. The text shows where the best one ends.
    Violation(Fault, String),
    /// The search met its limit.
    Undecided,
}

/// What is wrong with a history.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// It would be linearizable if leases and keys could expire at any time.
    Early,
    /// It would be linearizable without its watches.
    Watch,
    /// Anything else.
    Order,
}

/// Checks a history, which begins with no keys. Leases and keys may end earlier than their lifetime by `slack`.
pub fn check(history: &[Operation], slack: u64) -> Verdict {
    let search = |slack, has_watches| {
        let counts = |operation: &&Operation| has_watches || !matches!(operation.request, Request::Watch(_));
        Course::new(history.iter().filter(counts).collect(), slack)?.search()
    };
    match search(slack, true) {
        Ok(()) => Verdict::Linearizable,
        Err(Stuck::Limit) => Verdict::Undecided,
        Err(Stuck::At(what)) if search(u64::MAX, true).is_ok() => Verdict::Violation(Fault::Early, what),
        Err(Stuck::At(what)) if search(slack, false).is_ok() => Verdict::Violation(Fault::Watch, what),
        Err(Stuck::At(what)) => Verdict::Violation(Fault::Order, what),
    }
}

/// The history of a copy of the store that has all changes up to a revision, and maybe later ones.
pub fn up_to(history: &[Operation], revision: u64) -> Vec<Operation> {
    let is_held = |operation: &Operation| operation.revision().is_some_and(|own| own <= revision);
    let writes = history.iter().filter(|operation| matches!(operation.response, Response::Changed { .. }));
    let last = writes.filter(|write| is_held(write)).map(|write| write.began).max().unwrap_or(0);
    let copy = |operation: &Operation| match is_held(operation) || operation.ended < last {
        true => operation.clone(),
        false => Operation { response: Response::Unknown, ..operation.clone() },
    };
    history.iter().filter(|operation| !matches!(operation.request, Request::Watch(_))).map(copy).collect()
}

impl Operation {
    /// The revision that the store had reached when it responded, if the response tells.
    pub fn revision(&self) -> Option<u64> {
        match &self.response {
            Response::Changed { revision, .. } => Some(*revision),
            Response::Found { revision, .. } => *revision,
            Response::Changes { changes, .. } => changes.last().map(|change| change.revision),
            _ => None,
        }
    }

    /// The leases that the request names.
    fn leases(&self) -> Vec<u64> {
        match &self.request {
            Request::Renew { lease, .. } | Request::Revoke(lease) => vec![*lease],
            Request::Transaction(Transaction { puts, .. }) => {
                let lease = |expiry| if let Expiry::Lease(lease) = expiry { Some(lease) } else { None };
                puts.iter().filter_map(|(_, expiry)| lease(*expiry)).collect()
            }
            _ => Vec::new(),
        }
    }
}

/// The model of the store. A lease exists until it has ended: no client knows its id before the grant.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Store {
    /// In [`Expiry::After`], these have the earliest time of their end.
    pub keys: BTreeMap<String, (Pair, Expiry)>,
    pub ended: BTreeSet<u64>,
}

/// The new value of each key that has changed.
pub type Changes = BTreeMap<String, Option<u64>>;

impl Store {
    /// Performs a request that began at this time. Reads respond without a revision.
    pub fn apply(&mut self, request: &Request, began: u64, revision: u64) -> (Response, Changes) {
        let found = |is_read: &dyn Fn(&String) -> bool| {
            let read = self.keys.iter().filter(|(key, _)| is_read(key));
            Response::Found {
                revision: None,
                pairs: read.map(|(key, (pair, _))| (key.clone(), *pair)).collect(),
            }
        };
        let response = match request {
            Request::Transaction(transaction) => return self.transact(transaction, began, revision),
            Request::DeletePrefix(prefix) => {
                let changes = self.delete(|key, _| key.starts_with(prefix));
                return (changed(&changes, revision, Some(changes.len() as u64)), changes);
            }
            Request::Renew { lease, .. } | Request::Revoke(lease) if self.ended.contains(lease) => {
                Response::NoLease
            }
            Request::Revoke(lease) => return (Response::Done, self.end(*lease)),
            Request::Renew { .. } | Request::Watch(_) => Response::Done,
            Request::Read(keys) => found(&|key| keys.contains(key)),
            Request::Range(prefix) => found(&|key| key.starts_with(prefix)),
        };
        (response, Changes::new())
    }

    /// Ends a lease, and deletes its keys.
    pub fn end(&mut self, lease: u64) -> Changes {
        self.ended.insert(lease);
        self.delete(|_, expiry| expiry == Expiry::Lease(lease))
    }

    pub fn delete(&mut self, is_deleted: impl Fn(&String, Expiry) -> bool) -> Changes {
        let deleted = self.keys.iter().filter(|(key, (_, expiry))| is_deleted(key, *expiry));
        let changes: Changes = deleted.map(|(key, _)| (key.clone(), None)).collect();
        self.keys.retain(|key, _| !changes.contains_key(key));
        changes
    }

    fn transact(&mut self, transaction: &Transaction, began: u64, revision: u64) -> (Response, Changes) {
        let Transaction { expect, value, puts, deletes } = transaction;
        if puts.iter().any(|(_, expiry)| matches!(expiry, Expiry::Lease(lease) if self.ended.contains(lease)))
        {
            return (Response::NoLease, Changes::new());
        }
        // Values are unique, and the revision of an open operation is unknown.
        let value_of = |key| self.keys.get(key).map(|(pair, _)| pair.value);
        if expect.iter().any(|(key, pair)| value_of(key) != pair.map(|pair| pair.value)) {
            return (Response::Mismatch, Changes::new());
        }
        let mut changes = self.delete(|key, _| deletes.contains(key));
        for (key, expiry) in puts {
            let expiry = match *expiry {
                Expiry::After(lifetime) => Expiry::After(began.saturating_add(lifetime)),
                other => other,
            };
            self.keys.insert(key.clone(), (Pair { value: *value, revision }, expiry));
            changes.insert(key.clone(), Some(*value));
        }
        (changed(&changes, revision, None), changes)
    }
}

fn changed(changes: &Changes, revision: u64, count: Option<u64>) -> Response {
    if changes.is_empty() { Response::Done } else { Response::Changed { revision, count } }
}

impl fmt::Display for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { began, ended, request, response } = self;
        let text = format!("{began} .. {ended} {request:?}: {response:?}");
        f.write_str(&text.replace("Pair { value: ", "{").replace(", revision: ", " at ").replace('"', ""))
    }
}
