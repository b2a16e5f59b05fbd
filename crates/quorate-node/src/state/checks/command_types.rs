//! Refuses a program or a command early, before a member would stop at an entry or misread it.
//!
//! The [record](TypeRecord) has an [example](example) for each name that commands have used. A program starts only if it reads them all. While
//! the members run different programs, each of them reads each command first (`cluster/readers.rs`). A fleet
//! has one record for all its groups.
//!
//! For entries by name, this protects only availability, because each member decodes them whole. An entry by position cannot show that it
//! is misread. So its example is stored before it is proposed, and a new program compares itself with the members before it takes entries.
//! If no example can be kept, the record is *pinned* to this program, and another one needs the consent of an operator.

pub(crate) mod example;
pub(crate) mod record;
mod released;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

use quorate::rt::nonpoison::Mutex;
use quorate::watch;
use quorate_codec::Name;

use self::example::{Example, Mismatch, Reading, ValueType};
use self::record::{MemberProgram, TypeRecord};
use crate::api::error::{StartError, StopReason};
use crate::api::member::NodeId;
use crate::state::application::command::{ApplyReply, Encoding, LogCommand, SessionReply, decode};
use crate::state::application::digest::program_id;
use crate::state::application::layout;
use crate::state::application::state_machine::StateMachine;
use crate::state::records::idempotency::IdempotencyTable;

/// Maximum size of all examples in JSON, and of one, in bytes. Further names get no example.
const EXAMPLES_BYTES_MAX: usize = 1024 * 1024;
const EXAMPLE_BYTES_MAX: usize = 64 * 1024;
/// Maximum size of the examples that are kept with their defaults too, in bytes.
const COMPLETED_BYTES_MAX: usize = 64 * 1024;
/// Maximum examples for the tags and flattened names of one parent, which may be data.
const OPEN_EXAMPLES_MAX: usize = 256;
/// Size of the table of known signatures.
const SIGNATURES_MAX: usize = 1 << 13;

const REMEDY: &str = "undo the change, or keep the stored name with `serde(rename)`";
/// It is no part of the code of a refusal, so that the codes of 0.1.4 stay valid.
const PLACEHOLDERS: &str =
    "The node has checked an example, whose strings and numbers may be placeholders and no stored values";

/// The types of this program.
#[derive(Clone)]
pub(crate) struct ProgramCommands {
    /// Its first call blocks.
    pub(crate) id: fn() -> u64,
    version: u32,
    is_versioned: bool,
    has_groups: bool,
    command: ValueType,
    response: ValueType,
    /// See [`Builder::accept_command_type`](crate::Builder::accept_command_type).
    accepted: Option<String>,
}

/// The record of a running node.
pub(crate) struct CommandTypes {
    program: ProgramCommands,
    own: MemberProgram,
    known: Mutex<KnownTypes>,
    /// The [signatures](layout::signature) of applied values that need no further example. A collision evicts one.
    signatures: Vec<AtomicU32>,
    /// Copies from the record, which each command reads: the applied version, and whether a member has another program.
    applied_version: AtomicU32,
    is_mixed: AtomicBool,
    has_new_version: AtomicBool,
    /// Notified of each change. Its value counts those that the other members must hear of.
    revision: watch::Sender<u64>,
    /// Whether this program has passed the record of a member, in this run or before. Nothing is stored until then.
    pub(crate) is_compared: watch::Sender<bool>,
    /// The members whose record is to be fetched again: they have started, perhaps with another program, or may be down.
    pub(crate) due: Mutex<BTreeSet<NodeId>>,
    write: Mutex<Box<dyn Fn(&TypeRecord) -> io::Result<()> + Send>>,
}

#[derive(Default)]
struct KnownTypes {
    record: TypeRecord,
    /// The names of the examples, each with whether it was applied.
    names: BTreeMap<u64, bool>,
    example_bytes: usize,
    /// The number of changes, and how many of them are stored.
    changes: u64,
    stored: u64,
}

/// A command with a name that was never applied.
pub(crate) struct FirstUse<'a> {
    types: &'a CommandTypes,
    reading: Reading<'a>,
}

