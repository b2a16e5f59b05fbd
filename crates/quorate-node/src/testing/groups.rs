//! The groups of a test cluster: their creation, their replicas, and the calls that name one.
//!
//! In this folder, the group `None` is the main group: the only one of a node, or the catalog of a fleet.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use super::cluster::{RunningMember, TestMachines};
use super::trace::CommandTrace;
use super::{ClusterKind, ManyGroups, Task, TestCluster, TestFailure, fail};
use crate::api::member::NodeId;
use crate::fleet::probe::ProbedReplica;
use crate::fleet::{Fleet, GroupError, GroupId, ListedGroup, Placement};
use crate::state::application::state_machine::StateMachine;

/// The default number of replicas of a group.
const COPIES: usize = 3;

/// One group of a [`TestCluster`] of fleets. Its methods fail the test as those of the cluster do.
#[derive(Debug)]
pub struct TestGroup<'a, S> {
    cluster: &'a mut TestCluster<S, ManyGroups>,
    id: GroupId,
}

impl<S: StateMachine> TestGroup<'_, S> {
    /// See [`TestCluster::propose`].
    ///
    /// # Errors
    ///
    /// As [`Group::propose`](crate::fleet::Group::propose).
    #[track_caller]
    pub fn propose(&mut self, command: S::Command) -> Result<S::Response, GroupError> {
        self.propose_on(self.cluster.best(Some(self.id)), command)
    }

    /// See [`TestCluster::propose_on`]. The member needs no replica.
    ///
    /// # Errors
    ///
    /// As [`propose`](Self::propose).
    #[track_caller]
    pub fn propose_on(&mut self, id: NodeId, command: S::Command) -> Result<S::Response, GroupError> {
        self.cluster.propose_in(Some(self.id), id, command)
    }

    /// See [`TestCluster::submit`].
    #[track_caller]
    pub fn submit(&mut self, id: NodeId, command: S::Command) -> Task<Result<S::Response, GroupError>> {
        self.cluster.submit_in(Some(self.id), id, command)
    }

    /// See [`TestCluster::read`].
    ///
    /// # Errors
    ///
    /// As [`Group::read`](crate::fleet::Group::read).
    #[track_caller]
    pub fn read<T>(&mut self, read: impl FnOnce(&S) -> T) -> Result<T, GroupError> {
        self.cluster.read_in(Some(self.id), read)
    }

    /// See [`TestCluster::read_stale`]. The member must be one of the [`replicas`](Self::replicas).
    #[track_caller]
    pub fn read_stale<T>(&self, id: NodeId, read: impl FnOnce(&S) -> T) -> T {
        self.cluster.read_stale_in(Some(self.id), id, read)
    }

    /// See [`TestCluster::pass_until`].
    ///
    /// # Errors
    ///
    /// No replica has met the condition `within` this time.
    #[track_caller]
    pub fn pass_until(
        &mut self,
        within: Duration,
        condition: impl FnMut(&S) -> bool,
    ) -> Result<(), TestFailure> {
        self.cluster.pass_until_in(Some(self.id), within, condition)
    }

    /// See [`TestCluster::leader`].
    #[track_caller]
    pub fn leader(&mut self) -> NodeId {
        self.cluster.leader_in(Some(self.id))
    }

    /// The members on which a replica runs.
    pub fn replicas(&self) -> Vec<NodeId> {
        self.cluster.machines.replicas(Some(self.id)).into_keys().collect()
    }

    /// Asks the fleet to move the group off one of its voters, and returns at once. Another fault may prevent the move.
    ///
    /// The next member without a replica takes the voter's place. If there is none, the group has one voter less, but keeps its last one.
    /// [`repair`](TestCluster::repair) moves the group back. For a move that lasts, [run](TestCluster::run) [`Fleet::place`].
    #[track_caller]
    pub fn move_from(&mut self, id: NodeId) {
        self.cluster.move_from(self.id, id);
    }
}

impl<S: StateMachine> TestCluster<S, ManyGroups> {
    /// The calls for one group. Those of the cluster itself, such as [`propose`](Self::propose), go to the first group of its program.
    pub fn group(&mut self, id: GroupId) -> TestGroup<'_, S> {
        TestGroup { cluster: self, id }
    }

    /// The groups that the running members know, in ascending order.
    pub fn groups(&self) -> Vec<GroupId> {
        self.application_groups().into_iter().flatten().collect()
    }
}

