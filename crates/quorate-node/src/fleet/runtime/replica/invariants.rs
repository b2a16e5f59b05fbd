//! Checks the invariants that are listed at [`GroupReplica`].

use super::GroupReplica;
use super::snapshot_building::BuildPhase;
use super::snapshot_receiving::Receiving;
use crate::state::application::error::StateError;

impl GroupReplica {
    /// R1. A lying peer or a damaged disk can break the core, so this stops the replica instead of asserting. Release
    /// builds ask only for the violations that the core has noticed by itself.
    pub(super) fn check_core(&mut self) {
        let broken = if cfg!(debug_assertions) { self.core.check().err() } else { self.core.broken() };
        if let Some(broken) = broken {
            self.fail(StateError::broken(broken));
        }
    }

    /// R2 to R8, without R6, which [`stage_writes`](Self::stage_writes) checks. The cost depends only on the members.
    pub(super) fn check(&self) {
        // A failure may have interrupted the step. The driver stops the replica.
        if self.failure.is_some() {
            return;
        }
        self.check_leading();
        self.check_following();
        self.check_jobs();
    }

    fn check_leading(&self) {
        let Some(leader) = self.core.leading() else {
            assert!(self.leading.is_vacant(), "R2: nothing waits for a replica that does not lead");
            return;
        };

        assert_eq!(self.leading.peers.len(), leader.peers().count(), "R3: as many peers as in the core");
        for peer in &self.leading.peers {
            assert!(leader.peers().any(|(id, _)| *id == peer.replica_id), "R3: the core knows each peer");
            assert!(!peer.is_coalesced() || peer.offered.is_some(), "R3: a heartbeat begins coalescing");
        }
        self.leading.proposers.check(self.core.log().next_index());
    }

    fn check_following(&self) {
        if let Some(coalesced) = &self.following.coalesced {
            assert!(coalesced.vote == *self.core.vote(), "R5: coalesced only for the current vote");
        }
    }

    fn check_jobs(&self) {
        let is_busy = self.busy_since.is_some();
        let is_building = self.building.is_running();
        let is_freezing = self.building.phase() == BuildPhase::Freezing;
        let is_installing = matches!(self.receiving, Receiving::Installing { .. });

        let jobs = u8::from(is_freezing) + u8::from(is_installing) + u8::from(self.apply_retry.is_some());
        assert!(jobs <= u8::from(is_busy), "R7: the state machine has one job at a time");
        if self.is_loading() {
            assert!(!is_busy && !is_building, "R7: the load is the first job");
        }

        let has_file = matches!(self.receiving, Receiving::Preparing(_) | Receiving::Ready(_));
        assert!(has_file || !self.core.ready().install, "R8: the snapshot to install was received");
        assert!(!(is_installing && is_building), "R8: only one job replaces the snapshot file");
    }
}
