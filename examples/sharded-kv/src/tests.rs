//! Splits that are interrupted, repeated and concurrent, in a test cluster; and the conversion of old data.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use quorate_host::fs;
use quorate_node::fleet::{Fleet, Placement, StorageEngine as _};
use quorate_node::testing::{ManyGroups, Program, TestCluster};
use quorate_node::{Disk, DiskStateMachine as _, Snapshot as _};
use quorate_tables::{TableMachine as _, Tables};
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::time::{sleep, timeout};

use crate::convert::{self, InMemory, Section};
use crate::range::{Command, FIRST, HEAD, PAIRS, PART_PAIRS_MAX, Pairs, Range, Response};
use crate::store::Store;

/// Replaces the store of a node by one that knows no range yet, and has the space for any split.
fn new_store(fleet: &Fleet<Disk<Tables<Range>>>) -> Store {
    Store::start(fleet.clone(), Arc::new(|| Ok(u64::MAX)))
}

fn start(size: u64) -> TestCluster<Disk<Tables<Range>>, ManyGroups> {
    TestCluster::start(
        1,
        size,
        Program::fleet_on_disk([FIRST], Tables::<Range>::open).placement(Placement::voters(1..=size)),
    )
}

fn with_store(test: impl AsyncFnOnce(Store)) {
    finish(start(1), test);
}

/// Runs a test on node 1, and compares the replicas and snapshots of all ranges.
fn finish(mut cluster: TestCluster<Disk<Tables<Range>>, ManyGroups>, test: impl AsyncFnOnce(Store)) {
    cluster.run(1, async |fleet| test(new_store(fleet)).await);
    cluster.settle_by(|range| rows(range)).unwrap();
}

fn rows(range: &Tables<Range>) -> Value {
    let view = range.view();
    let pairs: Pairs = view.range(PAIRS, ..).map(Result::unwrap).collect();
    json!({"head": view.get(HEAD, &()).unwrap(), "pairs": pairs})
}

/// Each key gets itself as its value.
async fn fill(store: &Store, keys: &[String]) {
    let written = join_all(keys.iter().map(|key| store.set(key, Some(key.clone())))).await;
    assert!(written.iter().all(Result::is_ok), "{written:?}");
}

async fn count_pairs(store: &Store, group: u64) -> usize {
    store.fleet.group(group).read(|range| range.view().all(PAIRS).count()).await.unwrap().unwrap() as usize
}

async fn check(store: &Store, keys: &[String]) {
    for (key, read) in keys.iter().zip(join_all(keys.iter().map(|key| store.get(key))).await) {
        assert_eq!(read.unwrap().1.as_ref(), Some(key));
    }
}

#[test]
fn a_split_may_be_dropped_at_any_point() {
    with_store(async |mut store| {
        for polls in 1.. {
            let keys = ["", "a"].map(|suffix| format!("{polls:03}{suffix}"));
            fill(&store, &keys).await;
            let is_complete = polled(polls, store.split(&keys[0])).await;
            store = new_store(&store.fleet);
            check(&store, &keys).await;
            assert_eq!(store.split(&keys[0]).await.unwrap(), store.get(&keys[1]).await.unwrap().0);
            assert_eq!(store.fleet.groups().len(), 1 + polls, "no group is left over");
            if is_complete {
                return assert!(polls > 5, "a split has more steps");
            }
        }
    });
}

#[test]
fn splits_lose_no_key_under_faults() {
    const KEYS: [&str; 4] = ["b", "d", "a", "c"];
    let program = Program::fleet_on_disk([FIRST], Tables::<Range>::open).task(async |fleet| {
        let store = new_store(&fleet);
        for key in KEYS {
            sleep(Duration::from_secs(20)).await;
            let _ = store.split(key).await;
        }
    });
    let (mut cluster, keys) = (TestCluster::start(1, 3, program), KEYS.map(str::to_owned));
    for key in &keys {
        cluster.propose(Command::Write { key: key.clone(), value: Some(key.clone()) }).unwrap();
    }
    cluster.pass_with_faults(Duration::from_secs(180));
    assert!(cluster.groups().len() > 2, "{:?}", cluster.groups());
    finish(cluster, async |store| check(&store, &keys).await);
}

#[test]
fn a_restored_cluster_completes_a_split_from_any_point() {
    let keys: Vec<_> = (0..PART_PAIRS_MAX + 20).map(|number| format!("{number:03}")).collect();
    let mut backups = Vec::new();
    with_store(async |store| {
        fill(&store, &keys).await;
        let (mut split, mut is_complete) = (std::pin::pin!(store.split("005")), false);
        while !is_complete {
            is_complete = polled(1, split.as_mut()).await;
            store.fleet.backup_to("/backup").await.unwrap();
            backups.push(fs::read("/backup").unwrap());
        }
    });
    assert!(backups.len() > 5, "a split has more steps");
    for backup in backups {
        finish(TestCluster::start(1, 1, Program::fleet_on_disk([], Tables::<Range>::open)), async |store| {
            fs::write("/backup", &backup).unwrap();
            store.fleet.restore("/backup").await.unwrap();
            check(&store, &["004", "005", "119"].map(str::to_owned)).await;
            let upper = store.split("005").await.unwrap();
            for (group, expected) in [(FIRST, 5), (upper, keys.len() - 5)] {
                assert_eq!(count_pairs(&store, group).await, expected);
            }
        });
    }
}

