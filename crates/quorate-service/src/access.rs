//! Access tokens: which client may read and write, and who may change the cluster.
//!
//! Until the first token exists, every client may do everything, unless the server is locked. The tokens are replicated, so each node checks requests by
//! itself. Only an [extension](crate::extension) and a fleet can have tokens with a prefix.
//!
//! The cluster holds only the SHA-256 digest of a token. A token has 256 random bits, so it cannot be found from its digest
//! or guessed, and attempts to do so need no limit.

use std::fmt;
use std::io::{self, Read, Write};
use std::num::ParseIntError;
use std::str::FromStr;
use std::sync::Arc;

use imbl::OrdMap;
use serde::{Deserialize, Serialize};

/// Maximum number of tokens. Each member decides with it whether a token is created, so it never changes.
pub const TOKENS_MAX: usize = 10_000;

/// What a token allows. Each role includes those before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "http", derive(clap::ValueEnum))]
#[serde(rename_all = "snake_case")]
pub enum TokenRole {
    /// Read and watch
    Read,
    /// Write, too
    Write,
    /// Take backups, and change the cluster and its tokens, too
    Admin,
}

/// Short name of a token: the first eight bytes of its digest, shown as 16 hexadecimal digits.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct TokenId(pub u64);

/// The SHA-256 digest of a token.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Digest(pub [u8; 32]);

/// A token, without its secret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Token {
    /// Identifies the token.
    pub digest: Digest,
    /// What the token allows.
    pub role: TokenRole,
    /// The token covers only resources whose names have this prefix; empty for all. The application defines and checks these names.
    pub prefix: String,
}

/// All tokens. Cheap to clone.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Tokens(OrdMap<TokenId, Arc<Token>>);

/// Why a request is not allowed, or a token cannot be created or revoked.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum AccessError {
    /// The request has no token.
    #[error(
        "this cluster needs a token: give one with --token-file or QUORATE_TOKEN, or in the header \
         \"Authorization: Bearer TOKEN\""
    )]
    Missing,
    /// There is no such token.
    #[error("this token was revoked, or is of another cluster: ask an admin for a new one")]
    Unknown,
    /// The role of the token does not allow the request.
    #[error("this needs a token with the role {}, this one has the role {}", needed.name(), role.name())]
    Role {
        /// The role that allows it.
        needed: TokenRole,
        /// The role of the token.
        role: TokenRole,
    },
    /// The token does not cover the resource.
    #[error("this token covers only names that begin with {prefix:?}: use such a name, or another token")]
    Prefix {
        /// The prefix of the token.
        prefix: String,
    },
    /// The first token must be able to create others.
    #[error("the first token must have the role admin: create that one first")]
    FirstNotAdmin,
    /// An admin can read everything in a backup.
    #[error("a token with the role admin covers everything: leave out the prefix, or give it the role write")]
    AdminPrefix,
    /// Without an admin, no token could be created or revoked.
    #[error("this is the last token with the role admin: create another one first")]
    LastAdmin,
    /// There is no token with this id to revoke.
    #[error("there is no token {0}: the command `token list` shows all")]
    NoSuchToken(TokenId),
    /// A token with this id exists.
    #[error("a token {0} exists: create one with another secret")]
    Exists(TokenId),
    /// There are [`TOKENS_MAX`] tokens.
    #[error("there are {TOKENS_MAX} tokens, which is the limit: revoke those that are not in use")]
    TooMany,
}

impl TokenRole {
    /// The name of the role in requests and commands.
    pub fn name(self) -> &'static str {
        match self {
            Self::Read => "read",
            Self::Write => "write",
            Self::Admin => "admin",
        }
    }
}

impl Digest {
    /// The short name of the token.
    pub fn id(&self) -> TokenId {
        let [a, b, c, d, e, f, g, h, ..] = self.0;
        TokenId(u64::from_be_bytes([a, b, c, d, e, f, g, h]))
    }
}

impl Token {
    /// Checks that the token allows this with the named resource.
    ///
    /// # Errors
    ///
    /// [`AccessError::Role`] or [`AccessError::Prefix`].
    pub fn permits(&self, needed: TokenRole, name: &str) -> Result<(), AccessError> {
        if self.role < needed {
            Err(AccessError::Role { needed, role: self.role })
        } else if !name.starts_with(&self.prefix) {
            Err(AccessError::Prefix { prefix: self.prefix.clone() })
        } else {
            Ok(())
        }
    }
}

