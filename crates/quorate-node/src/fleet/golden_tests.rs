//! What the groups of a node store and send, as each version wrote it. The files are in `tests/golden/group*`.

use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_log::golden;

use super::model::catalog::{CatalogCommand, CatalogMachine, GroupPlan};
use super::model::entry::{
    EntryHeader, EntryKind, GroupProposal, Label, LeaderId, LogId, ReplicaId, Vote, extend,
};
use super::model::types::{BalancingChange, Placement};
use super::model::wire::{
    CallOutcome, LeaderCall, LinkRequest, LinkResponse, PROTOCOL, ReplicaRequest, ReplicaResponse, messages,
};
use super::store::replica_state::{NewState, ReplicaState};
use crate::api::idempotency_key::IdempotencyKey;
use crate::api::time::Time;
use crate::golden_tests::folder;
use crate::golden_tests::with_headless_state;
use crate::state::application::command::{CallerRequest, LogCommand, decode};
use crate::state::application::erased::ApplicationState;
use crate::state::application::state_machine::{Snapshot, StateMachine};

const REPLICA: ReplicaId = ReplicaId { node: 2, since: 40 };

pub(crate) fn id(index: u64) -> LogId {
    LogId::new(LeaderId { term: 3, node_id: REPLICA }, index)
}

pub(crate) fn machine() -> ReplicaState {
    let new_state = NewState::in_memory(|_| 0u64);
    ReplicaState::new(&new_state, 7, label().initial_members).unwrap()
}

pub(crate) fn sum(machine: &ReplicaState) -> u64 {
    *machine.typed.downcast_ref::<ApplicationState<u64>>().unwrap().read()
}

/// The entry in which node 1 adds a number, as request `number` of its incarnation `start`.
/// No caller on that node waits for a number below `floor`.
pub(crate) fn add(index: u64, (start, number, floor): (u64, u64, u64), summand: u64) -> Bytes {
    let proposal = GroupProposal {
        node: 1,
        start,
        number,
        floor,
        command: LogCommand::of::<u64>(&summand, false).unwrap(),
    };
    EntryHeader { id: id(index), kind: EntryKind::Command { frees_space: false } }
        .entry(&extend(Vec::new(), &proposal))
}

fn placement() -> Placement {
    Placement::voters([1, 2, 3]).with_learners([4]).preferring(2)
}

fn label() -> Label {
    GroupPlan::new(40, placement(), None).label(7, REPLICA)
}

fn entries() -> Vec<Bytes> {
    let bare = |index, kind| EntryHeader { id: id(index), kind }.entry(&[]);
    vec![
        bare(0, EntryKind::Blank),
        bare(1, EntryKind::Members(label().initial_members)),
        add(2, (5, 9, 8), 42),
        bare(3, EntryKind::Seal),
    ]
}

fn changes() -> Vec<CatalogCommand> {
    vec![
        CatalogCommand::Create { group: 7, placement: placement(), seeded_on: None, holds_timers: false },
        CatalogCommand::Create { group: 8, placement: placement(), seeded_on: Some(5), holds_timers: false },
        CatalogCommand::Place { group: 7, placement: Placement::voters([2, 5]) },
        CatalogCommand::Settle { group: 8, revision: 2 },
        CatalogCommand::Remove { group: 9, generation: 1 },
    ]
}

