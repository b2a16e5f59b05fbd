//! A node on a simulated machine with its disk.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use quorate::Config;
use quorate::log_id::LogIdOptionExt;
use quorate::raft::PurgeWatermark;
use quorate::rt::nonpoison::Mutex;
use quorate::sessions::Sessions;
use quorate::storage::{RaftLogReader, RaftLogStorage};
use quorate_grpc::testing as codec;
use quorate_log::sim_disk::SimDisk;
use quorate_log::{LogStore, Options, Postcard, Writer};
use quorate_node::StateMachine as _;
use quorate_node::testing::SessionReply;
use quorate_rt::{AsyncRuntime, WatchReceiver};
use quorate_server::machine::KeyValue;
use tokio::sync::Notify;

use crate::library::cluster::Damage;
use crate::library::engine::{Engine, SimFolders};
use crate::library::frames::{self, Kind};
use crate::library::net::Net;
use crate::library::network::Factory;
use crate::library::observer::Watch;
use crate::library::runtime::SimRuntime;
use crate::library::server::{Power, Server};
use crate::library::settings::Keeps;
use crate::library::types::{Machine, Raft, Shared, Snapshots, State, Types};
use crate::library::watched::{OwnState, WatchedLog, WatchedMachine, WatchedState};
use crate::library::{engine, world};

/// The speed of a disk. Clones refer to the same disk.
#[derive(Clone)]
pub struct Pace(Arc<AtomicU64>);

/// Marks the error of a node whose disk lost data undetectably. No log can detect this on its own, but the node would
/// break its promises. The observer, which knows what was lost, switches it off.
pub const UNDETECTED: &str = "forgotten without a trace";

/// The pace of a disk that hangs.
const HANGS: u64 = u64::MAX;
/// How often a write checks for a new pace of its disk.
const LOOK: Duration = Duration::from_millis(20);
/// Resolution of the random duration of a write.
const SHARES: u64 = 1_000;

impl Pace {
    /// A disk whose writes take at most `write_ns`.
    pub fn new(write_ns: u64) -> Self {
        Self(Arc::new(AtomicU64::new(write_ns)))
    }

    pub fn set(&self, write_ns: u64) {
        self.0.store(write_ns, Ordering::Relaxed);
    }

    /// Lets all writes hang from now on.
    pub fn stop(&self) {
        self.set(HANGS);
    }

    fn write_ns(&self) -> u64 {
        self.0.load(Ordering::Relaxed).max(1)
    }

    /// Waits for the duration of one write: a random share of the maximum, which may change in the meantime.
    async fn pass(&self) {
        let (share, mut passed) = (world::below(SHARES), 0);
        loop {
            if self.0.load(Ordering::Relaxed) == HANGS {
                SimRuntime::sleep(LOOK).await;
                continue;
            }
            let takes = self.write_ns() / SHARES * share;
            if takes <= passed {
                return;
            }
            let slice = Duration::from_nanos(takes - passed).min(LOOK);
            SimRuntime::sleep(slice).await;
            passed += slice.as_nanos() as u64;
        }
    }
}

/// Interval at which a log-only node asks what it may purge.
const WATERMARK_INTERVAL: Duration = Duration::from_millis(200);

/// The result of a start.
pub enum Booted<C: Types> {
    Starting,
    Up(Raft<C>),
    /// The node cannot start from its disk, or stopped during the start.
    Refused(String),
}

/// Everything that a node needs to start.
#[derive(Clone)]
pub struct Boot<C: Types> {
    pub id: u64,
    pub config: Arc<Config>,
    pub log: Options,
    pub disk: SimDisk,
    /// Storage for the application's own state, if it saves one.
    pub state_disk: SimDisk,
    pub power: Power,
    pub pace: Pace,
    /// Maximum delay before the state machine starts a batch.
    pub slow_ns: u64,
    pub keeps: Keeps,
    pub net: Net<C>,
    pub watch: Watch<C>,
    /// Damage to the disk so far.
    pub damage: Damage,
}

