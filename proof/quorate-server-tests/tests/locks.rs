//! Locks, expiry and failover, with servers and clients on simulated machines. Node 1 has its state in memory, the others on disk.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use quorate_node::testing::{Process, World};
use quorate_server::access::TokenRole;
use quorate_server::api::{EventId, TransactionRequest, WatchEvent};
use quorate_server::client::{Client, ClientError, Consistency, Lock, RangeQuery};
use quorate_server::machine::{Expect, Expiry};

use crate::simulated::{Cluster, client, quorate};

const TTL: Duration = Duration::from_secs(6);

/// Time in which the cluster has deleted what is overdue, and notified its watches.
const SOON: Duration = Duration::from_millis(500);

/// The machine of the client that holds a lock first.
const HOLDER: [u8; 4] = [127, 0, 1, 9];

const ON_DISK: &str = "--state disk";

fn start(seed: u64) -> Cluster {
    Cluster::in_world(World::new(seed), &["", ON_DISK, ON_DISK])
}

impl Cluster {
    /// Takes the lock in a process of its own.
    fn hold(&self) -> (Process, Arc<Lock>) {
        let process = self.world.machine(HOLDER).start();
        let lock = process.run(async { Arc::new(client().lock("lock", b"first", TTL).await.unwrap()) });
        (process, self.world.block_on(lock).unwrap())
    }

    /// Starts node 4 on restored data, and directs the client to it.
    fn continue_on_fourth(mut self) -> Self {
        self.serve(4, ON_DISK);
        self.client = self.client.pinned("127.0.1.4:7400");
        self
    }

    fn has(&self, key: &str) -> bool {
        self.world.block_on(self.client.get(key, Consistency::Linearizable)).unwrap().is_some()
    }
}

/// Runs `quorate`, which must succeed. Returns what it has printed.
fn command(line: &str) -> impl Future<Output = String> + Send + use<> {
    let main = quorate(line);
    async move {
        let (code, printed) = main.await;
        assert_eq!(code, 0, "{printed}");
        printed
    }
}

#[test]
fn a_lock_outlasts_the_leader_and_is_free_when_its_holder_has_died() {
    let cluster = start(1);
    let (Cluster { world, client, .. }, (holder, first)) = (&cluster, cluster.hold());
    cluster.process(1).halt();
    cluster.pass(2 * TTL);
    cluster.process(1).resume();
    assert!(world.block_on(client.try_lock("lock", b"second", TTL)).unwrap().is_none());

    holder.kill();
    let died = world.elapsed();
    let second = world.block_on(client.lock("lock", b"second", TTL)).unwrap();
    let waited = world.elapsed() - died;
    assert!(TTL / 2 < waited && waited < TTL + SOON, "{waited:?}");
    assert!(second.revision() > first.revision());
    let fenced = |lock: &Lock| {
        let write =
            TransactionRequest::default().expect("lock", &Expect::Revision(lock.revision())).put("a", b"1");
        world.block_on(client.transaction(&write))
    };
    assert!(matches!(fenced(&first), Err(ClientError::Refused(body)) if body.code == "mismatch"));
    fenced(&second).unwrap();
    world.block_on(second.release()).unwrap();
    assert!(!cluster.has("lock"));
}

#[test]
fn a_holder_learns_of_its_loss_before_another_client_gets_the_lock() {
    let cluster = start(2);
    let (Cluster { world, client, .. }, (holder, first)) = (&cluster, cluster.hold());
    cluster.pass(TTL / 2);
    (1..=3).for_each(|id| world.cut(HOLDER, [127, 0, 1, id]));
    let lost = holder.run(async move { (first.lost().await, first.lease().is_lost()) });
    assert_eq!(world.block_on(lost), Some(((), true)));
    assert!(cluster.has("lock"));

    // An operator takes the lock from the next holder, whose lease goes on.
    let second = world.block_on(client.lock("lock", b"second", TTL)).unwrap();
    world.block_on(async {
        client.put("lock/other", "1".into()).await.unwrap();
        assert!(tokio::time::timeout(SOON, second.lost()).await.is_err());
        client.put("lock", "operator".into()).await.unwrap();
        tokio::time::timeout(SOON, second.lost()).await.unwrap();
        assert!(!second.lease().is_lost());
        second.release().await.unwrap();
    });
    assert!(cluster.has("lock"));
}