impl Tokens {
    /// Whether there are no tokens, so that a server which is not locked lets every client do everything.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The number of tokens.
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// All tokens, by id.
    pub fn iter(&self) -> impl Iterator<Item = &Token> {
        self.0.values().map(|token| &**token)
    }

    /// Returns a token by its id.
    pub fn get(&self, id: TokenId) -> Option<&Arc<Token>> {
        self.0.get(&id)
    }

    /// Returns the token of a client. `None` if clients need none.
    ///
    /// # Errors
    ///
    /// [`AccessError::Missing`] or [`AccessError::Unknown`].
    pub fn of_client(&self, id: Option<TokenId>) -> Result<Option<&Arc<Token>>, AccessError> {
        match id {
            None if self.is_empty() => Ok(None),
            None => Err(AccessError::Missing),
            Some(id) => self.get(id).map(Some).ok_or(AccessError::Unknown),
        }
    }

    /// Checks that a client may do this with the named resource.
    ///
    /// # Errors
    ///
    /// As [`of_client`](Self::of_client) and [`Token::permits`].
    pub fn permit(&self, id: Option<TokenId>, needed: TokenRole, name: &str) -> Result<(), AccessError> {
        self.of_client(id)?.map_or(Ok(()), |token| token.permits(needed, name))
    }

    /// Adds a token.
    ///
    /// # Errors
    ///
    /// If the token exists, is an admin with a prefix, is the first and no admin, or exceeds [`TOKENS_MAX`].
    pub fn create(&mut self, token: Token) -> Result<(), AccessError> {
        let id = token.digest.id();
        if token.role == TokenRole::Admin && !token.prefix.is_empty() {
            Err(AccessError::AdminPrefix)
        } else if token.role != TokenRole::Admin && self.is_empty() {
            Err(AccessError::FirstNotAdmin)
        } else if self.0.contains_key(&id) {
            Err(AccessError::Exists(id))
        } else if self.0.len() >= TOKENS_MAX {
            Err(AccessError::TooMany)
        } else {
            self.0.insert(id, Arc::new(token));
            Ok(())
        }
    }

    /// Removes a token. Without any, the cluster is as it was before the first one.
    ///
    /// # Errors
    ///
    /// If the token does not exist, or is the last admin while other tokens exist.
    pub fn revoke(&mut self, id: TokenId) -> Result<(), AccessError> {
        let token = self.get(id).ok_or(AccessError::NoSuchToken(id))?;
        let admins = self.iter().filter(|token| token.role == TokenRole::Admin).count();
        if token.role == TokenRole::Admin && admins == 1 && self.0.len() > 1 {
            return Err(AccessError::LastAdmin);
        }
        self.0.remove(&id);
        Ok(())
    }

    /// Writes the tokens to a snapshot: their number; then for each token: digest, role, length of the prefix, prefix.
    ///
    /// # Errors
    ///
    /// Those of `out`.
    pub fn write(&self, out: &mut dyn Write) -> io::Result<()> {
        out.write_all(&length(self.0.len())?.to_le_bytes())?;
        for token in self.iter() {
            out.write_all(&token.digest.0)?;
            out.write_all(&[token.role as u8])?;
            out.write_all(&length(token.prefix.len())?.to_le_bytes())?;
            out.write_all(token.prefix.as_bytes())?;
        }
        Ok(())
    }

    /// Reads what [`write`](Self::write) wrote.
    ///
    /// # Errors
    ///
    /// If `input` fails, ends early, or has another format.
    pub fn read(input: &mut dyn Read) -> io::Result<Self> {
        let mut tokens = Self::default();
        for _ in 0..u32::from_le_bytes(array(input)?) {
            tokens.read_one(input)?;
        }
        Ok(tokens)
    }

    /// The same without the number of the tokens.
    #[cfg(feature = "http")]
    pub(crate) fn read_all(mut input: &[u8]) -> io::Result<Self> {
        let mut tokens = Self::default();
        while !input.is_empty() {
            tokens.read_one(&mut input)?;
        }
        Ok(tokens)
    }

