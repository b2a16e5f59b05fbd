//! What the act [`progress`](crate::progress) checks once writes commit, and the act `flicker`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde_json::Value;

use crate::acts::{Act, Verb};
use crate::progress::{COMMIT_TIMEOUTS, FLICKER_TIMEOUTS, STAY_TIMEOUTS};
use crate::promise::{Trouble, fail};
use crate::server::world::World;

impl World {
    /// Checks that the leader stays from this time on, unless a preferred voter takes over.
    pub(super) fn check_leader_stays(&mut self, from: Duration, via: u8) -> Result<(), Trouble> {
        self.backend.sleep(from.saturating_sub(self.backend.now()));
        let Some(before) = self.newest_leader()? else { return Ok(()) };
        for _ in 0..2 {
            self.write_through_voters(via);
            self.backend.sleep(self.time_unit() * STAY_TIMEOUTS / 2);
        }

        self.tally.add("progress: leaders that were observed under lasting faults", 1);
        let after = self.newest_leader()?;
        let is_preferred =
            after.is_some_and(|(_, number)| number != before.1 && self.machine(number).priority > 0);
        if after != Some(before) && !is_preferred {
            fail!(Stays, "under lasting faults, the term and the leader go from {before:?} to {after:?}");
        }
        Ok(())
    }

    /// The term and the machine of the newest leader that a quorum confirms.
    fn newest_leader(&mut self) -> Result<Option<(u64, u8)>, Trouble> {
        let reports = self.observe()?;
        let leaders = reports.iter().filter(|report| report.leads());
        Ok(leaders.filter_map(|report| Some((report.number("/node/term")?, self.machine_of(report)?))).max())
    }

    /// Checks that `status` on this machine does not deny the commits, and advises neither starting nor replacing a `working` one.
    pub(super) fn check_advice(&mut self, number: u8, working: &BTreeSet<u8>) -> Result<(), Trouble> {
        let haste = self.haste.take();
        let output = self.command(&["status"], &[number])?.output;
        self.haste = haste;

        let Ok(status) = serde_json::from_str::<Value>(&output) else { return Ok(()) };
        if status.pointer("/quorum/can_commit") == Some(&Value::Bool(false)) {
            fail!(
                Explains,
                "writes through machines {working:?} commit, but `status` on {number} denies that"
            );
        }

        let problems = status.get("problems").and_then(Value::as_array).into_iter().flatten();
        let texts = problems.filter_map(|problem| problem.get("text")?.as_str());

        let ids = Vec::from_iter(working.iter().map(|number| self.machine(*number).id.to_string()));
        for line in texts.filter(|text| text.contains("not respond") && text.contains(" again")) {
            // The advice follows the ids of the members that do not respond.
            let subject = line.split(" not respond").next().unwrap_or_default();
            let subject = subject.rsplit([':', ';']).next().unwrap_or_default();
            if subject
                .split(|it: char| !it.is_ascii_digit())
                .any(|id| ids.iter().any(|working| working == id))
            {
                fail!(Explains, "machines {working:?} work, but `status` on {number} says: {line}");
            }
        }
        Ok(())
    }

    /// Isolates a machine and mends its links in turn, while the other faults last. The others must not stall beyond the promise.
    pub(crate) fn flicker(&mut self, victim: u8, period: Duration) -> Result<bool, Trouble> {
        if !self.is_predictable() {
            return Ok(false);
        }
        let lasting = self.faults.borrow().clone();
        let isolate = Act::on(Verb::Isolate, &[victim]);
        self.inflict(isolate)?;
        let isolated = self.faults.borrow().clone();
        let reports = self.observe()?;
        let mut working = self.working_voters();
        working.retain(|number| self.admits_writes(*number, &reports));

        let begun = self.backend.now();
        let timeout = self.time_unit();
        let mut last_commits = BTreeMap::from_iter(working.iter().map(|number| (*number, begun)));
        while self.backend.now() < begun + timeout * FLICKER_TIMEOUTS {
            let is_isolated =
                ((self.backend.now() - begun).as_millis() / period.as_millis()).is_multiple_of(2);
            *self.faults.borrow_mut() = if is_isolated { isolated.clone() } else { lasting.clone() };
            self.switch()?;

            let sent = self.backend.now();
            let through = Vec::from_iter(working.iter().copied());
            for (number, answer) in self.write_through(through) {
                let last_commit = last_commits.entry(number).or_insert(begun);
                let stall = sent - *last_commit;
                match answer.map(|it| (it.status, it.text)) {
                    Ok((200, _)) => *last_commit = self.backend.now(),
                    answer if stall > timeout * COMMIT_TIMEOUTS => {
                        fail!(
                            Commits,
                            "machine {victim} flickers, and after {stall:?} a write to {number} gets {answer:?}"
                        )
                    }
                    _ => {}
                }
            }
            self.backend.sleep(timeout / 2);
        }

        *self.faults.borrow_mut() = lasting;
        self.switch()?;
        Ok(!working.is_empty())
    }
}
