//! Keeps programs with different command types from reading one log differently.
//!
//! A start [checks](ProgramCommands::check) the program against the [record](TypeRecord) in the data directory. While the node runs,
//! [`CommandTypes`] notes the first use of each added variant, so that the older program can come back until then and no longer. It also
//! tells which member cannot read a command. `cluster/type_exchange.rs` brings the records of the other members. A fleet has one record
//! for all its groups.

pub(crate) mod record;

use std::collections::BTreeSet;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use quorate::rt::nonpoison::Mutex;
use quorate::watch;

use self::record::{CommandType, RecordSource, TypeRecord, TypeUsage};
use crate::api::error::{StartError, StopReason};
use crate::api::member::NodeId;
use crate::state::command::{Format, LogCommand};
use crate::state::schema::compare::{DifferenceKind, compare};
use crate::state::schema::scan::{CommandDecoder, Scanner};
use crate::state::schema::{Element, Schema};
use crate::state::state_machine::StateMachine;

/// The command type of this program.
#[derive(Clone)]
pub(crate) struct ProgramCommands {
    description: CommandType,
    format: Format,
    decoder: CommandDecoder,
    /// See [`Builder::accept_command_type`](crate::Builder::accept_command_type).
    accepted: Option<String>,
}

/// The record of a running node.
pub(crate) struct CommandTypes {
    program: ProgramCommands,
    /// Whether the node had no data at its start.
    was_empty: bool,
    current: Mutex<(TypeRecord, Arc<Scanners>)>,
    /// Notified of each change. Its value counts those that the other members must hear of.
    revision: watch::Sender<u64>,
    /// Whether the program was compared with those of the members, or needs no comparison. Nothing is stored until then.
    is_checked: watch::Sender<bool>,
    /// Whether a member has answered in this run, or the wait for that is over.
    has_contact: watch::Sender<bool>,
    /// Whether the program is new to the directory, and no member was heard yet. The check may end while all others are down.
    awaits_first_peer: AtomicBool,
    is_refused: AtomicBool,
    /// Whether the usage has grown since the last attempt to store it.
    has_new_usage: AtomicBool,
    started: Mutex<BTreeSet<NodeId>>,
    stored: Mutex<Option<TypeRecord>>,
    write: Box<dyn Fn(&TypeRecord) -> io::Result<()> + Send + Sync>,
}

/// What commands are scanned for. It is derived from the record.
struct Scanners {
    applied_version: u32,
    /// For each format, the elements that no command has used.
    unused: [Option<Scanner>; 2],
    members: Vec<MemberScanners>,
}

/// For each format, the elements that a member cannot read.
struct MemberScanners {
    id: NodeId,
    version: u32,
    unreadable: [Option<Scanner>; 2],
    has_warned: AtomicBool,
}

impl ProgramCommands {
    pub(crate) fn of<S: StateMachine>(has_groups: bool, accepted: Option<String>) -> Self {
        let schemas = [Format::Postcard, Format::Json].map(Schema::of::<S::Command>);
        let decoder = CommandDecoder::of::<S::Command>();
        let state = Vec::new();
        let responses = (S::FORMAT == Format::Postcard).then(|| Schema::of::<S::Response>(S::FORMAT));
        let description = CommandType { version: S::COMMAND_VERSION, has_groups, schemas, responses, state };
        Self { description, format: S::FORMAT, decoder, accepted }
    }

    /// Checks this program against the record in a data directory, and returns that record. Changes nothing. Blocks.
    pub(crate) fn check(&self, dir: &Path) -> Result<Option<TypeRecord>, StartError> {
        let stored = TypeRecord::read(dir)?;
        if let Some(stored) = stored.as_ref().filter(|stored| self.is_comparable(stored)) {
            self.usage_of(stored, RecordSource::OwnDirectory)?;
        }
        Ok(stored)
    }

