//! What must hold for commands, reads and the catalog. Plain data with pure functions.
//!
//! A *life* is the time of a group from its creation to its removal. It is named after its first command. All replicas report what they
//! apply, so the order of each life is known, and linearizability needs no search: a call must see all that any replica had applied
//! when the call began.

use std::collections::{BTreeMap, BTreeSet};

use quorate_node::fleet::{GroupId, Placement};
use serde::{Deserialize, Serialize};

use crate::promise::{Promise, Verdict, ensure, fail};

/// A state of a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct View {
    pub(crate) group: GroupId,
    /// 0 for an empty state.
    pub(crate) life: u64,
    /// Number of commands in this life.
    pub(crate) length: usize,
}

#[derive(Debug, Default)]
pub(crate) struct Model {
    pub(crate) groups: BTreeMap<GroupId, Group>,
    /// The state after each command that was applied; `None` for one that was refused.
    commands: BTreeMap<u64, Option<View>>,
    /// The machines whose replicas the product may have given to others since the last check.
    pub(crate) vacated: BTreeSet<u64>,
    /// The members during a recovery since the last check, if that had too few for some groups.
    pub(crate) voters_max: Option<usize>,
    /// The groups that a recovery may create again.
    pub(crate) recovering: BTreeSet<GroupId>,
    /// The state from which a recovery has continued, for each life that began so.
    origins: BTreeMap<u64, View>,
    /// Orders events, and names commands.
    clock: u64,
}

/// All that has happened under one id.
#[derive(Debug, Default)]
pub(crate) struct Group {
    lives: BTreeMap<u64, Life>,
    /// Creations with an empty state that may have taken effect, less the lives that began so.
    empty: usize,
    /// The changes that may be the last one of the catalog, by their beginning: what they leave, and when they were acknowledged.
    changes: BTreeMap<u64, (Option<Placement>, Option<u64>)>,
    /// The placements that it had, and on whose voters it may still count.
    pub(crate) placements: Vec<Placement>,
    /// The later ones, which it may have reached.
    pub(crate) moves: Vec<Placement>,
    /// Since when it exists for certain.
    pub(crate) there_since: Option<u64>,
    /// Removals and copies without a result. Either may leave a group that serves no calls.
    pub(crate) open_removals: usize,
    pub(crate) open_copies: usize,
    /// Removals that a node was given and has not begun.
    pub(crate) queued_removals: usize,
    /// Whether it was created since the last check. A node that the leader of the catalog does not reach may not know it.
    pub(crate) is_new: bool,
}

#[derive(Debug, Default)]
struct Life {
    /// Id and log index of each command.
    commands: Vec<(u64, u64)>,
    end: Option<End>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum End {
    /// Nodes with an old catalog may still serve it.
    Abandoned,
    Removed,
}

/// What was known of a group when a call began.
#[derive(Debug)]
pub(crate) struct Before {
    pub(crate) id: u64,
    pub(crate) group: GroupId,
    lives: BTreeMap<u64, (usize, Option<End>)>,
}

/// A change of the catalog.
#[derive(Clone, Debug)]
pub(crate) enum Change {
    Create(Placement),
    /// With the size of its state in KiB.
    Copy(Placement, u64),
    Place(Placement),
    Remove,
    Abandon,
}

impl View {
    pub(crate) fn after(self, command: u64) -> Self {
        Self { life: if self.life == 0 { command } else { self.life }, length: self.length + 1, ..self }
    }
}

impl Model {
    pub(crate) fn begin(&mut self, group: GroupId) -> Before {
        self.clock += 1;
        let (id, known) = (self.clock, self.group(group));
        let lives = known.lives.iter().map(|(name, life)| (*name, (life.commands.len(), life.end))).collect();
        Before { id, group, lives }
    }

    /// A replica applies a command to the state `before`.
    pub(crate) fn applied(&mut self, before: View, index: u64, group: GroupId, id: u64) -> Verdict {
        let verdict = self.extend_life(before, index, group, id);
        // A recovery also applies entries that were never committed.
        if self.recovering.contains(&group) { Ok(()) } else { verdict }
    }

    fn extend_life(&mut self, before: View, index: u64, group: GroupId, id: u64) -> Verdict {
        let after = before.after(id);
        ensure(before.group == group, Promise::Agree, || {
            format!("{before:?} gets a command of group {group}")
        })?;
        let is_new = !self.commands.contains_key(&id);
        let Some(first) = *self.commands.entry(id).or_insert(Some(after)) else {
            fail!(Rejected, "command {id} was refused, and gives {after:?}");
        };
        ensure(first == after, Promise::Once, || format!("command {id} gives {first:?} and {after:?}"))?;
        let known = self.group(group);
        if is_new && before.life == 0 {
            ensure(known.empty > 0, Promise::Agree, || {
                format!("group {group} begins again with command {id}")
            })?;
            known.empty -= 1;
        }
        let life = known.lives.entry(after.life).or_default();
        if life.commands.len() == before.length {
            life.commands.push((id, index));
        }
        let other = life.commands.get(before.length);
        ensure(other == Some(&(id, index)), Promise::Agree, || {
            format!("after {before:?}, one replica has command and index {other:?}, another ({id}, {index})")
        })
    }

