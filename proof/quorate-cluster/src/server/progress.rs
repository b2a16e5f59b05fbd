//! The act [`progress`](crate::progress): while the present faults last, large writes through each voter commit, or the voter says why they do not.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::faults::LookupFault;
use crate::progress::{
    COMMIT_TIMEOUTS, EXPLAIN_TIMEOUTS, PREFERRED_TIMEOUTS, STREAK, VALUE_BYTES, in_working_quorum,
};
use crate::promise::{Trouble, fail};
use crate::server::http::{Request, Response, Silence};
use crate::server::machine::FreeSpace;
use crate::server::observe::Report;
use crate::server::store::JSON;
use crate::server::world::{BULK_PER_TIMEOUT, World};

/// Time for one write.
const WRITE_TIMEOUTS: u32 = 3;

/// The latest writes through one node.
#[derive(Default)]
struct Writer {
    /// Number of commits since the last failure.
    streak: u32,
    /// When the first of these commits ended, and the last commit of all, from the beginning of the act.
    first_commit: Duration,
    last_commit: Duration,
    /// How long the present stall had lasted when the node explained it.
    explained_after: Option<Duration>,
    /// What an overdue explanation lacks. That counts only if the next write fails too, because the stall may just have ended.
    lack: Option<String>,
}

impl World {
    /// Whether time is virtual, and nothing but the known faults can delay a write.
    pub(crate) fn is_predictable(&mut self) -> bool {
        self.backend.is_virtual()
            && self.model.clusters() == 1
            && self.bulk < BULK_PER_TIMEOUT
            && !self.is_at_once()
            && self.machines.iter().all(|machine| !machine.loses_power)
    }

    /// With `via`, only this machine gets writes. No other node then notices a fault by its own requests.
    pub(crate) fn check_progress(&mut self, via: u8) -> Result<bool, Trouble> {
        if !self.is_predictable() {
            return Ok(false);
        }
        let (begun, timeout) = (self.backend.now(), self.time_unit());
        // The terms in which all writes of the working quorums have committed, each with the time at which that was first seen.
        let (mut writers, mut terms) = (BTreeMap::<u8, Writer>::new(), BTreeMap::new());
        loop {
            let (working, is_late) =
                (self.working_voters(), self.backend.now() - begun > timeout * COMMIT_TIMEOUTS);
            let answers = self.write_through_voters(via);
            let (now, reports) = (self.backend.now() - begun, self.observe()?);
            let due = Vec::from_iter(
                working.iter().copied().filter(|number| self.admits_writes(*number, &reports)),
            );
            writers.retain(|number, _| answers.contains_key(number));
            for (number, answer) in answers {
                let writer = writers.entry(number).or_default();
                let answer = answer.map(|it| (it.status, it.text));
                if matches!(answer, Ok((200, _))) {
                    let first_commit = if writer.streak == 0 { now } else { writer.first_commit };
                    let streak = writer.streak + 1;
                    *writer = Writer { streak, first_commit, last_commit: now, ..Writer::default() };
                } else if is_late && due.contains(&number) {
                    fail!(
                        Commits,
                        "machines {working:?} work, and after {now:?} a write to {number} gets {answer:?}"
                    );
                } else if let Some(lack) = &writer.lack {
                    fail!(Explains, "writes to machine {number} get {answer:?}, but {lack}");
                } else {
                    writer.streak = 0;
                }
            }
            let streak = due.iter().filter_map(|number| Some(writers.get(number)?.streak)).min();
            let mut is_done = streak.is_none_or(|streak| streak >= STREAK);
            if streak > Some(0) && self.prefers_unfit(&working) {
                let term =
                    reports.iter().filter(|it| it.leads()).filter_map(|it| it.number("/node/term")).max();
                is_done &= term.map_or(is_late, |term| {
                    now - *terms.entry(term).or_insert(now) >= timeout * PREFERRED_TIMEOUTS
                });
                if terms.len() > 2 {
                    fail!(HandsOver, "a preferred voter is unfit, and terms begin: {terms:?}");
                }
            }
            // A node with a full disk stays ready, so that deletions arrive.
            let has_space = self.machines.iter().all(|machine| machine.space != FreeSpace::None);
            let mut has_checked = writers.values().any(|writer| writer.explained_after.is_some());
            for (number, writer) in writers.iter_mut().filter(|(_, it)| has_space && it.streak == 0) {
                let stall = now - writer.last_commit;
                let is_overdue = stall >= timeout * EXPLAIN_TIMEOUTS;
                // Asking takes time, which must not count against the writes that are due.
                if writer.explained_after.is_none() && (is_done || is_overdue) {
                    let lack = self.lack_of_explanation(*number, &reports, has_checked)?;
                    has_checked |= lack.is_none();
                    writer.explained_after = lack.is_none().then_some(stall);
                    writer.lack = lack.filter(|_| is_overdue);
                }
            }
            let is_judged = |it: &Writer| {
                it.streak >= STREAK || it.explained_after.is_some() || is_late && it.lack.is_none()
            };
            if is_done && (!has_space || writers.values().all(is_judged)) {
                self.tally
                    .add("progress: leaders beside an unfit preferred voter", (!terms.is_empty()).into());
                self.count_progress(&writers, &due);
                if let Some(first) = due.iter().find(|number| writers.contains_key(number)) {
                    self.check_leader_stays(begun + timeout * COMMIT_TIMEOUTS, via)?;
                    self.check_advice(*first, &working)?;
                }
                return Ok(!writers.is_empty());
            }
            self.backend.sleep(timeout / 2);
        }
    }

