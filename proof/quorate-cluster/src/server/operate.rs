//! The acts of the operator that begin clusters, and backups.

use std::path::PathBuf;
use std::time::Duration;

use crate::acts::Workload;
use crate::promise::{Promise, Trouble, broken, overdue};
use crate::server::backend::Outcome;
use crate::server::machine::FreeSpace;
use crate::server::model::{Uid, Writes};
use crate::server::store::Ledger;
use crate::server::world::World;

/// Maximum time to wait for the moment at which a command is interrupted.
pub(crate) const CUT_MAX: Duration = Duration::from_secs(10);

impl World {
    /// Forms a cluster of the first machines.
    pub(crate) fn form(&mut self, nodes: u8) -> Result<(), Trouble> {
        // A log-only node cannot begin a cluster.
        self.machine(1).wants_log_only = false;
        let all: Vec<u8> = (1..=nodes).collect();
        if self.faults.borrow().shared_name.is_some() {
            self.faults.borrow_mut().shared_name = Some(nodes);
            self.switch()?;
        }
        let join = self.seeds_flag(self.machines.iter().filter(|it| nodes > 1 && it.number <= nodes));
        for number in &all {
            self.start(*number, &join)?;
        }
        let done = self.command(&["init"], &[1])?;
        if !done.is_ok() {
            return Err(Trouble::Cannot(format!("cannot form a cluster: {}", done.error)));
        }
        let Some((uid, cluster)) = self.identity(1)? else {
            return Err(Trouble::Cannot("the first node does not answer".to_owned()));
        };
        self.model.begins(&cluster, &uid, None);
        self.newest = cluster.clone();
        let deadline = self.deadline();
        let is_fleet = self.terms.workload == Workload::ServiceFleet;
        while !self.model.has_voters(&cluster, all.len()) || is_fleet && !self.post(1, "/notes/groups", "") {
            if self.backend.now() > deadline {
                return overdue(Promise::Joins, format!("{nodes} new nodes formed no cluster in time"));
            }
            self.backend.pause(1);
            self.observe()?;
        }
        Ok(())
    }

    /// The directory and the cluster of a node that answers.
    pub(crate) fn identity(&mut self, number: u8) -> Result<Option<(Uid, String)>, Trouble> {
        Ok(self.report(number)?.and_then(|report| Some((report.uid, report.cluster?))))
    }

    pub(crate) fn take_backup(&mut self, number: u8) -> Result<bool, Trouble> {
        let Some((uid, cluster)) = self.identity(number)? else { return Ok(false) };
        let name = format!("backup-{}", self.next());
        let file = self.dir.join(name);
        // For example, the node may run on a copy that lacks writes.
        let is_given_up = self.model.is_given_up(&cluster);
        let writes = if is_given_up { Writes::new() } else { self.model.writes(&cluster) };
        let (is_hurried, deadline) = (self.haste.is_some(), self.deadline());
        loop {
            let done = self.command(&["backup", "--to", &file.display().to_string()], &[number])?;
            if done.is_ok() {
                let tokens = self.tokens.get(&cluster).cloned().unwrap_or_default();
                self.store.backup = self.copy_ledger(&cluster, None);
                let is_guarded = self.guarded.contains(&cluster) && !is_given_up;
                self.backup = Some((file, cluster, writes, tokens, is_guarded));
                return Ok(true);
            }
            self.observe()?;
            // A backup goes to another disk, so little space is enough.
            let can = self.model.must_serve(&self.healthy_uids(FreeSpace::Little)).contains(&uid);
            if is_hurried || !can || self.disk(number).is_log_only {
                return Ok(false);
            }
            if self.backend.now() > deadline {
                return overdue(Promise::WayOut, format!("machine {number} takes no backup: {}", done.error));
            }
            self.backend.pause(1);
        }
    }

    /// Begins a new cluster with the last backup, as the guide says.
    pub(crate) fn restore(&mut self, number: u8) -> Result<bool, Trouble> {
        let Some((file, from, writes, tokens, is_guarded)) = self.backup.clone() else { return Ok(false) };
        self.give_place(number)?;
        let (file, id) = (file.display().to_string(), self.id_to_restore(number).to_string());
        let data = self.machine(number).data().display().to_string();
        let mut arguments = vec!["restore", "--from", &file, "--data", &data, "--id", &id];
        if self.machine(number).wants_disk {
            arguments.push("--state=disk");
            self.disk(number).is_on_disk = true;
        }
        let done = self.offline(number, &arguments)?;
        let Some(cluster) = done.field("cluster_id").filter(|_| done.is_ok()) else {
            return no_way_out("a backup cannot be restored", &done);
        };
        self.guarded.extend(is_guarded.then(|| cluster.clone()));
        self.begin(number, &cluster, (&from, writes, self.store.backup.clone(), tokens))
    }

