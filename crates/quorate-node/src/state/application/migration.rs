//! Work on the stored data that a new program asks for, such as filling an index. Only `quorate-tables` has such work.
//!
//! The leader asks its own state what is left, and proposes one *step* after the other. Each member does that step at the same position in the
//! log, so all get the same data. As with timers, the node stores nothing: a new leader finds the same work in its own state.

use serde::{Deserialize, Serialize};

use crate::api::alarm::{Alarm, AlarmKind};
use crate::state::application::command::{LogCommand, Mark, decode, encode};

/// The envelope of a step. Its payload is a [`MigrationStep`] in postcard. From cluster version 6.
const ENVELOPE_MIGRATION: u8 = 13;

/// The unfinished work of one state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Migration {
    /// The progress, for an operator.
    pub text: String,
    /// The schema version that all members must know before a step has an effect. `None` if only commands can help.
    pub step_version: Option<u32>,
    /// Whether a part cannot go on until rows are corrected.
    pub has_failed: bool,
}

/// One log entry of a [`Migration`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct MigrationStep {
    /// Maximum number of rows. The leader chooses it by their sizes, which may differ between members.
    pub rows: u32,
    /// Whether the step is accepted on a full disk.
    pub frees_space: bool,
}

/// How far the check of a changed program against the stored rows has come.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CheckProgress {
    /// Size of the rows that have passed.
    pub checked_bytes: u64,
    /// Size of all rows.
    pub total_bytes: u64,
}

impl CheckProgress {
    pub(crate) fn percent(self) -> u64 {
        (self.checked_bytes.saturating_mul(100) / self.total_bytes.max(1)).min(99)
    }
}

impl Migration {
    /// Whether a step has an effect while commands get this mark.
    pub(crate) fn can_advance(&self, mark: Option<Mark>) -> bool {
        self.step_version.zip(mark).is_some_and(|(needed, mark)| needed <= mark.schema_version)
    }

    pub(crate) fn alarm(&self, mark: Option<Mark>) -> Alarm {
        let kind = if self.has_failed { AlarmKind::MigrationFailed } else { AlarmKind::Migration };
        let condition = if mark.is_none() { "; that also needs cluster version 6" } else { "" };
        Alarm::new(kind, format!("{}{condition}", self.text))
    }
}

impl LogCommand {
    pub(crate) fn migrate(step: MigrationStep) -> Self {
        let Ok(payload) = encode(&step) else { unreachable!("postcard encodes numbers") };
        Self { envelope: ENVELOPE_MIGRATION, ..Self::new(payload) }
    }

    /// `None` for any other command.
    pub(crate) fn migration_step(&self) -> Option<MigrationStep> {
        if self.envelope != ENVELOPE_MIGRATION {
            return None;
        }
        decode(&self.payload).ok()
    }
}
