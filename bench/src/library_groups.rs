// Many groups with one `Raft` for each replica. Included after `library.rs`, whose stores and network it uses.

use std::sync::OnceLock;

use quorate_bench::groups::Nodes;

/// The replicas of each group, by node.
pub struct Rafts {
    config: Arc<Config>,
    groups: Vec<OnceLock<Vec<Node>>>,
}

impl Rafts {
    fn on(&self, node: u64) -> impl Iterator<Item = &Node> {
        self.groups.iter().filter_map(move |replicas| replicas.get()?.get(node as usize - 1))
    }
}

impl Nodes for Rafts {
    async fn start(groups: u64) -> Self {
        // The default timeouts of a fleet.
        let config = Config {
            heartbeat_interval: 100,
            election_timeout_min: 500,
            election_timeout_max: 1000,
            ..Config::default()
        };
        Self {
            config: Arc::new(config.validate().unwrap()),
            groups: (0..groups).map(|_| OnceLock::new()).collect(),
        }
    }

    async fn create(&self, group: u64, leader: u64) {
        let (network, mut replicas) = (Network::default(), Vec::new());
        for id in 1..=3 {
            let raft =
                Node::new(id, self.config.clone(), network.clone(), MemLog::default(), Machine::default());
            let raft = raft.await.unwrap();
            network.nodes.lock().unwrap().insert(id, raft.clone());
            replicas.push(raft);
        }
        let members: BTreeMap<u64, BasicNode> = (1..=3).map(|id| (id, BasicNode::new("here"))).collect();
        let replicas = self.groups[group as usize].get_or_init(|| replicas);
        replicas[leader as usize - 1].initialize(members).await.unwrap();
    }

    async fn write(&self, node: u64, group: u64, value: u64) -> bool {
        let replicas = self.groups[group as usize].get().unwrap();
        replicas[node as usize - 1].client_write(Put { key: 0, value }).await.is_ok()
    }

    async fn leading(&self, node: u64) -> u64 {
        self.on(node).filter(|raft| raft.is_leader()).count() as u64
    }

    async fn abort(&self, node: u64) {
        futures_util::future::join_all(self.on(node).map(Raft::shutdown)).await;
    }
}
