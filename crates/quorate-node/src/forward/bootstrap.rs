//! Bootstrapping a cluster: once, and only if none of its future members belongs to a cluster already.
//!
//! A node with an empty directory cannot tell a first start from a lost disk, but other nodes can. So it asks the
//! members that it was given. If it was given none, it waits for a while: members of an older cluster would
//! connect to it.

use std::collections::BTreeMap;
use std::sync::PoisonError;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use quorate::errors::{InitializeError, RaftError};
use quorate_grpc::HandshakeError;
use tokio::time::Instant;

use crate::forward::join::{ATTEMPT_MAX, PAUSE_MAX, PAUSE_MIN};
use crate::inner::Inner;
use crate::peers::messages::{
    Bootstrapping, Call, Failure, Objection, Request, Response, UNEXPECTED_RESPONSE,
};
use crate::peers::roster::adopt;
use crate::state::command::{decode, encode};
use crate::types::error::{BootstrapError, StopReason};
use crate::types::member::{Member, NodeId};

/// Maximum time until a member of an older cluster connects to this node, in addition to an election there: the longest
/// pause of the transport before it reconnects.
pub(crate) const RECONNECT_MAX: Duration = Duration::from_secs(1);

impl Inner {
    /// Bootstraps the cluster of this node, unless that was done before. Returns when this node leads.
    pub(crate) async fn bootstrap(&self, within: Duration) -> Result<(), BootstrapError> {
        if self.is_log_only() {
            let cause =
                "this node only stores the log; bootstrap the cluster on another one, and let this one join";
            return Err(BootstrapError::Io { cause: cause.to_owned() });
        }
        let _turn = self.changing.lock().await;
        let ours = self.identity.founding_cluster_id();
        if self.cluster_id().is_none() {
            let agreed = self.agree_with_others(within.min(self.options.join_timeout)).await;
            let adopted = match agreed {
                // Stored before the first log entry. After a crash in between, the next start writes that entry.
                Ok(()) => adopt(&self.identity, ours, true)
                    .await
                    .map(|_| ())
                    .map_err(|error| BootstrapError::Io { cause: error.to_string() }),
                Err(error) => Err(error),
            };
            self.set_bootstrapping(Bootstrapping::Idle);
            adopted?;
        }
        if let Some(reason) = self.stop_reason() {
            return Err(BootstrapError::Stopped(reason));
        }
        match self.cluster_id() {
            Some(cluster) if cluster != ours => Err(BootstrapError::AlreadyInitialized { cluster }),
            _ => self.initialize(within.min(self.options.request_timeout)).await,
        }
    }

    async fn initialize(&self, waited: Duration) -> Result<(), BootstrapError> {
        let members: BTreeMap<NodeId, Member> = [(self.options.id, self.member.clone())].into();
        match self.raft.initialize(members).await {
            Ok(()) => {
                tracing::info!(cluster = %self.identity.founding_cluster_id(), "bootstrapped a cluster")
            }
            Err(RaftError::APIError(InitializeError::NotAllowed(_))) => return Ok(()),
            Err(error) => {
                return Err(BootstrapError::Stopped(StopReason::Fatal { cause: error.to_string() }));
            }
        }
        let mut leader = self.leader.subscribe();
        tokio::select! {
            _ = leader.wait_for(Option::is_some) => Ok(()),
            reason = self.stopping() => Err(BootstrapError::Stopped(reason)),
            () = tokio::time::sleep(waited) => Err(BootstrapError::NotLeading { waited }),
        }
    }

