//! Releases of a program with timers. Each release changes its indexes in a way that could make members differ, or stop them.

use std::time::Duration;

use quorate_node::testing::{Program, TestCluster};
use quorate_node::{AlarmKind, Disk, Time};
use quorate_tables::{
    Abort, Error, Index, Rejection, Rewrite, Table, TableMachine, Tables, Transaction, Unique, View, tables,
};
use serde::{Deserialize, Serialize};

const MINUTE: Duration = Duration::from_secs(60);

#[derive(Serialize, Deserialize)]
struct Note {
    title: String,
    /// A timer clears it.
    reminder: Option<Time>,
    #[serde(skip)]
    is_new: bool,
}

/// A title, and the minutes until its reminder.
type Add = (String, Option<u32>);

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
struct Changed {
    id: u64,
    title: String,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
struct ChangedId {
    id: u64,
}

impl From<Changed> for ChangedId {
    fn from(changed: Changed) -> Self {
        Self { id: changed.id }
    }
}

macro_rules! release {
    ($module:ident, $version:expr, $event:ty, $timers:expr, { $($declared:tt)* }) => {
        mod $module {
            use super::*;

            pub(super) struct Notes;

            tables! {
                for Notes;
                pub(super) const NOTES: Table<u64, Note> = Table::new("notes");
                $($declared)*
            }

            impl TableMachine for Notes {
                type Command = Add;
                type Response = Result<u64, Rejection>;
                type Event = $event;
                const SCHEMA_VERSION: u32 = $version;
                const USES_TIME: bool = true;

                fn apply(tx: &mut Transaction<Self>, (title, minutes): Add) -> Result<u64, Abort<Rejection>> {
                    let reminder = minutes.map(|minutes| tx.now() + MINUTE * minutes);
                    put(tx, tx.index(), Note { title, reminder, is_new: true })?;
                    Ok(tx.index())
                }

                fn rejected(cause: Rejection) -> Self::Response {
                    Err(cause)
                }

                fn frees_space(_: &Add) -> bool {
                    false
                }

                fn next_wake(view: &View) -> Result<Option<Time>, Error> {
                    Ok(view.all(NOTES).filter_map(|row| row.unwrap().1.reminder).min())
                }

                fn wake(tx: &mut Transaction<Self>) -> Result<(), Error> {
                    for row in tx.all($timers) {
                        let (id, note) = row?;
                        if note.reminder.is_some_and(|due| due <= tx.now()) {
                            put(tx, id, Note { reminder: None, ..note })?;
                        }
                    }
                    Ok(())
                }
            }
        }
    };
}

release!(plain, 0, Changed, NOTES, {});
release!(short_events, 0, ChangedId, NOTES, {});
release!(timers_on_index, 1, Changed, BY_REMINDER, {
    const BY_REMINDER: Index<Time> = NOTES.index("by_reminder", |_, note| note.reminder).since(1);
});
release!(narrow_keys, 0, Changed, NOTES, {
    pub(super) const BY_AGE: Index<u8> = NOTES.index("by_age", |_, note| [u8::from(note.is_new)]);
});
release!(wide_keys, 0, Changed, NOTES, {
    const BY_AGE: Index<u64> = NOTES.index("by_age", |_, note| [u64::from(note.is_new)]);
});
release!(unique, 0, Changed, NOTES, {
    const BY_TITLE: Unique<String> = NOTES.unique("by_title", |_, note| [note.title.clone()]);
});
release!(lowercase, 1, Changed, NOTES, {
    const BY_TITLE: Unique<String> = NOTES.unique("by_title", |_, note| [note.title.clone()]);
    const LOWERCASE: Rewrite =
        NOTES.rewrite("lowercase", |_, note| note.title.make_ascii_lowercase()).since(1);
});
release!(no_longer_unique, 2, Changed, NOTES, {
    const BY_TITLE: Unique<String> = NOTES.unique("by_title", |_, note| [note.title.clone()]).until(2);
    const LOWERCASE: Rewrite =
        NOTES.rewrite("lowercase", |_, note| note.title.make_ascii_lowercase()).since(1);
});

fn put(
    tx: &mut Transaction<impl TableMachine<Event: From<Changed>>>,
    id: u64,
    note: Note,
) -> Result<(), Error> {
    tx.emit(Changed { id, title: note.title.clone() }.into());
    tx.put(plain::NOTES, id, note)
}

fn program<M: TableMachine>() -> Program<Disk<Tables<M>>> {
    Program::on_disk(Tables::open)
}

fn add(title: &str, minutes: Option<u32>) -> Add {
    (title.to_owned(), minutes)
}

#[test]
#[should_panic(expected = "Let timers use a new index only if `is_ready` is true")]
fn a_timer_that_reads_an_index_too_early_stops_its_member_before_that_differs() {
    let mut cluster = TestCluster::start(1, 3, program::<plain::Notes>());
    cluster.propose(add("a", Some(1))).unwrap().unwrap();
    let mut cluster = cluster.deploy(program::<timers_on_index::Notes>());
    cluster.restart(2);
    cluster.pass(2 * MINUTE);
    cluster.settle_by(|_| ()).unwrap();
}

#[test]
fn an_index_has_the_keys_of_the_stored_value_and_keeps_their_type() {
    let mut cluster = TestCluster::start(1, 1, program::<narrow_keys::Notes>());
    cluster.propose(add("a", None)).unwrap().unwrap();
    assert_eq!(
        cluster.read(|tables| tables.view().with_key(narrow_keys::BY_AGE, &0).count().unwrap()).unwrap(),
        1
    );

    cluster.shutdown(1);
    let error = cluster.deploy(program::<wide_keys::Notes>()).try_restart(1).unwrap_err();
    assert!(error.to_string().contains("gives the index `by_age` other keys"), "{error}");
}

#[test]
fn an_index_without_a_version_is_refused_also_if_the_rows_are_only_in_the_log() {
    let mut cluster = TestCluster::start(1, 1, program::<plain::Notes>());
    for _ in 0..2 {
        cluster.propose(add("a", None)).unwrap().unwrap();
    }
    cluster.kill(1);

    let mut cluster = cluster.deploy(program::<unique::Notes>());
    let cause = match cluster.try_restart(1) {
        Err(error) => error.to_string(),
        Ok(()) => cluster.run(1, async |node| node.stopped().await).to_string(),
    };
    assert!(cause.contains("had other indexes or rewrites at schema version 0"), "{cause}");
}

#[test]
fn a_failed_rewrite_stops_no_timer_and_goes_on_without_its_unique_index() {
    let mut cluster = TestCluster::start(1, 1, program::<unique::Notes>());
    cluster.propose(add("a", None)).unwrap().unwrap();
    let id = cluster.propose(add("A", Some(2))).unwrap().unwrap();

    let mut cluster = cluster.upgrade(program::<lowercase::Notes>());
    cluster.pass(3 * MINUTE);
    let note = cluster.read(|tables| tables.view().get(plain::NOTES, &id)).unwrap().unwrap().unwrap();
    assert_eq!((&*note.title, note.reminder), ("A", None));
    assert_eq!(cluster.run(1, async |node| node.status().alarms)[0].kind, AlarmKind::MigrationFailed);

    let mut cluster = cluster.upgrade(program::<no_longer_unique::Notes>());
    cluster.pass(MINUTE);
    assert_eq!(cluster.run(1, async |node| node.status().alarms), []);
    assert_eq!(
        cluster.read(|tables| tables.view().get(plain::NOTES, &id)).unwrap().unwrap().unwrap().title,
        "a"
    );
}

#[test]
fn a_timer_begins_the_stored_events_of_a_group_and_a_later_program_may_drop_their_fields() {
    let held = Program::fleet_on_disk(0..1, Tables::<plain::Notes>::open)
        .options(|_, builder| builder.hold_cluster_version());
    let mut cluster = TestCluster::start(1, 1, held);
    let id = cluster.propose(add("a", Some(1))).unwrap().unwrap();
    cluster.run(1, async |fleet| fleet.node().raise_cluster_version().await).unwrap();
    cluster.pass(2 * MINUTE);

    let mut cluster = cluster.upgrade(Program::fleet_on_disk(0..1, Tables::<short_events::Notes>::open));
    let events = cluster.run(1, async |fleet| {
        fleet.group(0).subscribe(|tables| tables.feed(), id).await.unwrap().next().await
    });
    assert_eq!(events.unwrap()[0].1, ChangedId { id });
}
