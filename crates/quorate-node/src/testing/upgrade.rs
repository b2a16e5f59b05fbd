//! A rolling upgrade of a test cluster, and the checks that the new program keeps the effect of all old commands.

use std::collections::BTreeMap;

use super::program::{Program, StateSource};
use super::trace::{CommandTrace, TraceKey, snapshot_of};
use super::{ClusterKind, TestCluster, fail};
use crate::observe::ready::NotReady;
use crate::state::application::digest::{Schemes, StateDigest};
use crate::state::application::serde_snapshot::for_comparison;
use crate::state::application::state_machine::StateMachine;

impl<S: StateMachine, K: ClusterKind> TestCluster<S, K> {
    /// [Deploys](Self::deploy) a program, and restarts the members one by one. Each stops in order, and catches up before the next.
    ///
    /// Fails the test if the new program reads the commands differently, responds differently to one of those that the cluster has applied,
    /// or makes another state of these commands than of the old program's snapshot, or than one member has, as after a faulty migration.
    /// States are compared up to 64 MiB of commands, and the old snapshot needs a member that runs. Call `settle` afterwards.
    ///
    /// In a fleet, this holds for each group. One that was created from a state is replayed from that state.
    #[track_caller]
    pub fn upgrade<New: StateMachine>(self, program: impl Into<Program<New, K>>) -> TestCluster<New, K> {
        let mut before = self.newest_snapshots();
        let (mut cluster, mut changed) = (self.deploy(program), None);
        for id in cluster.ids() {
            cluster.shutdown(id);
            cluster.restart(id);
            let wait_timeout = cluster.wait_timeout();
            let ready = cluster.run(id, async |node| K::untyped::<New>(node).0.ready(wait_timeout).await);
            if let Err(failure) = cluster.check_replicas_run(id) {
                fail(failure);
            }
            // The checks below name the cause of a difference.
            if let Err(error) = ready
                && error != NotReady::Diverged
            {
                fail(cluster.failure(format_args!("node {id} is not ready after its upgrade: {error}")));
            }
            let divergences = cluster.run(id, async |node| K::untyped::<New>(node).0.divergences());
            changed =
                changed.or(divergences.into_iter().find(|divergence| divergence.differs_from.is_empty()));
        }
        let traces = cluster.machines.trace.all();
        for trace in &traces {
            if let Err(cause) =
                cluster.program.rebuild(trace.group(), StateSource::Log(trace, u64::MAX), |_| ())
            {
                let advice = "old commands must keep their effect, so add a variant instead";
                fail(cluster.failure_in(trace.group(), format_args!("the new program {cause}; {advice}")));
            }
        }
        if let Some(divergence) = changed {
            fail(cluster.failure(divergence));
        }
        let mut after = cluster.newest_snapshots();
        for trace in traces.iter().filter(|trace| trace.is_complete()) {
            if let Err(cause) =
                cluster.compare_states(trace, before.remove(&trace.key), after.remove(&trace.key))
            {
                fail(cluster.failure_in(trace.group(), format_args!("the new program {cause}")));
            }
        }
        cluster
    }

    /// Checks that this program makes the same state of the log as of the old program's snapshot, and as a member has now.
    ///
    /// Otherwise two members would differ after the upgrade, if one of them had replayed the log. All these states have the new type, so
    /// this works across any change of the versions.
    fn compare_states(
        &self,
        trace: &CommandTrace,
        old: Option<(u64, Vec<u8>)>,
        upgraded: Option<(u64, Vec<u8>)>,
    ) -> Result<(), String> {
        let sources = [
            (
                old,
                "the old one's snapshot",
                "old commands must keep their effect, and must not fill a new field",
            ),
            (
                upgraded,
                "a member's upgraded state",
                "opening a state must not change its data; do that with a command",
            ),
        ];
        for (snapshot, what, advice) in sources {
            let Some((last, bytes)) = snapshot else { continue };
            let read = self.program.rebuild(trace.group(), StateSource::Snapshot(&bytes), digest);
            let read = read.map_err(|cause| format!("cannot read {what}: {cause}"))??;
            let replayed = self.program.rebuild(trace.group(), StateSource::Log(trace, last), digest);
            if replayed.map_err(|cause| cause.to_string())?? != read {
                return Err(format!(
                    "makes another state of the log up to index {last} than of {what} there; {advice}"
                ));
            }
        }
        Ok(())
    }

    /// A snapshot of the newest state of each group, with its index.
    fn newest_snapshots(&self) -> BTreeMap<TraceKey, (u64, Vec<u8>)> {
        let newest = |group| {
            let mut replicas = self.machines.replicas(group);
            // A test may go back from a faulty program, whose state is no standard.
            let agreeing = self.machines.running().filter(|(_, running)| {
                running.node.divergences().iter().all(|divergence| divergence.group != group)
            });
            let replica = agreeing
                .filter_map(|(id, _)| replicas.remove(&id))
                .filter(|replica| replica.state.holds_state())
                .max_by_key(|replica| replica.applied)?;
            Some((self.machines.trace_of(group).key, (replica.applied?, snapshot_of(&*replica.state)?)))
        };
        self.application_groups().into_iter().filter_map(newest).collect()
    }
}

fn digest<S: StateMachine>(state: &S) -> Result<StateDigest, String> {
    let mut bytes = Vec::new();
    let write = if S::IS_ORDERED { S::write_compared_in_order } else { S::write_compared };
    for_comparison(|| write(state.freeze(), &mut bytes))?
        .map_err(|error| format!("cannot write a snapshot: {error}"))?;
    Schemes::of::<S>().state.digest(Box::new(move |out| out.write_all(&bytes)), S::IS_ORDERED, &|| true)
}
