//! A member as the test sees it, in types that belong to neither library.

use std::collections::BTreeSet;
use std::error::Error;
use std::fmt::{self, Display, Formatter};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;
use serde::{Deserialize, Serialize};

use crate::settings::{Library, Version};
use crate::world::World;

/// A running application.
pub(crate) trait Member: Send + Sync {
    /// Answers a request of a peer.
    fn serve(&self, rpc: Rpc, request: Vec<u8>) -> BoxFuture<'_, Vec<u8>>;

    /// Answers a stream of appends. Version 0.9 has none.
    fn serve_stream(&self, _requests: BoxStream<'static, Vec<u8>>) -> BoxStream<'static, Vec<u8>> {
        unreachable!("no peer opens a stream")
    }

    /// Returns the register's previous value, or `None` if the outcome is unknown.
    fn write(&self, put: Put) -> BoxFuture<'_, Option<Option<u64>>>;

    /// Succeeds if the state machine may now answer a linearizable read. Returns the index that another member must apply for that read.
    fn confirm_read(&self) -> BoxFuture<'_, Option<u64>>;

    /// Returns whether the order succeeded.
    fn obey(&self, order: Order) -> BoxFuture<'_, bool>;

    fn view(&self) -> View;
}

pub(crate) type Started = Result<Arc<dyn Member>, Box<dyn Error>>;

/// The application's only command.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Put {
    pub(crate) key: u64,
    pub(crate) value: u64,
}

impl Display for Put {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        write!(f, "{}={}", self.key, self.value)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Rpc {
    Append,
    Vote,
    PreVote,
    Snapshot,
    Transfer,
}

/// What an operator asks of a member.
#[derive(Clone, Debug)]
pub(crate) enum Order {
    Initialize(BTreeSet<u64>),
    AddLearner(u64),
    RemoveLearner(u64),
    SetVoters { voters: BTreeSet<u64>, retain: bool },
    Snapshot,
    Purge,
    Elect,
    TransferTo(u64),
    Shutdown,
}

/// A member's metrics.
#[derive(Clone, Debug)]
pub(crate) struct View {
    pub(crate) leads: bool,
    pub(crate) term: u64,
    pub(crate) applied: Option<u64>,
    /// Two sets in a joint configuration.
    pub(crate) voters: Vec<BTreeSet<u64>>,
    pub(crate) nodes: BTreeSet<u64>,
    pub(crate) fatal: Option<String>,
}

/// A member from one start to the next kill.
///
/// The tasks of a killed process may still run. They reach neither peers nor clients, and write to a disk that is never
/// read again.
pub(crate) struct Process {
    pub(crate) id: u64,
    pub(crate) library: Library,
    pub(crate) world: Arc<World>,
    /// Whether it has acknowledged a write.
    pub(crate) has_written: AtomicBool,
    alive: AtomicBool,
}

impl Process {
    pub(crate) fn new(id: u64, library: Library, world: Arc<World>) -> Arc<Self> {
        Arc::new(Self {
            id,
            library,
            world,
            has_written: AtomicBool::new(false),
            alive: AtomicBool::new(true),
        })
    }

    pub(crate) fn is_alive(&self) -> bool {
        self.alive.load(Ordering::Relaxed)
    }

    pub(crate) fn is_openraft_09(&self) -> bool {
        self.library == Library::Openraft && self.world.settings.version == Version::V09
    }

    pub(crate) fn kill(&self) {
        self.alive.store(false, Ordering::Relaxed);
    }

    /// Counts an event under the name of this process's library.
    pub(crate) fn count(&self, event: &str) {
        self.world.count(format!("{:?}: {event}", self.library));
    }
}
