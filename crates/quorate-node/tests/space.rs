//! The log does not use more disk space than the size of the state justifies.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use quorate_grpc::Incoming;
use quorate_host::{Host, fs};
use quorate_node::Node;
use quorate_node::errors::NotAccepted;
use quorate_node::fleet::{Fleet, Limits, Placement};
use quorate_node::testing::World;
use tokio::io::{AsyncReadExt as _, copy, split};
use tokio::sync::Notify;

use crate::common::{Place, Words, until, within, world};

const MIB: u64 = 1024 * 1024;

/// Size of a word in bytes, close to the limit for commands.
const WORD_BYTES: u64 = 1_000_000;

/// Maximum size of the log on disk in bytes. The state of two words is small in comparison.
const LOG_BYTES_MAX: u64 = 64 * MIB;

#[tokio::test(crate = "world")]
async fn a_few_large_entries_are_compacted_like_many_small_ones() {
    let place = Place::new();
    let node = place.start(place.builder(1).log_bytes_min(4 * MIB).bootstrap()).await;
    let log_bytes = || -> u64 {
        let files = fs::list(place.dir(1).join("log")).unwrap();
        // Files that wait for reuse keep the size of an earlier peak.
        let files = files.iter().filter(|file| !file.name().starts_with("spare-"));
        files.map(|file| fs::metadata(&file.path).unwrap().len).sum()
    };
    let mut written = 0;
    // Snapshots may lag behind the writes. Without snapshots, the log would only grow.
    while written < 100 || log_bytes() > LOG_BYTES_MAX {
        assert!(written < 150, "{} bytes after {written} entries: {:?}", log_bytes(), node.status());
        write_word(&node).await;
        written += 1;
    }
    assert!(node.status().purged.is_some() && node.status().snapshot >= node.status().purged);
}

#[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
struct Account(u64);

impl quorate_node::StateMachine for Account {
    type Command = u64;
    type Response = ();
    fn apply(&mut self, _: u64, add: u64) {
        self.0 += add;
    }
}

#[test]
fn a_node_without_a_free_byte_removes_its_older_snapshot() {
    let world = World::new(1);
    let machine = world.machine([10, 0, 0, 1]);
    let taken = world.block_in(&machine.start(), async {
        let builder = Node::builder(1, "/data", "10.0.0.1:7001").insecure_peers().bootstrap();
        let node = builder.start(Account::default()).await.unwrap();
        for _ in 0..2 {
            node.snapshot().await.unwrap();
            node.propose(1).await.unwrap();
        }
        let free = fs::File::open("/data/identity").unwrap().free().unwrap();
        machine.disk("/data").set_capacity(Some(64 * MIB - free));
        node.snapshot().await.map(drop)
    });
    assert_eq!(taken, Some(Ok(())));
}

/// A command has the new size of the state, and padding for the log.
#[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
struct Resizable(String);

impl quorate_node::StateMachine for Resizable {
    type Command = (u64, String);
    type Response = ();

    fn apply(&mut self, _: u64, (bytes, _): (u64, String)) {
        self.0 = "x".repeat(bytes as usize);
    }

    fn frees_space((bytes, _): &(u64, String)) -> bool {
        *bytes == 0
    }
}

fn resize(bytes: u64) -> (u64, String) {
    (bytes, String::new())
}

/// Disk space of the files below a folder whose names have this prefix.
fn file_bytes(folder: &Path, prefix: &str) -> u64 {
    let bytes = fs::list(folder).unwrap().into_iter().map(|file| match file.is_dir {
        true => file_bytes(&file.path, prefix),
        false if file.name().starts_with(prefix) => {
            fs::metadata(&file.path).unwrap().len.next_multiple_of(4096)
        }
        false => 0,
    });
    bytes.sum()
}

/// Writes until the log keeps files for reuse. Then sets a quota under which a snapshot of 2 MiB needs their space.
async fn fill_quota_with_reusable_files(folder: &Path, propose: impl AsyncFn((u64, String))) {
    within(async {
        while file_bytes(folder, "spare-") < 4 * MIB {
            propose((1, "p".repeat(250_000))).await;
            World::pass(Duration::from_millis(20)).await;
        }
    })
    .await;
    World::pass(Duration::from_secs(1)).await;
    world::machine().disk(folder).set_quota(file_bytes(folder, "") + MIB / 2);
}

#[tokio::test(crate = "world")]
async fn the_snapshot_of_a_node_gets_the_space_of_reusable_files() {
    let place = Place::new();
    let builder = place.builder(1).bootstrap().log_bytes_min(32 * MIB).snapshot_keep(0);
    let node = within(builder.start(Resizable::default())).await.unwrap();
    fill_quota_with_reusable_files(&place.dir(1), async |it| node.propose(it).await.unwrap()).await;
    node.propose(resize(2 * MIB)).await.unwrap();
    // The first attempt discovers the quota.
    _ = node.snapshot().await;
    node.snapshot().await.unwrap();
}

