//! Admission: the one place where a connection or a request is accepted or refused.
//!
//! Both ends judge a connection once, in the handshake. A request is judged after it was decoded and before anything
//! acts on it. Authorisation of calls will be added here too.
//!
//! A secured connection has a certificate that a trusted CA signed. That proves only that the other end belongs to
//! *some* node. [`refuse_wrong_certificate`] compares the certificate with the node that the other end claims to be, before
//! anything else that it says is believed.
//!
//! The ids of the two clusters are compared next. A cluster that was restored from a backup, or recovered from a survivor,
//! has the node ids, addresses and even uids of the old one. So a member of the old cluster that comes back could otherwise
//! tell a member of the new one that it is unknown, outdated or a copy, and stop it.

use std::collections::HashMap;
use std::sync::{Arc, MutexGuard};

use bytes::{Buf as _, Bytes};
use quorate::rt::nonpoison::Mutex;

use crate::error::{DialFailure, HandshakeError, TransportError, VersionRange};
use crate::identity::{Identity, NodeStart, NodeTag, PeerIdentity};
use crate::io::{Certificate, CloseHandle, Guarded, certificate_name, machine_name};
use crate::pace::Pacer;
use crate::roster::{PeerStatus, Roster};
use crate::wire;

/// What a connection may carry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ConnectionPurpose {
    /// Application calls only. Nodes that have no cluster, or know only an address, get no more.
    Calls,
    /// Raft messages too.
    Raft,
}

/// Kind of a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RequestKind {
    Call,
    Raft,
}

/// A connection that both ends accepted.
#[derive(Debug)]
pub(crate) struct AcceptedConnection {
    pub(crate) peer: PeerIdentity,
    pub(crate) purpose: ConnectionPurpose,
    /// The newest protocol version of both ends.
    pub(crate) protocol: u32,
    /// See [`Introduction::release`].
    pub(crate) release: String,
    /// Maximum message size that both ends accept, in bytes.
    pub(crate) message_size_max: usize,
    pub(crate) gate: Arc<CloseHandle>,
    /// `None` if the connection is not secured.
    pub(crate) certificate: Option<Certificate>,
    /// Shared by each [`PacedSender`](crate::PacedSender) on this connection.
    pub(crate) responses: Pacer,
}

/// Decides which connections and requests are accepted.
pub(crate) struct Admission {
    identity: Identity,
    boot: u128,
    earlier_starts: Vec<NodeStart>,
    roster: Arc<dyn Roster>,
    protocol: VersionRange,
    message_size_max: usize,
    /// Connections in both directions; some may be closed by now.
    sessions: Mutex<Vec<Arc<AcceptedConnection>>>,
    /// The latest introduction of each member, by the uid of its data directory.
    introductions: Mutex<HashMap<u128, PeerIdentity>>,
}

impl Admission {
    pub(crate) fn new(
        identity: Identity,
        roster: Arc<dyn Roster>,
        protocol: VersionRange,
        message_size_max: usize,
    ) -> Self {
        let (present, earlier_starts): (Vec<_>, _) =
            roster.own_starts().into_iter().partition(|start| start.incarnation == identity.incarnation);
        Self {
            identity,
            boot: present.first().map_or_else(crate::backoff::random_id, |start| start.boot),
            earlier_starts,
            roster,
            protocol,
            message_size_max,
            sessions: Mutex::default(),
            introductions: Mutex::default(),
        }
    }

    pub(crate) fn roster(&self) -> &dyn Roster {
        self.roster.as_ref()
    }