    pub(crate) fn acknowledged(&mut self, before: &Before, response: View) -> Verdict {
        let (id, applied) = (before.id, self.commands.get(&before.id).copied().flatten());
        ensure(applied == Some(response), Promise::Once, || {
            format!("command {id} has the response {response:?}, and gave {applied:?}")
        })?;
        self.read(before, response)
    }

    pub(crate) fn refused(&mut self, before: &Before, error: &str) -> Verdict {
        let applied = self.commands.insert(before.id, None);
        ensure(applied.is_none(), Promise::Rejected, || {
            format!("command {} gave {applied:?}, and its caller was told: {error}", before.id)
        })
    }

    /// A linearizable read has seen this state.
    pub(crate) fn read(&mut self, before: &Before, seen: View) -> Verdict {
        self.read_stale(before, seen)?;
        let known = self.group(before.group);
        if seen.life == 0 {
            let may_be_empty = known.empty > 0 || known.lives.len() > before.lives.len();
            return ensure(may_be_empty, Promise::Linearizable, || {
                format!("a read finds group {} empty, after {:?}", before.group, before.lives)
            });
        }
        let (length, end) = before.lives.get(&seen.life).copied().unwrap_or_default();
        ensure(end != Some(End::Removed), Promise::Fresh, || {
            format!("a call sees {seen:?} after its removal")
        })?;
        ensure(seen.length >= length, Promise::Linearizable, || {
            format!("a read sees {seen:?}, although {length} commands were applied before it began")
        })
    }

    pub(crate) fn read_stale(&mut self, before: &Before, seen: View) -> Verdict {
        let length = self.length(seen);
        ensure(seen.group == before.group && seen.length <= length, Promise::Agree, || {
            format!("group {} never had the state {seen:?}", before.group)
        })
    }

    pub(crate) fn not_found(&mut self, before: &Before) -> Verdict {
        let is_there = self.group(before.group).is_there_since(before);
        ensure(!is_there, Promise::Catalog, || format!("group {} exists, and is not found", before.group))
    }

    /// Number of commands in the life of this state.
    pub(crate) fn length(&mut self, view: View) -> usize {
        self.group(view.group).lives.get(&view.life).map_or(0, |life| life.commands.len())
    }

    /// The state of a group after its commands up to a log index. The group has not changed since it was [settled](Self::settled).
    pub(crate) fn up_to(&mut self, group: GroupId, index: Option<u64>) -> View {
        let life = self.group(group).lives.iter().find(|(_, life)| life.end.is_none());
        let length = |life: &Life| life.commands.iter().filter(|(_, at)| Some(*at) <= index).count();
        let (life, length) = life.map_or((0, 0), |(name, life)| (*name, length(life)));
        View { group, life, length }
    }

    /// A group is created from this state. A recovery may lose commands, so it begins a new life.
    pub(crate) fn restored(&mut self, origin: View) -> View {
        if !self.recovering.contains(&origin.group) {
            return origin;
        }
        let life = self.begin(origin.group).id;
        self.origins.insert(life, origin);
        View { life, length: 0, ..origin }
    }

    /// A group has the state `found` after a recovery, which had to continue from `kept` or a later state.
    pub(crate) fn recovered(&self, kept: View, found: View) -> Verdict {
        let mut origins = std::iter::successors(Some(found), |view| self.origins.get(&view.life).copied());
        let origin = origins.find(|view| view.life == kept.life);
        ensure(origin.is_some_and(|origin| origin.length >= kept.length), Promise::Recovers, || {
            format!("the survivors have stored {kept:?}, and the recovery continues from {origin:?}")
        })
    }

    pub(crate) fn changing(&mut self, before: &Before, change: &Change) {
        let known = self.group(before.group);
        match change {
            Change::Create(_) => known.empty += 1,
            Change::Copy(..) => known.open_copies += 1,
            Change::Place(_) => {}
            Change::Remove | Change::Abandon => {
                known.open_removals += 1;
                known.queued_removals = known.queued_removals.saturating_sub(1);
                known.there_since = None;
            }
        }
        known.is_new |= matches!(change, Change::Create(_) | Change::Copy(..));
        known.changes.insert(before.id, (change.placement().cloned(), None));
        let list = if matches!(change, Change::Place(_)) { &mut known.moves } else { &mut known.placements };
        list.extend(change.placement().cloned());
    }

