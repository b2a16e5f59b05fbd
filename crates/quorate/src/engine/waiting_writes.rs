//! Client writes on their way into the log, and those that wait for capacity in it.
//!
//! While this node leads and its log has capacity, a call only puts its writes into the inbox. The log loop adds all of
//! them to the log in one step, so clients do not wait for each other, nor for the lock of the replica.
//!
//! A call that must wait for capacity hands its writes over. The next step that frees capacity adds them to the log, in the order of the
//! calls, and wakes one task per call. If the waiting tasks added their writes themselves, one that is not polled would
//! block all later ones.

use std::collections::VecDeque;
use std::mem::{replace, swap, take};
use std::sync::MutexGuard;

use quorate_core::Time;
use quorate_rt::nonpoison::Mutex;
use smallvec::SmallVec;

use crate::base::BoxFuture;
use crate::engine::state::{Engine, EngineState, Pending, refused_write};
use crate::errors::{ClientWriteError, Fatal, PreconditionFailed, RaftError};
use crate::log_id::LogId;
use crate::runtime::OneshotSender;
use crate::stats::counting::RaftMsgName;
use crate::type_config::alias::{LogIdOf, OneshotSenderOf};
use crate::type_config::{RaftTypeConfig, TypeConfigExt};
use crate::types::requests::WriteOption;
use crate::types::responder::CoreResponder;

/// A payload, and the client that waits for its result.
pub(crate) type Write<C> = (<C as RaftTypeConfig>::Payload, Option<CoreResponder<C>>);

pub(crate) type Writes<C> = SmallVec<[Write<C>; 1]>;

/// Whether writes were added to the log, or the reason why not.
type Entered<C> = Result<(), RaftError<C, ClientWriteError<C>>>;

/// The writes of one call. They are added to the log together.
pub(crate) struct Submission<C: RaftTypeConfig> {
    pub(crate) writes: Writes<C>,
    pub(crate) option: WriteOption<C>,
}

impl<C: RaftTypeConfig> Submission<C> {
    /// Notifies the clients if this node did not accept the writes.
    fn conclude(self, entered: Entered<C>) -> Result<(), Fatal<C>> {
        match entered {
            Ok(()) => Ok(()),
            Err(RaftError::Fatal(fatal)) => Err(fatal),
            Err(RaftError::APIError(refused)) => {
                for client in self.writes.into_iter().filter_map(|(_, client)| client) {
                    client.on_complete(Err(refused.clone()));
                }
                Ok(())
            }
        }
    }
}

/// Writes that the log loop adds to the log next.
pub(crate) struct WriteInbox<C: RaftTypeConfig>(Mutex<InboxState<C>>);

struct InboxState<C: RaftTypeConfig> {
    writes: Vec<Write<C>>,
    /// How many more writes the log has capacity for. 0 if this node accepts none, or if others wait for capacity.
    capacity: usize,
}

impl<C: RaftTypeConfig> Default for WriteInbox<C> {
    fn default() -> Self {
        Self(Mutex::new(InboxState { writes: Vec::new(), capacity: 0 }))
    }
}

impl<C: RaftTypeConfig> WriteInbox<C> {
    /// Adds the writes. Returns the offer if there is no capacity, or if it has conditions.
    fn push(&self, mut offer: Submission<C>) -> Result<(), Submission<C>> {
        let mut slot = self.lock();
        let capacity = slot.capacity.checked_sub(offer.writes.len()).filter(|_| offer.option.is_free());
        let Some(capacity) = capacity else { return Err(offer) };
        slot.capacity = capacity;
        slot.writes.extend(offer.writes.drain(..));
        Ok(())
    }

    /// Moves all writes to `taken`, which must be empty. Its memory is used for the next ones. Then accepts as many as fit
    /// into `capacity` together with those taken.
    pub(crate) fn take(&self, capacity: usize, taken: &mut Vec<Write<C>>) {
        let mut slot = self.lock();
        slot.capacity = capacity.saturating_sub(slot.writes.len());
        if !slot.writes.is_empty() {
            swap(&mut slot.writes, taken);
        }
    }

    fn lock(&self) -> MutexGuard<'_, InboxState<C>> {
        self.0.lock()
    }
}

/// An offer that waits for capacity, and its caller. The caller of an offer from the inbox does not wait.
pub(crate) struct WaitingSubmission<C: RaftTypeConfig> {
    offer: Submission<C>,
    caller: Option<OneshotSenderOf<C, Result<(), Fatal<C>>>>,
}

/// Offers that wait for capacity in the log, in order of arrival.
pub(crate) struct WaitingWrites<C: RaftTypeConfig> {
    /// The number of the first offer. The others have the following ones.
    first: u64,
    /// `None` for withdrawn offers, but the first one still waits.
    offers: VecDeque<Option<WaitingSubmission<C>>>,
}

impl<C: RaftTypeConfig> Default for WaitingWrites<C> {
    fn default() -> Self {
        Self { first: 0, offers: VecDeque::new() }
    }
}

