//! The cluster for the tests of applications, as an application uses it.

mod fleets;

use std::collections::{BTreeMap, HashMap, HashSet};
use std::io::{Read, Write};
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime};

use quorate_node::errors::NotAccepted;
use quorate_node::testing::{Program, Search, TestCluster, TestFailure, World};
use quorate_node::{Batch, DiskStateMachine, Failed, Feed, Node, ProposeError, StateMachine, Time};
use serde::{Deserialize, Serialize};

use crate::common::sums::Sum;

const MINUTE: Duration = Duration::from_secs(60);

/// Accounts, with mistakes that commands switch on.
#[derive(Debug, Default, Clone, PartialEq, Serialize, Deserialize)]
struct Bank {
    accounts: HashMap<u64, u64>,
    seen: HashSet<u64>,
    stamp: Option<SystemTime>,
    #[serde(skip)]
    unsaved: u64,
    openings: u64,
    now: Time,
    /// Some time after a payment, a timer records the total.
    audit_at: Option<Time>,
    audits: Vec<(Time, u64)>,
    feed: Feed<u64>,
}

#[derive(Debug, Serialize, Deserialize)]
enum Order {
    Pay(u64, u64),
    Stamp,
    PayUnsaved,
    Open,
    Panic,
}

impl StateMachine for Bank {
    type Command = Order;
    type Response = u64;

    fn apply(&mut self, index: u64, order: Order) -> u64 {
        self.seen.insert(index % 50);
        match order {
            Order::Pay(account, amount) => *self.accounts.entry(account).or_default() += amount,
            Order::Stamp => self.stamp = Some(SystemTime::now()),
            Order::PayUnsaved => self.unsaved += 1,
            Order::Open => self.openings += 1,
            Order::Panic => panic!("asked to panic"),
        }
        self.audit_at.get_or_insert(self.now + MINUTE / 2);
        self.total()
    }

    fn clock(&mut self) -> Option<&mut Time> {
        Some(&mut self.now)
    }

    fn next_wake(&self) -> Option<Time> {
        self.audit_at
    }

    fn wake(&mut self, index: u64) {
        self.audit_at = None;
        self.audits.push((self.now, self.total()));
        self.feed.push(index, self.total());
    }
}

impl Bank {
    fn total(&self) -> u64 {
        self.accounts.values().sum()
    }
}

/// Pays 1 into the account of its node, again and again.
fn with_payers(pause: Duration) -> Program<Bank> {
    Program::new(Bank::default).task(move |node: Node<Bank>| async move {
        let id = node.status().id;
        loop {
            World::pass(pause).await;
            let _ = node.propose(Order::Pay(id, 1)).await;
        }
    })
}

/// A number that the environment may raise, for a longer run.
fn setting(name: &str, default: u64) -> u64 {
    std::env::var(name).map_or(default, |value| value.parse().unwrap())
}

fn panic_of(test: impl FnOnce()) -> String {
    *std::panic::catch_unwind(std::panic::AssertUnwindSafe(test)).unwrap_err().downcast().unwrap()
}

#[test]
fn commands_survive_each_fault_of_the_leader() -> anyhow::Result<()> {
    type Fault = fn(&mut TestCluster<Bank>, u64);
    let faults: [Fault; 5] = [
        TestCluster::kill,
        TestCluster::shutdown,
        TestCluster::fail_power,
        TestCluster::halt,
        |cluster, id| cluster.cut(&[id]),
    ];
    let mut cluster = TestCluster::start(1, 3, Bank::default);
    for (paid, fault) in (1..).zip(faults) {
        let leader = cluster.leader();
        fault(&mut cluster, leader);
        assert_eq!(cluster.propose(Order::Pay(paid, 1))?, paid);
        assert_ne!(cluster.leader(), leader);
        cluster.repair();
        cluster.settle()?;
        assert_eq!(cluster.read_stale(leader, Bank::total), paid);
    }
    Ok(())
}

#[test]
fn full_disks_refuse_commands_until_they_are_freed() -> anyhow::Result<()> {
    let mut cluster = TestCluster::start(1, 3, Bank::default);
    cluster.ids().into_iter().for_each(|id| cluster.fill_disk(id));
    cluster.pass(MINUTE);
    let refused = cluster.propose(Order::Pay(1, 1));
    assert!(matches!(refused, Err(ProposeError::NotAccepted(NotAccepted::NoSpace))), "{refused:?}");
    cluster.ids().into_iter().for_each(|id| cluster.free_disk(id));
    cluster.pass(MINUTE);
    assert_eq!(cluster.propose(Order::Pay(1, 2))?, 2);
    Ok(cluster.settle()?)
}