#[test]
fn a_holder_counts_the_time_in_which_its_machine_was_suspended() {
    let cluster = start(2);
    let (Cluster { world, .. }, (holder, lock)) = (&cluster, cluster.hold());
    world.machine(HOLDER).set_wall_clock_offset(3_600_000);
    world.machine(HOLDER).advance_monotonic_clock(TTL / 2);
    cluster.pass(TTL);
    assert!(!world.block_on(async { lock.lease().is_lost() }), "after a short suspend, and a new date");
    world.machine(HOLDER).advance_monotonic_clock(TTL);
    let lost =
        holder.run(async move { (lock.lease().is_lost(), tokio::time::timeout(SOON, lock.lost()).await) });
    assert_eq!(world.block_on(lost), Some((true, Ok(()))));
}

#[test]
fn keys_expire_on_time_after_a_power_failure_of_all_nodes() {
    let cluster = start(3);
    let run = |line: &str| cluster.world.block_on(command(&format!("-s 127.0.1.2:7400 {line}")));
    let begun = cluster.world.elapsed();
    let lease = run("lease grant 12");
    run(&format!("put a 1 --lease {lease}"));
    run(&format!("cas b 1 --absent --lease {lease}"));
    assert!(run(&format!("lease show {lease}")).ends_with("of 12 seconds left; keys: 2\na\nb\n"));
    run("put short 1 --ttl 2");
    (1..=2).for_each(|id| drop(cluster.world.block_on(command(&format!("-s 127.0.1.{id}:7400 snapshot")))));
    (1..=3).for_each(|id| cluster.world.machine([127, 0, 1, id]).fail_power());
    cluster.pass(Duration::from_secs(3));
    cluster.start(&[1, 2, 3]);
    assert!(cluster.has("a"));
    cluster.pass(2 * SOON);
    assert!(!cluster.has("short"));

    let clients = [1, 2, 3].map(|id| cluster.client.pinned(&format!("127.0.1.{id}:7400")));
    let mut watches = clients.map(|client| client.watch("", None));
    watches.iter_mut().for_each(|watch| cluster.world.block_on(watch.started()).unwrap());
    let seen = watches.map(|mut watch| [(); 2].map(|()| cluster.world.block_on(watch.next()).unwrap()));
    let deleted =
        ["a", "b"].map(|key| WatchEvent::Delete { key: key.into(), revision: seen[0][0].revision() });
    assert!(seen.iter().all(|seen| *seen == deleted), "{seen:?}");
    let lasted = (cluster.world.elapsed() - begun).as_secs_f64();
    assert!((11.8..13.0).contains(&lasted), "{lasted}");
}

#[test]
fn a_key_of_a_backup_still_expires() {
    let cluster = start(4);
    let expiry = Expiry::AfterMs(TTL.as_millis() as u64);
    cluster.world.block_on(cluster.client.put_expiring("a", "1".into(), expiry)).unwrap();
    let operator = cluster.world.machine([127, 0, 1, 4]).start();
    for line in
        ["-s 127.0.1.1:7400 backup --to /backup", "restore --from /backup --id 4 --data /data --state disk"]
    {
        cluster.world.block_on(operator.run(command(line))).unwrap();
    }
    cluster.kill(&[1, 2, 3]);
    let restored = cluster.continue_on_fourth();
    assert!(restored.has("a"));
    restored.pass(TTL + SOON);
    assert!(!restored.has("a"));
}