impl<C: RaftTypeConfig> WaitingWrites<C> {
    pub(crate) fn is_empty(&self) -> bool {
        self.offers.is_empty()
    }

    /// Adds an offer after all others, and returns its number.
    fn push(&mut self, waiting: WaitingSubmission<C>) -> u64 {
        let number = self.first.saturating_add(self.offers.len() as u64);
        self.offers.push_back(Some(waiting));
        number
    }

    /// Removes and returns the first offer.
    fn pop(&mut self) -> Option<WaitingSubmission<C>> {
        let waiting = self.offers.pop_front().flatten();
        self.first = self.first.saturating_add(1);
        self.skip_withdrawn();
        waiting
    }

    /// Withdraws an offer, unless it no longer waits.
    fn withdraw(&mut self, number: u64) -> Option<WaitingSubmission<C>> {
        let at = usize::try_from(number.checked_sub(self.first)?).ok()?;
        let waiting = self.offers.get_mut(at)?.take();
        self.skip_withdrawn();
        waiting
    }

    fn skip_withdrawn(&mut self) {
        while let Some(None) = self.offers.front() {
            self.offers.pop_front();
            self.first = self.first.saturating_add(1);
        }
    }
}

/// An offer that waited, and its result. The caller and the clients are notified outside the lock.
pub(crate) struct AdmittedWrites<C: RaftTypeConfig> {
    waiting: WaitingSubmission<C>,
    entered: Entered<C>,
}

impl<C: RaftTypeConfig> AdmittedWrites<C> {
    pub(crate) fn tell(self) {
        let Self { waiting: WaitingSubmission { offer, caller }, entered } = self;
        let outcome = offer.conclude(entered);
        // The caller may have given up.
        let _ = caller.map(|caller| caller.send(outcome));
    }
}

/// Proposes one write without conditions, if the inbox has capacity. Otherwise returns the call to wait for.
///
/// That call is rare and large. In a box, it leaves the caller's future small.
#[inline]
pub(crate) fn propose_one<C: RaftTypeConfig>(
    engine: &Engine<C>,
    mut write: Write<C>,
) -> Option<BoxFuture<'_, Result<(), Fatal<C>>>> {
    trace(engine, std::slice::from_mut(&mut write));
    let mut slot = engine.inbox.lock();
    let Some(capacity) = slot.capacity.checked_sub(1) else {
        drop(slot);
        let offer = Submission { writes: Writes::<C>::from_buf([write]), option: WriteOption::default() };
        return Some(Box::pin(submit(engine, offer)));
    };
    let is_first = slot.writes.is_empty();
    slot.capacity = capacity;
    slot.writes.push(write);
    drop(slot);
    engine.counting.message(RaftMsgName::ClientWrite);
    if is_first {
        engine.log_work.raise();
    }
    None
}

/// Proposes the writes, or tells their clients why this node does not accept them. Waits for capacity in the log.
///
/// If the call is dropped while it waits, nothing is proposed, unless the writes were just added to the log.
pub(crate) fn propose<C: RaftTypeConfig>(
    engine: &Engine<C>,
    mut offer: Submission<C>,
) -> impl Future<Output = Result<(), Fatal<C>>> {
    trace(engine, &mut offer.writes);
    submit(engine, offer)
}

/// Gives the writes of a call a span within that of the caller. It travels with their responders, because the call may return first.
#[inline]
fn trace<C: RaftTypeConfig>(engine: &Engine<C>, writes: &mut [Write<C>]) {
    let span = tracing::debug_span!("write", id = %engine.id, entries = writes.len());
    if !span.is_disabled() {
        for (_, client) in writes {
            *client = Some(CoreResponder::Traced(Box::new((span.clone(), client.take()))));
        }
    }
}

async fn submit<C: RaftTypeConfig>(engine: &Engine<C>, offer: Submission<C>) -> Result<(), Fatal<C>> {
    if offer.writes.is_empty() {
        return Ok(());
    }
    engine.counting.message(RaftMsgName::ClientWrite);
    let Err(mut offer) = engine.inbox.push(offer) else {
        engine.log_work.raise();
        return Ok(());
    };
    let entered = engine.take(|state| {
        // These came first.
        state.enter_inbox(engine);
        let began = C::now();
        let now = engine.time_of(began);
        if let Some(fatal) = &state.stopped {
            Ok(Err(RaftError::Fatal(fatal.clone())))
        } else if state.waiting_writes.is_empty() && state.can_answer_writes(now) {
            let entered = state.enter(now, &mut offer);
            engine.counting.stepped(began, &state.replica, &[]);
            Ok(entered)
        } else {
            let (caller, outcome) = C::oneshot();
            let offer = Submission { writes: take(&mut offer.writes), option: take(&mut offer.option) };
            Err((state.waiting_writes.push(WaitingSubmission { offer, caller: Some(caller) }), outcome))
        }
    });
    engine.log_work.raise();
    let (number, outcome) = match entered {
        Ok(entered) => return offer.conclude(entered),
        Err(waits) => waits,
    };
    let mut place = SubmissionGuard { engine, number: Some(number) };
    let outcome = outcome.await;
    place.number = None;
    match outcome {
        Ok(outcome) => outcome,
        Err(_) => Err(engine.lost_answer().await),
    }
}

