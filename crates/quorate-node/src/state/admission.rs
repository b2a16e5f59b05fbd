//! Admission control: limits the number and the bytes of proposals in flight, and rejects further ones as overloaded.
//!
//! [`Proposals`](crate::proposals::Proposals) counts those of local callers, and separately those in a leader's log. For the latter it
//! also tracks the request ids, so that a retry can wait for the first copy.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use quorate::RaftTypeConfig;
use quorate::rt::nonpoison::Mutex;
use quorate::sessions::RequestId;
use tokio::sync::{Notify, oneshot};
use tracing::Span;

use crate::api::error::ProposeError;
use crate::state::command::LogCommand;
use crate::state::window::WindowSlot;

/// Suggested pause for rejected callers: the time in which a healthy cluster finishes a batch.
pub(crate) const RETRY_AFTER: Duration = Duration::from_millis(50);

/// Urgent proposals (`LogCommand::is_urgent`) may exceed the limits by `1 / RESERVE_PARTS`.
const RESERVE_PARTS: usize = 16;

/// Counts proposals from their admission to their answer.
#[derive(Debug)]
pub(crate) struct ProposalsInFlight {
    proposals: AtomicUsize,
    bytes: AtomicUsize,
    proposals_max: usize,
    bytes_max: usize,
    requests: Mutex<BTreeSet<RequestId>>,
    /// Notified when a request has ended.
    ended: Notify,
}

impl ProposalsInFlight {
    pub(crate) fn new(proposals_max: usize, bytes_max: usize) -> Arc<Self> {
        Arc::new(Self {
            proposals: AtomicUsize::new(0),
            bytes: AtomicUsize::new(0),
            proposals_max,
            bytes_max,
            requests: Mutex::default(),
            ended: Notify::new(),
        })
    }

    /// Admits a proposal until the result is dropped, or rejects it.
    pub(crate) fn admit(self: &Arc<Self>, command: &LogCommand) -> Result<ProposalPermit, ProposeError> {
        self.admit_bytes(command.payload.len(), command.is_urgent())
    }

    fn admit_bytes(self: &Arc<Self>, bytes: usize, is_urgent: bool) -> Result<ProposalPermit, ProposeError> {
        let limit = |max: usize| if is_urgent { max.saturating_add(max / RESERVE_PARTS) } else { max };
        // Count first, then check: if two proposals race for the last permit, both may be rejected, but never
        // both admitted.
        let admitted =
            ProposalPermit { in_flight: self.clone(), bytes, request: None, span: Span::none(), slot: None };
        let proposals = self.proposals.fetch_add(1, Ordering::Relaxed);
        let bytes_before = self.bytes.fetch_add(bytes, Ordering::Relaxed);
        if proposals >= limit(self.proposals_max)
            || bytes_before.saturating_add(bytes) > limit(self.bytes_max)
        {
            return Err(ProposeError::Overloaded { retry_after: RETRY_AFTER });
        }
        Ok(admitted)
    }

    /// Whether a request is in flight.
    pub(crate) fn contains(&self, request: &RequestId) -> bool {
        self.requests.lock().contains(request)
    }

    /// Waits until a request is not in flight.
    pub(crate) async fn end_of(&self, request: &RequestId) {
        loop {
            let ended = self.ended.notified();
            if !self.contains(request) {
                return;
            }
            ended.await;
        }
    }

    /// The maximum number of proposals, and of their bytes.
    pub(crate) fn limits(&self) -> (usize, usize) {
        (self.proposals_max, self.bytes_max)
    }

    /// The proposals in flight, and their bytes.
    pub(crate) fn usage(&self) -> (usize, usize) {
        (self.proposals.load(Ordering::Relaxed), self.bytes.load(Ordering::Relaxed))
    }
}

/// The share of one proposal in the limits. It is released when dropped.
#[derive(Debug)]
pub(crate) struct ProposalPermit {
    in_flight: Arc<ProposalsInFlight>,
    bytes: usize,
    request: Option<RequestId>,
    span: Span,
    slot: Option<WindowSlot>,
}

