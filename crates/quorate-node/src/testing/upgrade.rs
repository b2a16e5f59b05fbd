//! A rolling upgrade of a test cluster, and the checks that the new program keeps the effect of all old commands.

use super::program::{Program, StateSource};
use super::{TestCluster, fail};
use crate::state::audit::Schemes;
use crate::state::state_machine::StateMachine;

impl<S: StateMachine> TestCluster<S> {
    /// [Deploys](Self::deploy) a program, and restarts the members one by one. Each stops in order, and catches up before the next.
    ///
    /// Fails the test if the new program reads the commands differently, responds differently to one of those that the cluster has applied,
    /// or makes another state of these commands than of the old program's snapshot, or than one member has, as after a faulty migration.
    /// States are compared up to 64 MiB of commands, and the old snapshot needs a member that runs. Call `settle` afterwards.
    #[track_caller]
    pub fn upgrade<New: StateMachine>(self, program: impl Into<Program<New>>) -> TestCluster<New> {
        let snapshot = self.newest_snapshot();
        let (mut cluster, mut changed) = (self.deploy(program), None);
        for id in cluster.ids() {
            cluster.shutdown(id);
            cluster.restart(id);
            let wait_timeout = cluster.wait_timeout();
            if let Err(error) = cluster.run(id, async |node| node.ready(wait_timeout).await) {
                fail(cluster.failure(format_args!("node {id} is not ready after its upgrade: {error}")));
            }
            let divergences = cluster.run(id, async |node| node.divergences());
            changed =
                changed.or(divergences.into_iter().find(|divergence| divergence.differs_from.is_empty()));
        }
        if let Err(cause) =
            cluster.program.rebuild(StateSource::Log(&cluster.machines.trace, u64::MAX), |_| ())
        {
            fail(cluster.failure(format_args!(
                "the new program {cause}; old commands must keep their effect, so add a variant instead"
            )));
        }
        if let Some(divergence) = changed {
            fail(cluster.failure(divergence));
        }
        if let Some(Err(cause)) =
            cluster.machines.trace.is_complete().then(|| cluster.compare_states(snapshot))
        {
            fail(cluster.failure(format_args!("the new program {cause}")));
        }
        cluster
    }

    /// Checks that this program makes the same state of the log as of the old program's snapshot, and as a member has now.
    ///
    /// Otherwise two members would differ after the upgrade, if one of them had replayed the log. All these states have the new type, so
    /// this works across any change of the versions.
    fn compare_states(&self, old: Option<(u64, Vec<u8>)>) -> Result<(), String> {
        let sources = [
            (
                old,
                "the old one's snapshot",
                "old commands must keep their effect, and must not fill a new field",
            ),
            (
                self.newest_snapshot(),
                "a member's upgraded state",
                "opening a state must not change its data; do that with a command",
            ),
        ];
        let hint = if self.program.is_in_memory { "; a new field needs `serde(default)`" } else { "" };
        for (snapshot, what, advice) in sources {
            let Some((last, bytes)) = snapshot else { continue };
            let read = self.program.rebuild(StateSource::Snapshot(&bytes), digest);
            let read = read.map_err(|cause| format!("cannot read {what}: {cause}{hint}"))??;
            let replayed = self.program.rebuild(StateSource::Log(&self.machines.trace, last), digest);
            if replayed.map_err(|cause| cause.to_string())?? != read {
                return Err(format!(
                    "makes another state of the log up to index {last} than of {what} there; {advice}"
                ));
            }
        }
        Ok(())
    }

    /// A snapshot of the newest state, with its index.
    fn newest_snapshot(&self) -> Option<(u64, Vec<u8>)> {
        // A test may go back from a faulty program, whose state is no standard.
        let nodes = self
            .machines
            .running()
            .map(|(_, running)| &running.node)
            .filter(|node| node.divergences().is_empty());
        let states = nodes.map(|node| node.inner().local.state());
        let state =
            states.filter(|state| state.application.holds_state()).max_by_key(|state| state.applied())?;
        let mut snapshot = Vec::new();
        state.application.freeze()(&mut snapshot).ok()?;
        Some((state.applied()?, snapshot))
    }
}

fn digest<S: StateMachine>(state: &S) -> Result<u64, String> {
    let mut bytes = Vec::new();
    S::write_compared(state.freeze(), &mut bytes)
        .map_err(|error| format!("cannot write a snapshot: {error}"))?;
    Schemes::of::<S>().state.digest(Box::new(move |out| out.write_all(&bytes)), &|| true)
}
