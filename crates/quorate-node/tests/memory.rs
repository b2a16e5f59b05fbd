//! A snapshot that is larger than the memory limit of a node.
//!
//! These tests need their own process, because the limit applies to all threads. A node that exceeds it aborts the
//! process.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::indexing_slicing)]

mod common;

use std::alloc::System;
use std::collections::BTreeMap;
use std::fmt;
use std::io::{self, Read, Write};

use cap::Cap;
use common::{DEADLINE, Place, within};
use quorate_node::fleet::{Fleet, Placement};
use quorate_node::{Builder, IdempotencyKey, Node, Snapshot, StateMachine};
use serde::de::{SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

#[global_allocator]
static MEMORY: Cap<System> = Cap::new(System, usize::MAX);

/// Held by the test that sets the limit.
static TURN: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());

/// Size of the snapshot in bytes.
const SNAPSHOT_BYTES: usize = 96 << 20;

/// Maximum number of bytes that two nodes may allocate in addition to what they use when idle.
const HEADROOM_BYTES: usize = 24 << 20;

/// The same for states with serde's traits. It is less, because JSON is slow without optimization.
const SERDE_HEADROOM_BYTES: usize = 8 << 20;

const PIECE_BYTES: usize = 64 << 10;

/// A number whose snapshot repeats it many times.
#[derive(Default)]
struct Long(u64);

impl StateMachine for Long {
    type Command = u64;
    type Response = ();

    fn apply(&mut self, _index: u64, number: u64) {
        self.0 = number;
    }
}

impl Snapshot for Long {
    type Frozen = u64;

    fn freeze(&self) -> u64 {
        self.0
    }

    fn write_snapshot(number: u64, out: &mut dyn Write) -> io::Result<()> {
        let piece = number.to_le_bytes().repeat(PIECE_BYTES / 8);
        (0..SNAPSHOT_BYTES / PIECE_BYTES).try_for_each(|_| out.write_all(&piece))
    }

    fn read_snapshot(&self, input: &mut dyn Read) -> io::Result<Self> {
        let mut piece = vec![0; PIECE_BYTES];
        let mut number = None;
        for _ in 0..SNAPSHOT_BYTES / PIECE_BYTES {
            input.read_exact(&mut piece)?;
            let first = *number.get_or_insert(u64::from_le_bytes(*piece.first_chunk().unwrap()));
            assert!(piece == first.to_le_bytes().repeat(PIECE_BYTES / 8));
        }
        Ok(Self(number.unwrap()))
    }
}

/// Limits the memory of the process to its current use plus `headroom_bytes`. A panic lifts the limit.
///
/// With `RUST_BACKTRACE`, a panic needs more than the headroom to print its backtrace, and holds a lock while it does. The report of the
/// failed allocation waits for the same lock, so a failed test would hang.
fn limit_memory(headroom_bytes: usize) {
    let report = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        MEMORY.set_limit(usize::MAX).unwrap();
        report(panic);
    }));
    MEMORY.set_limit(MEMORY.allocated() + headroom_bytes).unwrap();
}

fn builder(place: &Place, id: u64) -> Builder {
    place.builder(id).snapshot_keep(0)
}

async fn start_fleet(builder: Builder) -> Fleet<Long> {
    within(Fleet::start(builder.snapshot_every(8).verify_every(None), |_| Long::default())).await.unwrap()
}

