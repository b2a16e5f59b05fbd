//! [`Node`], the public handle of a running node, and the functions of [`Builder`] that start one.
//!
//! This layer knows the application's types: it encodes commands and decodes responses. The rest goes through [`untyped`] to the
//! components of the [main group](crate::main_group).

mod encoding;
mod reading;
pub(crate) mod row_check;
pub(crate) mod start;
pub(crate) mod subscription;
pub(crate) mod untyped;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quorate::sessions::RequestId;
use quorate::watch;

use crate::api::alarm::{Alarm, AlarmKind, LimitUsage};
use crate::api::attributes::{Attributes, AttributesChange, QuorumRule};
use crate::api::builder::Builder;
use crate::api::error::{
    BootstrapError, JoinError, MembershipError, NotAccepted, ProposeError, ReadError, StartError, StopReason,
};
use crate::api::history::History;
use crate::api::idempotency_key::IdempotencyKey;
use crate::api::leadership_watch::{Leader, LeadershipWatch};
use crate::api::member::{ClusterId, Member, NodeId};
use crate::api::membership_change::MembershipChange;
use crate::api::metrics::Metrics;
use crate::api::status::{Members, PeerCounters, QuorumStatus, Role, Status};
use crate::api::time::Time;
use crate::api::verification::{Divergence, RefillError, Refilled, Verification};
use crate::joining::VoteIntent;
use crate::node::start::RunningNode;
use crate::node::subscription::Subscription;
use crate::node::untyped::UntypedNode;
use crate::observe::alarms::limits;
use crate::observe::ready::NotReady;
use crate::observe::survey::{ClusterStatus, survey};
use crate::observe::{node_status, prometheus, quorum};
use crate::state::application::cluster_version::ClusterVersion;
use crate::state::application::disk_state_machine::{Disk, DiskStateMachine, Failed};
use crate::state::application::erased::ApplicationState;
use crate::state::application::feed::Feed;
use crate::state::application::response::EncodedResponse;
use crate::state::application::state_machine::StateMachine;
use crate::state::application::store::StoreOpener;
use crate::state::checks::command_types::ProgramCommands;
use crate::state::checks::divergences::MAIN;
use crate::state::records::idempotency::request_digest;
use crate::state::records::replicated_metadata::ReplicatedMetadata;
use crate::state::replicated::backing::StoreFactory;
use crate::storage::backup_file::{Backup, BackupError, BackupInfo};
use quorate_host::Host;

/// A running node. Clones are handles of the same node. When the last handle is dropped, the node stops at once, as in
/// a crash. To stop it in order, call [`shutdown`](Self::shutdown).
///
/// Most applications need only [`builder`](Self::builder), [`propose`](Self::propose), [`read`](Self::read), [`status`](Self::status)
/// and [`shutdown`](Self::shutdown). The methods are grouped by task:
///
/// - In the application: [writing and reading](#writing-and-reading), [timeouts](#timeouts), [clients that retry](#clients-that-retry),
///   [events and time](#events-and-time), [tasks on the leader](#tasks-on-the-leader), and [stopping](#stopping).
/// - For its operators: [monitoring](#monitoring), [membership](#membership), [maintenance](#maintenance),
///   [snapshots and backups](#snapshots-and-backups), and [divergence](#divergence). `quorate-service` builds its commands on these.
///
/// # Ways to propose
///
/// | the command comes from | one command | several commands |
/// |---|---|---|
/// | this process | [`propose`](Self::propose) | [`propose_many`](Self::propose_many) |
/// | a client that retries with a key, such as a UUID | [`propose_with_key`](Self::propose_with_key) | [`propose_many_with_key`](Self::propose_many_with_key) |
/// | a client that retries within a [session](crate::sessions) | [`propose_for_client`](Self::propose_for_client) | [`propose_many_for_clients`](Self::propose_many_for_clients) |
/// | a task that runs only on the leader | [`propose_as`](Self::propose_as) | |
pub struct Node<S> {
    inner: UntypedNode,
    state: Arc<ApplicationState<S>>,
    /// Nothing is sent. The channel closes when the last handle is dropped, and then the node stops.
    _handles: Arc<watch::Sender<()>>,
    down: watch::Receiver<bool>,
    /// Maximum duration of a request through this handle.
    timeout: Duration,
}

// For `Node<()>` only, so that `Node::builder` needs no type arguments.
impl Node<()> {
    /// Creates a builder from the node's id (unique in the cluster, never reused, not zero), its data directory, and
    /// the address on which it listens for other members (`host:port`; with port 0, the system chooses a port).
    pub fn builder(id: NodeId, data_dir: impl Into<PathBuf>, listen_addr: impl Into<String>) -> Builder {
        Builder::new(id, data_dir.into(), listen_addr.into())
    }
}

/// # Writing and reading
impl<S: StateMachine> Node<S> {
    pub(crate) fn new(running: RunningNode, state: Arc<ApplicationState<S>>) -> Self {
        let RunningNode { group, handles, down } = running;
        Self { inner: UntypedNode(group), state, _handles: Arc::new(handles), down, timeout: Duration::MAX }
    }

    pub(crate) fn inner(&self) -> &UntypedNode {
        &self.inner
    }

    fn request_timeout(&self) -> Duration {
        self.timeout.min(self.inner.local.timeouts().request)
    }

    /// Proposes a command, and returns the response of the state machine. By then, a quorum has stored the command on
    /// disk, and the leader has applied it.
    ///
    /// Works on any node: the command is forwarded to the leader. If the leader fails, the command is proposed to the next
    /// one, and still applied only once. Takes at most the builder's `request_timeout`. If the future is dropped, the
    /// command may still be applied.
    ///
    /// # Errors
    ///
    /// [`ProposeError`], which distinguishes commands that were not applied from those whose outcome is unknown. The
    /// latter means that the time was over before a leader answered.
    pub async fn propose(&self, command: S::Command) -> Result<S::Response, ProposeError> {
        self.encode_and_propose(command, None, self.request_timeout()).await
    }

