//! The replicated state of one replica: the application's state, the membership, and the sessions that apply each command at most once.
//!
//! A snapshot is a [`ReplicaHeader`], its [`GroupExtras`] if it has any, and the application's bytes. Methods block unless they say
//! otherwise, so workers call them. `entries.rs` applies the log, and `on_disk.rs` has all that only a state in a slot needs.

mod entries;
mod node_sessions;
mod on_disk;
mod published;
pub(crate) mod rows;

use std::any::Any;
use std::io::{self, Read, Write};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, MutexGuard, TryLockError};
use std::time::Duration;

use quorate::rt::nonpoison::Mutex;
use quorate_host::HostDirectory;
use quorate_log::SnapshotReader;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;

use self::node_sessions::NodeSessions;
use self::on_disk::DiskReplica;
use self::published::PublishedState;
use super::engine::slots::Slots;
use crate::api::time::Time;
use crate::fleet::model::entry::{FORMAT, FORMAT_EXTRAS, GroupMembership, LogId, extend, split_format};
use crate::fleet::model::extras::{GroupExtras, SavedState};
use crate::fleet::model::types::GroupId;
use crate::state::application::command::{decode_first, unpanicked};
use crate::state::application::erased::{ApplicationState, UntypedStateMachine, WriteSnapshot};
use crate::state::application::error::{StateError, is_damage};
use crate::state::application::state_machine::StateMachine;
use crate::state::application::stream::{ViewStream, read_checked, write_checked};
use crate::state::checks::audit::{Applying, Audit, Audited, GROUP_ENTRIES};
use crate::state::checks::command_types::CommandTypes;
use crate::storage::spool::Spool;
use crate::storage::state_bytes::StateBytes;

const UNREAD: &str = "the snapshot cannot be read";

/// Bytes that are read for the first attempt to decode the header of a snapshot.
const HEADER_READ_BYTES: usize = 4096;

/// Interval between the calls of [`ReplicaState::expire_responses`].
pub(crate) const EXPIRY_INTERVAL: Duration = Duration::from_secs(60);

/// The state of an application, behind an interface of bytes and with its type.
pub(crate) type Typed = (Arc<dyn UntypedStateMachine>, AnyState);
pub(crate) type AnyState = Arc<dyn Any + Send + Sync>;

/// Creates the empty state of a group.
#[derive(Clone)]
pub(crate) enum NewState {
    Memory(Arc<dyn Fn(GroupId) -> Typed + Send + Sync>),
    Disk(Arc<Slots>),
}

impl NewState {
    pub(crate) fn in_memory<S: StateMachine>(new: impl Fn(GroupId) -> S + Send + Sync + 'static) -> Self {
        Self::Memory(Arc::new(move |group| {
            let state = ApplicationState::new(new(group));
            (state.clone(), state)
        }))
    }
}

pub(crate) struct ReplicaState {
    pub(crate) group: GroupId,
    application: Arc<dyn UntypedStateMachine>,
    command_types: Option<Arc<CommandTypes>>,
    pub(crate) typed: AnyState,
    disk: Option<Box<DiskReplica>>,
    /// Locked while the application's state changes.
    header: Mutex<ReplicaHeader>,
    /// A copy that can be read while a command is applied.
    is_sealed: AtomicBool,
    published: Mutex<PublishedState>,
    /// Notified after a change, for readers that found the state locked.
    pub(crate) changed: Notify,
    audit: Audit,
}

impl Audited for ReplicaState {
    fn audit(&self) -> &Audit {
        &self.audit
    }

    fn application(&self) -> &dyn UntypedStateMachine {
        &*self.application
    }

    fn is_on_disk(&self) -> bool {
        self.disk.is_some()
    }

    fn view(&self) -> WriteSnapshot {
        self.view_by(|| self.application.freeze_compared())
    }
}

/// What a snapshot holds before the application's state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ReplicaHeader {
    pub(crate) applied: Option<LogId>,
    /// The log id of the membership; `None` for the initial one.
    pub(crate) members_at: Option<LogId>,
    pub(crate) members: GroupMembership,
    sessions: NodeSessions,
    is_sealed: bool,
    /// Encoded separately, because version 1 of a snapshot lacks them.
    #[serde(skip)]
    pub(crate) extras: Option<Box<GroupExtras>>,
}

/// The first fields of a [`ReplicaHeader`]. Unlike the sessions, they have a bounded size.
#[derive(Deserialize)]
pub(crate) struct SnapshotPosition {
    pub(crate) applied: Option<LogId>,
    pub(crate) members_at: Option<LogId>,
    pub(crate) members: GroupMembership,
}

