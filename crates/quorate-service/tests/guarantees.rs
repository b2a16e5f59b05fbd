//! Each guarantee, written once, and run on every kind of state. `docs/reference/guarantees.md` has the result.

mod ledger;
mod member;

use std::cell::Cell;
use std::fmt::Debug;

use futures_util::future::join_all;
use quorate_node::Disk;
use quorate_tables::Tables;
use serde::{Deserialize, Serialize};
use serde_json::json;

use self::ledger::{Books, Command, InMemory, InTables, Ledger, NewRow, OldRow, OnDisk, Query, Row};
use self::member::{COMMAND_BYTES_MAX, Groups, Handle, Member, WAYS, Way};

/// The limit of a response in a group of a fleet.
const RESPONSE_BYTES_MAX: usize = 4 << 20;

macro_rules! on_every_kind {
    ($($guarantee:ident),*) => {$(
        mod $guarantee {
            use super::*;
            on_every_kind!($guarantee: one_group_in_memory, InMemory<OldRow>, One);
            on_every_kind!($guarantee: one_group_on_disk, Disk<OnDisk<OldRow>>, One);
            on_every_kind!($guarantee: many_groups_in_memory, InMemory<OldRow>, Many);
            on_every_kind!($guarantee: many_groups_on_disk, Disk<OnDisk<OldRow>>, Many);
            on_every_kind!($guarantee: one_group_in_tables, Disk<Tables<InTables<OldRow>>>, One);
            on_every_kind!($guarantee: many_groups_in_tables, Disk<Tables<InTables<OldRow>>>, Many);
        }
    )*};
    ($guarantee:ident: $kind:ident, $state:ty, $groups:ident) => {
        #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
        async fn $kind() {
            let dir = tempfile::tempdir().unwrap();
            $guarantee(Member::<$state>::bootstrap(Groups::$groups, dir.path()).await).await;
        }
    };
}

on_every_kind!(
    a_request_is_applied_once,
    commands_keep_their_order,
    a_read_sees_one_state_and_names_its_index,
    a_value_arrives_unchanged,
    a_value_that_would_change_is_refused,
    types_may_change,
    a_large_response_is_whole_or_missing,
    a_backup_restores_state_and_keys
);

/// A small command, one just below the limit, and one that only its names take above the limit.
fn commands<R: Row>() -> [Command<R>; 3] {
    [
        Command::Book(vec![R::USUAL]),
        Command::Note("n".repeat(COMMAND_BYTES_MAX - 64)),
        Command::Book(vec![R::USUAL; COMMAND_BYTES_MAX / 20]),
    ]
}

#[track_caller]
fn assert_refused(result: Result<impl Debug, impl ToString>, part: &str) {
    let error = result.map_err(|error| error.to_string()).unwrap_err();
    assert!(error.contains(part), "{error}");
}

async fn a_request_is_applied_once<S: Ledger>(first: Member<S>) {
    let second = first.add_second().await;
    for (number, command) in commands().into_iter().enumerate() {
        let key = number.to_string();
        let copies = WAYS.into_iter().flat_map(|way| [(&first, way), (&second, way)]);
        let receipts =
            join_all(copies.map(|(member, way)| member.propose(way, Some(&key), command.clone()))).await;
        assert!(receipts.iter().all(|receipt| receipt.is_ok() && *receipt == receipts[0]), "{receipts:?}");
        assert_refused(second.propose(Way::Http, Some(&key), Command::Report(0)).await, "422");
        assert_refused(second.propose(Way::Client, Some(&key), Command::Report(0)).await, "another request");

        // As the Rust client repeats a request.
        let id = format!("7-{number}-1-{}", receipts[0].as_ref().unwrap().index);
        for member in [&first, &second] {
            member.post("command", Some(("quorate-request", &id)), json!(command).to_string()).await.unwrap();
        }
        let other = json!(Command::<OldRow>::Report(0)).to_string();
        assert_refused(first.post("command", Some(("quorate-request", &id)), other).await, "another command");
    }
    assert_eq!(second.books(Way::Client).await.unwrap().count, 6);
}

