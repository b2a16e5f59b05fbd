//! The acts of the operator that change the members.

use std::time::Duration;

use crate::promise::{Trouble, fail};
use crate::server::backend::Signal;
use crate::server::machine::FreeSpace;
use crate::server::model::Uid;
use crate::server::observe::{Member, members_of};
use crate::server::operate::CUT_MAX;
use crate::server::world::World;

/// How long a leader lives after its followers were killed.
const LEADER_OUTLIVES: Duration = Duration::from_millis(400);

impl World {
    /// A new node on a machine, with an empty directory and a new id.
    fn renew(&mut self, number: u8) -> Result<(), Trouble> {
        self.give_place(number)?;
        self.machine(number).id = self.fresh_id();
        Ok(())
    }

    /// A new node joins by itself.
    pub(crate) fn join(&mut self, number: u8) -> Result<bool, Trouble> {
        self.renew(number)?;
        self.disk(number).joins = true;
        self.start_as_usual(number)?;
        Ok(true)
    }

    /// A new node joins, while its leader loses the others and dies. Then all but the leader come back.
    pub(crate) fn join_cut(&mut self, number: u8) -> Result<bool, Trouble> {
        let Some(leader) = self.leader(number)? else { return Ok(false) };
        self.renew(number)?;
        self.start(number, &[])?;
        let others: Vec<u8> =
            self.awake().into_iter().filter(|other| ![leader, number].contains(other)).collect();
        let (before, address) = (self.machine(leader).log_bytes(), self.machine(leader).peer());
        let joining = self.spawn(&["join", &address], &[number])?;
        let deadline = self.backend.now() + CUT_MAX;
        // The leader logs a change before it writes it.
        while self.machine(leader).log_bytes() == before && self.backend.now() < deadline {
            self.backend.sleep(Duration::ZERO);
        }
        others.iter().for_each(|other| self.machine(*other).signal(Signal::Kill));
        self.backend.sleep(LEADER_OUTLIVES);
        self.kill(leader);
        drop(joining);
        self.kill(number);
        for other in &others {
            self.kill(*other);
            self.start_as_usual(*other)?;
        }
        // The command joins as a learner.
        let disk = self.disk(number);
        (disk.joins, disk.is_added) = (true, true);
        self.start_as_usual(number)?;
        Ok(true)
    }

    /// The machine with the leader of a cluster, if it is not `except`.
    pub(crate) fn leader(&mut self, except: u8) -> Result<Option<u8>, Trouble> {
        for number in self.awake() {
            if self.report(number)?.is_some_and(|report| report.leads()) && number != except {
                return Ok(Some(number));
            }
        }
        Ok(None)
    }

    /// An operator adds a new node, as a voter or as a learner.
    pub(crate) fn add(&mut self, number: u8, votes: bool) -> Result<bool, Trouble> {
        let servers = self.awake();
        self.renew(number)?;
        self.start(number, &[])?;
        let servers: Vec<u8> = servers.into_iter().filter(|other| *other != number).collect();
        if servers.is_empty() {
            return Ok(false);
        }
        let address = self.machine(number).client();
        let arguments = ["member", "add", &address].into_iter().chain(votes.then_some("--voter"));
        let done = self.command(&arguments.collect::<Vec<_>>(), &servers)?;
        self.observe()?;
        if done.is_ok() && !votes {
            self.disk(number).is_added = self.model.clusters() == 1;
            if let Some(uid) = self.disk(number).uid.clone() {
                self.model.learns(&uid);
            }
        }
        Ok(done.is_ok())
    }

    pub(crate) fn promote(&mut self, number: u8) -> Result<bool, Trouble> {
        let (id, servers) = (self.machine(number).id.to_string(), self.awake());
        let Some(uid) = self.disk(number).uid.clone().filter(|_| !servers.is_empty()) else {
            return Ok(false);
        };
        self.model.may_vote(&uid);
        self.model.may_elect();
        Ok(self.command(&["member", "promote", &id], &servers)?.is_ok())
    }

