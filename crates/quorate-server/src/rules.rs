//! What commands do. The rules are the same for a state in memory and on disk, so a cluster can have members of both kinds.
//!
//! Members of several versions share a cluster during an upgrade. So everything that decides the effect of a command, limits included, must be
//! the same in all versions and on all platforms.

use std::ops::Deref;

use bytes::Bytes;
use quorate_node::Time;

use crate::leases::{LEASE_BYTES_MAX, LEASE_KEYS_MAX, LeaseClock, Leases};
use crate::machine::{Command, Expect, Page, Range, Response};
use crate::tokens::{AccessError, Token, TokenId, TokenRole, Tokens};
use crate::transaction::{Comparison, Expiry, Operation, Rejection, Transaction};

/// Maximum number of keys that one deletion by prefix removes.
pub const PREFIX_KEYS_MAX: usize = 1000;

/// Maximum size of these keys and their values, in bytes. A state on disk reads them all.
pub const PREFIX_BYTES_MAX: usize = 4 * 1024 * 1024;

/// The data that commands read and change.
pub(crate) trait Data {
    /// Why the data cannot be read or changed.
    type Error;

    /// Passes the revision and the value of a key to `look`, if the key exists.
    fn look<T>(&self, key: &str, look: impl FnOnce(Option<(u64, &[u8])>) -> T) -> Result<T, Self::Error>;

    /// The revision of a key, if it exists.
    fn revision(&self, key: &str) -> Result<Option<u64>, Self::Error> {
        self.look(key, |current| current.map(|(revision, _)| revision))
    }

    /// Sets a key. Returns the revision that it had before, if it existed.
    fn put(&mut self, index: u64, key: String, value: Bytes) -> Result<Option<u64>, Self::Error>;

    /// Deletes a key. Returns the revision that it had, if it existed.
    fn delete(&mut self, index: u64, key: &str) -> Result<Option<u64>, Self::Error>;

    /// As [`KeyValue::range`](crate::machine::KeyValue::range).
    fn page(&mut self, range: &Range) -> Result<Page, Self::Error>;

    /// The leases, and the keys that expire.
    fn leases(&self) -> &Leases;

    /// The same, for a change.
    fn leases_mut(&mut self) -> &mut Leases;

    /// The access tokens.
    fn tokens(&self) -> impl Deref<Target = Tokens>;

    /// Changes the access tokens. After an error, they are as before.
    fn change_tokens(
        &mut self,
        change: impl FnOnce(&mut Tokens) -> Result<(), AccessError>,
    ) -> Result<(), AccessError>;
}

/// Applies the command at this log index, if its client may do that. `now` counts only for commands that need the time.
pub(crate) fn apply<D: Data>(
    data: &mut D,
    index: u64,
    now: Time,
    command: Command,
) -> Result<Response, D::Error> {
    let clock = LeaseClock { now, has_margin: matches!(command, Command::WithMargin { .. }) };
    let (token, owner, command) = match command {
        Command::As { token, command } => (Some(token), None, *command),
        Command::AsOwner { token, command } => (Some(token), Some(token), *command),
        Command::WithMargin { token, command } => (token, token, *command),
        command => (None, None, command),
    };
    let permitted = permit(&data.tokens(), data.leases(), token, &command);
    match permitted {
        Ok(()) => carry_out(data, index, clock, owner, command),
        Err(error) => Ok(Response::Refused(error)),
    }
}

/// Deletes what is overdue, oldest first, until that is as much as a full lease. The keys of a lease go together.
pub(crate) fn wake<D: Data>(data: &mut D, index: u64, now: Time) -> Result<(), D::Error> {
    let (mut count, mut bytes) = (0, 0);
    while count < LEASE_KEYS_MAX && bytes < LEASE_BYTES_MAX {
        let Some(keys) = data.leases_mut().expire(now) else { break };
        count += keys.len().max(1);
        for key in keys {
            bytes += key.len();
            data.delete(index, &key)?;
        }
    }
    Ok(())
}

/// Checks that the token of a client covers the keys of a command, and the prefixes of the leases that it uses.
fn permit(
    tokens: &Tokens,
    leases: &Leases,
    id: Option<TokenId>,
    command: &Command,
) -> Result<(), AccessError> {
    if matches!(command, Command::AddAdmin(_)) {
        return Ok(());
    }
    let Some(token) = tokens.of_client(id)? else { return Ok(()) };
    command.permitted(token)?;
    let covers = |id| leases.get(id).map_or(Ok(()), |lease| token.permits(TokenRole::Write, &lease.prefix));
    match command {
        Command::RenewLease(id) | Command::RevokeLease(id) => covers(*id),
        Command::Transaction(transaction) => {
            transaction.expiring().try_for_each(|(_, expiry)| match expiry {
                Expiry::Lease(id) => covers(id),
                Expiry::AfterMs(_) => Ok(()),
            })
        }
        _ => Ok(()),
    }
}

