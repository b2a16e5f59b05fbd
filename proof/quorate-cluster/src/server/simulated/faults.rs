//! Faults of simulated machines.

use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use quorate_host::fs::File;
use quorate_node::testing;

use super::hosts::{Hosts, ROOT};
use crate::acts::{Acts, Verb};
use crate::faults::Faults;
use crate::server::backend::{Files as _, Hardware, PLENTY_BYTES};
use crate::server::machine::Machine;
use crate::simulation::{self, OPERATOR, address, events};

/// Free space with which a node chooses the smallest segments for its log.
const SMALL_BYTES: u64 = 64 << 20;

/// What the checker remembers of a machine.
#[derive(Default)]
pub(super) struct Condition {
    /// The number of changes of its disks after which its power fails.
    fails_after: Option<u64>,
    has_failed: bool,
    /// The folder of the disk on which its node can open no file.
    without_descriptors: Option<PathBuf>,
    /// The folder of its state, while that has a disk of its own.
    state_disk: Option<PathBuf>,
}

impl Hosts {
    /// Does something on a machine that does not bring its next power failure nearer, and has file descriptors of its own.
    pub(super) fn undisturbed<T>(&self, at: IpAddr, work: impl FnOnce(&testing::SimulatedMachine) -> T) -> T {
        let left = self.set_power_failure(at, None);
        let machine = self.world.machine(at);
        let disk =
            self.condition(at, |condition| condition.without_descriptors.clone()).map(|it| machine.disk(it));
        disk.iter().for_each(|disk| disk.set_out_of_descriptors(false));
        let result = work(&machine);
        disk.iter().for_each(|disk| disk.set_out_of_descriptors(true));
        self.set_power_failure(at, left);
        result
    }

    /// Sets the number of changes that a machine still makes, and returns the number that was left before.
    fn set_power_failure(&self, at: IpAddr, changes: Option<u64>) -> Option<u64> {
        let host = self.world.machine(at);
        host.fail_power_after(changes);
        self.condition(at, |condition| {
            let last = std::mem::replace(
                &mut condition.fails_after,
                changes.map(|changes| host.changes() + changes),
            );
            let left = last?.checked_sub(host.changes());
            condition.has_failed |= left.is_none();
            left
        })
    }

    /// Takes most of the space of a disk that is nearly empty while its node starts. Otherwise, half of the time of a sequence is spent
    /// on filling segments with zeros.
    pub(super) fn with_small_segments(&self, machine: &Machine, start: impl FnOnce()) -> io::Result<()> {
        let (free, disk) = (
            self.free_at(&machine.volume())?,
            self.world.machine(address(machine.number)).disk(machine.volume()),
        );
        if let Some(used) = PLENTY_BYTES.checked_sub(free).filter(|used| *used < SMALL_BYTES / 2) {
            disk.set_capacity(Some(used + SMALL_BYTES));
            start();
            disk.set_capacity(Some(PLENTY_BYTES));
        }
        Ok(())
    }

    fn condition<T>(&self, at: IpAddr, change: impl FnOnce(&mut Condition) -> T) -> T {
        change(self.conditions.borrow_mut().entry(at).or_default())
    }

    /// Moves a state back to the disk of its directory, before a folder that contains it is moved or removed.
    pub(super) fn unmount_below(&self, folder: &Path) -> io::Result<()> {
        let at = Self::owner(folder);
        let state =
            self.condition(at, |condition| condition.state_disk.take_if(|state| state.starts_with(folder)));
        let Some(state) = state else { return Ok(()) };
        self.keeping(&state, || {
            self.world.machine(at).unmount(&state);
            Ok(())
        })
    }

    /// Changes the disk of a folder, whose content stays.
    fn keeping(&self, folder: &Path, change: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
        let between = Path::new(ROOT).join("between");
        self.copy(folder, &between)?;
        self.at(folder, || quorate_host::fs::list(folder))?
            .iter()
            .try_for_each(|entry| self.remove(&entry.path))?;
        change().and_then(|()| self.copy_into(&between, folder))
    }

