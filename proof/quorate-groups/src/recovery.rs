//! Losses after which groups have no quorum, and what their recovery must keep.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::join_all;
use quorate_node::fleet::{self, GroupId, Placement};
use quorate_node::site::fs;
use tokio::time::sleep;

use crate::acts::{Verb, digits};
use crate::checks::{Catalog, answer, settled_groups, unless, until};
use crate::clients::CHANGE_TIMEOUT;
use crate::ledger::{Ledger, Load};
use crate::model::{Change, Promise, Verdict, View, Violation, ensure};
use crate::play::{Play, pick};
use crate::program::{DATA, Machine};
use crate::record::{self, count};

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
    /// its replicas. The others join too; without ids by machine, they have their former ids.
    pub(crate) async fn survive(&mut self, survivor: Machine, second: Machine) -> Verdict {
        let Some(mut others) = self.others(survivor) else { return Ok(()) };
        let second = Some(second).filter(|second| others.contains(second) && others.len() > 1);
        others.retain(|machine| Some(*machine) != second);
        let endangered = self.fail_after_commands(&others.iter().copied().collect()).await?;
        self.vacate(others.iter().copied());
        second.into_iter().chain([survivor]).for_each(|machine| self.cluster.kill(machine));
        let recovered = self.cluster.offline(survivor, || fleet::recover::<Ledger>(DATA, &[], 0))?;
        self.cluster.start(survivor);
        if let Some(second) = second {
            let rejoin = || fleet::rejoin(DATA, recovered.cluster_id, recovered.last_log, 0);
            self.cluster.offline(second, rejoin)?;
            self.cluster.start(second);
            self.until_member(second).await?;
            count("survivors that rejoined", 1);
        }
        for machine in &others {
            self.cluster.erase(*machine)?;
            self.cluster.start(*machine);
            self.until_member(*machine).await?;
        }
        self.recover(survivor, &endangered).await?;
        count("clusters recovered", 1);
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
        let (mut lost, clients) = (BTreeSet::new(), &self.cluster.clients);
        let attempt = async || {
            lost.extend(self.recover_once(at).await?);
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

    /// Continues from the file if the last attempt has left one. Returns the groups that are lost.
    async fn recover_once(&self, at: Machine) -> Result<Vec<GroupId>, String> {
        let call = self.cluster.clients.call(at, |fleet| async move {
            let fleet = fleet.with_timeout(CHANGE_TIMEOUT);
            let restored = if fs::exists(SURVIVORS) {
                fleet.restore(SURVIVORS).await
            } else {
                fleet.recover(SURVIVORS).await
            };
            let lost = restored.map_err(|error| error.to_string())?.lost;
            fs::remove_file(SURVIVORS).and(fs::sync("/")).map(|()| lost).map_err(|error| error.to_string())
        });
        answer(call).await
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
