//! What operators do to the members of a cluster. They wait only for what the product tells them to wait for, and move no group by hand
//! afterwards.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::join_all;
use quorate_host::fs;
use quorate_node::NodeId;
use quorate_node::fleet::{GroupId, Placement};
use quorate_node::membership::{MemberKind, Members, MembershipError};
use tokio::time::sleep;

use crate::acts::Verb;
use crate::fleet::any_fleet::AnyFleet;
use crate::fleet::checks::{Catalog, SAMPLE, answer, settled_groups, unless, until};
use crate::fleet::clients::Read;
use crate::fleet::model::Change;
use crate::fleet::play::{CROWD, Play, pick};
use crate::fleet::program::{DATA, Machine, id_of, machine_of, renamed};
use crate::fleet::record::{self, count};
use crate::promise::{Promise, Verdict, Violation, ensure};

/// Where the data directory is while its disk is not mounted.
const UNMOUNTED: &str = "/unmounted";
/// Time limit of one readiness probe.
const READY_WITHIN: Duration = Duration::from_secs(1);

impl Play<'_> {
    /// Starts a new machine, and waits until it is a member. `None` if all numbers are used.
    pub(crate) async fn join(&mut self) -> Result<Option<Machine>, Violation> {
        self.fault(Verb::Heal, 0, 0);
        let Some(machine) = self.cluster.add()? else { return Ok(None) };
        self.until_member(machine).await.map(|()| Some(machine))
    }

    /// Removes a node after its groups were moved by hand. Those that have a quorum without it move only afterwards if it `dies`.
    pub(crate) async fn retire(&mut self, machine: Machine, dies: bool) -> Verdict {
        let Some(others) = self.others(machine) else { return Ok(()) };
        self.calm().await?;
        let (late, early): (Catalog, Catalog) = settled_groups()
            .into_iter()
            .filter(|(_, placement)| placement.nodes().any(|each| each == machine))
            .partition(|(_, placement)| dies && placement.voters.len() > 2);
        let (at, target) = (pick(&mut self.random, &others), Placement::voters(others.into_iter().take(3)));
        self.move_all(at, early.into_keys(), &target).await?;
        if dies {
            self.cluster.discard(machine);
            self.force_remove(at, machine).await?;
        } else {
            until(Promise::Serves, async || answer(self.cluster.clients.remove_node(at, machine)).await)
                .await?;
            self.cluster.discard(machine);
        }
        self.move_all(at, late.into_keys(), &target).await
    }

    /// Removes a node that has replicas, while the faults last. At the same moment, another operator moves the group `raced` onto it.
    ///
    /// The removal may be refused only if a group has no spare node. Once it has succeeded, the machine is gone.
    pub(crate) async fn decommission(&mut self, machine: Machine, raced: GroupId) -> Verdict {
        let Some(others) = self.others(machine) else { return Ok(()) };
        self.settle().await?;
        let (at, clients) = (pick(&mut self.random, &others), self.cluster.clients.clone());
        let is_everywhere = |placement: &Placement| placement.voters.len() > others.len();
        let lacks_spare = settled_groups().values().any(is_everywhere);
        self.vacate([machine]);
        let first = clients.remove_node(at, machine);
        let race = |at| drop(clients.change(at, raced, Change::Place(Placement::voters([machine]))));
        if raced > 0 {
            let delay_max = self.random.pick([20, 200]);
            sleep(Duration::from_millis(self.random.below(delay_max))).await;
            race(pick(&mut self.random, &others));
        }
        let mut is_removed = answer(first).await.is_ok();
        if raced > 0 && is_removed {
            // A node that is cut off still takes it for a member.
            others.iter().copied().for_each(race);
        }
        if !is_removed {
            self.fault(Verb::Heal, 0, 0);
            let attempt = async || match clients.remove_node(at, machine).await {
                Ok(Ok(())) => Ok(true),
                Ok(Err(MembershipError::HasReplicas { is_moving: false, .. })) if lacks_spare => Ok(false),
                failed => Err(format!("node {machine} is not removed: {failed:?}")),
            };
            is_removed = until(Promise::Moves, attempt).await?;
        }
        count(if is_removed { "nodes removed with their replicas" } else { "removals refused" }, 1);
        if is_removed {
            self.cluster.discard(machine);
        }
        self.check_busily().await
    }

    /// Replaces a node by one on a new machine, which must get exactly its replicas.
    pub(crate) async fn replace(&mut self, old: Machine, dies: bool) -> Verdict {
        let Some(others) = self.others(old) else { return Ok(()) };
        let Some(new) = self.join().await? else { return Ok(()) };
        self.calm().await?;
        if dies {
            self.spread(&[old]).await?;
            self.cluster.discard(old);
        }
        let (before, at) = (settled_groups(), pick(&mut self.random, &others));
        self.vacate([old]);
        self.replace_all(at, &[(old, new)]).await?;
        self.cluster.discard(old);
        self.check_busily().await?;
        count("nodes replaced", 1);
        before.iter().zip(settled_groups()).try_for_each(|((group, before), (_, found))| {
            let wanted = renamed(before, |machine| if machine == old { new } else { machine });
            ensure(
                found.copies.is_some()
                    || (&found.voters, &found.learners) == (&wanted.voters, &wanted.learners),
                Promise::Copies,
                || format!("group {group} has the placement {found:?} instead of {wanted:?}"),
            )
        })
    }

    /// A machine loses its disk, and starts again with the same configuration.
    pub(crate) async fn wipe(&mut self, machine: Machine) -> Verdict {
        if self.others(machine).is_none() || !self.cluster.has_machine_ids() {
            return Ok(());
        }
        self.calm().await?;
        self.spread(&[machine]).await?;
        self.fault(Verb::PowerFail, machine, 0);
        self.cluster.erase(machine)?;
        self.fault(Verb::Start, machine, 0);
        self.until_member(machine).await?;
        self.check_busily().await
    }

    /// A machine runs for some time without its disk, and then again with it. No byte is lost, so even groups with one voter continue.
    pub(crate) async fn mount_late(&mut self, machine: Machine, time: Duration) -> Verdict {
        if self.others(machine).is_none() || !self.cluster.has_machine_ids() {
            return Ok(());
        }
        self.calm().await?;
        let original = id_of(machine);
        self.fault(Verb::PowerFail, machine, 0);
        self.cluster.offline(machine, || fs::rename(DATA, UNMOUNTED))?;
        self.fault(Verb::Start, machine, 0);
        sleep(time).await;
        let interim = id_of(machine);
        self.fault(Verb::PowerFail, machine, 0);
        self.cluster.erase(machine)?;
        self.cluster.offline(machine, || fs::rename(UNMOUNTED, DATA))?;
        self.check_busily().await?;
        if id_of(machine) == original && interim != original {
            self.remove_half_joined(machine, interim).await?;
        }
        Ok(())
    }

    /// The manual step for a node that ran below a mount point, if it has become a member without replacing its predecessor.
    async fn remove_half_joined(&mut self, machine: Machine, id: NodeId) -> Verdict {
        if !self.catalog_members().await?.members.iter().any(|member| member.id == id) {
            return Ok(());
        }
        self.unsettle();
        let clients = &self.cluster.clients;
        let remove = || clients.call(machine, move |fleet| async move { fleet.node().remove(id).await });
        until(Promise::Moves, async || answer(remove()).await).await?;
        count("half-joined nodes removed", 1);
        self.check_busily().await
    }

    /// Restarts or wipes one machine after the other. The next one goes down as soon as the last one is ready.
    pub(crate) async fn roll(&mut self, wipes: bool) -> Verdict {
        let machines = self.cluster.ids();
        let wipes = wipes && self.cluster.has_machine_ids() && machines.len() > 2;
        self.calm().await?;
        if wipes {
            self.spread(&machines).await?;
        }
        let groups = settled_groups();
        for machine in machines {
            self.fault(Verb::Stop, machine, 0);
            self.until_ended(machine).await?;
            // This also leaves the machine behind in each group.
            self.serve(0).await?;
            if wipes {
                self.cluster.erase(machine)?;
            }
            self.restart_until_ready(machine, &groups).await?;
        }
        Ok(())
    }

    /// Removes a dead node, whether or not groups lose their quorum.
    pub(crate) async fn force_remove(&mut self, at: Machine, machine: Machine) -> Verdict {
        self.vacate([machine]);
        let (id, clients) = (id_of(machine), &self.cluster.clients);
        let remove = || clients.call(at, move |fleet| async move { fleet.node().force_remove(id).await });
        until(Promise::Serves, async || answer(remove()).await).await
    }

    /// Calls `Node::replace` for each old and new machine.
    pub(crate) async fn replace_all(&self, at: Machine, successors: &[(Machine, Machine)]) -> Verdict {
        for (old, new) in successors.iter().map(|(old, new)| (id_of(*old), id_of(*new))) {
            let replace = move |fleet: AnyFleet| async move { fleet.node().replace(old, new).await };
            until(Promise::Moves, async || answer(self.cluster.clients.call(at, replace)).await).await?;
        }
        Ok(())
    }

    pub(crate) async fn until_ended(&self, machine: Machine) -> Verdict {
        let has_ended = async || unless(!self.cluster.is_alive(machine), || format!("node {machine} runs"));
        until(Promise::Runs, has_ended).await
    }

    pub(crate) async fn until_member(&self, machine: Machine) -> Verdict {
        let fetch = || self.cluster.clients.call(machine, |fleet| async move { fleet.fetch_groups().await });
        until(Promise::Serves, async || answer(fetch()).await).await.map(drop)
    }

    pub(crate) async fn catalog_members(&self) -> Result<Members, Violation> {
        let fetch = |fleet: AnyFleet| async move { fleet.node().fetch_members().await };
        until(Promise::Serves, async || answer(self.cluster.clients.call(self.observer(), fetch)).await).await
    }

    /// The fewest voters that the catalog may have. The balancer demotes failed ones, down to three.
    pub(crate) fn catalog_voters_min(&self) -> usize {
        let limits = self.cluster.catalog_voters().into_iter().chain(self.balance.has_begun().then_some(3));
        limits.fold(self.cluster.ids().len(), usize::min)
    }

    /// Whether the healthy nodes are a quorum of the catalog, in each membership that one of them knows.
    pub(crate) async fn has_catalog(&self) -> bool {
        let (healthy, nodes) = (self.cluster.healthy(), self.cluster.ids().len());
        if self.catalog_voters_min() == nodes {
            return healthy.len() * 2 > nodes;
        }
        let ask = |node: &Machine| {
            answer(
                self.cluster
                    .clients
                    .call(*node, |fleet| async move { Ok::<_, String>(fleet.node().members()) }),
            )
        };
        let is_quorum =
            |it: Members| !it.joint && (&voters_of(&it) & &healthy).len() * 2 > voters_of(&it).len();
        join_all(healthy.iter().map(ask)).await.into_iter().all(|known| known.is_ok_and(is_quorum))
    }

    /// A voter that the balancer has demoted stays a learner. Where all nodes should vote, the operations count on its vote.
    pub(crate) async fn promote_demoted(&self) -> Verdict {
        if !self.balance.has_begun() || self.cluster.catalog_voters().is_some() {
            return Ok(());
        }
        let voters = voters_of(&self.catalog_members().await?);
        for machine in self.cluster.ids().into_iter().filter(|machine| !voters.contains(machine)) {
            let promote = move |fleet: AnyFleet| async move { fleet.node().promote(id_of(machine)).await };
            until(Promise::Serves, async || answer(self.cluster.clients.call(machine, promote)).await)
                .await?;
            count("demoted voters promoted again", 1);
        }
        Ok(())
    }

    /// Until the next check, the product may give the replicas of these machines to others.
    pub(crate) fn vacate(&mut self, machines: impl IntoIterator<Item = Machine>) {
        self.unsettle();
        self.balance.is_disturbed = true;
        record::model(|model| model.vacated.extend(machines));
    }

    /// The other machines, if this one exists and they are a majority without it.
    pub(crate) fn others(&self, machine: Machine) -> Option<Vec<Machine>> {
        let (this, others): (Vec<_>, Vec<_>) =
            self.cluster.ids().into_iter().partition(|each| *each == machine);
        (!this.is_empty() && others.len() > 1).then_some(others)
    }

    /// Once a node says that it is ready, its replicas have all that was applied before its start.
    async fn restart_until_ready(&mut self, machine: Machine, groups: &Catalog) -> Verdict {
        let here =
            groups.range(..CROWD + SAMPLE).filter(|(_, placed)| placed.nodes().any(|at| at == machine));
        let befores: Vec<_> = here.map(|(group, _)| record::model(|model| model.begin(*group))).collect();
        self.fault(Verb::Start, machine, 0);
        let clients = &self.cluster.clients;
        let ready = || clients.call(machine, |fleet| async move { fleet.node().ready(READY_WITHIN).await });
        until(Promise::Ready, async || answer(ready()).await).await?;
        count("nodes that became ready", 1);
        let reads = befores.iter().map(|before| answer(clients.read(machine, before.group, Read::Stale)));
        for (before, seen) in befores.iter().zip(join_all(reads).await) {
            // A wiped machine has no zone, so the balancer may have moved the group since the operation began.
            let is_automatic = groups.get(&before.group).is_some_and(|placed| placed.copies.is_some());
            if is_automatic && seen.as_ref().is_err_and(|error| error.contains("has no replica")) {
                continue;
            }
            let fresh = seen
                .and_then(|seen| record::model(|model| model.read(before, seen)).map_err(|broken| broken.1));
            let verdict =
                fresh.map_err(|why| Violation(Promise::Ready, format!("node {machine} is ready, and {why}")));
            self.explained(before.group, verdict).await?;
        }
        Ok(())
    }

    /// Gives three voters to each group that would lose its quorum with one of these machines.
    async fn spread(&mut self, machines: &[Machine]) -> Verdict {
        let needs = |placed: &Placement| {
            placed.voters.len() < 3 && machines.iter().any(|machine| placed.voters.contains(machine))
        };
        let groups = settled_groups().into_iter().filter(|(_, placed)| needs(placed)).map(|(group, _)| group);
        let mut voters = self.cluster.ids();
        voters.sort_by_key(|machine| !machines.contains(machine));
        let at = pick(&mut self.random, &voters);
        self.move_all(at, groups, &Placement::voters(voters.into_iter().take(3))).await
    }

    async fn move_all(
        &mut self,
        at: Machine,
        groups: impl Iterator<Item = GroupId>,
        to: &Placement,
    ) -> Verdict {
        self.unsettle();
        let place = |group| self.complete(Promise::Moves, at, group, Change::Place(to.clone()));
        join_all(groups.map(place)).await.into_iter().collect()
    }
}

pub(crate) fn voters_of(members: &Members) -> BTreeSet<Machine> {
    members.members.iter().filter(|it| it.kind == MemberKind::Voter).map(|it| machine_of(it.id)).collect()
}

/// The machine that leads the catalog, or else the one that was asked.
pub(crate) fn leader_of(members: &Members) -> Machine {
    machine_of(members.members.iter().find(|it| it.leader).map_or(members.from, |it| it.id))
}