/// The result of a start, shared with the task that sets it.
pub type Outcome<C> = Arc<Mutex<Booted<C>>>;

/// Starts a node in a task of its own.
pub fn start<C: Types>(boot: Boot<C>) -> Outcome<C> {
    let outcome: Outcome<C> = Arc::new(Mutex::new(Booted::Starting));
    let reported = outcome.clone();
    world::spawn_on(boot.id, async move {
        let booted = match open(boot).await {
            Ok(raft) => Booted::Up(raft),
            Err(why) => Booted::Refused(why),
        };
        *reported.lock() = booted;
    });
    outcome
}

async fn open<C: Types>(boot: Boot<C>) -> Result<Raft<C>, String> {
    let Boot { id, config, log, disk, state_disk, power, pace, slow_ns, keeps, net, watch, damage } = boot;
    let opened = LogStore::<C, Postcard, SimDisk>::stepped(disk.clone(), log);
    let (mut log, writer) = opened.map_err(|error| error.to_string())?;
    if crate::storage::reuse::is_on(id, &disk) {
        log.log().reuse_segments();
    }
    world::spawn(write(writer, pace));
    let sessions = Sessions::with_limits(keeps.sessions, 1 << 20);
    let is_on_disk = keeps.is_on_disk(id);
    let is_log_only = keeps.is_log_only(id);
    let (shared, read, state) = match is_on_disk {
        _ if is_log_only => {
            let nothing: Reader = Arc::new(|_: &str| None);
            (Shared::log_only(KeyValue::COMMAND_VERSION), nothing, None)
        }
        true => open_engine::<C>(&state_disk, sessions).map_err(|error| error.to_string())?,
        false => in_memory(sessions),
    };
    let snapshots = Snapshots::<C>::open(disk.clone()).map_err(|error| error.to_string())?;
    let reached = log.log().clone();
    let reaches = move |index| {
        reached.bounds().is_ok_and(|bounds| bounds.purged.is_none_or(|(purged, _)| purged <= index))
    };
    let snapshots = Arc::new(snapshots.of(&shared, reaches));
    let covered =
        snapshots.newest().and_then(|stored| stored.position.applied).max(shared.position().applied);
    watch.has_snapshot(id, covered.map_or(0, |last| last.index + 1));
    check(id, &mut log, &watch, damage).await.map_err(|error| error.to_string())?;
    let purged = log.get_log_state().await.map_err(|error| error.to_string())?.last_purged_log_id;
    let own = match keeps.state_one_in.filter(|_| !is_on_disk && !is_log_only) {
        Some(one_in) => {
            Some(OwnState::open(state_disk, shared.clone(), one_in).await.map_err(|e| e.to_string())?)
        }
        None => None,
    };
    let applied = shared.position().applied;
    if applied.next_index() < purged.next_index() {
        snapshots.check_reach(purged.as_ref()).map_err(|error| error.to_string())?;
    }
    watch.restored(id, applied.next_index());
    watch.holds_state(id, state.as_ref());
    let machine: Machine<C> = Machine::new(shared.clone(), snapshots.clone());
    let machine = WatchedMachine {
        node: id,
        machine,
        own,
        is_on_disk,
        state: state.clone(),
        is_log_only,
        slow_ns,
        watch: watch.clone(),
    };
    let saves_commit = keeps.commit;
    let store = WatchedLog { node: id, log, saves_commit, watch: watch.clone(), pending: Arc::default() };
    let factory = Factory { id, net: net.clone(), snapshots: snapshots.clone(), watch: watch.clone() };
    let raft = quorate::Raft::build(id, config, factory, store, machine).await.map_err(|e| e.to_string())?;
    raft.runtime_config().voter_attributes(keeps.attributes());
    raft.runtime_config().failover(keeps.failover.of(id));
    raft.run();
    if is_log_only {
        world::spawn(poll_watermark(id, raft.clone(), net.clone()));
    }
    let server = Server { id, raft: raft.clone(), read, shared, state, is_log_only, snapshots, watch, power };
    net.connect(id, server);
    Ok(raft)
}

