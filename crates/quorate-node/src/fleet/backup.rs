//! Writes the states of groups to a [file](crate::disk::group_backup): all of them for a backup, or those without a quorum for a recovery.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write as _;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use futures_util::stream::{self, BoxStream, StreamExt as _};
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;

use super::Fleet;
use super::catalog::Plan;
use super::error::GroupError;
use super::survey::{PIECE_BYTES, STATES_MAX, Silence, pieces};
use super::types::{GroupId, GroupSnapshot, GroupStatus, Illness, Placement};
use crate::disk::backup::{BackupError, BackupFile, BackupInfo};
use crate::disk::group_backup::{Encoder, End, Head, Record};
use crate::site::Site;
use crate::state::state_machine::StateMachine;
use crate::types::error::{ReadError, StartError};
use crate::types::member::NodeId;

/// Maximum passes over the catalog. Each one after the first finds the groups that were created during the one before.
const PASSES_MAX: usize = 4;

/// Maximum attempts to get the state of a group that moves.
const ATTEMPTS_MAX: usize = 3;

/// What a file says about a group, beside its state. Not a stable API.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[doc(hidden)]
pub struct SavedGroup {
    pub id: GroupId,
    pub generation: u64,
    pub placement: Placement,
    pub index: u64,
}

/// What a file is for.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Saving {
    /// A backup that counts as taken once its bytes are passed on.
    Sent,
    /// One that counts once its file is durable.
    Stored,
    /// A recovery.
    Survivors,
}

/// What was found of a group.
enum Found {
    State(SavedGroup, Bytes),
    /// It has no quorum, and no replica with a state.
    Lost,
    /// It does not belong into the file.
    Nothing,
}

/// Sends the records of a file.
struct Writer {
    encoder: Encoder,
    out: mpsc::Sender<Bytes>,
}

impl<S: StateMachine> Fleet<S> {
    /// Takes a backup of all groups of the cluster, also of those without a replica on this node. Write the bytes to a
    /// [`BackupFile`], on this machine or another one. It verifies them, and tells if a group is missing.
    ///
    /// Each group is consistent by itself, and holds every command that was acknowledged before this call. The groups are read one
    /// after the other, so **the backup is no snapshot across groups**. Groups that are created during the backup are added at its end.
    /// Up to four states are in memory at a time.
    ///
    /// # Errors
    ///
    /// [`BackupError::NotTaken`] if the catalog cannot be read.
    pub async fn backup(&self) -> Result<BoxStream<'static, Bytes>, BackupError> {
        self.untyped().save(Saving::Sent).await
    }

    /// Writes a [backup](Self::backup) to a file, which appears once it is complete and durable. See [`restore`](Self::restore).
    ///
    /// # Errors
    ///
    /// [`BackupError::Incomplete`] names a group whose state cannot be read, for example because it has no quorum. Also those of
    /// [`backup`](Self::backup) and of [`BackupFile`].
    pub async fn backup_to(&self, file: impl Into<PathBuf>) -> Result<BackupInfo, BackupError> {
        let info = store(self.untyped().save(Saving::Stored).await?, file.into()).await?;
        self.node().note_backup(Duration::ZERO);
        Ok(info)
    }
}

