//! Runs one node: `raft-kv-memstore --id 1 --addr 127.0.0.1:21001`.

use clap::Parser;
use raft_kv_memstore::{App, NodeId};
use tokio::net::TcpListener;

/// A node of a replicated key-value store
#[derive(Parser)]
struct Options {
    /// Unique id of this node; never reuse an id
    #[arg(long)]
    id: NodeId,
    /// Address to listen on, for clients and other nodes
    #[arg(long, value_name = "HOST:PORT")]
    addr: String,
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    // Set RUST_LOG=quorate=debug to see the library's log.
    tracing_subscriber::fmt::init();
    let Options { id, addr } = Options::parse();
    let listener = TcpListener::bind(&addr).await?;
    let app = App::start(id, addr).await?;
    axum::serve(listener, app.router()).await?;
    Ok(())
}
