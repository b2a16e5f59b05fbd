//! The snapshots of a replica: building, sending and installing. Each is one file, and is held in memory while it is used.

use bytes::Bytes;
use quorate_core::log::next_index;
use quorate_core::{Install, Time};
use tokio::sync::OwnedSemaphorePermit;

use super::Replica;
use crate::fleet::entry::{LogId, Seat, Vote};
use crate::fleet::links::{Asker, PipeId, Sending, Sent};
use crate::fleet::machine::{Frozen, Position};
use crate::fleet::shared::{Done, Shared};
use crate::fleet::wire::{Answer, Ask};

/// Size of the parts in which a snapshot is sent. One is in flight at a time, so entries of other groups wait little.
const PART_BYTES: usize = 512 << 10;

#[derive(Default)]
pub(super) struct Snapshots {
    /// Size of the newest one.
    pub(super) bytes: u64,
    /// A job writes the file. A received snapshot waits, or the older one could replace it.
    is_writing: bool,
    /// The next one is to replace the whole log.
    is_compacting: bool,
    /// One that waits for its installation, and who sent it.
    received: Option<Vec<u8>>,
    pub(super) sender: Option<Asker>,
}

/// A snapshot that is arriving.
pub(in crate::fleet) struct Reception {
    pub(in crate::fleet) pipe: PipeId,
    pub(in crate::fleet) vote: Vote,
    pub(in crate::fleet) bytes: Vec<u8>,
    /// When its last part arrived.
    pub(in crate::fleet) heard: Time,
}

impl Replica {
    // --- Building.

    /// Removes all applied entries from the log, after a new snapshot if that is needed.
    pub(in crate::fleet) fn compact(&mut self) {
        if self.core.snapshot() >= self.core.applied() {
            self.core.purge_unneeded(self.core.log().next_index());
        } else if !self.snapshots.is_compacting {
            self.snapshots.is_compacting = true;
            self.core.snapshot_now();
        }
    }

    /// Starts the job that freezes the state for a snapshot, if one is due and it is this replica's turn.
    pub(super) fn freeze(&mut self, shared: &mut Shared) -> bool {
        let place = self.core.ready().build.then(|| shared.building.enter(self.key())).flatten();
        let Some(place) = place.filter(|_| self.core.next_build()) else { return false };
        let machine = self.machine.clone();
        self.snapshots.is_writing = true;
        shared.run(self.key(), move || Ok(Done::Frozen(Box::new(machine.freeze()?), place)));
        true
    }

    /// Writes a snapshot, while further entries are applied.
    pub(super) fn build(&mut self, shared: &mut Shared, frozen: Frozen, place: OwnedSemaphorePermit) {
        self.busy_since = None;
        let (group, key, snapshots) = (self.group, self.key(), shared.setup.snapshots.clone());
        shared.run(key, move || {
            let last = frozen.applied();
            let saved = frozen.snapshot().and_then(|bytes| {
                snapshots.save(key, &bytes).map(|()| bytes.len() as u64).map_err(|error| error.to_string())
            });
            drop(place);
            let saved =
                saved.inspect_err(|error| tracing::warn!(group, %error, "no snapshot; the log is kept"));
            Ok(Done::Built(last.zip(saved.ok())))
        });
    }

    pub(super) fn built(&mut self, shared: &mut Shared, built: Option<(LogId, u64)>) {
        self.snapshots.is_writing = false;
        self.core.built(built.map(|(last, _)| last));
        let is_compacting = std::mem::take(&mut self.snapshots.is_compacting);
        let Some((last, bytes)) = built else { return };
        shared.counters.snapshots_built += 1;
        self.snapshots.bytes = bytes;
        if is_compacting {
            self.core.purge_unneeded(last.index);
        }
    }

    // --- Sending.

    pub(super) fn send_snapshot(&mut self, shared: &mut Shared, peer: Seat) {
        // A peer that does not respond would keep others from their turn.
        if !self.peer(peer).is_some_and(|peer| peer.is_listed()) {
            return;
        }
        let (key, snapshots) = (self.key(), shared.setup.snapshots.clone());
        let Some(place) = shared.sending.enter(key) else { return };
        let Some(work) = self.core.next_snapshot(shared.now, &peer) else { return };
        let session = self.core.peer_ready(&peer).session;
        shared.run(key, move || {
            let rest =
                snapshots.load(key).map_err(|error| error.to_string())?.ok_or("its snapshot is missing")?;
            let (ticket, vote, last) = (work.ticket, work.vote, Position::of(&rest)?.0.applied);
            let sending =
                Box::new(Sending { ticket, session, vote, last, offset: 0, rest, place: Some(place) });
            Ok(Done::Loaded { peer, sending })
        });
    }

