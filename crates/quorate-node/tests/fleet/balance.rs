//! A fleet places the groups that have a number of copies, and moves them as its members change.

use quorate_node::fleet::BalancingChange::{AbsenceMax, Drain, MovesMax, Paused, Undrain};
use quorate_node::fleet::ListedGroup;
use tokio::time::sleep;

use super::*;

pub(super) fn listed(fleet: &Fleet<Lines>) -> Vec<ListedGroup> {
    fleet.list_groups(0.., usize::MAX)
}

/// Waits until nothing moves, and nodes 1 to `N` have these numbers of replicas.
pub(super) async fn until_shares<const N: usize>(fleet: &Fleet<Lines>, shares: [usize; N]) {
    let look = async || {
        let groups = listed(fleet);
        let share = |at| groups.iter().filter(|group| group.nodes.contains(&(at as NodeId + 1))).count();
        (std::array::from_fn(share), groups.iter().any(|group| group.is_moving))
    };
    eventually(look, |found| *found == (shares, false)).await;
}

async fn create(fleet: &Fleet<Lines>, groups: u64) {
    fleet.create_many(0..groups, Placement::copies(3)).await.unwrap();
    for group in 0..groups {
        write(fleet, group, "first").await;
    }
}

#[tokio::test(crate = "world")]
async fn a_new_node_gets_its_share_of_replicas_and_leaders_while_clients_write() {
    let place = Place::for_long_waits();
    let [one, two, _three] = fleets(&place).await;
    create(&two, 12).await;
    two.create_many(0..12, Placement::voters([1])).await.unwrap();
    one.change_balancing(MovesMax(2)).await.unwrap();
    let four = learner(&place, 4).await;
    let clients = async {
        for turn in 0.. {
            assert_eq!(write(&two, turn % 12, turn).await as u64, 2 + turn / 12);
            assert!(listed(&one).iter().filter(|group| group.is_moving).count() <= 2);
            sleep(Duration::from_millis(30)).await;
        }
    };
    tokio::select! { biased; () = until_shares(&one, [9; 4]) => {}, () = clients => {} }
    eventually(async || four.survey().await, |all| all.nodes.values().all(|node| node.leading == 3)).await;
    let before = listed(&one);
    sleep(Duration::from_secs(5)).await;
    assert_eq!(listed(&one), before);
}

#[tokio::test(crate = "world")]
async fn an_absent_node_loses_its_replicas_only_after_the_set_time() {
    let place = Place::for_long_waits();
    let [one, _two, _three, four] = fleets(&place).await;
    create(&one, 8).await;
    one.change_balancing(AbsenceMax(Duration::from_secs(8))).await.unwrap();
    four.abort().await;
    sleep(Duration::from_secs(7)).await;
    until_shares(&one, [6; 4]).await;
    until_shares(&one, [8, 8, 8, 0]).await;
}

#[tokio::test(crate = "world")]
async fn a_move_whose_target_becomes_full_is_taken_back() {
    let place = Place::new();
    world::machine().mount(place.dir(2)).unwrap();
    let [one] = fleets(&place).await;
    one.create_many(0..2, Placement::copies(1)).await.unwrap();
    for turn in 0..8 {
        write(&one, turn % 2, "x".repeat(1 << 20)).await;
    }
    let _two = learner(&place, 2).await;
    while !listed(&one).iter().any(|group| group.is_moving) {
        sleep(Duration::from_millis(1)).await;
    }
    world::machine().disk(place.dir(2)).set_capacity(Some(0));
    until_shares(&one, [2, 0]).await;
    world::machine().disk(place.dir(2)).set_capacity(None);
    until_shares(&one, [1, 1]).await;
}

#[tokio::test(crate = "world")]
async fn groups_that_are_restored_on_too_few_nodes_get_their_copies_back() {
    let place = Place::new();
    let [one, _two, _three] = fleets(&place).await;
    create(&one, 4).await;
    one.backup_to(place.path("backup")).await.unwrap();
    let four = start(place.builder(4).bootstrap().join(place.addr(4))).await;
    assert_eq!(four.restore(place.path("backup")).await.unwrap().shrunk, 4);
    let five = start(place.builder(5).join(place.addr(4))).await;
    until_shares(&four, [0, 0, 0, 4, 4]).await;
    assert_eq!(write(&five, 3, "second").await, 2);
}

