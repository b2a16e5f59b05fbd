//! The shop on simulated clusters.

#![expect(clippy::unwrap_used, clippy::panic, reason = "a failed helper fails its test")]

use quorate_node::Disk;
use quorate_node::fleet::{GroupError, Limits};
use quorate_node::testing::{Program, TestCluster};
use quorate_tables::{Cursor, Page, Rejection, Tables};
use shop::{
    Answer, Command, Id, Line, List, Order, PAYMENT_TIMEOUT, Product, Query, Refusal, Shop, Status, answer,
};

/// Three members, with ten items each of tea and milk.
fn open_shop() -> TestCluster<Disk<Tables<Shop>>> {
    let mut cluster = TestCluster::start(7, 3, Program::on_disk(Tables::<Shop>::open));
    cluster.propose(add("tea", 10)).unwrap().unwrap();
    cluster.propose(add("milk", 10)).unwrap().unwrap();
    cluster
}

fn add(sku: &str, available: u32) -> Command {
    Command::AddProduct(Product { sku: sku.into(), available })
}

fn place(customer: &str, lines: &[(&str, u32)]) -> Command {
    let lines = lines.iter().map(|&(sku, count)| Line { sku: sku.into(), count }).collect();
    Command::Place { customer: customer.into(), lines }
}

/// The available items of each product, in the order of the SKUs.
fn stock(tables: &Disk<Tables<Shop>>) -> Vec<u32> {
    let query = Query { list: List::Products, cursor: None, limit: 10 };
    let Answer::Products(page) = answer(&tables.view(), query).unwrap() else { panic!("expected products") };
    page.rows.iter().map(|(_, product)| product.available).collect()
}

/// A page of two orders.
fn orders(tables: &Disk<Tables<Shop>>, customer: &str, cursor: Option<Cursor>) -> Page<Id, Order> {
    let query = Query { list: List::OrdersOf(customer.into()), cursor, limit: 2 };
    let Answer::Orders(page) = answer(&tables.view(), query).unwrap() else { panic!("expected orders") };
    page
}

#[test]
fn a_refused_order_keeps_no_reservation() {
    let mut cluster = open_shop();

    let too_much_tea = place("ann", &[("milk", 4), ("tea", 6), ("tea", 6)]);
    assert_eq!(cluster.propose(too_much_tea).unwrap(), Err(Refusal::OutOfStock("tea".into())));

    assert_eq!(cluster.read(stock).unwrap(), [10, 10]);
    assert_eq!(cluster.read(|tables| orders(tables, "ann", None)).unwrap().rows, []);
    cluster.settle_by(stock).unwrap();
}

#[test]
fn only_an_unpaid_order_expires_after_a_power_failure() {
    let mut cluster = open_shop();
    let paid = cluster.propose(place("ann", &[("milk", 1)])).unwrap().unwrap();
    let unpaid = cluster.propose(place("bob", &[("milk", 2), ("tea", 3)])).unwrap().unwrap();
    cluster.propose(Command::Pay(paid)).unwrap().unwrap();
    assert_eq!(cluster.read(stock).unwrap(), [7, 7]);

    for id in cluster.ids() {
        cluster.fail_power(id);
    }
    cluster.repair();
    cluster.pass(2 * PAYMENT_TIMEOUT);

    assert_eq!(cluster.read(stock).unwrap(), [9, 10]);
    assert_eq!(cluster.propose(Command::Pay(unpaid)).unwrap(), Err(Refusal::Closed(Status::Expired)));
    assert_eq!(cluster.propose(Command::Pay(paid)).unwrap(), Err(Refusal::Closed(Status::Paid)));
    cluster.settle_by(stock).unwrap();
}

