//! A changed program is checked against all rows, while its node votes and stores entries.

use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Barrier, Once};
use std::time::Duration;

use quorate_node::fleet::{Fleet, Limits, Placement};
use quorate_node::{AlarmKind, Builder, DiskStateMachine, Node, StateMachine};
use quorate_tables::{Abort, Index, Rejection, Table, TableMachine, Tables, Transaction, tables};
use serde::{Deserialize, Serialize};
use tempfile::tempdir;

/// The id of the one note that some programs treat differently. The rows before it take several steps.
const LAST: u64 = 100;

const LONG: Duration = Duration::from_secs(120);

#[derive(Serialize, Deserialize)]
struct Note {
    text: String,
    #[serde(default)]
    is_pinned: bool,
}

macro_rules! program {
    ($name:ident, $note:ty, $keys:expr $(, $added:ident since $version:literal)?) => {
        mod $name {
            use super::*;

            pub(super) struct Notes;

            tables! {
                for Notes;
                pub(super) const NOTES: Table<u64, $note> = Table::new("notes");
                const BY_KEY: Index<u64> = NOTES.index("by_key", |id, _| -> Vec<u64> { ($keys)(*id) });
                $(const $added: Index<u64> = NOTES.index("added", |id, _| [*id]).since($version);)?
            }

            impl TableMachine for Notes {
                /// Adds the notes from the first id to the last.
                type Command = (u64, u64);
                type Response = Result<(), Rejection>;
                type Event = ();
                $(const SCHEMA_VERSION: u32 = $version;)?

                fn apply(
                    tx: &mut Transaction<Self>,
                    (first, last): (u64, u64),
                ) -> Result<(), Abort<Rejection>> {
                    for id in first..=last {
                        tx.put(NOTES, id, Note { text: "x".repeat(10_000), is_pinned: id == LAST }.into())?;
                    }
                    Ok(())
                }

                fn rejected(cause: Rejection) -> Self::Response {
                    Err(cause)
                }

                fn frees_space(_: &(u64, u64)) -> bool {
                    false
                }
            }
        }
    };
}

#[derive(Serialize, Deserialize)]
struct Unpinned {
    text: String,
}

impl From<Note> for Unpinned {
    fn from(note: Note) -> Self {
        Self { text: note.text }
    }
}

static COUNTED: AtomicU64 = AtomicU64::new(0);
static SINGLE: Pause = Pause::new();
static FLEET: Pause = Pause::new();
static REFUSED: Pause = Pause::new();
static CREATED: Pause = Pause::new();

program!(first, Note, |id| vec![id]);
program!(unpinned, Unpinned, |id| vec![id]);
program!(fewer_keys, Note, |id| if id == LAST { vec![] } else { vec![id] });
program!(more_keys, Note, |id| if id == LAST { vec![id, 0] } else { vec![id] });
program!(counting, Note, |id| {
    COUNTED.fetch_add(1, Ordering::Relaxed);
    vec![id]
});
program!(pausing, Note, |id| SINGLE.keys(id));
program!(pausing_fleet, Note, |id| FLEET.keys(id));
program!(beside_new_groups, Note, |id| CREATED.keys(id));
program!(wrong_upgrade, Note, |id| REFUSED.keys(id).into_iter().filter(|id| *id != LAST).collect(), ADDED since 1);

/// Holds a check at the last note, while a test looks at the cluster.
struct Pause {
    barrier: Barrier,
    /// A replay of the log may put that note again.
    once: Once,
}

impl Pause {
    const fn new() -> Self {
        Self { barrier: Barrier::new(2), once: Once::new() }
    }

    fn keys(&self, id: u64) -> Vec<u64> {
        if id == LAST {
            self.once.call_once(|| {
                self.barrier.wait();
                self.barrier.wait();
            });
        }
        vec![id]
    }

    /// Waits for the beginning of the pause, or ends it.
    async fn meet(&'static self) {
        // Not a blocking task, for which the runtime of a failed test would wait.
        let (met, meeting) = tokio::sync::oneshot::channel();
        std::thread::spawn(move || met.send(self.barrier.wait()));
        tokio::time::timeout(LONG, meeting).await.unwrap().unwrap();
    }
}

fn builder(id: u64, dir: &Path) -> Builder {
    Node::builder(id, dir.join(id.to_string()), "127.0.0.1:0").request_timeout(LONG)
}