#[test]
fn a_range_splits_although_its_placement_names_a_removed_node() {
    finish(start(2), async |store| {
        store.fleet.place(FIRST, Placement::voters([1]).with_learners([2])).await.unwrap();
        store.fleet.node().force_remove(2).await.unwrap();
        let keys = ["a", "b"].map(str::to_owned);
        fill(&store, &keys).await;
        let group = store.split("b").await.unwrap();
        assert_eq!(store.fleet.placement(group), Some(Placement::voters([1])));
        check(&store, &keys).await;
    });
}

#[test]
fn a_range_without_its_pairs_serves_no_key_and_adopting_them_needs_space() {
    with_store(async |store| {
        let (new, key) = (store.fleet.create(7, Placement::voters([1])).await.unwrap(), || "a".to_owned());
        let cut = store.fleet.group(FIRST).propose(Command::Cut { key: key(), to: 7 }).await;
        let Ok(Response::Splitting(part)) = cut else { panic!("{cut:?}") };
        let (adopt, get) = (Command::Adopt(part), Command::Get { key: key() });
        assert!(matches!(new.propose(get.clone()).await, Ok(Response::Incomplete)));
        assert!(!Range::frees_space(&adopt) && !Range::frees_space(&get));
        new.propose(adopt).await.unwrap();
        assert!(matches!(new.propose(get).await, Ok(Response::Value(None))));
    });
}

#[test]
fn large_ranges_are_halved_and_the_fleet_places_the_halves() {
    with_store(async |store| {
        store.fleet.place(FIRST, Placement::copies(1)).await.unwrap();
        let keys: Vec<_> = (0..16).map(|number| format!("{number:01000}")).collect();
        fill(&store, &keys).await;
        timeout(Duration::from_secs(10), store.clone().split_large_ranges(20_000)).await.unwrap_err();
        assert_eq!(store.fleet.groups().len(), 4);
        for group in store.fleet.groups() {
            assert_eq!(count_pairs(&store, group).await, 4);
            assert_eq!(store.fleet.placement(group).unwrap().copies, Some(1));
        }
        check(&store, &keys).await;
    });
}

/// Drops a future after it was polled this often. Returns whether it is complete.
async fn polled(mut polls: usize, future: impl Future) -> bool {
    let mut future = std::pin::pin!(future);
    std::future::poll_fn(|context| {
        polls -= 1;
        match future.as_mut().poll(context) {
            std::task::Poll::Pending if polls == 0 => false.into(),
            poll => poll.map(|_| true),
        }
    })
    .await
}

#[test]
fn concurrent_splits_move_many_parts() {
    with_store(async |store| {
        let keys: Vec<_> = (0..2 * PART_PAIRS_MAX + 20).map(|number| format!("{number:03}")).collect();
        fill(&store, &keys).await;
        let splits = join_all(["005", "200", "005", "zzz", ""].map(|key| store.split(key)));
        let groups = timeout(Duration::from_secs(60), splits).await.unwrap();
        let groups: Vec<_> = groups.into_iter().map(Result::unwrap).collect();
        assert_eq!((groups[0], groups[4]), (groups[2], FIRST));
        assert_eq!(store.fleet.groups().len(), 4);
        check(&new_store(&store.fleet), &keys).await;
    });
}

#[test]
fn a_late_copy_of_a_part_undoes_no_write() {
    with_store(async |store| {
        fill(&store, &["b".to_owned(), "c".to_owned()]).await;
        let cut = store.fleet.group(FIRST).propose(Command::Cut { key: "a".to_owned(), to: 99 }).await;
        let Ok(Response::Splitting(part)) = cut else { panic!("{cut:?}") };
        store.set("b", Some("new".to_owned())).await.unwrap();
        store.set("c", None).await.unwrap();
        store.fleet.group(99).propose(Command::Adopt(part)).await.unwrap();
        assert_eq!(store.get("b").await.unwrap(), (99, Some("new".to_owned())));
        assert_eq!(store.get("c").await.unwrap(), (99, None));
    });
}

