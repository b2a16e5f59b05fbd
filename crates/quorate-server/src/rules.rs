//! What commands do. The rules are the same for a state in memory and on disk, so a cluster can have members of both kinds.
//!
//! Members of several versions share a cluster during an upgrade. So everything that decides the effect of a command, limits included, must be
//! the same in all versions and on all platforms.

use std::ops::Deref;

use bytes::Bytes;

use crate::machine::{Command, Expect, Response};
use crate::tokens::{AccessError, Token, TokenRole, Tokens};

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

    /// The access tokens.
    fn tokens(&self) -> impl Deref<Target = Tokens>;

    /// Changes the access tokens. After an error, they are as before.
    fn change_tokens(
        &mut self,
        change: impl FnOnce(&mut Tokens) -> Result<(), AccessError>,
    ) -> Result<(), AccessError>;
}

/// Applies the command at this log index, if its client may do that.
pub(crate) fn apply<D: Data>(data: &mut D, index: u64, command: Command) -> Result<Response, D::Error> {
    let (token, command) = match command {
        Command::As { token, command } => (Some(token), *command),
        command => (None, command),
    };
    let permitted = command.need().map_or(Ok(()), |(role, key)| data.tokens().permit(token, role, key));
    match permitted {
        Ok(()) => carry_out(data, index, command),
        Err(error) => Ok(Response::Refused(error)),
    }
}

/// Carries out a command that is allowed.
fn carry_out<D: Data>(data: &mut D, index: u64, command: Command) -> Result<Response, D::Error> {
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
        nested @ Command::As { .. } => apply(data, index, nested),
        Command::CreateToken(token) => Ok(changed(data.change_tokens(|tokens| tokens.create(token)))),
        Command::RevokeToken(id) => Ok(changed(data.change_tokens(|tokens| tokens.revoke(id)))),
        Command::AddAdmin(digest) => {
            let admin = Token { digest, role: TokenRole::Admin, prefix: String::new() };
            Ok(changed(data.change_tokens(|tokens| tokens.create(admin))))
        }
    }
}

fn put<D: Data>(data: &mut D, index: u64, key: String, value: Bytes) -> Result<Response, D::Error> {
    Ok(Response::Written { revision: index, previous: data.put(index, key, value)? })
}

fn delete<D: Data>(data: &mut D, index: u64, key: &str) -> Result<Response, D::Error> {
    Ok(Response::Deleted { previous: data.delete(index, key)? })
}

fn changed(tokens: Result<(), AccessError>) -> Response {
    tokens.map_or_else(Response::Refused, |()| Response::Done)
}
