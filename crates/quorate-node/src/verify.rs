//! Compares what the members compute from the same log, for the main group and for the groups of a fleet.
//!
//! Any member can coordinate a comparison ([`compare`]). It queries the [audit](crate::state::checks::audit) of each replica ([`queries`]), counts
//! the results ([`judge`]), and sends each member its verdict. A member that differs raises the alarm itself, so the alarm outlasts the
//! coordinator. [`schedule`] starts comparisons in the background, and [`refill`] is the way out. [`checkpoints`] lets a replica
//! compare itself with its own past, and [`trial_snapshots`] with what its snapshot would restore.
//! [`saved_states`] keeps a disputed state before a snapshot replaces it.
//!
//! A comparison writes no log entry. So it needs no leader and no disk space, changes no revision, and wakes no quiesced group.

mod checkpoints;
mod compare;
mod judge;
mod queries;
mod refill;
mod saved_states;
mod schedule;
mod trial_snapshots;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::future::BoxFuture;
use quorate::rt::nonpoison::Mutex;
use quorate_host::Host;
use tokio::sync::Semaphore;

use crate::api::builder::Builder;
use crate::api::member::NodeId;
use crate::api::verification::{Divergence, DivergenceKind, RefillError};
use crate::backups::BackupTaker;
use crate::cluster::local_member::LocalMember;
use crate::cluster::peers::Peers;
use crate::leadership::requests::TransferRequests;
use crate::repair::state_refill::StateRepair;
use crate::state::checks::audit::{Audited, OrderDifference};
use crate::state::checks::divergences::MAIN;
use crate::storage::audit_files::DIVERGED;

/// Maximum digests that a node computes at once. Each holds a view of a state.
const DIGESTS_MAX: usize = 4;

/// The replicas of one group that hold a state, by their nodes.
pub(crate) type Participants = BTreeMap<NodeId, Participant>;

#[derive(Debug, Clone, Copy)]
pub(crate) struct Participant {
    /// The key of the replica on its node.
    pub(crate) key: u64,
    pub(crate) is_voter: bool,
}

/// A replica that runs on this node.
pub(crate) struct LocalReplica {
    pub(crate) group: Option<u64>,
    pub(crate) key: u64,
    pub(crate) state: Arc<dyn Audited>,
    /// The size of its last snapshot, and of its log since then.
    pub(crate) bytes: u64,
}

/// Selects replicas by their key and their state. It must not block.
pub(crate) type ReplicaFilter = Box<dyn Fn(u64, &dyn Audited) -> bool + Send + Sync>;

/// The groups of this node's fleet. That is a higher layer, which registers itself after its start.
pub(crate) trait VerifiedGroups: Send + Sync {
    fn participants(&self, group: u64) -> Participants;

    fn replica(&self, key: u64) -> BoxFuture<'_, Option<Arc<dyn Audited>>>;

    fn replicas(&self, filter: ReplicaFilter) -> BoxFuture<'_, Vec<LocalReplica>>;

    /// Minimum interval of background work that visits all replicas. It grows with their number, so that an idle node stays idle.
    fn scan_interval(&self) -> Duration;

    /// Transfers the leadership of an outvoted replica. Returns false if the node no longer has the replica.
    fn sideline(&self, key: u64) -> BoxFuture<'_, bool>;

    /// Saves the state of a replica in a file. `None` if the node stops.
    fn save(&self, group: u64, key: u64, file: PathBuf) -> BoxFuture<'_, Option<Result<(), String>>>;

    /// Stops a replica, and waits until a new one has taken its place. `None` if the node stops.
    fn refill(&self, group: u64, key: u64) -> BoxFuture<'_, Option<Result<(), RefillError>>>;
}

/// The component of the main group that compares replicas.
pub(crate) struct Verifier {
    local: Arc<LocalMember>,
    peers: Arc<Peers>,
    transfer: Arc<TransferRequests>,
    backups: Arc<BackupTaker>,
    state_repair: Arc<StateRepair>,
    groups: OnceLock<Box<dyn VerifiedGroups>>,
    dir: PathBuf,
    /// Interval between the comparisons of a state. `None` turns off background comparisons and checkpoints.
    interval: Option<Duration>,
    digests: Arc<Semaphore>,
    /// Held during a refill.
    refilling: tokio::sync::Mutex<()>,
    /// Held while a state is saved, so that two states count neither on the same name nor on the same free space.
    saving: tokio::sync::Mutex<()>,
    /// The last snapshot that each replica was allowed to install during its dispute.
    disputed_installs: Mutex<BTreeMap<u64, saved_states::DisputedInstall>>,
    /// The content of the file `diverged`. Locked while that is written.
    stored: tokio::sync::Mutex<BTreeMap<u64, Divergence>>,
    /// Whether the node has taken the checkpoints of its stop. Locked while the file `checksums` is written.
    has_final_checkpoints: tokio::sync::Mutex<bool>,
    undecided: AtomicU64,
    /// The [findings](recorded_findings) of the fleet's replicas, as of the last look.
    group_findings: Mutex<Vec<Divergence>>,
    /// Why the last trial of a snapshot has failed.
    unsavable: Mutex<Option<String>>,
}

