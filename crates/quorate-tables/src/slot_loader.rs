//! Fills an empty slot from a snapshot, in parts of a limited size.

use std::io;

use quorate_codec::Ambiguity;
use quorate_node::fleet::Slot;

use crate::View;
use crate::database::{Database, Section};
use crate::events::{EventLog, EventRow};
use crate::row::AnyRow;
use crate::snapshot::SnapshotSink;
use crate::upkeep::in_force::InForce;
use crate::writer::Writer;

/// Size of the changes that are stored together, in bytes.
const PART_BYTES: usize = 1 << 20;

pub(crate) struct SlotLoader {
    database: Database,
    slot: Slot,
    writer: Writer,
}

impl SlotLoader {
    /// `view` is that of the slot.
    pub(crate) fn new(database: Database, slot: Slot, view: View) -> io::Result<Self> {
        Ok(Self { database, slot, writer: Writer::new(view)? })
    }

    pub(crate) fn finish(mut self, raft_metadata: Vec<(Vec<u8>, Vec<u8>)>) -> io::Result<()> {
        for (name, value) in raft_metadata {
            self.writer.view.stored.set(Section::RaftMetadata, &name, Some(value))?;
        }
        self.store_part()
    }

    fn store_if_full(&mut self) -> io::Result<()> {
        if self.writer.view.stored.changed_bytes() >= PART_BYTES { self.store_part() } else { Ok(()) }
    }

    fn store_part(&mut self) -> io::Result<()> {
        self.database.load(self.writer.view.stored.clone())?;
        self.writer.view.stored = self.database.view(self.slot);
        self.writer.bytes_left = usize::MAX;
        Ok(())
    }
}

impl SnapshotSink for SlotLoader {
    fn set_in_force(&mut self, in_force: InForce) -> io::Result<()> {
        Ok(self.writer.set_in_force(in_force)?)
    }

    /// Does not rewrite the row: on the other members, it may still have its old form.
    fn add_row(&mut self, row: &dyn AnyRow) -> io::Result<()> {
        self.writer.store(row, Ambiguity::Refused)?;
        self.store_if_full()
    }

    fn add_events(
        &mut self,
        mut log: EventLog,
        rows: &mut dyn Iterator<Item = io::Result<EventRow>>,
    ) -> io::Result<()> {
        for row in rows {
            log.push(&mut self.writer.view.stored, row?)?;
            self.store_if_full()?;
        }
        log.write(&mut self.writer.view.stored)
    }
}