#[test]
fn keys_expire_and_are_deleted_while_the_disks_are_full() {
    let cluster = start(5);
    let Cluster { world, client, .. } = &cluster;
    let [short, long] = [TTL, 9 * TTL].map(|ttl| world.block_on(client.grant_lease(ttl)).unwrap());
    let puts =
        TransactionRequest::default().put("prefix/a", b"1").put_expiring("short", b"1", Expiry::Lease(short));
    world.block_on(client.transaction(&puts.put_expiring("long", b"1", Expiry::Lease(long)))).unwrap();
    (1..=3).for_each(|id| world.machine([127, 0, 1, id]).disk("/data").set_capacity(Some(0)));
    cluster.pass(TTL + SOON);
    // The client pauses at random. Its time may end during an attempt, and leave the outcome unknown.
    let refusal = world.block_on(client.with_timeout(SOON).renew_lease(long)).unwrap_err();
    assert!(
        matches!(refusal, ClientError::NotAccepted { .. } | ClientError::OutcomeUnknown { .. }),
        "{refusal}"
    );
    assert!(world.block_on(client.revoke_lease(long)).unwrap());
    assert_eq!(world.block_on(client.delete_prefix("prefix/")).unwrap().deleted, 1);
    assert!(!cluster.has("short") && !cluster.has("long"));
}

#[test]
fn waiters_get_the_lock_in_order_at_a_constant_cost_and_wait_through_an_outage() {
    const WAITERS: u64 = 12;
    let cluster = start(6);
    let (order, ttl) = (Arc::new(Mutex::new(Vec::new())), 100 * TTL);
    let first = cluster.world.block_on(cluster.client.lock("lock", b"first", ttl)).unwrap();
    let process = cluster.world.machine(HOLDER).start();
    let waiters: Vec<_> = (0..WAITERS)
        .map(|number| {
            let order = order.clone();
            let waiter = process.run(async move {
                // One of them gives up.
                let end = World::pass(if number == 5 { TTL } else { ttl });
                let Some(lock) =
                    client().with_timeout(2 * SOON).lock_until("lock", b"next", ttl, end).await.unwrap()
                else {
                    return;
                };
                order.lock().unwrap().push(number);
                lock.release().await.unwrap();
            });
            cluster.pass(SOON / 5);
            waiter
        })
        .collect();
    cluster.pass(TTL);
    cluster.kill(&[1, 2, 3]);
    cluster.pass(TTL);
    cluster.start(&[1, 2, 3]);
    let revision = first.revision();
    cluster.world.block_on(first.release()).unwrap();
    waiters.into_iter().for_each(|waiter| cluster.world.block_on(waiter).unwrap());
    assert_eq!(*order.lock().unwrap(), Vec::from_iter((0..WAITERS).filter(|number| *number != 5)));
    let last = cluster.world.block_on(cluster.client.put("last", "1".into())).unwrap().revision;
    assert!(last - revision < 5 * WAITERS + 10, "{} entries", last - revision);
    let all = cluster.world.block_on(cluster.client.range(&RangeQuery::default(), Consistency::Linearizable));
    assert_eq!(all.unwrap().entries.len(), 1);
}

#[test]
fn a_lock_that_took_long_is_renewed_before_it_is_returned() {
    let cluster = start(7);
    cluster.process(1).halt();
    let lock = cluster.world.block_on(client().try_lock("lock", b"slow", TTL / 2)).unwrap().unwrap();
    cluster.pass(TTL);
    assert!(!cluster.world.block_on(async { lock.lease().is_lost() }) && cluster.has("lock"));
}