/// Only the handle of a node takes a batch. On the other ways, a command follows the one that was acknowledged before.
async fn commands_keep_their_order<S: Ledger>(first: Member<S>) {
    let second = first.add_second().await;
    let mut counts = Vec::new();
    if let Handle::Node(node) = &second.handle {
        let small = std::iter::repeat_n(Command::Report(0), 600);
        let batch = commands().into_iter().chain(small).chain(commands()).collect();
        counts.extend(node.propose_many(batch).await.into_iter().map(|receipt| receipt.unwrap().count));
    }
    for (way, command) in WAYS.into_iter().zip(commands()) {
        counts.push(second.propose(way, None, command).await.unwrap().count);
    }
    assert_eq!(counts, Vec::from_iter(1..=counts.len() as u64));
}

async fn a_read_sees_one_state_and_names_its_index<S: Ledger>(first: Member<S>) {
    let second = first.add_second().await;
    let is_done = Cell::new(false);
    let write = || async {
        let mut indexes = Vec::new();
        while !is_done.get() {
            indexes.push(first.propose(Way::Handle, None, Command::Report(0)).await.unwrap().index);
        }
        indexes
    };
    let read = async {
        let mut answers = Vec::new();
        for way in WAYS.repeat(3) {
            for member in [&first, &second] {
                answers.push((way, member.query(way, Query::Twice { pause_ms: 10 }).await.unwrap()));
            }
        }
        is_done.set(true);
        answers
    };

    let (indexes, answers) = tokio::join!(join_all([write(), write()]), read);
    for (way, ([before, after], index)) in answers {
        assert_eq!(before, after, "{way:?}");
        let count = indexes.iter().flatten().filter(|applied| **applied <= index).count();
        assert_eq!(before.count, count as u64, "{way:?} at index {index}");
    }
}

async fn a_value_arrives_unchanged<S: Ledger>(first: Member<S>) {
    let second = first.add_second().await;
    for way in WAYS {
        for note in ["\0 \"é\"\n".to_owned(), "n".repeat(COMMAND_BYTES_MAX - 16)] {
            second.propose(way, None, Command::Note(note.clone())).await.unwrap();
            assert_eq!(second.books(way).await.unwrap().note, note);
        }
        second.propose(way, None, Command::Rate(Some(20_000_000.99))).await.unwrap();
        assert_eq!(second.books(way).await.unwrap().rate, Some(20_000_000.99));
    }

    for (way, rate) in [(Way::Handle, f64::INFINITY), (Way::Client, f64::NEG_INFINITY)] {
        let client = second.client::<S>();
        let (_, mut after) = client.query_at::<[Books; 2]>(&Query::Twice { pause_ms: 0 }).await.unwrap();
        let index = second.propose(way, None, Command::Rate(Some(rate))).await.unwrap().index;
        assert_eq!(second.books(way).await.unwrap().rate, Some(rate));
        assert_eq!(client.events(&mut after).await.unwrap(), [(index, Some(rate))]);
    }
    assert_refused(second.books(Way::Http).await, "406");
}

