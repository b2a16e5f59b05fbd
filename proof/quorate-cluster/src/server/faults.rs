//! Faults of machines whose nodes go on running: disks that hang or are full, links that are cut, certificates that expire. And power
//! failures.

use std::time::Duration;

use crate::acts::{Act, Verb};
use crate::promise::Trouble;
use crate::server::backend::{PLENTY_BYTES, Signal};
use crate::server::machine::FreeSpace;
use crate::server::network::Network;
use crate::server::world::{Disk, World};
use crate::simulation;

/// Free space that the guide asks for beside an eighth of a state on disk, and some for the log.
const CRAMPED_BYTES: u64 = (32 + 4) << 20;

/// Time for a node to read a new certificate.
const RELOAD_MAX: Duration = Duration::from_secs(6);

impl World {
    /// Tells the machines their present faults.
    pub(crate) fn switch(&self) -> Result<(), Trouble> {
        Ok(self.backend.impose(&self.machines, &self.faults.borrow())?)
    }

    /// Performs one of the faults that all workloads have.
    pub(crate) fn inflict(&mut self, act: Act) -> Result<bool, Trouble> {
        let [number, _] = act.machines();
        // A node that is still starting or joining may rightly end without file descriptors.
        let Disk { uid, unproven, .. } = self.disk(number).clone();
        let is_member = uid.is_some_and(|uid| self.model.directory(&uid).cluster.is_some());
        let runs = self.machine(number).runs();
        let all = Vec::from_iter(1..=self.machines.len() as u64);
        if act.verb.is_interruption() {
            let Network::Simulated(world) = self.backend.network() else { return Ok(false) };
            let has_effect = world.block_on(simulation::interrupt(&world, act, &all));
            // Nodes that have only just started could not meet during the outage.
            self.together.clear();
            return self.switch().map(|()| has_effect);
        }
        if !self.backend.supports(act.verb)
            || matches!(act.verb, Verb::Hang | Verb::HangState) && !runs
            || act.verb == Verb::NoFiles && !(runs && unproven.is_none() && is_member)
            || !self.faults.borrow_mut().apply(act, &all)
        {
            return Ok(false);
        }
        self.note_running();
        self.switch()?;
        if act.verb == Verb::Hang {
            self.note_progress(number);
        }
        Ok(true)
    }

    /// Performs `lookups`. The members of a calm cluster have greeted each other, so they must go on with the addresses that they know.
    pub(crate) fn disturb_lookups(&mut self, act: Act) -> Result<bool, Trouble> {
        if self.faults.borrow().shared_name.is_none() {
            return Ok(false);
        }
        self.check()?;
        self.settle()?;
        let uids = Vec::from_iter(self.numbers().into_iter().map(|number| (number, self.uid(number))));
        let lacking = Vec::from_iter(uids.iter().filter(|(_, uid)| act.has("wrong") || !self.is_calm(uid)));
        let has_effect = self.inflict(act)?;
        lacking
            .into_iter()
            .for_each(|(number, _)| self.faults.borrow_mut().partial.forget_addresses(*number));
        Ok(has_effect)
    }

    /// Ends the faults of a disk that does not work. A slow one stays slow.
    pub(crate) fn fix_disk(&mut self, number: u8) -> Result<(), Trouble> {
        if !self.machine(number).condition().has_working_disk() {
            self.inflict(Act::on(Verb::Fix, &[number]))?;
        }
        self.switch()
    }

    /// Another program takes the free space of a disk, or gives it back.
    pub(crate) fn leave_space(&mut self, number: u8, space: FreeSpace) -> Result<bool, Trouble> {
        let (backend, machine) = (self.backend.clone(), self.machine(number));
        if machine.free().is_none() || space == FreeSpace::Plenty && machine.space == space {
            return Ok(false);
        }
        let state: u64 = machine.state_files().iter().map(|(_, size)| size).sum();
        let free = match space {
            FreeSpace::Plenty => PLENTY_BYTES,
            FreeSpace::Little => state / 8 + CRAMPED_BYTES,
            FreeSpace::None => 0,
        };
        backend.leave(machine, free)?;
        machine.space = space;
        Ok(true)
    }