#[tokio::test(crate = "world")]
async fn bad_requests_are_refused_and_the_first_use_needs_only_a_quorum() {
    let place = Place::new();
    let [one, _two, three] = fleets(&place).await;
    for placement in
        [0, 4, usize::MAX].map(Placement::copies).into_iter().chain([Placement::copies(1).with_learners([1])])
    {
        fails!(one.create(1, placement), GroupError::Invalid { .. });
    }
    fails!(one.create(1, Placement::copies(2).preferring(1)), GroupError::Invalid { cause } if cause.contains("chooses the leader"));
    fails!(one.create_many(0.., Placement::copies(1)), GroupError::Invalid { .. });
    fails!(one.change_balancing(MovesMax(0)), GroupError::Invalid { .. });
    three.abort().await;
    one.create(1, Placement::copies(1)).await.unwrap();
    one.create_many([2], Placement::voters([1])).await.unwrap();
    one.change_balancing(Paused(true)).await.unwrap();
}

#[tokio::test(crate = "world")]
async fn an_application_may_have_placements_in_its_commands() {
    #[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
    struct Last(Option<Placement>);

    impl StateMachine for Last {
        type Command = Placement;
        type Response = Option<Placement>;

        fn apply(&mut self, _index: u64, placement: Placement) -> Option<Placement> {
            self.0.replace(placement)
        }
    }

    let place = Place::new();
    for last in [None, Some(Placement::copies(3))] {
        let node = place.builder(1).bootstrap().start(Last::default()).await.unwrap();
        assert_eq!(node.propose(Placement::voters([5])).await.unwrap(), last);
        assert_eq!(node.propose(Placement::copies(3)).await.unwrap(), Some(Placement::voters([5])));
        node.shutdown().await;
    }
}

#[tokio::test(crate = "world")]
async fn two_dead_targets_are_replaced_also_for_a_group_from_a_state() {
    let place = Place::new();
    let [one] = fleets(&place).await;
    let state = one.create(0, Placement::copies(1)).await.unwrap().snapshot().await.unwrap();
    for id in [2, 3] {
        learner(&place, id).await.abort().await;
    }
    let hasty = one.with_timeout(Duration::from_secs(2));
    fails!(hasty.place(0, Placement::copies(3)), GroupError::Timeout { .. });
    fails!(hasty.create_from(1, Placement::copies(3), state), GroupError::Timeout { .. });
    let _others = (learner(&place, 4).await, learner(&place, 5).await);
    until_shares(&one, [2, 0, 0, 2, 2]).await;
}

#[tokio::test(crate = "world")]
async fn a_full_node_gets_no_new_group() {
    let place = Place::new();
    world::machine().mount(place.dir(2)).unwrap();
    let ([one], two) = (fleets(&place).await, learner(&place, 2).await);
    one.create_many(0..4, Placement::voters([1])).await.unwrap();
    // A new member gets no group before the leader has heard from it.
    eventually(async || one.node().members(), |list| list.members[1].last_contact_ms.is_some()).await;
    let group = one.create(4, Placement::copies(1)).await.unwrap();
    assert_eq!(one.placement(4).unwrap().voters, [2].into());
    write(&one, 4, "first").await;
    world::machine().disk(place.dir(2)).set_capacity(Some(0));
    while group.propose("x".repeat(1 << 19)).await.is_ok() {}
    eventually(async || two.status().await.unwrap(), |status| status.is_full).await;
    // The leader polls the health of the members twice a second.
    sleep(Duration::from_secs(1)).await;
    one.create(5, Placement::copies(1)).await.unwrap();
    assert_eq!(one.placement(5).unwrap().voters, [1].into());
}

