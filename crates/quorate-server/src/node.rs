//! A node of the server, whose state is in memory or on disk.

use std::io;
use std::ops::Deref;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
#[cfg(feature = "disk")]
use quorate::AsyncRuntime as _;
#[cfg(feature = "disk")]
use quorate::impls::TokioRuntime;
use quorate_node::divergence::{Replay, ReplayError};
use quorate_node::membership::ClusterId;
use quorate_node::recovery::{BackupError, BackupInfo, BackupLocation, RecoverError, Recovered, Survivor};
use quorate_node::sessions::RequestId;
use quorate_node::{
    Builder, IdempotencyKey, Node, NodeId, ProposeError, ReadError, StartError, StateMachine as _,
};
#[cfg(feature = "disk")]
use quorate_node::{
    Disk, DiskStateMachine as _,
    errors::NotAccepted,
    recovery::{recover_on_disk, restore_on_disk},
};
pub use quorate_service::config::StatePlace;
use quorate_service::extension::{Application, Hosted, Profile};
#[cfg(feature = "disk")]
use tokio::sync::Semaphore;
use tokio::sync::watch::Receiver;

use crate::access::Tokens;
#[cfg(feature = "disk")]
use crate::budget::Buffer;
#[cfg(feature = "disk")]
use crate::disk::{KeyValueOnDisk, Moment};
use crate::http::PROFILE;
use crate::leases::UsageGauge;
use crate::machine::{Command, KeyValue, Readable, Response};
use crate::retention::ViewRetention;

/// Maximum number of concurrent reads of a state on disk. Further ones wait, so that they leave threads for the log and for commands.
#[cfg(feature = "disk")]
const DISK_READS_MAX: usize = 64;

/// Memory that such a read may need, in bytes: a full page and the next value, as they are stored and as they are returned.
#[cfg(feature = "disk")]
const DISK_READ_BYTES: usize = 4 * crate::machine::VALUE_BYTES_MAX;

/// A running node of the server. It dereferences to what is the same for a state in memory and on disk.
#[derive(Debug, Clone)]
pub struct KeyValueNode {
    node: Node<()>,
    typed: Typed,
}

#[derive(Debug, Clone)]
enum Typed {
    Memory(Node<KeyValue>),
    /// With places for concurrent reads.
    #[cfg(feature = "disk")]
    Disk(Node<Disk<KeyValueOnDisk>>, Arc<Semaphore>),
}

/// The state of one moment, for several reads. Commands neither change it nor wait for it.
#[derive(Clone)]
pub(crate) enum KeyValueView {
    Memory(Arc<KeyValue>, ViewRetention),
    #[cfg(feature = "disk")]
    Disk {
        moment: Arc<Moment>,
        /// Keeps the files, also if a snapshot replaces the state.
        state: Disk<KeyValueOnDisk>,
        reads: Arc<Semaphore>,
    },
}

/// Calls the same method of either node.
macro_rules! either {
    ($typed:expr, $node:ident => $call:expr) => {
        match $typed {
            Typed::Memory($node) => $call,
            #[cfg(feature = "disk")]
            Typed::Disk($node, _) => $call,
        }
    };
}

/// How the copies of a write are recognized.
pub(crate) enum WriteId {
    Request(Option<RequestId>),
    Key(Box<IdempotencyKey>),
}

/// Why the state could not be read.
#[derive(Debug, thiserror::Error)]
pub(crate) enum QueryError {
    #[error(transparent)]
    Node(#[from] ReadError),
    #[error("this member cannot read its state: {0}; use another member, and look at the log of this one")]
    State(#[from] io::Error),
}

/// The key-value server, for the commands that all applications have.
#[derive(Debug)]
pub(crate) struct KeyValueApplication;

impl Application for KeyValueApplication {
    fn name(&self) -> &'static str {
        "quorate"
    }

    fn profile(&self) -> &'static Profile {
        &PROFILE
    }

    /// Each request has limits, and a state on disk is used on other threads.
    fn is_short(&self) -> bool {
        true
    }

