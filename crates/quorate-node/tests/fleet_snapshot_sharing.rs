//! Groups and links share the permits and the disk space for snapshots.

use std::io::{self, Read, Write};
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use quorate_log::Directory as _;
use quorate_node::fleet::{Fleet, GroupId, HealthProblem, Limits, Placement};
use quorate_node::{NodeId, Snapshot, StateMachine};

use crate::common::fleet::{eventually, replica};
use crate::common::recovery::pass;
use crate::common::{DEADLINE, Place, until, within, world};
use crate::fleet_snapshots::{DISK_BYTES, Generated, MIB, disk, large_file};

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

/// The states whose snapshots have begun, and how many of these may end.
static BEGUN: Mutex<Vec<u8>> = Mutex::new(Vec::new());
static ALLOWED: AtomicUsize = AtomicUsize::new(0);

struct Gated(u8);

impl StateMachine for Gated {
    type Command = u8;
    type Response = ();

    fn apply(&mut self, _index: u64, value: u8) {
        self.0 = value;
    }
}

impl Snapshot for Gated {
    type Frozen = u8;

    fn freeze(&self) -> u8 {
        self.0
    }

    fn write_snapshot(value: u8, out: &mut dyn Write) -> io::Result<()> {
        if value > 0 {
            BEGUN.lock().unwrap().push(value);
            let (number, start) = (BEGUN.lock().unwrap().len(), std::time::Instant::now());
            while ALLOWED.load(Ordering::SeqCst) < number && start.elapsed() < DEADLINE {
                std::thread::sleep(Duration::from_millis(1));
            }
        }
        out.write_all(&[value])
    }

    fn read_snapshot(&self, input: &mut dyn Read) -> io::Result<Self> {
        let mut value = [0];
        input.read_exact(&mut value).map(|()| Self(value[0]))
    }
}

/// On real threads, because a job blocks.
#[tokio::test]
async fn a_busy_group_passes_its_permit_to_write_a_snapshot_on() {
    let place = Place::new();
    let builder = place.builder(1).bootstrap().snapshot_every(8).verify_every(None);
    let fleet = within(Fleet::start_with(builder, limits(1), |_| Gated(0))).await.unwrap();
    let write = async |group: u8| {
        for _ in 0..8 {
            fleet.group(GroupId::from(group)).propose(group).await.unwrap();
        }
    };
    for group in [1_u8, 2] {
        fleet.create(GroupId::from(group), Placement::voters([1])).await.unwrap();
        write(group).await;
    }
    let mut begun = Vec::new();
    for count in 1..=5 {
        write(1).await;
        ALLOWED.store(count, Ordering::SeqCst);
        begun = eventually(async || BEGUN.lock().unwrap().clone(), |begun| begun.len() > count).await;
    }
    ALLOWED.store(usize::MAX, Ordering::SeqCst);
    assert!(begun.contains(&2), "{begun:?}");
}