    /// Proposes several commands at once, and returns the result of each, in order. Much cheaper than as many calls of
    /// [`propose`](Self::propose).
    ///
    /// This is not a transaction. Each command is checked, admitted, and applied or rejected on its own, and other
    /// commands may be applied between them. Those that are accepted are applied in the order of `commands`.
    ///
    /// The commands are proposed in parts of at most 512 commands and 1 MiB, one part after the other. All of them
    /// count towards the builder's [`in_flight_max`](Builder::in_flight_max); those beyond it fail with
    /// [`ProposeError::Overloaded`]. The call takes at most the builder's `request_timeout`. If the future is dropped,
    /// any of the commands may still be applied.
    ///
    /// # Errors
    ///
    /// Each result has its own [`ProposeError`], as from [`propose`](Self::propose).
    pub async fn propose_many(&self, commands: Vec<S::Command>) -> Vec<Result<S::Response, ProposeError>> {
        self.propose_many_for_clients(commands.into_iter().map(|command| (None, command)).collect()).await
    }

    /// Linearizable read, on any node that holds the state: `read` sees the effect of every command that was acknowledged before this call.
    ///
    /// The leader confirms that it still leads, and returns the index that must be applied first. This node waits until
    /// it has applied that index, and then calls `read` with the state. Keep `read` short: commands wait for it. Takes
    /// at most the builder's `request_timeout`. Cancellation safe.
    ///
    /// # Errors
    ///
    /// [`ReadError`]. `read` was not called.
    pub async fn read<T>(&self, read: impl FnOnce(&S) -> T) -> Result<T, ReadError> {
        let within = self.request_timeout();
        if S::IS_ON_DISK {
            return Box::pin(self.read_between_transactions(read, within)).await;
        }
        self.inner.wait_linearizable(within).await?;
        self.read_whole(read)
    }

    /// Reads the current state of this node, which may lack commands that other nodes have acknowledged.
    ///
    /// Never waits for the network, and works without a leader. Keep `read` short: commands wait for it. With a state on
    /// disk, the calling thread waits for the present transaction. Do not call this within another read: that can deadlock.
    ///
    /// It cannot fail, so it also shows a state that a majority has outvoted. Ask [`is_serving`](Self::is_serving) before you pass the result
    /// on; the routes of a service do that. With tables, `read` must pass on each of their errors.
    pub fn read_stale<T>(&self, read: impl FnOnce(&S) -> T) -> T {
        let _no_transaction = S::IS_ON_DISK.then(|| self.state.transactions.read_blocking());
        read(&self.state.read())
    }

    /// Returns a handle of the same node whose requests take at most `timeout`, and never longer than the builder's
    /// timeouts allow. For callers that stop waiting earlier than the node does, but need the reason of a failure.
    pub fn with_timeout(&self, timeout: Duration) -> Self {
        Self { timeout, ..self.clone() }
    }
}

/// # Clients that retry
///
/// A remote client that gets no response sends its request again, perhaps to another node. These methods apply such a request only once.
impl<S: StateMachine> Node<S> {
    /// As [`propose`](Self::propose), for a remote client that sends the same key with each copy of its request, to any node.
    ///
    /// The first copy is applied, and the others get its response, concurrent ones too. The cluster keeps the key for its
    /// [retention](Self::set_key_retention), by default one hour of [cluster time](crate::Time), also in snapshots and backups. **After
    /// that, a copy may be applied again.** The keys and their responses have a share of the [memory](Builder::memory_bytes_max).
    /// [`propose_for_client`](Self::propose_for_client) is faster, and needs no memory for each request.
    ///
    /// Copies are compared by their values, the names of their variants and fields, and the order of all sequences except a `HashSet`.
    /// A retry is also recognized after an upgrade that adds a field with a default, or reorders fields. If your own
    /// serde code writes a hash table as a list, a retry can be rejected as reused: prefer a `BTreeSet`. It was applied once then.
    ///
    /// # Errors
    ///
    /// As [`propose`](Self::propose); an error says nothing about other copies. [`NotAccepted::KeyReused`] if the key came with
    /// [another command](StateMachine::requested) before, and [`NotAccepted::KeysFull`].
    pub async fn propose_with_key(
        &self,
        key: IdempotencyKey,
        command: S::Command,
    ) -> Result<S::Response, ProposeError> {
        let result = self.propose_many_with_key(key, vec![command]).await?.pop();
        result.unwrap_or_else(|| Err(ProposeError::NoResponse { cause: "it is missing".to_owned() }))
    }

    /// As [`propose_many`](Self::propose_many), with one key as for [`propose_with_key`](Self::propose_with_key). Each command counts as
    /// a key.
    ///
    /// The batch ends at the first command that is not applied: the later ones get [`NotAccepted::EarlierFailed`]. A retry must have the same
    /// commands, and continues there. So the commands are applied in their order, however often the batch is sent; this needs cluster
    /// version 6. A batch must fit the limits on proposals in flight, or no retry completes it.
    ///
    /// # Errors
    ///
    /// That of the first command, or of one that is too large or cannot be encoded. The others were not proposed then.
    pub async fn propose_many_with_key(
        &self,
        key: IdempotencyKey,
        commands: Vec<S::Command>,
    ) -> Result<Vec<Result<S::Response, ProposeError>>, ProposeError> {
        let digest = request_digest::<S>(&commands).map_err(|cause| NotAccepted::Invalid { cause })?;
        let within = self.request_timeout();
        let mut encoded = Vec::with_capacity(commands.len());
        for command in commands {
            encoded.push(self.encode(command, key.envelope_bytes())?);
        }

        let results = self.inner.propose_with_key(key, digest, encoded, within).await;
        let results = results.map_err(Self::explained)?;
        Ok(results.into_iter().map(|result| self.decode(result.map(EncodedResponse::keyed))).collect())
    }

    /// As [`propose`](Self::propose), for a remote client that may send the same request to several nodes.
    ///
    /// The client creates the id with a [`sessions::Client`](crate::sessions::Client), and sends the request with it until
    /// it gets an answer. Without an id, this is [`propose`](Self::propose): a request that the client repeats is applied
    /// again.
    ///
    /// # Errors
    ///
    /// As [`propose`](Self::propose), and [`ProposeError::Expired`]. [`NotAccepted::Reused`] if the id came with another command before.
    /// Commands are compared as in [`propose_with_key`](Self::propose_with_key).
    pub async fn propose_for_client(
        &self,
        id: Option<RequestId>,
        command: S::Command,
    ) -> Result<S::Response, ProposeError> {
        self.encode_and_propose(command, id, self.request_timeout()).await
    }

