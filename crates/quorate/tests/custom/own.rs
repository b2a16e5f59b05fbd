//! A type config by hand, which uses no types of the library.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::error::Error;
use std::fmt;
use std::sync::{Arc, Mutex};

use futures_util::FutureExt;
use quorate::async_runtime::WatchReceiver;
use quorate::entry::{RaftEntry, RaftPayload};
use quorate::errors::{ErrorSource, Fatal};
use quorate::raft::responder::Responder;
use quorate::raft::{AppendEntriesRequest, ChangeMembershipRequest, ClientWriteResult};
use quorate::type_config::alias::LogIdOf;
use quorate::vote::{RaftLeaderId, RaftTerm, RaftVote};
use quorate::{LogId, Membership, OptionalSend, RaftTypeConfig};
use quorate_kit::{Cluster, Node, Number, NumberEntry, WAIT_MAX, kind, soon};

use super::life::{config, live};
use super::names::{Answer, Place, Unique};
use super::ranked_ids::{Chair, Epoch, RankedId, Reign};
use crate::thin::Thin;

/// A vote with one variant for each of its two states.
#[derive(Debug, Clone, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub enum Ballot {
    Asked(Chair),
    Won(Chair),
}

impl fmt::Display for Ballot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Asked(chair) => write!(f, "{chair}?"),
            Self::Won(chair) => write!(f, "{chair}!"),
        }
    }
}

impl RaftVote for Ballot {
    type LeaderId = Chair;

    fn from_leader_id(leader_id: Chair, committed: bool) -> Self {
        if committed { Self::Won(leader_id) } else { Self::Asked(leader_id) }
    }

    fn leader_id(&self) -> &Chair {
        match self {
            Self::Asked(chair) | Self::Won(chair) => chair,
        }
    }

    fn is_committed(&self) -> bool {
        matches!(self, Self::Won(_))
    }
}

thread_local! {
    /// A node that is called each time an entry returns its id, or a payload is dropped.
    static CALLED: RefCell<Option<Node<ByHand>>> = const { RefCell::new(None) };
}

fn call_back() {
    // The thread may be ending, and its locals destroyed.
    let _ = CALLED.try_with(|node| {
        if let Some(node) = &*node.borrow() {
            node.current_leader().now_or_never().expect("it does not wait");
        }
    });
}

/// Calls the node when it is dropped.
#[derive(Debug, Default)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
struct Call;

impl Drop for Call {
    fn drop(&mut self) {
        call_back();
    }
}

/// A payload with a number, a membership, or both.
#[derive(Debug, Default)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Cargo {
    number: Option<Unique>,
    members: Option<Membership<RankedId, Place>>,
    _dropped: Call,
}

impl fmt::Display for Cargo {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}{}", self.number, if self.members.is_some() { " members" } else { "" })
    }
}

impl RaftPayload for Cargo {
    type D = Unique;
    type Membership = Membership<RankedId, Place>;

    fn blank() -> Self {
        Self::default()
    }

    fn with_normal(self, data: Unique) -> Self {
        Self { number: Some(data), ..self }
    }

    fn with_membership(self, membership: Membership<RankedId, Place>) -> Self {
        Self { members: Some(membership), ..self }
    }

    fn get_membership(&self) -> Option<Membership<RankedId, Place>> {
        self.members.clone()
    }
}

/// An entry that stores the parts of its id separately.
#[derive(Debug)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Record {
    at: u64,
    cargo: Cargo,
    by: Reign,
}

impl fmt::Display for Record {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} by {}: {}", self.at, self.by, self.cargo)
    }
}

impl RaftEntry for Record {
    type CommittedLeaderId = Reign;
    type Payload = Cargo;

    fn new(log_id: LogId<Reign>, payload: Cargo) -> Self {
        Self { at: log_id.index, cargo: payload, by: log_id.leader_id }
    }

    fn log_id_parts(&self) -> (&Reign, u64) {
        call_back();
        (&self.by, self.at)
    }

    fn get_membership(&self) -> Option<Membership<RankedId, Place>> {
        self.cargo.get_membership()
    }
}

/// A custom error, which holds a text.
#[derive(Debug, Clone, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Cause(String);

impl fmt::Display for Cause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "because {}", self.0)
    }
}

