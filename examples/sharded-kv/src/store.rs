//! Finds the range of a key, and carries out splits.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use quorate_node::fleet::{Fleet, GroupError, GroupId, Placement};

use crate::range::{Command, FIRST, Part, Range, Response, Starts};

#[derive(Clone)]
pub(crate) struct Store {
    pub(crate) fleet: Fleet<Range>,
    /// The ranges that this node has heard of. If one has split since, its group tells where to go.
    known: Arc<Mutex<Starts>>,
}

impl Store {
    pub(crate) fn new(fleet: Fleet<Range>) -> Self {
        Self { fleet, known: Arc::default() }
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

    /// Sends a command until it reaches the range of its key. Each round finds a later range, or advances a split.
    async fn send(&self, key: &str, command: Command) -> Result<(GroupId, Response), GroupError> {
        loop {
            let id = self.known().range(..=key.to_owned()).next_back().map_or(FIRST, |(_, id)| *id);
            let group = self.fleet.group(id);
            let response = match command {
                Command::Get { .. } => match group.read(|range| range.get(key)).await {
                    // Without a replica on this node, the read goes through the log of the group.
                    Err(GroupError::NotHere { .. }) => group.propose(command.clone()).await,
                    read => read,
                },
                _ => group.propose(command.clone()).await,
            };
            match response? {
                Response::Elsewhere { start, group } => _ = self.known().insert(start, group),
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
            match self.fleet.create(to, self.on_members(placement)).await {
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

    fn known(&self) -> MutexGuard<'_, Starts> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
