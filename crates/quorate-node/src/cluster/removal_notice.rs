//! The notice that the leader is about to remove this node, so that its clients can move to other members first.
//!
//! The members refuse a removed node, so it can serve no request after its removal. The leader therefore asks the node before it writes
//! the change, and asks again until the node agrees. A node without clients agrees at once.
//!
//! Nothing withdraws a notice, because the leader or the caller of the removal may have failed. It expires unless the leader repeats it.

use std::sync::Arc;
use std::time::Duration;

use quorate::rt::nonpoison::Mutex;
use quorate::watch;
use tokio::time::{Instant, sleep_until};

use crate::api::builder::Timeouts;

/// Maximum time for which clients delay a removal. By default, HAProxy takes up to six seconds to find that a server is not ready.
const DELAY_MAX: Duration = Duration::from_secs(8);

/// Maximum fraction of the request timeout that this delay takes. Otherwise a client that never leaves would make each removal time out.
const REQUEST_TIMEOUT_SHARE: f64 = 0.8;

/// Time after which a notice expires, with the default timeouts. It outlasts an election.
const EXPIRY: Duration = Duration::from_secs(3);

type ClientCheck = Arc<dyn Fn() -> bool + Send + Sync>;

/// Whether this node is about to be removed.
#[derive(Default)]
pub(crate) struct RemovalNotice {
    /// Each says whether a server of the application has clients.
    client_checks: Mutex<Vec<ClientCheck>>,
    /// While there is a notice: the time from which this node agrees to its removal, even if it has clients.
    deadline: watch::Sender<Option<Instant>>,
    expires_at: Mutex<Option<Instant>>,
}

impl RemovalNotice {
    pub(crate) fn add_client_check(&self, has_clients: ClientCheck) {
        self.client_checks.lock().push(has_clients);
    }

    /// Takes or renews the leader's notice. Returns whether this node agrees to be removed now.
    ///
    /// If others leave too, a node without clients also keeps the notice. Otherwise their clients would move to this node, and its own delay
    /// would only begin then.
    pub(crate) fn receive(&self, others_leave: bool, timeouts: &Timeouts) -> bool {
        let client_checks = self.client_checks.lock().clone();
        let has_clients = client_checks.iter().any(|has_clients| has_clients());
        let now = Instant::now();

        let mut expires_at = self.expires_at.lock();
        if expires_at.is_none() {
            if !has_clients && !others_leave {
                return true;
            }
            tracing::info!("this node is about to be removed; it serves until its clients have left");
            let delay = DELAY_MAX.min(timeouts.request.mul_f64(REQUEST_TIMEOUT_SHARE));
            self.deadline.send_replace(Some(now + delay));
        }
        *expires_at = Some(now + timeouts.scaled(EXPIRY));

        !has_clients || self.deadline.borrow().is_some_and(|deadline| now >= deadline)
    }

    pub(crate) fn is_pending(&self) -> bool {
        self.deadline.borrow().is_some()
    }

    pub(crate) fn watch_deadline(&self) -> watch::Receiver<Option<Instant>> {
        self.deadline.subscribe()
    }

    /// Background task: ends each notice that the leader has stopped repeating.
    pub(crate) async fn keep_expiring(&self) {
        let mut deadline = self.watch_deadline();
        while deadline.wait_for(Option::is_some).await.is_ok() {
            while let Some(expires_at) = self.expire_if_due() {
                sleep_until(expires_at).await;
            }
        }
    }

    /// Returns when the notice expires, if it is still pending.
    fn expire_if_due(&self) -> Option<Instant> {
        let mut expires_at = self.expires_at.lock();
        if expires_at.take_if(|at| *at <= Instant::now()).is_some() {
            tracing::info!("this node was not removed; it takes clients again");
            self.deadline.send_replace(None);
        }
        *expires_at
    }
}