    /// As [`propose_many`](Self::propose_many), with ids of remote clients as for
    /// [`propose_for_client`](Self::propose_for_client).
    ///
    /// # Errors
    ///
    /// Each result has its own, as from [`propose_for_client`](Self::propose_for_client).
    pub async fn propose_many_for_clients(
        &self,
        commands: Vec<(Option<RequestId>, S::Command)>,
    ) -> Vec<Result<S::Response, ProposeError>> {
        let within = self.request_timeout();
        let mut encoded = Vec::with_capacity(commands.len());
        for (id, command) in commands {
            encoded.push((id, self.encode_request(id, command)));
        }

        let results = self.inner.propose_many(encoded, within).await;
        results.into_iter().map(|result| self.decode(result)).collect()
    }

    async fn encode_and_propose(
        &self,
        command: S::Command,
        id: Option<RequestId>,
        within: Duration,
    ) -> Result<S::Response, ProposeError> {
        let encoded = self.encode_request(id, command)?;
        let result = self.inner.propose(encoded, id, within).await;
        self.decode(result)
    }
}

/// # Events and time
impl<S: StateMachine> Node<S> {
    /// As [`read`](Self::read), and also returns the index of the state, after which to [`subscribe`](Self::subscribe).
    ///
    /// # Errors
    ///
    /// As [`read`](Self::read).
    pub async fn read_at<T>(&self, read: impl FnOnce(&S) -> T) -> Result<(T, u64), ReadError> {
        self.read(|state| (read(state), self.index_of_state())).await
    }

    /// Subscribes to the events after a log index in a [`Feed`] of the state. Indexes are the same on all members, so a caller can
    /// continue on any of them.
    ///
    /// Each event comes once, in the order of the log, after its command is applied: on disk, after the transaction. If this member
    /// does not have them all, the subscription fails. Then begin again with [`read_at`](Self::read_at).
    pub fn subscribe<E: Clone + 'static>(&self, feed: fn(&S) -> &Feed<E>, after: u64) -> Subscription<E> {
        let (state, local) = (self.state.clone(), &self.inner.local);
        let batches = Box::new(move |after, last| Ok(Some(feed(&state.read()).offer(after, last))));
        Subscription::new(batches, local.state().clone(), local.lifecycle().clone(), after)
    }

    /// The cluster's time as far as this member knows, to show it. `None` until the state has used it.
    ///
    /// It relies on the clocks of this machine alone. Only the time in [`StateMachine::clock`] can decide anything.
    pub fn time(&self) -> Option<Time> {
        self.inner.time.estimate()
    }
}

/// # Tasks on the leader
impl<S: StateMachine> Node<S> {
    /// Runs a task on the leader only: starts `task` each time this node becomes the leader, and drops it when this
    /// node no longer leads. Returns when the node stops.
    ///
    /// Another node may become the leader before this node notices. So propose with [`propose_as`](Self::propose_as),
    /// and pass the [token](Leader::token) to every other system that the task controls.
    pub async fn run_on_leader<F: Future<Output = ()>>(&self, task: impl FnMut(Leader) -> F) -> StopReason {
        self.leadership().run_on_leader(task).await
    }

    /// Proposes a command that is applied only if this node leads in the term of `leader`, as
    /// [`leadership`](Self::leadership) or [`run_on_leader`](Self::run_on_leader) reported it.
    ///
    /// For tasks that run on the leader: a delayed command of a former leader is never applied after a command of its
    /// successor. If the leader changes before the command is committed, the next one knows whether it was applied.
    ///
    /// To bind a command to a revision of your data instead, put the expected revision into the command, and let the state
    /// machine compare it.
    ///
    /// # Errors
    ///
    /// As [`propose`](Self::propose); [`NotAccepted::NotLeader`] if the leader has changed, and the command was not and
    /// will not be applied.
    pub async fn propose_as(
        &self,
        leader: &Leader,
        command: S::Command,
    ) -> Result<S::Response, ProposeError> {
        let within = self.request_timeout();
        let encoded = self.encode(command, 0)?;
        let result = self.inner.propose_as(leader, encoded, within).await;
        self.decode(result)
    }

    /// The leader, if this node had contact with it within an election timeout.
    ///
    /// Send clients only to this one. [`leadership`](Self::leadership) keeps the last leader until there is another one, and at
    /// its address there may be a node of another cluster by then.
    pub fn leader(&self) -> Option<Leader> {
        let leader = self.inner.leadership.confirmed(&self.inner.local.metrics())?;
        self.leadership().current().filter(|known| known.id == leader)
    }

    /// Watches which node leads. Each leader has a fencing token.
    pub fn leadership(&self) -> LeadershipWatch {
        LeadershipWatch::new(self.inner.leadership.watch(), self.inner.local.lifecycle().watch())
    }
}

/// # Monitoring
impl<S: StateMachine> Node<S> {
    /// The status of this node.
    pub fn status(&self) -> Status {
        node_status::status(&self.inner)
    }

    /// Waits until this node does its part: it has caught up with a leader that can commit, and none of its disks hangs. For readiness
    /// checks, also of [log-only](Builder::log_only) nodes. Cancellation safe.
    ///
    /// A node that is new, upgraded or rebooted also waits up to five seconds until it has stored the cluster's [time](crate::Time).
    /// One that joins to replace the voter of its [machine](crate::membership::id_on_machine) waits until its promotion is granted or refused.
    /// The node of a [fleet](crate::fleet) is ready only after each replica that it had at its start has loaded and caught up.
    ///
    /// # Errors
    ///
    /// [`NotReady`], at the latest after `within`.
    pub async fn ready(&self, within: Duration) -> Result<(), NotReady> {
        self.inner.ready(within).await
    }

    /// The status, metrics and counters of this node in the text format of Prometheus.
    pub fn prometheus(&self) -> String {
        let (status, quorum) = (self.status(), self.quorum());
        prometheus::render(
            &status,
            &quorum,
            &self.members(),
            &self.metrics(),
            &self.peer_counters(),
            &limits(&self.inner),
            self.cluster_version(),
        ) + &prometheus::render_divergences(&self.divergences(), self.inner.verifier.undecided())
    }

    /// The uid of this node and the addresses that it advertises, with the actual port.
    pub fn member(&self) -> &Member {
        self.inner.local.member()
    }

    /// The cluster of this node, if it belongs to one.
    pub fn cluster_id(&self) -> Option<ClusterId> {
        self.inner.local.cluster_id()
    }

    /// What this node does in its cluster now.
    pub fn role(&self) -> Role {
        self.inner.leadership.role(&self.inner.local.metrics())
    }