    /// Runs a command on a machine that is down. Its operator repeats it after a power failure.
    pub(crate) fn offline(&mut self, number: u8, arguments: &[&str]) -> Result<Outcome, Trouble> {
        self.has_power_failed(number);
        let done = self.command(arguments, &[])?;
        if self.has_power_failed(number) { self.command(arguments, &[]) } else { Ok(done) }
    }

    /// Starts the first node of a new cluster.
    fn begin(
        &mut self,
        number: u8,
        cluster: &str,
        (from, writes, ledger, tokens): (&str, Writes, Ledger, Vec<PathBuf>),
    ) -> Result<bool, Trouble> {
        // The model must know the cluster before its node speaks.
        let uid = self.uid(number);
        self.model.begins(cluster, &uid, Some((from, writes.clone())));
        self.newest = cluster.to_owned();
        self.tokens.insert(cluster.to_owned(), tokens);
        self.store.ledgers.insert(cluster.to_owned(), ledger);
        self.renew_certificate(number)?;
        self.start(number, &[])?;
        let deadline = self.deadline();
        while self.disk(number).uid.is_none() && self.backend.now() < deadline {
            self.observe()?;
            self.backend.pause(1);
        }
        let Some(uid) = self.disk(number).uid.clone() else {
            let words = self.machine(number).last_words();
            return overdue(
                Promise::WayOut,
                format!("the first node of the new cluster does not answer: {words}"),
            );
        };
        self.model.begins(cluster, &uid, Some((from, writes)));
        Ok(true)
    }

    /// Moves the directory of a machine aside, as far as others can see permanently.
    pub(crate) fn give_place(&mut self, number: u8) -> Result<(), Trouble> {
        if let Some(uid) = self.disk(number).uid.clone() {
            self.model.replaced(&uid);
        }
        self.clear(number)
    }

    /// Makes a survivor the only member of a new cluster, as the guide says: all others are stopped and compared first.
    /// With `cut`, the command is killed at that change of the directory, if it is not done before, and repeated.
    pub(crate) fn recover(&mut self, number: u8, cut: Option<u8>) -> Result<bool, Trouble> {
        let Some(uid) = self.disk(number).uid.clone() else { return Ok(false) };
        let (before, has_state) = (self.model.directory(&uid), !self.disk(number).is_log_only);
        let Some(from) = before.cluster.clone().filter(|_| self.model.is_healthy(&uid) && has_state) else {
            return Ok(false);
        };
        let mut arguments = vec!["recover".to_owned(), "--data".to_owned()];
        arguments.push(self.machine(number).data().display().to_string());
        // Last the one to recover: those that stop before it leave entries that they lack.
        let others = self.numbers().into_iter().filter(|other| *other != number);
        for other in others.chain([number]) {
            self.machine(other).stop();
            self.disk(other).unproven = None;
            self.open_up(other)?;
            let is_survivor = self.disk(other).uid.clone().is_some_and(|uid| {
                self.model.directory(&uid).cluster.as_ref() == Some(&from) && self.model.is_healthy(&uid)
            });
            if other != number && is_survivor {
                arguments.extend(["--survivor".to_owned(), self.machine(other).data().display().to_string()]);
            }
        }
        let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
        if let Some(change) = cut {
            // Its operator does not see the result.
            let arguments = self.arguments(&arguments, &[]);
            self.backend.clone().command_until(&arguments, self.machine(number), change)?;
        }
        let done = self.offline(number, &arguments)?;
        let Some(cluster) = done.field("cluster_id").filter(|_| done.is_ok()) else {
            // A node that has just joined may have no log yet.
            let is_empty = before.holds.is_empty() && done.error.contains("holds no log yet");
            if is_empty || done.error.contains("not_newest") {
                return Ok(false);
            }
            let when = if cut.is_some() { "when it is repeated" } else { "at first" };
            return no_way_out(&format!("`recover` fails {when}"), &done);
        };
        let mut writes = self.model.writes(&from);
        writes.retain(|key, revision| before.holds.get(key) == Some(revision));
        let tokens = self.tokens.get(&from).cloned().unwrap_or_default();
        let ledger = self.copy_ledger(&from, Some(before.revision));
        self.begin(number, &cluster, (&from, writes, ledger, tokens))
    }
}

/// The trouble of an offline command that has failed, or was killed at its time limit.
fn no_way_out<T>(what: &str, done: &Outcome) -> Result<T, Trouble> {
    let what = format!("{what}: {}", done.error);
    if done.code.is_none() { overdue(Promise::WayOut, what) } else { broken(Promise::WayOut, what) }
}
