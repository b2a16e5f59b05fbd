//! Data by position, and the data of release 0.1.3.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::io;
use std::marker::PhantomData;
use std::net::IpAddr;

use quorate_host::fs;
use quorate_node::errors::NotAccepted;
use quorate_node::testing::{Program, TestCluster, World};
use quorate_node::{Format, Node, NodeId, Snapshot, StateMachine};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::{
    Count, Data, Extended, First, Job, Moved, SECONDS, TimedJob, assert_refused, assert_too_new, code_in,
};
use crate::common::{Place, world};

/// What 0.1.3 wrote for `Bank<Order>`. The backup has one command, and a state by position.
const COMMANDS: &[u8] = include_bytes!("../golden/types-0.1.3/commands");
const BACKUP: &[u8] = include_bytes!("../golden/types-0.1.3/backup");

type Postcard<C> = Count<C, 1>;
type Json<C> = Count<C, 2>;

types! {
    enum Order { Add(i64), Sub(i64), Move { from: u8, to: u8 }, Many(Vec<Option<Order>>), At(IpAddr, BTreeMap<String, (char, Vec<u8>)>) }
    enum Changed { Add(u64), Mul(i64), Move { to: u8, from: u8, #[serde(default)] fee: u8 }, Many(Vec<Option<Changed>>), At, Last }
    enum Verdict { Granted, Denied }
    #[derive(Default)] struct Bank { assets: u64, debts: u64, pairs: BTreeMap<(u8, u8), u8> }
    #[derive(Default)] struct SwappedBank { debts: u64, assets: u64, pairs: BTreeMap<(u8, u8), u8> }
    enum SwappedVerdict { Denied, Granted }
    struct Silent<C, const JSON: bool = false>(PhantomData<C>);
}

macro_rules! bank {
    ($($state:ident $response:ident),*) => {$(
        impl StateMachine for $state {
            type Command = Order;
            type Response = $response;
            const BY_POSITION: bool = true;

            fn apply(&mut self, _: u64, _: Order) -> $response {
                self.pairs.insert((1, 2), 3);
                $response::Denied
            }
        }
    )*};
}

bank!(Bank Verdict, SwappedBank SwappedVerdict);

impl<C: Data, const JSON: bool> StateMachine for Silent<C, JSON> {
    type Command = C;
    type Response = ();
    const BY_POSITION: bool = true;
    const FORMAT: Format = if JSON { Format::Json } else { Format::Postcard };

    fn apply(&mut self, _: u64, _: C) {}
}

/// A bank whose snapshots have no header, and are stored by position, as those of 0.1.3.
struct Headless(Bank);

impl StateMachine for Headless {
    type Command = Order;
    type Response = Verdict;
    const BY_POSITION: bool = true;

    fn apply(&mut self, index: u64, order: Order) -> Verdict {
        self.0.apply(index, order)
    }
}

impl Snapshot for Headless {
    type Frozen = Bank;
    const IS_CANONICAL: bool = Bank::IS_CANONICAL;
    const DIGEST_VERSION: u32 = Bank::DIGEST_VERSION;

    fn freeze(&self) -> Bank {
        self.0.clone()
    }

    fn write_snapshot(frozen: Bank, out: &mut dyn io::Write) -> io::Result<()> {
        out.write_all(&[1])?;
        out.write_all(&postcard::to_stdvec(&frozen).map_err(io::Error::other)?)
    }

    fn read_snapshot(&self, input: &mut dyn io::Read) -> io::Result<Self> {
        self.0.read_snapshot(input).map(Self)
    }

    fn write_compared(frozen: Bank, out: &mut dyn io::Write) -> io::Result<()> {
        Bank::write_compared(frozen, out)
    }

    fn compared_version() -> u64 {
        Bank::compared_version()
    }

    fn field_digests(frozen: Bank) -> Option<quorate_codec::Outline> {
        Bank::field_digests(frozen)
    }
}

/// Leaves node 1 with the files of 0.1.3, and these commands in its log.
async fn released(place: &Place, orders: &[Order], takes_snapshot: bool) {
    let node = place.builder(1).bootstrap().start(Headless(Bank::default())).await.unwrap();
    for order in orders {
        node.propose(order.clone()).await.unwrap();
    }
    if takes_snapshot {
        node.snapshot().await.unwrap();
    }
    node.shutdown().await;
    fs::remove_file(place.dir(1).join("examples")).unwrap();
    fs::write(place.dir(1).join("commands"), COMMANDS).unwrap();
}

/// Replaces the record of a stopped node with an edited one of 0.1.3.
fn leave_released_record(place: &Place, id: NodeId, edit: impl FnOnce(&mut Value)) {
    let mut record: Value = str::from_utf8(COMMANDS).unwrap().lines().nth(1).unwrap().parse().unwrap();
    record["node"] = id.into();
    edit(&mut record);
    let json = record.to_string();
    let file = format!("{:08x}\n{json}\n", crc32c::crc32c(json.as_bytes()));
    fs::write(place.dir(id).join("commands"), file.as_bytes()).unwrap();
    fs::remove_file(place.dir(id).join("examples")).unwrap();
}

/// Leaves node 1 of a fleet with the record of 0.1.3.
fn leave_released_fleet(place: &Place) {
    leave_released_record(place, 1, |record| record["program"]["has_groups"] = true.into());
}

/// Stops three voters, leaves them with records of 0.1.3, and starts nodes 2 and 3 with this state.
async fn upgrade_two_of_three<S: StateMachine + Clone>(place: &Place, state: S) -> [Node<S>; 2] {
    let first = place.builder(1).bootstrap().start(Bank::default()).await.unwrap();
    let join = |id| place.builder(id).join(place.addr(1)).start(Bank::default());
    let nodes = [first, join(2).await.unwrap(), join(3).await.unwrap()];
    World::pass(SECONDS).await;

    for (id, node) in (1..).zip(nodes) {
        node.shutdown().await;
        let others = (1..=3).filter(|other| *other != id);
        let members = others.map(|other| (other.to_string(), json!({"incarnation": 1, "program": null})));
        leave_released_record(place, id, |record| record["members"] = members.collect());
    }

    let start = |id| place.builder(id).start(state.clone());
    [start(2).await.unwrap(), start(3).await.unwrap()]
}

fn all_orders() -> [Order; 4] {
    let at = Order::At([1, 2, 3, 4].into(), [("key".into(), ('ü', vec![1, 2]))].into());
    [Order::Add(-1), Order::Sub(300), Order::Move { from: 1, to: 1 }, Order::Many(vec![None, Some(at)])]
}

#[tokio::test(crate = "world")]
async fn unchanged_types_are_not_refused_while_a_released_member_is_down() {
    let places = [Place::new(), Place::new()];
    let [postcard, _other] = upgrade_two_of_three(&places[0], Bank::default()).await;
    let [json, _other] = upgrade_two_of_three(&places[1], Silent::<Order, true>(PhantomData)).await;
    for order in all_orders() {
        postcard.propose(order.clone()).await.unwrap();
        json.propose(order).await.unwrap();
    }
    let last = places[0].builder(1).start(Bank::default()).await.unwrap();
    assert_eq!(last.read(|bank| bank.pairs.len()).await, Ok(1));
}

#[tokio::test(crate = "world")]
async fn a_command_cannot_give_a_released_position_another_meaning() {
    let place = Place::new();
    let [node, _other] = upgrade_two_of_three(&place, Silent::<Changed>(PhantomData)).await;
    let moved = Changed::Move { to: 1, from: 1, fee: 0 };
    for (command, cause) in
        [(Changed::Add(1), "another type"), (Changed::Mul(1), "had `Sub`"), (moved, "`Move.")]
    {
        assert_refused(node.propose(command).await, cause);
    }

    // A new position does not wait for node 1. That member compares its program when it starts.
    node.propose(Changed::Last).await.unwrap();
    assert_refused(place.builder(1).start(Bank::default()).await, "cannot be read");
}

#[tokio::test(crate = "world")]
async fn a_released_log_is_not_misread() {
    let (place, changed, cause) =
        (Place::new(), || Silent::<Changed>(PhantomData), "where release 0.1.3 had `Sub`");
    released(&place, &[Order::Sub(1)], false).await;
    assert_refused(quorate_node::recovery::recover(place.dir(1), &[], 0, changed()), cause);
    let text = assert_refused(place.builder(1).start(changed()).await, cause);
    place.builder(1).accept_command_type(code_in(&text)).start(changed()).await.unwrap().shutdown().await;
    place.builder(1).start(changed()).await.unwrap().propose(Changed::Add(1)).await.unwrap();
}

#[tokio::test(crate = "world")]
async fn a_released_state_by_position_is_not_misread() {
    let (place, cause) = (Place::new(), "is stored by position, where release 0.1.3 had");
    released(&place, &all_orders(), true).await;
    assert_refused(place.builder(1).start(SwappedBank::default()).await, cause);
    place.builder(1).start(Bank::default()).await.unwrap().shutdown().await;
    let file = place.path("backup");
    fs::write(&file, BACKUP).unwrap();
    assert_refused(quorate_node::recovery::restore(&file, place.dir(2), 2, SwappedBank::default()), cause);
    quorate_node::recovery::restore(&file, place.dir(2), 2, Bank::default()).unwrap();
    // The restore has written the state with its names.
    let swapped = place.builder(2).start(SwappedBank::default()).await.unwrap();
    assert_eq!(swapped.read(|bank| (bank.assets, bank.debts)).await, Ok((100, 7)));
    swapped.shutdown().await;
    let node = place.builder(2).start(Bank::default()).await.unwrap();
    assert_eq!(node.cluster_version(), 5, "the restore has raised version 3");
    assert_eq!(node.read(|bank| (bank.assets, bank.debts)).await, Ok((100, 7)));
    node.propose(Order::Add(1)).await.unwrap();
    node.shutdown().await;
    assert_refused(place.builder(2).start(SwappedBank::default()).await, "`Denied` of a response");
}

#[test]
fn a_moved_variant_is_refused_before_and_after_its_first_use() {
    let mut cluster = TestCluster::start(1, 2, Postcard::<First>::new).deploy(Postcard::<Moved>::new);
    cluster.restart(2);
    assert_too_new(cluster.propose_on(2, Moved::Mul(2)));
    assert_eq!(cluster.propose_on(2, Moved::Add(2)), Ok(1));
    let mut cluster = cluster.upgrade(Postcard::<Extended>::new);
    cluster.propose(Extended::Sub(2)).unwrap();
    let mut cluster = cluster.upgrade(Postcard::<First>::new).deploy(Postcard::<Moved>::new);
    assert_refused(cluster.try_restart(2), "would be read as `Mul");
}

#[tokio::test(crate = "world")]
async fn an_entry_that_was_never_applied_keeps_out_only_a_program_that_misreads_it() {
    let place = Place::new();
    let one = place.builder(1).bootstrap().start(Postcard::<Extended>::new()).await.unwrap();
    let two = place.builder(2).join(place.addr(1)).start(Postcard::<Extended>::new()).await.unwrap();
    World::pass(SECONDS).await;
    two.abort().await;
    one.with_timeout(SECONDS).propose(Extended::Mul(1)).await.unwrap_err();
    one.abort().await;
    assert_refused(place.builder(1).start(Postcard::<Moved>::new()).await, "would be read as `Sub");
    place.builder(1).start(Postcard::<First>::new()).await.unwrap();
}

/// Members send their records to a restarted member at once, unless they are waiting for a silent one. Node 5 stays silent, so that the
/// entry can reach node 3 first.
#[test]
fn a_member_that_changed_its_program_during_a_partition_misreads_no_entry() {
    for seed in [0, 4, 6] {
        let mut cluster = TestCluster::start(seed.into(), 5, Postcard::<First>::new);
        cluster.cut(&[3]);
        cluster.cut(&[5]);
        cluster.pass(SECONDS);
        cluster.propose_on(1, First::Sub(1)).unwrap();
        let mut cluster = cluster.deploy(Postcard::<Moved>::new);
        cluster.restart(3);
        cluster.pass(SECONDS + SECONDS / 7 * seed);
        cluster.heal();
        cluster.cut(&[5]);
        assert_refused(
            cluster.run(3, async |node| node.read(|count| count.0).await),
            "would be read as `Mul",
        );
    }
}

#[test]
fn a_field_in_json_is_new_only_with_another_value_than_its_default() {
    let mut cluster = TestCluster::start(1, 2, Json::<Job>::new).deploy(Json::<TimedJob>::new);
    cluster.restart(2);
    assert_eq!(cluster.propose(TimedJob::Run { seconds: 0, name: 1 }), Ok(1));
    assert_too_new(cluster.propose(TimedJob::Run { seconds: 5, name: 1 }));
    let mut cluster = cluster.upgrade(Json::<Job>::new).upgrade(Json::<TimedJob>::new);
    assert_eq!(cluster.propose(TimedJob::Run { seconds: 5, name: 1 }), Ok(2));
    cluster.shutdown(1);
    assert_refused(
        cluster.deploy(Json::<Job>::new).try_restart(1),
        "the data directory: a command cannot be read",
    );
}

#[test]
fn an_alias_in_json_does_not_make_a_new_name_known() {
    types! { enum Aliased { #[serde(alias = "Sub")] Minus(i64) } }
    let mut cluster = TestCluster::start(1, 2, Json::<First>::new);
    cluster.propose(First::Sub(1)).unwrap();
    let mut cluster = cluster.deploy(Json::<Aliased>::new);
    let code = code_in(&assert_refused(cluster.try_restart(2), "`serde(rename)`")).to_owned();
    let accepting =
        Program::new(Json::<Aliased>::new).options(move |_, builder| builder.accept_command_type(&code));
    let mut cluster = cluster.deploy(accepting);
    cluster.restart(2);
    cluster.pass(SECONDS);
    assert_too_new(cluster.propose_on(2, Aliased::Minus(1)));
}

#[tokio::test(crate = "world")]
async fn the_state_of_a_new_cluster_has_names() {
    let place = Place::new();
    types! { #[derive(Default)] struct Reordered(SwappedBank); }
    impl StateMachine for Reordered {
        type Command = Order;
        type Response = ();
        const BY_POSITION: bool = true;

        fn apply(&mut self, _: u64, _: Order) {}
    }
    let bank = Bank { assets: 100, debts: 7, pairs: [((1, 2), 3)].into() };
    let node = place.builder(1).bootstrap().start(bank).await.unwrap();
    node.ready(SECONDS).await.unwrap();
    node.snapshot().await.unwrap();
    node.shutdown().await;
    let node = place.builder(1).start(Reordered::default()).await.unwrap();
    assert_eq!(node.read(|bank| (bank.0.assets, bank.0.debts)).await, Ok((100, 7)));
}

types! { #[derive(Default)] struct Lenient { assets: u64, debts: u64, pairs: BTreeMap<(u8, u8), u8> } }
bank!(Lenient SwappedVerdict);

#[tokio::test(crate = "world")]
async fn a_released_response_to_a_key_is_not_misread() {
    let (place, key) = (Place::new(), || quorate_node::IdempotencyKey::new(None, "k").unwrap());
    released(&place, &[], false).await;
    let node = place.builder(1).start(Bank::default()).await.unwrap();
    node.propose_with_key(key(), Order::Add(1)).await.unwrap();
    node.snapshot().await.unwrap();
    node.shutdown().await;
    fs::remove_file(place.dir(1).join("examples")).unwrap();
    match place.builder(1).start(Lenient::default()).await {
        Ok(node) => panic!("a retry gets {:?}", node.propose_with_key(key(), Order::Add(1)).await),
        refused => assert_refused(refused, "had `Denied`"),
    };
    place.builder(1).start(Bank::default()).await.unwrap();
}

#[tokio::test(crate = "world")]
async fn the_replay_of_a_fleet_checks_released_positions() {
    use quorate_node::fleet::{Fleet, Placement, replay};
    let place = Place::new();
    let builder = place.builder(1).bootstrap();
    let fleet = Fleet::start(builder, |_| Silent::<Order>(PhantomData)).await.unwrap();
    fleet.create(1, Placement::voters([1])).await.unwrap().propose(Order::Sub(1)).await.unwrap();
    fleet.shutdown().await;
    leave_released_fleet(&place);
    assert_refused(replay(place.dir(1), |_| Silent::<Changed>(PhantomData)), "had `Sub`");
}

#[tokio::test(crate = "world")]
async fn a_request_id_with_other_bytes_is_refused_and_a_retry_is_not() {
    types! { struct Pay(Vec<u8>, HashSet<u8>, HashMap<u8, u8>); }
    let pay = |text: &str| Pay(text.into(), (0..50).collect(), (0..50).zip(0..).collect());
    let place = Place::new();
    let node = place.builder(1).bootstrap().start(Count::<Pay>::new()).await.unwrap();
    let id = Some(quorate_node::sessions::RequestId { client: 1, session: 0, number: 1, after: 1 });
    for (text, result) in [("pay 19", Ok(1)), ("pay 19", Ok(1)), ("pay 91", Err(NotAccepted::Reused.into()))]
    {
        assert_eq!(node.propose_for_client(id, pay(text)).await, result);
    }
}

#[tokio::test(crate = "world")]
async fn the_recovery_of_a_fleet_checks_released_positions() {
    use quorate_node::fleet::{Fleet, Placement, recover};
    let (place, state) = (Place::new(), |_| Silent::<Order>(PhantomData));
    let one = Fleet::start(place.builder(1).bootstrap(), state).await.unwrap();
    let two = Fleet::start(place.builder(2).join(place.addr(1)), state).await.unwrap();
    for group in 1..=4 {
        one.create(group, Placement::voters([1, 2])).await.unwrap();
    }
    World::pass(SECONDS).await;
    two.abort().await;
    // The groups that node 1 leads get an entry that no start applies.
    let propose = async |group| one.group(group).propose(Order::Sub(1)).await.unwrap_err();
    futures_util::future::join_all((1..=4).map(propose)).await;
    one.shutdown().await;
    leave_released_fleet(&place);
    recover::<Silent<Changed>>(place.dir(1), &[], 0).unwrap();
    let one = Fleet::start(place.builder(1), |_| Silent::<Changed>(PhantomData)).await.unwrap();
    assert_refused(one.recover(place.path("saved")).await, "had `Sub`");
}

#[test]
fn a_versioned_program_does_not_wait_for_a_member_that_is_down() {
    types! { struct Versioned<C>(PhantomData<C>); }
    impl<C: Data> StateMachine for Versioned<C> {
        type Command = C;
        type Response = ();
        const BY_POSITION: bool = true;
        const IS_VERSIONED: bool = true;

        fn apply(&mut self, _: u64, _: C) {}
    }
    let cluster = TestCluster::start(1, 3, || Versioned::<First>(PhantomData));
    let mut cluster = cluster.deploy(|| Versioned::<Extended>(PhantomData));
    for id in [1, 2] {
        cluster.shutdown(id);
        cluster.restart(id);
    }
    cluster.shutdown(3);
    cluster.propose(Extended::Sub(1)).unwrap();
}

#[tokio::test(crate = "world")]
async fn moved_fields_of_a_state_without_a_released_record_raise_an_alarm() {
    types! { #[derive(Default)] struct Reordered { debts: u64, assets: u64, pairs: BTreeMap<(u8, u8), u8> } }
    bank!(Reordered Verdict);
    let place = Place::new();
    let bank = Bank { assets: 100, debts: 7, pairs: [((1, 2), 3)].into() };
    let node = place.builder(1).bootstrap().start(Headless(bank)).await.unwrap();
    node.propose(Order::Add(1)).await.unwrap();
    node.snapshot().await.unwrap();
    node.shutdown().await;
    let node = place.builder(1).start(Reordered::default()).await.unwrap();
    World::pass(SECONDS).await;
    assert_eq!(node.divergences().len(), 1);
}
