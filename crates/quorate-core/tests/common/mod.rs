//! Short constructors, and a disk that completes every write.
#![allow(unreachable_pub)]

use std::collections::BTreeSet;

use quorate_core::ids::LogId;
use quorate_core::ids::leader_id_adv::LeaderId;
use quorate_core::work::Write;
use quorate_core::{Membership, Replica, Time};
use quorate_sim::core::{Cluster, Ids};

pub type L = LeaderId<u64, u64>;

pub const NOW: Time = Time::ZERO;

/// The id of an entry from `term`, whose leader is the node with the same number.
pub fn id(term: u64, index: u64) -> LogId<L> {
    LogId::new(LeaderId { term, node_id: term }, index)
}

pub fn members(voters: &[u64]) -> Membership<u64> {
    Membership::new(vec![voters.iter().copied().collect::<BTreeSet<u64>>()], [])
}

/// Adds `count` nodes with exact clocks.
pub fn with_nodes<I: Ids>(count: u64, mut cluster: Cluster<I>) -> Cluster<I> {
    for _ in 0..count {
        cluster.add_node(Default::default());
    }
    cluster
}

/// Completes all queued writes.
pub fn write(replica: &mut Replica<L>) {
    replica.pass_commit_on();
    while let Some(write) = replica.next_write() {
        match write {
            Write::Vote { seq, .. } | Write::Append { seq, .. } | Write::Truncate { seq, .. } => {
                replica.written(seq);
                replica.flushed(NOW, seq);
            }
            Write::Purge { upto } => replica.purge_finished(&upto),
            Write::Committed { commit } => replica.commit_saved(commit),
        }
    }
}
