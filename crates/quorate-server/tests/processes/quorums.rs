//! Members in zones, and quorum rules: what goes on when a whole zone is lost, and what is refused.

use crate::cluster::{Cluster, PROGRAM, STEADY, until};

/// A cluster whose nodes 1, 2, … are in these zones.
async fn in_zones(zones: &[&str], flags: &[&str]) -> Cluster {
    let cluster = Cluster::with(zones.len() as u64, PROGRAM.into(), flags).await;
    for (id, zone) in (1..).zip(zones) {
        cluster.servers[0].ok(&["member", "set", &format!("{id}"), "--zone", zone]).await;
    }
    cluster
}

async fn kill(cluster: &mut Cluster, ids: &[u64]) {
    for id in ids {
        cluster.server(*id).kill().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_in_three_zones_survives_the_loss_of_one() {
    let mut cluster = in_zones(&["a", "a", "b", "b", "c"], &STEADY).await;
    let refused = cluster.server(5).fails(1, &["member", "rule", "zones=a,b"]).await;
    assert!(refused.contains("voter 5 is in zone c"), "{refused}");
    cluster.server(5).ok(&["member", "rule", "zones=a,b,c"]).await;
    cluster.server(4).caught_up().await;
    let rule = cluster.server(4).ok(&["member", "rule"]).await;
    assert!(rule.contains("zones=a,b,c: a commit needs 2 of (2 of (1, 2), 2 of (3, 4), 1 of (5))"), "{rule}");
    let fourth = &cluster.servers[3];
    until("a successor", async || {
        fourth.ok(&["member", "rule"]).await.contains("another voter can take over")
    })
    .await;
    let explained = cluster.server(4).ok(&["member", "explain"]).await;
    assert!(explained.contains("survives the loss of any one node; all of zone a, b or c."), "{explained}");

    kill(&mut cluster, &[1, 2]).await;
    cluster.put("kept", "1").await;
    cluster.server(4).says("if the leader fails, no other voter can take over").await;
    cluster.server(4).says("if this leader fails, no other node can be elected").await;
    until("the voters that answer", async || {
        let refused = cluster.servers[3].fails(1, &["member", "rule", "copies=4"]).await;
        refused.contains("4 of (1, 2, 3, 4, 5), and only {3, 4, 5} would answer")
    })
    .await;

    kill(&mut cluster, &[5]).await;
    cluster.server(4).says("the cluster cannot commit").await;
    cluster.server(4).gives_up(&["put", "lost", "1"]).await;
    cluster.server(5).start();
    cluster.server(1).start();
    assert_eq!(cluster.get("kept").await.as_deref(), Some("1"));
}

#[tokio::test(flavor = "multi_thread")]
async fn half_of_the_voters_commit_with_the_rule_even_as_long_as_they_have_the_leader() {
    let mut cluster = in_zones(&["a", "a", "b", "b"], &STEADY).await;
    cluster.server(1).ok(&["transfer-leader", "1"]).await;
    kill(&mut cluster, &[3, 4]).await;
    cluster.server(1).says("the cluster cannot commit").await;
    cluster.server(1).gives_up(&["put", "lost", "1"]).await;
    cluster.server(3).start();
    cluster.server(4).start();
    cluster.put("kept", "1").await;

    cluster.server(1).ok(&["member", "rule", "even"]).await;
    cluster.server(1).ok(&["transfer-leader", "1"]).await;
    kill(&mut cluster, &[3, 4]).await;
    cluster.server(1).says("if the leader fails, no other voter can take over").await;
    cluster.server(1).ok(&["put", "kept", "2"]).await;

    // Two of four commit, so three must elect: one of them has the last write.
    kill(&mut cluster, &[1]).await;
    cluster.server(3).start();
    cluster.server(3).says("the voters that respond cannot elect a leader").await;
    cluster.server(4).start();
    assert_eq!(cluster.get("kept").await.as_deref(), Some("2"));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_number_of_copies_stays_when_the_voters_change() {
    let mut cluster = Cluster::steady(3).await;
    cluster.server(1).ok(&["member", "rule", "copies=2"]).await;
    cluster.fresh(4).await;
    cluster.join(4).await.unwrap();
    cluster.promote(4).await;
    let rule = cluster.server(4).ok(&["member", "rule"]).await;
    assert!(rule.contains("copies=2: a commit needs 2 of (1, 2, 3, 4)"), "{rule}");
    cluster.server(4).ok(&["member", "remove", "1"]).await;
    cluster.server(4).ok(&["member", "remove", "2"]).await;
    let refused = cluster.server(4).fails(1, &["member", "remove", "3"]).await;
    assert!(
        refused.contains("copies=2 does not fit the voters: the number of voters would be 1"),
        "{refused}"
    );
    cluster.server(4).ok(&["member", "rule", "majority"]).await;
    cluster.server(4).ok(&["member", "remove", "3"]).await;
    cluster.server(4).ok(&["put", "k", "1"]).await;
}
