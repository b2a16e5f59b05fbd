//! Raises the [cluster version](crate::state::application::cluster_version) without an operator.
//!
//! A leader raises a version below the baseline at once. The newest version follows when each member has reported for [`RAISE_DELAY`]
//! that it reads that version. Until then, the members can go back to the previous release.
//!
//! Nothing is stored for that delay. Each member measures the time since its start, and the shortest time counts. So a change of the leader
//! changes nothing, and a member that has gone back and forth begins again. A removed member reports nothing any more, although it may
//! have run the previous release until its removal. So each member also begins again when it notices a removal.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use quorate::async_runtime::WatchReceiver as _;
use quorate::rt::nonpoison::Mutex;
use tokio::time::{Instant, sleep};

use crate::api::member::NodeId;
use crate::api::membership_change::MembershipChange;
use crate::api::status::{ClusterVersionStatus, PendingRaise};
use crate::cluster::calls;
use crate::cluster::local_member::LocalMember;
use crate::cluster::messages::VersionReport;
use crate::cluster::peers::Peers;
use crate::members::MembershipChanger;
use crate::state::application::cluster_version::ClusterVersion;

/// Time for which all members must read the newest version before the cluster gets it.
const RAISE_DELAY: Duration = Duration::from_secs(3600);
/// Maximum pause between two surveys of the leader, while the cluster lacks the newest version.
const SURVEY_INTERVAL: Duration = Duration::from_secs(60);

/// What the members that respond have reported. A member with the previous release sends no report.
pub(crate) type VersionReports = BTreeMap<NodeId, Option<VersionReport>>;

/// Reports this node's part of the delay, and raises the version as the leader.
pub(crate) struct VersionRaiser {
    local: Arc<LocalMember>,
    peers: Arc<Peers>,
    members: Arc<MembershipChanger>,
    /// See [`Builder::hold_cluster_version`](crate::Builder::hold_cluster_version).
    holds: bool,
    steady: Mutex<SteadyPeriod>,
}

/// The time in which this node has run, and has noticed no removal.
struct SteadyPeriod {
    since: Instant,
    /// The log index of the last removal before this period.
    last_removal: Option<u64>,
}

impl VersionRaiser {
    pub(crate) fn new(
        local: Arc<LocalMember>,
        peers: Arc<Peers>,
        members: Arc<MembershipChanger>,
        holds: bool,
    ) -> Self {
        let steady = SteadyPeriod { since: Instant::now(), last_removal: last_removal(&local) };
        Self { local, peers, members, holds, steady: Mutex::new(steady) }
    }

    /// The report of this node. A removal counts from the first report after it, which can only delay the raise.
    pub(crate) fn report(&self) -> VersionReport {
        let last_removal = last_removal(&self.local);
        let mut steady = self.steady.lock();
        if steady.last_removal != last_removal {
            *steady = SteadyPeriod { since: Instant::now(), last_removal };
        }
        VersionReport { reads: ClusterVersion::NEWEST, holds: self.holds, steady_for: steady.since.elapsed() }
    }

    /// The version, and what its raise waits for. `None` if this node knows no members yet.
    pub(crate) fn status(&self, reports: &VersionReports) -> Option<ClusterVersionStatus> {
        let members = self.local.state().members();
        let ids = Vec::from_iter(members.membership.nodes().map(|(id, _)| *id));
        if ids.is_empty() {
            return None;
        }

        let current = self.local.state().cluster_version();
        let raise = (current < ClusterVersion::NEWEST).then(|| pending_raise(&ids, reports));
        Some(ClusterVersionStatus { current: current.0, newest: ClusterVersion::NEWEST.0, raise })
    }

    /// Raises the version when that is due, and this node leads. Returns when the cluster has the newest version, or the node stops.
    pub(crate) async fn keep_raising(&self) {
        let mut server = self.local.raft().role_metrics();
        let mut logged = None;
        while self.local.state().cluster_version() < ClusterVersion::NEWEST {
            if server.wait_until(|server| server.state.is_leader()).await.is_err() {
                return;
            }
            let pause = self.raise_if_due(&mut logged).await;
            sleep(pause).await;
        }
    }

    /// Returns the pause until the next attempt. `logged` is the last obstacle that was logged.
    async fn raise_if_due(&self, logged: &mut Option<PendingRaise>) -> Duration {
        let timeouts = self.local.timeouts();
        if self.local.state().cluster_version() < ClusterVersion::BASELINE
            && !self.members.raise_to_baseline_here(timeouts.request).await
        {
            return timeouts.heartbeat;
        }
        if self.local.state().cluster_version() >= ClusterVersion::NEWEST {
            return Duration::ZERO;
        }

        let reports = self.survey().await;
        let Some(pending) = self.status(&reports).and_then(|status| status.raise) else {
            return timeouts.election_max;
        };
        match pending {
            PendingRaise::Time { seconds: 0 } => {
                self.raise().await;
                SURVEY_INTERVAL
            }
            PendingRaise::Time { seconds } => {
                if !matches!(logged.replace(pending), Some(PendingRaise::Time { seconds: before }) if before >= seconds)
                {
                    tracing::info!(
                        seconds,
                        "all members read a newer cluster version; raising it after this time"
                    );
                }
                Duration::from_secs(seconds).min(SURVEY_INTERVAL)
            }
            obstacle => {
                if logged.replace(obstacle) != Some(obstacle) {
                    tracing::info!(waits_for = ?obstacle, "the cluster version does not rise yet");
                }
                SURVEY_INTERVAL
            }
        }
    }

