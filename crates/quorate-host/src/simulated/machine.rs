//! A simulated machine, as seen from outside: its power, its disks and its clocks.

use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;
use std::{fmt, io};

use quorate_log::sim_disk::SimDisk;
use rand::RngExt as _;

use super::clocks::MachineClocks;
use super::disk::Disks;
use super::process::{Kernel, Process, ProcessRuntime};
use super::{ROUND_MIN, SharedWorld, WorldState};

/// A machine of a [`World`](super::World). Clones refer to the same one.
#[derive(Clone)]
pub struct Machine {
    state: SharedWorld,
    address: IpAddr,
}

/// What the processes of a machine have used so far.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, Default)]
pub struct Usage {
    /// Writes to sockets.
    pub packets: u64,
    /// The bytes of these writes.
    pub bytes: u64,
    /// Zero without [a clock](super::World::set_cpu_clock).
    pub cpu_time: Duration,
}

pub(super) struct Hardware {
    pub(super) usage: Usage,
    pub(super) disks: Disks,
    /// See [`Machine::set_step_time`].
    pub(super) step_time: Duration,
    pub(super) clocks: MachineClocks,
    /// Number of writes, syncs and changes of names so far.
    changes: u64,
    /// At which change the machine crashes instead of making it, and how.
    crash: Option<(u64, fn(&mut WorldState, IpAddr))>,
}

impl Machine {
    pub(super) fn of(state: &SharedWorld, address: IpAddr) -> Self {
        state.lock().hardware(address);
        Self { state: state.clone(), address }
    }

    /// Its address in the network.
    pub fn address(&self) -> IpAddr {
        self.address
    }

    /// Starts a process, and turns the power on if needed.
    pub fn start(&self) -> Process {
        let running = ProcessRuntime::new(Kernel::new(&self.state, self.address));
        let process = running.handle();
        let mut state = self.state.lock();
        state.network.set_on(self.address, true);
        state.started.push(running);
        state.round = ROUND_MIN;
        process
    }

    /// Runs a function at once, as a short process without a runtime: an offline command, or calls of [`fs`](crate::fs). This
    /// also works while the power is off, and never waits for a sync.
    pub fn with<T>(&self, work: impl FnOnce() -> T) -> T {
        let kernel = Kernel::new(&self.state, self.address);
        let result = kernel.enter(work);
        self.state.lock().kill(kernel.id);
        result
    }

    /// Kills all processes, and loses or tears what is not synced. Peers hear nothing until the next [`start`](Self::start).
    pub fn fail_power(&self) {
        self.state.lock().fail_power(self.address);
    }

    /// Lets this many [changes](Self::changes) pass. Then the power fails in place of the next one. `None` cancels that.
    pub fn fail_power_after(&self, changes: Option<u64>) {
        self.crash_after(changes, WorldState::fail_power);
    }

    /// As [`fail_power_after`](Self::fail_power_after), but only kills all processes.
    pub fn kill_after(&self, changes: Option<u64>) {
        self.crash_after(changes, WorldState::kill_all);
    }

    /// Whether the power is on.
    pub fn is_on(&self) -> bool {
        self.state.lock().network.is_on(self.address)
    }

    /// Number of writes, syncs and changes of names so far.
    pub fn changes(&self) -> u64 {
        self.hardware(|hardware| hardware.changes)
    }

    /// For measurements.
    #[doc(hidden)]
    pub fn usage(&self) -> Usage {
        self.hardware(|hardware| hardware.usage)
    }

    /// The disk that holds a path, to set its size or its faults. A new one has 64 MiB.
    pub fn disk(&self, path: impl AsRef<Path>) -> SimDisk {
        self.hardware(|hardware| hardware.disks.disk(path.as_ref()))
    }

    /// Mounts a disk on a folder, which is created if needed: the one that was there before, or a new one.
    ///
    /// # Errors
    /// The path is that of a file.
    pub fn mount(&self, folder: impl AsRef<Path>) -> io::Result<()> {
        let seed = self.state.lock().random.random();
        self.hardware(|hardware| hardware.disks.mount(folder.as_ref(), seed))
    }

    /// Syncs the disk of a folder, and unmounts it. Open files stay usable.
    pub fn unmount(&self, folder: impl AsRef<Path>) {
        self.hardware(|hardware| hardware.disks.unmount(folder.as_ref()));
    }

    /// Makes all files and names durable.
    pub fn sync_all(&self) {
        self.hardware(|hardware| hardware.disks.sync_all());
    }

    /// Sets how long a sync takes at or below a path. With [`Duration::MAX`], it hangs until the next call.
    ///
    /// The writer of a log and the probes wait before they sync. Other blocking work runs at once, and only its result is late.
    pub fn set_sync_time(&self, path: impl AsRef<Path>, time: Duration) {
        self.hardware(|hardware| hardware.disks.set_sync_time(path.as_ref(), time));
    }

    /// Sets the CPU time that a fleet takes for each step of a replica: a message, a turn, or the result of a job. The default is zero.
    ///
    /// All tasks of the process are late by that time, as with [`World::compute`](super::World::compute).
    pub fn set_step_time(&self, time: Duration) {
        self.hardware(|hardware| hardware.step_time = time);
    }

    /// Sets how far the wall clock is ahead of that of the world, in milliseconds.
    pub fn set_wall_clock_offset(&self, offset_ms: i64) {
        self.hardware(|hardware| hardware.clocks.wall_offset_ms = offset_ms);
    }

    /// Sets the rate of the wall clock and of the monotonic clock, in thousandths of the right one: 1083 is the fastest slew of
    /// chrony, and 0 a frozen virtual machine. This affects the cluster's time, but not the timers of Tokio.
    pub fn set_clock_rate(&self, permille: u32) {
        let now = self.state.lock().time();
        self.hardware(|hardware| hardware.clocks.set_rate(now, permille));
    }

    /// Lets the monotonic clock jump forward, as after the faulty migration of a virtual machine. The timers of Tokio do not notice.
    pub fn advance_monotonic_clock(&self, by: Duration) {
        self.hardware(|hardware| hardware.clocks.jump(by));
    }

    fn crash_after(&self, changes: Option<u64>, crash: fn(&mut WorldState, IpAddr)) {
        self.hardware(|hardware| {
            hardware.crash = changes.map(|changes| (hardware.changes.saturating_add(changes), crash));
        });
    }

    fn hardware<T>(&self, work: impl FnOnce(&mut Hardware) -> T) -> T {
        work(self.state.lock().hardware(self.address))
    }
}

impl fmt::Debug for Machine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Machine").field("address", &self.address).finish_non_exhaustive()
    }
}

impl Hardware {
    pub(super) fn new(seed: u64) -> Self {
        Self {
            disks: Disks::new(seed),
            step_time: Duration::ZERO,
            clocks: MachineClocks::new(seed),
            usage: Usage::default(),
            changes: 0,
            crash: None,
        }
    }

    /// Counts a change. Returns the crash that is due in its place.
    pub(super) fn count_change(&mut self) -> Option<fn(&mut WorldState, IpAddr)> {
        let due = self.crash.take_if(|(at, _)| *at <= self.changes);
        self.changes += 1;
        due.map(|(_, crash)| crash)
    }
}
