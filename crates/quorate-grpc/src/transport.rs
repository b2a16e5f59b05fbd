//! [`Transport`]: the connections of one node, and its calls to others.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use quorate::RaftTypeConfig;
use quorate::rt::nonpoison::Mutex;
use tokio::time::timeout;

use crate::admission::{Admission, ConnectionPurpose};
use crate::error::{CallError, HandshakeError, TransportError};
use crate::identity::{Identity, NodeTag, PeerAddress};
use crate::inner::TransportInner;
use crate::io::{Certificate, Connector, TcpConnector};
use crate::metrics::TransportMetrics;
use crate::options::{PROTOCOL, TransportOptions};
use crate::peer::{self, Lane, Peer, PeerConnection};
use crate::roster::Roster;
use crate::wire;

/// Maximum number of peers kept in memory; beyond it, unused ones are dropped.
const PEERS_MAX: usize = 256;

/// The transport of one node. Clones are cheap and share the same transport.
///
/// Requires a Tokio runtime.
#[derive(Clone)]
pub struct Transport {
    pub(crate) inner: Arc<TransportInner>,
    pub(crate) peers: Arc<PeerTable>,
}

/// The nodes that this one connects to, by their ids.
#[derive(Default)]
pub(crate) struct PeerTable(Mutex<BTreeMap<String, Arc<Peer>>>);

impl Transport {
    /// Creates the transport of the node `identity`, over plain TCP.
    pub fn new(identity: Identity, roster: Arc<dyn Roster>, options: TransportOptions) -> Self {
        Self::with_connector(identity, roster, options, Arc::new(TcpConnector))
    }

    /// Same as [`new`](Self::new), but over connections from `connector`, for example with TLS.
    pub fn with_connector(
        identity: Identity,
        roster: Arc<dyn Roster>,
        mut options: TransportOptions,
        connector: Arc<dyn Connector>,
    ) -> Self {
        options.protocol.min = options.protocol.min.max(PROTOCOL.min);
        options.protocol.max = options.protocol.max.min(PROTOCOL.max);
        let admission = Admission::new(identity, roster, options.protocol, options.message_size_max);
        let inner = TransportInner {
            admission,
            options,
            metrics: Arc::default(),
            connector,
            refusals_said: Mutex::default(),
            closing: AtomicBool::new(false),
        };
        Self { inner: Arc::new(inner), peers: Arc::default() }
    }

    /// Counters of this transport.
    pub fn metrics(&self) -> &Arc<TransportMetrics> {
        &self.inner.metrics
    }

    /// Calls a member of the cluster. `kind` names the call, `body` holds its arguments. Returns the handler's
    /// response.
    ///
    /// Uses the existing connection to the member, or creates one. Dropping the future does not undo the call.
    ///
    /// # Errors
    /// [`CallError::NotDelivered`] if the member has not acted on the call. [`CallError::OutcomeUnknown`] if it may
    /// have, for example if there is no response within `ttl`.
    pub async fn call<C>(
        &self,
        target: &C::NodeId,
        node: &C::Node,
        kind: u32,
        body: Bytes,
        ttl: Duration,
    ) -> Result<Bytes, CallError>
    where
        C: RaftTypeConfig,
        C::Node: PeerAddress,
    {
        self.call_on::<C>(Lane::Bulk, target, node, kind, body, ttl).await
    }

    /// As [`call`](Self::call), on the given connection. A call on [`Lane::Control`] must be small, because it delays heartbeats.
    ///
    /// # Errors
    /// See [`call`](Self::call).
    pub async fn call_on<C>(
        &self,
        lane: Lane,
        target: &C::NodeId,
        node: &C::Node,
        kind: u32,
        body: Bytes,
        ttl: Duration,
    ) -> Result<Bytes, CallError>
    where
        C: RaftTypeConfig,
        C::Node: PeerAddress,
    {
        let peer = self.peer::<C>(target, node);
        let reply = peer.request(lane, ttl, |link| send_call(link, kind, body, ttl)).await?;
        Ok(reply.body)
    }

    /// Size in bytes of a call that the link to a member carries at once. A larger one delays the calls behind it.
    pub fn call_size<C>(&self, target: &C::NodeId, node: &C::Node) -> usize
    where
        C: RaftTypeConfig,
        C::Node: PeerAddress,
    {
        self.peer::<C>(target, node).window()
    }

    /// Calls the node at `address`, for example to join its cluster. That node must belong to this node's cluster; if
    /// this node has none, any cluster will do. Uses a new connection for this call only.
    ///
    /// # Errors
    /// See [`call`](Self::call).
    pub async fn call_address(
        &self,
        address: &str,
        kind: u32,
        body: Bytes,
        ttl: Duration,
    ) -> Result<Bytes, CallError> {
        let connecting = peer::connect(&self.inner, address, None, ConnectionPurpose::Calls, || {});
        self.call_once(address, connecting, kind, body, ttl).await
    }

    /// As [`call`](Self::call), but uses a new connection for this call only. This tests the link, and a call that gets stuck delays no other.
    ///
    /// # Errors
    /// See [`call`](Self::call). The connection and the response each have `ttl`.
    pub async fn call_on_new_connection<C>(
        &self,
        target: &C::NodeId,
        node: &C::Node,
        kind: u32,
        body: Bytes,
        ttl: Duration,
    ) -> Result<Bytes, CallError>
    where
        C: RaftTypeConfig,
        C::Node: PeerAddress,
    {
        let (tag, address) = (NodeTag { node_id: target.to_string(), uid: node.uid() }, node.peer_address());
        // Not the shared peer, which would log the end of this connection as an outage.
        let peer = Arc::new(Peer::new(tag, address.clone(), Arc::downgrade(&self.inner)));
        self.call_once(&address, async move { peer.dial(Lane::Bulk).await }, kind, body, ttl).await
    }

