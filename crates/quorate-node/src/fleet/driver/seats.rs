//! Creates and deletes the replicas of this node, as the catalog says.
//!
//! After a restart, the catalog is applied again from its last snapshot, and passes through old states. One of them may list a seat whose
//! replica was deleted since, and which must not come back without its vote. So the log notes the revision by which it was last changed,
//! and older ones are ignored.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::task::Context;

use quorate_log::LogError;

use super::{Absent, Driver};
use crate::fleet::catalog::Plan;
use crate::fleet::entry::{Key, Label, LogId, Seat, extend};
use crate::fleet::machine::Machine;
use crate::fleet::replica::Replica;
use crate::fleet::shared::{Setup, Synced};
use crate::fleet::types::{GroupId, Illness};
use crate::state::command::decode;

/// The replicas on the disk.
pub(in crate::fleet) struct Opened {
    pub(super) replicas: BTreeMap<Key, Box<Replica>>,
    pub(super) absent: BTreeMap<Key, Absent>,
    pub(super) watermark: u64,
}

/// The first state of a group. Its snapshot is on the disk, with this last entry and size.
pub(in crate::fleet) struct Seed {
    pub(in crate::fleet) label: Label,
    pub(in crate::fleet) machine: Machine,
    pub(in crate::fleet) snapshot: (LogId, u64),
}

impl Opened {
    /// Opens all replicas. One that fails does not keep the others from starting. Blocks.
    pub(in crate::fleet) fn open(setup: &Setup) -> Result<Self, String> {
        let watermark = setup.log.note().map_or(Ok(0), |note| decode(&note))?;
        let mut opened = Self { replicas: BTreeMap::new(), absent: BTreeMap::new(), watermark };
        for stored in setup.log.groups() {
            let label =
                Label::decode(&stored.label).map_err(|cause| format!("a replica cannot be read: {cause}"))?;
            match Replica::open(setup, &label, &stored) {
                Ok(replica) => drop(opened.replicas.insert(stored.key, replica)),
                Err(cause) => {
                    drop(opened.absent.insert(stored.key, failed(label.group, label.generation, cause)))
                }
            }
        }
        for key in setup.snapshots.keys().map_err(|error| error.to_string())? {
            if !opened.replicas.contains_key(&key) && !opened.absent.contains_key(&key) {
                setup.snapshots.remove(key).map_err(|error| error.to_string())?;
            }
        }
        Ok(opened)
    }
}

impl Driver {
    /// Whether [`follow_catalog`](Self::follow_catalog) has work. If not, the task is woken by the next change.
    pub(super) fn has_catalog_news(&self, cx: &Context<'_>) -> bool {
        let mut copy = self.catalog.lock();
        copy.driver.get_or_insert_with(|| cx.waker().clone());
        copy.plans.revision >= self.watermark
            && copy.changed.as_ref().is_none_or(|changed| !changed.is_empty())
    }

    pub(super) fn follow_catalog(&mut self) -> Result<(), LogError> {
        let mut copy = self.catalog.lock();
        if copy.plans.revision < self.watermark {
            return Ok(());
        }
        let groups = copy.changed.replace(Default::default()).unwrap_or_else(|| {
            let here = self.replicas.iter().map(|(key, replica)| (replica.group, *key));
            self.seats = here.chain(self.absent.iter().map(|(key, absent)| (absent.group, *key))).collect();
            self.seats.keys().chain(copy.plans.groups.keys()).copied().collect()
        });
        let plans: Vec<_> =
            groups.into_iter().map(|group| (group, copy.plans.groups.get(&group).cloned())).collect();
        let (revision, restored) = (copy.plans.revision, copy.plans.restored);
        drop(copy);
        for (group, plan) in plans {
            let wanted = plan.as_ref().and_then(|plan| plan.seat(self.shared.setup.node));
            let present = self.seats.get(&group).copied();
            if present != wanted.map(|seat| seat.since) {
                self.raise_watermark(revision)?;
                present.into_iter().try_for_each(|key| self.delete(group, key))?;
            }
            if let Some((plan, seat)) = plan.zip(wanted) {
                if self.seats.insert(group, seat.since).is_none() {
                    self.create(group, &plan, seat, restored)?;
                }
                self.wake(seat.since, |replica, _| replica.set_plan(plan));
            }
        }
        Ok(())
    }

