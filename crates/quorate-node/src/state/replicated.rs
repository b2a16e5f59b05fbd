//! The state of the main group: the application's state machine, the membership, and the sessions of callers.
//!
//! [`ReplicatedState`] has what all kinds of state share. Reads wait here until their read index is applied.
//!
//! | module | job |
//! |---|---|
//! | `apply` | takes committed entries and snapshots from the library |
//! | `backing` | one type for each kind of state: in memory, on disk, log-only |
//! | `entries` | what one entry does; drops duplicate requests |
//! | `snapshots`, `views` | snapshot files, and their transfer |
//! | `stores`, `read_ahead` | the storage engine of a state on disk |

pub(crate) mod apply;
pub(crate) mod backing;
mod entries;
mod read_ahead;
pub(crate) mod snapshots;
pub(crate) mod stores;
pub(crate) mod views;

use std::io::{self, Read};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use quorate::metrics::LatencyHistogram;
use quorate::rt::nonpoison::{Mutex, RwLock};
use quorate::sessions::Sessions;
use quorate::storage::EntryResponder;
use quorate::watch;
use quorate_log::Directory;

use self::backing::Backing;
use self::backing::disk::DiskState;
use self::backing::log_only::LogOnly;
use self::snapshots::NodeSnapshots;
use crate::api::error::{StartError, StopReason};
use crate::api::time::Time;
use crate::state::application::cluster_version::ClusterVersion;
use crate::state::application::command::{ApplyReply, LogCommand, SessionReply, invalid};
#[cfg(feature = "testing")]
use crate::state::application::disk_state_machine::{Disk, DiskStateMachine, Failed};
#[cfg(feature = "testing")]
use crate::state::application::erased::ApplicationState;
use crate::state::application::erased::{UntypedStateMachine, WriteSnapshot};
use crate::state::application::error::{StateError, StateErrorKind};
#[cfg(feature = "testing")]
use crate::state::application::store::StoreOpener;
use crate::state::checks::audit::{Applying, Audit, Audited, MAIN_ENTRIES};
use crate::state::checks::command_types::CommandTypes;
use crate::state::checks::damage::StateDamage;
use crate::state::checks::divergences::{Divergences, MAIN};
use crate::state::records::client_sessions::{ClientSessions, reply_to_duplicate};
use crate::state::records::header::{FrozenState, read_whole_header};
use crate::state::records::idempotency::{IdempotencyTable, KeyTerms};
use crate::state::records::raft_types::{
    AppliedPosition, KnownMembers, LogId, NodeConfig, NodeTypes, entry_size,
};
use crate::state::records::replicated_metadata::ReplicatedMetadata;
#[cfg(feature = "testing")]
use crate::state::replicated::stores::StoreFolders;
use crate::state::replicated::stores::{CurrentStore, Prepared, ShownStore, StoreLocation};
use quorate_host::hand_tasks_over;
use quorate_host::memory::CopyThread;

/// The replicated state, shared between the library, which applies entries, and callers that wait for them.
pub struct ReplicatedState<C: NodeTypes = NodeConfig> {
    pub(crate) application: Arc<dyn UntypedStateMachine>,
    pub(crate) backing: Backing,
    position: RwLock<AppliedPosition<C>>,
    /// The latest requests of callers. Only the task that applies entries changes them.
    sessions: Arc<Mutex<ClientSessions>>,
    /// The last entry that was applied.
    applied: watch::Sender<Option<LogId<C>>>,
    /// The index after which the present state has seen each entry exactly once, so that its feeds are complete.
    loaded: AtomicU64,
    /// Why an entry could not be applied.
    failure: OnceLock<StopReason>,
    /// Why this program has refused a snapshot. The library keeps only the text of the error, after the whole position of the snapshot.
    unreadable: OnceLock<StateError>,
    /// Times to apply the entries that were committed together.
    pub(crate) applies: LatencyHistogram,
    may_block: AtomicBool,
    command_types: OnceLock<Arc<CommandTypes>>,
    audit: Audit,
    /// Of this state, and of the replicas of a fleet.
    pub(crate) divergences: Arc<Divergences>,
    /// Set while another state is fetched, which must not be older than this one, and while a new program is checked against the rows.
    is_paused: AtomicBool,
    is_installing: AtomicBool,
}

