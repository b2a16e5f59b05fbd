//! Counters in many groups, which are moved, copied, saved and restored.

use std::path::Path;
use std::time::Duration;

use quorate_node::fleet::{Fleet, FleetStatus, GroupError, GroupSnapshot, Limits, Placement};
use quorate_node::{Builder, Node, StateMachine};
use serde::{Deserialize, Serialize};

#[derive(Clone, Default, Serialize, Deserialize)]
struct Counter(u64);

impl StateMachine for Counter {
    type Command = u64;
    type Response = u64;

    fn apply(&mut self, _index: u64, add: u64) -> u64 {
        self.0 += add;
        self.0
    }
}

fn builder(dir: &Path, id: u64) -> Builder {
    Node::builder(id, dir.join(id.to_string()), "127.0.0.1:0").request_timeout(Duration::from_secs(60))
}

#[tokio::test(flavor = "multi_thread")]
async fn an_application_with_many_groups_works() -> anyhow::Result<()> {
    let place = tempfile::tempdir()?;
    let dir = place.path();
    let mut limits = Limits::default();
    limits.log_bytes = 16 << 20;
    let start = |builder| Fleet::start_with(builder, limits, |_group| Counter::default());
    let one = start(builder(dir, 1).bootstrap()).await?;
    let two = start(builder(dir, 2).join_as_learner(&one.node().member().peer_addr)).await?;

    let group = one.create(7, Placement::voters([1])).await?;
    assert!(matches!(one.create(7, Placement::voters([1])).await, Err(GroupError::Exists { .. })));
    assert_eq!((group.propose(2).await?, two.group(7).propose(3).await?), (2, 5));
    let refused = two.group(7).read(|counter| counter.0).await.unwrap_err();
    assert!(matches!(refused, GroupError::NotHere { .. }) && !refused.may_have_effect());
    let placement = Placement::voters([1, 2]).preferring(2);
    one.place(7, placement.clone()).await?;
    assert_eq!(two.group(7).read_by_lease(|counter| counter.0).await?, 5);
    assert_eq!(one.survey_group(7).await?.placement, placement);

    let copy = one.create_from(8, Placement::voters([1]).with_learners([2]), group.snapshot().await?).await?;
    assert_eq!(copy.propose(1).await?, 6);
    one.create_from(9, Placement::voters([1]), GroupSnapshot::of(&Counter(40))?).await?;
    one.remove(8).await?;
    assert_eq!(two.fetch_groups().await?.iter().map(|(id, _)| *id).collect::<Vec<_>>(), [7, 9]);
    let status: FleetStatus = one.status().await?;
    assert_eq!((status.groups, one.survey().await.groups), (2, 2));
    assert_eq!(one.groups(), [7, 9]);

    one.backup_to(dir.join("backup")).await?;
    // A node without replicas can leave.
    one.place(7, Placement::voters([1])).await?;
    one.node().remove(2).await?;
    tokio::join!(one.shutdown(), two.shutdown());

    let restored = Fleet::start(builder(dir, 3).bootstrap(), |_group| Counter::default()).await?;
    assert_eq!(restored.restore(dir.join("backup")).await?.created, 2);
    assert_eq!((restored.group(7).propose(1).await?, restored.group(9).propose(2).await?), (6, 42));
    restored.shutdown().await;
    Ok(())
}