    /// Restarts a node with the folder of its state on another small disk.
    pub(crate) fn move_state_apart(&mut self, number: u8) -> Result<bool, Trouble> {
        let (backend, machine) = (self.backend.clone(), self.machine(number));
        if !backend.can_move_state(machine)
            || !backend.exists(&machine.data().join("state"))
            || !self.stop(number)?
        {
            return Ok(false);
        }
        self.open_up(number)?;
        backend.move_state(self.machine(number))?;
        self.start_as_usual(number).map(|()| true)
    }

    /// The machines end at once, and lose what they have not synced. That is no damage.
    pub(crate) fn fail_power(&mut self, numbers: &[u8]) -> Result<bool, Trouble> {
        for number in numbers {
            self.has_power_failed(*number);
            self.fail_power_at(*number, None);
            self.machine(*number).signal(Signal::PowerOff);
        }
        numbers.iter().try_fold(false, |any, number| {
            self.kill(*number);
            Ok(self.backend.clone().lose_unsynced(self.machine(*number))? || any)
        })
    }

    /// The power of a machine fails at this change of its files from now on, or at none.
    pub(crate) fn fail_power_at(&mut self, number: u8, change: Option<u8>) -> bool {
        let (backend, machine) = (self.backend.clone(), self.machine(number));
        let can = backend.fail_power_at(machine, change);
        machine.loses_power = can && change.is_some();
        can
    }

    /// Whether that has happened since the last call.
    pub(crate) fn has_power_failed(&mut self, number: u8) -> bool {
        let (backend, machine) = (self.backend.clone(), self.machine(number));
        let has_failed = machine.loses_power && backend.has_power_failed(machine);
        machine.loses_power &= !has_failed;
        self.tally.add("power failures between two writes", has_failed.into());
        has_failed
    }

    /// The power is back after that. A node that ran starts as before.
    pub(crate) fn power_on(&mut self, number: u8) -> Result<(), Trouble> {
        let machine = self.machine(number);
        let Some(flags) = machine.started_with.clone().filter(|_| machine.runs()) else { return Ok(()) };
        self.kill(number);
        self.start(number, &flags)
    }

    /// Restarts each node whose power has failed since the last look. Returns whether there was one.
    pub(crate) fn restore_power(&mut self) -> Result<bool, Trouble> {
        let mut has_any_failed = false;
        for number in self.numbers() {
            if self.has_power_failed(number) {
                self.power_on(number)?;
                has_any_failed = true;
            }
        }
        Ok(has_any_failed)
    }

    /// An operator is about to change the directory of a machine that is down: the disk works and has space, and everything on it is
    /// durable.
    pub(crate) fn open_up(&mut self, number: u8) -> Result<(), Trouble> {
        self.fix_disk(number)?;
        self.backend.clone().sync_all(self.machine(number))?;
        self.leave_space(number, FreeSpace::Plenty).map(drop)
    }

    /// The certificate of a running node expires: it gets one for a day, and then two days pass for all machines.
    pub(crate) fn expire(&mut self, number: u8) -> Result<bool, Trouble> {
        let can_expire = self.setup.has_tls && self.backend.supports(Verb::Expire);
        if !can_expire || !self.awake().contains(&number) || self.machine(number).has_expired {
            return Ok(false);
        }
        let days_ahead = self.faults.borrow().days_ahead;
        self.certify(number, days_ahead + 1)?;
        let deadline = self.backend.now() + RELOAD_MAX;
        while self.days_left(number).is_none_or(|days| days > 1.5) && self.backend.now() < deadline {
            // An earlier signal could end a node that is still starting.
            if self.disk(number).unproven.is_none() {
                self.machine(number).signal(Signal::Reload);
            }
            self.backend.pause(10);
        }
        if self.backend.now() >= deadline {
            return self.certify(number, YEAR).map(|()| false);
        }
        self.machine(number).has_expired = true;
        self.faults.borrow_mut().days_ahead += 2;
        self.switch().map(|()| true)
    }

    fn days_left(&mut self, number: u8) -> Option<f64> {
        let metrics = self.get(number, "/metrics").ok()?;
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
        self.faults.borrow_mut().heal();
        self.switch()?;
        for number in self.numbers() {
            let has_failed = self.has_power_failed(number);
            self.fail_power_at(number, None);
            if has_failed {
                self.power_on(number)?;
            }
            self.machine(number).resume();
            self.leave_space(number, FreeSpace::Plenty)?;
            self.renew_certificate(number)?;
        }
        Ok(())
    }
}

/// Days for which a certificate is valid, unless it should expire.
pub(crate) const YEAR: u16 = 365;
