//! Locks with leases, wrong wall clocks, and the rules about time. These rules are strict only in virtual time.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_check::revisions::{Expiry, Operation, Pair, Request, Response};

use crate::promise::{Promise, Trouble, overdue};
use crate::server::model::Uid;
use crate::server::observe::Report;
use crate::server::store::{JSON, SECOND};
use crate::server::world::{ANSWER_MAX, Disk, World};

/// Leases and keys that last up to this long are awaited.
const SHORT: u64 = 5 * SECOND;

/// How much later a lease may end in a simulated cluster that is healthy, and has always had right wall clocks. Its margin and a slow
/// time add 1 % of its lifetime each.
const LATE_MAX: u64 = 3 * SECOND;

/// By how much a lease may end early with processes on a busy machine, or in a cluster with the last release.
const REAL_LAG_MAX: u64 = 60 * SECOND;

/// Stamps and virtual timers are whole milliseconds.
const ROUNDING: u64 = 3000;

/// How long before the earliest end of a lease a client looks at its keys.
const LAST_LOOK: u64 = 30_000;

/// Pause between two looks at keys that should expire.
const LOOK_PAUSE: Duration = Duration::from_millis(400);

/// Number of such looks that must succeed before a key is late, so that a cluster which has only just recovered has time too.
const OVERDUE_READS_MIN: u32 = 25;

/// How long an idle cluster is observed: longer than the interval at which its leader tells the time.
const IDLE: Duration = Duration::from_millis(2200);

/// Maximum real time of the act `sleep`.
const REAL_SLEEP_MAX: Duration = Duration::from_secs(2);

/// What may have moved the time of a cluster.
#[derive(Default)]
pub(crate) struct WallClocks {
    /// The machines whose wall clock has ever been wrong.
    wrong: BTreeSet<u8>,
    /// Whether the time may differ from that of the wall clocks, because too many of them were wrong.
    may_differ: bool,
    /// Whether a node has started since the first cluster was formed.
    pub(crate) has_restarted: bool,
}

/// When a key expires.
#[derive(Clone, Copy)]
struct End {
    lifetime: u64,
    earliest: u64,
    /// `None` if the outcome of a renewal is unknown.
    latest: Option<u64>,
}

