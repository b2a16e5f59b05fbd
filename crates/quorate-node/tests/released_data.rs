//! An application whose commands, responses and state are stored by name, and the data that release 0.1.4 wrote for it.
//!
//! `golden/data-0.1.4` has the directory and a backup of a single node, and of a fleet with its groups in memory. In both directories, order 1
//! and its response are in a snapshot, and order 2 is only in the log. The backups have order 1. The zeroes at the end of each log are left out.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::time::Duration;

use anyhow::Result;
use quorate_node::fleet::{Fleet, Placement};
use quorate_node::sessions::{Client, RequestId};
use quorate_node::{Builder, Node, StateMachine};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

const DATA: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/golden/data-0.1.4");
const GROUP: u64 = 7;
const TIMEOUT: Duration = Duration::from_secs(60);
/// Offset of the file size in the header of a log segment.
const SEGMENT_SIZE_AT: usize = 64;

/// Neither postcard nor JSON can hold this type.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
struct Order {
    name: String,
    payment: Payment,
    amounts: (u128, i128, i8, f32, f64),
    shelves: BTreeMap<(u8, char), bool>,
    note: Option<Option<String>>,
    signature: Vec<u8>,
    #[serde(default)]
    discount: u32,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(tag = "kind")]
enum Payment {
    Card {
        #[serde(flatten)]
        details: BTreeMap<String, Value>,
    },
}

#[derive(Serialize, Deserialize)]
enum Command {
    Place(Order),
    Nothing,
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
enum Response {
    Placed { position: u64, order: Order },
    Ignored,
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Shop {
    orders: Vec<Order>,
}

impl StateMachine for Shop {
    type Command = Command;
    type Response = Response;

    fn apply(&mut self, _index: u64, command: Command) -> Response {
        let Command::Place(order) = command else { return Response::Ignored };
        self.orders.push(order.clone());
        Response::Placed { position: self.orders.len() as u64, order }
    }
}

fn order(number: u64) -> Order {
    Order {
        name: format!("order {number}"),
        payment: Payment::Card {
            details: [("bank".to_owned(), json!({"codes": [number, null, "é"]}))].into(),
        },
        amounts: (u128::MAX, i128::MIN, -1, f32::INFINITY, 0.1),
        shelves: [((1, 'a'), true)].into(),
        note: Some(None),
        signature: (200..=255).collect(),
        discount: 0,
    }
}

fn place(number: u64) -> Command {
    Command::Place(order(number))
}

fn placed(number: u64) -> Response {
    Response::Placed { position: number, order: order(number) }
}

fn request(number: u64) -> Option<RequestId> {
    Some(Client::new(number).begin(0).id())
}

fn builder(dir: &Path, name: &str) -> Builder {
    Node::builder(1, dir.join(name), "127.0.0.1:0").request_timeout(TIMEOUT)
}

/// Copies a folder, and appends the zeroes that its log segments leave out.
fn copy_data(from: &Path, to: &Path) -> Result<()> {
    fs::create_dir_all(to)?;
    for entry in fs::read_dir(from)? {
        let from = entry?.path();
        let to = to.join(from.file_name().unwrap());
        if from.is_dir() {
            copy_data(&from, &to)?;
            continue;
        }
        let bytes = fs::read(from)?;
        fs::write(&to, &bytes)?;
        if to.extension().is_some_and(|kind| kind == "seg") {
            let size = u64::from_le_bytes(bytes[SEGMENT_SIZE_AT..][..8].try_into()?);
            fs::File::options().write(true).open(to)?.set_len(size)?;
        }
    }
    Ok(())
}

/// Whether a file with this extension in a folder of the data contains these bytes.
fn is_stored(folder: &str, extension: &str, part: &[u8]) -> bool {
    let files = fs::read_dir(Path::new(DATA).join(folder)).unwrap().map(|entry| entry.unwrap().path());
    files
        .filter(|file| file.extension().is_some_and(|kind| kind == extension))
        .any(|file| fs::read(file).unwrap().windows(part.len()).any(|bytes| bytes == part))
}

/// In CBOR, `0x60 + n` begins a text of `n` bytes, `0x9f` an array, and `0xbf` a map.
#[test]
fn the_data_has_values_by_name() {
    for (log, snapshots) in [("node/log", "node/snapshots"), ("fleet/groups", "fleet/groups")] {
        assert!(
            is_stored(snapshots, "snap", b"\x66orders\x9f\xbf\x64name\x67order 1"),
            "a state in {snapshots}"
        );
        assert!(is_stored(snapshots, "snap", b"\x66Placed\xbf\x68position\x01"), "a response in {snapshots}");
        assert!(is_stored(log, "seg", b"\x65Place\xbf\x64name\x67order 2"), "a command in {log}");
        assert!(!is_stored(snapshots, "snap", b"order 2"), "order 2 must come from {log}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_data_is_read() -> Result<()> {
    let dir = tempfile::tempdir()?;
    copy_data(Path::new(DATA), dir.path())?;
    // The second start reads what the first one has changed.
    for last in [3, 4] {
        let node = builder(dir.path(), "node").start(Shop::default()).await?;
        let fleet = Fleet::start(builder(dir.path(), "fleet"), |_group| Shop::default()).await?;
        fleet.node().ready(TIMEOUT).await?;
        let group = fleet.group(GROUP);
        let orders: Vec<_> = (1..last).map(order).collect();
        assert_eq!(node.read(|shop| shop.orders.clone()).await?, orders);
        assert_eq!(group.read(|shop| shop.orders.clone()).await?, orders);
        // The data has version 4.
        crate::common::until(|| (node.cluster_version(), fleet.node().cluster_version()) == (5, 5)).await;
        // All requests but the last are retries, which get their stored responses.
        for number in 1..=last {
            assert_eq!(node.propose_for_client(request(number), place(number)).await?, placed(number));
            assert_eq!(group.propose_for_client(request(number), place(number)).await?, placed(number));
        }
        node.snapshot().await?;
        tokio::join!(node.shutdown(), fleet.shutdown());
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_backups_are_restored_and_imported() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let node_backup = Path::new(DATA).join("node.backup");
    quorate_node::recovery::restore(&node_backup, dir.path().join("node"), 1, Shop::default())?;
    let node = builder(dir.path(), "node").start(Shop::default()).await?;
    assert_eq!(node.read(|shop| shop.orders.clone()).await?, [order(1)]);
    node.shutdown().await;

    let fleet = Fleet::start(builder(dir.path(), "fleet").bootstrap(), |_group| Shop::default()).await?;
    fleet.restore(Path::new(DATA).join("fleet.backup")).await?;
    fleet.import(node_backup, Shop::default(), |shop| [(0, Placement::voters([1]), shop)]).await?;
    for group in [0, GROUP] {
        assert_eq!(fleet.group(group).read(|shop| shop.orders.clone()).await?, [order(1)]);
    }
    fleet.shutdown().await;
    Ok(())
}