/// The program of a member, and whether it reads an example.
pub(crate) type ProbeAnswer = (MemberProgram, Result<(), String>);

impl ProgramCommands {
    pub(crate) fn of<S: StateMachine>(has_groups: bool, accepted: Option<String>) -> Self {
        let (command, response) = (ValueType::of::<S::Command>(false), ValueType::of::<S::Response>(true));
        // Not the type of the state: one executable may run it in memory on one member, and on disk on another.
        let id = || program_id::<(S::Command, S::Response)>() ^ u64::from(S::COMMAND_VERSION);
        Self {
            id,
            version: S::COMMAND_VERSION,
            is_versioned: S::IS_VERSIONED,
            has_groups,
            command,
            response,
            accepted,
        }
    }

    /// Checks this program against the record in a data directory, and returns what it reads of that record. Changes nothing. Blocks.
    pub(crate) fn check(&self, dir: &Path) -> Result<Option<TypeRecord>, StartError> {
        let mut stored = TypeRecord::read(dir)?;
        if let Some(stored) = stored.as_mut().filter(|stored| self.is_comparable(stored)) {
            self.retain_readable(stored, None, |example, mismatch| mismatch.excludes_program(example))?;
        }
        Ok(stored)
    }

    /// The record for a state from a backup.
    pub(crate) fn restored(&self, mut backup: TypeRecord) -> Result<TypeRecord, StopReason> {
        self.retain_readable(&mut backup, None, |example, _| example.is_applied)?;
        Ok(backup.without_members())
    }

    /// For a tool that reads the data of a stopped node, or a backup. Nothing is stored.
    pub(crate) fn offline(self, record: Option<TypeRecord>) -> Arc<CommandTypes> {
        let record = record.filter(|record| self.is_comparable(record));
        Arc::new(CommandTypes::new(self, record, (0, 0, 0), |_| Ok(())))
    }

    /// Whether both are fleets, or both are not. That mistake has errors of its own.
    pub(crate) fn is_comparable(&self, record: &TypeRecord) -> bool {
        record.has_groups == self.has_groups
    }

    /// Refuses the directory of the other kind of program, if that is known to have used it. A cluster without data may change its kind.
    pub(crate) fn check_kind(&self, other: &TypeRecord, has_groups_folder: bool) -> Result<(), StartError> {
        let is_used = !other.examples.is_empty() || other.has_groups && has_groups_folder;
        if !is_used {
            return Ok(());
        }
        if self.has_groups {
            return Err(data_of_single_group());
        }
        let cause = "it is the data of a fleet; start the program with many groups";
        Err(StartError::Storage { cause: cause.to_owned() })
    }

    /// Removes what this program does not read. Fails if that is a command version, or an example that `is_needed`.
    fn retain_readable(
        &self,
        record: &mut TypeRecord,
        member: Option<NodeId>,
        is_needed: impl Fn(&Example, &Mismatch) -> bool,
    ) -> Result<(), StopReason> {
        let (version, reads) = (record.applied_version, self.version);
        let mut causes = Vec::from_iter((version > reads).then(|| {
            format!("the state contains commands of version {version}, and this program reads up to version {reads}; start the newer program")
        }));
        record.applied_version = version.min(reads);
        if let Some(program) = record.pinned.take_if(|program| *program != program_name((self.id)())) {
            causes.push(format!(
                "program {program} has stored a value by position that is too large to keep as an example, so this program cannot be \
                 checked; make sure that its commands and responses have the same variants and fields, in the same order. With \
                 `panic = \"abort\"`, `allow_trials(true)` avoids this refusal in future"
            ));
        }

        let first_of_examples = causes.len();
        record.examples.retain(|example| {
            let Err(mismatch) = self.check_example(example) else { return true };
            let cause = format!("{}; {REMEDY}", mismatch.cause);
            causes.extend(is_needed(example, &mismatch).then_some(cause));
            false
        });

        causes.extend(self.renew_defaults(record, &is_needed));

        // A code names its cause, so an option that is left in a configuration does not accept the next mistake.
        let is_accepted =
            |code: String| self.accepted.iter().flat_map(|all| all.split(',')).any(|it| it == code);
        record.ignores_released |= record.released.as_ref().map(code_of).is_some_and(is_accepted);
        if let Some((at, cause)) = causes.iter().enumerate().find(|(_, cause)| !is_accepted(code_of(cause))) {
            let code = Vec::from_iter(BTreeSet::from_iter(causes.iter().map(code_of))).join(",");
            let cause =
                if at >= first_of_examples { format!("{cause}. {PLACEHOLDERS}") } else { cause.clone() };
            return Err(StopReason::IncompatibleCommands { member, cause, code });
        }
        causes
            .first()
            .inspect(|cause| tracing::warn!(cause, "accepting a command type that would be refused"));
        Ok(())
    }

