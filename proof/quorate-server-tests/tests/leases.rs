//! What transactions, deletions by prefix, leases and wakes do to a state, at a time that the test sets.

use quorate_node::{Snapshot as _, StateMachine as _, Time};
use quorate_server::access::{AccessError, Digest, Token, TokenRole};
use quorate_server::machine::{
    Command, Comparison, Expect, Expiry, KEY_BYTES_MAX, KeyValue, Operation, Range, Rejection, Response,
    Transaction, VALUE_BYTES_MAX,
};

/// A state, and the index of its last entry.
#[derive(Default)]
struct State(KeyValue, u64);

impl State {
    fn apply(&mut self, command: Command) -> Response {
        self.1 += 1;
        self.0.apply(self.1, command)
    }

    fn rejection(&mut self, command: Command) -> Option<Rejection> {
        Rejection::of(&self.apply(command))
    }

    fn grant(&mut self, ttl_ms: u64, prefix: &str) -> u64 {
        assert_eq!(self.rejection(Command::GrantLease { ttl_ms, prefix: prefix.into() }), None);
        self.1
    }

    fn at(&mut self, ms: u64) -> &mut Self {
        *self.0.clock().unwrap() = Time::from_millis(ms);
        self
    }

    fn wake(&mut self) -> &mut Self {
        self.1 += 1;
        self.0.wake(self.1);
        self
    }

    fn keys(&self) -> Vec<String> {
        let page = self.0.range(&Range { limit: usize::MAX, bytes_max: usize::MAX, ..Range::default() });
        page.entries.iter().map(|(key, _)| key.to_string()).collect()
    }

    fn snapshot(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        KeyValue::write_snapshot(self.0.freeze(), &mut bytes).unwrap();
        bytes
    }
}

fn put(key: impl ToString, expiry: Option<Expiry>) -> Operation {
    Operation::Put { key: key.to_string(), value: "v".into(), expiry }
}

fn leased(key: impl ToString, lease: u64) -> Operation {
    put(key, Some(Expiry::Lease(lease)))
}

fn delete(key: &str) -> Operation {
    Operation::Delete { key: key.into() }
}

fn write(writes: impl IntoIterator<Item = Operation>) -> Command {
    write_if([], writes)
}

fn write_if<'a>(
    expect: impl IntoIterator<Item = (&'a str, Expect)>,
    writes: impl IntoIterator<Item = Operation>,
) -> Command {
    let comparisons = expect.into_iter().map(|(key, expect)| Comparison::new(key.into(), expect)).collect();
    Command::Transaction(Transaction { comparisons, writes: writes.into_iter().collect() })
}

#[tokio::test]
async fn a_transaction_changes_all_keys_at_one_revision_or_none() {
    let mut state = State::default();
    state.apply(write([put("a", None), put("b", None)]));
    let (before, mut watcher) = (state.snapshot(), state.0.watch(String::new(), None));
    let writes = || [put("c", Some(Expiry::AfterMs(5))), delete("a"), delete("absent")];
    let holding = || [("a", Expect::Revision(1)), ("b", Expect::Value("v".into())), ("c", Expect::Absent)];
    for wrong in [
        ("a", Expect::Absent),
        ("c", Expect::Revision(0)),
        ("b", Expect::Value("w".into())),
        ("c", Expect::Value("".into())),
    ] {
        let command = write_if(holding().into_iter().chain([wrong]), writes());
        assert_eq!(state.rejection(command), Some(Rejection::Comparison(3)));
    }
    assert_eq!(
        state.rejection(write(writes().into_iter().chain([leased("d", 1)]))),
        Some(Rejection::NoLease)
    );
    assert_eq!(state.apply(write_if(holding(), [delete("absent")])), Response::Done);
    assert_eq!(state.snapshot(), before);

    assert_eq!(
        state.apply(write_if(holding(), writes())),
        Response::Written { revision: 8, previous: Some(1) }
    );
    let changes = watcher.next().await.unwrap();
    let changes: Vec<_> =
        changes.iter().map(|change| (&*change.key, change.value.is_some(), change.revision)).collect();
    assert_eq!(changes, [("c", true, 8), ("a", false, 8)]);
}

