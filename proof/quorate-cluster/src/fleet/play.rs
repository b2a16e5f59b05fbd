//! Plays one sequence.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::join_all;
use quorate_check::{Run, Tally};
use quorate_node::fleet::{GroupError, GroupId, Placement};
use quorate_node::testing::{Random, World};
use tokio::time::{Instant, sleep};

use crate::acts::{Act, Verb, Workload, digits};
use crate::divergence::{self, end_defect, keeps_defect};
use crate::fleet::backlog::Backlog;
use crate::fleet::backups::Backup;
use crate::fleet::balance::Balance;
use crate::fleet::checks::answer;
use crate::fleet::clients::{Clients, Read};
use crate::fleet::cluster::{Cluster, QUOTA_BYTES};
use crate::fleet::import::Import;
use crate::fleet::ledger::Load;
use crate::fleet::model::Change;
use crate::fleet::on_disk::is_on_disk;
use crate::fleet::program::Machine;
use crate::fleet::record::{self, count};
use crate::fleet::version::Versions;
use crate::promise::{Promise, Trouble, Verdict, Violation, ensure};
use crate::simulation::events::{self, note};

/// The first id of the groups of `crowd`.
pub(crate) const CROWD: GroupId = 100;
/// Size of a command of `burst`, in bytes.
const BURST_BYTES: usize = 4 << 10;
/// Maximum duration of `wait`.
const WAIT_MAX: Duration = Duration::from_secs(1);

pub(crate) struct Play<'a> {
    pub(crate) cluster: Cluster<'a>,
    pub(crate) random: Random,
    /// Whether clients make random calls.
    pub(crate) is_busy: &'a Cell<bool>,
    /// Whether no fault of a node and no change has happened since the last check.
    pub(crate) is_calm: bool,
    /// Whether no group has changed since the last check.
    pub(crate) is_settled: bool,
    /// The backups that the next check restores.
    pub(crate) backups: Vec<Backup>,
    /// The node that died in a calm cluster, and is still down. No move that adds it as a voter can begin.
    pub(crate) dead: Option<Machine>,
    /// The groups that may be over their quota.
    pub(crate) bloated: BTreeSet<GroupId>,
    pub(crate) backlog: Backlog,
    pub(crate) balance: Balance,
    pub(crate) import: Option<Import>,
}

pub(crate) fn simulate(run: &Run, tally: &mut Tally) -> Result<(), Trouble> {
    let (acts, seed) = (Workload::Fleet.parse(&run.acts).map_err(Trouble::Cannot)?, run.seed);
    let (world, is_busy) = (Rc::new(World::new(seed)), Cell::new(false));
    world.set_build_id(crate::divergence::application::release);
    record::with(|record| record.world = Rc::downgrade(&world));
    record::with(|record| record.versions = Versions::new(acts.has(&[Verb::RaiseVersion, Verb::AwaitRaise])));
    world.block_on(async {
        let mut random = Random::new(!seed);
        let cluster = Cluster::new(&world, &mut random, acts.has(&divergence::VERBS));
        let calls = call_at_random(cluster.clients.clone(), Random::new(random.below(u64::MAX)), &is_busy);
        let (is_calm, is_settled, backups, dead, bloated, balance, import) = Default::default();
        let mut play = Play {
            cluster,
            random,
            is_busy: &is_busy,
            is_calm,
            is_settled,
            backups,
            dead,
            bloated,
            backlog: Backlog::new(),
            balance,
            import,
        };
        let all = async {
            for act in acts.0.iter().chain([&Act::new(Verb::Check, &[])]) {
                note(format_args!("== {act}"));
                count(act.verb.name(), 1);
                play.act_beside_defect(*act)
                    .await
                    .map_err(|Violation(promise, what)| Violation(promise, format!("{act}: {what}")))?;
            }
            Ok(())
        };
        tokio::select! {
            biased;
            () = calls => {}
            verdict = all => record::check(|_| verdict),
        }
    });
    count("seconds of virtual time", world.elapsed().as_secs());
    events::hash(world.digest());
    // The process ends, which is faster than ending each node.
    std::mem::forget(world);
    *tally = record::with(|record| std::mem::take(&mut record.tally));
    record::with(|record| record.violation.take()).map_or(Ok(()), |violation| Err(violation.into()))
}

