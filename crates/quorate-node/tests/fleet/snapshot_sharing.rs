//! Groups and links share the permits and the disk space for snapshots.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Instant;

use super::snapshots::{DISK_BYTES, Generated, MIB, disk, large_file};
use super::*;
use crate::common::sums::{HookedSum, Step};

fn limits(snapshots: usize) -> Limits {
    let mut limits = Limits::default();
    limits.snapshots = snapshots;
    limits
}

/// Nodes with the segments of a small disk. On these, a first snapshot needs twice its size, and about 6 MiB.
async fn nodes<const N: usize>(place: &Place, snapshots: usize) -> [Fleet<Generated>; N] {
    let mut nodes = Vec::new();
    for id in 1..=N as NodeId {
        world::machine().mount(place.dir(id).join("groups")).unwrap();
        disk(place, id).set_capacity(Some(DISK_BYTES));
        let builder = place.builder(id).snapshot_every(8).snapshot_keep(0).verify_every(None);
        let builder = if id == 1 { builder.bootstrap() } else { builder.join_as_learner(place.addr(1)) };
        nodes.push(
            within(Fleet::start_with(builder, limits(snapshots), |_| Generated::default())).await.unwrap(),
        );
        disk(place, id).set_capacity(None);
    }
    nodes.try_into().ok().unwrap()
}

async fn create(fleet: &Fleet<Generated>, group: GroupId, size: u8) {
    let handle = fleet.create(group, Placement::voters([fleet.node().status().id])).await.unwrap();
    for _ in 0..8 {
        handle.propose(size).await.unwrap();
    }
    replica(fleet, group, |status| status.snapshot_bytes > u64::from(size) * MIB).await;
}

/// Begins to add a node to a group.
fn add(fleet: &Fleet<Generated>, group: GroupId, node: NodeId) {
    let (placement, fleet) =
        (Placement::voters([fleet.node().status().id, node]), fleet.with_timeout(DEADLINE));
    tokio::spawn(async move { _ = fleet.place(group, placement).await });
}

async fn installed(fleet: &Fleet<Generated>) -> u64 {
    fleet.status().await.unwrap().counters.snapshots_installed
}

async fn refused(fleet: &Fleet<Generated>, group: GroupId) {
    replica(fleet, group, |status| status.illness == Some(HealthProblem::NoSpace { node: 2 })).await;
}

/// Leaves node 2 this much space for arriving snapshots, with what they have taken already.
fn allow(place: &Place, mib: u64) {
    let disk = disk(place, 2);
    let others = disk.list().unwrap().into_iter().filter(|name| !name.contains(".snap."));
    disk.set_capacity(Some(others.filter_map(|name| disk.file_len(&name)).sum::<u64>() + mib * MIB));
}

/// Interrupts the transfer of group 1 to node 2 after 16 MiB. Returns the name of its file.
async fn interrupt(place: &Place, sender: Fleet<Generated>) -> String {
    let disk = disk(place, 2);
    until(|| large_file(&disk, ".tmp").is_some_and(|name| disk.file_len(&name) > Some(16 * MIB))).await;
    let name = large_file(&disk, ".tmp").unwrap();
    sender.abort().await;
    world::current().set_delay(Duration::from_millis(1));
    name
}

/// Group 2 has been refused for its size, and then the transfer of group 1 was interrupted.
async fn refused_then_interrupted(place: &Place) -> ([Fleet<Generated>; 2], String) {
    let [one, two, three] = nodes(place, 4).await;
    create(&three, 1, 28).await;
    create(&one, 2, 40).await;
    allow(place, 76);
    add(&one, 2, 2);
    refused(&one, 2).await;
    pass(5).await;
    world::slow_down();
    add(&three, 1, 2);
    ([one, two], interrupt(place, three).await)
}

#[tokio::test(crate = "world")]
async fn a_link_with_a_backlog_passes_its_permit_on() {
    let place = Place::new();
    let [one, two, three] = nodes(&place, 1).await;
    for group in 1..=13 {
        create(&one, group, 3).await;
    }
    world::slow_down();
    (1..=12).for_each(|group| add(&one, group, 2));
    eventually(async || installed(&two).await, |count| *count > 0).await;
    eventually(async || two.status().await.unwrap().snapshots_arriving, |count| *count == 1).await;
    assert!((8..=10).contains(&one.status().await.unwrap().snapshots_waiting));
    add(&one, 13, 3);
    eventually(async || installed(&three).await, |count| *count > 0).await;
    let before = installed(&two).await;
    assert!(before <= 8, "{before}");
}

#[tokio::test(crate = "world")]
async fn a_refused_snapshot_gets_the_space_of_a_transfer_that_is_interrupted_later() {
    let place = Place::new();
    let ([_one, two], file) = refused_then_interrupted(&place).await;
    allow(&place, 94);
    pass(22).await;
    assert_eq!(disk(&place, 2).file_len(&file), None);
    replica(&two, 2, |status| status.snapshot_bytes > 40 * MIB).await;
}