/// A view of the state that later commands do not change.
pub(crate) struct FrozenReplica {
    header: ReplicaHeader,
    write: WriteSnapshot,
}

impl ReplicaState {
    pub(crate) fn new(
        new_state: &NewState,
        group: GroupId,
        initial_members: GroupMembership,
    ) -> Result<Self, StateError> {
        let (disk, (application, typed)) = match new_state {
            NewState::Memory(new) => {
                let panicked = |panic| {
                    StateError::panicked(format!("the function that creates its state panicked: {panic}"))
                };
                (None, unpanicked(|| new(group)).map_err(panicked)?)
            }
            NewState::Disk(slots) => {
                let (disk, typed) = DiskReplica::new(slots, group)?;
                (Some(Box::new(disk)), typed)
            }
        };

        let header = ReplicaHeader {
            applied: None,
            members_at: None,
            members: initial_members,
            sessions: NodeSessions::default(),
            is_sealed: false,
            extras: None,
        };
        Ok(Self {
            group,
            application,
            command_types: None,
            typed,
            disk,
            header: Mutex::new(header),
            is_sealed: AtomicBool::new(false),
            published: Mutex::default(),
            changed: Notify::new(),
            audit: Audit::new(0, GROUP_ENTRIES),
        })
    }

    /// Notes in `command_types` what the commands of this replica use.
    pub(crate) fn with_command_types(self, command_types: Option<Arc<CommandTypes>>) -> Self {
        Self { command_types, ..self }
    }

    pub(crate) fn on_disk(&self) -> Option<&DiskReplica> {
        self.disk.as_deref()
    }

