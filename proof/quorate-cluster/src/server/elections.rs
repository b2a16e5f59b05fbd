//! Counts the needless elections of simulated servers: the terms that begin although the leader is stable.
//!
//! A **supporter** is a healthy node that has followed the leader, and whose link to it is not cut. A leader is **stable** if it is healthy,
//! and has had a quorum of supporters for [`STABLE_AFTER`]. The checker looks between the acts.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::acts::{Act, Verb};
use crate::faults::{SHORT_OUTAGE_MS, outage_ms};
use crate::promise::{Promise, Trouble, Violation};
use crate::server::machine::FreeSpace;
use crate::server::model::Uid;
use crate::server::observe::Report;
use crate::server::world::World;

/// Time after which an earlier fault explains no election. It exceeds the longest pause between two attempts to connect.
pub(crate) const STABLE_AFTER: Duration = Duration::from_millis(1500);

/// Maximum election timeouts after which a leader may give way if it accepts no connections.
const BROKEN_TIMEOUTS: u32 = 4;

#[derive(Default)]
pub(crate) struct Elections {
    leadership: Option<Leadership>,
    /// The time of the last look.
    looked: Duration,
    /// Until when a needless election is only counted, because the network was slow or down for long.
    tolerated_until: Duration,
    /// When the proxy between all members last came back.
    outage_end: Option<Duration>,
    /// The first violation of `Elects` or `Prompt`. It is reported last, so that the counts cover whole sequences.
    pub(crate) violation: Option<Violation>,
}

struct Leadership {
    machine: u8,
    term: u64,
    /// Since when each machine is a supporter. The leader is one of them.
    supporters: BTreeMap<u8, Duration>,
    /// The nodes that were seen in this term. Another one may return with a later term, and force an election.
    seen: BTreeSet<Uid>,
}

impl World {
    /// Observes all nodes, and counts the needless elections since the last call.
    pub(crate) fn count_elections(&mut self) -> Result<(), Trouble> {
        let (reports, now) = (self.observe()?, self.backend.now());
        let term = reports.iter().filter_map(|report| report.number("/node/term")).max().unwrap_or(0);
        if self.faults.borrow().is_slow() {
            self.elections.tolerated_until = self.elections.tolerated_until.max(now + STABLE_AFTER);
        }
        let mut known = self.elections.leadership.take();
        if let Some(known) = &mut known {
            known.supporters.retain(|number, _| self.can_support(*number, known.machine));
            if self.is_stable(known) {
                self.tally
                    .add("seconds with a stable leader", now.as_secs() - self.elections.looked.as_secs());
                self.judge_elections(known, term.saturating_sub(known.term));
            }
        }
        known.take_if(|known| known.term != term || !known.supporters.contains_key(&known.machine));
        let mut known = known.or_else(|| self.lasting_leadership(&reports, term));
        known.iter_mut().for_each(|known| self.add_supporters(known, &reports));
        (self.elections.leadership, self.elections.looked) = (known, now);
        Ok(())
    }

    /// Notes the causes for an election that the next look cannot see any more.
    pub(crate) fn note_causes(&mut self, act: Act, has_effect: bool) {
        let is_stable = self.elections.leadership.as_ref().is_some_and(|known| self.is_stable(known));
        if has_effect && is_stable && (act.verb.is_interruption() || act.verb == Verb::Refuse) {
            self.tally.add("connection faults under a stable leader", 1);
        }
        let is_broken = Duration::from_millis(outage_ms(act)) > self.election_max() * BROKEN_TIMEOUTS;
        let (elections, now, [number, _]) = (&mut self.elections, self.backend.now(), act.machines());
        match (act.verb, &mut elections.leadership) {
            (Verb::RestartProxy, Some(known)) if number != known.machine || is_broken => {
                _ = known.supporters.remove(&number)
            }
            (Verb::Flicker, Some(known)) => _ = known.supporters.remove(&number),
            (Verb::RestartProxies, _) => {
                let is_repeated =
                    elections.outage_end.replace(now).is_some_and(|end| now < end + STABLE_AFTER);
                if is_repeated || outage_ms(act) > SHORT_OUTAGE_MS {
                    // The nodes connect again first, and may wait for an election timeout then.
                    elections.tolerated_until = now + 2 * STABLE_AFTER;
                }
            }
            (verb, known) if !keeps_leader(verb) => *known = None,
            _ => {}
        }
    }