#[tokio::test(crate = "world")]
async fn arriving_snapshots_are_limited_after_space_has_returned() {
    let place = Place::new();
    let [one, two, three, four] = nodes(&place, 1).await;
    let senders = [(&one, 1), (&three, 2), (&four, 3)];
    for (sender, group) in senders {
        create(sender, group, 28).await;
    }
    allow(&place, 40);
    senders.into_iter().for_each(|(sender, group)| add(sender, group, 2));
    for (sender, group) in senders {
        refused(sender, group).await;
    }
    pass(1).await;
    world::slow_down();
    let disk = disk(&place, 2);
    disk.set_capacity(None);
    let is_partial = |name: &&String| name.contains(".snap.") && disk.file_len(name) < Some(27 * MIB);
    within(async {
        while installed(&two).await < 3 {
            assert!(disk.list().unwrap().iter().filter(is_partial).count() <= 2);
            world::pause().await;
        }
    })
    .await;
}

#[tokio::test(crate = "world")]
async fn two_links_with_backlogs_take_turns() {
    let place = Place::new();
    let [one, two, three] = nodes(&place, 1).await;
    for group in 1..=24 {
        create(&one, group, 3).await;
    }
    world::slow_down();
    (1..=12).for_each(|group| add(&one, group, 2));
    eventually(async || installed(&two).await, |count| *count > 0).await;
    (13..=24).for_each(|group| add(&one, group, 3));
    let counts = async || [installed(&two).await, installed(&three).await];
    let before = eventually(&counts, |now| now[1] > 0).await;
    let after = eventually(&counts, |now| now[0] + now[1] >= before[0] + before[1] + 8).await;
    assert!(after[0] >= before[0] + 3 && after[1] >= before[1] + 3, "{before:?} {after:?}");
}

#[tokio::test(crate = "world")]
async fn a_transfer_that_runs_out_of_space_gets_that_of_an_interrupted_one() {
    let place = Place::new();
    let [one, two, three] = nodes(&place, 4).await;
    create(&three, 1, 28).await;
    create(&one, 2, 40).await;
    world::slow_down();
    add(&three, 1, 2);
    let file = interrupt(&place, three).await;
    add(&one, 2, 2);
    until(|| one.node().peer_counters().snapshot_bytes_sent > MIB).await;
    allow(&place, 94);
    refused(&one, 2).await;
    // A write makes the log measure the disk.
    create(&two, 3, 0).await;
    pass(18).await;
    assert_eq!(disk(&place, 2).file_len(&file), None);
    replica(&two, 2, |status| status.snapshot_bytes > 40 * MIB).await;
}

#[tokio::test(crate = "world")]
async fn a_snapshot_that_cannot_fit_leaves_interrupted_transfers_alone() {
    let place = Place::new();
    let (_nodes, file) = refused_then_interrupted(&place).await;
    pass(22).await;
    assert!(disk(&place, 2).file_len(&file).is_some());
}

/// Interrupts the transfer of a group of 28 MiB after 16 MiB. By then, its sender has a newer snapshot.
async fn interrupt_outdated(place: &Place, sender: Fleet<Generated>, group: GroupId) {
    let disk = disk(place, 2);
    let earlier = disk.list().unwrap();
    let has = |mib: u64| {
        let is_new = |name: &&String| name.contains(".snap.") && !earlier.contains(*name);
        disk.list().unwrap().iter().filter(is_new).any(|name| disk.file_len(name) > Some(mib * MIB))
    };
    world::slow_down();
    add(&sender, group, 2);
    until(|| has(0)).await;
    let built = async || sender.status().await.unwrap().counters.snapshots_built;
    let before = built().await;
    for _ in 0..8 {
        sender.group(group).propose(28).await.unwrap();
    }
    eventually(&built, |now| *now > before).await;
    until(|| has(16)).await;
    assert!(!has(20), "the transfer is too far");
    sender.abort().await;
}

async fn restart(place: &Place, id: NodeId) -> Fleet<Generated> {
    let builder = place.builder(id).snapshot_every(8).snapshot_keep(0).verify_every(None);
    within(Fleet::start_with(builder, limits(4), |_| Generated::default())).await.unwrap()
}

#[tokio::test(crate = "world")]
async fn a_removed_file_does_not_count_as_space_of_an_interrupted_transfer() {
    let place = Place::new();
    let [one, _two, three] = nodes(&place, 4).await;
    create(&three, 1, 28).await;
    create(&one, 2, 36).await;
    allow(&place, 70);
    interrupt_outdated(&place, three, 1).await;
    let three = restart(&place, 3).await;
    until(|| large_file(&disk(&place, 2), ".tmp").is_none()).await;
    let file = interrupt(&place, three).await;
    pass(12).await;
    assert!(disk(&place, 2).file_len(&file).is_some());
    add(&one, 2, 2);
    refused(&one, 2).await;
    pass(3).await;
    assert!(disk(&place, 2).file_len(&file).is_some());
}

