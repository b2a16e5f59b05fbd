//! Every way in which a handshake can fail, over real sockets, as each end sees it.

use std::collections::HashMap;
use std::io;
use std::sync::{Arc, Mutex};

use futures_util::future::BoxFuture;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

use crate::admission::{AcceptedConnection, Admission, ConnectionPurpose, Introduction, RequestKind};
use crate::error::{DialFailure, HandshakeError, TransportError, VersionRange};
use crate::handshake::{Follows, accept, dial, read_frame, write_frame};
use crate::identity::{Identity, NodeStart, NodeTag, PeerIdentity};
use crate::io::{Certificate, Connection, Duplex, Guarded};
use crate::options::PROTOCOL;
use crate::roster::{PeerStatus, Roster};
use crate::wire;

const CLUSTER: u128 = 0xc1;
const OTHER_CLUSTER: u128 = 0xc2;

#[derive(Default)]
struct Members {
    cluster: Mutex<Option<u128>>,
    statuses: HashMap<String, PeerStatus>,
    replaced: Mutex<Vec<(String, u128, u128)>>,
    /// The latest start on each data directory. On a disk, so it outlives the admission.
    starts: Arc<Mutex<HashMap<u128, NodeStart>>>,
    disk_is_broken: bool,
    is_established: bool,
}

impl Roster for Members {
    fn cluster_id(&self) -> Option<u128> {
        *self.cluster.lock().unwrap()
    }

    fn standing(&self, node_id: &str) -> PeerStatus {
        self.statuses.get(node_id).copied().unwrap_or(PeerStatus::Unknown)
    }

    fn adopt_cluster(&self, cluster_id: u128) -> BoxFuture<'_, io::Result<()>> {
        *self.cluster.lock().unwrap() = Some(cluster_id);
        Box::pin(std::future::ready(Ok(())))
    }

    fn latest_start(&self, uid: u128) -> Option<NodeStart> {
        self.starts.lock().unwrap().get(&uid).copied()
    }

    fn note_start(&self, member: &PeerIdentity, _: bool) -> BoxFuture<'_, io::Result<()>> {
        let noted = if self.disk_is_broken { Err(io::ErrorKind::StorageFull.into()) } else { Ok(()) };
        if noted.is_ok() && self.statuses.contains_key(&member.node_id) {
            self.starts.lock().unwrap().insert(member.uid, member.start());
        }
        Box::pin(std::future::ready(noted))
    }

    fn is_established(&self) -> bool {
        self.is_established
    }

    fn replaced(&self, by: &PeerIdentity, cluster_id: u128, uid: u128) {
        self.replaced.lock().unwrap().push((by.node_id.clone(), cluster_id, uid));
    }
}

struct Node {
    id: u64,
    uid: u128,
    incarnation: u64,
    cluster: Option<u128>,
    protocol: VersionRange,
    statuses: HashMap<String, PeerStatus>,
}

impl Node {
    fn new(id: u64) -> Self {
        let cluster = Some(CLUSTER);
        let uid = u128::from(id) + 0xa0;
        Self { id, uid, incarnation: 1, cluster, protocol: PROTOCOL, statuses: HashMap::new() }
    }

    fn knows(mut self, id: u64, status: PeerStatus) -> Self {
        self.statuses.insert(id.to_string(), status);
        self
    }

    fn admission(mut self) -> Admission {
        let statuses = std::mem::take(&mut self.statuses);
        let cluster = Mutex::new(self.cluster);
        self.admission_of(Arc::new(Members { cluster, statuses, ..Members::default() }))
    }

    fn admission_of(self, members: Arc<Members>) -> Admission {
        let identity = Identity {
            node_id: self.id.to_string(),
            uid: self.uid,
            incarnation: self.incarnation,
            address: format!("host-{}", self.id),
        };
        Admission::new(identity, members, self.protocol, 1024)
    }
}

fn tag(id: u64) -> NodeTag {
    NodeTag { node_id: id.to_string(), uid: Some(u128::from(id) + 0xa0) }
}

fn guarded(stream: impl Duplex) -> Guarded {
    Guarded::new(Connection::unsecured(stream), || {})
}

type End = Result<(Arc<AcceptedConnection>, Guarded), DialFailure>;

/// Lets `dialer` connect to `listener` and expect `expected` there. Returns the result of each end; the connections
/// stay open while the results are kept.
async fn meet(dialer: &Admission, expected: Option<&NodeTag>, listener: &Admission) -> (End, End) {
    let purpose = if expected.is_some() { ConnectionPurpose::Raft } else { ConnectionPurpose::Calls };
    let socket = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = socket.local_addr().unwrap();
    let dialing = async {
        let mut connection = guarded(TcpStream::connect(address).await.unwrap());
        let session = dial(&mut connection, dialer, expected, purpose, Follows::Http2).await?;
        Ok((session, connection))
    };
    let listening = async {
        let mut connection = guarded(socket.accept().await.unwrap().0);
        let (session, _) = accept(&mut connection, listener).await?;
        Ok((session, connection))
    };
    tokio::join!(dialing, listening)
}

