//! The state in which a node starts: read from its stores, after what a crash left unfinished was repaired.

use std::io;
use std::ops::Range;
use std::sync::Arc;

use futures_util::StreamExt;

use crate::entry::RaftEntry;
use crate::errors::{ErrorSubject, ErrorVerb, StorageError, ToStorageResult};
use crate::log_id::LogIdOptionExt;
use crate::membership::{MembershipState, StoredMembership};
use crate::storage::{
    EntryResponder, RaftLogReader, RaftLogReaderExt, RaftLogStorage, RaftSnapshotBuilder, RaftStateMachine,
};
use crate::type_config::alias::{
    LogIdListOf, LogIdOf, MembershipStateOf, SmSnapshotOf, SnapshotMetaOf, StoredMembershipOf, VoteOf,
};
use crate::type_config::{RaftTypeConfig, TypeConfigExt};
use crate::types::display::{DisplayList, Opt};
use crate::types::raft_state::{LogIdList, RaftState};
use crate::types::snapshot::LogState;
use crate::vote::{RaftLeaderIdExt, RaftVote};

/// Number of entries per read when the log is searched backwards.
const SCAN_ENTRIES: u64 = 64;

/// Number of entries per batch when committed entries are applied again.
const REAPPLY_ENTRIES: u64 = 1024;

/// Reads the state in which a node starts from its log store and its state machine.
///
/// A node uses this when it starts. Tools and tests can use it too, while no node runs on the stores.
pub struct StorageHelper<'a, C, LS, SM>
where
    C: RaftTypeConfig,
    LS: RaftLogStorage<C>,
    SM: RaftStateMachine<C>,
{
    log: &'a mut LS,
    machine: &'a mut SM,
    id: Option<C::NodeId>,
}

/// The last entry and the last membership that a state machine has applied.
struct AppliedState<C: RaftTypeConfig> {
    last: Option<LogIdOf<C>>,
    membership: StoredMembershipOf<C>,
}

