//! The nodes: their processes, proxies and disks, and the membership of the cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{SocketAddr, TcpListener};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex as BlockingMutex, PoisonError};
use std::time::Duration;

use quorate_node::{MemberKind, Members};
use quorate_server::api::{Done, JoinRequest, MemberId, SnapshotReply};

use quorate_server::api::NewMember;
use quorate_server::client::{Client, ClientError};
use quorate_sim::rng::SeededRng;
use tokio::sync::Mutex;

use crate::disk::Disk;
use crate::links::{Gate, Network, Place};
use crate::process::{Launch, Process};
use crate::report::{Tally, Trouble};

/// Nodes of the cluster when there is no fault.
pub(crate) const NODES: usize = 5;

/// The number of nodes with a disk that can be filled, if the machine allows it.
const SMALL_DISKS: u64 = 2;

/// Ports to choose from: below those that the operating system assigns to outgoing connections.
const PORTS: std::ops::Range<u64> = 10_000..30_000;

/// Time before a process that exited on its own is restarted.
const RESTART_PAUSE: Duration = Duration::from_millis(300);

/// Interval between checks for such processes.
const LOOK_PAUSE: Duration = Duration::from_millis(50);

/// Maximum time until a started node responds.
const START_MAX: Duration = Duration::from_secs(30);

/// Timeout of an operator's request.
const OPERATOR_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum time until there are five voters again after all faults have ended.
const REPAIR_MAX: Duration = Duration::from_secs(90);

/// The exit code of a server that was removed from the cluster.
const EXIT_REMOVED: i32 = 8;

/// How long a node may still fail after its disk was full.
const FULL_DISK_AFTERMATH: Duration = Duration::from_secs(10);

/// The name of a count.
pub(crate) const SENT_FROM_DISK: &str = "snapshots sent by a leader with its state on disk";

/// A node with its process and environment.
pub(crate) struct Node {
    pub(crate) id: Place,
    pub(crate) process: Mutex<Process>,
    pub(crate) client_addr: SocketAddr,
    pub(crate) peer_addr: SocketAddr,
    pub(crate) disk: Option<Disk>,
    /// Until this time the node may exit, because its disk was full.
    excused: BlockingMutex<Option<tokio::time::Instant>>,
    /// Whether the node was asked to leave the cluster.
    pub(crate) leaving: AtomicBool,
    _gates: [Gate; 2],
}

/// All nodes, and their environment.
pub(crate) struct Cluster {
    nodes: BlockingMutex<BTreeMap<Place, Arc<Node>>>,
    pub(crate) network: Arc<Network>,
    pub(crate) dir: PathBuf,
    launch: Arc<Launch>,
    ports: BlockingMutex<SeededRng>,
    next: BlockingMutex<Place>,
    /// Why no disk can be filled, if so.
    pub(crate) no_disk: BlockingMutex<Option<String>>,
    pub(crate) tally: Arc<Tally>,
}

impl Cluster {
    /// Starts five nodes and makes them a cluster of five voters.
    pub(crate) async fn start(
        dir: PathBuf,
        launch: Launch,
        seed: u64,
        tally: Arc<Tally>,
    ) -> Result<Arc<Self>, Trouble> {
        let cluster = Arc::new(Self {
            nodes: BlockingMutex::default(),
            network: Network::new(),
            dir,
            launch: Arc::new(launch),
            // The process id differs between runs with the same seed, so that they can run at the same time.
            ports: BlockingMutex::new(SeededRng(seed ^ u64::from(std::process::id()) << 32)),
            next: BlockingMutex::new(1),
            no_disk: BlockingMutex::default(),
            tally,
        });
        let founder = cluster.add_node().await?;
        cluster.answers(&founder).await?;
        let client = cluster.client_of(&founder);
        let Done { .. } = client
            .admin("init", &serde_json::json!({}))
            .await
            .map_err(|error| Trouble::Cannot(format!("cannot bootstrap the cluster: {error}")))?;
        cluster.purge_first_entries(&founder).await?;
        cluster.repair().await?;
        Ok(cluster)
    }

