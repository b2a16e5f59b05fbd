//! What commands and probes tell an operator while members fail or change, on simulated machines.
//!
//! The cases of `quorate-cluster` show that such clusters serve and lose nothing. They do not read texts or exit codes.

use std::time::Duration;

use quorate_host::fs;
use quorate_node::testing::World;
use quorate_node::tls::Authority;
use quorate_server::access::TokenRole;

use crate::simulated::Cluster;

/// Two machines with all data, and a small third. Snapshots replace their logs all the time, but the third must keep what one of
/// the others lacks.
const SMALL_THIRD: [&str; 3] = [SHORT_LOG, SHORT_LOG, "--snapshot-every 5 --snapshot-keep 0 --log-only"];
const SHORT_LOG: &str = "--snapshot-every 5 --snapshot-keep 0";

#[test]
fn members_are_added_replaced_and_removed_and_the_number_of_copies_stays() {
    let cluster = Cluster::of(&[""; 3]);
    cluster.ok(1, "member rule copies=2", "");
    cluster.serve(4, "");
    cluster.ok(1, "member add --voter 127.0.1.4:7400", "node 4 is a voter");
    cluster.kill(&[3]);
    cluster.serve(5, "");
    cluster.ok(2, "member replace 3 127.0.1.5:7400", "replaced node");
    cluster.ok(4, "member rule", "copies=2: a commit needs 2 of (1, 2, 4, 5)");
    cluster.ok(4, "member remove 1", "no longer a member");
    cluster.ok(4, "member remove 2", "no longer a member");
    cluster.exits(
        4,
        "member remove 5",
        1,
        "copies=2 does not fit the voters: the number of voters would be 1",
    );
    for line in ["member rule majority", "member remove 5", "put k 1"] {
        cluster.ok(4, line, "");
    }
}