/// Carries out a command that is allowed. What it lets expire counts for the share of `owner`.
fn carry_out<D: Data>(
    data: &mut D,
    index: u64,
    clock: LeaseClock,
    owner: Option<TokenId>,
    command: Command,
) -> Result<Response, D::Error> {
    match command {
        Command::Put { key, value } => put(data, index, key, value),
        Command::Delete { key } => delete(data, index, &key),
        Command::Cas { key, expect, value } => {
            let is_revision = |expected: Option<u64>| {
                let current = data.revision(&key)?;
                Ok((current == expected, current))
            };
            let (is_met, current) = match expect {
                Expect::Absent => is_revision(None)?,
                Expect::Revision(revision) => is_revision(Some(revision))?,
                Expect::Value(value) => data.look(&key, |current| {
                    let is_met = current.is_some_and(|(_, current)| current == value);
                    (is_met, current.map(|(revision, _)| revision))
                })?,
            };
            if is_met { put(data, index, key, value) } else { Ok(Response::Mismatch { current }) }
        }
        Command::WriteIf { key, condition, value } => {
            let current = data.revision(&key)?;
            match value {
                _ if !condition.is_met(current) => Ok(Response::Mismatch { current }),
                Some(value) => put(data, index, key, value),
                None => delete(data, index, &key),
            }
        }
        nested @ (Command::As { .. } | Command::AsOwner { .. } | Command::WithMargin { .. }) => {
            apply(data, index, clock.now, nested)
        }
        Command::CreateToken(token) => Ok(changed(data.change_tokens(|tokens| tokens.create(token)))),
        Command::RevokeToken(id) => Ok(changed(data.change_tokens(|tokens| tokens.revoke(id)))),
        Command::AddAdmin(digest) => {
            let admin = Token { digest, role: TokenRole::Admin, prefix: String::new() };
            Ok(changed(data.change_tokens(|tokens| tokens.create(admin))))
        }
        Command::Transaction(transaction) => transact(data, index, clock, owner, transaction),
        Command::DeletePrefix(prefix) => delete_prefix(data, index, prefix),
        Command::GrantLease { ttl_ms, prefix } => {
            let granted = data.leases_mut().grant(index, ttl_ms, &prefix, owner, clock);
            Ok(granted
                .map_or_else(Response::from, |()| Response::Written { revision: index, previous: None }))
        }
        Command::RenewLease(id) => {
            Ok(data.leases_mut().renew(id, clock).map_or_else(Response::from, |()| Response::Done))
        }
        Command::RevokeLease(id) if data.leases().get(id).is_none() => Ok(Rejection::NoLease.into()),
        Command::RevokeLease(id) => {
            for key in data.leases_mut().revoke(id) {
                data.delete(index, &key)?;
            }
            Ok(Response::Done)
        }
    }
}

fn transact<D: Data>(
    data: &mut D,
    index: u64,
    clock: LeaseClock,
    owner: Option<TokenId>,
    transaction: Transaction,
) -> Result<Response, D::Error> {
    let leases = match transaction
        .check()
        .map_err(|_| Rejection::Invalid)
        .and_then(|()| leases_after(data.leases(), &transaction, owner, clock))
    {
        Ok(leases) => leases,
        Err(rejection) => return Ok(rejection.into()),
    };
    for (position, Comparison { key, condition, value }) in transaction.comparisons.iter().enumerate() {
        let has =
            |value: &Bytes| data.look(key, |current| current.is_some_and(|(_, current)| current == value));
        if !condition.is_met(data.revision(key)?) || !value.as_ref().map_or(Ok(true), has)? {
            return Ok(Rejection::Comparison(position).into());
        }
    }
    if let Some(leases) = leases {
        *data.leases_mut() = leases;
    }
    let mut response = Response::Done;
    for write in transaction.writes {
        let previous = match write {
            Operation::Put { key, value, .. } => data.put(index, key, value)?,
            Operation::Delete { key } => match data.delete(index, &key)? {
                None => continue,
                previous => previous,
            },
        };
        response = Response::Written { revision: index, previous };
    }
    Ok(response)
}

/// The leases after the writes of a transaction, unless they stay the same.
fn leases_after(
    leases: &Leases,
    transaction: &Transaction,
    owner: Option<TokenId>,
    clock: LeaseClock,
) -> Result<Option<Leases>, Rejection> {
    let written = || transaction.writes.iter().map(Operation::key);
    if transaction.expiring().next().is_none() && !written().any(|key| leases.expires(key)) {
        return Ok(None);
    }
    let (before, mut leases) = (leases.share_of(owner), leases.clone());
    written().for_each(|key| leases.detach(key));
    transaction.expiring().try_for_each(|(key, expiry)| leases.attach(key, expiry, owner, clock))?;
    leases.check_share(owner, before)?;
    Ok(Some(leases))
}

fn delete_prefix<D: Data>(data: &mut D, index: u64, prefix: String) -> Result<Response, D::Error> {
    let range = Range { prefix, limit: PREFIX_KEYS_MAX, bytes_max: PREFIX_BYTES_MAX, ..Range::default() };
    let Page { entries, next, .. } = data.page(&range)?;
    for (key, _) in &entries {
        delete(data, index, key)?;
    }
    Ok(match (entries.len() as u64, next) {
        (0, _) => Response::Done,
        (count, None) => Response::Written { revision: index, previous: Some(count) },
        (count, Some(_)) => Response::Deleted { previous: Some(count) },
    })
}

fn put<D: Data>(data: &mut D, index: u64, key: String, value: Bytes) -> Result<Response, D::Error> {
    detach(data, &key);
    Ok(Response::Written { revision: index, previous: data.put(index, key, value)? })
}

fn delete<D: Data>(data: &mut D, index: u64, key: &str) -> Result<Response, D::Error> {
    detach(data, key);
    Ok(Response::Deleted { previous: data.delete(index, key)? })
}

/// Looks first, because a state on disk counts each access for a change as memory that waits for its files.
fn detach(data: &mut impl Data, key: &str) {
    if data.leases().expires(key) {
        data.leases_mut().detach(key);
    }
}

fn changed(tokens: Result<(), AccessError>) -> Response {
    tokens.map_or_else(Response::Refused, |()| Response::Done)
}