#[tokio::test]
async fn the_last_row_refuses_a_program_and_the_former_one_goes_on() {
    let dir = tempdir().unwrap();
    let single = || builder(1, dir.path()).bootstrap();
    let node = single().start_on_disk(Tables::<first::Notes>::open).await.unwrap();
    node.propose((1, LAST)).await.unwrap().unwrap();
    node.shutdown().await;
    drop(node);

    for (error, cause) in [
        (single().start_on_disk(Tables::<unpinned::Notes>::open).await.err(), "`value.is_pinned`"),
        (single().start_on_disk(Tables::<fewer_keys::Notes>::open).await.err(), "`by_key` other keys"),
        (single().start_on_disk(Tables::<more_keys::Notes>::open).await.err(), "`by_key` other keys"),
    ] {
        assert!(error.as_ref().is_some_and(|error| error.to_string().contains(cause)), "{error:?}");
    }

    // A tool that writes without a node is refused as well.
    let unchecked = Tables::<unpinned::Notes>::open(&dir.path().join("1/state/1")).unwrap();
    assert!(unchecked.restored(1).unwrap_err().to_string().contains("`value.is_pinned`"));
    drop(unchecked);

    for checked_rows in [LAST, 0] {
        COUNTED.store(0, Ordering::Relaxed);
        let node = single().start_on_disk(Tables::<counting::Notes>::open).await.unwrap();
        assert_eq!(COUNTED.load(Ordering::Relaxed), checked_rows, "only the first start reads the rows");
        node.shutdown().await;
    }
}

#[tokio::test]
async fn a_row_of_any_group_refuses_the_program_of_a_fleet() {
    let dir = tempdir().unwrap();
    let builder = || builder(1, dir.path()).bootstrap();
    let start_first = || Fleet::start_on_disk(builder(), Limits::default(), Tables::<first::Notes>::open);
    let fleet = start_first().await.unwrap();
    for (group, last) in [(1, LAST - 1), (2, LAST), (3, LAST - 1)] {
        let group = fleet.create(group, Placement::voters([1])).await.unwrap();
        group.propose((1, last)).await.unwrap().unwrap();
    }
    fleet.shutdown().await;
    drop(fleet);

    // A supervisor repeats the start.
    for _ in 0..2 {
        let error =
            Fleet::start_on_disk(builder(), Limits::default(), Tables::<unpinned::Notes>::open).await.err();
        assert!(
            error.as_ref().is_some_and(|error| error.to_string().contains("`value.is_pinned`")),
            "{error:?}"
        );
    }

    let fleet = start_first().await.unwrap();
    let last = fleet.group(2).read(|tables| tables.view().get(first::NOTES, &LAST)).await;
    assert!(last.unwrap().unwrap().unwrap().is_pinned);
    fleet.shutdown().await;
}

