//! Admits the snapshots that other nodes [send](crate::fleet::runtime::transfers), and offers the complete ones to their replicas.
//!
//! The transport receives the data. A replica has a receiver only during a transfer, and for a while after an interrupted one.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use quorate_core::Time;
use quorate_grpc::{IncomingSnapshot, SnapshotInstaller, SnapshotReceiver, TransportError};
use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio::task::JoinSet;

use super::FleetDriver;
use crate::fleet::model::entry::{Key, LogId, Vote};
use crate::fleet::model::types::Limits;
use crate::fleet::model::wire::ReplicaResponse;
use crate::fleet::runtime::links::{NetworkEvent, ResponseTarget};
use crate::fleet::runtime::scheduling::DropOnWorker;
use crate::fleet::runtime::snapshot_files::{IncomingFile, ReceptionProgress, ReplicaFiles, SMALL_BYTES_MAX};

/// Large snapshots that may arrive at once, for each one that a node may send at once.
const RECEPTIONS_PER_SENDING: usize = 2;
/// Time for which the data of an interrupted transfer is kept, unless its slot or its disk space is needed.
const RESUME_TIMEOUT: Duration = Duration::from_secs(30);

/// A snapshot that is arriving.
pub(super) struct Reception {
    /// Whether it counts for the limit: it is large, and not complete.
    has_slot: bool,
    last_progress: Time,
    /// `None` once the snapshot is complete.
    stream: Option<StreamReceiver>,
    /// A task for each transfer. A new one may begin before its predecessor has ended.
    transfers: JoinSet<()>,
}

struct StreamReceiver {
    receiver: Arc<SnapshotReceiver<ReplicaInstaller, ReplicaFiles>>,
    progress: Arc<ReceptionProgress>,
}

impl Reception {
    fn is_interrupted(&mut self) -> bool {
        while self.transfers.try_join_next().is_some() {}
        self.transfers.is_empty()
    }

    /// The size of the files with which a large transfer could resume.
    fn resumable_bytes(&self) -> Option<u64> {
        let progress = &self.stream.as_ref()?.progress;
        (self.has_slot && !progress.has_failed.load(Ordering::Relaxed))
            .then(|| progress.bytes.load(Ordering::Relaxed))
    }
}

/// Passes a complete snapshot from the transport's task to the driver.
struct ReplicaInstaller {
    key: Key,
    events: mpsc::UnboundedSender<NetworkEvent>,
}

impl SnapshotInstaller for ReplicaInstaller {
    type Vote = Vote;
    /// Tells two transfers apart. The replica takes the position from the data.
    type Meta = Option<LogId>;
    type Data = DropOnWorker<IncomingFile>;
    type Response = ReplicaResponse;

    fn supersedes(vote: &Vote, earlier: &Vote) -> bool {
        earlier <= vote
    }

    async fn install(
        &self,
        vote: Vote,
        _last: Self::Meta,
        file: Self::Data,
    ) -> Result<ReplicaResponse, TransportError> {
        let (sender, response) = oneshot::channel();
        let _ = self.events.send(NetworkEvent::SnapshotReceived(self.key, vote, file, sender));
        Ok(response.await.unwrap_or(ReplicaResponse::Refused))
    }
}

impl FleetDriver {
    pub(super) fn begin_reception(&mut self, snapshot: IncomingSnapshot) {
        let key = snapshot.group();
        let is_small = snapshot.length() <= SMALL_BYTES_MAX;
        let files = match self.admit(key, snapshot.length()) {
            Ok(files) => Arc::new(files),
            Err(refusal) => return snapshot.respond(&refusal),
        };

        let (stream, mut transfers) = self
            .receptions
            .remove(&key)
            .map(|earlier| (earlier.stream, earlier.transfers))
            .unwrap_or_default();
        self.count_interrupted();
        let stream = stream.unwrap_or_else(|| {
            let installer = Arc::new(ReplicaInstaller { key, events: self.context.links.snapshot_events() });
            let transport = self.peers.transport();
            let progress = files.progress.clone();
            StreamReceiver {
                receiver: Arc::new(SnapshotReceiver::new(transport, installer, files)),
                progress,
            }
        });

        let receiver = stream.receiver.clone();
        transfers.spawn(async move { receiver.receive(snapshot).await });
        let reception = Reception {
            has_slot: !is_small,
            last_progress: self.context.now,
            stream: Some(stream),
            transfers,
        };
        self.receptions.insert(key, reception);
    }

