//! A sum in an engine on disk, on two machines and a small third, with zones.

use std::collections::BTreeMap;
use std::fs;
use std::io::{Read, Write};
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::Duration;

use quorate_node::{
    Attributes, AttributesChange, Batch, Builder, Disk, DiskStateMachine, Failed, Node, Notes, QuorumRule,
    QuorumStatus, ReadError, StateMachine, id_on_machine, restore_on_disk,
};
use serde::{Deserialize, Serialize};

/// An engine with one file, which each transaction replaces.
struct Sum {
    file: PathBuf,
    rows: Mutex<(u64, Vec<(Vec<u8>, Vec<u8>)>)>,
}

impl Sum {
    fn open(dir: &Path) -> Result<Self, Failed> {
        let file = dir.join("sum");
        let rows =
            if file.exists() { serde_json::from_slice(&fs::read(&file)?)? } else { Default::default() };
        Ok(Self { file, rows: Mutex::new(rows) })
    }

    fn sum(&self) -> u64 {
        self.rows.lock().unwrap().0
    }

    fn store(&self, sum: u64, changes: Notes) -> Result<(), Failed> {
        let mut rows = self.rows.lock().unwrap();
        let mut notes: BTreeMap<_, _> = rows.1.drain(..).collect();
        for (key, value) in changes {
            match value {
                Some(value) => notes.insert(key, value),
                None => notes.remove(&key),
            };
        }
        *rows = (sum, notes.into_iter().collect());
        let next = self.file.with_extension("next");
        fs::write(&next, serde_json::to_vec(&*rows)?)?;
        Ok(fs::rename(next, &self.file)?)
    }
}

impl DiskStateMachine for Sum {
    type Command = u64;
    type Response = u64;
    type View = u64;

    fn apply(&self, batch: Batch<'_, Self>) -> Result<(), Failed> {
        let mut sum = self.sum();
        let notes = batch.run(|_index, number| {
            sum += number;
            Ok(sum)
        })?;
        self.store(sum, notes)
    }

    fn notes(&self) -> Result<Vec<(Vec<u8>, Vec<u8>)>, Failed> {
        Ok(self.rows.lock().unwrap().1.clone())
    }

    fn sync(&self) -> Result<(), Failed> {
        Ok(())
    }

    fn view(&self) -> Result<u64, Failed> {
        Ok(self.sum())
    }

    fn write_snapshot(view: &u64, out: &mut dyn Write) -> Result<(), Failed> {
        Ok(out.write_all(&view.to_le_bytes())?)
    }

    fn read_snapshot(&self, input: &mut dyn Read) -> Result<(), Failed> {
        let mut bytes = [0; 8];
        input.read_exact(&mut bytes)?;
        self.store(u64::from_le_bytes(bytes), Notes::new())
    }
}

/// The state machine of the log-only node.
#[derive(Clone, Serialize, Deserialize)]
struct Nothing;

impl StateMachine for Nothing {
    type Command = u64;
    type Response = u64;

    fn apply(&mut self, _index: u64, _number: u64) -> u64 {
        0
    }
}

fn builder(dir: &Path, machine: u64, zone: &str) -> Builder {
    let data = dir.join(machine.to_string());
    let builder = Node::builder(id_on_machine(machine, &data), data, "127.0.0.1:0");
    builder.zone(zone).request_timeout(Duration::from_secs(60))
}

#[tokio::test(flavor = "multi_thread")]
async fn an_application_on_disk_with_a_small_third_works() -> anyhow::Result<()> {
    let place = tempfile::tempdir()?;
    let dir = place.path();
    let one: Node<Disk<Sum>> = builder(dir, 1, "a").priority(1).bootstrap().start_on_disk(Sum::open).await?;
    let first = &one.member().peer_addr;
    let two = builder(dir, 2, "b").join(first).start_on_disk(Sum::open).await?;
    let third = builder(dir, 3, "c").log_only().join(first).start(Nothing).await?;
    let ids = [one.status().id, two.status().id, third.status().id];
    assert_eq!(ids.map(|id| id / 1_000_000), [1, 2, 3]);
    assert_eq!((one.propose(2).await?, two.propose(3).await?), (2, 5));
    assert_eq!(two.read(|sum| sum.sum()).await?, 5);
    assert!(third.is_log_only() && matches!(third.read(|_| ()).await, Err(ReadError::LogOnly)));

    while one.attributes().len() < 3 {
        one.read(|_| ()).await?;
    }
    let rule: QuorumRule = "zones=a,b,c".parse().unwrap();
    one.set_quorum_rule(rule.clone()).await?;
    let mut change = AttributesChange::default();
    change.priority = Some(2);
    one.set_attributes(ids[0], change).await?;
    one.read(|_| ()).await?;
    let quorum: QuorumStatus = one.quorum();
    let attributes: Vec<&Attributes> = quorum.attributes.values().collect();
    let found: Vec<_> = attributes.iter().map(|of| (of.zone.as_str(), of.priority, of.log_only)).collect();
    assert_eq!((&quorum.rule, found), (&rule, vec![("a", 2, false), ("b", 0, false), ("c", 0, true)]));
    assert!(!one.explain_quorum().is_empty());

    two.shutdown().await;
    assert_eq!(one.propose(4).await?, 9);
    assert_eq!(id_on_machine(2, dir.join("2")), ids[1]);
    let two = builder(dir, 2, "b").join(first).start_on_disk(Sum::open).await?;
    assert_eq!(two.read(|sum| sum.sum()).await?, 9);
    two.backup_to(dir.join("backup")).await?;
    tokio::join!(one.shutdown(), two.shutdown(), third.shutdown());

    restore_on_disk(dir.join("backup"), dir.join("4"), 4, Sum::open)?;
    let restored = Node::builder(4, dir.join("4"), "127.0.0.1:0").start_on_disk(Sum::open).await?;
    assert_eq!(restored.propose(1).await?, 10);
    restored.shutdown().await;
    Ok(())
}
