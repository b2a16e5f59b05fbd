//! Faults of real machines: small disks in memory, and what the preloaded library does.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt as _, symlink};
use std::path::PathBuf;

use super::Processes;
use super::journal::undo;
use super::rig::Mount;
use crate::acts::{Acts, Verb};
use crate::backend::{Faults, Files as _};
use crate::machine::Machine;

/// Attempts to fill the disk of a node that writes.
const FILL_ATTEMPTS_MAX: usize = 20;

/// What the machines have for the faults of one sequence. Without such faults, they run on the plain system.
#[derive(Debug, Default)]
pub(super) struct Equipment {
    library: Option<PathBuf>,
    journals: bool,
    /// The small disks of each machine. A second one is for its state.
    mounts: BTreeMap<u8, Vec<Mount>>,
    /// Number of files that have lost unsynced writes.
    pub(super) undone: u64,
}

impl Equipment {
    /// The variables for the preloaded library.
    pub(super) fn environment(&self, machine: &Machine) -> Vec<(&'static str, PathBuf)> {
        let Some(library) = self.library.clone() else { return Vec::new() };
        let mut all = vec![("LD_PRELOAD", library), ("QUORATE_LIFE_SWITCHES", machine.dir.join("switches"))];
        all.extend(self.journals.then(|| ("QUORATE_LIFE_JOURNAL", journal(machine))));
        all
    }
}

impl Faults for Processes {
    fn equip(&self, machines: &[Machine], acts: &Acts) -> io::Result<()> {
        let (rig, mut equipment) = (&self.programs.rig, self.equipment.borrow_mut());
        let journals = acts.has(&[Verb::PowerFail, Verb::PowerFailAll]);
        let preloads = journals || acts.has(&[Verb::Hang, Verb::Cut, Verb::Bridge, Verb::Expire]);
        equipment.library = rig.library().filter(|_| preloads);
        equipment.journals = journals && equipment.library.is_some();
        for machine in machines {
            fs::create_dir_all(machine.volume())?;
            let fills = |verb, number| matches!(verb, Verb::Fill | Verb::Cramp) && number == machine.number;
            if rig.can_mount() && acts.0.iter().any(|act| fills(act.verb, act.on[0])) {
                let mount = Mount::new(&machine.volume()).map_err(io::Error::other)?;
                equipment.mounts.insert(machine.number, vec![mount]);
            }
        }
        Ok(())
    }

    fn can_switch(&self) -> bool {
        self.equipment.borrow().library.is_some()
    }

    fn switch(&self, machines: &[Machine], cuts: &BTreeSet<(u8, u8)>, days_ahead: u16) -> io::Result<()> {
        for machine in machines.iter().filter(|_| self.can_switch()) {
            let is_cut = |other: &Machine| cuts.contains(&(machine.number, other.number));
            let ports =
                machines.iter().map(|other| if is_cut(other) { other.addresses[1].port() } else { 0 });
            let switches = [machine.hangs.into(), days_ahead].into_iter().chain(ports);
            // In place, because the node has mapped the file.
            let file = File::options()
                .create(true)
                .write(true)
                .truncate(false)
                .open(machine.dir.join("switches"))?;
            file.write_all_at(&switches.flat_map(u16::to_ne_bytes).collect::<Vec<u8>>(), 0)?;
        }
        Ok(())
    }

    fn free(&self, machine: &Machine) -> Option<u64> {
        self.equipment.borrow().mounts.get(&machine.number)?.iter().map(Mount::free).min()
    }

    fn leave(&self, machine: &Machine, free: u64) -> io::Result<()> {
        let equipment = self.equipment.borrow();
        let mounts = equipment.mounts.get(&machine.number).map_or(&[][..], Vec::as_slice);
        // Only one of its disks is filled at a time, because the link changes only while both have room.
        let mount = if machine.data().join("state").is_symlink() { mounts.last() } else { mounts.first() };
        let Some(mount) = mount else { return Ok(()) };
        let attempts =
            (1..FILL_ATTEMPTS_MAX).fold(mount.leave(free), |done, _| done.or_else(|_| mount.leave(free)));
        attempts.map_err(io::Error::other)
    }

    fn can_move_state(&self, machine: &Machine) -> bool {
        let equipment = self.equipment.borrow();
        // The journal tells files apart by their inodes, which are unique only on one disk.
        !equipment.journals && equipment.mounts.get(&machine.number).is_some_and(|mounts| mounts.len() == 1)
    }

    fn move_state(&self, machine: &Machine) -> io::Result<()> {
        let (state, apart) = (machine.data().join("state"), machine.dir.join("state-disk"));
        fs::create_dir(&apart)?;
        let mount = Mount::new(&apart).map_err(io::Error::other)?;
        self.equipment.borrow_mut().mounts.entry(machine.number).or_default().push(mount);
        self.copy(&state, &apart.join("state"))?;
        self.remove(&state)?;
        symlink(apart.join("state"), state)
    }

    fn lose_unsynced(&self, machine: &Machine) -> io::Result<bool> {
        let Ok(noted) = fs::read(journal(machine)) else { return Ok(false) };
        self.equipment.borrow_mut().undone += undo(&noted, &machine.volume())?;
        self.sync_all(machine).map(|()| true)
    }

    fn sync_all(&self, machine: &Machine) -> io::Result<()> {
        if journal(machine).exists() { fs::remove_file(journal(machine)) } else { Ok(()) }
    }

    fn fail_power_at(&self, _: &Machine, _: Option<u8>) -> bool {
        false
    }

    fn has_power_failed(&self, _: &Machine) -> bool {
        false
    }
}

/// The file with what a power failure would undo.
fn journal(machine: &Machine) -> PathBuf {
    machine.dir.join("journal")
}
