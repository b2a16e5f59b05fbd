//! Presents an application's types, stores and network to the engine, and converts what passes between them.

pub(crate) mod boxed;
pub(crate) mod errors;
pub(crate) mod network;
mod runtime;
pub(crate) mod storage;
pub(crate) mod types;
pub(crate) mod values;
pub(crate) mod watches;

/// The engine of a node.
pub(crate) type Engine<C> = quorate::Raft<types::Types<C>, storage::Machine<boxed::Boxed<C>>>;

/// Converts between a type of this crate and its counterpart in the engine. Payloads are moved, never copied.
///
/// Not `From`: further public conversions would keep the compiler from inferring types in applications.
pub(crate) trait Convert<T> {
    fn convert(self) -> T;
}

impl Convert<()> for () {
    fn convert(self) {}
}

impl<A: Convert<B>, B> Convert<Option<B>> for Option<A> {
    fn convert(self) -> Option<B> {
        self.map(A::convert)
    }
}

impl<A: Convert<B>, B> Convert<Vec<B>> for Vec<A> {
    fn convert(self) -> Vec<B> {
        self.into_iter().map(A::convert).collect()
    }
}

impl<A: Convert<B>, B, E: Convert<F>, F> Convert<Result<B, F>> for Result<A, E> {
    fn convert(self) -> Result<B, F> {
        self.map(A::convert).map_err(E::convert)
    }
}
