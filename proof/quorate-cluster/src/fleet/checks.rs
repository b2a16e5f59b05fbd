//! The promises that need time: groups serve, end their moves, free their disks and rest.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{Display, Write as _};
use std::time::Duration;

use futures_util::future::join_all;
use quorate_host::fs;
use quorate_node::fleet::{FleetStatus, GroupError, GroupId, GroupStatus, Placement};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::acts::Verb;
use crate::divergence::application::{deployment, release_of};
use crate::fleet::clients::{Call, Read};
use crate::fleet::ledger::Load;
use crate::fleet::model::{Change, View};
use crate::fleet::on_disk::is_on_disk;
use crate::fleet::play::{CROWD, Play, pick};
use crate::fleet::program::{DATA, Machine, id_of, machine_of, renamed};
use crate::fleet::record::{self, count};
use crate::promise::{Promise, Verdict, Violation, ensure};

/// Maximum time until something holds: 15 election timeouts.
const TIMEOUT: Duration = Duration::from_secs(15);
/// Time for which a leader leads before it hands over to the preferred voter. It doubles with each handover, up to six times.
const HANDOVER_DELAY: Duration = Duration::from_secs(4);
/// Maximum time of a call in a calm cluster. An election, or a second attempt after a timeout, takes longer.
const PROMPT: Duration = Duration::from_millis(400);
/// Time after a fault in which a connection may still be missing: an attempt that met the fault runs into its timeout of 2 s.
pub(crate) const CONNECT_MAX: Duration = Duration::from_millis(2500);
/// The same after a power failure. A machine that has accepted a connection and loses its power before it answers the handshake sends
/// no reset, and the dialer sends nothing more that would cause one. So that attempt runs into the handshake timeout of 5 s, and all
/// requests on its lane wait for it. After any other fault, the handshake continues or its connection is closed.
const HANDSHAKE_MAX: Duration = Duration::from_millis(5500);
/// Time for which idle groups are watched. It exceeds each election timeout and lease.
const IDLE: Duration = Duration::from_millis(1200);
/// Maximum messages that an idle node sends to another one in that time: 13 coalesced heartbeats, and 13 responses.
const IDLE_MESSAGES_MAX: u64 = 26;
/// Number of groups of a crowd that get all checks.
pub(crate) const SAMPLE: u64 = 40;

pub(crate) type Catalog = BTreeMap<GroupId, Placement>;

/// Repeats an attempt until it succeeds. The promise is broken if that takes too long.
pub(crate) async fn until<T>(
    promise: Promise,
    attempt: impl AsyncFnMut() -> Result<T, String>,
) -> Result<T, Violation> {
    within(TIMEOUT, promise, attempt).await
}

pub(crate) async fn within<T>(
    time: Duration,
    promise: Promise,
    mut attempt: impl AsyncFnMut() -> Result<T, String>,
) -> Result<T, Violation> {
    let end = Instant::now() + time;
    loop {
        match attempt().await {
            Ok(result) => return Ok(result),
            Err(why) if Instant::now() >= end => {
                return Err(Violation(promise, format!("after {time:?}, {why}")));
            }
            Err(_) => sleep(Duration::from_millis(100)).await,
        }
    }
}

pub(crate) async fn answer<T, E: Display>(call: Call<Result<T, E>>) -> Result<T, String> {
    match timeout(TIMEOUT, call).await {
        Ok(Ok(result)) => result.map_err(|error| error.to_string()),
        Ok(Err(_)) => Err("the node is down".to_owned()),
        Err(_) => Err("a call does not end".to_owned()),
    }
}

pub(crate) fn unless(holds: bool, why: impl FnOnce() -> String) -> Result<(), String> {
    if holds { Ok(()) } else { Err(why()) }
}

