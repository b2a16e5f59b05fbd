//! What the owner of a token may see.

use std::fmt;
use std::sync::Arc;

use crate::machine::{KeyValue, Page, Range, Readable, Value};
pub use crate::tokens::{AccessError, Digest, DigestError, TOKENS_MAX, Token, TokenId, TokenRole, Tokens};
use crate::watch::Watcher;

/// The state as a client may see it.
pub struct View<'a> {
    state: &'a dyn Readable,
    token: Option<Arc<Token>>,
}

impl<'a> View<'a> {
    /// The state as the client with this token may see it.
    ///
    /// # Errors
    ///
    /// As [`Tokens::of_client`].
    pub fn new(machine: &'a KeyValue, id: Option<TokenId>) -> Result<Self, AccessError> {
        Self::of(machine, id)
    }

    /// As [`new`](Self::new), for a state in memory or on disk.
    pub(crate) fn of(state: &'a dyn Readable, id: Option<TokenId>) -> Result<Self, AccessError> {
        Ok(Self { state, token: state.token(id)? })
    }

    /// Returns the value of a key.
    ///
    /// # Errors
    ///
    /// [`AccessError::Prefix`] if the token does not cover the key.
    pub fn get(&self, key: &str) -> Result<Option<Value>, AccessError> {
        self.permits(key).map(|()| self.state.get(key))
    }

    /// As [`get`](Self::get), but a value of more than `bytes_max` is not loaded.
    #[cfg(feature = "http")]
    pub(crate) fn get_within(
        &self,
        key: &str,
        bytes_max: usize,
    ) -> Result<Option<Result<Value, crate::machine::TooLarge>>, AccessError> {
        self.permits(key).map(|()| self.state.get_within(key, bytes_max))
    }

    /// Returns one page of a range, without the keys that the token does not cover.
    ///
    /// # Errors
    ///
    /// [`AccessError::Prefix`] if the token covers no key with the prefix of the range.
    pub fn range(&self, range: &Range) -> Result<Page, AccessError> {
        let prefix = self.covered(&range.prefix)?;
        Ok(self.state.range(&Range { prefix, ..range.clone() }))
    }

    /// As [`range`](Self::range), but only the keys that expire and were written by a token. A page may be empty although more follow.
    #[cfg(feature = "http")]
    pub(crate) fn range_of_token(&self, range: &Range, token: TokenId) -> Result<Page, AccessError> {
        let (leases, prefix) = (self.state.leases(), self.covered(&range.prefix)?);
        let start = range.start.as_deref().unwrap_or_default().max(&prefix);
        // Each page begins at a key of the token, so the keys between them are not read.
        let first = leases.first_key_of_token(token, &prefix, start);
        let Some(first) = first else {
            return Ok(Page { entries: Vec::new(), next: None, revision: self.state.revision() });
        };
        let mut page = self.range(&Range { start: Some(first.to_string()), ..range.clone() })?;
        page.entries
            .retain(|(key, _)| leases.parts().1.get(&**key).is_some_and(|key| key.owner == Some(token)));
        Ok(page)
    }

    /// Watches a prefix, without the keys that the token does not cover. The caller ends the watch when the token is
    /// revoked.
    ///
    /// # Errors
    ///
    /// [`AccessError::Prefix`] if the token covers no key with this prefix.
    pub fn watch(&self, prefix: &str, after: Option<u64>) -> Result<Watcher, AccessError> {
        Ok(self.state.watch(self.covered(prefix)?, after))
    }

    /// Returns a lease and its keys, if it exists. The token must cover the prefix of the lease.
    #[cfg(feature = "http")]
    pub(crate) fn lease(
        &self,
        id: u64,
    ) -> Result<Option<(crate::leases::Lease, Vec<Arc<str>>)>, AccessError> {
        let leases = self.state.leases();
        let Some(lease) = leases.get(id) else { return Ok(None) };
        self.permits(&lease.prefix).map(|()| Some((lease.clone(), leases.keys_of(id))))
    }

    /// When a key ends, and its lease. For a key that this view has returned.
    #[cfg(feature = "http")]
    pub(crate) fn end_of(&self, key: &str) -> Option<(quorate_node::Time, Option<u64>)> {
        self.state.leases().end_of(key)
    }

    /// The leases from an id on, each unless the token does not cover its prefix.
    #[cfg(feature = "http")]
    pub(crate) fn leases(&self, first: u64) -> impl Iterator<Item = (u64, Option<&crate::leases::Lease>)> {
        let covered = self.token.as_ref().map_or("", |token| &token.prefix);
        let leases = self.state.leases().parts().0.range(first..);
        leases.map(move |(id, lease)| (*id, lease.prefix.starts_with(covered).then_some(lease)))
    }

    fn permits(&self, key: &str) -> Result<(), AccessError> {
        self.token.as_ref().map_or(Ok(()), |token| token.permits(TokenRole::Read, key))
    }

    /// The prefix of all keys with the given prefix that the token covers.
    fn covered(&self, prefix: &str) -> Result<String, AccessError> {
        match &self.token {
            Some(token) if token.prefix.starts_with(prefix) => Ok(token.prefix.clone()),
            Some(token) => token.permits(TokenRole::Read, prefix).map(|()| prefix.to_owned()),
            None => Ok(prefix.to_owned()),
        }
    }
}

impl fmt::Debug for View<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("View").field("token", &self.token).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use quorate_node::StateMachine as _;

    use super::*;
    use crate::machine::Command;

    #[test]
    fn a_view_shows_the_keys_of_its_token_only() {
        let mut machine = KeyValue::default();
        for (index, key) in (1..).zip(["a", "b/1", "b/2", "c"]) {
            machine.apply(index, Command::Put { key: key.into(), value: key.into() });
        }
        let token = |number, role, prefix: &str| Token {
            digest: Digest([number; 32]),
            role,
            prefix: prefix.to_owned(),
        };
        let admin = token(1, TokenRole::Admin, "");
        machine.apply(5, Command::AddAdmin(admin.digest));
        let reader = token(2, TokenRole::Read, "b/");
        let create = Box::new(Command::CreateToken(reader.clone()));
        machine.apply(6, Command::As { token: admin.digest.id(), command: create });

        let view = View::new(&machine, Some(reader.digest.id())).unwrap();
        let outside = AccessError::Prefix { prefix: "b/".into() };
        assert_eq!(view.get("b/1").unwrap().unwrap().revision, 2);
        assert_eq!(view.get("b/3"), Ok(None));
        assert_eq!(view.get("b"), Err(outside.clone()));
        let range = |prefix: &str, start: &str| {
            let (prefix, start) = (prefix.to_owned(), Some(start.to_owned()));
            let page = view.range(&Range { prefix, start, end: None, limit: 2, bytes_max: 1000 })?;
            assert_eq!(page.next, None, "the next key is not shown either");
            Ok(page.entries.into_iter().map(|(key, _)| key.to_string()).collect::<Vec<_>>())
        };
        assert_eq!(range("", "").unwrap(), ["b/1", "b/2"]);
        assert_eq!(range("b/2", "").unwrap(), ["b/2"]);
        assert_eq!(range("b/", "c").unwrap(), [""; 0]);
        assert_eq!(range("c", ""), Err(outside.clone()));
        assert_eq!(view.watch("a", None).err(), Some(outside));
        assert_eq!(View::new(&machine, None).err(), Some(AccessError::Missing));
        assert_eq!(View::new(&machine, Some(TokenId(1))).err(), Some(AccessError::Unknown));
    }
}
