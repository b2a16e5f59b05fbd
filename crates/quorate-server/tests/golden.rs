//! Commands, responses and snapshots of the key-value state as each version wrote them. `tests/golden` holds one file
//! for each.
//!
//! To add the files of a new version, run `GOLDEN=1 cargo test -p quorate-server --test golden`.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::indexing_slicing)]

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use quorate_log::golden;
use quorate_node::{Snapshot, StateMachine, Time};
use quorate_server::access::{AccessError, Digest, Token, TokenId, TokenRole};
use quorate_server::machine::{
    Command, Comparison, Condition, Expect, Expiry, KeyValue, Operation, Rejection, Response, Revisions,
    SNAPSHOT_VERSION, Transaction,
};

fn folder(version: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden").join(version)
}

fn commands() -> [Command; 5] {
    let cas = |expect| Command::Cas { key: "b/é".into(), expect, value: "\0".into() };
    [
        Command::Put { key: "a".into(), value: "1".into() },
        cas(Expect::Absent),
        cas(Expect::Revision(2)),
        cas(Expect::Value("x".into())),
        Command::Delete { key: "a".into() },
    ]
}

const RESPONSES: [Response; 5] = [
    Response::Written { revision: 1, previous: None },
    Response::Written { revision: 2, previous: None },
    Response::Written { revision: 3, previous: Some(2) },
    Response::Mismatch { current: Some(3) },
    Response::Deleted { previous: Some(1) },
];

/// The state after all commands but the last.
fn state() -> KeyValue {
    let mut state = KeyValue::default();
    for (index, command) in (1..5).zip(commands()) {
        state.apply(index, command);
    }
    state
}

fn snapshot(state: &KeyValue) -> Vec<u8> {
    let mut bytes = Vec::new();
    KeyValue::write_snapshot(state.freeze(), &mut bytes).unwrap();
    bytes
}

const ADMIN: Digest = Digest([1; 32]);
const WRITER: Digest = Digest([2; 32]);

/// The commands and responses that are new in version 1.
fn token_commands() -> Vec<(Command, Response)> {
    let by = |token: Digest, command| Command::As { token: token.id(), command: Box::new(command) };
    let writer = Token { digest: WRITER, role: TokenRole::Write, prefix: "b/".into() };
    let put = |key: &str| Command::Put { key: key.into(), value: "1".into() };
    vec![
        (Command::AddAdmin(ADMIN), Response::Done),
        (by(ADMIN, Command::CreateToken(writer)), Response::Done),
        (by(WRITER, put("b/c")), Response::Written { revision: 3, previous: None }),
        (by(WRITER, put("a")), Response::Refused(AccessError::Prefix { prefix: "b/".into() })),
        (Command::RevokeToken(WRITER.id()), Response::Refused(AccessError::Missing)),
    ]
}

/// The commands that are new in version 2.
fn conditional_commands() -> Vec<(Command, Response)> {
    let write = |one_of, none_of, value: Option<&'static str>| Command::WriteIf {
        key: "a".into(),
        condition: Condition { one_of, none_of },
        value: value.map(Into::into),
    };
    let first = Some(Revisions::These(vec![1, 300]));
    let by = Command::As { token: ADMIN.id(), command: Box::new(write(None, None, None)) };
    vec![
        (write(None, Some(Revisions::Any), Some("1")), Response::Written { revision: 1, previous: None }),
        (write(first.clone(), None, Some("2")), Response::Written { revision: 2, previous: Some(1) }),
        (write(first, None, None), Response::Mismatch { current: Some(2) }),
        (write(Some(Revisions::Any), None, None), Response::Deleted { previous: Some(2) }),
        (by, Response::Refused(AccessError::Unknown)),
    ]
}