    /// Lets the founder purge its log, and then move its state to disk.
    ///
    /// A node with its state on disk keeps tens of megabytes of the log, whatever `--snapshot-keep` says. So it would hardly ever send
    /// a snapshot. After this, no log has the first entries, and each new member needs a snapshot from any leader.
    async fn purge_first_entries(&self, founder: &Node) -> Result<(), Trouble> {
        let (client, deadline) = (self.client_of(founder), tokio::time::Instant::now() + START_MAX);
        while !client.status(false).await.is_ok_and(|status| status.node.purged.is_some()) {
            let taken = client.admin::<SnapshotReply>("snapshot", &serde_json::json!({})).await;
            if tokio::time::Instant::now() > deadline {
                return Err(Trouble::Violation(format!("the first node does not purge its log: {taken:?}")));
            }
            tokio::time::sleep(LOOK_PAUSE).await;
        }
        let mut process = founder.process.lock().await;
        process.terminate().await.map_err(Trouble::Violation)?;
        process.purges = false;
        process.start().map_err(Trouble::Cannot)?;
        drop(process);
        self.answers(founder).await
    }

    pub(crate) fn is_on_disk(&self, id: Place) -> bool {
        self.launch.is_on_disk(id)
    }

    /// Counts the snapshots that a node has installed, when it has ended for the last time.
    fn count_snapshots(&self, process: &Process) {
        for leader in process.snapshot_senders() {
            self.tally.add(match leader {
                0 => "snapshots sent by an unknown leader",
                _ if self.is_on_disk(leader) => SENT_FROM_DISK,
                _ => "snapshots sent by a leader with its state in memory",
            });
        }
    }

    pub(crate) fn nodes(&self) -> Vec<Arc<Node>> {
        self.nodes.lock().unwrap_or_else(PoisonError::into_inner).values().cloned().collect()
    }

    pub(crate) fn node(&self, id: Place) -> Option<Arc<Node>> {
        self.nodes.lock().unwrap_or_else(PoisonError::into_inner).get(&id).cloned()
    }

    /// A client that knows all nodes.
    pub(crate) fn client(&self, timeout: Duration) -> Client {
        let servers = self.nodes().into_iter().map(|node| node.client_addr.to_string());
        Client::new(servers, timeout)
    }

    /// A client that talks only to one node.
    pub(crate) fn client_of(&self, node: &Node) -> Client {
        self.client(OPERATOR_TIMEOUT).pinned(&node.client_addr.to_string())
    }

    /// Starts another node with an empty disk. It is not a member yet.
    pub(crate) async fn add_node(&self) -> Result<Arc<Node>, Trouble> {
        let id = {
            let mut next = self.next.lock().unwrap_or_else(PoisonError::into_inner);
            *next += 1;
            *next - 1
        };
        let cannot = |error: std::io::Error| Trouble::Cannot(format!("cannot set up node {id}: {error}"));
        let dir = self.dir.join(format!("node-{id}"));
        std::fs::create_dir_all(&dir).map_err(cannot)?;
        self.launch.certify(id, &dir).map_err(Trouble::Cannot)?;
        let disk = self.small_disk(id, &dir);
        let listen = [self.free_port().map_err(cannot)?, self.free_port().map_err(cannot)?];
        let gates = [
            self.network.gate(id, listen[0]).await.map_err(cannot)?,
            self.network.gate(id, listen[1]).await.map_err(cannot)?,
        ];
        let advertised = [gates[0].address, gates[1].address];
        let mut process = Process::new(id, &dir, listen, advertised, &self.launch, &self.network);
        process.start().map_err(Trouble::Cannot)?;
        let node = Arc::new(Node {
            id,
            process: Mutex::new(process),
            client_addr: advertised[0],
            peer_addr: advertised[1],
            disk,
            excused: BlockingMutex::default(),
            leaving: AtomicBool::new(false),
            _gates: gates,
        });
        self.nodes.lock().unwrap_or_else(PoisonError::into_inner).insert(id, node.clone());
        Ok(node)
    }

    /// A small disk for the first nodes. The first one has a real file system, if this machine can mount it.
    fn small_disk(&self, id: u64, dir: &std::path::Path) -> Option<Disk> {
        if id > SMALL_DISKS {
            return None;
        }
        let path = dir.join("data");
        let made = std::fs::create_dir_all(&path).map_err(|error| error.to_string());
        let in_file =
            made.clone().and_then(|()| if id == 1 { Disk::in_file(&path) } else { Err(String::new()) });
        let (mounted, kind) = match in_file {
            Ok(disk) => (Ok(disk), "ext4"),
            Err(_) => (made.and_then(|()| Disk::in_memory(&path)), "tmpfs"),
        };
        let mut no_disk = self.no_disk.lock().unwrap_or_else(PoisonError::into_inner);
        let disk = mounted.map_err(|why| *no_disk = Some(why)).ok()?;
        self.tally.add(&format!("small disks: {kind}"));
        Some(disk)
    }

