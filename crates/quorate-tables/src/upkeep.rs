//! *Upkeep* is what Quorate does for each row of a table that is written: it updates an [index](Index), or [rewrites](Rewrite) the row.
//!
//! Upkeep changes the effect of commands, so all members must begin and end it at the same log index. A program therefore only declares it,
//! with the schema versions for which it holds. Each state stores what is [in force](in_force), and a [migration] brings its old rows up to
//! date.

pub(crate) mod in_force;
mod index;
pub(crate) mod migration;
mod rewrite;

use std::fmt;

use serde::{Deserialize, Serialize};

pub use self::index::{Index, Unique, UnlistedIndex};
pub(crate) use self::index::{KeyFunction, entry_names};
pub(crate) use self::rewrite::RewriteFunction;
pub use self::rewrite::{Rewrite, UnlistedRewrite};
use crate::key::SelectKeys;
use crate::table::Declaration;

/// An [`Index`] or a [`Rewrite`] of any types.
#[derive(Clone, Copy)]
pub struct Upkeep {
    pub(crate) name: &'static str,
    pub(crate) table: Declaration,
    pub(crate) versions: Versions,
    pub(crate) function: Function,
}

/// The schema versions for which upkeep is declared.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Versions {
    pub(crate) since: u32,
    /// The first version without it.
    pub(crate) until: Option<u32>,
}

#[derive(Clone, Copy)]
pub(crate) enum Function {
    Index { keys: &'static dyn KeyFunction, select: SelectKeys, is_unique: bool },
    Rewrite(&'static dyn RewriteFunction),
}

/// Is stored by position, and is a part of a digest by its number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Kind {
    Index,
    Unique,
    Rewrite,
}

impl Upkeep {
    pub(crate) fn kind(&self) -> Kind {
        match self.function {
            Function::Index { is_unique: false, .. } => Kind::Index,
            Function::Index { is_unique: true, .. } => Kind::Unique,
            Function::Rewrite(_) => Kind::Rewrite,
        }
    }

    pub(crate) fn is_index(&self) -> bool {
        self.kind() != Kind::Rewrite
    }
}

impl Versions {
    pub(crate) const ALL: Self = Self { since: 0, until: None };

    pub(crate) fn contains(self, version: u32) -> bool {
        self.since <= version && !self.has_ended(version)
    }

    pub(crate) fn has_ended(self, version: u32) -> bool {
        self.until.is_some_and(|until| until <= version)
    }
}

impl fmt::Display for Upkeep {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the {} `{}`", self.kind(), self.name)
    }
}

impl fmt::Debug for Upkeep {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Upkeep").field(&self.name).finish()
    }
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Index => "index",
            Self::Unique => "unique index",
            Self::Rewrite => "rewrite",
        })
    }
}
