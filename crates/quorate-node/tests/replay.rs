//! A program is tried on the directory of a stopped node.

use std::path::Path;
use std::sync::Arc;

use quorate_host::fs;
use quorate_node::divergence::{DivergenceKind, ReplayVerdict, replay, replay_on_disk};
use quorate_node::fleet::{self, Fleet, Placement};
use quorate_node::recovery::inspect;

use crate::common::account::{Account, Order};
use crate::common::book::{self, Book};
use crate::common::{Place, numbered, world};

#[tokio::test(crate = "world")]
async fn only_what_was_compared_is_the_same() {
    let place = Place::new();
    let (dir, node) =
        (place.dir(1), place.builder(1).bootstrap().start(Account::<0>::default()).await.unwrap());
    node.propose(Order::Pay(10)).await.unwrap();
    node.snapshot().await.unwrap();
    node.propose(Order::PayQuietly(12)).await.unwrap();
    node.shutdown().await;
    let before = inspect(&dir).unwrap();

    assert!(matches!(
        replay(&dir, Account::<1>::default()).unwrap().verdict,
        ReplayVerdict::Differs { kind: DivergenceKind::State, .. }
    ));
    let same = replay(&dir, Account::<0>::default()).unwrap();
    assert_eq!((same.verdict, same.commands, same.responses_compared), (ReplayVerdict::Same, 1, 1));
    let newer = replay(&dir, Account::<1, 1>::default()).unwrap();
    assert!(matches!(newer.verdict, ReplayVerdict::Differs { .. }) && newer.digest != same.digest, "{newer}");
    assert_eq!(replay(&dir, Account::<0, 1>::default()).unwrap().verdict, ReplayVerdict::Same);
    fs::remove_file(dir.join("checksums")).unwrap();
    let alone = replay(&dir, Account::<0>::default()).unwrap();
    assert!(
        alone.to_string().starts_with("nothing to compare with") && alone.digest == same.digest,
        "{alone}"
    );
    assert_eq!(inspect(&dir).unwrap(), before);

    let node = place.builder(1).start(Account::<0>::default()).await.unwrap();
    node.propose(Order::Pay(10)).await.unwrap();
    let at = node.applied().unwrap();
    node.shutdown().await;
    assert_eq!(
        replay(&dir, Account::<1>::default()).unwrap().verdict,
        ReplayVerdict::Differs { kind: DivergenceKind::Response, at }
    );

    let node = place.builder(1).start(Account::<0>::default()).await.unwrap();
    node.propose(Order::Pay(10)).await.unwrap();
    node.snapshot().await.unwrap();
    node.shutdown().await;
    assert_eq!(replay(&dir, Account::<1>::default()).unwrap().verdict, ReplayVerdict::NoCommands);
}

#[tokio::test(crate = "world")]
async fn a_state_on_disk_is_built_again_from_its_log_or_a_backup() {
    let place = Place::new();
    let (dir, backup) = (place.dir(1), place.path("backup"));
    let node = book::start(place.builder(1).bootstrap(), &Arc::default()).await;
    book::add(&node, numbered("apple", 2)).await;
    node.backup_to(&backup).await.unwrap();
    book::add(&node, numbered("pear", 3)).await;
    node.shutdown().await;
    let open = |folder: &Path| Book::open(folder, &Arc::default());
    for (from, commands) in [(None, 5), (Some(backup.into()), 3)] {
        let same = replay_on_disk(&dir, from, open).unwrap();
        assert_eq!(
            (same.verdict, same.commands, same.responses_compared),
            (ReplayVerdict::Same, commands, commands)
        );
    }
    let file = dir.join("state/1/pages");
    let mut pages = fs::read(&file).unwrap();
    pages[2] ^= 2;
    fs::write(&file, &pages).unwrap();
    assert!(matches!(
        replay_on_disk(&dir, None, open).unwrap().verdict,
        ReplayVerdict::Differs { kind: DivergenceKind::State, .. }
    ));
    assert!(fs::read(&file).unwrap() == pages && !fs::exists(dir.join("replay.tmp")));
}

#[tokio::test(crate = "world")]
async fn each_group_has_its_own_result() {
    let place = Place::new();
    let node = Fleet::start(place.builder(1).bootstrap(), |_| Account::<0>::default()).await.unwrap();
    node.create(7, Placement::voters([1])).await.unwrap().propose(Order::Pay(20)).await.unwrap();
    node.create(8, Placement::voters([1])).await.unwrap();
    node.shutdown().await;
    let same = fleet::replay(place.dir(1), |_| Account::<0>::default()).unwrap();
    let verdicts: Vec<_> = same.into_iter().map(|replay| (replay.group, replay.verdict)).collect();
    assert_eq!(
        verdicts,
        [(None, ReplayVerdict::Same), (Some(7), ReplayVerdict::Same), (Some(8), ReplayVerdict::NoCommands)]
    );
    let changed = fleet::replay(place.dir(1), |_| Account::<1>::default()).unwrap();
    assert!(changed[1].to_string().starts_with("group 7: the response to log entry"), "{changed:?}");
    let node = Fleet::start(place.builder(1), |_| Account::<0>::default()).await.unwrap();
    assert_eq!(node.group(7).read(|account| account.balance).await, Ok(20));
}

#[tokio::test(crate = "world")]
async fn a_node_that_stopped_under_load_is_compared_up_to_its_checkpoint() {
    let place = Place::new();
    let node = place.builder(1).bootstrap().start(Account::<0>::default()).await.unwrap();
    node.propose(Order::Pay(1)).await.unwrap();
    tokio::join!(node.shutdown(), async { while node.propose(Order::Pay(1)).await.is_ok() {} });
    let same = replay(place.dir(1), Account::<0>::default()).unwrap();
    assert!(same.verdict == ReplayVerdict::Same && same.index < node.applied(), "{same}");

    let node = place.builder(1).start(Account::<0>::default()).await.unwrap();
    quorate_node::testing::World::pass(std::time::Duration::from_secs(11)).await;
    for _ in 0..5 {
        node.propose(Order::Pay(1)).await.unwrap();
    }
    node.abort().await;
    let killed = replay(place.dir(1), Account::<0>::default()).unwrap();
    assert!(matches!(killed.verdict, ReplayVerdict::NotCompared { .. }), "{killed}");
}

#[tokio::test(crate = "world")]
async fn the_entries_after_the_checkpoint_of_an_earlier_stop_are_counted() {
    let place = Place::new();
    let node = place.builder(1).bootstrap().start(Account::<0>::default()).await.unwrap();
    node.propose(Order::Pay(1)).await.unwrap();
    node.shutdown().await;
    assert_eq!(replay(place.dir(1), Account::<0>::default()).unwrap().entries_left, 0);

    let node = place.builder(1).start(Account::<0>::default()).await.unwrap();
    for _ in 0..5 {
        node.propose(Order::Pay(1)).await.unwrap();
    }
    node.abort().await;
    let killed = replay(place.dir(1), Account::<0>::default()).unwrap();
    assert!(killed.entries_left >= 4 && killed.to_string().contains("not tried"), "{killed}");
}
