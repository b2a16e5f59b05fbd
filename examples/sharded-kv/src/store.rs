//! Finds the range of a key, and carries out splits.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use quorate_host::Host;
use quorate_node::Disk;
use quorate_node::disk::StateView;
use quorate_node::fleet::{Fleet, GroupError, GroupId, Placement};
use quorate_service::{ApiError, GroupReader};
use quorate_tables::{Error, Tables, View};

use crate::range::{self, Command, FIRST, Part, Query, Range, Response, Starts};
use crate::space::{FreeBytes, SplitSpace};

/// Pause between two searches for large ranges.
const SPLIT_PAUSE: Duration = Duration::from_secs(1);
/// The channel on which nodes relay queries.
const QUERY_CHANNEL: u8 = 1;

#[derive(Clone)]
pub(crate) struct Store {
    pub(crate) fleet: Fleet<Disk<Tables<Range>>>,
    reader: GroupReader<Disk<Tables<Range>>, (Query, String), Response>,
    space: SplitSpace,
    /// The ranges that this node has heard of. If one has split since, its group tells where to go.
    known: Arc<Mutex<Starts>>,
    /// For each range, a lock for the request that advances its split. Otherwise each waiting request would copy every part.
    turns: Arc<Mutex<BTreeMap<GroupId, Arc<tokio::sync::Mutex<()>>>>>,
}

impl Store {
    /// Start one on each node. It also answers the other nodes.
    pub(crate) fn start(fleet: Fleet<Disk<Tables<Range>>>, free_bytes: FreeBytes) -> Self {
        let answer = |view: &View, (query, key)| Ok(range::answer(view, query, key)?);
        let reader = GroupReader::start_on_views(fleet.clone(), QUERY_CHANNEL, answer);
        let space = SplitSpace { fleet: fleet.clone(), free_bytes };
        tokio::spawn(space.clone().serve());
        Self { fleet, reader, space, known: Arc::default(), turns: Arc::default() }
    }

    /// Returns the group of a key, and its value. Linearizable.
    pub(crate) async fn get(&self, key: &str) -> Result<(GroupId, Option<String>), ApiError> {
        loop {
            let group = self.nearest(key);
            let response = match self.query(group, Query::Value, key).await? {
                Response::Value(value) => return Ok((group, value)),
                response => response,
            };
            if let Response::Frozen { to, .. } = response
                && let Response::Value(value) = self.get_frozen(group, to, key).await?
            {
                return Ok((group, value));
            }
            self.follow(group, response).await?;
        }
    }

    /// Reads a key that is moving. After any response but `Value`, the caller completes the split.
    async fn get_frozen(&self, from: GroupId, to: GroupId, key: &str) -> Result<Response, ApiError> {
        // A backup may hold the old group in the middle of a split, and the new one with later writes. So a complete new group decides.
        match self.query(to, Query::Value, key).await {
            Ok(Response::Incomplete) => {}
            Err(_) if self.fleet.placement(to).is_none() => {}
            answered => return answered,
        }
        match self.query(from, Query::Moving, key).await? {
            Response::Frozen { .. } if self.fleet.placement(to).is_some() => {
                self.query(to, Query::Moving, key).await
            }
            response => Ok(response),
        }
    }

    /// `None` deletes the key.
    pub(crate) async fn set(&self, key: &str, value: Option<String>) -> Result<(), ApiError> {
        loop {
            let group = self.nearest(key);
            match self.propose(group, Command::Write { key: key.to_owned(), value: value.clone() }).await? {
                Response::Done => return Ok(()),
                response => self.follow(group, response).await?,
            }
        }
    }

    /// Makes a key the start of a range, and returns the group of that range. Safe to repeat, and to drop at any point.
    pub(crate) async fn split(&self, key: &str) -> Result<GroupId, ApiError> {
        loop {
            let group = self.nearest(key);
            let is_start = key.is_empty() || lock(&self.known).get(key) == Some(&group);
            let response = match self.query(group, Query::Owner, key).await? {
                Response::Done | Response::Value(_) if is_start => return Ok(group),
                Response::Done | Response::Value(_) => self.begin_split(group, key).await?,
                response => response,
            };
            self.follow(group, response).await?;
        }
    }

    /// Halves the ranges that this node leads, whenever they exceed `bytes_max`. Never returns.
    pub(crate) async fn split_large_ranges(self, bytes_max: u64) {
        loop {
            tokio::time::sleep(SPLIT_PAUSE).await;
            for group in self.fleet.groups() {
                if let Ok(status) = self.fleet.group(group).status().await
                    && status.snapshot_bytes > bytes_max
                    && status.leader == Some(self.fleet.node().status().id)
                    && let Err(error) = self.halve(group).await
                {
                    tracing::warn!(group, error = error.body().error, "cannot split a large range yet");
                }
            }
        }
    }