impl Verifier {
    pub(crate) fn new(
        local: Arc<LocalMember>,
        peers: Arc<Peers>,
        transfer: Arc<TransferRequests>,
        backups: Arc<BackupTaker>,
        state_repair: Arc<StateRepair>,
        options: &Builder,
    ) -> Arc<Self> {
        let stored = local.state().divergences.all().into();
        Arc::new(Self {
            local,
            peers,
            transfer,
            backups,
            state_repair,
            groups: OnceLock::new(),
            dir: options.data_dir.clone(),
            interval: options.verify_every,
            digests: Arc::new(Semaphore::new(DIGESTS_MAX)),
            refilling: Default::default(),
            saving: Default::default(),
            disputed_installs: Mutex::default(),
            stored,
            has_final_checkpoints: false.into(),
            undecided: 0.into(),
            group_findings: Mutex::default(),
            unsavable: Mutex::default(),
        })
    }

    pub(crate) fn set_groups(&self, groups: Box<dyn VerifiedGroups>) {
        self.groups.get_or_init(|| groups);
    }

    /// How the replicas of this node differ from their own past, and from other members.
    pub(crate) fn divergences(&self) -> Vec<Divergence> {
        let mut all = recorded_findings(self.local.id(), None, &**self.local.state());
        all.extend(self.group_findings.lock().iter().cloned());
        all.extend(self.local.state().divergences.all().into_values());
        // The alarm names the first.
        all.sort_by_key(|divergence| divergence.kind == DivergenceKind::Order);
        all
    }

    /// Number of scheduled comparisons of states that gave no verdict.
    pub(crate) fn undecided(&self) -> u64 {
        self.undecided.load(Ordering::Relaxed)
    }

    pub(crate) async fn differs_from_past(&self) -> bool {
        !self
            .local_replicas(Box::new(|_, state| state.audit().record().replay_mismatch.is_some()))
            .await
            .is_empty()
    }

    /// Writes the file `diverged` if it is outdated. Otherwise a restart would end the alarm, and let the replica serve.
    async fn store_divergences(&self) {
        let mut stored = self.stored.lock().await;
        let present = self.local.state().divergences.all();
        if present == *stored {
            return;
        }
        let (dir, cluster, content) = (self.dir.clone(), self.local.cluster_id(), present.clone());
        match self.local.change_directory(move || DIVERGED.write(&dir, cluster, &content)).await {
            Ok(()) => *stored = present,
            Err(error) => tracing::debug!(%error, "cannot store which replicas differ; trying again"),
        }
    }

    /// The pause before the next look at all replicas: this one, or a longer one in a large fleet.
    fn scan_pause(&self, pause: Duration) -> Duration {
        Host::default()
            .paced(pause)
            .max(self.groups.get().map_or(Duration::ZERO, |groups| groups.scan_interval()))
    }

    fn participants(&self, group: Option<u64>) -> Participants {
        if let Some(group) = group {
            return self.groups.get().map(|groups| groups.participants(group)).unwrap_or_default();
        }
        let members = self.local.state().members();
        let ids =
            members.membership.nodes().map(|(id, _)| *id).filter(|id| !members.settings.of(*id).log_only);
        let is_voter = |id| members.membership.voter_ids().any(|voter| voter == id);
        ids.map(|id| (id, Participant { key: MAIN, is_voter: is_voter(id) })).collect()
    }

    async fn replica(&self, key: u64) -> Option<Arc<dyn Audited>> {
        match key {
            MAIN if self.local.is_log_only() => None,
            MAIN => Some(self.local.state().clone()),
            _ => self.groups.get()?.replica(key).await,
        }
    }

    async fn local_replicas(&self, filter: ReplicaFilter) -> Vec<LocalReplica> {
        let snapshots = self.backups.snapshots();
        let bytes = snapshots.state_bytes().saturating_add(snapshots.grown());
        let main = self.replica(MAIN).await.filter(|state| filter(MAIN, &**state));
        let mut replicas =
            Vec::from_iter(main.map(|state| LocalReplica { group: None, key: MAIN, state, bytes }));
        if let Some(groups) = self.groups.get() {
            replicas.extend(groups.replicas(filter).await);
        }
        replicas
    }
}

/// How a replica differs from its own past, or only in its order. The file `diverged` has the other findings.
fn recorded_findings(node: NodeId, group: Option<u64>, replica: &dyn Audited) -> Vec<Divergence> {
    let record = replica.audit().record();
    let of_replay = record.replay_mismatch.map(|mismatch| from_replay(node, group, mismatch));
    let of_order = record.order_difference.clone().map(|difference| from_order(node, group, difference));
    of_replay.into_iter().chain(of_order).collect()
}

fn from_order(
    node: NodeId,
    group: Option<u64>,
    OrderDifference { index, differs_from }: OrderDifference,
) -> Divergence {
    Divergence { node, group, kind: DivergenceKind::Order, index, differs_from, is_outvoted: false }
}

fn from_replay(node: NodeId, group: Option<u64>, (kind, index): (DivergenceKind, u64)) -> Divergence {
    Divergence { node, group, kind, index, differs_from: Vec::new(), is_outvoted: false }
}