impl<'a, C, LS, SM> StorageHelper<'a, C, LS, SM>
where
    C: RaftTypeConfig,
    LS: RaftLogStorage<C>,
    SM: RaftStateMachine<C>,
{
    /// Uses these two stores.
    pub fn new(log: &'a mut LS, machine: &'a mut SM) -> Self {
        Self { log, machine, id: None }
    }

    /// Sets the node's id, which [`get_initial_state`](Self::get_initial_state) needs if no vote is saved yet.
    pub fn with_id(mut self, id: C::NodeId) -> Self {
        self.id = Some(id);
        self
    }

    /// Returns the state in which the node starts.
    ///
    /// First it checks that the log and the state machine belong together. If they do not, that is an error and nothing
    /// is changed. Then it repairs what a crash left unfinished. The state machine catches up with the committed
    /// entries, by installing its current snapshot and by applying entries again. A log that ends before the last
    /// applied entry is purged up to that entry. A snapshot is built if the current one does not cover all purged
    /// entries.
    ///
    /// Errors if a store fails, or if the stores contradict themselves or each other. A call that failed or was dropped
    /// during the repair can be repeated.
    pub async fn get_initial_state(&mut self) -> Result<RaftState<C>, StorageError<C>> {
        let mut reader = self.log.get_log_reader().await;
        let vote = self.vote(&mut reader).await?;
        let committed = self.log.read_committed().await.sto_res(|| (ErrorSubject::Store, ErrorVerb::Read))?;
        let mut log_ids = self.log_ids(&mut reader).await?;
        let current = self.machine.get_current_snapshot().await;
        let current = current.sto_res(|| (ErrorSubject::Snapshot(None), ErrorVerb::Read))?;
        let mut applied = self.applied_state().await?;

        let covered = current.as_ref().and_then(|snapshot| snapshot.meta.last_log_id.clone());
        ensure_one_history::<C>(&log_ids, &committed, &covered, &applied.last)?;

        // Nothing has been written so far. The state machine catches up first.
        let mut snapshot = current.as_ref().map(|snapshot| snapshot.meta.clone()).unwrap_or_default();
        if self.install_if_newer(current, &applied.last).await? {
            applied = self.applied_state().await?;
        }
        if self.reapply(&mut reader, &applied.last, &committed, &log_ids).await? {
            applied = self.applied_state().await?;
        }

        let first_unapplied = applied.last.next_index().max(log_ids.purged().next_index());
        let in_log =
            Self::scan_memberships(&mut reader, first_unapplied..log_ids.last().next_index()).await?;
        let memberships = Self::newest_two(applied.membership, in_log);

        self.purge_if_behind(&mut log_ids, &applied.last).await?;
        if snapshot.last_log_id.next_index() < log_ids.purged().next_index() {
            // Without it, a peer that needs the purged entries could not catch up.
            snapshot = self.build_missing_snapshot(log_ids.purged()).await?.unwrap_or(snapshot);
        }

        let mut state = RaftState::fresh(vote);
        state.vote_last_modified = Some(C::now());
        state.log_ids = log_ids;
        state.membership_state = memberships;
        state.snapshot_meta = snapshot;
        state.local_committed = applied.last.clone();
        state.applied = applied.last;
        Ok(state)
    }

    /// Returns the committed and the effective membership. Candidates are the state machine's last membership and those
    /// in the log after the last applied entry: the last one is effective, and the one before it is committed.
    pub async fn get_membership(&mut self) -> Result<MembershipStateOf<C>, StorageError<C>> {
        let applied = self.applied_state().await?;
        let in_log = self.last_membership_in_log(applied.last.next_index()).await?;
        Ok(Self::newest_two(applied.membership, in_log))
    }

    fn newest_two(
        of_machine: StoredMembershipOf<C>,
        mut in_log: Vec<StoredMembershipOf<C>>,
    ) -> MembershipStateOf<C> {
        let effective = Arc::new(in_log.pop().unwrap_or_else(|| of_machine.clone()));
        // A membership is proposed only after the previous one is committed.
        let committed = Arc::new(in_log.pop().unwrap_or(of_machine));
        MembershipState::new(committed, effective)
    }

    /// The last two memberships in the log from `since_index` on, older one first; fewer if there are fewer.
    pub async fn last_membership_in_log(
        &mut self,
        since_index: u64,
    ) -> Result<Vec<StoredMembershipOf<C>>, StorageError<C>> {
        let mut reader = self.log.get_log_reader().await;
        let state = self.log_state().await?;
        let begin = since_index.max(state.last_purged_log_id.next_index());
        Self::scan_memberships(&mut reader, begin..state.last_log_id.next_index()).await
    }

    async fn scan_memberships(
        reader: &mut LS::LogReader,
        indexes: Range<u64>,
    ) -> Result<Vec<StoredMembershipOf<C>>, StorageError<C>> {
        let Range { start: begin, mut end } = indexes;
        let mut found = Vec::new();
        while begin < end && found.len() < 2 {
            let start = begin.max(end.saturating_sub(SCAN_ENTRIES));
            let entries = reader.try_get_log_entries(start..end).await;
            let entries = entries.sto_res(|| (ErrorSubject::Logs, ErrorVerb::Read))?;
            for entry in entries.iter().rev() {
                if let Some(membership) = entry.get_membership()
                    && found.len() < 2
                {
                    found.insert(0, StoredMembership::new(Some(entry.log_id()), membership));
                }
            }
            end = start;
        }
        Ok(found)
    }

    async fn vote(&self, reader: &mut LS::LogReader) -> Result<VoteOf<C>, StorageError<C>> {
        let saved = reader.read_vote().await.sto_res(|| (ErrorSubject::Vote, ErrorVerb::Read))?;
        match (saved, &self.id) {
            (Some(vote), _) => Ok(vote),
            (None, Some(id)) => {
                let leader_id = C::LeaderId::new_with_default_term(id.clone());
                Ok(VoteOf::<C>::from_leader_id(leader_id, false))
            }
            (None, None) => {
                let text = "no vote is saved and whose stores these are is not known: call `with_id`";
                Err(StorageError::read_vote(C::err_from_string(text)))
            }
        }
    }

    async fn log_state(&mut self) -> Result<LogState<C>, StorageError<C>> {
        self.log.get_log_state().await.sto_res(|| (ErrorSubject::Logs, ErrorVerb::Read))
    }

    async fn applied_state(&mut self) -> Result<AppliedState<C>, StorageError<C>> {
        let state = self.machine.applied_state().await;
        let (last, membership) = state.sto_res(|| (ErrorSubject::StateMachine, ErrorVerb::Read))?;
        Ok(AppliedState { last, membership })
    }

    /// The ids of all log entries.
    async fn log_ids(&mut self, reader: &mut LS::LogReader) -> Result<LogIdListOf<C>, StorageError<C>> {
        let LogState { last_purged_log_id: purged, last_log_id: last } = self.log_state().await?;
        if last < purged {
            let text = format!(
                "inverted log order in log store: the last log id is {}, but the log is purged up to {}",
                Opt(&last),
                Opt(&purged)
            );
            return Err(StorageError::read_logs(C::err_from_string(text)));
        }
        let key_log_ids = key_log_ids(reader, &purged, &last).await?;
        Ok(LogIdList::new(purged, key_log_ids))
    }

    /// Installs the current snapshot if it is ahead of the state machine. Returns whether it did.
    async fn install_if_newer(
        &mut self,
        current: Option<SmSnapshotOf<C, SM>>,
        applied: &Option<LogIdOf<C>>,
    ) -> Result<bool, StorageError<C>> {
        let Some(current) = current else { return Ok(false) };
        let is_newer = current.meta.last_log_id > *applied;
        if is_newer {
            let installed = self.machine.install_snapshot(&current.meta, current.snapshot).await;
            installed
                .sto_res(|| (ErrorSubject::Snapshot(Some(current.meta.signature())), ErrorVerb::Write))?;
        }
        Ok(is_newer)
    }

    /// Applies committed entries that the state machine does not contain. Returns whether there were any.
    async fn reapply(
        &mut self,
        reader: &mut LS::LogReader,
        applied: &Option<LogIdOf<C>>,
        committed: &Option<LogIdOf<C>>,
        log_ids: &LogIdListOf<C>,
    ) -> Result<bool, StorageError<C>> {
        ensure_not_purged::<C>(applied, log_ids)?;
        // The saved committed log id may be ahead of the durable log.
        let end = committed.next_index().min(log_ids.last().next_index());
        let mut first = applied.next_index();
        if first >= end {
            return Ok(false);
        }

        tracing::info!(first, end, "applying committed entries again");
        while first < end {
            let until = end.min(first.saturating_add(REAPPLY_ENTRIES));
            self.reapply_some(reader, first, until).await?;
            first = until;
        }
        Ok(true)
    }

    async fn reapply_some(
        &mut self,
        reader: &mut LS::LogReader,
        first: u64,
        end: u64,
    ) -> Result<(), StorageError<C>> {
        let mut expected = first;
        let entries = reader.entries_stream(first..end).await.map(|entry| -> Result<EntryResponder<C>, _> {
            let entry = entry?;
            if entry.index() != expected {
                return Err(io::Error::other(format!(
                    "log entry {expected} is missing; found {}",
                    entry.index()
                )));
            }
            expected = expected.saturating_add(1);
            Ok((entry, None))
        });
        let applied = self.machine.apply(Box::pin(entries)).await;
        applied.sto_res(|| (ErrorSubject::StateMachine, ErrorVerb::Write))?;

        if expected < end {
            let text = format!("log entry {expected} is missing; it is committed and must be applied again");
            return Err(StorageError::read_log_at_index(expected, C::err_from_string(text)));
        }
        Ok(())
    }

    /// Purges a log that ends before the last applied entry, up to that entry.
    ///
    /// The power failed after a snapshot was installed and before the log was purged, or the state machine was durable
    /// before the entries that it had applied.
    async fn purge_if_behind(
        &mut self,
        log_ids: &mut LogIdListOf<C>,
        applied: &Option<LogIdOf<C>>,
    ) -> Result<(), StorageError<C>> {
        if let Some(applied) = applied
            && applied.index >= log_ids.last().next_index()
        {
            self.log.purge(applied.clone()).await.sto_res(|| (ErrorSubject::Logs, ErrorVerb::Delete))?;
            *log_ids = LogIdList::new(Some(applied.clone()), []);
        }
        Ok(())
    }

    /// Builds a snapshot that covers everything up to `purged`.
    async fn build_missing_snapshot(
        &mut self,
        purged: Option<&LogIdOf<C>>,
    ) -> Result<Option<SnapshotMetaOf<C>>, StorageError<C>> {
        let Some(mut builder) = self.machine.try_create_snapshot_builder(true).await else { return Ok(None) };
        let built = builder.build_snapshot().await;
        let snapshot = built.sto_res(|| (ErrorSubject::Snapshot(None), ErrorVerb::Write))?;

        // A state machine may keep its previous snapshot if it cannot write a new one.
        if snapshot.meta.last_log_id.next_index() < purged.next_index() {
            let text = format!(
                "the log is purged up to {}, and the newest snapshot ends with {}; check the disk, and start the node again",
                Opt(&purged),
                Opt(&snapshot.meta.last_log_id)
            );
            return Err(StorageError::new(
                ErrorSubject::Snapshot(None),
                ErrorVerb::Write,
                C::err_from_string(text),
            ));
        }
        Ok(Some(snapshot.meta))
    }
}