    fn read_one(&mut self, input: &mut dyn Read) -> io::Result<()> {
        let digest = Digest(array(input)?);
        let [role] = array(input)?;
        let role = [TokenRole::Read, TokenRole::Write, TokenRole::Admin]
            .into_iter()
            .find(|known| *known as u8 == role);
        let role = role.ok_or_else(|| invalid("a token in the snapshot has an unknown role"))?;
        let length = u32::from_le_bytes(array(input)?);
        // Do not allocate the claimed length: it may be wrong.
        let mut prefix = String::new();
        if input.take(length.into()).read_to_string(&mut prefix)? < length as usize {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        self.0.insert(digest.id(), Arc::new(Token { digest, role, prefix }));
        Ok(())
    }
}

impl fmt::Display for TokenId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

impl fmt::Debug for TokenId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self}")
    }
}

impl FromStr for TokenId {
    type Err = ParseIntError;

    fn from_str(text: &str) -> Result<Self, ParseIntError> {
        u64::from_str_radix(text, 16).map(Self)
    }
}

/// A text is not a digest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("a digest has 64 hexadecimal digits, as `sha256sum` prints it")]
pub struct DigestError;

impl fmt::Display for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

impl FromStr for Digest {
    type Err = DigestError;

    fn from_str(text: &str) -> Result<Self, DigestError> {
        if text.len() != 64 || !text.bytes().all(|digit| digit.is_ascii_hexdigit()) {
            return Err(DigestError);
        }
        let mut bytes = [0; 32];
        for (byte, digits) in bytes.iter_mut().zip(text.as_bytes().chunks(2)) {
            let digits = std::str::from_utf8(digits).map_err(|_| DigestError)?;
            *byte = u8::from_str_radix(digits, 16).map_err(|_| DigestError)?;
        }
        Ok(Self(bytes))
    }
}

impl fmt::Debug for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}…", self.id())
    }
}

fn array<const N: usize>(input: &mut dyn Read) -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    input.read_exact(&mut bytes)?;
    Ok(bytes)
}

fn length(bytes: usize) -> io::Result<u32> {
    u32::try_from(bytes).map_err(|_| invalid("a value of more than 4 GiB cannot be written"))
}

pub(crate) fn invalid(message: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, message.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn token(number: u8, role: TokenRole, prefix: &str) -> Token {
        Token { digest: Digest([number; 32]), role, prefix: prefix.to_owned() }
    }

    #[test]
    fn the_first_token_and_the_last_one_besides_others_are_admins() {
        let mut tokens = Tokens::default();
        let [admin, other] = [token(1, TokenRole::Admin, ""), token(2, TokenRole::Admin, "")];
        let reader = token(3, TokenRole::Read, "a");
        assert_eq!(tokens.create(reader.clone()), Err(AccessError::FirstNotAdmin));
        assert_eq!(tokens.create(token(1, TokenRole::Admin, "a")), Err(AccessError::AdminPrefix));
        for token in [&admin, &other, &reader] {
            assert_eq!(tokens.create(token.clone()), Ok(()));
        }
        assert_eq!(tokens.create(reader.clone()), Err(AccessError::Exists(reader.digest.id())));
        assert_eq!(tokens.revoke(other.digest.id()), Ok(()));
        assert_eq!(tokens.revoke(other.digest.id()), Err(AccessError::NoSuchToken(other.digest.id())));
        assert_eq!(tokens.revoke(admin.digest.id()), Err(AccessError::LastAdmin));
        assert_eq!(tokens.revoke(reader.digest.id()), Ok(()));
        assert_eq!(tokens.revoke(admin.digest.id()), Ok(()));
        assert!(tokens.is_empty());
    }

    #[test]
    fn there_is_a_limit_for_tokens() {
        let mut tokens = Tokens::default();
        let numbered = |number: usize| {
            let mut token = token(0, TokenRole::Admin, "");
            token.digest.0[..8].copy_from_slice(&number.to_be_bytes());
            token
        };
        // The number is part of what members agree on, so it must stay the same in all versions.
        (0..10_000).for_each(|number| tokens.create(numbered(number)).unwrap());
        assert_eq!(tokens.create(numbered(10_000)), Err(AccessError::TooMany));
    }

    #[test]
    fn ids_and_digests_are_hexadecimal() {
        let digest = Digest([0xab; 32]);
        assert_eq!(digest.to_string().parse(), Ok(digest));
        assert_eq!(digest.id().to_string().parse(), Ok(digest.id()));
        for text in [String::new(), "ab".repeat(31), "+a".repeat(32), "é".repeat(32)] {
            assert_eq!(text.parse::<Digest>(), Err(DigestError), "{text}");
        }
    }
}