#[test]
fn a_new_member_gets_a_snapshot_and_a_removed_one_is_left_out() -> anyhow::Result<()> {
    let mut cluster = TestCluster::start(1, 2, Bank::default);
    cluster.run(2, async |node| {
        node.propose_many((0..200).map(|account| Order::Pay(account, 1)).collect()).await
    });
    cluster.pass(MINUTE);
    assert!(cluster.run(1, async |node| node.status().purged) > Some(50));
    assert_eq!(cluster.add_member(), 3);
    cluster.run(3, async |node| node.remove(1).await)?;
    cluster.pass(MINUTE);
    cluster.kill(1);
    cluster.repair();
    assert_eq!((cluster.ids(), cluster.read(Bank::total)?), (vec![2, 3], 200));
    Ok(cluster.settle()?)
}

#[test]
fn tasks_begin_with_each_start_and_end_with_their_process() -> anyhow::Result<()> {
    let mut cluster = TestCluster::start(1, 3, with_payers(Duration::from_secs(10)));
    cluster.pass_until(MINUTE, |bank| bank.accounts.get(&3) == Some(&1))?;
    let waiting = cluster.spawn(3, |_| std::future::pending::<()>());
    cluster.kill(3);
    assert_eq!(cluster.wait(waiting), None);
    cluster.pass_until(MINUTE, |bank| bank.accounts[&3] > 1).unwrap_err();
    cluster.restart(3);
    Ok(cluster.pass_until(MINUTE, |bank| bank.accounts[&3] > 1)?)
}

/// The digest of a run with workers, snapshots and faults, and its result.
fn run_with_faults(seed: u64) -> (u64, Bank) {
    let program = with_payers(Duration::from_secs(20))
        .options(|_, builder| builder.snapshot_every(10).snapshot_keep(0));
    let mut cluster = TestCluster::start(seed, 3, program);
    cluster.pass_with_faults(6 * MINUTE);
    cluster.settle().unwrap();
    (cluster.digest(), cluster.read(Bank::clone).unwrap())
}

#[test]
fn a_seed_repeats_its_run_on_any_thread_and_another_one_does_not() {
    let seeds = 0..setting("SEEDS", 2);
    let digests = seeds.clone().map(|seed| {
        let other = std::thread::spawn(move || run_with_faults(seed));
        let (digest, bank) = run_with_faults(seed);
        assert!(bank.total() > 3 && !bank.audits.is_empty(), "seed {seed}: {bank:?}");
        assert_eq!(other.join().unwrap(), (digest, bank), "seed {seed}");
        println!("seed {seed}: {digest:016x}");
        digest
    });
    assert_eq!(digests.collect::<HashSet<_>>().len(), seeds.count());
}

#[test]
fn idle_time_passes_without_an_election_or_an_alarm() -> anyhow::Result<()> {
    let mut cluster = TestCluster::start(1, 3, Bank::default);
    cluster.propose(Order::Open)?;
    let (begun, term) = (cluster.elapsed(), cluster.run(1, async |node| node.status().term));
    let time = Duration::from_secs(60 * setting("MINUTES", 10));
    cluster.pass(time);
    assert_eq!(cluster.elapsed() - begun, time);
    let status = cluster.run(1, async |node| node.status());
    assert_eq!((status.term, status.alarms), (term, vec![]));
    Ok(cluster.settle()?)
}

fn failure_after(order: Order) -> String {
    let mut cluster = TestCluster::start(7, 3, Bank::default);
    cluster.propose(Order::Pay(1, 1)).unwrap();
    let _ = cluster.propose(order);
    cluster.settle().unwrap_err().to_string()
}

#[test]
fn settle_names_the_mistakes_of_a_state_machine() {
    let failure = failure_after(Order::Stamp);
    assert!(
        failure.starts_with("seed 7, ") && failure.contains("node 1 differs from that of node 2"),
        "{failure}"
    );
    assert!(failure.contains("Bank { stamp: Some(") && !failure.contains("accounts"), "{failure}");
    let failure = failure_after(Order::PayUnsaved);
    assert!(
        failure.ends_with("node 1:\n  Bank { unsaved: 1\nfrom its snapshot:\n  Bank { unsaved: 0"),
        "{failure}"
    );
    let failure = failure_after(Order::Panic);
    assert!(failure.contains("node 1 has stopped") && failure.contains("asked to panic"), "{failure}");
}