    /// The record for a state from a backup. No log comes with it, so only a program that is older than the state is refused.
    pub(crate) fn restored(&self, backup: &TypeRecord) -> Result<TypeRecord, String> {
        let (mut usage, refusal) = backup.translate(&self.description, RecordSource::Backup);
        if usage.assumed.is_empty() {
            usage.assumed.extend(self.elements());
        }
        refusal.map_or_else(
            || Ok(TypeRecord { program: self.description.clone(), usage, ..backup.clone() }),
            Err,
        )
    }

    /// Whether both are fleets, or both are not. That mistake has errors of its own.
    pub(crate) fn is_comparable(&self, record: &TypeRecord) -> bool {
        record.program.has_groups == self.description.has_groups
    }

    /// Refuses the directory of the other kind of program, if that is known to have used it. A cluster without data may change its kind.
    pub(crate) fn check_kind(&self, other: &TypeRecord, has_groups_folder: bool) -> Result<(), StartError> {
        let is_used = !other.usage.applied.is_empty() || other.program.has_groups && has_groups_folder;
        if is_used { Err(self.other_kind()) } else { Ok(()) }
    }

    pub(crate) fn other_kind(&self) -> StartError {
        let cause = match self.description.has_groups {
            true => {
                "it is the data of a single group; take a backup with its program, start the fleet with new directories, and \
                 call `Fleet::import`"
            }
            false => "it is the data of a fleet; start the program with many groups",
        };
        StartError::Storage { cause: cause.to_owned() }
    }

    fn usage_of(&self, record: &TypeRecord, source: RecordSource) -> Result<TypeUsage, StopReason> {
        let (mut usage, refusal) = record.translate(&self.description, source);
        let Some(cause) = refusal else { return Ok(usage) };
        // The code names both types, so an option that is left in a configuration does not accept the next mistake.
        let code = format!(
            "{:08x}",
            crc32c::crc32c(&serde_json::to_vec(&[&record.program, &self.description]).unwrap_or_default())
        );
        if !self.accepted.iter().flat_map(|codes| codes.split(',')).any(|accepted| accepted == code) {
            let member = (source != RecordSource::OwnDirectory).then_some(record.node);
            return Err(StopReason::IncompatibleCommands { member, cause, code });
        }
        tracing::warn!(cause, "accepting a command type that would be refused");
        usage.assumed.extend(self.elements());
        Ok(usage)
    }

    /// All elements that this program can write.
    fn elements(&self) -> Vec<Element> {
        in_format(&self.description.schemas, self.format).elements()
    }

    fn scan(&self, scanners: &[Option<Scanner>; 2], command: &LogCommand) -> Vec<Element> {
        let Some(format) = command.format.released() else { return Vec::new() };
        let schema = in_format(&self.description.schemas, format);
        let scan =
            |scanner: &Scanner| Some(scanner.scan(schema, command.application_payload()?, self.decoder));
        in_format(scanners, format).as_ref().and_then(scan).unwrap_or_default()
    }
}

impl CommandTypes {
    pub(crate) fn new(
        program: ProgramCommands,
        stored: Option<TypeRecord>,
        (node, incarnation): (NodeId, u64),
        was_empty: bool,
        write: impl Fn(&TypeRecord) -> io::Result<()> + Send + Sync + 'static,
    ) -> Result<Self, StopReason> {
        let (usage, members) = Default::default();
        let mut record =
            TypeRecord { node, incarnation, program: program.description.clone(), usage, members };
        if let Some(stored) = &stored {
            record.usage = program.usage_of(stored, RecordSource::OwnDirectory)?;
            record.learn_members(stored, |id| id == stored.node);
        }
        let scanners = Scanners::of(&record);
        let is_known = stored.as_ref().is_some_and(|stored| stored.program == record.program);
        Ok(Self {
            is_checked: watch::Sender::new(is_known),
            program,
            was_empty,
            current: Mutex::new((record, scanners)),
            revision: watch::Sender::new(0),
            has_contact: watch::Sender::new(false),
            awaits_first_peer: AtomicBool::new(!is_known),
            is_refused: false.into(),
            has_new_usage: false.into(),
            started: Mutex::default(),
            stored: Mutex::new(stored),
            write: Box::new(write),
        })
    }

