//! Log entries and calls between nodes as each version wrote them. `tests/golden` holds one file for each value.
//!
//! To add the files of a new version, run `GOLDEN=1 cargo test -p quorate-node --lib golden`.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use quorate::Membership;
use quorate::entry::RaftEntry as _;
use quorate::sessions::RequestId;
use quorate_log::golden;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::api::attributes::{Attributes, AttributesChange, QuorumRule};
use crate::api::error::{MembershipError, NotAccepted, OutcomeUnknown, ProposeError, StopReason};
use crate::api::idempotency_key::IdempotencyKey;
use crate::api::member::{ClusterId, EntryId, Member, Uid};
use crate::api::membership_change::MembershipChange;
use crate::api::status::{MemberKind, MemberStatus, Members, Tombstone};
use crate::api::time::Time;
use crate::cluster::messages::{BootstrapObjection, CommandBatch, TimeBroadcast, TimeReply};
use crate::cluster::wire::{CALL_KIND, CommandOutcome, PeerCall, PeerRequest, PeerResponse};
use crate::state::application::cluster_version::ClusterVersion;
use crate::state::application::command::Mark;
use crate::state::application::command::{
    ApplyReply, CallerRequest as Once, ENVELOPE, Format, LogCommand, SessionReply, decode, encode,
};
use crate::state::application::migration::MigrationStep;
use crate::state::application::serde_snapshot::in_memory;
use crate::state::application::state_machine::Snapshot;
use crate::state::records::header::{FrozenState, read_header};
use crate::state::records::idempotency::{KeyRetention, KeyTerms, request_digest};
use crate::state::records::old_formats::StoredEntry;
use crate::state::records::raft_metadata::{decode_row, encode_row};
use crate::state::records::raft_types::{AppliedPosition, EntryPayload, LogId, NodeConfig};
use crate::state::records::replicated_metadata::{ReplicatedMetadata, TimeAndMetadata};
use crate::state::records::settings::{ClusterCommand, ClusterSettings};

/// The folder of the golden files of a version, such as `identity-1`.
pub(crate) fn folder(version: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden").join(version)
}

/// A snapshot that ends with `state`, with that state in the layout of cluster version 3. The older golden files have this layout.
pub(crate) fn with_headless_state<S: Snapshot>(snapshot: &[u8], state: &S) -> Vec<u8> {
    let mut by_name = Vec::new();
    S::write_snapshot_streamed(state.freeze(), &mut by_name, &in_memory).unwrap();
    let mut bytes = snapshot.strip_suffix(by_name.as_slice()).unwrap().to_vec();
    S::write_snapshot(state.freeze(), &mut bytes).unwrap();
    bytes
}

/// A value: its name, its bytes as encoded today, and a check that other bytes decode to the same value.
struct Value {
    name: String,
    written: Bytes,
    check: Box<dyn Fn(&[u8])>,
}

fn value<T>(name: impl Into<String>, value: T) -> Value
where
    T: PartialEq + Debug + Serialize + DeserializeOwned + 'static,
{
    let (name, written) = (name.into(), encode(&value).unwrap());
    let check = Box::new(move |golden: &[u8]| assert_eq!(decode::<T>(golden).unwrap(), value));
    Value { name, written, check }
}

fn numbered<T>(name: &str, values: Vec<T>) -> Vec<Value>
where
    T: PartialEq + Debug + Serialize + DeserializeOwned + 'static,
{
    (0..).zip(values).map(|(number, one): (u32, T)| value(format!("{name}-{number:02}"), one)).collect()
}

fn check_written(version: &str, values: Vec<Value>) {
    let written = values.into_iter().map(|value| (value.name, value.written.to_vec())).collect();
    golden::check(&folder(version), &written).unwrap();
}

fn check_read(version: &str, values: Vec<Value>) {
    let golden = golden::read(&folder(version)).unwrap();
    assert_eq!(values.len(), golden.len());
    for value in values {
        (value.check)(&golden[&value.name]);
    }
}

fn text() -> String {
    "text".to_owned()
}

fn member(id: u64) -> Member {
    Member {
        uid: Uid(u128::from(id) + 100),
        peer_addr: format!("host-{id}:7401"),
        client_addr: format!("host-{id}:7400"),
        command_version: Some(3),
    }
}

