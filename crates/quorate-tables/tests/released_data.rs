//! What release 0.1.5 wrote for the mail store: the directories and the backups of one group, and of a fleet with the group 7.
//!
//! Each of them got these commands twice, with the subject `early` before a snapshot, and with the subject `late` after it:
//!
//! 1. A letter to tenant 1, which expires after a year.
//! 2. 200 letters to tenant 2, in a command that fitted the size limit only compressed.
//! 3. Letters to tenant 3 with an idempotency key and to tenant 4 with a request id. Both tenants were then cleared.
//!
//! Then the backup was taken, and the process ended without a shutdown. The wall clock was 100 years ahead and the boot id was random, so that no
//! letter and no key expires in a test. The zeroes at the end of each log are left out.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use quorate_node::fleet::{Fleet, Limits};
use quorate_node::sessions::{Client, RequestId};
use quorate_node::{Builder, Disk, IdempotencyKey, Node};
use quorate_tables::Tables;

use crate::mail::{LetterId, Mail, TIMERS, letters, send};

type State = Disk<Tables<Mail>>;

const GROUP: u64 = 7;
/// The subjects, each with the client of its request id.
const PARTS: [(&str, u64); 2] = [("early", 1), ("late", 2)];
const TIMEOUT: Duration = Duration::from_secs(600);
/// Offset of the file size in the header of a log segment.
const SEGMENT_SIZE_AT: usize = 64;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_directory_and_the_backup_of_one_group_are_read() {
    let folder = tempfile::tempdir().unwrap();
    let [copied, restored] = ["copied", "restored"].map(|name| folder.path().join(name));
    copy_golden(&golden("node"), &copied);
    // Git keeps no empty folder.
    fs::create_dir(copied.join("snapshots")).unwrap();
    quorate_node::recovery::restore_on_disk(golden("node.backup"), &restored, 1, Tables::<Mail>::open)
        .unwrap();

    // The second start reads what the first one has changed.
    for data in [&copied, &copied, &restored] {
        let node = builder(data).start_on_disk(Tables::<Mail>::open).await.unwrap();
        for (subject, client) in PARTS {
            node.propose_with_key(key(subject), send(3, subject, 3)).await.unwrap().unwrap();
            if data == &copied {
                node.propose_for_client(request(client), send(4, subject, 4)).await.unwrap().unwrap();
            }
        }
        assert_eq!(node.read(rows).await.unwrap(), expected_rows(), "the retries have no effect");
        node.snapshot().await.unwrap();
        node.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_directory_and_the_backup_of_a_fleet_are_read() {
    let start = async |builder| Fleet::start_on_disk(builder, Limits::default(), Tables::<Mail>::open).await;
    let folder = tempfile::tempdir().unwrap();
    let copied = folder.path().join("copied");
    copy_golden(&golden("fleet"), &copied);

    // The second start reads what the first one has changed.
    for _ in 0..2 {
        let fleet = start(builder(&copied)).await.unwrap();
        fleet.node().ready(TIMEOUT).await.unwrap();
        let group = fleet.group(GROUP);
        for (subject, client) in PARTS {
            group.propose_with_key(key(subject), send(3, subject, 3)).await.unwrap().unwrap();
            group.propose_for_client(request(client), send(4, subject, 4)).await.unwrap().unwrap();
        }
        assert_eq!(group.read(rows).await.unwrap(), expected_rows(), "the retries have no effect");
        fleet.shutdown().await;
    }

    let fleet = start(builder(&folder.path().join("restored")).bootstrap()).await.unwrap();
    fleet.restore(golden("fleet.backup")).await.unwrap();
    let group = fleet.group(GROUP);
    for (subject, _) in PARTS {
        group.propose_with_key(key(subject), send(3, subject, 3)).await.unwrap().unwrap();
    }
    assert_eq!(group.read(rows).await.unwrap(), expected_rows(), "the retries have no effect");
    fleet.shutdown().await;
}

/// Otherwise the tests above would not show that both the tables and the commands are read.
#[test]
fn the_late_letters_are_only_in_the_logs_and_most_of_them_are_compressed() {
    let count = |path: &str, text: &str| {
        content_below(&golden(path)).windows(text.len()).filter(|bytes| *bytes == text.as_bytes()).count()
    };
    for (log, state) in
        [("node/log", "node/state"), ("fleet/groups/log-0000000000000001.seg", "fleet/groups/state")]
    {
        assert!(count(state, "early") > 0, "{state}");
        assert_eq!(count(state, "late"), 0, "{state}");
        assert!((1..10).contains(&count(log, "late")), "{log}");
    }
}

/// The size of each letter, and the letters with a timer.
fn rows(tables: &State) -> (BTreeMap<LetterId, usize>, Vec<LetterId>) {
    let timers = tables.view().range(TIMERS, ..).map(|row| row.unwrap().0.1).collect();
    (letters(tables), timers)
}

fn expected_rows() -> (BTreeMap<LetterId, usize>, Vec<LetterId>) {
    let mut letters = BTreeMap::new();
    for (subject, _) in PARTS {
        letters.insert((1, subject.to_owned()), 2000);
        letters.extend((0..200).map(|number| ((2, format!("{subject}{number}")), number % 3)));
    }
    (letters, PARTS.map(|(subject, _)| (1, subject.to_owned())).into())
}

fn key(subject: &str) -> IdempotencyKey {
    IdempotencyKey::new(None, subject).unwrap()
}

fn request(client: u64) -> Option<RequestId> {
    Some(Client::new(client).begin(0).id())
}

fn builder(data: &Path) -> Builder {
    Node::builder(1, data, "127.0.0.1:0").request_timeout(TIMEOUT)
}

fn golden(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden/data-0.1.5").join(name)
}

/// Copies a golden directory, and appends the zeroes that its log segments leave out.
fn copy_golden(golden: &Path, to: &Path) {
    fs::create_dir(to).unwrap();
    for entry in fs::read_dir(golden).unwrap().map(Result::unwrap) {
        let (from, to) = (entry.path(), to.join(entry.file_name()));
        if from.is_dir() {
            copy_golden(&from, &to);
            continue;
        }
        let bytes = fs::read(&from).unwrap();
        fs::write(&to, &bytes).unwrap();
        if to.extension().is_some_and(|kind| kind == "seg") {
            let size = bytes[SEGMENT_SIZE_AT..][..8].try_into().map(u64::from_le_bytes).unwrap();
            fs::File::options().write(true).open(&to).unwrap().set_len(size).unwrap();
        }
    }
}

/// The content of all files below a path.
fn content_below(path: &Path) -> Vec<u8> {
    if path.is_dir() {
        return path.read_dir().unwrap().flat_map(|entry| content_below(&entry.unwrap().path())).collect();
    }
    fs::read(path).unwrap()
}
