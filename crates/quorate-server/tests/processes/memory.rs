//! A state that fills its share of the memory. The kernel's peak for each process must stay below the limit.

use std::time::Duration;

use bytes::Bytes;
use quorate_node::AlarmKind;
use quorate_server::client::{Consistency, RangeQuery};

use crate::cluster::{Cluster, PROGRAM, Server, until};

async fn is_full(server: &Server) -> bool {
    server.status().await.node.alarms.iter().any(|alarm| alarm.kind == AlarmKind::NoMemory)
}

#[tokio::test]
async fn a_full_state_is_refused_more_and_fits_through_a_restart_and_a_snapshot() {
    let mut cluster =
        Cluster::with(3, PROGRAM.into(), &["--memory-mib", "256", "--snapshot-keep", "0"]).await;
    let value = Bytes::from(vec![b'v'; 1 << 20]);
    let leader = cluster.leader().await;
    let mut keys = 0..200;
    while !is_full(cluster.server(leader)).await {
        // A busy machine may let a write time out.
        let _ = cluster.client.put(&format!("k{}", keys.next().unwrap()), value.clone()).await;
    }
    let refusal = cluster.server(leader).briefly(&["put", "more", "v"]).await;
    assert!(!refusal.status.success() && cluster.get("more").await.is_none());

    let returning = leader % 3 + 1;
    cluster.server(returning).caught_up().await;
    cluster.server(returning).terminate().await;
    cluster.server(leader).ok(&["delete", "k1"]).await;
    for server in cluster.servers.iter().filter(|server| server.id != returning) {
        server.caught_up().await;
        server.ok(&["snapshot"]).await;
    }
    cluster.server(returning).start();
    cluster.server(returning).caught_up().await;
    let backup = cluster.server(leader).data.with_extension("backup");
    cluster.server(leader).ok(&["backup", "--to", backup.to_str().unwrap()]).await;

    cluster.server(leader).ok(&["delete", "--prefix", "k"]).await;
    for server in &cluster.servers {
        until("free memory", async || !is_full(server).await).await;
        println!("node {} peaked at {} MiB", server.id, server.peak_mib());
        assert!(server.peak_mib() < 256);
    }
    cluster.put("more", "v").await;
}

#[tokio::test]
async fn a_streamed_range_ends_when_it_keeps_too_many_old_values() {
    let cluster = Cluster::with(1, PROGRAM.into(), &["--memory-mib", "256"]).await;
    let (server, client) = (&cluster.servers[0], cluster.servers[0].client());
    for number in 0..50 {
        client.put(&format!("k/{number}"), vec![b'x'; 600 * 1024].into()).await.unwrap();
    }
    let mut stream = client.range_stream(&RangeQuery::default(), Consistency::Linearizable).await.unwrap();
    server.ok(&["delete", "--prefix", "k/"]).await;

    let error = loop {
        // The limit is checked ten times a second.
        tokio::time::sleep(Duration::from_millis(200)).await;
        match stream.next().await {
            Ok(page) => assert!(page.is_some(), "the range has kept all old values"),
            Err(error) => break error.to_string(),
        }
    };
    assert!(error.contains("take too much memory"), "{error}");
}