impl Error for Cause {}

impl ErrorSource for Cause {
    fn from_error<E: Error + 'static>(error: &E) -> Self {
        Self(error.to_string())
    }

    fn from_string(text: impl ToString) -> Self {
        Self(text.to_string())
    }
}

type Reported<T> = Arc<Mutex<(Option<LogIdOf<ByHand>>, Option<T>)>>;

/// A responder that records the results.
pub struct Note<T> {
    reported: Reported<T>,
}

impl<T: OptionalSend + 'static> Responder<ByHand, T> for Note<T> {
    fn on_commit(&mut self, log_id: LogIdOf<ByHand>) {
        self.reported.lock().unwrap().0 = Some(log_id);
    }

    fn on_complete(self, result: T) {
        self.reported.lock().unwrap().1 = Some(result);
    }
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct ByHand;

impl RaftTypeConfig for ByHand {
    type D = Unique;
    type R = Answer;
    type NodeId = RankedId;
    type Node = Place;
    type Term = Epoch;
    type LeaderId = Chair;
    type Vote = Ballot;
    type Membership = Membership<RankedId, Place>;
    type MembershipEdit = quorate::ChangeMembers<RankedId, Place>;
    type Payload = Cargo;
    type Entry = Record;
    type AsyncRuntime = Thin;
    type Responder<T>
        = Note<T>
    where
        T: OptionalSend + 'static;
    type Batch<T>
        = Vec<T>
    where
        T: OptionalSend + 'static;
    type ErrorSource = Cause;
}

kind!(ByHand, Unique, Place::of);

impl NumberEntry for Record {
    fn number(&self) -> u64 {
        self.cargo.number.as_ref().map_or(0, Unique::number)
    }

    fn copy(&self) -> Self {
        let number = self.cargo.number.as_ref().map(|number| Unique(number.0));
        let cargo = Cargo { number, members: self.get_membership(), _dropped: Call };
        Self { at: self.at, cargo, by: self.by.clone() }
    }
}

#[tokio::test(start_paused = true)]
async fn nothing_is_the_librarys_own() {
    live::<ByHand>().await;
}

#[tokio::test(start_paused = true)]
async fn data_travels_with_a_membership() {
    let mut cluster = Cluster::<ByHand>::new(config());
    let leader = cluster.found([1]).await;
    for number in [2, 3] {
        cluster.start(number).await;
        soon(leader.add_learner(RankedId::of(number), Place::of(number), true))
            .await
            .unwrap_or_else(|e| panic!("{e}"));
    }
    let request = ChangeMembershipRequest::new([1, 2, 3].map(RankedId::of), false)
        .with_payload(Cargo::normal(Unique(10)), Cargo::normal(Unique(100)));
    let changed =
        soon(leader.change_membership_with_payload(request)).await.unwrap_or_else(|e| panic!("{e}"));
    let joint = changed.joint.unwrap();
    assert_eq!((joint.data.0, changed.uniform.data.0), (10, 110));
    assert_eq!(joint.membership.unwrap().get_joint_config().len(), 2);
    cluster.applied(changed.uniform.log_id.index).await;
    assert_eq!(cluster.sums(), [110; 3]);
    // A change that needs a single entry uses the payload for the uniform membership.
    let request = ChangeMembershipRequest::new([1, 2, 3].map(RankedId::of), false)
        .with_payload(Cargo::normal(Unique(1)), Cargo::normal(Unique(2)));
    let changed =
        soon(leader.change_membership_with_payload(request)).await.unwrap_or_else(|e| panic!("{e}"));
    assert!(changed.joint.is_none());
    assert_eq!(changed.uniform.data.0, 112);
}

#[tokio::test(start_paused = true)]
async fn a_responder_of_ones_own_is_notified_of_commit_and_outcome() {
    let mut cluster = Cluster::<ByHand>::new(config());
    let leader = cluster.found([1, 2, 3]).await;
    let reported: Reported<ClientWriteResult<ByHand>> = Arc::default();
    leader.client_write_ff(Unique(7), Some(Note { reported: reported.clone() })).await.unwrap();
    let written = soon(leader.client_write(Unique(1))).await.unwrap_or_else(|e| panic!("{e}"));
    let (committed, answer) = std::mem::take(&mut *reported.lock().unwrap());
    let answer = answer.unwrap().unwrap_or_else(|e| panic!("{e}"));
    assert_eq!((answer.data.0, written.data.0), (7, 8));
    assert_eq!(committed, Some(answer.log_id));
    assert_eq!(committed.unwrap().index + 1, written.log_id.index);
}