impl<C: NodeTypes> Audited for ReplicatedState<C> {
    fn audit(&self) -> &Audit {
        &self.audit
    }

    fn application(&self) -> &dyn UntypedStateMachine {
        &*self.application
    }

    fn is_on_disk(&self) -> bool {
        self.backing.is_on_disk()
    }

    fn holds_state(&self) -> bool {
        self.backing.holds_state()
    }

    fn view(&self) -> WriteSnapshot {
        let view = self.backing.watch_view(self.application.freeze_compared());
        self.backing.pin_view(view)
    }
}

impl<C: NodeTypes> ReplicatedState<C> {
    /// A state in memory, or a log-only one, that has applied nothing.
    pub fn new(application: Arc<dyn UntypedStateMachine>) -> Arc<Self> {
        Self::with_sessions(application, Sessions::default())
    }

    /// As [`new`](Self::new), with a table of sessions that has other limits.
    pub fn with_sessions(
        application: Arc<dyn UntypedStateMachine>,
        sessions: Sessions<SessionReply>,
    ) -> Arc<Self> {
        let backing = if application.holds_state() { Backing::Memory } else { Backing::LogOnly };
        Self::at(AppliedPosition::default(), application, backing, sessions)
    }

    /// The state of a log-only member whose program reads commands up to this version.
    pub fn log_only(command_version: u32) -> Arc<Self> {
        Self::new(Arc::new(LogOnly { command_version }))
    }

    /// A state in a storage engine on disk, which is marked as complete.
    pub(crate) fn on_disk(location: StoreLocation, state: Prepared<C>) -> (Arc<DiskState>, Arc<Self>) {
        let ShownStore { store, application, position, sessions } = CurrentStore::show(location, state);
        let disk = Arc::new(DiskState::new(application.clone(), store));
        (disk.clone(), Self::at(position, application, Backing::Disk(disk), sessions))
    }

    /// Opens the newest state on disk, or creates one. Returns it together with what callers see. For the simulator.
    #[cfg(feature = "testing")]
    pub fn open_on_disk<S: DiskStateMachine>(
        open: impl Fn(&std::path::Path) -> Result<S, Failed> + Send + Sync + 'static,
        folders: Arc<dyn StoreFolders>,
        sessions: Sessions<SessionReply>,
    ) -> io::Result<(Arc<Self>, Arc<ApplicationState<Disk<S>>>)> {
        let states = StoreOpener::new(open);
        let location = StoreLocation { opener: states.clone(), folders, owner: crate::api::member::Uid(1) };
        let state = location.open_or_create(sessions)?;
        let (_, replicated) = Self::on_disk(location, state);
        Ok((replicated, states.shown().ok_or_else(|| invalid("no state is open"))?))
    }

    fn at(
        position: AppliedPosition<C>,
        application: Arc<dyn UntypedStateMachine>,
        backing: Backing,
        sessions: Sessions<SessionReply>,
    ) -> Arc<Self> {
        let applied = position.applied.clone();
        let next_index = applied.as_ref().map_or(0, |last| last.index.saturating_add(1));
        Arc::new(Self {
            application,
            backing,
            position: RwLock::new(position),
            sessions: Arc::new(Mutex::new(sessions.into())),
            loaded: AtomicU64::new(index_of(applied.as_ref())),
            applied: watch::Sender::new(applied),
            failure: OnceLock::new(),
            unreadable: OnceLock::new(),
            applies: LatencyHistogram::default(),
            may_block: AtomicBool::new(false),
            command_types: OnceLock::new(),
            audit: Audit::new(next_index, MAIN_ENTRIES),
            divergences: Arc::default(),
            is_paused: AtomicBool::new(false),
            is_installing: AtomicBool::new(false),
        })
    }

    /// See [`Builder::state_may_block`](crate::Builder::state_may_block).
    pub(crate) fn set_may_block(&self, may_block: bool) {
        self.may_block.store(may_block, Ordering::Relaxed);
    }

