//! Shows the rows to an operator, as JSON: for the commands `tables`, `rows` and `dump` of a service.
//!
//! Commands wait while a query runs, so each query reads a limited part, and says where the next one begins.

use std::io::{self, Read};

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use quorate_codec::Ambiguity;
use quorate_node::Failed;
use quorate_node::disk::{KeySelection, PrintRow, TableAnswer, TablePosition, TableQuery, TableSize};

use crate::database::SlotRows;
use crate::engine::Direction;
use crate::events::{EventLog, EventRow};
use crate::key::{NameRange, position_of, row_at};
use crate::readable::RowOrder;
use crate::row::AnyRow;
use crate::snapshot::{self, SnapshotSink};
use crate::table::Schema;
use crate::upkeep::Function;
use crate::upkeep::in_force::InForce;
use crate::view::row_of_entry;
use crate::{Cursor, Error, Loader, TableMachine, View};

/// Rows and bytes at which a count ends its part.
const COUNTED_ROWS: u64 = 10_000;
const COUNTED_BYTES: u64 = 8 * 1024 * 1024;

/// Size of the stored rows at which a read ends its part, in bytes.
const READ_BYTES: usize = 128 * 1024;

pub(crate) enum QueryError {
    /// The cause, with the remedy.
    Invalid(String),
    Local(io::Error),
}

pub(crate) fn answer(view: &View, query: TableQuery) -> Result<TableAnswer, QueryError> {
    match query {
        TableQuery::Sizes { from } => count(view, from),
        TableQuery::Rows { from, keys, limit } => read(view, &from, &keys, limit),
    }
}

/// Prints the rows of a snapshot, without its indexes and events.
pub(crate) fn dump<M: TableMachine>(input: &mut dyn Read, print: PrintRow<'_>) -> Result<(), Failed> {
    snapshot::read::<M>(input, &mut Loader { schema: Schema::of::<M>()?, sink: &mut Dump(print) })
}

fn count(view: &View, from: Option<TablePosition>) -> Result<TableAnswer, QueryError> {
    let first = from.as_ref().map(|from| named(view.schema, &from.table)).transpose()?;
    let mut cursor = from.and_then(|from| from.cursor);
    let mut answer = TableAnswer::default();
    let mut counted_rows = 0;
    let mut counted_bytes = 0;

    for order in all_orders(view.schema)
        .into_iter()
        .filter(|order| first.is_none_or(|first| order.name() >= first.name()))
    {
        let index_of = order.index.map(|index| index.table.name.to_owned());
        let mut size = TableSize { name: order.name().to_owned(), index_of, rows: 0, bytes: 0 };
        for stored in rows_from(view, order, NameRange::of_table(order.name()), cursor.take().as_deref())? {
            let stored = stored?;
            if counted_rows + size.rows >= COUNTED_ROWS || counted_bytes + size.bytes >= COUNTED_BYTES {
                answer.next = Some(position_at(order, &stored.key));
                break;
            }
            size.rows += 1;
            size.bytes += (stored.key.len() + stored.value.len()) as u64;
        }

        counted_rows += size.rows;
        counted_bytes += size.bytes;
        answer.sizes.push(size);
        if answer.next.is_some() {
            break;
        }
    }
    Ok(answer)
}

fn read(
    view: &View,
    from: &TablePosition,
    keys: &KeySelection,
    limit: u64,
) -> Result<TableAnswer, QueryError> {
    let order = named(view.schema, &from.table)?;
    let select = match order.index {
        Some(index) => {
            view.check_readable(&index)?;
            let Function::Index { select, .. } = index.function else {
                unreachable!("a rewrite has no order")
            };
            select
        }
        None => order.table.select,
    };
    let names = select(order.name(), keys).map_err(QueryError::Invalid)?;

    let mut answer = TableAnswer::default();
    let mut bytes = 0;
    for found in rows_from(view, order, names, from.cursor.as_deref())? {
        let found = found?;
        if answer.rows.len() as u64 >= limit || bytes >= READ_BYTES {
            answer.next = Some(position_at(order, &found.key));
            break;
        }
        let stored = match &order.index {
            Some(index) => row_of_entry(&view.stored, index, &found.value)?,
            None => found,
        };
        bytes += stored.value.len();
        answer.rows.push(as_line(&*view.schema.decode(&stored.key, &stored.value)?)?);
    }
    Ok(answer)
}

/// By name, so that a count can go on in another program.
fn all_orders(schema: Schema) -> Vec<RowOrder> {
    let tables = schema.tables().map(|table| RowOrder { table: *table, index: None });
    let indexes = schema.upkeep().filter(|upkeep| upkeep.is_index());
    let mut orders = Vec::from_iter(
        tables.chain(indexes.map(|index| RowOrder { table: index.table, index: Some(*index) })),
    );
    orders.sort_by_key(RowOrder::name);
    orders
}

fn named(schema: Schema, name: &str) -> Result<RowOrder, QueryError> {
    let orders = all_orders(schema);
    orders.iter().copied().find(|order| order.name() == name).ok_or_else(|| {
        let names = Vec::from_iter(orders.iter().map(RowOrder::name)).join(", ");
        QueryError::Invalid(format!("there is no table or index with this name; give one of these: {names}"))
    })
}

fn rows_from(
    view: &View,
    order: RowOrder,
    names: NameRange,
    cursor: Option<&str>,
) -> Result<SlotRows, QueryError> {
    let mut rows = view.stored.range(order.section(), &names.start, names.end.as_deref());
    if let Some(cursor) = cursor {
        let cursor = cursor.parse::<Cursor>().map_err(|error| QueryError::Invalid(error.to_string()))?;
        rows.skip_to(order.section(), &row_at(order.name(), &cursor.position), Direction::Forward);
    }
    Ok(rows)
}

fn position_at(order: RowOrder, name: &[u8]) -> TablePosition {
    let cursor = Cursor { position: position_of(name).to_vec() };
    TablePosition { table: order.name().to_owned(), cursor: Some(cursor.to_string()) }
}

/// JSON would change some values in silence, such as an infinite float. Such a row is shown as it is stored.
fn as_line(row: &dyn AnyRow) -> io::Result<String> {
    let table = serde_json::to_string(row.table())?;
    let key = row.key_as_json().ok();
    if let (Some(key), Ok(value)) = (&key, row.value_as_json()) {
        return Ok(format!(r#"{{"table":{table},"key":{key},"value":{}}}"#, String::from_utf8_lossy(&value)));
    }

    let key = key.map(|key| format!(r#""key":{key},"#)).unwrap_or_default();
    let stored = BASE64_STANDARD.encode(row.encode(Ambiguity::Refused)?.content.bytes);
    Ok(format!(r#"{{"table":{table},{key}"cbor":"{stored}"}}"#))
}

struct Dump<'a>(PrintRow<'a>);

impl SnapshotSink for Dump<'_> {
    fn set_in_force(&mut self, _: InForce) -> io::Result<()> {
        Ok(())
    }

    fn add_row(&mut self, row: &dyn AnyRow) -> io::Result<()> {
        (self.0)(&as_line(row)?)
    }

    fn add_events(
        &mut self,
        _: EventLog,
        _: &mut dyn Iterator<Item = io::Result<EventRow>>,
    ) -> io::Result<()> {
        Ok(())
    }
}

impl From<io::Error> for QueryError {
    fn from(error: io::Error) -> Self {
        Self::Local(error)
    }
}

impl From<Error> for QueryError {
    fn from(error: Error) -> Self {
        error.into_rejection().map_or_else(Self::Local, |cause| Self::Invalid(cause.to_string()))
    }
}