    /// An operator replaces the member with this id by a new node on machine `number`.
    pub(crate) fn replace(&mut self, old: u64, uid: Option<Uid>, number: u8) -> Result<bool, Trouble> {
        self.renew(number)?;
        self.start(number, &[])?;
        let address = self.machine(number).client();
        self.change(&["member", "replace", &old.to_string(), &address], uid, number)
    }

    /// An operator removes the node of a machine from its cluster.
    pub(crate) fn remove(&mut self, number: u8) -> Result<bool, Trouble> {
        let (id, uid) = (self.machine(number).id.to_string(), self.disk(number).uid.clone());
        // Faults that may end the service during the command, regardless of what it does.
        let is_disturbed = self.is_at_once()
            || self.model.clusters() > 1
            || self.is_partitioned(&self.awake())
            || self.machines.iter().any(|machine| machine.loses_power || machine.space != FreeSpace::Plenty);
        let is_serving_leader = !is_disturbed && self.leader(0)? == Some(number) && self.write(number)?;
        let serving = self.serving();
        let is_calm = self.is_among(number, &serving) && serving == self.awake_uids() && !self.is_at_once();
        let is_done = self.change(&["member", "remove", &id], uid, number)?;
        // The voters that commit under this leader may be unable to elect a successor. Then the removal must be refused.
        if is_done && (is_serving_leader || is_calm && self.setup.has_rules) {
            self.check_any_serves()?;
        }
        Ok(is_done)
    }

    /// Runs a command that changes the members. If it is rejected, it must not have changed any. `leaves` is who must go.
    fn change(&mut self, arguments: &[&str], leaves: Option<Uid>, except: u8) -> Result<bool, Trouble> {
        let servers: Vec<u8> = self.awake().into_iter().filter(|other| *other != except).collect();
        let Some(first) = servers.first().copied() else { return Ok(false) };
        let was_alone = !self.is_at_once();
        let mut before = self.members(first);
        self.model.may_elect();
        let done = self.command(arguments, &servers)?;
        if let Some(uid) = leaves.filter(|_| !matches!(done.code, Some(1 | 5))) {
            self.model.leaves(&uid, "an operator removed it");
        }
        let mut after = self.members(first);
        let joining = self.joining_ids(before.as_deref().unwrap_or_default(), except);
        for members in before.iter_mut().chain(&mut after) {
            members.retain(|member| !joining.contains(&member.id));
        }
        let is_alone = was_alone && !self.is_at_once() && self.disks.iter().all(|disk| !disk.joins);
        let has_changed = before.is_some() && after.is_some() && before != after;
        // A command of several steps may say that the new node is a learner now.
        let is_explained = done.error.contains("learner");
        if matches!(done.code, Some(1 | 5)) && is_alone && has_changed && !is_explained {
            fail!(
                Rejected,
                "`{}` was rejected, and changed the members: {}",
                arguments.join(" "),
                done.error
            );
        }
        self.observe()?;
        Ok(done.is_ok())
    }

    /// The nodes that may add or promote themselves at any moment: they run with `--join`, and are no voters among `members`. The new node
    /// of a refused replacement is one of them after its next start.
    fn joining_ids(&self, members: &[Member], except: u8) -> Vec<u64> {
        let mut ids = Vec::new();
        for machine in self.machines.iter().filter(|machine| machine.number != except) {
            let has_seeds = machine.started_with.iter().flatten().any(|flag| flag.starts_with("--join="));
            let is_voter = members.iter().any(|member| member.id == machine.id && member.votes);
            if has_seeds && !is_voter {
                ids.push(machine.id);
            }
        }
        ids
    }

    /// The members, as the leader knows them.
    fn members(&mut self, number: u8) -> Option<Vec<Member>> {
        let answer = self.get(number, "/v1/status?leader=true").ok()?;
        (answer.status == 200).then(|| members_of(&answer.body))
    }
}
