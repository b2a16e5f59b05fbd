//! Stops superseded replicas, and keeps their data until it is [saved](crate::fleet::operations::recovery::superseded) in a file, or proves
//! dispensable.
//!
//! This applies only to a *returning* node: one that was recovered, or has joined again with its old replicas.

use quorate_log::LogError;

use super::{Absent, FleetDriver};
use crate::fleet::model::entry::Key;
use crate::fleet::model::types::{GroupId, HealthProblem};

/// A replica that the driver keeps.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Superseded {
    pub(crate) key: Key,
    /// Its group and generation. `None` if damage has destroyed its label.
    pub(crate) group: Option<(GroupId, u64)>,
}

impl FleetDriver {
    /// Stops a replica that the catalog does not list. Returns whether its data must be kept.
    pub(super) fn keep_superseded(&mut self, key: Key) -> bool {
        if self.keeps_superseded {
            self.superseded.insert(key);
            self.end_replica(key, HealthProblem::Superseded);
            self.absent.entry(key).and_modify(|absent| absent.problem = HealthProblem::Superseded);
        }
        self.superseded.contains(&key)
    }

    /// Returns to deleting the replicas that leave the catalog. That is safe once the catalog is current and the node is a member: a later
    /// recovery examines this node's logs, and one that began earlier is refused.
    pub(super) fn end_keeping(&mut self) {
        if std::mem::take(&mut self.keeps_superseded) {
            let orphans = std::mem::take(&mut self.orphans);
            self.superseded.extend(orphans.into_iter().filter(|key| !self.absent.contains_key(key)));
        }
    }

    pub(super) fn superseded(&self) -> Vec<Superseded> {
        let group = |absent: &Absent| (absent.group, absent.generation);
        self.superseded
            .iter()
            .map(|&key| Superseded { key, group: self.absent.get(&key).map(group) })
            .collect()
    }

    pub(super) fn delete_superseded(&mut self, keys: Vec<Key>) -> Result<(), LogError> {
        for key in keys {
            if self.superseded.remove(&key) {
                match self.absent.get(&key) {
                    Some(absent) => self.delete(absent.group, key)?,
                    None => self.delete_files(key, self.context.setup.log.group(key).is_some())?,
                }
            }
        }
        Ok(())
    }
}