/// Returns the error of an end. With `theirs`, the other node must have refused, otherwise this one.
fn refused(end: End, theirs: bool) -> HandshakeError {
    match end {
        Err(DialFailure::Theirs(error) | DialFailure::Outsider(error)) if theirs => error,
        Err(DialFailure::Ours(error)) if !theirs => error,
        Err(other) => panic!("not the expected end: {other:?}"),
        Ok((session, _)) => panic!("let in {:?}", session.peer),
    }
}

/// Returns the error when the listener refuses. Both ends must report the same one.
async fn refused_by_listener(
    dialer: &Admission,
    expected: Option<&NodeTag>,
    listener: &Admission,
) -> HandshakeError {
    let (dialing, listening) = meet(dialer, expected, listener).await;
    let (at_dialer, at_listener) = (refused(dialing, true), refused(listening, false));
    assert_eq!(at_dialer, at_listener);
    at_dialer
}

fn let_in(end: End) -> (Arc<AcceptedConnection>, Guarded) {
    end.unwrap_or_else(|failure| panic!("refused: {failure:?}"))
}

#[tokio::test]
async fn members_of_one_cluster_agree() {
    let (a, b) = (Node::new(1).admission(), Node::new(2).admission());
    let (dialing, listening) = meet(&a, Some(&tag(2)), &b).await;
    let ((at_dialer, _a), (at_listener, _b)) = (let_in(dialing), let_in(listening));
    assert_eq!((at_dialer.peer.node_id.as_str(), at_listener.peer.node_id.as_str()), ("2", "1"));
    assert_eq!(b.admit_request(&at_listener, RequestKind::Raft), Ok(()));
}

#[tokio::test]
async fn a_node_of_another_cluster_is_refused() {
    let a = Node::new(1).admission();
    let b = Node { cluster: Some(OTHER_CLUSTER), ..Node::new(2) }.admission();
    let error = refused_by_listener(&a, Some(&tag(2)), &b).await;
    assert_eq!(error, HandshakeError::WrongCluster { expected: CLUSTER, found: OTHER_CLUSTER });
    // The same holds for a call, which knows only an address.
    let error = refused_by_listener(&a, None, &b).await;
    assert_eq!(error, HandshakeError::WrongCluster { expected: CLUSTER, found: OTHER_CLUSTER });
}

#[tokio::test]
async fn an_address_of_another_node_is_noticed() {
    let (a, b) = (Node::new(1).admission(), Node::new(2).admission());
    for expected in [tag(3), NodeTag { uid: Some(7), ..tag(2) }] {
        let error = refused_by_listener(&a, Some(&expected), &b).await;
        assert_eq!(
            error,
            HandshakeError::WrongNode { expected: Box::new(expected), found: Box::new(tag(2)) }
        );
    }
    // If the membership holds no uids, the id is enough.
    let (dialing, listening) = meet(&a, Some(&NodeTag { uid: None, ..tag(2) }), &b).await;
    assert!(dialing.is_ok() && listening.is_ok());
}

#[tokio::test]
async fn a_node_does_not_talk_to_itself() {
    let a = Node::new(1).admission();
    let error = refused_by_listener(&a, Some(&tag(2)), &a).await;
    assert_eq!(error, HandshakeError::SelfConnection { address: "host-1".into() });
}

#[tokio::test]
async fn versions_without_overlap_are_refused_as_each_end_sees_them() {
    let newer = VersionRange { min: PROTOCOL.max + 1, max: PROTOCOL.max + 2 };
    let a = Node::new(1).admission();
    let b = Node { protocol: newer, ..Node::new(2) }.admission();
    let (dialing, listening) = meet(&a, Some(&tag(2)), &b).await;
    assert_eq!(refused(dialing, true), HandshakeError::VersionSkew { ours: PROTOCOL, theirs: newer });
    assert_eq!(refused(listening, false), HandshakeError::VersionSkew { ours: newer, theirs: PROTOCOL });
    // An overlapping range is enough.
    let wide = VersionRange { min: PROTOCOL.min, max: PROTOCOL.max + 2 };
    let b = Node { protocol: wide, ..Node::new(2) }.admission();
    let (dialing, listening) = meet(&a, Some(&tag(2)), &b).await;
    assert!(dialing.is_ok() && listening.is_ok());
}

#[tokio::test]
async fn a_member_with_another_data_directory_is_unknown() {
    let a = Node { uid: 0xff, ..Node::new(1) }.admission();
    let b = Node::new(2).knows(1, PeerStatus::Member { uid: Some(0xa1) }).admission();
    let error = refused_by_listener(&a, Some(&tag(2)), &b).await;
    let expected = HandshakeError::UnknownNode { node_id: "1".into(), expected: 0xa1, found: 0xff };
    assert_eq!(error, expected);
}

