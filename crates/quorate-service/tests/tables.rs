//! The commands `tables`, `rows` and `dump`, with one group and with many.

use std::path::Path;

use quorate_node::Disk;
use quorate_node::fleet::Limits;
use quorate_service::access::TokenRole;
use quorate_service::axum::Router;
use quorate_service::{Client, Service};
use quorate_tables::{Abort, Rejection, Table, TableMachine, Tables, Transaction, Unique, tables};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::common::{ANY_PORTS, LONG, Process, Sum, Summing as _, curl};

tables! {
    for Shop;
    const PRODUCTS: Table<(u64, u64), Product> = Table::new("products");
    const BY_NAME: Unique<String> = PRODUCTS.unique("by_name", |_, product| [product.name.clone()]);
    const UNUSED: Table<String, ()> = Table::new("unused");
}

#[derive(Serialize, Deserialize)]
struct Product {
    name: String,
    weight: f64,
}

struct Shop;

impl TableMachine for Shop {
    /// A tenant, the number of its products, and their weight.
    type Command = (u64, u64, f64);
    type Response = Result<(), Rejection>;
    type Event = u64;

    fn apply(
        tx: &mut Transaction<Self>,
        (tenant, count, weight): Self::Command,
    ) -> Result<(), Abort<Rejection>> {
        for id in 0..count {
            tx.put(PRODUCTS, (tenant, id), Product { name: format!("{tenant}/{id}"), weight })?;
        }
        tx.emit(tenant);
        Ok(())
    }

    fn rejected(cause: Rejection) -> Self::Response {
        Err(cause)
    }

    fn frees_space(_: &Self::Command) -> bool {
        false
    }
}

#[derive(Clone, Copy)]
enum Kind {
    OneGroup,
    Groups,
    OwnRoutes,
}

impl Kind {
    fn start(self, line: &str) -> Process {
        let open = Tables::<Shop>::open;
        match self {
            Self::OneGroup => Process::start(Service::on_disk("shop", open), line),
            Self::Groups => {
                Process::start_fleet(Service::in_groups_on_disk("shop", Limits::default(), open), line)
            }
            Self::OwnRoutes => Process::start(
                Service::fleet_on_disk("shop", Limits::default(), open, |_| Router::new()),
                line,
            ),
        }
    }

    async fn serve(self, dir: &Path, id: u64) -> (Process, String) {
        let mut process = self.start(&format!("serve --id {id} --data {}/{id} {ANY_PORTS}", dir.display()));
        let address = process.address().await;
        (process, address)
    }

    async fn run(self, address: &str, line: &str, exit: u8) -> String {
        let (found, text) =
            self.start(&format!("{line} -s {address} --timeout {}", LONG.as_secs())).ended().await;
        assert_eq!(found, exit, "{line}: {text}");
        text
    }

    /// The lines of JSON that a command prints.
    async fn lines(self, address: &str, line: &str) -> Vec<Value> {
        parsed(&self.run(address, line, 0).await)
    }
}

fn parsed(text: &str) -> Vec<Value> {
    text.lines()
        .filter(|line| line.starts_with(['{', '[']))
        .map(|line| serde_json::from_str(line).unwrap())
        .collect()
}

fn client(address: &str) -> Client<Disk<Tables<Shop>>> {
    Client::new([address.to_owned()], LONG)
}