impl Play<'_> {
    /// While the faults last, each group with a fit majority accepts a command. It ends its move if all its new nodes are healthy.
    pub(crate) async fn serve(&mut self, within_ms: u64) -> Verdict {
        let (healthy, callers) = (self.cluster.healthy(), self.cluster.callers());
        // Without the catalog, a node may not know its replicas. Half-broken links have the longer limits of `progress`.
        let applies = self.has_catalog().await && !record::faults(|faults| faults.is_half_broken());
        let mut probes = Vec::new();
        for (group, placements, moves) in certain_groups().into_iter().filter(|_| applies) {
            let votes = |placed: &Placement| self.dead.is_some_and(|dead| placed.voters.contains(&dead));
            let reachable = moves.iter().filter(|target| !votes(target) || placements.iter().any(votes));
            let is_healthy = |node: &Machine| healthy.contains(node) && !is_poisoned(*node, group);
            let is_new = record::model(|model| model.group(group).is_new);
            let has_replica = |node: &Machine| is_healthy(node) && (!is_new || callers.contains(node));
            let has_majority = |placed: &Placement| {
                placed.voters.iter().copied().filter(has_replica).count() * 2 > placed.voters.len()
            };
            let node =
                pick(&mut self.random, &callers.iter().copied().filter(is_healthy).collect::<Vec<_>>());
            if node != 0 && placements.iter().chain(reachable).all(has_majority) {
                let target = moves.last().filter(|last| last.nodes().all(|at| is_healthy(&at)));
                // A node that reaches only some of the others may go on leading the group or the catalog. A move needs both leaders.
                let mut nodes = placements.iter().chain(&moves).flat_map(Placement::nodes);
                let can_move = callers.len() == healthy.len() || nodes.all(|node| callers.contains(&node));
                probes.push((node, group, target.filter(|_| can_move).cloned()));
            }
        }
        let is_faulty = healthy.len() < self.cluster.ids().len();
        count("groups that served during a fault", if is_faulty { probes.len() as u64 } else { 0 });
        let probe = async |(node, group, target): (Machine, GroupId, Option<Placement>)| {
            let begun = Instant::now();
            self.write(node, group).await?;
            let time = begun.elapsed();
            let is_in_time = within_ms == 0 || time <= Duration::from_millis(within_ms);
            ensure(is_in_time, Promise::Prompt, || format!("group {group} serves only after {time:?}"))?;
            let Some(target) = target else { return Ok(()) };
            count("moves that ended during a fault", is_faulty.into());
            self.complete(Promise::Moves, node, group, Change::Place(target)).await
        };
        join_all(probes.into_iter().map(probe)).await.into_iter().collect()
    }

    /// In a calm cluster, each healthy group reads and writes at once: after a pause, and beside unhealthy groups.
    pub(crate) async fn prompt(&mut self) -> Verdict {
        let (nodes, mut probes) = (self.cluster.ids(), Vec::new());
        for (group, placements, _) in certain_groups().into_iter().filter(|_| self.is_calm) {
            if group < CROWD + SAMPLE
                && !self.bloated.contains(&group)
                && !nodes.iter().any(|node| is_poisoned(*node, group))
            {
                let replicas: Vec<_> = placements.iter().flat_map(Placement::nodes).collect();
                probes.push((group, pick(&mut self.random, &replicas), pick(&mut self.random, &nodes)));
            }
        }
        let clients = &self.cluster.clients;
        let probe = async |(group, reader, writer)| {
            let begun = Instant::now();
            let leased = answer(clients.read(reader, group, Read::Lease)).await;
            let read = leased.and(answer(clients.read(reader, group, Read::Quorum)).await);
            let written = answer(clients.write(writer, group, Load::None, false)).await;
            let verdict = ensure(
                read.is_ok() && written.is_ok() && begun.elapsed() <= PROMPT,
                Promise::Prompt,
                || {
                    format!(
                        "group {group} takes {:?} for {read:?} on node {reader} and {written:?} on node {writer}",
                        begun.elapsed()
                    )
                },
            );
            self.explained(group, verdict).await
        };
        join_all(probes.into_iter().map(probe)).await.into_iter().collect()
    }

    /// Ends all faults, and checks everything.
    pub(crate) async fn check(&mut self) -> Verdict {
        let was_calm = self.is_undisturbed();
        self.is_busy.set(false);
        self.fault(Verb::Heal, 0, 0);
        self.complete_skips().await?;
        let connected = Instant::now() + if was_calm { Duration::ZERO } else { CONNECT_MAX };
        let connected = self
            .cluster
            .last_power_failure()
            .map_or(connected, |failed| connected.max(failed + HANDSHAKE_MAX));
        self.drain().await?;
        for backup in std::mem::take(&mut self.backups) {
            self.restore(backup, was_calm).await?;
        }
        self.complete_import().await?;
        self.rebalance().await?;
        let (nodes, mut catalog) = (self.cluster.ids(), self.catalog().await?);
        let known: BTreeSet<_> =
            record::model(|model| model.groups.keys().chain(catalog.keys()).copied().collect());
        known.iter().try_for_each(|group| record::model(|model| model.listed(*group, catalog.get(group))))?;
        // Before any command, which would wake a group that has missed something.
        let is_whole = |group| {
            record::model(|model| model.group(group).open_removals + model.group(group).open_copies == 0)
        };
        let whole = catalog.iter().filter(|(group, _)| is_whole(**group));
        join_all(whole.map(|(group, placement)| self.placed(*group, placement, None)))
            .await
            .into_iter()
            .collect::<Verdict>()?;
        let callers: Vec<_> = catalog.keys().map(|group| (pick(&mut self.random, &nodes), *group)).collect();
        let mut views = BTreeMap::new();
        for revived in join_all(callers.into_iter().map(|(node, group)| self.revive(node, group))).await {
            views.extend(revived?.map(|view| (view.group, view)));
        }
        catalog.retain(|group, _| views.contains_key(group));
        self.bloated.clear();
        let placed = views
            .values()
            .zip(catalog.values())
            .map(|(view, placement)| self.placed(view.group, placement, Some(*view)));
        join_all(placed).await.into_iter().collect::<Verdict>()?;
        self.tickets_end(&catalog).await?;
        self.check_version().await?;
        self.verified(&catalog).await?;
        self.freed(&catalog).await?;
        self.rested().await?;
        self.check_engines(&catalog).await?;
        self.drain().await?;
        for group in known {
            let found = catalog.remove(&group).zip(views.remove(&group));
            record::model(|model| model.settled(group, found))?;
        }
        record::model(|model| (model.vacated, model.voters_max) = Default::default());
        sleep_until(connected).await;
        (self.is_calm, self.is_settled) = (true, true);
        self.prompt().await
    }

    /// Checks everything, and lets busy clients continue afterwards.
    pub(crate) async fn check_busily(&mut self) -> Verdict {
        let was_busy = self.is_busy.get();
        self.check().await?;
        self.is_busy.set(was_busy);
        Ok(())
    }

    /// Checks everything, unless no group has changed since the last check. Then the faults last.
    pub(crate) async fn settle(&mut self) -> Verdict {
        if self.is_settled { Ok(()) } else { self.check_busily().await }
    }

    /// Checks everything, unless nothing has happened since the last check.
    pub(crate) async fn calm(&mut self) -> Verdict {
        if self.is_undisturbed() && self.bloated.is_empty() { Ok(()) } else { self.check_busily().await }
    }

    pub(crate) fn is_undisturbed(&self) -> bool {
        self.is_calm && record::with(|record| record.poisoned.is_empty())
    }

    /// Repeats a change until it is acknowledged, or until the group is gone if that is its aim.
    pub(crate) async fn complete(
        &self,
        promise: Promise,
        node: Machine,
        group: GroupId,
        change: Change,
    ) -> Verdict {
        let removes = matches!(change, Change::Remove | Change::Abandon);
        let attempt =
            async || match timeout(TIMEOUT, self.cluster.clients.change(node, group, change.clone())).await {
                Ok(Ok(Ok(()))) => Ok(()),
                Ok(Ok(Err(GroupError::NotFound { .. }))) if removes => Ok(()),
                failed => Err(format!("{change:?} on node {node} gives {failed:?}")),
            };
        self.explained(group, within(TIMEOUT + self.backlog.time(), promise, attempt).await).await
    }

    pub(crate) async fn status(&self, node: Machine) -> Result<FleetStatus, String> {
        answer(self.cluster.clients.call(node, |fleet| async move { fleet.status().await })).await
    }

    pub(crate) async fn drain(&self) -> Verdict {
        let in_flight = || self.cluster.clients.in_flight();
        until(Promise::Runs, async || {
            unless(in_flight() == 0, || format!("{} calls have not ended", in_flight()))
        })
        .await
    }

    /// Reads the catalog on each node, so that all have caught up. It must come to name only the nodes that run.
    async fn catalog(&self) -> Result<Catalog, Violation> {
        let (nodes, mut catalog) = (self.cluster.ids(), Catalog::new());
        for node in &nodes {
            self.until_member(*node).await?;
        }
        for node in &nodes {
            let attempt = async || {
                let fetch =
                    self.cluster.clients.call(*node, |fleet| async move { fleet.fetch_groups().await });
                let (groups, ids) = (answer(fetch).await?, Vec::from_iter(nodes.iter().copied().map(id_of)));
                match groups.iter().find(|(_, placement)| !placement.nodes().all(|id| ids.contains(&id))) {
                    Some((group, placed)) => {
                        Err(format!("group {group} has {placed:?}, and the nodes are {ids:?}"))
                    }
                    None => Ok(groups
                        .iter()
                        .map(|(group, placed)| (*group, renamed(placed, machine_of)))
                        .collect()),
                }
            };
            catalog = until(Promise::Copies, attempt).await?;
        }
        Ok(catalog)
    }

    /// Writes to a group. Completes a removal that was interrupted, and abandons a copy whose first state is lost: `None` then.
    async fn revive(&self, node: Machine, group: GroupId) -> Result<Option<View>, Violation> {
        let (removals, copies) =
            record::model(|model| (model.group(group).open_removals, model.group(group).open_copies));
        let (clients, begun) = (&self.cluster.clients, Instant::now());
        let attempt = async || {
            let way_out = match clients.write(node, group, self.load(group), false).await {
                Ok(Ok(view)) => return Ok(Some(view)),
                Ok(Err(GroupError::NotFound { .. })) if removals > 0 => Change::Remove,
                Ok(Err(_)) if copies > 0 && begun.elapsed() > TIMEOUT / 3 => Change::Abandon,
                failed => return Err(format!("node {node} gets {failed:?}")),
            };
            count("interrupted changes that an operator completed", 1);
            match clients.change(node, group, way_out).await {
                Ok(Ok(()) | Err(GroupError::NotFound { .. })) => Ok(None),
                failed => Err(format!("node {node} cannot remove it: {failed:?}")),
            }
        };
        let view = self.explained(group, until(Promise::Serves, attempt).await).await?;
        if view.is_some() && self.bloated.contains(&group) {
            let write = || clients.write(node, group, Load::None, false);
            self.explained(group, until(Promise::Serves, async || answer(write()).await).await).await?;
        }
        Ok(view)
    }

    /// A group ends its move by itself. Its preferred voter leads, and all replicas have all commands.
    async fn placed(&self, group: GroupId, placement: &Placement, written: Option<View>) -> Verdict {
        let (nodes, placement) = (placement.nodes(), renamed(placement, id_of));
        for node in nodes {
            let has_moved = async || {
                let status = self.group_status(node, group).await?;
                let is_placed = status.voters == placement.voters && status.learners == placement.learners;
                let has_moved = status.leader.is_some() && is_placed && !status.is_moving;
                unless(has_moved, || format!("node {node} has not reached {placement:?}")).map(|()| status)
            };
            let status = self.explained(group, until(Promise::Moves, has_moved).await).await?;
            if placement.preferred.is_some_and(|preferred| status.leader != Some(preferred)) {
                let is_preferred = async || {
                    let leader = self.group_status(node, group).await?.leader;
                    unless(leader == placement.preferred, || {
                        format!("the preferred voter of {placement:?} does not lead")
                    })
                };
                // Between two handovers of one replica, it has won another term.
                let time = TIMEOUT.max(HANDOVER_DELAY * (1 << (status.term / 2).min(6)) + HANDOVER_DELAY);
                self.explained(group, within(time, Promise::Moves, is_preferred).await).await?;
            }
            let has_all = async || {
                let seen = answer(self.cluster.clients.read(node, group, Read::Stale)).await?;
                let view = written.unwrap_or(seen);
                let wanted = View { length: record::model(|model| model.length(view)), ..view };
                unless(seen == wanted, || format!("node {node} has {seen:?} instead of {wanted:?}"))
            };
            self.explained(group, until(Promise::Agree, has_all).await).await?;
        }
        Ok(())
    }

    /// No node has found a divergence, and a verification confirms the replicas of some groups.
    async fn verified(&self, catalog: &Catalog) -> Verdict {
        let groups = catalog.iter().filter(|_| !deployment(|all| all.is_blurred));
        for (node, (&group, placed)) in self.cluster.ids().into_iter().zip(groups.cycle()) {
            let is_mixed =
                BTreeSet::from_iter(placed.nodes().map(|at| (release_of(at), is_on_disk(at)))).len() > 1;
            let agrees = async || {
                let verify = self.cluster.clients.call(node, move |fleet| async move {
                    let known = fleet.node().divergences();
                    fleet.verify(group).await.map(|verification| (known, verification))
                });
                let (known, found) = answer(verify).await?;
                let first = known.iter().chain(found.divergences()).next().cloned();
                unless(first.is_some() || is_mixed || found.all_agree(), || {
                    format!("group {group} has {found:?}")
                })
                .map(|()| first)
            };
            let divergence = until(Promise::Agree, agrees).await?;
            ensure(divergence.is_none(), Promise::Agree, || format!("{divergence:?}"))?;
            count("verifications", 1);
        }
        Ok(())
    }

    /// Each node has only the replicas that are placed on it, and a log of about its limit.
    async fn freed(&self, catalog: &Catalog) -> Verdict {
        for node in self.cluster.ids() {
            let placed =
                catalog.values().filter(|placement| placement.nodes().any(|each| each == node)).count();
            let has_no_more = async || {
                let status = self.status(node).await?;
                let files = self.cluster.machine(node).with(|| fs::list(format!("{DATA}/groups")));
                let files = files
                    .map_err(|error| format!("the snapshots of node {node} cannot be listed: {error}"))?;
                let files = files.iter().filter(|file| file.name().starts_with("group-")).count();
                // The label, the vote and the last purged entry of each replica stay in the log.
                let is_small = status.log_bytes <= self.cluster.log_bytes_max(node) + 256 * placed as u64;
                unless(status.replicas == placed && files <= placed && is_small, || {
                    format!("node {node} has {files} snapshots for {placed} replicas: {status:?}")
                })
            };
            until(Promise::Frees, has_no_more).await?;
        }
        Ok(())
    }

    /// Idle groups are healthy, and send nothing of their own.
    pub(crate) async fn rested(&self) -> Verdict {
        let nodes = self.cluster.ids();
        let statuses = async || {
            let mut statuses = Vec::new();
            for node in &nodes {
                let status = self.status(*node).await?;
                let rests = status.resting == status.replicas && status.ill_count + status.moving == 0;
                unless(rests, || format!("node {node} does not rest: {status:?}"))?;
                statuses.push(status);
            }
            Ok::<_, String>(statuses)
        };
        let is_silent = async || {
            let before = statuses().await?;
            sleep(IDLE).await;
            let after = statuses().await?;
            for (old, new) in before.iter().zip(&after).map(|(old, new)| (old.counters, new.counters)) {
                let messages_max = old.messages_sent + IDLE_MESSAGES_MAX * (nodes.len() as u64 - 1);
                let is_same = (old.heartbeats, old.elections) == (new.heartbeats, new.elections);
                unless(is_same && new.messages_sent <= messages_max, || {
                    format!("idle groups go from {old:?} to {new:?}")
                })?;
            }
            Ok(after)
        };
        for status in until(Promise::Rests, is_silent).await? {
            record::most("snapshots built", status.counters.snapshots_built);
            record::most("snapshots installed", status.counters.snapshots_installed);
        }
        Ok(())
    }

    pub(crate) async fn write(&self, node: Machine, group: GroupId) -> Result<View, Violation> {
        let write = || self.cluster.clients.write(node, group, self.load(group), group < CROWD + SAMPLE);
        let attempt = async || answer(write()).await.map_err(|error| format!("node {node} gets: {error}"));
        self.explained(group, within(TIMEOUT + self.backlog.time(), Promise::Serves, attempt).await).await
    }

    /// The load of a command that the group must accept.
    fn load(&self, group: GroupId) -> Load {
        if self.bloated.contains(&group) { Load::Trim } else { Load::None }
    }

    pub(crate) async fn group_status(&self, node: Machine, group: GroupId) -> Result<GroupStatus, String> {
        answer(self.cluster.clients.call(node, move |fleet| async move { fleet.group(group).status().await }))
            .await
    }

    /// Adds what each node says about the group to a violation.
    pub(crate) async fn explained<T>(
        &self,
        group: GroupId,
        result: Result<T, Violation>,
    ) -> Result<T, Violation> {
        let Err(Violation(promise, what)) = result else { return result };
        let mut what = format!("group {group}: {what}");
        for node in self.cluster.ids() {
            let status = timeout(PROMPT, self.group_status(node, group)).await;
            let _ = write!(
                what,
                "\n  node {node}: {:?}",
                status.unwrap_or_else(|_| Err("no response".to_owned()))
            );
        }
        Err(Violation(promise, what))
    }
}

/// The groups that exist for certain, with their placements and moves.
fn certain_groups() -> Vec<(GroupId, Vec<Placement>, Vec<Placement>)> {
    record::model(|model| {
        let may_move = |placed: &Placement| {
            placed.copies.is_some() || placed.nodes().any(|node| model.vacated.contains(&node))
        };
        let there = model.groups.iter().filter(|(_, group)| {
            let is_there = group.there_since.is_some() && group.queued_removals == 0;
            is_there && !group.placements.iter().chain(&group.moves).any(may_move)
        });
        there.map(|(id, group)| (*id, group.placements.clone(), group.moves.clone())).collect()
    })
}

/// The groups that exist for certain, each with the placement that it was last seen to reach.
pub(crate) fn settled_groups() -> Catalog {
    record::model(|model| {
        let there = model.groups.iter().filter(|(_, group)| group.there_since.is_some());
        there.filter_map(|(id, group)| Some((*id, group.placements.first()?.clone()))).collect()
    })
}

fn is_poisoned(node: Machine, group: GroupId) -> bool {
    record::with(|record| record.poisoned.contains(&(node, group)) || record.skips.open.contains(&group))
}