#[tokio::test]
async fn of_two_nodes_with_one_id_the_second_is_refused() {
    let (first, second) = (Node::new(1).admission(), Node { uid: 0xff, ..Node::new(1) }.admission());
    let of_id_1 = |addr: &str| HandshakeError::DuplicateNode {
        node_id: "1".into(),
        addr_a: addr.into(),
        addr_b: "host-1".into(),
    };
    for status in [PeerStatus::Unknown, PeerStatus::Member { uid: Some(0xa1) }] {
        let listener = Node::new(2).knows(1, status).admission();
        let (dialing, listening) = meet(&first, Some(&tag(2)), &listener).await;
        let (_a, (at_listener, _b)) = (let_in(dialing), let_in(listening));
        assert_eq!(refused_by_listener(&second, Some(&tag(2)), &listener).await, of_id_1("host-1"));
        assert!(!at_listener.gate.is_closed(), "the first goes on");
    }
    // A node does not talk to one with its own id either.
    let mine = NodeTag { uid: Some(0xff), ..tag(1) };
    assert_eq!(refused_by_listener(&first, Some(&mine), &second).await, of_id_1("host-1"));
}

#[tokio::test]
async fn of_two_copies_of_a_data_directory_the_second_is_fenced() {
    let (original, copy) = (Node::new(1).admission(), Node::new(1).admission());
    let older = Node { incarnation: 0, ..Node::new(1) }.admission();
    let listener = Node::new(2).knows(1, PeerStatus::Member { uid: Some(0xa1) }).admission();
    let (dialing, listening) = meet(&original, Some(&tag(2)), &listener).await;
    let (_a, (at_listener, held)) = (let_in(dialing), let_in(listening));
    for (copy, incarnation) in [(&copy, 1), (&older, 0)] {
        let error = refused_by_listener(copy, Some(&tag(2)), &listener).await;
        let holder_addr = "host-1".to_string();
        let fenced = HandshakeError::Fenced { node_id: "1".into(), incarnation, holder: 1, holder_addr };
        assert_eq!(error, fenced);
    }
    // A second connection of the same process is accepted, and a restart takes over.
    let (dialing, listening) = meet(&original, Some(&tag(2)), &listener).await;
    let (_c, _d) = (let_in(dialing), let_in(listening));
    let restarted = Node { incarnation: 2, ..Node::new(1) }.admission();
    let (dialing, listening) = meet(&restarted, Some(&tag(2)), &listener).await;
    assert!(dialing.is_ok() && listening.is_ok());
    assert!(at_listener.gate.is_closed(), "the former start is cut off");
    let late = listener.admit_request(&at_listener, RequestKind::Raft);
    assert!(matches!(late, Err(TransportError::Lost { .. })), "{late:?}");
    drop(held);
}

#[tokio::test]
async fn a_copy_is_refused_by_the_original_and_let_in_when_the_original_is_gone() {
    let (original, copy) = (Node::new(1).admission(), Node::new(1).admission());
    let error = refused_by_listener(&copy, Some(&tag(1)), &original).await;
    assert!(matches!(error, HandshakeError::Fenced { .. }), "{error:?}");
    let listener = Node::new(2).admission();
    let (dialing, listening) = meet(&original, Some(&tag(2)), &listener).await;
    drop((let_in(dialing), let_in(listening)));
    let (dialing, listening) = meet(&copy, Some(&tag(2)), &listener).await;
    assert!(dialing.is_ok() && listening.is_ok());
}

#[tokio::test]
async fn a_data_directory_that_was_put_back_to_an_older_copy_is_refused() {
    let member = PeerStatus::Member { uid: Some(0xa1) };
    let (listener, dialer) =
        (Node::new(2).knows(1, member).admission(), Node::new(3).knows(1, member).admission());
    let latest = Node { incarnation: 5, ..Node::new(1) }.admission();
    for (end, other_end) in
        [meet(&latest, Some(&tag(2)), &listener).await, meet(&dialer, Some(&tag(1)), &latest).await]
    {
        drop((let_in(end), let_in(other_end)));
    }
    for incarnation in [4, 5] {
        let restored = Node { incarnation, ..Node::new(1) }.admission();
        let outdated = HandshakeError::Outdated { node_id: "1".into(), incarnation, latest: 5 };
        assert_eq!(refused_by_listener(&restored, Some(&tag(2)), &listener).await, outdated);
        // The restored node gets the same error when it is dialed.
        let (dialing, listening) = meet(&dialer, Some(&tag(1)), &restored).await;
        assert_eq!((refused(dialing, false), refused(listening, true)), (outdated.clone(), outdated));
    }
    let restarted = Node { incarnation: 6, ..Node::new(1) }.admission();
    let (dialing, listening) = meet(&restarted, Some(&tag(2)), &listener).await;
    assert!(dialing.is_ok() && listening.is_ok());
}

