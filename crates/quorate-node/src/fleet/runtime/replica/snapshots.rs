//! The snapshots of a replica: building, sending and installing. Each is one file (`snapshot_files.rs`).

use quorate_core::Time;

use crate::fleet::model::entry::ReplicaId;
use crate::fleet::runtime::links::ResponseTarget;
use crate::fleet::runtime::scheduling::DropOnWorker;
use crate::fleet::runtime::snapshot_files::IncomingFile;

/// A single failure may have been a passing lack of space.
pub(super) const SPOOL_FAILURES_MAX: u8 = 2;

#[derive(Default)]
pub(super) struct ReplicaSnapshots {
    /// Size of the newest one.
    pub(super) bytes: u64,
    /// A job writes the file. A received snapshot waits, or the older one could replace it.
    pub(super) is_writing: bool,
    /// The next one is to replace the whole log.
    pub(super) is_compacting: bool,
    /// The next one is to replace damaged data.
    pub(super) is_repairing: bool,
    /// Failed attempts to write one since the last success, when to make the next, and whether the last one lacked space.
    pub(super) failures: u32,
    pub(super) not_before: Time,
    pub(super) lacks_space: bool,
    /// The disk is nearly full, so the next one is measured before it is written.
    pub(super) needs_size: bool,
    /// Snapshots in a row that fitted only without a spool on the disk, although the free space seemed enough, as under a quota.
    pub(super) spool_failures: u8,
    /// Permits for the next one that were granted during a job of the state machine.
    pub(super) permits_held: u8,
    /// One that waits for its installation, and who sent it.
    pub(super) received: Option<Box<DropOnWorker<IncomingFile>>>,
    pub(super) sender: Option<ResponseTarget>,
    /// The installation waits until the present state is saved, or known to be undisputed.
    pub(super) is_preparing: bool,
    pub(super) withholding: Option<Box<Withholding>>,
}

/// A leader's search for another sender, because its own snapshot contains a replay mismatch.
pub(super) struct Withholding {
    pub(super) since: Time,
    /// The voters that were offered the leadership.
    pub(super) tried: Vec<ReplicaId>,
    /// The term of the last offer, until its result is known.
    pub(super) offered_in: Option<u64>,
}

impl ReplicaSnapshots {
    /// When a snapshot that has failed is written again.
    pub(super) fn retry_at(&self, now: Time) -> Option<Time> {
        (self.not_before > now).then_some(self.not_before)
    }
}
