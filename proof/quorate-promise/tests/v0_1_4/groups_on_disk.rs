//! Counters in the slots of a storage engine. The backup of a single node is imported into them.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{Read, Write};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use quorate_node::fleet::{
    Fleet, GroupId, Limits, Placement, Slot, StorageEngine, StreamedImport, check_storage_engine,
};
use quorate_node::testing::{Program, TestCluster};
use quorate_node::{Batch, Disk, DiskStateMachine, Failed, Node};
use quorate_service::{FleetService, Service};
use serde::{Deserialize, Serialize};

/// Keeps all slots in memory, and replaces one file at each sync.
#[derive(Clone)]
struct Engine {
    folder: PathBuf,
    slots: Arc<Mutex<BTreeMap<Slot, Rows>>>,
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Rows {
    count: u64,
    notes: Vec<(Vec<u8>, Vec<u8>)>,
}

struct Counter {
    engine: Engine,
    slot: Slot,
}

impl Engine {
    fn open(folder: &Path) -> Result<Self, Failed> {
        let file = folder.join("slots");
        let slots = if file.exists() { serde_json::from_slice(&fs::read(file)?)? } else { BTreeMap::new() };
        Ok(Self { folder: folder.to_owned(), slots: Arc::new(Mutex::new(slots)) })
    }
}

impl StorageEngine for Engine {
    type State = Counter;

    fn state(&self, slot: Slot, _group: GroupId) -> Counter {
        Counter { engine: self.clone(), slot }
    }

    fn slots(&self) -> Result<Vec<Slot>, Failed> {
        Ok(self.slots.lock().unwrap().keys().copied().collect())
    }

    fn bytes(&self, slot: Slot) -> Result<u64, Failed> {
        Ok(if self.slots()?.contains(&slot) { 8 } else { 0 })
    }

    fn destroy(&self, slot: Slot) -> Result<(), Failed> {
        self.slots.lock().unwrap().remove(&slot);
        Ok(())
    }

    fn sync(&self) -> Result<(), Failed> {
        let slots = self.slots.lock().unwrap();
        let new = self.folder.join("slots.new");
        fs::write(&new, serde_json::to_vec(&*slots)?)?;
        File::open(&new)?.sync_all()?;
        fs::rename(new, self.folder.join("slots"))?;
        Ok(File::open(&self.folder)?.sync_all()?)
    }
}

impl Counter {
    fn rows(&self) -> Rows {
        self.engine.slots.lock().unwrap().get(&self.slot).cloned().unwrap_or_default()
    }

    fn commit(&self, rows: Rows) {
        self.engine.slots.lock().unwrap().insert(self.slot, rows);
    }
}

impl DiskStateMachine for Counter {
    type Command = u64;
    type Response = u64;
    type View = u64;

    fn apply(&self, batch: Batch<'_, Self>) -> Result<(), Failed> {
        let mut rows = self.rows();
        let notes = batch.run(|_index, add| {
            rows.count += add;
            Ok::<_, Failed>(rows.count)
        })?;
        for (key, value) in notes {
            rows.notes.retain(|(stored, _)| stored[..] != key[..]);
            rows.notes.extend(value.map(|value| (key.to_vec(), value.to_vec())));
        }
        self.commit(rows);
        Ok(())
    }

    fn notes(&self) -> Result<Vec<(Vec<u8>, Vec<u8>)>, Failed> {
        Ok(self.rows().notes)
    }

    fn sync(&self) -> Result<(), Failed> {
        self.engine.sync()
    }

    fn view(&self) -> Result<u64, Failed> {
        Ok(self.rows().count)
    }

    fn write_snapshot(count: &u64, out: &mut dyn Write) -> Result<(), Failed> {
        Ok(out.write_all(&count.to_le_bytes())?)
    }

    fn read_snapshot(&self, input: &mut dyn Read) -> Result<(), Failed> {
        let mut count = [0; 8];
        input.read_exact(&mut count)?;
        self.commit(Rows { count: u64::from_le_bytes(count), notes: Vec::new() });
        Ok(())
    }
}

fn copy_into_two_groups(import: &mut StreamedImport) -> Result<(), Failed> {
    for group in [1, 2] {
        let mut snapshot = import.snapshot();
        import.add_group(group, Placement::voters([1]), |out| {
            std::io::copy(&mut snapshot, out)?;
            Ok(())
        })?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_fleet_on_disk_imports_a_single_node() -> anyhow::Result<()> {
    let dir = tempfile::tempdir()?;
    let builder = |name: &str| {
        Node::builder(1, dir.path().join(name), "127.0.0.1:0")
            .request_timeout(Duration::from_secs(60))
            .bootstrap()
    };
    let node = builder("node").start_on_disk(|folder| Ok(Engine::open(folder)?.state(0, 0))).await?;
    node.propose(40).await?;
    node.backup_to(dir.path().join("backup")).await?;
    node.shutdown().await;

    let fleet = Fleet::start_on_disk(builder("fleet"), Limits::default(), Engine::open).await?;
    assert_eq!(fleet.import_streamed(dir.path().join("backup"), copy_into_two_groups).await?.created, 2);
    assert_eq!(fleet.group(2).propose(2).await?, 42);
    fleet.shutdown().await;

    let fleet = Fleet::start_on_disk(builder("fleet"), Limits::default(), Engine::open).await?;
    fleet.node().ready(Duration::from_secs(60)).await?;
    assert_eq!(fleet.group(1).read(|counter| counter.rows().count).await?, 40);
    assert_eq!(fleet.group(2).read(|counter| counter.rows().count).await?, 42);
    fleet.shutdown().await;
    Ok(())
}

#[test]
fn a_storage_engine_is_checked_and_simulated() -> anyhow::Result<()> {
    check_storage_engine(Engine::open, 1..10).unwrap();
    let mut cluster = TestCluster::start(7, 3, Program::fleet_on_disk([0], Engine::open));
    assert_eq!(cluster.group(0).propose(2)?, 2);
    Ok(())
}

/// Only has to compile.
fn a_service_in_groups_on_disk() -> FleetService<Disk<Counter>> {
    Service::in_groups_on_disk("counters", Limits::default(), Engine::open)
        .import_streamed(copy_into_two_groups)
}
