//! The cluster version: it rises only on request or an hour after the hold has ended, only if all members run, and never falls.

use std::time::Duration;

use tokio::time::sleep;

use crate::fleet::checks::{answer, unless, until};
use crate::fleet::play::Play;
use crate::fleet::program::Machine;
use crate::fleet::record::{self, count};
use crate::promise::{Promise, Verdict, ensure};

/// The version of an upgraded cluster before the raise.
const PREVIOUS: u32 = 5;
/// Time from the last start of a member to the automatic raise.
const RAISE_DELAY: Duration = Duration::from_secs(3600);
/// Maximum difference from that time. Clocks drift, and the leader asks the members once a minute.
const TOLERANCE: Duration = Duration::from_secs(120);

#[derive(Default)]
pub(crate) struct Versions {
    /// Whether the cluster begins with the previous version.
    is_upgraded: bool,
    /// Whether a node that starts now holds the version.
    pub(crate) is_held: bool,
    /// Whether a raise was requested, or is due. One that has failed may still reach a leader.
    is_requested: bool,
    /// Whether a raise was acknowledged, or a node has shown it.
    is_raised: bool,
}

impl Versions {
    pub(crate) fn new(is_upgraded: bool) -> Self {
        Self { is_upgraded, is_held: is_upgraded, ..Self::default() }
    }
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

    /// Restarts all nodes without the hold, and lets the hour pass.
    pub(crate) async fn await_raise(&mut self) -> Verdict {
        versions(|versions| versions.is_held = false);
        self.roll(false).await?;
        self.rest().await;
        if versions(|versions| versions.is_raised) {
            return Ok(());
        }

        let last_start = record::with(|record| record.skips.starts.values().max().copied());
        let early = last_start.unwrap_or_default() + RAISE_DELAY - TOLERANCE;
        sleep(early.saturating_sub(record::elapsed())).await;
        self.check_version().await?;

        versions(|versions| versions.is_requested = true);
        sleep(2 * TOLERANCE).await;
        versions(|versions| versions.is_raised = true);
        count("automatic raises", 1);
        self.check_version().await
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
