//! The locks of the search [`clocks`](crate::clocks), and the rules for when they end. No holder renews or releases its lock.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use quorate_check::rng::SeededRng;
use quorate_node::NodeId;
use quorate_node::testing::TestCluster;
use quorate_server::machine::{
    Command, Comparison, Expect, Expiry, KeyValue, Operation, Response, Transaction,
};

use crate::promise::{Verdict, fail};

/// Times to live, in seconds. Without short ones, the log has no stamps for long.
const TTLS: [&[u64]; 3] = [&[3, 7, 20, 300], &[5, 40], &[20, 60]];

/// The least and the greatest rate of the cluster's time: with right clocks, and with slewed ones.
const RATES: (f64, f64) = (0.99, 1.01);
const SLEWED_RATES: (f64, f64) = (0.917 * 0.99, 1.083 * 1.01);

/// By how much a lease may end earlier than that rate allows.
const EARLY_MAX: Duration = Duration::from_millis(100);

/// Time in which a leader deletes an overdue key, and this search sees that.
const DELETION_MAX: Duration = Duration::from_millis(400);

/// Time that a new leader may need before that.
const TAKEOVER_MAX: Duration = Duration::from_millis(1500);

/// Time after which a request counts as lost with its node.
const REQUEST_MAX: Duration = Duration::from_secs(2);

pub(crate) struct Holders {
    locks: Vec<Lock>,
    rates: (f64, f64),
    /// The total by which the faults so far may have held up the time.
    excused: Duration,
    taken: u64,
}

struct Lock {
    key: String,
    ttl: Duration,
    request: Option<Request>,
    holder: Option<Holder>,
}

/// An attempt to take a lock.
struct Request {
    sent: Duration,
    excused: Duration,
    /// The revision, if it has succeeded.
    response: Arc<OnceLock<Option<u64>>>,
}

#[derive(Clone, Copy)]
struct Holder {
    sent: Duration,
    acknowledged: Duration,
    excused: Duration,
    revision: u64,
}

impl Holders {
    pub(crate) fn new(rng: &mut SeededRng, has_slews: bool) -> Self {
        let lock = |seconds: &u64| Lock {
            key: format!("lock-{seconds}"),
            ttl: Duration::from_secs(*seconds),
            request: None,
            holder: None,
        };
        let locks = rng.pick(&TTLS).copied().unwrap_or_default().iter().map(lock).collect();
        Self { locks, rates: if has_slews { SLEWED_RATES } else { RATES }, excused: Duration::ZERO, taken: 0 }
    }

    pub(crate) fn taken(&self) -> u64 {
        self.taken
    }

    /// Allows the locks that are held to end later by this time.
    pub(crate) fn excuse(&mut self, time: Duration) {
        self.excused += time;
    }

    /// Checks each lock, and takes those that are free. `leader` has the time since which it leads, and may notice an expiry
    /// `wake_delay` late.
    pub(crate) fn step(
        &mut self,
        cluster: &mut TestCluster<KeyValue>,
        present: &[NodeId],
        leader: Option<(NodeId, Duration)>,
        wake_delay: Duration,
    ) -> Verdict {
        let now = cluster.elapsed();
        for lock in &mut self.locks {
            self.taken += u64::from(lock.take_response(now));
            let Lock { key, ttl, .. } = &*lock;
            if let Some(Holder { sent, acknowledged, excused, revision }) = lock.holder {
                let has_ended = |state: &KeyValue| {
                    state.revision() >= revision
                        && state.get(key).is_none_or(|value| value.revision != revision)
                };
                let (least, greatest) = self.rates;
                let latest = acknowledged + (*ttl + self.excused - excused).div_f64(least) + DELETION_MAX;
                if present.iter().any(|id| cluster.read_stale(*id, has_ended)) {
                    if now + EARLY_MAX < sent + ttl.div_f64(greatest) {
                        fail!(Lasts, "{key} was asked for at {sent:.2?}, and is free at {now:.2?}");
                    }
                    lock.holder = None;
                } else if now > latest + wake_delay
                    && leader.is_some_and(|(_, since)| now > since + TAKEOVER_MAX)
                {
                    fail!(Ends, "{key} was taken at {acknowledged:.2?}, and is not free at {now:.2?}");
                }
            }
            // A key without a holder was taken by a request whose response was lost.
            if let Some((id, _)) = leader.filter(|_| lock.holder.is_none() && lock.request.is_none())
                && cluster.read_stale(id, |state| state.get(&lock.key).is_none())
            {
                lock.request =
                    Some(Request { sent: now, excused: self.excused, response: lock.send(cluster, id) });
            }
        }
        Ok(())
    }
}

impl Lock {
    /// Returns whether the lock has a new holder.
    fn take_response(&mut self, now: Duration) -> bool {
        let is_over =
            |request: &mut Request| request.response.get().is_some() || now > request.sent + REQUEST_MAX;
        let Some(Request { sent, excused, response }) = self.request.take_if(is_over) else {
            return false;
        };
        let Some(Some(revision)) = response.get().copied() else { return false };
        self.holder = Some(Holder { sent, acknowledged: now, excused, revision });
        true
    }

    /// Takes the lock as the client does: a lease, and then the key if it is absent.
    fn send(&self, cluster: &mut TestCluster<KeyValue>, through: NodeId) -> Arc<OnceLock<Option<u64>>> {
        let (key, ttl_ms, response) =
            (self.key.clone(), self.ttl.as_millis() as u64, Arc::new(OnceLock::new()));
        let shared = response.clone();
        cluster.spawn(through, |node| async move {
            let propose = async |command| match node.with_timeout(REQUEST_MAX).propose(command).await {
                Ok(Response::Written { revision, .. }) => Some(revision),
                _ => None,
            };
            let taken = async {
                let lease = propose(Command::GrantLease { ttl_ms, prefix: String::new() }).await?;
                let comparisons = vec![Comparison::new(key.clone(), Expect::Absent)];
                let writes =
                    vec![Operation::Put { key, value: "holder".into(), expiry: Some(Expiry::Lease(lease)) }];
                propose(Command::Transaction(Transaction { comparisons, writes })).await
            };
            let _ = shared.set(taken.await);
        });
        response
    }
}
