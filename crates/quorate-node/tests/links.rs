//! Links that carry heartbeats, but lose large packets or work in one direction only. The cluster checker combines them with other faults.

use std::time::Duration;

use quorate_node::fleet::{Fleet, Placement};
use quorate_node::membership::AttributesChange;
use quorate_node::monitoring::NotReady;
use quorate_node::testing::{Process, World};
use quorate_node::{AlarmKind, Builder, Node};

use crate::common::Words;
use crate::common::fleet::{Lines, replica};
use crate::common::timers::Timers;
use crate::names::{address, builder, start};

/// The default of the maximum election timeout.
const TIMEOUT: Duration = Duration::from_secs(1);

/// Three voters. Node 1 leads.
struct Voters {
    nodes: [(Process, Node<Words>); 3],
    world: World,
}

impl Voters {
    fn new() -> Self {
        let world = World::new(1);
        let nodes = [1, 2, 3].map(|id| {
            start(&world, id, |builder| {
                let builder = builder.request_timeout(TIMEOUT * 40);
                if id == 1 { builder.bootstrap() } else { builder.join("10.0.0.1:7001") }
            })
        });
        let voters = Self { nodes, world };
        assert!(voters.writes(2, 5));
        voters.pass(2);
        voters
    }

    fn run<T>(&self, id: usize, work: impl AsyncFnOnce(&Node<Words>) -> T) -> T {
        let (process, node) = &self.nodes[id - 1];
        self.world.block_in(process, work(node)).unwrap()
    }

    fn pass(&self, timeouts: u32) {
        self.world.block_on(World::pass(TIMEOUT * timeouts));
    }

    fn writes(&self, id: usize, timeouts: u32) -> bool {
        self.run(id, async |node| {
            node.with_timeout(TIMEOUT * timeouts).propose("x".repeat(5000)).await.is_ok()
        })
    }

    fn limit_packets(&self, links: &[(u8, u8)], bytes_max: Option<usize>) {
        for (from, to) in links.iter().flat_map(|(one, other)| [(*one, *other), (*other, *one)]) {
            self.world.set_packet_max(address(from), address(to), bytes_max);
        }
    }

    /// The leader and the term that node 2 knows.
    fn leader(&self) -> (Option<u64>, u64) {
        self.run(2, async |node| (node.status().leader, node.status().term))
    }

    fn ready(&self, id: usize) -> Result<(), NotReady> {
        self.run(id, async |node| node.ready(TIMEOUT).await)
    }

    #[track_caller]
    fn assert_alarm(&self, id: usize, kind: AlarmKind, text: &str) {
        let alarms = self.run(id, async |node| node.status().alarms);
        assert!(alarms.iter().any(|alarm| alarm.kind == kind && alarm.text.contains(text)), "{alarms:?}");
    }
}

#[test]
fn a_leader_that_loses_large_packets_gives_way_and_may_lead_again_later() {
    let voters = Voters::new();
    voters.limit_packets(&[(1, 2), (1, 3)], Some(1400));
    assert!(!voters.writes(1, 1));
    assert!(voters.writes(2, 30) && voters.writes(3, 1));
    voters.limit_packets(&[(1, 2), (1, 3)], None);
    voters.pass(5);
    voters.run(2, async |node| node.transfer_leader(1).await).unwrap();
}

#[test]
fn a_leader_stays_and_says_why_if_all_links_lose_large_packets() {
    let (voters, all) = (Voters::new(), [(1, 2), (1, 3), (2, 3)]);
    let before = voters.leader();
    voters.limit_packets(&all, Some(1400));
    assert!(!voters.writes(1, 15));
    voters.assert_alarm(1, AlarmKind::LostMajority, "node 2 acknowledges no entries; node 3");
    voters.assert_alarm(1, AlarmKind::BrokenLink, "between node 1 and node 3");
    assert!(matches!(voters.ready(1), Err(NotReady::CannotCommit { .. })));
    // A follower may have found its own link broken by now.
    assert!(
        (2..=3)
            .all(|id| matches!(voters.ready(id), Err(NotReady::CannotCommit { .. } | NotReady::BrokenLink)))
    );
    voters.limit_packets(&all, None);
    voters.pass(6);
    assert!((1..=3).all(|id| voters.writes(id, 1) && voters.ready(id).is_ok()));
    assert_eq!((voters.leader(), voters.run(1, async |node| node.status().alarms)), (before, Vec::new()));
}

#[test]
fn a_follower_without_a_link_to_the_leader_writes_through_another_one() {
    let voters = Voters::new();
    let before = voters.leader();
    voters.world.cut(address(1), address(3));
    assert!(voters.writes(3, 20) && voters.writes(3, 1));
    assert!(voters.ready(3).is_err());
    voters.pass(5);
    voters.assert_alarm(3, AlarmKind::NoLeader, "no link with node 1");
    assert!(voters.run(3, async |node| node.relay_confirms_metadata().await));
    assert!(voters.run(1, async |node| node.set_metadata(0, "new").await).unwrap());
    assert!(!voters.run(3, async |node| node.relay_confirms_metadata().await));
    assert_eq!(voters.leader(), before);
}