    pub(crate) fn has_groups(&self) -> bool {
        self.program.description.has_groups
    }

    /// Notes that a member has started, perhaps with another program, so that it is asked for its record again.
    pub(crate) fn note_start(&self, member: NodeId) {
        self.started.lock().insert(member);
        self.revision.send_modify(|_| ());
    }

    /// The members that have started since the last call.
    pub(crate) fn take_started(&self) -> BTreeSet<NodeId> {
        std::mem::take(&mut self.started.lock())
    }

    /// Notes what a committed command uses.
    pub(crate) fn note(&self, command: &LogCommand) {
        let scanners = self.current.lock().1.clone();
        let used = self.program.scan(&scanners.unused, command);
        let version = command.version.min(self.program.description.version);
        if version > scanners.applied_version || !used.is_empty() {
            self.change(|record| {
                record.usage.version = record.usage.version.max(version);
                record.usage.applied.extend(used);
            });
        }
    }

    /// A member that is known not to read a command, and its command version.
    pub(crate) fn unable_member(
        &self,
        command: &LogCommand,
        is_member: impl Fn(NodeId) -> bool,
    ) -> Option<(NodeId, u32)> {
        let scanners = self.current.lock().1.clone();
        scanners.members.iter().find_map(|member| {
            let element =
                self.program.scan(&member.unreadable, command).pop().filter(|_| is_member(member.id))?;
            if !member.has_warned.swap(true, Ordering::Relaxed) {
                tracing::warn!(
                    member = member.id,
                    name = element.name(),
                    "rejecting commands with a variant or field that a member does not know"
                );
            }
            Some((member.id, member.version))
        })
    }

    /// The record for other members; `None` while this node has only its own program to go by.
    pub(crate) fn report(&self) -> Option<TypeRecord> {
        Some(self.current.lock().0.clone()).filter(|record| !record.usage.assumed.is_empty())
    }

    /// Takes in the record of a member. Its usage counts here too, because its snapshot may arrive at any time.
    pub(crate) fn hear(
        &self,
        theirs: &TypeRecord,
        is_removed: impl Fn(NodeId) -> bool,
    ) -> Result<(), StopReason> {
        if !self.program.is_comparable(theirs) {
            return Ok(());
        }
        let is_upgraded = self.awaits_first_peer.swap(false, Ordering::SeqCst) || !self.is_checked();
        let source = match (self.current.lock().0.usage.assumed.is_empty(), self.was_empty) {
            (true, true) => RecordSource::PeerOfEmpty,
            (true, false) => RecordSource::PeerOfUnrecorded,
            (false, _) if is_upgraded => RecordSource::PeerOfUpgraded,
            (false, _) => RecordSource::Peer,
        };
        let usage = self.program.usage_of(theirs, source);
        let usage = usage.inspect_err(|_| self.is_refused.store(true, Ordering::SeqCst))?;
        self.change(|record| {
            record.usage.version = record.usage.version.max(usage.version);
            record.usage.applied.extend(usage.applied);
            if record.usage.assumed.is_empty() {
                record.usage.assumed = usage.assumed;
            }
            record.learn_members(theirs, is_removed);
        });
        if self.was_empty {
            self.finish_check();
        }
        Ok(())
    }

    pub(crate) fn is_checked(&self) -> bool {
        *self.is_checked.borrow()
    }

    /// Ends the comparison with the members. If none has a record, this program is the first one.
    pub(crate) fn finish_check(&self) {
        if self.is_checked() || self.is_refused.load(Ordering::SeqCst) {
            return;
        }
        self.change(|record| {
            if record.usage.assumed.is_empty() {
                record.usage.assumed.extend(self.program.elements());
            }
        });
        self.is_checked.send_replace(true);
        self.revision.send_modify(|_| ());
    }

    /// Waits for the end of the comparison. Never returns if the program is refused.
    pub(crate) async fn wait_checked(&self) {
        let mut is_checked = self.is_checked.subscribe();
        drop(is_checked.wait_for(|is_checked| *is_checked).await);
    }