fn log_id(index: u64) -> LogId {
    LogId::<NodeConfig> { leader_id: quorate::vote::leader_id_adv::LeaderId { term: 2, node_id: 1 }, index }
}

fn command(format: Format) -> LogCommand {
    let mut command = LogCommand::new(Bytes::from_static(b"payload"));
    (command.format, command.version) = (format.into(), 3);
    command
}

/// The commands of version 2 have no request.
fn entries(envelope: u8) -> Vec<Value> {
    let command = |format| LogCommand { envelope, ..command(format) };
    let nodes: BTreeMap<u64, Member> = (1..=4).map(|id| (id, member(id))).collect();
    let joint = Membership::new(vec![[1, 2].into(), [2, 3].into()], nodes).unwrap();
    let mut payloads = vec![
        EntryPayload::Blank,
        EntryPayload::Normal(command(Format::Postcard)),
        EntryPayload::Normal(command(Format::Json)),
        EntryPayload::Membership(joint),
    ];
    if envelope > 2 {
        let id = RequestId { client: 0x9f3a_01bc_22de_8d01, session: 1, number: 2, after: 3 };
        for leader in [None, Some((2, 1))] {
            let command = command(Format::Postcard).with_request(Once { id, leader });
            payloads.push(EntryPayload::Normal(command));
        }
    }
    let entry = |(index, payload)| StoredEntry::new(log_id(index), payload);
    numbered("entry", (7..).zip(payloads).map(entry).collect())
}

fn requests() -> Vec<Value> {
    let changes = vec![
        MembershipChange::AddLearner { id: 4, member: member(4) },
        MembershipChange::Promote { id: 4 },
        MembershipChange::Remove { id: 4 },
        MembershipChange::Swap { old: 3, new: 4 },
        MembershipChange::SetVoters { voters: [1, 2].into() },
    ];
    let mut requests = vec![
        PeerRequest::ReadIndex(()),
        PeerRequest::Members(()),
        PeerRequest::TransferLeader(2),
        PeerRequest::Join((4, member(4))),
        PeerRequest::ProposeMany(CommandBatch(vec![command(Format::Json); 2])),
        PeerRequest::Bootstrap(4),
        PeerRequest::HasSpace(()),
        PeerRequest::Uptime(()),
    ];
    requests.extend(changes.into_iter().map(PeerRequest::Change));
    let within = Duration::from_millis(2500);
    numbered("request", requests.into_iter().map(|request| PeerCall { within, request }).collect())
}

fn members() -> Members {
    let status = MemberStatus {
        id: 1,
        member: member(1),
        kind: MemberKind::Learner,
        leader: true,
        matched: Some(9),
        lag: Some(1),
        last_contact_ms: Some(5),
    };
    let tombstones = vec![Tombstone { id: 5, uid: Uid(105), index: 6 }];
    Members { from: 1, index: Some(8), joint: true, members: vec![status], tombstones }
}

fn responses() -> Vec<Value> {
    let done = || Bytes::from_static(b"done");
    let redirect = CommandOutcome::Redirect { leader: Some((2, member(2))), cause: text() };
    let responses = vec![
        PeerResponse::Redirect { leader: None, cause: text() },
        PeerResponse::Proposed(Ok(done())),
        PeerResponse::ReadIndex(log_id(9)),
        PeerResponse::Members(members()),
        PeerResponse::Changed(Ok(())),
        PeerResponse::Joined(ClusterId(7)),
        PeerResponse::Many(vec![redirect, CommandOutcome::Proposed(Ok(done()))]),
        PeerResponse::MayBootstrap(Ok(())),
        PeerResponse::MayBootstrap(Err(BootstrapObjection::Bootstrapping)),
        PeerResponse::MayBootstrap(Err(BootstrapObjection::Member(ClusterId(7)))),
        PeerResponse::HasSpace(true),
        PeerResponse::Uptime(Duration::from_millis(5)),
    ];
    numbered("response", responses)
}