    pub(crate) fn may_block(&self) -> bool {
        self.may_block.load(Ordering::Relaxed)
    }

    pub(crate) fn set_command_types(&self, types: Arc<CommandTypes>) {
        self.command_types.get_or_init(|| types);
    }

    /// The command types of a running node. In a fleet, they are those of the groups.
    pub(crate) fn command_types(&self) -> Option<&Arc<CommandTypes>> {
        self.command_types.get()
    }

    /// The command types, unless this state is the catalog of a fleet.
    pub(crate) fn own_command_types(&self) -> Option<&Arc<CommandTypes>> {
        self.command_types().filter(|types| !types.has_groups())
    }

    /// Calls the state machine from a task of the node.
    pub(crate) fn call<T>(&self, call: impl FnOnce() -> T) -> T {
        if self.may_block() { hand_tasks_over(call) } else { call() }
    }

    /// Why an entry could not be applied, if that happened. No later entry is applied, and the state may hold a part of
    /// the entry's effect.
    pub fn failure(&self) -> Option<&StopReason> {
        self.failure.get()
    }

    /// The damage of a state on disk, if any was found.
    pub(crate) fn damage(&self) -> Option<Arc<StateDamage>> {
        self.backing.damage().filter(|damage| damage.cause().is_some())
    }

    /// Whether no entries are applied now, because the state is damaged, or is being refilled or checked.
    pub(crate) fn is_halted(&self) -> bool {
        self.is_paused() || self.damage().is_some_and(|damage| damage.is_stuck())
    }

    /// Whether a snapshot is being loaded, which may take any time.
    pub(crate) fn is_installing(&self) -> bool {
        self.is_installing.load(Ordering::Relaxed)
    }

    pub(crate) fn set_installing(&self, is_installing: bool) {
        self.is_installing.store(is_installing, Ordering::Relaxed);
    }

    pub(crate) fn is_paused(&self) -> bool {
        self.is_paused.load(Ordering::Acquire)
    }

    pub(crate) fn set_paused(&self, is_paused: bool) {
        self.is_paused.store(is_paused, Ordering::Release);
    }

    /// The error of a node whose library did not start on this state.
    pub(crate) fn start_error(&self, error: &dyn std::error::Error) -> StartError {
        if let Some(reason) = self.failure() {
            return reason.clone().into();
        }
        let cause = self.unreadable.get().map_or_else(|| error.to_string(), StateError::to_string);
        StartError::Storage { cause }
    }

    /// Whether the library has stopped at a snapshot that this program does not read.
    pub(crate) fn has_unreadable_snapshot(&self) -> bool {
        self.unreadable.get().is_some()
    }

    fn note_failed_install(&self, error: &io::Error) {
        if let Some(error) = StateError::within(error)
            && error.kind() == StateErrorKind::Unreadable
        {
            self.unreadable.get_or_init(|| error.clone());
        }
    }

    /// The log position of the state.
    pub fn position(&self) -> AppliedPosition<C> {
        self.position.read().clone()
    }

    /// The members and the removed members, as of the last applied entry.
    pub fn members(&self) -> Arc<KnownMembers<C>> {
        self.position.read().members.clone()
    }

    /// The newest timestamp that was applied.
    pub(crate) fn time(&self) -> Option<Time> {
        let position = self.position.read();
        position.extras.time.max(position.extras.keys.time())
    }

    /// The cluster version, as of the last applied entry.
    pub(crate) fn cluster_version(&self) -> ClusterVersion {
        self.position.read().extras.version
    }

    /// The idempotency keys, as of the last applied entry.
    pub(crate) fn keys(&self) -> IdempotencyTable {
        self.position.read().extras.keys.clone()
    }

    /// What a new command says about its idempotency key. `None` while a member may run release 0.1.5, which could not read that.
    pub(crate) fn key_terms(&self) -> Option<KeyTerms> {
        let extras = &self.position.read().extras;
        let terms = KeyTerms { retention: extras.keys.retention(), follows_previous: false };
        (extras.version >= ClusterVersion::V6).then_some(terms)
    }

