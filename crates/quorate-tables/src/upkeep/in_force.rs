//! The upkeep that is in force in one state, and how far each has come. It changes only with the log, so all members have the same.
//!
//! It is one row of [`Section::Schema`]: [`FORMAT`] and a [`StoredInForce`] in postcard. A state has that row only if it differs from
//! the default, which is the state of a program of 0.1.5.

use std::io;

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use super::{Kind, Upkeep};
use crate::Rejection;
use crate::database::{Section, SlotView};
use crate::engine::invalid;
use crate::error::wrong_program;
use crate::table::Schema;

const NAME: &[u8] = b"upkeep";
const FORMAT: u8 = 1;

/// Invariants, which [`decode`](Self::decode) checks against the program:
///
/// 1. All upkeep whose versions contain `version` is listed, and none that begins later.
/// 2. An index is being cleared exactly if its versions have ended.
#[derive(Clone, Default)]
pub(crate) struct InForce {
    /// Whether a [marked](quorate_node::disk::Mark) entry was applied. From then on, refusals are rolled back, and
    /// events are stored. That includes an entry without the mark, from a node that has not heard of cluster version 6 yet.
    pub(crate) is_marked: bool,
    /// The greatest schema version of those entries.
    pub(crate) version: u32,
    /// In the order of [`Schema::upkeep_by_version`].
    pub(crate) upkeep: Vec<ActiveUpkeep>,
}

