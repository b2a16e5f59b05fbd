//! Admission control: limits the number and the bytes of proposals in flight, and rejects further ones as overloaded.
//!
//! [`Proposals`](crate::proposals::Proposals) counts those of local callers, and separately those in a leader's log. For the latter it
//! also tracks the request ids, so that a retry can wait for the first copy.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use quorate::RaftTypeConfig;
use quorate::rt::nonpoison::Mutex;
use quorate::sessions::RequestId;
use quorate::type_config::TypeConfigExt as _;
use tokio::sync::{Notify, oneshot};
use tracing::{Span, debug_span};

use crate::api::error::ProposeError;
use crate::state::application::command::LogCommand;
use crate::state::records::raft_types::NodeConfig;
use crate::state::records::window::WindowSlot;

/// Suggested pause for rejected callers: the time in which a healthy cluster finishes a batch.
pub(crate) const RETRY_AFTER: Duration = Duration::from_millis(50);

/// Urgent proposals (`LogCommand::is_urgent`) may exceed the limits by `1 / RESERVE_PARTS`.
const RESERVE_PARTS: usize = 16;

/// A command that passed its checks, or why it was rejected.
pub(crate) type Checked = Result<LogCommand, ProposeError>;

/// Counts proposals from their admission to the answer of their batch.
#[derive(Debug)]
pub(crate) struct ProposalsInFlight {
    admitted: Mutex<AdmittedProposals>,
    proposals_max: usize,
    bytes_max: usize,
    /// Notified when requests have ended.
    ended: Notify,
}

#[derive(Debug, Default)]
struct AdmittedProposals {
    count: usize,
    bytes: usize,
    requests: BTreeSet<RequestId>,
}

impl ProposalsInFlight {
    pub(crate) fn new(proposals_max: usize, bytes_max: usize) -> Arc<Self> {
        Arc::new(Self { admitted: Mutex::default(), proposals_max, bytes_max, ended: Notify::new() })
    }

    /// Admits commands until the result is dropped, and rejects those that exceed a limit.
    pub(crate) fn admit(self: &Arc<Self>, commands: &mut [Checked]) -> BatchPermit {
        let mut permit = BatchPermit { in_flight: self.clone(), count: 0, bytes: 0, requests: Vec::new() };
        let mut all = self.admitted.lock();
        for checked in commands {
            let Ok(command) = checked else { continue };
            let (bytes, is_urgent) = (command.payload.len(), command.is_urgent());
            let limit = |max: usize| if is_urgent { max.saturating_add(max / RESERVE_PARTS) } else { max };
            if all.count >= limit(self.proposals_max)
                || all.bytes.saturating_add(bytes) > limit(self.bytes_max)
            {
                *checked = Err(ProposeError::Overloaded { retry_after: RETRY_AFTER });
                continue;
            }
            (all.count, all.bytes) = (all.count + 1, all.bytes + bytes);
            (permit.count, permit.bytes) = (permit.count + 1, permit.bytes + bytes);
            // If the request is in flight already, it ends with its first copy.
            permit
                .requests
                .extend(command.request.map(|request| request.id).filter(|id| all.requests.insert(*id)));
        }
        permit
    }

    /// Whether a request is in flight.
    pub(crate) fn contains(&self, request: &RequestId) -> bool {
        self.admitted.lock().requests.contains(request)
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
        let all = self.admitted.lock();
        (all.count, all.bytes)
    }
}

/// The share of a batch of proposals in the limits. It is released when dropped.
#[derive(Debug)]
pub(crate) struct BatchPermit {
    in_flight: Arc<ProposalsInFlight>,
    count: usize,
    bytes: usize,
    requests: Vec<RequestId>,
}

impl Drop for BatchPermit {
    fn drop(&mut self) {
        let mut all = self.in_flight.admitted.lock();
        (all.count, all.bytes) = (all.count - self.count, all.bytes - self.bytes);
        self.requests.iter().for_each(|request| _ = all.requests.remove(request));
        drop(all);
        if !self.requests.is_empty() {
            self.in_flight.ended.notify_waiters();
        }
    }
}

/// A batch in the leader's log. Its responders share it, so it ends with the last of them, and wakes its caller once.
///
/// The log holds the commands until they are applied, whether the caller waits or not. So the permit cannot belong to the
/// caller: callers that give up and try again would fill the memory of a leader whose disk hangs.
pub(crate) struct LoggedBatch<T> {
    results: Arc<Mutex<Vec<Option<T>>>>,
    _permit: BatchPermit,
    _slot: Option<WindowSlot>,
    /// Dropped last, because the caller may propose again at once.
    _end: oneshot::Sender<()>,
}

