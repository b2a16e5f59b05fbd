//! Tests of the checker of histories with revisions: histories to accept, histories to reject, and random ones with altered responses.

use quorate_check::revisions::{
    Change, Client, Expiry, Fault, Operation, Pair, Request, Response, Store, Transaction, Verdict, check,
    up_to,
};
use quorate_check::rng::SeededRng;

use Expiry::{After, Lease, Never};
use Response::{Done, Mismatch, NoLease, Unknown};

type Step = (Request, Response);

/// Operations one after the other: the first from 10 to 15, the second from 20 to 25, and so on.
fn history(steps: &[Step]) -> Vec<Operation> {
    let operation = |(at, (request, response)): (u64, Step)| {
        let began = if matches!(request, Request::Watch(_)) { 0 } else { 10 * at };
        Operation { began, ended: 10 * at + 5, request, response }
    };
    (1..).zip(steps.to_vec()).map(operation).collect()
}

fn fault(history: &[Operation]) -> Option<Fault> {
    match check(history, 0) {
        Verdict::Linearizable => None,
        Verdict::Violation(fault, _) => Some(fault),
        Verdict::Undecided => panic!("undecided"),
    }
}

#[track_caller]
fn accepted(steps: &[Step]) {
    assert_eq!(check(&history(steps), 0), Verdict::Linearizable);
}

#[track_caller]
fn rejected(expected: Fault, steps: &[Step]) {
    assert_eq!(fault(&history(steps)), Some(expected));
}

/// Keys have one letter. Tests use the revision of a write as its value.
fn put(keys: &str, value: u64, expiry: Expiry) -> Request {
    let puts = keys.chars().map(|key| (key.to_string(), expiry)).collect();
    Request::Transaction(Transaction { value, puts, ..Transaction::default() })
}

fn written(keys: &str, revision: u64, expiry: Expiry) -> Step {
    (put(keys, revision, expiry), at(revision))
}

/// Writes `c` if `a` and `b` have these revisions.
fn put_if(revisions: [u64; 2], value: u64) -> Request {
    let expect =
        ["a", "b"].into_iter().zip(revisions).map(|(key, at)| (key.to_owned(), Some(pair(at)))).collect();
    Request::Transaction(Transaction {
        expect,
        value,
        puts: vec![("c".to_owned(), Never)],
        deletes: Vec::new(),
    })
}

fn pair(revision: u64) -> Pair {
    Pair { value: revision, revision }
}

fn at(revision: u64) -> Response {
    Response::Changed { revision, count: None }
}

fn found(revision: Option<u64>, pairs: &[(&str, u64)]) -> Response {
    Response::Found {
        revision,
        pairs: pairs.iter().map(|(key, at)| ((*key).to_owned(), pair(*at))).collect(),
    }
}

fn range(revision: u64, pairs: &[(&str, u64)]) -> Step {
    (Request::Range(String::new()), found(Some(revision), pairs))
}

fn read(pairs: &[(&str, u64)]) -> Step {
    (Request::Read(vec!["a".to_owned(), "b".to_owned()]), found(None, pairs))
}

fn renew(lifetime: u64, response: Response) -> Step {
    (Request::Renew { lease: 1, lifetime }, response)
}

fn delete(prefix: &str, response: Response) -> Step {
    (Request::DeletePrefix(prefix.to_owned()), response)
}

/// `+a` is a put, and `-a` a deletion.
fn watch(after: u64, until: u64, changes: &[(u64, &str)]) -> Step {
    let change = |(revision, text): &(u64, &str)| Change {
        revision: *revision,
        key: text[1..].to_owned(),
        value: text.starts_with('+').then_some(*revision),
    };
    (Request::Watch(after), Response::Changes { until, changes: changes.iter().map(change).collect() })
}

#[test]
fn a_transaction_is_seen_whole_or_not_at_all() {
    for response in [at(5), Unknown] {
        let [first, second] = [written("ab", 2, Never), (put("ab", 5, Never), response)];
        accepted(&[
            first.clone(),
            second.clone(),
            range(5, &[("a", 5), ("b", 5)]),
            read(&[("a", 5), ("b", 5)]),
        ]);
        rejected(Fault::Order, &[first.clone(), second.clone(), range(5, &[("a", 5), ("b", 2)])]);
        rejected(Fault::Order, &[first, second, read(&[("a", 2), ("b", 5)])]);
    }
}

