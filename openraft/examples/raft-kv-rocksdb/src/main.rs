//! Runs one node: `raft-kv-rocksdb --id 1 --addr 127.0.0.1:21001 --dir data`.

use std::path::PathBuf;

use clap::Parser;
use raft_kv_rocksdb::{App, NodeId};
use tokio::net::TcpListener;

/// A node of a replicated key-value store on RocksDB
#[derive(Parser)]
struct Options {
    /// Unique id of this node; never reuse an id, not even after the directory was lost
    #[arg(long)]
    id: NodeId,
    /// Address to listen on, for clients and other nodes
    #[arg(long, value_name = "HOST:PORT")]
    addr: String,
    /// Directory for the data of this node
    #[arg(long)]
    dir: PathBuf,
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    // Set RUST_LOG=info,quorate=debug for the details of the library.
    tracing_subscriber::fmt::init();
    let Options { id, addr, dir } = Options::parse();
    let listener = TcpListener::bind(&addr).await?;
    let app = App::start(id, addr, &dir).await?;
    axum::serve(listener, app.router()).await?;
    Ok(())
}
