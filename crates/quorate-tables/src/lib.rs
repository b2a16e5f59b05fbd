//! Typed tables on disk for a Quorate node or fleet. The state may be far larger than the memory, and needs no storage code.
//!
//! Declare each [`Table`] in [`tables!`], and implement [`TableMachine`]. Then pass [`Tables::open`] wherever a state on disk is opened. The guide is
//! `docs/how-to/tables.md` in the repository.
//!
//! ```
//! use quorate_node::Node;
//! use quorate_tables::{Abort, Rejection, Table, TableMachine, Tables, Transaction, tables};
//!
//! tables! {
//!     for Visits;
//!     const VISITS: Table<String, u64> = Table::new("visits");
//! }
//!
//! struct Visits;
//!
//! impl TableMachine for Visits {
//!     type Command = String;
//!     type Response = Result<u64, Rejection>;
//!     type Event = ();
//!
//!     fn apply(tx: &mut Transaction<Self>, page: String) -> Result<u64, Abort<Rejection>> {
//!         let count = tx.get(VISITS, &page)?.unwrap_or(0) + 1;
//!         tx.put(VISITS, page, count)?;
//!         Ok(count)
//!     }
//!
//!     fn rejected(cause: Rejection) -> Self::Response {
//!         Err(cause)
//!     }
//!
//!     fn frees_space(_page: &String) -> bool {
//!         false
//!     }
//! }
//!
//! # #[tokio::main]
//! # async fn main() -> Result<(), quorate_node::Failed> {
//! # let data = tempfile::tempdir()?;
//! let builder = Node::builder(1, data.path(), "127.0.0.1:0").bootstrap();
//! let node = builder.start_on_disk(Tables::<Visits>::open).await?;
//! let page = "/about".to_owned();
//! node.propose(page.clone()).await??;
//! assert_eq!(node.read(|tables| tables.view().get(VISITS, &page)).await??, Some(1));
//! # Ok(())
//! # }
//! ```

// The code that `tables!` generates names this crate.
#[cfg(test)]
extern crate self as quorate_tables;

mod database;
mod divide;
#[doc(hidden)]
pub mod engine;
mod error;
mod events;
mod key;
mod machine;
mod operators;
mod outcome;
mod page;
mod read_errors;
mod readable;
mod row;
mod row_check;
mod slot_loader;
mod snapshot;
mod state;
mod table;
mod transaction;
mod upkeep;
mod view;
mod writer;

pub use divide::RowKey;
pub use error::{Error, Rejection};
pub use events::Retention;
pub use key::{HasPrefix, KEY_BYTES_MAX, Key, KeyEncoder, Unordered};
pub use machine::TableMachine;
pub use outcome::{Abort, Outcome};
pub use page::{Cursor, InvalidCursor, PAGE_BYTES_MAX, Page};
pub use quorate_tables_derive::Key;
pub use readable::{Keyed, Readable};
pub use row::Value;
pub use snapshot::Loader;
pub use state::Tables;
pub use table::{AnyTable, HasTables, Table, UnlistedTable, tables};
pub use transaction::{TRANSACTION_BYTES_MAX, Transaction};
pub use upkeep::{Index, Rewrite, Unique, UnlistedIndex, UnlistedRewrite, Upkeep};
pub use view::{Rows, View};
