//! The simulated machines: starts, kills and pauses them, and advances time while checking everything.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use quorate::errors::Fatal;
use quorate::{Config, RaftMetrics, ReadPolicy};
use quorate_log::Options;
use quorate_log::sim_disk::{PowerCut, SimDisk};
use quorate_node::membership::{Member, Uid};
use quorate_rt::WatchReceiver;

use crate::invariants::i11_order::Order;
use crate::library::client::History;
use crate::library::net::{IN_FLIGHT_MAX, Net};
use crate::library::node::{Boot, Booted, Outcome, Pace, UNDETECTED};
use crate::library::observer::Watch;
use crate::library::server::Power;
use crate::library::settings::Keeps;
use crate::library::types::{LogId, Raft, Types};
use crate::library::{node, world};
use crate::trace::{Look, Trace, TraceLine};

/// A start error must contain one of these texts, so that an operator knows what is damaged.
const NAMES: [&str; 5] = [".seg", "vote.", ".snap", "the simulated disk", UNDETECTED];

/// The start error of a node whose application saves its own state, if that is ahead of the log and of all snapshots, and
/// the disk has no space for a new snapshot.
const NO_SNAPSHOT_SPACE: &str = "the newest snapshot ends with";

/// The start error of a node that has no space to create its log.
const NO_SPACE: &str = "no space left";

/// Maximum polls without time passing; more indicate an endless loop (I18).
const POLLS_MAX: u64 = 2_000_000;

/// Damage to the data on a disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Damage {
    None,
    /// Some data changed, cannot be read, or is missing.
    Rotten,
    /// A write may have been lost or misdirected.
    Lying,
}

/// One machine.
pub struct Machine<C: Types> {
    pub id: u64,
    pub disk: SimDisk,
    /// Storage for the application's own state, if it saves one.
    pub state_disk: SimDisk,
    pub power: Power,
    pub pace: Pace,
    /// The node that runs on the machine; `None` if the machine is off.
    pub running: Option<Outcome<C>>,
    /// What happens to unsynced writes at the next start.
    pub cut: PowerCut,
    /// The node may stop or refuse to start, because its disk sometimes fails or is full.
    pub failing: bool,
    /// Whether no start has succeeded yet. Only then may a start fail for lack of space.
    is_new: bool,
    pub paused: bool,
    pub damage: Damage,
    /// The machine is permanently switched off.
    pub retired: bool,
}

/// All machines, the network between them, and the observer.
pub struct Cluster<C: Types> {
    pub net: Net<C>,
    pub watch: Watch<C>,
    pub history: History,
    pub config: Arc<Config>,
    pub log: Options,
    pub machines: BTreeMap<u64, Machine<C>>,
    pub trace: Option<Trace>,
    /// Whether lease reads are safe in this run.
    pub lease_reads: bool,
    /// Maximum delay before a state machine starts a batch.
    pub slow_ns: u64,
    pub keeps: Keeps,
    pub crashes: u64,
    pub retired: u64,
    /// Nodes that detected and reported damage on their disk.
    pub refused: u64,
    /// Nodes whose disk lost data undetectably.
    pub undetected: u64,
}

/// The member data of a node.
pub fn member(id: u64) -> Member {
    Member::new(Uid(u128::from(id) + 100), format!("machine{id}:1"))
}

/// The member data of a node that has moved to another address.
pub fn moved(id: u64, port: u64) -> Member {
    Member { peer_addr: format!("machine{id}:{port}"), ..member(id) }
}

impl<C: Types> Cluster<C> {
    /// Creates a cluster without machines or trace, with lease reads allowed.
    pub fn new(net: Net<C>, config: Config, log: Options) -> Self {
        Self {
            net,
            watch: Watch::default(),
            history: History::default(),
            config: Arc::new(config),
            log,
            machines: BTreeMap::new(),
            trace: None,
            lease_reads: true,
            slow_ns: 0,
            keeps: Keeps {
                state_one_in: None,
                on_disk: 0,
                commit: true,
                sessions: 1000,
                log_only: 0,
                preferred: 0,
                failover: Default::default(),
            },
            crashes: 0,
            retired: 0,
            refused: 0,
            undetected: 0,
        }
    }

    pub fn say(&self, node: Option<u64>, text: impl FnOnce() -> String) {
        let Some(trace) = &self.trace else { return };
        let look = node.and_then(|id| self.look(id));
        let line = TraceLine { at_us: world::now_ns() / 1_000, node, look, text: text() };
        trace.borrow_mut().push(line);
    }