    /// Records the defaults of this program in place of the former ones. Returns how they differ, in the examples that are needed.
    fn renew_defaults(
        &self,
        record: &mut TypeRecord,
        is_needed: impl Fn(&Example, &Mismatch) -> bool,
    ) -> Vec<String> {
        let former = std::mem::take(&mut record.completed);
        let mut causes = Vec::new();
        let mut bytes = 0;
        for example in record.examples.iter().filter(|example| !example.is_response) {
            if let Some(completed) = former.get(&example.id())
                && let Err(cause) = self.command.check_defaults(example, completed)
            {
                let cause = format!(
                    "an older command lacks a field whose default has changed ({cause}); restore that default, which must not come \
                     from a clock or the environment, and give new commands their value explicitly"
                );
                let mismatch = Mismatch { cause, misread_as: None };
                causes.extend(is_needed(example, &mismatch).then_some(mismatch.cause));
            }
            if let Some(completed) = self.command.complete(example) {
                bytes += completed.len();
                if bytes <= COMPLETED_BYTES_MAX {
                    record.completed.insert(example.id(), completed);
                }
            }
        }
        causes
    }

    fn check_example(&self, example: &Example) -> Result<(), Mismatch> {
        if example.is_response { self.response } else { self.command }.check(example)
    }
}

impl CommandTypes {
    /// `stored` has passed [`ProgramCommands::check`].
    pub(crate) fn new(
        program: ProgramCommands,
        stored: Option<TypeRecord>,
        (node, incarnation, id): (NodeId, u64, u64),
        write: impl Fn(&TypeRecord) -> io::Result<()> + Send + 'static,
    ) -> Self {
        let own = MemberProgram { incarnation, id: Some(program_name(id)) };
        let mut record = stored.unwrap_or_default();
        let is_known = record.members.remove(&record.node).is_some_and(|former| former.id == own.id);
        record.members.insert(node, own.clone());
        let examples = std::mem::take(&mut record.examples);
        let record = TypeRecord { node, has_groups: program.has_groups, reads: program.version, ..record };
        let mut known = KnownTypes { record, ..KnownTypes::default() };
        examples.into_iter().for_each(|example| _ = known.add(example));
        known.changes = (!is_known || program.accepted.is_some()).into();
        let types = Self {
            program,
            own,
            known: Mutex::new(known),
            signatures: (0..SIGNATURES_MAX).map(|index| AtomicU32::new(!(index as u32))).collect(),
            applied_version: 0.into(),
            is_mixed: false.into(),
            has_new_version: false.into(),
            revision: watch::Sender::new(0),
            is_compared: watch::Sender::new(is_known),
            due: Mutex::default(),
            write: Mutex::new(Box::new(write)),
        };
        types.change(|_| ());
        types
    }

    pub(crate) fn has_groups(&self) -> bool {
        self.program.has_groups
    }

    /// Whether a command may need more than the check of its version.
    pub(crate) fn needs_admission(&self, command: &LogCommand) -> bool {
        let is_checked = !self.program.is_versioned && command.application_payload().is_some();
        is_checked && (self.is_mixed.load(Ordering::Relaxed) || self.has_new_positions(command))
    }

