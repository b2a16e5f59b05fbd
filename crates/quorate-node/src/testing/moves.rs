//! The move of a group as a fault. A repair takes it back, so the rest of a test finds each group where the application has placed it.

use std::time::Duration;

use tokio::time::{sleep, timeout};

use super::{ClusterKind, Random, Task, TestCluster, fail};
use crate::api::member::NodeId;
use crate::fleet::{Fleet, GroupError, GroupId, Placement};
use crate::state::application::state_machine::StateMachine;

/// A move since the last repair.
pub(super) struct InjectedMove {
    group: GroupId,
    from: Placement,
    to: Placement,
    call: Option<Task<()>>,
}

impl<S: StateMachine, K: ClusterKind> TestCluster<S, K> {
    /// Chooses a group, and one of its voters.
    pub(super) fn draw_move(&self, seed: u64) -> Option<(GroupId, NodeId)> {
        let mut random = Random::new(seed);
        let listed = self.machines.listed(random.choose(self.application_groups())?)?;
        Some((listed.id, random.choose(Vec::from_iter(listed.placement.voters))?))
    }

    /// See [`TestGroup::move_from`](super::TestGroup::move_from).
    #[track_caller]
    pub(super) fn move_from(&mut self, group: GroupId, id: NodeId) {
        let from = self.machines.listed(Some(group)).map(|listed| listed.placement);
        let Some((from, (caller, running, fleet))) =
            from.filter(|from| from.voters.contains(&id)).zip(self.machines.best_fleet())
        else {
            let report = self.machines.report_on(Some(group));
            fail(self.failure_in(Some(group), format_args!("node {id} is no voter{report}")));
        };
        let spares = self.ids().into_iter().filter(|spare| from.nodes().all(|node| node != *spare));
        let staying = from.voters.iter().copied().filter(|voter| *voter != id);
        let to = Placement::voters(staying.chain(spares.min_by_key(|spare| spare.wrapping_sub(id))))
            .with_learners(from.learners.clone());
        let (fleet, placement) = (fleet.clone(), to.clone());
        // The fleet refuses a placement without a voter.
        let place = async move { drop(fleet.place(group, placement).await) };
        let call = self.machines.spawn(caller, &running.process, Box::pin(place));
        self.machines.moves.push(InjectedMove { group, from, to, call: Some(call) });
    }

    /// Waits until the calls that store the placements have returned.
    #[track_caller]
    pub(super) fn await_moves(&mut self) {
        for mut call in
            Vec::from_iter(self.machines.moves.iter_mut().filter_map(|injected| injected.call.take()))
        {
            self.poll_group(None, |_| call.take());
        }
    }

    /// Takes the moves back, newest first. `settle` reports a group that is stuck.
    #[track_caller]
    pub(super) fn undo_moves(&mut self) {
        let (pause, within) = (self.timeouts().heartbeat, self.wait_timeout());
        // A call that still waits for the catalog could overwrite the restored placement.
        self.await_moves();
        for InjectedMove { group, from, to, .. } in std::mem::take(&mut self.machines.moves).into_iter().rev()
        {
            let Some((id, running, fleet)) = self.machines.best_fleet() else { return };
            let undo = Box::pin(move_back(fleet.clone(), (group, to), from, pause));
            let mut call =
                self.machines.spawn(id, &running.process, async move { timeout(within, undo).await });
            self.poll_group(None, |_| call.take());
        }
    }
}

/// Gives a group its `former` placement, unless the application has placed or removed it since it was `moved`.
async fn move_back(fleet: Fleet<()>, moved: (GroupId, Placement), mut former: Placement, pause: Duration) {
    loop {
        let placed = match fleet.fetch_groups().await {
            Ok(groups) if groups.contains(&moved) => fleet.place(moved.0, former.clone()).await,
            other => other.map(drop),
        };
        // The placement is invalid if one of its nodes was removed.
        match (placed, former.copies.map(Placement::copies)) {
            (Err(GroupError::Invalid { .. }), Some(automatic)) if former != automatic => former = automatic,
            (Ok(()) | Err(GroupError::Invalid { .. }), _) => return,
            _ => sleep(pause).await,
        }
    }
}