    fn places(&self) -> &'static [StatePlace] {
        if cfg!(feature = "disk") { &[StatePlace::Memory, StatePlace::Disk] } else { &[StatePlace::Memory] }
    }

    fn start(
        &self,
        builder: Builder,
        place: StatePlace,
    ) -> BoxFuture<'static, Result<Arc<dyn Hosted>, StartError>> {
        crate::budget::configure_allocator();
        let builder = builder.application(self.name(), env!("CARGO_PKG_VERSION"));
        Box::pin(async move { Ok(Arc::new(KeyValueNode::start(builder, place).await?) as _) })
    }

    fn restore(
        &self,
        place: StatePlace,
        file: BackupLocation,
        dir: &Path,
        id: NodeId,
    ) -> Result<(ClusterId, BackupInfo), BackupError> {
        match place {
            #[cfg(feature = "disk")]
            StatePlace::Disk => restore_on_disk(file, dir, id, KeyValueOnDisk::open),
            _ => quorate_node::recovery::restore(file, dir, id, KeyValue::default()),
        }
    }

    fn replay(&self, dir: &Path, backup: Option<BackupLocation>) -> Result<Vec<Replay>, ReplayError> {
        let replay = match (StatePlace::of(dir), backup) {
            #[cfg(feature = "disk")]
            (StatePlace::Disk, backup) => {
                quorate_node::divergence::replay_on_disk(dir, backup, KeyValueOnDisk::open)
            }
            _ => quorate_node::divergence::replay(dir, KeyValue::default()),
        };
        Ok(vec![replay?])
    }

    fn recover(&self, dir: &Path, others: &[Survivor], lose_entries: u64) -> Result<Recovered, RecoverError> {
        match StatePlace::of(dir) {
            #[cfg(feature = "disk")]
            StatePlace::Disk => recover_on_disk(dir, others, lose_entries, KeyValueOnDisk::open),
            _ => quorate_node::recovery::recover(dir, others, lose_entries, KeyValue::default()),
        }
    }
}

impl KeyValueNode {
    /// Starts a node with its state in this place.
    ///
    /// # Errors
    ///
    /// As [`Builder::start`].
    pub async fn start(builder: Builder, place: StatePlace) -> Result<Self, StartError> {
        match place {
            StatePlace::Memory => Ok(builder.start(KeyValue::default()).await?.into()),
            #[cfg(feature = "disk")]
            StatePlace::Disk => {
                let node = builder.start_on_disk(KeyValueOnDisk::opener()).await?;
                let reads = Buffer::DiskReads.items(DISK_READS_MAX, DISK_READ_BYTES);
                let typed = Typed::Disk(node.clone(), Arc::new(Semaphore::new(reads)));
                Ok(Self { node: node.untyped(), typed })
            }
            _ => {
                let cause = "this program was built without the feature `disk`, which a state on disk needs";
                Err(StartError::Storage { cause: cause.to_owned() })
            }
        }
    }

    /// As [`Node::with_timeout`].
    pub(crate) fn with_timeout(&self, timeout: Duration) -> Self {
        let typed = match &self.typed {
            Typed::Memory(node) => Typed::Memory(node.with_timeout(timeout)),
            #[cfg(feature = "disk")]
            Typed::Disk(node, reads) => Typed::Disk(node.with_timeout(timeout), reads.clone()),
        };
        Self { node: self.node.with_timeout(timeout), typed }
    }

    /// As [`Node::propose_for_client`] or [`Node::propose_with_key`].
    pub(crate) async fn propose_for_client(
        &self,
        id: WriteId,
        command: Command,
    ) -> Result<Response, ProposeError> {
        self.check(&command).await?;
        let command = for_log(command, self.node.cluster_version());
        match id {
            WriteId::Request(id) => either!(&self.typed, node => node.propose_for_client(id, command).await),
            WriteId::Key(key) => {
                either!(&self.typed, node => Box::pin(node.propose_with_key(*key, command)).await)
            }
        }
    }

