//! Faults of machines whose nodes go on running: disks that hang or are full, links that are cut, certificates that expire. And power
//! failures.

use std::fs::{self, File};
use std::os::unix::fs::{FileExt as _, symlink};
use std::time::{Duration, Instant};

use crate::acts::{Acts, MACHINES, Verb};
use crate::journal::undo;
use crate::machine::{LOOK_PAUSE, Room, copy, files, remove};
use crate::rig::{Mount, ROOMY_BYTES};
use crate::world::{ANSWER_MAX, Trouble, World};

/// Free space that the guide asks for beside an eighth of a state on disk, and some for the log.
const CRAMPED_BYTES: u64 = (32 + 4) << 20;

/// Attempts to fill the disk of a node that writes.
const FILL_ATTEMPTS_MAX: usize = 20;

/// Time for a node to read a new certificate.
const RELOAD_MAX: Duration = Duration::from_secs(6);

impl World {
    /// Gives the machines what the faults of this sequence need. Other sequences run on the plain system.
    pub(crate) fn equip(&mut self, acts: &Acts) -> Result<(), Trouble> {
        let journals = acts.has(&[Verb::PowerFail, Verb::PowerFailAll]);
        let preloads = journals || acts.has(&[Verb::Hang, Verb::Cut, Verb::Bridge, Verb::Expire]);
        let rig = self.programs.rig.clone();
        for machine in &mut self.machines {
            fs::create_dir_all(machine.volume())?;
            if let Some(library) = rig.library().filter(|_| preloads) {
                machine.environment.push(("LD_PRELOAD", library));
                machine.environment.push(("QUORATE_LIFE_SWITCHES", machine.dir.join("switches")));
                machine.environment.extend(journals.then(|| ("QUORATE_LIFE_JOURNAL", machine.journal())));
            }
            let fills = |verb, number| matches!(verb, Verb::Fill | Verb::Cramp) && number == machine.number;
            if rig.can_mount() && acts.0.iter().any(|act| fills(act.verb, act.on[0])) {
                machine.mount = Some(Mount::new(&machine.volume()).map_err(Trouble::Cannot)?);
            }
        }
        self.switch().map(drop)
    }

    /// Tells the preloaded library of each machine its present faults. Returns false if there is none.
    pub(crate) fn switch(&self) -> Result<bool, Trouble> {
        let mut preloads = false;
        for machine in self.machines.iter().filter(|machine| !machine.environment.is_empty()) {
            let is_cut = |other| self.cuts.contains(&(machine.number, other));
            let ports =
                self.machines.iter().map(|other| if is_cut(other.number) { other.ports[1] } else { 0 });
            let switches = [machine.hangs.into(), self.days_ahead].into_iter().chain(ports);
            // In place, because the node has mapped the file.
            let file = File::options()
                .create(true)
                .write(true)
                .truncate(false)
                .open(machine.dir.join("switches"))?;
            file.write_all_at(&switches.flat_map(u16::to_ne_bytes).collect::<Vec<u8>>(), 0)?;
            preloads = true;
        }
        Ok(preloads)
    }

    /// Lets each sync of a running node wait, or go on.
    pub(crate) fn hang(&mut self, number: u8, hangs: bool) -> Result<bool, Trouble> {
        let machine = self.machine(number);
        if !machine.runs() || machine.environment.is_empty() || machine.hangs == hangs {
            return Ok(false);
        }
        machine.hangs = hangs;
        self.switch()
    }

    /// Cuts the links between a machine and these others, in both directions.
    pub(crate) fn cut(&mut self, number: u8, is_cut: impl Fn(u8) -> bool) -> Result<bool, Trouble> {
        if self.machine(number).environment.is_empty() {
            return Ok(false);
        }
        for other in (1..=MACHINES).filter(|other| *other != number && is_cut(*other)) {
            self.cuts.extend([(number, other), (other, number)]);
        }
        self.switch()
    }

    pub(crate) fn mend_links(&mut self) -> Result<bool, Trouble> {
        Ok(!std::mem::take(&mut self.cuts).is_empty() && self.switch()?)
    }

