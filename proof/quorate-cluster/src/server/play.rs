//! Plays a sequence, and checks what must hold.

use std::time::Duration;

use crate::acts::{Act, Acts, SET_BASE, Verb};
use crate::divergence::{self, end_defect, keeps_defect};
use crate::promise::{Promise, Trouble, overdue};
use crate::server::backend::Signal;
use crate::server::damage::Part;
use crate::server::features::pairs;
use crate::server::http::Request;
use crate::server::machine::FreeSpace;
use crate::server::replicas::at_once;
use crate::server::world::{ANSWER_MAX, Haste, World};

/// Acts in which a leader hands over.
pub(crate) const HANDOVERS: [Verb; 4] = [Verb::Stop, Verb::StopTwo, Verb::Transfer, Verb::Remove];

/// Acts that may begin another cluster, or change the token of clients.
pub(crate) const ENDS_CLIENTS: [Verb; 8] = [
    Verb::Restore,
    Verb::Recover,
    Verb::RecoverCut,
    Verb::Init,
    Verb::Clone,
    Verb::SkipWrong,
    Verb::Token,
    Verb::TokenLost,
];

/// Other acts during which a busy client writes. They restart no node, so its node stays in its cluster.
pub(crate) const SUDDEN: [Verb; 8] = [
    Verb::Kill,
    Verb::KillAll,
    Verb::PowerFail,
    Verb::PowerFailAll,
    Verb::Fill,
    Verb::Hang,
    Verb::Bridge,
    Verb::Snapshot,
];

/// Acts after which a start may be missing from the list in a directory, or only a part of the directory is older.
const HIDES_STARTS: [Verb; 4] = [Verb::Fill, Verb::PowerFailAt, Verb::Upgrade, Verb::Return];

impl World {
    /// Plays all acts, ends all faults, starts what is down, and checks everything at the end.
    pub(crate) fn play(&mut self, acts: &Acts) -> Result<(), Trouble> {
        self.choose_machines(acts);
        self.backend.equip(&self.machines, acts)?;
        self.switch()?;
        // Another build may lack the features of other acts, or have known faults in them.
        let is_released = |act: &Act| match act.verb {
            Verb::PowerFail | Verb::PowerFailAll | Verb::Fill | Verb::Rot | Verb::Clients => false,
            verb => !verb.is_fault() && verb <= Verb::Upgrade,
        };
        self.terms.has_older &= acts.0.iter().all(is_released);
        self.faults.borrow_mut().has_certificates = acts.has(&[Verb::Tls]);
        self.model.lists_starts = !acts.has(&HIDES_STARTS);
        self.store.is_used = acts.has(&[Verb::Transact, Verb::DeletePrefix, Verb::Lock]);
        self.setup.verifies_often = acts.has(&divergence::VERBS);
        for act in &acts.0 {
            if !keeps_defect(act.verb) && act.verb != Verb::Check {
                at_once(end_defect(self))?;
            }
            self.backend.record(*act)?;
            self.count_elections()?;
            if ENDS_CLIENTS.contains(&act.verb) {
                self.check_clients()?;
            }
            let (is_busy, act) = (std::mem::take(&mut self.is_busy), self.aim(*act)?);
            self.release_clients();
            let has_effect = if is_busy { self.perform_busily(act)? } else { self.perform(act)? };
            self.tally.add(act.verb.name(), has_effect.into());
            self.note_causes(act, has_effect);
            if acts.has(&[Verb::Progress, Verb::Flicker])
                && matches!(act.verb, Verb::Token | Verb::TokenWrong | Verb::TokenLost | Verb::TokenRevoke)
            {
                self.note_token_index()?;
            }
            self.count_snapshots();
            self.check_histories()?;
        }
        // The elections after such a fault begin only when it has ended.
        if acts.0.last().is_some_and(|act| act.verb.is_interruption()) {
            self.backend.sleep(crate::server::elections::STABLE_AFTER);
        }
        self.count_elections()?;
        for pair in pairs(|verb| self.tally.count(verb.name()) > 0) {
            self.tally.add(&pair, 1);
        }
        self.stop_clients()?;
        self.await_expiry()?;
        self.check()?;
        self.check_histories()?;
        at_once(end_defect(self))?;
        self.heal()?;
        self.settle()?;
        self.await_expiry()?;
        self.check_idle()?;
        self.revoke_leases()?;
        self.check()?;
        self.check_clients()?;
        self.end_following()?;
        self.check_histories()?;
        self.check_damaged_values()?;
        self.verify()?;
        self.count_snapshots();
        self.end_watch()?;
        self.elections.violation.take().map_or(Ok(()), |violation| Err(violation.into()))
    }

