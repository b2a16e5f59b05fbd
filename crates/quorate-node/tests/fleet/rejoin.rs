//! A further survivor joins a recovered cluster with its replicas, or is refused. It can still be recovered itself.

use std::time::Duration;

use quorate_host::fs;
use quorate_node::fleet::{self, Fleet, GroupError, Limits, Placement};
use quorate_node::{NodeId, RecoverError, inspect};

use crate::common::fleet::{Lines, fleets, fleets_with, hasty, lines, replica, start, write};
use crate::common::machines::{id, on_machine, rejoin_late, three_machines};
use crate::common::recovery::{blocking, create, pass, rot, tick, try_lines};
use crate::common::{DEADLINE, Place, world};

async fn look(place: &Place, node: NodeId) -> quorate_node::Survivor {
    let dir = place.dir(node);
    blocking(move || inspect(dir)).await.unwrap()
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
    let refusal = rejoined.await;
    assert!(matches!(refusal, Err(RecoverError::Newer { .. })), "{refusal:?}");
}

#[tokio::test(crate = "world")]
async fn a_rejoined_survivor_can_be_recovered_if_the_first_one_dies_before_it_has_joined() {
    let place = Place::new();
    let all: [_; 3] = fleets(&place).await;
    create(&all[0], 7, [2]).await;
    pass(1).await;
    tokio::join!(all[0].abort(), all[1].abort(), all[2].abort());
    let (first, second) = (place.dir(1), place.dir(2));
    let again = blocking(move || {
        let recovered = fleet::recover::<Lines>(&first, &[], 0).unwrap();
        fleet::rejoin(&second, recovered.cluster_id, recovered.last_log, 0).unwrap();
        fs::remove_dir_all(&first).unwrap();
        fleet::recover::<Lines>(&second, &[], u64::MAX)
    });
    again.await.unwrap();
    assert_eq!(lines(&start(place.builder(2)).await, 7).await, ["first"]);
}

#[tokio::test(crate = "world")]
async fn a_survivor_can_rejoin_after_the_recovery_was_repeated() {
    let place = Place::new();
    let all: [_; 3] = fleets(&place).await;
    create(&all[0], 7, [2]).await;
    pass(1).await;
    tokio::join!(all[0].abort(), all[1].abort(), all[2].abort());
    let (first, again, second) = (place.dir(1), place.dir(1), place.dir(2));
    blocking(move || fleet::recover::<Lines>(first, &[], 0)).await.unwrap();
    let one = start(place.builder(1)).await;
    pass(3).await;
    one.shutdown().await;
    let recovered = blocking(move || fleet::recover::<Lines>(again, &[], 0)).await.unwrap();
    blocking(move || fleet::rejoin(second, recovered.cluster_id, recovered.last_log, 0)).await.unwrap();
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
        let (first, second) = (place.dir(stale), place.dir(1));
        let rejoined = blocking(move || {
            let recovered = fleet::recover::<Lines>(first, &[], 0).unwrap();
            fleet::rejoin(second, recovered.cluster_id, recovered.last_log, 0)
        });
        let refusal = rejoined.await;
        assert!(matches!(refusal, Err(RecoverError::Newer { .. })), "{refusal:?}");
        return;
    }
    panic!("the state was not reached");
}

async fn recovered_after_kill() -> Result<Vec<String>, GroupError> {
    let place = Place::new();
    let [one, two] = fleets(&place).await;
    let (process, builder) = (world::machine().start(), place.builder(3).join(place.addr(1)));
    let three = process.run(async move { start(builder).await }).await.unwrap();
    one.node().promote_within(3, DEADLINE).await.unwrap();
    pass(2).await;
    one.create(7, Placement::voters([3])).await.unwrap();
    write(&one, 7, "acknowledged").await;
    process.kill();
    drop(three);
    one.node().transfer_leader(2).await.unwrap();
    pass(1).await;
    tokio::join!(one.abort(), two.abort());
    let (first, third) = (place.dir(1), place.dir(3));
    let again = blocking(move || {
        let recovered = fleet::recover::<Lines>(&first, &[], 0).unwrap();
        fleet::rejoin(&third, recovered.cluster_id, recovered.last_log, 0).unwrap();
        fs::remove_dir_all(&first).unwrap();
        fleet::recover::<Lines>(&third, &[], 0)
    });
    again.await.unwrap();
    let three = start(place.builder(3)).await;
    pass(3).await;
    try_lines(&three, 7).await
}