#[tokio::test]
async fn a_restarted_node_still_refuses_an_older_copy_of_a_members_directory() {
    let disk = Arc::default();
    let start = |disk_is_broken| {
        let statuses = HashMap::from([("1".to_owned(), PeerStatus::Member { uid: Some(0xa1) })]);
        let cluster = Mutex::new(Some(CLUSTER));
        let members = Members { cluster, statuses, starts: Arc::clone(&disk), ..Members::default() };
        Node::new(2).admission_of(Arc::new(Members { disk_is_broken, ..members }))
    };
    let latest = Node { incarnation: 5, ..Node::new(1) }.admission();
    let error = refused_by_listener(&latest, Some(&tag(2)), &start(true)).await;
    assert!(
        matches!(error, HandshakeError::NotNoted { .. }),
        "it does not count before it is stored: {error}"
    );
    let (dialing, listening) = meet(&latest, Some(&tag(2)), &start(false)).await;
    drop((let_in(dialing), let_in(listening)));

    let restarted = start(false);
    let copy = Node { incarnation: 5, ..Node::new(1) }.admission();
    let outdated = HandshakeError::Outdated { node_id: "1".into(), incarnation: 5, latest: 5 };
    assert_eq!(refused_by_listener(&copy, Some(&tag(2)), &restarted).await, outdated);
    let (dialing, listening) = meet(&latest, Some(&tag(2)), &restarted).await;
    assert!(dialing.is_ok() && listening.is_ok(), "the same process may reconnect");
    drop((dialing, listening));

    // The others have elected a leader with the copy before this node was there.
    let members = Members { cluster: Mutex::new(Some(CLUSTER)), is_established: true, ..Members::default() };
    let copy = Node { incarnation: 5, ..Node::new(1) }.admission_of(Arc::new(members));
    let outdated = HandshakeError::Outdated { node_id: "1".into(), incarnation: 5, latest: 5 };
    assert_eq!(refused_by_listener(&copy, Some(&tag(2)), &restarted).await, outdated, "it has met the other");
    let (dialing, listening) = meet(&copy, Some(&tag(2)), &start(false)).await;
    assert!(dialing.is_ok() && listening.is_ok());
}

#[tokio::test]
async fn both_ends_learn_where_a_member_is() {
    let member = |id: u64| PeerStatus::Member { uid: tag(id).uid };
    let (a, b) = (Node::new(1).knows(2, member(2)).admission(), Node::new(2).knows(1, member(1)).admission());
    assert_eq!(a.address_of(&tag(2)), None);
    let (dialing, listening) = meet(&a, None, &b).await;
    assert!(dialing.is_ok() && listening.is_ok());
    assert_eq!(
        (a.address_of(&tag(2)), b.address_of(&tag(1))),
        (Some("host-2".into()), Some("host-1".into()))
    );
}

#[tokio::test]
async fn a_node_is_notified_that_a_member_looks_for_another_data_directory_under_its_id() {
    let wiped = |cluster| Node { uid: 0xff, cluster, ..Node::new(2) };
    for cluster in [None, Some(CLUSTER), Some(OTHER_CLUSTER)] {
        let members = Arc::new(Members { cluster: Mutex::new(cluster), ..Members::default() });
        let listener = wiped(cluster).admission_of(members.clone());
        let (dialing, listening) = meet(&Node::new(1).admission(), Some(&tag(2)), &listener).await;
        assert!(dialing.is_err() && listening.is_err());
        let reported =
            if cluster == Some(OTHER_CLUSTER) { vec![] } else { vec![("1".to_owned(), CLUSTER, 0xa2)] };
        assert_eq!(*members.replaced.lock().unwrap(), reported, "{cluster:x?}");
    }
}

/// A restored or recovered cluster has the ids, the addresses and even the uids of the old one.
#[tokio::test]
async fn a_node_of_another_cluster_learns_only_that() {
    let wrong = HandshakeError::WrongCluster { expected: OTHER_CLUSTER, found: CLUSTER };
    let known = PeerStatus::Member { uid: Some(0xff) };
    let ours =
        || Node::new(1).knows(2, known).knows(3, PeerStatus::Removed { uid: None, index: 7 }).admission();
    for id in [1, 2, 3] {
        let stray = Node { cluster: Some(OTHER_CLUSTER), ..Node::new(id) }.admission();
        assert_eq!(refused_by_listener(&stray, Some(&tag(1)), &ours()).await, wrong);
        assert_eq!(refused_by_listener(&stray, None, &ours()).await, wrong);
    }
}