    fn free_port(&self) -> std::io::Result<SocketAddr> {
        let mut rng = self.ports.lock().unwrap_or_else(PoisonError::into_inner);
        loop {
            let port = u16::try_from(PORTS.start + rng.below(PORTS.end - PORTS.start)).unwrap_or(u16::MAX);
            match TcpListener::bind(("127.0.0.1", port)) {
                Ok(listener) => return listener.local_addr(),
                Err(error) if error.kind() == std::io::ErrorKind::AddrInUse => {}
                Err(error) => return Err(error),
            }
        }
    }

    /// Waits until a node responds.
    pub(crate) async fn answers(&self, node: &Node) -> Result<(), Trouble> {
        let client = self.client_of(node).with_timeout(Duration::from_millis(500));
        let deadline = tokio::time::Instant::now() + START_MAX;
        while let Err(error) = client.status(false).await {
            if tokio::time::Instant::now() > deadline {
                let tail = node.process.lock().await.log_tail();
                let seconds = START_MAX.as_secs();
                return Err(Trouble::Violation(format!(
                    "node {} does not answer within {seconds} s of its start: {error}\n{tail}",
                    node.id
                )));
            }
            tokio::time::sleep(LOOK_PAUSE).await;
        }
        Ok(())
    }

    /// Restarts processes that exit on their own. Returns when one exits without a valid reason.
    pub(crate) async fn supervise(&self) -> Trouble {
        loop {
            for node in self.nodes() {
                // If the lock is held, the process is being started or stopped.
                let Ok(mut process) = node.process.try_lock() else { continue };
                if !process.wanted {
                    continue;
                }
                if let Some(status) = process.ended() {
                    let removed = node.leaving.load(Ordering::Relaxed) && status.code() == Some(EXIT_REMOVED);
                    if removed {
                        process.wanted = false;
                        continue;
                    }
                    if !node.is_excused() || process.panicked().is_some() {
                        let tail = process.log_tail();
                        return Trouble::Violation(format!(
                            "node {} exited on its own with {status}\n{tail}",
                            node.id
                        ));
                    }
                    self.tally.add("exits on a full disk");
                }
                if !process.runs() {
                    drop(process);
                    tokio::time::sleep(RESTART_PAUSE).await;
                    let mut process = node.process.lock().await;
                    if process.wanted
                        && let Err(error) = process.start()
                    {
                        return Trouble::Cannot(error);
                    }
                }
            }
            tokio::time::sleep(LOOK_PAUSE).await;
        }
    }

    /// Resumes or restarts all processes, and frees their disks.
    pub(crate) async fn resume_all(&self) -> Result<(), Trouble> {
        for node in self.nodes() {
            node.free_disk()?;
            let mut process = node.process.lock().await;
            process.resume();
            if !node.leaving.load(Ordering::Relaxed) {
                process.start().map_err(Trouble::Cannot)?;
            }
        }
        Ok(())
    }

    /// The members according to the leader.
    pub(crate) async fn members(&self, client: &Client) -> Result<Members, ClientError> {
        Ok(client.status(true).await?.members)
    }

    /// Changes the membership until it consists of five running voters.
    pub(crate) async fn repair(&self) -> Result<(), Trouble> {
        let deadline = tokio::time::Instant::now() + REPAIR_MAX;
        let mut last = String::from("nothing was attempted");
        while tokio::time::Instant::now() < deadline {
            let client = self.client(OPERATOR_TIMEOUT);
            match self.repair_step(&client).await {
                Ok(true) => return Ok(()),
                Ok(false) => {}
                Err(Change::Client(error)) => last = error.to_string(),
                Err(Change::Trouble(trouble)) => return Err(trouble),
            }
            tokio::time::sleep(LOOK_PAUSE).await;
        }
        let seconds = REPAIR_MAX.as_secs();
        Err(Trouble::Violation(format!("the members are not {NODES} voters within {seconds} s: {last}")))
    }

