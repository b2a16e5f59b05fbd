//! How a command ends: with a reply, or with a refusal that undoes it.

use serde::Serialize;

use crate::Error;

/// The error of [`apply`](crate::TableMachine::apply). `?` makes it from a refusal of the type `R`, and from an [`Error`] of the tables.
///
/// ```
/// # use quorate_tables::{Abort, Table, TableMachine, Transaction};
/// # struct Bank;
/// # quorate_tables::tables! { for Bank; const CENTS: Table<u64, u64> = Table::new("cents"); }
/// #[derive(serde::Serialize, serde::Deserialize)]
/// enum Refusal { NoAccount, Overdrawn }
///
/// fn withdraw(tx: &mut Transaction<impl TableMachine>, account: u64, amount: u64) -> Result<u64, Abort<Refusal>> {
///     let cents = tx.get(CENTS, &account)?.ok_or(Refusal::NoAccount)?;
///     let left = cents.checked_sub(amount).ok_or(Refusal::Overdrawn)?;
///     tx.put(CENTS, account, left)?;
///     Ok(left)
/// }
/// ```
#[derive(Debug, Clone)]
pub enum Abort<R> {
    /// The application refuses the command. Its changes and its events are discarded, and its caller gets this refusal.
    Refused(R),
    /// A read or a write has failed.
    Failed(Error),
}

/// A [response](crate::TableMachine::Response) that tells a reply from a refusal. `Result<Reply, Refusal>` is one.
///
/// Implement this to keep another type that clients know already:
///
/// ```
/// #[derive(serde::Serialize, serde::Deserialize)]
/// enum Response { Stored, NotFound }
///
/// impl quorate_tables::Outcome for Response {
///     type Reply = Self;
///     type Refusal = Self;
///
///     fn of(result: Result<Self, Self>) -> Self {
///         result.unwrap_or_else(|refusal| refusal)
///     }
/// }
/// ```
///
/// For a type of another crate, such as `u64`, wrap it in a struct with `#[serde(transparent)]`.
#[diagnostic::on_unimplemented(
    message = "the response `{Self}` does not tell a reply from a refusal",
    note = "use a `Result<Reply, Refusal>`, or implement `quorate_tables::Outcome` to keep the responses that clients know"
)]
pub trait Outcome {
    /// What [`apply`](crate::TableMachine::apply) returns for a command that takes effect.
    type Reply;

    /// What it returns for a command that changes nothing.
    type Refusal;

    /// The response for the caller.
    fn of(result: Result<Self::Reply, Self::Refusal>) -> Self;
}

impl<T, R> Outcome for Result<T, R> {
    type Reply = T;
    type Refusal = R;

    fn of(result: Self) -> Self {
        result
    }
}

/// The bound keeps this apart from the conversion of an [`Error`], which is not serializable.
impl<R: Serialize> From<R> for Abort<R> {
    fn from(refusal: R) -> Self {
        Self::Refused(refusal)
    }
}

impl<R> From<Error> for Abort<R> {
    fn from(error: Error) -> Self {
        Self::Failed(error)
    }
}