    /// Whether entries and snapshots need not wait for the record of a member.
    pub(crate) fn admits_entries(&self) -> bool {
        self.is_checked() && *self.has_contact.borrow()
    }

    pub(crate) fn note_contact(&self) {
        if !self.is_refused.load(Ordering::SeqCst) {
            self.has_contact.send_replace(true);
        }
    }

    /// Never returns if the program is refused.
    pub(crate) async fn wait_contact(&self) {
        let mut has_contact = self.has_contact.subscribe();
        drop(has_contact.wait_for(|has_contact| *has_contact).await);
    }

    pub(crate) fn revision(&self) -> watch::Receiver<u64> {
        self.revision.subscribe()
    }

    /// Stores the record if it has changed. Blocks.
    pub(crate) fn store(&self) -> io::Result<()> {
        let mut stored = self.stored.lock();
        if !self.is_checked() {
            return Ok(());
        }
        let record = self.current.lock().0.clone();
        // A restart of a member with the same program is not worth a write.
        let is_stored = stored.as_ref().is_some_and(|stored| {
            (&stored.program, &stored.usage) == (&record.program, &record.usage)
                && stored.members.keys().eq(record.members.keys())
                && stored.other_programs().eq(record.other_programs())
        });
        let written = if is_stored { Ok(()) } else { (self.write)(&record) };
        let current = self.current.lock();
        self.has_new_usage.store(current.0.usage != record.usage, Ordering::SeqCst);
        written.map(|()| *stored = Some(record))
    }

    pub(crate) fn has_new_usage(&self) -> bool {
        self.has_new_usage.load(Ordering::SeqCst)
    }

    /// Stores new usage before a state that contains it becomes durable. Until then, a restart notes it again from the log. Blocks.
    pub(crate) fn store_usage(&self) {
        if self.has_new_usage() {
            // A full disk must not stop commands that free space. The background task reports the error, and tries again.
            drop(self.store());
        }
    }

    fn change(&self, change: impl FnOnce(&mut TypeRecord)) {
        let (record, scanners) = &mut *self.current.lock();
        let before = record.clone();
        change(record);
        self.has_new_usage.fetch_or(record.usage != before.usage, Ordering::SeqCst);
        if record.usage != before.usage || record.other_programs().ne(before.other_programs()) {
            *scanners = Scanners::of(record);
            self.revision.send_modify(|revision| *revision += 1);
        } else if record.members.keys().ne(before.members.keys()) {
            self.revision.send_modify(|_| ());
        }
    }
}

impl Scanners {
    fn of(record: &TypeRecord) -> Arc<Self> {
        let (own, usage) = (record.program.schemas.each_ref(), &record.usage);
        let unused = own.map(|schema| {
            // The first record assumes all elements, so the replay of the log before it needs no scan.
            let is_unused = |element: &Element| !usage.assumed.is_empty() && !usage.contains(element);
            Scanner::new(
                schema,
                schema.elements().into_iter().filter(is_unused).map(|element| (element, false)).collect(),
            )
        });
        let members = record.other_programs().map(|(id, program)| {
            let unreadable = own.map(|schema| {
                let mut differences = compare(schema, in_format(&program.schemas, schema.format)).differences;
                // A member that lacks an applied element is refused itself, and must not block the cluster.
                // Nor may one member block all commands of a format that is in use.
                differences.retain(|difference| {
                    difference.kind != DifferenceKind::Narrowed
                        && (difference.element != schema.root() || !usage.contains(&difference.element))
                        && (difference.is_partial || !usage.applied.contains(&difference.element))
                });
                let wanted = differences
                    .into_iter()
                    .map(|difference| (difference.element, difference.kind != DifferenceKind::Ignored));
                Scanner::new(schema, wanted.collect())
            });
            MemberScanners { id, version: program.version, unreadable, has_warned: false.into() }
        });
        Arc::new(Self { applied_version: usage.version, unused, members: members.collect() })
    }
}

fn in_format<T>([postcard, json]: &[T; 2], format: Format) -> &T {
    match format {
        Format::Postcard => postcard,
        Format::Json => json,
    }
}
