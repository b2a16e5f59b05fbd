//! Bootstrapping a cluster: once, and only if no node at a seed address belongs to a cluster already.
//!
//! A node with an empty directory cannot tell a first start from a lost disk, but other nodes can. So it asks the
//! members that it was given. If it was given none, it waits for a while: members of an older cluster would connect to it, unless they are
//! down or cut off.
//!
//! Without that check, a lost disk would split the cluster. Node 1 bootstraps, and nodes 2 and 3 join. Node 1 loses its disk, and is
//! restarted with the same options. It would become the only voter of a second, empty cluster, and acknowledge writes at its old
//! address, while nodes 2 and 3 continue the first one.
//!
//! All seed addresses must agree, not just a majority. A cluster begins with one voter, so the only node that does not answer may be
//! the one that has the cluster.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use quorate::errors::{InitializeError, RaftError};
use quorate_grpc::HandshakeError;
use tokio::time::Instant;

use crate::api::error::{BootstrapError, StopReason};
use crate::api::member::{Member, NodeId};
use crate::cluster::messages::{BootstrapObjection, PeerCallError};
use crate::cluster::roster::adopt;
use crate::cluster::{calls, seeds};
use crate::joining::{ATTEMPT_MAX, BACKOFF, Joining};
use crate::state::records::settings::ClusterCommand;

/// How far a node without a cluster has come with bootstrapping one.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub(super) enum Bootstrapping {
    /// Not bootstrapping, or gave way to another node.
    #[default]
    Idle,
    /// Asking the other nodes.
    Asking,
    /// All other nodes agreed. From now on, this node rejects their requests to bootstrap.
    Decided,
}

impl Bootstrapping {
    /// Answers another node that wants to bootstrap. If two nodes ask each other, the one with the lower id continues.
    ///
    /// A node that agrees cancels its own attempt, and must ask all others again. Otherwise node 2 could get the agreement of an idle
    /// node 1, then agree to node 1's request, and both would bootstrap.
    fn answer(&mut self, own_id: NodeId, asker: NodeId) -> Result<(), BootstrapObjection> {
        match self {
            Self::Decided => Err(BootstrapObjection::Bootstrapping),
            Self::Asking if own_id < asker => Err(BootstrapObjection::Bootstrapping),
            Self::Asking | Self::Idle => {
                *self = Self::Idle;
                Ok(())
            }
        }
    }
}

impl Joining {
    /// Completes the bootstrap of a node that has crashed after it stored the cluster id, and before it wrote the first entry.
    pub(crate) async fn complete_bootstrap(&self) -> Result<(), BootstrapError> {
        match self.local.raft().is_initialized().await {
            Ok(false) => self.bootstrap(Duration::MAX).await,
            _ => Ok(()),
        }
    }

    /// Answers another node that wants to bootstrap a cluster.
    pub(crate) fn agree_to_bootstrap(&self, asker: NodeId) -> Result<(), BootstrapObjection> {
        let answer = self.bootstrapping.lock().answer(self.local.id(), asker);
        if let Some(cluster) = self.local.cluster_id() {
            return Err(BootstrapObjection::Member(cluster));
        }
        if answer.is_ok() {
            self.agreed_to_bootstrap.notify_one();
        }
        answer
    }

    /// Bootstraps the cluster of this node, unless that was done before. A first bootstrap waits until a leader is known.
    pub(crate) async fn bootstrap(&self, within: Duration) -> Result<(), BootstrapError> {
        if self.local.is_log_only() {
            let cause =
                "this node only stores the log; bootstrap the cluster on another one, and let this one join";
            return Err(BootstrapError::Io { cause: cause.to_owned() });
        }
        let _turn = self.members.lock_changes().await;
        let ours = self.local.identity().bootstrap_cluster_id();
        if self.local.cluster_id().is_none() {
            let agreed = self.agree_with_others(within.min(self.local.timeouts().join)).await;
            let adopted = match agreed {
                // Stored before the first log entry. After a crash in between, the next start writes that entry.
                Ok(()) => adopt(self.local.identity(), ours, true)
                    .await
                    .map(|_| ())
                    .map_err(|error| BootstrapError::Io { cause: error.to_string() }),
                Err(error) => Err(error),
            };
            self.set_bootstrapping(Bootstrapping::Idle);
            adopted?;
        }
        if let Some(reason) = self.local.lifecycle().stop_reason() {
            return Err(BootstrapError::Stopped(reason));
        }
        match self.local.cluster_id() {
            Some(cluster) if cluster != ours => Err(BootstrapError::AlreadyInitialized { cluster }),
            _ => self.initialize(within.min(self.local.timeouts().request)).await,
        }
    }

    async fn initialize(&self, waited: Duration) -> Result<(), BootstrapError> {
        let members: BTreeMap<NodeId, Member> = [(self.local.id(), self.local.member().clone())].into();
        match self.local.raft().initialize(members).await {
            Ok(()) => {
                tracing::info!(cluster = %self.local.identity().bootstrap_cluster_id(), "bootstrapped a cluster")
            }
            Err(RaftError::APIError(InitializeError::NotAllowed(_))) => return Ok(()),
            Err(error) => {
                return Err(BootstrapError::Stopped(StopReason::Fatal { cause: error.to_string() }));
            }
        }
        tokio::select! {
            biased;
            () = self.set_first_version() => Ok(()),
            reason = self.local.lifecycle().stopping() => Err(BootstrapError::Stopped(reason)),
            () = tokio::time::sleep(waited) => Err(BootstrapError::NotLeading { waited }),
        }
    }

