//! Linearizable reads: concurrent readers share one request to the leader.

use std::time::Duration;

use quorate::raft::linearizable_read::{Linearizer, ReadLogId};
use tokio::time::{Instant, timeout};

use crate::forward::call::{Attempts, answer};
use crate::inner::Inner;
use crate::peers::messages::Request;
use crate::state::raft_types::LogId;
use crate::types::error::{NotAccepted, ReadError, Unanswered};

/// Extra time that a reader waits for its round, because the error of the round says more than a timeout.
const GRACE: Duration = Duration::from_millis(50);

impl Inner {
    /// Waits until every command acknowledged before this call is applied here.
    pub(crate) async fn wait_linearizable(&self, within: Duration) -> Result<(), ReadError> {
        if self.is_log_only() {
            return Err(ReadError::LogOnly);
        }
        let begun = Instant::now();
        let result = self.catch_up(within).await;
        self.meters.reads.record(begun.elapsed(), &result);
        result
    }

    /// The same on any node, without counting it as a read.
    pub(crate) async fn catch_up(&self, within: Duration) -> Result<(), ReadError> {
        let deadline = Instant::now() + within.min(Duration::from_secs(86_400));
        let remaining = || deadline.saturating_duration_since(Instant::now());
        let wanted = loop {
            match timeout(remaining() + GRACE, self.read_index(remaining())).await {
                Ok(Ok(wanted)) => break wanted,
                // Another reader of the round may have sent the request with a shorter timeout.
                Ok(Err(Unanswered::NotAccepted(
                    NotAccepted::NoLeader { .. } | NotAccepted::LeaderUnreachable { .. },
                ))) if remaining() > Duration::ZERO => {}
                Ok(Err(unanswered)) => return Err(unanswered.into()),
                Err(_) => return Err(NotAccepted::NoLeader { waited: within }.into()),
            }
        };
        let applied = async {
            if self.shared.applied() < Some(wanted.index) {
                // A follower applies new entries at once only if the library knows of a read that waits for them.
                let read = Linearizer::new(self.options.id, ReadLogId::from_log_id(wanted), None);
                let _ = read.await_ready(&self.raft).await;
            }
            self.shared.wait_applied(&wanted).await;
        };
        tokio::select! {
            biased;
            () = applied => Ok(()),
            reason = self.stopping() => Err(ReadError::Stopped(reason)),
            () = tokio::time::sleep(remaining()) => {
                Err(ReadError::Lagging { wanted: wanted.index, applied: self.shared.applied(), waited: within })
            }
        }
    }

    /// The entry that must be applied before a read that begins now.
    pub(crate) async fn read_index(&self, within: Duration) -> Result<LogId, Unanswered> {
        let round = self.reads.join();
        // If the reader that sends the request is dropped, another reader of the round sends it again.
        let asked = round.get_or_init(|| async {
            let _turn = self.reads.asking.lock().await;
            self.reads.close(&round);
            let mut attempts = Attempts::new(within);
            // The leader needs no other node to find itself.
            if self.raft.is_leader()
                && let Ok(entry) = self.read_index_here(within).await
            {
                return Ok(entry);
            }
            self.ask_leader(&mut attempts, Request::ReadIndex).await.and_then(answer)
        });
        asked.await.clone()
    }
}