#[tokio::test(crate = "world")]
async fn the_snapshot_of_a_group_gets_the_space_of_reusable_files() {
    let (place, mut limits) = (Place::new(), Limits::default());
    limits.log_bytes = 32 * MIB;
    let builder = place.builder(1).bootstrap().snapshot_every(200).snapshot_keep(0);
    let fleet = within(Fleet::start_with(builder, limits, |_| Resizable::default())).await.unwrap();
    let group = fleet.create(1, Placement::voters([1])).await.unwrap();
    fill_quota_with_reusable_files(&place.dir(1), async |it| group.propose(it).await.unwrap()).await;
    for _ in 0..200 {
        group.propose(resize(2 * MIB)).await.unwrap();
    }
    // After a minute, the files would expire by themselves.
    World::pass(Duration::from_secs(30)).await;
    assert!(group.status().await.unwrap().snapshot_bytes > MIB);
}

#[tokio::test(crate = "world")]
async fn a_full_disk_takes_only_those_commands_of_a_batch_that_free_space() {
    let place = Place::new();
    let node = within(place.builder(1).bootstrap().start(Resizable::default())).await.unwrap();
    world::machine().disk(place.dir(1)).set_capacity(Some(0));
    within(async { while node.propose((1, "p".repeat(250_000))).await.is_ok() {} }).await;
    let results = node.propose_many(vec![(2, "p".repeat(250_000)), resize(0), resize(3)]).await;
    let rejected = Err(NotAccepted::NoSpace.into());
    assert_eq!(results, [rejected.clone(), Ok(()), rejected]);
    assert_eq!(node.read(|state| state.0.len()).await.unwrap(), 0);
}

/// Also lets time pass, in which the node looks at the size of its log.
async fn write_word(node: &Node<Words>) {
    within(node.propose("w".repeat(WORD_BYTES as usize))).await.unwrap();
    World::pass(Duration::from_millis(100)).await;
}

/// Relays connections to a node. Each hangs when it has carried half a word, and again after one more.
struct Relay {
    to: String,
    hangs: Notify,
    may_go_on: Notify,
}

impl Relay {
    async fn start(to: String) -> (String, Arc<Self>) {
        let mut listener = Host::default().listen("127.0.0.1:0").await.unwrap();
        let addr = listener.address.to_string();
        let relay = Arc::new(Self { to, hangs: Notify::new(), may_go_on: Notify::new() });
        let accepting = relay.clone();
        tokio::spawn(async move {
            while let Some(Ok(from)) = listener.incoming.next().await {
                let relay = accepting.clone();
                tokio::spawn(async move { relay.carry(from).await });
            }
        });
        (addr, relay)
    }

    /// Ends with an error of either side.
    async fn carry(&self, from: Incoming) -> io::Result<()> {
        let (from, to) =
            (from.connection.await?, Host::default().connector().connect(self.to.clone()).await?);
        let ((mut from, mut back), (mut answers, mut to)) = (split(from.stream), split(to.stream));
        let there = async {
            loop {
                copy(&mut (&mut from).take(WORD_BYTES / 2), &mut to).await?;
                self.hangs.notify_one();
                self.may_go_on.notified().await;
                copy(&mut (&mut from).take(WORD_BYTES / 2), &mut to).await?;
            }
        };
        tokio::select! {
            ended = there => ended,
            ended = copy(&mut answers, &mut back) => ended.map(drop),
        }
    }
}

/// If the entries after its snapshot were gone, the member would need another one. But it may never catch up.
#[tokio::test(crate = "world")]
async fn the_log_that_is_kept_for_a_member_after_its_snapshot_is_limited() {
    // Small, so that the transfer does not time out before the log is full.
    const LOG_BYTES: u64 = 4 * MIB;
    let place = Place::new();
    let node = place.start(place.builder(1).log_bytes_min(LOG_BYTES).snapshot_keep(0).bootstrap()).await;
    write_word(&node).await;
    within(node.snapshot()).await.unwrap();
    let needed = node.status().snapshot;
    let (addr, relay) = Relay::start(place.addr(2)).await;
    let joining = place.builder(2).advertise_addr(addr).join_as_learner(place.addr(1));
    let joining = tokio::spawn(joining.start(Words::default()));
    within(relay.hangs.notified()).await;
    write_word(&node).await;
    relay.may_go_on.notify_one();
    let mut written = 2;
    while node.status().purged <= needed && written * WORD_BYTES <= 4 * LOG_BYTES {
        write_word(&node).await;
        written += 1;
        // Snapshots that are due lag behind the writes too.
        if written % 4 == 0 {
            within(node.snapshot()).await.unwrap();
        }
    }
    until(|| node.status().purged > needed).await;
    // Members that only lag get half of `LOG_BYTES`, and this one gets 2 * `LOG_BYTES`.
    assert!(written * WORD_BYTES >= 2 * LOG_BYTES, "{written}");
    joining.abort();
}
