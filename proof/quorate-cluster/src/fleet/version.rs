//! The cluster version: it rises only on request, only if all members read it, and never falls.

use std::collections::BTreeSet;

use crate::acts::Verb;
use crate::fleet::checks::{answer, unless, until};
use crate::fleet::play::Play;
use crate::fleet::program::Machine;
use crate::fleet::record::{self, count};
use crate::promise::{Promise, Verdict, ensure};

/// The newest version that the previous release reads.
pub(crate) const PREVIOUS: u32 = 3;

#[derive(Default)]
pub(crate) struct Versions {
    /// The machines that imitate the previous release.
    pub(crate) older: BTreeSet<Machine>,
    /// Whether the cluster begins with the previous version.
    pub(crate) is_upgraded: bool,
    /// Whether a raise was requested. One that has failed may still reach a leader.
    is_requested: bool,
    /// Whether a raise was acknowledged, or a node has shown it.
    is_raised: bool,
}

impl Play<'_> {
    /// Restarts a node as another release. The imitation would not stop at a raise, so no node goes back after a request for one.
    pub(crate) fn run_release(&mut self, machine: Machine, is_older: bool) {
        let is_member = self.cluster.ids().contains(&machine);
        let is_changed = versions(|versions| match is_older {
            true => is_member && !versions.is_requested && versions.older.insert(machine),
            false => versions.older.remove(&machine),
        });
        if is_changed {
            self.fault(Verb::Kill, machine, 0);
            self.fault(Verb::Start, machine, 0);
        }
    }

    /// Requests a raise while the present faults last.
    pub(crate) async fn raise_version(&mut self, machine: Machine) -> Verdict {
        if !self.cluster.healthy().contains(&machine) {
            return Ok(());
        }
        let is_first = !versions(|versions| std::mem::replace(&mut versions.is_requested, true));
        let down = self.cluster.ids().into_iter().find(|id| is_first && !self.cluster.is_alive(*id));
        let obstacle = self.older_member().or(down);
        let raise = self
            .cluster
            .clients
            .call(machine, |fleet| async move { fleet.node().raise_cluster_version().await });
        let raised = answer(raise).await;
        count(if raised.is_ok() { "raises acknowledged" } else { "raises refused" }, 1);
        versions(|versions| versions.is_raised |= raised.is_ok());
        let is_right = if obstacle.is_some() { raised.is_err() } else { raised.is_ok() || !self.is_calm };
        // A recovery keeps only what its survivor has, so a check must come first.
        self.is_calm = false;
        ensure(is_right, Promise::Version, || {
            format!("{raised:?}, and the older or stopped member is {obstacle:?}")
        })
    }

    pub(crate) async fn check_version(&self) -> Verdict {
        let may_rise = versions(|versions| versions.is_requested || !versions.is_upgraded)
            && self.older_member().is_none();
        for machine in self.cluster.ids() {
            until(Promise::Version, async || {
                let read = self
                    .cluster
                    .clients
                    .call(machine, |fleet| async move { Ok::<_, String>(fleet.node().cluster_version()) });
                let version = answer(read).await?;
                versions(|versions| versions.is_raised |= version > PREVIOUS);
                let is_right =
                    if version > PREVIOUS { may_rise } else { !versions(|versions| versions.is_raised) };
                unless(is_right, || format!("node {machine} has cluster version {version}"))
            })
            .await?;
        }
        Ok(())
    }

    fn older_member(&self) -> Option<Machine> {
        self.cluster.ids().into_iter().find(|id| versions(|versions| versions.older.contains(id)))
    }
}

pub(crate) fn versions<T>(work: impl FnOnce(&mut Versions) -> T) -> T {
    record::with(|record| work(&mut record.versions))
}
