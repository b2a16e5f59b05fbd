//! Commands and responses in the named encoding, by position, and across a change from the one to the other.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_node::fleet::{Fleet, Placement};
use quorate_node::sessions::RequestId;
use quorate_node::testing::{Program, TestCluster};
use quorate_node::{Format, IdempotencyKey, Node, ProposeError, StateMachine};
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::Value;

use crate::common::{Place, world};
use crate::generators::{Any, Random};

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
enum Item {
    Number(u8),
    Bytes(Vec<u8>),
    Durations(Vec<Duration>),
    Point(#[serde(deserialize_with = "as_tuple")] Duration),
    Document(Option<Value>),
    Decision(Decision),
}

/// Postcard reads `Denied` as `Granted`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
enum Decision {
    #[serde(skip)]
    #[allow(dead_code)]
    Undecided,
    Denied,
    Granted,
}

pub(crate) fn as_tuple<'de, D: Deserializer<'de>>(input: D) -> Result<Duration, D::Error> {
    <(u64, u32)>::deserialize(input).map(|(seconds, nanos)| Duration::new(seconds, nanos))
}

const NULL: Item = Item::Document(Some(Value::Null));
const DENIED: Item = Item::Decision(Decision::Denied);

/// Responds with the number of commands, and with the command. For 0, it takes a value that its format cannot hold.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Echo<const JSON: bool = false, const BY_POSITION: bool = false>(u64);

impl<const JSON: bool, const BY_POSITION: bool> StateMachine for Echo<JSON, BY_POSITION> {
    type Command = Item;
    type Response = (u64, Item);
    const FORMAT: Format = if JSON { Format::Json } else { Format::Postcard };
    const BY_POSITION: bool = BY_POSITION;

