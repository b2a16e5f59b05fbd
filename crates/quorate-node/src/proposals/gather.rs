//! Lets the single commands of concurrent callers share one batch on the leader.
//!
//! The first caller opens a batch, and spawns a task for it. That task yields once, so the callers that are ready can add their commands.
//! It then proposes all of them in one step. The protocol's thread wakes only that task, which wakes the callers. No timer delays a batch.
//! The first caller cannot do this work itself: if it were not polled any more, it would block the others.
//!
//! A shared batch never waits for the window or for disk space. If it does not fit at once, each caller proposes its command alone. It
//! then has its own place in the queue and its own refusal, and its command stays out of the log if it gives up.

use std::sync::Arc;
use std::time::Duration;

use quorate::AsyncRuntime as _;
use quorate::impls::TokioRuntime;
use quorate::rt::nonpoison::Mutex;
use tokio::runtime::{self, Handle};
use tokio::sync::oneshot;
use tokio::task::yield_now;

use super::append::TINY_BYTES_MAX;
use crate::api::error::OutcomeUnknown;
use crate::cluster::messages::{Proposed, Redirect};
use crate::proposals::Proposals;
use crate::state::application::command::LogCommand;
use crate::state::records::replicated_metadata::SMALL_BYTES_MAX;
use crate::state::records::window::{BatchSize, WindowSlot};

/// Maximum number of commands in a batch.
const COMMANDS_MAX: usize = 64;

type Outcome = Result<Proposed, Redirect>;

/// Commands that wait for the task of their batch.
pub(super) struct SharedBatch {
    terms: BatchTerms,
    /// `None` once the task has taken them.
    callers: Mutex<Option<Vec<Caller>>>,
}

struct Caller {
    command: LogCommand,
    /// Gets `None` if the batch does not fit.
    reply: oneshot::Sender<Option<Outcome>>,
}

/// What holds for a whole batch, so its commands must agree on it.
#[derive(Clone, Copy, PartialEq, Eq)]
struct BatchTerms {
    within: Duration,
    is_tiny: bool,
    needs_stamp: bool,
    /// It runs the task. A runtime that blocks must not delay the callers of another one.
    runtime: runtime::Id,
}

impl Proposals {
    /// As [`propose_here`](Self::propose_here), together with other callers if there are any.
    pub(super) async fn propose_together(
        self: &Arc<Self>,
        command: &LogCommand,
        within: Duration,
    ) -> Outcome {
        let (in_flight, _) = self.in_flight.usage();
        if in_flight > 1 && command.payload.len() <= SMALL_BYTES_MAX && !command.is_urgent() {
            match self.join_batch(command, within).await {
                Ok(Some(outcome)) => return outcome,
                Ok(None) => {}
                // The task has ended with its runtime. The caller looks its result up, as after a change of the leader.
                Err(_) => return Ok(Err(OutcomeUnknown::LeaderChanged.into())),
            }
        }
        Box::pin(self.propose_here(command.clone(), None, within)).await
    }

    /// Adds a command to the newest batch if that takes it, or else to a new one.
    fn join_batch(
        self: &Arc<Self>,
        command: &LogCommand,
        within: Duration,
    ) -> oneshot::Receiver<Option<Outcome>> {
        let terms = BatchTerms {
            within,
            is_tiny: command.payload.len() <= TINY_BYTES_MAX,
            needs_stamp: command.stamp().is_some(),
            runtime: Handle::current().id(),
        };
        let (reply, outcome) = oneshot::channel();
        let caller = Caller { command: command.clone(), reply };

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

    /// The task of a batch. A reply fails only if its caller has given up.
    async fn propose_batch(self: Arc<Self>, batch: Arc<SharedBatch>) {
        yield_now().await;
        let mut callers = batch.callers.lock().take().unwrap_or_default();
        callers.retain(|caller| !caller.reply.is_closed());

        let Some(slot) = self.enter_at_once(&callers, batch.terms) else {
            for caller in callers {
                let _ = caller.reply.send(None);
            }
            return;
        };

        let (commands, replies): (Vec<_>, Vec<_>) =
            callers.into_iter().map(|caller| (Ok(caller.command), caller.reply)).unzip();
        let outcomes = self.propose_many_here(commands, None, Some(slot), batch.terms.within).await;
        let outcomes = outcomes.unwrap_or_else(|redirect| vec![Err(redirect); replies.len()]);
        for (reply, outcome) in replies.into_iter().zip(outcomes) {
            let _ = reply.send(Some(outcome));
        }
    }

    /// Enters the window that each of the commands would enter alone, if it and the disk have room for all of them.
    fn enter_at_once(&self, callers: &[Caller], terms: BatchTerms) -> Option<WindowSlot> {
        let bytes = callers.iter().map(|caller| caller.command.payload.len()).sum();
        let (_, proposed_bytes) = self.proposed.usage();
        if callers.is_empty() || !self.space.has_room((proposed_bytes + bytes) as u64) {
            return None;
        }

        let window = if terms.is_tiny { &self.tiny_window } else { &self.small_window };
        window.try_enter_whole(BatchSize { commands: callers.len(), bytes }, terms.within)
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use futures_util::future::{BoxFuture, join, join_all};
    use tokio::time::timeout;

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

    #[test]
    fn the_callers_of_a_batch_that_does_not_fit_wait_and_leave_one_by_one() {
        run(async |_| {
            let [leader] = TestGroup::voters().await;
            let full = leader.proposals.tiny_window.add(64 << 20);
            let [mut first, gone, mut last] = [1, 2, 4].map(|number| begin(&leader, number));
            let waits = timeout(Duration::from_secs(1), join(&mut first, &mut last)).await;
            assert!(waits.is_err());

            drop((gone, full));
            let (_, last) = join(first, last).await;
            assert_eq!(*last.unwrap().bytes, [1 + 4]);
        });
    }
}