    /// Only this node chooses the key. The replicas get it in a command, so they agree even if their limits differ.
    async fn halve(&self, group: GroupId) -> Result<(), ApiError> {
        if let Some(start) = self.read(group, range::frozen_key).await? {
            return self.complete_split(group, &start).await;
        }
        // Without this early check, a node that is short of space would read the whole range each second.
        self.space.check(group).await?;
        if let Some(key) = self.read(group, range::middle_key).await? {
            self.split(&key).await?;
        }
        Ok(())
    }

    /// Reads the replica on this node, on a thread that may wait for the disk. Linearizable.
    async fn read<T: Send + 'static>(
        &self,
        group: GroupId,
        read: fn(&View) -> Result<T, Error>,
    ) -> Result<T, GroupError> {
        let view = self.fleet.group(group).read(Disk::take_view).await?;
        // As `spawn_blocking`, but it also works in a test cluster.
        let result = Host::default().blocking(move || StateView::query(&view?, |view| Ok(read(view)?))).await;
        let result = result.unwrap_or_else(|panic| Err(panic.into()));
        result.map_err(|error| GroupError::Failed { group, cause: error.to_string() })
    }

    /// Reads a replica on any node. Linearizable. Where the relay cannot be used, this responds as to [`Query::Part`].
    async fn query(&self, group: GroupId, query: Query, key: &str) -> Result<Response, ApiError> {
        match self.reader.query(group, &(query, key.to_owned())).await {
            Err(error) if error.clone().body().code == "not_relayed" => {}
            answered => return answered,
        }
        Ok(self.fleet.group(group).propose(Command::Get { key: key.to_owned() }).await?)
    }

    async fn propose(&self, group: GroupId, command: Command) -> Result<Response, GroupError> {
        match self.fleet.group(group).propose(command).await? {
            Response::Rejected(cause) => Err(GroupError::Invalid { cause: cause.to_string() }),
            response => Ok(response),
        }
    }

    /// The last known range that begins at or before a key.
    fn nearest(&self, key: &str) -> GroupId {
        lock(&self.known).range(..=key.to_owned()).next_back().map_or(FIRST, |(_, group)| *group)
    }

    /// Prepares the next attempt of a request that a range has not served: notes a later range, or completes a split.
    async fn follow(&self, group: GroupId, response: Response) -> Result<(), ApiError> {
        match response {
            Response::Elsewhere { start, group } => {
                lock(&self.known).insert(start, group);
                Ok(())
            }
            Response::Frozen { start, .. } => self.complete_split(group, &start).await,
            Response::Splitting(Part { start, pairs, .. }) => {
                // Many requests may wait for their turn.
                drop(pairs);
                self.complete_split(group, &start).await
            }
            _ => Err(ApiError::invalid(format!(
                "group {group} lacks pairs of a split; restore all ranges from one backup"
            ))),
        }
    }

    async fn begin_split(&self, group: GroupId, key: &str) -> Result<Response, ApiError> {
        self.space.check(group).await?;
        // Without a quorum of the catalog, the new group cannot be created, and the keys would be frozen until it returns.
        self.fleet.fetch_groups().await?;
        let Response::Group(to) = self.propose(FIRST, Command::NewGroup).await? else {
            return Err(ApiError::invalid("the first group returned no id"));
        };
        Ok(self.propose(group, Command::Freeze { key: key.to_owned(), to }).await?)
    }

    /// Moves the frozen keys from `start` on. Each write that meets a split does this, so a split needs no coordinator that survives.
    async fn complete_split(&self, group: GroupId, start: &str) -> Result<(), ApiError> {
        let queue = lock(&self.turns).entry(group).or_default().clone();
        let _turn = queue.lock().await;
        while let Response::Splitting(part) = self.query(group, Query::Part, start).await? {
            self.hand_over(group, part).await?;
        }
        Ok(())
    }

    /// Brings a part to its new group.
    async fn hand_over(&self, from: GroupId, part: Part) -> Result<(), GroupError> {
        let to = part.to;
        let upto = part.pairs.keys().next_back().cloned();
        if self.fleet.placement(to).is_none() {
            let placement = self.fleet.placement(from).ok_or(GroupError::NotFound { group: from })?;
            // The fleet places the new range, unless an operator has placed the old one.
            let placement = placement.copies.map_or_else(|| self.on_members(placement), Placement::copies);
            match self.fleet.create(to, placement).await {
                Ok(_) | Err(GroupError::Exists { .. }) => {}
                Err(error) => return Err(error),
            }
        }
        self.propose(to, Command::Adopt(part)).await?;
        self.propose(from, Command::Release { to, upto }).await.map(drop)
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
