//! Faults in the middle of the stream of a group's snapshot. `memory.rs` shows that it is a stream.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io::{self, Read, Write};

use futures_util::future::try_join_all;
use quorate_log::sim_disk::SimDisk;
use quorate_node::Snapshot;
use serde::{Deserialize, Serialize};

use super::*;
use crate::encodings::as_tuple;

pub(crate) const MIB: u64 = 1 << 20;
pub(crate) const DISK_BYTES: u64 = 32 * MIB;

thread_local! {
    /// Called after each MiB of a snapshot that a state writes or reads.
    static HOOK: RefCell<Box<dyn FnMut()>> = RefCell::new(Box::new(|| ()));
}

/// A state whose snapshot has this many MiB. It ignores the errors of its writes, as a dropped `BufWriter` does.
#[derive(Default)]
pub(crate) struct Generated(pub(super) u8);

impl StateMachine for Generated {
    type Command = u8;
    type Response = String;

    /// The session keeps the response, so the header of a snapshot exceeds one chunk.
    fn apply(&mut self, _index: u64, size: u8) -> String {
        self.0 = size;
        "x".repeat(if size == 6 { 600 << 10 } else { 0 })
    }

    fn frees_space(size: &u8) -> bool {
        *size == 0
    }
}

impl Snapshot for Generated {
    type Frozen = u8;

    fn freeze(&self) -> u8 {
        self.0
    }

    fn write_snapshot(size: u8, out: &mut dyn Write) -> io::Result<()> {
        out.write_all(&[size])?;
        for byte in 0..size {
            _ = out.write_all(&vec![byte; MIB as usize]);
            HOOK.with_borrow_mut(|hook| hook());
        }
        Ok(())
    }

    fn read_snapshot(&self, input: &mut dyn Read) -> io::Result<Self> {
        let (mut size, mut piece) = ([0], vec![0; MIB as usize]);
        input.read_exact(&mut size)?;
        for byte in 0..size[0] {
            input.read_exact(&mut piece)?;
            if piece != vec![byte; MIB as usize] {
                return Err(io::ErrorKind::InvalidData.into());
            }
            HOOK.with_borrow_mut(|hook| hook());
        }
        Ok(Self(size[0]))
    }
}

pub(super) fn large(mib: u8) -> GroupSnapshot {
    GroupSnapshot::at(&Generated(mib), 0).unwrap()
}

/// As [`fleets`], for large states. Without optimization, JSON takes too long for megabytes.
pub(super) async fn large_fleets<const N: usize>(place: &Place) -> [Fleet<Generated>; N] {
    fleets_of(place, Limits::default(), &|builder| builder).await
}

async fn start(builder: Builder) -> Fleet<Generated> {
    let builder = builder.snapshot_every(8).snapshot_keep(0).verify_every(None);
    within(Fleet::start(builder, |_| Generated::default())).await.unwrap()
}

pub(crate) fn disk(place: &Place, node: NodeId) -> SimDisk {
    world::machine().disk(place.dir(node).join("groups"))
}

/// The snapshot file with this ending, once it has 2 MiB.
pub(crate) fn large_file(disk: &SimDisk, ending: &str) -> Option<String> {
    let is_it = |name: &String| {
        name.contains("group-") && name.ends_with(ending) && disk.file_len(name) > Some(2 * MIB)
    };
    disk.list().unwrap().into_iter().find(is_it)
}

pub(super) async fn size_on(fleet: &Fleet<Generated>) -> u8 {
    eventually(async || fleet.group(1).read(|state| state.0).await, Result::is_ok).await.unwrap()
}

/// Two nodes with the segments of a small disk, and without a limit. Node 1 has the snapshot of group 1.
async fn pair(place: &Place, size: u8) -> [Fleet<Generated>; 2] {
    for node in [1, 2] {
        world::machine().mount(place.dir(node).join("groups")).unwrap();
        disk(place, node).set_capacity(Some(DISK_BYTES));
    }
    let one = start(place.builder(1).bootstrap()).await;
    let two = start(place.builder(2).join_as_learner(place.addr(1))).await;
    [1, 2].into_iter().for_each(|node| disk(place, node).set_capacity(None));
    one.create(1, Placement::voters([1])).await.unwrap();
    resize(&one, size).await;
    replica(&one, 1, |status| status.snapshot_bytes > u64::from(size) * MIB).await;
    [one, two]
}

/// Sends enough commands for a snapshot. The last ones are refused if that does not fit.
async fn resize(fleet: &Fleet<Generated>, size: u8) {
    for _ in 0..8 {
        _ = fleet.group(1).propose(size).await;
    }
}