/// Withdraws an offer when its call is dropped.
struct SubmissionGuard<'a, C: RaftTypeConfig> {
    engine: &'a Engine<C>,
    number: Option<u64>,
}

impl<C: RaftTypeConfig> Drop for SubmissionGuard<'_, C> {
    fn drop(&mut self) {
        if let Some(number) = self.number {
            // Returned, so that the payloads are dropped outside the lock.
            self.engine.take(|state| state.waiting_writes.withdraw(number));
        }
    }
}

impl<C: RaftTypeConfig> EngineState<C> {
    /// Whether writes need not wait: there is capacity for them, or this node refuses them anyway. A sole voter refuses
    /// none during its election.
    fn can_answer_writes(&self, now: Time) -> bool {
        !self.is_about_to_lead() && (self.capacity() > 0 || self.replica.refusal(now).is_some())
    }

    /// Whether the next [`Engine::step`] handles waiting writes.
    pub(crate) fn admits_writes(&self, engine: &Engine<C>) -> bool {
        !self.waiting_writes.is_empty() && self.can_answer_writes(engine.now())
    }

    /// Adds writes to the log. If that fails, the offer is unchanged.
    fn enter(&mut self, now: Time, offer: &mut Submission<C>) -> Entered<C> {
        let WriteOption { leader, last_log_id } = &offer.option;
        let leading = self.replica.leading().map(|leader| &leader.first().leader_id);
        if leader.is_some() && leading.is_some() && leader.as_ref() != leading {
            return Err(RaftError::APIError(ClientWriteError::ForwardToLeader(self.forward_to_leader())));
        }
        let actual = self.replica.log().last();
        if last_log_id.is_some() && last_log_id.as_ref() != actual && self.replica.refusal(now).is_none() {
            let (expected, actual) = (last_log_id.clone(), actual.cloned());
            let mismatch = PreconditionFailed::LastLogIdMismatch { expected, actual };
            return Err(RaftError::APIError(ClientWriteError::PreconditionFailed(mismatch)));
        }
        let last = self.propose(now, offer.writes.len())?;
        self.queue(last, offer.writes.drain(..));
        Ok(())
    }

    fn propose(&mut self, now: Time, count: usize) -> Result<LogIdOf<C>, RaftError<C, ClientWriteError<C>>> {
        self.replica.propose(now, count as u64).map_err(|refusal| refused_write(self, &refusal))
    }

    /// Queues proposed writes for the log store. `last` is the id of the last one.
    fn queue(&mut self, last: LogIdOf<C>, writes: impl ExactSizeIterator<Item = Write<C>>) {
        let end = last.index.saturating_add(1);
        let (clients, pending) = self.queues();
        for (index, (payload, client)) in (end.saturating_sub(writes.len() as u64)..end).zip(writes) {
            clients.push(index, client);
            pending.push_back(Pending::Payload(LogId::new(last.leader_id.clone(), index), payload));
        }
    }

    /// Adds the writes of the inbox to the log, for example before a later call has an effect. If this node does not accept them, the next [`Engine::step`] notifies their
    /// clients.
    pub(crate) fn enter_inbox(&mut self, engine: &Engine<C>) {
        let accepts =
            self.stopped.is_none() && self.waiting_writes.is_empty() && self.replica.role_refusal().is_none();
        if !replace(&mut self.inbox_is_open, accepts) && !accepts {
            // The inbox was emptied when it was closed.
            return;
        }
        let mut writes = take(&mut self.entering);
        engine.inbox.take(if accepts { self.capacity() } else { 0 }, &mut writes);
        let count = writes.len();
        if count > 0 {
            let began = C::now();
            match self.propose(engine.time_of(began), count) {
                Ok(last) => self.queue(last, writes.drain(..)),
                Err(_) => {
                    let offer =
                        Submission { writes: take(&mut writes).into(), option: WriteOption::default() };
                    self.waiting_writes.push(WaitingSubmission { offer, caller: None });
                }
            }
            engine.counting.stepped(began, &self.replica, &[]);
            // Keep no memory that only a burst needed.
            writes.shrink_to(count.saturating_mul(4).max(256));
        }
        self.entering = writes;
    }

    /// Handles waiting writes in order, as long as there is capacity.
    pub(crate) fn admit_writes(&mut self, now: Time) -> Vec<AdmittedWrites<C>> {
        let mut admitted = Vec::new();
        while !self.waiting_writes.is_empty()
            && self.can_answer_writes(now)
            && let Some(mut waiting) = self.waiting_writes.pop()
        {
            let entered = self.enter(now, &mut waiting.offer);
            admitted.push(AdmittedWrites { waiting, entered });
        }
        admitted
    }
}
