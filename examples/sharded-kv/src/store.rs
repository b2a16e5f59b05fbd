//! Finds the range of a key, and carries out splits.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use quorate_host::Host;
use quorate_node::fleet::{Fleet, GroupError, GroupId, Placement};
use quorate_node::{Disk, DiskStateMachine as _, Failed};

use crate::range::{Command, FIRST, Part, Range, RangeView, Response, Starts};

/// Pause between two searches for large ranges.
const SPLIT_PAUSE: Duration = Duration::from_secs(1);

#[derive(Clone)]
pub(crate) struct Store {
    pub(crate) fleet: Fleet<Disk<Range>>,
    /// The ranges that this node has heard of. If one has split since, its group tells where to go.
    known: Arc<Mutex<Starts>>,
    /// For each range, a lock for the request that advances its split. Otherwise each waiting request would copy every part.
    turns: Arc<Mutex<BTreeMap<GroupId, Arc<tokio::sync::Mutex<()>>>>>,
}

impl Store {
    pub(crate) fn new(fleet: Fleet<Disk<Range>>) -> Self {
        Self { fleet, known: Arc::default(), turns: Arc::default() }
    }

    /// Returns the group of a key, and its value. Linearizable.
    pub(crate) async fn get(&self, key: &str) -> Result<(GroupId, Option<String>), GroupError> {
        Ok(match self.send(key, Command::Get { key: key.to_owned() }).await? {
            (group, Response::Value(value)) => (group, value),
            (group, _) => (group, None),
        })
    }

    pub(crate) async fn set(&self, key: &str, value: Option<String>) -> Result<(), GroupError> {
        self.send(key, Command::Set { key: key.to_owned(), value }).await.map(drop)
    }

    /// Makes a key the start of a range, and returns the group of that range. Safe to repeat, and to drop at any point.
    pub(crate) async fn split(&self, key: &str) -> Result<GroupId, GroupError> {
        // Without a quorum of the catalog, the new group cannot be created, and `Cut` would freeze keys until it returns.
        self.fleet.fetch_groups().await?;
        let Response::Group(to) = self.fleet.group(FIRST).propose(Command::NewGroup).await? else {
            return Err(GroupError::Invalid { cause: "the first group returned no id".to_owned() });
        };
        Ok(self.send(key, Command::Cut { key: key.to_owned(), to }).await?.0)
    }

    /// Halves the ranges that this node leads, whenever they exceed `bytes_max`. Never returns.
    pub(crate) async fn split_large_ranges(self, bytes_max: u64) {
        loop {
            tokio::time::sleep(SPLIT_PAUSE).await;
            for group in self.fleet.groups() {
                if let Err(error) = self.split_if_large(group, bytes_max).await {
                    tracing::warn!(group, %error, "cannot split a large range yet");
                }
            }
        }
    }

    /// Only this node chooses the key. The replicas get it in a command, so they agree even if their limits differ.
    async fn split_if_large(&self, group: GroupId, bytes_max: u64) -> Result<(), GroupError> {
        if let Ok(status) = self.fleet.group(group).status().await
            && status.snapshot_bytes > bytes_max
            && status.leader == Some(self.fleet.node().status().id)
            && let Some(key) = self.read(group, move |range| range.split_key(bytes_max)).await?
        {
            self.split(&key).await?;
        }
        Ok(())
    }

    /// Reads the replica on this node, on a thread that may wait for the disk. Linearizable.
    async fn read<T: Send + 'static>(
        &self,
        group: GroupId,
        read: impl FnOnce(RangeView) -> Result<T, Failed> + Send + 'static,
    ) -> Result<T, GroupError> {
        let view = self.fleet.group(group).read(|range| range.view()).await?;
        // As `spawn_blocking`, but it also works in a test cluster.
        let result = Host::default().blocking(move || read(view?)).await;
        let result = result.unwrap_or_else(|panic| Err(panic.into()));
        result.map_err(|error| GroupError::Failed { group, cause: error.to_string() })
    }

    /// Sends a command until it reaches the range of its key. Each round finds a later range, or advances a split.
    async fn send(&self, key: &str, command: Command) -> Result<(GroupId, Response), GroupError> {
        let mut turn = None;
        loop {
            let id = lock(&self.known).range(..=key.to_owned()).next_back().map_or(FIRST, |(_, id)| *id);
            turn.take_if(|(group, _)| *group != id);
            let group = self.fleet.group(id);
            let response = match command.clone() {
                Command::Get { key } => match self.read(id, move |range| range.get(&key)).await {
                    // Without a replica on this node, the read goes through the log of the group.
                    Err(GroupError::NotHere { .. }) => group.propose(command.clone()).await,
                    read => read,
                },
                command => group.propose(command).await,
            };
            match response? {
                Response::Elsewhere { start, group } => _ = lock(&self.known).insert(start, group),
                Response::Splitting(part) if turn.is_none() => {
                    drop(part);
                    let queue = lock(&self.turns).entry(id).or_default().clone();
                    turn = Some((id, queue.lock_owned().await));
                }
                Response::Splitting(part) => self.hand_over(id, part).await?,
                Response::Incomplete => {
                    let cause =
                        format!("group {id} lacks pairs of a split; restore all ranges from one backup");
                    return Err(GroupError::Invalid { cause });
                }
                response => return Ok((id, response)),
            }
        }
    }

    /// Brings a part to its new group. Each request that meets a split does this, so a split needs no coordinator that survives.
    async fn hand_over(&self, from: GroupId, part: Part) -> Result<(), GroupError> {
        let (to, upto) = (part.to, part.pairs.keys().next_back().cloned());
        if self.fleet.placement(to).is_none() {
            let placement = self.fleet.placement(from).ok_or(GroupError::NotFound { group: from })?;
            // The fleet places the new range, unless an operator has placed the old one.
            let placement = placement.copies.map_or_else(|| self.on_members(placement), Placement::copies);
            match self.fleet.create(to, placement).await {
                Ok(_) | Err(GroupError::Exists { .. }) => {}
                Err(error) => return Err(error),
            }
        }
        self.fleet.group(to).propose(Command::Adopt(part)).await?;
        self.fleet.group(from).propose(Command::Release { to, upto }).await.map(drop)
    }

    /// Replaces the nodes that were removed from the cluster by other members. A placement with such a node is refused.
    fn on_members(&self, mut placement: Placement) -> Placement {
        let members: Vec<_> = self.fleet.node().members().members.iter().map(|member| member.id).collect();
        let count = placement.voters.len();
        placement.voters.retain(|node| members.contains(node));
        for &node in &members {
            if placement.voters.len() < count {
                placement.voters.insert(node);
            }
        }
        placement.learners.retain(|node| members.contains(node) && !placement.voters.contains(node));
        placement.preferred.take_if(|node| !placement.voters.contains(node));
        placement
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