    fn look(&self, id: u64) -> Option<Look> {
        let clock_us = world::local_ns_of(id) / 1_000;
        let Some(metrics) = self.metrics(id) else {
            return Some(Look { clock_us, role: "down", term: 0, commit: 0 });
        };
        let role = match metrics.state {
            quorate::ServerState::Leader => "leader",
            quorate::ServerState::Candidate => "candidate",
            quorate::ServerState::Follower => "follower",
            quorate::ServerState::Learner => "learner",
            quorate::ServerState::Shutdown => "stopped",
        };
        let commit = metrics.local_committed.as_ref().map_or(0, |log_id| log_id.index + 1);
        Some(Look { clock_us, role, term: metrics.current_term, commit })
    }

    /// Adds a machine with an empty disk, switched off.
    pub fn add(&mut self, disk_ns: u64) -> u64 {
        let id = self.machines.len() as u64 + 1;
        let disk = SimDisk::new(world::next_u64());
        let power = Power::new(disk.clone());
        let machine = Machine {
            id,
            disk,
            state_disk: SimDisk::new(id),
            power,
            pace: Pace::new(disk_ns),
            running: None,
            cut: PowerCut::LoseAll,
            failing: false,
            is_new: true,
            paused: false,
            damage: Damage::None,
            retired: false,
        };
        self.machines.insert(id, machine);
        id
    }

    /// All machines that are not permanently switched off.
    pub fn ids(&self) -> Vec<u64> {
        self.machines.values().filter(|machine| !machine.retired).map(|machine| machine.id).collect()
    }

    pub fn machine(&mut self, id: u64) -> &mut Machine<C> {
        self.machines.get_mut(&id).unwrap()
    }

    /// The handle of a running node.
    pub fn raft(&self, id: u64) -> Option<Raft<C>> {
        let running = self.machines.get(&id)?.running.as_ref()?;
        match &*running.lock() {
            Booted::Up(raft) => Some(raft.clone()),
            Booted::Starting | Booted::Refused(_) => None,
        }
    }

    pub fn metrics(&self, id: u64) -> Option<RaftMetrics<C>> {
        Some(self.raft(id)?.metrics().borrow_watched().clone())
    }

    pub fn is_up(&self, id: u64) -> bool {
        self.machines.get(&id).is_some_and(|machine| machine.running.is_some())
    }

    /// Switches on a machine.
    pub fn start(&mut self, id: u64) {
        let (config, log, net, watch) =
            (self.config.clone(), self.log.clone(), self.net.clone(), self.watch.clone());
        let machine = self.machine(id);
        if machine.running.is_some() || machine.retired {
            return;
        }
        machine.disk.restart(machine.cut);
        machine.state_disk.restart(machine.cut);
        machine.power.restore();
        let (disk, power, pace) = (machine.disk.clone(), machine.power.clone(), machine.pace.clone());
        let (state_disk, damage) = (machine.state_disk.clone(), machine.damage);
        let (slow_ns, keeps) = (self.slow_ns, self.keeps);
        let boot =
            Boot { id, config, log, disk, state_disk, power, pace, slow_ns, keeps, net, watch, damage };
        self.machine(id).running = Some(node::start(boot));
        self.say(Some(id), || format!("{id} starts"));
    }

    /// Switches off a machine immediately, wherever its tasks are.
    pub fn crash(&mut self, id: u64, cut: PowerCut) {
        let net = self.net.clone();
        let machine = self.machine(id);
        if machine.running.is_none() {
            return;
        }
        // From here on, destructors cannot change the disk.
        machine.power.fail_after(0);
        machine.state_disk.cut_power();
        machine.cut = cut;
        machine.paused = false;
        let running = machine.running.take();
        net.disconnect(id);
        world::kill(id);
        drop(running);
        self.crashes += 1;
        self.say(Some(id), || format!("{id} loses its power: {cut:?}"));
    }

    pub fn set_paused(&mut self, id: u64, paused: bool) {
        self.machine(id).paused = paused;
        world::set_paused(id, paused);
        self.say(Some(id), || format!("{id} {}", if paused { "is paused" } else { "resumes" }));
    }

    /// Runs all events until `until_ns`.
    pub fn run_until(&mut self, until_ns: u64) {
        let mut polls = 0;
        loop {
            while let Some(node) = world::poll_one() {
                polls += 1;
                self.check(node);
                assert!(polls < POLLS_MAX, "I18: {POLLS_MAX} polls without time passing");
            }
            polls = 0;
            if world::now_ns() >= until_ns || !world::advance(until_ns) {
                break;
            }
        }
        self.bury();
    }

    pub fn run_for(&mut self, ns: u64) {
        self.run_until(world::now_ns() + ns);
    }