async fn start(builder: Builder) -> Node<Long> {
    within(builder.start(Long::default())).await.unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_snapshot_larger_than_memory_is_built_sent_installed_and_read_back() {
    let _turn = TURN.lock().await;
    let place = Place::new();
    let one = start(builder(&place, 1).bootstrap()).await;
    within(one.propose(7)).await.unwrap();
    let two = start(builder(&place, 2).uninitialized()).await;
    limit_memory(HEADROOM_BYTES);
    within(one.snapshot()).await.unwrap();
    // As long as the log is whole, a member needs no snapshot. Each write lets the node go on.
    within(async {
        while one.status().purged.is_none() {
            one.propose(7).await.unwrap();
        }
    })
    .await;
    within(two.join(&[place.addr(1)])).await.unwrap();
    within(one.promote_within(2, DEADLINE)).await.unwrap();
    assert_eq!(within(two.read(|state| state.0)).await.unwrap(), 7);
    assert!(two.peer_counters().snapshot_bytes_received > 0, "it came as a snapshot");
    within(two.shutdown()).await;
    let two = start(builder(&place, 2)).await;
    assert_eq!(within(two.read(|state| state.0)).await.unwrap(), 7);
    MEMORY.set_limit(usize::MAX).unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_group_larger_than_memory_is_moved_loaded_backed_up_restored_and_recovered() {
    let _turn = TURN.lock().await;
    let place = Place::new();
    let read = async |fleet: &Fleet<Long>| fleet.group(1).read(|state| state.0).await.unwrap();
    let one = start_fleet(builder(&place, 1).bootstrap()).await;
    let two = start_fleet(builder(&place, 2).join_as_learner(place.addr(1))).await;
    let group = one.create(1, Placement::voters([1])).await.unwrap();
    limit_memory(HEADROOM_BYTES);
    for _ in 0..8 {
        group.propose(7).await.unwrap();
    }
    common::fleet::replica(&one, 1, |status| status.snapshot_bytes > 0).await;
    one.place(1, Placement::voters([2])).await.unwrap();
    assert!(two.status().await.unwrap().counters.snapshots_installed > 0);
    within(two.shutdown()).await;
    let two = start_fleet(builder(&place, 2)).await;
    assert_eq!(read(&two).await, 7);

    one.backup_to(place.path("backup")).await.unwrap();
    one.remove(1).await.unwrap();
    assert_eq!(one.restore(place.path("backup")).await.unwrap().created, 1);
    assert_eq!(read(&two).await, 7);

    one.place(1, Placement::voters([1, 2])).await.unwrap();
    within(two.abort()).await;
    one.node().force_remove(2).await.unwrap();
    assert_eq!(one.recover(place.path("survivors")).await.unwrap().created, 1);
    assert_eq!(read(&one).await, 7);
    MEMORY.set_limit(usize::MAX).unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn parts_larger_than_memory_are_imported() {
    let _turn = TURN.lock().await;
    let place = Place::new();
    let old = start(builder(&place, 1).bootstrap()).await;
    old.propose(7).await.unwrap();
    old.backup_to(place.path("backup")).await.unwrap();
    let fleet = start_fleet(builder(&place, 2).bootstrap()).await;
    limit_memory(HEADROOM_BYTES);
    let divide = |old: Long| [1, 2].map(|id| (id, Placement::voters([2]), Long(old.0 + id)));
    fleet.import(place.path("backup"), Long::default(), divide).await.unwrap();
    for id in [1, 2] {
        assert_eq!(fleet.group(id).read(|state| state.0).await.unwrap(), 7 + id);
    }
    MEMORY.set_limit(usize::MAX).unwrap();
}

/// Only node 2 has an intact snapshot, and only node 1 the last entry.
#[tokio::test(flavor = "multi_thread")]
async fn damaged_survivors_larger_than_memory_are_merged() {
    let _turn = TURN.lock().await;
    let place = Place::new();
    let one = start_fleet(builder(&place, 1).bootstrap()).await;
    let two = start_fleet(builder(&place, 2).join_as_learner(place.addr(1))).await;
    let three = start_fleet(builder(&place, 3).join_as_learner(place.addr(1))).await;
    let group = one.create(1, Placement::voters([1, 2, 3]).preferring(1)).await.unwrap();
    for _ in 0..8 {
        group.propose(7).await.unwrap();
    }
    for fleet in [&one, &two] {
        common::fleet::replica(fleet, 1, |status| status.snapshot_bytes > 0).await;
        fleet.group(1).read(|_| ()).await.unwrap();
    }
    two.shutdown().await;
    group.propose(8).await.unwrap();
    three.abort().await;
    one.shutdown().await;
    common::damage::rot_snapshots(&place, 1);
    let (one, _two) = tokio::join!(start_fleet(builder(&place, 1)), start_fleet(builder(&place, 2)));
    // The node has noticed the damage, and has begun a repair that lacks a quorum.
    common::fleet::replica(&one, 1, |it| it.is_moving && it.last_index.is_none()).await;
    one.node().force_remove(3).await.unwrap();
    let survey = async || one.survey().await;
    common::fleet::eventually(survey, |survey| survey.nodes.len() == 2).await;
    limit_memory(HEADROOM_BYTES);
    assert_eq!(one.recover(place.path("survivors")).await.unwrap().created, 1);
    assert_eq!(one.group(1).read(|state| state.0).await.unwrap(), 8);
    MEMORY.set_limit(usize::MAX).unwrap();
}

/// A number that serde writes as a list of as many long strings.
#[derive(Debug, Clone, PartialEq)]
struct Pieces(usize);

impl Serialize for Pieces {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        out.collect_seq(std::iter::repeat_n("x".repeat(PIECE_BYTES), self.0))
    }
}

impl<'de> Deserialize<'de> for Pieces {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        input.deserialize_seq(Self(0))
    }
}

impl<'de> Visitor<'de> for Pieces {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a list")
    }

    fn visit_seq<A: SeqAccess<'de>>(mut self, mut list: A) -> Result<Self, A::Error> {
        while list.next_element::<String>()?.is_some() {
            self.0 += 1;
        }
        Ok(self)
    }
}