/// The last log id of each leader in the log.
async fn key_log_ids<C, LR>(
    reader: &mut LR,
    purged: &Option<LogIdOf<C>>,
    last: &Option<LogIdOf<C>>,
) -> Result<Vec<LogIdOf<C>>, StorageError<C>>
where
    C: RaftTypeConfig,
    LR: RaftLogReader<C>,
{
    let first = purged.next_index();
    let Some(last) = last.clone().filter(|last| last.index >= first) else { return Ok(Vec::new()) };
    let first = reader.get_log_id(first).await?;
    let found = reader.get_key_log_ids(first.clone()..=last.clone()).await;
    let found = found.sto_res(|| (ErrorSubject::Logs, ErrorVerb::Read))?;

    let grows = |pair: &[LogIdOf<C>]| match pair {
        [one, next] => one.leader_id < next.leader_id && one.index < next.index,
        _ => true,
    };
    if found.first() < Some(&first) || found.last() != Some(&last) || !found.windows(2).all(grows) {
        let found = DisplayList::short(found.iter());
        let text = format!("the log store holds {first} to {last}, and says that its leaders end at {found}");
        return Err(StorageError::read_logs(C::err_from_string(text)));
    }
    Ok(found)
}

/// Errors if the log and the state machine are not from the same node, so that one cannot continue the other.
fn ensure_one_history<C: RaftTypeConfig>(
    log_ids: &LogIdListOf<C>,
    committed: &Option<LogIdOf<C>>,
    covered: &Option<LogIdOf<C>>,
    applied: &Option<LogIdOf<C>>,
) -> Result<(), StorageError<C>> {
    let (newest_is, newest) = if covered > applied {
        ("the snapshot ends with", covered)
    } else {
        ("the state machine has applied", applied)
    };
    let held = newest.as_ref().and_then(|newest| log_ids.get(newest.index));
    ensure_in_order::<C>(("the log holds", &held), (newest_is, newest))?;

    // All of these are committed, so they belong to one history. The rest of the log may not, if it ends before
    // `newest`: an installed snapshot may have left entries behind that no leader committed.
    let marks = [
        ("the log is purged up to", log_ids.purged().cloned()),
        ("the log store holds as committed", committed.clone()),
        ("the snapshot ends with", covered.clone()),
        ("the state machine has applied", applied.clone()),
    ];
    for (at, (one_is, one)) in marks.iter().enumerate() {
        for (other_is, other) in marks.iter().skip(at.saturating_add(1)) {
            ensure_in_order::<C>((one_is, one), (other_is, other))?;
        }
    }

    if newest.next_index() < committed.next_index().min(log_ids.last().next_index()) {
        let last = committed.as_ref().and_then(|committed| log_ids.get(committed.index));
        let last = last.or(log_ids.last().cloned());
        ensure_in_order::<C>(("the log holds", &last), ("the log store holds as committed", committed))?;
    }
    ensure_not_purged::<C>(newest, log_ids)
}

