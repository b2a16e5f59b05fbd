//! The groups that the fleet places itself. Their placements are watched while they move, and judged when they rest.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_node::fleet::{BalancingChange, GroupError, GroupId, ListedGroup, Placement};
use quorate_node::membership::AttributesChange;
use tokio::time::{Instant, sleep};

use crate::acts::Verb;
use crate::fleet::any_fleet::AnyFleet;
use crate::fleet::checks::{answer, unless, until};
use crate::fleet::play::Play;
use crate::fleet::program::{Machine, id_of, machine_of, renamed};
use crate::fleet::record::{self, count};
use crate::promise::{Promise, Verdict, Violation, broken, ensure};

/// The first id of these groups, and the maximum number of those that follow it.
pub(crate) const FIRST: GroupId = 50;
const GROUPS_MAX: u64 = 40;
/// The first id of further ones. Like those of a crowd, they get no random calls.
pub(crate) const MANY: GroupId = 1_000_000;
/// Time after which an absent or sick node loses its replicas, until the act `absence`.
const ABSENCE: Duration = Duration::from_secs(6);
/// Time for which even placements must stay. The balancer looks once in a second.
const STEADY: Duration = Duration::from_millis(2500);
/// Maximum time until they do. A node that was full gets no replicas for 20 s.
pub(crate) const BALANCED_WITHIN: Duration = Duration::from_secs(90);
/// Maximum time for which moves that hang hold up the others: 60 election timeouts, and some rounds of the balancer.
const STALL_MAX: Duration = Duration::from_secs(65);
/// Maximum time for which the balancer remembers a stopped replica: 20 election timeouts, and one round.
const REPORT_MAX: Duration = Duration::from_secs(21);

/// What the operator has asked for.
#[derive(Default)]
pub(crate) struct Balance {
    /// 0 before the act `balance`.
    moves_max: usize,
    pub(crate) absence: Duration,
    drained: BTreeSet<Machine>,
    /// The groups when the pause began.
    paused: Option<Vec<ListedGroup>>,
    /// Whether a fault or a removal has happened since the last check. Moves that wait for a failed node, and those of a removal, may
    /// exceed the limit.
    pub(crate) is_disturbed: bool,
}

/// One node's catalog, with machines instead of node ids.
#[derive(Default, PartialEq)]
pub(crate) struct Layout {
    groups: Vec<ListedGroup>,
    zones: BTreeMap<Machine, String>,
    /// The number of replicas on each node, and of the groups that prefer it.
    replicas: BTreeMap<Machine, usize>,
    leaders: BTreeMap<Machine, usize>,
}

