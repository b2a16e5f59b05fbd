//! Sole owner of the log store. Runs writes in the order in which the replica requested them.

use std::collections::VecDeque;
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};

use quorate_core::Time;
use quorate_core::message::WriteSeq;
use quorate_core::work::Write;
use quorate_rt::nonpoison::Mutex;
use tracing::{Instrument, Span, debug_span};

use crate::base::OptionalSend;
use crate::engine::state::{Engine, EngineState, Pending};
use crate::engine::sync::{Signal, yield_now};
use crate::entry::{RaftEntry, RaftPayload};
use crate::errors::{ErrorSubject, ErrorVerb, Fatal, StorageError};
use crate::runtime::{AsyncRuntime, OneshotSender, Select2};
use crate::stats::counting::{BatchOf, CommandName, NotificationName};
use crate::storage::{IOFlushed, RaftLogStorage};
use crate::type_config::alias::{InstantOf, OneshotSenderOf, VoteOf};
use crate::type_config::{RaftTypeConfig, TypeConfigExt};
use crate::types::display::Opt;
use crate::vote::RaftVote;

/// Loops that wait for a reader of the log store. Only the owner of the store can create one.
pub(crate) struct Readers<C: RaftTypeConfig, LR: OptionalSend> {
    waiting: Mutex<Vec<OneshotSenderOf<C, LR>>>,
    /// Saves the log loop the lock while no loop waits.
    wanted: Signal,
}

impl<C: RaftTypeConfig, LR: OptionalSend> Default for Readers<C, LR> {
    fn default() -> Self {
        Self { waiting: Mutex::new(Vec::new()), wanted: Signal::default() }
    }
}

impl<C: RaftTypeConfig, LR: OptionalSend> Readers<C, LR> {
    /// Returns a new reader, or `None` if the node has stopped.
    pub(crate) async fn get(&self, engine: &Engine<C>) -> Option<LR> {
        let (tx, rx) = C::oneshot();
        self.waiting.lock().push(tx);
        self.wanted.raise();
        engine.log_work.raise();
        match C::AsyncRuntime::select2(rx, engine.until_stopped()).await {
            Select2::First(reader) => reader.ok(),
            Select2::Second(()) => None,
        }
    }

    fn take(&self) -> Vec<OneshotSenderOf<C, LR>> {
        if !self.wanted.lower() {
            return Vec::new();
        }
        std::mem::take(&mut *self.waiting.lock())
    }
}

/// Runs until the node stops. If the store fails, the node stops.
pub(crate) async fn run<C, LS>(engine: Arc<Engine<C>>, mut store: LS, readers: Arc<Readers<C, LS::LogReader>>)
where
    C: RaftTypeConfig,
    LS: RaftLogStorage<C>,
{
    let mut appended: WriteSeq = 0;
    let lingers = !engine.config.api_batch_linger().is_zero();
    let mut linger_until = None;
    let mut unreported = None;
    loop {
        if lingers {
            if let Some(last) = unreported.take() {
                engine.step(|state, now| report(state, now, last));
            }
            linger(&engine, &mut linger_until).await;
        }

        // One step reports a write and takes the next one.
        let next = match unreported.take() {
            Some(last) => engine.step(|state, now| {
                report(state, now, last);
                next(&engine, state)
            }),
            None => engine.take(|state| next(&engine, state)),
        };

        // Also between writes: a store that is never idle must not keep a new peer waiting.
        for waiting in readers.take() {
            // The loop may have ended.
            let _ = waiting.send(store.get_log_reader().await);
        }

        let (write, entries) = match next {
            Next::Write(write, entries) => (write, entries),
            Next::Admit => {
                engine.step(|_, _| ());
                continue;
            }
            Next::Wait => {
                engine.log_work.wait().await;
                if engine.many_clients.lower() {
                    // tokio runs a woken task next. The first client would get a batch of its own, while the others are ready to run.
                    yield_now().await;
                }
                continue;
            }
            Next::Stop => return,
        };
        if matches!(write, Write::Append { .. }) {
            linger_until = None;
        }

        // Pinned first, because `instrument` would copy the large future.
        let outcome = pin!(perform(&engine, &mut store, &mut appended, &write, entries))
            .instrument(span_of::<C>(&write))
            .await;
        let progress = match outcome {
            Ok(progress) => progress,
            Err(fatal) => {
                engine.stop(fatal);
                return;
            }
        };
        if progress == WriteProgress::Flushed {
            count_flush(&engine);
        }
        unreported = Some(PerformedWrite { write, progress });
    }
}