#[tokio::test(crate = "world")]
async fn a_follower_creates_no_group_on_a_member_that_is_being_removed() {
    let place = Place::new();
    let [one, two, _three, _four] = fleets(&place).await;
    create(&one, 8).await;
    world::slow_down();
    let (removed, created) = tokio::join!(one.node().remove(4), async {
        eventually(async || listed(&one), |groups| groups.iter().any(|group| group.is_moving)).await;
        two.create(100, Placement::copies(3)).await
    });
    assert!(removed.is_ok() && created.is_ok(), "{removed:?} {created:?}");
}

#[tokio::test(crate = "world")]
async fn a_restore_avoids_a_drained_node() {
    let place = Place::new();
    let [one, _two] = fleets(&place).await;
    one.create(0, Placement::copies(1)).await.unwrap();
    one.backup_to(place.path("backup")).await.unwrap();
    one.remove(0).await.unwrap();
    for change in [Paused(true), Drain(1)] {
        one.change_balancing(change).await.unwrap();
    }
    one.restore(place.path("backup")).await.unwrap();
    assert_eq!(one.placement(0).unwrap().voters, [2].into());
}

#[tokio::test(crate = "world")]
async fn more_stopped_replicas_than_a_status_names_do_not_block_a_drain() {
    let place = Place::new();
    let ([one], two) = (fleets(&place).await, learner(&place, 2).await);
    one.change_balancing(Drain(1)).await.unwrap();
    one.create_many(0..104, Placement::copies(1)).await.unwrap();
    join_all((0..103).map(async |group| hasty(&two).group(group).propose("panic".to_owned()).await)).await;
    for change in [Paused(true), MovesMax(1), Undrain(1), Drain(2), Paused(false)] {
        one.change_balancing(change).await.unwrap();
    }
    until_shares(&one, [1, 103]).await;
}

#[tokio::test(crate = "world")]
async fn a_move_across_a_cut_link_does_not_block_the_others() {
    let (world, mut nodes) = (world::current(), Vec::new());
    world.cut([127, 0, 1, 2], [127, 0, 1, 3]);
    for id in 1..=3 {
        let process = world.machine([127, 0, 1, id]).start();
        let started = process.run(async move {
            let builder = Node::builder(id.into(), "/data", format!("127.0.1.{id}:7000"))
                .heartbeat(Duration::from_millis(40))
                .election_timeout(Duration::from_millis(200), Duration::from_millis(300));
            let fleet =
                start(if id == 1 { builder.bootstrap() } else { builder.join_as_learner("127.0.1.1:7000") })
                    .await;
            if id == 2 {
                for (group, node) in [(1, 1), (0, 2)] {
                    let mut placement = Placement::voters([node]);
                    placement.copies = Some(1);
                    fleet.create(group, placement).await.unwrap();
                    fleet.change_balancing(Paused(true)).await.unwrap();
                    fleet.change_balancing(Drain(node)).await.unwrap();
                }
                fleet.change_balancing(MovesMax(1)).await.unwrap();
                fleet.change_balancing(Paused(false)).await.unwrap();
            }
            fleet
        });
        nodes.push((started.await.unwrap(), process));
    }
    let held =
        async || Vec::from_iter(listed(&nodes[0].0).into_iter().map(|group| Vec::from_iter(group.nodes)));
    sleep(Duration::from_secs(15)).await;
    assert_eq!(held().await, [vec![2, 3], vec![1]]);
    eventually(held, |held| *held == [vec![2, 3], vec![3]]).await;
}

#[tokio::test(crate = "world")]
async fn a_node_tells_its_status_while_many_queries_wait_for_states() {
    let place = Place::new();
    let ([one], _two, three) = (fleets(&place).await, learner(&place, 2).await, learner(&place, 3).await);
    one.create(0, Placement::voters([2, 3])).await.unwrap();
    three.abort().await;
    for backup in join_all((0..200).map(|_| one.backup())).await {
        tokio::spawn(backup.unwrap().count());
    }
    sleep(Duration::from_secs(1)).await;
    assert!(one.survey().await.nodes.contains_key(&2));
}
