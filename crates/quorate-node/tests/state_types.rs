//! Any serde type works as a state, and a change of that type either keeps all values or is refused.

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use quorate_node::divergence::{Verdict, replay};
use quorate_node::fleet::{Fleet, GroupSnapshot, Placement};
use quorate_node::recovery::{read_backup, restore};
use quorate_node::testing::{Program, TestCluster, World};
use quorate_node::{AlarmKind, Snapshot, StateMachine};
use serde::ser::SerializeStruct as _;
use serde::{Deserialize, Serialize, Serializer};

use crate::cluster_version::assert_says;
use crate::common::{Place, world};

const MINUTE: Duration = Duration::from_secs(60);

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
struct Shop {
    refunds: Vec<Decimal>,
    root: Folder,
    grid: Grid,
    notes: Vec<Note>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
struct Folder {
    children: BTreeMap<String, Folder>,
}

/// Like the type of `rust_decimal`, it needs a self-describing format, writes `-0.00`, and reads that without its sign.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(into = "String", from = "serde_json::Value")]
struct Decimal(f64);

impl From<Decimal> for String {
    fn from(number: Decimal) -> Self {
        format!("{:.2}", number.0)
    }
}

impl From<serde_json::Value> for Decimal {
    fn from(text: serde_json::Value) -> Self {
        Self(text.as_str().and_then(|text| text.parse().ok()).unwrap_or(f64::NAN) + 0.0)
    }
}

/// Lacks the default for its skipped field.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
struct Note {
    #[serde(skip_serializing_if = "String::is_empty")]
    text: String,
}

/// Writes its hash map as a list.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(from = "Cells")]
struct Grid(HashMap<(u8, u8), u64>);

#[derive(Deserialize)]
struct Cells {
    cells: Vec<((u8, u8), u64)>,
}

impl From<Cells> for Grid {
    fn from(stored: Cells) -> Self {
        Self(stored.cells.into_iter().collect())
    }
}

impl Serialize for Grid {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut grid = serializer.serialize_struct("Grid", 1)?;
        grid.serialize_field("cells", &Vec::from_iter(&self.0))?;
        grid.end()
    }
}

#[derive(Serialize, Deserialize)]
enum Order {
    Refund(f64),
    Nest(usize),
    FillGrid,
    Note(String),
}

impl StateMachine for Shop {
    type Command = Order;
    type Response = ();
    const IS_ORDERED: bool = false;

    fn apply(&mut self, index: u64, order: Order) {
        match order {
            Order::Refund(price) => self.refunds.push(Decimal(-price)),
            Order::Nest(depth) => {
                (0..depth).fold(&mut self.root, |folder, _| folder.children.entry("a".into()).or_default());
            }
            Order::FillGrid => self.grid.0.extend((0..12).map(|x| ((x, x), index))),
            Order::Note(text) => self.notes = vec![Note { text }],
        }
    }
}

#[test]
fn a_negative_zero_a_deep_tree_and_a_listed_hash_map_are_saved_and_raise_no_alarm() {
    let program = Program::new(Shop::default);
    let mut cluster = TestCluster::start(1, 3, program);
    for order in [Order::Refund(0.0), Order::Nest(200), Order::FillGrid] {
        cluster.propose(order).unwrap();
    }
    // Node 1 then has the zero without its sign, and the others replay the refund.
    cluster.run(1, async |node| drop(node.backup().await.unwrap()));
    (1..=3).for_each(|id| cluster.shutdown(id));
    (1..=3).for_each(|id| cluster.restart(id));
    cluster.settle().unwrap();
    let verification = cluster.run(1, async |node| node.verify().await);
    assert!(verification.all_agree(), "{verification:?}");
    assert_eq!(cluster.run(1, async |node| node.ready(MINUTE).await), Ok(()));
}

#[test]
fn the_test_cluster_and_the_schedule_find_a_state_that_cannot_be_saved() {
    let program = Program::new(Shop::default).options(|_, builder| builder.verify_every(Some(MINUTE)));
    let mut cluster = TestCluster::start(1, 1, program);
    let expected =
        "the state cannot be saved: missing field `text` at `notes[]`. Change or remove this value";
    cluster.propose(Order::Note(String::new())).unwrap();
    assert_says(cluster.settle().unwrap_err(), expected);
    cluster.pass(2 * MINUTE);
    let alarms = cluster.run(1, async |node| node.status().alarms);
    assert_eq!(alarms[0].kind, AlarmKind::SnapshotFailed);
    assert_says(&alarms[0], expected);

    cluster.propose(Order::Note("paid".into())).unwrap();
    cluster.pass(2 * MINUTE);
    assert_eq!(cluster.run(1, async |node| node.status().alarms), []);

    cluster.propose(Order::Nest(300)).unwrap();
    let error = cluster.run(1, async |node| node.snapshot().await.unwrap_err().to_string());
    assert!(error.contains("levels deep at `root.children[]") && !error.contains("disk"), "{error}");
}