/// Asks the leader now and then which entries all voters with a state hold.
async fn poll_watermark<C: Types>(id: u64, raft: Raft<C>, net: Net<C>) {
    loop {
        SimRuntime::sleep(WATERMARK_INTERVAL).await;
        let leader = raft.metrics().borrow_watched().current_leader.filter(|leader| *leader != id);
        let Some(leader) = leader else { continue };
        let question = frames::seal(Kind::Watermark, &[]);
        let Ok(answer) = net.call(id, leader, question, WATERMARK_INTERVAL).await else { continue };
        let Some((Kind::Answer, message)) = frames::open(&answer) else { continue };
        if let Ok(Some((vote, end))) = codec::read_value(&message) {
            raft.set_purge_watermark(&PurgeWatermark { vote, end });
        }
    }
}

type Reader = Arc<dyn Fn(&str) -> Option<Bytes> + Send + Sync>;

/// A state in memory, with a function that reads the value of a key.
fn in_memory<C: Types>(
    sessions: Sessions<SessionReply>,
) -> (Arc<Shared<C>>, Reader, Option<WatchedState<C>>) {
    let state = State::new(KeyValue::default());
    let read: Reader = Arc::new({
        let state = state.clone();
        move |key: &str| state.read().get(key).map(|value| value.bytes)
    });
    let shared = Shared::with_sessions(state.clone(), sessions);
    let checksum = Arc::new(move || engine::checksum(&state.read()));
    (shared.clone(), read, Some(WatchedState { shared, checksum }))
}

/// Opens a state on disk. Returns it with a function that reads the value of a key.
fn open_engine<C: Types>(
    disk: &SimDisk,
    sessions: Sessions<SessionReply>,
) -> std::io::Result<(Arc<Shared<C>>, Reader, Option<WatchedState<C>>)> {
    let (of_engine, folders) = (disk.clone(), Arc::new(SimFolders(disk.clone())));
    let open = move |folder: &Path| Engine::open(&of_engine, folder);
    let (shared, state) = Shared::open_on_disk(open, folders, sessions)?;
    let checksum = Arc::new({
        let state = state.clone();
        move || state.read().checksum()
    });
    let watched = WatchedState { shared: shared.clone(), checksum };
    Ok((shared, Arc::new(move |key: &str| state.read().get(key)), Some(watched)))
}

/// Passes the contents of the log to the observer at a start.
async fn check<C: Types>(
    id: u64,
    log: &mut LogStore<C, Postcard, SimDisk>,
    watch: &Watch<C>,
    damage: Damage,
) -> std::io::Result<()> {
    let mut reader = log.get_log_reader().await;
    let vote = reader.read_vote().await?;
    let purged = log.get_log_state().await?.last_purged_log_id.next_index();
    let entries = reader.try_get_log_entries(purged..).await?;
    let has: BTreeMap<_, _> =
        entries.into_iter().map(|entry| (entry.log_id.index, entry.log_id.clone())).collect();
    match watch.started(id, vote.as_ref(), &has, purged) {
        Some(lost) if lost.is_undetectable(damage) => {
            Err(std::io::Error::other(format!("{UNDETECTED}: {}", lost.text)))
        }
        Some(lost) => {
            watch.violated(lost.text);
            Ok(())
        }
        None => Ok(()),
    }
}

/// Steps the writer whenever there is work, each time after the duration of a write.
async fn write(mut writer: Writer<SimDisk>, pace: Pace) {
    let work = Arc::new(Notify::new());
    let raised = work.clone();
    writer.on_work(move || raised.notify_one());
    loop {
        pace.pass().await;
        match writer.step() {
            Err(_) => return,
            Ok(true) => continue,
            Ok(false) => {}
        }
        if SimRuntime::timeout(Duration::from_millis(20), work.notified()).await.is_err() {
            if writer.idle().is_err() {
                return;
            }
            if !writer.is_waiting() {
                work.notified().await;
            }
        }
    }
}
