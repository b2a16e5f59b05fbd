//! Passes the writes of a replica's core to the shared log. The core knows only log ids, so the entries wait here.

use std::collections::VecDeque;

use bytes::Bytes;
use quorate_core::log::next_index;
use quorate_core::work::Write;
use quorate_host::HostDirectory;
use quorate_log::shared::SharedLog;

use super::Core;
use crate::fleet::model::entry::extend;
use crate::fleet::runtime::context::{Synced, UnsyncedWrite};
use crate::state::application::error::StateError;

/// Entries for the next appends to the log; see R6 of [`GroupReplica`](super::GroupReplica).
#[derive(Default)]
pub(super) struct Unwritten {
    entries: VecDeque<Bytes>,
}

impl Unwritten {
    pub(super) fn push(&mut self, entry: Bytes) {
        self.entries.push_back(entry);
    }

    pub(super) fn extend(&mut self, entries: impl Iterator<Item = Bytes>) {
        self.entries.extend(entries);
    }

    /// Stages the writes for the log. They are readable at once.
    pub(super) fn stage_writes(
        &mut self,
        core: &mut Core,
        log: &SharedLog<HostDirectory>,
        unsynced: &mut VecDeque<UnsyncedWrite>,
    ) -> Result<(), StateError> {
        let key = core.id().since;
        while let Some(write) = core.next_write() {
            let (seq, position) = match write {
                Write::Vote { seq, vote } => (seq, log.save_vote(key, &extend(Vec::new(), &vote))?),
                Write::Append { seq, first, last } => {
                    let entries = self.take(first, last.index)?;
                    (seq, log.append(key, first, &entries)?)
                }
                Write::Truncate { seq, after } => (seq, log.truncate(key, next_index(after.as_ref()))?),
                Write::Purge { upto } => {
                    log.purge(key, upto.index, &extend(Vec::new(), &upto))?;
                    core.purge_finished(&upto);
                    continue;
                }
                Write::Committed { commit } => {
                    log.save_committed(key, commit.index)?;
                    core.commit_saved(commit);
                    continue;
                }
            };
            core.written(seq);
            unsynced.push_back(UnsyncedWrite { position, key, action: Synced::Write(seq) });
        }

        // The next append would store these entries under the indexes of others.
        if !self.entries.is_empty() {
            return Err(StateError::broken("invariant R6 is broken: an entry belongs to no append"));
        }
        self.entries.shrink_to(4);
        Ok(())
    }

    /// The entries for one append. With fewer, the replica would acknowledge entries that it has not stored.
    fn take(&mut self, first: u64, last: u64) -> Result<Vec<Bytes>, StateError> {
        match usize::try_from(last - first + 1) {
            Ok(count) if count <= self.entries.len() => Ok(self.entries.drain(..count).collect()),
            _ => Err(StateError::broken(format!("invariant R6 is broken: an append lacks entry {last}"))),
        }
    }
}