    /// A group was created in a batch, before any call to it.
    pub(crate) fn created(&mut self, group: GroupId, placement: Placement) -> Verdict {
        let (before, change) = (self.begin(group), Change::Create(placement));
        self.changing(&before, &change);
        self.changed(&before, &change, true)
    }

    /// A change was acknowledged, or refused.
    pub(crate) fn changed(&mut self, before: &Before, change: &Change, is_done: bool) -> Verdict {
        let (now, group) = (self.begin(before.group).id, before.group);
        let known = self.group(group);
        match change {
            Change::Create(_) if !is_done => {
                ensure(known.empty > 0, Promise::Rejected, || {
                    format!("group {group} exists after a refusal")
                })?;
                known.empty -= 1;
            }
            Change::Copy(..) => known.open_copies -= 1,
            Change::Remove | Change::Abandon => known.open_removals -= 1,
            Change::Create(_) | Change::Place(_) => {}
        }
        if !is_done {
            known.changes.remove(&before.id);
            return Ok(());
        }
        known.changes.retain(|_, (_, ended)| ended.is_none_or(|ended| ended > before.id));
        known.changes.insert(before.id, (change.placement().cloned(), Some(now)));
        if known.changes.len() == 1 {
            known.placements = change.placement().cloned().into_iter().collect();
            known.moves.clear();
        }
        let end = match change {
            Change::Create(_) | Change::Copy(..) => {
                let was_there = known.is_there_since(before);
                known.there_since = known.changes.values().all(|(left, _)| left.is_some()).then_some(now);
                return ensure(!was_there, Promise::Catalog, || format!("group {group} is created twice"));
            }
            Change::Place(_) => return Ok(()),
            Change::Remove => End::Removed,
            Change::Abandon => End::Abandoned,
        };
        for (_, life) in known.lives.iter_mut().filter(|(name, _)| before.lives.contains_key(name)) {
            life.end = life.end.or(Some(end));
        }
        Ok(())
    }

    /// The catalog has this placement, and no change is in flight.
    pub(crate) fn listed(&mut self, group: GroupId, found: Option<&Placement>) -> Verdict {
        let (vacated, voters_max) = (self.vacated.clone(), self.voters_max.unwrap_or(usize::MAX));
        let known = self.group(group);
        let possible: Vec<_> = known.changes.values().map(|(placement, _)| placement.as_ref()).collect();
        let may_lack = found.is_none() && known.changes.values().all(|(_, end)| end.is_none());
        let is_refilled = |old: &Option<&Placement>| {
            // `balance.rs` judges the nodes of a group that has a number of copies.
            old.zip(found).is_some_and(|(old, new)| {
                old.copies == new.copies && (old.copies.is_some() || refills(old, new, &vacated, voters_max))
            })
        };
        ensure(
            may_lack || possible.contains(&found) || possible.iter().any(is_refilled),
            Promise::Catalog,
            || format!("group {group} has the placement {found:?}, and none of {possible:?}"),
        )
    }

    /// All nodes agree on the placement and the state of a group, or that there is none. No call is in flight.
    pub(crate) fn settled(&mut self, group: GroupId, found: Option<(Placement, View)>) -> Verdict {
        let now = self.begin(group).id;
        let (known, (placement, view)) = (self.group(group), found.unzip());
        for (name, life) in &mut known.lives {
            match view.filter(|view| view.life == *name) {
                Some(view) => ensure(life.end.is_none(), Promise::Fresh, || format!("{view:?} has ended"))?,
                None => life.end = Some(End::Removed),
            }
        }
        *known = Group {
            lives: std::mem::take(&mut known.lives),
            there_since: placement.is_some().then_some(now),
            placements: placement.iter().cloned().collect(),
            changes: BTreeMap::from([(now, (placement, Some(now)))]),
            ..Group::default()
        };
        Ok(())
    }