async fn a_value_that_would_change_is_refused<S: Ledger>(first: Member<S>) {
    #[derive(Debug, Serialize, Deserialize)]
    struct OnlyRate<F> {
        rate: F,
    }
    let second = first.add_second().await;
    for way in WAYS {
        let too_large = Command::Note("n".repeat(COMMAND_BYTES_MAX));
        assert_refused(second.propose(way, None, too_large).await, &COMMAND_BYTES_MAX.to_string());
    }

    let client = second.client::<S::Upgraded>();
    for rows in [1, COMMAND_BYTES_MAX / 20] {
        let with_fee = Command::Book(vec![NewRow { fee: 30, ..NewRow::USUAL }; rows]);
        assert_refused(client.propose(&with_fee).await, "fee`");
        assert_refused(second.post("command", None, json!(with_fee).to_string()).await, "fee`");
    }
    assert_eq!(client.propose(&Command::Rate(Some(20_000_000.99))).await.unwrap().count, 1);

    let query = |below: Option<u8>| json!({"type": "Twice", "pause_ms": 0, "below": below});
    assert_refused(client.query::<[Books; 2]>(&query(Some(0))).await, "`below`");
    assert_refused(second.post("query", None, query(Some(10)).to_string()).await, "`below`");
    assert_refused(client.query::<[OnlyRate<f32>; 2]>(&query(None)).await, "rate`");
    assert_refused(client.query::<[OnlyRate<f64>; 2]>(&query(None)).await, "count`");
    let partial: [OnlyRate<f64>; 2] = client.with_lossy_answers().query(&query(None)).await.unwrap();
    assert_eq!(partial[0].rate, 20_000_000.99);

    for (command, cause) in [
        (r#"{"Rate": 9007199254740993}"#, "round the number at `Rate`"),
        (r#"{"Book": [[1, 2]]}"#, "not an array, at `Book[]`"),
    ] {
        assert_refused(second.post("command", None, command.to_owned()).await, cause);
    }
}

/// The second release reorders two fields, and adds one.
async fn types_may_change<S: Ledger>(old: Member<S>) {
    let mut receipts = Vec::new();
    for (key, command) in ["a", "b", "c"].into_iter().zip(commands()) {
        receipts.push((key, old.propose(Way::Http, Some(key), command).await.unwrap()));
    }
    let (groups, dir) = (old.groups, old.dir.clone());
    old.stop().await;

    let new = Member::<S::Upgraded>::serve(groups, &dir, "--id 1").await;
    for ((key, receipt), command) in receipts.into_iter().zip(commands()) {
        for way in [Way::Handle, Way::Http] {
            assert_eq!(new.propose(way, Some(key), command.clone()).await.as_ref(), Ok(&receipt));
        }
    }
    for command in commands() {
        new.client::<S>().propose(&command).await.unwrap();
    }
    assert_eq!(new.books(Way::Handle).await.unwrap().bookings, [[1, 2]; 4]);
}

async fn a_large_response_is_whole_or_missing<S: Ledger>(first: Member<S>) {
    let second = first.add_second().await;
    let bytes = RESPONSE_BYTES_MAX - 64;
    for way in WAYS {
        let receipt = second.propose(way, Some("below"), Command::Report(bytes)).await.unwrap();
        assert_eq!((receipt.count, receipt.report.len()), (1, bytes));
    }

    // More than a message between members holds.
    let bytes = 2 * RESPONSE_BYTES_MAX + 64;
    for member in [&second, &first] {
        match member.propose(Way::Handle, Some("above"), Command::Report(bytes)).await {
            Ok(receipt) => assert_eq!(receipt.report.len(), bytes),
            missing => assert_refused(missing, "applied, but"),
        }
    }
    assert_eq!(first.books(Way::Handle).await.unwrap().count, 2);
}

async fn a_backup_restores_state_and_keys<S: Ledger>(old: Member<S>) {
    let (groups, dir) = (old.groups, old.dir.display());
    let [small, large, rows] = commands();
    old.propose(Way::Client, None, large).await.unwrap();
    let receipt = old.propose(Way::Http, Some("key"), rows.clone()).await.unwrap();
    let books = old.books(Way::Handle).await.unwrap();
    old.ok(&format!("backup --to {dir}/monday")).await;
    // In a fleet, the next backup differs only by a further group.
    if groups == Groups::One {
        old.propose(Way::Handle, None, small).await.unwrap();
    }

    let new = match groups {
        Groups::One => {
            old.ok(&format!("backup --to {dir}/tuesday")).await;
            for (day, succeeds) in [("monday", true), ("tuesday", false)] {
                let line = format!("restore --from {dir}/{day} --data {dir}/new/data --id 1");
                let (exit, text) = member::run::<S>(groups, &line).await;
                assert_eq!(exit == 0, succeeds, "{text}");
            }
            Member::<S>::serve(groups, &old.dir.join("new"), "--id 1").await
        }
        Groups::Many => {
            old.ok("group create 0 --copies 1").await;
            old.ok(&format!("backup --to {dir}/tuesday")).await;
            let new = Member::<S>::init(groups, &old.dir.join("new")).await;
            for (day, succeeds) in [("monday", true), ("tuesday", false), ("monday", true)] {
                let (exit, text) = new.run(&format!("group restore --from {dir}/{day}")).await;
                assert_eq!(exit == 0, succeeds, "{text}");
            }
            assert_ne!(new.run("group show 0").await.0, 0, "the refusal has created no group");
            new
        }
    };
    assert_eq!(new.propose(Way::Http, Some("key"), rows).await, Ok(receipt));
    assert_eq!(new.books(Way::Client).await, Ok(books));
}