impl Fleet<()> {
    /// As [`backup`](Self::backup), of the groups that have lost their quorum. Not a stable API.
    #[doc(hidden)]
    pub async fn salvage(&self) -> Result<BoxStream<'static, Bytes>, BackupError> {
        self.save(Saving::Survivors).await
    }

    async fn save(&self, saving: Saving) -> Result<BoxStream<'static, Bytes>, BackupError> {
        let ((), index) = self.node().read_at(|()| ()).await?;
        let cluster_id = self.node().cluster_id().ok_or(ReadError::Uninitialized)?;
        let members = self.engine().replica().state().members();
        let members =
            members.membership.nodes().map(|(id, member)| (*id, member.peer_addr.clone())).collect();
        let head = Head { cluster_id, index, members, is_stale: saving == Saving::Survivors };
        let (fleet, (out, mut bytes)) = (self.clone(), mpsc::channel(1));
        self.engine().replica().life().spawn(async move {
            let mut writer = Writer { encoder: Encoder::default(), out };
            let last = fleet.write_groups(head, &mut writer).await.map_or_else(Record::Failed, Record::End);
            let is_sent = writer.write(&last, Bytes::new()).await.is_ok();
            if is_sent && saving == Saving::Sent && matches!(last, Record::End(_)) {
                fleet.node().note_backup(Duration::ZERO);
            }
        });
        Ok(stream::poll_fn(move |cx| bytes.poll_recv(cx)).boxed())
    }

    async fn write_groups(&self, head: Head, writer: &mut Writer) -> Result<End, String> {
        let is_stale = head.is_stale;
        let annex = if is_stale { Bytes::new() } else { self.node().annex().bytes };
        writer.write(&Record::Head(head), annex).await?;
        let (mut end, mut seen) = (End::default(), BTreeSet::new());
        // A group that splits may hand data to a new one, before its own state is read.
        for _ in 0..PASSES_MAX {
            let groups: Vec<GroupId> =
                self.groups().into_iter().filter(|group| seen.insert(*group)).collect();
            if groups.is_empty() {
                break;
            }
            for some in groups.chunks(STATES_MAX) {
                let found = join_all(some.iter().map(|group| self.find(*group, is_stale))).await;
                for (group, found) in some.iter().zip(found) {
                    match found
                        .map_err(|cause| format!("the state of group {group} cannot be read: {cause}"))?
                    {
                        Found::State(saved, state) => {
                            writer.write(&Record::Group(saved), state).await?;
                            end.groups = end.groups.saturating_add(1);
                        }
                        Found::Lost => end.lost.push(*group),
                        Found::Nothing => {}
                    }
                }
            }
            self.read_catalog().await.map_err(|error| error.to_string())?;
        }
        Ok(end)
    }

    async fn find(&self, group: GroupId, is_stale: bool) -> Result<Found, String> {
        let mut failure = String::new();
        let mut tried: Option<Arc<Plan>> = None;
        for _ in 0..ATTEMPTS_MAX {
            let Some(plan) = self.catalog().plan(group) else { return Ok(Found::Nothing) };
            if tried.is_some_and(|tried| tried.seats == plan.seats) {
                break;
            }
            let nodes =
                if is_stale { self.survivors(group, &plan).await? } else { Some(self.sources(&plan)) };
            let Some(nodes) = nodes else { return Ok(Found::Nothing) };
            if nodes.is_empty() {
                return Ok(Found::Lost);
            }
            let mut causes = Vec::new();
            for node in nodes {
                match self.state_on(node, group, is_stale).await {
                    Ok(GroupSnapshot { index, state }) => {
                        let (generation, placement) = (plan.generation, plan.placement.clone());
                        return Ok(Found::State(
                            SavedGroup { id: group, generation, placement, index },
                            state,
                        ));
                    }
                    // It is being removed.
                    Err(Silence::Refused(GroupError::NotFound { .. })) => return Ok(Found::Nothing),
                    Err(error) => causes.push(format!("node {node}: {error}")),
                }
            }
            (failure, tried) = (causes.join(". "), Some(plan));
            self.read_catalog().await.map_err(|error| error.to_string())?;
        }
        Err(failure)
    }

    /// The nodes to ask for a state: this one first.
    fn sources(&self, plan: &Plan) -> Vec<NodeId> {
        let mut nodes: Vec<NodeId> = plan.seats.iter().map(|seat| seat.node).collect();
        nodes.sort_by_key(|node| *node != self.engine().replica().id());
        nodes
    }

    /// If a group has lost its quorum permanently, returns the nodes that have its state, the newest first.
    ///
    /// A replica is lost only if its node was removed from the cluster, or has no data of it. A node that is just down could return,
    /// and continue the old group.
    pub(super) async fn survivors(&self, group: GroupId, plan: &Plan) -> Result<Option<Vec<NodeId>>, String> {
        let restored = self.catalog().lock().plans.restored;
        let is_intact =
            |node| self.is_member(node) && plan.seat(node).is_some_and(|seat| seat.since >= restored);
        if plan.seats.iter().all(|seat| is_intact(seat.node))
            || !plan.is_moving && has_majority(&plan.placement.voters, is_intact)
        {
            return Ok(None);
        }
        let replicas = self.replicas_of(group, plan).await?;
        let mut survivors: Vec<_> =
            replicas.iter().filter(|(_, replica)| replica.applied.is_some()).collect();
        survivors.sort_by_key(|(_, replica)| std::cmp::Reverse(replica.applied));
        let voters = survivors.first().map_or(&plan.placement.voters, |(_, replica)| &replica.voters);
        let is_lost = match survivors.first() {
            _ if replicas.values().any(|replica| replica.leader.is_some()) => false,
            _ if !has_majority(voters, |node| replicas.contains_key(&node)) => true,
            // In the middle of a move, the old and the new voters each need a majority. A status shows them as one set.
            Some((node, _)) if plan.is_moving && !voters.iter().all(|node| replicas.contains_key(node)) => {
                matches!(
                    self.state_on(**node, group, false).await,
                    Err(Silence::Refused(GroupError::NoLeader { .. }))
                )
            }
            None => plan.is_moving,
            Some(_) => false,
        };
        Ok(is_lost.then(|| survivors.iter().map(|(node, _)| **node).collect()))
    }

    /// The replicas of a group that exist on members. All of these must respond.
    pub(super) async fn replicas_of(
        &self,
        group: GroupId,
        plan: &Plan,
    ) -> Result<BTreeMap<NodeId, GroupStatus>, String> {
        let mut replicas = BTreeMap::new();
        for node in plan.seats.iter().map(|seat| seat.node).filter(|node| self.is_member(*node)) {
            let status = self.replica_on(node, group).await;
            let status = status
                .map_err(|error| format!("node {node}: {error}; start it, or remove it from the cluster"))?;
            replicas.extend((status.illness != Some(Illness::NoReplica)).then_some((node, status)));
        }
        Ok(replicas)
    }

    fn is_member(&self, node: NodeId) -> bool {
        self.engine().replica().state().members().membership.get_node(&node).is_some()
    }
}