/// The caller's end of a [`LoggedBatch`].
pub(crate) struct BatchResults<T> {
    results: Arc<Mutex<Vec<Option<T>>>>,
    ended: oneshot::Receiver<()>,
}

/// Stores the result of one proposal in its batch.
pub struct ProposalResponder<T> {
    batch: Arc<LoggedBatch<T>>,
    position: usize,
    _span: Option<Span>,
}

impl<T> LoggedBatch<T> {
    pub(crate) fn new(
        len: usize,
        permit: BatchPermit,
        slot: Option<WindowSlot>,
    ) -> (Arc<Self>, BatchResults<T>) {
        let (results, (end, ended)) =
            (Arc::new(Mutex::new((0..len).map(|_| None).collect())), oneshot::channel());
        let batch = Self { results: Arc::clone(&results), _permit: permit, _slot: slot, _end: end };
        (Arc::new(batch), BatchResults { results, ended })
    }

    pub(crate) fn responder(self: &Arc<Self>, position: usize, command: &LogCommand) -> ProposalResponder<T> {
        let span =
            command.request.map(|request| debug_span!(parent: None, "replicate", request = %request.id));
        ProposalResponder { batch: self.clone(), position, _span: span }
    }
}

impl<T> BatchResults<T> {
    /// Returns the results that have arrived in time, and whether the batch has ended.
    pub(crate) async fn wait(self, within: Duration) -> (Vec<Option<T>>, bool) {
        let has_ended = NodeConfig::timeout(within, self.ended).await.is_ok();
        (std::mem::take(&mut self.results.lock()), has_ended)
    }
}

impl<C: RaftTypeConfig, T: Send + 'static> quorate::raft::responder::Responder<C, T>
    for ProposalResponder<T>
{
    fn on_complete(self, result: T) {
        // A caller that has given up has taken the list.
        if let Some(stored) = self.batch.results.lock().get_mut(self.position) {
            *stored = Some(result);
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use quorate::raft::responder::Responder;

    use super::*;
    use crate::state::application::command::CallerRequest;

    fn command(bytes: usize) -> LogCommand {
        LogCommand::new(vec![0; bytes].into())
    }

    #[test]
    fn commands_beyond_a_limit_are_refused_and_leave_no_trace() {
        let in_flight = ProposalsInFlight::new(3, 100);
        let _first = in_flight.admit(&mut [Ok(command(10))]);
        let mut commands = [10, 81, 80, 0].map(command).map(Ok);
        let batch = in_flight.admit(&mut commands);
        let refused = || Err(ProposeError::Overloaded { retry_after: RETRY_AFTER });
        assert_eq!(commands, [Ok(command(10)), refused(), Ok(command(80)), refused()]);
        assert_eq!(in_flight.usage(), (3, 100));
        drop(batch);
        assert_eq!(in_flight.usage(), (1, 10));
    }

    #[test]
    fn a_request_is_in_flight_until_its_first_proposal_ends() {
        let in_flight = ProposalsInFlight::new(9, 9);
        let id = RequestId { client: 1, session: 0, number: 1, after: 0 };
        let admit =
            || in_flight.admit(&mut [Ok(command(1).with_request(CallerRequest { id, leader: None }))]);
        let (first, second) = (admit(), admit());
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
        let permits =
            [command(1), command(1).with_empty_stamp()].map(|it| in_flight.admit(&mut vec![Ok(it); 40]));
        assert_eq!(permits.map(|permit| permit.count), [32, 2]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_batch_that_times_out_returns_its_results_so_far_and_keeps_its_permit() {
        let in_flight = ProposalsInFlight::new(9, 9);
        let (batch, results) = LoggedBatch::new(2, in_flight.admit(&mut [1, 1].map(command).map(Ok)), None);
        let [first, second] = [0, 1].map(move |position| batch.responder(position, &command(1)));
        Responder::<NodeConfig, _>::on_complete(first, 7);
        assert_eq!(results.wait(RETRY_AFTER).await, (vec![Some(7), None], false));
        assert_eq!(in_flight.usage(), (2, 2));
        Responder::<NodeConfig, _>::on_complete(second, 8);
        assert_eq!(in_flight.usage(), (0, 0));
    }
}