    /// Whether the state gives its commands versions, which replace the check of their types.
    pub(crate) fn is_versioned(&self) -> bool {
        self.program.is_versioned
    }

    /// Identifies the program of this node.
    pub(crate) fn own_program(&self) -> Option<&str> {
        self.own.id.as_deref()
    }

    /// The program of a member, if it is another one. A member that was never heard of, or that last ran 0.1.3, compares its program when
    /// it starts.
    pub(crate) fn other_program(&self, member: NodeId) -> Option<String> {
        self.known.lock().record.members.get(&member).filter(|program| program.id != self.own.id)?.id.clone()
    }

    /// The whole command, for another program to read.
    pub(crate) fn probe(&self, command: &LogCommand) -> Example {
        let bytes = command.application_payload().unwrap_or_default();
        if command.format != Encoding::Named
            && let Ok(reading) = self.program.command.read(command.format, bytes)
        {
            return reading.whole();
        }
        Example { forms: vec![(command.format, bytes.to_vec())], ..Example::default() }
    }

    /// `None` if all names of the command were applied. Fails if its positions had another meaning in 0.1.3.
    pub(crate) fn first_use<'a>(
        &'a self,
        command: &'a LogCommand,
    ) -> Result<Option<FirstUse<'a>>, StopReason> {
        let bytes = command.application_payload();
        self.first_use_of(self.program.command, command.format, bytes, true)
    }

    /// Checks a committed command before it is applied, if another program may have written it by position.
    pub(crate) fn before_apply(&self, command: &LogCommand) -> Result<(), StopReason> {
        if command.version > self.applied_version.load(Ordering::Relaxed) {
            self.change(|known| known.raise_version(command.version));
        }
        if command.format == Encoding::Postcard && self.is_upgrading() && self.has_new_positions(command) {
            self.first_use(command)?;
        }
        Ok(())
    }

    /// Keeps examples for the new names of a command and its response.
    pub(crate) fn after_apply(&self, command: &LogCommand, answer: &SessionReply) -> Result<(), StopReason> {
        let note = |value_type: &ValueType, signature, bytes: Option<&[u8]>| {
            if bytes.is_some() && !self.has_seen(signature) {
                match self.first_use_of(*value_type, command.format, bytes, !value_type.is_response)? {
                    Some(first) if !first.reading.has_own_names() => return Ok(()),
                    Some(first) => first.keep_example(true),
                    None => {}
                }
                self.slot(signature).inspect(|slot| slot.store(signature, Ordering::Relaxed));
            }
            Ok::<_, StopReason>(())
        };
        let [of_command, of_response] = answer.signatures;
        note(&self.program.command, of_command, command.application_payload())?;
        if let ApplyReply::Response(bytes) = &answer.reply
            && command.format == Encoding::Postcard
            && !bytes.is_empty()
        {
            note(&self.program.response, !of_response, Some(bytes))?;
        }
        Ok(())
    }

    /// Checks a state that was read from a snapshot by position, which has no names in cluster version 3.
    pub(crate) fn check_state(&self, layout: &layout::ValueLayout) -> Result<(), StopReason> {
        self.known.lock().record.check_positions(layout, |types| types.state.last())
    }

    /// Checks the responses that 0.1.3 may have stored for retries.
    pub(crate) fn check_keys(&self, keys: &IdempotencyTable) -> Result<(), StopReason> {
        if self.known.lock().record.released.is_none() {
            return Ok(());
        }
        keys.responses_by_position().try_for_each(|bytes| {
            self.first_use_of(self.program.response, Encoding::Postcard, Some(&bytes), true).map(drop)
        })
    }

    /// A copy for a replay, whose entries must not count as applied on this node.
    pub(crate) fn detached(&self) -> Arc<Self> {
        self.program.clone().offline(Some(self.report()))
    }

    pub(crate) fn report(&self) -> TypeRecord {
        self.known.lock().record.clone()
    }

    fn answer_probe(&self, example: &Example) -> ProbeAnswer {
        (self.own.clone(), self.program.check_example(example).map_err(|mismatch| mismatch.cause))
    }

    /// `None` if the request cannot be decoded.
    pub(crate) fn answer_probes(&self, request: &[u8]) -> Option<Vec<ProbeAnswer>> {
        Some(decode::<Vec<Example>>(request).ok()?.iter().map(|probe| self.answer_probe(probe)).collect())
    }

    /// Notes the program of a member that has answered a probe.
    pub(crate) fn hear_probe(&self, member: NodeId, (program, result): ProbeAnswer) -> Result<(), String> {
        self.change(|known| known.changes += u64::from(known.record.learn(member, program, true)));
        result
    }

    /// Takes in the record of a member. Its examples count here too, because its snapshot may arrive at any time.
    ///
    /// A member with a wrong program must not stop the others. So a program that has been compared is refused only for an entry that it
    /// would misread without an error, and whose positions it has not used itself.
    pub(crate) fn hear(&self, mut theirs: TypeRecord) -> Result<(), StopReason> {
        if !self.program.is_comparable(&theirs) {
            return Ok(());
        }
        let (author, is_new) = (theirs.node, !*self.is_compared.borrow());
        theirs.pinned.take_if(|_| !is_new);
        theirs.examples.retain(|example| !self.known.lock().record.examples.contains(example));
        self.program.retain_readable(&mut theirs, Some(author), |example, mismatch| {
            let is_unused = |names: &Vec<Name>| self.known.lock().lacking(names, false).next().is_some();
            is_new && mismatch.excludes_program(example)
                || !example.is_response && mismatch.misread_as.as_ref().is_some_and(is_unused)
        })?;
        self.change(|known| {
            known.raise_version(theirs.applied_version);
            theirs.examples.into_iter().for_each(|example| _ = known.add(example));
            let record = &mut known.record;
            record.completed.append(&mut theirs.completed);
            if record.released.is_none() && theirs.released.is_some() {
                (record.released, record.ignores_released) = (theirs.released, theirs.ignores_released);
                known.changes += 1;
            }
            theirs.members.remove(&record.node);
            for (id, program) in theirs.members {
                known.changes += u64::from(record.learn(id, program, id == author));
            }
        });
        Ok(())
    }

    pub(crate) fn forget(&self, is_removed: impl Fn(&NodeId) -> bool) {
        self.change(|known| known.record.members.retain(|id, _| !is_removed(id)));
    }

    pub(crate) fn ask_again(&self, member: NodeId) {
        self.due.lock().insert(member);
        self.revision.send_modify(|_| ());
    }

    pub(crate) fn revision(&self) -> watch::Receiver<u64> {
        self.revision.subscribe()
    }

    pub(crate) fn is_stored(&self) -> bool {
        let known = self.known.lock();
        known.stored == known.changes
    }

    /// Stores the record if it has changed. Blocks.
    pub(crate) fn store(&self) -> io::Result<()> {
        let write = self.write.lock();
        if !self.is_stored() && *self.is_compared.borrow() {
            let changes = self.known.lock().changes;
            write(&self.report())?;
            self.known.lock().stored = changes;
        }
        Ok(())
    }

    /// Stores a new command version before a state with it becomes durable. Until then, a restart notes it again from the log. Blocks.
    pub(crate) fn store_version(&self) {
        if self.has_new_version.load(Ordering::Relaxed) {
            // A full disk must not stop commands that free space. The background task reports the error, and tries again.
            drop(self.store());
            self.has_new_version.store(false, Ordering::Relaxed);
        }
    }

    fn first_use_of<'a>(
        &'a self,
        value_type: ValueType,
        encoding: Encoding,
        bytes: Option<&'a [u8]>,
        checks_positions: bool,
    ) -> Result<Option<FirstUse<'a>>, StopReason> {
        let Some(Ok(reading)) = bytes.map(|bytes| value_type.read(encoding, bytes)) else { return Ok(None) };
        let known = self.known.lock();
        if known.lacking(&reading.names, true).next().is_none() {
            return Ok(None);
        }
        if checks_positions {
            known.record.check_positions(&reading.layout, |types| match value_type.is_response {
                true => types.responses.as_ref(),
                false => types.schemas.first(),
            })?;
        }
        Ok(Some(FirstUse { types: self, reading }))
    }

    fn has_new_positions(&self, command: &LogCommand) -> bool {
        if command.format != Encoding::Postcard || self.program.is_versioned {
            return false;
        }
        command
            .application_payload()
            .and_then(self.program.command.signature)
            .is_some_and(|it| !self.has_seen(it))
    }

    fn is_upgrading(&self) -> bool {
        self.is_mixed.load(Ordering::Relaxed) || !*self.is_compared.borrow()
    }

    fn slot(&self, signature: u32) -> Option<&AtomicU32> {
        self.signatures.get(signature as usize % SIGNATURES_MAX)
    }

    fn has_seen(&self, signature: u32) -> bool {
        self.slot(signature).is_some_and(|slot| slot.load(Ordering::Relaxed) == signature)
    }

    fn change(&self, change: impl FnOnce(&mut KnownTypes)) {
        let known = &mut *self.known.lock();
        let shared = |known: &KnownTypes| {
            let others = known.record.members.values().filter(|member| member.id != self.own.id).count();
            (known.record.applied_version, known.example_bytes, others)
        };
        let (changes, before) = (known.changes, shared(known));
        change(known);
        let applied_version = &known.record.applied_version;
        self.is_mixed.store(shared(known).2 > 0, Ordering::Relaxed);
        self.applied_version.store(*applied_version, Ordering::Relaxed);
        self.has_new_version.fetch_or(*applied_version > before.0, Ordering::Relaxed);
        if known.changes != changes {
            self.revision.send_modify(|revision| *revision += u64::from(shared(known) != before));
        }
    }
}

