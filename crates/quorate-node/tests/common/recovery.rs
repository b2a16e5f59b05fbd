//! Steps that the tests of recoveries of fleets share.

use std::io::Write as _;
use std::time::Duration;

use futures_util::StreamExt as _;
use quorate_host::{Host, fs};
use quorate_node::fleet::{self, Fleet, GroupError, GroupId, Placement};
use quorate_node::testing::World;
use quorate_node::{BackupFile, NodeId, Recovered};

use crate::common::fleet::{Lines, fleets, hasty, start, write};
use crate::common::{Place, repeat};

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

pub async fn try_lines(fleet: &Fleet<Lines>, group: GroupId) -> Result<Vec<String>, GroupError> {
    fleet.with_timeout(Duration::from_secs(20)).group(group).read(|lines| lines.0.clone()).await
}

/// Flips a bit of `text` in the first segment of a folder that has it.
pub fn rot(place: &Place, node: NodeId, folder: &str, text: &str) {
    for file in fs::list(place.dir(node).join(folder)).unwrap() {
        if !file.name().ends_with(".seg") {
            continue;
        }
        let mut bytes = fs::read(&file.path).unwrap();
        if let Some(at) = bytes.windows(text.len()).position(|part| part == text.as_bytes()) {
            bytes[at] ^= 1;
            return fs::write(&file.path, &bytes).unwrap();
        }
    }
    panic!("{text} is in no segment");
}

pub async fn tick() {
    World::pass(Duration::from_millis(1)).await;
}

pub async fn remove_lost(fleet: &Fleet<Lines>, node: NodeId) {
    repeat(async || fleet.node().force_remove(node).await, Result::is_ok).await.unwrap();
}

/// Recovers the catalog on a stopped node, and starts it.
pub async fn recover_node(place: &Place, node: NodeId) -> (Fleet<Lines>, Recovered) {
    let dir = place.dir(node);
    let recovered = blocking(move || fleet::recover::<Lines>(dir, &[], 0)).await.unwrap();
    let fleet = start(place.builder(node)).await;
    pass(3).await;
    (fleet, recovered)
}

/// Lets the stopped node 2 join the recovered node 1.
pub async fn rejoin(place: &Place, recovered: &Recovered, lose_entries: u64) -> Fleet<Lines> {
    let (dir, id, last) = (place.dir(2), recovered.cluster_id, recovered.last_log);
    blocking(move || fleet::rejoin(dir, id, last, lose_entries)).await.unwrap();
    start(place.builder(2).join_as_learner(place.addr(1))).await
}

pub fn rot_snapshots(place: &Place, node: NodeId) {
    for file in
        fs::list(place.dir(node).join("groups")).unwrap().iter().filter(|it| it.name().ends_with(".snap"))
    {
        let mut bytes = fs::read(&file.path).unwrap();
        *bytes.last_mut().unwrap() ^= 1;
        fs::write(&file.path, &bytes).unwrap();
    }
}

/// In group 7, node 1 has "first", and node 2 also the acknowledged lines `later`. Node 3 is lost, and node 1 is recovered.
pub async fn node_2_is_ahead(place: &Place, later: &[&str]) -> (Fleet<Lines>, Recovered) {
    let [one, two, three] = fleets(place).await;
    one.create(7, Placement::voters([1, 2, 3]).preferring(3)).await.unwrap();
    write(&one, 7, "first").await;
    create(&one, 8, [2]).await;
    pass(2).await;
    one.abort().await;
    for line in later {
        write(&two, 7, line).await;
    }
    pass(1).await;
    // Damage to the last record would look like a write that a crash has interrupted.
    for line in 0..3 {
        write(&two, 8, line).await;
    }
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