impl Play<'_> {
    /// Creates the groups, and then divides the nodes among the zones, so that replicas have to move.
    pub(crate) async fn begin_balancing(&mut self, [groups, copies, moves_max, zones]: [u64; 4]) -> Verdict {
        if self.balance.moves_max > 0 || !(1..=self.cluster.ids().len() as u64).contains(&copies) {
            return Ok(());
        }
        self.calm().await?;
        self.balance.moves_max = moves_max.max(1) as usize;
        self.configure(BalancingChange::MovesMax(self.balance.moves_max)).await?;
        self.set_absence(ABSENCE).await?;
        let (at, placement) = (self.operator(), move || Placement::copies(copies as usize));
        let ids = move || (FIRST..FIRST + GROUPS_MAX).chain(MANY..).take(groups as usize);
        let create = move |fleet: AnyFleet| async move { fleet.create_many(ids(), placement()).await };
        until(Promise::Serves, async || answer(self.cluster.clients.call(at, create)).await).await?;
        ids().try_for_each(|group| record::model(|model| model.created(group, placement())))?;
        for machine in self.cluster.ids().into_iter().filter(|_| zones > 0) {
            let set = move |fleet: AnyFleet| async move {
                let mut change = AttributesChange::default();
                change.zone = Some(format!("z{}", machine % zones));
                fleet.node().set_attributes(id_of(machine), change).await
            };
            until(Promise::Serves, async || answer(self.cluster.clients.call(at, set)).await).await?;
        }
        self.check_busily().await
    }

    pub(crate) async fn set_absence(&mut self, time: Duration) -> Verdict {
        self.limit_faults();
        self.balance.absence = time;
        self.configure_on(self.observer(), BalancingChange::AbsenceMax(time)).await
    }

    pub(crate) async fn drain_node(&mut self, machine: Machine) -> Verdict {
        if self.balance.moves_max == 0 || !self.cluster.ids().contains(&machine) {
            return Ok(());
        }
        self.balance.drained.insert(machine);
        self.configure(BalancingChange::Drain(id_of(machine))).await
    }

    pub(crate) async fn pause_balancing(&mut self) -> Verdict {
        if self.balance.moves_max > 0 {
            self.calm().await?;
            self.configure(BalancingChange::Paused(true)).await?;
            self.balance.paused = Some(self.layout().await?.automatic().cloned().collect());
        }
        Ok(())
    }

    /// A node dies. It keeps its replicas for most of the set time, and then loses them.
    pub(crate) async fn stay_away(&mut self, machine: Machine) -> Verdict {
        if self.balance.moves_max == 0 || self.others(machine).is_none() {
            return Ok(());
        }
        self.calm().await?;
        let before = self.layout().await?.replicas(machine);
        self.fault(Verb::Kill, machine, 0);
        sleep(self.balance.absence * 2 / 3).await;
        let after = self.layout().await?.replicas(machine);
        ensure(after == before, Promise::Balances, || {
            format!("node {machine} has {after} of its {before} replicas after a short absence")
        })?;
        self.balanced().await
    }

    /// During a pause, one node dies and another is drained. After it, a group on both must replace its lost copy first.
    ///
    /// The opposite order is correct if the balancer learns of the drain first, or regards both copies as lost. So the order is judged
    /// only in this operation, which excludes both cases.
    pub(crate) async fn stay_away_during_drain(&mut self, lost: Machine, drained: Machine) -> Verdict {
        if self.balance.moves_max == 0 || !self.others(lost).is_some_and(|it| it.contains(&drained)) {
            return Ok(());
        }
        self.pause_balancing().await?;
        self.drain_node(drained).await?;
        // An election in the catalog restarts the time of absence. A drained node that is silent counts as lost for any leader.
        self.drain_node(lost).await?;
        self.fault(Verb::Kill, lost, 0);
        // If an earlier fault has stopped a replica on the drained node, that copy also counts as lost until the report expires.
        sleep(REPORT_MAX).await;
        let votes = |group: &ListedGroup, node| group.placement.voters.contains(&node);
        let before = self.balance.paused.take().into_iter().flatten();
        let on_both = before.filter(|it| !it.is_moving && votes(it, lost) && votes(it, drained));
        let on_both = BTreeSet::from_iter(on_both.map(|group| group.id));
        count("groups with a lost and a drained copy", on_both.len() as u64);
        self.configure(BalancingChange::Paused(false)).await?;
        self.balanced_with(|group| {
            unless(!on_both.contains(&group.id) || votes(group, drained) || !votes(group, lost), || {
                format!("the copy on drained node {drained} is replaced before that on dead node {lost}: {group:?}")
            })
        })
        .await
    }

    /// The moves from one node to another hang at a cut link, which the balancer cannot see. Further moves must begin in the end.
    pub(crate) async fn stall_moves(&mut self) -> Verdict {
        self.calm().await?;
        let leader = self.cluster.clients.call(self.observer(), |fleet| async move { fleet.node().leader() });
        let leader = leader.await.ok().flatten().map_or(0, |leader| machine_of(leader.id));
        let others = self.others(leader).filter(|_| self.balance.moves_max > 0).unwrap_or_default();
        let [source, target, ..] = others[..] else { return Ok(()) };
        self.unsettle();
        self.fault(Verb::Cut, source, target);
        for machine in [source, leader] {
            self.balance.drained.insert(machine);
            self.configure_on(leader, BalancingChange::Drain(id_of(machine))).await?;
            sleep(STEADY).await;
        }
        let before = self.layout().await?;
        let waits =
            |it: &ListedGroup| !it.is_moving && it.nodes.contains(&leader) && !it.nodes.contains(&target);
        if before.automatic().any(waits) {
            sleep(STALL_MAX).await;
            count("stalls of automatic moves", 1);
            ensure(self.layout().await? != before, Promise::Balances, || {
                format!("{} moves that hang hold up the drain of node {leader}", before.moving())
            })?;
        }
        self.check_busily().await
    }

    /// Waits until a move is in flight, so that the next fault meets it.
    pub(crate) async fn await_move(&mut self) -> Verdict {
        self.limit_faults();
        let end = Instant::now() + STEADY;
        while Instant::now() < end && self.layout().await?.moving() == 0 {
            sleep(Duration::from_millis(5)).await;
        }
        Ok(())
    }

    /// Ends a pause and all drains, and waits until the groups are even.
    pub(crate) async fn rebalance(&mut self) -> Verdict {
        for machine in std::mem::take(&mut self.balance.drained) {
            self.configure(BalancingChange::Undrain(id_of(machine))).await?;
        }
        if self.balance.paused.take().is_some() {
            self.configure(BalancingChange::Paused(false)).await?;
        }
        self.balanced().await?;
        self.balance.is_disturbed = false;
        self.promote_demoted().await
    }

    /// The groups become even and stay so, also beside a node that is dead or full. During a pause, they stay as they are.
    pub(crate) async fn balanced(&mut self) -> Verdict {
        self.balanced_with(|_| Ok(())).await
    }

    /// Like [`Self::balanced`], and checks an invariant of each group whenever the placements change.
    async fn balanced_with(&mut self, invariant: impl Fn(&ListedGroup) -> Result<(), String>) -> Verdict {
        if self.balance.moves_max == 0 {
            return Ok(());
        }
        self.complete_skips().await?;
        self.limit_faults();
        let (began, mut changed, mut last) = (Instant::now(), Instant::now(), Layout::default());
        loop {
            let layout = self.layout().await?;
            if layout != last {
                self.judge_moves(&layout)
                    .and_then(|()| layout.automatic().try_for_each(&invariant))
                    .map_err(|why| Violation(Promise::Balances, why))?;
                count("automatic moves seen", layout.moving() as u64);
                (last, changed) = (layout, Instant::now());
            }
            let (healthy, is_paused) = (self.cluster.healthy(), self.balance.paused.is_some());
            let rests =
                unless(changed.elapsed() >= STEADY, || "the moves do not end".to_owned()).and_then(|()| {
                    last.automatic().filter(|_| !is_paused).try_for_each(|group| {
                        self.judge_rest(&last, &healthy, group).map_err(|why| format!("{why}: {group:?}"))
                    })
                });
            match rests {
                Ok(()) => return Ok(()),
                Err(why) if began.elapsed() > BALANCED_WITHIN => return broken(Promise::Balances, why),
                Err(_) => {
                    sleep(Duration::from_millis(if self.balance.is_disturbed { 250 } else { 70 })).await
                }
            }
        }
    }

    /// What must hold at any moment.
    fn judge_moves(&self, layout: &Layout) -> Result<(), String> {
        let (Balance { moves_max, paused, is_disturbed, .. }, moving) = (&self.balance, layout.moving());
        unless(*is_disturbed || moving <= *moves_max, || {
            format!("{moving} moves are in flight, the limit is {moves_max}")
        })?;
        unless(paused.as_ref().is_none_or(|before| layout.automatic().eq(before)), || {
            "groups move during a pause".to_owned()
        })?;
        let shrunk = record::model(|model| model.voters_max);
        layout.automatic().try_for_each(|group| {
            let voters = Some(group.placement.voters.len());
            unless(voters == group.placement.copies || shrunk.is_some() && voters >= shrunk, || {
                format!("a copy is missing: {group:?}")
            })
        })
    }

    /// No single move would improve the placement of a group.
    fn judge_rest(
        &self,
        layout: &Layout,
        healthy: &BTreeSet<Machine>,
        group: &ListedGroup,
    ) -> Result<(), String> {
        let Placement { voters, preferred, copies, .. } = &group.placement;
        let (is_dead, evicts) =
            (|node: &Machine| !self.cluster.is_alive(*node), self.balance.absence < BALANCED_WITHIN);
        let leaves =
            |node: &Machine| evicts && !healthy.contains(node) || self.balance.drained.contains(node);
        let takers = healthy - &self.balance.drained;
        let mut spare = &takers - voters;
        // The former directory of a machine may return, and would hide a sole copy.
        spare.retain(|node| *copies != Some(1) || record::with(|record| !record.renamed.contains(node)));
        let waits_for_dead = (voters.len() < 3 || !evicts) && group.nodes.iter().any(is_dead);
        let lacks_target = group.is_moving && spare.is_empty() && !voters.is_subset(healthy);
        if waits_for_dead || lacks_target {
            return Ok(());
        }
        unless(!group.is_moving, || "a move does not end".to_owned())?;
        for (old, new) in voters.iter().flat_map(|old| spare.iter().map(move |new| (*old, *new))) {
            let cost = |node, added| {
                let zone = layout.zones.get(&node).filter(|zone| !zone.is_empty());
                let near =
                    voters.iter().filter(|it| **it != old && zone.is_some() && layout.zones.get(it) == zone);
                (near.count(), layout.replicas(node) + added)
            };
            unless(Some(voters.len()) == *copies, || format!("node {new} should get a copy"))?;
            unless(!leaves(&old) && cost(old, 0) <= cost(new, 1), || {
                format!("a replica should move from node {old} to node {new}")
            })?;
        }
        let leads = |node| layout.leaders.get(&node).copied().unwrap_or(0);
        // A full node that keeps its replica stays the preferred leader. The replica itself hands over while it has no space.
        let stays = |node: &Machine| {
            !leaves(node) || self.cluster.works(*node) && !self.balance.drained.contains(node)
        };
        takers.intersection(voters).try_for_each(|new| {
            unless(preferred.is_some_and(|old| stays(&old) && leads(old) <= leads(*new) + 1), || {
                format!("node {new} should lead")
            })
        })
    }

    /// Heals, unless the only fault is one dead or full node of three or more.
    fn limit_faults(&mut self) {
        let (all, fit) = (self.cluster.ids(), self.cluster.callers());
        let is_simple = match Vec::from_iter(all.iter().filter(|node| !fit.contains(node)))[..] {
            [] => true,
            [node] => all.len() > 2 && (!self.cluster.is_alive(*node) || self.cluster.is_only_full()),
            _ => false,
        };
        if !is_simple || record::with(|record| !record.poisoned.is_empty() || record.faults.is_half_broken())
        {
            self.fault(Verb::Heal, 0, 0);
        }
    }

    async fn configure(&mut self, change: BalancingChange) -> Verdict {
        self.limit_faults();
        self.unsettle();
        self.configure_on(self.observer(), change).await
    }

    async fn configure_on(&self, node: Machine, change: BalancingChange) -> Verdict {
        let call = move |fleet: AnyFleet| async move { fleet.change_balancing(change).await };
        until(Promise::Serves, async || answer(self.cluster.clients.call(node, call)).await).await
    }

    pub(crate) async fn layout(&self) -> Result<Layout, Violation> {
        let fetch = |fleet: AnyFleet| async move {
            fleet.fetch_balancing().await?;
            let mut groups = fleet.list_groups(0.., usize::MAX);
            let (mut replicas, mut leaders) = (BTreeMap::new(), BTreeMap::new());
            for group in &mut groups {
                group.placement = renamed(&group.placement, machine_of);
                group.nodes = group.nodes.iter().copied().map(machine_of).collect();
                group.placement.nodes().for_each(|node| *replicas.entry(node).or_insert(0) += 1);
                group.placement.preferred.into_iter().for_each(|node| *leaders.entry(node).or_insert(0) += 1);
            }
            let zones =
                fleet.node().attributes().into_iter().map(|(id, it)| (machine_of(id), it.zone)).collect();
            Ok::<_, GroupError>(Layout { groups, zones, replicas, leaders })
        };
        until(Promise::Serves, async || answer(self.cluster.clients.call(self.observer(), fetch)).await).await
    }

    pub(crate) fn observer(&self) -> Machine {
        self.cluster.healthy().first().copied().unwrap_or(0)
    }
}

impl Balance {
    pub(crate) fn has_begun(&self) -> bool {
        self.moves_max > 0
    }
}

impl Layout {
    pub(crate) fn automatic(&self) -> impl Iterator<Item = &ListedGroup> {
        self.groups.iter().filter(|group| group.placement.copies.is_some())
    }

    fn moving(&self) -> usize {
        self.automatic().filter(|group| group.is_moving).count()
    }

    fn replicas(&self, node: Machine) -> usize {
        self.replicas.get(&node).copied().unwrap_or(0)
    }
}