    /// Ends a reception, and offers its snapshot.
    pub(super) fn complete_reception(
        &mut self,
        requester: ResponseTarget,
        key: Key,
        vote: Vote,
        file: DropOnWorker<IncomingFile>,
    ) {
        // The receiver would repeat its response to the next transfer of this snapshot, also a refusal. So only its tasks go on.
        if let Some(reception) = self.receptions.get_mut(&key) {
            reception.has_slot = false;
            reception.stream = None;
        }
        if self.wake(key, |replica, context| replica.offer(context, requester, vote, file)).is_none() {
            self.context.links.respond_to(requester, ReplicaResponse::Refused);
        }
    }

    pub(super) fn expire_receptions(&mut self) {
        if self.interrupted_space.is_needed.swap(false, Ordering::Relaxed) {
            self.discard_interrupted();
        }
        let now = self.context.now;
        let setup = &self.context.setup;
        self.receptions.retain(|_, reception| {
            if reception.is_interrupted() {
                return reception.resumable_bytes().is_some()
                    && now < reception.last_progress + RESUME_TIMEOUT
                    && setup.log.has_space();
            }
            reception.last_progress = now;
            true
        });
        self.count_interrupted();
    }

    /// Discards the interrupted transfers, to free their disk space.
    pub(super) fn discard_interrupted(&mut self) {
        self.receptions.retain(|_, it| !(it.has_slot && it.is_interrupted()));
    }

    /// Large snapshots whose data is arriving.
    pub(super) fn snapshots_arriving(&mut self) -> usize {
        self.receptions.values_mut().map(|it| usize::from(it.has_slot && !it.is_interrupted())).sum()
    }

    fn count_interrupted(&mut self) {
        let mut total = 0_u64;
        for reception in self.receptions.values_mut() {
            if let Some(bytes) = reception.resumable_bytes()
                && reception.is_interrupted()
            {
                total = total.saturating_add(bytes);
            }
        }
        self.interrupted_space.bytes.store(total, Ordering::Relaxed);
    }

    /// Checks that a replica can receive a snapshot of `length` bytes now.
    pub(super) fn admit(&mut self, key: Key, length: u64) -> Result<ReplicaFiles, ReplicaResponse> {
        // The space for a large one is checked when its file is created.
        let bytes = length.min(SMALL_BYTES_MAX);
        let is_small = length <= SMALL_BYTES_MAX;
        let replica = self.replicas.get(&key).filter(|replica| !replica.refuses_snapshots());
        let group = replica.ok_or(ReplicaResponse::Refused)?.group;
        if !is_small && !self.make_slot(key) {
            return Err(ReplicaResponse::Refused);
        }

        let context = &self.context;
        let replaced = self.replaced_bytes(key);
        if !context.setup.log.has_space_for_snapshot(bytes, replaced) {
            self.discard_interrupted();
            return Err(ReplicaResponse::NO_SPACE);
        }

        Ok(ReplicaFiles {
            setup: context.setup.clone(),
            group,
            key,
            replaced,
            permits: context.receiving.clone(),
            dropped: context.dropped.clone(),
            progress: Arc::default(),
            interrupted: self.interrupted_space.clone(),
        })
    }

    /// Whether a replica may receive a large snapshot beside the others. Discards the oldest interrupted ones if there are too many.
    fn make_slot(&mut self, key: Key) -> bool {
        let max = receptions_max(self.context.setup.limits);
        let mut active = 0;
        let mut interrupted = Vec::new();
        for (&other, reception) in &mut self.receptions {
            if other == key || !reception.has_slot {
                continue;
            }
            if !reception.is_interrupted() {
                active += 1;
            } else if reception.resumable_bytes().is_some() {
                interrupted.push((reception.last_progress, other));
            }
        }

        interrupted.sort_unstable();
        for (_, other) in interrupted.iter().rev().skip(max) {
            self.receptions.remove(other);
        }
        active < max
    }
}

/// Maximum open files of received snapshots. A complete one waits for its state machine, and slow groups must not keep the others from
/// receiving. Each of these occupies a worker.
pub(super) fn files_max(limits: Limits) -> usize {
    // Those that arrive, and as many interrupted ones.
    receptions_max(limits).saturating_mul(2).saturating_add(limits.workers).min(Semaphore::MAX_PERMITS)
}

fn receptions_max(limits: Limits) -> usize {
    limits.snapshots.max(1).saturating_mul(RECEPTIONS_PER_SENDING)
}
