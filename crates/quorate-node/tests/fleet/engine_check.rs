//! `check_storage_engine` accepts correct engines, and names each usual mistake.

use quorate_node::fleet::check_storage_engine;

use crate::common::engine::Switch::{self, *};
use crate::common::engine::{Change, Controls, Engine, Table, append};

fn check(switch: Option<Switch>) -> Result<(), String> {
    let commands = [append("a", "x".repeat(3000)), Change::Expire("b".to_owned(), 1), Change::Clear];
    check_storage_engine(Controls::with(switch).opener(), commands)
}

#[track_caller]
fn assert_found(mistake: Switch, text: &str) {
    let result = check(Some(mistake));
    assert!(result.as_ref().is_err_and(|error| error.contains(text)), "{mistake:?}: {result:?}");
}

#[test]
fn correct_engines_pass() {
    assert_eq!([None, Some(SingleWriter)].map(check), [Ok(()), Ok(())]);
}

#[test]
fn commands_that_store_nothing_are_refused() {
    assert!(check_storage_engine(Engine::open, []).unwrap_err().contains("pass commands that store data"));
}

#[test]
fn slots_that_overlap_are_found() {
    assert_found(Shares(Table::Values), "overlap: slot 1 has data");
    assert_found(Shares(Table::Deadlines), "overlap: slot 1 has data");
    assert_found(Shares(Table::Metadata), "overlap: slot 1 has a row of Raft metadata");
    assert_found(ClearsNeighbour, "in slot 0: the slots overlap: slot 1 has other data");
    assert_found(DecimalPrefix, "in slot 16: the slots overlap: slot 1 ");
    assert_found(SlotAsU32, "in slot 1: the slots overlap: slot 4294967297 ");
    assert_found(SlotAsFloat, "overlap: slot 9223372036854775807 ");
}

#[test]
fn a_wrong_destroy_is_found() {
    assert_found(DestroysNext, "`destroy(0)`: the slots overlap: slot 1 ");
    assert_found(DestroysPrevious, "`destroy(1)`: the slots overlap: slot 0 ");
    assert_found(DestroyKeeps(Table::Metadata), "`destroy(0)`: slot 0 has a row of Raft metadata");
    assert_found(DestroyKeeps(Table::Values), "`destroy(1)`: slot 1 has data");
}

#[test]
fn wrong_lists_and_sizes_are_found() {
    assert_found(ListsOnly(Table::Values), "in slot 0: `slots` misses slot 0");
    assert_found(ListsOnly(Table::Metadata), "without Raft metadata: `slots` misses slot 0");
    assert_found(NoBytes, "`bytes` does not grow");
    assert_found(BytesNeverFall, "`bytes` does not fall");
    assert_found(BytesOfAllSlots, "`bytes(1)` is 3001, but 0");
}

#[test]
fn lost_writes_are_found() {
    assert_found(NoSync, "after `sync`: slot 0 lacks a row");
    assert_found(NeverOverwritesMetadata, "another value than the last one");
    assert_found(NeverDeletesMetadata, "Raft metadata that was deleted");
}

#[test]
fn views_that_change_are_found() {
    assert_found(LiveView, "it changes a view");
    assert_found(WriteEndsOtherViews, "in slot 1: an earlier view of slot 0 has changed");
    assert_found(DestroyEndsViews, "`destroy(0)`: an earlier view of slot 1 has changed");
}

#[test]
fn transactions_that_disturb_each_other_are_found() {
    assert_found(CommitsAllSlots, "during one in slot 2 that commits: slot 16 has other data");
    assert_found(RollsBackAllSlots, "during one in slot 255 that fails: slot 256 has other data");
    assert_found(RefusesSecondWriter, "during one in slot 2 that commits: the database is locked");
}