#[derive(Clone)]
pub(crate) struct ActiveUpkeep {
    pub(crate) declared: &'static Upkeep,
    pub(crate) phase: Phase,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) enum Phase {
    /// An index has the entries of exactly the rows before the position.
    Filling(Progress),
    /// The same, but the row at the position was rejected. A write of that row or of the other one lets the filling go on.
    Failed(Progress, Failure),
    Ready,
    /// An index has no entries of the rows before the position, and any number of the others. They are never read.
    Clearing(Progress),
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct Progress {
    /// The name of the row at which the next step begins.
    pub(crate) next: Vec<u8>,
    /// Rows that the steps have passed.
    pub(crate) rows: u64,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct Failure {
    pub(crate) cause: Rejection,
    /// The name of the row that has the same key in a unique index.
    pub(crate) other_row: Option<Vec<u8>>,
}

#[derive(Serialize, Deserialize)]
struct StoredInForce {
    is_marked: bool,
    version: u32,
    upkeep: Vec<StoredUpkeep>,
}

#[derive(Serialize, Deserialize)]
struct StoredUpkeep {
    name: String,
    table: String,
    kind: Kind,
    phase: Phase,
}

impl InForce {
    /// That of a state without rows, and of one whose rows are loaded from a program that had no upkeep.
    pub(crate) fn initial(schema: Schema) -> Self {
        let first = schema.upkeep_by_version().into_iter().filter(|upkeep| upkeep.versions.since == 0);
        let upkeep = first.map(|declared| ActiveUpkeep { declared, phase: Phase::Ready }).collect();
        Self { upkeep, ..Self::default() }
    }

    /// Fails if this program would do other upkeep than the state needs.
    pub(crate) fn read(rows: &SlotView, schema: Schema) -> io::Result<Self> {
        match rows.get(Section::Schema, NAME)? {
            Some(bytes) => Self::decode(&bytes, schema),
            None if rows.data_bytes() == 0 => Ok(Self::initial(schema)),
            None => Self::default().checked(schema),
        }
    }

    pub(crate) fn write(&self, rows: &mut SlotView) -> io::Result<()> {
        let bytes = if self.is_default() { None } else { Some(self.encode()?) };
        rows.set(Section::Schema, NAME, bytes)
    }

    pub(crate) fn is_default(&self) -> bool {
        !self.is_marked && self.version == 0 && self.upkeep.is_empty()
    }

    pub(crate) fn phase_of(&self, upkeep: &Upkeep) -> Option<&Phase> {
        self.upkeep.iter().find(|active| active.declared.name == upkeep.name).map(|active| &active.phase)
    }

    pub(crate) fn of_table(&self, table: &str) -> impl Iterator<Item = &ActiveUpkeep> {
        self.upkeep.iter().filter(move |active| active.declared.table.name == table)
    }

    /// The same for a new group that gets a part of the rows, and none of the events. The rows of a failure may be in another group.
    pub(crate) fn for_part(&self) -> Self {
        let mut part = Self { is_marked: false, ..self.clone() };
        part.upkeep.iter_mut().for_each(ActiveUpkeep::resume);
        part
    }

    /// 0 without upkeep, so that such a state has the digest that 0.1.5 gives it. Leaves out the mark and the version: members that were
    /// converted from a state in memory learn of them at different entries.
    pub(crate) fn digest(&self) -> io::Result<u64> {
        if self.upkeep.is_empty() {
            return Ok(0);
        }
        Ok(xxh3_64(&Self { upkeep: self.upkeep.clone(), ..Self::default() }.encode()?))
    }

    pub(crate) fn encode(&self) -> io::Result<Vec<u8>> {
        let upkeep = self.upkeep.iter().map(|ActiveUpkeep { declared, phase }| StoredUpkeep {
            name: declared.name.to_owned(),
            table: declared.table.name.to_owned(),
            kind: declared.kind(),
            phase: phase.clone(),
        });
        let stored =
            StoredInForce { is_marked: self.is_marked, version: self.version, upkeep: upkeep.collect() };
        postcard::to_stdvec(&(FORMAT, stored)).map_err(io::Error::other)
    }

    pub(crate) fn decode(bytes: &[u8], schema: Schema) -> io::Result<Self> {
        let damaged = || invalid("the state is damaged: the list of its indexes cannot be read");
        let (format, body) = bytes.split_first().ok_or_else(damaged)?;
        if *format != FORMAT {
            return Err(wrong_program(format!(
                "the list of indexes has format {format}; run the version that wrote it, or a newer one"
            )));
        }

        let StoredInForce { is_marked, version, upkeep } =
            postcard::from_bytes(body).map_err(|_| damaged())?;
        let upkeep =
            upkeep.into_iter().map(|stored| stored.declared_in(schema)).collect::<io::Result<_>>()?;
        Self { is_marked, version, upkeep }.checked(schema)
    }

    fn checked(self, schema: Schema) -> io::Result<Self> {
        let version = self.version;
        let next = u64::from(version) + 1;
        for upkeep in schema.upkeep() {
            let Some(phase) = self.phase_of(upkeep) else {
                if upkeep.versions.contains(version) {
                    return Err(wrong_program(format!(
                        "the stored tables have schema version {version}, and lack {upkeep}. If it is new, declare it with \
                         `.since({next})`, and set `TableMachine::SCHEMA_VERSION` to {next}. If it was removed, start the newer program"
                    )));
                }
                continue;
            };

            let is_cleared = matches!(phase, Phase::Clearing(_));
            if upkeep.versions.since > version
                || upkeep.is_index() && upkeep.versions.has_ended(version) != is_cleared
            {
                return Err(wrong_program(format!(
                    "the stored tables have schema version {version}, and {upkeep} was declared with other versions then. Keep its \
                     `since` and `until`. To remove it, add `.until({next})`, and set `TableMachine::SCHEMA_VERSION` to {next}"
                )));
            }
        }
        Ok(self)
    }
}

impl ActiveUpkeep {
    /// Lets a filling that has failed go on.
    pub(crate) fn resume(&mut self) {
        if let Phase::Failed(progress, _) = &self.phase {
            self.phase = Phase::Filling(progress.clone());
        }
    }
}

impl Phase {
    /// Whether the upkeep has reached the row with this name, and follows its writes.
    pub(crate) fn covers(&self, row: &[u8]) -> bool {
        match self {
            Self::Filling(progress) | Self::Failed(progress, _) => row < progress.next.as_slice(),
            Self::Ready => true,
            Self::Clearing(_) => false,
        }
    }

    /// Whether an index may have entries of the row with this name.
    pub(crate) fn may_have_entries(&self, row: &[u8]) -> bool {
        match self {
            Self::Clearing(progress) => row >= progress.next.as_slice(),
            _ => self.covers(row),
        }
    }

    /// Whether a failure names the row with this name.
    pub(crate) fn waits_for(&self, row: &[u8]) -> bool {
        matches!(self, Self::Failed(progress, failure) if progress.next == row || failure.other_row.as_deref() == Some(row))
    }
}

impl StoredUpkeep {
    fn declared_in(self, schema: Schema) -> io::Result<ActiveUpkeep> {
        let Self { name, table, kind, phase } = self;
        let is_same =
            |upkeep: &&Upkeep| upkeep.name == name && upkeep.table.name == table && upkeep.kind() == kind;
        let Some(declared) = schema.upkeep().find(is_same) else {
            return Err(wrong_program(format!(
                "this program lacks the {kind} `{}` of the table `{}`, which the stored tables have. Use the program that wrote them, \
                 or a newer one. To remove it, keep its declaration, and add `until`",
                name.escape_debug(),
                table.escape_debug()
            )));
        };
        Ok(ActiveUpkeep { declared, phase })
    }
}
