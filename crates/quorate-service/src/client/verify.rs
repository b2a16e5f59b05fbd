//! Verifications and refills. They may take hours, so the client's timeout only limits the search for a server that accepts them.

use quorate_node::fleet::GroupId;
use quorate_node::{NodeId, Refilled, Verification};
use serde::de::DeserializeOwned;
use tokio::time::{Instant, sleep};

use super::{
    Attempt, AttemptFailure, AttemptResults, Call, CallKind, Client, ClientError, TIMEOUT_MAX, decode,
};
use crate::api::{RefillRequest, VerificationPage, VerifyGroupsRequest, VerifyRequest};

impl<S> Client<S> {
    /// [Compares](quorate_node::Node::verify) the members, or the replicas of a group. Waits for up to a day, regardless of the timeout.
    ///
    /// # Errors
    ///
    /// As [`admin`](Self::admin). A request that a server may have begun is not sent again.
    pub async fn verify(&self, group: Option<GroupId>) -> Result<Verification, ClientError> {
        self.send_once(&Call::post("/v1/admin/verify", &VerifyRequest { group }, CallKind::Read)?).await
    }

    /// As [`verify`](Self::verify), for a page of the groups with ids from `from` on. It is empty if the application has no groups.
    ///
    /// # Errors
    ///
    /// As [`verify`](Self::verify).
    pub async fn verify_groups(&self, from: GroupId) -> Result<VerificationPage, ClientError> {
        self.send_once(&Call::post("/v1/admin/verify-groups", &VerifyGroupsRequest { from }, CallKind::Read)?)
            .await
    }

    /// [Refills](quorate_node::Node::refill) a member that differs, from the majority or from the member `from`.
    ///
    /// # Errors
    ///
    /// As [`verify`](Self::verify). After [`ClientError::OutcomeUnknown`], the refill may continue.
    pub async fn refill(&self, id: NodeId, from: Option<NodeId>) -> Result<Refilled, ClientError> {
        self.send_refill(RefillRequest { id, from, group: None }).await
    }

    /// [Refills](quorate_node::fleet::Fleet::refill) the replica of a group on a member.
    ///
    /// # Errors
    ///
    /// As [`refill`](Self::refill).
    pub async fn refill_group(&self, group: GroupId, id: NodeId) -> Result<Refilled, ClientError> {
        self.send_refill(RefillRequest { id, from: None, group: Some(group) }).await
    }

    async fn send_refill(&self, request: RefillRequest) -> Result<Refilled, ClientError> {
        self.send_once(&Call::post("/v1/admin/refill", &request, CallKind::Change)?).await
    }

    /// For work that takes any time.
    async fn send_once<T: DeserializeOwned>(&self, call: &Call<'_>) -> Result<T, ClientError> {
        self.send_once_until(call, Instant::now() + TIMEOUT_MAX).await
    }

    /// Repeats a request only while it is certain that no server has begun it. Waits for a response until `end`.
    pub(super) async fn send_once_until<T: DeserializeOwned>(
        &self,
        call: &Call<'_>,
        end: Instant,
    ) -> Result<T, ClientError> {
        // Without this, a server that hangs would look like one that works.
        self.status(false).await?;
        let (started, deadline, mut attempts) =
            (Instant::now(), self.deadline().min(end), AttemptResults::default());
        loop {
            let (server, begun) = (self.route().current(), Instant::now());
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
            attempts.note(call.kind, &server, stage, begun.elapsed(), &cause);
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
}