    /// The Hello with which this node presents itself.
    pub(crate) fn hello(&self, to: Option<&NodeTag>, purpose: ConnectionPurpose) -> wire::Hello {
        let from = PeerIdentity {
            node_id: self.identity.node_id.clone(),
            uid: self.identity.uid,
            incarnation: self.identity.incarnation,
            boot: self.boot,
            address: self.identity.address.clone(),
        };
        let introduction = Introduction {
            protocol: self.protocol,
            cluster_id: self.roster.cluster_id(),
            from,
            to: to.cloned(),
            purpose,
            message_size_max: self.message_size_max,
            is_established: self.roster.is_established(),
            earlier_starts: self.earlier_starts.clone(),
            release: env!("CARGO_PKG_VERSION").to_owned(),
        };
        let mut hello = introduction.write();
        hello.features |= if self.roster.is_restored() { RESTORED } else { 0 };
        hello
    }

    /// Judges a node that dialed this one. If this node has no cluster, it may join the dialer's cluster here.
    pub(crate) async fn judge_dialer(
        &self,
        hello: wire::Hello,
        connection: &mut Guarded,
    ) -> Result<Arc<AcceptedConnection>, HandshakeError> {
        refuse_wrong_certificate(Some(&hello), connection.certificate())?;
        let dialer = self.read(hello)?;
        let ours = self.roster.cluster_id();
        if let (Some(found), Some(expected)) = (ours, dialer.cluster_id)
            && found != expected
        {
            return Err(HandshakeError::WrongCluster { expected, found });
        }
        refuse_old_release(&dialer)?;
        self.refuse_own_uid(&dialer.from)?;
        if let (Some(cluster_id), Some(NodeTag { node_id, uid: Some(uid) })) = (dialer.cluster_id, &dialer.to)
            && *node_id == self.identity.node_id
            && *uid != self.identity.uid
        {
            self.roster.replaced(&dialer.from, cluster_id, *uid);
        }
        if let Some(expected) = &dialer.to {
            self.refuse_wrong_node(expected)?;
        }
        if dialer.purpose == ConnectionPurpose::Raft {
            let Some(theirs) = dialer.cluster_id else {
                return Err(HandshakeError::NoCluster { node_id: dialer.from.node_id });
            };
            if ours.is_none() {
                self.adopt(theirs, dialer.to.as_ref()).await?;
            }
        }
        self.open_session(dialer, connection.gate(), connection.certificate().cloned()).await
    }

    /// Judges the node that answered this node's dial; `expected` is the node that was dialed.
    pub(crate) async fn judge_listener(
        &self,
        expected: Option<&NodeTag>,
        purpose: ConnectionPurpose,
        hello: wire::Hello,
        connection: &mut Guarded,
    ) -> Result<Arc<AcceptedConnection>, HandshakeError> {
        refuse_wrong_certificate(Some(&hello), connection.certificate())?;
        let mut listener = self.read(hello)?;
        listener.purpose = purpose;
        match (self.roster.cluster_id(), listener.cluster_id) {
            (Some(expected), Some(found)) if expected != found => {
                return Err(HandshakeError::WrongCluster { expected, found });
            }
            (Some(_), None) if purpose == ConnectionPurpose::Raft => {
                return Err(HandshakeError::NoCluster { node_id: listener.from.node_id });
            }
            (None, _) if purpose == ConnectionPurpose::Raft => {
                return Err(HandshakeError::NoCluster { node_id: self.identity.node_id.clone() });
            }
            _ => {}
        }
        refuse_old_release(&listener)?;
        self.refuse_own_uid(&listener.from)?;
        if let Some(expected) = expected {
            let found = NodeTag { node_id: listener.from.node_id.clone(), uid: Some(listener.from.uid) };
            refuse_mismatch(expected, found)?;
        }
        self.open_session(listener, connection.gate(), connection.certificate().cloned()).await
    }

    /// Judges a refusal by a node of the cluster `theirs`, as its Hello says. Nodes of other clusters, and of earlier versions
    /// among them, refuse this one for many reasons; the only one that counts is that their cluster is another.
    pub(crate) fn judge_refusal(&self, theirs: &[u8], refusal: &wire::Refusal) -> DialFailure {
        let error = HandshakeError::from_wire(refusal);
        match (self.roster.cluster_id(), id_from_wire(theirs)) {
            (Some(expected), Ok(Some(found))) if expected != found => {
                DialFailure::Theirs(HandshakeError::WrongCluster { expected, found })
            }
            (Some(_), Ok(None) | Err(_)) => DialFailure::Outsider(error),
            _ => DialFailure::Theirs(error),
        }
    }

