//! A node and a fleet on the real engine: their last write at a stop, and their reads of a damaged file.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use quorate_node::fleet::{Fleet, Limits, Placement, StorageEngine as _};
use quorate_node::{Builder, Disk, Node};
use quorate_tables::{Abort, Rejection, Table, TableMachine, Tables, Transaction, View, tables};
use tempfile::{TempDir, tempdir};

tables! {
    for Notes;
    const NOTES: Table<u64, String> = Table::new("notes");
    /// Neither this constant nor its place in the list exists.
    #[cfg(false)]
    #[doc(alias = "gone")]
    const ABSENT: Table<u64, String> = Table::new("notes");
}

const COUNT: u64 = 5000;

struct Notes;

impl TableMachine for Notes {
    /// Adds this many notes.
    type Command = u64;
    type Response = Result<(), Rejection>;
    type Event = ();

    fn apply(tx: &mut Transaction<Self>, count: u64) -> Result<(), Abort<Rejection>> {
        for id in 0..count {
            tx.put(NOTES, id, format!("note {id:040}"))?;
        }
        Ok(())
    }

    fn rejected(cause: Rejection) -> Self::Response {
        Err(cause)
    }

    fn frees_space(_: &u64) -> bool {
        false
    }
}

fn builder(data: &Path) -> Builder {
    Node::builder(1, data, "127.0.0.1:0").bootstrap().request_timeout(Duration::from_secs(60))
}

async fn filled_node(data: &Path) -> Node<Disk<Tables<Notes>>> {
    let node = builder(data).start_on_disk(Tables::<Notes>::open).await.unwrap();
    node.propose(COUNT).await.unwrap().unwrap();
    node
}

async fn filled_fleet(data: &Path) -> Fleet<Disk<Tables<Notes>>> {
    let fleet = Fleet::start_on_disk(builder(data), Limits::default(), Tables::<Notes>::open).await.unwrap();
    fleet.create(1, Placement::voters([1])).await.unwrap().propose(COUNT).await.unwrap().unwrap();
    fleet
}

fn files(folder: &Path) -> Vec<PathBuf> {
    let paths = fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path());
    paths.flat_map(|path| if path.is_dir() { files(&path) } else { vec![path] }).collect()
}

/// The number of notes that a process would find if this one ended now.
fn stored_notes(folder: &Path) -> u64 {
    let copy: TempDir = tempdir().unwrap();
    for file in files(folder) {
        let target = copy.path().join(file.strip_prefix(folder).unwrap());
        fs::create_dir_all(target.parent().unwrap()).unwrap();
        fs::copy(file, target).unwrap();
    }
    fs::create_dir_all(copy.path().join("tables")).unwrap();
    let tables = Tables::<Notes>::open(copy.path()).unwrap();
    let count = |slot| tables.state(slot, 0).view().all(NOTES).count().unwrap();
    tables.slots().unwrap().into_iter().map(count).sum()
}

#[tokio::test]
async fn a_graceful_stop_writes_the_tables_although_they_stay_open() {
    let data = [tempdir().unwrap(), tempdir().unwrap()];
    let node = filled_node(data[0].path()).await;
    node.shutdown().await;
    assert_eq!(stored_notes(&data[0].path().join("state/1")), COUNT);

    let fleet = filled_fleet(data[1].path()).await;
    let _view = fleet.group(1).read(Disk::take_view).await.unwrap().unwrap();
    fleet.shutdown().await;
    assert_eq!(stored_notes(&data[1].path().join("groups/state")), COUNT);
}

/// Damages the middle of the notes, and counts them without looking at errors.
fn careless_count(view: &View, folder: &Path) -> usize {
    let file = files(folder).into_iter().max_by_key(|file| file.metadata().unwrap().len()).unwrap();
    let mut bytes = fs::read(&file).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    fs::write(file, bytes).unwrap();

    view.all(NOTES).count().unwrap_err();
    view.all(NOTES).page(None, usize::MAX).unwrap_err();
    view.all(NOTES).flatten().count()
}

#[tokio::test]
async fn a_read_that_has_met_damage_fails_although_it_ignores_the_error() {
    let data = [tempdir().unwrap(), tempdir().unwrap()];
    let node = filled_node(data[0].path()).await;
    node.live_state().sync().unwrap();
    let count = node.read(|tables| careless_count(&tables.view(), &data[0].path().join("state"))).await;
    assert!(count.as_ref().is_err_and(|error| error.to_string().contains("damaged")), "{count:?}");

    let fleet = filled_fleet(data[1].path()).await;
    fleet.group(1).read(|tables| tables.sync()).await.unwrap().unwrap();
    let folder = data[1].path().join("groups/state");
    let count = fleet.group(1).read(|tables| careless_count(&tables.view(), &folder)).await;
    assert!(count.as_ref().is_err_and(|error| error.to_string().contains("damaged")), "{count:?}");
}
