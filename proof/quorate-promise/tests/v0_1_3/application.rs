//! Counters with idempotency keys, whose replicas are compared: on a node, and in groups that a fleet places itself.

use quorate_node::fleet::{BalancingChange, Limits, Placement};
use quorate_node::testing::{Program, TestCluster};
use quorate_node::{IdempotencyKey, StateMachine};
use quorate_service::{FleetService, Service};
use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
struct Counter(u64);

impl StateMachine for Counter {
    type Command = u64;
    type Response = u64;

    fn apply(&mut self, _index: u64, add: u64) -> u64 {
        self.0 += add;
        self.0
    }
}

#[test]
fn a_node_applies_a_key_once() -> anyhow::Result<()> {
    TestCluster::start(7, 3, Counter::default).run(1, async |node| {
        for _ in 0..2 {
            assert_eq!(node.propose_with_key(IdempotencyKey::new(None, "a")?, 2).await?, 2);
        }
        assert!(node.verify().await.all_agree());
        Ok(())
    })
}

#[test]
fn a_fleet_places_its_groups() -> anyhow::Result<()> {
    let mut cluster = TestCluster::start(7, 3, Program::fleet([0], |_group| Counter::default()));
    cluster.run(1, async |fleet| {
        fleet.change_balancing(BalancingChange::MovesMax(1)).await?;
        fleet.create_many([1, 2], Placement::copies(3)).await?;
        for _ in 0..2 {
            assert_eq!(fleet.group(2).propose_with_key(IdempotencyKey::new(None, "a")?, 2).await?, 2);
        }
        assert!(fleet.verify(2).await?.all_agree());
        anyhow::Ok(())
    })?;
    assert_eq!(cluster.group(2).propose(1)?, 3);
    cluster.settle()?;
    Ok(())
}

/// Only has to compile.
fn a_service_in_groups() -> FleetService<Counter> {
    Service::in_groups("counters", Limits::default(), |_group| Counter::default())
        .query(|counter, ()| counter.0)
        .group_task(|group| async move { _ = group.propose(1).await })
}
