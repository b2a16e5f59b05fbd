//! Requests that must not be repeated after a lost response.

use std::time::Duration;

use serde::de::DeserializeOwned;
use tokio::time::{Instant, sleep};

use super::{
    Attempt, AttemptFailure, AttemptResults, AttemptStage, Call, CallKind, Client, ClientError, backup,
    decode, protocol,
};
use crate::api::StatusReply;

impl<S> Client<S> {
    /// Repeats a request only while it is certain that no server has begun it. Waits for a response until `end`.
    pub(super) async fn send_once_until<T: DeserializeOwned>(
        &self,
        call: &Call<'_>,
        end: Instant,
    ) -> Result<T, ClientError> {
        let (started, deadline, mut attempts) =
            (Instant::now(), self.deadline().min(end), AttemptResults::default());
        let status = backup::get("/v1/status", CallKind::Read);
        loop {
            let (server, begun) = (self.route().current(), Instant::now());
            if !attempts.tried.contains(&server) {
                attempts.tried.push(server.clone());
            }
            // A server that hangs would leave the outcome unknown, so it must tell its status first.
            let attempt = |deadline| Attempt { id: None, server: server.clone(), deadline };
            let delivered =
                self.deliver(&status, attempt(self.end_of_attempt(&status, deadline, &attempts))).await;
            let checked = self
                .answered(&status, &server, delivered, |_, it| {
                    decode::<StatusReply>(&it).map(|it| it.node.leader.is_some())
                })
                .await;
            let (is_sent, result) = match checked {
                // A node that is cut off would take all of the time.
                Ok(false) if call.kind == CallKind::Change && self.route().untried(&attempts.tried) > 0 => {
                    let stage = AttemptStage::Answered { in_doubt: false, uninitialized: false, pause: None };
                    (false, Err(AttemptFailure::Retry { stage, cause: format!("{server} knows no leader") }))
                }
                Ok(_) => (true, self.attempt_once(call, attempt(end)).await),
                Err(failure) => (false, Err(failure)),
            };
            let (stage, cause) = match result {
                Ok(value) => return Ok(value),
                Err(AttemptFailure::Final(error)) => return Err(error),
                Err(AttemptFailure::Unreadable { stage, cause, is_from_node }) if !is_sent => {
                    attempts.foreign.insert(server.clone(), cause.clone());
                    if is_from_node || self.servers().iter().all(|it| attempts.foreign.contains_key(it)) {
                        return Err(protocol(&server, cause));
                    }
                    (stage, cause)
                }
                Err(AttemptFailure::Expired { cause, .. }) => {
                    return Err(ClientError::OutcomeUnknown { cause });
                }
                Err(
                    AttemptFailure::Retry { stage, cause } | AttemptFailure::Unreadable { stage, cause, .. },
                ) => (stage, cause),
            };
            let is_in_doubt = is_sent && stage.is_in_doubt();
            // A slow status must neither hide the cause of a refusal, nor end the search early.
            let took = if is_sent { begun.elapsed() } else { Duration::ZERO };
            if is_in_doubt {
                attempts.longest_error = None;
            }
            // The error of a change would say that a retry is safe.
            attempts.note(CallKind::Write, &server, stage, took, &cause);
            let (pause, waited) = (self.move_on(&server, stage, &attempts), started.elapsed());
            let needed =
                if self.needs_whole_attempt(call.kind, false, &attempts) { pause + took } else { pause };
            let is_late = Instant::now() + pause >= deadline || Instant::now() + needed >= end;
            if is_in_doubt || is_late || self.is_hopeless(&attempts, waited) {
                let may_have_changed = is_in_doubt && call.kind == CallKind::Change;
                return Err(attempts.error(may_have_changed, server, waited, cause));
            }
            sleep(pause).await;
        }
    }

    /// Unlike `deliver`, this stays with a server that loses its leadership during the work.
    async fn attempt_once<T: DeserializeOwned>(
        &self,
        call: &Call<'_>,
        attempt: Attempt,
    ) -> Result<T, AttemptFailure> {
        let response = async { self.http.send(call.request_for(&attempt)?, attempt.deadline, false).await };
        let delivered = Box::pin(self.unless_silent(&attempt.server, response)).await;
        self.answered(call, &attempt.server, delivered, |_, response| decode(&response)).await
    }
}