/// Calls any node about any group while `is_busy`. Ends when a promise is broken.
async fn call_at_random(clients: Clients, mut random: Random, is_busy: &Cell<bool>) {
    while record::with(|record| record.violation.is_none()) {
        if !is_busy.get() {
            sleep(Duration::from_millis(50)).await;
            continue;
        }
        let groups: Vec<_> = record::model(|model| model.groups.range(..CROWD).map(|(id, _)| *id).collect());
        let (node, group) = (pick(&mut random, &clients.ids()), pick(&mut random, &groups));
        match random.below(8) {
            0 => drop(clients.write(node, group, Load::None, true)),
            1..5 => drop(clients.write(node, group, Load::None, false)),
            _ => drop(clients.read(node, group, random.pick([Read::Quorum, Read::Lease, Read::Stale]))),
        }
        sleep(Duration::from_millis(random.below(50))).await;
    }
}

/// One of the ids, or 0 if there is none.
pub(crate) fn pick(random: &mut Random, ids: &[u64]) -> u64 {
    ids.get(random.below(ids.len() as u64) as usize).copied().unwrap_or(0)
}

impl Play<'_> {
    async fn act_beside_defect(&mut self, mut act: Act) -> Verdict {
        let violation = |trouble| match trouble {
            Trouble::Broken(violation) | Trouble::Late(violation) => violation,
            Trouble::Cannot(why) => Violation(Promise::Runs, why),
        };
        if !keeps_defect(act.verb) {
            end_defect(self).await.map_err(violation)?;
        }
        if act.verb == Verb::Diverge
            && act.has("found-by=restart")
            && self.cluster.ids().into_iter().any(is_on_disk)
        {
            // A start on disk does not compute its states again, so this becomes `found-by=verify`.
            act.numbers[2] = 1;
        }
        if divergence::VERBS.contains(&act.verb) {
            // A replay would stop at a fatal command.
            self.complete_skips().await?;
            return divergence::perform(self, act).await.map(drop).map_err(violation);
        }
        self.act(act).await
    }

    async fn act(&mut self, act: Act) -> Verdict {
        let Act { verb, numbers: [first, second, third, fourth] } = act;
        let clients = self.cluster.clients.clone();
        match verb {
            Verb::Defaults if self.cluster.ids().is_empty() => self.cluster.use_defaults(),
            Verb::Names if self.cluster.ids().is_empty() => {
                record::faults(|faults| faults.shared_name = Some(0))
            }
            Verb::FleetForm if self.cluster.ids().is_empty() => {
                self.cluster.configure(
                    act.has("by-machine"),
                    act.has("tls"),
                    (fourth > 0).then_some(fourth),
                )?;
                for _ in 0..first {
                    self.join().await?;
                }
            }
            Verb::FleetForm | Verb::FleetJoin => drop(self.join().await?),
            Verb::Retire => self.retire(first, act.has("dies-first")).await?,
            Verb::Decommission => self.decommission(first, second).await?,
            Verb::FleetReplace => self.replace(first, act.has("dies-first")).await?,
            Verb::Wipe => self.wipe(first).await?,
            Verb::MountLate => self.mount_late(first, Duration::from_millis(second)).await?,
            Verb::Roll => self.roll(act.has("wipe")).await?,
            Verb::Lose => self.lose(first, act.has("replace-first")).await?,
            Verb::Survive => self.survive(first, second, act.has("after-recovery")).await?,
            Verb::Create => self.change(first, Change::Create(self.placement(second, third, fourth))),
            Verb::Crowd => self.crowd(first, self.placement(second, 0, third)).await,
            Verb::CreateFrom => {
                self.bloated.extend((fourth << 10 > QUOTA_BYTES / 2).then_some(first));
                clients.copy(self.operator(), first, second, self.placement(third, 0, 0), fourth);
            }
            Verb::Import => self.import(self.placement(first, 0, 0)).await?,
            Verb::Place => self.change(first, Change::Place(self.placement(second, third, fourth))),
            Verb::RemoveGroup => self.change(first, Change::Remove),
            Verb::Abandon => self.change(first, Change::Abandon),
            Verb::Wait => self.wait().await,
            Verb::FleetWrite => drop(clients.write(first, second, Load::None, true)),
            Verb::Ticket => self.ask_for_tickets(first, second),
            Verb::Retention => self.outlast_short_retention(first, second).await?,
            Verb::FleetRead => drop(clients.read(first, second, Read::Quorum)),
            Verb::Lease => drop(clients.read(first, second, Read::Lease)),
            Verb::Burst => self.burst(first, second).await,
            Verb::Bloat => self.bloat(first).await?,
            Verb::Clients => self.is_busy.set(true),
            Verb::Rest => self.rest().await,
            Verb::Pass => sleep(Duration::from_millis(first)).await,
            Verb::Poison => self.poison(first, second),
            Verb::Fatal => self.propose_fatal(first),
            Verb::Skip => self.begin_skip(first, second).await,
            Verb::FleetSkipWrong => self.skip_wrongly(first).await?,
            Verb::Escape => self.escape(first, act).await?,
            Verb::Overflow => self.overflow(first).await?,
            Verb::Damage => self.damage(first, act, third).await?,
            Verb::FleetOnDisk => self.switch_to_disk(first),
            Verb::PowerFailIn | Verb::EngineError => self.arm(first, act),
            Verb::Checkpoint => self.checkpoint(first).await?,
            Verb::Starve => self.starve(first, act.has("sync")).await?,
            Verb::Outgrow => self.outgrow(first).await?,
            Verb::VerifyBusy => self.verify_busy(first, second).await?,
            Verb::FleetBackup => {
                let node = self.caller();
                self.backups.push(self.backup(node, first));
            }
            Verb::Split => self.split(self.placement(first, 0, 0), second, act.has("create-first")).await?,
            Verb::FleetFailover => self.failover(first, second, Duration::from_micros(third)).await?,
            Verb::Rot => self.rot(first).await?,
            Verb::SlowDrop => self.drop_slowly(first).await?,
            Verb::Balance => self.begin_balancing(act.numbers).await?,
            Verb::Drain => self.drain_node(first).await?,
            Verb::Pause => self.pause_balancing().await?,
            Verb::Away if second > 0 => self.stay_away_during_drain(first, second).await?,
            Verb::Away => self.stay_away(first).await?,
            Verb::Absence => self.set_absence(Duration::from_secs(first)).await?,
            Verb::FailInTurn => self.fail_in_turn(act).await?,
            Verb::StandStill => self.stand_still(first, act.has("by=panic")).await?,
            Verb::FleetProgress => self.progress().await?,
            Verb::FleetFlicker => self.flicker(first, Duration::from_millis(second)).await?,
            Verb::Stall => self.stall_moves().await?,
            Verb::AwaitMove => self.await_move().await?,
            Verb::Balanced => self.balanced().await?,
            Verb::Serve => self.serve(first).await?,
            Verb::RaiseVersion => self.raise_version(first).await?,
            Verb::AwaitRaise => self.await_raise().await?,
            Verb::Prompt => self.prompt().await?,
            Verb::Check => self.check().await?,
            _ if verb.is_interruption() => self.interrupt(act).await?,
            _ => self.fault(verb, first, second),
        }
        Ok(())
    }

    pub(crate) fn fault(&mut self, verb: Verb, node: Machine, number: u64) {
        match verb {
            Verb::Kill | Verb::PowerFail if self.is_calm => self.dead = Some(node),
            Verb::Start | Verb::Heal => self.dead = None,
            Verb::ClockAhead | Verb::ClockBack | Verb::ClockRate => record::with(|record| {
                record.wrong_clocks.insert(node);
                record.may_time_jump |= 2 * record.wrong_clocks.len() >= self.catalog_voters_min();
            }),
            _ => {}
        }
        self.is_calm = false;
        self.balance.is_disturbed |= verb != Verb::Heal;
        self.backlog.count();
        self.cluster.inflict(verb, node, number);
    }

    pub(crate) async fn wait(&self) {
        let end = Instant::now() + WAIT_MAX;
        while self.cluster.clients.in_flight() > 0 && Instant::now() < end {
            sleep(Duration::from_millis(10)).await;
        }
    }

    pub(crate) async fn burst(&mut self, group: GroupId, commands: u64) {
        for _ in 0..commands {
            self.backlog.add_command();
            let node = self.caller();
            drop(self.cluster.clients.write(node, group, Load::Passing("b".repeat(BURST_BYTES)), false));
            sleep(Duration::from_millis(self.random.pick([0, 0, 0, 5]))).await;
        }
    }

    pub(crate) async fn crowd(&mut self, size: u64, placement: Placement) {
        let (node, clients) = (self.operator(), &self.cluster.clients);
        let create = |group| answer(clients.change(node, group, Change::Create(placement.clone())));
        join_all((CROWD..CROWD + size).map(create)).await;
    }

    /// Adds to the state until the group refuses that.
    async fn bloat(&mut self, group: GroupId) -> Verdict {
        self.bloated.insert(group);
        let mut accepted = 0;
        for _ in 0..12 {
            let load = Load::Kept("k".repeat(QUOTA_BYTES as usize / 4));
            let node = self.caller();
            let written = self.cluster.clients.write(node, group, load, false);
            match tokio::time::timeout(WAIT_MAX, written).await {
                Ok(Ok(Ok(_))) => accepted += QUOTA_BYTES / 4,
                Ok(Ok(Err(GroupError::Overloaded { .. }))) => {}
                _ => break,
            }
            sleep(Duration::from_millis(20)).await;
        }
        // In memory, only the next snapshot shows the size.
        let knows_size = self.is_calm && self.cluster.ids().into_iter().all(is_on_disk);
        ensure(!knows_size || accepted <= 2 * self.cluster.group_bytes(), Promise::Space, || {
            format!("group {group} accepts {accepted} bytes, far above its quota")
        })
    }

    pub(crate) async fn rest(&mut self) {
        self.is_busy.set(false);
        sleep(Duration::from_millis(700)).await;
        for node in self.cluster.healthy() {
            let quiesced = self.status(node).await.map_or(0, |status| status.resting);
            count("replicas that rest before a fault", quiesced as u64);
        }
        sleep(Duration::from_millis(self.random.below(200))).await;
    }

    fn change(&mut self, group: GroupId, change: Change) {
        let node = self.operator();
        drop(self.cluster.clients.change(node, group, change));
    }

    /// The node for a change.
    pub(crate) fn operator(&mut self) -> Machine {
        self.unsettle();
        self.caller()
    }

    /// Notes that groups change.
    pub(crate) fn unsettle(&mut self) {
        (self.is_calm, self.is_settled) = (false, false);
    }

    /// Mostly a fit node.
    fn caller(&mut self) -> Machine {
        let healthy = Vec::from_iter(self.cluster.healthy());
        let nodes =
            if healthy.is_empty() || self.random.below(8) == 0 { self.cluster.ids() } else { healthy };
        pick(&mut self.random, &nodes)
    }

    /// Leaves out nodes that do not exist, so that a sequence stays valid without some of its acts.
    fn placement(&self, voters: u64, learners: u64, preferred: Machine) -> Placement {
        let ids = self.cluster.ids();
        let nodes = |number| digits(number).filter(|node| ids.contains(node));
        let placement = Placement::voters(nodes(voters)).with_learners(nodes(learners));
        if placement.voters.contains(&preferred) { placement.preferring(preferred) } else { placement }
    }
}