    /// Waits until this node leads, and writes the version. There is no other member to ask. If a crash prevents this, the cluster
    /// continues like an upgraded one.
    async fn set_first_version(&self) {
        self.leadership.until(|_| true).await;
        if let Ok(raise) = ClusterCommand::RaiseVersion(self.first_version).encode() {
            while self.local.raft().client_write(raise.clone()).await.is_err() {
                tokio::time::sleep(self.local.timeouts().heartbeat).await;
            }
        }
    }

    /// Waits until all other members agree: none of them belongs to a cluster or is bootstrapping one.
    async fn agree_with_others(&self, waited: Duration) -> Result<(), BootstrapError> {
        let others = &self.seed_addrs;
        if others.is_empty() {
            return self.listen_for_members().await;
        }
        let deadline = Instant::now() + waited;
        let mut backoff = BACKOFF;
        loop {
            if let Some(reason) = self.local.lifecycle().stop_reason() {
                return Err(BootstrapError::Stopped(reason));
            }
            self.set_bootstrapping(Bootstrapping::Asking);
            let (missing, causes): (Vec<_>, Vec<_>) = self.ask_all().await?.into_iter().unzip();
            let (addr, cause) = match missing.is_empty() {
                true if self.decide() => return self.refuse_claimed(),
                true => (others.join(", "), "another node is bootstrapping a cluster".to_owned()),
                false => (missing.join(", "), causes.join("; ")),
            };
            if Instant::now() >= deadline {
                return Err(BootstrapError::Unreachable { addr, waited, cause });
            }
            tracing::info!(addr, cause, "cannot bootstrap a cluster yet; asking the others again");
            tokio::time::sleep(backoff.advance().min(deadline.saturating_duration_since(Instant::now())))
                .await;
        }
    }

    /// Fails if the member of a cluster has looked for this node with another data directory: this one replaces a lost disk.
    fn refuse_claimed(&self) -> Result<(), BootstrapError> {
        self.foreign_nodes.claim().map_or(Ok(()), |reason| {
            self.local.lifecycle().stop(reason.clone());
            Err(BootstrapError::Stopped(reason))
        })
    }

    /// Asks all other members at the same time. Returns those that did not agree but may agree later, with the reasons.
    ///
    /// One that belongs to a cluster decides, even if others do not answer: then there is nothing to bootstrap.
    async fn ask_all(&self) -> Result<BTreeMap<String, String>, BootstrapError> {
        let ask = |addr: String| async move {
            let answer = self.peers.ask_at::<calls::Bootstrap>(&addr, self.local.id(), ATTEMPT_MAX).await;
            (addr, answer)
        };
        let (mut answers, mut objections) = (FuturesUnordered::new(), BTreeMap::new());
        for seed in &self.seed_addrs {
            match seeds::nodes_at(seed).await {
                Ok(nodes) => answers.extend(nodes.into_iter().map(ask)),
                Err(error) => drop(objections.insert(seed.clone(), error.to_string())),
            }
        }
        while let Some((addr, answer)) = answers.next().await {
            let cause = match answer {
                Ok(Ok(())) => continue,
                Ok(Err(BootstrapObjection::Member(cluster))) => {
                    return Err(BootstrapError::OthersHaveCluster { addr, cluster });
                }
                Ok(Err(BootstrapObjection::Bootstrapping)) => {
                    "it is bootstrapping a cluster itself".to_owned()
                }
                // The list may be the same on all nodes, and then it includes this node.
                Err(PeerCallError::Refused(refusal, _))
                    if matches!(*refusal, HandshakeError::SelfConnection { .. }) =>
                {
                    continue;
                }
                Err(failure) if !self.seed_addrs.contains(&addr) => {
                    format!(
                        "{failure}; if no node listens at this address of a name, list the address of each node instead"
                    )
                }
                Err(failure) => failure.to_string(),
            };
            objections.insert(addr, cause);
        }
        Ok(objections)
    }

    /// Waits long enough for members of an older cluster to connect. If one of them knows this node, the node stops.
    async fn listen_for_members(&self) -> Result<(), BootstrapError> {
        tokio::select! {
            biased;
            reason = self.local.lifecycle().stopping() => Err(BootstrapError::Stopped(reason)),
            () = tokio::time::sleep_until(self.foreign_nodes.all_connected_at()) => Ok(()),
        }
    }

    /// Decides to bootstrap, unless this node gave way to another node while it was asking.
    fn decide(&self) -> bool {
        let mut state = self.bootstrapping.lock();
        if *state == Bootstrapping::Asking {
            *state = Bootstrapping::Decided;
        }
        *state == Bootstrapping::Decided
    }

    fn set_bootstrapping(&self, state: Bootstrapping) {
        *self.bootstrapping.lock() = state;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn of_two_nodes_that_ask_each_other_one_gives_way() {
        let (mut low, mut high) = (Bootstrapping::Asking, Bootstrapping::Asking);
        assert_eq!(low.answer(1, 2), Err(BootstrapObjection::Bootstrapping));
        assert_eq!(high.answer(2, 1), Ok(()));
        assert_eq!((low, high), (Bootstrapping::Asking, Bootstrapping::Idle));
    }
    #[test]
    fn a_decision_is_not_taken_back() {
        let mut decided = Bootstrapping::Decided;
        assert_eq!(decided.answer(2, 1), Err(BootstrapObjection::Bootstrapping));
        assert_eq!(decided, Bootstrapping::Decided);
    }
}
