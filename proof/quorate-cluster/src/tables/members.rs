//! Hides from a sequence which release a member runs, and whether it is a node with one group or a fleet.

use std::time::Duration;

use futures_util::future::BoxFuture;
use quorate_node::disk::Migration;
use quorate_node::divergence::Verification;
use quorate_node::events::Subscription;
use quorate_node::fleet::{Fleet, GroupId, Limits, Placement};
use quorate_node::testing::{ClusterKind, ManyGroups, OneGroup, Program, Task, TestCluster};
use quorate_node::{Builder, Disk, DiskStateMachine, Node, NodeId, StartError};
use quorate_tables::{Tables, View};

use super::application::{Command, Event, Release, Response, v0, v1, v2};
use super::model;
use crate::promise::{Promise, broken};

/// Size of the log at which a snapshot is due, in bytes. A member that was away for some commands then needs a snapshot.
const LOG_BYTES: u64 = 2000;

const VERIFY_EVERY: Duration = Duration::from_secs(120);

type State<R> = Disk<Tables<R>>;

/// A cluster whose members run any of the releases.
pub(super) struct MixedCluster<K: Kind> {
    /// Has the program of the newest release, except during a call of a member with an older one.
    cluster: Option<TestCluster<State<v2::Stock>, K>>,
}

pub(super) trait Kind: ClusterKind + Sized {
    const GROUPS: &[GroupId];
    /// What a node logs when it gets a snapshot of the tables.
    const SNAPSHOT_LINE: &str;

    fn program<R: Release>() -> Program<State<R>, Self>;

    fn member<R: Release>(handle: Self::Handle<State<R>>) -> Box<dyn Member>;
}

/// The calls return `None` if they fail, which a fault may cause at any time.
pub(super) trait Member: Send + Sync {
    fn propose(&self, group: GroupId, command: Command) -> BoxFuture<'_, Option<Response>>;

    /// The present state of this member's replica.
    fn replica(&self, group: GroupId) -> BoxFuture<'_, Option<Replica>>;

    fn subscribe(&self, group: GroupId, after: u64) -> BoxFuture<'_, Option<Subscription<Event>>>;

    /// Takes a snapshot of the one group, or moves a group of a fleet to these voters.
    fn snapshot_or_move(&self, group: GroupId, voters: Vec<NodeId>) -> BoxFuture<'_, Option<()>>;

    /// Writes a backup of a fleet to this member's disk. A node with one group writes none.
    fn back_up(&self, file: String) -> BoxFuture<'_, Option<()>>;

    /// Lets the replicas compare their states.
    fn verify(&self, group: GroupId) -> BoxFuture<'_, Option<Verification>>;

    /// The differences between replicas that this member knows of.
    fn divergences(&self) -> Vec<String>;
}

pub(super) struct Replica {
    pub(super) release: u32,
    pub(super) view: View,
    pub(super) migration: Option<Migration>,
}

/// Evaluates an expression with the cluster, while that has the program of a release.
macro_rules! with_release {
    ($mixed:expr, $release:expr, |$cluster:ident| $call:expr) => {
        match $release {
            0 => $mixed.with_program::<v0::Stock, _>(|$cluster| $call),
            1 => $mixed.with_program::<v1::Stock, _>(|$cluster| $call),
            _ => $mixed.with_program::<v2::Stock, _>(|$cluster| $call),
        }
    };
}

impl<K: Kind> MixedCluster<K> {
    /// Starts members with release 0.
    pub(super) fn start(seed: u64, size: u64) -> Self {
        let cluster = TestCluster::start(seed, size, K::program::<v0::Stock>());
        Self { cluster: Some(cluster.deploy(K::program())) }
    }

    /// For faults and time. Calls that name a state reach only the members with the newest release.
    pub(super) fn get(&mut self) -> &mut TestCluster<State<v2::Stock>, K> {
        self.cluster.as_mut().unwrap_or_else(|| unreachable!("each call returns the cluster"))
    }

    /// `None` after a panic within a call, which drops the cluster.
    pub(super) fn digest(&self) -> Option<u64> {
        self.cluster.as_ref().map(TestCluster::digest)
    }

    pub(super) fn restart(&mut self, id: NodeId, release: u32) -> Result<(), StartError> {
        with_release!(self, release, |cluster| cluster.try_restart(id))
    }

    pub(super) fn add_member(&mut self, release: u32) -> NodeId {
        with_release!(self, release, |cluster| cluster.add_member())
    }

    /// Starts a job in the process of a member that runs this release.
    pub(super) fn spawn(
        &mut self,
        id: NodeId,
        release: u32,
        job: Box<dyn FnOnce(Box<dyn Member>) -> BoxFuture<'static, ()> + '_>,
    ) -> Task<()> {
        match release {
            0 => self.spawn_in::<v0::Stock>(id, job),
            1 => self.spawn_in::<v1::Stock>(id, job),
            _ => self.spawn_in::<v2::Stock>(id, job),
        }
    }