fn not_accepted() -> Vec<NotAccepted> {
    let waited = Duration::from_millis(10);
    vec![
        NotAccepted::NoLeader { waited },
        NotAccepted::LeaderUnreachable { leader: 1, waited, cause: text() },
        NotAccepted::NoSpace,
        NotAccepted::Invalid { cause: text() },
        NotAccepted::NotLeader { term: 2 },
    ]
}

fn outcome_unknown() -> Vec<OutcomeUnknown> {
    let stopped = vec![
        StopReason::Shutdown,
        StopReason::Removed { index: 1 },
        StopReason::Fenced { cause: text() },
        StopReason::UnknownNode { cause: text() },
        StopReason::CannotApply { entry: EntryId { index: 1, checksum: 2 }, cause: text() },
        StopReason::TooOld { index: 1, version: 2, reads: 1 },
        StopReason::Fatal { cause: text() },
        StopReason::Outdated { cause: text() },
        StopReason::LeftBehind { cluster: ClusterId(7) },
    ];
    let mut unknown = vec![
        OutcomeUnknown::Timeout { waited: Duration::from_millis(10) },
        OutcomeUnknown::LeaderChanged,
        OutcomeUnknown::Expired,
    ];
    unknown.extend(stopped.into_iter().map(OutcomeUnknown::Stopped));
    unknown
}

fn refused_commands() -> Vec<Value> {
    let mut errors: Vec<ProposeError> = not_accepted().into_iter().map(ProposeError::NotAccepted).collect();
    errors.extend(outcome_unknown().into_iter().map(ProposeError::OutcomeUnknown));
    errors.extend([
        ProposeError::TooLarge { size: 2, max: 1 },
        ProposeError::Overloaded { retry_after: Duration::from_millis(10) },
        ProposeError::Uninitialized,
        ProposeError::Stopped(StopReason::Shutdown),
        ProposeError::TooNew { version: 2, member: 3, reads: 1 },
        ProposeError::NoResponse { cause: text() },
        ProposeError::Expired { index: 7 },
    ]);
    numbered("refused-command", errors.into_iter().map(|error| PeerResponse::Proposed(Err(error))).collect())
}

fn refused_changes() -> Vec<Value> {
    let waited = Duration::from_millis(10);
    let errors = vec![
        MembershipError::NotAccepted(NotAccepted::NoSpace),
        MembershipError::OutcomeUnknown(OutcomeUnknown::LeaderChanged),
        MembershipError::WouldLoseQuorum { voters: 3, needed: 2, live: 1, advice: text() },
        MembershipError::EmptyVoters,
        MembershipError::LearnerNotReady { id: 4, lag: Some(9), lag_max: 5 },
        MembershipError::ChangeInProgress { index: Some(8) },
        MembershipError::DuplicateNode { id: 4, addr_a: text(), addr_b: text() },
        MembershipError::IdReused { id: 4, removed_at: 7 },
        MembershipError::AddressInUse { addr: text(), member: 3, id: 4 },
        MembershipError::UnknownNode { id: 4 },
        MembershipError::NotVoter { id: 4 },
        MembershipError::NotTakenOver { id: 4, waited },
        MembershipError::TooOld { id: 4, reads: 1, version: 2 },
        MembershipError::Invalid { cause: text() },
        MembershipError::Uninitialized,
        MembershipError::Stopped(StopReason::Shutdown),
    ];
    numbered("refused-change", errors.into_iter().map(|error| PeerResponse::Changed(Err(error))).collect())
}

fn calls() -> Vec<Value> {
    [requests(), responses(), refused_commands(), refused_changes()].into_iter().flatten().collect()
}

#[test]
fn entries_and_calls_are_written_as_their_golden_files() {
    check_written(&format!("entry-{ENVELOPE}"), entries(ENVELOPE));
    check_written(&format!("call-{CALL_KIND}"), calls());
}