fn requests() -> Vec<LinkRequest> {
    let (vote, last, bytes) = (Vote::new_committed(3, REPLICA), Some(id(9)), Bytes::from_static(b"bytes"));
    let requests = [
        ReplicaRequest::Vote { vote, last, is_pre_vote: true, is_transfer: false },
        ReplicaRequest::Transfer { from: vote, to: REPLICA, last },
        ReplicaRequest::Heartbeat { vote, prev: last, commit: None },
        ReplicaRequest::Append { vote, prev: None, commit: last, entries: entries() },
        ReplicaRequest::Snapshot { vote, offset: 512, bytes: bytes.clone(), is_last: true },
        ReplicaRequest::Call(LeaderCall::Propose { proposal: bytes, frees_space: true }),
        ReplicaRequest::Call(LeaderCall::ReadIndex { by_lease: true }),
        ReplicaRequest::Call(LeaderCall::Seal),
    ];
    let requests = requests.into_iter().map(|request| LinkRequest::Replica { number: 6, to: 40, request });
    [LinkRequest::CoalescedHeartbeat, LinkRequest::StopCoalescing { to: 40, from: 41 }]
        .into_iter()
        .chain(requests)
        .collect()
}

fn responses() -> Vec<LinkResponse> {
    let (vote, last) = (Vote::new(3, REPLICA), Some(id(9)));
    let outcomes = [
        CallOutcome::Response(Bytes::from_static(b"bytes")),
        CallOutcome::NoResponse("text".to_owned()),
        CallOutcome::Index(9),
        CallOutcome::Sealed,
        CallOutcome::Lost,
        CallOutcome::NotLeader(Some(2)),
        CallOutcome::Busy,
        CallOutcome::NoSpace,
        CallOutcome::OverQuota { bytes: 2, max: 1 },
    ];
    let responses = [
        ReplicaResponse::Refused,
        ReplicaResponse::Received,
        ReplicaResponse::Vote { vote, is_granted: true, last },
        ReplicaResponse::Coalesced,
        ReplicaResponse::Matched(last),
        ReplicaResponse::Conflict,
        ReplicaResponse::HigherVote(vote),
        ReplicaResponse::Installed(vote),
    ];
    let responses = responses.into_iter().chain(outcomes.map(ReplicaResponse::Call));
    let responses = responses.map(|response| LinkResponse::Replica { number: 6, response });
    [LinkResponse::CoalescedHeartbeat, LinkResponse::StopCoalescing { to: 40, from: 41 }]
        .into_iter()
        .chain(responses)
        .collect()
}

fn catalog_snapshot(catalog: &CatalogMachine<u64>) -> Vec<u8> {
    let mut snapshot = Vec::new();
    CatalogMachine::<u64>::write_snapshot(catalog.freeze(), &mut snapshot).unwrap();
    snapshot
}

#[test]
fn the_formats_of_groups_are_written_as_in_version_1() {
    let (machine, mut catalog) = (machine(), CatalogMachine::<u64>::default());
    machine.apply(&entries(), &mut Vec::new()).unwrap();
    (1..).zip(changes()).for_each(|(index, change)| drop(catalog.apply(index, change)));
    let files = [
        ("label", label().encode()),
        ("snapshot", with_headless_state(&machine.freeze().unwrap().snapshot().unwrap(), &42_u64)),
        ("requests", requests().iter().fold(vec![PROTOCOL], extend)),
        ("responses", responses().iter().fold(vec![PROTOCOL], extend)),
        ("changes", serde_json::to_vec(&changes()).unwrap()),
        ("catalog", catalog_snapshot(&catalog)),
    ];
    let files: BTreeMap<_, _> = files.into_iter().map(|(name, bytes)| (name.to_owned(), bytes)).collect();
    golden::check(&folder("groups-1"), &files).unwrap();

    let golden = golden::read(&folder("groups-1")).unwrap();
    assert_eq!(Label::decode(&golden["label"]).unwrap(), label());
    assert_eq!(messages::<LinkRequest>(&golden["requests"]).unwrap(), requests());
    assert_eq!(messages::<LinkResponse>(&golden["responses"]).unwrap(), responses());
    assert_eq!(serde_json::from_slice::<Vec<CatalogCommand>>(&golden["changes"]).unwrap(), changes());
    let read = CatalogMachine::<u64>::default().read_snapshot(&mut &golden["catalog"][..]).unwrap();
    assert_eq!(catalog_snapshot(&read), golden["catalog"]);
    let installed = self::machine();
    installed.install(&golden["snapshot"]).unwrap();
    assert_eq!((sum(&installed), installed.is_sealed()), (42, true));
    assert_eq!(*installed.header(), *machine.header());
}