    /// Fails if this node is the only member of a restored cluster, and the sender of `hello` belongs to another restored one.
    pub(crate) fn refuse_second_restore(&self, hello: &wire::Hello) -> Result<(), HandshakeError> {
        if let Ok(Some(found)) = id_from_wire(&hello.cluster_id)
            && Some(found) != self.roster.cluster_id()
            && hello.features & RESTORED != 0
            && self.roster.is_restored_alone()
        {
            return Err(HandshakeError::RestoredTwice { found });
        }
        Ok(())
    }

    /// Judges a decoded request on an accepted connection.
    pub(crate) fn admit_request(
        &self,
        session: &AcceptedConnection,
        kind: RequestKind,
    ) -> Result<(), TransportError> {
        if session.gate.is_closed() {
            return Err(TransportError::Lost { message: "the connection has been cut".into() });
        }
        match (kind, session.purpose) {
            (RequestKind::Call, _) => Ok(()),
            (RequestKind::Raft, ConnectionPurpose::Calls) => Err(TransportError::CallsOnly),
            (RequestKind::Raft, ConnectionPurpose::Raft) => {
                Ok(self.check_peer_status(&session.peer, ConnectionPurpose::Raft)?)
            }
        }
    }

    /// Whether `refusal` is one with which [`admit_request`](Self::admit_request) on another node refuses this one.
    pub(crate) fn denies_own_membership(&self, refusal: &HandshakeError) -> bool {
        match refusal {
            HandshakeError::Removed { node_id, .. }
            | HandshakeError::UnknownNode { node_id, .. }
            | HandshakeError::DuplicateNode { node_id, .. } => *node_id == self.identity.node_id,
            _ => false,
        }
    }

    /// Address of a member, as it last presented itself. The membership may not have it yet.
    pub(crate) fn address_of(&self, member: &NodeTag) -> Option<String> {
        let introductions = self.introductions.lock();
        introductions.get(&member.uid?).map(|introduced| introduced.address.clone())
    }

    /// An open connection for Raft messages, with this data directory or with any.
    pub(crate) fn connection(&self, uid: Option<u128>) -> Option<Arc<AcceptedConnection>> {
        let is_wanted = |session: &Arc<AcceptedConnection>| uid.is_none_or(|uid| session.peer.uid == uid);
        let sessions = self.lock_live_sessions();
        sessions
            .iter()
            .find(|session| session.purpose == ConnectionPurpose::Raft && is_wanted(session))
            .cloned()
    }

    /// Closes the secured connections whose certificate is no longer trusted, in both directions. Returns their number.
    pub(crate) fn cut_untrusted(&self, is_trusted: impl Fn(&Certificate) -> bool) -> u64 {
        // Verify without the lock, because it takes a while.
        let sessions = self.lock_live_sessions().clone();
        let mut closed = 0_u64;
        for session in sessions {
            if session.certificate.as_ref().is_some_and(|certificate| !is_trusted(certificate)) {
                tracing::warn!(
                    "closed the connection with node {} at {}: its certificate is no longer trusted",
                    session.peer.node_id,
                    session.peer.address
                );
                session.gate.close();
                closed = closed.saturating_add(1);
            }
        }
        closed
    }

    /// Closes all connections, in both directions.
    pub(crate) fn cut_all(&self) {
        for session in self.sessions.lock().drain(..) {
            session.gate.close();
        }
    }

    fn read(&self, hello: wire::Hello) -> Result<Introduction, HandshakeError> {
        let ours = self.protocol;
        let theirs = VersionRange { min: hello.protocol_min, max: hello.protocol_max };
        if theirs.max < ours.min || ours.max < theirs.min {
            return Err(HandshakeError::VersionSkew { ours, theirs });
        }
        Introduction::read(hello)
    }