#[test]
fn a_half_done_split_is_readable_on_full_disks_also_without_a_replica() {
    let keys: Vec<_> = (0..PART_PAIRS_MAX + 20).map(|number| format!("{number:03}")).collect();
    let mut cluster = start(2);
    let store = cluster.run(1, async |fleet| {
        fleet.place(FIRST, Placement::voters([1])).await.unwrap();
        let store = new_store(fleet);
        fill(&store, &keys).await;
        let old = fleet.group(FIRST);
        let new = fleet.create(7, Placement::voters([1])).await.unwrap();
        let cut = old.propose(Command::Cut { key: "005".to_owned(), to: 7 }).await;
        let Ok(Response::Splitting(part)) = cut else { panic!("{cut:?}") };
        let upto = part.pairs.keys().next_back().cloned();
        new.propose(Command::Adopt(part)).await.unwrap();
        old.propose(Command::Release { to: 7, upto }).await.unwrap();
        store
    });
    cluster.fill_disk(1);
    cluster.pass(Duration::from_secs(60));

    cluster.run(2, async |fleet| {
        let store = new_store(fleet);
        assert_eq!(store.set("110", Some(String::new())).await.unwrap_err().body().code, "no_space");
        check(&store, &["004", "005", "104", "105", "119"].map(str::to_owned)).await;
        for absent in ["050a", "110a"] {
            assert_eq!(store.get(absent).await.unwrap(), (FIRST, None));
        }
    });
    cluster.free_disk(1);
    cluster.pass(Duration::from_secs(60));
    cluster.run(1, async move |_| {
        assert_eq!(store.split("005").await.unwrap(), 7);
        check(&store, &keys).await;
    });
}

#[test]
fn deletions_free_a_full_disk() {
    with_store(async |store| {
        // Leaves 24 MiB of the simulated disk, most of which the node keeps in reserve.
        let free = fs::File::open("/data").unwrap().free().unwrap();
        fs::write("/data/ballast", vec![1; free as usize - (24 << 20)]).unwrap();
        let value = || Some("x".repeat(256 << 10));
        let mut count = 0;
        while store.set(&count.to_string(), value()).await.is_ok() {
            count += 1;
            sleep(Duration::from_secs(2)).await;
        }
        assert!(store.get("0").await.unwrap().1 == value());

        for number in 0..count {
            store.set(&number.to_string(), None).await.unwrap();
        }
        sleep(Duration::from_secs(70)).await;
        store.set("0", value()).await.unwrap();
    });
}

#[test]
fn no_split_begins_while_a_replica_lacks_space() {
    let mut cluster = start(2);
    let short = cluster.run(2, async |fleet| Store::start(fleet.clone(), Arc::new(|| Ok(1 << 20))));
    let is_refused = async |store: Store| {
        let error = store.split("m").await.unwrap_err().body().error;
        assert!(error.starts_with("node 2 lacks"), "{error}");
        store.set("x", None).await.unwrap();
        assert_eq!(store.fleet.groups(), [FIRST]);
    };
    cluster.run(1, async |fleet| is_refused(new_store(fleet)).await);
    cluster.run(2, async |_| is_refused(short).await);
}

#[test]
fn a_complete_new_group_answers_for_keys_that_the_old_one_still_has() {
    with_store(async |store| {
        let key = || "b".to_owned();
        fill(&store, &[key()]).await;
        let cut = store.fleet.group(FIRST).propose(Command::Cut { key: key(), to: 7 }).await;
        let Ok(Response::Splitting(part)) = cut else { unreachable!("{cut:?}") };
        let new = store.fleet.create(7, Placement::voters([1])).await.unwrap();
        for command in [Command::Adopt(part), Command::Write { key: key(), value: None }] {
            new.propose(command).await.unwrap();
        }
        assert_eq!(store.get("b").await.unwrap().1, None);
    });
}

#[test]
fn only_old_commands_get_pairs_in_their_response() {
    with_store(async |store| {
        let key = || "b".to_owned();
        fill(&store, &[key()]).await;
        let group = store.fleet.group(FIRST);
        for command in [Command::Freeze { key: key(), to: 7 }, Command::Write { key: key(), value: None }] {
            assert!(matches!(group.propose(command).await, Ok(Response::Frozen { to: 7, .. })));
        }

        let part = json!({"to": 7, "start": "b", "later": {}, "pairs": {"b": "b"}, "is_last": true});
        let cut = Command::Cut { key: "a".to_owned(), to: 8 };
        for command in [cut, Command::Set { key: key(), value: None }, Command::Get { key: key() }] {
            assert_eq!(Range::command_version(&command), 0);
            assert_eq!(json!(group.propose(command).await.unwrap()), json!({"Splitting": part}));
        }
    });
}

/// The rows of a range with a half-done split. Each form of old data must give exactly these, because members compare them.
fn converted_rows() -> Value {
    let leaving = json!({"to": 300, "start": "m", "next": "n"});
    json!({"head": {"start": "b", "later": {"x": 5}, "leaving": leaving}, "pairs": {"b": "1", "n": "2"}})
}