/// JSON cannot hold an entry of this map.
#[derive(Clone, Serialize, Deserialize)]
struct Derived<const BY_POSITION: bool>(BTreeMap<(), ()>, Pieces);

impl<const BY_POSITION: bool> StateMachine for Derived<BY_POSITION> {
    const BY_POSITION: bool = BY_POSITION;
    type Command = (bool, usize);
    type Response = ();

    fn apply(&mut self, _: u64, (has_entry, pieces): (bool, usize)) {
        *self = Self(has_entry.then_some(((), ())).into_iter().collect(), Pieces(pieces));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_serde_snapshot_of_a_group_is_streamed() {
    let _turn = TURN.lock().await;
    let (place, pieces) = (Place::new(), SERDE_HEADROOM_BYTES / PIECE_BYTES + 1);
    let builder = builder(&place, 1).bootstrap().verify_every(None);
    let fleet = within(Fleet::start(builder, |_| Derived::<true>(BTreeMap::new(), Pieces(0)))).await.unwrap();
    limit_memory(SERDE_HEADROOM_BYTES);
    for has_entry in [false, true] {
        let file = place.path(&format!("backup-{has_entry}"));
        fleet.create(1, Placement::voters([1])).await.unwrap().propose((has_entry, pieces)).await.unwrap();
        fleet.backup_to(&file).await.unwrap();
        fleet.remove(1).await.unwrap();
        fleet.restore(&file).await.unwrap();
        assert_eq!(fleet.group(1).read(|state| state.1.0).await.unwrap(), pieces);
        fleet.remove(1).await.unwrap();
    }
    MEMORY.set_limit(usize::MAX).unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_serde_snapshot_of_a_single_node_is_streamed_by_name() {
    let _turn = TURN.lock().await;
    let (place, pieces) = (Place::new(), SERDE_HEADROOM_BYTES / PIECE_BYTES + 1);
    let empty = || Derived::<false>(BTreeMap::new(), Pieces(0));
    let start = async |builder: Builder| within(builder.verify_every(None).start(empty())).await.unwrap();
    let mut node = start(builder(&place, 1).bootstrap()).await;
    limit_memory(SERDE_HEADROOM_BYTES);
    for has_entry in [false, true] {
        node.propose((has_entry, pieces)).await.unwrap();
        within(node.snapshot()).await.unwrap();
        within(node.shutdown()).await;
        node = start(builder(&place, 1)).await;
        let read = node.read(|state| (state.0.len(), state.1.0)).await;
        assert_eq!(read.unwrap(), (usize::from(has_entry), pieces));
    }
    MEMORY.set_limit(usize::MAX).unwrap();
}

#[derive(Default, Clone, Serialize, Deserialize)]
struct Count(u64);

impl StateMachine for Count {
    type Command = ();
    type Response = u64;

    fn apply(&mut self, _index: u64, (): ()) -> u64 {
        self.0 += 1;
        self.0
    }
}

/// The bytes that a node with this many idempotency keys allocates at its start, and those that it counts for the keys.
fn memory_with_keys(keys: usize) -> (usize, usize) {
    let place = Place::new();
    let run = || tokio::runtime::Runtime::new().unwrap();
    run().block_on(async {
        let node = within(builder(&place, 1).bootstrap().start(Count::default())).await.unwrap();
        for batch in 0..keys / 500 {
            let key = IdempotencyKey::new(Some(u64::MAX), &format!("{batch:036}")).unwrap();
            within(node.propose_many_with_key(key, vec![(); 500])).await.unwrap();
        }
        within(node.snapshot()).await.unwrap();
        within(node.shutdown()).await;
    });

    run().block_on(async {
        let before = MEMORY.allocated();
        let node = within(builder(&place, 1).start(Count::default())).await.unwrap();
        let counted = async || {
            let (metrics, name) = (node.prometheus(), "quorate_limit_used{limit=\"idempotency_bytes\"} ");
            metrics.lines().find_map(|line| line.strip_prefix(name)?.parse::<usize>().ok()).unwrap()
        };
        let counted = common::fleet::eventually(counted, |bytes| *bytes > 0).await;
        (MEMORY.allocated() - before, counted)
    })
}

/// The share of the keys protects a node only if they take no more than they count.
#[test]
fn idempotency_keys_count_with_their_real_size() {
    let _turn = TURN.blocking_lock();
    let (few, many) = (memory_with_keys(500), memory_with_keys(10_500));
    let (allocated, counted) = ((many.0 - few.0) / 10_000, (many.1 - few.1) / 10_000);
    println!("{allocated} bytes are allocated for each key, and {counted} counted");
    assert!(allocated <= counted && counted <= 96);
}
