//! Clients that write and read registers, and record what they saw.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use quorate_check::linearizability::{Operation, What};
use tokio::time::timeout;

use crate::member::Put;
use crate::settings::Risk;
use crate::world::{Running, World};

pub(crate) const KEYS: u64 = 3;

const WAIT_MAX: Duration = Duration::from_millis(300);

/// Runs until it is aborted. Asks any member that believes to lead, so deposed leaders get requests too.
pub(crate) async fn client(world: Arc<World>, client: u64) {
    loop {
        world.pause(1, 80).await;
        if world.percent(60) {
            if let Some(leader) = world.pick(world.leaders()) {
                write(&world, client, &leader).await;
            }
        } else {
            let anyone = world.settings.takes(Risk::LocalReads) || world.percent(10);
            if let Some(target) = world.pick(if anyone { world.all_running() } else { world.leaders() }) {
                read(&world, client, &target).await;
            }
        }
    }
}

/// Returns whether the write was acknowledged.
pub(crate) async fn write(world: &World, client: u64, target: &Running) -> bool {
    let (key, began) = (world.below(KEYS), world.moment());
    // An entry may commit after any error, so the write counts as open until it is acknowledged.
    let place = world.lock().history.len();
    world.lock().history.push(Operation { client, key, began, ended: None, what: What::Put(began) });
    let answer = timeout(WAIT_MAX, target.member.write(Put { key, value: began })).await;
    let (Ok(Some(previous)), true) = (answer, target.process.is_alive()) else { return false };
    target.process.count("writes");
    target.process.has_written.store(true, Ordering::Relaxed);
    let ended = Some(world.moment());
    let mut shared = world.lock();
    let what = What::Cas { expect: previous, new: began, met: true };
    shared.history[place] = Operation { client, key, began, ended, what };
    shared.writes_ms.push(world.now_ms());
    true
}

async fn read(world: &World, client: u64, target: &Running) {
    // A restarted leader of openraft 0.9 keeps its term, and reads what it has applied so far. No setting prevents that.
    let may_be_stale = target.process.is_openraft_09() && !target.process.has_written.load(Ordering::Relaxed);
    if may_be_stale && !world.settings.takes(Risk::LeaderRestore) {
        return;
    }
    let (key, began) = (world.below(KEYS), world.moment());
    let Ok(Some(target)) = timeout(WAIT_MAX, confirm(world, target)).await else { return };
    if target.process.is_alive() {
        target.process.count("reads");
        let what = What::Get(target.disk.state().registers.get(&key).copied());
        let ended = Some(world.moment());
        world.trace(format_args!("{} reads {key}: {what:?}, from {began}", target.process.id));
        world.lock().history.push(Operation { client, key, began, ended, what });
    }
}

/// Returns a member whose state may now answer a read.
async fn confirm(world: &World, leader: &Running) -> Option<Running> {
    if world.settings.takes(Risk::LocalReads) {
        return Some(leader.clone());
    }
    let index = leader.member.confirm_read().await?;
    // A relaxed read is stale if a client has already seen a later state on a follower. So clients must also read there.
    if world.settings.relaxed_reads && world.percent(50) {
        let reader = world.pick(leader.member.view().nodes).and_then(|id| world.running(id))?;
        while reader.disk.state().next_index <= index {
            world.pause(1, 3).await;
        }
        if reader.process.library != leader.process.library {
            reader.process.count("reads confirmed by the other");
        }
        return Some(reader);
    }
    if leader.disk.state().next_index <= index {
        leader.process.count("relaxed reads behind the commit");
    }
    Some(leader.clone())
}