/// The commands that are new in version 3. They leave a lease with a key, and a key with a time to live.
fn lease_commands() -> Vec<(Command, Response)> {
    let put = |key: &str, expiry| Operation::Put { key: key.into(), value: "1".into(), expiry };
    let transaction = |expect, writes| {
        Command::Transaction(Transaction { comparisons: vec![Comparison::new("a".into(), expect)], writes })
    };
    let grant = Command::GrantLease { ttl_ms: 300, prefix: "b/".into() };
    let writes = vec![
        Operation::Delete { key: "d".into() },
        put("a", Some(Expiry::AfterMs(200))),
        put("b/é", Some(Expiry::Lease(1))),
        put("c", None),
    ];
    let by = Command::As { token: ADMIN.id(), command: Box::new(Command::RevokeLease(1)) };
    vec![
        (grant.clone(), Response::Written { revision: 1, previous: None }),
        (transaction(Expect::Absent, writes), Response::Written { revision: 2, previous: None }),
        (transaction(Expect::Value("2".into()), Vec::new()), Rejection::Comparison(0).into()),
        (
            transaction(Expect::Revision(2), vec![put("c", Some(Expiry::Lease(1)))]),
            Rejection::OutsideLease.into(),
        ),
        (Command::DeletePrefix("c".into()), Response::Written { revision: 5, previous: Some(1) }),
        (Command::RenewLease(1), Response::Done),
        (grant, Response::Written { revision: 7, previous: None }),
        (Command::RevokeLease(7), Response::Done),
        (Command::RenewLease(7), Rejection::NoLease.into()),
        (by, Response::Refused(AccessError::Unknown)),
    ]
}

/// The commands that are new in cluster version 6.
fn margin_commands() -> Vec<(Command, Response)> {
    let grant = Box::new(Command::GrantLease { ttl_ms: 300, prefix: "b/".into() });
    vec![
        (
            Command::WithMargin { token: None, command: grant },
            Response::Written { revision: 1, previous: None },
        ),
        (Command::AddAdmin(ADMIN), Response::Done),
        (
            Command::WithMargin { token: Some(ADMIN.id()), command: Box::new(Command::RenewLease(1)) },
            Response::Done,
        ),
    ]
}

/// The commands that are new in version 4. They leave a lease and a key with a time to live, both of a token.
fn owner_commands() -> Vec<(Command, Response)> {
    let by = |command| Command::AsOwner { token: ADMIN.id(), command: Box::new(command) };
    let put = |key: &str, expiry| Operation::Put { key: key.into(), value: "1".into(), expiry: Some(expiry) };
    let writes = vec![put("a", Expiry::AfterMs(200)), put("b/é", Expiry::Lease(2))];
    vec![
        (Command::AddAdmin(ADMIN), Response::Done),
        (
            by(Command::GrantLease { ttl_ms: 300, prefix: "b/".into() }),
            Response::Written { revision: 2, previous: None },
        ),
        (
            by(Command::Transaction(Transaction { comparisons: Vec::new(), writes })),
            Response::Written { revision: 3, previous: None },
        ),
    ]
}

/// The rejections of version 3 that have a code of their own.
const REJECTIONS: [Rejection; 5] = [
    Rejection::NoLease,
    Rejection::OutsideLease,
    Rejection::LeaseFull,
    Rejection::TooMany,
    Rejection::Invalid,
];

/// All errors in the order in which responses number them.
fn access_errors() -> [AccessError; 10] {
    [
        AccessError::Missing,
        AccessError::Unknown,
        AccessError::Role { needed: TokenRole::Admin, role: TokenRole::Read },
        AccessError::Prefix { prefix: "b/".into() },
        AccessError::FirstNotAdmin,
        AccessError::AdminPrefix,
        AccessError::LastAdmin,
        AccessError::NoSuchToken(TokenId(7)),
        AccessError::Exists(TokenId(7)),
        AccessError::TooMany,
    ]
}

fn encoded(pairs: impl IntoIterator<Item = (Command, Response)>) -> BTreeMap<String, Vec<u8>> {
    let encoded = |(number, (command, response))| {
        let encoded = [postcard::to_stdvec(&command).unwrap(), postcard::to_stdvec(&response).unwrap()];
        ["command", "response"].map(|kind| format!("{kind}-{number}")).into_iter().zip(encoded)
    };
    pairs.into_iter().enumerate().flat_map(encoded).collect()
}

/// Reads the commands of a version, and applies them to an empty state.
fn replay(version: &str, pairs: impl IntoIterator<Item = (Command, Response)>) -> KeyValue {
    let golden = golden::read(&folder(version)).unwrap();
    let mut state = KeyValue::default();
    for (number, (command, response)) in pairs.into_iter().enumerate() {
        let read: Command = postcard::from_bytes(&golden[&format!("command-{number}")]).unwrap();
        assert_eq!(read, command);
        assert_eq!(state.apply(number as u64 + 1, read), response);
        assert_eq!(postcard::from_bytes(&golden[&format!("response-{number}")]), Ok(response));
    }
    state
}