    /// The unit of the limits: an election timeout, or a sync if that takes longer.
    pub(super) fn time_unit(&self) -> Duration {
        self.election_max().max(self.faults.borrow().longest_sync())
    }

    /// Whether a preferred voter is in no working quorum, or stores its vote too slowly to win after a transfer.
    fn prefers_unfit(&mut self, working: &BTreeSet<u8>) -> bool {
        let (faults, election_max) = (self.faults.borrow().clone(), self.election_max());
        let is_fit = |number: u8| working.contains(&number) && faults.of(number).sync_time < election_max;
        self.awake().into_iter().any(|number| self.machine(number).priority > 0 && !is_fit(number))
    }

    /// The machines whose nodes run, are undamaged, and certainly vote.
    fn running_voters(&mut self) -> Vec<u8> {
        let quorums = self.model.quorums(&self.newest);
        Vec::from_iter(self.awake().into_iter().filter(|number| {
            let uid = self.uid(*number);
            self.model.directory(&uid).cluster.is_some()
                && self.excuse(*number).is_none()
                && self.model.is_healthy(&uid)
                && quorums.iter().all(|quorum| quorum.has(&uid))
        }))
    }

    /// The machines that are in a working quorum.
    pub(crate) fn working_voters(&mut self) -> BTreeSet<u8> {
        let mut healthy = self.running_voters();
        healthy.retain(|number| self.machine(*number).can_vote(FreeSpace::Plenty));
        let mut sound = healthy.clone();
        sound.retain(|number| {
            self.machine(*number).is_healthy(FreeSpace::Plenty) && !self.disk(*number).is_log_only
        });
        let (faults, quorums) = (self.faults.borrow().clone(), self.model.quorums(&self.newest));
        let is_apart = |one: u8, other: u8| match faults.partial.lookups {
            Some(LookupFault::Failing | LookupFault::Wrong) => faults.is_cut(one, other),
            _ => faults.is_broken(one, other),
        };
        in_working_quorum(&healthy, is_apart, |chosen| {
            let uids = Vec::from_iter(chosen.iter().map(|number| self.uid(*number)));
            chosen.iter().any(|number| sound.contains(number))
                && quorums.iter().all(|quorum| quorum.can_elect(&|uid| uids.contains(uid)))
        })
    }

    /// A node that gets no entries admits no write if it has missed a change of the tokens.
    pub(super) fn admits_writes(&mut self, number: u8, reports: &[Report]) -> bool {
        let may_lag = self.awake().into_iter().any(|other| self.faults.borrow().is_cut(number, other));
        let uid = self.uid(number);
        let applied = reports.iter().find(|it| it.uid == uid).and_then(|it| it.number("/node/applied"));
        !may_lag || applied >= self.setup.token_index
    }

    /// Records an index at or after the last change of the tokens.
    pub(crate) fn note_token_index(&mut self) -> Result<(), Trouble> {
        let last = self.observe()?.iter().filter_map(|it| it.number("/node/last_log")).max();
        self.setup.token_index = last.or(Some(u64::MAX));
        Ok(())
    }