/// For example, a payload may hold a handle of its node.
#[tokio::test(start_paused = true)]
async fn an_entry_may_call_its_node_when_it_is_read_or_dropped() {
    let mut cluster = Cluster::<ByHand>::new(config());
    let node = cluster.start(1).await;
    CALLED.set(Some(node.clone()));
    let leader = Chair::new(Epoch::default().next(), RankedId::of(9));
    // In the second request, the node has the first five entries already.
    for count in [5, 8] {
        let ids = (0..count).map(|index| LogId::new(leader.to_committed(), index));
        let request = AppendEntriesRequest {
            vote: Ballot::Won(leader.clone()),
            prev_log_id: None,
            entries: ids.map(|id| Record::new(id, Cargo::normal(Unique(1)))).collect(),
            leader_commit: None,
        };
        let answer = soon(node.append_entries(request)).await.unwrap();
        assert!(answer.is_ok(), "{answer:?}");
    }
    // These payloads are never written.
    let request = ChangeMembershipRequest::new([RankedId::of(1)], false)
        .with_payload(Cargo::normal(Unique(1)), Cargo::normal(Unique(2)));
    assert!(soon(node.change_membership_with_payload(request)).await.is_err());
    let alone = Membership::from(BTreeMap::from([(RankedId::of(1), Place::of(1))]));
    assert!(soon(node.append_membership(alone, Cargo::normal(Unique(3)), [])).await.is_err());
    assert!(soon(node.client_write(Unique(4))).await.is_err());
    CALLED.take();
    assert!(node.metrics().borrow_watched().running_state.is_ok());
}

#[tokio::test(start_paused = true)]
async fn an_error_source_of_ones_own_tells_the_cause() {
    let mut cluster = Cluster::<ByHand>::new(config());
    let leader = cluster.found([1]).await;
    cluster.disks[&1].0.fail();
    let Err(failed) = soon(leader.client_write(Unique(7))).await else { panic!("nothing failed") };
    assert_eq!(failed.to_string(), "when Write Logs: because the disk is full");
    let stopped = leader.wait(WAIT_MAX).metrics(|m| m.running_state.is_err(), "stops").await.unwrap();
    assert!(matches!(stopped.running_state, Err(Fatal::StorageError(_))));
}

/// Two runs of the same test are identical.
#[tokio::test(start_paused = true)]
async fn a_runtime_of_ones_own_provides_the_rng() {
    let mut cluster = Cluster::<ByHand>::new(config());
    let members: BTreeMap<_, _> = [1, 2, 3].map(|number| (RankedId::of(number), Place::of(number))).into();
    for number in [1, 2, 3] {
        cluster.start(number).await;
    }
    let started = Thin::polls().len();
    assert!(started >= 6, "its tasks are started by this runtime: {started}");
    cluster.nodes[&1].initialize(members).await.unwrap();
    let leader = cluster.leader().await;
    assert_eq!(leader.metrics().borrow_watched().id, RankedId::of(1));
}

quorate::declare_raft_types!(
    /// Sets every type that the macro accepts.
    pub Declared:
        ErrorSource = Cause,
        AsyncRuntime = Thin,
        Entry = Record,
        Payload = Cargo,
        Vote = Ballot,
        LeaderId = Chair,
        Term = Epoch,
        Node = Place,
        NodeId = RankedId,
        R = Answer,
        D = Unique,
);

#[test]
fn the_macro_takes_any_type_in_any_order() {
    fn takes<C>() -> C
    where
        C: RaftTypeConfig<
                D = Unique,
                R = Answer,
                NodeId = RankedId,
                Node = Place,
                Term = Epoch,
                LeaderId = Chair,
                Vote = Ballot,
                Payload = Cargo,
                Entry = Record,
                AsyncRuntime = Thin,
                ErrorSource = Cause,
            >,
    {
        C::default()
    }
    assert_eq!(takes::<Declared>(), Declared {});
}
