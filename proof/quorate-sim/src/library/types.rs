//! The types of the server on the simulated runtime, with both kinds of leader ids.

use quorate::type_config::alias;
use quorate_log::sim_disk::SimDisk;
use quorate_node::membership::Member;
use quorate_node::testing;
use quorate_node::testing::{ApplyReply, LogCommand, NodeTypes};
use quorate_server::machine::KeyValue;

use crate::library::runtime::SimRuntime;
use crate::library::watched::WatchedMachine;

quorate::declare_raft_types!(
    /// Leaders ordered by term and node: a term may have several, one after another.
    pub Adv:
        D = LogCommand,
        R = ApplyReply,
        NodeId = u64,
        Node = Member,
        Entry = testing::NodeEntry<alias::CommittedLeaderIdOf<Self>>,
        AsyncRuntime = SimRuntime,
);

quorate::declare_raft_types!(
    /// One leader per term, as in the thesis.
    pub Std:
        D = LogCommand,
        R = ApplyReply,
        NodeId = u64,
        Node = Member,
        Entry = testing::NodeEntry<alias::CommittedLeaderIdOf<Self>>,
        LeaderId = quorate::vote::leader_id_std::LeaderId<u64, u64>,
        AsyncRuntime = SimRuntime,
);

/// Common bounds of both.
pub trait Types:
    NodeTypes<AsyncRuntime = SimRuntime, Term = u64, Vote = quorate::Vote<alias::LeaderIdOf<Self>>>
{
}

impl Types for Adv {}
impl Types for Std {}

pub type LogId<C> = alias::LogIdOf<C>;
pub type Vote<C> = alias::VoteOf<C>;
pub type Machine<C> = testing::NodeApplier<C, SimDisk>;
pub type Shared<C> = testing::ReplicatedState<C>;
pub type State = testing::ApplicationState<KeyValue>;
pub type Snapshots<C> = testing::NodeSnapshots<C, SimDisk>;
pub type SnapshotFile<C> = testing::SnapshotFile<C, SimDisk>;
pub type Raft<C> = quorate::Raft<C, WatchedMachine<C>>;
