//! Records what one replica computes, so that `verify.rs` can compare it with the others. The main group and the groups of a fleet both use
//! it.
//!
//! Each change of the state runs within an [`Applying`]. That records a checksum of each response, freezes the state at the indexes that a
//! verification has asked for, and compares a replay of the log with the [`Checkpoint`] of the last stop.
//!
//! A position is an *end* here: the index of the next entry to apply.

mod responses;

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::{Arc, MutexGuard, OnceLock};
use std::time::Duration;

use quorate::rt::nonpoison::Mutex;
use quorate_codec::Outline;
use quorate_codec::is_dropped;
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;

use self::responses::ResponseSums;
use crate::api::error::StopReason;
use crate::api::member::NodeId;
use crate::api::verification::DivergenceKind;
use crate::state::application::command::{LogCommand, SessionReply, unpanicked};
use crate::state::application::digest::{Schemes, StateDigest};
use crate::state::application::disk_state_machine::ApplyCommand;
use crate::state::application::erased::{ApplyPoint, UntypedStateMachine, WriteSnapshot};
use crate::state::application::error::StateError;
use crate::state::checks::command_types::CommandTypes;

/// Number of entries whose checksums the main group keeps, in four bytes each. By default, a start replays fewer.
pub(crate) const MAIN_ENTRIES: usize = 1 << 18;
/// The same for each replica of a fleet.
pub(crate) const GROUP_ENTRIES: usize = 1 << 10;

/// Sees each command right after it was applied. For the test cluster.
pub(crate) type ApplyObserver =
    Arc<dyn Fn(&dyn Audited, ApplyPoint, &LogCommand, &SessionReply) + Send + Sync>;

/// The replicated state of the main group, or of a group in a fleet.
pub(crate) trait Audited: Send + Sync + 'static {
    fn audit(&self) -> &Audit;

    fn application(&self) -> &dyn UntypedStateMachine;

    /// False on a log-only member.
    fn holds_state(&self) -> bool {
        true
    }

    fn is_on_disk(&self) -> bool {
        false
    }

    /// Freezes what is compared of the state.
    fn view(&self) -> WriteSnapshot {
        self.application().freeze_compared()
    }

    fn schemes(&self) -> Schemes {
        *self.audit().schemes.get_or_init(|| self.application().schemes())
    }
}

pub(crate) struct Audit {
    /// Locked while the state changes or is frozen, which may take long.
    gate: Mutex<ApplyGate>,
    record: Mutex<AuditRecord>,
    capacity: usize,
    schemes: OnceLock<Schemes>,
    pub(crate) observer: OnceLock<ApplyObserver>,
}

#[derive(Default)]
struct ApplyGate {
    /// A change has begun, and has not finished. After a panic or a failed transaction, the state belongs to no index.
    is_torn: bool,
    /// Indexes and checksums of the responses in the present change.
    responses: Vec<(u64, u32)>,
    /// The ends at which verifications wait for a view.
    wanted: Vec<(u64, oneshot::Sender<Result<WriteSnapshot, String>>)>,
}

#[derive(Default)]
pub(crate) struct AuditRecord {
    pub(crate) responses: ResponseSums,
    /// How often the state was replaced. A verdict on one state does not hold for the next.
    pub(crate) loads: u64,
    /// The checkpoint of the last stop, until the replay has confirmed it.
    earlier: Option<Box<Checkpoint>>,
    /// What the replay has first computed differently, and at which index.
    pub(crate) replay_mismatch: Option<(DivergenceKind, u64)>,
    /// Set while only the order of a list is known to differ. It has no effect but the alarm.
    pub(crate) order_difference: Option<OrderDifference>,
    /// The end after the last command or snapshot that has changed the state in this process.
    pub(crate) changed: u64,
    /// The ends up to which the responses and the state were compared.
    pub(crate) responses_compared: u64,
    pub(crate) state_compared: u64,
    /// The node's uptime at the last verification, plus the pause that its cost calls for.
    pub(crate) verified_at: Option<Duration>,
    /// Number of scheduled verifications in a row that gave no verdict.
    pub(crate) undecided: u32,
    /// Whether the replica differs from a member that agrees with its own past. Its results are no standard then, and a corrected program
    /// must not raise an alarm for leaving them. The last good member in a faulty upgrade is not contradicted, and keeps its checkpoint.
    /// `None` after a start without a checkpoint, until the first verdict.
    pub(crate) is_contradicted: Option<bool>,
    /// The value of `changed` at the last checkpoint.
    pub(crate) checkpointed: u64,
    /// The value of `changed` at the last trial of a snapshot that succeeded.
    pub(crate) savable: u64,
    /// Whether a mismatch was found or has ended since the checkpoint was stored.
    pub(crate) is_checkpoint_due: bool,
    /// Whether the stored checkpoint would raise a false alarm: its mismatch has ended, or other members have contradicted its results.
    pub(crate) is_checkpoint_wrong: bool,
}