#[test]
fn requests_leave_a_frozen_leader_when_it_is_replaced_and_are_applied_once() {
    let cluster = start(21);
    let Cluster { world, client, .. } = &cluster;
    let before = world.block_on(client.put("a", "0".into())).unwrap();
    let pinned = client.pinned("127.0.1.1:7400");
    world.block_on(pinned.get("a", Consistency::Linearizable)).unwrap();
    cluster.pass(SOON);
    cluster.process(1).halt();
    let frozen = world.elapsed();
    world.block_on(async {
        // The first write is sent alone, and the others in a batch.
        let (first, second, third, read, _) = tokio::join!(
            biased;
            client.put("a", "1".into()),
            client.put("b", "2".into()),
            client.put("c", "3".into()),
            client.get("a", Consistency::Linearizable),
            command("-s 127.0.1.2:7400 --timeout 2 put d 4"),
        );
        assert!(first.is_ok() && second.is_ok() && third.is_ok() && read.is_ok());
    });
    assert!(world.elapsed() - frozen < 2 * SOON, "{:?}", world.elapsed() - frozen);
    let error = world.block_on(pinned.with_timeout(2 * SOON).put("e", "5".into())).unwrap_err();
    assert!(error.to_string().contains("did not respond in time"), "{error}");
    let last = world.block_on(client.put("a", "last".into())).unwrap();
    cluster.process(1).resume();
    cluster.pass(TTL);
    let pair = world.block_on(client.get("a", Consistency::Linearizable)).unwrap().unwrap();
    assert!(before.revision < last.revision && pair.revision == last.revision);
}

#[test]
fn an_idle_watch_leaves_a_frozen_leader_when_it_is_replaced() {
    let cluster = start(22);
    let (mut watch, follower) = (client().watch("a", None), client().pinned("127.0.1.2:7400"));
    let write = async {
        World::pass(TTL).await;
        cluster.process(1).halt();
        follower.put("a", "1".into()).await.unwrap();
        tokio::time::Instant::now()
    };
    cluster.world.block_on(async {
        let (event, written) = tokio::join!(biased; watch.next(), write);
        assert!(event.is_ok() && written.elapsed() < 3 * SOON, "{:?}", written.elapsed());
    });
}

/// A process that hangs keeps its connections open, so the watch must notice that progress events are missing.
#[test]
fn a_watch_leaves_a_follower_that_hangs() {
    let cluster = start(23);
    let mut watch = Client::new([2, 1].map(|id| format!("127.0.1.{id}:7400")), 10 * TTL).watch("k", None);
    cluster.world.block_on(watch.started()).unwrap();
    cluster.process(2).halt();
    cluster.ok(1, "put k v", "");
    let event = cluster.world.block_on(async { tokio::time::timeout(10 * TTL, watch.next()).await });
    assert!(matches!(event, Ok(Ok(WatchEvent::Put(pair))) if pair.key == "k"));
}

/// Concurrent writes are sent in batches, to the leader and to a follower. Each still has its own result: what was
/// acknowledged is there with the revision that its caller received, and what was not accepted is never applied.
#[test]
fn a_leader_that_dies_during_batches() {
    let cluster = Cluster::of(&[""; 3]);
    let clients = [client(), client().pinned("127.0.1.2:7400")].map(|client| client.with_timeout(4 * SOON));
    let writes = stream::iter(0..400).map(async |number: usize| {
        if number == 200 {
            cluster.kill(&[1]);
        }
        let key = number.to_string();
        (clients[number % 2].put(&key, key.clone().into()).await, key)
    });
    let results: Vec<_> = cluster.world.block_on(writes.buffer_unordered(64).collect());
    assert!(results.iter().filter(|(result, _)| result.is_ok()).count() > 200);
    cluster.start(&[1]);
    let all = RangeQuery { limit: Some(400), ..RangeQuery::default() };
    let page = cluster.world.block_on(client().range(&all, Consistency::Linearizable)).unwrap();
    for (result, key) in results {
        let found = page
            .entries
            .iter()
            .find(|pair| pair.key == key)
            .map(|pair| (pair.value.text.clone(), pair.revision));
        match result {
            Ok(written) => assert_eq!(found, Some((Some(key), written.revision))),
            Err(ClientError::OutcomeUnknown { .. }) => {}
            Err(ClientError::NotAccepted { .. } | ClientError::Unavailable { .. }) => assert_eq!(found, None),
            Err(error) => panic!("{key}: {error}"),
        }
    }
}