    pub(crate) fn header(&self) -> MutexGuard<'_, ReplicaHeader> {
        self.header.lock()
    }

    /// Sets the last log id and the membership of a group that starts from a given state.
    pub(crate) fn begin(
        &self,
        last: LogId,
        initial_members: GroupMembership,
        now: Option<Time>,
    ) -> Result<(), StateError> {
        let mut header = self.header();
        if let Some((extras, now)) = header.extras.as_mut().zip(now) {
            extras.continue_at(last.index, now);
        }
        header.applied = Some(last);
        header.members = initial_members;
        if let Some(disk) = self.on_disk() {
            disk.replace(disk.current(), disk.write_header(&disk.current(), &header)?);
            disk.show()?;
        }

        Applying::begin(self).replaced(Some(last.index));
        self.published().loaded = last.index;
        self.note_stored(header.bytes());
        drop(header);
        self.publish();
        Ok(())
    }

    /// Takes over the extras of the group in which the state was before. Its time never goes back, also if only its clock tells it.
    pub(crate) fn inherit(&self, mut extras: GroupExtras) {
        extras.time = extras
            .time
            .max(self.application.advance_clock(extras.time).filter(|time| *time > Time::default()));
        self.header().extras = (extras != GroupExtras::default()).then(|| Box::new(extras));
    }

    pub(crate) fn is_sealed(&self) -> bool {
        self.is_sealed.load(Ordering::Acquire)
    }

    /// See [`NodeSessions::expire_idle`]. Does not block.
    pub(crate) fn expire_responses(&self) {
        if let Ok(mut header) = self.header.try_lock() {
            header.sessions.expire_idle();
        }
    }

    pub(crate) fn freeze(&self) -> Result<FrozenReplica, StateError> {
        self.freeze_by(|| self.application.freeze())
    }

    /// Freezes a state that is written to `spool`, and uses the disk only if that does.
    pub(crate) fn freeze_for(&self, spool: &Spool) -> Result<FrozenReplica, StateError> {
        self.freeze_by(|| self.application.freeze_with(Some(spool.scratch())))
    }

    fn freeze_by(&self, freeze: impl FnOnce() -> WriteSnapshot) -> Result<FrozenReplica, StateError> {
        let header = self.header();
        let write = unpanicked(|| self.view_by(freeze)).map_err(|panic| {
            StateError::panicked(format!("the state machine panicked while it was frozen: {panic}"))
        })?;
        Ok(FrozenReplica { header: header.clone(), write })
    }

    fn view_by(&self, freeze: impl FnOnce() -> WriteSnapshot) -> WriteSnapshot {
        match self.on_disk() {
            Some(disk) => disk.view(freeze),
            None => freeze(),
        }
    }

    /// Replaces everything by a stored snapshot, and returns its size.
    pub(crate) fn install_file(&self, mut file: SnapshotReader<HostDirectory>) -> Result<u64, StateError> {
        self.on_disk().map_or(Ok(()), |disk| disk.check_space(file.data_len()))?;
        let installed = read_checked(&mut file, |snapshot| self.install_from(snapshot));
        installed.map_err(|error| file.classify(&error))?.map(|()| file.data_len())
    }

    #[cfg(any(test, feature = "testing"))]
    pub(crate) fn install(&self, mut snapshot: &[u8]) -> Result<(), StateError> {
        self.install_from(&mut snapshot)
    }

    /// Replaces everything by a snapshot. After a transient failure, a state on disk is unchanged.
    pub(crate) fn install_from(&self, snapshot: &mut dyn Read) -> Result<(), StateError> {
        let mut counted = snapshot.take(u64::MAX);
        let (installed, ahead) = ReplicaHeader::read(&mut counted).map_err(StateError::of_file)??;
        let header_bytes = u64::MAX - counted.limit() - ahead.len() as u64;
        let keys = installed.extras.as_ref().and_then(|extras| extras.keys.as_ref());
        if let Some((types, keys)) = self.command_types.as_ref().zip(keys) {
            types.check_keys(keys).map_err(StateError::wrong_program)?;
        }

        let state = &mut ahead.as_slice().chain(snapshot);
        match self.on_disk() {
            Some(disk) => {
                let store = disk.fill(state)?;
                let rows = disk.write_header(&store, &installed)?;
                self.replace(installed, || {
                    disk.replace(store, rows);
                    disk.show()
                })?;
            }
            None => self.replace(installed, || self.install_state(state))?,
        }

        self.note_stored(header_bytes);
        self.publish();
        Ok(())
    }

    /// Replaces the header, and with `replace_state` the application's state.
    fn replace(
        &self,
        installed: ReplicaHeader,
        replace_state: impl FnOnce() -> Result<(), StateError>,
    ) -> Result<(), StateError> {
        let mut header = self.header();
        self.is_sealed.store(installed.is_sealed, Ordering::Release);
        self.published().loaded = installed.applied.map_or(0, |last| last.index);

        let applying = Applying::begin(self);
        self.application.expect_snapshot(installed.applied.map_or(0, |last| last.index));
        replace_state()?;
        applying.replaced(installed.applied.map(|last| last.index));
        *header = installed;
        Ok(())
    }

    /// Waits until the state is not being changed. Returns false if a panic has left it half changed. Does not block.
    pub(crate) async fn is_whole(&self) -> bool {
        loop {
            let changed = self.changed.notified();
            match self.application.check_whole() {
                Err(TryLockError::WouldBlock) => changed.await,
                checked => return checked.is_ok(),
            }
        }
    }

    /// Tells the application that its state continues at this index.
    pub(crate) fn restored(&self, index: u64) -> Result<(), StateError> {
        self.application.restored(index);
        self.on_disk().map_or(Ok(()), |disk| disk.restored(index))
    }

    /// Replaces the application's state. On disk, [`begin`](Self::begin) must follow.
    pub(crate) fn install_state(&self, state: &mut dyn Read) -> Result<(), StateError> {
        if let Some(disk) = self.on_disk() {
            return disk.fill(state).map(|store| disk.replace(store, Default::default()));
        }

        let check = |layout: &_| match &self.command_types {
            Some(types) => {
                types.check_state(layout).map_err(|reason| StateError::wrong_program(reason).into_io())
            }
            None => Ok(()),
        };
        let installed = self.application.install_checked(state, &check);
        self.changed.notify_waiters();
        installed.map_err(|error| error.downcast().unwrap_or_else(StateError::unreadable).context(UNREAD))
    }
}

impl SnapshotPosition {
    /// Decodes the beginning of a snapshot. Does not block.
    pub(crate) fn of(part: &[u8]) -> Result<Self, StateError> {
        let (_, bytes) = split_format(part, FORMAT_EXTRAS).map_err(|error| error.context(UNREAD))?;
        let decoded = decode_first(bytes);
        decoded.map(|(position, _)| position).map_err(|cause| StateError::unreadable(cause).context(UNREAD))
    }
}

impl ReplicaHeader {
    /// Reads the header of a snapshot. Also returns the first bytes of the application's state, which were read with it.
    ///
    /// The format does not store the length of the header, so this reads twice as much until it decodes.
    pub(crate) fn read(snapshot: &mut dyn Read) -> io::Result<Result<(Self, Vec<u8>), StateError>> {
        let mut bytes = Vec::new();
        loop {
            let more = snapshot.take(bytes.len().max(HEADER_READ_BYTES) as u64).read_to_end(&mut bytes)?;
            match Self::of(&bytes) {
                Err(_) if more > 0 && split_format(&bytes, FORMAT_EXTRAS).is_ok() => {}
                decoded => return Ok(decoded.map(|(header, ahead)| (header, ahead.to_vec()))),
            }
        }
    }

