//! A node id with several parts, a term that is not a number, and a custom order of leaders.

use std::cmp::Ordering;
use std::fmt;

use quorate::async_runtime::WatchReceiver;
use quorate::vote::{RaftLeaderId, RaftTerm};
use quorate_kit::{Cluster, Number};

use super::life::config;
use super::names::Unique;
use super::own::ByHand;

/// A node id with a rank: nodes with a higher rank are preferred as leaders.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct RankedId {
    pub number: u64,
    pub rank: u8,
}

impl Number for RankedId {
    fn of(number: u64) -> Self {
        Self { number, rank: u8::from(number.is_multiple_of(2)) }
    }

    fn number(&self) -> u64 {
        self.number
    }
}

impl fmt::Display for RankedId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.number, self.rank)
    }
}

/// A term that cannot be converted to a number.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Epoch {
    age: u8,
    year: u32,
}

/// Years per age. Small, so that the tests reach the next age.
const YEARS: u32 = 3;

impl fmt::Display for Epoch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.age, self.year)
    }
}

impl RaftTerm for Epoch {
    fn next(&self) -> Self {
        if self.year + 1 < YEARS {
            Self { year: self.year + 1, ..*self }
        } else {
            Self { age: self.age + 1, year: 0 }
        }
    }

    fn as_u64(&self) -> Option<u64> {
        None
    }
}

/// A leader id, ordered by epoch and then by rank. Nodes of the same rank are not comparable, so each rank has at most
/// one leader per epoch.
#[derive(Debug, Clone, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Chair {
    epoch: Epoch,
    node: RankedId,
}

/// The part of the leader id in a log id. It is unique for each epoch and rank.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Reign {
    epoch: Epoch,
    rank: u8,
}

impl fmt::Display for Chair {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}@{}", self.node, self.epoch)
    }
}

impl fmt::Display for Reign {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "/{}@{}", self.rank, self.epoch)
    }
}

impl PartialOrd for Chair {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        match self.to_committed().cmp(&other.to_committed()) {
            Ordering::Equal if self.node != other.node => None,
            order => Some(order),
        }
    }
}

impl PartialEq<Reign> for Chair {
    fn eq(&self, _other: &Reign) -> bool {
        false
    }
}

impl PartialOrd<Reign> for Chair {
    fn partial_cmp(&self, other: &Reign) -> Option<Ordering> {
        Some(self.to_committed().cmp(other).then(Ordering::Less))
    }
}

impl RaftLeaderId for Chair {
    type Term = Epoch;
    type NodeId = RankedId;
    type Committed = Reign;

    fn new(term: Epoch, node_id: RankedId) -> Self {
        Self { epoch: term, node: node_id }
    }

    fn term(&self) -> Epoch {
        self.epoch
    }

    fn node_id(&self) -> &RankedId {
        &self.node
    }

    fn to_committed(&self) -> Reign {
        Reign { epoch: self.epoch, rank: self.node.rank }
    }
}

/// Nodes of both ranks lead in turn over several ages, so that every order of epoch, rank and node id occurs.
#[tokio::test(start_paused = true)]
async fn leaders_by_epoch_and_rank_take_turns() {
    let mut cluster = Cluster::<ByHand>::new(config());
    let mut leader = cluster.found([1, 2, 3, 4, 5]).await;
    let mut sum = 0;
    for number in [2, 3, 4, 5, 1, 2, 4] {
        sum += 1;
        leader.client_write(Unique(1)).await.unwrap();
        let before = leader.metrics().borrow_watched().current_term;
        if cluster.number_of(&leader) != number {
            leader.trigger().transfer_leader(RankedId::of(number)).await.unwrap();
            let heir = cluster.nodes[&number].wait(quorate_kit::WAIT_MAX);
            heir.state(quorate::ServerState::Leader, "leads").await.unwrap();
        }
        leader = cluster.leader().await;
        assert!(leader.metrics().borrow_watched().current_term >= before);
    }
    let index = leader.client_write(Unique(1)).await.unwrap().log_id.index;
    assert!(leader.metrics().borrow_watched().current_term.age > 1);
    cluster.applied(index).await;
    assert_eq!(cluster.sums(), [sum + 1; 5]);
}
