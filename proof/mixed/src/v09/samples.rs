//! Sample values of the types that applications store, send and print, and the suite for stores.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::io;
use std::time::Duration;

use serde::Serialize;

use super::app::Types;
use super::openraft::error::*;
use super::openraft::metrics::{RaftDataMetrics, RaftServerMetrics};
use super::openraft::raft::*;
use super::openraft::testing::{StoreBuilder, Suite, log_id};
use super::openraft::{
    AnyError, BasicNode, ChangeMembers, Config, DefensiveError, EmptyNode, Entry, EntryPayload, ErrorSubject,
    ErrorVerb, LogId, Membership, MessageSummary, RPCTypes, RaftMetrics, ServerState, SnapshotMeta,
    SnapshotPolicy, StorageError, StorageIOError, StoredMembership, Violation, Vote,
};
use crate::disk::{Disk, Image};
use crate::member::{Process, Put};
use crate::samples::Samples;
use crate::settings::{Library, Settings, Version};
use crate::world::World;

/// Only 0.9 has summaries.
trait Summaries {
    fn summed<M: Serialize + MessageSummary<M>>(&mut self, value: M);
    fn both<M: Serialize + Display + MessageSummary<M>>(&mut self, value: M);
}

impl Summaries for Samples {
    fn summed<M: Serialize + MessageSummary<M>>(&mut self, value: M) {
        self.text(value.summary());
        self.bytes(value);
    }

    fn both<M: Serialize + Display + MessageSummary<M>>(&mut self, value: M) {
        self.text(&value);
        self.summed(value);
    }
}

/// The encodings and texts of all samples.
pub(crate) fn all() -> Samples {
    let mut samples = Samples::default();
    for add in [stored, messages, api_errors, network_errors, metrics] {
        add(&mut samples);
    }
    samples
}

fn id() -> LogId<u64> {
    log_id(3, 2, 7)
}

fn vote() -> Vote<u64> {
    Vote::new_committed(4, 1)
}

fn nodes() -> BTreeMap<u64, BasicNode> {
    (1..=4).map(|id| (id, BasicNode::new(format!("node{id}")))).collect()
}

fn joint() -> Membership<u64, BasicNode> {
    Membership::new(vec![[1, 2].into(), [2, 3].into()], nodes())
}

fn meta() -> SnapshotMeta<u64, BasicNode> {
    let last_membership = StoredMembership::new(Some(log_id(1, 1, 2)), joint());
    SnapshotMeta { last_log_id: Some(id()), last_membership, snapshot_id: "seven".into() }
}

fn entries() -> Vec<Entry<Types>> {
    let payloads = [
        EntryPayload::Blank,
        EntryPayload::Normal(Put { key: 1, value: 2 }),
        EntryPayload::Membership(joint()),
    ];
    payloads.into_iter().map(|payload| Entry { log_id: id(), payload }).collect()
}

fn stored(samples: &mut Samples) {
    [id(), LogId::default()].into_iter().for_each(|id| samples.both(id));
    [vote(), Vote::new(5, 2), Vote::default()].into_iter().for_each(|vote| samples.both(vote));
    samples.shown(vote().leader_id);
    samples.shown(id().leader_id);
    samples.shown(BasicNode::new("node"));
    samples.shown(EmptyNode::new());
    [joint(), Membership::default()].into_iter().for_each(|membership| samples.both(membership));
    for meta in [meta(), SnapshotMeta::default()] {
        samples.both(meta.last_membership.clone());
        samples.bytes(meta.signature());
        samples.both(meta);
    }
    entries().into_iter().for_each(|entry| samples.both(entry));
}

fn messages(samples: &mut Samples) {
    for (entries, id) in [(entries(), Some(id())), (Vec::new(), None)] {
        samples.summed(AppendEntriesRequest::<Types> {
            vote: vote(),
            prev_log_id: id,
            entries,
            leader_commit: id,
        });
        samples.shown(AppendEntriesResponse::PartialSuccess(id));
        samples.both(VoteRequest::new(vote(), id));
        samples.both(VoteResponse::new(vote(), id, true));
    }
    samples.shown(AppendEntriesResponse::<u64>::Success);
    samples.shown(AppendEntriesResponse::<u64>::Conflict);
    samples.shown(AppendEntriesResponse::HigherVote(vote()));
    samples.both(InstallSnapshotRequest::<Types> {
        vote: vote(),
        meta: meta(),
        offset: 9,
        data: vec![1, 2],
        done: true,
    });
    samples.shown(InstallSnapshotResponse { vote: vote() });
    samples.shown(SnapshotResponse::new(vote()));
    samples.summed(ClientWriteResponse::<Types> { log_id: id(), data: Some(1), membership: Some(joint()) });
    let ids = || BTreeSet::from([1, 2]);
    samples.bytes([
        ChangeMembers::AddVoterIds(ids()),
        ChangeMembers::AddVoters(nodes()),
        ChangeMembers::RemoveVoters(ids()),
        ChangeMembers::ReplaceAllVoters(ids()),
        ChangeMembers::AddNodes(nodes()),
        ChangeMembers::SetNodes(nodes()),
        ChangeMembers::RemoveNodes(ids()),
        ChangeMembers::ReplaceAllNodes(nodes()),
    ]);
}

fn storage_error() -> StorageError<u64> {
    StorageIOError::write_log_entry(id(), AnyError::error("full")).into()
}