    pub(crate) fn group(&mut self, group: GroupId) -> &mut Group {
        self.groups.entry(group).or_default()
    }
}

impl Group {
    pub(crate) fn is_there_since(&self, before: &Before) -> bool {
        self.there_since.is_some_and(|since| since < before.id)
    }
}

impl Change {
    fn placement(&self) -> Option<&Placement> {
        match self {
            Self::Create(placement) | Self::Copy(placement, _) | Self::Place(placement) => Some(placement),
            Self::Remove | Self::Abandon => None,
        }
    }
}

/// Whether other machines have taken the places of the `vacated` ones, and the rest is unchanged. A learner may have become a voter.
fn refills(old: &Placement, new: &Placement, vacated: &BTreeSet<u64>, voters_max: usize) -> bool {
    old.nodes().any(|machine| vacated.contains(&machine))
        && [old.voters.len(), old.voters.len().min(voters_max)].contains(&new.voters.len())
        && (&old.voters - vacated).is_subset(&new.voters)
        && (&old.learners - vacated).is_subset(&new.nodes().collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    const EMPTY: View = View { group: 1, life: 0, length: 0 };

    fn change(model: &mut Model, change: &Change) {
        let before = model.begin(1);
        model.changing(&before, change);
        model.changed(&before, change, true).unwrap();
    }

    /// A model in which group 1 has applied one command, and the state after it.
    fn written() -> (Model, View) {
        let mut model = Model::default();
        change(&mut model, &Change::Create(Placement::voters([1])));
        let id = model.begin(1).id;
        model.applied(EMPTY, 5, 1, id).unwrap();
        (model, EMPTY.after(id))
    }

    fn broken(verdict: Verdict) -> Promise {
        verdict.unwrap_err().0
    }

    #[test]
    fn replicas_apply_the_same_commands_once() {
        let (mut model, first) = written();
        assert_eq!(model.applied(EMPTY, 5, 1, first.life), Ok(()));
        assert_eq!(broken(model.applied(EMPTY, 6, 1, first.life)), Promise::Agree);
        assert_eq!(broken(model.applied(first, 6, 1, first.life)), Promise::Once);
        assert_eq!(broken(model.applied(EMPTY, 5, 1, 90)), Promise::Agree);
        assert_eq!(model.applied(first, 6, 1, 91), Ok(()));
        assert_eq!(broken(model.applied(first, 6, 1, 92)), Promise::Agree);
    }

    #[test]
    fn a_refused_command_is_never_applied() {
        let (mut model, first) = written();
        let [early, late] = [model.begin(1), model.begin(1)];
        model.applied(first, 6, 1, early.id).unwrap();
        assert_eq!(broken(model.refused(&early, "no")), Promise::Rejected);
        model.refused(&late, "no").unwrap();
        assert_eq!(broken(model.applied(first.after(early.id), 7, 1, late.id)), Promise::Rejected);
    }

    #[test]
    fn a_read_sees_what_was_applied_before_it_began() {
        let (mut model, first) = written();
        let early = model.begin(1);
        model.applied(first, 6, 1, 90).unwrap();
        let late = model.begin(1);
        assert_eq!(model.read(&early, first), Ok(()));
        assert_eq!(broken(model.read(&early, EMPTY)), Promise::Linearizable);
        assert_eq!(broken(model.read(&late, first)), Promise::Linearizable);
        assert_eq!(model.read_stale(&late, first), Ok(()));
    }

    #[test]
    fn a_recovery_keeps_what_the_survivors_have_stored() {
        let (mut model, first) = written();
        model.applied(first, 6, 1, 90).unwrap();
        assert_eq!((model.up_to(1, Some(5)), model.restored(first)), (first, first));
        model.recovering.insert(1);
        let (found, all) = (model.restored(first).after(91), model.up_to(1, Some(6)));
        assert_eq!(model.recovered(first, found), Ok(()));
        assert_eq!(broken(model.recovered(all, found)), Promise::Recovers);
        assert_eq!(broken(model.recovered(first, EMPTY.after(91))), Promise::Recovers);
    }

    #[test]
    fn only_a_vacated_machine_loses_its_place() {
        let mut model = Model::default();
        change(&mut model, &Change::Create(Placement::voters([1, 2])));
        assert_eq!(broken(model.listed(1, Some(&Placement::voters([1, 3])))), Promise::Catalog);
        model.vacated.insert(2);
        assert_eq!(model.listed(1, Some(&Placement::voters([1, 3]))), Ok(()));
        for wrong in [Placement::voters([1]), Placement::voters([2, 3])] {
            assert_eq!(broken(model.listed(1, Some(&wrong))), Promise::Catalog);
        }
    }

    #[test]
    fn a_group_that_is_created_again_is_empty() {
        let (mut model, first) = written();
        change(&mut model, &Change::Remove);
        assert_eq!(broken(model.listed(1, Some(&Placement::voters([1])))), Promise::Catalog);
        change(&mut model, &Change::Create(Placement::voters([2])));
        let before = model.begin(1);
        assert_eq!(model.read(&before, EMPTY), Ok(()));
        assert_eq!(broken(model.read(&before, first)), Promise::Fresh);
        assert_eq!(broken(model.listed(1, None)), Promise::Catalog);
    }
}
