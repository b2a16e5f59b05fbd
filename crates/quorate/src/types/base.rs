//! Bounds that depend on cargo features, and boxed futures, streams and closures with these bounds.

use std::fmt::{Debug, Display};

#[cfg(feature = "serde")]
pub use quorate_core::bounds::{OptionalFeatures, OptionalSerde};
pub use quorate_core::bounds::{OptionalSend, OptionalSync};
pub use quorate_rt::{
    BoxAny, BoxAsyncOnceMut, BoxFuture, BoxIterator, BoxMaybeAsyncOnceMut, BoxOnce, BoxStream,
};
#[cfg(not(feature = "serde"))]
pub use without_serde::{OptionalFeatures, OptionalSerde};

// Another crate of the build can turn on `quorate-core/serde` alone. The core's traits of these names then require serde, which the
// types of this crate do not implement.
#[cfg(not(feature = "serde"))]
mod without_serde {
    use super::{OptionalSend, OptionalSync};

    /// `Serialize + DeserializeOwned`, if the feature `serde` is on.
    pub trait OptionalSerde {}
    impl<T> OptionalSerde for T {}

    /// All three optional bounds.
    pub trait OptionalFeatures: OptionalSend + OptionalSync + OptionalSerde {}
    impl<T> OptionalFeatures for T where T: OptionalSend + OptionalSync + OptionalSerde {}
}

/// A boxed closure that is called once.
#[cfg(not(feature = "single-threaded"))]
pub(crate) type BoxCall<A> = Box<dyn FnOnce(A) + Send + Sync>;
/// A boxed closure that is called once.
#[cfg(feature = "single-threaded")]
pub(crate) type BoxCall<A> = Box<dyn FnOnce(A)>;

/// Data that an application writes to the log.
pub trait AppData: OptionalFeatures + Debug + Display + 'static {}
impl<T> AppData for T where T: OptionalFeatures + Debug + Display + 'static {}

/// Response of the state machine to an entry.
pub trait AppDataResponse: OptionalFeatures + 'static {}
impl<T> AppDataResponse for T where T: OptionalFeatures + 'static {}

/// Access to an inner value that may not exist.
pub trait TryAsRef<T> {
    /// The inner value, if it exists.
    fn try_as_ref(&self) -> Option<&T>;
}

pub(crate) mod finalized {
    /// Implemented for every type. As a bound on a provided method, it keeps implementors from overriding the method.
    pub trait Final {}
    impl<T: ?Sized> Final for T {}
}