fn api_errors(samples: &mut Samples) {
    for fatal in [Fatal::StorageError(storage_error()), Fatal::Panicked, Fatal::Stopped] {
        samples.shown(RaftError::<u64>::Fatal(fatal));
    }
    let subjects = [
        ErrorSubject::Store,
        ErrorSubject::Vote,
        ErrorSubject::Logs,
        ErrorSubject::LogIndex(7),
        ErrorSubject::Apply(id()),
        ErrorSubject::StateMachine,
        ErrorSubject::Snapshot(Some(meta().signature())),
        ErrorSubject::None,
    ];
    let verbs = [ErrorVerb::Read, ErrorVerb::Write, ErrorVerb::Seek, ErrorVerb::Delete];
    for (subject, verb) in subjects.into_iter().zip(verbs.into_iter().cycle()) {
        samples.shown(StorageError::from_io_error(subject, verb, io::Error::other("full")));
    }
    // The texts of violations are our own.
    let violation = Violation::PurgeNonApplied { last_applied: None, purge_upto: id() };
    samples.bytes(StorageError::from(DefensiveError::new(ErrorSubject::Logs, violation)));
    let forward = || ForwardToLeader::new(2, BasicNode::new("node2"));
    let writes: [ClientWriteError<u64, BasicNode>; 5] = [
        forward().into(),
        ForwardToLeader::empty().into(),
        ChangeMembershipError::from(InProgress { committed: None, membership_log_id: Some(id()) }).into(),
        ChangeMembershipError::from(EmptyMembership {}).into(),
        ChangeMembershipError::from(LearnerNotFound { node_id: 4 }).into(),
    ];
    writes.into_iter().for_each(|error| samples.shown(RaftError::<u64, _>::APIError(error)));
    samples.shown(CheckIsLeaderError::from(forward()));
    let few = QuorumNotEnough { cluster: "all".into(), got: [1].into() };
    samples.shown(CheckIsLeaderError::<u64, BasicNode>::from(few));
    samples
        .shown(InitializeError::<u64, BasicNode>::from(NotAllowed { last_log_id: Some(id()), vote: vote() }));
    samples.shown(InitializeError::from(NotInMembers { node_id: 5, membership: joint() }));
    samples.shown(InstallSnapshotError::from(SnapshotMismatch {
        expect: ("a", 0).into(),
        got: ("b", 9).into(),
    }));
}

fn network_errors(samples: &mut Samples) {
    let cause = io::Error::other("reset");
    let timeout = |action| Timeout { action, id: 1, target: 2, timeout: Duration::from_millis(50) };
    let remote = || RemoteError::new_with_node(2, BasicNode::new("node2"), Fatal::<u64>::Stopped);
    let calls: [RPCError<u64, BasicNode, Fatal<u64>>; 7] = [
        timeout(RPCTypes::Vote).into(),
        timeout(RPCTypes::AppendEntries).into(),
        Unreachable::new(&cause).into(),
        PayloadTooLarge::new_entries_hint(5).into(),
        PayloadTooLarge::new_entries_hint(5).with_source_error(&cause).into(),
        NetworkError::new(&cause).into(),
        remote().into(),
    ];
    calls.into_iter().for_each(|error| samples.shown(error));
    let streams: [StreamingError<Types, Fatal<u64>>; 6] = [
        ReplicationClosed::new("done").into(),
        storage_error().into(),
        timeout(RPCTypes::InstallSnapshot).into(),
        Unreachable::new(&cause).into(),
        NetworkError::new(&cause).into(),
        remote().into(),
    ];
    streams.into_iter().for_each(|error| samples.shown(error));
}

fn metrics(samples: &mut Samples) {
    let replication = Some([(1, Some(id())), (2, None)].into());
    let membership_config = std::sync::Arc::new(meta().last_membership);
    samples.both(RaftMetrics::<u64, BasicNode>::new_initial(1));
    samples.both(RaftMetrics {
        running_state: Err(Fatal::Stopped),
        id: 1,
        current_term: 4,
        vote: vote(),
        last_log_index: Some(9),
        last_applied: Some(id()),
        snapshot: Some(log_id(3, 2, 6)),
        purged: Some(log_id(3, 2, 5)),
        state: ServerState::Leader,
        current_leader: Some(1),
        millis_since_quorum_ack: Some(12),
        membership_config: membership_config.clone(),
        replication: replication.clone(),
    });
    samples.both(RaftDataMetrics::<u64>::default());
    samples.both(RaftDataMetrics {
        last_log: Some(log_id(4, 1, 9)),
        last_applied: Some(id()),
        snapshot: Some(log_id(3, 2, 6)),
        purged: Some(log_id(3, 2, 5)),
        millis_since_quorum_ack: Some(12),
        replication,
    });
    let state = ServerState::Follower;
    samples.both(RaftServerMetrics {
        id: 2,
        vote: vote(),
        state,
        current_leader: Some(1),
        membership_config,
    });
    samples.bytes([ServerState::Learner, ServerState::Candidate, ServerState::Shutdown]);
    samples.bytes(Config::default());
    samples.bytes(Config { snapshot_policy: SnapshotPolicy::Never, ..Config::default() });
    samples.bytes(
        Config::build(&["app", "--snapshot-max-chunk-size=2KiB", "--enable-tick=false"]).expect("parse"),
    );
}

struct EmptyDisks;

impl StoreBuilder<Types, Disk, Disk> for EmptyDisks {
    async fn build(&self) -> Result<((), Disk, Disk), StorageError<u64>> {
        let settings = Settings { flush_ms_max: 0, saves_committed: true, ..Settings::new(Version::V09, 0) };
        let disk = Disk::open(Process::new(0, Library::Openraft, World::new(settings)), Image::default());
        Ok(((), disk.clone(), disk))
    }
}

#[test]
fn the_store_passes_the_suite() {
    Suite::test_all(EmptyDisks).expect("the suite passes");
}
