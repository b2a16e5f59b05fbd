//! A member whose state differs by a flipped bit.

use std::io::{Read as _, Write as _};
use std::path::Path;
use std::time::Duration;

use quorate_log::{DiskDirectory, SnapshotStore};
use quorate_server::client::ClientError;
use quorate_service::Client;

use crate::cluster::{Cluster, LONG, fetch, quorate, until};

/// Changes "apple" to "cpple" below the checksum, as faulty memory does before a snapshot.
fn flip_bit(data: &Path) {
    let store = SnapshotStore::open(DiskDirectory::open(data.join("snapshots")).unwrap(), 1).unwrap();
    let (mut old, mut bytes) = (store.newest().unwrap().snapshot.unwrap(), Vec::new());
    old.read_to_end(&mut bytes).unwrap();
    let at = bytes.windows(5).rposition(|window| window == b"apple").unwrap();
    bytes[at] ^= 2;
    let mut new = store.create(old.meta()).unwrap();
    new.write_all(&bytes).unwrap();
    new.finish().unwrap();
}

#[tokio::test]
async fn a_flipped_bit_is_found_and_refilled() {
    let mut cluster = Cluster::steady(3).await;
    cluster.put("fruit", "apple").await;
    let third = cluster.server(3);
    third.caught_up().await;
    third.ok(&["verify"]).await;
    third.ok(&["snapshot"]).await;
    third.kill().await;
    flip_bit(&third.data);
    let removed = quorate(&["serve", "--stop-serving-if-diverged"]).await;
    assert!(String::from_utf8_lossy(&removed.stderr).contains("now always stops serving"), "{removed:?}");
    third.flags.extend(["--verify-every", "never"].map(str::to_owned));
    third.start();
    third.caught_up().await;
    assert_eq!(fetch(third, "/v1/kv/fruit").await, (200, "cpple".to_owned()));
    let watch = reqwest::get(format!("http://{}/v1/watch", third.client_addr)).await.unwrap();

    until("a difference", async || third.quorate(&["verify"]).await.status.code() == Some(4)).await;
    third.says("member refill 3").await;
    third.fails(1, &["status", "--check", "--timeout", "30"]).await;
    assert_eq!(fetch(third, "/v1/kv/fruit?stale").await.0, 503);
    assert!(fetch(third, "/metrics").await.1.contains("\nquorate_diverged_replicas 1\n"));
    let events = tokio::time::timeout(LONG, watch.text()).await.unwrap().unwrap();
    assert!(events.contains("differs from that of the majority"), "{events}");

    // The node that has stopped serving still takes these requests, and only from an admin.
    let token = third.data.with_extension("token");
    let token = token.to_str().unwrap();
    third.ok(&["token", "create", "--role", "admin", "--to", token]).await;
    until("the token", async || fetch(third, "/v1/status").await.0 == 401).await;
    let client = Client::<()>::new([], LONG).pinned(&third.client_addr);
    assert!(
        client
            .admin::<()>("refill", &serde_json::json!({ "id": 3 }))
            .await
            .unwrap_err()
            .to_string()
            .contains("token")
    );
    let client = client.with_token(&quorate_service::secret::Secret::read(Path::new(token)).unwrap());
    // The client retries this refusal until its timeout. On a busy machine, a short timeout can pass without any response.
    let client = client.with_timeout(Duration::from_secs(1));
    until("a refusal, because node 3 cannot check the token for another node", async || {
        match client.refill(2, None).await.unwrap_err() {
            ClientError::Refused(body) => panic!("{body:?}"),
            error => error.to_string().contains("differs"),
        }
    })
    .await;

    let forced = third.data.with_extension("forced");
    let forced = forced.to_str().unwrap();
    assert_eq!(fetch(third, "/v1/admin/forced-backup").await.0, 401);
    third.ok(&["backup", "--force", "--to", forced, "--token-file", token]).await;
    assert!(String::from_utf8_lossy(&quorate(&["dump", "--from", forced]).await.stdout).contains("cpple"));

    let refilled = third.ok(&["member", "refill", "3", "--json", "--token-file", token]).await;
    let refilled: quorate_node::divergence::Refilled = serde_json::from_str(&refilled).unwrap();
    let saved = quorate(&["dump", "--from", refilled.saved.to_str().unwrap()]).await;
    assert!(String::from_utf8_lossy(&saved.stdout).contains("cpple"), "{saved:?}");
    third.ok(&["verify", "--token-file", token]).await;
    assert!(third.ok(&["get", "fruit", "--stale", "--token-file", token]).await.contains("apple"));
}