/// A state has the same content as another one, but not in the same order.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct OrderDifference {
    pub(crate) index: u64,
    /// The members with another order. Empty if the replica had another order before its restart.
    pub(crate) differs_from: Vec<NodeId>,
}

/// What a replica had computed when its node stopped, or shortly before a crash.
///
/// Comparing members is not enough. If all restart with a changed `apply`, or there is only one, they replay the log to the same wrong
/// state, and agree.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Checkpoint<Fields = Option<Outline>, Order = Option<u64>> {
    pub(crate) schemes: Schemes,
    pub(crate) responses: ResponseSums,
    /// The digest of the state after the last of these entries.
    pub(crate) state: Option<u64>,
    /// The same for each of its fields, for a program with another version of the state.
    pub(crate) fields: Fields,
    /// Whether it was taken at a stop.
    pub(crate) is_final: bool,
    /// What a later replay has computed differently. Once a snapshot covers it, no replay could find it again.
    mismatch: Option<(DivergenceKind, u64)>,
    /// The digest of the order of that state.
    pub(crate) order: Order,
}

/// A checkpoint of 0.1.3. No later release computes its digests of fields.
pub(crate) type CheckpointV1 = Checkpoint<BTreeMap<u64, u32>, ()>;
/// A checkpoint of 0.1.4 or 0.1.5.
pub(crate) type CheckpointV2 = Checkpoint<Option<Outline>, ()>;

impl From<CheckpointV1> for Checkpoint {
    fn from(Checkpoint { schemes, responses, state, is_final, mismatch, .. }: CheckpointV1) -> Self {
        Self { schemes, responses, state, fields: None, is_final, mismatch, order: None }
    }
}

impl From<CheckpointV2> for Checkpoint {
    fn from(Checkpoint { schemes, responses, state, fields, is_final, mismatch, .. }: CheckpointV2) -> Self {
        Self { schemes, responses, state, fields, is_final, mismatch, order: None }
    }
}

/// How a state compares with that of a [`Checkpoint`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum StateComparison {
    Same,
    Differs(DivergenceKind),
    Unknown,
}

impl StateComparison {
    /// Compares two digests of one scheme.
    pub(crate) fn of(before: StateDigest, now: StateDigest) -> Self {
        if before.content != now.content {
            Self::Differs(DivergenceKind::State)
        } else if before.order.zip(now.order).is_some_and(|(before, now)| before != now) {
            Self::Differs(DivergenceKind::Order)
        } else {
            Self::Same
        }
    }
}

/// A change of the state in progress. Unless it is finished, the state is not compared until the next one is.
pub(crate) struct Applying<'a> {
    replica: &'a dyn Audited,
    gate: MutexGuard<'a, ApplyGate>,
}

impl Audit {
    /// For a state that contains the entries below `end`.
    pub(crate) fn new(end: u64, capacity: usize) -> Self {
        let record = AuditRecord { responses: ResponseSums::starting_at(end), ..AuditRecord::default() };
        let (gate, schemes, observer) = Default::default();
        Self { gate, record: Mutex::new(record), capacity, schemes, observer }
    }

