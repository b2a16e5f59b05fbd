//! Ranges that are streamed from one state, on simulated machines.

use std::time::Duration;

use quorate_server::access::TokenRole;
use quorate_server::api::TransactionRequest;
use quorate_server::client::{Client, ClientError, Consistency, RangeQuery, RangeStream};

use crate::simulated::Cluster;

/// Each such value fills a page, and several are more than a connection buffers.
const VALUE_BYTES: usize = 600 * 1024;

fn fill(cluster: &Cluster, count: usize) -> Vec<String> {
    let keys = Vec::from_iter((10..).take(count).map(|number| format!("k/{number}")));
    for key in &keys {
        cluster.world.block_on(cluster.client.put(key, vec![b'x'; VALUE_BYTES].into())).unwrap();
    }
    keys
}

fn open(cluster: &Cluster, client: &Client) -> Result<RangeStream, ClientError> {
    cluster.world.block_on(client.range_stream(&RangeQuery::default(), Consistency::Linearizable))
}

fn rest(cluster: &Cluster, stream: &mut RangeStream) -> Result<Vec<String>, ClientError> {
    let mut keys = Vec::new();
    while let Some(pairs) = cluster.world.block_on(stream.next())? {
        keys.extend(pairs.into_iter().map(|found| found.pair.key));
    }
    Ok(keys)
}

#[test]
fn a_follower_lists_one_state_with_the_keys_of_the_token_until_that_is_revoked() {
    for flags in ["", "--state disk"] {
        let cluster = Cluster::of(&["", flags]);
        let (world, keys) = (&cluster.world, fill(&cluster, 8));
        let admin = world.block_on(cluster.client.create_token(TokenRole::Admin, "")).unwrap();
        let admin = cluster.client.with_token(&admin);
        let secret = world.block_on(admin.create_token(TokenRole::Read, "k/")).unwrap();
        let reader = admin.with_token(&secret).pinned("127.0.1.2:7400");
        let last = world.block_on(admin.put("other", "1".into())).unwrap().revision;

        let mut stream = open(&cluster, &reader).unwrap();
        let rename = TransactionRequest::default().delete("k/17").put("k/0", b"renamed");
        world.block_on(admin.transaction(&rename)).unwrap();
        cluster.pass(Duration::from_secs(1));
        assert_eq!((stream.revision(), rest(&cluster, &mut stream).unwrap()), (last, keys), "{flags}");

        let mut stream = open(&cluster, &reader).unwrap();
        world.block_on(admin.revoke_token(secret.digest().id())).unwrap();
        cluster.pass(Duration::from_secs(1));
        assert!(matches!(rest(&cluster, &mut stream), Err(ClientError::Refused(_))), "{flags}");
    }
}

#[test]
fn stalled_readers_hold_up_no_write_and_no_short_range_and_lose_their_places() {
    let cluster = Cluster::of(&[""]);
    let keys = fill(&cluster, 8);
    let client = cluster.client.pinned("127.0.1.1:7400").with_timeout(Duration::from_secs(2));
    let mut stalled = Vec::from_iter(std::iter::from_fn(|| open(&cluster, &client).ok()).take(20));
    assert_eq!(stalled.len(), 8);
    cluster.exits(1, "range --timeout 1", 5, "8 streams of long ranges");
    cluster.ok(1, "put a 1", "");
    assert_eq!(cluster.ok(1, "range a", ""), "a\t1\n");

    cluster.pass(Duration::from_secs(31));
    assert_eq!(rest(&cluster, &mut open(&cluster, &client).unwrap()).unwrap()[1..], keys);
    let error = rest(&cluster, &mut stalled[0]).unwrap_err().to_string();
    assert!(error.contains("30 s behind a rate"), "{error}");
}

#[test]
fn a_listing_that_loses_its_server_fails() {
    let cluster = Cluster::of(&[""]);
    fill(&cluster, 8);
    let mut stream = open(&cluster, &cluster.client).unwrap();
    cluster.kill(&[1]);
    assert!(rest(&cluster, &mut stream).unwrap_err().to_string().contains("the range was interrupted"));
}

#[test]
fn a_limit_above_one_page_is_kept_and_an_empty_end_is_no_bound() {
    let cluster = Cluster::of(&[""]);
    for first in (1000..2300).step_by(100) {
        let request = (first..first + 100)
            .fold(TransactionRequest::default(), |request, key| request.put(&key.to_string(), b"v"));
        cluster.world.block_on(cluster.client.transaction(&request)).unwrap();
    }
    let limited = cluster.ok(1, "range --limit 1200", "2199\tv\nthe listing ends at its limit");
    assert!(limited.ends_with("--start 2200\n") && limited.lines().count() == 1201);
    assert_eq!(cluster.ok(1, "range --limit 1300 --stale --end=", "").lines().count(), 1300);
    cluster.serves(1, "/v1/range?start=&end=&limit=1", 200, r#""next":"1001""#);
    cluster.serves(
        1,
        "/v1/range-stream?start=2299&end=",
        200,
        "{\"range\":\"end\",\"keys\":1,\"next\":null}\n",
    );
}
