//! Starts, stops and kills members, and waits for the cluster to agree.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::timeout;

use crate::clients;
use crate::disk::{Disk, Image};
use crate::member::{Order, Process};
use crate::settings::Library;
use crate::world::{Running, World};

/// The ids of all machines, members or not.
pub(crate) const MACHINES: [u64; 5] = [1, 2, 3, 4, 5];

/// Maximum time for anything that must succeed.
const WAIT_MAX_MS: u64 = 30_000;

pub(crate) struct Cluster {
    pub(crate) world: Arc<World>,
    /// The disks of stopped machines, with the library that wrote them last.
    stopped: BTreeMap<u64, (Image, Library)>,
}

impl Cluster {
    /// Starts all machines on empty disks.
    pub(crate) async fn uninitialized(world: Arc<World>, library: impl Fn() -> Library) -> Self {
        let stopped = MACHINES.map(|id| (id, (Image::default(), library()))).into();
        let mut cluster = Self { world, stopped };
        cluster.start_all().await;
        cluster
    }

    /// Starts all machines, and initializes the first.
    pub(crate) async fn form(world: Arc<World>, voters: u64, library: impl Fn() -> Library) -> Self {
        let cluster = Self::uninitialized(world, library).await;
        let first = cluster.world.running(1).expect("an empty member starts");
        assert!(first.member.obey(Order::Initialize((1..=voters).collect())).await, "initialize");
        cluster
    }

    pub(crate) fn stopped(&self) -> Vec<u64> {
        self.stopped.keys().copied().collect()
    }

    pub(crate) async fn start_all(&mut self) {
        for id in self.stopped() {
            self.start(id, false).await;
        }
    }

    /// Starts a stopped machine on its disk; with `switch`, on the other library.
    pub(crate) async fn start(&mut self, id: u64, switch: bool) {
        let Some((image, before)) = self.stopped.remove(&id) else { return };
        let world = &self.world;
        let library = world.settings.only.unwrap_or(if switch { before.other() } else { before });
        world.trace(format_args!("start {id} on {library:?}"));
        let process = Process::new(id, library, world.clone());
        if library != before && world.settings.only.is_none() {
            process.count("starts on a disk of the other");
        }
        let disk = Disk::open(process.clone(), image);
        match crate::start(disk.clone()).await {
            Ok(member) => drop(world.lock().running.insert(id, Running { process, member, disk })),
            Err(error) => world.problem(format!("{library:?} {id} does not start: {error}")),
        }
    }

    pub(crate) fn kill(&mut self, id: u64) {
        let Some(running) = self.world.running(id) else { return };
        self.check_health(&running);
        self.remove(&running);
        // Only to save the time that its tasks would take.
        tokio::spawn(async move { running.member.obey(Order::Shutdown).await });
    }

    /// Shuts a member down, while peers and clients still reach it.
    pub(crate) async fn stop(&mut self, id: u64) {
        let Some(running) = self.world.running(id) else { return };
        self.check_health(&running);
        if timeout(Duration::from_millis(WAIT_MAX_MS), running.member.obey(Order::Shutdown)).await != Ok(true)
        {
            self.world.problem(format!("{:?} {id} does not shut down", running.process.library));
        }
        self.remove(&running);
    }

    /// Gives an order without waiting for its outcome.
    pub(crate) fn order(&self, target: Running, order: Order, event: &'static str) {
        self.world.trace(format_args!("order to {}: {order:?}", target.process.id));
        tokio::spawn(async move {
            if target.member.obey(order).await && target.process.is_alive() {
                target.process.count(event);
            }
        });
    }

    /// Waits until a new write is acknowledged and all members have applied it. Returns the members.
    pub(crate) async fn settle(&self) -> Option<Vec<Running>> {
        let world = &self.world;
        let deadline = world.now_ms() + WAIT_MAX_MS;
        while world.now_ms() < deadline && world.lock().problems.is_empty() {
            world.pause(20, 20).await;
            let Some(leader) = world.leaders().pop() else { continue };
            if !clients::write(world, 0, &leader).await {
                continue;
            }
            let written = leader.member.view().applied;
            world.pause(200, 200).await;
            let members: Vec<_> =
                leader.member.view().nodes.iter().filter_map(|id| world.running(*id)).collect();
            if members.iter().all(|running| running.member.view().applied >= written) {
                return Some(members);
            }
        }
        let all = world.all_running();
        all.iter().for_each(|running| self.check_health(running));
        let views = all.iter().map(|one| format!("\n  {:?} {:?}", one.process.library, one.member.view()));
        world.problem(format!("no progress:{}", views.collect::<String>()));
        None
    }

    pub(crate) fn check_health(&self, running: &Running) {
        if let Some(fatal) = running.member.view().fatal {
            self.world
                .problem(format!("{:?} {} failed: {fatal}", running.process.library, running.process.id));
        }
    }

    fn remove(&mut self, running: &Running) {
        let Process { id, library, .. } = *running.process;
        self.world.trace(format_args!("{id} is down"));
        running.process.kill();
        self.world.lock().running.remove(&id);
        self.stopped.insert(id, (running.disk.crash(), library));
    }
}
