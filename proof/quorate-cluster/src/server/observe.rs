//! What nodes say about themselves and their cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde_json::Value;

use crate::divergence::judge_alarm;
use crate::promise::Trouble;
use crate::server::http::Response;
use crate::server::machine::Machine;
use crate::server::model::{ClusterId, Uid};
use crate::server::quorum::Quorum;
use crate::server::world::World;

/// Time for a node to say how it is.
const STATUS_MAX: Duration = Duration::from_millis(500);

/// The same for a log-only node, which first asks other members about its client.
const LOG_ONLY_MAX: Duration = Duration::from_secs(4);

/// What a node says about itself.
pub(crate) struct Report {
    pub(crate) uid: Uid,
    pub(crate) cluster: Option<ClusterId>,
    /// The kind and the text of each alarm.
    pub(crate) alarms: Vec<(String, String)>,
    /// The status; null for a log-only node that has none.
    pub(crate) body: Value,
}

impl Report {
    /// Whether the node has not repaired all of its data yet.
    pub(crate) fn is_repairing(&self) -> bool {
        self.alarms.iter().any(|(kind, _)| kind == "repairing")
    }

    pub(crate) fn leads(&self) -> bool {
        self.body.pointer("/node/role").and_then(Value::as_str) == Some("leader")
    }

    pub(crate) fn number(&self, path: &str) -> Option<u64> {
        self.body.pointer(path)?.as_u64()
    }
}

impl World {
    /// What a node says about itself, if it answers.
    pub(crate) fn report(&mut self, number: u8) -> Result<Option<Report>, Trouble> {
        let within = if self.disk(number).is_log_only { LOG_ONLY_MAX } else { STATUS_MAX };
        let answer = self.send(number, ("GET", "/v1/status", ""), "", within);
        let body = match answer {
            Ok(Response { status: 200, body, .. }) => body,
            Ok(Response { body, .. }) if body.get("code").is_some_and(|code| code == "log_only") => {
                return Ok(self.report_of_log_only(number));
            }
            _ => return Ok(None),
        };
        let node = body.get("node").cloned().unwrap_or_default();
        let text = |name: &str| node.get(name).and_then(Value::as_str).map(str::to_owned);
        let Some(uid) = text("uid") else { return Ok(None) };
        let is_excused = self.disk(number).excuse.is_some();
        // A node that skips an entry belongs to another cluster until it is started without that option.
        let cluster = text("cluster_id").filter(|id| !is_excused || self.model.knows(id));
        self.disk(number).uid = Some(uid.clone());
        self.has_answered(number);
        if let Some(id) = node.get("id").and_then(Value::as_u64) {
            self.machine(number).id = id;
        }
        if let Some(cluster) = &cluster
            && self.model.clusters() > 0
        {
            self.model.belongs(&uid, cluster)?;
            if let Some(applied) = node.get("applied").and_then(Value::as_u64).filter(|index| *index > 0) {
                self.first_indexes.entry(cluster.clone()).or_insert(applied);
            }
            if text("role").as_deref() == Some("leader")
                && let Some(term) = node.get("term").and_then(Value::as_u64)
            {
                self.model.leads(cluster, term, &uid)?;
            }
        }
        let alarm = |alarm: &Value| {
            Some((alarm.get("kind")?.as_str()?.to_owned(), alarm.get("text")?.as_str()?.to_owned()))
        };
        let alarms =
            node.get("alarms").and_then(Value::as_array).into_iter().flatten().filter_map(alarm).collect();
        let report = Report { uid, cluster, alarms, body };
        let may_differ = report.cluster.as_ref().is_some_and(|cluster| self.model.may_have_forked(cluster));
        if !may_differ && let Some((_, text)) = report.alarms.iter().find(|(kind, _)| kind == "diverged") {
            judge_alarm(number.into(), text)?;
        }
        Ok(Some(report))
    }

    /// The report of a log-only node that refuses its status. The members tell who it is.
    fn report_of_log_only(&mut self, number: u8) -> Option<Report> {
        self.has_answered(number);
        let uid = self.disk(number).uid.clone()?;
        let ready = self.send(number, ("GET", "/readyz", ""), "", LOG_ONLY_MAX).ok()?;
        let lines = ready.text.lines().skip(1).filter_map(|line| line.split_once(": "));
        let alarms = lines.map(|(kind, text)| (kind.to_owned(), text.to_owned())).collect();
        Some(Report { cluster: self.model.directory(&uid).cluster, uid, alarms, body: Value::Null })
    }

    /// The start of a node has succeeded.
    fn has_answered(&mut self, number: u8) {
        if self.disk(number).unproven.take().is_some() {
            let machine = self.machine(number);
            machine.id = machine.printed_id().unwrap_or(machine.id);
        }
        let may_move = self.disk(number).moves_to_disk && !self.disk(number).is_on_disk;
        if may_move && !self.machine(number).is_moving_to_disk() {
            self.disk(number).is_on_disk = true;
        }
        let disk = self.disk(number);
        if let (Some(uid), version) = (disk.uid.clone(), disk.version) {
            self.latest.insert(uid, version);
        }
    }

    /// A node has shown that it has everything.
    pub(crate) fn note_caught_up(&mut self, report: &Report) {
        if !report.is_repairing() {
            let has_repaired = self.model.caught_up(&report.uid);
            self.tally.add("repairs", has_repaired.into());
        }
    }