impl FirstUse<'_> {
    /// Whether more is new than the width of a number.
    pub(crate) fn has_new_stem(&self) -> bool {
        let known = self.types.known.lock();
        self.reading.names.iter().any(|name| !known.has(name.stem, true))
    }

    pub(crate) fn keep_example(&self, is_applied: bool) {
        let known = self.types.known.lock();
        let parent = known.lacking(&self.reading.names, is_applied).map(|name| name.open_parent).min();
        let Some(open_parent) = parent else { return };
        let has_room = known.has_room(open_parent);
        drop(known);

        let example = has_room.then(|| Example { is_applied, open_parent, ..self.reading.example() });
        let may_be_misread = self.reading.encoding == Encoding::Postcard && !self.types.program.is_versioned;
        self.types.change(|known| {
            let is_kept = example.is_some_and(|example| known.add(example));
            if !is_kept && may_be_misread && known.record.pinned.is_none() {
                known.record.pinned.clone_from(&self.types.own.id);
                known.changes += 1;
            }
        });
    }
}

impl KnownTypes {
    fn has(&self, name: u64, is_applied: bool) -> bool {
        self.names.get(&name) >= Some(&is_applied)
    }

    fn lacking<'a>(&self, names: &'a [Name], is_applied: bool) -> impl Iterator<Item = &'a Name> {
        names.iter().filter(move |name| !self.has(name.hash, is_applied))
    }

    fn has_room(&self, open_parent: Option<u64>) -> bool {
        let siblings = self.record.examples.iter().filter(|other| other.open_parent == open_parent);
        self.example_bytes + EXAMPLE_BYTES_MAX <= EXAMPLES_BYTES_MAX
            && (open_parent.is_none() || siblings.count() < OPEN_EXAMPLES_MAX)
    }

    /// Returns whether the record covers the names of the example now.
    fn add(&mut self, example: Example) -> bool {
        if example.names.iter().all(|name| self.has(*name, example.is_applied)) {
            return true;
        }
        if !self.has_room(example.open_parent) {
            return false;
        }
        for name in &example.names {
            *self.names.entry(*name).or_default() |= example.is_applied;
        }
        let bytes = serde_json::to_vec(&example).map_or(usize::MAX, |json| json.len());
        self.example_bytes += bytes.min(EXAMPLE_BYTES_MAX);
        if bytes > EXAMPLE_BYTES_MAX || !self.has_room(None) {
            tracing::warn!(
                bytes,
                "the examples of commands have reached a limit, so a start may miss a change of their type"
            );
        }
        if bytes <= EXAMPLE_BYTES_MAX {
            self.record.examples.retain(|other| other.is_applied || other.names != example.names);
            self.record.examples.push(example);
            self.changes += 1;
        }
        bytes <= EXAMPLE_BYTES_MAX
    }

    fn raise_version(&mut self, version: u32) {
        self.changes += u64::from(version > self.record.applied_version);
        self.record.applied_version = self.record.applied_version.max(version);
    }
}