    /// Replaces the machine 0 by that of the leader, or by the first one if none leads. `diverge` finds the leader itself, after it has healed.
    fn aim(&mut self, mut act: Act) -> Result<Act, Trouble> {
        let [first, ..] = &mut act.numbers;
        if first.is_multiple_of(SET_BASE) && act.verb.has_target() && act.verb != Verb::Diverge {
            *first += u64::from(self.leader(0)?.unwrap_or(1));
        }
        Ok(act)
    }

    /// Ends all faults, and starts each node that is down.
    pub(crate) fn heal(&mut self) -> Result<(), Trouble> {
        self.end_faults()?;
        for number in self.numbers() {
            if self.machine(number).has_data() {
                self.start_as_usual(number)?;
            }
        }
        Ok(())
    }

    /// Performs an act while a client writes. If all is well and a leader hands over, the client must not wait for an election.
    fn perform_busily(&mut self, act: Act) -> Result<bool, Trouble> {
        let hands_over = HANDOVERS.contains(&act.verb);
        let mut others = self.awake().into_iter().filter(|number| !act.machines().contains(number));
        let through = others.find(|number| !self.disk(*number).is_log_only);
        let Some(through) = through.filter(|_| hands_over || SUDDEN.contains(&act.verb)) else {
            return self.perform(act);
        };
        if hands_over {
            self.check()?;
        }
        let uid = self.uid(through);
        let is_calm = hands_over && self.is_calm(&uid) && self.haste.is_none() && !self.is_at_once();
        let is_calm = is_calm && self.machines.iter().all(|machine| !machine.loses_power);
        let is_calm = is_calm && !self.faults.borrow().is_slow() && !self.has_clients();
        let leader = self.leader(0)?;
        let (is_done, wait) = self.while_writing(through, |world| world.perform(act))?;
        self.observe()?;
        if is_calm && is_done && self.serving().contains(&uid) {
            if wait.as_millis() >= self.election_ms().into() {
                return overdue(
                    Promise::HandsOver,
                    format!("`{act}` stopped writes for {} ms", wait.as_millis()),
                );
            }
            let has_changed = leader != self.leader(0)?;
            self.tally.add("handovers while a client wrote", has_changed.into());
        }
        Ok(is_done)
    }