/// The cluster time may run 1 % fast, and gain 0.1 s.
#[test]
fn a_time_to_live_has_a_margin_for_the_cluster_time() {
    let with_margin = |command| Command::WithMargin { token: None, command: Box::new(command) };
    let mut state = State::default();
    state.apply(with_margin(Command::GrantLease { ttl_ms: 890, prefix: String::new() }));
    state.apply(with_margin(write([leased("a", 1), put("b", Some(Expiry::AfterMs(9800)))])));
    assert_eq!(state.0.next_wake(), Some(Time::from_millis(1000)));

    assert_eq!(state.at(999).apply(with_margin(Command::RenewLease(1))), Response::Done);
    assert_eq!(state.at(1998).wake().keys(), ["a", "b"]);
    assert_eq!(state.at(1999).wake().keys(), ["b"]);
    assert_eq!(state.0.next_wake(), Some(Time::from_millis(10_000)));
}

#[test]
fn a_key_expires_at_its_time_unless_it_is_written_again() {
    let mut state = State::default();
    let lease = state.at(1000).grant(50, "");
    state.apply(write(["a", "b", "c", "d"].map(|key| put(key, Some(Expiry::AfterMs(100))))));
    state.apply(write(["e", "f", "g", "h/1"].map(|key| leased(key, lease))));
    state.apply(Command::Put { key: "b".into(), value: "permanent".into() });
    state.apply(write([put("c", Some(Expiry::AfterMs(101))), leased("d", lease), put("e", None)]));
    state.apply(Command::Delete { key: "f".into() });
    state.apply(Command::DeletePrefix("h/".into()));
    assert_eq!(state.snapshot().windows(3).filter(|bytes| bytes == b"h/1").count(), 0);
    assert_eq!(state.at(1049).wake().keys(), ["a", "b", "c", "d", "e", "g"]);
    assert_eq!(state.0.next_wake(), Some(Time::from_millis(1050)));
    assert_eq!(state.at(1050).wake().keys(), ["a", "b", "c", "e"]);
    assert_eq!(state.at(1100).wake().keys(), ["b", "c", "e"]);
    assert_eq!(state.at(1101).wake().keys(), ["b", "e"]);
    assert_eq!(
        (state.0.next_wake(), state.snapshot()[8]),
        (None, 1),
        "older versions read this snapshot again"
    );
}

#[test]
fn a_lease_lasts_while_it_is_renewed_and_an_overdue_one_is_of_no_use() {
    let mut state = State::default();
    let [lease, other] = [100, 1000].map(|ttl| state.grant(ttl, ""));
    state.apply(write([leased("a", lease), leased("b", other)]));
    assert_eq!(state.at(99).apply(Command::RenewLease(lease)), Response::Done);
    assert_eq!(state.at(198).wake().keys(), ["a", "b"]);
    for command in [Command::RenewLease(lease), write([leased("c", lease)])] {
        assert_eq!(state.at(199).rejection(command), Some(Rejection::NoLease));
    }
    assert_eq!(state.wake().keys(), ["b"]);
    assert_eq!(state.rejection(Command::RevokeLease(lease)), Some(Rejection::NoLease));
    assert_eq!(state.apply(Command::RevokeLease(other)), Response::Done);
    assert!(state.0.is_empty() && state.0.next_wake().is_none());
}

