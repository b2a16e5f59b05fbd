//! SQLite on three machines. Each line of the input is an SQL statement.

mod database;

use quorate_node::{Disk, Node};

use crate::database::Database;

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [id, address, members @ ..] = arguments.as_slice() else {
        anyhow::bail!("usage: replicated-sqlite ID HOST:PORT [MEMBER ...]");
    };
    let mut builder = Node::builder(id.parse()?, format!("data-{id}"), address);
    if members.is_empty() {
        builder = builder.bootstrap();
    }
    for member in members {
        builder = builder.join(member);
    }
    let node = builder.start_on_disk(Database::open).await?;
    println!("node {id} is ready");

    for line in std::io::stdin().lines() {
        let line = line?;
        if line.trim_start().to_ascii_uppercase().starts_with("SELECT") {
            // Waits until this node has everything that was acknowledged, and then reads here. SQLite gives one statement one state.
            let database = node.read(Disk::clone).await?;
            let rows = tokio::task::spawn_blocking(move || database.query(&line)).await?;
            match rows {
                Ok(rows) => rows.iter().for_each(|row| println!("{row}")),
                Err(error) => println!("refused: {error}"),
            }
        } else {
            match node.propose(line).await {
                Ok(Ok(changed)) => println!("{changed} rows changed"),
                Ok(Err(refusal)) => println!("refused: {refusal}"),
                // The error says whether the statement may have been executed, for example if it takes very long.
                Err(error) => println!("{error}"),
            }
        }
    }
    node.shutdown().await;
    Ok(())
}
