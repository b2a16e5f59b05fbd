//! The open storage of one node.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};
use std::{fmt, io};

use futures_util::FutureExt;
use quorate_log::sim_disk::SimDisk;
use quorate_log::{LogError, Options, Writer};

use crate::library::world;
use crate::storage::machine::{Chain, Log, Machine, Shared, Snapshots, State};

/// How often a call may find the disk full before it fails.
const SHORTAGES_MAX: u32 = 10;

pub struct Node {
    pub log: Log,
    pub writer: Writer<SimDisk>,
    pub state: Arc<State>,
    pub shared: Arc<Shared>,
    pub snapshots: Arc<Snapshots>,
    pub machine: Machine,
}

/// Why a node cannot start from its disk.
#[derive(Debug)]
pub enum Refused {
    Log(LogError),
    Snapshots(io::Error),
}

impl Refused {
    /// Whether the error may be temporary, so that another attempt may succeed.
    pub fn is_passing(&self) -> bool {
        match self {
            Self::Log(error) => {
                matches!(error, LogError::Io { .. } | LogError::NoSpace { .. } | LogError::Failed { .. })
            }
            Self::Snapshots(error) => {
                let inner = error.get_ref().and_then(|inner| inner.downcast_ref::<LogError>());
                matches!(
                    inner,
                    Some(LogError::Io { .. } | LogError::NoSpace { .. } | LogError::Failed { .. }) | None
                )
            }
        }
    }
}

impl fmt::Display for Refused {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Log(error) => write!(f, "{error}"),
            Self::Snapshots(error) => write!(f, "{error}"),
        }
    }
}

impl Node {
    pub fn open(disk: &SimDisk, options: Options) -> Result<Self, Refused> {
        let (log, writer) = Log::stepped(disk.clone(), options).map_err(Refused::Log)?;
        let snapshots = Arc::new(Snapshots::open(disk.clone()).map_err(Refused::Snapshots)?);
        let state = State::new(Chain::default());
        let shared: Arc<Shared> = Shared::new(state.clone());
        let machine = Machine::new(shared.clone(), snapshots.clone());
        Ok(Self { log, writer, state, shared, snapshots, machine })
    }
}

/// Runs a future that waits for the disk to its end, and steps the writer while it waits.
pub fn drive<T>(writer: &mut Writer<SimDisk>, future: impl Future<Output = T>) -> T {
    let mut future = pin!(future);
    let mut context = Context::from_waker(Waker::noop());
    let mut shortages = SHORTAGES_MAX;
    loop {
        if let Poll::Ready(done) = future.as_mut().poll(&mut context) {
            return done;
        }
        let worked = writer.step().unwrap_or(false);
        let moved = worked || world::poll_one().is_some() || time_passes();
        if !moved && writer.is_waiting() && shortages > 0 {
            // Writes that wait for space, or failed for lack of space, continue when there is some.
            writer.directory().set_capacity(None);
            shortages -= 1;
        } else if !moved {
            // A failed writer reports its error on the next poll, or never.
            let last = future.as_mut().poll(&mut context);
            let Poll::Ready(done) = last else { panic!("I18: a call never returns") };
            return done;
        }
    }
}

/// Runs a call to its end like [`drive`], or only starts it, as if the caller had dropped the future: the call takes
/// effect later anyway. Returns whether it has ended.
pub fn unless_dropped(
    patient: bool,
    writer: &mut Writer<SimDisk>,
    call: impl Future<Output = io::Result<()>>,
) -> io::Result<bool> {
    if patient {
        return drive(writer, call).map(|()| true);
    }
    call.now_or_never().map_or(Ok(false), |ended| ended.map(|()| true))
}

/// Runs a future that waits only for time to its end.
pub fn finish<T>(future: impl Future<Output = T>) -> T {
    let mut future = pin!(future);
    let woken = Arc::new(WakeFlag::default());
    let waker = Waker::from(woken.clone());
    let mut context = Context::from_waker(&waker);
    loop {
        if let Poll::Ready(done) = future.as_mut().poll(&mut context) {
            return done;
        }
        // A state machine yields after many entries, and then waits for nothing.
        let moved = world::poll_one().is_some() || time_passes() || woken.0.swap(false, Ordering::Relaxed);
        assert!(moved, "I18: a call never returns");
    }
}

#[derive(Default)]
struct WakeFlag(AtomicBool);

impl Wake for WakeFlag {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Advances time to the next event, if there is any.
fn time_passes() -> bool {
    world::awaits_time() && world::advance(u64::MAX)
}