impl World {
    /// A client gets a lease of this many seconds, tries to take the lock, and writes keys that expire. It dies, unless later acts
    /// renew or revoke the lease.
    pub(crate) fn lock(&mut self, number: u8, seconds: u8) -> Result<bool, Trouble> {
        let Some((_, cluster)) = self.identity(number)? else { return Ok(false) };
        let (lifetime, began) = (u64::from(seconds) * SECOND, self.note_time());
        let body = format!(r#"{{"ttl_ms": {}}}"#, lifetime / 1000);
        let answer = self.send(number, ("POST", "/v1/leases", &body), JSON, ANSWER_MAX);
        let granted = answer.as_ref().ok().filter(|answer| answer.status == 200);
        let Some(lease) = granted.and_then(|answer| answer.body.get("id")?.as_u64()) else {
            return Ok(false);
        };
        let times = (began, self.note_time());
        self.record(&cluster, Request::Renew { lease, lifetime }, times, answer)?;
        self.send_drawn(number, 4, |client, _, value, step| match step {
            0 => Some(client.lock(lease, value)),
            1 => Some(client.fill(value, Expiry::Lease(lease))),
            2 => Some(client.put("a/2", value, Expiry::After(lifetime))),
            _ => Some(client.put("a0", value, Expiry::Never)),
        })
    }

    /// Renews or revokes the newest lease.
    pub(crate) fn use_lease(&mut self, number: u8, renews: bool) -> Result<bool, Trouble> {
        self.send_drawn(number, 1, |client, _, _, _| {
            let (lease, lifetime) = *client.leases.last()?;
            Some(if renews { Request::Renew { lease, lifetime } } else { Request::Revoke(lease) })
        })
    }

    pub(crate) fn sleep(&mut self, seconds: u8) -> bool {
        let time = Duration::from_secs(seconds.into());
        self.backend.sleep(if self.backend.is_virtual() { time } else { time.min(REAL_SLEEP_MAX) });
        true
    }

    /// Notes whether half of the voters of a cluster have had wrong wall clocks.
    pub(crate) fn note_wall_clocks(&mut self) {
        let wrong = self.machines.iter().filter(|machine| machine.condition().clock_error_ms != 0);
        self.store.wall_clocks.wrong.extend(wrong.map(|machine| machine.number));
        let numbers = self.store.wall_clocks.wrong.clone();
        let wrong: BTreeSet<Uid> =
            numbers.into_iter().filter_map(|number| self.disk(number).uid.clone()).collect();
        self.store.wall_clocks.may_differ |=
            self.faults.borrow().days_ahead > 0 || self.model.are_half_of_voters(&wrong);
    }

    /// How much earlier than its lifetime a lease may end. The time of a cluster jumps only after its voters have restarted.
    pub(crate) fn slack(&self) -> u64 {
        let WallClocks { may_differ, has_restarted, .. } = self.store.wall_clocks;
        // With some rules, a minority commits without knowing the wall clocks of a majority.
        match (has_restarted, self.backend.is_virtual()) {
            (true, _) if may_differ || self.setup.has_rules => u64::MAX,
            (_, false) => REAL_LAG_MAX,
            (_, true) => ROUNDING,
        }
    }

    /// Waits, without a write, until the keys with a short lifetime have expired. Returns whether there were any.
    pub(crate) fn await_expiry(&mut self) -> Result<bool, Trouble> {
        let (deadline, mut any) = (self.deadline() + Duration::from_micros(SHORT), false);
        let is_exact =
            self.backend.is_virtual() && !self.store.wall_clocks.may_differ && !self.setup.has_rules;
        let (begun, mut serves_since, mut overdue_reads) = (self.note_time(), None, 0);
        while self.store.is_used {
            self.observe()?;
            let Some((number, uid, cluster)) = self.some_server() else { break };
            // After a restart, the time stands still until a majority of the wall clocks agree, or all voters respond.
            let differ = self.machines.iter().any(|machine| machine.condition().clock_error_ms != 0);
            if differ
                && self.store.wall_clocks.has_restarted
                && !self.is_calm(&uid)
                && !self.model.has_voters(&cluster, 1)
            {
                break;
            }
            let asked = self.backend.now();
            let found = self.read_store(number, &cluster)?;
            let now = self.note_time();
            serves_since = serves_since.or(Some(now)).filter(|_| found.is_some() && self.is_calm(&uid));
            let Some(Response::Found { pairs, .. }) = found else {
                // The check of `Serves` reports that.
                if self.backend.now() > deadline {
                    break;
                }
                self.backend.sleep(LOOK_PAUSE);
                continue;
            };
            let mut ends = ends(&self.ledger(&cluster).history, &pairs);
            ends.retain(|_, end| {
                end.lifetime <= SHORT || is_exact && end.latest.is_some_and(|due| due < begun + SHORT)
            });
            let Some((key, end)) = ends.iter().min_by_key(|(_, end)| end.earliest) else { break };
            let is_late = asked > deadline && overdue_reads > OVERDUE_READS_MIN;
            let due = serves_since.zip(end.latest).map(|(since, latest)| since.max(latest));
            if is_exact && due.is_some_and(|due| now > due + end.lifetime / 50 + LATE_MAX) || is_late {
                return overdue(
                    Promise::Ends,
                    format!("{key} has a lifetime of {} s, and does not expire", end.lifetime / SECOND),
                );
            }
            (any, overdue_reads) = (true, overdue_reads + u32::from(now > end.earliest));
            let left = Duration::from_micros(end.earliest.saturating_sub(now + LAST_LOOK));
            self.backend.sleep(if left.is_zero() { LOOK_PAUSE } else { left });
        }
        self.tally.add("expiries that were awaited", any.into());
        Ok(any)
    }

    /// A machine that must serve, with its directory and its cluster.
    pub(crate) fn some_server(&mut self) -> Option<(u8, Uid, String)> {
        let serving = self.serving();
        self.awake().into_iter().find_map(|number| {
            let disk = self.disk(number).clone();
            let uid = disk.uid.filter(|uid| serving.contains(uid) && !disk.is_log_only)?;
            Some((number, uid.clone(), self.model.directory(&uid).cluster?))
        })
    }

    /// Checks that a cluster which uses the time writes nothing while nothing is due.
    pub(crate) fn check_idle(&mut self) -> Result<(), Trouble> {
        let deadline = self.deadline();
        while self.store.is_used {
            let Some((number, ..)) = self.some_server().filter(|(_, uid, _)| self.is_calm(uid)) else {
                break;
            };
            let position =
                |report: Report| Some((report.number("/node/term")?, report.number("/node/last_log")?));
            let before = self.report(number)?.and_then(position);
            self.backend.sleep(IDLE);
            match (before, self.report(number)?.and_then(position)) {
                // A new leader writes an entry.
                (Some((term, first)), Some((same, last))) if term == same && first < last => {
                    if self.backend.now() > deadline {
                        return overdue(
                            Promise::Rests,
                            format!("the log of an idle cluster grows from {first} to {last}"),
                        );
                    }
                }
                _ => break,
            }
            self.observe()?;
        }
        Ok(())
    }

    /// Revokes the leases that are left. A member that has lost track of their keys shows that in later reads.
    pub(crate) fn revoke_leases(&mut self) -> Result<(), Trouble> {
        let Some((number, _, cluster)) = self.some_server().filter(|_| self.store.is_used) else {
            return Ok(());
        };
        let count = self.ledger(&cluster).client.leases.len();
        let revoke = |leases: &[(u64, u64)], step| Some(Request::Revoke(leases.get::<usize>(step)?.0));
        self.send_drawn(number, count, |client, _, _, step| revoke(&client.leases, step)).map(drop)
    }

    /// What is not true about wall clocks in the report of a leader whose members are all healthy.
    pub(crate) fn wall_clock_lie(&self, report: &Report) -> Option<&'static str> {
        let cluster = report.cluster.as_ref().filter(|_| self.backend.is_virtual() && report.leads())?;
        let uses_time = !self.store.ledgers.get(cluster)?.client.leases.is_empty();
        let has_alarm = report.alarms.iter().any(|(kind, _)| kind == "clock_drift");
        let serving = self.serving();
        let votes = |disk: &Disk| disk.uid.as_ref().is_some_and(|uid| serving.contains(uid));
        let voters =
            self.machines.iter().zip(&self.disks).filter(|(machine, disk)| machine.runs() && votes(disk));
        let offsets: BTreeSet<i64> = voters.map(|(machine, _)| machine.condition().clock_error_ms).collect();
        if uses_time && offsets.len() > 1 && !has_alarm {
            return Some("leads voters whose wall clocks differ, and no alarm says so");
        }
        let are_right =
            offsets == BTreeSet::from([0]) && !self.store.wall_clocks.may_differ && !self.setup.has_rules;
        (has_alarm && are_right).then_some("has an alarm about wall clocks, although all are right")
    }
}

