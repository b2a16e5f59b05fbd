//! Checks what must hold after a while: who serves, who repairs itself, and what nodes say about themselves.

use std::collections::BTreeSet;
use std::time::Duration;

use serde_json::Value;

use crate::acts::Workload;
use crate::divergence::application::deployment;
use crate::promise::{Promise, Trouble, fail, overdue};
use crate::server::idle::IDLE_PROBE_INTERVAL;
use crate::server::machine::FreeSpace;
use crate::server::model::Uid;
use crate::server::observe::Report;
use crate::server::store::JSON;
use crate::server::world::{ANSWER_MAX, World};

/// How long foreign nodes may look for each other before a cluster counts as undisturbed: longer than the longest pause between
/// two attempts to connect.
const SETTLE: Duration = Duration::from_millis(1500);

/// Length of the pause between two looks at all nodes, in pauses between two looks at one.
const PAUSES: u32 = 5;

/// Election timeouts for which a preferred node that is not fit must not become the leader. A leader waits for eight of them.
const PREFERRED_TIMEOUTS: u32 = 20;

/// Pause between two looks at it. It gives the leadership away again soon.
const PREFERRED_PAUSE: Duration = Duration::from_millis(50);

/// Free space below which a node must report a full disk, in bytes.
const FULL_BYTES: u64 = 1024 * 1024;

/// Alarms that a node must not have while all members are healthy.
const FALSE_ALARMS: [&str; 8] = [
    "no_leader",
    "lost_majority",
    "silent_member",
    "no_space",
    "disk_hangs",
    "repairing",
    "certificate",
    "broken_link",
];

/// A promise that does not hold yet, the machine, and what it does.
pub(super) type Late = Option<(Promise, u8, String)>;

impl World {
    /// Waits long enough for nodes to find each other.
    pub(crate) fn settle(&mut self) -> Result<(), Trouble> {
        let end = self.backend.now() + SETTLE * self.terms.slowness;
        while self.backend.now() < end {
            self.observe()?;
            self.backend.pause(PAUSES);
        }
        // Only by now does a leader know who is missing.
        let reports = self.observe()?;
        self.note_leader(&reports);
        Ok(())
    }

    /// Checks that everyone who must serve does, that new nodes are members, that all reads are complete, and that nodes tell the truth.
    pub(crate) fn check(&mut self) -> Result<(), Trouble> {
        // A repair or a move to disk must not need the writes of the check.
        self.eventually(&[Self::late_repair, Self::late_service, Self::late_truth])?;
        self.check_preferred()
    }

    /// Checks that damaged values were fetched again. Last of all, because a read tells the node about the damage.
    pub(crate) fn check_damaged_values(&mut self) -> Result<(), Trouble> {
        self.eventually(&[Self::late_value])
    }

    /// Lets the members compare their states. One that differs raises an alarm, which breaks a promise.
    pub(crate) fn verify(&mut self) -> Result<(), Trouble> {
        let serving = self.serving();
        let Some(number) = self.awake().into_iter().find(|number| self.is_among(*number, &serving)) else {
            return Ok(());
        };
        let answer = self.send(number, ("POST", "/v1/admin/verify", "{}"), JSON, ANSWER_MAX);
        self.tally.add(
            "states that a verification confirmed",
            answer.map_or(0, |it| it.text.matches("agrees").count() as u64),
        );
        self.observe().map(drop)
    }

    /// Checks that a write succeeds through some machine.
    pub(crate) fn check_any_serves(&mut self) -> Result<(), Trouble> {
        self.eventually(&[|world| {
            let awake = world.awake();
            let any =
                awake.iter().try_fold(false, |any, number| Ok::<_, Trouble>(any || world.write(*number)?))?;
            let late = awake.last().filter(|_| !any);
            Ok(late.map(|number| (Promise::Serves, *number, "served until a member was removed".to_owned())))
        }])
    }