    pub(crate) fn record(&self) -> MutexGuard<'_, AuditRecord> {
        self.record.lock()
    }

    /// The entries whose checksums are offered for a comparison. The oldest are left out, because they may be gone before it ends.
    pub(crate) fn range(&self) -> Range<u64> {
        let Range { start, end } = self.record().responses.range();
        start.max(end.saturating_sub(self.capacity as u64 / 4 * 3))..end
    }

    /// Compares the entries that are applied from now on with a checkpoint.
    pub(crate) fn compare_with(&self, checkpoint: Option<Checkpoint>) {
        let mut record = self.record();
        record.is_contradicted = checkpoint.is_some().then_some(false);
        record.earlier = checkpoint.map(Box::new);
        record.recall_mismatch();
    }

    fn gate(&self) -> MutexGuard<'_, ApplyGate> {
        self.gate.lock()
    }
}

impl Checkpoint {
    pub(crate) fn without_order(self) -> CheckpointV2 {
        let Self { schemes, responses, state, fields, is_final, mismatch, order: _ } = self;
        Checkpoint { schemes, responses, state, fields, is_final, mismatch, order: () }
    }

    /// An upper bound of its size in postcard.
    pub(crate) fn bytes_max(&self) -> u64 {
        let entries = self.responses.range();
        100 + self.fields.as_ref().map_or(0, Outline::bytes_max) + 5 * (entries.end - entries.start)
    }

    /// Whether a replay has given the same response to an entry; `None` if that is unknown.
    pub(crate) fn has_response(&self, schemes: Schemes, replayed: &ResponseSums, index: u64) -> Option<bool> {
        let both = (self.responses.of_entry(index)?.into(), replayed.of_entry(index)?.into());
        self.schemes.agrees(schemes, DivergenceKind::Response, both)
    }
}

impl AuditRecord {
    /// Whether other members have the same state in another order.
    pub(crate) fn has_disputed_order(&self) -> bool {
        self.order_difference.as_ref().is_some_and(|difference| !difference.differs_from.is_empty())
    }

    /// Whether the checkpoint of an earlier run is still to be confirmed.
    pub(crate) fn awaits_replay(&self) -> bool {
        self.earlier.is_some()
    }

    /// Accepts the replay, because the checkpoint was wrong or belongs to a state that is replaced.
    pub(crate) fn forget_replay_mismatch(&mut self) {
        if self.replay_mismatch.take().is_some() {
            (self.earlier, self.is_checkpoint_due, self.is_checkpoint_wrong) = (None, true, true);
        }
    }

    /// Takes over the mismatch of an earlier run, if the state that was loaded contains its entry.
    fn recall_mismatch(&mut self) {
        let mismatch = self.earlier.as_ref().and_then(|earlier| earlier.mismatch);
        self.replay_mismatch = mismatch.filter(|(_, index)| *index < self.responses.range().end);
    }

    fn found(&mut self, kind: DivergenceKind, index: u64) {
        tracing::error!(
            ?kind,
            index,
            "the replay of the log gives another result than before the restart; see the alarm `diverged`"
        );
        (self.replay_mismatch, self.is_checkpoint_due) = (Some((kind, index)), true);
    }
}

impl dyn Audited {
    /// Freezes the state when it contains exactly the entries below `end`. The sender is dropped if it is past that. Blocks.
    pub(crate) fn view_at(&self, end: u64) -> oneshot::Receiver<Result<WriteSnapshot, String>> {
        let (mut gate, (sender, view)) = (self.audit().gate(), oneshot::channel());
        gate.wanted.push((end, sender));
        self.serve_views(&mut gate, self.audit().range().end);
        view
    }

    /// The checkpoint for the next start. Blocks.
    pub(crate) fn checkpoint(&self, with_state: bool, with_fields: bool) -> Checkpoint {
        let (gate, record) = (self.audit().gate(), self.audit().record());

        // The former program must find its own results when the operator goes back to it.
        let is_open = |earlier: &&Checkpoint| {
            record.replay_mismatch.is_some() || earlier.responses.range().end >= record.responses.range().end
        };
        if let Some(earlier) = record.earlier.as_deref().filter(is_open) {
            // A replica of a fleet recalls its mismatch only when it has loaded its snapshot.
            let unrecalled = earlier.mismatch.filter(|_| record.responses.range().end == 0);
            return Checkpoint { mismatch: record.replay_mismatch.or(unrecalled), ..earlier.clone() };
        }
        let responses = record.responses.clone();
        drop(record);
        let view = (!gate.is_torn && with_state).then(|| unpanicked(|| self.view()));
        let fields =
            (!gate.is_torn && with_fields).then(|| unpanicked(|| self.application().freeze_fields()));
        drop(gate);
        let schemes = self.schemes();
        let digest = view.and_then(|view| self.digest_of(view.ok()?, &|| true).ok());
        let state = digest.map(|digest| digest.content);
        let order = digest.and_then(|digest| digest.order);
        let fields = fields.and_then(|fields| unpanicked(fields.ok()?).ok()?);
        Checkpoint { schemes, responses, state, fields, is_final: false, mismatch: None, order }
    }