    async fn survey(&self) -> VersionReports {
        let members = self.local.state().members();
        let within = self.local.timeouts().election_max;
        let others = members.membership.nodes().filter(|(id, _)| **id != self.local.id());
        let asked = others.map(async |(id, member)| {
            let reply = self.peers.ask::<calls::Report>((*id, member), (), within).await.ok()?;
            Some((*id, reply.version))
        });
        let mut reports = VersionReports::from_iter(join_all(asked).await.into_iter().flatten());
        // Taken last, so that it covers a member that was removed while the others were asked.
        reports.insert(self.local.id(), Some(self.report()));
        reports
    }

    async fn raise(&self) {
        let version = ClusterVersion::NEWEST.0;
        let change = MembershipChange::RaiseVersion(version);
        match self.members.change_here(change, self.local.timeouts().request).await {
            Ok(Ok(())) => tracing::info!(
                version,
                "raised the cluster version; no member can go back to an earlier release"
            ),
            Ok(Err(error)) => {
                tracing::warn!(%error, version, "cannot raise the cluster version; trying again")
            }
            Err(redirect) => tracing::warn!(
                error = redirect.cause,
                version,
                "cannot raise the cluster version; trying again"
            ),
        }
    }
}

fn last_removal(local: &LocalMember) -> Option<u64> {
    local.state().members().tombstones.values().map(|removed| removed.index).max()
}

/// What the raise to the newest version waits for. A hold is named first, because it outlasts the other obstacles.
fn pending_raise(members: &[NodeId], reports: &VersionReports) -> PendingRaise {
    let holds = |id: &&NodeId| matches!(reports.get(id), Some(Some(report)) if report.holds);
    if let Some(&node) = members.iter().find(holds) {
        return PendingRaise::Operator { node };
    }

    let mut steady_for = RAISE_DELAY;
    for &node in members {
        match reports.get(&node) {
            None => return PendingRaise::Response { node },
            Some(Some(report)) if report.reads >= ClusterVersion::NEWEST => {
                steady_for = steady_for.min(report.steady_for);
            }
            Some(_) => return PendingRaise::Upgrade { node },
        }
    }
    // Whole seconds of the steady period, so that the rest is rounded up.
    PendingRaise::Time { seconds: RAISE_DELAY.as_secs() - steady_for.as_secs() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::builder::Builder;
    use crate::test_group::{LONG, TestGroup, assert_causes, builder, run, until};

    fn report(steady_for: Duration) -> VersionReport {
        VersionReport { reads: ClusterVersion::NEWEST, holds: false, steady_for }
    }

    #[test]
    fn each_member_can_delay_the_raise() {
        let with_second = |second: Option<Option<VersionReport>>| {
            let mut reports = VersionReports::from([(1, Some(report(RAISE_DELAY * 2)))]);
            reports.extend(second.map(|second| (2, second)));
            pending_raise(&[1, 2], &reports)
        };
        let ready = report(RAISE_DELAY);
        let almost = report(RAISE_DELAY - Duration::from_millis(1));
        let older = VersionReport { reads: ClusterVersion::BASELINE, ..ready };
        let holding = VersionReport { holds: true, ..ready };

        assert_eq!(with_second(Some(Some(ready))), PendingRaise::Time { seconds: 0 });
        assert_eq!(with_second(Some(Some(almost))), PendingRaise::Time { seconds: 1 });
        assert_eq!(with_second(Some(Some(holding))), PendingRaise::Operator { node: 2 });
        assert_eq!(with_second(Some(Some(older))), PendingRaise::Upgrade { node: 2 });
        assert_eq!(with_second(Some(None)), PendingRaise::Upgrade { node: 2 });
        assert_eq!(with_second(None), PendingRaise::Response { node: 2 });
    }

    /// The leader of a log without a version, as after a crash during its bootstrap.
    async fn leader_at_version_3(options: Builder) -> TestGroup {
        let leader = TestGroup::open(options).await;
        let identity = leader.local.identity();
        identity.adopt(identity.bootstrap_cluster_id(), true).unwrap();
        let members = BTreeMap::from([(1, leader.local.member().clone())]);
        leader.local.raft().initialize(members).await.unwrap();
        until(|| leader.leader() == Some(1)).await;
        assert_eq!(leader.local.state().cluster_version(), ClusterVersion::V3);
        leader
    }

    #[test]
    fn a_leader_raises_version_3_at_once_although_it_holds_the_version_and_a_member_is_down() {
        run(async |_| {
            let leader = leader_at_version_3(builder(1).hold_cluster_version()).await;
            TestGroup::open(builder(2)).await.joined().await.close().await;

            let started = Instant::now();
            let is_raised = || leader.local.state().cluster_version() == ClusterVersion::BASELINE;
            assert_causes(leader.version.keep_raising(), is_raised).await;
            assert!(started.elapsed() < SURVEY_INTERVAL / 10);
        });
    }

    #[test]
    fn a_read_gives_no_metadata_lease_before_version_3_is_raised() {
        run(async |_| {
            let leader = leader_at_version_3(Builder { has_groups: true, ..builder(1) }).await;
            leader.reads.catch_up(LONG).await.unwrap();
            assert!(!leader.reads.has_metadata_lease());

            assert!(leader.members.raise_to_baseline_here(LONG).await);
            leader.reads.catch_up(LONG).await.unwrap();
            assert!(leader.reads.has_metadata_lease());
        });
    }
}
