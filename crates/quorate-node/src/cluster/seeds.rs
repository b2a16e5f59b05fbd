//! Expands the seed addresses (`Builder::join`). One name may have the addresses of all nodes, as a headless service of Kubernetes does.

use core::net::SocketAddr;
use std::io;

use futures_util::future::join_all;
use quorate_host::Host;

/// One address for each node behind a seed, or the seed itself if there is only one.
///
/// A node with both IPv4 and IPv6 must count once. It gets its IPv4 address, which both `0.0.0.0` and `[::]` serve.
pub(crate) async fn nodes_at(seed: &str) -> io::Result<Vec<String>> {
    let mut addresses = Host::default().resolve(seed).await?;
    if addresses.iter().any(SocketAddr::is_ipv4) {
        addresses.retain(SocketAddr::is_ipv4);
    }
    addresses.sort_unstable();
    addresses.dedup();
    Ok(if addresses.len() > 1 {
        addresses.iter().map(SocketAddr::to_string).collect()
    } else {
        vec![seed.to_owned()]
    })
}

/// The nodes behind all seeds. A name that does not resolve stays, so that the attempt to connect reports the cause.
pub(crate) async fn expand(seeds: &[String]) -> Vec<String> {
    let found = join_all(seeds.iter().map(|seed| nodes_at(seed))).await;
    found
        .into_iter()
        .zip(seeds)
        .flat_map(|(nodes, seed)| nodes.unwrap_or_else(|_| vec![seed.clone()]))
        .collect()
}

/// Whether other nodes may appear behind a seed that leads only to this node now.
pub(crate) fn may_grow(seed: &str) -> bool {
    seed.parse::<SocketAddr>().is_err() && !seed.starts_with("localhost:")
}
