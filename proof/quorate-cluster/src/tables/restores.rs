//! Takes backups of a fleet under faults, with any release and amid migrations. In the end, restores one of them with the newest release.

use std::collections::BTreeSet;

use quorate_node::NodeId;
use quorate_node::fleet::{GroupId, RestoreOptions};
use quorate_node::testing::ManyGroups;
use quorate_tables::{Error, View};

use super::application::{TIMER_DELAY, v2};
use super::members::Kind;
use super::{MemberState, RECOVERY_MAX, RECOVERY_STEP, Sequence, model};
use crate::promise::{Verdict, Violation, fail};

/// The id under which a group is restored beside the running one.
const COPY: GroupId = 100;

/// A complete backup, and what it must have of one of its groups.
#[derive(Clone, Debug)]
pub(super) struct Backup {
    node: NodeId,
    file: String,
    group: GroupId,
    /// The index of the last acknowledged command at the beginning of the backup.
    index_min: u64,
    /// The index of the last accepted command at its end.
    index_max: u64,
}

impl<K: Kind> Sequence<K> {
    pub(super) fn back_up(&mut self) {
        let Some(node) = self.pick_member(MemberState::runs) else { return };
        let group = self.pick_group();
        let file = format!("/backup-{}", self.acts.len());
        self.note(format_args!("{node} writes {file}, if it is a node of a fleet"));

        let index_min = model::with_group(group, |group| group.acknowledged);
        self.spawn(node, async move |member| {
            if member.back_up(file.clone()).await.is_some() {
                let index_max = model::with_group(group, |group| group.newest().0);
                model::with(|model| model.backups.push(Backup { node, file, group, index_min, index_max }));
            }
            Ok(())
        });
    }
}

impl Sequence<ManyGroups> {
    /// Restores a group under another id with held timers, and replaces the group itself. Both must then pass all checks of the end.
    pub(super) fn play_restores(&mut self) -> Verdict {
        let backups = model::with(|model| model.backups.clone());
        let Some(backup) = self.rng.pick(&backups) else {
            fail!(Restores, "even the first backup has failed")
        };

        model::with_group(COPY, |copy| copy.holds_timers = true);
        self.restore(backup, COPY, RestoreOptions::default().under_id(COPY).hold_timers())?;
        self.groups.push(COPY);
        self.pass(2 * TIMER_DELAY)?;
        self.restore(backup, backup.group, RestoreOptions::default().replace())?;
        self.check_end()?;

        // The backup may have no timer, but the last command has set one.
        self.pass(2 * TIMER_DELAY)?;
        self.release_timers()
    }

    /// Also gives the restored group its model: the history of the saved group, up to the command that the backup ends with.
    fn restore(&mut self, backup: &Backup, id: GroupId, options: RestoreOptions) -> Verdict {
        self.note(format_args!("restore {backup:?} with {options:?}"));
        let options = options.only([backup.group]);
        let restored = self
            .cluster
            .get()
            .run(backup.node, async |fleet| fleet.restore_with(&backup.file, options).await);
        if !restored.as_ref().is_ok_and(|restored| restored.created == 1) {
            fail!(Restores, "the restore of group {id} gives {restored:?}");
        }

        let last = self.read(id, |view| view.get(v2::LAST, &0))?.unwrap_or(0);
        if !(backup.index_min..=backup.index_max).contains(&last) {
            fail!(Restores, "group {id} is restored at index {last} from {backup:?}");
        }
        let mut restored = model::with_group(backup.group, |saved| saved.restored_at(last));
        restored.holds_timers = id == COPY;
        model::with_group(id, |group| *group = restored);
        model::count("groups restored");
        Ok(())
    }

    fn release_timers(&mut self) -> Verdict {
        model::with_group(COPY, |copy| copy.holds_timers = false);
        let released =
            self.cluster.get().run(1, async |fleet| fleet.release_timers(&BTreeSet::from([COPY])).await);

        let deadline = self.cluster.get().elapsed() + RECOVERY_MAX;
        while self.read(COPY, |view| view.first(v2::TIMERS))?.is_some() {
            if self.cluster.get().elapsed() > deadline {
                fail!(Restores, "the timer does not fire after its release, which gave {released:?}");
            }
            self.pass(RECOVERY_STEP)?;
        }
        Ok(())
    }

    /// A linearizable read, on the first member that has a replica of the group.
    fn read<T>(&mut self, group: GroupId, read: fn(&View) -> Result<T, Error>) -> Result<T, Violation> {
        for id in self.ids() {
            let found = self
                .cluster
                .get()
                .run(id, async |fleet| fleet.group(group).read(|tables| read(&tables.view())).await);
            if let Ok(Ok(found)) = found {
                return Ok(found);
            }
        }
        fail!(Restores, "no member can read the restored group {group}")
    }
}