#[test]
fn a_refusal_of_a_foreign_node_does_not_count() {
    let node = |cluster| Node { cluster, ..Node::new(1) }.admission();
    let removed = || HandshakeError::Removed { node_id: "1".into(), index: 7 };
    let judge = |ours, theirs: Option<u128>| {
        let theirs = theirs.map_or(vec![], |id| id.to_be_bytes().to_vec());
        node(ours).judge_refusal(&theirs, &removed().to_wire())
    };
    let (ours, other) = (Some(CLUSTER), Some(OTHER_CLUSTER));
    let wrong = HandshakeError::WrongCluster { expected: CLUSTER, found: OTHER_CLUSTER };
    assert!(matches!(judge(ours, ours), DialFailure::Theirs(error) if error == removed()));
    assert!(matches!(judge(None, ours), DialFailure::Theirs(error) if error == removed()));
    assert!(matches!(judge(ours, other), DialFailure::Theirs(error) if error == wrong));
    assert!(matches!(judge(ours, None), DialFailure::Outsider(error) if error == removed()));
}

#[tokio::test]
async fn a_removed_node_is_notified() {
    let a = Node::new(1).admission();
    let removed = PeerStatus::Removed { uid: Some(0xa1), index: 42 };
    let b = Node::new(2).knows(1, removed).admission();
    let expected = HandshakeError::Removed { node_id: "1".into(), index: 42 };
    assert_eq!(refused_by_listener(&a, Some(&tag(2)), &b).await, expected);
    assert_eq!(refused_by_listener(&a, None, &b).await, expected);
    // Another node with this id cannot send Raft messages either, but it may ask the application to join.
    let reused = Node { uid: 0xff, ..Node::new(1) }.admission();
    assert_eq!(refused_by_listener(&reused, Some(&tag(2)), &b).await, expected);
    let (dialing, listening) = meet(&reused, None, &b).await;
    assert!(dialing.is_ok() && listening.is_ok());
}

#[test]
fn an_earlier_version_takes_a_replacement_for_a_removal() {
    let replaced = HandshakeError::Replaced { node_id: "1".into(), index: 42, successor: "2".into() };
    assert_eq!(HandshakeError::from_wire(&replaced.to_wire()), replaced);
    let known = crate::wire::Refusal { successor: String::new(), ..replaced.to_wire() };
    assert_eq!(known, HandshakeError::Removed { node_id: "1".into(), index: 42 }.to_wire());
}

#[tokio::test]
async fn a_request_on_an_open_connection_is_refused_after_the_removal() {
    let a = Node::new(1).admission();
    let b = Node::new(2).admission();
    let (dialing, listening) = meet(&a, Some(&tag(2)), &b).await;
    let (_a, (session, _b)) = (let_in(dialing), let_in(listening));
    let later = Node::new(2).knows(1, PeerStatus::Removed { uid: Some(0xa1), index: 9 }).admission();
    let removed = HandshakeError::Removed { node_id: "1".into(), index: 9 };
    assert_eq!(later.admit_request(&session, RequestKind::Raft), Err(TransportError::Handshake(removed)));
}

#[tokio::test]
async fn a_fresh_node_joins_the_cluster_that_addresses_it_by_its_uid() {
    let fresh = || Node { cluster: None, ..Node::new(2) }.admission();
    let a = Node::new(1).admission();
    let b = fresh();
    let (dialing, listening) = meet(&a, Some(&tag(2)), &b).await;
    assert!(dialing.is_ok() && listening.is_ok());
    assert_eq!(b.roster().cluster_id(), Some(CLUSTER));
    // The id alone, or a wrong uid, is not enough.
    let b = fresh();
    let error = refused_by_listener(&a, Some(&NodeTag { uid: None, ..tag(2) }), &b).await;
    assert_eq!(error, HandshakeError::NoCluster { node_id: "2".into() });
    let expected = NodeTag { uid: Some(7), ..tag(2) };
    let error = refused_by_listener(&a, Some(&expected), &b).await;
    assert_eq!(error, HandshakeError::WrongNode { expected: Box::new(expected), found: Box::new(tag(2)) });
    assert_eq!(b.roster().cluster_id(), None);
}

#[tokio::test]
async fn a_fresh_node_may_call_but_sends_no_raft_messages() {
    let fresh = Node { cluster: None, ..Node::new(1) }.admission();
    let b = Node::new(2).admission();
    let error = refused_by_listener(&fresh, Some(&tag(2)), &b).await;
    assert_eq!(error, HandshakeError::NoCluster { node_id: "1".into() });
    let (dialing, listening) = meet(&fresh, None, &b).await;
    let (_a, (session, _b)) = (let_in(dialing), let_in(listening));
    assert_eq!(b.admit_request(&session, RequestKind::Call), Ok(()));
    assert_eq!(b.admit_request(&session, RequestKind::Raft), Err(TransportError::CallsOnly));
}

/// The Hello of a cluster member that opens a connection for Raft messages.
fn hello(id: u64, cluster: Option<u128>) -> wire::Hello {
    let from = PeerIdentity {
        node_id: id.to_string(),
        uid: u128::from(id) + 0xa0,
        incarnation: 1,
        boot: 5,
        address: "there".into(),
    };
    let introduction = Introduction {
        protocol: PROTOCOL,
        cluster_id: cluster,
        from,
        to: None,
        purpose: ConnectionPurpose::Raft,
        message_size_max: 1024,
        is_established: false,
        earlier_starts: Vec::new(),
        release: "0.1.5".into(),
    };
    introduction.write()
}