    /// The memory of the sessions of callers, in bytes.
    pub(crate) fn session_bytes(&self) -> u64 {
        self.sessions.lock().memory_bytes()
    }

    /// The replicated metadata, as of the last applied entry.
    pub(crate) fn metadata(&self) -> ReplicatedMetadata {
        self.position.read().extras.metadata.clone()
    }

    /// The index after which the feeds of the state are complete. It rises before the state is replaced.
    pub(crate) fn loaded(&self) -> u64 {
        self.loaded.load(Ordering::SeqCst)
    }

    fn restart_feeds_after(&self, last: Option<&LogId<C>>) {
        self.loaded.fetch_max(index_of(last), Ordering::SeqCst);
    }

    /// The index of the last applied entry.
    pub fn applied(&self) -> Option<u64> {
        self.applied.borrow().as_ref().map(|entry| entry.index)
    }

    /// Waits until `entry` of the leader's log is applied. Cancellation safe.
    ///
    /// This compares log ids, not indexes: if an older copy of a disk was restored, this node may have another entry at
    /// the same index. Then this state must not be read.
    pub async fn wait_applied(&self, entry: &LogId<C>) {
        // The sender lives as long as self, so the wait ends only when the entry is applied.
        let _ = self.applied.subscribe().wait_for(|applied| applied.as_ref() >= Some(entry)).await;
    }

    /// Whether [`wait_applied`](Self::wait_applied) would return at once.
    pub(crate) fn has_applied(&self, entry: &LogId<C>) -> bool {
        self.applied.borrow().as_ref() >= Some(entry)
    }

    /// Waits until the entry at this index is applied. Cancellation safe.
    pub(crate) async fn wait_applied_index(&self, index: u64) {
        let is_applied =
            |applied: &Option<LogId<C>>| applied.as_ref().is_some_and(|last| last.index >= index);
        let _ = self.applied.subscribe().wait_for(is_applied).await;
    }

    /// Waits for a condition that only an applied entry or a replacement of the state can make true. Cancellation safe.
    pub(crate) async fn wait_until(&self, holds: impl Fn(&Self) -> bool) {
        // Not `wait_for`, which would lock the channel while the condition calls the application.
        let mut applied = self.applied.subscribe();
        while !holds(self) && applied.changed().await.is_ok() {}
    }

    /// The reply to the request of a command, if it was applied here.
    pub(crate) fn reply_to(&self, command: &LogCommand) -> Option<ApplyReply> {
        let id = command.request.as_ref()?.id;
        if !self.divergences.serves(MAIN) {
            return None;
        }
        self.sessions.lock().response(id).map(|answer| reply_to_duplicate(answer, command))
    }

    /// Applies one entry, and notifies the readers that wait for it. Returns the response to a command, if it
    /// `is_awaited`.
    pub(crate) fn apply(&self, entry: C::Entry, is_awaited: bool) -> io::Result<ApplyReply> {
        self.backing.apply(self, entry, is_awaited)
    }

    /// Applies one entry, counts it for the next snapshot, and responds to its caller. Returns its size in bytes.
    fn apply_and_respond<D: Directory>(
        &self,
        (entry, responder): EntryResponder<C>,
        snapshots: &NodeSnapshots<C, D>,
    ) -> io::Result<u64> {
        let size = entry_size::<C>(&entry);
        let reply = self.apply(entry, responder.is_some())?;
        snapshots.grow(size);
        if let Some(responder) = responder {
            responder.send(reply);
        }
        Ok(size)
    }

    /// When the next timer of the application is due.
    pub(crate) async fn next_wake(&self) -> Result<Option<Time>, String> {
        self.backing.next_wake(self).await
    }

    fn check_failure(&self) -> io::Result<()> {
        self.failure().map_or(Ok(()), |reason| Err(io::Error::other(reason.clone())))
    }

    fn notify(&self, last: LogId<C>) {
        // Notifying costs time in a tokio channel, also without receivers.
        self.applied.send_if_modified(|applied| {
            *applied = Some(last);
            self.applied.receiver_count() > 0
        });
    }