    /// Performs one act, and returns whether it had an effect. One that does not fit, such as stopping a machine that is down, has none.
    fn perform(&mut self, act: Act) -> Result<bool, Trouble> {
        let [number, other] = act.machines();
        match act.verb {
            Verb::Form => self.form(number).map(|()| true),
            Verb::Start => self.start_again(number),
            Verb::StartAll => self.each_but(0, Self::start_again),
            Verb::Stop => self.stop(number),
            Verb::StopAll => self.each_but(0, Self::stop),
            Verb::StopTwo => self.stop_two(number, other),
            Verb::Kill => Ok(self.strike(&[number])),
            Verb::KillAll => Ok(self.strike(&self.numbers())),
            Verb::Only => self.run_only([number, other]),
            Verb::Without => self.run_without(number),
            Verb::Backup => self.take_backup(number),
            Verb::Restore => self.restore(number),
            Verb::Recover => self.recover(number, None),
            Verb::RecoverCut => self.recover(number, Some(other)),
            Verb::Join => self.join(number),
            Verb::JoinCut => self.join_cut(number),
            Verb::Add => self.add(number, true),
            Verb::Learn => self.add(number, false),
            Verb::Promote => self.promote(number),
            Verb::Replace => {
                let (id, uid) = (self.machine(number).id, self.disk(number).uid.clone());
                if number == other { Ok(false) } else { self.replace(id, uid, other) }
            }
            Verb::ReplaceUnknown => self.replace(UNKNOWN_ID, None, number).map(|_| true),
            Verb::Remove => self.remove(number),
            Verb::PlannedStop => self.stop_as_planned(act),
            Verb::Transfer => {
                let (id, servers) = (self.machine(number).id.to_string(), self.awake());
                Ok(!servers.is_empty() && self.command(&["transfer-leader", &id], &servers)?.is_ok())
            }
            Verb::Snapshot => Ok(self.command(&["snapshot"], &[number])?.is_ok()),
            Verb::SkipWrong => self.skip_wrong(number),
            Verb::Move => self.change_ports(number),
            Verb::Init => self.init(number),
            Verb::TokenWrong => self.create_token(number, "no/such/folder/token").map(|_| true),
            Verb::Token => self.create_token(number, "token"),
            Verb::TokenRevoke => self.revoke_token(number),
            Verb::TokenLost => self.replace_token(number),
            Verb::Interrupt => self.hurry(Haste::Interrupt(Duration::from_millis(10 * u64::from(number)))),
            Verb::AtOnce => self.hurry(Haste::AtOnce),
            Verb::Upgrade => self.upgrade(number),
            Verb::OnDisk => self.move_to_disk(number),
            Verb::LogOnly => Ok(!std::mem::replace(&mut self.machine(number).wants_log_only, true)),
            Verb::Prefer => self.prefer(number),
            Verb::ByMachine => Ok(self.set_up(|setup| &mut setup.is_by_machine)),
            Verb::Zones => Ok(self.set_up(|setup| &mut setup.has_zones)),
            Verb::Names => Ok(self.use_names(act.has("shared"))),
            Verb::Tls => Ok(self.set_up(|setup| &mut setup.has_tls)),
            Verb::SnapshotOften => Ok(self.set_up(|setup| &mut setup.snapshots_often)),
            Verb::Rule => self.set_rule(number),
            Verb::Check => self.settle().and_then(|()| self.check()).map(|()| true),
            _ => self.use_cluster(act),
        }
    }

    /// Performs what a client does.
    fn use_cluster(&mut self, act: Act) -> Result<bool, Trouble> {
        let [number, other] = act.machines();
        match act.verb {
            Verb::Write => self.write(number),
            Verb::Read => self.read(number),
            Verb::WriteIf => self.write_if(number),
            Verb::Watch => self.watch(number),
            Verb::Load => Ok(self.load(number, other)),
            Verb::Unload => Ok(self.unload(number)),
            Verb::Transact => self.transact(number),
            Verb::DeletePrefix => self.delete_prefix(number),
            Verb::Lock => self.lock(number, other),
            Verb::Prolong => self.use_lease(number, true),
            Verb::Unlock => self.use_lease(number, false),
            Verb::AwaitExpiry => self.await_expiry(),
            Verb::Sleep => Ok(self.sleep(number)),
            Verb::Pass => {
                self.backend.sleep(Duration::from_millis(act.numbers[0]));
                Ok(true)
            }
            Verb::Clients => self.start_clients(),
            Verb::DelayResponses => Ok(self.delay_responses(number, Duration::from_millis(act.numbers[1]))),
            Verb::Storm => self.storm(),
            Verb::Progress => self.check_progress(number),
            Verb::Flicker => self.flicker(number, Duration::from_millis(act.numbers[1])),
            Verb::CutClient => self.cut_client(number),
            Verb::VanishClient => self.vanish_client(number),
            Verb::Rest => self.stop_clients(),
            Verb::Busy => Ok(!std::mem::replace(&mut self.is_busy, true)),
            _ => self.befall(act),
        }
    }

