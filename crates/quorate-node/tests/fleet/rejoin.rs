//! A further survivor joins a recovered cluster with its replicas, or is refused. It can still be recovered itself.

use quorate_node::recovery::{RecoverError, inspect};

use super::*;

async fn look(place: &Place, node: NodeId) -> quorate_node::recovery::Survivor {
    let dir = place.dir(node);
    blocking(move || inspect(dir)).await.unwrap()
}

/// Recovers the stopped node `first`, and prepares `second` to join it.
async fn recover_and_rejoin(place: &Place, first: NodeId, second: NodeId) -> Result<(), RecoverError> {
    rejoin_offline(place, second, &recover_offline(place, first, 0).await.unwrap(), 0).await
}

/// Prepares a node to join the recovered node 1, which then loses its disk.
async fn rejoin_in_vain(place: &Place, node: NodeId) {
    recover_and_rejoin(place, 1, node).await.unwrap();
    fs::remove_dir_all(place.dir(1)).unwrap();
}

#[tokio::test(crate = "world")]
async fn a_survivor_with_a_damaged_catalog_does_not_lose_its_groups_in_a_rejoin() {
    let place = Place::new();
    let [one, two, three] = fleets(&place).await;
    one.shutdown().await;
    pass(3).await;
    for group in [8, 9] {
        create(&two, group, [2]).await;
    }
    pass(1).await;
    tokio::join!(two.abort(), three.abort());
    rot(&place, 2, "log", "Create");
    // The start begins a repair, which finds no leader.
    let two = start(place.builder(2)).await;
    pass(3).await;
    two.abort().await;
    let (first, second) = (place.dir(1), place.dir(2));
    let rejoined = blocking(move || {
        let other = inspect(&second).unwrap();
        assert!(other.is_damaged);
        let recovered = fleet::recover::<Lines>(first, &[other], 0)?;
        fleet::rejoin(second, recovered.cluster_id, recovered.last_log, 0)
    });
    fails!(rejoined, RecoverError::Newer { .. });
}

#[tokio::test(crate = "world")]
async fn a_rejoined_survivor_can_be_recovered_if_the_first_one_dies_before_it_has_joined() {
    let place = crashed_with(&[2]).await;
    rejoin_in_vain(&place, 2).await;
    recover_offline(&place, 2, u64::MAX).await.unwrap();
    assert_eq!(lines(&start(place.builder(2)).await, 7).await, ["first"]);
}

#[tokio::test(crate = "world")]
async fn a_survivor_can_rejoin_after_the_recovery_was_repeated() {
    let place = crashed_with(&[2]).await;
    recover_node(&place, 1).await.0.shutdown().await;
    recover_and_rejoin(&place, 1, 2).await.unwrap();
}

/// Figure 8 of the Raft paper: an entry of an earlier term is committed by the blank entry of a later one.
#[tokio::test(crate = "world")]
async fn a_rejoin_counts_a_committed_entry_of_an_earlier_term() {
    for _ in 0..12 {
        world::current().set_delay(Duration::from_millis(1));
        let place = Place::new();
        let [one, two, three] = fleets(&place).await;
        pass(2).await;
        world::current().set_delay(Duration::from_millis(60));
        let before = one.node().status().last_log;
        let crash = async {
            while one.node().status().last_log == before {
                tick().await;
            }
            tokio::join!(two.abort(), three.abort());
        };
        let quick = hasty(&one);
        _ = tokio::join!(quick.create(7, Placement::voters([1])), crash);
        one.abort().await;
        let (two, three) = tokio::join!(start(place.builder(2)), start(place.builder(3)));
        let leads = |fleet: &Fleet<Lines>| fleet.node().leader().is_some_and(|leader| leader.here);
        let appended = |fleet: &Fleet<Lines>| fleet.node().status().last_log != before;
        while !(leads(&two) || leads(&three) || appended(&two) || appended(&three)) {
            tick().await;
        }
        tokio::join!(two.abort(), three.abort());
        let logs =
            [look(&place, 1).await.last_log, look(&place, 2).await.last_log, look(&place, 3).await.last_log];
        let (stale, other) = match (logs[1] > logs[0], logs[2] > logs[0]) {
            (true, false) if logs[2] < logs[0] => (2, 3),
            (false, true) if logs[1] < logs[0] => (3, 2),
            _ => continue,
        };
        world::current().set_delay(Duration::from_millis(1));
        let (one, lost) = tokio::join!(start(place.builder(1)), start(place.builder(other)));
        pass(5).await;
        write(&one, 7, "acknowledged").await;
        pass(1).await;
        tokio::join!(one.abort(), lost.abort());
        fails!(recover_and_rejoin(&place, stale, 1), RecoverError::Newer { .. });
        return;
    }
    panic!("the state was not reached");
}