    /// Checks the cluster after a poll of a task of `node`.
    fn check(&mut self, node: u64) {
        if let Some(violation) = self.watch.violation() {
            panic!("{violation}");
        }
        if self.watch.take_news() && self.lease_reads {
            self.probe();
        }
        if let Some(machine) = self.machines.get(&node)
            && machine.power.is_gone()
            && machine.running.is_some()
        {
            let cut = machine.cut;
            self.crash(node, cut);
        }
    }

    /// I15: if several nodes lead, only the newest may read by its lease. Checked even if no client reads, because a
    /// schedule rarely hits the exact moment.
    fn probe(&self) {
        let leads = |raft: &Raft<C>| raft.metrics().borrow_watched().state.is_leader();
        let rafts = self.machines.keys().filter_map(|id| Some((*id, self.raft(*id)?)));
        let leaders: Vec<(u64, Raft<C>)> = rafts.filter(|(_, raft)| leads(raft)).collect();
        if leaders.len() < 2 {
            return;
        }
        for (id, raft) in leaders {
            let watch = self.watch.clone();
            world::spawn_on(id, async move {
                let before = watch.probe();
                if let Ok(linearizer) = raft.get_read_linearizer(ReadPolicy::LeaseRead).await {
                    watch.leased(id, before, linearizer.read_log_id().log_id());
                }
            });
        }
    }

    /// I11, I12: the metrics of each node are in order, and show the members that its log contains.
    fn check_order(&self) {
        for id in self.machines.keys() {
            let Some(raft) = self.raft(*id) else { continue };
            let metrics = raft.metrics();
            let metrics = metrics.borrow_watched();
            let end = |last: &Option<LogId<C>>| last.as_ref().map_or(0, |last| last.index + 1);
            let order = Order {
                purged: end(&metrics.purged),
                snapshot: end(&metrics.snapshot),
                applied: end(&metrics.last_applied),
                committed: end(&metrics.local_committed),
                last: metrics.last_log_index.map_or(0, |last| last + 1),
            };
            order.check(*id);
            self.watch.uses(*id, &metrics.membership_config);
        }
    }

    /// Handles nodes that stopped or refused to start, as a supervisor would.
    fn bury(&mut self) {
        if let Some(panic) = world::first_panic() {
            panic!("I20: {panic}");
        }
        if let Some(wrong) = self.history.wrong() {
            panic!("{wrong}");
        }
        self.check_order();
        let most = self.net.in_flight_peak();
        assert!(most <= IN_FLIGHT_MAX, "I19: {most} messages in flight");
        for id in self.ids() {
            let Some(running) = self.machine(id).running.clone() else { continue };
            let ended = match &*running.lock() {
                Booted::Starting => None,
                Booted::Refused(why) => Some((true, why.clone())),
                Booted::Up(raft) => {
                    self.machine(id).is_new = false;
                    let state = raft.metrics().borrow_watched().running_state.clone();
                    state.err().map(|fatal| (false, fatal.to_string()))
                }
            };
            let Some((refused, why)) = ended else { continue };
            drop(running);
            let what = if refused { "refuses to start" } else { "stopped" };
            self.say(Some(id), || format!("{id} {what}: {why}"));
            // A failing disk does not excuse a panic or a broken invariant.
            let is_bug = why == Fatal::<C>::Panicked.to_string() || why.contains("invariant");
            assert!(!is_bug, "I20: node {id} {what}: {why}");
            let machine = self.machine(id);
            let is_full = machine.is_new && why.contains(NO_SPACE);
            let is_excused = machine.failing || is_full || why.contains(NO_SNAPSHOT_SPACE);
            if machine.damage == Damage::None {
                assert!(is_excused, "I20: node {id} {what}: {why}");
                self.crash(id, PowerCut::KeepAll);
                continue;
            }
            // The error must tell an operator what is damaged.
            let names = NAMES.iter().any(|name| why.contains(name)) || is_excused;
            assert!(names, "I16: node {id} {what} without naming the damaged file: {why}");
            self.undetected += u64::from(why.starts_with(UNDETECTED));
            self.refused += u64::from(!why.starts_with(UNDETECTED));
            self.retire(id);
        }
    }

    /// The leader with the greatest term among these nodes.
    pub fn leader(&self, among: &BTreeSet<u64>) -> Option<u64> {
        let leading = among.iter().filter_map(|id| {
            let metrics = self.metrics(*id)?;
            metrics.state.is_leader().then_some((metrics.current_term, *id))
        });
        leading.max().map(|(_, id)| id)
    }
}

impl<C: Types> Drop for Cluster<C> {
    fn drop(&mut self) {
        // Breaks the reference cycle between the network and the nodes.
        for id in self.ids() {
            self.net.disconnect(id);
        }
    }
}