#[test]
fn init_succeeds_on_each_node_of_a_cluster_and_creates_no_other() {
    let cluster = Cluster::of(&[""; 2]);
    cluster.ok(1, "init", "nothing has changed");
    cluster.ok(2, "init", "already belongs to cluster");
    // This node has not joined yet.
    cluster.serve(3, "--join 127.0.1.1:7500");
    cluster.ok(3, "init --json", r#""bootstrapped_here":false"#);
    cluster.until("three voters", || cluster.voters().len() == 3);
}

#[test]
fn the_status_notices_addresses_of_different_clusters() {
    let cluster = Cluster::of(&[""; 2]);
    cluster.serve(3, "");
    cluster.ok(3, "init", "");
    assert!(!cluster.ok(2, "status -s 127.0.1.1:7400,127.0.1.4:7400", "").contains("different clusters"));
    cluster.ok(3, "status -s 127.0.1.1:7400", "different clusters");
    cluster.exits(3, "status --check -s 127.0.1.1:7400", 1, "127.0.1.3:7400 to ");
}

/// With a third voter that is down, the loss of any other voter would stop the cluster.
#[test]
fn a_member_that_is_down_is_not_promoted_and_does_not_count_in_a_removal() {
    let cluster = Cluster::of(&[""; 2]);
    cluster.serve(3, "");
    cluster.ok(3, "join 127.0.1.1:7500", "");
    cluster.ok(3, "range", "");
    cluster.kill(&[3]);
    cluster.says(1, "status", "problem: Node 3 does not respond");
    assert!(cluster.exits(1, "member promote 3", 1, "not ready").contains("check that it runs"));
    assert_eq!(cluster.voters(), [1, 2]);
    cluster.ok(1, "put k v", "");
    cluster.start(&[3]);
    cluster.ok(3, "get k", "v");
    cluster.ok(1, "member promote 3", "");
    assert_eq!(cluster.voters(), [1, 2, 3]);

    cluster.kill(&[3]);
    cluster.says(1, "status", "problem: Node 3 does not respond");
    cluster.exits(1, "member remove 2", 1, "refused: 2 voters would need 2 alive, and 1 are");
}

#[test]
fn without_a_majority_nothing_is_accepted_and_each_command_says_so() {
    let cluster = Cluster::of(&["--request-timeout-ms 1000"; 3]);
    cluster.ok(1, "put k v", "");
    cluster.ok(3, "get k", "v");
    cluster.kill(&[1, 2]);
    let of_clients =
        ["get k", "range", "put k w", "delete k", "cas k w --absent", "watch", "bench --seconds 1"];
    let of_operators = ["status", "member promote 2", "member remove 2", "transfer-leader 3"];
    for line in of_clients.into_iter().chain(of_operators) {
        let said = cluster.exits(3, &format!("{line} --timeout 2"), 5, "quorum of the voters");
        assert!(!said.contains(['{', '}']), "{line} prints a structure of the program: {said}");
    }
    assert_eq!(cluster.ok(3, "get k --stale", ""), "v");
    cluster.start(&[2]);
    assert_eq!(cluster.ok(3, "get k", ""), "v");
    cluster.ok(3, "put k x", "");
}

#[test]
fn a_join_without_a_quorum_does_not_report_an_attempt_that_had_no_time() {
    let cluster = Cluster::of(&[""; 3]);
    cluster.kill(&[1, 2]);
    cluster.serve(4, "");
    let said = cluster.exits(4, "join 127.0.1.3:7500 --timeout 45", 1, "a quorum of the voters");
    assert!(!said.contains("within 0ns"), "{said}");
}

#[test]
fn readers_that_share_a_round_each_report_their_own_timeout() {
    let cluster = Cluster::of(&[""; 3]);
    cluster.kill(&[1, 2]);
    let status_within = async |ms| {
        let client = cluster.client.pinned("127.0.1.3:7400").with_timeout(Duration::from_millis(ms));
        client.status(true).await.unwrap_err().to_string()
    };
    let (short, long) =
        cluster.world.block_on(async { tokio::join!(status_within(1000), status_within(2000)) });
    // A server gives up a tenth of the time before its client.
    assert!(short.contains("within 900 ms"), "{short}");
    assert!(long.contains("within 1800 ms"), "{long}");
}

#[test]
fn an_interface_is_given_by_its_number() {
    for option in ["listen", "peer-listen"] {
        let line = format!("serve --id 1 --data /data --{option} [fe80::1%eth0]:7000");
        let (exit, text) = World::new(1).block_on(crate::simulated::quorate(&line));
        assert!(exit == 2 && text.contains("the number of the interface"), "{text}");
    }
}

/// A write without a response is not reported as failed, because it may still be applied.
#[test]
fn an_answer_that_never_came() {
    let cluster = Cluster::of(&[""; 2]);
    cluster.process(2).halt();
    cluster.exits(1, "put k v --timeout 1", 6, "unknown");
    cluster.process(2).resume();
    // The first write is applied now, so a conditional retry does not write the key again.
    cluster.exits(1, "cas k v --absent", 4, "not as expected");
    cluster.ok(1, "get k", "v");
}

#[test]
fn a_cluster_in_three_zones_survives_the_loss_of_one() {
    let cluster = Cluster::of(&["--zone a", "--zone a", "--zone b", "--zone b", ""]);
    cluster.ok(1, "member set 5 --zone c", "");
    cluster.exits(5, "member rule zones=a,b", 1, "voter 5 is in zone c");
    cluster.ok(5, "member rule zones=a,b,c", "");
    cluster.says(4, "member rule", "zones=a,b,c: a commit needs 2 of (2 of (1, 2), 2 of (3, 4), 1 of (5))");
    cluster.says(4, "member rule", "another voter can take over");
    cluster.ok(4, "member explain", "survives the loss of any one node; all of zone a, b or c.");

    cluster.kill(&[1, 2]);
    cluster.ok(4, "put kept 1", "");
    cluster.says(4, "status", "if the leader fails, no other voter can take over");
    cluster.says(
        4,
        "status",
        "Nodes 1 and 2 do not respond. If the leader fails too, no other node can be elected",
    );
    cluster.exits(4, "member rule copies=4", 1, "4 of (1, 2, 3, 4, 5), and only {3, 4, 5} would answer");
    cluster.kill(&[5]);
    cluster.says(4, "status --timeout 2", "the cluster cannot commit");
    cluster.exits(4, "put lost 1 --timeout 2", 5, "");
}

#[test]
fn half_of_the_voters_commit_with_the_rule_even_as_long_as_they_have_the_leader() {
    let cluster = Cluster::of(&[""; 4]);
    cluster.kill(&[3, 4]);
    cluster.says(1, "status --timeout 2", "the cluster cannot commit");
    cluster.exits(1, "put lost 1 --timeout 2", 5, "");
    cluster.start(&[3, 4]);
    for (id, line) in [(3, "put kept 1"), (4, "get kept"), (1, "member rule even"), (1, "transfer-leader 1")]
    {
        cluster.ok(id, line, "");
    }
    cluster.kill(&[3, 4]);
    cluster.says(1, "status", "if the leader fails, no other voter can take over");
    cluster.ok(1, "put kept 2", "");

    // Two of four commit, so three must elect: one of them has the last write.
    cluster.kill(&[1]);
    cluster.start(&[3]);
    cluster.says(3, "status --timeout 2", "the voters that respond cannot elect a leader");
    cluster.start(&[4]);
    cluster.ok(4, "get kept", "2");
}

#[test]
fn the_small_third_names_the_leader_and_guards_its_metrics() {
    let cluster = Cluster::of(&SMALL_THIRD);
    // The directory remembers that the node is log-only.
    cluster.kill(&[3]);
    cluster.serve(3, "");
    cluster.says(2, "status", "3  follower");
    cluster.serves(3, "/readyz", 200, "");
    cluster.serves(3, "/metrics", 200, "quorate_up 1");
    cluster.ok(3, "put key value", "");
    cluster.serves(3, "/v1/kv/key", 503, "only stores the log");

    let secret = cluster.world.block_on(cluster.client.create_token(TokenRole::Admin, "")).unwrap();
    let token = secret.reveal();
    let with = |token| cluster.fetch(3, "/metrics", &format!("authorization: Bearer {token}\r\n")).0;
    cluster.serves(3, "/metrics", 401, "");
    cluster.serves(3, "/v1/status", 401, "");
    assert_eq!([token, "wrong"].map(with), [200, 401]);
    // A client of another cluster learns neither that its token is wrong, nor who leads here.
    for id in [1, 3] {
        let (code, text) = cluster.fetch(id, "/v1/kv/key", "quorate-cluster: another\r\n");
        assert!(code == 421 && !text.contains("quorate-leader:"), "{text}");
    }
    cluster.kill(&[1, 2]);
    assert_eq!([token, "wrong"].map(with), [200, 503]);
    assert_eq!(["/metrics", "/readyz"].map(|path| cluster.fetch(3, path, "").0), [503; 2]);
}

#[test]
fn the_small_third_is_replaced_only_when_both_machines_hold_all_writes() {
    let cluster = Cluster::of(&SMALL_THIRD);
    cluster.kill(&[2]);
    for number in 0..12 {
        cluster.world.block_on(cluster.client.put(&format!("w/{number}"), "v".into())).unwrap();
    }
    cluster.serve(4, "--log-only");
    cluster.exits(1, "member replace 3 127.0.1.4:7400", 1, "node 2 must come back");
    cluster.start(&[2]);
    cluster.ok(2, "range", "");
    cluster.ok(1, "member replace 3 127.0.1.4:7400", "");
    cluster.kill(&[1]);
    cluster.ok(2, "get w/11", "v");
}

/// While one machine is away, the third keeps everything for it, until its disk is full.
#[test]
fn writes_are_rejected_while_the_disk_of_the_small_third_is_full() {
    let cluster = Cluster::of(&SMALL_THIRD);
    (1..=2).for_each(|id| cluster.machine(id).disk("/").set_capacity(Some(1 << 30)));
    cluster.kill(&[2]);
    let (hasty, value) = (cluster.client.with_timeout(Duration::from_secs(2)), "v".repeat(500_000));
    let mut errors =
        (0..500).filter_map(|_| cluster.world.block_on(hasty.put("large", value.clone().into())).err());
    assert!(errors.any(|error| error.to_string().contains("those of too many voters")));
    assert!(cluster.fetch(1, "/v1/kv/large", "").1.ends_with(&value));
    cluster.says(1, "status", "Node 3: the disk is full");

    cluster.start(&[2]);
    cluster.ok(2, "put after 1", "");
    // The third deletes its log once both machines have it. Until then, it cannot replace one of them.
    cluster.until("space on the third", || !cluster.fetch(3, "/readyz", "").1.contains("the disk is full"));
    let size = |file: &fs::DirEntry| fs::read(&file.path).unwrap().len();
    let largest = cluster.machine(3).with(|| fs::list("/data/snapshots").unwrap().iter().map(size).max());
    assert!(matches!(largest, Some(1..16_384)), "the third has a snapshot of {largest:?} bytes");
    cluster.kill(&[1]);
    cluster.ok(2, "put after 2", "");
    cluster.ok(2, "get after", "2");
}

/// The longest time between two probes of an idle node.
const IDLE_PROBE_INTERVAL: Duration = Duration::from_secs(120);

/// Nothing is written, so only the probes can notice it.
#[test]
fn followers_whose_disks_hang_are_not_ready_and_do_not_count() {
    let cluster = Cluster::of(&[""; 3]);
    cluster.machine(2).set_sync_time("/data/log", Duration::MAX);
    cluster.world.block_on(World::pass(IDLE_PROBE_INTERVAL));
    cluster.serves(2, "/readyz", 503, "\r\n\r\na disk of this node hangs");
    cluster.serves(2, "/metrics", 200, "quorate_alarm{kind=\"disk_hangs\"} 1");
    cluster.says(1, "status", "the cluster can commit; if the leader fails, no other voter can take over");
    cluster.serves(1, "/metrics", 200, "quorate_alarm{kind=\"no_successor\"} 1");
    cluster.exits(1, "transfer-leader 2", 1, "refused");
    // Nothing could be committed after that.
    cluster.exits(1, "member remove 3", 1, "refused");

    cluster.machine(3).set_sync_time("/data/log", Duration::MAX);
    cluster.world.block_on(World::pass(IDLE_PROBE_INTERVAL));
    cluster.says(1, "status", "the cluster cannot commit");
    cluster.serves(1, "/metrics", 200, "quorate_alarm{kind=\"lost_majority\"} 1");
    (2..=3).for_each(|id| cluster.machine(id).set_sync_time("/data/log", Duration::ZERO));
    cluster.says(1, "status", "the cluster can commit; if the leader fails, another voter can take over");
    cluster.until("no alarm", || cluster.fetch(2, "/readyz", "").1.ends_with("\r\n\r\nok\n"));
}

#[test]
fn an_idle_leader_transfers_leadership_whichever_of_its_disks_hangs() {
    let cluster = Cluster::of(&["--state disk"; 3]);
    for folder in ["snapshots", "state", "log"] {
        cluster.ok(1, "transfer-leader 1", "");
        cluster.machine(1).set_sync_time(format!("/data/{folder}"), Duration::MAX);
        cluster.world.block_on(World::pass(IDLE_PROBE_INTERVAL));
        wait_for_a_successor(&cluster);
        cluster.serves(1, "/readyz", 503, &format!("a sync takes seconds for the {folder};"));
        cluster.ok(2, "put k written", "");
        cluster.machine(1).set_sync_time(format!("/data/{folder}"), Duration::ZERO);
        cluster.serves(1, "/readyz", 200, "");
    }
}

fn wait_for_a_successor(cluster: &Cluster) {
    let third = cluster.client.pinned("127.0.1.3:7400");
    cluster.until("another leader", || {
        cluster.world.block_on(third.status(false)).unwrap().node.leader > Some(1)
    });
}

#[test]
fn a_leader_whose_certificate_has_expired_transfers_leadership_once_a_successor_has_a_quorum() {
    for is_voter_down in [false, true] {
        let world = World::new(1);
        let authority = world.machine([127, 0, 1, 1]).with(Authority::create).unwrap();
        for (id, days) in [(1, 10), (2, 100), (3, 100)] {
            world.machine([127, 0, 1, id]).with(|| {
                let issued = authority.issue(id.into(), "main", &[], days).unwrap();
                fs::write("/ca", authority.certificate().unwrap()).unwrap();
                fs::write("/cert", issued.certificate).and(fs::write("/key", issued.key)).unwrap();
            });
        }
        let cluster = Cluster::in_world(world, &["--peer-cert /cert --peer-key /key --peer-ca /ca"; 3]);
        if is_voter_down {
            cluster.kill(&[2]);
            cluster.says(1, "status", "problem: Node 2 does not respond");
        }
        (1..=3).for_each(|id| cluster.machine(id).set_wall_clock_offset(20 * 24 * 3600 * 1000));
        if is_voter_down {
            cluster.says(
                1,
                "status",
                "Node 2 does not respond to the leader; the certificate of this node has expired",
            );
            cluster.ok(1, "put key before", "");
            // Only the successor can connect to it.
            cluster.start(&[2]);
        }
        wait_for_a_successor(&cluster);
        cluster.ok(2, "put key after", "");
        assert!(cluster.fetch(1, "/readyz", "").1.contains("certificate has expired"));
    }
}

#[test]
fn a_machine_whose_disk_was_mounted_late_joins_again_with_its_data() {
    for (flags, reader) in [("--state memory", 3), ("--state disk", 3), ("--log-only", 1)] {
        let cluster = Cluster::of(&["--machine 1", "--machine 2", &format!("--machine 3 {flags}")]);
        let members = || cluster.world.block_on(cluster.client.status(true)).unwrap().members.members;
        let (uid, mut ids) = (members()[2].member.uid, cluster.voters());
        if reader == 3 {
            // Its directory will name its old id as the leader.
            cluster.ok(1, &format!("transfer-leader {}", ids[2]), "");
        }
        for (key, renames) in
            [("a", &[("/data", "/disk")][..]), ("b", &[("/data", "/hidden"), ("/disk", "/data")])]
        {
            cluster.ok(1, &format!("put {key} 1"), "");
            cluster.kill(&[3]);
            cluster.machine(3).with(|| renames.iter().for_each(|(from, to)| fs::rename(from, to).unwrap()));
            cluster.start(&[3]);
            let is_new = || matches!(cluster.voters()[..], [_, _, third] if !ids.contains(&third));
            cluster.until("a new voter", || is_new() && members().len() == 3);
            ids.push(cluster.voters()[2]);
        }
        // The new id outlasts a restart, and its vote counts.
        cluster.kill(&[2, 3]);
        cluster.start(&[3]);
        cluster.ok(1, "put c 1", "");
        cluster.ok(reader, "range", "a\t1\nb\t1\nc\t1\n");
        assert_eq!((cluster.voters()[2], members()[2].member.uid), (ids[4], uid), "{flags}");
    }
}

#[test]
fn a_machine_that_an_operator_removed_stays_out() {
    let cluster = Cluster::of(&["--machine 1", "--machine 2", "--machine 3"]);
    cluster.kill(&[3]);
    cluster.ok(1, &format!("member remove {}", cluster.voters()[2]), "");
    (0..2).for_each(|_| cluster.start_fails(3, 8, "removed"));
    assert_eq!(cluster.world.block_on(cluster.client.status(true)).unwrap().members.members.len(), 2);
}

#[test]
fn a_node_serves_no_anonymous_client_until_its_token_file_is_usable() {
    for content in [Some(""), Some("quorate_old"), None] {
        let world = World::new(1);
        let machine = world.machine([127, 0, 1, 1]);
        machine
            .with(|| content.map_or_else(|| fs::create_dir("/token"), |text| fs::write("/token", text)))
            .unwrap();
        let cluster = Cluster::in_world(world, &["--admin-token /token"]);
        for line in ["put k 1", "get k --stale", "token list", "backup --to /backup"] {
            cluster.exits(1, &format!("{line} --timeout 2"), 5, "--admin-token");
        }
        // The operator removes it, and need not restart the node.
        machine.with(|| fs::remove_file("/token").or_else(|_| fs::remove_dir_all("/token"))).unwrap();
        cluster.exits(1, "put k anonymous --json", 1, r#""code":"unauthorized""#);
        cluster.until("the token", || machine.with(|| fs::exists("/token")));
        let token = machine.with(|| fs::read("/token")).unwrap();
        cluster.world.block_on(async { fs::write("/token", token) }).unwrap();
        cluster.exits(1, "get k --token-file /token", 4, "no key");
    }
}

#[test]
fn the_client_port_taken_for_the_peer_port() {
    let cluster = Cluster::of(&[""]);
    cluster.serve(2, "");
    cluster.exits(2, "join 127.0.1.1:7400 --timeout 45", 1, "no member at 127.0.1.1:7400 accepted this node");
}
