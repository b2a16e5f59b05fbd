//! The acts [`progress`](crate::progress) and `flicker` for each group of a fleet.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::future::{join_all, try_join_all};
use quorate_node::fleet::{GroupId, GroupStatus, Placement};
use tokio::time::{Instant, sleep, sleep_until};

use crate::acts::Verb;
use crate::faults::{Faults, LookupFault};
use crate::fleet::checks::{answer, settled_groups, unless, within};
use crate::fleet::ledger::Load;
use crate::fleet::play::Play;
use crate::fleet::program::{Machine, machine_of, renamed};
use crate::fleet::record::{self, count};
use crate::progress::{
    COMMIT_TIMEOUTS, EXPLAIN_TIMEOUTS, FLICKER_TIMEOUTS, PREFERRED_TIMEOUTS, STAY_TIMEOUTS, STREAK,
    VALUE_BYTES, in_working_quorum,
};
use crate::promise::{Promise, Verdict, Violation, ensure};

/// The default maximum election timeout.
const ELECTION_MAX: Duration = Duration::from_secs(1);

impl Play<'_> {
    /// Needs the placements of the last check, so it does nothing if groups have changed since.
    pub(crate) async fn progress(&self) -> Verdict {
        if !self.is_predictable().await {
            return Ok(());
        }
        let judge =
            async |(group, placed)| self.explained(group, self.progress_of(group, &placed).await).await;
        try_join_all(settled_groups().into_iter().map(judge)).await.map(drop)
    }

    /// Isolates a node and mends its links in turn, while the other faults last. The others must not stall beyond the promise.
    pub(crate) async fn flicker(&mut self, victim: Machine, period: Duration) -> Verdict {
        if !self.is_predictable().await {
            return Ok(());
        }
        let lasting = record::faults(|faults| faults.clone());
        self.fault(Verb::Isolate, victim, 0);
        let isolated = record::faults(|faults| faults.clone());

        let begun = Instant::now();
        let mut last_commits = BTreeMap::new();
        for (group, placed) in settled_groups().into_iter().filter(|(_, placed)| placed.copies.is_none()) {
            last_commits
                .extend(self.working_voters(&placed.voters).into_iter().map(|node| ((group, node), begun)));
        }

        while begun.elapsed() < ELECTION_MAX * FLICKER_TIMEOUTS {
            let is_isolated = (begun.elapsed().as_millis() / period.as_millis()).is_multiple_of(2);
            self.switch_faults(if is_isolated { &isolated } else { &lasting });

            let sent = Instant::now();
            let write = async |(&(group, node), last_commit): (&(GroupId, Machine), &mut Instant)| {
                let stall = sent - *last_commit;
                match self.write_large(node, group).await {
                    Ok(()) => *last_commit = Instant::now(),
                    Err(why) if stall > ELECTION_MAX * COMMIT_TIMEOUTS => {
                        let what = format!("node {victim} flickers, and after {stall:?} {why}");
                        return self.explained(group, Err(Violation(Promise::Commits, what))).await;
                    }
                    Err(_) => {}
                }
                Ok(())
            };
            try_join_all(last_commits.iter_mut().map(write)).await?;
            sleep(ELECTION_MAX / 2).await;
        }

        count("progress: voters that wrote beside a flickering node", last_commits.len() as u64);
        self.switch_faults(&lasting);
        Ok(())
    }

    fn switch_faults(&mut self, to: &Faults) {
        record::faults(|faults| faults.clone_from(to));
        self.cluster.impose();
    }

    async fn is_predictable(&self) -> bool {
        let has_stopped = record::with(|record| !record.poisoned.is_empty() || !record.skips.open.is_empty());
        self.is_settled && !has_stopped && self.bloated.is_empty() && self.catalog_works().await
    }

    async fn catalog_works(&self) -> bool {
        let nodes = BTreeSet::from_iter(self.cluster.ids());
        let all_vote = self.catalog_voters_min() == nodes.len();
        all_vote && !self.working_voters(&nodes).is_empty() || self.has_catalog().await
    }

    /// The voters with a sound state that are in a working quorum.
    fn working_voters(&self, voters: &BTreeSet<Machine>) -> BTreeSet<Machine> {
        let storing = Vec::from_iter(voters & &self.cluster.storing());
        let is_majority = |some: &[Machine]| some.len() * 2 > voters.len();
        let working = in_working_quorum(&storing, is_broken, is_majority);
        working.into_iter().filter(|node| self.cluster.can_answer(*node)).collect()
    }

    async fn progress_of(&self, group: GroupId, placed: &Placement) -> Verdict {
        let healthy = Vec::from_iter(&placed.voters & &self.cluster.healthy());
        let working = self.working_voters(&placed.voters);
        let term_to_keep = self.term_to_keep(group, placed, &working).await;
        let deadline = Instant::now() + ELECTION_MAX * COMMIT_TIMEOUTS;
        let commits = async || self.commits(group, placed, &working).await;
        if within(ELECTION_MAX * COMMIT_TIMEOUTS, Promise::Commits, commits).await? {
            count("progress: groups that committed", 1);
            if let Some(term) = term_to_keep {
                self.keeps_term(group, &working, term).await?;
            } else {
                sleep_until(deadline).await;
                self.leader_stays(group, placed, &working).await?;
            }
        } else if !healthy.is_empty() {
            let explains = async || self.commits_or_explains(group, &healthy, &placed.voters).await;
            within(ELECTION_MAX * EXPLAIN_TIMEOUTS, Promise::Explains, explains).await?;
        }
        Ok(())
    }

    /// The term of a group that must keep its leader, because the preferred voter has a slow disk. That voter would lose the election
    /// after each transfer. `None` if any other fault may cause elections.
    async fn term_to_keep(
        &self,
        group: GroupId,
        placed: &Placement,
        working: &BTreeSet<Machine>,
    ) -> Option<u64> {
        let sync_time = |node: &Machine| record::faults(|faults| faults.of(*node).sync_time);
        let preferred = placed.preferred.filter(|node| sync_time(node) >= ELECTION_MAX)?;
        let mut others = placed.voters.iter().filter(|node| **node != preferred);
        let is_only_fault = *working == placed.voters
            && placed.copies.is_none()
            && others.all(|node| sync_time(node) < ELECTION_MAX / 10)
            && record::faults(|faults| faults.lag.is_zero() && faults.bandwidth == 0);
        if !is_only_fault {
            return None;
        }

        let newest = self.newest_status(group, working).await?;
        (machine_of(newest.leader?) != preferred).then_some(newest.term)
    }

    async fn keeps_term(&self, group: GroupId, voters: &BTreeSet<Machine>, term: u64) -> Verdict {
        sleep(ELECTION_MAX * PREFERRED_TIMEOUTS).await;
        let now = self.newest_status(group, voters).await.map_or(term, |status| status.term);
        count("progress: groups beside a slow preferred voter", 1);
        ensure(now == term, Promise::HandsOver, || {
            format!("the preferred voter is slow, and the term goes from {term} to {now}")
        })
    }

    /// The balancer may move a group with an automatic placement, or its leader.
    async fn leader_stays(&self, group: GroupId, placed: &Placement, working: &BTreeSet<Machine>) -> Verdict {
        let Some(before) = self.newest_status(group, working).await.filter(|_| placed.copies.is_none())
        else {
            return Ok(());
        };
        sleep(ELECTION_MAX * STAY_TIMEOUTS).await;
        let Some(after) = self.newest_status(group, working).await else { return Ok(()) };

        count("progress: leaders that were observed under lasting faults", 1);
        let is_preferred = after.leader != before.leader && after.leader.map(machine_of) == placed.preferred;
        ensure(after.term == before.term || is_preferred, Promise::Stays, || {
            format!("under lasting faults, the term goes from {} to {}", before.term, after.term)
        })
    }

    async fn newest_status(&self, group: GroupId, voters: &BTreeSet<Machine>) -> Option<GroupStatus> {
        let statuses = join_all(voters.iter().map(|node| self.group_status(*node, group))).await;
        // A voter may know the term, and have no link to its leader.
        statuses.into_iter().flatten().max_by_key(|status| (status.term, status.leader.is_some()))
    }

    /// Writes through each voter of a working quorum. `false` if the promise does not cover this group.
    async fn commits(
        &self,
        group: GroupId,
        placed: &Placement,
        working: &BTreeSet<Machine>,
    ) -> Result<bool, String> {
        for node in working {
            let now = self.cluster.clients.call(*node, move |fleet| async move { fleet.placement(group) });
            if now.await.ok().flatten().is_some_and(|now| renamed(&now, machine_of).voters != placed.voters) {
                // The balancer has moved it, so it has other quorums.
                return Ok(false);
            }
        }
        for _ in 0..STREAK {
            let written = try_join_all(working.iter().map(|node| self.write_large(*node, group))).await;
            written.map_err(|why| format!("nodes {working:?} work, and {why}"))?;
        }
        Ok(!working.is_empty())
    }

    async fn commits_or_explains(
        &self,
        group: GroupId,
        healthy: &[Machine],
        voters: &BTreeSet<Machine>,
    ) -> Result<(), String> {
        if join_all(healthy.iter().map(|node| self.write_large(*node, group))).await.contains(&Ok(())) {
            return Ok(());
        }
        // A leader whose disk is full or hangs knows why, and `status` asks it. The word of a node that is cut off would not arrive.
        let asked = voters.iter().filter(|node| {
            healthy.iter().any(|other| *node == other || !self.cluster.is_cut(**node, *other))
        });
        let statuses = join_all(asked.map(|node| self.group_status(*node, group))).await;
        let explains = statuses.iter().flatten().any(|status| status.illness.is_some());
        count("progress: groups that explained a stall", explains.into());
        unless(explains, || "no write commits, and no voter reports a health problem".to_owned())
    }

    async fn write_large(&self, node: Machine, group: GroupId) -> Result<(), String> {
        // The segments here are tiny. Each large value would begin a new one, which takes four syncs.
        let is_slow = record::faults(|faults| faults.longest_sync()) > ELECTION_MAX / 2;
        let value = "p".repeat(if is_slow { 1 } else { VALUE_BYTES });
        let write = self.cluster.clients.write(node, group, Load::Passing(value), false);
        answer(write).await.map(drop).map_err(|error| format!("node {node} gets: {error}"))
    }
}

pub(super) fn is_broken(one: Machine, other: Machine) -> bool {
    record::faults(|faults| {
        faults.is_broken(one, other) || one != other && faults.partial.lookups == Some(LookupFault::Wrong)
    })
}
