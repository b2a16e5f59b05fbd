//! What the client has in common with those of other applications.

use std::time::Duration;

use quorate::AsyncRuntime as _;
use quorate::impls::TokioRuntime;
use quorate_node::NodeId;
use quorate_node::divergence::{Refilled, Verification};
use quorate_node::monitoring::QuorumStatus;
use quorate_node::tls::ClientTls;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::{BackupStream, Client, ClientError};
use crate::access::{TokenId, TokenRole};
use crate::api::{StatusReply, TokenInfo};
use crate::secret::Secret;

impl Client {
    /// Returns a client that connects over HTTPS, and accepts only servers that `tls` trusts.
    pub fn with_tls(&self, tls: ClientTls) -> Self {
        Self::over(self.service.with_tls(tls))
    }

    /// Returns a client that sends this access token with each request. Without [TLS](Self::with_tls), it connects only to servers
    /// on this machine.
    pub fn with_token(&self, secret: &Secret) -> Self {
        Self::over(self.service.with_token(secret))
    }

    /// Returns a client with another timeout for each request. Its writes are not sent together with those of this one.
    pub fn with_timeout(&self, timeout: Duration) -> Self {
        Self::over(self.service.with_timeout(timeout))
    }

    /// Returns a client that gives up after this time if no server can be reached.
    pub fn with_unreachable_max(&self, unreachable_max: Duration) -> Self {
        Self { service: self.service.with_unreachable_max(unreachable_max), lanes: self.lanes.clone() }
    }

    /// Returns a client that uses only this server and does not follow the leader. Only its clones share batches with it.
    pub fn pinned(&self, server: &str) -> Self {
        Self::over(self.service.pinned(server))
    }

    /// Returns the known servers, starting with the one that is tried first.
    pub fn servers(&self) -> Vec<String> {
        self.service.servers()
    }

    /// Learns the addresses of all members from the first server that responds.
    ///
    /// # Errors
    ///
    /// As [`learn_members`](quorate_service::client::Client::learn_members) of any application.
    pub async fn learn_members(&self) -> Result<StatusReply, ClientError> {
        self.service.learn_members().await
    }

    /// Returns a client that only the present cluster serves.
    pub(super) async fn bound_to_cluster(&self) -> Result<Self, ClientError> {
        Ok(Self::over(self.service.bound_to_cluster().await?))
    }

    /// Learns the members again in the background, if that is due. A lease or a watch may outlast all that were known at its start.
    pub(super) fn refresh_members(&self) {
        if self.service.take_members_due() {
            let client = self.clone();
            TokioRuntime::spawn(async move { drop(client.bound_to_cluster().await) });
        }
    }

    /// Returns the status of the contacted node. With `leader`, the members are those known to the leader.
    ///
    /// # Errors
    ///
    /// As [`status`](quorate_service::client::Client::status) of any application.
    pub async fn status(&self, leader: bool) -> Result<StatusReply, ClientError> {
        self.service.status(leader).await
    }

    /// Returns the status of a member that may serve no clients, because it is log-only. The server asks that member.
    ///
    /// # Errors
    ///
    /// As [`status_of`](quorate_service::client::Client::status_of) of any application.
    pub async fn status_of(&self, id: NodeId) -> Result<StatusReply, ClientError> {
        self.service.status_of(id).await
    }

    /// Returns which voters must agree, as the leader knows it. With `explain`, also which losses they survive.
    ///
    /// # Errors
    ///
    /// As [`quorum`](quorate_service::client::Client::quorum) of any application.
    pub async fn quorum(&self, explain: bool) -> Result<QuorumStatus, ClientError> {
        self.service.quorum(explain).await
    }

    /// Sends the admin request with this name under `/v1/admin/`. Admin requests are idempotent, so they are retried.
    ///
    /// # Errors
    ///
    /// As [`admin`](quorate_service::client::Client::admin) of any application.
    pub async fn admin<T: DeserializeOwned>(
        &self,
        name: &str,
        body: &impl Serialize,
    ) -> Result<T, ClientError> {
        self.service.admin(name, body).await
    }

    /// Takes a backup on the first server that can, with every write that was acknowledged before this call.
    ///
    /// # Errors
    ///
    /// As [`backup`](quorate_service::client::Client::backup) of any application.
    pub async fn backup(&self) -> Result<BackupStream, ClientError> {
        self.service.backup().await
    }

    /// Creates an access token for the keys with this prefix; empty for all keys. Keep the returned secret.
    ///
    /// # Errors
    ///
    /// As [`create_token`](quorate_service::client::Client::create_token) of any application.
    pub async fn create_token(&self, role: TokenRole, prefix: &str) -> Result<Secret, ClientError> {
        self.service.create_token(role, prefix).await
    }

    /// As [`create_token`](Self::create_token), with a secret that was stored before.
    ///
    /// # Errors
    ///
    /// As [`add_token`](quorate_service::client::Client::add_token) of any application.
    pub async fn add_token(&self, secret: &Secret, role: TokenRole, prefix: &str) -> Result<(), ClientError> {
        self.service.add_token(secret, role, prefix).await
    }

    /// Revokes an access token. Its watches end, and no more of its writes take effect.
    ///
    /// # Errors
    ///
    /// As [`revoke_token`](quorate_service::client::Client::revoke_token) of any application.
    pub async fn revoke_token(&self, id: TokenId) -> Result<(), ClientError> {
        self.service.revoke_token(id).await
    }

    /// Returns all access tokens, without their secrets.
    ///
    /// # Errors
    ///
    /// As [`tokens`](quorate_service::client::Client::tokens) of any application.
    pub async fn tokens(&self) -> Result<Vec<TokenInfo>, ClientError> {
        self.service.tokens().await
    }

    /// Compares the responses and the states of the members. Waits for up to a day, regardless of the timeout.
    ///
    /// # Errors
    ///
    /// As [`verify`](quorate_service::client::Client::verify) of any application.
    pub async fn verify(&self) -> Result<Verification, ClientError> {
        self.service.verify(None).await
    }

    /// Replaces the state of a member that differs by that of the majority, or of the member `from`.
    ///
    /// # Errors
    ///
    /// As [`refill`](quorate_service::client::Client::refill) of any application.
    pub async fn refill(&self, id: NodeId, from: Option<NodeId>) -> Result<Refilled, ClientError> {
        self.service.refill(id, from).await
    }
}