    /// Repeats these steps until none of them finds anything late.
    pub(super) fn eventually(
        &mut self,
        steps: &[fn(&mut Self) -> Result<Late, Trouble>],
    ) -> Result<(), Trouble> {
        let mut deadline = self.deadline();
        let idle_deadline = deadline + IDLE_PROBE_INTERVAL;
        loop {
            self.observe()?;
            let mut late = None;
            for step in steps {
                if late.is_none() {
                    late = step(self)?;
                }
            }
            let Some((promise, number, what)) = late else { return Ok(()) };
            // The time to report a hang begins with the node's next write or probe.
            if promise == Promise::Truth && self.hangs_while_idle(number)? {
                deadline = self.deadline().min(idle_deadline);
            }
            if self.backend.now() > deadline {
                let words = self.machine(number).last_words();
                return overdue(promise, format!("machine {number} {what}:\n{words}"));
            }
            self.backend.pause(PAUSES);
        }
    }

    pub(crate) fn is_among(&mut self, number: u8, uids: &BTreeSet<Uid>) -> bool {
        self.disk(number).uid.as_ref().is_some_and(|uid| uids.contains(uid))
    }

    /// The nodes that must serve clients now.
    pub(crate) fn serving(&self) -> BTreeSet<Uid> {
        self.model.must_serve(&self.healthy_uids(FreeSpace::Plenty))
    }

    /// A machine whose node repairs a loss or moves its state to disk, and can finish that.
    fn late_repair(&mut self) -> Result<Late, Trouble> {
        let healing = self.model.must_heal(&self.healthy_uids(FreeSpace::Plenty));
        for number in self.awake() {
            let late = |what: &str| Ok(Some((Promise::Heals, number, what.to_owned())));
            if self.disk(number).has_only_state && self.report(number)?.is_some_and(|it| it.is_repairing()) {
                return late("has given up a state that no other voter has");
            }
            if self.is_among(number, &healing) && self.report(number)?.is_none_or(|it| it.is_repairing()) {
                return late("does not repair itself");
            }
            let uid = self.uid(number);
            let is_moving = self.disk(number).moves_to_disk && self.machine(number).is_moving_to_disk();
            if is_moving && self.is_calm(&uid) && !self.machine(number).has_postponed_move() {
                return late("does not end the move of its state to disk");
            }
        }
        Ok(None)
    }

    /// Reads and writes through each machine.
    fn late_service(&mut self) -> Result<Late, Trouble> {
        let (mut late, mut any) = (None, false);
        for number in self.awake() {
            if self.disk(number).is_log_only {
                continue;
            }
            let served = self.read(number)? && self.write(number)?;
            any |= served;
            if !served && late.is_none() {
                late = self.must_answer(number).map(|promise| (promise, number, "does not serve".to_owned()));
            }
        }
        let what = "and a quorum reach each other, but no node serves";
        Ok(late.or_else(|| Some((Promise::Serves, self.connected().filter(|_| !any)?, what.to_owned()))))
    }

    /// While links are cut: a machine of a quorum of fit nodes that all reach each other.
    fn connected(&mut self) -> Option<u8> {
        let healthy: Vec<u8> = self
            .awake()
            .into_iter()
            .filter(|number| self.machine(*number).is_healthy(FreeSpace::Plenty))
            .collect();
        let is_partitioned = self.is_partitioned(&self.awake());
        (1..1_u32 << healthy.len()).find_map(|choice| {
            let chosen = (0..).zip(&healthy).filter(|(at, _)| choice >> at & 1 == 1);
            let chosen: Vec<u8> = chosen.map(|(_, number)| *number).collect();
            let is_cut = self.is_partitioned(&chosen);
            let uids = chosen.iter().filter_map(|number| self.disk(*number).uid.clone()).collect();
            let serving = self.model.must_serve(&uids);
            let serves = |number: &u8| self.is_among(*number, &serving) && !self.disk(*number).is_log_only;
            chosen.into_iter().filter(|_| !is_cut).find(serves).filter(|_| is_partitioned)
        })
    }

    /// Whether this machine has a replica of a group without a quorum. A node that starts is ready only when its replicas have caught up.
    fn has_group_without_quorum(&self, number: u8) -> bool {
        number != 1 && self.registers_lack_quorum()
    }