/// The numbers are part of what members agree on, so they must stay the same in all versions.
#[test]
fn each_command_and_each_wake_does_limited_work() {
    let mut state = State::default();
    let large = |key: usize| Operation::Put {
        key: key.to_string(),
        value: vec![0; VALUE_BYTES_MAX].into(),
        expiry: None,
    };
    for command in [
        write((0..129).map(|key| put(key, None))),
        write_if(vec![("a", Expect::Absent); 129], []),
        write([put("a", None), delete("a")]),
        write([put("", None)]),
        write([large(0), large(1)]),
    ] {
        assert_eq!(state.rejection(command), Some(Rejection::Invalid));
    }
    let [first, second, long] = [1, 2, 3].map(|ttl| state.grant(ttl, ""));
    for (lease, part) in [first, second].into_iter().flat_map(|lease| (0..8).map(move |part| (lease, part))) {
        assert_eq!(
            state.rejection(write((0..125).map(|key| leased(format!("{lease}/{part}/{key}"), lease)))),
            None
        );
    }
    assert_eq!(state.rejection(write([leased("more", first)])), Some(Rejection::LeaseFull));
    assert_eq!(state.rejection(write([leased("more", first), delete(&format!("{first}/0/0"))])), None);
    assert_eq!(
        state.rejection(write((0..64).map(|key| leased(format!("{key:x>KEY_BYTES_MAX$}"), long)))),
        None
    );
    assert_eq!(state.rejection(write([leased("y", long)])), Some(Rejection::LeaseFull));
    state.apply(write([put("z", Some(Expiry::AfterMs(4)))]));
    assert_eq!([(); 4].map(|()| state.at(9).wake().0.len()), [1065, 65, 1, 0]);

    for part in 0..11 {
        state.apply(write((0..100).map(|key| put(format!("a/{part}/{key}"), None))));
    }
    (0..5).for_each(|key| drop(state.apply(write([large(key + 10)]))));
    for (prefix, first, rest) in [("a/", 1000, 100), ("1", 3, 2)] {
        let responses = [(); 3].map(|()| state.apply(Command::DeletePrefix(prefix.into())));
        let last = Response::Written { revision: state.1 - 1, previous: Some(rest) };
        assert_eq!(responses, [Response::Deleted { previous: Some(first) }, last, Response::Done]);
    }
}

#[test]
fn leases_take_limited_memory() {
    let mut state = State::default();
    let prefix = "p".repeat(KEY_BYTES_MAX);
    let leases: Vec<_> = (0..2048).map(|_| state.grant(1, &prefix)).collect();
    let expiring = || write([put("a", Some(Expiry::AfterMs(1)))]);
    assert_eq!(state.rejection(expiring()), Some(Rejection::TooMany));
    state.apply(Command::RevokeLease(leases[0]));
    assert_eq!(state.rejection(expiring()), None);
}

#[test]
fn a_token_reaches_no_key_outside_of_its_prefix() {
    let mut state = State::default();
    let [wide, narrow] = ["", "app/"].map(|prefix| state.grant(9, prefix));
    let [admin, writer, reader] = [1, 2, 3].map(|number| Digest([number; 32]));
    let by = |token: Digest, command| Command::As { token: token.id(), command: Box::new(command) };
    state.apply(Command::AddAdmin(admin));
    for (digest, role) in [(writer, TokenRole::Write), (reader, TokenRole::Read)] {
        state.apply(by(admin, Command::CreateToken(Token { digest, role, prefix: "app/".into() })));
    }
    for command in [
        write([put("app/a", None), delete("other")]),
        write_if([("other", Expect::Absent)], []),
        Command::DeletePrefix("app".into()),
        Command::GrantLease { ttl_ms: 9, prefix: String::new() },
        write([leased("app/a", wide)]),
        Command::RenewLease(wide),
        Command::RevokeLease(wide),
    ] {
        assert_eq!(
            state.apply(by(writer, command)),
            Response::Refused(AccessError::Prefix { prefix: "app/".into() })
        );
    }
    assert_eq!(state.rejection(by(admin, write([leased("other", narrow)]))), Some(Rejection::OutsideLease));
    for command in [
        write([]),
        write([leased("app/a", narrow)]),
        Command::DeletePrefix("app/".into()),
        Command::GrantLease { ttl_ms: 9, prefix: "app/b".into() },
        Command::RenewLease(narrow),
        Command::RevokeLease(narrow),
    ] {
        let sent: Command =
            postcard::from_bytes(&postcard::to_stdvec(&by(writer, command.clone())).unwrap()).unwrap();
        assert_eq!(state.apply(command.clone()), Response::Refused(AccessError::Missing));
        assert!(matches!(state.apply(by(reader, command)), Response::Refused(AccessError::Role { .. })));
        assert!(matches!(state.apply(sent), Response::Done | Response::Written { .. }));
    }
}