    /// The digest of a state that does not change during the call. Blocks.
    pub(crate) fn digest(&self) -> Result<StateDigest, String> {
        self.digest_of(unpanicked(|| self.view())?, &|| true)
    }

    /// The digest of a view of this state, for as long as it `is_wanted`. Blocks.
    pub(crate) fn digest_of(
        &self,
        view: WriteSnapshot,
        is_wanted: &dyn Fn() -> bool,
    ) -> Result<StateDigest, String> {
        self.schemes().state.digest(view, self.application().is_ordered(), is_wanted)
    }

    /// Compares the state with that of a checkpoint, at least in the fields that both have. Blocks.
    pub(crate) fn compare_state(&self, earlier: &Checkpoint) -> StateComparison {
        let schemes = self.schemes();
        if let Some(before) = earlier.state
            && schemes.is_comparable(earlier.schemes, DivergenceKind::State)
            && let Ok(now) = self.digest()
            && schemes.agrees(earlier.schemes, DivergenceKind::State, (now.content, before)).is_some()
        {
            return StateComparison::of(StateDigest { content: before, order: earlier.order }, now);
        }

        let Some(paths) = self.changed_fields(earlier) else { return StateComparison::Unknown };
        if paths.iter().all(|path| is_dropped(path, self.application().dropped_fields())) {
            StateComparison::Same
        } else {
            StateComparison::Differs(DivergenceKind::State)
        }
    }

    fn changed_fields(&self, earlier: &Checkpoint) -> Option<Vec<String>> {
        earlier.fields.as_ref()?.differences(&unpanicked(|| self.application().freeze_fields()()).ok()??)
    }

    fn serve_views(&self, gate: &mut ApplyGate, end: u64) {
        for (wanted, sender) in
            gate.wanted.extract_if(.., |(wanted, sender)| *wanted <= end || sender.is_closed())
        {
            if gate.is_torn {
                drop(sender.send(Err("it has failed to apply an entry".to_owned())));
            } else if wanted == end && !sender.is_closed() {
                drop(sender.send(unpanicked(|| self.view())));
            }
        }
    }

    /// Compares the entries that were just applied with the checkpoint, and the state if it has reached the checkpoint's end.
    fn check_replay(&self, mut applied: Range<u64>) {
        let (schemes, mut record) = (self.schemes(), self.audit().record());
        let Some(earlier) = &record.earlier else { return };
        let (end, earlier_end) = (applied.end, earlier.responses.range().end);
        let reached = (end == earlier_end).then(|| earlier.clone());
        let differs = |index: &u64| earlier.has_response(schemes, &record.responses, *index) == Some(false);
        if let Some(index) = applied.find(differs) {
            return record.found(DivergenceKind::Response, index);
        }
        drop(record);
        let comparison = reached.map(|earlier| self.compare_state(&earlier));
        let index = end.saturating_sub(1);

        let mut record = self.audit().record();
        match comparison {
            Some(StateComparison::Differs(DivergenceKind::Order)) => {
                record.order_difference = Some(OrderDifference { index, differs_from: Vec::new() });
            }
            Some(StateComparison::Differs(kind)) => return record.found(kind, index),
            _ => {}
        }
        if end >= earlier_end && record.earlier.take().is_some_and(|earlier| earlier.mismatch.is_some()) {
            record.is_checkpoint_due = true;
            record.is_checkpoint_wrong = true;
        }
    }
}

impl<'a> Applying<'a> {
    pub(crate) fn begin(replica: &'a dyn Audited) -> Self {
        let mut gate = replica.audit().gate();
        gate.is_torn = true;
        gate.responses.clear();
        Self { replica, gate }
    }

