//! Steps that the tests of recoveries of fleets share.

use std::time::Duration;

use quorate_node::NodeId;
use quorate_node::fleet::{Fleet, GroupError, GroupId, Placement};
use quorate_node::site::{Site, fs};
use quorate_node::testing::World;

use crate::common::fleet::{Lines, write};
use crate::common::{Place, repeat};

pub async fn pass(seconds: u64) {
    World::pass(Duration::from_secs(seconds)).await;
}

pub async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    Site::default().blocking(work).await.unwrap()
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