#[test]
fn only_commands_that_need_it_get_a_stamp_and_deletions_work_on_full_disks() {
    for (command, version, needs_time, frees_space) in [
        (Command::Put { key: "a".into(), value: "v".into() }, 0, false, false),
        (write([put("a", None), delete("b")]), 3, false, false),
        (write([]), 3, false, false),
        (write([delete("a")]), 3, false, true),
        (write([leased("a", 1)]), 3, true, false),
        (write([put("a", Some(Expiry::AfterMs(1)))]), 3, true, false),
        (Command::DeletePrefix("a".into()), 3, false, true),
        (Command::GrantLease { ttl_ms: 1, prefix: String::new() }, 3, true, false),
        (Command::RenewLease(1), 3, true, false),
        (Command::RevokeLease(1), 3, false, true),
    ] {
        assert_eq!(KeyValue::command_version(&command), version);
        let by = Command::As { token: Digest([1; 32]).id(), command: Box::new(command.clone()) };
        for command in [&command, &by] {
            assert_eq!(
                (KeyValue::needs_time(command), KeyValue::frees_space(command)),
                (needs_time, frees_space),
                "{command:?}"
            );
        }
    }
}

#[test]
fn damaged_leases_in_a_snapshot_cause_no_panic() {
    let mut state = State::default();
    let [lease, _] = ["a", ""].map(|prefix| state.grant(u64::MAX, prefix));
    state.apply(write([leased("a", lease), put("b", Some(Expiry::AfterMs(5)))]));
    let bytes = state.snapshot();
    let read = |mut bytes: &[u8]| KeyValue::default().read_snapshot(&mut bytes).map(|read| State(read, 9));
    assert_eq!(read(&bytes).unwrap().snapshot(), bytes);
    for at in 0..bytes.len() {
        assert!(read(&bytes[..at]).is_err(), "cut at {at}");
        for flip in [1, 3, 0xff] {
            let mut damaged = bytes.clone();
            damaged[at] ^= flip;
            // The file around a snapshot has the checksum.
            if let Ok(mut state) = read(&damaged) {
                assert_eq!(state.at(u64::MAX).wake().0.next_wake(), None, "byte {at}");
            }
        }
    }
}

#[test]
fn a_token_holds_only_its_share_also_after_a_snapshot() {
    let (mut state, tokens) = (State::default(), [Digest([1; 32]), Digest([2; 32])]);
    tokens.iter().for_each(|digest| drop(state.apply(Command::AddAdmin(*digest))));
    let by = |token: Digest, command| Command::AsOwner { token: token.id(), command: Box::new(command) };
    let grant = |token| by(token, Command::GrantLease { ttl_ms: 9, prefix: "p".repeat(KEY_BYTES_MAX) });
    let rewrite =
        |key: &str| by(tokens[0], write([put(key.repeat(KEY_BYTES_MAX), Some(Expiry::AfterMs(9)))]));
    assert_eq!(state.rejection(rewrite("a")), None);
    let granted = tokens.map(|token| (0..).take_while(|_| state.rejection(grant(token)).is_none()).count());
    assert_eq!(granted, [1535, 384], "three quarters of what the others leave");
    let mut state = State(KeyValue::default().read_snapshot(&mut &*state.snapshot()).unwrap(), state.1);
    assert_eq!(
        [grant(tokens[1]), rewrite("b")].map(|command| state.rejection(command)),
        [Some(Rejection::ShareUsed); 2]
    );
    assert_eq!(state.rejection(rewrite("a")), None, "it holds no more than before");
    while state.at(9).0.next_wake().is_some() {
        state.wake();
    }
    assert_eq!(state.rejection(grant(tokens[0])), None);
}
