//! Sample values of the types that applications store, send and print, and the suite for stores.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use super::Membership;
use super::app::Types;
use super::openraft::errors::*;
use super::openraft::membership::{NodeRole, RaftMembership, RaftMembershipEdit};
use super::openraft::metrics::{RaftDataMetrics, RaftServerMetrics, ReplicationWaitError, WaitError};
use super::openraft::raft::linearizable_read::Linearizer;
use super::openraft::raft::*;
use super::openraft::testing::log::{StoreBuilder, Suite};
use super::openraft::testing::log_id;
use super::openraft::type_config::TypeConfigExt;
use super::openraft::type_config::alias::{EntryOf, LogIdOf, SnapshotMetaOf, VoteOf};
use super::openraft::{
    BasicNode, ChangeMembers, Config, ConfigError, Entry, EntryPayload, ErrorSubject, ErrorVerb,
    LinearizerOption, RPCTypes, RaftMetrics, ServerState, SnapshotMeta, StorageError, StoredMembership, Vote,
};
use crate::disk::{Disk, Image};
use crate::member::{Process, Put};
use crate::samples::Samples;
use crate::settings::{Library, Settings, Version};
use crate::world::World;

/// The encodings and texts of all samples.
pub(crate) fn all() -> Samples {
    let mut samples = Samples::default();
    for add in
        [stored, memberships, messages, reads, api_errors, membership_errors, io_errors, metrics, configs]
    {
        add(&mut samples);
    }
    samples
}

fn id(index: u64) -> LogIdOf<Types> {
    log_id::<Types>(3, 2, index)
}

fn vote() -> VoteOf<Types> {
    Vote::new_committed(4, 1)
}

fn nodes(ids: impl IntoIterator<Item = u64>) -> BTreeMap<u64, BasicNode> {
    ids.into_iter().map(|id| (id, BasicNode::new(format!("node{id}")))).collect()
}

fn joint() -> Membership {
    Membership::new(vec![[1, 2].into(), [2, 3].into()], nodes(1..=4)).expect("all voters have nodes")
}

fn meta() -> SnapshotMetaOf<Types> {
    SnapshotMeta { last_log_id: Some(id(7)), last_membership: StoredMembership::new(Some(id(2)), joint()) }
}

fn entries() -> Vec<EntryOf<Types>> {
    let payloads = [
        EntryPayload::Blank,
        EntryPayload::Normal(Put { key: 1, value: 2 }),
        EntryPayload::Membership(joint()),
    ];
    payloads.into_iter().zip(8..).map(|(payload, index)| Entry { log_id: id(index), payload }).collect()
}

fn stored(samples: &mut Samples) {
    samples.shown(id(7));
    [vote(), Vote::new(5, 2)].into_iter().for_each(|vote| samples.shown(vote));
    for meta in [meta(), SnapshotMeta::default()] {
        samples.shown(&meta.last_membership);
        samples.bytes(meta.signature());
        samples.shown(meta);
    }
    entries().into_iter().for_each(|entry| samples.shown(entry));
}