    /// Performs what happens to a machine or its disk.
    fn befall(&mut self, act: Act) -> Result<bool, Trouble> {
        let [number, other] = act.machines();
        match act.verb {
            Verb::Halt => Ok(self.halt(number)),
            Verb::Resume => Ok(self.machine(number).resume()),
            Verb::LoseLog => self.lose(number, Part::Log),
            Verb::EmptyLog => self.lose(number, Part::LogFiles),
            Verb::LoseSnapshots => self.lose(number, Part::Snapshots),
            Verb::EmptyState => self.lose(number, Part::StateFiles),
            Verb::LoseState => self.lose(number, Part::State),
            Verb::LoseDisk => self.lose(number, Part::All),
            Verb::Return => self.put_back(number),
            Verb::Copy => self.copy(number),
            Verb::Older => self.put_back_copy(number),
            Verb::Clone => self.clone_to(number, other),
            Verb::Rot => self.rot(number),
            Verb::Touch => self.touch(number),
            Verb::Fill => self.leave_space(number, FreeSpace::None),
            Verb::Cramp => self.leave_space(number, FreeSpace::Little),
            Verb::Free => self.leave_space(number, FreeSpace::Plenty),
            Verb::StateApart => self.move_state_apart(number),
            Verb::PowerFail => self.fail_power(&[number]),
            Verb::PowerFailAll => self.fail_power(&self.numbers()),
            Verb::PowerFailAt => {
                Ok(!self.machine(number).loses_power && self.fail_power_at(number, Some(other)))
            }
            Verb::Expire => self.expire(number),
            Verb::Renew => self.renew_certificate(number),
            Verb::Failover => self.fail_over(act.has("freeze"), act.numbers[1], act.has("idempotency-keys")),
            Verb::Lookups => self.disturb_lookups(act),
            Verb::Heal => self.heal().map(|()| true),
            verb if divergence::VERBS.contains(&verb) => {
                Ok(self.backend.is_virtual() && at_once(divergence::perform(self, act))?)
            }
            verb if verb.is_fault() => self.inflict(act),
            verb => Err(Trouble::Cannot(format!("the act {verb:?} is not played"))),
        }
    }

    /// Does something to all machines but one. Returns whether it had an effect on any.
    fn each_but(
        &mut self,
        except: u8,
        act: fn(&mut Self, u8) -> Result<bool, Trouble>,
    ) -> Result<bool, Trouble> {
        let mut others = self.numbers().into_iter().filter(|number| *number != except);
        others.try_fold(false, |any, number| Ok(act(self, number)? || any))
    }

    /// Kills these machines at the same moment. Returns whether one of them ran.
    fn strike(&mut self, numbers: &[u8]) -> bool {
        let any = numbers.iter().any(|number| self.machine(*number).runs());
        numbers.iter().for_each(|number| self.machine(*number).signal(Signal::Kill));
        numbers.iter().for_each(|number| self.kill(*number));
        any
    }

    fn run_without(&mut self, number: u8) -> Result<bool, Trouble> {
        self.kill(number);
        self.each_but(number, Self::start_again)?;
        self.check().map(|()| true)
    }

    fn stop_two(&mut self, number: u8, other: u8) -> Result<bool, Trouble> {
        let both_run = self.machine(number).runs() && self.machine(other).runs();
        [other, number].into_iter().for_each(|number| self.machine(number).ask_to_stop());
        self.await_end(number)?;
        self.await_end(other).map(|()| both_run)
    }

    fn run_only(&mut self, these: [u8; 2]) -> Result<bool, Trouble> {
        let others = self.numbers().into_iter().filter(|number| !these.contains(number));
        others.for_each(|number| self.kill(number));
        these.into_iter().try_fold(false, |any, number| Ok(self.start_again(number)? || any))
    }

    fn change_ports(&mut self, number: u8) -> Result<bool, Trouble> {
        let did_run = self.stop(number)?;
        let old = self.machine(number).addresses;
        self.machine(number).addresses = self.backend.addresses(number, &old)?;
        self.switch()?;
        if did_run { self.start_again(number) } else { Ok(true) }
    }

    fn start_again(&mut self, number: u8) -> Result<bool, Trouble> {
        let machine = self.machine(number);
        // A machine that never had a node has a service only after `join`, `add` or `replace`.
        if machine.runs() || machine.started_with.is_none() {
            return Ok(false);
        }
        self.start_as_usual(number)?;
        Ok(true)
    }