    /// Whether this node is [log-only](Builder::log_only): it votes, but holds no state.
    #[doc(alias = "witness")]
    pub fn is_log_only(&self) -> bool {
        self.inner.local.is_log_only()
    }

    /// The index of the last log entry that is applied here.
    pub fn applied(&self) -> Option<u64> {
        self.inner.local.state().applied()
    }

    /// Raises an alarm of the application while `check` returns a text for it: what is wrong, and what to do.
    ///
    /// `check` is called whenever the [status](Self::status) is read, and once a second, so it must not block.
    pub fn raise_while(&self, kind: AlarmKind, check: impl Fn() -> Option<String> + Send + Sync + 'static) {
        self.inner.checks.add(Arc::new(move || check().map(|text| Alarm::new(kind, text))));
    }

    /// Shows a limit of the application in the metrics `quorate_limit_used` and `quorate_limit_max`, and raises
    /// [`AlarmKind::NearLimit`] with the `advice` before it is reached. `name` is a label of lowercase letters and `_`.
    ///
    /// `usage` returns how much is used, and the limit. It is called like the check of [`raise_while`](Self::raise_while).
    pub fn watch_limit(
        &self,
        name: &'static str,
        advice: &'static str,
        usage: impl Fn() -> (usize, usize) + Send + Sync + 'static,
    ) {
        let gauge = move || {
            let (used, max) = usage();
            LimitUsage { name, advice, used, max }
        };
        self.inner.checks.add_limit(name, Arc::new(gauge));
    }

    /// Counters of this node's connections to other nodes.
    pub fn peer_counters(&self) -> PeerCounters {
        PeerCounters::from(self.inner.peers.transport().metrics().as_ref())
    }

    /// Latencies and counts of this node's operations.
    pub fn metrics(&self) -> Metrics {
        node_status::operations(&self.inner)
    }

    /// The membership as known to this node. Only the leader knows the progress of each member.
    pub fn members(&self) -> Members {
        self.inner.leadership.members()
    }

    /// The membership as known to the leader, with the progress of each member.
    ///
    /// # Errors
    ///
    /// [`ReadError`], as for a linearizable read.
    pub async fn fetch_members(&self) -> Result<Members, ReadError> {
        self.inner.fetch_members(self.request_timeout()).await
    }

    /// The status of all members, as they report it now.
    ///
    /// Works on any node, also without a leader. Takes at most half a second: members that do not respond until then are
    /// missing in [`ClusterStatus::nodes`]. Cancellation safe.
    pub async fn cluster_status(&self) -> ClusterStatus {
        self.survey().await.0
    }

    /// As [`cluster_status`](Self::cluster_status), together with the quorums as the leader sees them.
    pub async fn survey(&self) -> (ClusterStatus, QuorumStatus) {
        survey(&self.inner).await
    }

    /// What the members remember of the last `span`. `Duration::MAX` gives all: ten minutes of load, and a hundred events.
    ///
    /// Works on any node, also without a leader. By default, waits up to two seconds for members that do not respond. Cancellation safe.
    pub async fn history(&self, span: Duration) -> History {
        self.inner.history(span).await
    }

    /// Which voters must agree, as known to this node. Only the leader knows whether enough of them respond.
    pub fn quorum(&self) -> QuorumStatus {
        quorum::status(&self.inner, &self.inner.local.metrics())
    }

    /// Says in sentences which losses of nodes and zones the present voters survive.
    ///
    /// In a fleet, it first names the groups that may not survive the loss of one node. Only the leader counts silent members as lost;
    /// [`Fleet::explain_quorum`](crate::fleet::Fleet::explain_quorum) does so on any node.
    ///
    /// Tries all combinations of up to 16 voters, so call it where blocking is allowed.
    pub fn explain_quorum(&self) -> Vec<String> {
        quorum::explained(&self.inner)
    }
}

/// # Membership
impl<S: StateMachine> Node<S> {
    /// Creates a cluster with this node as its only member, and returns when it leads.
    ///
    /// Asks the nodes named by the builder's [`join`](Builder::join) first, as [`Builder::bootstrap`] does. Idempotent:
    /// a node that created its cluster returns success again.
    ///
    /// # Errors
    ///
    /// [`BootstrapError::AlreadyInitialized`] if this node joined a cluster, [`BootstrapError::OthersHaveCluster`] if
    /// one of the asked nodes belongs to a cluster, and the other variants of [`BootstrapError`].
    pub async fn bootstrap(&self) -> Result<(), BootstrapError> {
        self.inner.bootstrap(self.timeout).await
    }

    /// Joins the cluster of the members at these addresses (`host:port`). One reachable member is enough. Retries for
    /// the builder's `join_timeout`. Idempotent.
    ///
    /// Returns when the node has caught up and is a voter. If that takes longer than `join_timeout`, this returns
    /// earlier, and the node catches up in the background.
    ///
    /// # Errors
    ///
    /// [`JoinError`].
    pub async fn join(&self, members: &[String]) -> Result<(), JoinError> {
        let _pending = self.inner.joining.begin_promotion();
        self.inner.joining.record_intent_to_vote().await?;
        self.join_keeping_role(members).await
    }

    /// As [`join`](Self::join), but a node that was added as a learner stays one, as with [`Builder::join`]. For `quorate-service`; not a
    /// stable API.
    #[doc(hidden)]
    pub async fn join_keeping_role(&self, members: &[String]) -> Result<(), JoinError> {
        let _pending = self.inner.joining.begin_promotion();
        self.inner.join(members, VoteIntent::UnlessMember, self.timeout).await?;
        if self.inner.joining.is_joining().await {
            self.inner.vote_when_ready(self.timeout.min(self.inner.local.timeouts().join)).await;
        }
        Ok(())
    }

    /// As [`join`](Self::join), but the node stays a learner until it is [promoted](Self::promote).
    ///
    /// # Errors
    ///
    /// [`JoinError`].
    pub async fn join_as_learner(&self, members: &[String]) -> Result<(), JoinError> {
        self.inner.join(members, VoteIntent::Unchanged, self.timeout).await
    }

