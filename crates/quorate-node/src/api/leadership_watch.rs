//! Watches the leader that this node knows. Only the newest value is kept, and that leader may be deposed already.

use quorate::watch;

use crate::api::error::StopReason;
use crate::api::member::{Member, NodeId};

/// A leader, as known to one node.
///
/// The term and the id together are a fencing token. It is unique for each leader, and greater for each later one. Pass
/// it to every system that must reject commands of a former leader.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Leader {
    /// The term of the leader.
    pub term: u64,
    /// The id of the leader.
    pub id: NodeId,
    /// Its addresses, if the membership known here lists it.
    pub member: Option<Member>,
    /// Whether this node is the leader.
    pub here: bool,
}

impl Leader {
    /// The fencing token: `(term, id)`, greater for each later leader.
    pub fn token(&self) -> (u64, NodeId) {
        (self.term, self.id)
    }
}

/// Watches which node leads, as known to one node.
///
/// Only the newest value is kept. A slow reader can miss changes, but never the last one.
#[derive(Debug, Clone)]
pub struct LeadershipWatch {
    leader: watch::Receiver<Option<Leader>>,
    stopped: watch::Receiver<Option<StopReason>>,
}

impl LeadershipWatch {
    pub(crate) fn new(
        mut leader: watch::Receiver<Option<Leader>>,
        stopped: watch::Receiver<Option<StopReason>>,
    ) -> Self {
        if leader.borrow().is_some() {
            leader.mark_changed();
        }
        Self { leader, stopped }
    }

    /// The leader known now; `None` during an election, or while the node belongs to no cluster.
    pub fn current(&self) -> Option<Leader> {
        self.leader.borrow().clone()
    }

    /// Waits until the leader changes, and returns the new one. The first call returns at once if a leader is known.
    ///
    /// Cancellation safe: a change counts as seen only when it is returned.
    ///
    /// # Errors
    ///
    /// The reason why the node stopped, if it did.
    pub async fn changed(&mut self) -> Result<Option<Leader>, StopReason> {
        tokio::select! {
            biased;
            reason = stopping(&mut self.stopped) => Err(reason),
            changed = self.leader.changed() => match changed {
                Ok(()) => Ok(self.leader.borrow_and_update().clone()),
                Err(_) => Err(StopReason::Shutdown),
            },
        }
    }

    /// See [`Node::run_on_leader`](crate::Node::run_on_leader).
    pub(crate) async fn run_on_leader<F: Future<Output = ()>>(
        mut self,
        mut task: impl FnMut(Leader) -> F,
    ) -> StopReason {
        let mut next = self.changed().await;
        loop {
            next = match next {
                Err(reason) => return reason,
                Ok(Some(leader)) if leader.here => {
                    let token = leader.token();
                    let running = task(leader);
                    tokio::select! {
                        biased;
                        next = self.successor_of(token) => next,
                        // The task has ended, and is not started again in this term.
                        () = running => self.successor_of(token).await,
                    }
                }
                Ok(_) => self.changed().await,
            }
        }
    }

    /// Waits until another leader is known, or none. Ignores changes of addresses.
    async fn successor_of(&mut self, token: (u64, NodeId)) -> Result<Option<Leader>, StopReason> {
        loop {
            match self.changed().await {
                Ok(Some(leader)) if leader.token() == token => {}
                changed => return changed,
            }
        }
    }
}

/// Waits until there is a reason to stop, and returns a copy of it.
///
/// Do not use the result of `wait_for` in a `select!`: it holds a lock until the end of the branch. A second look at the
/// same value there waits forever if a writer came in between.
pub(crate) async fn stopping(stopped: &mut watch::Receiver<Option<StopReason>>) -> StopReason {
    let reason = stopped.wait_for(Option::is_some).await.ok().and_then(|reason| reason.clone());
    reason.unwrap_or(StopReason::Shutdown)
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use super::*;

    fn leader(term: u64, id: NodeId) -> Option<Leader> {
        Some(Leader { term, id, member: None, here: id == 1 })
    }

    #[tokio::test]
    async fn the_first_change_is_the_leader_that_is_known() {
        let (leaders, stopped) = (watch::Sender::new(leader(3, 2)), watch::Sender::new(None));
        let mut watch = LeadershipWatch::new(leaders.subscribe(), stopped.subscribe());
        assert_eq!(watch.changed().await, Ok(leader(3, 2)));
        leaders.send_replace(None);
        assert_eq!(watch.changed().await, Ok(None));
        stopped.send_replace(Some(StopReason::Shutdown));
        assert_eq!(watch.changed().await, Err(StopReason::Shutdown));
    }

    #[tokio::test]
    async fn a_task_runs_once_in_each_term_of_this_node() {
        let (leaders, stopped) = (watch::Sender::new(None), watch::Sender::new(None));
        let watch = LeadershipWatch::new(leaders.subscribe(), stopped.subscribe());
        let (terms, ended) = (Mutex::new(Vec::new()), Mutex::new(0));
        let running = watch.run_on_leader(|leader| {
            terms.lock().unwrap().push(leader.term);
            let _guard = Ended(&ended);
            async move {
                let _guard = _guard;
                std::future::pending().await
            }
        });
        let story = async {
            let same = Some(Leader {
                member: Some(Member::new(crate::membership::Uid(1), "moved:1")),
                ..leader(4, 1).unwrap()
            });
            for next in [leader(2, 1), leader(3, 2), leader(4, 1), same, leader(6, 1)] {
                leaders.send_replace(next);
                tokio::task::yield_now().await;
            }
            stopped.send_replace(Some(StopReason::Shutdown));
        };
        let (reason, ()) = tokio::join!(biased; running, story);
        assert_eq!(reason, StopReason::Shutdown);
        assert_eq!((terms.into_inner().unwrap(), ended.into_inner().unwrap()), (vec![2, 4, 6], 3));
    }

    struct Ended<'a>(&'a Mutex<u32>);

    impl Drop for Ended<'_> {
        fn drop(&mut self) {
            *self.0.lock().unwrap() += 1;
        }
    }
}