/// Entries and calls for cluster settings, which the first release cannot read.
fn settings() -> Vec<Value> {
    let attributes = Attributes { zone: "b".to_owned(), priority: 2, log_only: true };
    let settings =
        ClusterSettings { rule: QuorumRule::Copies(2), ..ClusterSettings::default() }.with(2, attributes);
    let payload = EntryPayload::Normal(ClusterCommand::Settings(settings).encode().unwrap());
    let change = AttributesChange { zone: Some("b".to_owned()), priority: Some(2), log_only: Some(true) };
    let call = |request| PeerCall { within: Duration::from_millis(2500), request };
    let change = MembershipChange::SetAttributes(4, change);
    vec![
        value("entry", StoredEntry::new(log_id(7), payload)),
        value("reads-settings", call(PeerRequest::CheckLogOnly(()))),
        value("set-attributes", call(PeerRequest::Change(change))),
    ]
}

#[test]
fn settings_are_written_and_read_as_their_golden_files() {
    check_written("settings-128", settings());
    check_read("settings-128", settings());
}

/// A cluster time and replicated metadata.
pub(crate) fn used_extras() -> TimeAndMetadata {
    let metadata = ReplicatedMetadata { revision: 5, bytes: Bytes::from_static(b"annex") };
    TimeAndMetadata { time: Some(Time::from_millis(1_800_000_000_250)), metadata, ..Default::default() }
}

/// Entries and calls for cluster time and replicated metadata.
fn extras() -> Vec<Value> {
    let time = Time::from_millis(1_800_000_000_250);
    let entry = |mut command: LogCommand| {
        command.set_stamp(time);
        StoredEntry::new(log_id(7), EntryPayload::Normal(command))
    };
    let broadcast = Some(TimeBroadcast { term: 2, time });
    vec![
        value("stamped", entry(command(Format::Postcard).with_empty_stamp())),
        value("wake", entry(LogCommand::wake(3))),
        value("annex", entry(LogCommand::set_metadata(5, b"annex"))),
        value(
            "tell-time",
            PeerCall { within: Duration::from_millis(2500), request: PeerRequest::Time(broadcast) },
        ),
        value("reading", PeerResponse::Time(TimeReply { wall_clock: time, running: broadcast })),
    ]
}

#[test]
fn stamps_and_metadata_are_written_and_read_as_their_golden_files() {
    check_written("entry-4-to-6", extras());
    check_read("entry-4-to-6", extras());
}

#[test]
fn cluster_version_4_is_written_and_read_as_its_golden_files() {
    let raise = |version| ClusterCommand::RaiseVersion(version).encode().unwrap();
    let entry = |version| StoredEntry::new(log_id(7), EntryPayload::Normal(raise(version)));
    let mut position = AppliedPosition::<NodeConfig>::default().with_extras(used_extras());
    position.advance(&entry(ClusterVersion::V4));
    position.advance(&entry(ClusterVersion::V3));
    assert_eq!(position.extras.version, ClusterVersion::V4, "it never falls");
    let mut snapshot = Vec::new();
    FrozenState::new(position.clone(), Box::new(|_| Ok(()))).write(&mut snapshot).unwrap();
    let row = encode_row(Uid(1), &position, &Default::default()).unwrap();
    assert_eq!(read_header(&mut snapshot.as_slice()).unwrap(), position);
    assert_eq!(decode_row(&row).unwrap().1, position);
    let command = LogCommand::for_cluster::<u64>(&300, false, usize::MAX, 0).unwrap();
    let reply = ApplyReply::of(&Ok::<_, ()>(Duration::from_secs(1)), command.format, Format::Postcard);
    let written = [
        ("command", encode(&command).unwrap().to_vec()),
        ("reply", encode(&reply).unwrap().to_vec()),
        ("outcome", encode(&CommandOutcome::from(Ok(reply.clone().into_result()))).unwrap().to_vec()),
        ("entry", encode(&entry(ClusterVersion::V4)).unwrap().to_vec()),
        ("request", encode(&PeerRequest::Change(MembershipChange::RaiseVersion(4))).unwrap().to_vec()),
        ("snapshot", snapshot),
        ("row", row),
    ];
    golden::check(&folder("cluster-4"), &written.map(|(name, bytes)| (name.to_owned(), bytes)).into())
        .unwrap();
    let stored = golden::read(&folder("cluster-4")).unwrap();
    assert_eq!(decode::<LogCommand>(&stored["command"]).unwrap().decode(), Ok(300_u64));
    let response = decode::<ApplyReply>(&stored["reply"]).unwrap().into_result().unwrap();
    assert_eq!(response.decode(command.format), Ok(Ok::<_, ()>(Duration::from_secs(1))));
    let newer = ClusterCommand::of(&raise(ClusterVersion(99))).unwrap().unwrap_err();
    assert!(newer.contains("cluster version 99, this program reads up to 6"), "{newer}");
}

