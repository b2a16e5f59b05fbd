//! Draws requests on a few keys, from what a client has seen.

use std::collections::BTreeMap;

use super::{Expiry, Operation, Pair, Request, Response, Transaction};
use crate::rng::SeededRng;

/// Keys inside the prefix `a/`, and on both sides of it.
const KEYS: [&str; 5] = ["a", "a/1", "a/2", "a0", "lock"];

/// Keys that are only written together. Each state has both with the same value, or neither.
const TWINS: [&str; 2] = ["twin/1", "twin/2"];

/// Prefixes to delete.
const PREFIXES: [&str; 4] = ["a/", "a/", "a", "twin/"];

/// Number of its newest leases that a client uses. Some of them have ended.
const LEASES_MAX: usize = 3;

/// What a client remembers.
#[derive(Clone, Debug, Default)]
pub struct Client {
    /// The beginning of all its keys.
    pub prefix: String,
    /// The lifetimes that it gives to keys without a lease.
    pub lifetimes: Vec<u64>,
    /// Its leases with their lifetimes, oldest first.
    pub leases: Vec<(u64, u64)>,
    seen: BTreeMap<String, Pair>,
}

impl Client {
    pub fn new(prefix: &str, lifetimes: &[u64]) -> Self {
        Self { prefix: prefix.to_owned(), lifetimes: lifetimes.to_vec(), ..Self::default() }
    }

    /// Draws any request but a grant or a watch. `value` was not used before.
    pub fn draw(&self, rng: &mut SeededRng, value: u64) -> Request {
        match (rng.below(14), self.lease(rng)) {
            (0, _) => self.delete_prefix(rng),
            (1, Some((lease, lifetime))) => Request::Renew { lease, lifetime },
            (2, Some((lease, _))) if rng.chance(1, 2) => Request::Revoke(lease),
            (3, _) => Request::Read(KEYS.iter().chain(&TWINS).map(|key| self.key(key)).collect()),
            (4 | 5, _) => Request::Range(self.prefix.clone()),
            (6 | 7, lease) => {
                let expiry =
                    lease.filter(|_| rng.chance(1, 2)).map_or(Expiry::Never, |(id, _)| Expiry::Lease(id));
                let puts = TWINS.iter().map(|key| (self.key(key), expiry)).collect();
                let expect = TWINS.iter().map(|key| self.expect(rng, self.key(key))).collect();
                Request::Transaction(Transaction { expect, value, puts, deletes: Vec::new() })
            }
            (8 | 9, _) => self.put(rng.pick(&KEYS).copied().unwrap_or_default(), value, Expiry::Never),
            _ => self.transaction(rng, value),
        }
    }

    /// Draws a write of several keys, without conditions.
    pub fn write(&self, rng: &mut SeededRng, value: u64) -> Request {
        if rng.chance(1, 3) { self.delete_prefix(rng) } else { self.fill(value, Expiry::Never) }
    }

    pub fn delete_prefix(&self, rng: &mut SeededRng) -> Request {
        Request::DeletePrefix(self.key(rng.pick(&PREFIXES).copied().unwrap_or_default()))
    }

    /// Writes all keys but the lock, without conditions.
    pub fn fill(&self, value: u64, expiry: Expiry) -> Request {
        let puts = KEYS.iter().chain(&TWINS).filter(|key| **key != "lock").map(|key| (self.key(key), expiry));
        Request::Transaction(Transaction { value, puts: puts.collect(), ..Transaction::default() })
    }

    /// Writes one key, without conditions.
    pub fn put(&self, name: &str, value: u64, expiry: Expiry) -> Request {
        Request::Transaction(Transaction {
            value,
            puts: vec![(self.key(name), expiry)],
            ..Transaction::default()
        })
    }

    /// Takes the lock if it is free.
    pub fn lock(&self, lease: u64, value: u64) -> Request {
        let (expect, puts) = (vec![(self.key("lock"), None)], vec![(self.key("lock"), Expiry::Lease(lease))]);
        Request::Transaction(Transaction { expect, value, puts, deletes: Vec::new() })
    }

    /// Records a response. Returns an error if a read shows a part of a transaction. That needs no history.
    pub fn hear(&mut self, operation: &Operation) -> Result<(), String> {
        match (&operation.request, &operation.response) {
            (_, Response::Found { pairs, .. }) => {
                let [one, other] = TWINS.map(|key| pairs.get(&self.key(key)));
                if one != other {
                    return Err(format!("two keys that are only written together differ: {operation}"));
                }
                self.seen.clone_from(pairs);
            }
            (Request::Transaction(Transaction { value, puts, .. }), Response::Changed { revision, .. }) => {
                let pair = Pair { value: *value, revision: *revision };
                self.seen.extend(puts.iter().map(|(key, _)| (key.clone(), pair)));
            }
            (Request::Renew { lease, lifetime }, Response::Done)
                if !self.leases.contains(&(*lease, *lifetime)) =>
            {
                self.leases.push((*lease, *lifetime));
            }
            _ => {}
        }
        Ok(())
    }

    fn transaction(&self, rng: &mut SeededRng, value: u64) -> Request {
        let mut transaction = Transaction { value, ..Transaction::default() };
        for key in KEYS.map(|key| self.key(key)) {
            if rng.chance(1, 4) {
                transaction.expect.push(self.expect(rng, key.clone()));
            }
            let expiry = match rng.below(10) {
                0 | 1 => Some(Expiry::Never),
                2 => self.lease(rng).map(|(lease, _)| Expiry::Lease(lease)),
                3 => rng.pick(&self.lifetimes).map(|lifetime| Expiry::After(*lifetime)),
                4 => {
                    transaction.deletes.push(key.clone());
                    None
                }
                _ => None,
            };
            transaction.puts.extend(expiry.map(|expiry| (key, expiry)));
        }
        // Stores must not rely on sorted keys.
        if rng.chance(1, 2) {
            transaction.puts.reverse();
        }
        Request::Transaction(transaction)
    }

    /// Mostly what the client has seen. Otherwise no key, or a value and a revision that no key has.
    fn expect(&self, rng: &mut SeededRng, key: String) -> (String, Option<Pair>) {
        let pair = match rng.below(12) {
            0 => None,
            1 => Some(Pair { value: u64::MAX - rng.below(2), revision: 1 }),
            _ => self.seen.get(&key).copied(),
        };
        (key, pair)
    }

    fn lease(&self, rng: &mut SeededRng) -> Option<(u64, u64)> {
        rng.pick(&self.leases[self.leases.len().saturating_sub(LEASES_MAX)..]).copied()
    }

    fn key(&self, name: &str) -> String {
        format!("{}{name}", self.prefix)
    }
}
