//! The types that an application chooses.

use std::fmt::Debug;
use std::time::Duration;

use crate::entry::{FromAppData, RaftEntry};
use crate::raft::responder::Responder;
use crate::{AppData, AppDataResponse, AsyncRuntime, Instant, Node, NodeId, OptionalSend, OptionalSync};

/// The types that an application chooses. [`declare_raft_types!`](crate::declare_raft_types) provides defaults.
pub trait RaftTypeConfig:
    Sized
    + OptionalSend
    + OptionalSync
    + Debug
    + Clone
    + Copy
    + Default
    + Eq
    + PartialEq
    + Ord
    + PartialOrd
    + 'static
{
    /// Data that the application writes to the log.
    type D: AppData;
    /// Response of the state machine to an entry.
    type R: AppDataResponse;
    /// Id of a node.
    type NodeId: NodeId;
    /// Data of a node in a membership, such as its address.
    type Node: Node;
    /// Log entry, as stored and sent.
    type Entry: RaftEntry<Self::NodeId, Self::Node> + FromAppData<Self::D>;
    /// Content of a snapshot, such as a file.
    #[cfg(not(feature = "generic-snapshot-data"))]
    type SnapshotData: tokio::io::AsyncRead
        + tokio::io::AsyncWrite
        + tokio::io::AsyncSeek
        + OptionalSend
        + Unpin
        + 'static;
    /// Content of a snapshot.
    #[cfg(feature = "generic-snapshot-data")]
    type SnapshotData: OptionalSend + 'static;
    /// Async runtime.
    type AsyncRuntime: AsyncRuntime;
    /// Receiver for the result of a write.
    type Responder: Responder<Self>;
}

pub(crate) type InstantOf<C> = <<C as RaftTypeConfig>::AsyncRuntime as AsyncRuntime>::Instant;

/// The functions of a type config's runtime.
pub trait TypeConfigExt: RaftTypeConfig {
    /// See [`Instant::now`].
    fn now() -> InstantOf<Self> {
        Instant::now()
    }

    /// See [`AsyncRuntime::sleep`].
    fn sleep(duration: Duration) -> <Self::AsyncRuntime as AsyncRuntime>::Sleep {
        Self::AsyncRuntime::sleep(duration)
    }

    /// See [`AsyncRuntime::sleep_until`].
    fn sleep_until(deadline: InstantOf<Self>) -> <Self::AsyncRuntime as AsyncRuntime>::Sleep {
        Self::AsyncRuntime::sleep_until(deadline)
    }

    /// See [`AsyncRuntime::timeout`].
    fn timeout<R, F: Future<Output = R> + OptionalSend>(
        duration: Duration,
        future: F,
    ) -> <Self::AsyncRuntime as AsyncRuntime>::Timeout<R, F> {
        Self::AsyncRuntime::timeout(duration, future)
    }

    /// See [`AsyncRuntime::timeout_at`].
    fn timeout_at<R, F: Future<Output = R> + OptionalSend>(
        deadline: InstantOf<Self>,
        future: F,
    ) -> <Self::AsyncRuntime as AsyncRuntime>::Timeout<R, F> {
        Self::AsyncRuntime::timeout_at(deadline, future)
    }

    /// See [`AsyncRuntime::oneshot`].
    fn oneshot<T: OptionalSend>() -> (
        <Self::AsyncRuntime as AsyncRuntime>::OneshotSender<T>,
        <Self::AsyncRuntime as AsyncRuntime>::OneshotReceiver<T>,
    ) {
        Self::AsyncRuntime::oneshot()
    }

    /// See [`AsyncRuntime::spawn`].
    fn spawn<T>(future: T) -> <Self::AsyncRuntime as AsyncRuntime>::JoinHandle<T::Output>
    where
        T: Future + OptionalSend + 'static,
        T::Output: OptionalSend + 'static,
    {
        Self::AsyncRuntime::spawn(future)
    }
}

impl<T: RaftTypeConfig> TypeConfigExt for T {}

/// Declares a type config. List your own types in any order; the others have defaults:
///
/// | name | default |
/// |---|---|
/// | `D`, `R` | `String` |
/// | `NodeId` | `u64` |
/// | `Node` | [`BasicNode`](crate::BasicNode) |
/// | `Entry` | [`Entry<Self>`](crate::Entry) |
/// | `SnapshotData` | `Cursor<Vec<u8>>`, where `Cursor` must be in scope |
/// | `Responder` | [`OneshotResponder<Self>`](crate::impls::OneshotResponder) |
/// | `AsyncRuntime` | [`TokioRuntime`](crate::TokioRuntime) |
///
/// ```
/// use std::io::Cursor;
///
/// quorate_v09::declare_raft_types!(pub Counter: D = u64, R = u64);
/// ```
#[macro_export]
macro_rules! declare_raft_types {
    (
        $(#[$outer:meta])* $vis:vis $config:ident
        $(: $( $(#[$inner:meta])* $name:ident = $type:ty ),* $(,)? )?
    ) => {
        $(#[$outer])*
        #[derive(Debug, Clone, Copy, Default, Eq, PartialEq, Ord, PartialOrd)]
        $vis struct $config {}

        impl $crate::RaftTypeConfig for $config {
            // The first type for a name counts. `Cursor` has no path, or the caller's import of it would be unused.
            $crate::openraft_macros::expand!(
                KEYED,
                (NAME, ATTRIBUTES, TYPE) => { ATTRIBUTES type NAME = TYPE; },
                $($( ($name, $(#[$inner])*, $type), )*)?
                (D, , ::std::string::String),
                (R, , ::std::string::String),
                (NodeId, , u64),
                (Node, , $crate::impls::BasicNode),
                (Entry, , $crate::impls::Entry<Self>),
                (SnapshotData, , Cursor<Vec<u8>>),
                (Responder, , $crate::impls::OneshotResponder<Self>),
                (AsyncRuntime, , $crate::impls::TokioRuntime),
            );
        }
    };
}

pub(crate) mod bounds {
    use std::fmt::{Debug, Display};
    use std::hash::Hash;

    use crate::{OptionalSend, OptionalSerde, OptionalSync};

    /// Data that an application writes to the log.
    pub trait AppData: OptionalSend + OptionalSync + OptionalSerde + 'static {}
    impl<T: OptionalSend + OptionalSync + OptionalSerde + 'static> AppData for T {}

    /// Response of the state machine to an entry.
    pub trait AppDataResponse: OptionalSend + OptionalSync + OptionalSerde + 'static {}
    impl<T: OptionalSend + OptionalSync + OptionalSerde + 'static> AppDataResponse for T {}

    /// Data of a node in a membership, such as its address.
    pub trait Node:
        OptionalSend + OptionalSync + OptionalSerde + Eq + Debug + Clone + Default + 'static
    {
    }
    impl<T> Node for T where
        T: OptionalSend + OptionalSync + OptionalSerde + Eq + Debug + Clone + Default + 'static
    {
    }

    /// Id of a node.
    pub trait NodeId: Node + Ord + Display + Hash + quorate::NodeId {}
    impl<T: Node + Ord + Display + Hash + quorate::NodeId> NodeId for T {}
}
