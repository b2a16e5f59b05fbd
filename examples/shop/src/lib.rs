//! A shop on tables. An order reserves its items until it is paid, or until it expires.

use std::time::Duration;

use quorate_node::Time;
use quorate_tables::{
    Abort, Cursor, Error, Index, Page, Rejection, Table, TableMachine, Transaction, Unique, View, tables,
};
use serde::{Deserialize, Serialize};

/// Time after which an unpaid order expires.
pub const PAYMENT_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum rows in one page.
pub const PAGE_ROWS_MAX: usize = 100;
/// Maximum lines of an order. With [`EXPIRIES_MAX`], this limits the work of `wake`.
const LINES_MAX: usize = 100;
/// Maximum orders that expire in one call of `wake`. The node calls it again for the rest.
const EXPIRIES_MAX: usize = 100;

/// The id of a product or an order: the log index of the command that created it.
pub type Id = u64;

tables! {
    for Shop;
    const PRODUCTS: Table<Id, Product> = Table::new("products");
    const BY_SKU: Unique<String> = PRODUCTS.unique("by_sku", |_, product| [product.sku.clone()]);

    const ORDERS: Table<Id, Order> = Table::new("orders");
    const BY_CUSTOMER: Index<String> = ORDERS.index("by_customer", |_, order| [order.customer.clone()]);
    /// The timers. Only an unpaid order has a key here, so a payment also cancels the timer.
    const BY_EXPIRY: Index<Time> =
        ORDERS.index("by_expiry", |_, order| (order.status == Status::Unpaid).then_some(order.expires));
}

/// The state machine. All its data is in the tables.
pub struct Shop;

/// A row of the table `products`.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub struct Product {
    /// The stock keeping unit, by which orders name the product.
    pub sku: String,
    /// Items that are neither reserved nor sold.
    pub available: u32,
}

/// A row of the table `orders`.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub struct Order {
    /// The name of the buyer.
    pub customer: String,
    /// The ordered items.
    pub lines: Vec<Line>,
    /// Whether the items are reserved, sold, or returned to the stock.
    pub status: Status,
    /// The deadline of the payment.
    pub expires: Time,
}

/// The items of one product in an order.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub struct Line {
    /// The product.
    pub sku: String,
    /// The number of items.
    pub count: u32,
}

/// The stage of an order.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub enum Status {
    /// The items are reserved.
    Unpaid,
    /// The items are sold.
    Paid,
    /// The items are available again.
    Expired,
}

/// A change of the shop. The reply is the id of the product or the order.
#[derive(Debug, Serialize, Deserialize)]
pub enum Command {
    /// Adds a product with a new SKU.
    AddProduct(Product),
    /// Reserves all lines, or none.
    Place {
        /// The name of the buyer.
        customer: String,
        /// The items to reserve.
        lines: Vec<Line>,
    },
    /// Marks an unpaid order as paid.
    Pay(Id),
    /// Deletes a paid or expired order.
    Delete(Id),
}

/// The reason why a command has changed nothing.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub enum Refusal {
    /// The order has no lines, more than 100, or a line without items.
    InvalidLines,
    /// No product has this SKU.
    UnknownProduct(String),
    /// The product with this SKU has too few available items.
    OutOfStock(String),
    /// No order has the id.
    UnknownOrder,
    /// The order is paid or expired already.
    Closed(Status),
    /// The order still reserves its items.
    Unpaid,
    /// The tables have rejected the command, for example for a duplicate SKU.
    Rejected(Rejection),
}

impl TableMachine for Shop {
    type Command = Command;
    type Response = Result<Id, Refusal>;
    /// An order, and its new status.
    type Event = (Id, Status);
    const USES_TIME: bool = true;

    fn apply(tx: &mut Transaction<Self>, command: Command) -> Result<Id, Abort<Refusal>> {
        match command {
            Command::AddProduct(product) => {
                // The unique index `BY_SKU` rejects a duplicate.
                tx.put(PRODUCTS, tx.index(), product)?;
                Ok(tx.index())
            }
            Command::Place { customer, lines } => place(tx, customer, lines),
            Command::Pay(id) => pay(tx, id),
            Command::Delete(id) => delete(tx, id),
        }
    }

    fn rejected(cause: Rejection) -> Self::Response {
        Err(Refusal::Rejected(cause))
    }

    fn frees_space(command: &Command) -> bool {
        matches!(command, Command::Delete(_))
    }