    /// Waits until all other members agree: none of them belongs to a cluster or is bootstrapping one.
    async fn agree_with_others(&self, waited: Duration) -> Result<(), BootstrapError> {
        let mut others = self.other_members();
        if others.is_empty() {
            return self.listen_for_members().await;
        }
        let deadline = Instant::now() + waited;
        let mut pause = PAUSE_MIN;
        loop {
            if let Some(reason) = self.stop_reason() {
                return Err(BootstrapError::Stopped(reason));
            }
            self.set_bootstrapping(Bootstrapping::Asking);
            let (missing, causes): (Vec<_>, Vec<_>) = self.ask_all(&mut others).await?.into_iter().unzip();
            let (addr, cause) = match missing.is_empty() {
                true if self.decide() => return self.refuse_claimed(),
                true => (others.join(", "), "another node is bootstrapping a cluster".to_owned()),
                false => (missing.join(", "), causes.join("; ")),
            };
            if Instant::now() >= deadline {
                return Err(BootstrapError::Unreachable { addr, waited, cause });
            }
            tracing::info!(addr, cause, "cannot bootstrap a cluster yet; asking the others again");
            tokio::time::sleep(pause.min(deadline.saturating_duration_since(Instant::now()))).await;
            pause = pause.saturating_mul(2).min(PAUSE_MAX);
        }
    }

    /// Fails if the member of a cluster has looked for this node with another data directory: this one replaces a lost disk.
    fn refuse_claimed(&self) -> Result<(), BootstrapError> {
        self.strangers.claim().map_or(Ok(()), |reason| {
            self.stop(reason.clone());
            Err(BootstrapError::Stopped(reason))
        })
    }

    /// Asks all other members at the same time. Returns those that did not agree but may agree later, with the reasons. Removes
    /// addresses that turn out to be this node's own.
    ///
    /// One that belongs to a cluster decides, even if others do not answer: then there is nothing to bootstrap.
    async fn ask_all(&self, others: &mut Vec<String>) -> Result<BTreeMap<String, String>, BootstrapError> {
        let ask = |addr: String| async move {
            let answer = self.ask_to_bootstrap(&addr).await;
            (addr, answer)
        };
        let mut answers: FuturesUnordered<_> = others.iter().cloned().map(ask).collect();
        let mut objections = BTreeMap::new();
        while let Some((addr, answer)) = answers.next().await {
            let cause = match answer {
                Ok(Response::MayBootstrap(Ok(()))) => continue,
                Ok(Response::MayBootstrap(Err(Objection::Member(cluster)))) => {
                    return Err(BootstrapError::OthersHaveCluster { addr, cluster });
                }
                Ok(Response::MayBootstrap(Err(Objection::Bootstrapping))) => {
                    "it is bootstrapping a cluster itself".to_owned()
                }
                Ok(_) => UNEXPECTED_RESPONSE.to_owned(),
                // The list may be the same on all nodes, and then it includes this node.
                Err(Failure { handshake: Some(HandshakeError::SelfConnection { .. }), .. }) => {
                    others.retain(|other| *other != addr);
                    continue;
                }
                Err(failure) => failure.cause,
            };
            objections.insert(addr, cause);
        }
        Ok(objections)
    }

    async fn ask_to_bootstrap(&self, addr: &str) -> Result<Response, Failure> {
        let request = Request::Bootstrap { id: self.options.id };
        let body = encode(&Call { within: ATTEMPT_MAX, request }).map_err(Failure::undelivered)?;
        let answer = self.call_address(addr, body, ATTEMPT_MAX).await?;
        decode(&answer).map_err(|cause| Failure::unanswered(&cause))
    }

    /// Waits long enough for members of an older cluster to connect. If one of them knows this node, the node stops.
    async fn listen_for_members(&self) -> Result<(), BootstrapError> {
        let listened = self.listening_since + self.options.election_max.saturating_add(RECONNECT_MAX);
        tokio::select! {
            biased;
            reason = self.stopping() => Err(BootstrapError::Stopped(reason)),
            () = tokio::time::sleep_until(listened) => Ok(()),
        }
    }

    /// Decides to bootstrap, unless this node gave way to another node while it was asking.
    fn decide(&self) -> bool {
        let mut state = self.bootstrapping.lock().unwrap_or_else(PoisonError::into_inner);
        if *state == Bootstrapping::Asking {
            *state = Bootstrapping::Decided;
        }
        *state == Bootstrapping::Decided
    }

    fn set_bootstrapping(&self, state: Bootstrapping) {
        *self.bootstrapping.lock().unwrap_or_else(PoisonError::into_inner) = state;
    }
}
