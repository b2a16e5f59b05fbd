//! Waits for conditions on a node's metrics.

use std::collections::BTreeSet;
use std::marker::PhantomData;
use std::time::Duration;

use tokio::sync::watch;

use crate::metrics::{Metric, WaitError};
use crate::{AsyncRuntime, LogId, Node, NodeId, OptionalSend, RaftMetrics, ServerState, Vote};

type Waited<NID, N> = Result<RaftMetrics<NID, N>, WaitError>;

/// Waits for conditions on the metrics. Each method returns the metrics that meet its condition; `msg` is for the error.
pub struct Wait<NID: NodeId, N: Node, A: AsyncRuntime> {
    /// Maximum time of each wait.
    pub timeout: Duration,
    /// The metrics.
    pub rx: watch::Receiver<RaftMetrics<NID, N>>,
    runtime: PhantomData<A>,
}

impl<NID: NodeId, N: Node, A: AsyncRuntime> Wait<NID, N, A> {
    pub(crate) fn new(timeout: Duration, rx: watch::Receiver<RaftMetrics<NID, N>>) -> Self {
        Self { timeout, rx, runtime: PhantomData }
    }

    /// Waits until `func` returns true.
    pub async fn metrics<T>(&self, func: T, msg: impl ToString) -> Waited<NID, N>
    where
        T: Fn(&RaftMetrics<NID, N>) -> bool + OptionalSend,
    {
        let (msg, mut rx) = (msg.to_string(), self.rx.clone());
        let met = async move {
            loop {
                // A copy, because `func` may call the node, which publishes.
                let metrics = rx.borrow_and_update().clone();
                if func(&metrics) {
                    return Ok(metrics);
                }
                rx.changed().await.map_err(|_| WaitError::ShuttingDown)?;
            }
        };
        let late = |_| Err(WaitError::Timeout(self.timeout, format!("{msg} latest: {}", *self.rx.borrow())));
        A::timeout(self.timeout, met).await.unwrap_or_else(late)
    }

    /// Waits until a metric is at least `metric`.
    pub async fn ge(&self, metric: Metric<NID>, msg: impl ToString) -> Waited<NID, N> {
        self.metrics(|metrics| *metrics >= metric, format!("{} .ge({metric:?})", msg.to_string())).await
    }

    /// Waits until a metric equals `metric`.
    pub async fn eq(&self, metric: Metric<NID>, msg: impl ToString) -> Waited<NID, N> {
        self.metrics(|metrics| *metrics == metric, format!("{} .eq({metric:?})", msg.to_string())).await
    }

    /// Waits for this vote.
    pub async fn vote(&self, want: Vote<NID>, msg: impl ToString) -> Waited<NID, N> {
        self.eq(Metric::Vote(want), msg).await
    }

    /// Waits until `leader_id` leads.
    pub async fn current_leader(&self, leader_id: NID, msg: impl ToString) -> Waited<NID, N> {
        self.metrics(|metrics| metrics.current_leader.as_ref() == Some(&leader_id), msg).await
    }

    /// Waits for this role.
    pub async fn state(&self, want_state: ServerState, msg: impl ToString) -> Waited<NID, N> {
        self.metrics(|metrics| metrics.state == want_state, msg).await
    }

    /// Waits until exactly these nodes vote.
    pub async fn voter_ids(
        &self,
        voter_ids: impl IntoIterator<Item = NID>,
        msg: impl ToString,
    ) -> Waited<NID, N> {
        let want: BTreeSet<NID> = voter_ids.into_iter().collect();
        self.metrics(|metrics| metrics.membership_config.voter_ids().eq(want.iter().cloned()), msg).await
    }

    /// Waits until the last entry is at `index`.
    pub async fn log_index(&self, index: Option<u64>, msg: impl ToString) -> Waited<NID, N> {
        self.eq(Metric::LastLogIndex(index), msg).await
    }

    /// Waits until the last entry is at `index` or later.
    pub async fn log_index_at_least(&self, index: Option<u64>, msg: impl ToString) -> Waited<NID, N> {
        self.ge(Metric::LastLogIndex(index), msg).await
    }

    /// Waits until the last applied entry is at `index`.
    pub async fn applied_index(&self, index: Option<u64>, msg: impl ToString) -> Waited<NID, N> {
        self.eq(Metric::AppliedIndex(index), msg).await
    }

    /// Waits until the last applied entry is at `index` or later.
    pub async fn applied_index_at_least(&self, index: Option<u64>, msg: impl ToString) -> Waited<NID, N> {
        self.ge(Metric::AppliedIndex(index), msg).await
    }

    /// Waits until the current snapshot ends with this entry.
    pub async fn snapshot(&self, snapshot_last_log_id: LogId<NID>, msg: impl ToString) -> Waited<NID, N> {
        self.eq(Metric::Snapshot(Some(snapshot_last_log_id)), msg).await
    }

    /// Waits until `want` is the last purged entry.
    pub async fn purged(&self, want: Option<LogId<NID>>, msg: impl ToString) -> Waited<NID, N> {
        self.eq(Metric::Purged(want), msg).await
    }

    /// Waits until the last entry and the last applied one are at this index.
    #[deprecated(note = "use `log_index` and `applied_index`")]
    pub async fn log(&self, want_log_index: Option<u64>, msg: impl ToString) -> Waited<NID, N> {
        let msg = msg.to_string();
        self.log_index(want_log_index, &msg).await?;
        self.applied_index(want_log_index, msg).await
    }

    /// Waits until the last applied entry is at this index or later.
    #[deprecated(note = "use `applied_index_at_least`")]
    pub async fn log_at_least(&self, want_log: Option<u64>, msg: impl ToString) -> Waited<NID, N> {
        self.applied_index_at_least(want_log, msg).await
    }

    /// Waits until exactly these nodes vote.
    #[deprecated(note = "use `voter_ids`")]
    pub async fn members(&self, want_members: BTreeSet<NID>, msg: impl ToString) -> Waited<NID, N> {
        self.voter_ids(want_members, msg).await
    }
}
