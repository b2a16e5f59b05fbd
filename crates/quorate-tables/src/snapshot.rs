//! The tables of one group as a stream, for another member or a backup.
//!
//! A *part* is some bytes after their size in 4 bytes, little-endian. A row is two parts: its name and its content. A list of rows ends with
//! [`END`]. The node adds the checksum. After [`MAGIC`] comes the format in one byte, and then:
//!
//! 1. The list of the [stored rows](crate::row), in any order.
//! 2. A part with the [upkeep in force](InForce), and that list. If the state is marked, also a part with the index after which its
//!    [events](crate::events) are complete, little-endian, and the list of those.
//!
//! Format 1 is written while it suffices, because 0.1.5 reads only that.

use std::fmt;
use std::io::{self, BufWriter, Read, Write};

use quorate_node::Failed;

use crate::database::SlotRows;
use crate::engine::invalid;
use crate::error::wrong_program;
use crate::events::{self, EventLog, EventRow};
use crate::row::{AnyRow, TypedRow};
use crate::table::Schema;
use crate::upkeep::in_force::InForce;
use crate::{Key, Table, TableMachine, Value, View};

const MAGIC: &[u8; 15] = b"\xffquorate-tables";

/// An empty name.
pub(crate) const END: &[u8] = &[0; 4];

/// Takes the rows of [`TableMachine::convert`], in any order and of any total size.
pub struct Loader<'a> {
    pub(crate) schema: Schema,
    pub(crate) sink: &'a mut dyn SnapshotSink,
}

/// Takes the content of a snapshot, in the order of these methods. Each of them may be left out.
pub(crate) trait SnapshotSink {
    fn set_in_force(&mut self, in_force: InForce) -> io::Result<()>;

    fn add_row(&mut self, row: &dyn AnyRow) -> io::Result<()>;

    fn add_events(
        &mut self,
        log: EventLog,
        rows: &mut dyn Iterator<Item = io::Result<EventRow>>,
    ) -> io::Result<()>;
}

impl Loader<'_> {
    /// Adds a row, or replaces its value.
    ///
    /// # Errors
    ///
    /// If the row cannot be stored.
    pub fn put<K: Key, V: Value>(&mut self, table: Table<K, V>, key: K, value: V) -> io::Result<()> {
        self.schema.check_listed(&table.declaration)?;
        self.sink.add_row(&TypedRow::new(&table.declaration, key, value))
    }
}

impl fmt::Debug for Loader<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Loader").finish_non_exhaustive()
    }
}

pub(crate) fn write(view: &View, out: &mut dyn Write) -> io::Result<()> {
    let mut out = BufWriter::new(out);
    write_header(&mut out, view.in_force()?)?;
    write_rows(&mut out, view.all_rows())?;
    if let Some(log) = EventLog::read(&view.stored)? {
        write_part(&mut out, &log.complete_after.to_le_bytes())?;
        write_rows(&mut out, events::rows_after(&view.stored, log.complete_after))?;
    }
    out.flush()
}

/// Writes all that comes before the rows.
pub(crate) fn write_header(out: &mut impl Write, in_force: &InForce) -> io::Result<()> {
    out.write_all(MAGIC)?;
    if in_force.is_default() {
        return out.write_all(&[1]);
    }
    out.write_all(&[2])?;
    write_part(out, &in_force.encode()?)
}

pub(crate) fn write_row(out: &mut impl Write, name: &[u8], content: &[u8]) -> io::Result<()> {
    write_part(out, name)?;
    write_part(out, content)
}

/// Loads each row, also from the snapshot of a program without tables. Fails if this program would lose a part of a row.
pub(crate) fn read<M: TableMachine>(input: &mut dyn Read, tables: &mut Loader<'_>) -> Result<(), Failed> {
    let mut header = Vec::new();
    input.take(MAGIC.len() as u64 + 1).read_to_end(&mut header)?;
    match header.strip_prefix(MAGIC) {
        Some([1]) => Ok(load_rows(input, tables)?),
        Some([2]) => Ok(load_format_2(input, tables)?),
        Some([format]) => {
            let cause = format!(
                "the snapshot of tables has format {format}; run the version that wrote it, or a newer one"
            );
            Err(wrong_program(cause).into())
        }
        _ => M::convert(&mut header.as_slice().chain(input), tables),
    }
}

fn write_rows(out: &mut impl Write, rows: SlotRows) -> io::Result<()> {
    for row in rows {
        let row = row?;
        write_row(out, &row.key, &row.value)?;
    }
    out.write_all(END)
}

fn write_part(out: &mut impl Write, part: &[u8]) -> io::Result<()> {
    let size = u32::try_from(part.len()).map_err(|_| io::Error::other("a row has more than 4 GiB"))?;
    out.write_all(&size.to_le_bytes())?;
    out.write_all(part)
}

fn load_format_2(input: &mut dyn Read, tables: &mut Loader<'_>) -> io::Result<()> {
    let in_force = InForce::decode(&read_part(input)?, tables.schema)?;
    let has_events = in_force.is_marked;
    tables.sink.set_in_force(in_force)?;
    load_rows(input, tables)?;
    if !has_events {
        return Ok(());
    }

    let damaged = || invalid("the events in the snapshot of tables are damaged");
    let mut last = read_part(input)?.try_into().map(u64::from_le_bytes).map_err(|_| damaged())?;
    let log = EventLog::after(last);
    let mut rows = read_rows(input).map(|stored| {
        let (name, value) = stored?;
        let row = EventRow::parse(&name, value)?;
        if row.index <= last {
            return Err(damaged());
        }
        last = row.index;
        Ok(row)
    });
    tables.sink.add_events(log, &mut rows)
}

fn load_rows(input: &mut dyn Read, tables: &mut Loader<'_>) -> io::Result<()> {
    for stored in read_rows(input) {
        let (name, content) = stored?;
        tables.sink.add_row(&*tables.schema.decode(&name, &content)?)?;
    }
    Ok(())
}

/// The names and contents of a list of rows.
fn read_rows(input: &mut dyn Read) -> impl Iterator<Item = io::Result<(Vec<u8>, Vec<u8>)>> {
    std::iter::from_fn(move || match read_part(input) {
        Ok(name) if name.is_empty() => None,
        name => Some(name.and_then(|name| Ok((name, read_part(input)?)))),
    })
}

fn read_part(input: &mut dyn Read) -> io::Result<Vec<u8>> {
    let cut_short = || invalid("the snapshot of tables is cut short");
    let mut size = [0; 4];
    match input.read_exact(&mut size) {
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Err(cut_short()),
        read => read?,
    }

    // Beyond a usual row, the buffer grows only with the bytes that arrive, so a wrong size takes no memory.
    let size = u32::from_le_bytes(size);
    let mut part = Vec::with_capacity(size.min(4096) as usize);
    if input.take(size.into()).read_to_end(&mut part)? != size as usize {
        return Err(cut_short());
    }
    Ok(part)
}