    fn spawn_in<R: Release>(
        &mut self,
        id: NodeId,
        job: Box<dyn FnOnce(Box<dyn Member>) -> BoxFuture<'static, ()> + '_>,
    ) -> Task<()> {
        self.with_program::<R, _>(|cluster| cluster.spawn(id, |handle| job(K::member::<R>(handle))))
    }

    fn with_program<R: Release, T>(&mut self, call: impl FnOnce(&mut TestCluster<State<R>, K>) -> T) -> T {
        let Some(cluster) = self.cluster.take() else { unreachable!("each call returns the cluster") };
        let mut cluster = cluster.deploy(K::program::<R>());
        let output = call(&mut cluster);
        self.cluster = Some(cluster.deploy(K::program()));
        output
    }
}

fn options(_: NodeId, builder: Builder) -> Builder {
    builder.log_bytes_min(LOG_BYTES).verify_every(Some(VERIFY_EVERY))
}

fn replica_of<R: Release>(state: &State<R>) -> Replica {
    let tables: &Tables<R> = state;
    let migration = tables.migration().unwrap_or_else(|error| {
        model::record(broken(Promise::Migrates, format!("the progress cannot be read: {error}")));
        None
    });
    Replica { release: R::SCHEMA_VERSION, view: tables.view(), migration }
}

impl Kind for OneGroup {
    const GROUPS: &[GroupId] = &[0];
    const SNAPSHOT_LINE: &str = "installed a snapshot";

    fn program<R: Release>() -> Program<State<R>> {
        Program::on_disk(Tables::open).options(options)
    }

    fn member<R: Release>(node: Node<State<R>>) -> Box<dyn Member> {
        Box::new(node)
    }
}

impl Kind for ManyGroups {
    const GROUPS: &[GroupId] = &[0, 1];
    const SNAPSHOT_LINE: &str = "received a snapshot";

    fn program<R: Release>() -> Program<State<R>, Self> {
        let mut limits = Limits::default();
        limits.log_bytes = LOG_BYTES;
        Program::fleet_on_disk(Self::GROUPS.iter().copied(), Tables::<R>::open)
            .options(options)
            .limits(limits)
    }

    fn member<R: Release>(fleet: Fleet<State<R>>) -> Box<dyn Member> {
        Box::new(fleet)
    }
}

impl<R: Release> Member for Node<State<R>> {
    fn propose(&self, _: GroupId, command: Command) -> BoxFuture<'_, Option<Response>> {
        Box::pin(async { self.propose(command).await.ok() })
    }

    fn replica(&self, _: GroupId) -> BoxFuture<'_, Option<Replica>> {
        Box::pin(async { Some(self.read_stale(replica_of)) })
    }

    fn subscribe(&self, _: GroupId, after: u64) -> BoxFuture<'_, Option<Subscription<Event>>> {
        Box::pin(async move { Some(self.subscribe(|tables| tables.feed(), after)) })
    }

    fn snapshot_or_move(&self, _: GroupId, _: Vec<NodeId>) -> BoxFuture<'_, Option<()>> {
        Box::pin(async { self.snapshot().await.ok().map(drop) })
    }

    fn back_up(&self, _: String) -> BoxFuture<'_, Option<()>> {
        Box::pin(async { None })
    }

    fn verify(&self, _: GroupId) -> BoxFuture<'_, Option<Verification>> {
        Box::pin(async { Some(self.verify().await) })
    }

    fn divergences(&self) -> Vec<String> {
        self.divergences().iter().map(ToString::to_string).collect()
    }
}

impl<R: Release> Member for Fleet<State<R>> {
    fn propose(&self, group: GroupId, command: Command) -> BoxFuture<'_, Option<Response>> {
        Box::pin(async move { self.group(group).propose(command).await.ok() })
    }

    fn replica(&self, group: GroupId) -> BoxFuture<'_, Option<Replica>> {
        Box::pin(async move { self.group(group).read_stale(replica_of).await.ok() })
    }

    fn subscribe(&self, group: GroupId, after: u64) -> BoxFuture<'_, Option<Subscription<Event>>> {
        Box::pin(async move { self.group(group).subscribe(|tables| tables.feed(), after).await.ok() })
    }

    fn snapshot_or_move(&self, group: GroupId, voters: Vec<NodeId>) -> BoxFuture<'_, Option<()>> {
        Box::pin(async move { self.place(group, Placement::voters(voters)).await.ok() })
    }

    fn back_up(&self, file: String) -> BoxFuture<'_, Option<()>> {
        Box::pin(async { self.backup_to(file).await.ok().map(drop) })
    }

    fn verify(&self, group: GroupId) -> BoxFuture<'_, Option<Verification>> {
        Box::pin(async move { self.verify(group).await.ok() })
    }

    fn divergences(&self) -> Vec<String> {
        self.node().divergences().iter().map(ToString::to_string).collect()
    }
}