#[test]
fn pages_list_each_order_of_a_customer_once() {
    let mut cluster = open_shop();
    let [first, _, second, third] = ["ann", "bob", "ann", "ann"]
        .map(|customer| cluster.propose(place(customer, &[("tea", 1)])).unwrap().unwrap());
    let ids = |page: &Page<Id, Order>| Vec::from_iter(page.rows.iter().map(|(id, _)| *id));

    let newest = cluster.read(|tables| orders(tables, "ann", None)).unwrap();
    assert_eq!(ids(&newest), [third, second]);

    // A new order does not shift the next page.
    cluster.propose(place("ann", &[("tea", 1)])).unwrap().unwrap();
    let oldest = cluster.read(|tables| orders(tables, "ann", newest.next)).unwrap();
    assert_eq!(ids(&oldest), [first]);
    assert_eq!(oldest.next, None);
}

#[test]
fn a_sku_is_unique_within_its_group() {
    let mut cluster = TestCluster::start(7, 3, Program::fleet_on_disk(1..3, Tables::<Shop>::open));
    cluster.group(1).propose(add("tea", 10)).unwrap().unwrap();
    cluster.group(2).propose(add("tea", 20)).unwrap().unwrap();

    let duplicate = cluster.group(1).propose(add("tea", 30)).unwrap();
    assert_eq!(duplicate, Err(Refusal::Rejected(Rejection::Duplicate { index: "by_sku".into() })));

    assert_eq!(cluster.group(1).read(stock).unwrap(), [10]);
    assert_eq!(cluster.group(2).read(stock).unwrap(), [20]);
    cluster.settle_by(stock).unwrap();
}

#[test]
fn an_overdue_order_cannot_be_paid_before_its_timer_runs() {
    let mut cluster = open_shop();
    cluster.propose(add("rice", 1000)).unwrap().unwrap();
    let mut last = 0;
    for _ in 0..10 {
        let commands = Vec::from_iter((0..100).map(|_| place("ann", &[("rice", 1)])));
        let responses = cluster.run(1, async |node| node.propose_many(commands).await);
        last = responses.into_iter().map(|response| response.unwrap().unwrap()).max().unwrap();
    }

    for id in cluster.ids() {
        cluster.fail_power(id);
    }
    cluster.pass(10 * PAYMENT_TIMEOUT);
    cluster.repair();

    // The first event shows that the cluster's time has passed the outage. `wake` needs ten calls to reach the last order.
    let response = cluster.run(1, async |node| {
        let events = node.subscribe(|tables| tables.feed(), last).next().await.unwrap();
        assert_eq!(events.first().map(|(_, (_, status))| *status), Some(Status::Expired));
        node.propose(Command::Pay(last)).await.unwrap()
    });
    assert_eq!(response, Err(Refusal::Closed(Status::Expired)));
}

#[test]
fn an_order_without_items_or_with_too_many_lines_is_refused() {
    let mut cluster = open_shop();
    for lines in [&[][..], &[("milk", 1), ("tea", 0)], &[("tea", 1); 101]] {
        assert_eq!(cluster.propose(place("ann", lines)).unwrap(), Err(Refusal::InvalidLines));
    }
}

#[test]
fn a_shop_over_its_quota_deletes_closed_orders_and_goes_on() {
    let mut limits = Limits::default();
    limits.group_bytes = 50_000;
    let mut cluster =
        TestCluster::start(7, 1, Program::fleet_on_disk([1], Tables::<Shop>::open).limits(limits));
    let mut propose = |command| cluster.group(1).propose(command);
    propose(add("tea", 10)).unwrap().unwrap();
    let paid = propose(place(&"a".repeat(20_000), &[("tea", 1)])).unwrap().unwrap();
    propose(Command::Pay(paid)).unwrap().unwrap();
    let unpaid = propose(place(&"b".repeat(10_000), &[("tea", 1)])).unwrap().unwrap();
    assert!(matches!(propose(add("milk", 10)), Err(GroupError::OverQuota { .. })));

    assert_eq!(propose(Command::Delete(unpaid)).unwrap(), Err(Refusal::Unpaid));
    assert_eq!(propose(Command::Delete(paid)).unwrap(), Ok(paid));
    propose(add("milk", 10)).unwrap().unwrap();
}
