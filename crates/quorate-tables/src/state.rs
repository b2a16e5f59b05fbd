//! Implements the node's traits for a [`TableMachine`]: [`DiskStateMachine`] for one group, and [`StorageEngine`] for a fleet.

use std::any::TypeId;
use std::fmt;
use std::hash::Hash as _;
use std::io::{self, Read, Write};
use std::path::Path;
use std::sync::Arc;

use quorate_codec::Digest;
use quorate_host::Host;
use quorate_node::fleet::{GroupId, Slot, StorageEngine};
use quorate_node::{Batch, DiskStateMachine, Failed, Feed, Format, NoSpaceYet, Time};
use xxhash_rust::xxh3::{Xxh3Default, xxh3_64_with_seed};

use crate::database::{Database, Section, SlotView};
use crate::error::wrong_program;
use crate::read_errors::{FirstError, ReadFailures};
use crate::row::AnyRow;
use crate::table::Schema;
use crate::types::RowTypes;
use crate::{Loader, PAGE_BYTES_MAX, TRANSACTION_BYTES_MAX, TableMachine, Transaction, View, snapshot};

/// Size of the rows of a snapshot that are stored together, in bytes.
const LOAD_BYTES: usize = 1 << 20;

/// The tables of a [`TableMachine`] on one member. A node has the type `Node<Disk<Tables<M>>>`, and a fleet `Fleet<Disk<Tables<M>>>`.
pub struct Tables<M: TableMachine> {
    database: Database,
    types: Arc<RowTypes>,
    schema: Schema,
    slot: Slot,
    group: GroupId,
    feed: Feed<M::Event>,
    failures: ReadFailures,
}

impl<M: TableMachine> Tables<M> {
    /// Opens the tables in a folder, or creates them. Pass this function to `start_on_disk` of a node or a fleet, or to `on_disk` of a
    /// service or a test program.
    ///
    /// # Errors
    ///
    /// If this program would lose a field, a table or the meaning of a key, with its name. Also errors of the disk.
    pub fn open(folder: &Path) -> Result<Self, Failed> {
        let schema = Schema::new(M::TABLES)?;
        let database = Database::open(folder)?;
        let types = Arc::new(RowTypes::open(folder, &database, schema, program_id::<M>())?);
        Ok(Self {
            database,
            types,
            schema,
            slot: 0,
            group: 0,
            feed: Feed::default(),
            failures: ReadFailures::default(),
        })
    }

    /// The tables as they are now, within a read of a node or a group. For a view that outlasts the read, pass
    /// [`Disk::take_view`](quorate_node::Disk::take_view) to that read, and use its result through
    /// [`StateView::query`](quorate_node::disk::StateView::query).
    pub fn view(&self) -> View {
        View {
            stored: self.database.view(self.slot),
            schema: self.schema,
            group: self.group,
            page_bytes_max: PAGE_BYTES_MAX,
            first_error: FirstError::new(self.failures.clone()),
        }
    }

    /// The events of [`Transaction::emit`], for `subscribe` of a node or a group, and for `feed` of a service.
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
        let mut rows = self.database.view(slot);
        let mut bytes = 0;
        let mut add = |row: &dyn AnyRow| {
            let encoded = row.encode()?;
            self.types.note(row, &encoded.content);
            bytes += encoded.name.len() + encoded.content.bytes.len();
            rows.set(Section::Data, &encoded.name, Some(encoded.content.bytes))?;

            if bytes >= LOAD_BYTES {
                self.load(rows.clone())?;
                rows = self.database.view(slot);
                bytes = 0;
            }
            Ok(())
        };
        fill(&mut Loader { schema: self.schema, add: &mut add })?;

        for (name, value) in raft_metadata {
            rows.set(Section::RaftMetadata, &name, Some(value))?;
        }
        Ok(self.load(rows)?)
    }

    fn run_command(&self, tx: &mut Transaction<M>, command: M::Command) -> io::Result<M::Response> {
        Ok(tx
            .atomically(&self.feed, TRANSACTION_BYTES_MAX, |tx| M::apply(tx, command))?
            .unwrap_or_else(M::rejected))
    }

    /// No caller would learn of a rejection, and the timer would stay due, and block all later ones. So there is no limit for the size,
    /// and any other rejection is an error of the program.
    fn run_timers(&self, tx: &mut Transaction<M>) -> io::Result<()> {
        tx.atomically(&self.feed, usize::MAX, M::wake)?.map_err(|cause| {
            wrong_program(format!(
                "a timer has failed: {cause}. Correct `TableMachine::wake`, and start the node again"
            ))
        })
    }

    fn load(&self, rows: SlotView) -> io::Result<()> {
        self.types.store()?;
        self.database.load(rows)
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
    const COMMAND_VERSION: u32 = M::COMMAND_VERSION;
    const USES_TIME: bool = M::USES_TIME;
    const WAKE_VERSION: u32 = M::WAKE_VERSION;
    const HAS_DIGEST: bool = true;
    const USES_HOST_FILES: bool = true;

    fn apply(&self, batch: Batch<'_, Self>) -> Result<(), Failed> {
        let mut tx = Transaction::new(self.view(), self.types.clone());
        let raft_metadata = batch.run_steps(|index, now, command| {
            tx.index = index;
            tx.now = now;
            Ok(match command {
                Some(command) => Some(self.run_command(&mut tx, command)?),
                None => self.run_timers(&mut tx).map(|()| None)?,
            })
        })?;
        if !M::USES_TIME && matches!(M::next_wake(&tx), Ok(Some(_))) {
            return Err(wrong_program(
                "a timer would never run; set `TableMachine::USES_TIME` to true".to_owned(),
            )
            .into());
        }

        let mut rows = tx.view.stored;
        for (name, value) in raft_metadata {
            rows.set(Section::RaftMetadata, &name, value)?;
        }
        self.types.store()?;
        Ok(self.database.commit(rows)?)
    }

    fn next_wake(&self) -> Result<Option<Time>, Failed> {
        let view = self.view();
        Ok(view.first_error.or(M::next_wake(&view)).map_err(io::Error::from)?)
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
        self.load_slot(self.slot, Vec::new(), |tables| snapshot::read::<M>(input, tables))
    }

    /// Covers the decoded rows. The stored bytes depend on the program that wrote each row, and on the order of its hash maps.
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
        M::needs_time(command)
    }

    fn requested(command: &M::Command) -> Option<&M::Command> {
        M::requested(command)
    }
}

impl<M: TableMachine> StorageEngine for Tables<M> {
    type State = Self;

    fn state(&self, slot: Slot, group: GroupId) -> Self {
        Self {
            database: self.database.clone(),
            types: self.types.clone(),
            schema: self.schema,
            slot,
            group,
            feed: Feed::default(),
            failures: ReadFailures::default(),
        }
    }

    fn slots(&self) -> Result<Vec<Slot>, Failed> {
        Ok(self.database.slots()?)
    }

    fn bytes(&self, slot: Slot) -> Result<u64, Failed> {
        Ok(self.database.bytes(slot)?)
    }

    fn destroy(&self, slot: Slot) -> Result<(), Failed> {
        Ok(self.database.destroy(slot)?)
    }

    fn sync(&self) -> Result<(), Failed> {
        match self.database.sync() {
            Err(error) if error.kind() == io::ErrorKind::StorageFull => return Err(NoSpaceYet.into()),
            synced => synced?,
        }
        Ok(self.types.restore()?)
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