/// Runs a write. `appended` is the number of the last append.
async fn perform<C, LS>(
    engine: &Arc<Engine<C>>,
    store: &mut LS,
    appended: &mut WriteSeq,
    write: &Write<C::LeaderId>,
    entries: VecDeque<Pending<C>>,
) -> Result<WriteProgress, Fatal<C>>
where
    C: RaftTypeConfig,
    LS: RaftLogStorage<C>,
{
    engine.counting.command(name_of::<C>(write));
    match write {
        Write::Append { seq, last, .. } => {
            *appended = *seq;
            append(engine, store, *seq, entries, last.index.saturating_add(1)).await
        }
        Write::Vote { vote, .. } => {
            let vote = VoteOf::<C>::from_leader_id(vote.leader_id.clone(), vote.committed);
            in_order(engine, *appended, store.save_vote(&vote), ErrorSubject::Vote).await
        }
        Write::Truncate { after, .. } => {
            let truncated = store.truncate_after(after.clone());
            in_order(engine, *appended, truncated, ErrorSubject::Logs).await
        }
        Write::Purge { upto } => {
            let purged = store.purge(upto.clone()).await;
            engine.counting.notification(NotificationName::LogPurged);
            purged.map_err(|error| failed(ErrorSubject::Logs, ErrorVerb::Delete, error))?;
            Ok(WriteProgress::Written)
        }
        Write::Committed { commit } => {
            let saved = store.save_committed(Some(commit.clone())).await;
            saved.map_err(|error| failed(ErrorSubject::Logs, ErrorVerb::Write, error))?;
            Ok(WriteProgress::Written)
        }
    }
}

/// How far a write got.
#[derive(PartialEq)]
enum WriteProgress {
    /// Readers of the log store can see it.
    Written,
    /// It is durable, and so are all earlier ones.
    Flushed,
}

/// A write from which the log store has returned.
struct PerformedWrite<C: RaftTypeConfig> {
    write: Write<C::LeaderId>,
    progress: WriteProgress,
}

/// Reports a write to the replica.
fn report<C: RaftTypeConfig>(state: &mut EngineState<C>, now: Time, performed: PerformedWrite<C>) {
    let PerformedWrite { write, progress } = performed;
    match write {
        Write::Append { seq, .. } | Write::Vote { seq, .. } | Write::Truncate { seq, .. } => match progress {
            WriteProgress::Written => state.replica.written(seq),
            WriteProgress::Flushed => state.replica.flushed(now, seq),
        },
        Write::Purge { upto } => {
            state.replica.purge_finished(&upto);
            state.has_compacted = true;
        }
        Write::Committed { commit } => state.replica.commit_saved(commit),
    }
}

fn span_of<C: RaftTypeConfig>(write: &Write<C::LeaderId>) -> Span {
    match write {
        Write::Append { first, last, .. } => debug_span!("append", first, %last),
        Write::Vote { vote, .. } => debug_span!("save_vote", %vote),
        Write::Truncate { after, .. } => debug_span!("truncate", after = %Opt(after)),
        Write::Purge { upto } => debug_span!("purge", %upto),
        Write::Committed { commit } => debug_span!("save_committed", %commit),
    }
}

fn name_of<C: RaftTypeConfig>(write: &Write<C::LeaderId>) -> CommandName {
    match write {
        Write::Append { .. } => CommandName::AppendEntries,
        Write::Vote { .. } => CommandName::SaveVote,
        Write::Truncate { .. } => CommandName::TruncateLog,
        Write::Purge { .. } => CommandName::PurgeLog,
        Write::Committed { .. } => CommandName::SaveCommittedAndApply,
    }
}

/// Delays an append on a leader, until client writes fill a batch or the oldest one has waited for the configured time.
/// Other writes are not delayed.
async fn linger<C: RaftTypeConfig>(engine: &Engine<C>, until: &mut Option<InstantOf<C>>) {
    let full = engine.config.api_batch_capacity().max(1) as usize;
    let gathers = || {
        engine.take(|state| {
            state.enter_inbox(engine);
            let leads = state.replica.leading().is_some() && state.stopped.is_none();
            leads && state.replica.append_is_next() && state.pending_len() < full
        })
    };

    while gathers() {
        let linger = engine.config.api_batch_linger();
        let until = *until.get_or_insert_with(|| C::now() + linger);
        if C::timeout_at(until, engine.log_work.wait()).await.is_err() {
            return;
        }
    }
}

/// What the log loop does next.
enum Next<C: RaftTypeConfig> {
    /// Runs a write, with its entries if it is an append.
    Write(Write<C::LeaderId>, VecDeque<Pending<C>>),
    /// Adds waiting writes to the log, or notifies their clients that this node does not accept them.
    Admit,
    Wait,
    Stop,
}

fn next<C: RaftTypeConfig>(engine: &Engine<C>, state: &mut EngineState<C>) -> Next<C> {
    if state.stopped.is_some() {
        return Next::Stop;
    }
    // The commit wakes this loop again, and the writes until then form one batch.
    if !state.replica.expects_quick_commit() {
        state.enter_inbox(engine);
    }

    let Some(write) = state.replica.next_write() else {
        return if state.admits_writes(engine) { Next::Admit } else { Next::Wait };
    };
    let entries = match &write {
        Write::Append { first, last, .. } => {
            state.take_pending(last.index.saturating_sub(*first).saturating_add(1))
        }
        _ => VecDeque::new(),
    };
    Next::Write(write, entries)
}