#[test]
fn extras_are_written_as_in_version_2() {
    let (machine, command) = (machine(), LogCommand::of::<u64>(&5, true).unwrap());
    let key = IdempotencyKey::new(Some(4), "key").unwrap();
    let with_id =
        |id: &str| command.clone().with_request(CallerRequest { id: id.parse().unwrap(), leader: None });
    let commands = [
        LogCommand::wake(0),
        command.clone().with_key(&key, 6, None).unwrap(),
        with_id("a-0-2-1"),
        with_id("a-0-1-1"),
    ];
    let mut files = BTreeMap::new();
    for (index, mut command) in (0..).zip(commands) {
        command.set_stamp(Time::from_millis(1000 + index));
        let proposal = GroupProposal { node: 1, start: 1, number: index, floor: 0, command }.encode();
        assert!(decode::<GroupProposal>(&proposal).is_err(), "a reader without extras must not apply it");
        let entry =
            EntryHeader { id: id(index), kind: EntryKind::Command { frees_space: false } }.entry(&proposal);
        files.insert(format!("entry-{index}"), entry.to_vec());
        machine.apply(&[entry], &mut Vec::new()).unwrap();
    }
    let snapshot = machine.freeze().unwrap().snapshot().unwrap();
    let saved = machine.freeze().unwrap().export(Default::default()).unwrap().bytes.into_bytes().unwrap();
    files.insert("snapshot".to_owned(), with_headless_state(&snapshot, &10_u64));
    files.insert("saved".to_owned(), with_headless_state(&saved, &10_u64));
    golden::check(&folder("group-extras-2"), &files).unwrap();

    let installed = self::machine();
    installed.install(&files["snapshot"]).unwrap();
    assert_eq!((sum(&installed), &*installed.header()), (10, &*machine.header()));
    for (index, now, has_keys) in [(4, 3_601_001, true), (5, 3_601_002, false)] {
        let mut command = LogCommand::expire_keys(None);
        command.set_stamp(Time::from_millis(now));
        let proposal = GroupProposal { node: 0, start: 0, number: 0, floor: 0, command }.encode();
        let entry =
            EntryHeader { id: id(index), kind: EntryKind::Command { frees_space: true } }.entry(&proposal);
        installed.apply(&[entry], &mut Vec::new()).unwrap();
        installed.publish();
        assert_eq!(installed.next_timer(Default::default(), false).is_some(), has_keys);
    }
}

#[test]
fn a_catalog_with_a_renewed_replica_is_written_as_in_version_2() {
    let (mut catalog, renew) =
        (CatalogMachine::<u64>::default(), || CatalogCommand::Renew { group: 7, node: 2, since: 1 });
    (1..)
        .zip(changes().into_iter().chain([renew()]))
        .for_each(|(index, change)| drop(catalog.apply(index, change)));
    let files = [("change", serde_json::to_vec(&renew()).unwrap()), ("catalog", catalog_snapshot(&catalog))];
    golden::check(
        &folder("groups-2"),
        &files.into_iter().map(|(name, bytes)| (name.to_owned(), bytes)).collect(),
    )
    .unwrap();

    let golden = golden::read(&folder("groups-2")).unwrap();
    assert_eq!(serde_json::from_slice::<CatalogCommand>(&golden["change"]).unwrap(), renew());
    let read = CatalogMachine::<u64>::default().read_snapshot(&mut &golden["catalog"][..]).unwrap();
    assert_eq!(read.catalog.plan(7).unwrap().replica_id(2), Some(ReplicaId { node: 2, since: 6 }));
    assert_eq!(catalog_snapshot(&read), golden["catalog"]);
}

