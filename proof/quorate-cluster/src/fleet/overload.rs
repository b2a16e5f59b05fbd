//! Nodes that are short of CPU time.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use quorate_node::fleet::{GroupId, Placement};
use tokio::time::{Instant, sleep};

use crate::acts::Verb;
use crate::fleet::checks::{settled_groups, unless, until};
use crate::fleet::ledger::SLOW_TO_DROP;
use crate::fleet::model::Change;
use crate::fleet::play::{Play, pick};
use crate::fleet::program::{Machine, machine_of};
use crate::fleet::record::count;
use crate::promise::{Promise, Verdict, Violation, ensure};
use crate::simulation::events::note;

/// Maximum time of a failover without any cost: the survivors notice the loss, and some need a second election.
const FAILOVER_MAX: Duration = Duration::from_secs(4);
/// Steps of a replica for which each lost leader adds time to that. An election takes about a third of them on each survivor.
const STEPS_PER_ELECTION_MAX: u32 = 40;
/// Maximum elections for each lost leader, and further ones for the luck of small numbers. The CPU becomes short at the moment of the
/// loss, before the drivers have adapted. So both survivors may campaign in all groups at once, and some must repeat that.
const ELECTIONS_PER_LEADER_MAX: u64 = 3;
const ELECTIONS_EXTRA_MAX: u64 = 20;
/// Interval at which the leaders are counted.
const COUNT_INTERVAL: Duration = Duration::from_millis(250);

/// The leader and the term of each group.
type Leaders = BTreeMap<GroupId, (Machine, u64)>;

impl Play<'_> {
    /// Creates a crowd on three machines, and lets one of them die while each step of a replica takes `step_time`.
    ///
    /// All groups of the crowd lead again in a time that is linear in the work, and no surviving leader is deposed.
    pub(crate) async fn failover(&mut self, size: u64, victim: Machine, step_time: Duration) -> Verdict {
        let Some(&[first, second, ..]) = self.others(victim).as_deref() else { return Ok(()) };
        self.calm().await?;
        self.is_busy.set(false);
        self.crowd(size, Placement::voters([victim, first, second])).await;
        self.drain().await?;
        self.rested().await?;
        // A group without a quorum campaigns without end. Learners and preferred leaders do not matter.
        let (groups, needy): (BTreeMap<_, _>, BTreeMap<_, _>) = settled_groups()
            .into_iter()
            .partition(|(_, placed)| placed.voters.len() > 2 || !placed.voters.contains(&victim));
        let before = self.leaders(&groups, victim).await?;
        let lost = before.values().filter(|(leader, _)| *leader == victim).count() as u32;
        let time_max = FAILOVER_MAX + step_time * STEPS_PER_ELECTION_MAX * lost;
        let (elections_before, _) = self.elections_and_leaders(victim).await;

        for machine in self.cluster.ids() {
            self.cluster.inflict(Verb::Throttle, machine, step_time.as_micros() as u64);
        }
        let (end, begun) = (self.random.pick([Verb::Kill, Verb::PowerFail]), Instant::now());
        self.fault(end, victim, 0);
        let elections = loop {
            sleep(COUNT_INTERVAL).await;
            let (elections, leading) = self.elections_and_leaders(victim).await;
            let elections = elections.saturating_sub(elections_before);
            let state = format!(
                "{leading} of {} groups lead after {elections} elections for {lost} lost leaders",
                groups.len()
            );
            note(&state);
            ensure(begun.elapsed() <= time_max, Promise::Elects, || format!("after {time_max:?}, {state}"))?;
            if leading >= groups.len() {
                break elections;
            }
        };
        let futile = needy.len() as u64 * 2 * (begun.elapsed().as_secs() + 1);
        let elections_max = u64::from(lost) * ELECTIONS_PER_LEADER_MAX + ELECTIONS_EXTRA_MAX + futile;
        ensure(elections <= elections_max, Promise::Elects, || {
            format!("{lost} lost leaders cause {elections} elections")
        })?;
        count("leaders lost under overload", lost.into());
        count("elections under overload", elections);

        self.fault(Verb::Fix, 0, 0);
        let after = self.leaders(&groups, victim).await?;
        let deposed = before.iter().filter(|(group, old)| old.0 != victim && after.get(group) != Some(old));
        let deposed = Vec::from_iter(deposed.map(|(group, _)| *group));
        ensure(deposed.is_empty(), Promise::Elects, || {
            format!(
                "{} surviving leaders are deposed, such as that of group {:?}",
                deposed.len(),
                deposed.first()
            )
        })?;
        self.fault(Verb::Heal, 0, 0);
        Ok(())
    }

    /// Removes a group whose states take seconds to drop. The other groups stay prompt.
    pub(crate) async fn drop_slowly(&mut self, group: GroupId) -> Verdict {
        self.calm().await?;
        let at = pick(&mut self.random, &self.cluster.ids());
        SLOW_TO_DROP.set(Some(group));
        count("states that were slow to drop", settled_groups().contains_key(&group).into());
        drop(self.cluster.clients.change(at, group, Change::Remove));
        for _ in 0..5 {
            sleep(Duration::from_millis(50)).await;
            self.prompt().await?;
        }
        SLOW_TO_DROP.set(None);
        self.unsettle();
        Ok(())
    }

    /// Asks a voter of each group other than `victim`, until it knows a leader.
    async fn leaders(
        &self,
        groups: &BTreeMap<GroupId, Placement>,
        victim: Machine,
    ) -> Result<Leaders, Violation> {
        let leader = async |(group, placement): (&GroupId, &Placement)| {
            let voter = placement.voters.iter().copied().find(|voter| *voter != victim).unwrap_or(victim);
            let attempt = async || {
                let status = self.group_status(voter, *group).await?;
                let leader = status.leader.map(machine_of);
                let is_preferred = placement.preferred.is_none_or(|it| it == victim || leader == Some(it));
                unless(is_preferred, || format!("group {group} is led by {leader:?}"))?;
                leader
                    .map(|leader| (*group, (leader, status.term)))
                    .ok_or(format!("group {group} has no leader"))
            };
            until(Promise::Elects, attempt).await
        };
        join_all(groups.iter().map(leader)).await.into_iter().collect()
    }

    /// The elections that all machines but `victim` have started, and the groups that they lead with a quorum.
    async fn elections_and_leaders(&self, victim: Machine) -> (u64, usize) {
        let survivors = self.cluster.ids().into_iter().filter(|machine| *machine != victim);
        let statuses = join_all(survivors.map(|machine| self.status(machine))).await;
        statuses.into_iter().flatten().fold((0, 0), |(elections, leading), status| {
            (elections + status.counters.elections, leading + status.leading - status.leading_without_quorum)
        })
    }
}