/// Adds node 2 to group 1, and returns in the middle of the transfer.
async fn begin_transfer(place: &Place, one: &Fleet<Generated>) {
    world::slow_down();
    tokio::select! {
        biased;
        () = until(|| large_file(&disk(place, 2), ".tmp").is_some()) => {}
        placed = one.place(1, Placement::voters([1, 2])) => panic!("no temporary file was seen: {placed:?}"),
    }
}

/// The data that the transport has received in streams.
fn streamed_mib(fleet: &Fleet<Generated>) -> u64 {
    fleet.node().peer_counters().snapshot_bytes_received / MIB
}

#[tokio::test(crate = "world")]
async fn a_transfer_continues_after_a_restart_of_its_sender() {
    let place = Place::new();
    let [one, two] = pair(&place, 8).await;
    begin_transfer(&place, &one).await;
    one.abort().await;
    let _one = start(place.builder(1)).await;
    assert_eq!(size_on(&two).await, 8);
    assert!((6..=8).contains(&streamed_mib(&two)), "{}", streamed_mib(&two));
}

#[tokio::test(crate = "world")]
async fn a_replica_that_was_away_receives_only_what_has_changed() {
    let place = Place::new();
    let [one, two] = pair(&place, 4).await;
    one.place(1, Placement::voters([1]).with_learners([2])).await.unwrap();
    assert_eq!((size_on(&two).await, streamed_mib(&two)), (4, 4));
    two.shutdown().await;
    pass(3).await;
    resize(&one, 5).await;
    resize(&one, 5).await;
    pass(3).await;
    let two = start(place.builder(2)).await;
    assert_eq!(size_on(&two).await, 5);
    assert_eq!(two.status().await.unwrap().counters.snapshots_installed, 1);
    assert!(streamed_mib(&two) <= 2, "{}", streamed_mib(&two));
}

#[tokio::test(crate = "world")]
async fn a_snapshot_that_does_not_fit_is_refused_before_its_data() {
    let place = Place::new();
    let [one, two] = pair(&place, 30).await;
    disk(&place, 2).set_capacity(Some(DISK_BYTES));
    tokio::select! {
        biased;
        _ = replica(&one, 1, |status| status.illness == Some(HealthProblem::NoSpace { node: 2 })) => {}
        placed = one.place(1, Placement::voters([1, 2])) => panic!("{placed:?}"),
    }
    assert_eq!(one.node().peer_counters().snapshot_bytes_sent, 0);
    disk(&place, 2).set_capacity(None);
    assert_eq!(size_on(&two).await, 30);
}

#[tokio::test(crate = "world")]
async fn a_transfer_that_keeps_failing_is_repeated_less_often() {
    let place = Place::new();
    let [one, two] = pair(&place, 1).await;
    disk(&place, 2).set_out_of_descriptors(true);
    tokio::select! {
        biased;
        () = pass(5) => {}
        placed = one.place(1, Placement::voters([1, 2])) => panic!("{placed:?}"),
    }
    let attempts = one.status().await.unwrap().counters.snapshots_sent;
    assert!((2..15).contains(&attempts), "{attempts}");
    disk(&place, 2).set_out_of_descriptors(false);
    assert_eq!(size_on(&two).await, 1);
}

#[tokio::test(crate = "world")]
async fn two_large_snapshots_go_to_a_node_at_once_and_small_ones_pass_them() {
    let place = Place::new();
    let [one, two] = pair(&place, 3).await;
    for group in 2..=24 {
        let handle = one.create(group, Placement::voters([1])).await.unwrap();
        for _ in 0..8 {
            handle.propose(if group <= 4 { 3 } else { 0 }).await.unwrap();
        }
    }
    pass(1).await;
    world::slow_down();
    let (mut files_max, mut in_flight_max) = (0, 0);
    let observe = async {
        loop {
            let disk = disk(&place, 2);
            let is_partial = |name: &&String| {
                name.contains(".snap.") && (MIB / 4..2 * MIB).contains(&disk.file_len(name).unwrap_or(0))
            };
            files_max = files_max.max(disk.list().unwrap().iter().filter(is_partial).count());
            let sent = one.status().await.unwrap().counters.snapshots_sent;
            in_flight_max = in_flight_max
                .max(sent.saturating_sub(two.status().await.unwrap().counters.snapshots_installed));
            world::pause().await;
        }
    };
    tokio::select! {
        biased;
        placed = try_join_all((1..=24).map(|group| one.place(group, Placement::voters([1, 2])))) => drop(placed.unwrap()),
        () = observe => {}
    }
    assert_eq!(files_max, 2);
    assert!((9..=18).contains(&in_flight_max), "{in_flight_max}");
}