    /// Another program takes the free space of a disk, or gives it back.
    pub(crate) fn leave_room(&mut self, number: u8, room: Room) -> Result<bool, Trouble> {
        let machine = self.machine(number);
        // Only one of its disks is filled at a time, because the link changes only while both have room.
        let state_mount = machine.state_mount.as_ref().filter(|_| machine.data().join("state").is_symlink());
        let Some(mount) = state_mount.or(machine.mount.as_ref()) else { return Ok(false) };
        if room == Room::Plenty && machine.room == room {
            return Ok(false);
        }
        let state = files(&machine.data().join("state"));
        let state: u64 = state.iter().filter_map(|file| Some(file.metadata().ok()?.len())).sum();
        let free = match room {
            Room::Plenty => ROOMY_BYTES,
            Room::Little => state / 8 + CRAMPED_BYTES,
            Room::None => 0,
        };
        let attempts =
            (1..FILL_ATTEMPTS_MAX).fold(mount.leave(free), |done, _| done.or_else(|_| mount.leave(free)));
        attempts.map_err(Trouble::Cannot)?;
        machine.room = room;
        Ok(true)
    }

    /// Restarts a node with the folder of its state as a link to another small disk.
    pub(crate) fn move_state_apart(&mut self, number: u8) -> Result<bool, Trouble> {
        let machine = self.machine(number);
        let (state, apart) = (machine.data().join("state"), machine.dir.join("state-disk"));
        // The journal tells files apart by their inodes, which are unique only on one disk.
        let has_journal = machine.environment.iter().any(|(_, path)| *path == machine.journal());
        if machine.mount.is_none()
            || apart.exists()
            || !state.exists()
            || has_journal
            || !self.stop(number)?
        {
            return Ok(false);
        }
        self.open_up(number)?;
        fs::create_dir(&apart)?;
        self.machine(number).state_mount = Some(Mount::new(&apart).map_err(Trouble::Cannot)?);
        copy(&state, &apart.join("state"))?;
        remove(&state)?;
        symlink(apart.join("state"), state)?;
        self.start_as_usual(number).map(|()| true)
    }

    /// The machines end at once, and lose what they have not synced. That is no damage.
    pub(crate) fn fail_power(&mut self, numbers: &[u8]) -> Result<bool, Trouble> {
        numbers.iter().for_each(|number| self.machine(*number).strike());
        let mut any = false;
        for number in numbers {
            self.kill(*number);
            let machine = self.machine(*number);
            let Ok(journal) = fs::read(machine.journal()) else { continue };
            let changed = undo(&journal, &machine.volume())?;
            fs::remove_file(machine.journal())?;
            self.reach.add("files that lost unsynced writes", changed);
            any = true;
        }
        Ok(any)
    }

    /// An operator is about to change the directory of a machine that is down: the disk has room, and everything on it is durable.
    pub(crate) fn open_up(&mut self, number: u8) -> Result<(), Trouble> {
        let journal = self.machine(number).journal();
        if journal.exists() {
            fs::remove_file(journal)?;
        }
        self.leave_room(number, Room::Plenty).map(drop)
    }

    /// The certificate of a running node expires: it gets one for a day, and then two days pass for all machines.
    pub(crate) fn expire(&mut self, number: u8) -> Result<bool, Trouble> {
        let can_expire = self.setup.has_tls && !self.machine(number).environment.is_empty();
        if !can_expire || !self.awake().contains(&number) || self.machine(number).has_expired {
            return Ok(false);
        }
        self.certify(number, self.days_ahead + 1)?;
        let deadline = Instant::now() + RELOAD_MAX;
        while self.days_left(number).is_none_or(|days| days > 1.5) && Instant::now() < deadline {
            // An earlier signal could end a node that is still starting.
            if self.disk(number).unproven.is_none() {
                self.machine(number).reload();
            }
            std::thread::sleep(LOOK_PAUSE * 10);
        }
        if Instant::now() >= deadline {
            return self.certify(number, YEAR).map(|()| false);
        }
        self.machine(number).has_expired = true;
        self.days_ahead += 2;
        self.switch()
    }

    fn days_left(&mut self, number: u8) -> Option<f64> {
        let metrics = self.ask(number, "GET", "/metrics", "", ANSWER_MAX).ok()?;
        let days =
            |line: &str| line.strip_prefix("quorate_certificate_days_left{usage=\"members\"} ")?.parse().ok();
        metrics.text.lines().find_map(days)
    }

    /// Replaces an expired certificate. A node reads it within seconds.
    pub(crate) fn renew_certificate(&mut self, number: u8) -> Result<bool, Trouble> {
        if !self.machine(number).has_expired {
            return Ok(false);
        }
        self.certify(number, YEAR).map(|()| true)
    }

    /// Ends all these faults.
    pub(crate) fn end_faults(&mut self) -> Result<(), Trouble> {
        for number in self.numbers() {
            self.machine(number).resume();
            self.hang(number, false)?;
            self.leave_room(number, Room::Plenty)?;
            self.renew_certificate(number)?;
        }
        self.mend_links().map(drop)
    }
}

/// Days for which a certificate is valid, unless it should expire.
pub(crate) const YEAR: u16 = 365;
