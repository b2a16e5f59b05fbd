//! A main group on a simulated host, for unit tests of its components. It serves other nodes, but starts no background task. So a test
//! can run one task, and show that this task causes an effect.

use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::ops::Deref;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::time::timeout;

use crate::api::membership_change::MembershipChange;
use crate::joining::VoteIntent;
use crate::main_group::MainGroup;
use crate::node::start::{RunningNode, open, open_identity};
use crate::state::application::command::{LogCommand, decode, encode};
use crate::state::application::erased::ApplicationState;
use crate::state::replicated::backing::StoreFactory;
use crate::testing::{SimulatedMachine, World};
use crate::{Batch, Builder, DiskStateMachine, Failed, NodeId, StopReason};
use quorate_host::fs;

/// Virtual time that is longer than anything takes.
pub(crate) const LONG: Duration = Duration::from_secs(300);

/// Runs a test on a simulated machine.
pub(crate) fn run(test: impl AsyncFnOnce(SimulatedMachine)) {
    let world = World::new(1);
    let machine = world.machine([127, 0, 0, 1]);
    world.block_on(async { timeout(LONG * 2, test(machine)).await.expect("the test does not end") });
}

/// Waits until a condition holds.
pub(crate) async fn until(condition: impl Fn() -> bool) {
    while !condition() {
        World::pass(Duration::from_millis(10)).await;
    }
}

/// Checks that a condition does not hold after a while, and that it holds once this work has run.
pub(crate) async fn assert_causes(work: impl Future<Output = ()>, condition: impl Fn() -> bool) {
    World::pass(Duration::from_secs(5)).await;
    assert!(!condition(), "it holds without the work");
    tokio::select! {
        biased;
        () = work => {}
        () = until(&condition) => {}
    }
    until(condition).await;
}

pub(crate) fn dir(id: NodeId) -> PathBuf {
    format!("/data/{id}").into()
}

pub(crate) fn builder(id: NodeId) -> Builder {
    Builder::new(id, dir(id), format!("127.0.0.1:700{id}")).command_bytes_max(1024).uninitialized()
}

/// A group that answers other nodes.
pub(crate) struct TestGroup(RunningNode);

impl Deref for TestGroup {
    type Target = Arc<MainGroup>;

    fn deref(&self) -> &Arc<MainGroup> {
        &self.0.group
    }
}

impl TestGroup {
    /// With a sum in memory, or without a state if the builder says so.
    pub(crate) async fn open(options: Builder) -> Self {
        let machines = StoreFactory::Memory(ApplicationState::new(0u64));
        let is_log_only = options.attributes.log_only == Some(true);
        Self::with(options, if is_log_only { StoreFactory::LogOnly { command_version: 0 } } else { machines })
            .await
    }

    pub(crate) async fn with(options: Builder, machines: StoreFactory) -> Self {
        let identity = Arc::new(open_identity(options.clone()).await.unwrap());
        Self(open(&options, machines, identity, None).await.unwrap())
    }

    /// The voters 1, 2, and so on. The first one leads.
    pub(crate) async fn voters<const N: usize>() -> [Self; N] {
        let mut all = vec![Self::open(builder(1)).await];
        all[0].joining.bootstrap(LONG).await.unwrap();
        for id in 2..=N as NodeId {
            all.push(Self::open(builder(id)).await.joined().await.promoted().await);
        }
        all.try_into().ok().unwrap()
    }

    /// Joins node 1 as a learner.
    pub(crate) async fn joined(self) -> Self {
        self.joining.join(&[builder(1).listen_addr], VoteIntent::Unchanged, LONG).await.unwrap();
        self
    }

    pub(crate) async fn promoted(self) -> Self {
        let promote = MembershipChange::Promote { id: self.local.id() };
        self.members.change_when_ready(promote, LONG, LONG).await.unwrap();
        self
    }

    pub(crate) async fn add(&self, number: u64) {
        self.proposals.propose(LogCommand::of::<u64>(&number, false).unwrap(), None, LONG).await.unwrap();
    }

    pub(crate) fn leader(&self) -> Option<NodeId> {
        self.leadership.confirmed(&self.local.metrics())
    }

    pub(crate) async fn close(mut self) {
        self.local.lifecycle().stop(StopReason::Shutdown);
        self.0.down.wait_for(|down| *down).await.unwrap();
    }
}

/// A sum in a file, which each transaction replaces.
pub(crate) struct Sum {
    file: PathBuf,
    stored: Mutex<Stored>,
}

type Stored = (u64, BTreeMap<Vec<u8>, Vec<u8>>);

impl Sum {
    pub(crate) fn open(folder: &Path) -> Result<Self, Failed> {
        let file = folder.join("sum");
        let stored = fs::read(&file).map_or(Ok(Stored::default()), |bytes| decode(&bytes))?;
        Ok(Self { file, stored: Mutex::new(stored) })
    }

    fn store(&self, stored: Stored) -> Result<(), Failed> {
        fs::write(&self.file, encode(&stored)?)?;
        *self.stored.lock().unwrap() = stored;
        Ok(())
    }
}

impl DiskStateMachine for Sum {
    type Command = u64;
    type Response = u64;
    type View = u64;

    fn apply(&self, batch: Batch<'_, Self>) -> Result<(), Failed> {
        let (mut sum, mut stored) = self.stored.lock().unwrap().clone();
        let metadata = batch.run(|_, add| {
            sum += add;
            Ok(sum)
        })?;
        for (key, value) in metadata {
            match value {
                Some(value) => stored.insert(key, value),
                None => stored.remove(&key),
            };
        }
        self.store((sum, stored))
    }

    fn notes(&self) -> Result<Vec<(Vec<u8>, Vec<u8>)>, Failed> {
        Ok(self.stored.lock().unwrap().1.clone().into_iter().collect())
    }

    fn sync(&self) -> Result<(), Failed> {
        Ok(())
    }

    fn view(&self) -> Result<u64, Failed> {
        Ok(self.stored.lock().unwrap().0)
    }

    /// Like a `u64` in memory.
    fn write_snapshot(sum: &u64, out: &mut dyn Write) -> Result<(), Failed> {
        Ok(write!(out, "\u{2}{sum}")?)
    }

    fn read_snapshot(&self, input: &mut dyn Read) -> Result<(), Failed> {
        self.store((crate::Snapshot::read_snapshot(&0_u64, input)?, BTreeMap::new()))
    }
}