    fn next_wake(view: &View) -> Result<Option<Time>, Error> {
        Ok(view.first(BY_EXPIRY)?.map(|(_, order)| order.expires))
    }

    fn wake(tx: &mut Transaction<Self>) -> Result<(), Error> {
        for row in tx.range(BY_EXPIRY, ..=tx.now()).take(EXPIRIES_MAX) {
            let (id, order) = row?;
            expire(tx, id, order)?;
        }
        Ok(())
    }
}

fn place(tx: &mut Transaction<Shop>, customer: String, lines: Vec<Line>) -> Result<Id, Abort<Refusal>> {
    if !(1..=LINES_MAX).contains(&lines.len()) || lines.iter().any(|line| line.count == 0) {
        return Err(Refusal::InvalidLines.into());
    }

    // A refusal at a later line also undoes the reservations of the earlier lines.
    for Line { sku, count } in &lines {
        let (id, mut product) = tx.get(BY_SKU, sku)?.ok_or_else(|| Refusal::UnknownProduct(sku.clone()))?;
        if product.available < *count {
            return Err(Refusal::OutOfStock(sku.clone()).into());
        }
        product.available -= count;
        tx.put(PRODUCTS, id, product)?;
    }

    let id = tx.index();
    let order = Order { customer, lines, status: Status::Unpaid, expires: tx.now() + PAYMENT_TIMEOUT };
    save_order(tx, id, order)?;
    Ok(id)
}

fn pay(tx: &mut Transaction<Shop>, id: Id) -> Result<Id, Abort<Refusal>> {
    let order = tx.get(ORDERS, &id)?.ok_or(Refusal::UnknownOrder)?;
    if order.status != Status::Unpaid {
        return Err(Refusal::Closed(order.status).into());
    }
    // A timer can be late, for example after an outage in which many orders have become due.
    if order.expires <= tx.now() {
        return Err(Refusal::Closed(Status::Expired).into());
    }

    save_order(tx, id, Order { status: Status::Paid, ..order })?;
    Ok(id)
}

fn delete(tx: &mut Transaction<Shop>, id: Id) -> Result<Id, Abort<Refusal>> {
    let order = tx.get(ORDERS, &id)?.ok_or(Refusal::UnknownOrder)?;
    if order.status == Status::Unpaid {
        return Err(Refusal::Unpaid.into());
    }

    tx.delete(ORDERS, &id)?;
    Ok(id)
}

fn expire(tx: &mut Transaction<Shop>, id: Id, order: Order) -> Result<(), Error> {
    for line in &order.lines {
        if let Some((product_id, mut product)) = tx.get(BY_SKU, &line.sku)? {
            product.available += line.count;
            tx.put(PRODUCTS, product_id, product)?;
        }
    }

    save_order(tx, id, Order { status: Status::Expired, ..order })
}

/// Stores an order, and announces its status in the feed.
fn save_order(tx: &mut Transaction<Shop>, id: Id, order: Order) -> Result<(), Error> {
    tx.emit((id, order.status));
    tx.put(ORDERS, id, order)
}

/// A request for one page of a list.
#[derive(Debug, Serialize, Deserialize)]
pub struct Query {
    /// The list to read.
    pub list: List,
    /// The field `next` of the previous page, or `None` for the first page.
    pub cursor: Option<Cursor>,
    /// Maximum rows, up to [`PAGE_ROWS_MAX`].
    pub limit: usize,
}

/// The lists that clients can read.
#[derive(Debug, Serialize, Deserialize)]
pub enum List {
    /// All products, sorted by SKU.
    Products,
    /// The orders of this customer, newest first.
    OrdersOf(String),
}

/// One page of a [`List`].
#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub enum Answer {
    /// For [`List::Products`].
    Products(Page<Id, Product>),
    /// For [`List::OrdersOf`].
    Orders(Page<Id, Order>),
}

/// Reads one page. Fails if a row cannot be read from the disk.
pub fn answer(view: &View, Query { list, cursor, limit }: Query) -> Result<Answer, Error> {
    let limit = limit.min(PAGE_ROWS_MAX);
    match list {
        List::Products => view.all(BY_SKU).page(cursor, limit).map(Answer::Products),
        List::OrdersOf(customer) => {
            view.with_key(BY_CUSTOMER, &customer).rev().page(cursor, limit).map(Answer::Orders)
        }
    }
}
