//! The cluster version: it rises only on request, only if all members run, and never falls.

use crate::divergence::application::release_of;
use crate::fleet::checks::{answer, unless, until};
use crate::fleet::clients::is_first_use;
use crate::fleet::ledger::Load;
use crate::fleet::play::Play;
use crate::fleet::program::Machine;
use crate::fleet::progress::is_broken;
use crate::fleet::record::{self, count};
use crate::promise::{Promise, Verdict, ensure};

/// The version of an upgraded cluster before the raise.
const PREVIOUS: u32 = 3;

#[derive(Default)]
pub(crate) struct Versions {
    /// Whether the cluster begins with the previous version.
    pub(crate) is_upgraded: bool,
    /// Whether a raise was requested. One that has failed may still reach a leader.
    is_requested: bool,
    /// Whether a raise was acknowledged, or a node has shown it.
    is_raised: bool,
}

impl Play<'_> {
    /// Requests a raise while the present faults last.
    pub(crate) async fn raise_version(&mut self, machine: Machine) -> Verdict {
        if !self.cluster.healthy().contains(&machine) {
            return Ok(());
        }
        let is_first = !versions(|versions| std::mem::replace(&mut versions.is_requested, true));
        let down = self.cluster.ids().into_iter().find(|id| is_first && !self.cluster.is_alive(*id));
        let raise = self
            .cluster
            .clients
            .call(machine, |fleet| async move { fleet.node().raise_cluster_version().await });
        let raised = answer(raise).await;
        count(if raised.is_ok() { "raises acknowledged" } else { "raises refused" }, 1);
        versions(|versions| versions.is_raised |= raised.is_ok());
        let is_right = if down.is_some() { raised.is_err() } else { raised.is_ok() || !self.is_calm };
        // A recovery keeps only what its survivor has, so a check must come first.
        self.is_calm = false;
        ensure(is_right, Promise::Version, || format!("{raised:?}, and the stopped member is {down:?}"))
    }

    /// Whether a node may refuse a command until a member of another release returns. By position, the first use of a variant needs each release.
    pub(crate) fn may_await_release(&self, node: Machine, load: &Load) -> bool {
        let is_by_position = versions(|versions| versions.is_upgraded && !versions.is_raised);
        let is_linked = |id: Machine| !self.cluster.is_cut(node, id) && !is_broken(node, id);
        let answers = |id: &Machine| *id == node || self.cluster.can_answer(*id) && is_linked(*id);
        let present = Vec::from_iter(self.cluster.ids().into_iter().filter(answers).map(release_of));
        let is_absent = |member| !present.contains(&release_of(member));
        is_by_position && is_first_use(node, load) && self.cluster.ids().into_iter().any(is_absent)
    }

    pub(crate) async fn check_version(&self) -> Verdict {
        let may_rise = versions(|versions| versions.is_requested || !versions.is_upgraded);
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
}

pub(crate) fn versions<T>(work: impl FnOnce(&mut Versions) -> T) -> T {
    record::with(|record| work(&mut record.versions))
}
