//! Interface for exporters of metrics.

use std::fmt::Debug;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use quorate_rt::nonpoison::Mutex;

use super::RaftMetrics;
use crate::log_id::LogIdOptionExt;
use crate::type_config::RaftTypeConfig;
use crate::types::snapshot::ServerState;
use crate::vote::RaftTerm;

/// Receives metrics as they change, once it is passed to
/// [`Raft::set_metrics_recorder`](crate::Raft::set_metrics_recorder).
///
/// The methods are called by the node's own tasks and by handlers of requests from other nodes, but never under a lock
/// of the node. They must not block. A panic stops the node or fails the request.
pub trait MetricsRecorder: Send + Sync + Debug {
    /// Number of entries applied in one call of the state machine.
    fn record_apply_batch(&self, entries: u64);
    /// Number of entries written to the log store in one append.
    fn record_append_batch(&self, entries: u64);
    /// Number of client writes in such an append. Not called if there are none.
    fn record_write_batch(&self, writes: u64);
    /// The term. This and the other gauges are reported at every update of the metrics, changed or not.
    fn set_current_term(&self, term: u64);
    /// Index of the last log entry.
    fn set_last_log_index(&self, index: u64);
    /// Index of the last committed entry that the node has.
    fn set_committed_index(&self, index: u64);
    /// Index of the last applied entry.
    fn set_applied_index(&self, index: u64);
    /// Index of the last entry in the snapshot.
    fn set_snapshot_index(&self, index: u64);
    /// Index of the last purged entry.
    fn set_purged_index(&self, index: u64);
    /// The role: 0 learner, 1 follower, 2 candidate, 3 leader, 4 stopped.
    fn set_server_state(&self, state: u8);
    /// The node received a vote request. Pre-votes do not count.
    fn increment_vote(&self);
    /// The leader sends heartbeats to all peers, by its timer or by
    /// [`Trigger::heartbeat`](crate::raft::Trigger::heartbeat).
    fn increment_heartbeat(&self);
    /// The node received an append request, with or without entries.
    fn increment_append(&self);
}

/// Reports the current gauges to `recorder`. Values that do not exist yet or do not fit into `u64` are skipped.
pub fn forward_metrics<C: RaftTypeConfig>(metrics: &RaftMetrics<C>, recorder: &dyn MetricsRecorder) {
    let tell = |index: Option<u64>, set: &dyn Fn(u64)| {
        if let Some(index) = index {
            set(index);
        }
    };
    tell(metrics.current_term.as_u64(), &|term| recorder.set_current_term(term));
    tell(metrics.last_log_index, &|index| recorder.set_last_log_index(index));
    tell(metrics.local_committed.index(), &|index| recorder.set_committed_index(index));
    tell(metrics.last_applied.index(), &|index| recorder.set_applied_index(index));
    tell(metrics.snapshot.index(), &|index| recorder.set_snapshot_index(index));
    tell(metrics.purged.index(), &|index| recorder.set_purged_index(index));
    recorder.set_server_state(match metrics.state {
        ServerState::Learner => 0,
        ServerState::Follower => 1,
        ServerState::Candidate => 2,
        ServerState::Leader => 3,
        ServerState::Shutdown => 4,
    });
}

/// The application's recorder, if any. It is user code, so never call it under the engine's lock.
#[derive(Default)]
pub(crate) struct Recording {
    on: AtomicBool,
    recorder: Mutex<Option<Arc<dyn MetricsRecorder>>>,
}

impl Recording {
    pub(crate) fn set(&self, recorder: Option<Arc<dyn MetricsRecorder>>) {
        let on = recorder.is_some();
        let before = std::mem::replace(&mut *self.recorder.lock(), recorder);
        self.on.store(on, Ordering::Release);
        drop(before);
    }

    #[inline]
    pub(crate) fn is_on(&self) -> bool {
        self.on.load(Ordering::Acquire)
    }

    /// Calls the recorder. Without one, this only reads a flag.
    pub(crate) fn tell(&self, what: impl FnOnce(&dyn MetricsRecorder)) {
        if !self.is_on() {
            return;
        }
        let recorder = self.recorder.lock().clone();
        if let Some(recorder) = recorder {
            what(&*recorder);
        }
    }
}