    /// In a fleet of several machines, the group of the registers is on all but the first. So it can lack a quorum while the cluster has one.
    pub(crate) fn registers_lack_quorum(&self) -> bool {
        let serving = self.serving();
        let voters = Vec::from_iter(self.disks.iter().skip(1).filter_map(|disk| disk.uid.as_ref()));
        let has_quorum = 2 * voters.iter().filter(|uid| serving.contains(**uid)).count() > voters.len();
        self.terms.workload == Workload::ServiceFleet && !voters.is_empty() && !has_quorum
    }

    /// The promise that is broken if this machine never serves.
    fn must_answer(&mut self, number: u8) -> Option<Promise> {
        if self.has_diverged(number) {
            return None;
        }
        let serving = self.serving();
        if self.is_among(number, &serving) {
            return Some(Promise::Serves);
        }
        let uid = self.uid(number);
        // Its other values must stay usable.
        if self.model.is_alone_with_rot(&uid) && self.machine(number).is_healthy(FreeSpace::Plenty) {
            return Some(Promise::Serves);
        }
        let is_new = self.disk(number).joins || self.disk(number).is_added;
        let is_healthy = self.machine(number).is_healthy(FreeSpace::Plenty) && self.excuse(number).is_none();
        let has_quorum = self.shares_cluster(&uid, &serving);
        (is_new && is_healthy && has_quorum && !self.is_stranded(number)).then_some(Promise::Joins)
    }

    /// Whether a machine has the alarm `diverged`, and so need not serve. Each report is checked for a false one.
    fn has_diverged(&mut self, number: u8) -> bool {
        deployment(|all| all.defect.is_some() || all.is_blurred)
            && self
                .report(number)
                .ok()
                .flatten()
                .is_some_and(|it| it.alarms.iter().any(|(kind, _)| kind == "diverged"))
    }

    /// Whether one of these members is in the cluster of a node, or may be. After a restore or a recovery, the members that serve may
    /// all belong to another cluster.
    fn shares_cluster(&self, uid: &Uid, members: &BTreeSet<Uid>) -> bool {
        let cluster = self.model.directory(uid).cluster;
        members.iter().any(|member| cluster.is_none() || self.model.directory(member).cluster == cluster)
    }

    /// Whether a node joins by itself, is no member yet, and no voter serves at an address of its `--join`. It cannot find the cluster
    /// then, and the cluster does not know it.
    fn is_stranded(&mut self, number: u8) -> bool {
        let uid = self.uid(number);
        if !self.disk(number).joins || self.model.admitted.contains(&uid) {
            return false;
        }
        let flags = self.machine(number).started_with.clone().unwrap_or_default();
        let seeds = flags.iter().find_map(|flag| flag.strip_prefix("--join=")).unwrap_or_default();
        let serving = self.serving();
        let mut members = self.awake();
        members.retain(|other| self.is_among(*other, &serving));
        let is_seed = |machine| seeds.split(',').any(|seed| seed == self.seed_address(machine));
        !self.machines.iter().filter(|machine| members.contains(&machine.number)).any(is_seed)
    }

    /// A machine whose readiness, alarms or status are not true.
    fn late_truth(&mut self) -> Result<Late, Trouble> {
        for number in self.awake() {
            let must_answer = self.must_answer(number).is_some();
            let readiness = self.get(number, "/readyz");
            let is_ready = readiness.as_ref().is_ok_and(|it| it.status == 200);
            // A removed node has stopped its probes, and its process ends only when its last write returns.
            let has_stopped = readiness.is_ok_and(|it| it.text.starts_with("stopped"));
            let uid = self.uid(number);
            let is_removed = self.model.directory(&uid).out.is_some();
            if has_stopped && is_removed && self.machine(number).condition().hangs {
                continue;
            }
            let report = self.report(number)?;
            if let Some(report) = report.as_ref().filter(|_| is_ready && self.disk(number).is_log_only) {
                self.note_caught_up(report);
            }
            let has_restarted = self.model.starts.iter().any(|(started, _)| *started == uid);
            let may_be_unready = has_restarted && self.has_group_without_quorum(number);
            let lie = if must_answer && !((is_ready || may_be_unready) && self.has_metrics(number)?) {
                Some("is healthy, but /readyz or /metrics fails".to_owned())
            } else if must_answer && self.disk(number).is_log_only && !self.names_leader(number) {
                Some("is log-only, and does not send clients to the leader".to_owned())
            } else {
                report.and_then(|report| self.lie(number, &report, is_ready, must_answer))
            };
            if let Some(lie) = lie {
                return Ok(Some((Promise::Truth, number, lie)));
            }
        }
        Ok(None)
    }

