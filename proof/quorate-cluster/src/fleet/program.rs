//! The program that each machine runs, and the ids of its nodes.
//!
//! Acts and the model name machines. With [`id_on_machine`], a machine has another node after each loss of its disk. Otherwise, its node
//! has the machine's number as its id.

use std::io;
use std::time::Duration;

use quorate_host::fs;
use quorate_node::fleet::{Limits, Placement};
use quorate_node::membership::id_on_machine;
use quorate_node::tls::{Authority, TlsFiles};
use quorate_node::{Builder, Node, NodeId, StartError, StopReason};
use tokio::sync::mpsc;

use crate::divergence::VERIFY_EVERY;
use crate::fleet::any_fleet::AnyFleet;
use crate::fleet::clients::Job;
use crate::fleet::on_disk::INJECTED;
use crate::fleet::record::{self, count};
use crate::fleet::version::versions;
use crate::simulation::{MACHINE_IDS, address, name};

pub(crate) const DATA: &str = "/data";
/// Time limit of commands and reads. It is short, so that many end during a fault.
pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// The number of a machine, from 1.
pub(crate) type Machine = u64;

/// The configuration of all nodes. Heartbeats and elections have their default times.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Program {
    /// The entries between two snapshots, and those that stay after one. `None` for the defaults.
    pub(crate) snapshots: Option<(u64, u64)>,
    /// The machines after this one join as learners of the catalog.
    pub(crate) last_voter: Option<Machine>,
    pub(crate) limits: Limits,
    pub(crate) has_machine_ids: bool,
    pub(crate) has_tls: bool,
    pub(crate) verifies_often: bool,
}

impl Program {
    /// Runs a node and the calls for it. Without `members`, it bootstraps a cluster. Fails if it ends without a good reason.
    pub(crate) async fn run(
        self,
        machine: Machine,
        members: Vec<Machine>,
        mut jobs: mpsc::UnboundedReceiver<Job>,
    ) -> Result<(), String> {
        loop {
            let reason = match AnyFleet::start(self.builder(machine, &members), self.limits).await {
                Ok(fleet) => serve(fleet, &mut jobs).await,
                Err(StartError::Stopped(reason)) => reason,
                Err(StartError::NoSpace { .. }) => return Ok(()),
                Err(_) if record::faults(|faults| faults.of(machine).lacks_descriptors) => return Ok(()),
                Err(error) if error.to_string().contains(INJECTED) => return Ok(()),
                Err(error) => return Err(format!("it does not start: {error}")),
            };
            match reason {
                StopReason::Shutdown | StopReason::Removed { .. } => return Ok(()),
                // As `serve --machine` does, it starts again with the id that the directory gets now.
                StopReason::Replaced { .. } => count("late disks that returned under a new id", 1),
                reason if reason.to_string().contains(INJECTED) => return Ok(()),
                reason => return Err(format!("it has stopped: {reason}")),
            }
        }
    }

    fn builder(self, machine: Machine, members: &[Machine]) -> Builder {
        let id = if self.has_machine_ids { id_on_machine(machine, DATA) } else { machine };
        if record::with(|record| record.ids.insert(machine, id)).is_some_and(|old| old != id) {
            record::with(|record| record.renamed.insert(machine));
        }
        let now = record::elapsed();
        record::with(|record| record.skips.starts.insert(machine, now));
        let builder = Node::builder(id, DATA, listen_addr(machine)).request_timeout(REQUEST_TIMEOUT);
        let has_names = record::faults(|faults| faults.shared_name.is_some());
        let builder =
            if has_names { builder.advertise_addr(format!("{}:7001", name(machine))) } else { builder };
        let builder = match self.snapshots {
            Some((every, keep)) => builder.snapshot_every(every).snapshot_keep(keep),
            None => builder,
        };
        let builder = if self.verifies_often { builder.verify_every(Some(VERIFY_EVERY)) } else { builder };
        let builder =
            if versions(|versions| versions.is_held) { builder.hold_cluster_version() } else { builder };
        let builder = if self.has_tls { builder.tls(tls_files()) } else { builder.insecure_peers() };
        let builder = if members.is_empty() { builder.bootstrap() } else { builder };
        let votes = self.last_voter.is_none_or(|last| machine <= last);
        members
            .iter()
            .copied()
            .map(listen_addr)
            .fold(builder, if votes { Builder::join } else { Builder::join_as_learner })
    }
}

async fn serve(fleet: AnyFleet, jobs: &mut mpsc::UnboundedReceiver<Job>) -> StopReason {
    loop {
        tokio::select! {
            biased;
            reason = fleet.stopped() => return reason,
            Some(job) = jobs.recv() => drop(tokio::spawn(job(fleet.clone()))),
        }
    }
}

/// Writes the certificate of a machine to the disk of the calling code.
pub(crate) fn install_certificate(authority: &Authority, machine: Machine) -> io::Result<()> {
    let (files, issued) =
        (tls_files(), authority.issue(machine, "main", &[], 365).map_err(io::Error::other)?);
    fs::write(files.ca, authority.certificate().map_err(io::Error::other)?)?;
    fs::write(files.cert, issued.certificate)?;
    fs::write(files.key, issued.key)
}

fn tls_files() -> TlsFiles {
    TlsFiles { cert: "/node.pem".into(), key: "/node.key".into(), ca: "/ca.pem".into(), crl: None }
}

pub(crate) fn listen_addr(machine: Machine) -> String {
    format!("{}:7001", address(machine))
}

/// The id with which a machine has last started.
pub(crate) fn id_of(machine: Machine) -> NodeId {
    record::with(|record| record.ids.get(&machine).copied().unwrap_or(machine))
}

pub(crate) fn machine_of(id: NodeId) -> Machine {
    if id < MACHINE_IDS { id } else { id / MACHINE_IDS }
}

/// Renames the nodes of a placement, for example with [`id_of`] or [`machine_of`].
pub(crate) fn renamed(placement: &Placement, name: impl Fn(u64) -> u64) -> Placement {
    let mut renamed = Placement::voters(placement.voters.iter().copied().map(&name))
        .with_learners(placement.learners.iter().copied().map(&name));
    renamed.copies = placement.copies;
    renamed.preferred = placement.preferred.map(name);
    renamed
}
