//! Programs whose command types differ: which of them start, and which commands they accept.

use std::marker::PhantomData;
use std::path::{Path, PathBuf};
use std::time::Duration;

use quorate_host::fs;
use quorate_node::fleet::{Fleet, GroupError, Placement};
use quorate_node::testing::{Program, TestCluster};
use quorate_node::{Builder, Format, Node, ProposeError, StateMachine};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::common::fleet::fails;
use crate::common::{Place, book, world};

const SECONDS: Duration = Duration::from_secs(3);

trait Data: Clone + Serialize + DeserializeOwned + Send + Sync + 'static {}
impl<T: Clone + Serialize + DeserializeOwned + Send + Sync + 'static> Data for T {}

macro_rules! types {
    ($($item:item)*) => { $(#[derive(Debug, Clone, Serialize, Deserialize)] $item)* };
}

mod by_position;
mod drawn;
mod readers;

types! {
    enum First { Add(i64), Sub(i64) }
    enum Moved { Add(i64), Mul(i64), Sub(i64) }
    enum Extended { Add(i64), Sub(i64), Mul(i64) }
    enum Renamed { Add(Box<i64>), Minus(i64) }
    #[serde(tag = "type")] enum Job { Run { name: u8 } }
    #[serde(tag = "type")] enum TimedJob { Run { #[serde(default)] seconds: u64, name: u8 } }

    /// Counts commands of type `C`. They are stored by name (0), in postcard (1) or in JSON (2).
    struct Count<C, const ENCODING: u8 = 0, const VERSION: u32 = 0>(u64, PhantomData<C>);
}

impl<C, const ENCODING: u8, const VERSION: u32> Count<C, ENCODING, VERSION> {
    fn new() -> Self {
        Self(0, PhantomData)
    }
}

impl<C: Data, const ENCODING: u8, const VERSION: u32> StateMachine for Count<C, ENCODING, VERSION> {
    type Command = C;
    type Response = u64;
    const FORMAT: Format = if ENCODING == 2 { Format::Json } else { Format::Postcard };
    const BY_POSITION: bool = ENCODING > 0;
    const COMMAND_VERSION: u32 = VERSION;

    fn apply(&mut self, _index: u64, _command: C) -> u64 {
        self.0 += 1;
        self.0
    }
}

#[track_caller]
fn assert_refused<T>(result: Result<T, impl ToString>, part: &str) -> String {
    let text = result.err().expect("it must be refused").to_string();
    assert!(text.contains(part), "{text}");
    text
}

#[track_caller]
fn assert_too_new(result: Result<impl std::fmt::Debug, ProposeError>) {
    assert!(matches!(result, Err(ProposeError::TooNew { .. })), "{result:?}");
    assert_refused(result, "has a variant or field that member");
}

fn code_in(refusal: &str) -> &str {
    refusal.split_once("--accept-command-type ").unwrap().1.split(' ').next().unwrap()
}

fn files(path: &Path) -> Vec<(PathBuf, Vec<u8>)> {
    match fs::is_dir(path) {
        true => fs::list(path).unwrap().iter().flat_map(|entry| files(&entry.path)).collect(),
        false => vec![(path.to_owned(), fs::read(path).unwrap())],
    }
}

async fn first(builder: Builder) -> Node<Count<First>> {
    builder.start(Count::new()).await.unwrap()
}

#[tokio::test(crate = "world")]
async fn a_program_that_would_not_start_fails_its_replay() {
    let place = Place::new();
    let node = first(place.builder(1).bootstrap()).await;
    node.propose(First::Sub(1)).await.unwrap();
    node.snapshot().await.unwrap();
    node.propose(First::Add(1)).await.unwrap();
    node.shutdown().await;
    assert_refused(quorate_node::divergence::replay(place.dir(1), Count::<Renamed>::new()), "variant `Sub`");
}

#[tokio::test(crate = "world")]
async fn a_refusal_changes_nothing_and_its_code_accepts_one_type() {
    let place = Place::new();
    let one = first(place.builder(1).bootstrap()).await;
    let two = first(place.builder(2).join_as_learner(place.addr(1))).await;
    two.propose(First::Sub(1)).await.unwrap();
    two.read(|_| ()).await.unwrap();
    two.snapshot().await.unwrap();
    two.shutdown().await;
    let before = files(&place.dir(2));
    let text = assert_refused(place.builder(2).start(Count::<Renamed>::new()).await, "`serde(rename)`");
    assert_eq!(files(&place.dir(2)), before);
    let accepting = || place.builder(2).accept_command_type(code_in(&text));
    assert_refused(accepting().start(Count::<Job>::new()).await, "missing field `type`");
    accepting().start(Count::<Renamed>::new()).await.unwrap().shutdown().await;
    let two = place.builder(2).start(Count::<Renamed>::new()).await.unwrap();
    assert_eq!(two.propose(Renamed::Add(1.into())).await, Ok(2));
    assert_eq!(one.propose(First::Add(1)).await, Ok(3));
}

#[tokio::test(crate = "world")]
async fn a_program_that_changes_a_default_of_older_commands_is_refused() {
    fn number<const NUMBER: u64>() -> u64 {
        NUMBER
    }
    types! {
        struct Plain { name: u8 }
        struct Timed<const SECONDS: u64> { name: u8, #[serde(default = "number::<SECONDS>")] seconds: u64 }
    }
    let place = Place::new();
    let node = place.builder(1).bootstrap().start(Count::<Plain>::new()).await.unwrap();
    node.propose(Plain { name: 1 }).await.unwrap();
    node.shutdown().await;
    for _ in 0..2 {
        place.builder(1).start(Count::<Timed<30>>::new()).await.unwrap().shutdown().await;
    }

    let text = assert_refused(place.builder(1).start(Count::<Timed<60>>::new()).await, "default has changed");
    assert!(text.contains("`seconds`"), "{text}");
    let accepting = place.builder(1).accept_command_type(code_in(&text));
    accepting.start(Count::<Timed<60>>::new()).await.unwrap().shutdown().await;
    place.builder(1).start(Count::<Timed<60>>::new()).await.unwrap().shutdown().await;
    place.builder(1).start(Count::<Plain>::new()).await.unwrap();
}

#[tokio::test(crate = "world")]
async fn a_node_without_a_record_is_compared_with_the_members() {
    let place = Place::new();
    let one = first(place.builder(1).bootstrap()).await;
    one.propose(First::Sub(1)).await.unwrap();
    let joining = || place.builder(2).join_as_learner(place.addr(1));
    assert_refused(joining().start(Count::<Renamed>::new()).await, "the data of node 1");
    let two = first(joining()).await;
    assert_eq!(two.read(|count| count.0).await, Ok(1));
    two.snapshot().await.unwrap();
    two.shutdown().await;
    for (damaged, source) in [("examples", "the data directory"), ("examples.new", "the data of node 1")] {
        fs::write(place.dir(2).join(damaged), b"damage").unwrap();
        assert_refused(place.builder(2).start(Count::<Renamed>::new()).await, source);
    }
    let _two = first(place.builder(2)).await;

    let added = place.builder(3).uninitialized().start(Count::<Renamed>::new()).await.unwrap();
    one.add_learner(3, added.member().clone()).await.unwrap();
    assert!(added.stopped().await.to_string().contains("variant `Sub`"));
    assert_eq!((added.applied(), one.propose(First::Sub(1)).await), (None, Ok(2)));
}

#[tokio::test(crate = "world")]
async fn a_state_on_disk_is_checked_too() {
    let place = Place::new();
    let open = |dir: &Path| book::Book::open(dir, &Default::default());
    let node = place.builder(1).bootstrap().start_on_disk(open).await.unwrap();
    node.propose("a secret".into()).await.unwrap();
    let joined = place.builder(2).join(place.addr(1)).start(Count::<First>::new()).await;
    assert!(!assert_refused(joined, "unknown variant").contains("secret"));
}

#[test]
fn a_forgotten_version_makes_only_the_new_variant_wait() {
    let mut cluster = TestCluster::start(1, 3, Count::<First>::new).deploy(Count::<Extended>::new);
    let new = || Extended::Mul(2);
    cluster.restart(2);
    for leader in [1, 2] {
        cluster.run(2, async |node| node.transfer_leader(leader).await).unwrap();
        assert_too_new(cluster.propose_on(2, new()));
        assert_eq!(cluster.propose_on(2, Extended::Sub(2)), Ok(leader));
    }
    cluster.restart(1);
    cluster.restart(2);
    assert_refused(cluster.propose(new()), "member 3 does not know");
    cluster.restart(3);
    assert_eq!(cluster.propose(new()), Ok(3));
}

#[test]
fn an_older_program_is_refused_after_a_snapshot_however_the_command_arrived() {
    let log_only = |id, builder: Builder| if id == 4 { builder.log_only() } else { builder };
    let cluster = TestCluster::start(1, 5, Program::new(Count::<First>::new).options(log_only));
    let mut cluster =
        cluster.upgrade(Program::new(Count::<Extended>::new).options(|_, builder| builder.snapshot_keep(0)));
    cluster.shutdown(3);
    cluster.shutdown(5);
    cluster.propose(Extended::Mul(2)).unwrap();
    cluster.pass(SECONDS);
    for id in [1, 2] {
        cluster.run(id, async |node| node.snapshot().await).unwrap();
    }
    cluster.restart(3);
    assert_eq!(cluster.run(3, async |node| node.read(|count| count.0).await), Ok(1));
    let mut cluster = cluster.deploy(Count::<First>::new);
    assert_refused(cluster.try_restart(5), "the data of node");
    for id in 1..=4 {
        cluster.fail_power(id);
        assert_refused(
            cluster.try_restart(id),
            "the data directory: a command cannot be read: unknown variant `Mul`",
        );
    }
}

#[tokio::test(crate = "world")]
async fn an_older_version_neither_starts_nor_recovers_nor_restores() {
    let (place, newer) = (Place::new(), Count::<First, 0, 1>::new);
    let node = place.builder(1).bootstrap().start(newer()).await.unwrap();
    node.propose(First::Add(1)).await.unwrap();
    let (file, cause) = (place.path("backup"), "the state contains commands of version 1");
    node.backup_to(&file).await.unwrap();
    node.shutdown().await;
    assert_refused(quorate_node::recovery::recover(place.dir(1), &[], 0, Count::<First>::new()), cause);
    assert_refused(quorate_node::recovery::restore(&file, place.dir(2), 2, Count::<First>::new()), cause);
    quorate_node::recovery::restore(&file, place.dir(2), 2, newer()).unwrap();
    for id in [1, 2] {
        assert_refused(place.builder(id).start(Count::<First>::new()).await, cause);
    }
}

#[test]
fn by_position_a_member_that_is_down_blocks_only_first_uses_of_another_program() {
    let log_only = |id, builder: Builder| if id == 4 { builder.log_only() } else { builder };
    let mut cluster = TestCluster::start(1, 5, Program::new(Count::<First, 1>::new).options(log_only));
    cluster.kill(4);
    cluster.kill(5);
    assert_eq!(cluster.propose(First::Add(1)), Ok(1));
    let mut cluster = cluster.deploy(Count::<Extended, 1>::new);
    cluster.restart(1);
    assert_eq!(cluster.propose_on(1, Extended::Sub(1)), Ok(2), "another member answers for its program");
    cluster.restart(2);
    cluster.restart(3);
    assert_eq!(cluster.propose(Extended::Add(i64::MIN)), Ok(3));
    assert_refused(cluster.propose(Extended::Mul(1)), "member 5");
    // With a full disk, it reaches only one member, which tells the others.
    cluster.fill_disk(5);
    cluster.restart(5);
    cluster.kill(5);
    cluster.pass(SECONDS);
    assert_eq!(cluster.propose(Extended::Mul(1)), Ok(4), "a log-only member reads no commands");
}

#[test]
fn a_field_behind_a_tag_waits_unless_it_has_its_default() {
    let mut cluster = TestCluster::start(1, 2, Count::<Job>::new);
    cluster.propose(Job::Run { name: 1 }).unwrap();
    let mut cluster = cluster.deploy(Count::<TimedJob>::new);
    cluster.restart(2);
    assert_eq!(cluster.propose(TimedJob::Run { seconds: 0, name: 1 }), Ok(2));
    assert_too_new(cluster.propose(TimedJob::Run { seconds: 5, name: 1 }));
    let mut cluster = cluster.upgrade(Count::<Job>::new).upgrade(Count::<TimedJob>::new);
    assert_eq!(cluster.propose(TimedJob::Run { seconds: 5, name: 1 }), Ok(3));
    assert_refused(cluster.deploy(Count::<Job>::new).try_restart(2), "at `seconds`");
}

#[tokio::test(crate = "world")]
async fn the_groups_of_a_fleet_have_the_same_checks() {
    let place = Place::new();
    let old = |builder| Fleet::start(builder, |_| Count::<First>::new());
    let new = |id| Fleet::start(place.builder(id), |_| Count::<Extended>::new());
    let one = old(place.builder(1).bootstrap()).await.unwrap();
    let two = old(place.builder(2).join(place.addr(1))).await.unwrap();
    one.create(1, Placement::voters([1, 2])).await.unwrap().propose(First::Sub(1)).await.unwrap();
    two.shutdown().await;
    for builder in [place.builder(2), place.builder(3).join(place.addr(1))] {
        assert_refused(Fleet::start(builder, |_| Count::<Renamed>::new()).await, "variant `Sub`");
    }
    let two = new(2).await.unwrap();
    assert_eq!(two.group(1).propose(Extended::Add(1)).await.unwrap(), 2);
    fails!(two.group(1).propose(Extended::Mul(2)), GroupError::TooNew { member: 1, .. });
    one.shutdown().await;
    // The command would need the absent member for its quorum, so it must not enter the log.
    fails!(
        two.group(1).propose(Extended::Mul(2)),
        GroupError::Request(quorate_node::ProposeError::NotAccepted(_))
    );
    let one = new(1).await.unwrap();
    assert_eq!(two.group(1).propose(Extended::Mul(2)).await.unwrap(), 3);
    assert_eq!(one.group(1).read(|count| count.0).await.unwrap(), 3);
    one.shutdown().await;
    assert_refused(
        old(place.builder(1)).await,
        "the data directory: a command cannot be read: unknown variant `Mul`",
    );
}

#[test]
fn a_default_or_a_skipped_field_waits_for_a_member_that_cannot_read_it() {
    types! {
        struct Required { seat: u8, note: String }
        struct Optional { seat: Option<u8>, #[serde(default, skip_serializing_if = "String::is_empty")] note: String }
    }
    let line = |seat, note: &str| Optional { seat, note: note.into() };
    let mut cluster =
        TestCluster::start(1, 3, Count::<Vec<Required>>::new).deploy(Count::<Vec<Optional>>::new);
    cluster.restart(2);
    cluster.run(2, async |node| node.transfer_leader(2).await).unwrap();
    assert_eq!(cluster.propose_on(2, vec![line(Some(1), "a")]), Ok(1));
    for new in [line(None, "a"), line(Some(1), "")] {
        let result = cluster.propose_on(2, vec![line(Some(1), "a"), new]);
        cluster.pass(SECONDS);
        cluster.run(2, async |node| node.read(|_| ()).await).unwrap();
        assert_too_new(result);
    }
}

#[tokio::test(crate = "world")]
async fn a_used_field_keeps_out_the_former_program_also_at_the_size_of_its_default() {
    types! {
        struct Sale {}
        struct ReducedSale { #[serde(default = "zero")] discount: String }
    }
    fn zero() -> String {
        "0".to_owned()
    }
    let place = Place::new();
    let node = place.builder(1).bootstrap().start(Count::<ReducedSale>::new()).await.unwrap();
    for discount in ["0", "30"] {
        node.propose(ReducedSale { discount: discount.into() }).await.unwrap();
    }
    node.snapshot().await.unwrap();
    node.shutdown().await;
    assert_refused(place.builder(1).start(Count::<Sale>::new()).await, "`discount`");
}
