//! Divides the backup of one group among the groups of a fleet.

use std::collections::BTreeSet;
use std::{fmt, io};

use quorate_codec::Ambiguity;
use quorate_node::Failed;
use quorate_node::fleet::{GroupId, Placement, StreamedImport};

use crate::error::wrong_program;
use crate::events::{EventLog, EventRow};
use crate::row::AnyRow;
use crate::snapshot::SnapshotSink;
use crate::table::Schema;
use crate::upkeep::in_force::InForce;
use crate::{Key, Loader, Table, TableMachine, Tables, snapshot};

/// The table and the key of a row, for [`Tables::divide`].
pub struct RowKey<'a>(&'a dyn AnyRow);

impl RowKey<'_> {
    /// The key, if the row belongs to this table.
    pub fn of<K: Key, V>(&self, table: Table<K, V>) -> Option<&K> {
        if self.0.table() == table.declaration.name { self.0.key().downcast_ref() } else { None }
    }
}

impl fmt::Debug for RowKey<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RowKey").field("table", &self.0.table()).finish_non_exhaustive()
    }
}

impl<M: TableMachine> Tables<M> {
    /// Returns the function for `import_streamed` of a fleet or its service. It reads the backup of a single group once, and gives each
    /// row to the group that `group_of` names. If that is `None`, the import fails, and creates no group.
    ///
    /// The backup may also be one that [`TableMachine::convert`] reads. The importing node needs disk space for two more copies of it.
    pub fn divide(
        placement: Placement,
        group_of: impl Fn(&RowKey<'_>) -> Option<GroupId> + Send + Sync + 'static,
    ) -> impl Fn(&mut StreamedImport) -> Result<(), Failed> + Send + Sync + 'static {
        move |import| {
            let mut backup = import.snapshot();
            Ok(import.add_groups(&placement, |append| {
                let mut snapshots = GroupSnapshots {
                    append,
                    group_of: &group_of,
                    in_force: InForce::default(),
                    begun: BTreeSet::new(),
                };
                snapshot::read::<M>(
                    &mut backup,
                    &mut Loader { schema: Schema::of::<M>()?, sink: &mut snapshots },
                )?;
                if io::copy(&mut backup, &mut io::sink())? > 0 {
                    return Err("`TableMachine::convert` must read the whole snapshot".into());
                }
                Ok(snapshots.finish()?)
            })?)
        }
    }
}

struct GroupSnapshots<'a> {
    append: &'a mut dyn FnMut(GroupId, &[u8]) -> io::Result<()>,
    group_of: &'a dyn Fn(&RowKey<'_>) -> Option<GroupId>,
    in_force: InForce,
    begun: BTreeSet<GroupId>,
}

impl SnapshotSink for GroupSnapshots<'_> {
    fn set_in_force(&mut self, in_force: InForce) -> io::Result<()> {
        self.in_force = in_force.for_part();
        Ok(())
    }

    fn add_row(&mut self, row: &dyn AnyRow) -> io::Result<()> {
        let Some(group) = (self.group_of)(&RowKey(row)) else {
            return Err(wrong_program(format!(
                "a row of the table `{}` has no group; name one in the function for `Tables::divide`",
                row.table()
            )));
        };

        let mut bytes = Vec::new();
        if self.begun.insert(group) {
            snapshot::write_header(&mut bytes, &self.in_force)?;
        }
        let encoded = row.encode(Ambiguity::Refused)?;
        snapshot::write_row(&mut bytes, &encoded.name, &encoded.content.bytes)?;
        (self.append)(group, &bytes)
    }

    /// Leaves them out, because they belong to the log indexes of the old group.
    fn add_events(
        &mut self,
        _: EventLog,
        rows: &mut dyn Iterator<Item = io::Result<EventRow>>,
    ) -> io::Result<()> {
        for row in rows {
            row?;
        }
        Ok(())
    }
}

impl GroupSnapshots<'_> {
    fn finish(self) -> io::Result<()> {
        for group in self.begun {
            (self.append)(group, snapshot::END)?;
        }
        Ok(())
    }
}
