//! The promise `Heals`: after a permanent fault, the automatic groups and the catalog return to full strength without an operator.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::try_join_all;
use quorate_node::fleet::{GroupId, Placement};
use quorate_node::membership::Members;
use tokio::time::{Instant, sleep_until};

use crate::acts::{Act, Verb};
use crate::fleet::balance::MANY;
use crate::fleet::checks::{answer, settled_groups, unless, until, within};
use crate::fleet::clients::Read;
use crate::fleet::ledger::Load;
use crate::fleet::members::{leader_of, voters_of};
use crate::fleet::model::{Change, View};
use crate::fleet::play::{Play, pick};
use crate::fleet::program::{Machine, machine_of};
use crate::fleet::record::{self, count};
use crate::progress::VALUE_BYTES;
use crate::promise::{Promise, Verdict, Violation, broken};
use crate::simulation::report_progress;

/// Maximum time of a repair beyond `absence_max`: a failover of the catalog, three surveys of the balancer, and the moves.
const REPAIR_MAX: Duration = Duration::from_secs(45);
/// Interval between two commands to a group that lacks a copy.
const WRITE_INTERVAL: Duration = Duration::from_secs(1);
/// The fewest voters that survive a failure.
const COPIES_MIN: usize = 3;

impl Play<'_> {
    /// Machines fail permanently, each as soon as the fleet has recovered from the one before. They stay members.
    pub(crate) async fn fail_in_turn(&mut self, act: Act) -> Verdict {
        if !self.balance.has_begun() || self.catalog_voters_min() < COPIES_MIN {
            return Ok(());
        }
        let copies = self.make_automatic().await?;
        let [failures, ..] = act.numbers;
        let failures = failures.min(self.cluster.ids().len().saturating_sub(copies) as u64);
        let (groups, mut previous) = (Vec::from_iter(settled_groups().into_keys()), None);
        let first_kind = self.random.below(3);
        self.unsettle();
        // The first timed command of a cluster may need an answer from each member.
        self.write_to(groups.get(..1).unwrap_or_default(), 0).await?;
        for turn in 0..failures {
            let members = self.catalog_members().await?;
            let victim = match turn % 4 {
                0 => leader_of(&members),
                2 => pick(&mut self.random, &Vec::from_iter(voters_of(&members))),
                _ => pick(&mut self.random, &Vec::from_iter(self.cluster.healthy())),
            };
            let chosen =
                (0..).zip(["by=crash", "by=hang", "by=fill", "by=no-dial"]).find(|(_, name)| act.has(name));
            let verb = match chosen.map_or((first_kind + turn) % 3, |(kind, _)| kind) {
                0 => self.random.pick([Verb::Kill, Verb::PowerFail]),
                1 => Verb::Hang,
                2 => Verb::Fill,
                _ => Verb::NoDial,
            };
            let name = format!("failure {} of {failures}, {} {victim}", turn + 1, verb.name());
            let repair = self.fail_until_healed(verb, victim, &groups, &members).await;
            let repair =
                repair.map_err(|Violation(promise, why)| Violation(promise, format!("{name}: {why}")))?;
            count("permanent failures healed", 1);
            if groups.contains(&MANY) {
                report_progress(&format!("{name}: {repair}"));
            }
            // A sick node runs during the next repair too, where it is the emptiest target. After that it would only cost CPU time.
            previous.replace(victim).into_iter().for_each(|machine| self.cluster.discard_process(machine));
        }
        previous.into_iter().for_each(|machine| self.cluster.discard_process(machine));
        Ok(())
    }

    /// One follower of an automatic group gets no further, while its node responds and has a good disk.
    pub(crate) async fn stand_still(&mut self, group: GroupId, panics: bool) -> Verdict {
        self.calm().await?;
        let (catalog_leader, nodes) = (leader_of(&self.catalog_members().await?), self.cluster.ids().len());
        let can_move = |it: &Placement| it.copies.is_some_and(|copies| (COPIES_MIN..nodes).contains(&copies));
        let Some(Placement { voters, preferred: Some(leader), .. }) =
            settled_groups().remove(&group).filter(can_move)
        else {
            return Ok(());
        };
        let victim = voters.into_iter().rfind(|it| ![leader, catalog_leader].contains(it)).unwrap_or(0);
        self.unsettle();
        if panics {
            self.poison(victim, group);
        } else {
            self.fault(Verb::DropLarge, leader, victim);
        }
        let write = async || {
            answer(self.cluster.clients.write(leader, group, Load::Passing("s".repeat(VALUE_BYTES)), false))
                .await
        };
        let view = self.explained(group, until(Promise::Serves, write).await).await?;
        let healed = within(self.balance.absence + REPAIR_MAX, Promise::Heals, async || {
            self.has_copies(leader, view).await
        });
        self.explained(group, healed.await).await?;
        count("groups healed beside a replica that stands still", 1);
        self.check_busily().await
    }

    /// Lets the fleet place each group, with enough copies for a failure. Returns the most copies of a group.
    async fn make_automatic(&mut self) -> Result<usize, Violation> {
        self.calm().await?;
        for (group, _) in settled_groups().into_iter().filter(|(_, it)| it.copies < Some(COPIES_MIN)) {
            let at = self.operator();
            self.balance.is_disturbed = true;
            self.complete(Promise::Moves, at, group, Change::Place(Placement::copies(COPIES_MIN))).await?;
        }
        self.calm().await?;
        Ok(settled_groups().values().filter_map(|it| it.copies).fold(COPIES_MIN, usize::max))
    }

    /// All groups get a command at the failure, and those of the victim get more until the repair ends. Returns a summary.
    async fn fail_until_healed(
        &mut self,
        verb: Verb,
        victim: Machine,
        groups: &[GroupId],
        before: &Members,
    ) -> Result<String, Violation> {
        let layout = self.layout().await?;
        let hit = Vec::from_iter(layout.automatic().filter(|it| it.nodes.contains(&victim)).map(|it| it.id));
        self.fault(verb, victim, 0);
        record::with(|record| record.failed.insert(victim));
        let (failed, mut slowest, mut round) = (Instant::now(), Duration::ZERO, 0);
        loop {
            let begun = Instant::now();
            let views = self.write_to(if round == 0 { groups } else { &hit }, round).await?;
            (slowest, round) = (slowest.max(begun.elapsed()), round + 1);
            sleep_until(begun + WRITE_INTERVAL).await;
            let time = failed.elapsed();
            match self.has_full_strength(before, &views).await {
                Ok(()) => {
                    return Ok(format!(
                        "{} groups healed in {time:.1?}, slowest command {slowest:.1?}",
                        hit.len()
                    ));
                }
                Err(why) if time > self.balance.absence + REPAIR_MAX => {
                    return broken(Promise::Heals, format!("after {time:?}, {why}"));
                }
                Err(_) => {}
            }
        }
    }

    /// Writes to these groups at once, through all healthy nodes. Every second command needs the time, and so the catalog.
    async fn write_to(&self, groups: &[GroupId], round: u64) -> Result<Vec<View>, Violation> {
        let write = async |(number, (&group, &node)): (u64, (&GroupId, &Machine))| {
            let load = if number.is_multiple_of(2) { Load::Timed } else { Load::None };
            let attempt = async || {
                let written = answer(self.cluster.clients.write(node, group, load.clone(), false)).await;
                written.map_err(|error| format!("for the load {load:?}, node {node} gets: {error}"))
            };
            until(Promise::Serves, attempt).await.map_err(|violation| (group, violation))
        };
        let healthy = self.cluster.healthy();
        match try_join_all((round..).zip(groups.iter().zip(healthy.iter().cycle())).map(write)).await {
            Ok(views) => Ok(views),
            Err((group, violation)) => self.explained(group, Err(violation)).await,
        }
    }

    /// Only healthy nodes have replicas and vote in the catalog, and the replicas have these states or later ones.
    async fn has_full_strength(&self, before: &Members, views: &[View]) -> Result<(), String> {
        let (healthy, members) = (self.cluster.healthy(), self.catalog_members().await.map_err(|it| it.1)?);
        let (voters, wanted) = (voters_of(&members), voters_of(before).len().min(healthy.len()));
        unless(members.members.len() == before.members.len(), || {
            format!("a member is removed: {members:?}")
        })?;
        unless(!members.joint && voters.len() == wanted && voters.is_subset(&healthy), || {
            format!("the catalog has the voters {voters:?}, instead of {wanted} of {healthy:?}")
        })?;
        for group in self.layout().await.map_err(|it| it.1)?.automatic() {
            unless(group.nodes.is_subset(&healthy), || format!("a failed node has a replica of {group:?}"))?;
        }
        try_join_all(views.iter().map(|view| self.has_copies(self.observer(), *view))).await.map(drop)
    }

    /// In the catalog of this node, the group has all its copies. Each of them has this state or a later one.
    async fn has_copies(&self, at: Machine, view: View) -> Result<(), String> {
        let list = self.cluster.clients.call(at, move |fleet| async move {
            fleet.list_groups(view.group.., 1).pop().ok_or("the group is not listed")
        });
        let group = answer(list).await?;
        let nodes = BTreeSet::from_iter(group.nodes.iter().copied().map(machine_of));
        unless(Some(nodes.len()) >= group.placement.copies, || format!("a copy is missing: {group:?}"))?;
        for node in nodes {
            let seen = answer(self.cluster.clients.read(node, view.group, Read::Stale)).await;
            unless(seen.as_ref().is_ok_and(|seen| seen.length >= view.length), || {
                format!("node {node} has {seen:?} instead of {view:?}")
            })?;
        }
        Ok(())
    }

    /// The state machine of a group panics on this node, until that restarts.
    pub(crate) fn poison(&mut self, node: Machine, group: GroupId) {
        self.balance.is_disturbed = true;
        record::with(|record| record.poisoned.insert((node, group)));
    }
}