    /// Looks at all nodes: whether they run, and who votes.
    pub(crate) fn observe(&mut self) -> Result<Vec<Report>, Trouble> {
        self.ensure_not_interrupted()?;
        let mut voters: BTreeMap<ClusterId, (BTreeSet<Quorum>, bool)> = BTreeMap::new();
        let mut reports = Vec::new();
        for number in self.numbers() {
            self.judge_end(number)?;
            if self.machine(number).is_halted || !self.machine(number).runs() {
                continue;
            }
            let Some(report) = self.report(number)? else { continue };
            if let Some((cluster, quorums, is_changing)) = self.membership(number, &report)? {
                let all = voters.entry(cluster).or_default();
                all.0.extend(quorums);
                all.1 |= is_changing;
            }
            reports.push(report);
        }
        for (cluster, (sets, is_changing)) in voters {
            self.model.votes(&cluster, sets, is_changing);
        }
        self.note_running();
        Ok(reports)
    }

    /// The cluster and the quorums that a node knows, and whether others may be in force too. `None` if they are outdated.
    fn membership(
        &mut self,
        number: u8,
        report: &Report,
    ) -> Result<Option<(ClusterId, BTreeSet<Quorum>, bool)>, Trouble> {
        let Some((cluster, index)) = report.cluster.clone().zip(report.number("/members/index")) else {
            return Ok(None);
        };
        let members = members_of(&report.body);
        self.identify_log_only(&cluster, &members)?;
        let voters: BTreeSet<Uid> =
            members.iter().filter(|member| member.votes).map(|member| member.uid.clone()).collect();
        self.model.shows_voters(&voters)?;
        self.model.lists(members.iter().map(|member| member.uid.clone()));
        if voters.is_empty() || self.committed.get(&cluster).is_some_and(|committed| index < *committed) {
            return Ok(None);
        }
        let quorums = match self.setup.has_rules {
            true => self.quorums_of(number, (cluster.clone(), index), &members),
            false => Some(BTreeSet::from([Quorum::majority(voters)])),
        };
        let is_changing =
            quorums.is_none() || report.body.pointer("/members/joint") == Some(&Value::Bool(true));
        if !is_changing && report.number("/node/committed") >= Some(index) {
            self.committed.insert(cluster.clone(), index);
            self.model.admitted.extend(members.iter().map(|member| member.uid.clone()));
        }
        Ok(Some((cluster, quorums.unwrap_or_default(), is_changing)))
    }

    /// Tells the model if all processes follow one leader.
    pub(crate) fn note_leader(&mut self, reports: &[Report]) {
        let Some(leader) = reports.iter().find(|report| report.leads()) else { return };
        let view = |report: &Report| (report.number("/node/term"), report.number("/node/leader"));
        let running = self.machines.iter().filter(|machine| machine.runs()).count();
        if let Some(cluster) = &leader.cluster
            && reports.iter().filter(|report| view(report) == view(leader)).count() == running
        {
            self.model.follow(cluster, &leader.uid, &self.awake_uids());
        }
    }

    /// A log-only node says who it is only until it has a cluster. Finds it among the members of one.
    fn identify_log_only(&mut self, cluster: &str, members: &[Member]) -> Result<(), Trouble> {
        let log_only = self.machines.iter_mut().zip(&mut self.disks).filter(|(_, disk)| disk.is_log_only);
        for (machine, disk) in log_only {
            // A machine that lost its disk may have the id of the former node.
            let has_id =
                |member: &Member| member.id == machine.id && disk.excuse.is_none() && disk.unproven.is_none();
            let is_it =
                |member: &&Member| disk.uid.as_ref().map_or_else(|| has_id(member), |uid| *uid == member.uid);
            if let Some(member) = members.iter().find(is_it).filter(|_| self.model.knows(cluster)) {
                (disk.uid, machine.id) = (Some(member.uid.clone()), member.id);
                self.model.belongs(&member.uid, cluster)?;
            }
        }
        Ok(())
    }

    /// The quorums of a membership, or of a later one. A node asks all others for them, so each is requested once.
    fn quorums_of(
        &mut self,
        number: u8,
        membership: (ClusterId, u64),
        members: &[Member],
    ) -> Option<BTreeSet<Quorum>> {
        if !self.quorums.contains_key(&membership) {
            let uids = members.iter().map(|member| (member.id, member.uid.clone())).collect();
            let answer = self.get(number, "/v1/quorum").ok()?;
            let needs = answer.body.get("needs")?.as_array()?.iter();
            let quorums = needs.map(|text| Quorum::parse(text.as_str()?, &uids)).collect::<Option<_>>()?;
            self.quorums.insert(membership.clone(), quorums);
        }
        self.quorums.get(&membership).cloned()
    }

    /// Counts the snapshots that nodes have installed since the last call.
    pub(crate) fn count_snapshots(&mut self) {
        let on_disk =
            self.machines.iter().zip(&self.disks).filter(|(_, disk)| disk.is_on_disk && !disk.is_log_only);
        let on_disk: Vec<u64> = on_disk.map(|(machine, _)| machine.id).collect();
        let leaders: Vec<u64> = self.machines.iter_mut().flat_map(Machine::new_snapshots).collect();
        self.tally.add("snapshots sent", leaders.len() as u64);
        let from_disk = leaders.iter().filter(|leader| on_disk.contains(leader)).count();
        self.tally.add("snapshots sent by a leader with its state on disk", from_disk as u64);
    }
}

/// A member in a status.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Member {
    pub(crate) id: u64,
    pub(crate) uid: Uid,
    pub(crate) votes: bool,
}

pub(crate) fn members_of(status: &Value) -> Vec<Member> {
    let member = |row: &Value| {
        let uid = row.pointer("/member/uid")?.as_str()?.to_owned();
        Some(Member { id: row.get("id")?.as_u64()?, uid, votes: row.get("kind")? == "voter" })
    };
    let rows = status.pointer("/members/members").and_then(Value::as_array);
    rows.into_iter().flatten().filter_map(member).collect()
}