#[tokio::test]
async fn both_ends_learn_the_release_of_the_other() {
    let dialer = Node::new(1).admission();
    let listener = Node::new(2).admission();
    let (dialing, listening) = meet(&dialer, Some(&tag(2)), &listener).await;
    for (session, _connection) in [let_in(dialing), let_in(listening)] {
        assert_eq!(session.release, env!("CARGO_PKG_VERSION"));
    }
}

#[tokio::test]
async fn a_release_that_is_unfit_for_a_log_is_refused() {
    let judge = async |release: &str| {
        let hello = wire::Hello { release: release.to_owned(), ..hello(1, Some(CLUSTER)) };
        let listener = Node::new(2).admission();
        listener.judge_dialer(hello, &mut guarded(tokio::io::empty())).await
    };
    for release in ["0.1.5", "1.0.0-rc.1+04614506", &"1".repeat(64)] {
        assert_eq!(judge(release).await.unwrap().release, release);
    }
    for release in ["0.1.5\nERROR", "0.1.5 is down", "\u{1b}[2J", "0.1.\u{202e}5", &"1".repeat(65)] {
        assert!(matches!(judge(release).await, Err(HandshakeError::Malformed { .. })), "{release:?}");
    }
}

/// The Hello of node 1, if it names no release.
fn old_hello(cluster: u128) -> wire::Hello {
    wire::Hello { release: String::new(), ..hello(1, Some(cluster)) }
}

#[tokio::test]
async fn a_dialer_with_an_old_release_is_refused_and_not_joined() {
    let fresh = Node { cluster: None, ..Node::new(2) }.admission();
    let mut hello = old_hello(CLUSTER);
    hello.to = fresh.hello(Some(&tag(2)), ConnectionPurpose::Raft).to;
    let (mut old, new) = tokio::io::duplex(4096);
    let dialing = async move {
        write_frame(&mut old, &hello).await.unwrap();
        read_frame::<wire::HelloReply>(&mut old).await.unwrap()
    };
    let mut connection = guarded(new);
    let (reply, accepted) = tokio::join!(dialing, accept(&mut connection, &fresh));

    assert!(
        matches!(accepted, Err(DialFailure::Ours(HandshakeError::OldRelease { node_id })) if node_id == "1")
    );
    // The old node does not know the code, and shows this text.
    assert!(reply.refusal.unwrap().message.contains("upgrade all members to 0.1.5 first"));
    assert_eq!(fresh.roster().cluster_id(), None);
}

#[tokio::test]
async fn a_listener_with_an_old_release_is_refused() {
    let (mut old, new) = tokio::io::duplex(4096);
    let listening = async move {
        read_frame::<wire::Hello>(&mut old).await.unwrap();
        let welcome = wire::HelloReply { hello: Some(old_hello(CLUSTER)), refusal: None, shortcut: false };
        write_frame(&mut old, &welcome).await.unwrap();
        read_frame::<wire::HelloReply>(&mut old).await.unwrap()
    };
    let (mut connection, dialer, expected) = (guarded(new), Node::new(2).admission(), tag(1));
    let dialing = dial(&mut connection, &dialer, Some(&expected), ConnectionPurpose::Raft, Follows::Http2);
    let (reply, dialed) = tokio::join!(listening, dialing);

    assert!(
        matches!(dialed, Err(DialFailure::Ours(HandshakeError::OldRelease { node_id })) if node_id == "1")
    );
    assert!(reply.refusal.unwrap().message.contains("upgrade all members to 0.1.5 first"));
}

#[tokio::test]
async fn an_old_release_learns_that_it_has_reached_another_cluster() {
    let listener = Node::new(2).admission();
    let judged = listener.judge_dialer(old_hello(OTHER_CLUSTER), &mut guarded(tokio::io::empty())).await;
    assert!(matches!(judged, Err(HandshakeError::WrongCluster { .. })));
}

#[test]
fn a_hello_that_lacks_what_it_must_have_is_refused_by_name() {
    type Damage = fn(&mut wire::Hello);
    let damages: [(&str, Damage); 5] = [
        ("no sender", |hello| hello.from = None),
        ("no uid of the sender", |hello| hello.from.as_mut().unwrap().uid.clear()),
        ("no boot id of the sender", |hello| hello.from.as_mut().unwrap().boot.clear()),
        ("an id of 3 bytes instead of 16", |hello| hello.cluster_id = vec![1, 2, 3].into()),
        ("unknown purpose", |hello| hello.purpose = 7),
    ];
    assert!(Introduction::read(hello(1, Some(CLUSTER))).is_ok());
    for (what, damage) in damages {
        let mut hello = hello(1, Some(CLUSTER));
        damage(&mut hello);
        let error = Introduction::read(hello).map(|_| ()).unwrap_err();
        assert_eq!(error, HandshakeError::Malformed { what: what.into() });
    }
}