    /// Staged before the change that it explains, so it is durable no later.
    fn raise_watermark(&mut self, revision: u64) -> Result<(), LogError> {
        if revision > self.watermark {
            self.watermark = revision;
            self.shared.setup.log.set_note(&extend(Vec::new(), &revision))?;
        }
        Ok(())
    }

    fn create(
        &mut self,
        group: GroupId,
        plan: &Arc<Plan>,
        seat: Seat,
        restored: u64,
    ) -> Result<(), LogError> {
        let (label, setup) = (plan.label(group, seat), &self.shared.setup);
        let founders = plan.founders.voters.first().into_iter().flatten();
        let is_founder = founders.clone().any(|founder| *founder == seat);
        if seat.since < restored || plan.is_seeded && is_founder {
            let absent = Absent { group, generation: plan.generation, illness: Illness::NoReplica };
            self.absent.insert(seat.since, absent);
            return Ok(());
        }
        setup.log.create(seat.since, &label.encode())?;
        match Replica::empty(setup, self.shared.now, &label) {
            Ok(mut replica) => {
                // Without a preference, the groups take turns in who leads first.
                let turn = usize::try_from(group).unwrap_or(0).checked_rem(founders.clone().count());
                let by_turn = founders.map(|founder| founder.node).nth(turn.unwrap_or(0));
                if is_founder && plan.placement.preferred.or(by_turn) == Some(seat.node) {
                    replica.found(self.shared.now);
                }
                self.replicas.insert(seat.since, replica);
            }
            Err(cause) => drop(self.absent.insert(seat.since, failed(group, plan.generation, cause))),
        }
        Ok(())
    }

    /// Creates the first replica of a group from a state, unless the group was removed in the meantime.
    pub(super) fn plant(&mut self, Seed { label, machine, snapshot }: Seed) -> Result<(), LogError> {
        self.follow_catalog()?;
        let (key, last) = (label.seat.since, snapshot.0);
        let is_awaited = self.absent.get(&key).is_some_and(|absent| absent.illness == Illness::NoReplica);
        let Some(plan) = self.catalog.plan(label.group).filter(|_| is_awaited) else {
            self.shared.delete_snapshot(key);
            return Ok(());
        };
        let setup = &self.shared.setup;
        setup.log.create(key, &label.encode())?;
        setup.log.purge(key, last.index, &extend(Vec::new(), &last))?;
        self.absent.remove(&key);
        self.replicas.insert(key, Replica::seeded(setup, self.shared.now, &label, machine, snapshot));
        if plan.generation == label.generation {
            self.wake(key, |replica, _| replica.set_plan(plan));
        }
        Ok(())
    }

    fn delete(&mut self, group: GroupId, key: Key) -> Result<(), LogError> {
        self.seats.remove(&group);
        self.receptions.remove(&key);
        if let Some(replica) = self.replicas.remove(&key) {
            replica.end(&mut self.shared);
        }
        if self.absent.remove(&key).is_none_or(|absent| absent.illness != Illness::NoReplica) {
            let position = self.shared.setup.log.remove(key)?;
            self.shared.unsynced.push_back((position, key, Synced::Removal));
        }
        Ok(())
    }

    /// Stops a replica until the node restarts. Its data stays.
    pub(super) fn stop_replica(&mut self, key: Key, cause: String) {
        if let Some(replica) = self.replicas.remove(&key) {
            self.absent.insert(key, failed(replica.group, replica.generation, cause));
            replica.end(&mut self.shared);
        }
    }
}

fn failed(group: GroupId, generation: u64, cause: String) -> Absent {
    tracing::error!(group, cause, "a replica has stopped; the other groups go on");
    Absent { group, generation, illness: Illness::Failed { cause } }
}
