//! Receives the parts of snapshots. A worker adds each part to a temporary file, and only then the sender gets its response.
//!
//! The last part is written by the job that installs the snapshot. So a snapshot of one part takes one job, and no permit.

use bytes::Bytes;
use tokio::sync::Semaphore;

use super::FleetDriver;
use crate::fleet::context::{JobResult, SnapshotWriteError};
use crate::fleet::entry::{Key, Vote};
use crate::fleet::links::ResponseTarget;
use crate::fleet::replica::Reception;
use crate::fleet::replica_state::SnapshotPosition;
use crate::fleet::scheduling::DropOnWorker;
use crate::fleet::snapshot_files::IncomingFile;
use crate::fleet::types::Limits;
use crate::fleet::wire::ReplicaResponse;

/// Snapshots that may arrive at once, for each one that a node may send at once.
const RECEPTIONS_PER_SENDING: usize = 2;

impl FleetDriver {
    /// Adds a part to the snapshot for a replica, if it continues what the same leader has sent on the same stream.
    pub(super) fn take_part(
        &mut self,
        requester: ResponseTarget,
        key: Key,
        (vote, offset): (Vote, u64),
        part: Bytes,
        is_last: bool,
    ) {
        let reception = match self.receptions.remove(&key) {
            _ if offset == 0 => self.begin_reception(requester, key, vote, &part, is_last),
            earlier => earlier
                .filter(|it| (it.requester.stream, it.vote, it.offset) == (requester.stream, vote, offset))
                .ok_or(ReplicaResponse::Refused),
        };
        let (heard, offset) = (self.context.now, offset.saturating_add(part.len() as u64));
        let mut reception = match reception {
            Ok(reception) => Reception { requester, heard, offset, ..reception },
            Err(refusal) => return self.context.respond(requester, refusal),
        };
        if is_last && !reception.file.is_empty() {
            self.wake(key, |replica, context| replica.offer(context, reception, part));
            return;
        }
        // The file is absent if the sender has not waited for the response to its previous part.
        let Some((group, file)) =
            self.replicas.get(&key).and_then(|replica| Some((replica.group, reception.file.take()?)))
        else {
            return self.context.respond(requester, ReplicaResponse::Refused);
        };
        self.receptions.insert(key, reception);
        let (setup, queue) = (self.context.setup.clone(), self.context.dropped.0.clone());
        self.context.run(key, move || {
            let file =
                file.append(&setup, &part).map_err(|error| SnapshotWriteError::reported(group, &error));
            Ok(JobResult::PartStored(requester, file.map(|file| DropOnWorker::new(Some(file), queue))))
        });
    }

    pub(super) fn part_stored(
        &mut self,
        key: Key,
        requester: ResponseTarget,
        file: Result<DropOnWorker<IncomingFile>, SnapshotWriteError>,
    ) {
        // The reception may have ended during the job, and another one may have begun.
        let response = match (self.receptions.get_mut(&key).filter(|it| it.requester == requester), file) {
            (None, _) => ReplicaResponse::Refused,
            (Some(reception), Ok(file)) => {
                (reception.file, reception.heard) = (file, self.context.now);
                ReplicaResponse::Received
            }
            (Some(_), Err(error)) => {
                self.receptions.remove(&key);
                error.response()
            }
        };
        self.context.respond(requester, response);
    }

    fn begin_reception(
        &self,
        requester: ResponseTarget,
        key: Key,
        vote: Vote,
        part: &[u8],
        is_last: bool,
    ) -> Result<Reception, ReplicaResponse> {
        let (context, replaced) = (&self.context, self.replaced_bytes(key));
        let position = SnapshotPosition::of(part).map_err(|_| ReplicaResponse::Refused)?;
        let permit = (!is_last).then(|| context.receiving.clone().try_acquire_owned().ok()).flatten();
        if !is_last && (permit.is_none() || self.receptions.len() >= receptions_max(context.setup.limits)) {
            return Err(ReplicaResponse::Refused);
        }
        if !context.setup.log.has_space_for_snapshot(part.len() as u64, replaced) {
            return Err(ReplicaResponse::NO_SPACE);
        }
        let file =
            DropOnWorker::new(Some(IncomingFile::new(key, replaced, permit)), context.dropped.0.clone());
        Ok(Reception { requester, vote, position, offset: 0, file, heard: context.now })
    }
}

/// Maximum open files of received snapshots. A complete one waits for its state machine, and slow groups must not keep the others from
/// receiving. Each of these occupies a worker.
pub(super) fn files_max(limits: Limits) -> usize {
    receptions_max(limits).saturating_add(limits.workers).min(Semaphore::MAX_PERMITS)
}

fn receptions_max(limits: Limits) -> usize {
    limits.snapshots.max(1).saturating_mul(RECEPTIONS_PER_SENDING)
}
