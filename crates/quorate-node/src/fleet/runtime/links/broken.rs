//! Treats a link that half works as a link that is cut.
//!
//! Heartbeats still pass a link that loses large packets, or that only one end can open. They would keep a leader in
//! office that commits nothing, or that no caller reaches. So the driver has such a link
//! [probed](crate::leadership::links), and does not use it while it is broken. A leader that is left without a quorum
//! is then replaced by an ordinary election. Any other leader gets its calls through a replica that it still reaches
//! (`fleet/client/routing.rs`).

use std::collections::BTreeSet;
use std::mem::take;

use quorate_core::Time;

use super::{Links, OutboundStream, PendingRequest, SentRequest, StreamId};
use crate::api::member::NodeId;
use crate::leadership::Lasting;

/// Election timeouts for which a request may wait, or a link be down, before that counts.
const SUSPECT_TIMEOUTS: u32 = 2;

#[derive(Default)]
pub(super) struct LinkFaults {
    /// The oldest request in flight to each node.
    waiting: Lasting<(NodeId, u64)>,
    down: Lasting<NodeId>,
    /// Those of the nodes that are `down` which have a stream to this one.
    one_way: Lasting<NodeId>,
    /// The nodes whose links have ended since the last tick, before the first heartbeat or with requests in flight. The other node may
    /// have found the link broken, or the keep-alive of the transport may have given it up.
    pub(super) interrupted: BTreeSet<NodeId>,
    pub(super) broken: BTreeSet<NodeId>,
}

impl Links {
    /// Returns the nodes whose links are broken, and their streams. The caller ends both.
    pub(crate) fn find_broken(&mut self) -> (Vec<NodeId>, Vec<StreamId>) {
        let (mut waiting, mut down) = (Vec::new(), BTreeSet::new());
        // A snapshot may take any time.
        let is_snapshot = |it: &PendingRequest| {
            matches!(it, PendingRequest::Raft { sent: SentRequest::Snapshot { .. }, .. })
        };
        for (&node, outbound) in self.outbound.iter().filter(|(node, _)| **node != self.inner.local.id()) {
            match outbound {
                OutboundStream::Up(link) if link.acked > Time::ZERO => {
                    waiting.extend(
                        link.pending
                            .iter()
                            .find(|(_, it)| !is_snapshot(it))
                            .map(|(number, _)| (node, *number)),
                    );
                }
                _ => _ = down.insert(node),
            }
        }
        let (faults, time) =
            (&mut self.faults, self.inner.local.timeouts().election_max.saturating_mul(SUSPECT_TIMEOUTS));
        faults.waiting.sample(waiting);
        faults
            .one_way
            .sample(self.inbound.values().map(|stream| stream.node).filter(|node| down.contains(node)));
        faults.down.sample(down);
        *self.unreachable.lock() = faults.down.older_than(time).copied().collect();

        let mut suspects = take(&mut faults.interrupted);
        suspects.extend(
            faults.waiting.older_than(time).map(|(node, _)| node).chain(faults.one_way.older_than(time)),
        );
        suspects.append(&mut faults.broken);
        faults.broken = self.inner.links.broken_among(suspects);
        let streams = self.inbound.iter().filter(|(_, stream)| faults.broken.contains(&stream.node));
        (faults.broken.iter().copied().collect(), streams.map(|(id, _)| *id).collect())
    }
}