#[tokio::test(crate = "world")]
async fn an_interrupted_transfer_gives_its_space_to_another_group() {
    let place = Place::new();
    let [one, two] = pair(&place, 6).await;
    one.create(2, Placement::voters([2])).await.unwrap();
    begin_transfer(&place, &one).await;
    one.abort().await;
    disk(&place, 2).set_capacity(Some(DISK_BYTES));
    pass(12).await;
    assert!(large_file(&disk(&place, 2), ".tmp").is_some());
    for _ in 0..8 {
        _ = two.group(2).propose(40).await;
    }
    pass(1).await;
    assert_eq!(large_file(&disk(&place, 2), ".tmp"), None);
}

#[tokio::test(crate = "world")]
async fn an_interrupted_transfer_leaves_no_file_and_is_repeated() {
    let place = Place::new();
    let [one, two] = pair(&place, 6).await;
    begin_transfer(&place, &one).await;
    one.abort().await;
    until(|| large_file(&disk(&place, 2), "").is_none()).await;

    let one = start(place.builder(1)).await;
    begin_transfer(&place, &one).await;
    one.place(1, Placement::voters([1])).await.unwrap();
    until(|| large_file(&disk(&place, 2), "").is_none()).await;

    one.place(1, Placement::voters([2])).await.unwrap();
    assert_eq!(size_on(&two).await, 6);
}

#[tokio::test(crate = "world")]
async fn a_transfer_to_a_disk_that_fills_up_leaves_space_for_other_groups() {
    let place = Place::new();
    let [one, two] = pair(&place, 30).await;
    one.create(2, Placement::voters([2])).await.unwrap();
    begin_transfer(&place, &one).await;
    disk(&place, 2).set_capacity(Some(DISK_BYTES));
    within(async {
        while one.group(1).status().await.unwrap().illness != Some(HealthProblem::NoSpace { node: 2 }) {
            assert!(disk(&place, 2).free().unwrap() > 8 * MIB);
            two.group(2).propose(1).await.unwrap();
            world::pause().await;
        }
    })
    .await;
    assert_eq!(large_file(&disk(&place, 2), ""), None);
    disk(&place, 2).set_capacity(None);
    assert_eq!(size_on(&two).await, 30);
}

#[tokio::test(crate = "world")]
async fn damage_at_either_end_of_a_transfer_is_never_installed() {
    // The sender reads ahead, so its damage is near the end.
    let damages = [(1, ".snap", 9 * MIB, 2), (2, ".tmp", MIB, 1)];
    for (node, ending, offset, built) in damages {
        let place = Place::new();
        let [one, two] = pair(&place, 10).await;
        begin_transfer(&place, &one).await;
        let disk = disk(&place, node);
        disk.rot(&large_file(&disk, ending).unwrap(), offset, |byte| byte ^ 1);
        assert_eq!(size_on(&two).await, 10);
        let counters = one.status().await.unwrap().counters;
        assert_eq!((counters.snapshots_built, counters.snapshots_sent), (built, 2));
    }
}

#[tokio::test(crate = "world")]
async fn damage_while_the_state_machine_reads_is_repaired() {
    let place = Place::new();
    let [one, two] = pair(&place, 6).await;
    let mut once = Some(disk(&place, 2));
    HOOK.set(Box::new(move || {
        if let Some(disk) = once.take() {
            disk.rot(&large_file(&disk, ".snap").unwrap(), 3 * MIB, |byte| byte ^ 1);
        }
    }));
    begin_transfer(&place, &one).await;
    assert_eq!(size_on(&two).await, 6);
    assert_eq!(one.status().await.unwrap().counters.snapshots_sent, 2);
}

#[tokio::test(crate = "world")]
async fn an_own_snapshot_uses_the_reserve_of_the_disk_only_if_it_fits() {
    let place = Place::new();
    let [one, _two] = pair(&place, 0).await;
    let other = one.create(2, Placement::voters([1])).await.unwrap();
    let (disk, (sample, free)) = (disk(&place, 1), std::sync::mpsc::channel());
    disk.set_capacity(Some(DISK_BYTES));
    HOOK.set(Box::new(move || _ = sample.send(disk.free().unwrap())));
    resize(&one, 40).await;
    pass(3).await;
    fails!(one.group(1).propose(1), GroupError::NoSpace { group: 1 });
    other.propose(1).await.unwrap();
    assert!(free.try_iter().min().unwrap() > 8 * MIB);

    // The disk has no space for a temporary copy either.
    assert!(one.backup_to(place.path("backup")).await.unwrap().bytes > 40 * MIB);

    one.group(1).propose(0).await.unwrap();
    replica(&one, 1, |status| status.illness.is_none()).await;
    resize(&one, 20).await;
    replica(&one, 1, |status| status.snapshot_bytes > 20 * MIB).await;
}