#[tokio::test(crate = "world")]
async fn a_group_starts_from_any_state_and_is_named_if_it_cannot_be_saved() {
    let place = Place::new();
    let builder = place.builder(1).bootstrap().verify_every(Some(Duration::from_secs(2)));
    let fleet = Fleet::start(builder, |_| Shop::default()).await.unwrap();
    // Neither JSON nor postcard holds this one.
    let mut seed = Shop { refunds: vec![Decimal(-0.0)], ..Shop::default() };
    seed.apply(0, Order::Nest(70));
    let group =
        fleet.create_from(7, Placement::voters([1]), GroupSnapshot::at(&seed, 0).unwrap()).await.unwrap();
    assert_eq!(group.read(Shop::clone).await, Ok(seed));
    group.propose(Order::Note(String::new())).await.unwrap();
    World::pass(Duration::from_secs(5)).await;
    assert_says(&fleet.node().status().alarms[0], "in group 7, the state cannot be saved");
}

#[derive(Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
struct Seat {
    row: u8,
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Terms {
    limit: f64,
}

macro_rules! bank {
    ($name:ident, $receipt:ident { $($(#[$attribute:meta])? $field:ident),* }, drops $dropped:expr) => {
        #[derive(Clone, Default, Serialize, Deserialize)]
        struct $name {
            $($(#[$attribute])? $field: u64,)*
            #[serde(flatten)]
            terms: Terms,
            seats: HashMap<Seat, u64>,
        }

        #[derive(Default, Serialize, Deserialize)]
        struct $receipt {
            $($(#[$attribute])? $field: u64,)*
        }

        impl StateMachine for $name {
            type Command = (u64, u64);
            type Response = $receipt;
            const DROPPED_FIELDS: &[&str] = &$dropped;

            fn apply(&mut self, index: u64, (assets, debts): (u64, u64)) -> $receipt {
                self.terms.limit = f64::INFINITY;
                self.seats.insert(Seat { row: 1 }, index);
                $(match stringify!($field) {
                    "assets" => self.$field = assets,
                    "debts" => self.$field = debts,
                    _ => {}
                })*
                $receipt::default()
            }
        }
    };
}
bank!(Bank, Receipt { assets, #[serde(default)] debts }, drops []);
bank!(Extended, LongReceipt { #[serde(default)] debts, #[serde(default)] fees, assets }, drops []);
bank!(Forgetful, ShortReceipt { assets }, drops []);
bank!(Reduced, ReducedReceipt { assets }, drops["debts"]);

#[test]
fn fields_are_added_and_reordered_in_a_state_that_json_cannot_hold() {
    let mut cluster = TestCluster::start(1, 3, Bank::default);
    cluster.propose((100, 7)).unwrap();
    cluster.pass(MINUTE / 4);
    cluster.run(1, async |node| node.snapshot().await.unwrap());
    let mut cluster = cluster.deploy(Extended::default);
    cluster.shutdown(2);
    cluster.restart(2);
    cluster.pass(MINUTE);
    let members = cluster.run(2, async |node| node.verify().await.members);
    assert_eq!((&members[&1], &members[&3]), (&Verdict::Agrees, &Verdict::Agrees));
    assert_says(&members[&2], "complete the upgrade");

    let mut cluster = cluster.upgrade(Extended::default);
    assert!(cluster.run(1, async |node| node.verify().await.all_agree()));
    assert_eq!(cluster.read_stale(1, |bank| (bank.assets, bank.debts)), (100, 7));
    cluster.run(2, async |node| node.snapshot().await.unwrap());
    assert_eq!(cluster.upgrade(Bank::default).read_stale(2, |bank| bank.debts), 7, "the new field is unused");
}

#[tokio::test(crate = "world")]
async fn a_field_is_dropped_only_on_purpose() {
    let place = Place::new();
    let (file, node) =
        (place.path("backup"), place.builder(1).bootstrap().start(Bank::default()).await.unwrap());
    node.propose((100, 7)).await.unwrap();
    node.backup_to(&file).await.unwrap();
    node.shutdown().await;
    for refusal in [
        place.builder(1).start(Forgetful::default()).await.map(drop).unwrap_err().to_string(),
        read_backup(&file, Forgetful::default()).map(drop).unwrap_err().to_string(),
        replay(place.dir(1), Forgetful::default()).unwrap_err().to_string(),
    ] {
        assert!(refusal.contains("at `debts`") && refusal.contains("DROPPED_FIELDS"), "{refusal}");
        assert!(!refusal.contains("Signature"), "{refusal}");
    }
    restore(&file, place.dir(2), 2, Reduced::default()).unwrap();
    let node = place.builder(1).start(Reduced::default()).await.unwrap();
    assert_eq!((node.read(|bank| bank.assets).await, node.divergences()), (Ok(100), vec![]));
}

#[test]
fn released_json_of_any_size_is_checked_for_loss() {
    let read = |json: String, dropped: &[&str]| {
        let empty = (BTreeMap::<u8, Result<Terms, ()>>::new(), None::<Forgetful>, String::new());
        empty.read_snapshot_dropping(&mut format!("\u{2}{json}").as_bytes(), dropped).map(drop)
    };
    for padding in [String::new(), "x".repeat(1 << 20)] {
        let json = |fee| format!(r#"[{{"7":{{"Ok":{{"limit":1.5,"fee":{fee}}}}}}},null,"{padding}"]"#);
        read(json(0), &[]).unwrap();
        assert_says(read(json(3), &["0[].Ok.fe"]).unwrap_err(), "at `[][].Ok.fee`");
        read(json(3), &["0[].Ok.fee"]).unwrap();
        let flattened = format!(r#"[{{}},{{"assets":1,"debts":2,"limit":1,"seats":{{}}}},"{padding}"]"#);
        assert_says(read(flattened, &[]).unwrap_err(), "at `[].debts`.");
    }
}

#[test]
fn released_json_does_not_lose_an_empty_value_in_a_rename() {
    #[derive(Debug, Clone, Serialize, Deserialize)]
    struct Door {
        open: Option<bool>,
    }
    let read = |json: &str, dropped: &[&str]| {
        Door { open: None }.read_snapshot_dropping(&mut format!("\u{2}{json}").as_bytes(), dropped)
    };
    for empty in ["null", "false", "0", r#""""#, "[]", "{}"] {
        let renamed = format!(r#"{{"unlocked":{empty}}}"#);
        assert_says(read(&renamed, &[]).unwrap_err(), "at `unlocked`.");
        read(&renamed, &["unlocked"]).unwrap();
        read(&format!(r#"{{"open":true,"added":{empty}}}"#), &[]).unwrap();
    }
}

#[test]
fn released_json_loses_nothing_behind_a_tag_or_in_another_variant() {
    #[derive(Debug, Clone, Serialize, Deserialize)]
    #[serde(tag = "type")]
    enum Entry {
        Sale {
            price: Decimal,
        },
        Gift {},
        Voucher {
            #[serde(default = "one")]
            price: u8,
        },
        #[serde(other)]
        Unknown,
    }
    #[derive(Debug, Clone, Serialize, Deserialize)]
    enum Season {
        Summer,
        #[serde(other)]
        Unknown,
    }
    fn one() -> u8 {
        1
    }
    let read = |entry: &str, season: &str| {
        let json = format!(r#"[[{{"type":"Sale","price":"-0.00"}},{entry}],"{season}"]"#);
        (Vec::<Entry>::new(), Season::Summer)
            .read_snapshot_dropping(&mut format!("\u{2}{json}").as_bytes(), &[])
    };
    read(r#"{"type":"Gift","note":""}"#, "Summer").unwrap();
    assert_says(read(r#"{"type":"Gift","price":"1.00"}"#, "Summer").unwrap_err(), "`[][].price`");
    assert_says(read(r#"{"type":"Voucher","cost":0}"#, "Summer").unwrap_err(), "`[][].cost`");
    let masked = r#"{"type":"Gift","price":5},{"type":"Voucher"},{"type":"Voucher"}"#;
    assert_says(read(masked, "Summer").unwrap_err(), "`[][].price`");
    assert_says(read(r#"{"type":"Loan"}"#, "Summer").unwrap_err(), "`[][].type`");
    assert_says(read(r#"{"type":"Gift"}"#, "Winter").unwrap_err(), "`[].Winter`");
}

#[test]
fn a_field_that_is_only_written_is_no_loss() {
    #[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
    #[serde(tag = "type")]
    struct Invoice {
        text: String,
    }
    for length in [1, 1 << 20] {
        let (state, mut json) = (vec![Invoice { text: "x".repeat(length) }], Vec::new());
        Vec::write_snapshot(state.clone(), &mut json).unwrap();
        assert!(state.read_snapshot_dropping(&mut &json[..], &[]).unwrap() == state);
    }
}

#[test]
fn a_state_that_relies_on_its_invariants_is_saved() {
    #[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
    #[serde(from = "(Vec<String>, usize)")]
    struct Playlist(Vec<String>, usize, #[serde(skip)] String);

    impl From<(Vec<String>, usize)> for Playlist {
        fn from((titles, current): (Vec<String>, usize)) -> Self {
            let title = titles[current].clone();
            Self(titles, current, title)
        }
    }
    let (state, mut bytes) = (Playlist::from((vec!["title".into(); 1000], 999)), Vec::new());
    Playlist::write_snapshot(state.clone(), &mut bytes).unwrap();
    assert_eq!(state.read_snapshot_dropping(&mut &bytes[..], &[]).unwrap(), state);
}
