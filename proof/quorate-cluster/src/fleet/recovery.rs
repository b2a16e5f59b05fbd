//! Losses after which groups have no quorum, and what their recovery must keep.

use std::collections::BTreeSet;
use std::io;
use std::pin::pin;
use std::time::Duration;

use futures_util::future::{Either, join_all, select};
use quorate_host::fs;
use quorate_node::fleet::{self, GroupId, Placement};
use quorate_node::recovery::Recovered;
use tokio::time::{Instant, sleep};

use crate::acts::{Verb, digits};
use crate::fleet::checks::{Catalog, answer, settled_groups, unless, until};
use crate::fleet::clients::{CHANGE_TIMEOUT, Call, Read};
use crate::fleet::ledger::{Ledger, Load};
use crate::fleet::model::{Change, View};
use crate::fleet::play::{Play, pick};
use crate::fleet::program::{DATA, Machine};
use crate::fleet::record::{self, count};
use crate::promise::{Promise, Verdict, Violation, ensure};

/// The file to which a recovery writes the states of the survivors.
const SURVIVORS: &str = "/survivors";
/// Time after which the survivors have stored all that was sent to them.
const IN_FLIGHT_MAX: Duration = Duration::from_millis(200);

/// A group that has no quorum without the lost machines.
pub(crate) struct Endangered {
    /// The least that it must keep.
    kept: View,
    /// Whether it has a replica on another machine.
    has_survivor: bool,
}