    /// The machine that led at the last look, if it had no reason to hand over.
    pub(crate) fn lasting_leader(&self) -> Option<u8> {
        self.elections.leadership.as_ref().map(|known| known.machine)
    }

    fn lasting_leadership(&mut self, reports: &[Report], term: u64) -> Option<Leadership> {
        let report = reports.iter().find(|it| it.leads() && it.number("/node/term") == Some(term))?;
        let machine = self.machine_of(report)?;
        let may_hand_over = self.machines.iter().any(|other| other.number != machine && other.priority > 0)
            || self.setup.verifies_often
            || self.is_at_once();
        (self.backend.is_virtual() && self.model.clusters() == 1 && !may_hand_over).then(|| Leadership {
            machine,
            term,
            supporters: BTreeMap::new(),
            seen: BTreeSet::new(),
        })
    }

    fn add_supporters(&mut self, known: &mut Leadership, reports: &[Report]) {
        for report in reports {
            // A log-only node may have no status.
            let follows = match report.number("/node/term") {
                Some(term) => term == known.term && report.number("/node/leader").is_some(),
                None => report.alarms.is_empty(),
            };
            if let Some(number) =
                self.machine_of(report).filter(|it| follows && self.can_support(*it, known.machine))
            {
                known.supporters.entry(number).or_insert(self.backend.now());
                known.seen.insert(report.uid.clone());
            }
        }
    }

    pub(super) fn machine_of(&mut self, report: &Report) -> Option<u8> {
        self.awake().into_iter().find(|number| self.disk(*number).uid.as_ref() == Some(&report.uid))
    }

    fn can_support(&mut self, number: u8, leader: u8) -> bool {
        self.machine(number).is_healthy(FreeSpace::Plenty)
            && !self.machine(number).loses_power
            && self.disk(number).uid.clone().is_some_and(|uid| self.model.is_healthy(&uid))
            && !self.faults.borrow().is_cut(number, leader)
    }

    /// Whether the leader has been stable since the last look.
    fn is_stable(&self, known: &Leadership) -> bool {
        let counts = |number| {
            known.supporters.get(&number).is_some_and(|since| *since + STABLE_AFTER <= self.elections.looked)
        };
        let supports = |uid: &Uid| {
            (1..).zip(&self.disks).any(|(number, disk)| disk.uid.as_ref() == Some(uid) && counts(number))
        };
        counts(known.machine)
            && self.model.quorums(&self.newest).iter().all(|quorum| quorum.can_commit(&supports))
    }

    fn judge_elections(&mut self, Leadership { machine, term, seen, .. }: &Leadership, count: u64) {
        self.tally.add("needless elections", count);
        let quorums = self.model.quorums(&self.newest);
        let has_seen_all = quorums.iter().flat_map(|quorum| quorum.voters()).all(|uid| seen.contains(uid));
        if !has_seen_all {
            self.tally.add("needless elections beside a voter with an unknown term", count);
        } else if self.elections.looked < self.elections.tolerated_until {
            self.tally.add("needless elections after a long outage, or with delays", count);
        } else if count > 0 {
            let what = format!(
                "machine {machine} was the stable leader of term {term}, and is deposed by {:?}",
                self.backend.now()
            );
            self.elections.violation.get_or_insert(Violation(Promise::Elects, what));
        }
    }
}

/// Whether an act gives no cause for an election, apart from the faults that remain after it.
fn keeps_leader(verb: Verb) -> bool {
    use Verb::*;
    verb.is_fault()
        || [Start..=PowerFail, Backup..=StartAll, Sleep..=DelayResponses, Watch..=AwaitExpiry]
            .iter()
            .any(|verbs| verbs.contains(&verb))
        || matches!(verb, Fill | Free | Heal | Resume | Snapshot)
}
