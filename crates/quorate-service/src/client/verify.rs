//! Verifications and refills. They may take hours, so the client's timeout only limits the search for a server that accepts them.

use quorate_node::NodeId;
use quorate_node::divergence::{Refilled, Verification};
use quorate_node::fleet::GroupId;
use serde::de::DeserializeOwned;
use tokio::time::Instant;

use super::{Call, CallKind, Client, ClientError, TIMEOUT_MAX};
use crate::api::{RefillRequest, VerificationPage, VerifyGroupsRequest, VerifyRequest};

impl<S> Client<S> {
    /// [Compares](quorate_node::Node::verify) the members, or the replicas of a group. Waits for up to a day, regardless of the timeout.
    ///
    /// # Errors
    ///
    /// As [`admin`](Self::admin). A request that a server may have begun is not sent again.
    pub async fn verify(&self, group: Option<GroupId>) -> Result<Verification, ClientError> {
        self.send_once(Call::post("/v1/admin/verify", &VerifyRequest { group }, CallKind::Read)?).await
    }

    /// As [`verify`](Self::verify), for a page of the groups with ids from `from` on. It is empty if the application has no groups.
    ///
    /// # Errors
    ///
    /// As [`verify`](Self::verify).
    pub async fn verify_groups(&self, from: GroupId) -> Result<VerificationPage, ClientError> {
        self.send_once(Call::post("/v1/admin/verify-groups", &VerifyGroupsRequest { from }, CallKind::Read)?)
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
        self.send_once(Call::post("/v1/admin/refill", &request, CallKind::Change)?).await
    }

    /// Sends a request whose response may take a day.
    async fn send_once<T: DeserializeOwned>(&self, call: Call<'_>) -> Result<T, ClientError> {
        let deadline = self.deadline();
        // This finds the leader.
        self.status(false).await?;
        let client = self.with_timeout(deadline.saturating_duration_since(Instant::now()));
        client.json(&Call { once_until: Some(Instant::now() + TIMEOUT_MAX), ..call }).await
    }
}
