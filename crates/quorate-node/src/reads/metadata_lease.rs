//! The metadata lease: lets a node of a fleet admit writes by its own access tokens, without a round trip to the catalog.
//!
//! A linearizable read gives the node a lease, which counts from the start of that read. In return, a change of the tokens is *enforced*,
//! and may be acknowledged, only once each node has applied it, or has no lease from before it (Gray and Cheriton, 1989).
//! A fleet without tokens needs the lease too: a partitioned node cannot know whether the others have created the first token.
//!
//! Leases count only from cluster version 4 on. Until the leader has raised version 3, a member of the previous release
//! acknowledges a change without waiting for them.

use std::convert::Infallible;
use std::time::Duration;

use futures_util::future::try_join_all;
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};

use super::Reads;
use crate::cluster::calls;
use crate::state::application::cluster_version::ClusterVersion;

/// Duration of a lease. All nodes must agree on it, so it does not depend on their timeouts, and a later release must not raise it.
const LEASE: Duration = Duration::from_secs(10);

/// Time after which a lease has expired on any node. The clocks of both nodes may be slewed by 8.3 %.
const EXPIRY_WAIT: Duration = Duration::from_secs(12);

/// Pause between two renewals.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(2);

/// Maximum age of the lease that a leader shares with other nodes.
const SHARED_AGE_MAX: Duration = Duration::from_secs(1);

/// The lease of this node, and what it knows about those of others.
#[derive(Default)]
pub(super) struct MetadataLeases {
    own_end: Option<Instant>,
    /// By the revision of the metadata.
    before_change: EarlierLeases,
    /// By the number of removed members.
    before_removal: EarlierLeases,
}

/// The leases that began before a replicated counter got its value.
#[derive(Default)]
struct EarlierLeases {
    counter: u64,
    end: Option<Instant>,
}

/// When earlier leases have expired.
struct LeaseEnds {
    /// The leases from before the last change of the metadata.
    before_change: Instant,
    /// The leases of removed members.
    before_removal: Instant,
}

impl Reads {
    /// Whether this node is known to have applied every enforced change of the metadata.
    pub(crate) fn has_metadata_lease(&self) -> bool {
        // A removed node can still read through an open connection, but no change waits for it.
        !self.lease_left().is_zero()
            && self.uses_leases()
            && self.local.state().members().membership.get_node(&self.local.id()).is_some()
    }

    pub(crate) async fn keep_metadata_lease(&self) -> Infallible {
        loop {
            if self.uses_leases() {
                self.note_changes();
                if timeout(RENEWAL_INTERVAL, self.renew_from_leader()).await != Ok(Some(())) {
                    drop(self.catch_up(LEASE).await);
                }
            }
            sleep(RENEWAL_INTERVAL).await;
        }
    }

    /// Waits until the changes of the metadata that were committed before this call are enforced. If that would take longer than
    /// `within`, the error is the time after which they are.
    pub(crate) async fn enforce_metadata(&self, within: Duration) -> Result<(), Duration> {
        if !self.local.fleet().has_groups() {
            return Ok(());
        }

        let begun = Instant::now();
        let deadline = begun + within.min(EXPIRY_WAIT);
        let mut end = begun + EXPIRY_WAIT;
        if self.catch_up(deadline - begun).await.is_ok() {
            if !self.uses_leases() {
                return Ok(());
            }
            end = end.min(self.note_changes().before_change);
            if timeout_at(deadline.min(end), self.members_apply_metadata()).await == Ok(true) {
                end = end.min(self.note_changes().before_removal);
            }
        }

        if end > deadline.max(Instant::now()) {
            return Err(end.saturating_duration_since(Instant::now()));
        }
        sleep_until(end).await;
        Ok(())
    }

    /// The leader's side of a renewal: an index, and the lease of a node that has applied it. With a read for each renewal, the
    /// heartbeats of an idle fleet would grow with its nodes times its voters.
    pub(crate) async fn share_metadata_lease(&self) -> Option<(u64, Duration)> {
        if self.lease_left() + SHARED_AGE_MAX < LEASE {
            self.catch_up(RENEWAL_INTERVAL).await.ok()?;
        }
        let left = self.lease_left();
        Some((self.local.state().applied()?, left))
    }

    /// Waits until this node has applied a revision of the metadata. Returns whether it has.
    pub(crate) async fn applies_metadata(&self, revision: u64) -> bool {
        let applied = self.local.state().wait_until(|state| state.metadata().revision >= revision);
        timeout(EXPIRY_WAIT, applied).await.is_ok()
    }

    /// Takes a lease for a linearizable read that has succeeded.
    pub(super) fn note_read(&self, begun: Instant) {
        if self.local.fleet().has_groups() {
            self.extend_lease(begun + LEASE);
        }
    }

    async fn renew_from_leader(&self) -> Option<()> {
        // The first lease needs a read. Before its restart, this node may have confirmed a change that it has not applied again yet,
        // and the lease of the leader may be older than that change.
        self.leases.lock().own_end?;

        let (id, leader) = self.leadership.known().filter(|(id, _)| *id != self.local.id())?;
        let asked = Instant::now();
        let shared =
            self.peers.ask::<calls::MetadataLease>((id, &leader), (), RENEWAL_INTERVAL).await.ok()?;
        let (index, left) = shared?;

        self.local.state().wait_applied_index(index).await;
        self.extend_lease(asked + left.min(LEASE));
        Some(())
    }

    /// Whether all other members confirm that they have applied the metadata of this node.
    async fn members_apply_metadata(&self) -> bool {
        let revision = self.local.state().metadata().revision;
        let members = self.local.state().members();
        let mut requests = Vec::new();
        for (&id, member) in members.membership.nodes().filter(|(id, _)| **id != self.local.id()) {
            requests.push(async move {
                let applied = self.peers.ask::<calls::AppliesMetadata>((id, member), revision, EXPIRY_WAIT);
                if applied.await == Ok(true) { Ok(()) } else { Err(()) }
            });
        }
        try_join_all(requests).await.is_ok()
    }

    /// Notes changes of the metadata and removals of members. Returns when the leases from before them have expired.
    fn note_changes(&self) -> LeaseEnds {
        let state = self.local.state();
        let mut leases = self.leases.lock();
        let removed = state.members().tombstones.len() as u64;
        LeaseEnds {
            before_change: leases.before_change.end(state.metadata().revision),
            before_removal: leases.before_removal.end(removed),
        }
    }

    fn uses_leases(&self) -> bool {
        self.local.state().cluster_version() >= ClusterVersion::V4
    }

    fn lease_left(&self) -> Duration {
        self.leases.lock().own_end.map_or(Duration::ZERO, |end| end.saturating_duration_since(Instant::now()))
    }

    fn extend_lease(&self, end: Instant) {
        let mut leases = self.leases.lock();
        leases.own_end = leases.own_end.max(Some(end));
    }
}

impl EarlierLeases {
    /// Counts from the first call with this value, so that a retry does not wait from the beginning.
    fn end(&mut self, counter: u64) -> Instant {
        if counter != self.counter {
            *self = Self { counter, end: Some(Instant::now() + EXPIRY_WAIT) };
        }
        self.end.unwrap_or_else(Instant::now)
    }
}