    /// Splits a snapshot into its header and the application's state.
    pub(crate) fn of(snapshot: &[u8]) -> Result<(Self, &[u8]), StateError> {
        let (format, bytes) = split_format(snapshot, FORMAT_EXTRAS).map_err(|error| error.context(UNREAD))?;
        let split = match format {
            FORMAT => decode_first(bytes),
            _ => decode_first(bytes)
                .map(|((header, extras), state)| (Self { extras: Some(extras), ..header }, state)),
        };
        split.map_err(|cause| StateError::unreadable(cause).context(UNREAD))
    }

    /// The extras as they precede the state in a backup. Empty if there are none.
    pub(crate) fn saved_extras(&self) -> Vec<u8> {
        let extras = self
            .extras
            .as_ref()
            .map(|extras| extras.for_backup())
            .filter(|extras| *extras != GroupExtras::default());
        extras.map_or_else(Vec::new, |extras| extend(Vec::new(), &extras))
    }

    /// The size in a snapshot. The tag of the `Option` is not stored, but the format version has the same size.
    fn bytes(&self) -> u64 {
        let size = postcard::ser_flavors::Size::default();
        postcard::serialize_with_flavor(&(self, &self.extras), size).unwrap_or(0) as u64
    }
}

impl FrozenReplica {
    pub(crate) fn applied(&self) -> Option<LogId> {
        self.header.applied
    }

    /// Writes the snapshot for the disk and for other replicas.
    pub(crate) fn write_snapshot(mut self, out: impl Write) -> io::Result<()> {
        self.write_after(&self.head(), out)
    }

    pub(crate) fn spooled(self, spool: Spool) -> Result<StateBytes, StateError> {
        self.into_bytes(spool).map_err(unwritten)
    }

    /// The same for a caller that classifies the error, as one of a storage engine.
    pub(crate) fn into_bytes(self, spool: Spool) -> io::Result<StateBytes> {
        let head = self.head();
        self.bytes_after(head, spool)
    }

    /// The whole snapshot in memory.
    #[cfg(any(test, feature = "testing"))]
    pub(crate) fn snapshot(self) -> Result<Vec<u8>, StateError> {
        let mut bytes = Vec::new();
        self.write_snapshot(&mut bytes).map(|()| bytes).map_err(unwritten)
    }

    pub(crate) fn header_bytes(&self) -> u64 {
        self.header.bytes()
    }

    /// The state for backups.
    pub(crate) fn export(self, spool: Spool) -> Result<SavedState, StateError> {
        let index = self.applied().map_or(0, |applied| applied.index);
        let extras = self.header.saved_extras();
        Ok(SavedState {
            index,
            extras_bytes: extras.len(),
            bytes: self.bytes_after(extras, spool).map_err(unwritten)?,
        })
    }

    /// The state for applications.
    pub(crate) fn without_extras(mut self, spool: Spool) -> Result<SavedState, StateError> {
        self.header.extras = None;
        self.export(spool)
    }

    fn head(&self) -> Vec<u8> {
        match &self.header.extras {
            None => extend(vec![FORMAT], &self.header),
            Some(extras) => extend(vec![FORMAT_EXTRAS], &(&self.header, extras)),
        }
    }

    /// If the spool fails, a state on disk is written as it is read, so that it can leave a full disk. That is the second choice, because
    /// the view then lives as long as its reader takes, and its storage engine keeps all later versions of the data.
    fn bytes_after(mut self, head: Vec<u8>, mut spool: Spool) -> io::Result<StateBytes> {
        let may_stream = spool.needs_disk;
        match self.write_after(&head, &mut spool).and_then(|()| spool.finish()) {
            Err(error) if may_stream && !is_damage(&error) => {
                // If the view has failed, and not the spool, only the first error has the cause.
                ViewStream::new(Box::new(move |out| self.write_after(&head, out)))
                    .map(Into::into)
                    .or(Err(error))
            }
            spooled => spooled,
        }
    }

    fn write_after(&mut self, head: &[u8], mut out: impl Write) -> io::Result<()> {
        out.write_all(head)?;
        let panicked = |panic| io::Error::other(StateError::panicked(panic));
        write_checked(out, |out| unpanicked(|| (self.write)(out)).map_err(panicked)?)
    }
}