    fn apply(&mut self, _index: u64, item: Item) -> (u64, Item) {
        self.0 += 1;
        match item {
            Item::Number(0) => (self.0, if JSON { NULL } else { DENIED }),
            item => (self.0, item),
        }
    }
}

fn request(after: u64) -> (Option<RequestId>, IdempotencyKey) {
    (Some(RequestId { client: 1, session: 0, number: 1, after }), IdempotencyKey::new(None, "k").unwrap())
}

#[test]
fn a_response_that_its_format_would_change_is_withheld() {
    fn check<const JSON: bool>(expected: Item) {
        let mut cluster = TestCluster::start(1, 3, Echo::<JSON, true>::default);
        let error = cluster.propose_on(2, Item::Number(0)).unwrap_err();
        assert!(
            matches!(&error, ProposeError::NoResponse { cause } if cause.contains("read back")),
            "{error}"
        );
        let mut cluster = cluster.upgrade(Echo::<JSON>::default);
        assert_eq!(cluster.propose(Item::Number(0)), Ok((2, expected)));
    }
    check::<true>(NULL);
    check::<false>(DENIED);
}

#[tokio::test(crate = "world")]
async fn a_new_cluster_has_names_from_the_first_command_of_each_member() {
    let (place, mut nodes) = (Place::new(), Vec::new());
    for (count, builder) in
        [(1, place.builder(1).bootstrap()), (2, place.builder(2).join_as_learner(place.addr(1)))]
    {
        let node = builder.start(<Echo>::default()).await.unwrap();
        assert_eq!(node.propose(Item::Number(0)).await, Ok((count, DENIED)));
        nodes.push(node);
    }
}

#[test]
fn requests_by_position_keep_their_responses_when_commands_get_names() {
    fn repeat<const BY_POSITION: bool>(cluster: &mut TestCluster<Echo<false, BY_POSITION>>) {
        cluster.run(2, async |node| {
            let ((id, key), item) = (request(1), Item::Number(7));
            assert_eq!(node.propose_for_client(id, item.clone()).await, Ok((1, item.clone())));
            assert_eq!(node.propose_with_key(key, item.clone()).await, Ok((2, item)));
        });
    }
    let mut cluster = TestCluster::start(1, 3, Echo::<false, true>::default);
    repeat(&mut cluster);
    let mut cluster = cluster.upgrade(<Echo>::default);
    assert_eq!(cluster.propose_on(2, NULL), Ok((3, NULL)));
    repeat(&mut cluster);
}

/// A node of the previous release writes commands and digests by position until version 3 is raised.
#[test]
fn a_retry_with_a_key_may_have_the_other_encoding() {
    async fn send<const BY_POSITION: bool>(node: &Node<Echo<false, BY_POSITION>>, key: &str) -> u64 {
        let key = IdempotencyKey::new(None, key).unwrap();
        let (count, item) = node.propose_with_key(key, Item::Number(7)).await.unwrap();
        assert_eq!(item, Item::Number(7));
        count
    }
    let mut cluster = TestCluster::start(1, 3, Echo::<false, true>::default);
    assert_eq!(cluster.run(1, async |node| send(node, "first").await), 1);

    let mut cluster = cluster.upgrade(<Echo>::default);
    assert_eq!(cluster.run(2, async |node| send(node, "first").await), 1);
    assert_eq!(cluster.run(2, async |node| send(node, "second").await), 2);

    let mut cluster = cluster.upgrade(Echo::<false, true>::default);
    assert_eq!(cluster.run(1, async |node| send(node, "second").await), 2);
}

#[tokio::test(crate = "world")]
async fn a_group_keeps_its_responses_too() {
    async fn repeat<const BY_POSITION: bool>(fleet: &Fleet<Echo<false, BY_POSITION>>) {
        let (group, (id, key), item) = (fleet.group(1), request(0), Item::Number(7));
        assert_eq!(group.propose_for_client(id, item.clone()).await, Ok((1, item.clone())));
        assert_eq!(group.propose_with_key(key, item.clone()).await, Ok((2, item)));
    }
    let place = Place::new();
    let fleet = Fleet::start(place.builder(1).bootstrap(), |_| Echo::<false, true>::default()).await.unwrap();
    fleet.create(1, Placement::voters([1])).await.unwrap();
    repeat(&fleet).await;
    fleet.shutdown().await;

    let fleet = Fleet::start(place.builder(1), |_| <Echo>::default()).await.unwrap();
    repeat(&fleet).await;
    assert_eq!(fleet.group(1).propose(NULL).await, Ok((3, NULL)));
}

#[test]
fn a_command_is_compressed_or_refused_but_never_stored_by_position() {
    const BYTES_MAX: usize = 20_000;
    let program = Program::new(<Echo>::default).options(|_, builder| builder.command_bytes_max(BYTES_MAX));
    let mut cluster = TestCluster::start(1, 2, program);
    let bytes = |length| Item::Bytes(vec![200; length]);
    let second = Duration::from_secs(1);
    let items = [bytes(BYTES_MAX - 100), bytes(BYTES_MAX - 4), Item::Durations(vec![second; 2000])];
    for (count, item) in (1..).zip(items) {
        assert!(cluster.propose_on(2, item.clone()).unwrap() == (count, item));
    }
    let with_key =
        cluster.run(2, async |node| node.propose_with_key(request(0).1, bytes(BYTES_MAX - 40)).await);
    assert_eq!(with_key.unwrap().0, 4);

    let error = cluster.propose(Item::Point(second)).unwrap_err().to_string();
    assert!(error.contains("`Point`") && error.contains("BY_POSITION"), "{error}");
    let mut random = Random(1);
    let incompressible = Item::Bytes((0..BYTES_MAX - 4).map(|_| random.below(256) as u8).collect());
    assert!(matches!(cluster.propose(incompressible), Err(ProposeError::TooLarge { .. })));
    assert!(matches!(cluster.propose(bytes(BYTES_MAX)), Err(ProposeError::TooLarge { .. })));
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Drawn(BTreeMap<u64, Any>);

impl StateMachine for Drawn {
    type Command = (u64, Any);
    type Response = Any;

    fn apply(&mut self, _index: u64, (key, value): (u64, Any)) -> Any {
        self.0.insert(key, value.clone());
        value
    }
}

#[test]
fn drawn_values_come_back_equal_as_command_response_and_state() {
    let mut cluster = TestCluster::start(1, 2, Drawn::default);
    for round in 0..4 {
        let values = BTreeMap::from_iter((0..25).map(|key| (key, Any::draw(&mut Random(round * 25 + key)))));
        for (key, value) in &values {
            assert_eq!(cluster.propose_on(key % 2 + 1, (*key, value.clone())).as_ref(), Ok(value));
        }
        cluster.run(2, async |node| node.snapshot().await).unwrap();
        cluster.kill(2);
        cluster.restart(2);
        assert_eq!(cluster.run(2, async |node| node.read(|state| state.0.clone()).await), Ok(values));
    }
}