#[test]
fn old_snapshots_are_converted() {
    let leaving = json!({"to": 300, "start": "m", "later": {"x": 5}, "pairs": {"n": "2"}, "is_last": false});
    let splitting = json!({"start": "b", "pairs": {"b": "1"}, "later": {"x": 5}, "leaving": leaving});
    let initial = json!({"start": "", "pairs": {}, "later": {}});
    for (old, expected) in [(splitting, converted_rows()), (initial, json!({"head": null, "pairs": {}}))] {
        let old: InMemory = serde_json::from_value(old).unwrap();
        let streamed = postcard::to_stdvec(&(1_u8, &old)).unwrap();
        let mut in_memory = Vec::new();
        InMemory::write_snapshot(old, &mut in_memory).unwrap();

        let folder = TempDir::new().unwrap();
        let tables = convert::open(folder.path()).unwrap();
        tables.state(3, 9).read_snapshot(&mut &streamed[..streamed.len() - 1]).unwrap_err();
        for (slot, bytes) in [(1, streamed), (2, in_memory)] {
            let range = tables.state(slot, 9);
            range.read_snapshot(&mut &*bytes).unwrap();
            assert_eq!(rows(&range), expected);
        }
    }
}

/// Writes the range of [`converted_rows`] into slot 1, as 0.1.4 did. Its pairs have 4 bytes.
fn write_old_database(folder: &Path, recorded_bytes: u64) {
    let database = fjall::Database::builder(folder).open().unwrap();
    let rows = database.keyspace("rows", Default::default).unwrap();
    let put = |section, key: &str, value: &[u8]| {
        rows.insert([convert::prefix(1, section), key.into()].concat(), value).unwrap();
    };
    let head = (Some("b"), vec![("x", 5_u64)], Some((300_u64, "m", "m")));
    put(Section::Size, "", &recorded_bytes.to_be_bytes());
    put(Section::RaftMetadata, "applied", b"17");
    put(Section::Head, "", &postcard::to_stdvec(&head).unwrap());
    put(Section::Data, "b", b"1");
    put(Section::Data, "n", b"2");
}

#[test]
fn an_interrupted_conversion_is_repeated_and_shuts_out_the_old_program() {
    let folder = TempDir::new().unwrap();
    let folder = folder.path();
    write_old_database(folder, 4);
    // A crash before the commit leaves a part of the tables.
    fs::create_dir(folder.join("tables")).unwrap();
    fs::write(folder.join("tables/current"), "torn").unwrap();
    for _ in 0..2 {
        let range = convert::open(folder).unwrap().state(1, 9);
        assert_eq!(rows(&range), converted_rows());
        assert_eq!(range.notes().unwrap(), [(b"applied".to_vec(), b"17".to_vec())]);
        assert!(matches!(fjall::Database::builder(folder).open(), Err(fjall::Error::InvalidVersion(_))));
        assert_eq!(fs::list(folder).unwrap().len(), 2, "only the tables and the version remain");
        // A crash after the commit leaves a part of the database.
        fs::create_dir_all(folder.join("keyspaces/1")).unwrap();
    }
}

#[test]
fn a_damaged_database_is_refused_and_kept() {
    let folder = TempDir::new().unwrap();
    write_old_database(folder.path(), 6);
    let refusal = || convert::open(folder.path()).unwrap_err().to_string();
    assert!(refusal().contains("recorded size"));
    fs::remove_file(folder.path().join("version")).unwrap();
    assert!(refusal().contains("`version`"));
    assert!(fs::exists(folder.path().join("0.jnl")));
}

#[test]
fn a_killed_first_start_blocks_no_later_one() {
    for left in ["0.jnl", "version", "version.new"] {
        let folder = TempDir::new().unwrap();
        fs::write(folder.path().join(left), "").unwrap();
        assert!(convert::open(folder.path()).unwrap().slots().unwrap().is_empty());
    }
}

#[test]
fn a_flipped_bit_in_the_tables_is_reported_or_harmless() {
    let folder = TempDir::new().unwrap();
    write_old_database(folder.path(), 4);
    convert::open(folder.path()).unwrap();
    let file = folder.path().join("tables/tables").read_dir().unwrap().next().unwrap().unwrap().path();
    let intact = fs::read(&file).unwrap();

    let mut reported = 0;
    for at in (0..intact.len()).step_by(intact.len() / 16) {
        let mut bytes = intact.clone();
        bytes[at] ^= 1;
        fs::write(&file, bytes).unwrap();
        match convert::open(folder.path()).map(|tables| tables.state(1, 9).view().get(PAIRS, &"b".to_owned()))
        {
            Ok(Ok(value)) => assert_eq!(value.as_deref(), Some("1")),
            _ => reported += 1,
        }
    }
    assert!(reported > 0);
}