#[tokio::test(crate = "world")]
async fn a_backup_returns_to_the_disk_after_a_lack_of_descriptors() {
    let place = Place::new();
    let [one, _two] = pair(&place, 6).await;
    let (disk, (sample, has_file)) = (disk(&place, 1), std::sync::mpsc::channel());
    disk.set_out_of_descriptors(true);
    HOOK.set(Box::new(move || {
        disk.set_out_of_descriptors(false);
        let has_file = large_file(&disk, ".tmp").is_some();
        // The file needs no further descriptor.
        disk.set_out_of_descriptors(has_file);
        _ = sample.send(has_file);
    }));
    assert!(one.backup_to(place.path("backup")).await.unwrap().bytes > 6 * MIB);
    assert_eq!(has_file.try_iter().last(), Some(true));
}

#[tokio::test(crate = "world")]
async fn a_serde_snapshot_for_the_application_needs_no_disk() {
    let place = Place::new();
    world::machine().mount(place.dir(1).join("groups")).unwrap();
    let builder = place.builder(1).bootstrap().verify_every(None);
    let fleet = within(Fleet::start(builder, |_| Lines::default())).await.unwrap();
    let group = fleet.create(1, Placement::voters([1])).await.unwrap();
    write_all(&fleet, 1, vec!["x".repeat(1 << 20); 2]).await;
    pass(3).await;
    let changes = disk(&place, 1).changes();
    group.snapshot().await.unwrap();
    group.snapshot_stale().await.unwrap();
    assert_eq!(disk(&place, 1).changes(), changes);
}