/// Group 1 is being sent to node 2, and group 2 waits.
async fn one_sent_one_waiting(place: &Place, snapshots: usize) -> [Fleet<Generated>; 2] {
    let [one, two] = nodes(place, snapshots).await;
    for (group, size) in [(1, 80), (2, 3), (3, 3)] {
        create(&one, group, size).await;
    }
    world::slow_down();
    add(&one, 1, 2);
    until(|| large_file(&disk(place, 2), ".tmp").is_some()).await;
    add(&one, 2, 2);
    eventually(async || one.status().await.unwrap().snapshots_waiting, |count| *count == 1).await;
    [one, two]
}

#[tokio::test(crate = "world")]
async fn the_permit_of_a_deleted_group_is_passed_on() {
    let place = Place::new();
    let [one, two] = one_sent_one_waiting(&place, 1).await;
    one.remove(2).await.unwrap();
    add(&one, 3, 2);
    replica(&two, 3, |status| status.snapshot_bytes > 3 * MIB).await;
}

#[tokio::test(crate = "world")]
async fn a_link_leaves_the_last_permit_to_another_link() {
    let place = Place::new();
    let [_one, two] = one_sent_one_waiting(&place, 2).await;
    assert_eq!(two.status().await.unwrap().snapshots_arriving, 1);
}

/// Counts the calls that have begun, and blocks each until it is allowed to end.
#[derive(Default)]
struct Gate {
    begun: AtomicUsize,
    allowed: AtomicUsize,
}

impl Gate {
    fn enter(&self) {
        let number = self.begun.fetch_add(1, Ordering::SeqCst) + 1;
        while self.allowed.load(Ordering::SeqCst) < number {
            std::thread::sleep(Duration::from_millis(1));
        }
    }

    async fn reached(&self, count: usize) {
        eventually(async || self.begun.load(Ordering::SeqCst), |begun| *begun >= count).await;
    }
}

#[derive(Default)]
struct Gates {
    apply: Gate,
    write: Gate,
    other_snapshots: AtomicUsize,
}

struct OpenOnDrop(Arc<Gates>);

impl Drop for OpenOnDrop {
    fn drop(&mut self) {
        self.0.apply.allowed.store(usize::MAX, Ordering::SeqCst);
        self.0.write.allowed.store(usize::MAX, Ordering::SeqCst);
    }
}

/// The command 3 blocks, and so does each snapshot of group 1 after its first command.
fn gated(group: GroupId, gates: Arc<Gates>) -> HookedSum {
    HookedSum::new(move |step, number| {
        match (step, number) {
            (Step::Apply, 3) => gates.apply.enter(),
            (Step::WriteSnapshot, 1..) if group == 1 => gates.write.enter(),
            (Step::WriteSnapshot, 1..) => _ = gates.other_snapshots.fetch_add(1, Ordering::SeqCst),
            _ => {}
        }
        Ok(number)
    })
}

/// Group 1 always has a snapshot due. Group 2 is always applying, in jobs that outlast its first grant. On real threads, because jobs block.
#[tokio::test]
async fn busy_groups_share_the_permit_to_write_a_snapshot() {
    let (place, gates) = (Place::new(), Arc::<Gates>::default());
    let builder = place.builder(1).bootstrap().snapshot_every(8).verify_every(None);
    let shared = gates.clone();
    let fleet =
        within(Fleet::start_with(builder, limits(1), move |id| gated(id, shared.clone()))).await.unwrap();
    let _open = OpenOnDrop(gates.clone());
    let write = async |group: GroupId| {
        for _ in 0..8 {
            fleet.group(group).propose(group).await.unwrap();
        }
    };
    for group in [1, 2] {
        fleet.create(group, Placement::voters([1])).await.unwrap();
        write(group).await;
        gates.write.reached(1).await;
    }
    let commit = async || {
        let (before, caller) = (replica(&fleet, 2, |_| true).await.committed, fleet.with_timeout(DEADLINE));
        tokio::spawn(async move { _ = caller.group(2).propose(3).await });
        replica(&fleet, 2, |status| status.committed > before).await;
    };
    let built = async || fleet.status().await.unwrap().counters.snapshots_built;
    commit().await;
    gates.apply.reached(1).await;
    let mut job_duration = Duration::ZERO;
    for round in 1..=10 {
        let start = Instant::now();
        write(1).await;
        commit().await;
        let before = built().await;
        gates.write.allowed.store(round, Ordering::SeqCst);
        eventually(&built, |now| *now > before).await;
        // Each status takes a round of the driver, so group 2 has had its turn after these.
        built().await;
        built().await;
        if round == 1 {
            gates.write.reached(2).await;
            job_duration = start.elapsed() * 3 / 2;
        }
        tokio::time::sleep_until((start + job_duration).into()).await;
        gates.apply.allowed.store(round, Ordering::SeqCst);
        gates.apply.reached(round + 1).await;
        gates.write.reached(round + 1).await;
        if gates.other_snapshots.load(Ordering::SeqCst) > 0 {
            return;
        }
    }
    panic!("group 2 has written no snapshot");
}