    fn has_metrics(&mut self, number: u8) -> Result<bool, Trouble> {
        let Ok(metrics) = self.get(number, "/metrics") else { return Ok(false) };
        // The sender repeats such a message on a new stream, so no client would notice. Only a proxy between processes loses bytes.
        let is_intact = metrics.text.contains("\nquorate_malformed_messages_total 0\n");
        if metrics.status == 200 && !is_intact && self.backend.is_virtual() {
            fail!(Intact, "machine {number} has received a malformed message");
        }
        Ok(metrics.status == 200)
    }

    fn names_leader(&mut self, number: u8) -> bool {
        self.read_page(number, "", "").is_ok_and(|answer| answer.names_leader)
    }

    /// What is not true in the report of a node.
    fn lie(&mut self, number: u8, report: &Report, is_ready: bool, must_answer: bool) -> Option<String> {
        let awake = self.awake_uids();
        let gets_writes = self.shares_cluster(&report.uid, &self.serving())
            && self.model.must_serve(&awake).contains(&report.uid);
        let is_calm = self.is_calm(&report.uid);
        let has_successor = self.model.clusters() == 1 && !self.serving().is_empty();
        let has_moved = self.disk(number).is_on_disk && !self.disk(number).is_log_only;
        let wants_to_vote =
            self.disk(number).joins && !self.disk(number).is_added && !self.model.has_voted(&report.uid);
        let machine = self.machine(number);
        // A node may have freed space since its disk was filled, by purging its log.
        let is_full =
            machine.space == FreeSpace::None && machine.free().is_some_and(|free| free < FULL_BYTES);
        let (kinds, texts): (Vec<&str>, Vec<&str>) =
            report.alarms.iter().map(|(kind, text)| (kind.as_str(), text.as_str())).unzip();
        let lie = if machine.condition().hangs
            && report.cluster.is_some()
            && (is_ready || !kinds.contains(&"disk_hangs"))
        {
            "has a disk that hangs, and is ready or has no alarm"
        } else if is_full && gets_writes && !machine.condition().hangs && !kinds.contains(&"no_space") {
            "has a full disk, and no alarm says so"
        } else if machine.has_expired && !texts.iter().any(|text| text.contains("has expired")) {
            "has a certificate that has expired, and no alarm says so"
        } else if machine.has_expired && report.leads() && has_successor {
            "leads with a certificate that has expired, although the others could serve without it"
        } else if gets_writes && !is_ready && kinds.is_empty() {
            "is not ready, and no alarm says why"
        } else if must_answer && has_moved && machine.state_files().is_empty() {
            "had its state on disk, and has it in memory now"
        } else if must_answer && wants_to_vote && kinds.is_empty() {
            "has joined to vote and stays a learner, and no alarm says why"
        } else if is_calm && kinds.iter().any(|kind| FALSE_ALARMS.contains(kind)) {
            "has an alarm, although all members are healthy"
        } else if let Some(lie) = self.wall_clock_lie(report).filter(|_| is_calm) {
            lie
        } else {
            return self.false_hope(number, report);
        };
        Some(format!("{lie}; its alarms are {kinds:?}"))
    }

