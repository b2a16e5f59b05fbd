//! Lets the single commands of concurrent callers share one batch on the leader.
//!
//! The first caller opens a batch, and spawns a task for it. That task yields once, so the callers that are ready can add their commands.
//! It then proposes all of them in one step. The protocol's thread wakes only that task, which wakes the callers. No timer delays a batch.
//! The first caller cannot do this work itself: if it were not polled any more, it would block the others.
//!
//! A command goes alone if it is large or urgent, or while other commands wait for the window. It then has its own place in that queue,
//! and leaves the queue when its caller gives up.

use std::mem::take;
use std::sync::Arc;
use std::time::Duration;

use quorate::AsyncRuntime as _;
use quorate::impls::TokioRuntime;
use quorate::rt::nonpoison::Mutex;
use tokio::sync::oneshot;
use tokio::task::yield_now;
use tokio::time::timeout;

use crate::api::error::OutcomeUnknown;
use crate::cluster::messages::{Proposed, Redirect};
use crate::proposals::Proposals;
use crate::state::application::command::LogCommand;
use crate::state::records::replicated_metadata::SMALL_BYTES_MAX;

/// Maximum number of commands in a batch. The window may exceed its limit by that many.
const COMMANDS_MAX: usize = 64;

type Outcome = Result<Proposed, Redirect>;

/// Commands that wait for the task of their batch.
pub(super) struct SharedBatch {
    terms: BatchTerms,
    /// `None` once the task has taken them.
    callers: Mutex<Option<Vec<(LogCommand, oneshot::Sender<Outcome>)>>>,
}

/// What the leader decides for a whole batch, so its commands must agree on it.
#[derive(Clone, Copy, PartialEq, Eq)]
struct BatchTerms {
    within: Duration,
    needs_stamp: bool,
}

impl Proposals {
    /// As [`propose_here`](Self::propose_here), together with other callers if there are any.
    pub(super) async fn propose_together(
        self: &Arc<Self>,
        command: &LogCommand,
        within: Duration,
    ) -> Outcome {
        if !self.may_share(command) {
            return Box::pin(self.propose_here(command.clone(), None, within)).await;
        }

        let unknown = match timeout(within, self.join_batch(command, within)).await {
            Ok(Ok(outcome)) => return outcome,
            // The runtime of the task has ended. The caller looks its result up, as after a change of the leader.
            Ok(Err(_)) => OutcomeUnknown::LeaderChanged,
            Err(_) => OutcomeUnknown::Timeout { waited: within },
        };
        Ok(Err(unknown.into()))
    }

    fn may_share(&self, command: &LogCommand) -> bool {
        let (in_flight, _) = self.in_flight.usage();
        let windows = [&self.window, &self.small_window, &self.tiny_window];
        in_flight > 1
            && command.payload.len() <= SMALL_BYTES_MAX
            && !command.is_urgent()
            && !windows.iter().any(|window| window.has_queue())
    }

    /// Adds a command to the newest batch if that takes it, or else to a new one.
    fn join_batch(self: &Arc<Self>, command: &LogCommand, within: Duration) -> oneshot::Receiver<Outcome> {
        let terms = BatchTerms { within, needs_stamp: command.stamp().is_some() };
        let (reply, outcome) = oneshot::channel();
        let caller = (command.clone(), reply);

        let mut newest = self.newest_batch.lock();
        if let Some(batch) = newest.upgrade()
            && batch.terms == terms
            && let Some(callers) = batch.callers.lock().as_mut()
            && callers.len() < COMMANDS_MAX
        {
            callers.push(caller);
            return outcome;
        }

        let batch = Arc::new(SharedBatch { terms, callers: Mutex::new(Some(vec![caller])) });
        *newest = Arc::downgrade(&batch);
        drop(newest);
        TokioRuntime::spawn(self.clone().propose_batch(batch));
        outcome
    }

    async fn propose_batch(self: Arc<Self>, batch: Arc<SharedBatch>) {
        yield_now().await;
        let callers = take(&mut *batch.callers.lock()).into_iter().flatten();
        let waiting = callers.filter(|(_, reply)| !reply.is_closed());
        let (commands, replies): (Vec<_>, Vec<_>) =
            waiting.map(|(command, reply)| (Ok(command), reply)).unzip();

        let outcomes = self.propose_many_here(commands, None, batch.terms.within).await;
        let outcomes = outcomes.unwrap_or_else(|redirect| vec![Err(redirect); replies.len()]);
        for (reply, outcome) in replies.into_iter().zip(outcomes) {
            // Ignore callers that gave up.
            let _ = reply.send(outcome);
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use futures_util::future::{BoxFuture, join_all};

    use super::*;
    use crate::test_group::{LONG, TestGroup, run};

    /// Begins to add a number to the sum, up to the first wait.
    fn begin(leader: &TestGroup, number: u64) -> BoxFuture<'_, Proposed> {
        let mut proposing =
            leader.proposals.propose(LogCommand::of::<u64>(&number, false).unwrap(), None, LONG).boxed();
        assert!((&mut proposing).now_or_never().is_none());
        proposing
    }

    fn gathered(leader: &TestGroup) -> usize {
        let batch = leader.proposals.newest_batch.lock().upgrade().unwrap();
        batch.callers.lock().as_ref().unwrap().len()
    }

    #[test]
    fn concurrent_callers_share_a_batch_and_get_their_own_responses() {
        run(async |_| {
            let [leader] = TestGroup::voters().await;
            let callers = Vec::from_iter((0..10).map(|_| begin(&leader, 1)));
            assert_eq!(gathered(&leader), 9, "the first one had no company");

            let sums = join_all(callers).await.into_iter().map(|result| result.unwrap().bytes.to_vec());
            assert_eq!(Vec::from_iter(sums), Vec::from_iter((1..=10).map(|sum| vec![sum])));
        });
    }

    #[test]
    fn a_caller_that_is_gone_proposes_nothing_and_one_that_is_not_polled_blocks_no_other() {
        run(async |_| {
            let [leader] = TestGroup::voters().await;
            let [_alone, _not_polled, gone, last] = [1, 2, 4, 8].map(|number| begin(&leader, number));
            assert_eq!(gathered(&leader), 3);
            drop(gone);
            assert_eq!(*last.await.unwrap().bytes, [1 + 2 + 8]);
        });
    }
}