#[test]
fn a_client_tries_each_address_that_it_was_given() {
    let cluster = start(8);
    // Machines that are off, and then nodes that hang.
    let off = (20..25).map(|host| format!("127.0.1.{host}:7400"));
    let servers: Vec<_> = off.chain(["127.0.1.3:7400", "127.0.1.2:7400"].map(str::to_owned)).collect();
    cluster.process(3).halt();
    for line in ["put a 1", "get a --timeout 2", "transfer-leader 2"] {
        cluster.world.block_on(command(&format!("-s {} {line}", servers.join(","))));
    }
}

#[test]
fn a_watch_asks_every_member_and_continues_within_a_revision() {
    let cluster = start(9);
    let both = TransactionRequest::default().put("a", b"1").put("b", b"2");
    let revision = cluster.world.block_on(cluster.client.transaction(&both)).unwrap().revision.unwrap();
    for id in [1, 2] {
        cluster.pass(SOON);
        cluster.world.block_on(command(&format!("-s 127.0.1.{id}:7400 snapshot")));
        cluster.kill(&[id]);
        cluster.start(&[id]);
    }
    cluster.world.block_on(command("-s 127.0.1.3:7400 transfer-leader 1"));
    let (client, id) =
        (Client::new(["127.0.1.1:7400".to_owned()], TTL), EventId { revision: revision - 1, further: 1 });
    let event = cluster.world.block_on(client.watch_after_event("", id).next()).unwrap();
    assert!(matches!(event, WatchEvent::Put(pair) if pair.key == "b"));
}

#[test]
fn an_operator_finds_and_revokes_the_leases_of_a_revoked_token() {
    let cluster = start(10);
    let Cluster { world, client, .. } = &cluster;
    let admin = client.with_token(&world.block_on(client.create_token(TokenRole::Admin, "")).unwrap());
    let secrets =
        ["a/", "b/"].map(|prefix| world.block_on(admin.create_token(TokenRole::Write, prefix)).unwrap());
    let (tenants, token) =
        (secrets.each_ref().map(|secret| client.with_token(secret)), secrets[0].digest().id());
    world.block_on(async {
        let leaked = tenants[0].grant_lease(TTL).await.unwrap();
        tenants[0].put_expiring("a/1", "1".into(), Expiry::Lease(leaked)).await.unwrap();
        let other = tenants[1].grant_lease(TTL).await.unwrap();
        admin.revoke_token(token).await.unwrap();
        let ids = async |client: &Client, token| {
            client.leases(0, token).await.unwrap().leases.iter().map(|lease| lease.id).collect::<Vec<_>>()
        };
        assert_eq!(ids(&admin, None).await, [leaked, other]);
        assert_eq!(
            (ids(&admin, Some(token)).await, ids(&tenants[1], None).await),
            (vec![leaked], vec![other])
        );
        let usage = admin.lease_usage().await.unwrap();
        assert_eq!((usage.count, &usage.tokens[0].token, usage.tokens[0].count), (3, &token.to_string(), 2));
        let page = admin.range_with_expiry(&RangeQuery::default(), Consistency::Linearizable).await.unwrap();
        assert_eq!(page.entries[0].lease, Some(leaked));
        assert!((5000..=6000).contains(&page.entries[0].remaining_ms.unwrap()));
        assert!(admin.revoke_lease(leaked).await.unwrap());
        assert_eq!(admin.lease_usage().await.unwrap().tokens.len(), 1);
    });
}

