//! Implements the node's traits for a [`TableMachine`]: [`DiskStateMachine`] for one group, and [`StorageEngine`] for a fleet.

#[cfg(test)]
mod tests;

use std::any::TypeId;
use std::fmt;
use std::hash::Hash as _;
use std::io::{self, Read, Write};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use quorate_codec::Digest;
use quorate_host::Host;
use quorate_node::disk::{
    AppliedEntry, CheckProgress, Migration, MigrationStep, PrintRow, RaftMetadataChanges, TableQuery,
    TableResult,
};
use quorate_node::fleet::{GroupId, Slot, StorageEngine};
use quorate_node::{Batch, DiskStateMachine, Failed, Feed, Format, NoSpaceYet, Time};
use xxhash_rust::xxh3::{Xxh3Default, xxh3_64_with_seed};

use crate::database::{Database, Section};
use crate::error::wrong_program;
use crate::events::{self, EventLog};
use crate::key::NameRange;
use crate::operators::{self, QueryError};
use crate::read_errors::{FirstError, ReadFailures};
use crate::row_check::RowCheck;
use crate::slot_loader::SlotLoader;
use crate::table::Schema;
use crate::upkeep::in_force::Phase;
use crate::upkeep::migration;
use crate::{Error, Loader, PAGE_BYTES_MAX, Retention, TableMachine, Transaction, View, snapshot};

type ApplyEntry<'a, M> = &'a mut dyn FnMut(
    AppliedEntry,
    Option<<M as TableMachine>::Command>,
) -> Result<Option<<M as TableMachine>::Response>, Failed>;

/// The tables of a [`TableMachine`] on one member. A node has the type `Node<Disk<Tables<M>>>`, and a fleet `Fleet<Disk<Tables<M>>>`.
pub struct Tables<M: TableMachine> {
    database: Database,
    check: Arc<RowCheck>,
    schema: Schema,
    slot: Slot,
    group: GroupId,
    feed: Feed<M::Event>,
    /// False while this state is known to have applied no command.
    has_history: AtomicBool,
    failures: ReadFailures,
}

impl<M: TableMachine> Tables<M> {
    /// Opens the tables in a folder, or creates them. Pass this function to `start_on_disk` of a node or a fleet, or to `on_disk` of a
    /// service or a test program.
    ///
    /// # Errors
    ///
    /// If this program would lose a field, a table, an index or the meaning of a key, with its name. Also errors of the disk.
    ///
    /// A changed program is checked against all rows before its first write. This function checks only the first 256 KiB. A node checks the
    /// rest during its start, which then fails with the same error.
    pub fn open(folder: &Path) -> Result<Self, Failed> {
        const {
            assert!(
                M::SCHEMA_VERSION == 0 || M::SCHEMA_VERSION > M::COMMAND_VERSION,
                "`TableMachine::SCHEMA_VERSION` must be greater than `COMMAND_VERSION`"
            );
            assert!(
                M::USES_TIME || !Self::EVENTS_NEED_TIME,
                "`Retention::Time` needs `TableMachine::USES_TIME`"
            );
        }
        let schema = Schema::of::<M>()?;
        let database = Database::open(folder)?;
        let check = RowCheck::new(folder, &database, schema, program_id::<M>())?;
        check.step()?;
        Ok(Self::in_slot(database, Arc::new(check), schema, 0, 0))
    }

    /// The tables as they are now, within a read of a node or a group. For a view that outlasts the read, pass
    /// [`Disk::take_view`](quorate_node::Disk::take_view) to that read, and use its result through
    /// [`StateView::query`](quorate_node::disk::StateView::query).
    pub fn view(&self) -> View {
        self.view_of(self.slot)
    }

    /// The events of [`Transaction::emit`], for `subscribe` of a node or a group, and for `feed` of a service. A subscriber can continue
    /// on any member, also after restarts, while its events are [kept](TableMachine::KEEP_EVENTS).
    pub fn feed(&self) -> &Feed<M::Event> {
        &self.feed
    }