    fn fail(&self, reason: StopReason) -> io::Error {
        io::Error::other(self.failure.get_or_init(|| reason).clone())
    }

    /// Freezes the current state. Call this from the task that applies entries, so that none is applied at the
    /// same time.
    pub(crate) fn freeze(&self) -> FrozenState<C> {
        let table = self.sessions.clone();
        let sessions = CopyThread::for_copy(self.session_bytes()).run(move || Sessions::clone(&table.lock()));
        let write = self.call(|| self.application.freeze());
        let write = self.backing.watch_view(write);
        FrozenState { position: self.position(), sessions, write }
    }

    /// Moves the state to the beginning of another log, with other members. Requests from before are not applied to it.
    pub(crate) fn move_to(&self, position: AppliedPosition<C>) {
        let sessions = position.first_sessions();
        self.set(Applying::begin(self), position, sessions);
    }

    fn set(&self, applying: Applying<'_>, position: AppliedPosition<C>, sessions: Sessions<SessionReply>) {
        let applied = position.applied.clone();
        *self.position.write() = position;
        *self.sessions.lock() = sessions.into();
        applying.replaced(applied.as_ref().map(|last| last.index));
        self.applied.send_replace(applied);
    }

    /// Replaces the state with a snapshot, after the whole snapshot was read. Blocks.
    pub(crate) fn install(&self, expected: Option<LogId<C>>, input: &mut dyn Read) -> io::Result<()> {
        self.backing.load(self, expected, input)
    }

    /// Reads the header of a snapshot, and checks that it is the expected one, and that this program reads its responses. Blocks.
    fn read_header(
        &self,
        expected: Option<LogId<C>>,
        input: &mut dyn Read,
    ) -> io::Result<(AppliedPosition<C>, Sessions<SessionReply>)> {
        let (position, sessions) = read_whole_header::<C>(input)?;
        check_announced(&position, expected)?;
        if let Some(types) = self.own_command_types() {
            types.check_keys(&position.extras.keys).map_err(|reason| self.fail(reason))?;
        }
        Ok((position, sessions))
    }
}

fn index_of<L: quorate::vote::RaftCommittedLeaderId>(last: Option<&quorate::LogId<L>>) -> u64 {
    last.map_or(0, |last| last.index)
}