    async fn call_once(
        &self,
        address: &str,
        connecting: impl Future<Output = Result<PeerConnection, TransportError>>,
        kind: u32,
        body: Bytes,
        ttl: Duration,
    ) -> Result<Bytes, CallError> {
        let link = timeout(ttl, connecting).await.unwrap_or_else(|_| {
            let message = format!("no connection within {ttl:?}");
            Err(TransportError::Connect { address: address.to_string(), message })
        })?;
        let error = match timeout(ttl, send_call(link, kind, body, ttl)).await {
            Ok(Ok(reply)) => return Ok(reply.into_inner().body),
            Ok(Err(status)) => TransportError::from_status(&status),
            Err(_) => TransportError::TimedOut(ttl),
        };
        self.inner.metrics.count_failure(&error);
        Err(error.into())
    }

    /// Whether a connection with the member with this data directory is open, in either direction. `None`: with any member.
    pub fn is_connected(&self, uid: Option<u128>) -> bool {
        self.inner.admission.connection(uid).is_some()
    }

    /// The peers with which the handshake has failed in this node's last dial, and that were not connected since, with the reasons.
    pub fn refused_peers(&self) -> Vec<(NodeTag, HandshakeError)> {
        let peers: Vec<_> = self.peers.lock().values().cloned().collect();
        peers.iter().filter_map(|peer| Some((peer.tag().clone(), peer.refusal()?))).collect()
    }

    /// Waits until no connection with the member with this data directory is open, in either direction.
    pub async fn disconnected(&self, uid: u128) {
        while let Some(connection) = self.inner.admission.connection(Some(uid)) {
            connection.gate.closed().await;
        }
    }

    /// Connects to a member now, also during the delay after a failed attempt. An open connection is enough.
    ///
    /// # Errors
    /// If the attempt fails, or takes longer than [`handshake_timeout`](TransportOptions::handshake_timeout).
    pub async fn reconnect<C>(&self, target: &C::NodeId, node: &C::Node) -> Result<(), TransportError>
    where
        C: RaftTypeConfig,
        C::Node: PeerAddress,
    {
        self.peer::<C>(target, node).reconnect().await
    }

    /// The address that a member has presented in its last handshake. After a move, the membership may not have it yet.
    pub fn presented_address(&self, member: &NodeTag) -> Option<String> {
        self.inner.admission.address_of(member)
    }

    /// Replaces the connections to peers by new ones, for which both ends check certificates again. Returns when that is
    /// done or has failed. An old connection is closed when its requests are finished. If there is no new one, it remains.
    /// The [frame streams](crate::FrameStream) on an old connection break.
    pub async fn renew_connections(&self) {
        let peers: Vec<_> = self.peers.lock().values().cloned().collect();
        join_all(peers.iter().map(Peer::renew)).await;
    }

    /// Closes the secured connections whose certificate is no longer trusted. Peers may connect again.
    ///
    /// Call this at intervals, and not only after a change of the trusted CAs or of a revocation list: a connection that
    /// was verified just before the change may be admitted just after the call.
    pub fn close_untrusted(&self, is_trusted: impl Fn(&Certificate) -> bool) {
        self.inner.metrics.closed_untrusted.add(self.inner.admission.cut_untrusted(is_trusted));
    }

    /// Closes all connections and stops logging about peers. Later requests fail.
    pub fn close(&self) {
        self.inner.closing.store(true, Ordering::Release);
        self.peers.lock().clear();
        self.inner.admission.cut_all();
    }

    pub(crate) fn peer<C>(&self, target: &C::NodeId, node: &C::Node) -> Arc<Peer>
    where
        C: RaftTypeConfig,
        C::Node: PeerAddress,
    {
        let tag = NodeTag { node_id: target.to_string(), uid: node.uid() };
        let address = node.peer_address();
        let mut peers = self.peers.lock();
        if let Some(peer) = peers.get(&tag.node_id)
            && peer.tag() == &tag
            && peer.address() == address
        {
            return Arc::clone(peer);
        }
        if peers.len() >= PEERS_MAX {
            peers.retain(|_, peer| Arc::strong_count(peer) > 1);
        }
        let peer = Arc::new(Peer::new(tag.clone(), address, Arc::downgrade(&self.inner)));
        peers.insert(tag.node_id, Arc::clone(&peer));
        peer
    }
}

impl PeerTable {
    /// Ends the reconnect delay for the node `node_id`, because it has connected to this one.
    pub(crate) fn seen(&self, node_id: &str) {
        if let Some(peer) = self.lock().get(node_id) {
            peer.seen_alive();
        }
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, BTreeMap<String, Arc<Peer>>> {
        self.0.lock()
    }
}

async fn send_call(
    mut link: PeerConnection,
    kind: u32,
    body: Bytes,
    ttl: Duration,
) -> Result<tonic::Response<wire::CallReply>, tonic::Status> {
    let (size, max) = (body.len(), link.session.message_size_max);
    if size > max {
        return Err(TransportError::TooLarge { what: "a call".into(), size, max }.to_status());
    }
    link.client.call(peer::bounded(wire::CallRequest { kind, body }, ttl)).await
}