#[test]
fn mistakes_of_a_test_name_their_cause() {
    let mut cluster = TestCluster::start(1, 3, Bank::default);
    cluster.cut(&[3]);
    cluster.propose(Order::Open).unwrap();
    let failure = cluster.settle().unwrap_err().to_string();
    assert!(failure.contains("does not catch up") && failure.contains("cut from 1, cut from 2"), "{failure}");
    assert!(panic_of(|| cluster.kill(4)).contains("there is no node 4"));
    cluster.halt(2);
    assert!(panic_of(|| drop(cluster.propose_on(2, Order::Open))).contains("node 2 is halted"));
    cluster.kill(2);
    assert!(panic_of(|| drop(cluster.propose_on(2, Order::Open))).contains("node 2 is down"));
    cluster.spawn(1, |_| async { panic!("in a worker") });
    assert!(panic_of(|| cluster.pass(MINUTE)).contains("a task on node 1 panicked: in a worker"));
}

/// The mistake: `Open` is meant once, but each new leader proposes it.
fn opens_with_each_leader() -> Program<Bank> {
    Program::new(Bank::default).task(|node: Node<Bank>| async move {
        node.run_on_leader(|_| async { drop(node.propose(Order::Open).await) }).await
    })
}

fn search(program: Program<Bank>) -> Search<Bank> {
    Search::new(program, |random| Order::Pay(random.below(5), 1)).commands(10).seeds(0..3)
}

#[test]
fn a_search_finds_a_mistake_that_needs_a_failover_and_shortens_it() {
    let search = search(opens_with_each_leader()).always("it opens once", |bank| bank.openings <= 1);
    let failure = search.run().unwrap_err().to_string();
    println!("{failure}");
    assert!(failure.contains("breaks the rule \"it opens once\""), "{failure}");
    assert!(failure.matches("cluster.").count() <= 10, "{failure}");

    let number = |text: &str| text.split(|c: char| !c.is_ascii_digit()).find_map(|word| word.parse().ok());
    let mut cluster = TestCluster::start(number(&failure).unwrap(), 3, opens_with_each_leader());
    for call in failure.lines().filter_map(|line| line.strip_prefix("    cluster.")) {
        match (call.split_once('(').unwrap().0, number(call)) {
            ("kill", Some(id)) => cluster.kill(id),
            ("shutdown", Some(id)) => cluster.shutdown(id),
            ("fail_power", Some(id)) => cluster.fail_power(id),
            ("halt", Some(id)) => cluster.halt(id),
            ("cut", Some(id)) => cluster.cut(&[id]),
            ("fill_disk", Some(id)) => cluster.fill_disk(id),
            ("submit", Some(id)) => {
                let account = number(call.split_once("Pay").unwrap().1).unwrap();
                cluster.submit(id, Order::Pay(account, 1));
            }
            ("pass", Some(ms)) => cluster.pass(Duration::from_millis(ms)),
            ("repair", None) => cluster.repair(),
            ("settle", None) => cluster.settle().unwrap(),
            _ => panic!("{call} is not needed in {failure}"),
        }
    }
    assert!(failure.contains(&format!("after {:?}:", cluster.elapsed())), "{cluster:?}\n{failure}");
    assert_eq!(cluster.read(|bank| bank.openings).unwrap(), 2);
}

#[test]
fn a_search_passes_a_correct_application() -> Result<(), TestFailure> {
    let search = search(Program::new(Bank::default)).finally("each payment counts once", |bank, outcomes| {
        let acknowledged = outcomes.iter().filter(|outcome| matches!(outcome.result, Some(Ok(_)))).count();
        acknowledged > 0 && (acknowledged..=outcomes.len()).contains(&(bank.total() as usize))
    });
    search.seeds(0..setting("SEEDS", 2)).run()
}

#[test]
fn new_commands_wait_for_the_end_of_an_upgrade() -> anyhow::Result<()> {
    let mut cluster = TestCluster::start(1, 3, Sum::<0>::default);
    cluster.propose(1)?;
    let mut cluster = cluster.deploy(Sum::<1>::default);
    cluster.restart(2);
    assert_eq!(cluster.propose(2)?, 3);
    assert!(matches!(cluster.propose(1000), Err(ProposeError::TooNew { .. })));
    let mut cluster = cluster.upgrade(Sum::<1>::default);
    assert_eq!(cluster.propose(1000)?, 1003);
    Ok(cluster.settle()?)
}