fn check_announced<C: NodeTypes>(
    position: &AppliedPosition<C>,
    expected: Option<LogId<C>>,
) -> io::Result<()> {
    if position.applied == expected {
        return Ok(());
    }
    let [expected, found] = [expected, position.applied.clone()]
        .map(|id| id.map_or_else(|| "nothing".to_owned(), |id| id.to_string()));
    Err(invalid(format!("a snapshot up to log entry {expected} was announced, but this one ends at {found}")))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use bytes::Bytes;
    use quorate::Membership;
    use quorate::type_config::alias::EntryOf;
    use quorate_log::golden;

    use serde::{Deserialize, Serialize};

    use super::*;
    use crate::api::attributes::{Attributes, QuorumRule};
    use crate::api::member::{Member, NodeId, Uid};
    use crate::api::status::Tombstone;
    use crate::golden_tests;
    use crate::state::application::command::{CallerRequest, encode};
    use crate::state::application::erased::ApplicationState;
    use crate::state::application::state_machine::StateMachine;
    use crate::state::records::header::{
        SNAPSHOT_FORMAT_EXTRAS, SNAPSHOT_FORMAT_MIN, SNAPSHOT_FORMAT_PLAIN, SNAPSHOT_FORMAT_SETTINGS,
        read_header,
    };
    use crate::state::records::idempotency::request_digest;
    use crate::state::records::raft_types::EntryPayload;
    use crate::state::records::settings::{ClusterCommand, ClusterSettings};
    use quorate::sessions::RequestId;

    type Entry = EntryOf<NodeConfig>;

    #[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
    struct Sum(u64);

    impl StateMachine for Sum {
        type Command = u64;
        type Response = u64;

        fn apply(&mut self, _index: u64, add: u64) -> u64 {
            assert_ne!(add, 13, "unlucky");
            self.0 += add;
            self.0
        }
    }

    fn entry(index: u64, payload: EntryPayload) -> Entry {
        let leader_id = quorate::vote::leader_id_adv::LeaderId { term: 1, node_id: 1 };
        quorate::entry::RaftEntry::new(LogId::<NodeConfig> { leader_id, index }, payload)
    }

    fn add(index: u64, number: u64) -> Entry {
        entry(index, EntryPayload::Normal(LogCommand::new(encode(&number).unwrap())))
    }

    /// A copy of a request that was first proposed after entry 4.
    fn repeated(index: u64, number: u64, leader: Option<(u64, NodeId)>) -> Entry {
        let id = RequestId { client: 7, session: 0, number: 1, after: 4 };
        let command = LogCommand::new(encode(&number).unwrap());
        entry(index, EntryPayload::Normal(command.with_request(CallerRequest { id, leader })))
    }

    fn members(index: u64, ids: &[NodeId]) -> Entry {
        let member = |id: &NodeId| {
            let peer_addr = format!("host{id}:1");
            (*id, Member::new(Uid(u128::from(*id) + 100), peer_addr))
        };
        let nodes: BTreeMap<NodeId, Member> = ids.iter().map(member).collect();
        entry(index, EntryPayload::Membership(Membership::from(nodes)))
    }

    fn apply(replicated: &ReplicatedState, entry: Entry) -> io::Result<ApplyReply> {
        replicated.apply(entry, true)
    }

    /// Members 1 and 2. Node 3 was removed at index 4; the sum is 12 at index 5.
    fn used() -> Arc<ReplicatedState> {
        let replicated = ReplicatedState::new(ApplicationState::new(Sum::default()));
        for entry in
            [members(1, &[1, 2, 3]), add(2, 5), entry(3, EntryPayload::Blank), members(4, &[1, 2]), add(5, 7)]
        {
            apply(&replicated, entry).unwrap();
        }
        replicated
    }

    fn snapshot(replicated: &ReplicatedState) -> Vec<u8> {
        let mut bytes = Vec::new();
        replicated.freeze().write(&mut bytes).unwrap();
        bytes
    }

    #[test]
    fn members_that_leave_are_remembered_in_snapshots() {
        let replicated = used();
        let tombstone = Tombstone { id: 3, uid: Uid(103), index: 4 };
        assert_eq!(replicated.members().tombstones, [(3, tombstone)].into());
        let state = ApplicationState::new(Sum::default());
        let other = ReplicatedState::new(state.clone());
        other.install(replicated.position().applied, &mut snapshot(&replicated).as_slice()).unwrap();
        assert_eq!(other.members(), replicated.members());
        assert_eq!((state.read().0, other.applied()), (12, Some(5)));
        assert_eq!(snapshot(&other), snapshot(&replicated), "equal states give equal bytes");
    }

    /// Member 2 is in zone b, and member 9 is unknown.
    fn settings() -> ClusterSettings {
        let attributes = |zone: &str| Attributes { zone: zone.to_owned(), ..Attributes::default() };
        ClusterSettings { rule: QuorumRule::Copies(2), ..ClusterSettings::default() }
            .with(2, attributes("b"))
            .with(9, attributes("c"))
    }

    fn set(replicated: &ReplicatedState, index: u64, settings: &ClusterSettings) {
        apply(
            replicated,
            entry(index, EntryPayload::Normal(ClusterCommand::Settings(settings.clone()).encode().unwrap())),
        )
        .unwrap();
    }

    #[test]
    fn snapshots_of_every_version_are_read() {
        let headless = |replicated: &ReplicatedState, sum| {
            golden_tests::with_headless_state(&snapshot(replicated), &Sum(sum))
        };
        let requested = used();
        apply(&requested, repeated(6, 10, None)).unwrap();
        let plain =
            [("snapshot", headless(&used(), 12)), ("snapshot-with-request", headless(&requested, 22))];
        set(&requested, 7, &settings());
        let with_settings = headless(&requested, 22);
        requested.move_to(requested.position().with_extras(golden_tests::used_extras()));
        let timed = headless(&requested, 22);
        assert_eq!(read_header::<NodeConfig>(&mut timed.as_slice()).unwrap(), requested.position());
        for (version, written) in [
            (SNAPSHOT_FORMAT_PLAIN, plain.to_vec()),
            (SNAPSHOT_FORMAT_SETTINGS, vec![("snapshot-with-settings", with_settings)]),
            (SNAPSHOT_FORMAT_EXTRAS, vec![("snapshot-with-extras", timed)]),
        ] {
            let written = written.into_iter().map(|(name, bytes)| (name.to_owned(), bytes)).collect();
            golden::check(&golden_tests::folder(&format!("snapshot-{version}")), &written).unwrap();
        }
        for version in SNAPSHOT_FORMAT_MIN..=SNAPSHOT_FORMAT_PLAIN {
            let golden = golden::read(&golden_tests::folder(&format!("snapshot-{version}"))).unwrap();
            let state = ApplicationState::new(Sum::default());
            let replicated: Arc<ReplicatedState> = ReplicatedState::new(state.clone());
            replicated.install(used().position().applied, &mut golden["snapshot"].as_slice()).unwrap();
            assert_eq!((replicated.position(), state.read().0), (used().position(), 12));
        }
    }

    #[test]
    fn settings_are_in_snapshots_until_they_are_the_default_again() {
        let replicated = used();
        let before = snapshot(&replicated);
        set(&replicated, 6, &settings());
        let other: Arc<ReplicatedState> = ReplicatedState::new(ApplicationState::new(Sum::default()));
        other.install(replicated.position().applied, &mut snapshot(&replicated).as_slice()).unwrap();
        assert_eq!((&other.members().settings, other.members()), (&settings(), replicated.members()));
        let position = read_header::<NodeConfig>(&mut snapshot(&replicated).as_slice()).unwrap();
        assert_eq!(position, replicated.position());
        apply(&other, members(7, &[1])).unwrap();
        assert_eq!(other.members().settings.members, BTreeMap::new(), "members that leave are forgotten");
        set(&other, 8, &ClusterSettings::default());
        assert_eq!(snapshot(&other)[..4], before[..4], "earlier versions read it again");
    }

    #[test]
    fn settings_of_a_later_version_stop_the_node() {
        let replicated = used();
        let command = ClusterCommand::Settings(settings()).encode().unwrap();
        let later = LogCommand { envelope: 131, ..command };
        let error = apply(&replicated, entry(6, EntryPayload::Normal(later))).unwrap_err().to_string();
        assert!(error.contains("log entry 6") && error.contains("format 131"), "{error}");
        assert!(apply(&replicated, add(7, 1)).is_err());
    }

    #[test]
    fn a_command_is_applied_once_also_after_a_snapshot() {
        let (replicated, state) = (used(), ApplicationState::new(Sum::default()));
        let first = apply(&replicated, repeated(6, 10, None)).unwrap();
        assert_eq!(apply(&replicated, repeated(7, 10, None)).unwrap(), first);
        let other = ReplicatedState::new(state.clone());
        other.install(replicated.position().applied, &mut snapshot(&replicated).as_slice()).unwrap();
        assert_eq!(apply(&other, repeated(8, 10, None)).unwrap(), first);
        assert_eq!((state.read().0, other.applied()), (22, Some(8)));
    }

    #[test]
    fn an_id_of_another_command_is_refused_also_after_a_snapshot() {
        let remote = |index, number| {
            let EntryPayload::Normal(command) = repeated(index, number, None).payload.clone() else {
                panic!()
            };
            entry(index, EntryPayload::Normal(command.with_digest(request_digest::<Sum>(&[number]).unwrap())))
        };
        let replicated = used();
        let first = apply(&replicated, remote(6, 10)).unwrap();
        let other: Arc<ReplicatedState> = ReplicatedState::new(ApplicationState::new(Sum::default()));
        other.install(replicated.position().applied, &mut snapshot(&replicated).as_slice()).unwrap();
        for state in [&replicated, &other] {
            assert_eq!(apply(state, remote(7, 11)).unwrap(), ApplyReply::Reused);
            assert_eq!(apply(state, remote(8, 10)).unwrap(), first);
        }
        assert_eq!(snapshot(&other), snapshot(&replicated));
    }

    #[test]
    fn a_command_for_one_leader_is_not_applied_for_another() {
        let replicated = used();
        let refused = apply(&replicated, repeated(6, 10, Some((1, 2)))).unwrap();
        assert_eq!(refused, ApplyReply::NotLeader(1));
        let again = apply(&replicated, repeated(7, 10, Some((1, 1)))).unwrap();
        assert_eq!(again, refused, "the answer holds for all copies");
        assert_eq!(apply(&replicated, add(8, 1)).unwrap(), ApplyReply::Response(encode(&13u64).unwrap()));
    }

    #[test]
    fn a_restored_state_takes_no_requests_from_before() {
        let frozen = FrozenState::new(used().position(), ApplicationState::new(Sum(12)).freeze());
        let mut bytes = Vec::new();
        frozen.write(&mut bytes).unwrap();
        let replicated: Arc<ReplicatedState> = ReplicatedState::new(ApplicationState::new(Sum::default()));
        replicated.install(used().position().applied, &mut bytes.as_slice()).unwrap();
        assert_eq!(apply(&replicated, repeated(6, 10, None)).unwrap(), ApplyReply::Expired(6));
    }

    #[test]
    fn a_snapshot_shows_the_state_when_it_was_frozen() {
        let replicated = used();
        let frozen = replicated.freeze();
        apply(&replicated, add(6, 100)).unwrap();
        let mut bytes = Vec::new();
        frozen.write(&mut bytes).unwrap();
        let state = ApplicationState::new(Sum::default());
        let position = read_header::<NodeConfig>(&mut bytes.as_slice()).unwrap();
        ReplicatedState::<NodeConfig>::new(state.clone())
            .install(position.applied, &mut bytes.as_slice())
            .unwrap();
        assert_eq!((position.applied.unwrap().index, state.read().0), (5, 12));
    }

    #[test]
    fn a_damaged_snapshot_is_an_error_and_changes_nothing() {
        let replicated = used();
        let bytes = snapshot(&replicated);
        let state = ApplicationState::new(Sum(1));
        let target: Arc<ReplicatedState> = ReplicatedState::new(state.clone());
        let expected = replicated.position().applied;
        // Without its last byte, the state still decodes, to 1 instead of 12. The checksum of the file covers
        // that case.
        for length in 0..bytes.len() - 1 {
            assert!(target.install(expected, &mut &bytes[..length]).is_err(), "cut at {length}");
        }
        let mut newer = bytes.clone();
        newer[0] = 9;
        assert!(
            target.install(expected, &mut newer.as_slice()).unwrap_err().to_string().contains("format 9")
        );
        let mut endless = bytes.clone();
        endless[4..8].copy_from_slice(&u32::MAX.to_le_bytes());
        assert!(
            target.install(expected, &mut endless.as_slice()).unwrap_err().to_string().contains("claims")
        );
        let other = target.install(None, &mut bytes.as_slice()).unwrap_err();
        assert!(other.to_string().contains("announced"), "{other}");
        assert_eq!((state.read().0, target.applied()), (1, None));
    }

    #[test]
    fn a_panic_and_an_unknown_command_are_errors_that_name_the_index() {
        let replicated = used();
        let panicked = apply(&replicated, add(6, 13)).unwrap_err().to_string();
        assert!(panicked.contains("entry 6") && panicked.contains("unlucky"), "{panicked}");
        assert!(apply(&replicated, add(7, 1)).is_err(), "nothing is applied to what a panic left");
        assert_eq!(replicated.applied(), Some(5));
        let unknown = EntryPayload::Normal(LogCommand::new(Bytes::from_static(&[0xff])));
        let unknown = apply(&used(), entry(6, unknown)).unwrap_err().to_string();
        assert!(unknown.contains("entry 6") && unknown.contains("cannot be read"), "{unknown}");
    }
}
