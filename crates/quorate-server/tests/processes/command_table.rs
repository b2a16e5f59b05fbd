//! All commands with files or directories, under all conditions. `proof/quorate-command-table` has the table.

use quorate_command_table::{Kind, Program};

use crate::cluster::PROGRAM;

/// The value does not end with a line break, after which standard output would be flushed anyway.
const SERVER: Program =
    Program { path: PROGRAM, kind: Kind::Server, variables: &[], write: "PUT /v1/kv/key", body: "value" };

#[test]
fn each_command_behaves_under_each_condition() {
    SERVER.check_table();
}

#[test]
fn each_argument_refuses_what_is_no_path() {
    SERVER.check_paths();
}