    /// Fills an empty slot, to take over the folder of another [`StorageEngine`] before the fleet uses it. `raft_metadata` is what that
    /// engine's state returns from `notes`. Call `sync` afterwards. The example `sharded-kv` shows such a conversion.
    ///
    /// # Errors
    ///
    /// Those of `fill` and of the disk. The slot may then hold some of the rows.
    #[doc(hidden)]
    pub fn load_slot(
        &self,
        slot: Slot,
        raft_metadata: Vec<(Vec<u8>, Vec<u8>)>,
        fill: impl FnOnce(&mut Loader<'_>) -> Result<(), Failed>,
    ) -> Result<(), Failed> {
        self.check.finish()?;
        let mut loader = SlotLoader::new(self.database.clone(), slot, self.view_of(slot))?;
        fill(&mut Loader { schema: self.schema, sink: &mut loader })?;
        Ok(loader.finish(raft_metadata)?)
    }

    /// Without the time of each command, an event would get that of an earlier command, and be dropped too early.
    const EVENTS_NEED_TIME: bool = matches!(M::KEEP_EVENTS, Retention::Time(_));

    fn in_slot(database: Database, check: Arc<RowCheck>, schema: Schema, slot: Slot, group: GroupId) -> Self {
        let archive = database.clone();
        Self {
            feed: Feed::with_archive(move |after, last| events::read(&archive.view(slot), after, last)),
            has_history: database.contains(slot).into(),
            database,
            check,
            schema,
            slot,
            group,
            failures: ReadFailures::default(),
        }
    }

    /// Commits the entries that `run` applies, and the Raft metadata that it returns.
    fn transact(
        &self,
        run: impl FnOnce(ApplyEntry<'_, M>) -> Result<RaftMetadataChanges, Failed>,
    ) -> Result<(), Failed> {
        self.check.finish()?;
        let mut tx = Transaction::<M>::new(self.view())?;
        let raft_metadata = run(&mut |entry, command| {
            let has_history = self.has_history.swap(true, Ordering::Relaxed);
            Ok(tx.apply(entry, command, &self.feed, has_history)?)
        })?;
        if !M::USES_TIME && matches!(M::next_wake(&tx), Ok(Some(_))) {
            return Err(wrong_program(
                "a timer would never run; set `TableMachine::USES_TIME` to true".to_owned(),
            )
            .into());
        }

        let mut rows = tx.finish()?;
        for (name, value) in raft_metadata {
            rows.set(Section::RaftMetadata, &name, value)?;
        }
        Ok(self.database.commit(rows)?)
    }

    fn view_of(&self, slot: Slot) -> View {
        View {
            stored: self.database.view(slot),
            schema: self.schema,
            in_force: OnceLock::new(),
            group: self.group,
            page_bytes_max: PAGE_BYTES_MAX,
            first_error: FirstError::new(self.failures.clone()),
        }
    }
}

/// Is equal only for programs in which the tables have the same types.
fn program_id<M: TableMachine>() -> u64 {
    let mut hash = Xxh3Default::new();
    (Host::default().build_id(), TypeId::of::<M>()).hash(&mut hash);
    hash.digest()
}

impl<M: TableMachine> DiskStateMachine for Tables<M> {
    type Command = M::Command;
    type Response = M::Response;
    type View = View;

    const FORMAT: Format = M::FORMAT;
    const BY_POSITION: bool = M::BY_POSITION;
    const COMMAND_VERSION: u32 = if M::SCHEMA_VERSION > 0 { M::SCHEMA_VERSION } else { M::COMMAND_VERSION };
    const SCHEMA_VERSION: Option<u32> = Some(M::SCHEMA_VERSION);
    const USES_TIME: bool = M::USES_TIME;
    const WAKE_VERSION: u32 = M::WAKE_VERSION;
    const HAS_DIGEST: bool = true;
    const USES_HOST_FILES: bool = true;

    fn apply(&self, batch: Batch<'_, Self>) -> Result<(), Failed> {
        self.transact(|apply| batch.run_steps(apply))
    }

    fn next_wake(&self) -> Result<Option<Time>, Failed> {
        let view = self.view();
        Ok(view.first_error.or(M::next_wake(&view)).map_err(Error::of_timer)?)
    }

    fn schema_digest(version: u32) -> Option<u32> {
        Some(Schema::unchecked::<M>().digest(version))
    }

    fn check_rows(&self) -> Result<Option<CheckProgress>, Failed> {
        Ok(self.check.step()?)
    }

    fn migration(&self) -> Result<Option<Migration>, Failed> {
        if M::SCHEMA_VERSION == 0 {
            return Ok(None);
        }
        Ok(migration::unfinished(&self.view()).map_err(io::Error::from)?)
    }

    fn migration_step(&self) -> Result<MigrationStep, Failed> {
        Ok(migration::next_step(&self.view()).map_err(io::Error::from)?)
    }

    fn read_tables(&self, query: TableQuery) -> TableResult {
        match operators::answer(&self.view(), query) {
            Ok(answer) => Ok(Ok(answer)),
            Err(QueryError::Invalid(cause)) => Ok(Err(cause)),
            Err(QueryError::Local(error)) => Err(error),
        }
    }

    fn dump_tables(snapshot: &mut dyn Read, print: PrintRow<'_>) -> Result<(), Failed> {
        operators::dump::<M>(snapshot, print)
    }

    fn notes(&self) -> Result<Vec<(Vec<u8>, Vec<u8>)>, Failed> {
        let mut rows = Vec::new();
        for row in self.database.view(self.slot).range(Section::RaftMetadata, &[], None) {
            let row = row?;
            rows.push((row.key.to_vec(), row.value.to_vec()));
        }
        Ok(rows)
    }

    fn sync(&self) -> Result<(), Failed> {
        StorageEngine::sync(self)
    }

    fn view(&self) -> Result<View, Failed> {
        Ok(self.view())
    }

    fn guard_read<T>(&self, read: impl FnOnce() -> T) -> Result<T, String> {
        self.failures.guard(read)
    }

    fn write_snapshot(view: &View, out: &mut dyn Write) -> Result<(), Failed> {
        Ok(snapshot::write(view, out)?)
    }

    fn read_snapshot(&self, input: &mut dyn Read) -> Result<(), Failed> {
        self.has_history.store(true, Ordering::Relaxed);
        self.load_slot(self.slot, Vec::new(), |tables| snapshot::read::<M>(input, tables))
    }

    /// Drops the events. A subscriber of the old cluster may have seen later ones, and must read the state again.
    fn restored(&self, index: u64) -> Result<(), Failed> {
        self.check.finish()?;
        let mut rows = self.database.view(self.slot);
        let Some(mut log) = EventLog::read(&rows)? else { return Ok(()) };
        while log.drop_some(&mut rows)? {
            log.write(&mut rows)?;
            self.database.commit(rows)?;
            rows = self.database.view(self.slot);
        }
        EventLog::after(index).write(&mut rows)?;
        Ok(self.database.commit(rows)?)
    }

    /// Covers the decoded rows, and their indexes. The stored bytes depend on the program that wrote each row, and on the order of its hash maps.
    fn digest(
        view: &View,
        check_wanted: &mut dyn FnMut() -> io::Result<()>,
    ) -> Result<(Digest, Option<u64>), Failed> {
        // Two programs compare their digests only if `fields` is equal. So it also covers the settings that change `values`.
        let mut fields = xxh3_64_with_seed(b"tables", 0);
        for path in view.schema.tables().flat_map(|table| table.dropped) {
            fields = xxh3_64_with_seed(path.as_bytes(), fields);
        }

        let mut values = 0_u64;
        let mut order = 0_u64;
        for stored in view.all_rows() {
            check_wanted()?;
            let stored = stored?;
            let (digest, in_order) = view.schema.decode(&stored.key, &stored.value)?.digest(M::IS_ORDERED)?;
            values = values.wrapping_add(xxh3_64_with_seed(&stored.key, digest.values));
            fields = fields.wrapping_add(digest.fields);
            order = order.wrapping_add(xxh3_64_with_seed(&stored.key, in_order));
        }

        let in_force = view.in_force().map_err(io::Error::from)?;
        values = values.wrapping_add(in_force.digest()?);
        // What is left of a removed index depends on whether the state was read from a snapshot.
        for active in in_force.upkeep.iter().filter(|active| !matches!(active.phase, Phase::Clearing(_))) {
            let names = NameRange::of_table(active.declared.name);
            for entry in view.stored.range(Section::Indexes, &names.start, names.end.as_deref()) {
                check_wanted()?;
                let entry = entry?;
                values =
                    values.wrapping_add(xxh3_64_with_seed(&entry.key, xxh3_64_with_seed(&entry.value, 0)));
            }
        }
        Ok((Digest { values, fields }, M::IS_ORDERED.then_some(order)))
    }

    fn compared_version() -> u64 {
        program_id::<M>()
    }

    fn spare_bytes(&self) -> u64 {
        self.database.spare_bytes()
    }

    fn damage(&self) -> Option<String> {
        self.database.damage(self.slot)
    }

    fn frees_space(command: &M::Command) -> bool {
        M::frees_space(command)
    }

    fn command_version(command: &M::Command) -> u32 {
        M::command_version(command)
    }

    fn needs_time(command: &M::Command) -> bool {
        M::needs_time(command) || Self::EVENTS_NEED_TIME
    }

    fn requested(command: &M::Command) -> Option<&M::Command> {
        M::requested(command)
    }
}

impl<M: TableMachine> StorageEngine for Tables<M> {
    type State = Self;

    fn state(&self, slot: Slot, group: GroupId) -> Self {
        Self::in_slot(self.database.clone(), self.check.clone(), self.schema, slot, group)
    }

    fn slots(&self) -> Result<Vec<Slot>, Failed> {
        Ok(self.database.slots()?)
    }

    fn bytes(&self, slot: Slot) -> Result<u64, Failed> {
        Ok(self.database.bytes(slot)?)
    }

    fn destroy(&self, slot: Slot) -> Result<(), Failed> {
        // A slot without a marker is destroyed at a start, and made again from the log. A program that would lose its rows must not do that.
        self.check.finish()?;
        Ok(self.database.destroy(slot)?)
    }

    fn sync(&self) -> Result<(), Failed> {
        match self.database.sync() {
            Err(error) if error.kind() == io::ErrorKind::StorageFull => Err(NoSpaceYet.into()),
            synced => Ok(synced?),
        }
    }

    fn spare_bytes(&self) -> u64 {
        self.database.spare_bytes()
    }
}

impl<M: TableMachine> fmt::Debug for Tables<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Tables").field("group", &self.group).finish_non_exhaustive()
    }
}