#[test]
fn a_preferred_voter_leads_only_once_it_can_open_connections() {
    let voters = Voters::new();
    let refuse =
        |is_refused| (1..=2).for_each(|to| voters.world.set_refused(address(3), address(to), is_refused));
    let (before, mut change) = (voters.leader(), AttributesChange::default());
    change.priority = Some(1);
    refuse(true);
    voters.run(1, async |node| node.set_attributes(3, change).await).unwrap();
    voters.pass(12);
    assert_eq!(voters.leader(), before);
    voters.assert_alarm(3, AlarmKind::BrokenLink, "between node 3 and node 1");
    refuse(false);
    voters.pass(6);
    assert_eq!(voters.leader().0, Some(3));
}

/// With these timeouts, the keep-alive of the transport ends a stuck link before any request on it has waited long enough to be suspect.
#[test]
fn a_group_with_long_election_timeouts_leaves_a_leader_that_loses_large_packets() {
    let (world, timeout) = (World::new(1), TIMEOUT * 4);
    let [(process, one), _two, _three] = [1, 2, 3].map(|id| {
        let process = world.machine(address(id)).start();
        let started = world.block_in(&process, async {
            let builder = builder(id).heartbeat(timeout / 10).election_timeout(timeout / 2, timeout);
            let builder =
                if id == 1 { builder.bootstrap() } else { builder.join_as_learner("10.0.0.1:7001") };
            Fleet::start(builder.request_timeout(timeout * 30), |_| Lines::default()).await.unwrap()
        });
        (process, started.unwrap())
    });
    let written = world.block_in(&process, async {
        let group = one.create(1, Placement::voters([1, 2, 3]).preferring(3)).await?;
        group.propose("x".repeat(5000)).await?;
        replica(&one, 1, |status| status.leader == Some(3)).await;
        // A link that ends before its first coalesced heartbeat is suspect for that reason.
        World::pass(timeout).await;
        for (from, to) in [(1, 3), (3, 1), (2, 3), (3, 2)] {
            world.set_packet_max(address(from), address(to), Some(1400));
        }
        group.propose("x".repeat(5000)).await
    });
    assert_eq!(written.unwrap(), Ok(2));
}

/// A fleet of two nodes. Node 2 is a learner of the catalog.
struct Pair {
    nodes: [(Process, Fleet<Timers>); 2],
    world: World,
}

impl Pair {
    fn new(options: fn(Builder) -> Builder) -> Self {
        let world = World::new(1);
        let nodes = [1, 2].map(|id| {
            let process = world.machine(address(id)).start();
            let started = world.block_in(&process, async {
                let builder = options(builder(id));
                let builder =
                    if id == 1 { builder.bootstrap() } else { builder.join_as_learner("10.0.0.1:7001") };
                let fleet = Fleet::start(builder, |_| Timers::default()).await.unwrap();
                fleet.node().read(|()| ()).await.unwrap();
                fleet
            });
            (process, started.unwrap())
        });
        Self { nodes, world }
    }

    fn run<T>(&self, id: usize, work: impl AsyncFnOnce(&Fleet<Timers>) -> T) -> T {
        let (process, fleet) = &self.nodes[id - 1];
        self.world.block_in(process, work(fleet)).unwrap()
    }

    fn cut(&self) {
        self.world.cut(address(1), address(2));
        self.world.cut(address(2), address(1));
    }
}

#[test]
fn a_stamp_waits_for_no_learner() {
    let pair = Pair::new(|builder| builder);
    pair.run(1, async |fleet| fleet.create(1, Placement::voters([1])).await?.propose(900).await).unwrap();
    pair.cut();
    // Until its request times out, the learner counts as slow, and a full round gives it 100 ms.
    pair.run(1, async |fleet| {
        for _ in 0..100 {
            let begun = tokio::time::Instant::now();
            fleet.group(1).propose(900).await.unwrap();
            assert!(begun.elapsed() < Duration::from_millis(80), "{:?}", begun.elapsed());
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    });
}

impl Pair {
    fn has_lease(&self) -> bool {
        self.run(2, async |fleet| fleet.node().has_metadata_lease())
    }

    fn change_metadata(&self, within: Duration) -> Result<(), Duration> {
        self.run(1, async |fleet| {
            assert_eq!(fleet.node().set_metadata(0, "new").await, Ok(true));
            fleet.node().enforce_metadata(within).await
        })
    }
}

#[test]
fn a_metadata_lease_is_renewed_and_outlasts_the_catalog_for_a_while() {
    let pair = Pair::new(|builder| builder);
    let renew = |seconds: u32| {
        pair.run(2, async |fleet| {
            _ = tokio::time::timeout(TIMEOUT * seconds, fleet.node().keep_metadata_lease()).await
        });
        pair.has_lease()
    };
    assert!(renew(13));
    assert_eq!(pair.change_metadata(TIMEOUT), Ok(()));
    assert_eq!(pair.run(2, async |fleet| fleet.node().metadata().bytes), "new");
    pair.cut();
    assert!(renew(6));
    assert!(!renew(4));
}

#[test]
fn a_change_of_the_metadata_outwaits_a_partitioned_or_removed_node() {
    for is_removed in [false, true] {
        let pair = Pair::new(|builder| builder);
        pair.cut();
        if is_removed {
            pair.run(1, async |fleet| fleet.node().force_remove(2).await).unwrap();
        }
        let rest = pair.change_metadata(TIMEOUT * 2).unwrap_err();
        assert!(pair.has_lease());
        assert_eq!(pair.run(1, async |fleet| fleet.node().enforce_metadata(rest + TIMEOUT).await), Ok(()));
        assert!(!pair.has_lease());
    }
}