/// The end of each of these keys that has one.
fn ends(history: &[Operation], pairs: &BTreeMap<String, Pair>) -> BTreeMap<String, End> {
    let known = |operation: &Operation| (operation.response != Response::Unknown).then_some(operation.ended);
    let of_lease = |id| {
        let renewals = history.iter().filter_map(|operation| match operation.request {
            Request::Renew { lease, lifetime } if lease == id && operation.response != Response::NoLease => {
                let latest = known(operation).map(|ended| ended + lifetime);
                Some(End { lifetime, earliest: latest.map_or(0, |_| operation.began + lifetime), latest })
            }
            _ => None,
        });
        renewals.reduce(|one, other| End {
            earliest: one.earliest.max(other.earliest),
            latest: one.latest.zip(other.latest).map(|(one, other)| one.max(other)),
            ..one
        })
    };
    let mut ends = BTreeMap::new();
    for operation in history {
        let Request::Transaction(transaction) = &operation.request else { continue };
        for (key, expiry) in &transaction.puts {
            let end = match *expiry {
                _ if pairs.get(key).is_none_or(|pair| pair.value != transaction.value) => None,
                Expiry::Never => None,
                Expiry::Lease(lease) => of_lease(lease),
                Expiry::After(lifetime) => {
                    let latest = known(operation).map(|ended| ended + lifetime);
                    Some(End { lifetime, earliest: operation.began + lifetime, latest })
                }
            };
            ends.extend(end.map(|end| (key.clone(), end)));
        }
    }
    ends
}