#[test]
fn revisions_follow_the_order_in_time() {
    rejected(Fault::Order, &[written("a", 5, Never), written("b", 4, Never)]);
    rejected(Fault::Order, &[written("a", 5, Never), (put("b", 6, Never), at(5))]);
    rejected(Fault::Order, &[range(5, &[("a", 5)]), (put("a", 5, Never), Unknown)]);
    for outdated in [range(2, &[("a", 2)]), read(&[("a", 2)])] {
        let mut history = history(&[written("a", 2, Never), written("a", 5, Never), outdated]);
        assert_eq!(fault(&history), Some(Fault::Order));
        history[2].began = history[1].ended;
        assert_eq!(fault(&history), None);
    }
}

#[test]
fn each_comparison_counts() {
    let [a, b] = [written("a", 2, Never), written("b", 3, Never)];
    accepted(&[a.clone(), b.clone(), (put_if([2, 3], 5), at(5)), (put_if([2, 2], 6), Mismatch)]);
    rejected(Fault::Order, &[a.clone(), b.clone(), (put_if([2, 2], 5), at(5))]);
    rejected(Fault::Order, &[a.clone(), b.clone(), (put_if([2, 3], 5), Mismatch)]);
    for response in [Mismatch, Unknown] {
        let all = range(5, &[("a", 2), ("b", 3), ("c", 5)]);
        rejected(Fault::Order, &[a.clone(), b.clone(), (put_if([1, 3], 5), response), all]);
    }
}

#[test]
fn a_prefix_is_deleted_exactly_and_once() {
    let deleted = |count| delete("a", Response::Changed { revision: 5, count: Some(count) });
    let both = written("ab", 2, Never);
    accepted(&[both.clone(), deleted(1), range(5, &[("b", 2)]), delete("a", Done)]);
    rejected(Fault::Order, &[both.clone(), deleted(2)]);
    rejected(Fault::Order, &[both.clone(), deleted(1), range(5, &[])]);
    rejected(Fault::Order, &[both.clone(), delete("a", Done)]);
    rejected(Fault::Order, &[both.clone(), delete("", Unknown), range(5, &[("b", 2)])]);
    let late = [both, delete("", Unknown), written("a", 4, Never), range(6, &[]), written("a", 8, Never)];
    accepted(&late);
    rejected(Fault::Order, &[&late[..], &[range(10, &[])]].concat());
}

#[test]
fn a_lease_ends_with_all_of_its_keys_and_no_others() {
    let begin = [renew(0, Done), written("abc", 2, Lease(1)), written("c", 3, Never)];
    let with = |steps: &[Step]| [&begin, steps].concat();
    accepted(&with(&[range(5, &[("c", 3)]), renew(0, NoLease)]));
    accepted(&with(&[renew(0, NoLease), range(3, &[("a", 2), ("b", 2), ("c", 3)])]));
    rejected(Fault::Order, &with(&[range(5, &[])]));
    rejected(Fault::Order, &with(&[range(5, &[("b", 2), ("c", 3)])]));
    rejected(Fault::Order, &with(&[range(5, &[("c", 3)]), renew(0, Done)]));
    rejected(Fault::Order, &with(&[range(5, &[("c", 3)]), written("a", 7, Lease(1))]));
    rejected(Fault::Order, &with(&[(Request::Revoke(1), Done), range(3, &[("a", 2), ("b", 2), ("c", 3)])]));
    rejected(Fault::Order, &with(&[(Request::Revoke(1), Done), renew(0, Done)]));
}

#[test]
fn nothing_expires_early() {
    for gone in [range(5, &[]), read(&[]), renew(0, NoLease), watch(2, 5, &[(5, "-a")])] {
        // The response arrives at 35.
        let of = |lifetime| [renew(lifetime, Done), written("a", 2, Lease(1)), gone.clone()];
        accepted(&of(25));
        rejected(Fault::Early, &of(26));
        assert_eq!(check(&history(&of(26)), 1), Verdict::Linearizable);
    }
    let renewed = |response| [renew(20, Done), written("a", 2, Lease(1)), renew(20, response), range(5, &[])];
    accepted(&renewed(Unknown));
    rejected(Fault::Early, &renewed(Done));
    accepted(&[renew(99, Done), written("a", 2, Lease(1)), (Request::Revoke(1), Unknown), range(5, &[])]);
    accepted(&[written("a", 2, After(15)), range(5, &[])]);
    rejected(Fault::Early, &[written("a", 2, After(16)), range(5, &[])]);
}