    pub(crate) fn stop(&mut self, number: u8) -> Result<bool, Trouble> {
        let runs = self.machine(number).runs();
        self.machine(number).ask_to_stop();
        self.await_end(number).map(|()| runs)
    }

    fn await_end(&mut self, number: u8) -> Result<(), Trouble> {
        if !self.machine(number).await_end() {
            return overdue(Promise::Runs, format!("machine {number} cannot be stopped"));
        }
        // A signal ends a process whose disk hangs, and one that has only just started.
        let code = self.machine(number).ended().and_then(|outcome| outcome.code);
        if code.is_some_and(|code| code != 0) && !self.has_power_failed(number) {
            self.judge_exit(number, code)?;
        }
        self.disk(number).unproven = None;
        // Those that stop later may commit in between.
        self.note_running();
        Ok(())
    }

    /// Starts a node with a typing error in `--skip-entry`, and then without it.
    fn skip_wrong(&mut self, number: u8) -> Result<bool, Trouble> {
        if !self.stop(number)? {
            return Ok(false);
        }
        let mut flags = self.join_flag(number);
        flags.push("--skip-entry=99999:0000000a".to_owned());
        let before = self.disk(number).excuse.replace("the entry to skip does not exist".to_owned());
        self.start(number, &flags)?;
        self.machine(number).stop();
        let disk = self.disk(number);
        (disk.unproven, disk.excuse) = (None, before);
        self.start_as_usual(number)?;
        Ok(true)
    }

    /// Gives a machine a copy of another one's directory, and starts it.
    fn clone_to(&mut self, number: u8, other: u8) -> Result<bool, Trouble> {
        let did_run = self.stop(number)?;
        if number == other || !self.copy(number)? {
            return Ok(false);
        }
        self.clear(other)?;
        let (id, copied) = (self.machine(number).id, self.copies.get(&number).cloned());
        self.machine(other).id = id;
        let Some(copied) = copied else { return Ok(false) };
        let data = self.machine(other).data();
        self.backend.copy(&copied.place, &data)?;
        *self.disk(other) = copied.state.clone();
        let uid = copied.state.uid.unwrap_or_default();
        // Both copies go on, so no member can tell which start is the later one.
        self.model.older(&uid, u64::MAX, "its directory was copied to another machine");
        self.model.leaves(&uid, "its directory was copied to another machine");
        self.start_as_usual(other)?;
        if did_run {
            self.start_as_usual(number)?;
        }
        Ok(true)
    }

    /// Bootstraps a cluster on a node that may have one.
    fn init(&mut self, number: u8) -> Result<bool, Trouble> {
        if !self.machine(number).runs() {
            return Ok(false);
        }
        // Its id is known once the command is done, and the node must not be asked before.
        let request =
            Request::new(self.machine(number).addresses[0], ("GET", "/v1/status", ""), "", ANSWER_MAX);
        let done = self.command(&["init"], &[number])?;
        // The command also succeeds on a node that has joined a cluster.
        let has_bootstrapped = done.is_ok() && !done.output.contains(r#""bootstrapped_here":false"#);
        let status = self.backend.network().exchange(&request).ok();
        let text = |name: &str| Some(status.as_ref()?.body.pointer(name)?.as_str()?.to_owned());
        if let (Some(uid), Some(cluster)) = (text("/node/uid"), text("/node/cluster_id"))
            && has_bootstrapped
            && !self.model.knows(&cluster)
        {
            self.model.begins(&cluster, &uid, None);
        }
        Ok(has_bootstrapped)
    }

    fn hurry(&mut self, haste: Haste) -> Result<bool, Trouble> {
        self.haste = Some(haste);
        Ok(true)
    }

    fn upgrade(&mut self, number: u8) -> Result<bool, Trouble> {
        if !self.terms.has_older || !self.stop(number)? {
            return Ok(false);
        }
        let machine = self.machine(number);
        machine.is_older = !machine.is_older;
        self.start_as_usual(number)?;
        Ok(true)
    }
}

/// An id that no node has.
const UNKNOWN_ID: u64 = 9999;
