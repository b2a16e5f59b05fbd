//! The retry loop of requests for the main group's leader: follows redirects, and backs off until a deadline.
//!
//! Its requests are safe to repeat: queries change nothing, membership changes are idempotent, and commands have a request id. The loop
//! records whether an attempt is *in doubt*: sent, not answered, and not a query. At the deadline, that decides between `OutcomeUnknown`
//! and `NotAccepted`, which promises that nothing has changed.

use std::time::Duration;

use quorate::watch;
use tokio::time::{Instant, timeout};

use crate::api::builder::REQUEST_MAX;
use crate::api::error::{NotAccepted, OutcomeUnknown, Unanswered};
use crate::api::leadership_watch::Leader;
use crate::api::member::{Member, NodeId};
use crate::cluster::messages::{PeerCallError, Redirect};
use crate::leadership::Leadership;
use crate::util::backoff::Backoff;
use quorate_host::Host;

/// Minimum time for another attempt at the same leader.
const ATTEMPT_MIN: Duration = Duration::from_millis(20);

/// Pauses between the attempts.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(10), Duration::from_millis(250));

/// What a request does.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RequestEffect {
    /// It changes nothing.
    Query,
    /// It changes members or the leader. So its outcome is unknown if the response is lost.
    Change,
    /// It proposes commands. As with `Change`, a lost response leaves the outcome unknown.
    Proposal,
}

impl Leadership {
    /// Does `here` if this node leads, and otherwise asks the leader `there`. Both get the time that is left. Follows leader
    /// changes. A [relay](super::links) takes the place of the leader.
    pub(crate) async fn ask<T, H, E>(
        &self,
        attempts: &mut RequestAttempts,
        here: impl Fn(Duration) -> H,
        there: impl Fn(NodeId, Member, Duration) -> E,
    ) -> Result<T, Unanswered>
    where
        H: Future<Output = Result<T, Redirect>>,
        E: Future<Output = Result<T, PeerCallError>>,
    {
        let mut hint = None;
        loop {
            let leaders = self.watch();
            let known = leaders.borrow().as_ref().map(|leader| (leader.term, leader.id));
            if std::mem::replace(&mut attempts.known, known) != known && known.is_some() {
                hint = None;
            }
            if let Some(reason) = self.local.lifecycle().stop_reason() {
                return Err(match attempts.is_in_doubt {
                    true => Unanswered::OutcomeUnknown(OutcomeUnknown::Stopped(reason)),
                    false => Unanswered::Stopped(reason),
                });
            }
            if self.local.cluster_id().is_none() {
                return Err(Unanswered::Uninitialized);
            }
            let Some((leader, member)) = self.peers.relay().or(hint.take()).or_else(|| self.known()) else {
                // A relay may be found before a leader is.
                self.wait_for_leader(attempts.remaining().min(self.local.timeouts().election_max)).await;
                attempts.check()?;
                continue;
            };

            attempts.leader = Some(leader);
            let answer = match leader == self.local.id() {
                true => here(attempts.remaining()).await.map_err(PeerCallError::from),
                false => tokio::select! {
                    biased;
                    answer = there(leader, member, attempts.remaining()) => answer,
                    () = self.replaced(leader, leaders, attempts.effect) => {
                        Err(PeerCallError::Unanswered("another node leads now".to_owned()))
                    }
                },
            };
            let failure = match answer {
                Ok(answer) => return Ok(answer),
                Err(failure) => failure,
            };

            attempts.is_in_doubt |= failure.is_in_doubt() && attempts.effect != RequestEffect::Query;
            // The error of an attempt that the deadline has cut short says less than the one before it.
            if attempts.cause.is_empty() || attempts.remaining() > Duration::ZERO {
                attempts.cause = failure.to_string();
            }
            match failure {
                // The hint may be stale as well. Follow it at once only if it names another node.
                PeerCallError::Redirect(next) => {
                    hint = next.leader.map(|next| *next).filter(|(id, _)| *id != leader)
                }
                PeerCallError::Unexpected if !attempts.is_in_doubt => {
                    return Err(Unanswered::NotAccepted(NotAccepted::Invalid { cause: failure.to_string() }));
                }
                _ => {}
            }

            self.pause(attempts).await?;
            if attempts.is_in_doubt && attempts.ends_at_doubt {
                return Err(Unanswered::OutcomeUnknown(OutcomeUnknown::LeaderChanged));
            }
        }
    }

    /// Waits before the next attempt, unless there is a new leader. Fails if there is no time for one.
    pub(crate) async fn pause(&self, attempts: &mut RequestAttempts) -> Result<(), Unanswered> {
        let known = attempts.known;
        let pause = attempts.next_pause();
        let _ = timeout(pause, self.until(|leader| Some((leader.term, leader.id)) != known)).await;
        attempts.check()?;
        self.count_retry();
        Ok(())
    }