fn unwritten(error: io::Error) -> StateError {
    StateError::of_snapshot(error).context("the snapshot cannot be written")
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::node_sessions::IDLE_CHECKS_MAX;
    use super::*;
    use crate::fleet::golden_tests::{add, id, machine, sum};
    use crate::fleet::model::entry::{EntryHeader, EntryKind};
    use crate::fleet::model::wire::CallOutcome;

    fn outcomes(machine: &ReplicaState, entries: &[Bytes]) -> Vec<CallOutcome> {
        let mut outcomes = Vec::new();
        machine.apply(entries, &mut outcomes).unwrap();
        outcomes.into_iter().map(|(_, outcome)| outcome).collect()
    }

    fn total(total: u8) -> CallOutcome {
        CallOutcome::Response(vec![total].into())
    }

    #[test]
    fn a_copy_repeats_the_response_also_after_a_snapshot_and_a_seal() {
        let first = machine();
        assert_eq!(outcomes(&first, &[add(0, (1, 1, 1), 5), add(1, (1, 2, 1), 1)]), [total(5), total(6)]);
        let second = machine();
        second.install(&first.freeze().unwrap().snapshot().unwrap()).unwrap();
        let seal = EntryHeader { id: id(2), kind: EntryKind::Seal }.entry(&[]);
        let later = outcomes(&second, &[seal, add(3, (1, 1, 1), 5), add(4, (1, 3, 1), 9)]);
        assert_eq!((later, sum(&second)), (vec![CallOutcome::Sealed, total(5), CallOutcome::Sealed], 6));
    }

    #[test]
    fn a_late_copy_whose_response_is_forgotten_has_no_effect() {
        let machine = machine();
        let entries = [add(0, (1, 1, 1), 5), add(1, (1, 2, 2), 1), add(2, (1, 1, 1), 5)];
        assert_eq!(outcomes(&machine, &entries), [total(5), total(6), CallOutcome::Lost]);
        assert_eq!(machine.header().sessions.activate(1).outcomes.len(), 1);
        // The node has restarted, and counts from the beginning.
        assert_eq!(
            outcomes(&machine, &[add(3, (2, 1, 1), 1), add(4, (1, 2, 2), 1)]),
            [total(7), CallOutcome::Lost]
        );
    }

    #[test]
    fn an_expired_response_is_dropped_and_its_command_is_not_applied_again() {
        let machine = machine();
        assert_eq!(outcomes(&machine, &[add(0, (1, 2, 1), 5)]), [total(5)]);
        (0..IDLE_CHECKS_MAX).for_each(|_| machine.expire_responses());
        assert_eq!(outcomes(&machine, &[add(1, (1, 2, 1), 5)]), [total(5)]);
        (0..=IDLE_CHECKS_MAX).for_each(|_| machine.expire_responses());
        // Request 1 was overtaken. A replica that has not expired anything applies it, so this one must too.
        let later = outcomes(&machine, &[add(2, (1, 2, 1), 5), add(3, (1, 1, 1), 1)]);
        assert_eq!(later, [CallOutcome::Lost, total(6)]);
    }

    #[test]
    fn replicas_with_and_without_expiry_apply_the_same_commands_in_any_order() {
        let requests = [(1, 1, 1), (1, 2, 1), (1, 4, 2), (2, 1, 1)];
        for order in 0..256_usize {
            let [keeping, expiring, loading] = [machine(), machine(), machine()];
            for index in 0..4 {
                let entry = [add(index, requests[(order >> (2 * index)) & 3], 1)];
                for state in [&keeping, &expiring, &loading] {
                    outcomes(state, &entry);
                    assert_eq!(sum(state), sum(&keeping), "order {order}, entry {index}");
                }
                (0..=IDLE_CHECKS_MAX).for_each(|_| expiring.expire_responses());
                loading.install(&expiring.freeze().unwrap().snapshot().unwrap()).unwrap();
            }
        }
    }

    #[test]
    fn an_entry_out_of_its_place_is_not_applied() {
        let error = machine().apply(&[add(1, (1, 1, 1), 5)], &mut Vec::new()).unwrap_err();
        assert!(error.to_string().starts_with("cannot apply log entry 0"), "{error}");
    }

    #[test]
    fn an_error_of_the_scratch_file_is_not_blamed_on_the_state_machine() {
        let state = machine();
        state.application.set_scratch(Arc::new(|_| Err(io::ErrorKind::StorageFull.into())));
        let error = state.freeze().unwrap().write_snapshot(io::sink()).unwrap_err();
        assert!(crate::state::application::serde_snapshot::is_scratch_error(&error));
        assert_eq!(error.kind(), io::ErrorKind::StorageFull);
    }
}