impl Writer {
    async fn write(&mut self, record: &Record<SavedGroup>, data: Bytes) -> Result<(), String> {
        let begin = self.encoder.begin(record, data.len()).map_err(|error| error.to_string())?;
        self.send(begin).await?;
        for piece in pieces(data) {
            let piece = self.encoder.data(piece);
            self.send(piece).await?;
        }
        self.send(self.encoder.end()).await
    }

    async fn send(&self, bytes: Bytes) -> Result<(), String> {
        self.out.send(bytes).await.map_err(|error| error.to_string())
    }
}

fn has_majority(voters: &BTreeSet<NodeId>, counts: impl Fn(NodeId) -> bool) -> bool {
    voters.iter().filter(|node| counts(**node)).count() > voters.len() / 2
}

/// Writes the bytes of a backup to a file.
pub(super) async fn store(
    mut bytes: BoxStream<'static, Bytes>,
    path: PathBuf,
) -> Result<BackupInfo, BackupError> {
    let name = path.clone();
    let mut file = blocking(move || BackupFile::create(name)).await?;
    loop {
        let (mut batch, path) = (Vec::new(), path.clone());
        while batch.len() < PIECE_BYTES
            && let Some(piece) = bytes.next().await
        {
            batch.extend_from_slice(&piece);
        }
        if batch.is_empty() {
            return blocking(move || file.finish()).await;
        }
        let write = move || {
            file.write_all(&batch).map(|()| file).map_err(|error| BackupError::io("write", &path, &error))
        };
        file = blocking(write).await?;
    }
}

pub(super) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, BackupError> + Send + 'static,
) -> Result<T, BackupError> {
    let done = Site::default().blocking(work).await;
    done.unwrap_or_else(|error| Err(StartError::Storage { cause: error.to_string() }.into()))
}