impl ProposalPermit {
    /// Sets the request of the proposal, unless it is in flight already.
    pub(crate) fn for_request(mut self, request: RequestId) -> Self {
        if self.in_flight.requests.lock().insert(request) {
            self.request = Some(request);
        }
        self
    }

    /// Keeps this slot in the leader's window until the proposal ends.
    pub(crate) fn hold(&mut self, slot: Option<WindowSlot>) {
        self.slot = slot;
    }

    /// Ends this span together with the proposal.
    pub(crate) fn traced(mut self, span: Span) -> Self {
        self.span = span;
        self
    }
}

impl Drop for ProposalPermit {
    fn drop(&mut self) {
        self.in_flight.proposals.fetch_sub(1, Ordering::Relaxed);
        self.in_flight.bytes.fetch_sub(self.bytes, Ordering::Relaxed);
        if let Some(request) = &self.request {
            self.in_flight.requests.lock().remove(request);
            self.in_flight.ended.notify_waiters();
        }
    }
}

/// Sends the result of a proposal to its caller, and keeps the permit of the proposal until then.
///
/// The log holds the command until it is applied, whether its caller waits or not. So the permit cannot belong to the
/// caller: callers that give up and try again would fill the memory of a leader whose disk hangs.
pub struct ProposalResponder<T> {
    answer: oneshot::Sender<T>,
    admitted: ProposalPermit,
}

impl<T> ProposalResponder<T> {
    pub(crate) fn new(admitted: ProposalPermit) -> (Self, oneshot::Receiver<T>) {
        let (answer, answered) = oneshot::channel();
        (Self { answer, admitted }, answered)
    }

    /// Ends the proposal.
    pub(crate) fn end(self, result: T) {
        // Release the permit first, because the caller may propose again at once.
        drop(self.admitted);
        // Ignore callers that gave up.
        let _ = self.answer.send(result);
    }
}

impl<C: RaftTypeConfig, T: Send + 'static> quorate::raft::responder::Responder<C, T>
    for ProposalResponder<T>
{
    fn on_complete(self, result: T) {
        self.end(result);
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[test]
    fn one_too_many_is_refused_and_leaves_no_trace() {
        let in_flight = ProposalsInFlight::new(2, 100);
        let first = in_flight.admit_bytes(10, false).unwrap();
        let _second = in_flight.admit_bytes(10, false).unwrap();
        let refused = in_flight.admit_bytes(10, false).unwrap_err();
        assert_eq!(refused, ProposeError::Overloaded { retry_after: RETRY_AFTER });
        assert_eq!(in_flight.usage(), (2, 20));
        drop(first);
        assert_eq!(in_flight.usage(), (1, 10));
        assert!(in_flight.admit_bytes(10, false).is_ok());
    }

    #[test]
    fn a_request_is_in_flight_until_its_first_proposal_ends() {
        let in_flight = ProposalsInFlight::new(9, 9);
        let id = RequestId { client: 1, session: 0, number: 1, after: 0 };
        let (first, second) = (
            in_flight.admit_bytes(1, false).unwrap().for_request(id),
            in_flight.admit_bytes(1, false).unwrap().for_request(id),
        );
        drop(second);
        assert!(in_flight.contains(&id) && in_flight.end_of(&id).now_or_never().is_none());
        let mut waits = Box::pin(in_flight.end_of(&id));
        assert!(waits.as_mut().now_or_never().is_none());
        drop(first);
        assert!(waits.now_or_never().is_some());
    }

    #[test]
    fn urgent_proposals_have_a_reserve() {
        let in_flight = ProposalsInFlight::new(32, 100);
        let admitted = [false, true].map(|is_urgent| {
            std::iter::from_fn(|| in_flight.admit_bytes(1, is_urgent).ok()).collect::<Vec<_>>()
        });
        assert_eq!(admitted.each_ref().map(Vec::len), [32, 2]);
    }

    #[test]
    fn bytes_are_limited_too() {
        let in_flight = ProposalsInFlight::new(10, 100);
        let _most = in_flight.admit_bytes(100, false).unwrap();
        assert!(in_flight.admit_bytes(1, false).is_err());
        assert!(in_flight.admit_bytes(usize::MAX, false).is_err());
    }
}