    /// Adds a learner: a member that receives the log and does not vote. Works on any node; the leader decides.
    /// Idempotent: adding the same member again succeeds, and can change its addresses.
    ///
    /// # Errors
    ///
    /// [`MembershipError::DuplicateNode`], [`IdReused`](MembershipError::IdReused),
    /// [`AddressInUse`](MembershipError::AddressInUse), [`Invalid`](MembershipError::Invalid),
    /// [`ChangeInProgress`](MembershipError::ChangeInProgress).
    pub async fn add_learner(&self, id: NodeId, member: Member) -> Result<(), MembershipError> {
        self.inner.change(MembershipChange::AddLearner { id, member }, self.request_timeout()).await
    }

    /// Makes a learner a voter, if it has caught up. Works on any node; the leader decides. Idempotent.
    ///
    /// # Errors
    ///
    /// [`MembershipError::LearnerNotReady`], [`UnknownNode`](MembershipError::UnknownNode),
    /// [`ChangeInProgress`](MembershipError::ChangeInProgress).
    pub async fn promote(&self, id: NodeId) -> Result<(), MembershipError> {
        self.inner.change(MembershipChange::Promote { id }, self.request_timeout()).await
    }

    /// As [`promote`](Self::promote), but waits for the learner to catch up. Fails if the learner makes no progress
    /// for `within`.
    ///
    /// # Errors
    ///
    /// As [`promote`](Self::promote); [`MembershipError::LearnerNotReady`] if the learner makes no progress in time.
    pub async fn promote_within(&self, id: NodeId, within: Duration) -> Result<(), MembershipError> {
        self.inner.change_when_ready(MembershipChange::Promote { id }, within, self.timeout).await
    }

    /// Removes a voter or a learner permanently: its id can never be reused. Works on any node; the leader decides. A
    /// leader can remove itself: it transfers leadership first. A node [with clients](Self::delay_removal_while) takes up to eight seconds
    /// longer. Idempotent.
    ///
    /// In a [fleet](crate::fleet), the node's replicas first move to other members, and this waits for as long as the moves make progress.
    /// Replicas do not move back if the removal then fails.
    ///
    /// # Errors
    ///
    /// [`MembershipError::EmptyVoters`], [`WouldLoseQuorum`](MembershipError::WouldLoseQuorum),
    /// [`UnknownNode`](MembershipError::UnknownNode), [`ChangeInProgress`](MembershipError::ChangeInProgress),
    /// [`HasReplicas`](MembershipError::HasReplicas).
    pub async fn remove(&self, id: NodeId) -> Result<(), MembershipError> {
        self.inner.change_when_drained(MembershipChange::Remove { id }, self.timeout).await
    }

    /// Like [`remove`](Self::remove), but the groups of a fleet lose their replicas on that node. **They may lose their quorum, or their
    /// only copy.** Use it for a node whose data is lost, and then [replace](Self::replace) that node, or
    /// [recover](crate::fleet::Fleet::recover) the groups.
    ///
    /// # Errors
    ///
    /// As for [`remove`](Self::remove): the cluster itself must keep its quorum.
    pub async fn force_remove(&self, id: NodeId) -> Result<(), MembershipError> {
        self.inner.change(MembershipChange::ForceRemove { id }, self.request_timeout()).await
    }

    /// Replaces member `old`, dead or alive, with member `new`: waits until `new` has caught up, and swaps the two in
    /// one change. Works on any node. Fails if `new` makes no progress for the builder's `request_timeout`. Idempotent.
    ///
    /// In a [fleet](crate::fleet), the replicas of `old` first move to `new`.
    ///
    /// # Errors
    ///
    /// Those of [`promote`](Self::promote) and [`remove`](Self::remove).
    pub async fn replace(&self, old: NodeId, new: NodeId) -> Result<(), MembershipError> {
        self.inner.replace(old, new, None, self.timeout).await
    }

    /// As [`replace`](Self::replace), for a node that has not joined yet: adds it as a learner first. The new node can
    /// have the address of a dead member.
    ///
    /// Changes nothing if `old` is unknown, or cannot be replaced now. If a later step fails, for example because the new
    /// node does not catch up, that node stays a learner: call this again, or [remove](Self::remove) it.
    ///
    /// # Errors
    ///
    /// Those of [`add_learner`](Self::add_learner) and [`replace`](Self::replace).
    pub async fn replace_with(
        &self,
        old: NodeId,
        new: NodeId,
        member: Member,
    ) -> Result<(), MembershipError> {
        self.inner.replace(old, new, Some(member), self.timeout).await
    }

    /// Makes exactly these members the voters, in one joint change. All other voters are removed permanently; other
    /// learners stay learners. Works on any node; the leader decides. Idempotent.
    ///
    /// # Errors
    ///
    /// Those of [`promote`](Self::promote) and [`remove`](Self::remove).
    pub async fn set_voters(&self, voters: BTreeSet<NodeId>) -> Result<(), MembershipError> {
        self.inner.change_when_drained(MembershipChange::SetVoters { voters }, self.timeout).await
    }

    /// The attributes of each member, as known to this node. Members with default attributes are missing.
    pub fn attributes(&self) -> BTreeMap<NodeId, Attributes> {
        self.inner.local.state().members().settings.members.clone()
    }

    /// Changes attributes of a member, such as its zone. Works on any node; the leader decides. Idempotent.
    ///
    /// # Errors
    ///
    /// [`MembershipError::UnknownNode`], [`Invalid`](MembershipError::Invalid).
    pub async fn set_attributes(
        &self,
        id: NodeId,
        attributes: AttributesChange,
    ) -> Result<(), MembershipError> {
        if attributes.log_only.is_some() {
            let cause = "a node is log-only from its first start; let a new one join, started with log_only";
            return Err(MembershipError::Invalid { cause: cause.to_owned() });
        }
        self.inner.change(MembershipChange::SetAttributes(id, attributes), self.request_timeout()).await
    }

    /// Sets which voters must agree. Works on any node; the leader decides. Idempotent.
    ///
    /// The cluster keeps the kind of rule when its voters change.
    ///
    /// # Errors
    ///
    /// [`MembershipError::RuleMismatch`], [`NoQuorum`](MembershipError::NoQuorum),
    /// [`ChangeInProgress`](MembershipError::ChangeInProgress), [`Invalid`](MembershipError::Invalid).
    pub async fn set_quorum_rule(&self, rule: QuorumRule) -> Result<(), MembershipError> {
        self.inner.change(MembershipChange::SetRule(rule), self.request_timeout()).await
    }
}