fn program_name(id: u64) -> String {
    format!("{id:016x}")
}

/// The code with which an operator accepts a refusal.
fn code_of(subject: &impl serde::Serialize) -> String {
    format!("{:08x}", crc32c::crc32c(&serde_json::to_vec(subject).unwrap_or_default()))
}

/// The error of a fleet that is started in the directory of a single group.
pub(crate) fn data_of_single_group() -> StartError {
    let cause = "it is the data of a single group; take a backup with its program, start the fleet with new directories, and \
                 call `Fleet::import`";
    StartError::Storage { cause: cause.to_owned() }
}

#[cfg(test)]
mod tests {
    use quorate_log::golden;
    use serde_json::json;

    use super::*;

    fn example(encoding: Encoding) -> Example {
        type Command = Result<(Option<bool>, Vec<i8>, String), std::ops::Range<u64>>;
        let bytes = encoding.encode(&Command::Ok((None, vec![-1, -2], "secret".into()))).unwrap();
        ValueType::of::<Command>(false).read(encoding, &bytes).unwrap().example()
    }

    #[test]
    fn the_file_keeps_its_format() {
        let mut record = TypeRecord::read(&crate::golden_tests::folder("commands-1")).unwrap().unwrap();
        assert_eq!((record.node, record.reads, record.applied_version, record.members.len()), (1, 2, 1, 2));
        record.examples = [Encoding::Postcard, Encoding::Json, Encoding::Named].map(example).into();
        let folder = crate::golden_tests::folder("examples-1");
        golden::check(&folder, &[("examples".to_owned(), record.encode().unwrap())].into()).unwrap();
        assert_eq!(json!(TypeRecord::read(&folder).unwrap()), json!(record));
    }