    fn refuse_own_uid(&self, from: &PeerIdentity) -> Result<(), HandshakeError> {
        if from.uid != self.identity.uid {
            return Ok(());
        }
        if from.boot == self.boot {
            return Err(HandshakeError::SelfConnection { address: self.identity.address.clone() });
        }
        Err(HandshakeError::Fenced {
            node_id: from.node_id.clone(),
            incarnation: from.incarnation,
            holder: self.identity.incarnation,
            holder_addr: self.identity.address.clone(),
        })
    }

    fn refuse_wrong_node(&self, expected: &NodeTag) -> Result<(), HandshakeError> {
        refuse_mismatch(
            expected,
            NodeTag { node_id: self.identity.node_id.clone(), uid: Some(self.identity.uid) },
        )
    }

    /// Joins the dialer's cluster. The dialer must have named the uid of this data directory, because a node id and an
    /// address alone are easily mistaken.
    async fn adopt(&self, cluster_id: u128, to: Option<&NodeTag>) -> Result<(), HandshakeError> {
        if to.is_none_or(|to| to.uid.is_none()) {
            return Err(HandshakeError::NoCluster { node_id: self.identity.node_id.clone() });
        }
        let stored = self.roster.adopt_cluster(cluster_id).await;
        stored.map_err(|error| HandshakeError::NotStored { message: error.to_string() })?;
        match self.roster.cluster_id() {
            Some(found) if found == cluster_id => Ok(()),
            Some(found) => Err(HandshakeError::WrongCluster { expected: cluster_id, found }),
            None => Err(HandshakeError::NoCluster { node_id: self.identity.node_id.clone() }),
        }
    }

    fn check_peer_status(
        &self,
        peer: &PeerIdentity,
        purpose: ConnectionPurpose,
    ) -> Result<(), HandshakeError> {
        match self.roster.standing(&peer.node_id) {
            PeerStatus::Removed { uid, index }
                if purpose == ConnectionPurpose::Raft || uid.is_none_or(|uid| uid == peer.uid) =>
            {
                Err(HandshakeError::Removed { node_id: peer.node_id.clone(), index })
            }
            PeerStatus::Member { uid: Some(expected) }
                if purpose == ConnectionPurpose::Raft && expected != peer.uid =>
            {
                let sessions = self.lock_live_sessions();
                let live =
                    sessions.iter().find(|s| s.peer.uid == expected && s.purpose == ConnectionPurpose::Raft);
                Err(match live {
                    Some(live) => duplicate(&live.peer, peer),
                    None => HandshakeError::UnknownNode {
                        node_id: peer.node_id.clone(),
                        expected,
                        found: peer.uid,
                    },
                })
            }
            _ => Ok(()),
        }
    }

    async fn open_session(
        &self,
        other: Introduction,
        gate: Arc<CloseHandle>,
        certificate: Option<Certificate>,
    ) -> Result<Arc<AcceptedConnection>, HandshakeError> {
        let Introduction { from: peer, purpose, message_size_max, is_established, .. } = other;
        self.check_peer_status(&peer, purpose).map_err(|error| {
            match (error, self.roster.successor(&peer)) {
                (HandshakeError::Removed { node_id, index }, Some(successor)) => {
                    HandshakeError::Replaced { node_id, index, successor }
                }
                (error, _) => error,
            }
        })?;
        self.refuse_older_start(&peer, &other.earlier_starts, is_established)?;
        // The leader connects to a new member before it has applied the membership that adds it.
        if purpose == ConnectionPurpose::Raft || self.is_member(&peer) {
            let noted = self.roster.note_start(&peer, is_established).await;
            noted.map_err(|error| HandshakeError::NotNoted {
                node_id: peer.node_id.clone(),
                message: error.to_string(),
            })?;
            // A later start may have been noted during the wait.
            self.refuse_older_start(&peer, &other.earlier_starts, is_established)?;
        }
        let message_size_max = message_size_max.min(self.message_size_max);
        let protocol = other.protocol.max.min(self.protocol.max);
        let session = Arc::new(AcceptedConnection {
            peer,
            purpose,
            protocol,
            release: other.release,
            message_size_max,
            gate,
            certificate,
            responses: Pacer::default(),
        });
        if purpose == ConnectionPurpose::Raft {
            self.register_member(&session)?;
        } else {
            let mut sessions = self.lock_live_sessions();
            refuse_copy(&sessions, &session.peer)?;
            sessions.push(Arc::clone(&session));
        }
        if self.is_member(&session.peer) {
            self.introductions.lock().insert(session.peer.uid, session.peer.clone());
        }
        Ok(session)
    }