/// # Maintenance
impl<S: StateMachine> Node<S> {
    /// Reads the files for [TLS](crate::tls) again now, instead of within five seconds. Does nothing without TLS.
    ///
    /// Connections that the new files no longer allow are closed within ten seconds: requests in flight on them can finish.
    ///
    /// # Errors
    ///
    /// If the files cannot be used. The node then continues with the old ones.
    #[cfg(feature = "tls")]
    pub async fn reload_tls(&self) -> Result<(), crate::tls::TlsError> {
        self.inner.eligibility.certificates().reload().await
    }

    /// The cluster version (`docs/how-to/upgrade.md#the-cluster-version`), as far as this node has applied the log.
    pub fn cluster_version(&self) -> u32 {
        self.inner.local.state().cluster_version().0
    }

    /// Raises the cluster version (`docs/how-to/upgrade.md#the-cluster-version`) to the newest one of this release now, also if a
    /// member [holds it](Builder::hold_cluster_version). No member can go back to an earlier release afterwards.
    ///
    /// Without this call, the version rises an hour after all members read it. [`survey`](Self::survey) tells when.
    ///
    /// # Errors
    ///
    /// [`MembershipError::Invalid`] if a member is down, or does not read that version.
    pub async fn raise_cluster_version(&self) -> Result<(), MembershipError> {
        let raise = MembershipChange::RaiseVersion(ClusterVersion::NEWEST.0);
        self.inner.change(raise, self.request_timeout()).await
    }

    /// The time for which the cluster keeps [idempotency keys](Self::propose_with_key).
    ///
    /// # Errors
    ///
    /// As [`read`](Self::read).
    pub async fn key_retention(&self) -> Result<Duration, ReadError> {
        self.inner.reads.catch_up(self.request_timeout()).await?;
        Ok(self.inner.local.state().keys().retention().duration())
    }

    /// Sets the time for which the cluster keeps [idempotency keys](Self::propose_with_key), also in all groups of a fleet. The default is
    /// one hour. Works on any node. Idempotent.
    ///
    /// The setting also applies to the keys that are kept already. So a shorter one makes room at once, and a retry that comes later than
    /// that after its first copy may be applied again.
    ///
    /// # Errors
    ///
    /// [`MembershipError::Invalid`] before cluster version 6, or unless `retention` is whole seconds, from one second to 30 days.
    pub async fn set_key_retention(&self, retention: Duration) -> Result<(), MembershipError> {
        let change = MembershipChange::SetKeyRetention(retention);
        change.check()?;
        let is_ready = || self.inner.local.state().cluster_version() >= ClusterVersion::V6;
        if !is_ready() {
            // This node may lag behind the raise. If it cannot catch up, the change below would fail too.
            drop(self.inner.reads.catch_up(self.request_timeout()).await);
        }
        if !is_ready() {
            let cause = format!(
                "the key retention needs cluster version 6, and this node knows of version {}; check that the cluster runs, and complete \
                 its upgrade",
                self.cluster_version()
            );
            return Err(MembershipError::Invalid { cause });
        }
        self.inner.change(change, self.request_timeout()).await
    }

    /// Transfers leadership to a voter, and returns when that voter leads. Works on any node.
    ///
    /// # Errors
    ///
    /// [`MembershipError::UnknownNode`], [`NotVoter`](MembershipError::NotVoter),
    /// [`Invalid`](MembershipError::Invalid) if the voter cannot lead, for example because its disk hangs, and
    /// [`NotTakenOver`](MembershipError::NotTakenOver) if the voter did not respond, or another one took over. The transfer begins
    /// only when the voter responds, so one that is down interrupts no writes. If it has begun and no new leader is known in time, the
    /// [outcome is unknown](MembershipError::OutcomeUnknown).
    pub async fn transfer_leader(&self, to: NodeId) -> Result<(), MembershipError> {
        self.inner.transfer_leader(to, self.request_timeout()).await
    }

    /// Transfers leadership to the best other voter, if this node has it. Returns whether this node is not the leader afterwards: it
    /// stays the leader if no other voter can take over. A node with the greatest [priority](Builder::priority) gets it back later.
    pub async fn step_down(&self) -> bool {
        self.inner.step_down().await
    }
}

/// # Snapshots and backups
impl<S: StateMachine> Node<S> {
    /// Takes a snapshot on this node. Returns the log index that it covers, once the snapshot is durable.
    ///
    /// # Errors
    ///
    /// [`ReadError::SnapshotUnfinished`] if the snapshot takes longer than the builder's `request_timeout`; it
    /// continues in the background. [`ReadError::Uninitialized`] if the node has applied nothing yet.
    /// [`ReadError::Stopped`] if the node has stopped. [`ReadError::SnapshotFailed`] if the snapshot cannot be written, or would prevent
    /// the rollback of a changed `apply` (`docs/how-to/divergence.md#after-a-changed-apply`).
    pub async fn snapshot(&self) -> Result<u64, ReadError> {
        self.inner.snapshot(self.request_timeout()).await
    }

    /// Takes a backup on this node: a snapshot with every command that was acknowledged before this call. Works on any
    /// member that serves reads, while commands go on. Read the backup where blocking is allowed, and write it to a
    /// [`BackupFile`](crate::recovery::BackupFile).
    ///
    /// Waits as long as the snapshot takes. Cancellation safe.
    ///
    /// # Errors
    ///
    /// [`BackupError::NotTaken`], with the reasons of [`read`](Self::read) and [`snapshot`](Self::snapshot).
    pub async fn backup(&self) -> Result<Backup, BackupError> {
        self.inner.backup(self.request_timeout()).await
    }

    /// As [`backup`](Self::backup), also if a majority has outvoted the state of this node. Use it to rescue a minority that was right.
    ///
    /// # Errors
    ///
    /// As [`backup`](Self::backup), except for [`ReadError::Diverged`].
    pub async fn force_backup(&self) -> Result<Backup, BackupError> {
        self.inner.force_backup(self.request_timeout()).await
    }

    /// Takes a [`backup`](Self::backup), and writes it to this file, which appears once it is complete, verified and
    /// durable. Returns what it holds. [`restore`](crate::recovery::restore) begins a new cluster with it.
    ///
    /// If the future is dropped, the file may still be written.
    ///
    /// # Errors
    ///
    /// [`BackupError`]. An older file with this name is unchanged.
    pub async fn backup_to(&self, file: impl Into<PathBuf>) -> Result<BackupInfo, BackupError> {
        let (file, backup) = (file.into(), self.backup().await?);
        let written = Host::default().blocking(move || backup.write_to(file)).await;
        let info =
            written.unwrap_or_else(|error| Err(StartError::Storage { cause: error.to_string() }.into()));
        info.inspect(|_| self.note_backup(Duration::ZERO))
    }
}