    /// How much of the limits on leases is used.
    pub(crate) fn lease_usage(&self) -> UsageGauge {
        match &self.typed {
            Typed::Memory(node) => node.read_stale(|state| state.lease_usage.clone()),
            #[cfg(feature = "disk")]
            Typed::Disk(node, _) => node.live_state().lease_usage(),
        }
    }

    /// As [`Node::propose_many_for_clients`].
    pub(crate) async fn propose_many_for_clients(
        &self,
        commands: Vec<(Option<RequestId>, Command)>,
    ) -> Vec<Result<Response, ProposeError>> {
        let (mut accepted, mut refusals) =
            (Vec::with_capacity(commands.len()), Vec::with_capacity(commands.len()));
        let version = self.node.cluster_version();
        for (id, command) in commands {
            let checked = self.check(&command).await;
            refusals.push(checked.map(|()| accepted.push((id, for_log(command, version)))).err());
        }
        let mut results =
            either!(&self.typed, node => node.propose_many_for_clients(accepted).await).into_iter();
        refusals.into_iter().filter_map(|refusal| refusal.map(Err).or_else(|| results.next())).collect()
    }

    /// As [`Node::propose_many_with_key`].
    pub(crate) async fn propose_many_with_key(
        &self,
        key: IdempotencyKey,
        commands: Vec<Command>,
    ) -> Result<Vec<Result<Response, ProposeError>>, ProposeError> {
        // Without one of its commands, the batch would differ from its copy on another node.
        for command in &commands {
            self.check(command).await?;
        }
        let version = self.node.cluster_version();
        let commands = Vec::from_iter(commands.into_iter().map(|command| for_log(command, version)));
        either!(&self.typed, node => node.propose_many_with_key(key, commands).await)
    }

    /// Rejects a command that needs a part of this node's state that is known to be damaged. If no other member has a state,
    /// nothing could be applied after it. The role does not matter: the node may become the leader while the command waits for one.
    #[cfg(feature = "disk")]
    async fn check(&self, command: &Command) -> Result<(), ProposeError> {
        let Typed::Disk(node, reads) = &self.typed else { return Ok(()) };
        if node.live_state().damage().is_none() {
            return Ok(());
        }
        let (state, command, _place) = (node.live_state(), command.clone(), reads.acquire().await);
        let rehearsed =
            TokioRuntime::spawn_blocking(move || state.rehearse(command)).await.and_then(|done| done);
        rehearsed.map_err(|error| NotAccepted::DamagedState { cause: error.to_string() }.into())
    }

    #[cfg(not(feature = "disk"))]
    fn check(&self, _command: &Command) -> impl Future<Output = Result<(), ProposeError>> {
        std::future::ready(Ok(()))
    }

