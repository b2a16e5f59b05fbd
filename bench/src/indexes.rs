//! The CPU time of writes to a table with two indexes: declared ones, beside the same indexes kept by hand.
//!
//! `quorate-bench-indexes ROUNDS ROWS` runs one node in this process. The two programs take turns.

use std::time::Duration;

use quorate_bench::rows::{mix, random_text};
use quorate_node::{Disk, Node};
use quorate_tables::{Abort, Index, Rejection, Table, TableMachine, Tables, Transaction, Unique, tables};
use rustix::time::{ClockId, clock_gettime};
use serde::{Deserialize, Serialize};

/// Commands that are proposed together.
const BATCH: usize = 256;

/// The commands for each row, in their order.
const PHASES: [(&str, fn(u64) -> Command); 4] = [
    ("insert", |id| Command::Add(id, Order::new(id))),
    ("change of an indexed field", Command::Advance),
    ("change of another field", Command::Discount),
    ("delete", Command::Delete),
];

#[derive(Serialize, Deserialize)]
struct Order {
    number: String,
    status: u8,
    cents: u64,
    note: String,
}

impl Order {
    fn new(id: u64) -> Self {
        Self { number: random_text(id, 16), status: 0, cents: 1000, note: random_text(!id, 100) }
    }
}

#[derive(Serialize, Deserialize)]
enum Command {
    Add(u64, Order),
    Advance(u64),
    Discount(u64),
    Delete(u64),
}

type Applied = Result<(), Abort<Rejection>>;

macro_rules! machine {
    ($name:ident, $apply:ident) => {
        struct $name;

        impl TableMachine for $name {
            type Command = Command;
            type Response = Result<(), Rejection>;
            type Event = ();

            fn apply(tx: &mut Transaction<Self>, command: Command) -> Applied {
                $apply(tx, command)
            }

            fn rejected(cause: Rejection) -> Self::Response {
                Err(cause)
            }

            fn frees_space(_: &Command) -> bool {
                false
            }
        }
    };
}

machine!(Declared, apply_declared);
machine!(ByHand, apply_by_hand);

tables! {
    for Declared;
    const ORDERS: Table<u64, Order> = Table::new("orders");
    const BY_NUMBER: Unique<String> = ORDERS.unique("by_number", |_, order| [order.number.clone()]);
    const BY_STATUS: Index<u8> = ORDERS.index("by_status", |_, order| [order.status]);
}

fn apply_declared(tx: &mut Transaction<Declared>, command: Command) -> Applied {
    match command {
        Command::Add(id, order) => tx.put(ORDERS, id, order)?,
        Command::Advance(id) => {
            let order = tx.get(ORDERS, &id)?.unwrap();
            tx.put(ORDERS, id, Order { status: order.status + 1, ..order })?;
        }
        Command::Discount(id) => {
            let order = tx.get(ORDERS, &id)?.unwrap();
            tx.put(ORDERS, id, Order { cents: order.cents - 1, ..order })?;
        }
        Command::Delete(id) => tx.delete(ORDERS, &id)?,
    }
    Ok(())
}

tables! {
    for ByHand;
    const PLAIN: Table<u64, Order> = Table::new("orders");
    const NUMBERS: Table<String, u64> = Table::new("by_number");
    const STATUSES: Table<(u8, u64), ()> = Table::new("by_status");
}

/// Does the least that each command needs: it knows which index changes, and that an id is new.
fn apply_by_hand(tx: &mut Transaction<ByHand>, command: Command) -> Applied {
    match command {
        Command::Add(id, order) => {
            if tx.get(NUMBERS, &order.number)?.is_some() {
                return Err(Rejection::Duplicate { index: "by_number".to_owned() }.into());
            }
            tx.put(NUMBERS, order.number.clone(), id)?;
            tx.put(STATUSES, (order.status, id), ())?;
            tx.put(PLAIN, id, order)?;
        }
        Command::Advance(id) => {
            let order = tx.get(PLAIN, &id)?.unwrap();
            tx.delete(STATUSES, &(order.status, id))?;
            tx.put(STATUSES, (order.status + 1, id), ())?;
            tx.put(PLAIN, id, Order { status: order.status + 1, ..order })?;
        }
        Command::Discount(id) => {
            let order = tx.get(PLAIN, &id)?.unwrap();
            tx.put(PLAIN, id, Order { cents: order.cents - 1, ..order })?;
        }
        Command::Delete(id) => {
            let order = tx.get(PLAIN, &id)?.unwrap();
            tx.delete(NUMBERS, &order.number)?;
            tx.delete(STATUSES, &(order.status, id))?;
            tx.delete(PLAIN, &id)?;
        }
    }
    Ok(())
}

fn cpu_time() -> Duration {
    clock_gettime(ClockId::ProcessCPUTime).try_into().unwrap()
}

/// The CPU time of one command in each phase, in microseconds.
async fn measure<M>(rows: u64) -> Vec<f64>
where
    M: TableMachine<Command = Command, Response = Result<(), Rejection>>,
{
    let data = tempfile::tempdir().unwrap();
    let builder = Node::builder(1, data.path(), "127.0.0.1:0").bootstrap();
    let node: Node<Disk<Tables<M>>> = builder.start_on_disk(Tables::<M>::open).await.unwrap();
    let ids = Vec::from_iter((0..rows).map(mix));

    let mut times = Vec::new();
    for (_, command) in PHASES {
        let begun = cpu_time();
        for batch in ids.chunks(BATCH) {
            for response in node.propose_many(batch.iter().copied().map(command).collect()).await {
                response.unwrap().unwrap();
            }
        }
        times.push((cpu_time() - begun).as_secs_f64() * 1e6 / rows as f64);
    }
    node.shutdown().await;
    times
}

fn median(values: impl Iterator<Item = f64>) -> f64 {
    let mut values = Vec::from_iter(values);
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}

#[tokio::main]
async fn main() {
    let arguments = Vec::from_iter(std::env::args().skip(1).map(|argument| argument.parse::<u64>()));
    let [Ok(rounds @ 1..), Ok(rows @ 1..)] = arguments[..] else {
        eprintln!("usage: quorate-bench-indexes ROUNDS ROWS");
        std::process::exit(2);
    };

    let mut results = Vec::new();
    for _ in 0..rounds {
        results.push((measure::<Declared>(rows).await, measure::<ByHand>(rows).await));
    }

    println!("| CPU time of a write, {rows} rows | declared | by hand | ratio |\n|---|--:|--:|--:|");
    for (phase, (name, _)) in PHASES.iter().enumerate() {
        let pairs = || results.iter().map(|(declared, by_hand)| (declared[phase], by_hand[phase]));
        let declared = median(pairs().map(|(declared, _)| declared));
        let by_hand = median(pairs().map(|(_, by_hand)| by_hand));
        let ratio = median(pairs().map(|(declared, by_hand)| declared / by_hand));
        println!("| {name} | {declared:.1} µs | {by_hand:.1} µs | {ratio:.2} |");
    }
}