/// # Divergence
impl<S: StateMachine> Node<S> {
    /// [Compares](crate::docs::divergence) the recent responses and the states of all members, while commands go on. A member that differs
    /// raises an alarm, and one that agrees again ends it. In a fleet, this covers the catalog; see [`Fleet::verify`](crate::fleet::Fleet::verify).
    ///
    /// Works on any node, also without a leader. Takes as long as the members need to read their states. Cancellation safe.
    ///
    /// # What a digest misses
    ///
    /// | kind of state | its digest misses |
    /// |---|---|
    /// | serde | what `Serialize` omits, the sign of a zero, the order within a map, and within a list if `IS_ORDERED` is false |
    /// | tables | the same, within each row |
    /// | your own `Snapshot` | values that have changed places, if `IS_ORDERED` is false |
    /// | your own storage engine | what snapshots lack, such as an index |
    ///
    /// Mark a local cache with `#[serde(skip)]`. If your snapshots are compressed or contain a date, implement `Snapshot::write_compared`.
    ///
    /// # Members with different executables
    ///
    /// During an upgrade, two members compare a response or a state only if it has the same fields on both. For a state, `COMMAND_VERSION`
    /// and `DROPPED_FIELDS` must be equal too. A state without serde needs equal values of `COMMAND_VERSION` and
    /// `compared_version`. Otherwise the members are reported as not compared.
    pub async fn verify(&self) -> Verification {
        self.inner.verify(None).await
    }

    /// Replaces the state of a member that differs by that of the majority. If no majority agrees, name the right member in `from`.
    ///
    /// The member first saves its state as a backup in its data directory. It goes on voting. Works on any node, and takes as long as the
    /// transfer and two verifications. If the future is dropped, the refill may continue.
    ///
    /// # Errors
    ///
    /// [`RefillError`], also if the member does not differ.
    pub async fn refill(&self, member: NodeId, from: Option<NodeId>) -> Result<Refilled, RefillError> {
        self.inner.refill(None, member, from).await
    }

    /// How this node is known to differ from other members, or from what it had computed before its restart. In a fleet, for all its groups.
    pub fn divergences(&self) -> Vec<Divergence> {
        self.inner.verifier.divergences()
    }

    /// False while a majority has outvoted the state of this node.
    ///
    /// Its reads, backups and subscriptions then fail, and it is not [ready](Self::ready). It sends no snapshot, even if a quorum depends on
    /// that. It still votes, stores entries and forwards commands. In a fleet, this is about the catalog; an outvoted replica of a group
    /// fails only the reads of that group.
    pub fn is_serving(&self) -> bool {
        self.inner.local.state().divergences.serves(MAIN)
    }
}

/// # Stopping
impl<S: StateMachine> Node<S> {
    /// Why this node has stopped, if it has. [`stopped`](Self::stopped) waits for it.
    pub fn stop_reason(&self) -> Option<StopReason> {
        self.inner.local.lifecycle().stop_reason()
    }

    /// Waits until the node has stopped, and returns the reason. Cancellation safe.
    pub async fn stopped(&self) -> StopReason {
        let reason = self.inner.local.lifecycle().stopping().await;
        self.wait_down().await;
        reason
    }

    /// Stops the node gracefully: a leader first transfers leadership to an eligible voter, a preferred one first. Takes about two
    /// election timeouts at most, plus the time to finish pending writes. Idempotent. Proposals in flight end with an unknown outcome.
    ///
    /// A state on disk is synced, so the next start does not apply its commands again.
    pub async fn shutdown(&self) {
        self.inner.prepare_stop().await;
        self.inner.local.lifecycle().stop_gracefully();
        self.wait_down().await;
    }

    /// The first step of [`shutdown`](Self::shutdown): transfers leadership, and declines it from now on. The node still serves, so call
    /// this while your clients move to other members. Cancellation safe.
    pub async fn prepare_shutdown(&self) {
        self.inner.transfer.prepare_stop().await;
    }

    /// Lets the clients of your own server move to other members before this node is removed or replaced. A service does this by itself.
    ///
    /// If `has_clients` returns true when the leader is about to remove this node, the node stops being [ready](Self::ready), declines
    /// leadership, and goes on serving. The removal waits until `has_clients` returns false, for at most eight seconds, or four fifths of the
    /// request timeout. If the removal fails, the node is ready again three seconds later. `has_clients` must not block.
    pub fn delay_removal_while(&self, has_clients: impl Fn() -> bool + Send + Sync + 'static) {
        self.inner.local.removal_notice().add_client_check(Arc::new(has_clients));
    }

    /// Stops the node at once, as a crash would, without transferring leadership. Returns when its files and its port
    /// are released. Idempotent.
    pub async fn abort(&self) {
        self.inner.local.lifecycle().stop(StopReason::Shutdown);
        self.wait_down().await;
    }

    async fn wait_down(&self) {
        // An error means that the node's task has ended, and so has the node.
        let _ = self.down.clone().wait_for(|down| *down).await;
    }
}

// These methods only connect the node with `quorate-service`.
#[doc(hidden)]
impl<S: StateMachine> Node<S> {
    /// Returns a handle of the same node that does not know the types of the application. It can do everything but propose
    /// commands and read the state. For code that serves nodes with different state machines.
    pub fn untyped(&self) -> Node<()> {
        Node {
            inner: self.inner.clone(),
            state: ApplicationState::new(()),
            _handles: self._handles.clone(),
            down: self.down.clone(),
            timeout: self.timeout,
        }
    }

    /// While the clients of this node [delay its removal](Self::delay_removal_while): the time at which the delay ends.
    #[doc(hidden)]
    pub fn removal_deadline(&self) -> watch::Receiver<Option<tokio::time::Instant>> {
        self.inner.local.removal_notice().watch_deadline()
    }

    /// The replicated metadata as applied on this node: a few bytes that all members hold beside the state, also in snapshots and
    /// backups. Code that serves any application keeps its access tokens there.
    pub fn metadata(&self) -> ReplicatedMetadata {
        self.inner.local.state().metadata()
    }

