//! What an operator can ask a state on `quorate-tables`. The types are here, because the service does not depend on that crate.
//!
//! Clients and members send them in JSON, so their names must stay.

use std::io;

use serde::{Deserialize, Serialize};

/// A request for a limited part of the rows.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TableQuery {
    /// Counts the rows of all tables and indexes.
    Sizes {
        /// [`TableAnswer::next`] of the previous request.
        from: Option<TablePosition>,
    },
    /// Reads the rows of one table or index.
    Rows {
        /// Its name, and [`TableAnswer::next`] of the previous request.
        from: TablePosition,
        /// Which rows.
        keys: KeySelection,
        /// Maximum number of rows.
        limit: u64,
    },
}

/// Where a request begins.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TablePosition {
    /// The name of a table or an index.
    pub table: String,
    /// `None` for its first row.
    pub cursor: Option<String>,
}

/// Some keys of a table or an index.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum KeySelection {
    /// All of them.
    All,
    /// One key, in JSON.
    Key(String),
    /// The first elements of a tuple, as an array in JSON.
    Prefix(String),
}

/// A part of the result of a [`TableQuery`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TableAnswer {
    /// What this request has counted.
    pub sizes: Vec<TableSize>,
    /// Each row as a line of JSON.
    pub rows: Vec<String>,
    /// Where the next request begins, unless this is the last part.
    pub next: Option<TablePosition>,
}

/// The size of a table or an index.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TableSize {
    /// Its name.
    pub name: String,
    /// For an index: the name of its table.
    pub index_of: Option<String>,
    /// Number of rows, or of entries of an index.
    pub rows: u64,
    /// Their size before compression, in bytes.
    pub bytes: u64,
}

/// The answer, or what is wrong with the query. The outer error is one of this member.
pub type TableResult = io::Result<Result<TableAnswer, String>>;

/// Takes one row of a dump, as a line of JSON.
pub type PrintRow<'a> = &'a mut dyn FnMut(&str) -> io::Result<()>;