/// What older versions can read is written as they did.
#[test]
fn each_version_is_written_as_its_golden_files() {
    let state = [("state".to_owned(), snapshot(&state()))].into();
    golden::check(&folder("state-1"), &state).unwrap();
    golden::check(&folder("command-0"), &encoded(commands().into_iter().zip(RESPONSES))).unwrap();

    let mut state = KeyValue::default();
    for (index, (command, _)) in (1..).zip(token_commands()) {
        state.apply(index, command);
    }
    let state = [("state".to_owned(), snapshot(&state))].into();
    golden::check(&folder("state-2"), &state).unwrap();
    let mut commands = encoded(token_commands());
    commands.insert("errors".into(), postcard::to_stdvec(&access_errors()).unwrap());
    golden::check(&folder("command-1"), &commands).unwrap();
    golden::check(&folder("command-2"), &encoded(conditional_commands())).unwrap();

    let mut state = KeyValue::default();
    for (index, (command, _)) in (1..).zip(lease_commands()) {
        state.apply(index, command);
    }
    let state = [("state".to_owned(), snapshot(&state))].into();
    golden::check(&folder("state-3"), &state).unwrap();
    let mut commands = encoded(lease_commands());
    commands.insert("rejections".into(), postcard::to_stdvec(&REJECTIONS.map(Response::from)).unwrap());
    golden::check(&folder("command-3"), &commands).unwrap();

    let mut state = KeyValue::default();
    for (index, (command, _)) in (1..).zip(owner_commands()) {
        state.apply(index, command);
    }
    let state = [("state".to_owned(), snapshot(&state))].into();
    golden::check(&folder(&format!("state-{SNAPSHOT_VERSION}")), &state).unwrap();
    let mut commands = encoded(owner_commands());
    commands.insert("rejections".into(), postcard::to_stdvec(&Response::from(Rejection::ShareUsed)).unwrap());
    golden::check(&folder(&format!("command-{}", KeyValue::COMMAND_VERSION)), &commands).unwrap();
    golden::check(&folder("command-4-margin"), &encoded(margin_commands())).unwrap();
}

#[test]
fn a_state_of_each_version_is_read() {
    let read = |version: &str| {
        let golden = golden::read(&folder(version)).unwrap();
        KeyValue::default().read_snapshot(&mut golden["state"].as_slice()).unwrap()
    };
    let first = read("state-1");
    assert_eq!((first.len(), first.revision(), first.tokens().is_empty()), (2, 3, true));
    for (key, value, revision) in [("a", "1", 1), ("b/é", "\0", 3)] {
        let read = first.get(key).unwrap();
        assert_eq!((&read.bytes[..], read.revision), (value.as_bytes(), revision));
    }
    let second = read("state-2");
    assert_eq!((second.len(), second.revision()), (1, 3));
    let tokens: Vec<_> = second.tokens().iter().cloned().collect();
    let admin = Token { digest: ADMIN, role: TokenRole::Admin, prefix: String::new() };
    assert_eq!(tokens, [admin, Token { digest: WRITER, role: TokenRole::Write, prefix: "b/".into() }]);
    for (version, revision) in [("state-3", 2), ("state-4", 3)] {
        let mut state = read(version);
        // The owners are kept too.
        assert_eq!(snapshot(&state), golden::read(&folder(version)).unwrap()["state"]);
        for (index, key, end) in [(11, "a", 200), (12, "b/é", 300)] {
            assert_eq!(state.get(key).unwrap().revision, revision);
            assert_eq!(state.next_wake(), Some(Time::from_millis(end)));
            *state.clock().unwrap() = Time::from_millis(end);
            state.wake(index);
            assert_eq!(state.get(key), None);
        }
    }
}

#[test]
fn commands_of_each_version_are_read_and_have_the_same_effect() {
    replay("command-0", commands().into_iter().zip(RESPONSES));
    replay("command-1", token_commands());
    replay("command-2", conditional_commands());
    replay("command-3", lease_commands());
    replay("command-4", owner_commands());
    replay("command-4-margin", margin_commands());
    let code = postcard::from_bytes(&golden::read(&folder("command-4")).unwrap()["rejections"]).unwrap();
    assert_eq!(Rejection::of(&code), Some(Rejection::ShareUsed));
    let codes: [Response; 5] =
        postcard::from_bytes(&golden::read(&folder("command-3")).unwrap()["rejections"]).unwrap();
    assert_eq!(codes.each_ref().map(Rejection::of), REJECTIONS.map(Some));
    let errors = &golden::read(&folder("command-1")).unwrap()["errors"];
    assert_eq!(postcard::from_bytes(errors), Ok(access_errors()));
}
