//! `quorate migrate`: moves the data of an openraft cluster to new data directories.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use quorate::AsyncRuntime as _;
use quorate::impls::TokioRuntime;
use quorate_node::NodeId;
use quorate_node::membership::create_cluster;
use quorate_node::show::quoted;
use quorate_service::Failure;
use quorate_service::extension::cli::{Exit, path};
use serde_json::json;

use crate::cli::{ServerGlobal, output};
use crate::config::server_address;
use crate::machine::KeyValue;
use crate::old_store::{OldStore, state_of};

#[derive(Debug, clap::Args)]
pub(crate) struct MigrateArgs {
    /// Data directory of a stopped node; repeat it for a majority of the voters
    #[arg(long, required = true, value_name = "DIR", value_parser = path())]
    from: Vec<PathBuf>,
    /// New directory, in which each member of the new cluster gets its data directory
    #[arg(long, value_name = "DIR", value_parser = path())]
    to: PathBuf,
    /// Id and peer address of a member of the new cluster; repeat it for each member
    #[arg(long = "member", required = true, value_name = "ID=HOST:PORT", value_parser = member)]
    members: Vec<(NodeId, String)>,
    /// Accept that acknowledged writes may be missing, because fewer than a majority of the voters are given
    #[arg(long)]
    incomplete: bool,
}

fn member(text: &str) -> Result<(NodeId, String), String> {
    let (id, addr) = text.split_once('=').ok_or("give an id and an address, such as 1=host:7500")?;
    let id = id.parse().map_err(|_| format!("{id:?} is not the id of a node"))?;
    Ok((id, server_address(addr).map_err(|error| error.to_string())?))
}

pub(crate) async fn run(global: &ServerGlobal, args: MigrateArgs) -> Result<(), Failure> {
    let json = global.json;
    TokioRuntime::spawn_blocking(move || migrate(&args, json)).await.map_err(Failure::other)?
}

fn migrate(args: &MigrateArgs, as_json: bool) -> Result<(), Failure> {
    let members: BTreeMap<NodeId, &str> =
        args.members.iter().map(|(id, addr)| (*id, addr.as_str())).collect();
    if members.len() != args.members.len() {
        return Err(Failure::new(Exit::Usage, "config", "two members have the same id"));
    }
    let distinct: BTreeSet<_> =
        args.from.iter().map(|dir| dir.canonicalize().unwrap_or_else(|_| dir.clone())).collect();
    if distinct.len() != args.from.len() {
        return Err(Failure::new(
            Exit::Usage,
            "config",
            "a directory is given twice; each --from must be another node",
        ));
    }
    let stores = args.from.iter().map(|dir| OldStore::read(dir)).collect::<Result<Vec<_>, _>>();
    let state = state_of(stores.map_err(Failure::other)?, args.incomplete).map_err(Failure::other)?;
    let (keys, last) = (state.pairs.len(), state.last);
    let machine = KeyValue::of_pairs(state.pairs, last.index);
    let cluster = create_cluster(&args.to, &members, machine, last.index)?;
    if as_json {
        return output::json(&json!({
            "from": state.dir, "last_log": last.index, "replayed": state.replayed, "keys": keys, "cluster": cluster,
        }));
    }
    output::line(&format!(
        "moved {keys} keys, up to log entry {last} of {} ({} entries of its log were not applied yet)",
        state.dir.display(),
        state.replayed
    ))?;
    output::line(&format!(
        "cluster {cluster} begins with them; the old directories are unchanged. Start its members, each with a --listen of its own:"
    ))?;
    for (id, addr) in &members {
        let (addr, data) = (quoted(addr), quoted(args.to.join(format!("node-{id}"))));
        output::line(&format!("  quorate serve --id {id} --peer-listen {addr} --data {data}"))?;
    }
    Ok(())
}