#[tokio::test]
async fn a_listener_of_another_cluster_or_of_none_gets_no_raft_messages() {
    let judge = async |ours: Option<u128>, theirs: Option<u128>, purpose: ConnectionPurpose| {
        let dialer = Node { cluster: ours, ..Node::new(1) }.admission();
        let mut connection = guarded(tokio::io::empty());
        dialer.judge_listener(Some(&tag(2)), purpose, hello(2, theirs), &mut connection).await.map(|_| ())
    };
    let (ours, other) = (Some(CLUSTER), Some(OTHER_CLUSTER));
    let wrong = HandshakeError::WrongCluster { expected: CLUSTER, found: OTHER_CLUSTER };
    assert_eq!(judge(ours, ours, ConnectionPurpose::Raft).await, Ok(()));
    assert_eq!(judge(ours, other, ConnectionPurpose::Raft).await, Err(wrong.clone()));
    assert_eq!(judge(ours, other, ConnectionPurpose::Calls).await, Err(wrong));
    let no_cluster = |node: &str| Err(HandshakeError::NoCluster { node_id: node.into() });
    assert_eq!(judge(ours, None, ConnectionPurpose::Raft).await, no_cluster("2"));
    assert_eq!(judge(None, ours, ConnectionPurpose::Raft).await, no_cluster("1"));
    assert_eq!(
        judge(None, ours, ConnectionPurpose::Calls).await,
        Ok(()),
        "who belongs to no cluster may ask to be let in"
    );
}

#[tokio::test]
async fn a_cluster_id_that_cannot_be_stored_is_not_adopted() {
    /// Never learns its cluster. With `Other` it claims success, with any other kind it returns that error.
    struct Forgetful(io::ErrorKind);

    impl Roster for Forgetful {
        fn cluster_id(&self) -> Option<u128> {
            None
        }

        fn standing(&self, _node_id: &str) -> PeerStatus {
            PeerStatus::Unknown
        }

        fn adopt_cluster(&self, _cluster_id: u128) -> BoxFuture<'_, io::Result<()>> {
            let result = if self.0 == io::ErrorKind::Other { Ok(()) } else { Err(self.0.into()) };
            Box::pin(std::future::ready(result))
        }
    }

    let a = Node::new(1).admission();
    let fresh = |kind| {
        let identity = Identity { node_id: "2".into(), uid: 0xa2, incarnation: 1, address: "host-2".into() };
        Admission::new(identity, Arc::new(Forgetful(kind)), PROTOCOL, 1024)
    };
    let error = refused_by_listener(&a, Some(&tag(2)), &fresh(io::ErrorKind::StorageFull)).await;
    assert!(matches!(&error, HandshakeError::NotStored { .. }), "{error}");
    assert_eq!(error.code(), 14);
    // A node that claims to have stored the id, but has not, is refused too.
    let error = refused_by_listener(&a, Some(&tag(2)), &fresh(io::ErrorKind::Other)).await;
    assert_eq!(error, HandshakeError::NoCluster { node_id: "2".into() });
}

/// Sends `bytes` to a listener. Returns the listener's result and its reply.
async fn send_raw(bytes: &[u8]) -> (Result<(), DialFailure>, String) {
    let socket = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut client = TcpStream::connect(socket.local_addr().unwrap()).await.unwrap();
    let admission = Node::new(2).admission();
    let mut connection = guarded(socket.accept().await.unwrap().0);
    let talking = async move {
        client.write_all(bytes).await.unwrap();
        let mut answer = Vec::new();
        let _ = client.read_to_end(&mut answer).await;
        answer
    };
    let listening = async {
        let result = accept(&mut connection, &admission).await;
        drop(connection);
        result
    };
    let (result, answer) = tokio::join!(listening, talking);
    (result.map(|_| ()), String::from_utf8_lossy(&answer).into_owned())
}

#[tokio::test]
async fn a_client_at_the_peer_port_gets_one_line_that_says_so() {
    for request in ["GET /v1/kv/x HTTP/1.1\r\nHost: a\r\n\r\n", "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n", "x"] {
        let (result, answer) = send_raw(request.as_bytes()).await;
        assert!(matches!(result, Err(DialFailure::Ours(HandshakeError::WrongProtocol { .. }))), "{result:?}");
        assert!(answer.ends_with("This is a peer port of Quorate; clients use the node's client address.\n"));
        assert_eq!(answer.starts_with("HTTP/1.1 400 "), request.starts_with("GET"));
    }
}

#[tokio::test]
async fn a_frame_longer_than_allowed_is_refused_by_its_length() {
    let mut bytes = b"QUORATE\n".to_vec();
    bytes.extend_from_slice(&u32::MAX.to_be_bytes());
    let (result, _) = send_raw(&bytes).await;
    assert!(matches!(result, Err(DialFailure::Ours(HandshakeError::Malformed { .. }))), "{result:?}");
}

