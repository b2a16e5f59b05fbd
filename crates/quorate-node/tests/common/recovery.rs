//! Steps that the tests of recoveries of fleets share.

use std::io::Write as _;
use std::time::Duration;

use futures_util::StreamExt as _;
use quorate_host::Host;
use quorate_node::fleet::{self, Fleet, GroupError, GroupId, Placement};
use quorate_node::recovery::{BackupFile, RecoverError, Recovered};
use quorate_node::testing::{Process, World};
use quorate_node::{NodeId, StateMachine};

use crate::common::fleet::{Lines, fleets, hasty, learner, start, write, write_all};
use crate::common::{DEADLINE, Place, repeat, world};

pub async fn pass(seconds: u64) {
    World::pass(Duration::from_secs(seconds)).await;
}

pub async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    Host::default().blocking(work).await.unwrap()
}

pub async fn create(fleet: &Fleet<Lines>, group: GroupId, voters: impl IntoIterator<Item = NodeId>) {
    fleet.create(group, Placement::voters(voters)).await.unwrap();
    write(fleet, group, "first").await;
}

/// Creates a group that prefers the first of its voters, and writes these lines.
pub async fn create_led(fleet: &Fleet<Lines>, group: GroupId, voters: &[NodeId], lines: &[&str]) {
    fleet.create(group, Placement::voters(voters.to_vec()).preferring(voters[0])).await.unwrap();
    write_all(fleet, group, lines).await;
}

pub async fn try_lines(fleet: &Fleet<Lines>, group: GroupId) -> Result<Vec<String>, GroupError> {
    fleet.with_timeout(Duration::from_secs(20)).group(group).read(|lines| lines.0.clone()).await
}

pub async fn tick() {
    World::pass(Duration::from_millis(1)).await;
}

/// A node dies, and `fleet` removes it by force.
pub async fn lose<S: StateMachine>(fleet: &Fleet<S>, lost: &Fleet<S>) {
    lost.abort().await;
    remove_lost(fleet, lost.node().status().id).await;
}

pub async fn remove_lost<S: StateMachine>(fleet: &Fleet<S>, node: NodeId) {
    repeat(async || fleet.node().force_remove(node).await, Result::is_ok).await.unwrap();
}

pub async fn recover_offline(
    place: &Place,
    node: NodeId,
    lose_entries: u64,
) -> Result<Recovered, RecoverError> {
    let dir = place.dir(node);
    blocking(move || fleet::recover::<Lines>(dir, &[], lose_entries)).await
}

pub async fn rejoin_offline(
    place: &Place,
    node: NodeId,
    recovered: &Recovered,
    lose_entries: u64,
) -> Result<(), RecoverError> {
    let (dir, id, last) = (place.dir(node), recovered.cluster_id, recovered.last_log);
    blocking(move || fleet::rejoin(dir, id, last, lose_entries)).await
}

/// Three nodes have crashed, with group 7 on these voters.
pub async fn crashed_with(voters: &[NodeId]) -> Place {
    let place = Place::new();
    let [one, two, three] = fleets(&place).await;
    create(&one, 7, voters.to_vec()).await;
    pass(1).await;
    tokio::join!(one.abort(), two.abort(), three.abort());
    place
}

/// Three nodes. Node 3 has a process of its own, so that a test can kill it between a write and its sync.
pub async fn with_killable_third(place: &Place) -> ([Fleet<Lines>; 3], Process) {
    let [one, two] = fleets(place).await;
    let (process, builder) = (world::machine().start(), place.builder(3).join(place.addr(1)));
    let three = process.run(start(builder)).await.unwrap();
    one.node().promote_within(3, DEADLINE).await.unwrap();
    ([one, two, three], process)
}

/// Node 3 applies the creation of group 7 before its own catalog log has it. The group acknowledges a line, and all nodes crash.
/// Node 4, if the placement names it, has been down since before the creation.
pub async fn crashed_before_a_creation_was_durable(placement: Placement) -> Place {
    let place = Place::new();
    let log = place.dir(3).join("log");
    world::machine().mount(&log).unwrap();
    let ([one, two, three], process) = with_killable_third(&place).await;
    if placement.voters.contains(&4) {
        let four = learner(&place, 4).await;
        pass(2).await;
        four.abort().await;
    } else {
        pass(2).await;
    }
    world::machine().set_sync_time(&log, Duration::from_secs(2));
    one.create(6, Placement::voters([1])).await.unwrap();
    World::pass(Duration::from_millis(50)).await;
    one.create(7, placement).await.unwrap();
    write(&one, 7, "acknowledged").await;
    process.kill();
    drop(three);
    world::machine().set_sync_time(&log, Duration::from_millis(1));
    tokio::join!(one.abort(), two.abort());
    place
}

/// Recovers the catalog on a stopped node, and starts it.
pub async fn recover_node(place: &Place, node: NodeId) -> (Fleet<Lines>, Recovered) {
    let recovered = recover_offline(place, node, 0).await.unwrap();
    let fleet = start(place.builder(node)).await;
    pass(3).await;
    (fleet, recovered)
}

/// Lets the stopped node 2 join the recovered node 1.
pub async fn rejoin(place: &Place, recovered: &Recovered, lose_entries: u64) -> Fleet<Lines> {
    rejoin_offline(place, 2, recovered, lose_entries).await.unwrap();
    learner(place, 2).await
}

/// In group 7, node 1 has "first", and node 2 also the acknowledged lines `later`. Node 3 is lost, and node 1 is recovered.
pub async fn node_2_is_ahead(place: &Place, later: &[&str]) -> (Fleet<Lines>, Recovered) {
    let [one, two, three] = fleets(place).await;
    create_led(&one, 7, &[3, 1, 2], &["first"]).await;
    create(&one, 8, [2]).await;
    pass(2).await;
    one.abort().await;
    write_all(&two, 7, later).await;
    pass(1).await;
    // Damage to the last record would look like a write that a crash has interrupted.
    write_all(&two, 8, 0..3).await;
    three.abort().await;
    two.shutdown().await;
    recover_node(place, 1).await
}

/// Writes the file of a recovery, as `group recover` does before it changes any group.
pub async fn write_survivors(fleet: &Fleet<Lines>, place: &Place) {
    let bytes = fleet.untyped().salvage().await.unwrap().collect::<Vec<_>>().await.concat();
    let mut file = BackupFile::create(place.path("survivors")).unwrap();
    file.write_all(&bytes).unwrap();
    file.finish().unwrap();
}

/// Stops the followers of group 7, and then its leader, after that has appended 20 entries.
pub async fn crash_with_uncommitted_entries(leader: &Fleet<Lines>, followers: [&Fleet<Lines>; 2]) {
    tokio::join!(followers[0].abort(), followers[1].abort());
    let group = hasty(leader).group(7);
    futures_util::future::join_all((0..20).map(|_| group.propose("never committed".to_owned()))).await;
    leader.abort().await;
}