    /// What a leader promises, although too few voters run with a disk that works.
    fn false_hope(&mut self, number: u8, report: &Report) -> Option<String> {
        let cluster = report.cluster.as_ref().filter(|_| report.leads())?;
        // For example, two copies of a sole voter each go on with their own members. The model knows only one of these memberships.
        if self.model.is_given_up(cluster) {
            return None;
        }
        let answer = self.get(number, "/v1/quorum").ok()?;
        let claims = |name| answer.body.get(name).and_then(Value::as_bool) == Some(true);
        let is_late = report.alarms.iter().any(|(kind, _)| kind == "membership_change");
        if self.is_calm(&report.uid) && !is_late && lacks_rule(&answer.body) {
            return Some("has a quorum rule that is not in force, and no alarm says so".to_owned());
        }
        let mut working = BTreeSet::new();
        for other in self.awake() {
            // A follower gets nothing to write from a leader that cannot write.
            if !self.machine(other).condition().hangs || !self.machine(number).is_healthy(FreeSpace::Plenty) {
                working.insert(self.disk(other).uid.clone()?);
            }
        }
        let quorums = self.model.quorums(cluster);
        if claims("can_commit")
            && !quorums.iter().any(|quorum| quorum.can_commit(&|uid| working.contains(uid)))
        {
            return Some("says that the cluster can commit, which it cannot".to_owned());
        }
        working.remove(&report.uid);
        let could_elect = quorums.iter().any(|quorum| quorum.can_elect(&|uid| working.contains(uid)));
        (claims("could_elect") && !could_elect)
            .then(|| "says that another voter can take over, which none can".to_owned())
    }

    /// Whether there is only one cluster, and all nodes that it has ever had run, are healthy and vote. `uid` is one of them.
    pub(crate) fn is_calm(&self, uid: &Uid) -> bool {
        let serving = self.serving();
        self.model.clusters() == 1 && serving.contains(uid) && serving == self.model.nodes()
    }

    /// A machine that cannot read a value that was damaged, although the others could give it.
    fn late_value(&mut self) -> Result<Late, Trouble> {
        let supported = self.model.supported(&self.healthy_uids(FreeSpace::Plenty));
        for number in self.awake() {
            let Some(uid) = self.disk(number).uid.clone().filter(|uid| supported.contains(uid)) else {
                continue;
            };
            let directory = self.model.directory(&uid);
            let Some(key) = directory.rotten.filter(|_| self.model.may_stop(&uid).is_none()) else {
                continue;
            };
            if !self.read_rotten(number, &key)? {
                let what = format!("does not fetch its damaged value of {key}");
                return Ok(Some((Promise::Heals, number, what)));
            }
        }
        Ok(None)
    }

    /// Checks that the preferred node does not get the leadership while it is not fit, and others are. Each time, writes would fail.
    fn check_preferred(&mut self) -> Result<(), Trouble> {
        let preferred = self.machines.iter().max_by_key(|machine| machine.priority);
        let unhealthy =
            preferred.filter(|machine| machine.priority > 0 && !machine.is_healthy(FreeSpace::Little));
        let Some(number) =
            unhealthy.map(|machine| machine.number).filter(|number| self.awake().contains(number))
        else {
            return Ok(());
        };
        let end =
            self.backend.now() + Duration::from_millis((PREFERRED_TIMEOUTS * self.election_ms()).into());
        let mut has_followed = false;
        while self.backend.now() < end && !self.serving().is_empty() {
            self.ensure_not_interrupted()?;
            let Some(report) = self.report(number)? else { break };
            // A power failure may have cost the leader its place. Then any voter may win the election.
            if self.restore_power()? {
                return Ok(());
            }
            if report.leads() && has_followed {
                fail!(HandsOver, "machine {number} is not fit, and got the leadership back");
            }
            has_followed |= !report.leads();
            self.backend.sleep(PREFERRED_PAUSE);
        }
        self.tally.add("preferred nodes that were not fit", 1);
        Ok(())
    }
}

/// Whether two copies are the rule, and a commit needs a majority of more than three voters.
fn lacks_rule(quorum: &Value) -> bool {
    let needs = quorum.get("needs").and_then(|needs| needs.get(0)?.as_str()).unwrap_or_default();
    let is_majority = needs.starts_with("a majority of") && needs.split(',').count() > 3;
    is_majority && quorum.get("rule").and_then(Value::as_str) == Some("copies=2")
}