/// A sum and its Raft metadata in a real file. As some storage engines do, it refuses to open a file twice.
///
/// The flag stands for a cache that `shown` fills. The mistake: it reads only four digits of a snapshot.
struct Ledger(PathBuf, Mutex<(u64, BTreeMap<Vec<u8>, Vec<u8>>)>, AtomicBool);

impl Ledger {
    fn open(folder: &Path) -> Result<Self, Failed> {
        let file = folder.join("ledger");
        std::fs::File::create_new(file.with_extension("lock"))?;
        let stored =
            std::fs::read(&file).map_or(Ok(Default::default()), |bytes| postcard::from_bytes(&bytes))?;
        Ok(Self(file, Mutex::new(stored), false.into()))
    }

    fn sum(&self) -> u64 {
        self.1.lock().unwrap().0
    }
}

impl Drop for Ledger {
    fn drop(&mut self) {
        std::fs::remove_file(self.0.with_extension("lock")).unwrap();
    }
}

impl DiskStateMachine for Ledger {
    type Command = u64;
    type Response = ();
    type View = u64;

    fn apply(&self, batch: Batch<'_, Self>) -> Result<(), Failed> {
        let (sum, raft_metadata) = &mut *self.1.lock().unwrap();
        let changed = batch.run(|_, add| {
            *sum += add;
            Ok(())
        })?;
        for (key, value) in changed {
            match value {
                Some(value) => raft_metadata.insert(key, value),
                None => raft_metadata.remove(&key),
            };
        }
        Ok(std::fs::write(&self.0, postcard::to_stdvec(&(sum, raft_metadata))?)?)
    }

    fn notes(&self) -> Result<Vec<(Vec<u8>, Vec<u8>)>, Failed> {
        Ok(self.1.lock().unwrap().1.clone().into_iter().collect())
    }

    fn shown(&self) {
        self.2.store(true, Ordering::Relaxed);
    }

    fn sync(&self) -> Result<(), Failed> {
        Ok(())
    }

    fn view(&self) -> Result<u64, Failed> {
        Ok(self.sum())
    }

    fn write_snapshot(sum: &u64, out: &mut dyn Write) -> Result<(), Failed> {
        Ok(write!(out, "{sum}")?)
    }

    fn read_snapshot(&self, input: &mut dyn Read) -> Result<(), Failed> {
        self.1.lock().unwrap().0 = std::io::read_to_string(input.take(4))?.parse()?;
        Ok(())
    }
}

#[test]
fn a_state_on_disk_has_real_files_until_the_cluster_ends() -> anyhow::Result<()> {
    let mut cluster = TestCluster::start(1, 3, Program::on_disk(Ledger::open));
    for add in 1..=4 {
        cluster.propose(add)?;
        cluster.pass_with_faults(Duration::from_secs(60 * setting("MINUTES", 1)));
    }
    let file = cluster.read_stale(1, |ledger| ledger.0.clone());
    cluster.ids().into_iter().for_each(|id| cluster.fail_power(id));
    cluster.repair();
    cluster.settle_by(|ledger| ledger.sum())?;
    assert_eq!(cluster.read(|ledger| (ledger.sum(), ledger.0.exists()))?, (10, true));
    assert_eq!(cluster.read_stale(1, |ledger| ledger.0.clone()), file);
    drop(cluster);
    assert!(!file.exists());
    Ok(())
}

#[test]
fn a_state_on_disk_from_a_snapshot_is_shown_before_it_is_compared() -> Result<(), TestFailure> {
    let mut cluster = TestCluster::start(1, 1, Program::on_disk(Ledger::open));
    assert!(cluster.read_stale(1, |ledger| ledger.2.load(Ordering::Relaxed)));
    cluster.settle_by(|ledger| ledger.2.load(Ordering::Relaxed))
}

#[test]
fn a_state_on_disk_must_read_its_whole_snapshot() {
    let mut cluster = TestCluster::start(1, 1, Program::on_disk(Ledger::open));
    cluster.propose(123_456).unwrap();
    let failure = cluster.settle_by(|_| ()).unwrap_err().to_string();
    assert!(failure.contains("`read_snapshot` left 2 bytes"), "{failure}");
}