    /// Applies a command with `apply`, to a state in memory or in a transaction, and records its response and its types.
    ///
    /// If the command is known to need another program, the cause of the error is a [`StopReason`].
    pub(crate) fn command(
        &mut self,
        types: Option<&Arc<CommandTypes>>,
        at: ApplyPoint,
        command: &LogCommand,
        is_awaited: bool,
        apply: ApplyCommand<'_>,
    ) -> Result<SessionReply, StateError> {
        let replica = self.replica;
        let index = at.index;
        let version = command.version;
        let reads = replica.application().command_version();
        if version > reads {
            return Err(StateError::wrong_program(StopReason::TooOld { index, version, reads }));
        }
        if let Some(types) = types {
            types.before_apply(command).map_err(StateError::wrong_program)?;
        }

        let answer = apply(at, command, is_awaited)?;

        self.gate.responses.push((index, replica.schemes().entry_checksum(index, answer.checksum)));
        if let Some(observe) = replica.audit().observer.get() {
            observe(replica, at, command, &answer);
        }
        if let Some(types) = types {
            types.after_apply(command, &answer).map_err(StateError::wrong_program)?;
        }
        Ok(answer)
    }

    /// Whether a transaction must end after the entry at this index, because a verification waits for that state.
    pub(crate) fn is_wanted_after(&self, index: u64) -> bool {
        self.gate.wanted.iter().any(|(end, _)| *end == index.saturating_add(1))
    }

    /// Ends a change that has applied the entries up to the index `last`.
    pub(crate) fn finish(mut self, last: u64) {
        let (audit, end) = (self.replica.audit(), last.saturating_add(1));
        let mut record = audit.record();
        if end.saturating_sub(record.responses.range().end) > audit.capacity as u64 {
            record.responses = ResponseSums::starting_at(end);
        }
        let applied = record.responses.range().end..end;
        let mut responses = self.gate.responses.iter().peekable();
        for index in applied.clone() {
            let checksum = responses.next_if(|(at, _)| *at == index).map_or(0, |(_, checksum)| *checksum);
            record.responses.push(checksum, audit.capacity);
        }
        if !self.gate.responses.is_empty() {
            record.changed = end;
        }
        let is_replay = record.earlier.is_some() && record.replay_mismatch.is_none();
        drop(record);
        if is_replay {
            self.replica.check_replay(applied);
        }
        self.release(end);
    }

    /// Ends a change that has replaced the state by one with the entries up to the index `last`.
    pub(crate) fn replaced(mut self, last: Option<u64>) {
        let (mut record, end) =
            (self.replica.audit().record(), last.map_or(0, |last| last.saturating_add(1)));
        record.responses = ResponseSums::starting_at(end);
        record.loads += 1;
        record.order_difference = None;
        (record.changed, record.state_compared, record.verified_at) = (end, 0, None);
        record.forget_replay_mismatch();
        record.recall_mismatch();
        // If the snapshot ends at the checkpoint, no entry is replayed up to there. The state is compared now, which also ends a mismatch that
        // was only due to how another program has read this snapshot.
        let is_comparable = |earlier: &Checkpoint| {
            earlier.state.is_some()
                && earlier.schemes.is_comparable(self.replica.schemes(), DivergenceKind::State)
        };
        let has_digest = record.earlier.as_deref().is_some_and(is_comparable);
        let is_at_checkpoint =
            record.earlier.as_ref().is_some_and(|earlier| earlier.responses.range().end == end);
        record
            .replay_mismatch
            .take_if(|(kind, _)| is_at_checkpoint && has_digest && *kind == DivergenceKind::State);
        let is_compared = is_at_checkpoint && record.replay_mismatch.is_none();
        drop(record);
        if is_compared {
            self.replica.check_replay(end..end);
        }
        self.release(end);
    }

    /// Ends a change that has failed before it touched the state.
    pub(crate) fn cancel(mut self) {
        self.gate.is_torn = false;
    }

    fn release(&mut self, end: u64) {
        self.gate.is_torn = false;
        if !self.gate.wanted.is_empty() {
            self.replica.serve_views(&mut self.gate, end);
        }
    }
}