/// Appends the entries below `end`. The store reports that they are durable before it returns, or later from any thread.
async fn append<C, LS>(
    engine: &Arc<Engine<C>>,
    store: &mut LS,
    seq: WriteSeq,
    entries: VecDeque<Pending<C>>,
    end: u64,
) -> Result<WriteProgress, Fatal<C>>
where
    C: RaftTypeConfig,
    LS: RaftLogStorage<C>,
{
    let status = Arc::new(AtomicU8::new(APPENDING));
    let flush = Flush { engine: engine.clone(), seq, status: status.clone() };
    let callback = IOFlushed::notify(move |result| flush.complete(result));

    count_append(engine, &entries, end);
    let appended = store.append(entries.into_iter().map(entry_of), callback).await;
    appended.map_err(|error| failed(ErrorSubject::Logs, ErrorVerb::Write, error))?;

    // If `append` itself fails, its error says more than the dropped callback.
    match status.compare_exchange(APPENDING, APPENDED, Ordering::AcqRel, Ordering::Acquire) {
        Ok(_) => Ok(WriteProgress::Written),
        Err(FLUSHED) => Ok(WriteProgress::Flushed),
        Err(_) => Err(dropped()),
    }
}

// States of the callback of an append: the append is running, the append has returned, the entries are durable, or that
// will never be reported.
const APPENDING: u8 = 0;
const APPENDED: u8 = 1;
const FLUSHED: u8 = 2;
const DROPPED: u8 = 3;

/// The callback of an append. If the store drops it, the entries are never reported as durable. The node then stops
/// with an error instead of waiting forever.
struct Flush<C: RaftTypeConfig> {
    engine: Arc<Engine<C>>,
    seq: WriteSeq,
    status: Arc<AtomicU8>,
}

impl<C: RaftTypeConfig> Flush<C> {
    fn complete(self, result: Result<(), io::Error>) {
        match result {
            Ok(()) => {
                // Otherwise the log loop reports it, as soon as `append` returns.
                if self.status.swap(FLUSHED, Ordering::AcqRel) == APPENDED {
                    count_flush(&self.engine);
                    self.engine.step(|state, now| state.replica.flushed(now, self.seq));
                }
            }
            Err(error) => {
                self.engine.stop(failed(ErrorSubject::Logs, ErrorVerb::Write, error));
                self.status.store(DROPPED, Ordering::Release);
            }
        }
    }
}

impl<C: RaftTypeConfig> Drop for Flush<C> {
    fn drop(&mut self) {
        let previous = self.status.compare_exchange(APPENDING, DROPPED, Ordering::AcqRel, Ordering::Acquire);
        if previous == Err(APPENDED) {
            self.engine.stop(dropped());
        }
    }
}

fn dropped<C: RaftTypeConfig>() -> Fatal<C> {
    let text = "the log store dropped the callback of an append: whether the entries are durable is unknown";
    Fatal::StorageError(StorageError::write_logs(C::err_from_string(text)))
}

fn entry_of<C: RaftTypeConfig>(pending: Pending<C>) -> C::Entry {
    match pending {
        Pending::Entry(entry) => entry,
        Pending::Payload(log_id, payload) => C::Entry::new(log_id, payload),
        Pending::Blank(log_id) => C::Entry::new(log_id, C::Payload::blank()),
        Pending::Membership(log_id, change) => {
            let (membership, payload) = *change;
            let payload = payload.unwrap_or_else(C::Payload::blank);
            C::Entry::new(log_id, payload.with_membership(membership))
        }
    }
}

/// Runs a vote or a truncation. These are durable when they return, and a flush confirms all earlier writes too, so the
/// appends before them must be durable first.
async fn in_order<C: RaftTypeConfig>(
    engine: &Engine<C>,
    appended: WriteSeq,
    write: impl Future<Output = Result<(), io::Error>>,
    subject: ErrorSubject<C>,
) -> Result<WriteProgress, Fatal<C>> {
    engine.flushed(appended).await?;
    write.await.map_err(|error| failed(subject, ErrorVerb::Write, error))?;
    Ok(WriteProgress::Flushed)
}

/// Updates the metrics for an append of the entries below `end`.
#[inline]
fn count_append<C: RaftTypeConfig>(engine: &Engine<C>, entries: &VecDeque<Pending<C>>, end: u64) {
    let writes = entries.iter().filter(|pending| matches!(pending, Pending::Payload(..))).count() as u64;
    engine.recording.tell(|recorder| {
        recorder.record_append_batch(entries.len() as u64);
        if writes > 0 {
            recorder.record_write_batch(writes);
        }
    });
    engine.counting.batch(BatchOf::Appended, entries.len() as u64);
    engine.counting.batch(BatchOf::Written, writes);
    engine.counting.submitted(end);
}

fn count_flush<C: RaftTypeConfig>(engine: &Engine<C>) {
    engine.counting.notification(NotificationName::LocalIO);
    engine.counting.command(CommandName::UpdateIOProgress);
}

fn failed<C: RaftTypeConfig>(subject: ErrorSubject<C>, verb: ErrorVerb, error: io::Error) -> Fatal<C> {
    Fatal::StorageError(StorageError::from_io_error(subject, verb, error))
}