    /// The present limit of the [`metadata`](Self::metadata): [`ReplicatedMetadata::BYTES_MAX`] or [`ReplicatedMetadata::FLEET_BYTES_MAX`].
    pub fn metadata_bytes_max(&self) -> usize {
        self.inner.proposals.metadata_bytes_max()
    }

    /// Replaces the [`metadata`](Self::metadata) if it still has this revision. Returns whether it has this content then.
    ///
    /// # Errors
    ///
    /// As [`propose`](Self::propose).
    pub async fn set_metadata(&self, revision: u64, bytes: impl Into<Bytes>) -> Result<bool, ProposeError> {
        self.inner.set_metadata(revision, bytes.into(), self.request_timeout()).await
    }

    /// Whether this node has no link with the leader, and another member confirms that its [`metadata`](Self::metadata) is current.
    pub async fn relay_confirms_metadata(&self) -> bool {
        self.inner.relay_confirms_metadata(self.request_timeout()).await
    }

    /// Stretches a limit for calls between members, if the election timeout is longer than by default.
    pub fn scaled_timeout(&self, limit: Duration) -> Duration {
        self.inner.local.timeouts().scaled(limit)
    }

    /// Whether this node of a fleet is known to have applied every [enforced](Self::enforce_metadata) change of the metadata.
    pub fn has_metadata_lease(&self) -> bool {
        self.inner.reads.has_metadata_lease()
    }

    /// Renews the metadata lease of this node of a fleet, until the future is dropped.
    pub async fn keep_metadata_lease(&self) {
        self.inner.keep_metadata_lease().await;
    }

    /// Waits until each node has applied the committed metadata, or has lost its lease. If that would take longer than `within`, the
    /// error is the rest of the wait.
    pub async fn enforce_metadata(&self, within: Duration) -> Result<(), Duration> {
        self.inner.enforce_metadata(within).await
    }

    /// Asks the other voters with a state, the leader first, until one [answers](Self::answer_with). Each has `within`
    /// for that. `None` if none answers. Cancellation safe.
    ///
    /// For a log-only node that needs something from the state, such as whether a client may see its metrics. The answer
    /// is as recent as a [stale read](Self::read_stale) on that voter.
    pub async fn ask_voters(&self, question: &[u8], within: Duration) -> Option<Vec<u8>> {
        self.inner.ask_voters(Bytes::copy_from_slice(question), within).await.map(Vec::from)
    }

    /// Sets how this node answers the [questions](Self::ask_voters) of other members.
    ///
    /// `answer` must not block. It must not own a handle of this node, which would then never be dropped.
    pub fn answer_with(&self, answer: impl Fn(&[u8]) -> Vec<u8> + Send + Sync + 'static) {
        self.inner.queries.answer_with(Arc::new(answer));
    }

    /// Tells this node that a [`backup`](Self::backup) was stored `age` ago, for its [`history`](Self::history).
    /// [`backup_to`](Self::backup_to) does this itself.
    pub fn note_backup(&self, age: Duration) {
        self.inner.history_store.note_backup(age);
    }
}

impl<S> Clone for Node<S> {
    fn clone(&self) -> Self {
        Self {
            inner: self.inner.clone(),
            state: self.state.clone(),
            _handles: self._handles.clone(),
            down: self.down.clone(),
            timeout: self.timeout,
        }
    }
}

impl<S> std::fmt::Debug for Node<S> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Node").field("id", &self.inner.local.id()).finish_non_exhaustive()
    }
}

impl Builder {
    /// Checks the options, opens or formats the data directory, listens, and starts the node.
    ///
    /// `machine` is the state before any command, and must be the same on every node. The contents of the data
    /// directory are applied to it before this returns.
    ///
    /// With [`join`](Self::join) and a fresh directory, this returns when the node is a voter, or after
    /// [`join_timeout`](Self::join_timeout), while the node catches up in the background.
    ///
    /// Not cancellation safe: a dropped future may leave a formatted directory, which a later start resumes.
    ///
    /// # Errors
    ///
    /// [`StartError`]. No task keeps running after an error.
    pub async fn start<S: StateMachine>(self, machine: S) -> Result<Node<S>, StartError> {
        self.start_for::<S, S>(machine).await
    }

    /// Starts a node whose members must agree on the command type of `App`. In a fleet, that is the state of the groups.
    pub(crate) async fn start_for<S: StateMachine, App: StateMachine>(
        self,
        machine: S,
    ) -> Result<Node<S>, StartError> {
        let commands = ProgramCommands::of::<App>(self.has_groups, self.accepted_command_type.clone());
        self.check()?;
        let state = ApplicationState::new(machine);
        let running = UntypedNode::start(self, StoreFactory::Memory(state.clone()), commands).await?;
        Ok(Node::new(running, state))
    }

    /// As [`start`](Self::start), for a state that the application keeps in a storage engine on disk.
    ///
    /// `open` opens the state in a folder, or creates an empty one if the folder is empty. It is called at the start, and
    /// again when the node receives the whole state from another member. The folders are in the data directory, below
    /// `state`, and belong to the application alone.
    ///
    /// After a restart, only the commands are applied that the state lacks. The log is kept up to half the size of the state,
    /// regardless of [`snapshot_keep`](Self::snapshot_keep), so that members that were away receive only what they missed.
    ///
    /// Some storage engines, such as redb, open a file only once in a process. To start a stopped node again in the same process, drop
    /// all handles of the old one first.
    ///
    /// A [log-only](Self::log_only) node calls `open` once, for an empty state to which nothing is applied.
    ///
    /// A node that had its state in memory moves it to disk: its snapshot is passed to
    /// [`read_snapshot`](DiskStateMachine::read_snapshot), which must be able to read it.
    ///
    /// # Errors
    ///
    /// As [`start`](Self::start), and [`StartError::State`] if the state cannot be opened.
    pub async fn start_on_disk<S: DiskStateMachine>(
        self,
        open: impl Fn(&Path) -> Result<S, Failed> + Send + Sync + 'static,
    ) -> Result<Node<Disk<S>>, StartError> {
        self.check()?;
        let commands = ProgramCommands::of::<Disk<S>>(false, self.accepted_command_type.clone());
        let states = StoreOpener::new(open);
        let running = UntypedNode::start(self, StoreFactory::Disk(states.clone()), commands).await?;
        let unopened = || StartError::Storage { cause: "the state is not open".to_owned() };
        Ok(Node::new(running, states.shown().ok_or_else(unopened)?))
    }
}
