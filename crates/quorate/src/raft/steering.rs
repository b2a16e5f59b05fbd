//! What `quorate-node` needs to decide by itself who leads, and to fetch entries from a node that does not lead. None of it is a part of
//! the documented interface.

use quorate_core::message::DonorLog;
use quorate_core::{FetchRefusal, Replica, Time};

use crate::errors::Fatal;
use crate::raft::Raft;
use crate::raft::serve::{ReceivedEntries, SnapshotSender};
use crate::storage::RaftStateMachine;
use crate::type_config::RaftTypeConfig;
use crate::type_config::alias::{SmSnapshotOf, VoteOf};

#[doc(hidden)]
impl<C, SM> Raft<C, SM>
where
    C: RaftTypeConfig,
    SM: RaftStateMachine<C>,
{
    /// Reads the replica under its lock. `read` gets the present time, and must be short.
    pub fn read_replica<T>(&self, read: impl FnOnce(&Replica<C::LeaderId>, Time) -> T) -> T {
        let now = self.inner.engine.now();
        self.inner.engine.look(|state| read(&state.replica, now))
    }

    /// See [`Replica::leave_steering_to_caller`].
    pub fn leave_steering_to_caller(&self) {
        self.inner.engine.step(|state, _| state.replica.leave_steering_to_caller());
    }

    /// See [`Replica::stand_aside`].
    pub fn stand_aside(&self, stands_aside: bool) {
        self.inner.engine.step(|state, _| state.replica.stand_aside(stands_aside));
    }

    /// See [`Replica::give_way`].
    pub fn give_way(&self) {
        self.inner.engine.step(|state, _| state.replica.give_way());
    }

    /// See [`Replica::append_fetched`]. Returns when the entries are durable, or the node has stopped.
    pub async fn append_fetched(
        &self,
        donor: &DonorLog<C::LeaderId>,
        entries: Vec<C::Entry>,
    ) -> Result<(), FetchRefusal> {
        let engine = &self.inner.engine;
        let Ok(Some((ids, mut received))) = ReceivedEntries::new(engine, donor.prev.as_ref(), entries) else {
            return Err(FetchRefusal::Impossible(
                "the entries are not consecutive, or have an invalid membership",
            ));
        };

        let memberships = received.placed_memberships();
        let written = engine.step(|state, now| {
            if state.stopped.is_some() {
                return Err(FetchRefusal::Impossible("this node has stopped"));
            }
            let new_from = state.replica.append_fetched(now, donor, ids, memberships)?;
            received.queue_from(new_from, state);
            Ok(state.replica.last_write())
        })?;
        drop(engine.flushed(written).await);
        Ok(())
    }

    /// See [`Replica::install_fetched`]. Returns when the snapshot is installed.
    pub async fn install_fetched(
        &self,
        vote: VoteOf<C>,
        snapshot: SmSnapshotOf<C, SM>,
    ) -> Result<(), Fatal<C>> {
        self.install(SnapshotSender::Donor, vote, snapshot).await.map(drop)
    }
}
