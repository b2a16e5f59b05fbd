//! Expands the seed addresses (`Builder::join`). One name may have the addresses of all nodes, as a headless service of Kubernetes does.

use core::net::SocketAddr;
use std::collections::BTreeSet;
use std::io;

use futures_util::future::join_all;
use quorate_host::Host;

/// The addresses behind a seed, or the seed itself if it has at most one of IPv4 and one of IPv6, as the name of a single node does.
pub(crate) async fn nodes_at(seed: &str) -> io::Result<Vec<String>> {
    let all = BTreeSet::from_iter(Host::default().resolve(seed).await?);
    let is_single = all.len() == BTreeSet::from_iter(all.iter().map(SocketAddr::is_ipv4)).len();
    Ok(if is_single { vec![seed.to_owned()] } else { all.iter().map(SocketAddr::to_string).collect() })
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