#[test]
fn a_replacement_is_written_as_in_version_2() {
    let replace = CatalogCommand::Replace {
        group: 7,
        generation: 1,
        placement: Placement::voters([1]),
        seeded_on: 2,
        unasked: [3].into(),
        holds_timers: false,
    };
    // Only the reading of this command is pinned. Of what is written, the test checks the format of the catalog's snapshot.
    let json = r#"{"Replace":{"group":7,"generation":1,"placement":{"voters":[1],"learners":[],"preferred":null},"seeded_on":2,"unasked":[3]}}"#;
    assert_eq!(serde_json::from_str::<CatalogCommand>(json).unwrap(), replace);
    let mut catalog = CatalogMachine::<u64>::default();
    catalog.apply(5, replace).unwrap();
    assert!(catalog_snapshot(&catalog).starts_with(b"quorate catalog 2\n"));
}

#[test]
fn automatic_placement_is_written_as_in_version_2() {
    use BalancingChange::*;
    let on = |node| Placement { copies: Some(1), ..Placement::voters([node]) };
    let mut changes = vec![
        CatalogCommand::CreateMany { groups: vec![(7, on(1)), (8, on(1))] },
        CatalogCommand::Balance { basis: 3, moves: vec![(8, on(2))] },
    ];
    let settings =
        [Paused(true), MovesMax(5), AbsenceMax(std::time::Duration::from_secs(9)), Drain(1), Undrain(2)];
    changes.extend(settings.map(CatalogCommand::Configure));
    let mut catalog = CatalogMachine::<u64>::default();
    (1..).zip(changes.clone()).for_each(|(index, change)| drop(catalog.apply(index, change)));
    let files = [("changes", serde_json::to_vec(&changes).unwrap()), ("catalog", catalog_snapshot(&catalog))];
    golden::check(&folder("groups-2-balance"), &files.map(|(name, bytes)| (name.to_owned(), bytes)).into())
        .unwrap();

    let golden = golden::read(&folder("groups-2-balance")).unwrap();
    assert_eq!(serde_json::from_slice::<Vec<CatalogCommand>>(&golden["changes"]).unwrap(), changes);
    let mut read = CatalogMachine::<u64>::default().read_snapshot(&mut &golden["catalog"][..]).unwrap();
    assert_eq!(catalog_snapshot(&read), golden["catalog"]);
    assert_eq!(read.catalog.plan(8).unwrap().replica_id(2), Some(ReplicaId { node: 2, since: 5 }));
    assert_eq!(read.apply(8, CatalogCommand::BARRIER), Ok(11), "no index is used twice");
}

#[test]
fn a_placement_keeps_its_released_bytes_in_postcard() {
    let bytes = [3, 1, 2, 3, 1, 4, 1, 2, 42];
    assert_eq!(extend(Vec::new(), &(placement(), 42_u8)), bytes);
    assert_eq!(crate::state::application::command::decode(&bytes), Ok((placement(), 42_u8)));
}

#[test]
fn later_versions_are_refused_by_their_number() {
    assert!(Label::decode(&[2, 0]).unwrap_err().to_string().contains("format 2, this version reads 1"));
    assert!(machine().install(&[3, 0]).unwrap_err().to_string().contains("format 3, this version reads 2"));
    assert!(messages::<LinkRequest>(&[2, 0]).unwrap_err().contains("version 2, and this node 1"));
}

#[test]
fn a_tagged_outcome_keeps_its_bytes() {
    let outcome = CallOutcome::Tagged(Bytes::from_static(&[3, 7]));
    assert_eq!(postcard::to_stdvec(&outcome).unwrap(), [11, 2, 3, 7]);
}

#[test]
fn a_proposal_with_its_timeout_keeps_its_bytes() {
    let within = std::time::Duration::new(2, 3);
    let call = LeaderCall::ProposeWithin { proposal: Bytes::from_static(&[9]), frees_space: true, within };
    assert_eq!(extend(Vec::new(), &call), [3, 1, 9, 1, 2, 3]);
}
