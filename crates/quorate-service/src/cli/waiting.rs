//! What a command says when it takes long. A node that does not answer a request may be silent, or wait for other nodes.

use std::time::Duration;

use futures_util::future::join_all;
use quorate_node::Status;

use crate::cli::{Global, Reach};

/// Time without a response after which a command prints what it is waiting for.
const SILENCE_MAX: Duration = Duration::from_secs(3);

/// Time that a node has to report its status.
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);

/// Waits until a command has taken long, and returns what it is waiting for. `None` if that is normal for a command with this reach.
pub(super) async fn reason(global: &Global, reach: Reach) -> Option<String> {
    tokio::time::sleep(SILENCE_MAX).await;
    let client = global.client(STATUS_TIMEOUT).with_timeout(STATUS_TIMEOUT);
    let ask = async |server: &String| client.pinned(server).status(false).await.ok().map(|reply| reply.node);
    let statuses = join_all(global.server.iter().map(ask)).await;
    let mut responding =
        global.server.iter().zip(&statuses).filter_map(|(it, status)| Some((it, status.as_ref()?)));

    let lacks_leader = responding.clone().all(|(_, status)| status.leader.is_none());
    match responding.next() {
        // No advice: such a command may send many requests, and --timeout limits each of them. `lock` has --wait instead.
        Some((server, status)) if reach == Reach::Long && lacks_leader => {
            Some(format!("still waiting: {server} responds{}", obstacle(status)))
        }
        _ if reach == Reach::Long => None,
        Some((server, status)) => Some(format!(
            "still waiting: {server} responds{}; use --timeout to limit the wait",
            obstacle(status)
        )),
        None => Some(format!(
            "no response yet from {}; use --timeout to limit the wait, --server to try other nodes",
            global.server.join(", ")
        )),
    }
}

fn obstacle(node: &Status) -> String {
    match (node.cluster_id, node.alarms.first()) {
        (None, _) => ", but has no cluster yet; its log names the nodes that it waits for".to_owned(),
        (Some(_), Some(alarm)) => format!(", and reports: {alarm}"),
        (Some(_), None) => String::new(),
    }
}
