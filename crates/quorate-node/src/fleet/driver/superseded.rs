//! Keeps the replicas that the catalog of a returning node does not list, until they are [saved](crate::fleet::recovery::superseded).

use quorate_log::LogError;

use super::{Absent, FleetDriver};
use crate::fleet::entry::Key;
use crate::fleet::recovery::superseded::Superseded;
use crate::fleet::types::HealthProblem;

impl FleetDriver {
    /// Stops a replica that the catalog does not list. Returns whether its data must be kept.
    pub(super) fn keep_superseded(&mut self, key: Key) -> bool {
        if self.keeps_unlisted {
            self.superseded.insert(key);
            self.end_replica(key, HealthProblem::Superseded);
            self.absent.entry(key).and_modify(|absent| absent.illness = HealthProblem::Superseded);
        }
        self.superseded.contains(&key)
    }

    /// The catalog is current, and the node is a member: a later removal means its replicas too. A recovery asks it for its
    /// logs, or is refused if it has begun before.
    pub(super) fn end_keeping(&mut self) {
        if std::mem::take(&mut self.keeps_unlisted) {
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
                    None => self.delete_files(key, self.shared.setup.log.group(key).is_some())?,
                }
            }
        }
        Ok(())
    }
}