    /// Makes one change towards that. Returns true if there is nothing left to change.
    async fn repair_step(&self, client: &Client) -> Result<bool, Change> {
        let members = self.members(client).await?;
        if members.joint {
            return Ok(false);
        }
        let ids: BTreeSet<Place> = members.members.iter().map(|member| member.id).collect();
        let learner = members.members.iter().find(|member| member.kind == MemberKind::Learner);
        let gone = ids.iter().find(|id| match self.node(**id) {
            Some(node) => node.leaving.load(Ordering::Relaxed),
            None => true,
        });
        if let Some(id) = gone.or(ids.last().filter(|_| ids.len() > NODES)) {
            self.remove(client, *id).await?;
        } else if let Some(learner) = learner {
            let Done { .. } = client.admin("promote", &MemberId { id: learner.id }).await?;
        } else if ids.len() < NODES {
            let outside = |node: &Arc<Node>| !ids.contains(&node.id) && !node.leaving.load(Ordering::Relaxed);
            let node = match self.nodes().into_iter().find(outside) {
                Some(node) => node,
                None => self.add_node().await?,
            };
            self.answers(&node).await?;
            self.join(&node).await?;
        } else {
            for node in self.nodes().into_iter().filter(|node| !ids.contains(&node.id)) {
                self.forget(&node).await?;
            }
            return Ok(true);
        }
        Ok(false)
    }

    /// Lets a node join as a learner.
    pub(crate) async fn join(&self, node: &Node) -> Result<(), Change> {
        let client = self.client_of(node);
        let others = self.nodes();
        let member =
            others.iter().find(|other| other.id != node.id && !other.leaving.load(Ordering::Relaxed));
        let Some(member) = member else { return Ok(()) };
        let member = member.peer_addr.to_string();
        let Done { .. } = client.admin("join", &JoinRequest { member }).await?;
        Ok(())
    }

    pub(crate) async fn remove(&self, client: &Client, id: Place) -> Result<(), Change> {
        if let Some(node) = self.node(id) {
            node.leaving.store(true, Ordering::Relaxed);
        }
        let Done { .. } = client.admin("remove", &MemberId { id }).await?;
        Ok(())
    }

    /// The data of a running node as a new member.
    pub(crate) async fn describe(&self, node: &Node) -> Result<NewMember, Change> {
        let status = self.client_of(node).status(false).await?.node;
        let (id, uid) = (status.id, status.uid);
        Ok(NewMember { id, uid, peer_addr: status.peer_addr, client_addr: status.client_addr })
    }

    /// Stops a node that is not a member, and deletes its data.
    async fn forget(&self, node: &Node) -> Result<(), Trouble> {
        let mut process = node.process.lock().await;
        process.kill().await;
        if let Some(panic) = process.panicked() {
            return Err(Trouble::Violation(panic));
        }
        self.count_snapshots(&process);
        // A mounted disk stays until the node is dropped; its data is no longer needed.
        let _ = std::fs::remove_dir_all(process.data());
        self.nodes.lock().unwrap_or_else(PoisonError::into_inner).remove(&node.id);
        Ok(())
    }

    /// Kills all processes.
    pub(crate) async fn end(&self) {
        for node in self.nodes() {
            let mut process = node.process.lock().await;
            process.kill().await;
            self.count_snapshots(&process);
        }
    }
}

impl Node {
    /// Fills the node's disk, if it has a small one.
    pub(crate) fn fill_disk(&self) -> Result<bool, Trouble> {
        let Some(disk) = &self.disk else { return Ok(false) };
        *self.excused.lock().unwrap_or_else(PoisonError::into_inner) =
            Some(tokio::time::Instant::now() + Duration::from_secs(3600));
        disk.fill()
            .map_err(|error| Trouble::Cannot(format!("cannot fill the disk of node {}: {error}", self.id)))?;
        Ok(true)
    }

    pub(crate) fn free_disk(&self) -> Result<(), Trouble> {
        let Some(disk) = &self.disk else { return Ok(()) };
        let mut excused = self.excused.lock().unwrap_or_else(PoisonError::into_inner);
        *excused = excused.map(|until| until.min(tokio::time::Instant::now() + FULL_DISK_AFTERMATH));
        disk.free()
            .map_err(|error| Trouble::Cannot(format!("cannot free the disk of node {}: {error}", self.id)))
    }

    /// Whether the node may exit with an error, because its disk was full or it is being removed.
    pub(crate) fn may_fail(&self) -> bool {
        self.leaving.load(Ordering::Relaxed) || self.is_excused()
    }

    fn is_excused(&self) -> bool {
        let excused = self.excused.lock().unwrap_or_else(PoisonError::into_inner);
        excused.is_some_and(|until| tokio::time::Instant::now() < until)
    }
}

/// Why a change of the membership failed or has an unknown outcome.
#[derive(Debug)]
pub(crate) enum Change {
    Client(ClientError),
    Trouble(Trouble),
}

impl From<ClientError> for Change {
    fn from(error: ClientError) -> Self {
        Self::Client(error)
    }
}

impl From<Trouble> for Change {
    fn from(trouble: Trouble) -> Self {
        Self::Trouble(trouble)
    }
}
