//! Node ids that are names, custom nodes, and data without `Clone`, with both kinds of leader ids.

use std::cell::Cell;
use std::fmt;

use quorate::impls::leader_id_std;
use quorate::rt::deterministic_rng::DeterministicRng;
use quorate_kit::{Number, kind};

use super::life::live;
use crate::thin::Thin;

/// The name of a node.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Name(String);

impl Number for Name {
    fn of(number: u64) -> Self {
        Self(format!("node-{number}"))
    }

    fn number(&self) -> u64 {
        self.0["node-".len()..].parse().unwrap()
    }
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// The address of a node. Implements neither `Default` nor `Display`.
#[derive(Debug, Clone, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Place {
    pub host: String,
    pub port: u16,
}

impl Place {
    pub fn of(number: u64) -> Self {
        Self { host: format!("host-{number}"), port: 7000 }
    }
}

/// A number without `Clone`.
#[derive(Debug)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Unique(pub u64);

impl Number for Unique {
    fn of(number: u64) -> Self {
        Self(number)
    }

    fn number(&self) -> u64 {
        self.0
    }
}

impl fmt::Display for Unique {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

/// A response without `Clone` and `Debug`.
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Answer(pub u64);

impl Number for Answer {
    fn of(number: u64) -> Self {
        Self(number)
    }

    fn number(&self) -> u64 {
        self.0
    }
}

pub type SeededRuntime = DeterministicRng<Thin>;

quorate::declare_raft_types!(
    pub Several: D = Unique, R = Answer, NodeId = Name, Node = Place, AsyncRuntime = Thin
);
quorate::declare_raft_types!(
    pub OneATerm: D = Unique, R = Answer, NodeId = Name, Node = Place, AsyncRuntime = SeededRuntime,
    LeaderId = leader_id_std::LeaderId<Self::Term, Self::NodeId>
);

// Snapshots are `Send`, but not `Sync`.
kind!(Several, Cell<u64>, Place::of);
kind!(OneATerm, Cell<u64>, Place::of);

#[tokio::test(start_paused = true)]
async fn names_for_nodes_and_several_leaders_a_term() {
    live::<Several>().await;
}

#[tokio::test(start_paused = true)]
async fn names_for_nodes_and_one_leader_a_term() {
    SeededRuntime::scope(1, live::<OneATerm>()).await;
}

#[tokio::test(start_paused = true)]
async fn where_a_term_has_one_leader_that_leader_has_a_term() {
    let mut cluster = quorate_kit::Cluster::<OneATerm>::new(super::life::config());
    let leader = SeededRuntime::scope(1, cluster.found([1, 2, 3])).await;
    let leads = leader.as_leader().unwrap();
    assert_eq!((leads.term(), leads.to_committed_leader_id().term), (1, 1));
}