    /// Calls `read` with the state, after everything that was acknowledged before is applied. With `is_stale`, calls it with
    /// what is there now. A state on disk is read on a thread that may block.
    pub(crate) async fn query<T: Send + 'static>(
        &self,
        is_stale: bool,
        read: impl FnOnce(&dyn Readable) -> T + Send + 'static,
    ) -> Result<T, QueryError> {
        self.check_stale(is_stale)?;
        match &self.typed {
            Typed::Memory(node) if is_stale => Ok(node.read_stale(|state| read(state))),
            Typed::Memory(node) => Ok(node.read(|state| read(state)).await?),
            #[cfg(feature = "disk")]
            Typed::Disk(node, reads) => {
                if !is_stale {
                    node.catch_up().await?;
                }
                // This state isolates each read itself.
                let state = node.live_state();
                read_disk(reads, move || state.read(read)).await
            }
        }
    }

    /// Takes a view of the state that [`query`](Self::query) would read.
    pub(crate) async fn view(&self, is_stale: bool) -> Result<KeyValueView, QueryError> {
        self.check_stale(is_stale)?;
        match &self.typed {
            Typed::Memory(node) => {
                let (state, retention) = if is_stale {
                    node.read_stale(KeyValue::view)
                } else {
                    node.read(KeyValue::view).await?
                };
                Ok(KeyValueView::Memory(Arc::new(state), retention))
            }
            #[cfg(feature = "disk")]
            Typed::Disk(node, reads) => {
                if !is_stale {
                    node.catch_up().await?;
                }
                let state = node.live_state();
                Ok(KeyValueView::Disk { moment: Arc::new(state.moment()), state, reads: reads.clone() })
            }
        }
    }

    /// The memory that each view may keep alive, in bytes. `None` if only [`KeyValueView::retained_bytes`] tells.
    pub(crate) fn view_bytes(&self) -> Option<usize> {
        match &self.typed {
            Typed::Memory(_) => None,
            #[cfg(feature = "disk")]
            Typed::Disk(..) => Some(KeyValueOnDisk::moment_bytes()),
        }
    }

    /// Makes the checks for a stale read that a linearizable one makes by itself.
    fn check_stale(&self, is_stale: bool) -> Result<(), ReadError> {
        // A node without a cluster has no data yet. Say so, rather than that a key does not exist.
        if is_stale && self.cluster_id().is_none() {
            return Err(ReadError::Uninitialized);
        }
        if is_stale && !self.is_serving() {
            return Err(ReadError::Diverged);
        }
        Ok(())
    }

    /// The number of keys, and the revision of the newest change, as this node knows them. Does not wait for the disk.
    pub(crate) fn size(&self) -> (u64, u64) {
        match &self.typed {
            Typed::Memory(node) => node.read_stale(|state| (state.len() as u64, state.revision())),
            #[cfg(feature = "disk")]
            Typed::Disk(node, _) => node.live_state().size(),
        }
    }

    /// Watches the access tokens. After a linearizable read, they are at least as new as that.
    pub(crate) fn watch_tokens(&self) -> Receiver<Tokens> {
        match &self.typed {
            Typed::Memory(node) => node.read_stale(|state| state.watch_tokens()),
            #[cfg(feature = "disk")]
            Typed::Disk(node, _) => node.live_state().watch_tokens(),
        }
    }
}

impl KeyValueView {
    /// As [`KeyValueNode::query`].
    pub(crate) async fn query<T: Send + 'static>(
        &self,
        read: impl FnOnce(&dyn Readable) -> T + Send + 'static,
    ) -> Result<T, QueryError> {
        match self {
            Self::Memory(state, _) => Ok(read(&**state)),
            #[cfg(feature = "disk")]
            Self::Disk { moment, state, reads } => {
                let (moment, state) = (moment.clone(), state.clone());
                read_disk(reads, move || state.read_at(&moment, read)).await
            }
        }
    }

    /// As [`ViewRetention::bytes`]. A state on disk keeps its old values in files.
    pub(crate) fn retained_bytes(&self) -> u64 {
        match self {
            Self::Memory(_, retention) => retention.bytes(),
            #[cfg(feature = "disk")]
            Self::Disk { .. } => 0,
        }
    }
}

/// Calls `read` on a thread that may block, once one of the places in `reads` is free.
#[cfg(feature = "disk")]
async fn read_disk<T: Send + 'static>(
    reads: &Arc<Semaphore>,
    read: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> Result<T, QueryError> {
    let place = reads.clone().acquire_owned().await;
    // The place stays with the values, also if the caller gives up.
    let (result, _place) = TokioRuntime::spawn_blocking(move || (read(), place)).await?;
    Ok(result?)
}

/// Lets the leases and the expiring keys of a command count for the share of its token, and last for their whole time to live.
fn for_log(command: Command, cluster_version: u32) -> Command {
    if !KeyValue::needs_time(&command) {
        return command;
    }
    match command {
        Command::As { token, command } if cluster_version >= 6 => {
            Command::WithMargin { token: Some(token), command }
        }
        Command::As { token, command } => Command::AsOwner { token, command },
        command if cluster_version >= 6 => Command::WithMargin { token: None, command: Box::new(command) },
        command => command,
    }
}

impl From<Node<KeyValue>> for KeyValueNode {
    fn from(node: Node<KeyValue>) -> Self {
        Self { node: node.untyped(), typed: Typed::Memory(node) }
    }
}

impl Deref for KeyValueNode {
    type Target = Node<()>;

    fn deref(&self) -> &Node<()> {
        &self.node
    }
}