    #[test]
    fn a_probe_finds_a_field_that_a_flattened_map_would_collect() {
        #[derive(serde::Serialize, serde::Deserialize)]
        struct Old {
            #[serde(flatten)]
            rest: BTreeMap<String, u8>,
        }
        #[derive(serde::Serialize, serde::Deserialize)]
        struct New {
            #[serde(default)]
            discount: u8,
            #[serde(flatten)]
            rest: BTreeMap<String, u8>,
        }
        let is_read = |encoding: Encoding, discount| {
            let bytes = encoding.encode(&New { discount, rest: BTreeMap::new() }).unwrap();
            let example = ValueType::of::<New>(false).read(encoding, &bytes).unwrap().example();
            ValueType::of::<Old>(false).check(&example).is_ok()
        };
        assert_eq!([0, 30].map(|discount| is_read(Encoding::Named, discount)), [true, false]);
        assert_eq!([0, 30].map(|discount| is_read(Encoding::Json, discount)), [false, false]);
    }

    #[test]
    fn names_that_are_data_leave_room_and_all_examples_have_a_limit() {
        let (mut known, example) = (KnownTypes::default(), example(Encoding::Named));
        for name in 0..300 {
            known.add(Example { names: [name].into(), open_parent: Some(1), ..example.clone() });
        }
        assert_eq!(known.record.examples.len(), OPEN_EXAMPLES_MAX);
        for name in 300..600 {
            known.add(Example { names: [name].into(), paths: ["x".repeat(5000)].into(), ..example.clone() });
        }
        assert!((EXAMPLES_BYTES_MAX / 2..EXAMPLES_BYTES_MAX).contains(&known.record.encode().unwrap().len()));
    }
}