#[test]
fn later_cluster_versions_are_written_and_read_as_their_golden_files() {
    for version in [ClusterVersion::V5, ClusterVersion::V6] {
        let mut position = AppliedPosition::<NodeConfig>::default().with_extras(used_extras());
        position.extras.version = version;
        let mut snapshot = Vec::new();
        FrozenState::new(position.clone(), Box::new(|_| Ok(()))).write(&mut snapshot).unwrap();
        let row = encode_row(Uid(1), &position, &Default::default()).unwrap();
        assert_eq!(read_header(&mut snapshot.as_slice()).unwrap(), position);
        assert_eq!(decode_row(&row).unwrap().1, position);
        let written = [("snapshot".to_owned(), snapshot), ("row".to_owned(), row)];
        golden::check(&folder(&format!("cluster-{}", version.0)), &written.into()).unwrap();
    }
}

#[test]
fn requests_of_cluster_version_6_are_written_and_read_as_their_golden_files() {
    let command = LogCommand::for_cluster::<u64>(&300, false, usize::MAX, 0).unwrap();
    let digest = request_digest::<u64>(&[300]).unwrap();
    let key = IdempotencyKey { part: 1, ..IdempotencyKey::new(None, "key").unwrap() };
    let retention = KeyRetention { revision: 7, seconds: 60 };
    let commands = [
        ("digested", command.clone().with_digest(digest)),
        ("stamped", command.clone().with_empty_stamp().with_digest(digest)),
        (
            "next",
            command.with_key(&key, digest, Some(KeyTerms { retention, follows_previous: true })).unwrap(),
        ),
    ];
    let replies = [
        ("reply", SessionReply { requested: Some(digest), ..ApplyReply::Tagged("a".into()).into() }),
        ("earlier-failed", ApplyReply::EarlierFailed.into()),
    ];

    let mut written = BTreeMap::new();
    written.extend(
        commands.iter().map(|(name, command)| ((*name).to_owned(), encode(command).unwrap().to_vec())),
    );
    written.extend(replies.iter().map(|(name, reply)| ((*name).to_owned(), encode(reply).unwrap().to_vec())));
    golden::check(&folder("requests-6"), &written).unwrap();

    for (name, _) in commands {
        assert_eq!(decode::<LogCommand>(&written[name]).unwrap().decode(), Ok(300_u64));
    }
    for (name, reply) in replies {
        assert_eq!(decode(&written[name]), Ok(reply));
    }
}

#[test]
fn a_mark_and_the_step_of_a_migration_keep_their_bytes() {
    let step = MigrationStep { rows: 300, frees_space: true };
    let commands: [(_, _, &[u8]); 2] = [
        (LogCommand::new(Bytes::from_static(&[9])), None, &[67, 0, 0, 5, 1, 9]),
        (LogCommand::migrate(step), Some(8), &[77, 0, 3, 8, 0, 5, 3, 172, 2, 1]),
    ];
    for (mut command, schema_digest, bytes) in commands {
        command.mark(Mark { schema_version: 5, schema_digest });
        assert_eq!(encode(&command).unwrap(), bytes);
        assert_eq!(decode(bytes), Ok(command));
    }
}

#[test]
fn entries_of_every_version_are_read() {
    check_read("entry-2", entries(2));
    check_read("entry-3", entries(3));
}

#[test]
fn calls_of_version_2_are_read() {
    check_read("call-2", calls());
}

#[test]
fn a_command_in_a_newer_envelope_is_refused() {
    let mut newer = encode(&command(Format::Postcard)).unwrap().to_vec();
    newer[0] = 9;
    let error = decode::<LogCommand>(&newer).unwrap().decode::<u64>().unwrap_err();
    assert_eq!(error, "its envelope has version 9, this program reads 2 to 4, 8, and 10 to 12");
}