#[tokio::test(crate = "world")]
async fn a_rejoined_survivor_that_is_recovered_keeps_a_group_beyond_its_stored_committed_index() {
    let place = Place::new();
    let ([one, two, three], process) = with_killable_third(&place).await;
    pass(2).await;
    one.create(7, Placement::voters([3])).await.unwrap();
    write(&one, 7, "acknowledged").await;
    process.kill();
    drop(three);
    one.node().transfer_leader(2).await.unwrap();
    pass(1).await;
    tokio::join!(one.abort(), two.abort());
    rejoin_in_vain(&place, 3).await;
    assert_eq!(lines(&recover_node(&place, 3).await.0, 7).await, ["acknowledged"]);
}

#[tokio::test(crate = "world")]
async fn a_rejoin_does_not_make_a_damaged_catalog_look_intact_to_a_recovery() {
    let place = Place::new();
    let [one, two, three] =
        fleets_with(&place, Limits::default(), |builder| builder.snapshot_every(30)).await;
    for group in 0..30 {
        one.create(group, Placement::voters([1])).await.unwrap();
    }
    pass(2).await;
    for group in [98, 99] {
        one.create(group, Placement::voters([2])).await.unwrap();
        write(&one, group, "acknowledged").await;
    }
    pass(1).await;
    tokio::join!(one.abort(), two.abort(), three.abort());
    rot(&place, 2, "log", "\"group\":98");
    let two = start(place.builder(2)).await;
    pass(3).await;
    two.abort().await;
    assert!(look(&place, 2).await.is_damaged, "not reached");
    assert!(recover_offline(&place, 2, 0).await.is_err());
    rejoin_in_vain(&place, 2).await;
    fails!(recover_offline(&place, 2, 0), RecoverError::NoLog { .. });
}

#[tokio::test(crate = "world")]
async fn a_recovered_node_finds_its_replicas_under_an_earlier_id_also_after_a_rejoin() {
    for has_rejoined in [false, true] {
        let place = Place::new();
        let all = survivor_under_an_earlier_id(&place).await;
        pass(2).await;
        join_all(all.iter().map(Fleet::abort)).await;
        if has_rejoined {
            rejoin_in_vain(&place, 3).await;
        }
        recover_offline(&place, 3, 0).await.unwrap();
        let back = start(on_machine(&place, 3)).await;
        pass(5).await;
        let recovered = back.recover(place.path("survivors")).await.unwrap();
        assert_eq!((recovered.created, recovered.lost), (1, vec![]), "{:?}", back.status().await);
    }
}

/// The former leader of the catalog rejoins, is restarted before it has joined, and then joins.
#[tokio::test(crate = "world")]
async fn the_former_leader_rejoins() {
    let place = crashed_with(&[1]).await;
    recover_and_rejoin(&place, 2, 1).await.unwrap();
    assert!(Fleet::start(place.builder(1).bootstrap(), |_| Lines::default()).await.is_err());
    let one = start(place.builder(1).bootstrap().join(place.addr(2))).await;
    pass(5).await;
    one.abort().await;
    let two = start(place.builder(2)).await;
    let one = start(place.builder(1).join(place.addr(2))).await;
    pass(10).await;
    replica(&one, 7, |status| status.illness.is_none()).await;
    assert_eq!(write(&two, 7, "second").await, 2);
}