#[tokio::test]
async fn an_operator_counts_reads_and_dumps_the_rows() {
    let folder = tempfile::tempdir().unwrap();
    let dir = folder.path().display();
    let shop = Kind::OneGroup;
    let (process, at) = shop.serve(folder.path(), 1).await;
    shop.run(&at, "init", 0).await;
    // With its index, that is more than one request counts.
    for command in [(1, 5100, 0.5), (2, 2, 1.5), (3, 1, f64::INFINITY)] {
        client(&at).propose(&command).await.unwrap().unwrap();
    }

    let sizes = shop.lines(&at, "tables --json").await.remove(0);
    let counts =
        Vec::from_iter(sizes.as_array().unwrap().iter().map(|size| json!([size["name"], size["rows"]])));
    assert_eq!(counts, [json!(["products", 5103]), json!(["by_name", 5103]), json!(["unused", 0])]);
    assert!(shop.run(&at, "tables", 0).await.contains("index of products  5,103"));

    let second = json!({"table": "products", "key": [2, 1], "value": {"name": "2/1", "weight": 1.5}});
    assert_eq!(shop.lines(&at, "rows products --key [2,1]").await, std::slice::from_ref(&second));
    assert_eq!(shop.lines(&at, r#"rows by_name --key "2/1""#).await, std::slice::from_ref(&second));
    assert_eq!(shop.lines(&at, "rows products --prefix [2]").await[1], second);
    let parts = shop.run(&at, "rows products --prefix [1] --limit 5100", 0).await;
    assert_eq!((&parsed(&parts)[5099]["key"], parts.lines().count()), (&json!([1, 5099]), 5100));
    assert!(shop.lines(&at, "rows products --prefix [3]").await[0]["cbor"].is_string());
    let first = shop.run(&at, "rows products", 0).await;
    assert!(parsed(&first).len() == 100 && first.contains("raise --limit"), "{first}");

    for (line, remedy) in [
        ("rows product", "give one of these: by_name, products, unused"),
        ("rows products --key 7", "no key of `products`"),
        ("rows products --prefix [1,2,3]", "more elements"),
        ("rows unused --prefix [1]", "no tuple"),
        ("rows products --group 1", "has one group"),
    ] {
        let (exit, text) = shop.start(&format!("{line} -s {at}")).ended().await;
        assert!(exit != 0 && text.contains(remedy), "{line}: {text}");
    }

    shop.run(&at, &format!("dump --to {dir}/live"), 0).await;
    shop.run(&at, &format!("backup --to {dir}/backup"), 0).await;
    assert_eq!(shop.start(&format!("dump --from {dir}/backup --to {dir}/saved")).ended().await.0, 0);
    assert_eq!(shop.start(&format!("dump --from {dir}/backup --to {dir}/./backup")).ended().await.0, 2);
    let [live, saved] =
        ["live", "saved"].map(|name| std::fs::read_to_string(folder.path().join(name)).unwrap());
    assert_eq!(live, saved);
    let lines = parsed(&live);
    let [begin, rows @ .., end] = &lines[..] else { panic!("{live}") };
    assert_eq!([begin, end], [&json!({"dump": "begin", "format": 1}), &json!({"dump": "end", "rows": 5103})]);
    assert_eq!((rows.len(), &rows[5101]), (5103, &second));

    let admin = client(&at).with_token(&client(&at).create_token(TokenRole::Admin, "").await.unwrap());
    let writer = format!("Bearer {}", admin.create_token(TokenRole::Write, "").await.unwrap().reveal());
    let body = r#"{"group": null, "query": {"sizes": {"from": null}}}"#;
    assert_eq!(curl(&at, "POST /v1/admin/read-tables", &[("authorization", &writer)], body).await.0, 403);
    process.terminate().await;
}

#[tokio::test]
async fn any_node_of_a_fleet_shows_the_rows_of_each_group() {
    let folder = tempfile::tempdir().unwrap();
    let dir = folder.path().display();
    let shop = Kind::Groups;
    // The node that relays has only the application's own routes.
    let ((one, a), (two, b)) =
        (shop.serve(folder.path(), 1).await, Kind::OwnRoutes.serve(folder.path(), 2).await);
    for line in [
        "init",
        "group create 1-2 --copies 1",
        "group move 1 --voters 1",
        "group move 2 --voters 1",
        &format!("member add {b}"),
    ] {
        shop.run(&a, line, 0).await;
    }
    for group in [1, 2] {
        client(&a).in_group(group).propose(&(group, 3, 0.5)).await.unwrap().unwrap();
    }
    shop.run(&a, "group move 2 --voters 2", 0).await;

    for at in [&a, &b] {
        assert_eq!(shop.lines(at, "tables --json").await[0][0]["rows"], 6);
        assert_eq!(shop.lines(at, "tables --json --group 2").await[0][0]["rows"], 3);
        for group in [1, 2] {
            let row = shop.lines(at, &format!("rows products --group {group}")).await.remove(2);
            assert_eq!(json!([row["group"], row["key"]]), json!([group, [group, 2]]));
        }
    }
    assert!(shop.run(&a, "rows products", 2).await.contains("--group"));

    for (options, groups) in [("", vec![1, 1, 1, 2, 2, 2]), (" --group 2", vec![2; 3])] {
        shop.run(&a, &format!("dump --to {dir}/dump{options}"), 0).await;
        let rows = parsed(&std::fs::read_to_string(folder.path().join("dump")).unwrap());
        assert_eq!(Vec::from_iter(rows.iter().filter_map(|row| row["group"].as_u64())), groups);
        assert_eq!(rows.last(), Some(&json!({"dump": "end", "rows": groups.len()})));
    }
    assert!(shop.run(&a, &format!("dump --to {dir}/dump --group 9"), 1).await.contains("has no group 9"));
    two.terminate().await;
    one.terminate().await;
}

#[tokio::test]
async fn only_a_program_on_tables_offers_the_commands() {
    let line = "Print rows of a table";
    assert!(Kind::OneGroup.start("--help").ended().await.1.contains(line));
    assert!(!Process::start(Sum::service(), "--help").ended().await.1.contains(line));
    let (exit, text) = Process::start(Sum::service(), "tables").ended().await;
    assert!(exit == 2 && text.contains("needs a program on `quorate-tables`"), "{text}");
}