    pub(super) fn send_part(&mut self, shared: &mut Shared, peer: Seat, mut sending: Box<Sending>) {
        if self.core.peer_ready(&peer).session != sending.session {
            return;
        }
        let bytes = sending.rest.split_to(sending.rest.len().min(PART_BYTES));
        let (vote, offset, is_last) = (sending.vote, sending.offset, sending.rest.is_empty());
        sending.offset += bytes.len() as u64;
        if is_last {
            // The installation takes as long as the peer's state machine likes.
            (sending.rest, sending.place) = (Bytes::new(), None);
            shared.counters.snapshots_sent += 1;
        }
        self.ask(shared, peer, Ask::Snapshot { vote, offset, bytes, is_last }, Sent::Snapshot(sending));
    }

    pub(super) fn part_answered(
        &mut self,
        shared: &mut Shared,
        peer: Seat,
        sending: Box<Sending>,
        answer: &Answer,
    ) {
        match answer {
            Answer::Received if !sending.rest.is_empty() => self.send_part(shared, peer, sending),
            Answer::Installed(vote) if sending.rest.is_empty() => {
                self.core.snapshot_answer(shared.now, &peer, &sending.ticket, sending.last.as_ref(), vote);
            }
            _ => self.pause(peer, &sending.ticket),
        }
    }

    // --- Installing.

    /// Offers a snapshot that has arrived whole.
    pub(in crate::fleet) fn offer(&mut self, shared: &mut Shared, asker: Asker, reception: Reception) {
        let Reception { vote, bytes, .. } = reception;
        let Ok((position @ Position { applied: Some(last), .. }, _)) = Position::of(&bytes) else {
            return shared.answer(asker, Answer::Refused);
        };
        match self.core.install(shared.now, &vote, &last, position.placed()) {
            Install::Accepted => {
                self.note_followed(position.members_at, position.members.plan);
                (self.snapshots.received, self.snapshots.sender) = (Some(bytes), Some(asker));
            }
            Install::Covered(reply) | Install::HigherVote(reply) => {
                self.answer_after(shared, reply.after, asker, Answer::Installed(reply.message));
            }
            Install::Busy | Install::Impossible(_) => shared.answer(asker, Answer::Refused),
        }
    }

    /// Starts the job that installs the received snapshot, if that is due.
    pub(super) fn install(&mut self, shared: &mut Shared) -> bool {
        if self.snapshots.is_writing || self.core.next_install().is_none() {
            return false;
        }
        let bytes = self.snapshots.received.take().unwrap_or_default();
        let (group, key) = (self.group, self.key());
        let (snapshots, machine) = (shared.setup.snapshots.clone(), self.machine.clone());
        shared.run(key, move || {
            if let Err(error) = snapshots.save(key, &bytes) {
                tracing::warn!(group, %error, "cannot store the leader's snapshot; it will be sent again");
                return Ok(Done::Installed(None));
            }
            machine.install(&bytes).map(|()| Done::Installed(Some(bytes.len() as u64)))
        });
        true
    }

    pub(super) fn installed(&mut self, shared: &mut Shared, bytes: Option<u64>) {
        self.busy_since = None;
        let reply = bytes.and_then(|_| self.core.installed());
        self.core.install_failed();
        self.snapshots.bytes = bytes.unwrap_or(self.snapshots.bytes);
        shared.counters.snapshots_installed += u64::from(reply.is_some());
        debug_assert!(reply.is_none() || next_index(self.core.applied()) == self.core.log().first_index());
        match (self.snapshots.sender.take(), reply) {
            (Some(asker), Some(reply)) => {
                self.answer_after(shared, reply.after, asker, Answer::Installed(reply.message));
            }
            (Some(asker), None) => shared.answer(asker, Answer::Refused),
            (None, _) => {}
        }
    }
}