/// With two voters, each commit needs the node that is being checked.
#[tokio::test(flavor = "multi_thread")]
async fn a_node_stores_entries_and_shows_its_progress_during_the_check() {
    let dir = tempdir().unwrap();
    let one = builder(1, dir.path()).bootstrap().start_on_disk(Tables::<first::Notes>::open).await.unwrap();
    let two = builder(2, dir.path()).join(one.member().peer_addr.clone());
    let two = two.start_on_disk(Tables::<first::Notes>::open).await.unwrap();
    two.propose((1, LAST)).await.unwrap().unwrap();
    two.read(|_| ()).await.unwrap();
    let again = Node::builder(2, dir.path().join("2"), two.member().peer_addr.clone());
    two.shutdown().await;
    drop(two);

    let starting = tokio::spawn(again.start_on_disk(Tables::<pausing::Notes>::open));
    SINGLE.meet().await;
    one.propose((LAST + 1, LAST + 1)).await.unwrap().unwrap();
    let alarms =
        one.survey().await.0.nodes.into_iter().flat_map(|node| node.status.alarms).collect::<Vec<_>>();
    let progress = alarms.iter().find(|alarm| alarm.kind == AlarmKind::Migration);
    assert!(progress.is_some_and(|alarm| alarm.text.contains("% done")), "{alarms:?}");
    assert!(!starting.is_finished());
    SINGLE.meet().await;

    let two = starting.await.unwrap().unwrap();
    let count = two.read(|tables| tables.view().all(pausing::NOTES).count()).await;
    assert_eq!(count.unwrap().unwrap(), LAST + 1);
    assert!(two.status().alarms.iter().all(|alarm| alarm.kind != AlarmKind::Migration));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_replicas_of_a_fleet_store_entries_during_the_check() {
    let dir = tempdir().unwrap();
    let start_first =
        |builder| Fleet::start_on_disk(builder, Limits::default(), Tables::<first::Notes>::open);
    let one = start_first(builder(1, dir.path()).bootstrap()).await.unwrap();
    let two = start_first(builder(2, dir.path()).join(one.node().member().peer_addr.clone())).await.unwrap();
    two.create(1, Placement::voters([1, 2])).await.unwrap().propose((1, LAST)).await.unwrap().unwrap();
    two.group(1).read(|_| ()).await.unwrap();
    let again = Node::builder(2, dir.path().join("2"), two.node().member().peer_addr.clone());
    two.shutdown().await;
    drop(two);

    let starting =
        tokio::spawn(Fleet::start_on_disk(again, Limits::default(), Tables::<pausing_fleet::Notes>::open));
    FLEET.meet().await;
    one.group(1).propose((LAST + 1, LAST + 1)).await.unwrap().unwrap();
    assert!(!starting.is_finished());
    FLEET.meet().await;

    let two = starting.await.unwrap().unwrap();
    let count = two.group(1).read(|tables| tables.view().all(pausing_fleet::NOTES).count()).await;
    assert_eq!(count.unwrap().unwrap(), LAST + 1);
}

fn again<S: StateMachine>(stopped: Fleet<S>, dir: &Path) -> Builder {
    let id = stopped.node().status().id;
    Node::builder(id, dir.join(id.to_string()), stopped.node().member().peer_addr.clone())
        .request_timeout(LONG)
}

/// Only node 2 has the row that refuses the new program.
#[tokio::test(flavor = "multi_thread")]
async fn a_refusal_on_the_last_node_of_a_fleet_begins_no_index() {
    let dir = tempdir().unwrap();
    let start_first =
        |builder| Fleet::start_on_disk(builder, Limits::default(), Tables::<first::Notes>::open);
    let upgrade =
        |builder| Fleet::start_on_disk(builder, Limits::default(), Tables::<wrong_upgrade::Notes>::open);
    let one = start_first(builder(1, dir.path()).bootstrap()).await.unwrap();
    let two = start_first(builder(2, dir.path()).join(one.node().member().peer_addr.clone())).await.unwrap();
    two.create(1, Placement::voters([1, 2])).await.unwrap().propose((1, 5)).await.unwrap().unwrap();
    two.create(2, Placement::voters([2])).await.unwrap().propose((1, LAST)).await.unwrap().unwrap();
    one.shutdown().await;
    let one = upgrade(again(one, dir.path())).await.unwrap();
    two.shutdown().await;
    let two = again(two, dir.path());

    let starting = tokio::spawn(upgrade(two.clone()));
    REFUSED.meet().await;
    // An announcement would not take longer than these commits of the catalog.
    for group in 3..10 {
        one.create(group, Placement::voters([1])).await.unwrap().propose((1, 1)).await.unwrap().unwrap();
    }
    one.group(1).propose((6, 6)).await.unwrap().unwrap();
    REFUSED.meet().await;
    assert!(starting.await.unwrap().is_err());

    let two = start_first(two).await.unwrap();
    two.group(1).propose((7, 7)).await.unwrap().unwrap();
    assert_eq!(
        two.group(1).read(|tables| tables.view().all(first::NOTES).count()).await.unwrap().unwrap(),
        7
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_leads_no_new_group_during_the_check() {
    let dir = tempdir().unwrap();
    let start_first =
        |builder| Fleet::start_on_disk(builder, Limits::default(), Tables::<first::Notes>::open);
    let one = start_first(builder(1, dir.path()).bootstrap()).await.unwrap();
    let two = start_first(builder(2, dir.path()).join(one.node().member().peer_addr.clone())).await.unwrap();
    two.create(1, Placement::voters([2])).await.unwrap().propose((1, LAST)).await.unwrap().unwrap();
    two.shutdown().await;

    let open = Tables::<beside_new_groups::Notes>::open;
    let starting = tokio::spawn(Fleet::start_on_disk(again(two, dir.path()), Limits::default(), open));
    CREATED.meet().await;
    let group = one.create(2, Placement::voters([1, 2]).preferring(2)).await.unwrap();
    let written = group.propose((1, 1)).await;
    CREATED.meet().await;
    written.unwrap().unwrap();
    starting.await.unwrap().unwrap();
}