    /// Refuses a node whose data directory was restored from an older copy: the number of its start is not greater than
    /// that of an earlier one, or it has used that number for another process. Such a node may lack votes and entries that others rely on.
    ///
    /// If a majority has gone on with the copy, before a member ran that has met the later start, it is too late: now this
    /// start has acknowledged entries too. So an established start is refused only while this process has met a later one.
    fn refuse_older_start(
        &self,
        peer: &PeerIdentity,
        earlier: &[NodeStart],
        is_established: bool,
    ) -> Result<(), HandshakeError> {
        let met = self.introductions.lock().get(&peer.uid).map(PeerIdentity::start);
        let noted = self.roster.latest_start(peer.uid).filter(|_| !is_established);
        let has_forked =
            |last: NodeStart| earlier.iter().any(|own| own.incarnation == last.incarnation && *own != last);
        match met.into_iter().chain(noted).max_by_key(|start| start.incarnation) {
            Some(last)
                if last.boot != peer.boot && (last.incarnation >= peer.incarnation || has_forked(last)) =>
            {
                // While the later start is still running, report a copy instead.
                refuse_copy(&self.lock_live_sessions(), peer)?;
                Err(HandshakeError::Outdated {
                    node_id: peer.node_id.clone(),
                    incarnation: peer.incarnation,
                    latest: last.incarnation,
                })
            }
            _ => Ok(()),
        }
    }

    fn is_member(&self, peer: &PeerIdentity) -> bool {
        self.roster.standing(&peer.node_id) == PeerStatus::Member { uid: Some(peer.uid) }
    }

    /// Accepts one process per data directory, that of the latest start, and one data directory per node id.
    fn register_member(&self, new: &Arc<AcceptedConnection>) -> Result<(), HandshakeError> {
        let peer = &new.peer;
        if peer.node_id == self.identity.node_id {
            return Err(HandshakeError::DuplicateNode {
                node_id: peer.node_id.clone(),
                addr_a: self.identity.address.clone(),
                addr_b: peer.address.clone(),
            });
        }
        let is_member = self.is_member(peer);
        let mut sessions = self.lock_live_sessions();
        refuse_copy(&sessions, peer)?;
        let members = sessions.iter().filter(|session| session.purpose == ConnectionPurpose::Raft);
        for live in members.map(|session| &session.peer) {
            if live.uid != peer.uid && live.node_id == peer.node_id && !is_member {
                return Err(duplicate(live, peer));
            }
        }
        sessions.retain(|session| {
            let is_rival = session.purpose == ConnectionPurpose::Raft && session.peer.node_id == peer.node_id;
            let outlived = is_rival && session.peer.boot != peer.boot;
            if outlived {
                session.gate.close();
            }
            !outlived
        });
        sessions.push(Arc::clone(new));
        Ok(())
    }

    fn lock_live_sessions(&self) -> MutexGuard<'_, Vec<Arc<AcceptedConnection>>> {
        let mut sessions = self.sessions.lock();
        sessions.retain(|session| !session.gate.is_closed());
        sessions
    }
}