impl<S: StateMachine, K: ClusterKind> TestCluster<S, K> {
    /// The groups whose state is the application's.
    pub(super) fn application_groups(&self) -> Vec<Option<GroupId>> {
        if !K::HAS_GROUPS {
            return vec![None];
        }
        self.machines.catalog().into_iter().flat_map(Fleet::groups).map(Some).collect()
    }

    /// Creates the groups of the program, and waits for their replicas.
    pub(super) fn create_groups(&mut self) -> Result<(), TestFailure> {
        let (groups, placement) = (self.program.fleet.groups.clone(), self.program.fleet.placement.clone());
        let placement = placement.unwrap_or_else(|| Placement::copies(COPIES.min(self.ids().len())));
        if let Some((id, running, fleet)) = self.machines.best_fleet() {
            let created =
                self.machines.call(id, &running.process, fleet.create_many(groups.clone(), placement));
            created.map_err(|error| self.failure(format_args!("the groups cannot be created: {error}")))?;
        }
        groups.into_iter().try_for_each(|group| self.catch_up(Some(group)).map(drop))
    }

    /// The group for the calls that name none.
    #[track_caller]
    pub(super) fn default_group(&self) -> Option<GroupId> {
        if K::HAS_GROUPS && self.machines.first_group.is_none() {
            fail("the cluster has started without groups; name one with `cluster.group(id)`");
        }
        self.machines.first_group
    }

    pub(super) fn failure_in(&self, group: Option<GroupId>, cause: impl fmt::Display) -> TestFailure {
        match group {
            Some(group) => self.failure(format_args!("in group {group}, {cause}")),
            None => self.failure(cause),
        }
    }
}

impl TestMachines {
    /// The replicas of a group on the running members. No time passes.
    pub(super) fn replicas(&self, group: Option<GroupId>) -> BTreeMap<NodeId, ProbedReplica> {
        let generation = self.generation(group);
        let replica = |running: &RunningMember| match group {
            Some(group) => running.probe.replica(group, generation?),
            None => {
                let state = running.node.inner().local.state().clone();
                Some(ProbedReplica { applied: state.applied(), loaded: state.loaded(), state })
            }
        };
        self.running().filter_map(|(id, running)| Some((id, replica(running)?))).collect()
    }

    /// The trace of a group's present generation.
    pub(super) fn trace_of(&self, group: Option<GroupId>) -> CommandTrace {
        self.trace.of(group.zip(self.generation(group)))
    }

    pub(super) fn listed(&self, group: Option<GroupId>) -> Option<ListedGroup> {
        self.catalog()?.listed_group(group?)
    }

    /// Whether the catalog lacks a group. A task may remove one at any time.
    pub(super) fn lacks(&self, group: Option<GroupId>) -> bool {
        group.is_some() && self.catalog().is_some() && self.generation(group).is_none()
    }

    /// Whether the running members have exactly the replicas that the catalog gives them, and no move can make progress.
    pub(super) fn is_in_place(&self, group: Option<GroupId>) -> bool {
        let runs = |id: NodeId| self.running().any(|(running, _)| running == id);
        self.listed(group).is_none_or(|listed| {
            !(listed.is_moving && listed.placement.nodes().all(runs))
                && listed.nodes.into_iter().filter(|id| runs(*id)).eq(self.replicas(group).into_keys())
        })
    }

    /// As [`report`](Self::report), after a line on the replicas of a group.
    pub(super) fn report_on(&self, group: Option<GroupId>) -> String {
        let Some(ListedGroup { placement, is_moving, .. }) = self.listed(group) else { return self.report() };
        let applied = self
            .replicas(group)
            .into_iter()
            .map(|(id, replica)| format!(", has applied {} on node {id}", replica.applied.unwrap_or(0)));
        format!(
            "\n  the group is {} the nodes {:?}{}\nin the catalog:{}",
            if is_moving { "moving to" } else { "on" },
            Vec::from_iter(placement.nodes()),
            String::from_iter(applied),
            self.report()
        )
    }

    /// The running fleet that reaches the most others, with any program.
    pub(super) fn best_fleet(&self) -> Option<(NodeId, &RunningMember, &Fleet<()>)> {
        let (id, running) = self.running().max_by_key(|(id, _)| self.reach(*id))?;
        Some((id, running, running.fleet.as_ref()?))
    }

    fn generation(&self, group: Option<GroupId>) -> Option<u64> {
        group.and_then(|group| self.catalog()?.generation(group))
    }

    /// The running fleet with the newest catalog.
    fn catalog(&self) -> Option<&Fleet<()>> {
        self.running().max_by_key(|(_, running)| running.node.applied())?.1.fleet.as_ref()
    }
}