#[tokio::test]
async fn bytes_that_are_no_hello_are_refused() {
    for body in [&b""[..], &[0xff; 40], &[0x08, 1, 0x10, 1]] {
        let mut bytes = b"QUORATE\n".to_vec();
        bytes.extend_from_slice(&u32::try_from(body.len()).unwrap().to_be_bytes());
        bytes.extend_from_slice(body);
        let (result, _) = send_raw(&bytes).await;
        assert!(matches!(result, Err(DialFailure::Ours(_))), "{result:?}");
    }
}

#[tokio::test]
async fn a_node_that_dials_a_client_port_learns_what_it_found() {
    let socket = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = socket.local_addr().unwrap();
    let admission = Node::new(1).admission();
    let serving = async {
        let mut connection = socket.accept().await.unwrap().0;
        connection.write_all(b"HTTP/1.1 400 Bad Request\r\n\r\n").await.unwrap();
        connection
    };
    let dialing = async {
        let mut connection = guarded(TcpStream::connect(address).await.unwrap());
        dial(&mut connection, &admission, Some(&tag(2)), ConnectionPurpose::Raft, Follows::Http2)
            .await
            .map(|_| ())
    };
    let (result, _connection) = tokio::join!(dialing, serving);
    match result {
        Err(DialFailure::Ours(HandshakeError::WrongProtocol { found })) => {
            assert!(found.starts_with("HTTP/1.1"))
        }
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn a_reason_that_this_version_does_not_know_is_shown_as_received() {
    let refusal = crate::wire::Refusal {
        code: 99,
        detail: vec![1, 2].into(),
        message: "too late".into(),
        ..Default::default()
    };
    let expected = HandshakeError::Other { code: 99, message: "too late".into() };
    assert_eq!(HandshakeError::from_wire(&refusal), expected);
}

/// A connection whose other end has a verified certificate with these names; this node is in the cluster `shop`.
fn certified(stream: impl Duplex, names: &[&str]) -> Guarded {
    let certificate = Certificate {
        names: names.iter().map(ToString::to_string).collect(),
        cluster: "shop".into(),
        chain: Vec::new(),
        verified_at: 0,
    };
    Guarded::new(Connection { stream: Box::new(stream), certificate: Some(certificate) }, || {})
}

#[tokio::test]
async fn a_node_must_present_the_certificate_of_its_id_and_cluster_on_both_ends() {
    let judge = async |id: &str, names: &[&str]| {
        let mut said = hello(1, Some(CLUSTER));
        said.from.as_mut().unwrap().node_id = id.into();
        let mut connection = certified(tokio::io::empty(), names);
        let dialer = Node::new(2).admission();
        let listener = Node::new(2).admission();
        let as_listener =
            dialer.judge_listener(None, ConnectionPurpose::Calls, said.clone(), &mut connection).await;
        let as_listener = as_listener.map(|_| ());
        let as_dialer = listener.judge_dialer(said, &mut connection).await.map(|_| ());
        assert_eq!(as_listener, as_dialer);
        as_dialer
    };
    assert_eq!(judge("1", &["node.quorate", "N1.shop.quorate"]).await, Ok(()));
    for (id, name) in [
        ("1", "n3.shop.quorate"),
        ("1", "n1.bank.quorate"),
        ("1", "n1.shop"),
        ("1", "*.shop.quorate"),
        ("1.x", "n1.x.shop.quorate"),
    ] {
        let expected = format!("n{id}.shop.quorate");
        assert_eq!(
            judge(id, &[name]).await,
            Err(HandshakeError::WrongCertificate { expected, found: name.into() })
        );
    }
}

#[tokio::test]
async fn a_refusal_counts_only_from_a_node_with_the_right_certificate() {
    let listener = Node::new(2).knows(1, PeerStatus::Removed { uid: None, index: 7 }).admission();
    let dialer = Node::new(1).admission();
    for (name, proven) in [("n2.shop.quorate", true), ("n3.shop.quorate", false)] {
        let (here, there) = tokio::io::duplex(4096);
        let mut dialing = certified(here, &[name]);
        let mut listening = guarded(there);
        let (expected, accepting) = (tag(2), accept(&mut listening, &listener));
        let (dialed, _) = tokio::join!(
            dial(&mut dialing, &dialer, Some(&expected), ConnectionPurpose::Raft, Follows::Http2),
            accepting
        );
        match dialed.unwrap_err() {
            DialFailure::Theirs(HandshakeError::Removed { index: 7, .. }) => assert!(proven),
            DialFailure::Ours(HandshakeError::WrongCertificate { .. }) => assert!(!proven),
            other => panic!("{other:?}"),
        }
    }
}

#[tokio::test]
async fn a_node_with_tls_is_distinguished_from_a_foreign_protocol() {
    let (result, _) = send_raw(b"\x16\x03\x01\x02\x00\x01").await;
    assert!(matches!(&result, Err(DialFailure::Ours(HandshakeError::Untrusted { .. }))), "{result:?}");
}