/// Refuses a node that claims an id, but has the certificate of another node or another cluster.
pub(crate) fn refuse_wrong_certificate(
    hello: Option<&wire::Hello>,
    certificate: Option<&Certificate>,
) -> Result<(), HandshakeError> {
    let Some(Certificate { names, cluster, .. }) = certificate else { return Ok(()) };
    let claimed = hello.and_then(|hello| hello.from.as_ref()).map_or("", |from| &from.node_id);
    let expected = certificate_name(claimed, cluster);
    let of_machine = machine_name(claimed, cluster).unwrap_or_default();
    let is_expected =
        |name: &String| [&expected, &of_machine].iter().any(|ours| name.eq_ignore_ascii_case(ours));
    // With a dot in its id, node 3 of the cluster `b.a` would pass for node `3.b` of the cluster `a`.
    if !claimed.contains('.') && names.iter().any(is_expected) {
        return Ok(());
    }
    Err(HandshakeError::WrongCertificate { expected, found: names.join(", ") })
}

/// Refuses a node that names no release. Such a node cannot read all that this release sends and stores.
///
/// The clusters are compared first, so that an old member of a cluster that was restored still learns that it is left behind.
fn refuse_old_release(other: &Introduction) -> Result<(), HandshakeError> {
    if other.release.is_empty() {
        return Err(HandshakeError::OldRelease { node_id: other.from.node_id.clone() });
    }
    Ok(())
}

fn refuse_mismatch(expected: &NodeTag, found: NodeTag) -> Result<(), HandshakeError> {
    let same_uid = expected.uid.is_none() || expected.uid == found.uid;
    if expected.node_id == found.node_id && same_uid {
        Ok(())
    } else {
        Err(HandshakeError::WrongNode { expected: Box::new(expected.clone()), found: Box::new(found) })
    }
}

/// Refuses a second process on a copy of a member's data directory, even for calls. It would present its own address to
/// the cluster as the member's.
fn refuse_copy(sessions: &[Arc<AcceptedConnection>], peer: &PeerIdentity) -> Result<(), HandshakeError> {
    let members = sessions
        .iter()
        .filter(|session| session.purpose == ConnectionPurpose::Raft)
        .map(|session| &session.peer);
    let mut copies = members.filter(|live| live.uid == peer.uid && live.boot != peer.boot);
    match copies.find(|live| live.incarnation >= peer.incarnation) {
        None => Ok(()),
        Some(live) => Err(HandshakeError::Fenced {
            node_id: peer.node_id.clone(),
            incarnation: peer.incarnation,
            holder: live.incarnation,
            holder_addr: live.address.clone(),
        }),
    }
}

fn duplicate(live: &PeerIdentity, refused: &PeerIdentity) -> HandshakeError {
    HandshakeError::DuplicateNode {
        node_id: refused.node_id.clone(),
        addr_a: live.address.clone(),
        addr_b: refused.address.clone(),
    }
}

/// Contents of a Hello, checked for form.
pub(crate) struct Introduction {
    pub(crate) protocol: VersionRange,
    pub(crate) cluster_id: Option<u128>,
    pub(crate) from: PeerIdentity,
    pub(crate) to: Option<NodeTag>,
    pub(crate) purpose: ConnectionPurpose,
    pub(crate) message_size_max: usize,
    /// See [`Roster::is_established`].
    pub(crate) is_established: bool,
    /// See [`Roster::own_starts`].
    pub(crate) earlier_starts: Vec<NodeStart>,
    /// The sender's release of Quorate, which is safe to log. Empty if it names none.
    pub(crate) release: String,
}

/// The bit of an established start among the features in a Hello.
const ESTABLISHED: u64 = 1;
/// The bit of [`Roster::is_restored`].
const RESTORED: u64 = 2;
/// Maximum length of the release in a Hello, in bytes. It leaves room for a commit hash as build metadata.
const RELEASE_LEN_MAX: usize = 64;