/// Errors unless both entries can be in one log: the one with the greater index is not of an earlier leader, and
/// entries at the same index are equal.
fn ensure_in_order<C: RaftTypeConfig>(
    (one_is, one): (&str, &Option<LogIdOf<C>>),
    (other_is, other): (&str, &Option<LogIdOf<C>>),
) -> Result<(), StorageError<C>> {
    match (one, other) {
        (Some(one), Some(other)) if one.index.cmp(&other.index) != one.cmp(other) => {
            let text = format!(
                "inverted log order: {one_is} {one}, but {other_is} {other}. The log and the state machine are not of \
                 one node, or not of one backup. Nothing was changed. Restore both from the same backup, or replace \
                 the node by a new one"
            );
            Err(StorageError::read_logs(C::err_from_string(text)))
        }
        _ => Ok(()),
    }
}

/// Errors if entries after `applied` are purged.
fn ensure_not_purged<C: RaftTypeConfig>(
    applied: &Option<LogIdOf<C>>,
    log_ids: &LogIdListOf<C>,
) -> Result<(), StorageError<C>> {
    match log_ids.purged() {
        Some(purged) if applied.next_index() <= purged.index => {
            let first = applied.next_index();
            let text = format!(
                "Cannot re-apply logs: need logs from index {first}, but purged up to {}. The state machine lost what \
                 it had applied, and has no snapshot of it. Restore its data, or replace the node by a new one",
                purged.index
            );
            Err(StorageError::read_logs(C::err_from_string(text)))
        }
        _ => Ok(()),
    }
}