    /// Sends a large write to each voter with a state that works. The model does not follow the key.
    pub(super) fn write_through_voters(&mut self, via: u8) -> BTreeMap<u8, Result<Response, Silence>> {
        let mut voters = self.running_voters();
        voters.retain(|number| [0, *number].contains(&via));
        self.write_through(voters)
    }

    pub(super) fn write_through(&mut self, mut voters: Vec<u8>) -> BTreeMap<u8, Result<Response, Silence>> {
        voters.retain(|number| {
            !self.disk(*number).is_log_only && !self.machine(*number).condition().state_hangs
        });
        let (method, path, body) = self.put_value_request("progress", "p".repeat(VALUE_BYTES));
        let requests = Vec::from_iter(voters.iter().map(|number| {
            let (address, headers) = (self.machine(*number).addresses[0], self.token_header(*number) + JSON);
            Request::new(address, (method, &path, &body), &headers, self.time_unit() * WRITE_TIMEOUTS)
        }));
        voters.into_iter().zip(self.backend.network().exchange_all(&requests)).collect()
    }

    /// What an operator misses who looks at a node without commits. `status --check` covers all nodes, so it must fail only once.
    fn lack_of_explanation(
        &mut self,
        number: u8,
        reports: &[Report],
        has_checked: bool,
    ) -> Result<Option<String>, Trouble> {
        let (uid, voters, faults) = (self.uid(number), self.running_voters(), self.faults.borrow().clone());
        // A leader without a quorum reports the role of a candidate. Its followers hear it now and then, and have no alarm at those times.
        let leads = |it: &Report| it.leads() || it.alarms.iter().any(|(kind, _)| kind == "lost_majority");
        let alarms =
            Vec::from_iter(reports.iter().filter(|it| it.uid == uid || leads(it)).flat_map(|it| &it.alarms));
        let has_broken_link = |one: u8| voters.iter().any(|other| faults.is_broken(one, *other));
        let faulty =
            self.machines.iter().filter(|it| has_broken_link(it.number) || !it.is_healthy(FreeSpace::Plenty));
        let ids = Vec::from_iter(faulty.map(|machine| machine.id.to_string()));
        let names_fault = |(kind, text): &&(String, String)| {
            let mut named = text
                .split("node ")
                .skip(1)
                .filter_map(|rest| rest.split(|it: char| !it.is_ascii_digit()).next());
            kind == "disk_hangs" || named.any(|named| ids.iter().any(|id| id == named))
        };
        // A node whose own links and disk work may only know that there is no leader.
        let knows_cause = has_broken_link(number) || faults.of(number).hangs;
        let has_alarm = if knows_cause { alarms.iter().any(names_fault) } else { !alarms.is_empty() };
        // A node that lacks the entry of a token shows no status to its holder.
        let is_hidden = self.token_of(number).is_some() && reports.iter().all(|it| it.uid != uid);
        if !has_alarm && !is_hidden {
            return Ok(Some(format!("no alarm names the cause: {alarms:?}")));
        }
        if self.get(number, "/readyz").is_ok_and(|answer| answer.status == 200) {
            return Ok(Some("it is ready".to_owned()));
        }
        let haste = self.haste.take();
        let passes = !has_checked && self.command(&["status", "--check"], &[number])?.is_ok();
        self.haste = haste;
        Ok(passes.then(|| "`status --check` passes".to_owned()))
    }

    /// A tally has only sums, so times are counted in steps of five timeouts.
    fn count_progress(&mut self, writers: &BTreeMap<u8, Writer>, due: &[u8]) {
        let has_fault = self.healthy_uids(FreeSpace::Plenty) != self.model.nodes()
            || self.faults.borrow().partial.lookups.is_some();
        for (number, writer) in writers {
            let (name, time) = match writer.explained_after {
                Some(time) => ("progress: nodes that explained a stall", time),
                None if has_fault && due.contains(number) => {
                    ("progress: nodes that committed beside a fault", writer.first_commit)
                }
                None => continue,
            };
            let timeouts = time.as_millis().div_ceil(self.election_max().as_millis()).next_multiple_of(5);
            self.tally.add(name, 1);
            self.tally.add(&format!("{name}, seen within {timeouts:2} timeouts"), 1);
        }
    }
}