    async fn wait_for_leader(&self, within: Duration) {
        tokio::select! {
            biased;
            () = self.until(|leader| leader.member.is_some()) => {}
            _ = self.local.lifecycle().stopping() => {}
            () = tokio::time::sleep(within) => {}
        }
    }

    /// Waits until another node than `leader` is known to lead, so that an attempt there should end.
    async fn replaced(
        &self,
        leader: NodeId,
        mut leaders: watch::Receiver<Option<Leader>>,
        effect: RequestEffect,
    ) {
        while leaders.changed().await.is_ok() {
            if leaders.borrow_and_update().as_ref().is_some_and(|known| known.id != leader) {
                // The change itself may have moved the leadership. Its response follows at once then.
                if effect == RequestEffect::Change {
                    tokio::time::sleep(self.local.timeouts().heartbeat).await;
                }
                return;
            }
        }
        std::future::pending().await
    }
}

/// The attempts of one request: deadline, pauses, and last error.
pub(crate) struct RequestAttempts {
    effect: RequestEffect,
    within: Duration,
    started: Instant,
    deadline: Instant,
    backoff: Backoff,
    /// Term and id of the known leader when the last attempt began.
    known: Option<(u64, NodeId)>,
    leader: Option<NodeId>,
    cause: String,
    /// Whether an attempt may have changed something.
    is_in_doubt: bool,
    /// Whether `ask` returns [`OutcomeUnknown::LeaderChanged`] instead of repeating a request that may have arrived.
    pub(crate) ends_at_doubt: bool,
}

impl RequestAttempts {
    pub(crate) fn new(effect: RequestEffect, within: Duration) -> Self {
        let started = Instant::now();
        let deadline = started + within.min(REQUEST_MAX);
        Self {
            effect,
            within,
            started,
            deadline,
            backoff: BACKOFF,
            known: None,
            leader: None,
            cause: String::new(),
            is_in_doubt: false,
            ends_at_doubt: false,
        }
    }

    pub(crate) fn elapsed(&self) -> Duration {
        self.started.elapsed()
    }

    pub(crate) fn remaining(&self) -> Duration {
        self.deadline.saturating_duration_since(Instant::now())
    }

    /// Whether an attempt may have changed something.
    pub(crate) fn is_in_doubt(&self) -> bool {
        self.is_in_doubt
    }

    /// Whether an attempt since the last call of this function may have changed something.
    pub(crate) fn take_doubt(&mut self) -> bool {
        std::mem::take(&mut self.is_in_doubt)
    }

    /// Fails if there is no time for another attempt.
    pub(crate) fn check(&self) -> Result<(), Unanswered> {
        if self.remaining() > Duration::ZERO {
            return Ok(());
        }
        if self.is_in_doubt {
            return Err(Unanswered::OutcomeUnknown(OutcomeUnknown::Timeout { waited: self.within }));
        }
        Err(Unanswered::NotAccepted(match self.leader {
            None => NotAccepted::NoLeader { waited: self.within },
            Some(leader) => {
                NotAccepted::LeaderUnreachable { leader, waited: self.within, cause: self.cause.clone() }
            }
        }))
    }

    fn next_pause(&mut self) -> Duration {
        // Random jitter, so that callers that failed together do not retry together.
        let pause = self.backoff.advance().mul_f64(0.5 + (Host::default().random() % 500) as f64 / 1000.0);
        // An attempt in the last moment would get no response, and so turn a certain refusal into an unknown outcome.
        if pause + ATTEMPT_MIN <= self.remaining() { pause } else { self.remaining() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::error::{MembershipError, ProposeError};

    /// The error after the deadline.
    fn end(change: impl FnOnce(&mut RequestAttempts)) -> Unanswered {
        let mut attempts = RequestAttempts::new(RequestEffect::Change, Duration::ZERO);
        attempts.cause = "refused".to_owned();
        change(&mut attempts);
        attempts.check().expect_err("there is no time left")
    }

    #[test]
    fn the_time_is_over_in_one_of_three_ways() {
        let waited = Duration::ZERO;
        assert_eq!(ProposeError::from(end(|_| {})), NotAccepted::NoLeader { waited }.into());
        let unreachable = NotAccepted::LeaderUnreachable { leader: 3, waited, cause: "refused".into() };
        assert_eq!(MembershipError::from(end(|attempts| attempts.leader = Some(3))), unreachable.into());
        let doubt = end(|attempts| (attempts.leader, attempts.is_in_doubt) = (Some(3), true));
        assert_eq!(ProposeError::from(doubt), OutcomeUnknown::Timeout { waited }.into());
        assert!(RequestAttempts::new(RequestEffect::Change, Duration::MAX).check().is_ok());
    }
}