#[test]
fn a_watch_reports_each_change_of_each_revision_once() {
    let with = |watch: Step| [renew(0, Done), written("ab", 2, Lease(1)), range(5, &[]), watch];
    let all = [(2, "+a"), (2, "+b"), (4, "-a"), (4, "-b")];
    accepted(&with(watch(0, 5, &all)));
    accepted(&with(watch(2, 4, &all[2..])));
    for missing in 0..all.len() {
        rejected(Fault::Watch, &with(watch(0, 5, &[&all[..missing], &all[missing + 1..]].concat())));
        rejected(Fault::Watch, &with(watch(0, 5, &[&all[..=missing], &all[missing..]].concat())));
    }
    rejected(Fault::Watch, &with(watch(0, 5, &all[..2])));
    rejected(Fault::Watch, &with(watch(2, 5, &all)));
    rejected(Fault::Watch, &with(watch(2, 5, &[(3, "-a"), (4, "-b")])));
    rejected(Fault::Watch, &with(watch(2, 5, &[(4, "-a"), (4, "-b"), (5, "-b")])));
}

#[test]
fn a_copy_has_what_it_held_and_maybe_more() {
    let old = history(&[written("a", 2, Never), written("b", 3, Never), range(3, &[("a", 2), ("b", 3)])]);
    let of_copy = |(request, response): Step| {
        fault(&[up_to(&old, 2), vec![Operation { began: 90, ended: 95, request, response }]].concat())
    };
    assert_eq!([range(2, &[("a", 2)]), range(3, &[("a", 2), ("b", 3)])].map(of_copy), [None; 2]);
    assert_eq!(of_copy(range(3, &[("b", 3)])), Some(Fault::Order));
}

/// Overlapping operations on a correct store, with expiry and lost responses. Every other history has a watch.
fn random(seed: u64) -> Vec<Operation> {
    let (mut rng, mut client, mut store) = (SeededRng(seed), Client::new("", &[30, 200]), Store::default());
    let (mut history, mut reported, mut revision, mut due) = (Vec::new(), Vec::new(), 0, Vec::new());
    for step in 1..80 {
        let (now, index) = (10 * step + 50, 3 * step);
        let grant = Request::Renew { lease: index, lifetime: 100 };
        let request = if rng.chance(1, 10) { grant } else { client.draw(&mut rng, step) };
        let began = now - rng.below(25);
        let mut expired = store.delete(|_, expiry| matches!(expiry, After(due) if due <= now));
        for (lease, _) in due.extract_if(.., |(_, end): &mut (u64, u64)| *end <= now) {
            expired.extend(store.end(lease));
        }
        let is_lost = rng.chance(1, 8);
        let (mut response, changes) = match is_lost && rng.chance(1, 2) {
            true => (Unknown, Default::default()),
            false => store.apply(&request, began, index),
        };
        for (index, changes) in [(index - 1, expired), (index, changes)] {
            revision = if changes.is_empty() { revision } else { index };
            reported.extend(changes.into_iter().map(|(key, value)| Change { revision, key, value }));
        }
        match (&request, &mut response) {
            (Request::Range(_), Response::Found { revision: own, .. }) => *own = Some(revision),
            (Request::Renew { lease, lifetime }, Done) => {
                due.retain(|(other, _)| other != lease);
                due.push((*lease, now + lifetime));
            }
            _ => {}
        }
        let response = if is_lost { Unknown } else { response };
        history.push(Operation { began, ended: now + rng.below(25), request, response });
        client.hear(history.last().unwrap()).unwrap();
    }
    let response = Response::Changes { until: revision, changes: reported };
    let watch = Operation { began: 0, ended: 1000, request: Request::Watch(0), response };
    history.extend(seed.is_multiple_of(2).then_some(watch));
    history
}

#[test]
fn random_histories_are_accepted_and_not_with_another_revision_in_a_read() {
    let mut altered = 0;
    for seed in 0..60 {
        let mut history = random(seed);
        assert_eq!(check(&history, 0), Verdict::Linearizable, "seed {seed}");
        let acknowledged: Vec<u64> = history
            .iter()
            .filter(|one| matches!(one.response, Response::Changed { .. }))
            .filter_map(Operation::revision)
            .collect();
        let pair = history.iter_mut().find_map(|operation| match &mut operation.response {
            Response::Found { pairs, .. } => {
                pairs.values_mut().find(|pair| acknowledged.contains(&pair.revision))
            }
            _ => None,
        });
        if let Some(pair) = pair {
            pair.revision -= 1;
            assert!(fault(&history).is_some(), "seed {seed}");
            altered += 1;
        }
    }
    assert!(altered > 50, "{altered}");
}