    fn mount(&self, folder: &Path) -> io::Result<()> {
        let host = self.world.machine(Self::owner(folder));
        host.mount(folder).map(|()| host.disk(folder).set_capacity(Some(PLENTY_BYTES)))
    }

    fn free_at(&self, folder: &Path) -> io::Result<u64> {
        self.at(folder, || File::open(folder)?.free())
    }

    /// The folder whose disk is filled.
    fn filled(&self, machine: &Machine) -> PathBuf {
        let state = self.condition(address(machine.number), |condition| condition.state_disk.clone());
        state.unwrap_or_else(|| machine.volume())
    }
}

impl Hardware for Hosts {
    fn equip(&self, machines: &[Machine], _: &Acts) -> io::Result<()> {
        for at in machines.iter().map(|machine| address(machine.number)).chain([OPERATOR]) {
            self.world.machine(at).disk(ROOT).set_capacity(Some(PLENTY_BYTES));
        }
        self.create_folder(Path::new(ROOT))?;
        machines.iter().try_for_each(|machine| self.mount(&machine.volume()))
    }

    fn supports(&self, verb: Verb) -> bool {
        verb != Verb::Throttle
    }

    fn impose(&self, machines: &[Machine], faults: &Faults) -> io::Result<()> {
        let volumes =
            Vec::from_iter(machines.iter().map(|machine| (machine.number.into(), machine.volume())));
        simulation::impose(&self.world, faults, self.timing, &volumes);
        for machine in machines.iter().filter(|machine| faults.of(machine.number).state_hangs) {
            for folder in ["state", "snapshots"] {
                self.world
                    .machine(address(machine.number))
                    .set_sync_time(machine.data().join(folder), Duration::MAX);
            }
        }
        for (number, volume) in volumes {
            let volume = faults.of(number).lacks_descriptors.then_some(volume);
            self.condition(address(number), |condition| condition.without_descriptors = volume);
        }
        Ok(())
    }

    fn free(&self, machine: &Machine) -> Option<u64> {
        self.free_at(&self.filled(machine)).ok()
    }

    fn leave(&self, machine: &Machine, free: u64) -> io::Result<()> {
        let folder = self.filled(machine);
        let disk = self.world.machine(address(machine.number)).disk(&folder);
        disk.set_capacity(Some(PLENTY_BYTES));
        disk.set_capacity(Some(PLENTY_BYTES.min(PLENTY_BYTES - self.free_at(&folder)? + free)));
        Ok(())
    }

    fn can_move_state(&self, machine: &Machine) -> bool {
        self.filled(machine) == machine.volume()
    }

    fn move_state(&self, machine: &Machine) -> io::Result<()> {
        let state = machine.data().join("state");
        self.keeping(&state, || self.mount(&state))?;
        self.condition(address(machine.number), |condition| condition.state_disk = Some(state));
        Ok(())
    }

    fn lose_unsynced(&self, machine: &Machine) -> io::Result<bool> {
        self.world.machine(address(machine.number)).fail_power();
        Ok(true)
    }

    fn sync_all(&self, machine: &Machine) -> io::Result<()> {
        self.world.machine(address(machine.number)).sync_all();
        Ok(())
    }

    fn fail_power_at(&self, machine: &Machine, change: Option<u8>) -> bool {
        self.set_power_failure(address(machine.number), change.map(|change| u64::from(change) - 1));
        true
    }

    fn has_power_failed(&self, machine: &Machine) -> bool {
        let at = address(machine.number);
        self.undisturbed(at, |_| ());
        let has_failed = self.condition(at, |condition| std::mem::take(&mut condition.has_failed));
        if has_failed {
            events::log(machine.number.into(), "-- the power has failed\n");
        }
        has_failed
    }
}
