//! Idempotency keys while the program changes, and which commands count as copies.

use std::collections::HashSet;
use std::marker::PhantomData;

use quorate_node::errors::NotAccepted;
use quorate_node::testing::{Program, TestCluster};
use quorate_node::{Builder, Format, IdempotencyKey, ProposeError, StateMachine, Time};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

macro_rules! types {
    ($($item:item)*) => { $(#[derive(Debug, Clone, Serialize, Deserialize)] $item)* };
}

types! {
    enum First { Add(i64), Sub(i64) }
    enum Extended { Add(i64), Sub(i64), Mul(i64) }
    enum Aliased { Mul(i64), #[serde(alias = "Sub")] Minus(i64), Add(i64) }
    struct Job { name: u8 }
    struct TimedJob { #[serde(default)] seconds: u8, name: u8 }

    /// Counts commands of type `C`.
    struct Count<C, const JSON: bool = false>(u64, PhantomData<C>);
}

impl<C, const JSON: bool> Count<C, JSON> {
    fn new() -> Self {
        Self(0, PhantomData)
    }
}

impl<C, const JSON: bool> StateMachine for Count<C, JSON>
where
    C: Clone + Serialize + DeserializeOwned + Send + Sync + 'static,
{
    type Command = C;
    type Response = u64;
    const FORMAT: Format = if JSON { Format::Json } else { Format::Postcard };

    fn apply(&mut self, _index: u64, _command: C) -> u64 {
        self.0 += 1;
        self.0
    }
}

const REUSED: ProposeError = ProposeError::NotAccepted(NotAccepted::KeyReused);

fn send<S: StateMachine>(
    cluster: &mut TestCluster<S>,
    key: &str,
    command: S::Command,
) -> Result<S::Response, ProposeError> {
    let key = IdempotencyKey::new(None, key).unwrap();
    cluster.run(1, async |node| node.propose_with_key(key, command).await)
}

fn snapshot<S: StateMachine>(cluster: &mut TestCluster<S>) {
    cluster.run(1, async |node| node.snapshot().await).unwrap();
}

#[test]
fn a_new_variant_waits_for_all_members() {
    let mut cluster = TestCluster::start(1, 3, Count::<First>::new).deploy(Count::<Extended>::new);
    cluster.restart(1);
    cluster.run(1, async |node| node.transfer_leader(1).await).unwrap();
    let result = send(&mut cluster, "k", Extended::Mul(2));
    assert!(matches!(result, Err(ProposeError::TooNew { .. })), "{result:?}");
}

#[test]
fn a_new_variant_keeps_an_older_program_out() {
    let mut cluster = TestCluster::start(1, 1, Count::<First>::new).upgrade(Count::<Extended>::new);
    send(&mut cluster, "k", Extended::Mul(2)).unwrap();
    snapshot(&mut cluster);
    let error = cluster.deploy(Count::<First>::new).try_restart(1).unwrap_err().to_string();
    assert!(error.contains("`Mul"), "{error}");
}

/// Counts commands, and responds with this many bytes.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Pages<const BYTES: usize>(u64);

impl<const BYTES: usize> StateMachine for Pages<BYTES> {
    type Command = u8;
    type Response = String;

    fn apply(&mut self, _index: u64, _command: u8) -> String {
        self.0 += 1;
        "a".repeat(BYTES)
    }
}

#[test]
fn the_size_of_responses_limits_new_keys_but_not_a_replay() {
    let small = |_, builder: Builder| builder.memory_bytes_max(512 << 20);
    let mut cluster = TestCluster::start(1, 1, Program::new(Pages::<1>::default).options(small));
    for key in 0..70 {
        send(&mut cluster, &key.to_string(), 0).unwrap();
    }
    cluster.kill(1);
    let mut cluster = cluster.deploy(Program::new(Pages::<1_000_000>::default).options(small));
    cluster.restart(1);
    assert_eq!(cluster.read(|pages| pages.0).unwrap(), 70);
    assert!(matches!(
        send(&mut cluster, "new", 0),
        Err(ProposeError::NotAccepted(NotAccepted::KeysFull { .. }))
    ));
    assert!(send(&mut cluster, "0", 0).is_ok());
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Created<const CLOCK: bool> {
    now: Time,
    at: Vec<Time>,
}

impl<const CLOCK: bool> StateMachine for Created<CLOCK> {
    type Command = u8;
    type Response = ();
    const COMMAND_VERSION: u32 = CLOCK as u32;
    const WAKE_VERSION: u32 = CLOCK as u32;

    fn command_version(command: &u8) -> u32 {
        u32::from(*command > 0)
    }

    fn needs_time(command: &u8) -> bool {
        *command > 0
    }

    fn clock(&mut self) -> Option<&mut Time> {
        CLOCK.then_some(&mut self.now)
    }

    fn apply(&mut self, _index: u64, _command: u8) {
        self.at.push(self.now);
    }
}

#[test]
fn a_clock_can_be_added_after_a_key() {
    let mut cluster = TestCluster::start(1, 3, Created::<false>::default);
    send(&mut cluster, "k", 0).unwrap();
    snapshot(&mut cluster);
    let mut cluster = cluster.deploy(Created::<true>::default);
    for id in [2, 3, 1] {
        cluster.kill(id);
        cluster.restart(id);
    }
    cluster.settle_by(|state| state.at.clone()).unwrap();
}

#[test]
fn a_kept_response_survives_a_change_of_format() {
    types! { #[serde(transparent)] struct InJson(Count<First, true>); }
    impl StateMachine for InJson {
        type Command = First;
        type Response = u64;
        const FORMAT: Format = Format::Json;
        const BY_POSITION: bool = true;

        fn apply(&mut self, index: u64, command: First) -> u64 {
            self.0.apply(index, command)
        }
    }
    let mut cluster = TestCluster::start(1, 1, || InJson(Count::new()));
    assert_eq!(send(&mut cluster, "k", First::Add(1)), Ok(1));
    snapshot(&mut cluster);
    let mut cluster = cluster.upgrade(Count::<First>::new);
    assert_eq!(send(&mut cluster, "k", First::Add(1)), Ok(1));
}

#[test]
fn json_variants_may_be_reordered_between_two_copies() {
    let mut cluster = TestCluster::start(1, 1, Count::<First, true>::new);
    send(&mut cluster, "k", First::Add(1)).unwrap();
    let mut cluster = cluster.upgrade(Count::<Aliased, true>::new);
    let results = [Aliased::Add(1), Aliased::Mul(1)].map(|command| send(&mut cluster, "k", command));
    assert_eq!(results, [Ok(1), Err(REUSED)]);
}

#[test]
fn a_copy_with_an_added_field_is_a_repetition() {
    let mut cluster = TestCluster::start(1, 1, Count::<Job, true>::new);
    send(&mut cluster, "k", Job { name: 1 }).unwrap();
    let mut cluster = cluster.upgrade(Count::<TimedJob, true>::new);
    assert_eq!(send(&mut cluster, "k", TimedJob { seconds: 0, name: 1 }), Ok(1));
    assert_eq!(send(&mut cluster, "k", TimedJob { seconds: 5, name: 1 }), Err(REUSED));
    assert_eq!(cluster.read(|count| count.0).unwrap(), 1);
}

#[test]
fn commands_that_differ_only_in_names_are_different() {
    types! { #[serde(untagged)] enum Booking { Credit { credit: u64 }, Debit { debit: u64 } } }
    let mut cluster = TestCluster::start(1, 1, Count::<Booking, true>::new);
    send(&mut cluster, "k", Booking::Credit { credit: 5 }).unwrap();
    assert_eq!(send(&mut cluster, "k", Booking::Debit { debit: 5 }), Err(REUSED));
}

#[test]
fn the_order_of_a_list_counts_in_a_renamed_type() {
    types! { #[serde(rename = "route")] struct Route { stops: Vec<u8> } }
    let mut cluster = TestCluster::start(1, 1, Count::<Route>::new);
    send(&mut cluster, "k", Route { stops: vec![1, 2] }).unwrap();
    assert_eq!(send(&mut cluster, "k", Route { stops: vec![2, 1] }), Err(REUSED));
}

#[test]
fn the_type_of_a_json_value_counts_and_the_order_of_a_hash_set_does_not() {
    let mut cluster = TestCluster::start(1, 1, Count::<(serde_json::Value, HashSet<u8>), true>::new);
    let values: [serde_json::Value; 3] = [1.into(), 1.into(), true.into()];
    let results = values.map(|value| send(&mut cluster, "k", (value, (0..50).collect())));
    assert_eq!(results, [Ok(1), Ok(1), Err(REUSED)]);
}

#[test]
fn a_copy_whose_field_has_got_a_default_is_a_repetition() {
    types! { struct LenientJob { #[serde(default)] name: u8 } }
    let mut cluster = TestCluster::start(1, 1, Count::<Job, true>::new);
    send(&mut cluster, "k", Job { name: 0 }).unwrap();
    let mut cluster = cluster.upgrade(Count::<LenientJob, true>::new);
    assert_eq!(send(&mut cluster, "k", LenientJob { name: 0 }), Ok(1));
}