impl Introduction {
    pub(crate) fn write(self) -> wire::Hello {
        let to = self.to.map(|to| wire::NodeIdentity {
            node_id: to.node_id,
            uid: id_to_wire(to.uid),
            ..Default::default()
        });
        let from = wire::NodeIdentity {
            node_id: self.from.node_id,
            uid: id_to_wire(Some(self.from.uid)),
            incarnation: self.from.incarnation,
            boot: id_to_wire(Some(self.from.boot)),
            address: self.from.address,
        };
        wire::Hello {
            protocol_min: self.protocol.min,
            protocol_max: self.protocol.max,
            features: if self.is_established { ESTABLISHED } else { 0 },
            cluster_id: id_to_wire(self.cluster_id),
            from: Some(from),
            to,
            purpose: if self.purpose == ConnectionPurpose::Raft { 1 } else { 0 },
            message_size_max: u64::try_from(self.message_size_max).unwrap_or(u64::MAX),
            earlier_starts: self.earlier_starts.iter().flat_map(start_to_wire).collect(),
            release: self.release,
        }
    }

    pub(crate) fn read(hello: wire::Hello) -> Result<Self, HandshakeError> {
        let malformed = |what: &str| HandshakeError::Malformed { what: what.to_string() };
        let from = hello.from.ok_or_else(|| malformed("no sender"))?;
        let from = PeerIdentity {
            uid: id_from_wire(&from.uid)?.ok_or_else(|| malformed("no uid of the sender"))?,
            boot: id_from_wire(&from.boot)?.ok_or_else(|| malformed("no boot id of the sender"))?,
            node_id: from.node_id,
            incarnation: from.incarnation,
            address: from.address,
        };
        let to = match hello.to {
            Some(to) => Some(NodeTag { uid: id_from_wire(&to.uid)?, node_id: to.node_id }),
            None => None,
        };
        let purpose = match (hello.purpose, &to) {
            (0, _) => ConnectionPurpose::Calls,
            (1, _) => ConnectionPurpose::Raft,
            _ => return Err(malformed("unknown purpose")),
        };
        Ok(Self {
            protocol: VersionRange { min: hello.protocol_min, max: hello.protocol_max },
            cluster_id: id_from_wire(&hello.cluster_id)?,
            from,
            to,
            purpose,
            message_size_max: usize::try_from(hello.message_size_max).unwrap_or(usize::MAX),
            is_established: hello.features & ESTABLISHED != 0,
            earlier_starts: starts_from_wire(hello.earlier_starts).collect(),
            release: release_from_wire(hello.release)?,
        })
    }
}

/// Accepts only a short text with the characters of a semantic version, so that a peer cannot forge or flood log lines.
fn release_from_wire(release: String) -> Result<String, HandshakeError> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b".+-".contains(&byte);
    if release.len() > RELEASE_LEN_MAX || !release.bytes().all(is_allowed) {
        return Err(HandshakeError::Malformed { what: "a release that is no version number".into() });
    }
    Ok(release)
}

fn start_to_wire(start: &NodeStart) -> impl Iterator<Item = u8> {
    start.incarnation.to_be_bytes().into_iter().chain(start.boot.to_be_bytes())
}

fn starts_from_wire(mut bytes: Bytes) -> impl Iterator<Item = NodeStart> {
    std::iter::from_fn(move || {
        Some(NodeStart { incarnation: bytes.try_get_u64().ok()?, boot: bytes.try_get_u128().ok()? })
    })
}

fn id_to_wire(id: Option<u128>) -> Bytes {
    id.map_or_else(Bytes::new, |id| Bytes::copy_from_slice(&id.to_be_bytes()))
}

fn id_from_wire(bytes: &[u8]) -> Result<Option<u128>, HandshakeError> {
    if bytes.is_empty() {
        return Ok(None);
    }
    let bytes: [u8; 16] = bytes.try_into().map_err(|_| HandshakeError::Malformed {
        what: format!("an id of {} bytes instead of 16", bytes.len()),
    })?;
    Ok(Some(u128::from_be_bytes(bytes)))
}