/// Its spool is six times its snapshot: the named encoding does not read the pair back, and JSON escapes the text, and then fails at the
/// map. An ordinary spool would not do, because the simulated disk does not count a file without a name.
#[derive(Clone, Default, Serialize, Deserialize)]
struct LargeSpool(String, BTreeMap<(), ()>, #[serde(deserialize_with = "as_tuple")] std::time::Duration);

impl StateMachine for LargeSpool {
    type Command = usize;
    type Response = ();

    fn apply(&mut self, _index: u64, bytes: usize) {
        *self = Self("\u{1}".repeat(bytes), [((), ())].into(), std::time::Duration::ZERO);
    }
}

#[tokio::test(crate = "world")]
async fn a_single_node_takes_a_serde_snapshot_under_a_quota_that_its_spool_would_exceed() {
    let place = Place::new();
    let folder = place.dir(1).join("snapshots");
    world::machine().mount(&folder).unwrap();
    let builder = place.builder(1).bootstrap().verify_every(None);
    let node = within(builder.start(LargeSpool::default())).await.unwrap();
    node.propose(1 << 20).await.unwrap();
    world::machine().disk(&folder).set_quota(3 * MIB);
    // The first attempt discovers the quota.
    _ = node.snapshot().await;
    node.snapshot().await.unwrap();
}

#[tokio::test(crate = "world")]
async fn a_group_takes_a_serde_snapshot_under_a_quota_that_its_spool_would_exceed() {
    let place = Place::new();
    world::machine().mount(place.dir(1).join("groups")).unwrap();
    let (disk, builder) =
        (disk(&place, 1), place.builder(1).bootstrap().snapshot_every(8).verify_every(None));
    disk.set_capacity(Some(DISK_BYTES));
    let fleet = within(Fleet::start(builder, |_| LargeSpool::default())).await.unwrap();
    let group = fleet.create(1, Placement::voters([1])).await.unwrap();
    pass(1).await;
    disk.set_quota(DISK_BYTES - disk.free().unwrap() + 3 * MIB);
    for _ in 0..8 {
        group.propose(1 << 20).await.unwrap();
    }
    eventually(async || group.status().await.unwrap().snapshot_bytes, |bytes| *bytes > MIB).await;
}

#[tokio::test(crate = "world")]
async fn a_backup_fetches_a_state_again_after_a_reset() {
    let place = Place::new();
    let [_one, two] = pair(&place, 20).await;
    world::slow_down();
    let reset = async {
        until(|| large_file(&disk(&place, 2), ".tmp").is_some()).await;
        reset_connections();
    };
    let (backup, ()) = tokio::join!(two.backup_to(place.path("backup")), reset);
    assert!(backup.unwrap().bytes > 20 * MIB);
}

#[tokio::test(crate = "world")]
async fn a_backup_waits_for_a_sender_that_restarts_within_the_timeout() {
    let place = Place::new();
    let [one, two] = pair(&place, 20).await;
    world::slow_down();
    let restart = async {
        until(|| large_file(&disk(&place, 2), ".tmp").is_some()).await;
        one.abort().await;
        pass(7).await;
        start(place.builder(1)).await
    };
    let two = two.with_timeout(Duration::from_secs(40));
    let (backup, _one) = tokio::join!(two.backup_to(place.path("backup")), restart);
    assert!(backup.unwrap().bytes > 20 * MIB);
}

/// Opening a stream and the query take at most 100 ms for each group.
#[tokio::test(crate = "world")]
async fn a_backup_measures_its_link_only_once() {
    let place = Place::new();
    let [one, two] = pair(&place, 1).await;
    for group in 2..=20 {
        one.create(group, Placement::voters([1])).await.unwrap();
        one.group(group).propose(1).await.unwrap();
    }
    world::slow_down();
    let begun = world::current().elapsed();
    two.backup_to(place.path("backup")).await.unwrap();
    let time = world::current().elapsed() - begun;
    assert!(time < Duration::from_secs(5), "{time:?}");
}

#[tokio::test(crate = "world")]
async fn a_recovery_survives_one_reset_at_any_time() {
    let place = Place::new();
    let [one, _two, three] = fleets(&place).await;
    create(&one, 7, [2, 3]).await;
    lose(&one, &three).await;
    world::slow_down();
    let mut failures = Vec::new();
    for millis in (0..400).step_by(20) {
        pass(2).await;
        let bytes = one.untyped().salvage().await.unwrap();
        let reset = async {
            World::pass(Duration::from_millis(millis)).await;
            reset_connections();
        };
        let (file, ()) = tokio::join!(bytes.collect::<Vec<_>>(), reset);
        let text = String::from_utf8_lossy(&file.concat()).into_owned();
        failures.extend(text.split_once("cannot be read").map(|(_, cause)| (millis, cause.to_owned())));
    }
    assert!(failures.is_empty(), "{failures:#?}");
}

/// Each call of the world draws one of the few connections.
fn reset_connections() {
    for _ in 0..100 {
        world::current().reset_connection([127, 0, 0, 1], [127, 0, 0, 1]);
    }
}

#[tokio::test(crate = "world")]
async fn a_seed_is_not_called_invalid_if_the_disk_fills_up_while_it_is_stored() {
    let place = Place::new();
    world::machine().mount(place.dir(1)).unwrap();
    let disk = world::machine().disk(place.dir(1));
    disk.set_capacity(Some(DISK_BYTES));
    let [one] = large_fleets(&place).await;
    let seed = large(6);

    // The node reads six pieces, and then writes six. Other files take the space from the first written piece to the last.
    let mut pieces = 0;
    HOOK.set(Box::new(move || {
        pieces += 1;
        match pieces {
            7 => disk.set_capacity(Some(DISK_BYTES - disk.free().unwrap())),
            12 => disk.set_capacity(Some(DISK_BYTES)),
            _ => {}
        }
    }));
    fails!(one.create_from(2, Placement::voters([1]), seed.clone()), GroupError::NoSpace { group: 2 });
    one.create_from(2, Placement::voters([1]), seed).await.unwrap();
}

#[tokio::test(crate = "world")]
async fn a_damaged_snapshot_does_not_end_the_replay_of_the_other_groups() {
    let place = Place::new();
    world::machine().mount(place.dir(1)).unwrap();
    let disk = world::machine().disk(place.dir(1));
    let [one] = large_fleets(&place).await;
    one.create_from(7, Placement::voters([1]), large(4)).await.unwrap();
    one.create(8, Placement::voters([1])).await.unwrap().propose(0).await.unwrap();
    one.shutdown().await;
    disk.rot(&large_file(&disk, ".snap").unwrap(), 3 * MIB, |byte| byte ^ 1);

    let replays = fleet::replay(place.dir(1), |_| Generated::default()).unwrap();
    let [_catalog, damaged, whole] = replays.try_into().unwrap();
    assert!(damaged.to_string().contains("the replica is damaged"), "{damaged}");
    assert_eq!((whole.group, whole.commands), (Some(8), 1));
}
