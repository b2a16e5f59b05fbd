//! Requests that must not be repeated after a lost response.

use serde::de::DeserializeOwned;
use tokio::time::{Instant, sleep};

use super::{Attempt, AttemptFailure, AttemptResults, Call, CallKind, Client, ClientError, backup, decode};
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
        loop {
            let server = match self.responding_server(deadline).await {
                Ok(server) => server,
                Err(error) if attempts.count == 0 => return Err(error),
                Err(error) => {
                    let server = self.route().current();
                    return Err(attempts.error(false, server, started.elapsed(), error.to_string()));
                }
            };
            let begun = Instant::now();
            let attempt = Attempt { id: None, server: server.clone(), deadline: end };
            // Unlike `deliver`, this stays with a server that loses its leadership during the work.
            let response =
                async { self.http.send(call.request_for(&attempt)?, attempt.deadline, false).await };
            let delivered = Box::pin(self.unless_silent(&server, response)).await;
            let (stage, cause) =
                match self.answered(call, &server, delivered, |_, response| decode(&response)).await {
                    Ok(value) => return Ok(value),
                    Err(AttemptFailure::Final(error)) => return Err(error),
                    Err(AttemptFailure::Expired { cause, .. }) => {
                        return Err(ClientError::OutcomeUnknown { cause });
                    }
                    Err(
                        AttemptFailure::Retry { stage, cause }
                        | AttemptFailure::Unreadable { stage, cause, .. },
                    ) => (stage, cause),
                };
            if !attempts.tried.contains(&server) {
                attempts.tried.push(server.clone());
            }
            // The error of a change would say that a retry is safe.
            attempts.note(CallKind::Write, &server, stage, begun.elapsed(), &cause);
            let (pause, waited) = (self.move_on(&server, stage, &attempts), started.elapsed());
            if stage.is_in_doubt()
                || Instant::now() + pause >= deadline
                || self.is_hopeless(&attempts, waited)
            {
                return Err(attempts.error(call.kind == CallKind::Change, server, waited, cause));
            }
            sleep(pause).await;
        }
    }

    /// A server that has just told its status. The leader that it names may hang, and would leave the outcome of a request unknown.
    async fn responding_server(&self, deadline: Instant) -> Result<String, ClientError> {
        let responder = |server: &str, response| decode(&response).map(|_: StatusReply| server.to_owned());
        let client = self.with_timeout(deadline.saturating_duration_since(Instant::now()));
        client.send(&backup::get("/v1/status", CallKind::Read), responder).await
    }
}