#[test]
fn a_restored_cluster_knows_that_its_time_is_not_the_date() {
    let cluster = start(11);
    let set_clocks =
        |offset| (1..=4).for_each(|id| cluster.world.machine([127, 0, 1, id]).set_wall_clock_offset(offset));
    set_clocks(-7_200_000);
    cluster.world.block_on(cluster.client.grant_lease(TTL)).unwrap();
    set_clocks(0);
    cluster.world.block_on(cluster.client.put_expiring("a", "1".into(), Expiry::AfterMs(30_000))).unwrap();
    cluster.pass(2 * SOON);
    let operator = cluster.world.machine([127, 0, 1, 4]).start();
    for line in
        ["-s 127.0.1.1:7400 backup --to /backup", "restore --from /backup --id 4 --data /data --state disk"]
    {
        cluster.world.block_on(operator.run(command(line))).unwrap();
    }
    cluster.kill(&[1, 2, 3]);
    cluster.pass(Duration::from_secs(20));
    let restored = cluster.continue_on_fourth();
    restored.pass(TTL);
    assert!(restored.has("a"));
    restored.pass(TTL);
    assert!(!restored.has("a"));
}

#[test]
fn a_holder_does_not_continue_in_a_restored_cluster_but_a_waiter_does() {
    let cluster = start(12);
    let (holder, first) = cluster.hold();
    let waiter = cluster.world.machine([127, 0, 1, 8]).start();
    let second = waiter.run(async { client().lock("lock", b"second", TTL).await.unwrap().revision() });
    cluster.pass(SOON);
    let operator = cluster.world.machine([127, 0, 1, 1]).start();
    for line in ["-s 127.0.1.1:7400 backup --to /backup", "restore --from /backup --id 1 --data /new"] {
        cluster.world.block_on(operator.run(command(line))).unwrap();
    }
    cluster.kill(&[1, 2, 3]);
    drop(operator.run(command(
        "serve --id 1 --data /new --listen 127.0.1.1:7400 --peer-listen 127.0.1.1:7500 --insecure-peers",
    )));
    cluster.pass(TTL);
    assert_eq!(cluster.world.block_in(&holder, async { first.lease().is_lost() }), Some(true));
    assert!(cluster.world.block_on(second).unwrap() > first.revision() + 1_000_000);
}

#[test]
fn a_holder_and_a_watch_outlast_all_members_that_they_were_given() {
    let cluster = start(13);
    let (holder, lock) = cluster.hold();
    let watcher = cluster.world.machine([127, 0, 1, 8]).start();
    let event = watcher.run(async { client().watch("last", None).next().await });
    (4..=6).for_each(|id| cluster.serve(id, "--state disk --join 127.0.1.1:7500"));
    cluster.pass(2 * TTL);
    // The old members never name a new one as their leader.
    cluster.process(3).kill();
    cluster.world.block_on(command("-s 127.0.1.1:7400 member remove 3"));
    cluster.kill(&[1, 2]);
    cluster.pass(2 * TTL);
    assert_eq!(cluster.world.block_in(&holder, async { lock.lease().is_lost() }), Some(false));
    cluster.world.block_on(command("-s 127.0.1.4:7400 put last 1"));
    assert!(matches!(cluster.world.block_on(event), Some(Ok(WatchEvent::Put(_)))));
}

#[test]
fn a_foreign_key_does_not_block_the_queue_and_a_refused_renewal_leaves_the_holder_its_time() {
    let cluster = start(14);
    let Cluster { world, client, .. } = &cluster;
    let admin = client.with_token(&world.block_on(client.create_token(TokenRole::Admin, "")).unwrap());
    let secret = world.block_on(admin.create_token(TokenRole::Write, "lock")).unwrap();
    world.block_on(admin.put("lock.waiting/notes", "1".into())).unwrap();
    let lock = world.block_on(client.with_token(&secret).lock("lock", b"first", TTL)).unwrap();
    world.block_on(admin.revoke_token(secret.digest().id())).unwrap();
    cluster.pass(TTL / 2);
    assert!(!cluster.world.block_on(async { lock.lease().is_lost() }));
    cluster.pass(TTL / 3);
    assert!(cluster.world.block_on(async { lock.lease().is_lost() }));
}