impl Play<'_> {
    /// A minority of the machines is lost, just after commands were acknowledged. They are removed by force. Then the groups without a
    /// quorum are recovered, and new nodes replace the lost ones in the others, in either order.
    pub(crate) async fn lose(&mut self, set: u64, replaces_first: bool) -> Verdict {
        let machines = self.cluster.ids();
        let lost: BTreeSet<_> = digits(set).filter(|machine| machines.contains(machine)).collect();
        if lost.is_empty() || lost.len() * 2 >= machines.len() {
            return Ok(());
        }
        let mut successors = Vec::new();
        for old in &lost {
            let Some(new) = self.join().await? else { return Ok(()) };
            successors.push((*old, new));
        }
        let endangered = self.fail_after_commands(&lost).await?;
        lost.iter().for_each(|machine| self.cluster.discard(*machine));
        let at = pick(&mut self.random, &self.cluster.ids());
        for machine in lost {
            self.force_remove(at, machine).await?;
        }
        if replaces_first {
            self.replace_all(at, &successors).await?;
        }
        self.recover(at, &endangered).await?;
        if !replaces_first {
            self.replace_all(at, &successors).await?;
        }
        self.check().await
    }

    /// All machines but one lose their disks, or all but two. The survivor becomes a new cluster, which the `second` one rejoins with
    /// its replicas: before the groups are recovered, or if it `is_late`, afterwards. The others join too; without ids by machine, they
    /// have their former ids.
    pub(crate) async fn survive(&mut self, survivor: Machine, second: Machine, is_late: bool) -> Verdict {
        let Some(mut others) = self.others(survivor) else { return Ok(()) };
        let second = Some(second).filter(|second| others.contains(second) && others.len() > 1);
        let (early, late) = if is_late { (None, second) } else { (second, None) };
        let lost: BTreeSet<_> = others.iter().copied().filter(|machine| Some(*machine) != early).collect();
        others.retain(|machine| Some(*machine) != second);
        let superseded = self.stored_views(late, &lost).await?;
        let endangered = self.fail_after_commands(&lost).await?;
        self.vacate(lost);
        early.into_iter().chain([survivor]).for_each(|machine| self.cluster.inflict(Verb::Kill, machine, 0));
        let recovered = self.cluster.offline(survivor, || fleet::recover::<Ledger>(DATA, &[], 0))?;
        self.cluster.start(survivor);
        if let Some(early) = early {
            self.rejoin(early, &recovered).await?;
        }
        for machine in &others {
            self.cluster.erase(*machine)?;
            self.cluster.start(*machine);
            self.until_member(*machine).await?;
        }
        self.recover(survivor, &endangered).await?;
        count("clusters recovered", 1);
        if let Some(late) = late {
            record::model(|model| model.voters_max = Some(others.len() + 1));
            self.rejoin(late, &recovered).await?;
            self.has_saved(late, superseded).await?;
        }
        // A group of the survivor alone was not created again, so it remembers the commands of the former nodes.
        let kept = settled_groups().into_iter().filter(|(_, placed)| placed.voters.iter().eq([&survivor]));
        for (group, _) in kept {
            self.write(survivor, group).await?;
            for machine in &others {
                let written = answer(self.cluster.clients.write(*machine, group, Load::None, false)).await;
                ensure(written.is_ok(), Promise::Serves, || {
                    format!("the new node {machine} gets {written:?} from group {group}")
                })?;
            }
        }
        self.check().await
    }

    async fn rejoin(&mut self, machine: Machine, recovered: &Recovered) -> Verdict {
        self.cluster.offline(machine, || fleet::rejoin(DATA, recovered.cluster_id, recovered.last_log, 0))?;
        self.cluster.start(machine);
        count("survivors that rejoined", 1);
        self.until_member(machine).await
    }

    /// What a machine has stored of the groups that have no quorum without the `lost` ones.
    async fn stored_views(
        &mut self,
        machine: Option<Machine>,
        lost: &BTreeSet<Machine>,
    ) -> Result<Vec<View>, Violation> {
        let (Some(machine), mut views) = (machine, Vec::new()) else { return Ok(Vec::new()) };
        self.calm().await?;
        for (group, placement) in settled_groups() {
            if placement.nodes().any(|at| at == machine) && !has_quorum_without(&placement, lost) {
                let read = async || answer(self.cluster.clients.read(machine, group, Read::Stale)).await;
                views.push(until(Promise::Serves, read).await?);
            }
        }
        sleep(IN_FLIGHT_MAX).await;
        Ok(views)
    }

    /// A node that has rejoined too late for the recovery writes its replicas to a file, from which they can be restored.
    async fn has_saved(&mut self, machine: Machine, superseded: Vec<View>) -> Verdict {
        if superseded.is_empty() {
            return Ok(());
        }
        let take_file = || {
            let is_saved = |name: &str| name.starts_with("superseded-") && name.ends_with(".backup");
            let file = fs::list(DATA)?.into_iter().find(|file| is_saved(&file.name()));
            let path = file.ok_or(io::ErrorKind::NotFound)?.path;
            fs::read(&path).and_then(|bytes| fs::remove_file(&path).map(|()| bytes))
        };
        let take = async || {
            let taken: io::Result<_> = self.cluster.machine(machine).with(take_file);
            taken.map_err(|error| format!("node {machine} has no file of its superseded replicas: {error}"))
        };
        let broken =
            |why| Violation(Promise::Recovers, format!("the superseded replicas of node {machine}: {why}"));
        self.archive(&until(Promise::Recovers, take).await?).map_err(broken)?;
        let states = self.restore_archived().await?.map_err(broken)?;
        count("superseded replicas saved", superseded.len() as u64);
        superseded.into_iter().try_for_each(|kept| match states.get(&kept.group) {
            Some((view, _)) => record::model(|model| model.recovered(kept, *view)),
            None => Err(broken(format!("the file lacks group {}", kept.group))),
        })
    }

    /// Ends all calls, and finds the groups that depend on these machines.
    pub(crate) async fn endangered(
        &self,
        groups: &Catalog,
        lost: &BTreeSet<Machine>,
    ) -> Result<Vec<Endangered>, Violation> {
        self.is_busy.set(false);
        self.drain().await?;
        let mut endangered = Vec::new();
        for (group, placement) in groups.iter().filter(|(_, placement)| !has_quorum_without(placement, lost))
        {
            let survivors: Vec<_> = placement.nodes().filter(|machine| !lost.contains(machine)).collect();
            let statuses =
                join_all(survivors.iter().map(|machine| self.group_status(*machine, *group))).await;
            let stored = statuses.into_iter().filter_map(|status| status.ok()?.last_index).max();
            // Unless the lost voters are a majority, each quorum has a survivor.
            let is_complete = (&placement.voters & lost).len() * 2 <= placement.voters.len();
            let kept =
                record::model(|model| model.up_to(*group, if is_complete { Some(u64::MAX) } else { stored }));
            endangered.push(Endangered { kept, has_survivor: !survivors.is_empty() });
        }
        Ok(endangered)
    }

    /// Calls `Fleet::recover` until each of these groups accepts a command, and abandons those that have no replica left.
    pub(crate) async fn recover(&mut self, at: Machine, endangered: &[Endangered]) -> Verdict {
        self.unsettle();
        record::model(|model| model.recovering = endangered.iter().map(|it| it.kept.group).collect());
        if !endangered.is_empty() && self.random.below(2) == 0 {
            self.interrupt_recovery(at, endangered).await?;
        }
        let (mut lost, clients) = (BTreeSet::new(), &self.cluster.clients);
        let attempt = async || {
            lost.extend(answer(self.recover_once(at)).await?);
            let others = endangered.iter().filter(|it| !lost.contains(&it.kept.group));
            let write = async |it: &Endangered| {
                let written = answer(clients.write(at, it.kept.group, Load::None, false)).await;
                written
                    .map(|view| (it.kept, view))
                    .map_err(|error| format!("group {} is not recovered: {error}", it.kept.group))
            };
            join_all(others.map(write)).await.into_iter().collect::<Result<Vec<_>, _>>()
        };
        for (kept, view) in until(Promise::Recovers, attempt).await? {
            count("groups recovered", (view.life != kept.life).into());
            record::model(|model| model.recovered(kept, view))?;
        }
        record::model(|model| model.recovering.clear());
        for group in lost {
            let has_no_replica = endangered.iter().any(|it| it.kept.group == group && !it.has_survivor);
            let verdict = unless(has_no_replica, || "it is reported as lost, and has a replica".to_owned());
            self.explained(group, verdict.map_err(|why| Violation(Promise::Recovers, why))).await?;
            self.complete(Promise::Recovers, at, group, Change::Abandon).await?;
        }
        Ok(())
    }

    /// Lets the power of the recovering node fail while it replaces the groups. The catalog must still list each of them.
    async fn interrupt_recovery(&mut self, at: Machine, endangered: &[Endangered]) -> Verdict {
        let first_change = self.cluster.clients.call(at, |fleet| async move {
            let (before, end) = (fleet.node().status().last_log, Instant::now() + CHANGE_TIMEOUT);
            while fleet.node().status().last_log == before && Instant::now() < end {
                sleep(Duration::from_millis(1)).await;
            }
        });
        if let Either::Right(_) = select(pin!(first_change), pin!(self.recover_once(at))).await {
            return Ok(());
        }
        sleep(Duration::from_millis(self.random.pick([0, 0, 1, 3, 8]))).await;
        self.fault(Verb::PowerFail, at, 0);
        self.fault(Verb::Start, at, 0);
        self.until_member(at).await?;
        count("recoveries that a crash interrupted", 1);
        let fetch = || self.cluster.clients.call(at, |fleet| async move { fleet.fetch_groups().await });
        let listed = Catalog::from_iter(until(Promise::Serves, async || answer(fetch()).await).await?);
        let missing = endangered.iter().map(|it| it.kept.group).find(|group| !listed.contains_key(group));
        ensure(missing.is_none(), Promise::Recovers, || {
            format!("after a crash during its recovery, the catalog lacks group {missing:?}")
        })
    }

    /// Continues from the file if the last attempt has left one. Returns the groups that are lost.
    fn recover_once(&self, at: Machine) -> Call<Result<Vec<GroupId>, String>> {
        self.cluster.clients.call(at, |fleet| async move {
            let fleet = fleet.with_timeout(CHANGE_TIMEOUT);
            let restored = if fs::exists(SURVIVORS) {
                fleet.restore(SURVIVORS).await
            } else {
                fleet.recover(SURVIVORS).await
            };
            let lost = restored.map_err(|error| error.to_string())?.lost;
            fs::remove_file(SURVIVORS).and(fs::sync("/")).map(|()| lost).map_err(|error| error.to_string())
        })
    }

    /// Lets each machine write to each group. The power of the `lost` ones fails as soon as one of their commands is acknowledged, so
    /// that survivors hold entries of which they do not know that they are committed.
    async fn fail_after_commands(&mut self, lost: &BTreeSet<Machine>) -> Result<Vec<Endangered>, Violation> {
        self.calm().await?;
        let (groups, clients) = (settled_groups(), self.cluster.clients.clone());
        let mut last = None;
        for (group, placement) in &groups {
            for machine in self.cluster.ids() {
                let call = clients.write(machine, *group, Load::None, false);
                if lost.contains(&machine)
                    && !has_quorum_without(placement, lost)
                    && self.random.below(2) == 0
                {
                    last = Some(call);
                }
            }
        }
        if let Some(call) = last {
            drop(answer(call).await);
        }
        lost.iter().for_each(|machine| self.fault(Verb::PowerFail, *machine, 0));
        sleep(IN_FLIGHT_MAX).await;
        self.endangered(&groups, lost).await
    }
}

pub(crate) fn has_quorum_without(placement: &Placement, lost: &BTreeSet<Machine>) -> bool {
    placement.voters.difference(lost).count() * 2 > placement.voters.len()
}