/// The results of edits and transitions too.
fn memberships(samples: &mut Samples) {
    for role in [NodeRole::Empty, NodeRole::ReceiveLogs, NodeRole::Campaigner | NodeRole::ReceiveLogs] {
        samples.text(format!("{role:?}"));
        samples.bytes(role);
    }
    (1..=5).for_each(|id| samples.text(format!("{:?}", RaftMembership::get_node(&joint(), &id))));
    let lacks_node = serde_json::from_str::<Membership>(r#"{"configs":[[1]],"nodes":{}}"#);
    samples.text(lacks_node.expect_err("a voter needs a node"));
    let uniform = Membership::new(vec![[1, 2, 3].into()], nodes(1..=4)).expect("all voters have nodes");
    for ids in [&[][..], &[1], &[3], &[4], &[5], &[1, 2, 3], &[2, 3, 4]] {
        for edit in edits(&ids.iter().copied().collect()) {
            samples.shown(&edit);
            for (now, retain) in [(&uniform, true), (&uniform, false), (&joint(), true), (&joint(), false)] {
                let outcome = edit.clone().apply(now, retain).map(|goal: Membership| {
                    format!("{goal} {} {}", now.supports_direct_transition_to(&goal), now.joint_with(&goal))
                });
                samples.text(format!("{edit} of {now}, {retain}: {outcome:?}"));
            }
        }
    }
}

fn edits(ids: &BTreeSet<u64>) -> [ChangeMembers<u64, BasicNode>; 11] {
    use ChangeMembers::*;
    let nodes = || ids.iter().map(|id| (*id, BasicNode::new("new"))).collect();
    [
        AddVoterIds(ids.clone()),
        AddVoters(nodes()),
        RemoveVoters(ids.clone()),
        ReplaceAllVoters(ids.clone()),
        AddNodes(nodes()),
        SetNodes(nodes()),
        RemoveNodes(ids.clone()),
        ReplaceAllNodes(nodes()),
        Batch(vec![RemoveVoters(ids.clone()), RemoveNodes(ids.clone())]),
        Batch(vec![AddNodes(nodes())]),
        Batch(vec![AddVoters(nodes()), RemoveVoters(ids.clone())]),
    ]
}

fn messages(samples: &mut Samples) {
    for (entries, last) in [(entries(), Some(id(7))), (Vec::new(), None)] {
        samples.shown(AppendEntriesRequest::<Types> {
            vote: vote(),
            prev_log_id: last,
            entries,
            leader_commit: last.and(Some(id(6))),
        });
        let leadership_transfer_from = last.and(Some(vote()));
        samples.shown(VoteRequest::<Types> {
            vote: Vote::new(5, 2),
            last_log_id: last,
            leadership_transfer_from,
        });
        samples.shown(VoteResponse::<Types>::new(vote(), last, last.is_some()));
        samples.shown(TransferLeaderRequest::<Types>::new(vote(), 2, last));
        samples.shown(TransferLeaderError::<Types>::LogNotFlushed { expected: Some(id(8)), actual: last });
        samples.shown(ClientWriteResponse::<Types> {
            log_id: id(7),
            data: Some(1),
            membership: last.and(Some(joint())),
        });
    }
    samples.shown(TransferLeaderError::<Types>::VoteChanged { expected: vote(), actual: Vote::new(5, 2) });
    samples.shown(SnapshotResponse::<Types>::new(vote()));
    let hints = [None, Some(Vec::new()), Some(vec![id(1), id(3)]), Some((1..=8).map(id).collect())];
    let conflicts =
        hints.map(|ids| AppendError::<Types>::Conflict { log_id: id(9), hint: ids.map(ConflictHint::new) });
    for error in conflicts.into_iter().chain([AppendError::HigherVote(vote())]) {
        samples.text(&error);
        samples.shown(StreamAppendError::from(error));
    }
}

fn reads(samples: &mut Samples) {
    samples.text(LinearizerOption::from(ReadPolicy::ReadIndex));
    samples.text(LinearizerOption::from(ReadPolicy::LeaseRead).with_relaxed(true));
    for committed in [None, Some(id(7))] {
        let linearizer = Linearizer::<Types>::new(1, id(5), committed, Some(id(4)));
        samples.text(&*linearizer);
        samples.shown(linearizer.read_log_id());
    }
}

fn api_errors(samples: &mut Samples) {
    let forward = || ForwardToLeader::<Types>::new(2, BasicNode::new("node2"));
    let writes: [ClientWriteError<Types>; 6] = [
        forward().with_reason(ForwardReason::LeadershipTransfer).into(),
        ForwardToLeader::empty().with_reason(ForwardReason::LeaseExpired).into(),
        ClientWriteError::LogEntryDiscarded(forward()),
        PreconditionFailed::CommittedLeaderIdMismatch { expected: id(7).leader_id, actual: None }.into(),
        PreconditionFailed::LastLogIdMismatch { expected: Some(id(7)), actual: None }.into(),
        PreconditionFailed::LastMembershipLogIdMismatch { expected: None, actual: Some(id(7)) }.into(),
    ];
    writes.into_iter().for_each(|error| samples.shown(RaftError::<Types, _>::APIError(error)));
    samples.shown(LinearizableReadError::from(forward()));
    samples.shown(LinearizableReadError::<Types>::from(QuorumNotEnough {
        cluster: "all".into(),
        got: [1].into(),
    }));
    samples.shown(InitializeError::<Types>::from(NotAllowed { last_log_id: Some(id(7)), vote: vote() }));
    samples.shown(InitializeError::<Types>::from(NotInMembers { node_id: 5, membership: joint() }));
    samples.shown(AllowNextRevertError::<Types>::from(NodeNotFound::new(5, Operation::AllowNextRevert)));
    samples.text(RejectVote::<Types> { higher: vote() });
    samples.text(ReplicationWaitError::NotLeader);
    samples.text(ReplicationWaitError::NodeNotFound);
    samples.text(ReplicationWaitError::Wait(WaitError::ShuttingDown));
    samples.text(WaitError::Timeout(Duration::from_secs(1), "leads".into()));
}

fn membership_errors(samples: &mut Samples) {
    let invalid = [
        EmptyMembership {}.into(),
        NodeNotFound::new(5, Operation::None).into(),
        UnprovenReadWriteIntersection { membership: "grid".into() }.into(),
        WriteVoterWithoutReceiveLogs { node_id: 4 }.into(),
        MembershipError::UserDefined(Types::err_from_string("too heavy")),
    ];
    invalid
        .iter()
        .for_each(|error| samples.shown(InitializeError::<Types>::InvalidMembership(error.clone())));
    let refused = [
        InProgress { committed: None, membership_log_id: Some(id(7)) }.into(),
        UnsupportedMembershipTransition { previous: "old".into(), proposed: "new".into() }.into(),
        UncommittedLeaderLog { committed: Some(id(6)), leader_log_id: id(7) }.into(),
        NodeMetadataChanged { node_id: 4 }.into(),
    ];
    for error in invalid.map(ChangeMembershipError::from).into_iter().chain(refused) {
        samples.shown(ClientWriteError::<Types>::ChangeMembershipError(error));
    }
}

fn io_errors(samples: &mut Samples) {
    let cause = || io::Error::other("broken");
    let storage = |subject| StorageError::<Types>::from_io_error(subject, ErrorVerb::Write, cause());
    let subjects =
        [ErrorSubject::Vote, ErrorSubject::Apply(id(7)), ErrorSubject::Snapshot(Some(meta().signature()))];
    for fatal in subjects.map(storage).map(Fatal::from).into_iter().chain([Fatal::Panicked, Fatal::Stopped]) {
        samples.shown(RaftError::<Types>::Fatal(fatal));
    }
    let actions = [
        RPCTypes::Vote,
        RPCTypes::AppendEntries,
        RPCTypes::InstallSnapshot,
        RPCTypes::TransferLeader,
        RPCTypes::PreVote,
    ];
    let timeouts =
        actions.map(|action| Timeout { action, id: 1, target: 2, timeout: Duration::from_millis(50) }.into());
    let calls: [RPCError<Types>; 2] = [Unreachable::new(&cause()).into(), NetworkError::new(&cause()).into()];
    for error in calls.into_iter().chain(timeouts) {
        samples.shown(&error);
        samples.shown(StreamingError::from(error));
    }
    samples.shown(RPCError::<Types, _>::RemoteError(RemoteError::new(2, Fatal::<Types>::Stopped)));
    samples.shown(StreamingError::<Types>::from(ReplicationClosed::new("done")));
}

/// Without instants, whose encoding depends on the wall clock.
fn metrics(samples: &mut Samples) {
    let all = RaftMetrics::<Types> {
        running_state: Err(Fatal::Stopped),
        current_term: 4,
        vote: vote(),
        last_log_index: Some(10),
        cluster_committed: Some(id(9)),
        local_committed: Some(id(8)),
        last_applied: Some(id(7)),
        snapshot: Some(id(6)),
        purged: Some(id(5)),
        state: ServerState::Leader,
        current_leader: Some(1),
        membership_config: Arc::new(meta().last_membership),
        heartbeat: Some([(2, None)].into()),
        replication: Some([(1, Some(id(7))), (2, None)].into()),
        ..RaftMetrics::new_initial(1)
    };
    for all in [all, RaftMetrics::new_initial(1)] {
        samples.shown(&all);
        samples.shown(RaftDataMetrics::<Types> {
            last_log: all.last_log_index.map(id),
            cluster_committed: all.cluster_committed,
            local_committed: all.local_committed,
            last_applied: all.last_applied,
            snapshot: all.snapshot,
            purged: all.purged,
            heartbeat: all.heartbeat,
            replication: all.replication,
            ..RaftDataMetrics::default()
        });
        samples.shown(RaftServerMetrics::<Types> {
            id: all.id,
            vote: all.vote,
            state: all.state,
            current_leader: all.current_leader,
            last_leader_contact: None,
            membership_config: all.membership_config,
            committed_membership_config: all.committed_membership_config,
        });
    }
}

fn configs(samples: &mut Samples) {
    samples.bytes(Config::default());
    let lines = [
        "",
        "--enable-relaxed-read --enable-local-lease-read=false --enable-unbounded-state-machine-buffer",
        "--snapshot-policy=never --snapshot-max-chunk-size=2KiB --api-batch-capacity=7 --api-batch-linger-ms=2",
        "--election-timeout-min=300",
        "--heartbeat-interval=0",
        "--heartbeat-interval=150",
        "--heartbeat-min-interval=99",
        "--heartbeat-min-interval=100",
        "--max-payload-entries=0 --snapshot-policy=since_last:0",
        "--snapshot-policy=since_last:0 --snapshot-max-chunk-size=0",
        "--snapshot-max-chunk-size=0 --log-stage-capacity=0",
        "--snapshot-max-chunk-size=9223372036854775808",
        "--log-stage-capacity=0",
        "--quorum-loss-probe-interval=1",
    ];
    for line in lines {
        match Config::build(&Vec::from_iter(["app"].into_iter().chain(line.split_whitespace()))) {
            Ok(config) => samples.bytes(config),
            Err(error) => samples.text(error),
        }
    }
    samples.text(ConfigError::ChannelSizeOutOfRange { field: "api_channel_size", size: 0, accepted: 1..=9 });
    // Which fields a file may omit, and their values then.
    let full = serde_json::to_value(Config::default()).expect("encode as JSON");
    let full = full.as_object().expect("a struct");
    for field in full.keys() {
        let mut rest = full.clone();
        rest.remove(field);
        let decoded = serde_json::from_value::<Config>(rest.into())
            .map(|config| serde_json::json!(config)[field].take());
        samples.text(format!("without {field}: {decoded:?}"));
    }
}

struct EmptyDisks;

impl StoreBuilder<Types, Disk, Disk> for EmptyDisks {
    async fn build(&self) -> Result<((), Disk, Disk), StorageError<Types>> {
        let settings = Settings { flush_ms_max: 0, saves_committed: true, ..Settings::new(Version::V010, 0) };
        let disk = Disk::open(Process::new(0, Library::Openraft, World::new(settings)), Image::default());
        Ok(((), disk.clone(), disk))
    }
}

#[tokio::test(start_paused = true)]
async fn the_store_passes_the_suite() {
    super::app::Seeded::scope(0, Suite::test_all(EmptyDisks)).await.expect("the suite passes");
}