#[tokio::test(crate = "world")]
async fn a_rejoined_survivor_that_is_recovered_keeps_a_group_beyond_its_stored_committed_index() {
    assert_eq!(recovered_after_kill().await, Ok(vec!["acknowledged".to_owned()]));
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
    let text = b"\"group\":98";
    for file in
        fs::list(place.dir(2).join("log")).unwrap().iter().filter(|file| file.name().ends_with(".seg"))
    {
        let mut bytes = fs::read(&file.path).unwrap();
        if let Some(at) = bytes.windows(text.len()).position(|part| part == text) {
            bytes[at] ^= 1;
            fs::write(&file.path, &bytes).unwrap();
        }
    }
    let two = start(place.builder(2)).await;
    pass(3).await;
    two.abort().await;
    assert!(look(&place, 2).await.is_damaged, "not reached");
    let (first, second) = (place.dir(1), place.dir(2));
    let again = blocking(move || {
        assert!(fleet::recover::<Lines>(&second, &[], 0).is_err());
        let recovered = fleet::recover::<Lines>(&first, &[], 0).unwrap();
        fleet::rejoin(&second, recovered.cluster_id, recovered.last_log, 0).unwrap();
        fs::remove_dir_all(&first).unwrap();
        fleet::recover::<Lines>(&second, &[], 0)
    });
    let refusal = again.await;
    assert!(matches!(refusal, Err(RecoverError::NoLog { .. })), "{refusal:?}");
}

#[tokio::test(crate = "world")]
async fn a_rejoined_survivor_that_is_recovered_finds_its_replicas_under_an_earlier_id() {
    let place = Place::new();
    let all = three_machines(&place).await;
    let lost = start(place.builder(4).join_as_learner(place.addr(1))).await;
    all[0].create(7, Placement::voters([id(&all[2]), 4])).await.unwrap();
    write(&all[0], 7, "first").await;
    lost.abort().await;
    all[0].node().force_remove(4).await.unwrap();
    let back = rejoin_late(&place, 3, &all[2]).await;
    pass(2).await;
    tokio::join!(all[0].abort(), all[1].abort(), back.abort());
    let (first, third) = (place.dir(1), place.dir(3));
    let again = blocking(move || {
        let recovered = fleet::recover::<Lines>(&first, &[], 0).unwrap();
        fleet::rejoin(&third, recovered.cluster_id, recovered.last_log, 0).unwrap();
        fleet::recover::<Lines>(&third, &[], 0)
    });
    again.await.unwrap();
    let back = start(on_machine(&place, 3)).await;
    pass(5).await;
    let recovered = back.recover(place.path("survivors")).await.unwrap();
    assert_eq!((recovered.created, recovered.lost), (1, vec![]));
}

/// The former leader of the catalog rejoins, is restarted before it has joined, and then joins.
#[tokio::test(crate = "world")]
async fn the_former_leader_rejoins() {
    let place = Place::new();
    let all: [_; 3] = fleets(&place).await;
    all[0].create(7, Placement::voters([1])).await.unwrap();
    write(&all[0], 7, "first").await;
    pass(1).await;
    tokio::join!(all[0].abort(), all[1].abort(), all[2].abort());
    let (first, second) = (place.dir(2), place.dir(1));
    let rejoined = blocking(move || {
        let recovered = fleet::recover::<Lines>(first, &[], 0).unwrap();
        fleet::rejoin(second, recovered.cluster_id, recovered.last_log, 0)
    });
    rejoined.await.unwrap();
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
