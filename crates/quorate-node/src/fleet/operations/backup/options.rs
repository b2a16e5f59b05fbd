//! What an operator may choose for the restore of groups.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::fleet::model::types::GroupId;
use crate::fleet::operations::backup_writer::SavedGroup;
use crate::storage::backup_file::BackupError;

/// The options of [`Fleet::restore_with`](crate::fleet::Fleet::restore_with). The default restores all groups, and overwrites none.
#[derive(Debug, Clone, Default)]
#[must_use]
pub struct RestoreOptions {
    pub(super) only: Option<BTreeSet<GroupId>>,
    new_id: Option<GroupId>,
    replaces: bool,
    holds_timers: bool,
}

/// What the options mean for one group. Not a stable API.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[doc(hidden)]
pub struct GroupRestore {
    /// The generation of the group to overwrite. A repeated request must not overwrite the group that its first attempt has created.
    pub replaces: Option<u64>,
    pub holds_timers: bool,
}

impl RestoreOptions {
    /// Restores only these groups, and not the replicated metadata.
    pub fn only(self, ids: impl IntoIterator<Item = GroupId>) -> Self {
        Self { only: Some(ids.into_iter().collect()), ..self }
    }

    /// Gives the [only](Self::only) group another id, so that its old state can stand beside its present one. The state is not changed, so
    /// it may still contain the old id.
    pub fn under_id(self, id: GroupId) -> Self {
        Self { new_id: Some(id), ..self }
    }

    /// Overwrites those of the [chosen](Self::only) groups that exist. **Their present states are deleted**, once the saved ones have loaded.
    /// Each of these groups must be healthy on all its nodes, apart from its quota. It keeps its placement, and its indexes go on rising.
    ///
    /// After an interruption, the group may be missing. The repetition of the call is then an ordinary restore, with the placement in the file.
    pub fn replace(self) -> Self {
        Self { replaces: true, ..self }
    }

    /// Fires no timer in the restored groups until [`release_timers`](crate::fleet::Fleet::release_timers). Otherwise each timer that has
    /// become due since the backup fires at once. Commands still get the present time. Needs cluster version 6.
    pub fn hold_timers(self) -> Self {
        Self { holds_timers: true, ..self }
    }

    /// Refuses options that do not fit together.
    #[doc(hidden)]
    pub fn check(&self) -> Result<(), BackupError> {
        let chosen = self.only.as_ref().map(BTreeSet::len);
        let cause = if self.new_id.is_some() && chosen != Some(1) {
            "only one group can get another id; name that group"
        } else if self.replaces && chosen.is_none() {
            "only groups that are named can be replaced; give their ids"
        } else {
            return Ok(());
        };
        Err(BackupError::NotRestored { what: "the backup".to_owned(), cause: cause.to_owned() })
    }

    /// The group to create for one in the file; `None` if that one is not chosen. `generations` has those of the groups that exist.
    #[doc(hidden)]
    pub fn for_group(
        &self,
        saved: SavedGroup,
        generations: &BTreeMap<GroupId, u64>,
    ) -> Option<(SavedGroup, GroupRestore)> {
        if self.only.as_ref().is_some_and(|ids| !ids.contains(&saved.id)) {
            return None;
        }
        let id = self.new_id.unwrap_or(saved.id);
        let replaces = if self.replaces { generations.get(&id).copied() } else { None };
        let holds_timers = self.holds_timers || saved.holds_timers;
        Some((SavedGroup { id, ..saved }, GroupRestore { replaces, holds_timers }))
    }
}
