//! The commands, and the conditions that apply to each.

use crate::Kind::{self, Fleet, Server, Tables};
use crate::conditions::{
    BACKUP_INPUT, CHANGES_DIRECTORY, COPIED_INPUT, CREATED_ONCE, Condition, FILLS_DIRECTORY, INPUT, MISSING,
    NAMED_OUTPUT, NEW_FILE, ONLY_READS, OUT, OWN_INPUT, OWNED_DIRECTORY, PRINTS, REPEATED, REPLACES,
    SAME_OUTPUT, STREAMED_OUTPUT,
};

/// A command.
pub(crate) struct Row {
    pub(crate) kinds: &'static [Kind],
    /// Its arguments. A condition puts a path in place of `{}`.
    pub(crate) line: &'static str,
    /// The file or the directory that the conditions concern. It is the path for `{}`, unless a condition gives another one.
    pub(crate) path: &'static str,
    pub(crate) conditions: &'static [&'static [Condition]],
}

const ALL: &[Kind] = &[Server, Tables, Fleet];
const ONE_GROUP: &[Kind] = &[Server, Tables];
const APPLICATIONS: &[Kind] = &[Tables, Fleet];

const OUTPUT: &[&[Condition]] = &[NEW_FILE, NAMED_OUTPUT, REPLACES, STREAMED_OUTPUT, REPEATED];
const BACKUP: &[&[Condition]] = &[INPUT, MISSING, COPIED_INPUT, BACKUP_INPUT, REPEATED];

/// Each cell runs in a folder of its own. The files of the setting are in `..`, and a cell gets a copy of `stopped` and `tls` if it names them.
pub(crate) const TABLE: &[Row] = &[
    row(ALL, "backup --to {}", OUT, OUTPUT),
    row(ALL, "dump --to {}", OUT, OUTPUT),
    row(ALL, "dump --from ../backup --to {}", "../backup", &[OWN_INPUT]),
    row(ALL, "token create --role read --to {}", OUT, OUTPUT),
    row(ALL, "tls init --dir new", "new/ca.key", &[NEW_FILE, CREATED_ONCE, REPEATED]),
    row(ALL, "tls issue 1 --dir tls", "tls/node-1.key", &[NEW_FILE, REPLACES, REPEATED]),
    row(ALL, "tls revoke ../tls/node-2.pem --dir tls", "tls/crl.pem", &[NEW_FILE, REPLACES, REPEATED]),
    row(&[Fleet], "group recover --to {}", OUT, &[NEW_FILE, NAMED_OUTPUT, CREATED_ONCE]),
    // Input.
    row(ALL, "dump --from {}", "../backup", BACKUP),
    row(ALL, "dump --from {}", "../backup", &[SAME_OUTPUT]),
    row(
        ONE_GROUP,
        "restore --from {} --data data",
        "../backup",
        &[INPUT, MISSING, COPIED_INPUT, BACKUP_INPUT],
    ),
    row(ONE_GROUP, "replay --data stopped --from-backup {}", "../backup", BACKUP),
    row(&[Fleet], "group restore --from {}", "../backup", BACKUP),
    row(&[Fleet], "group import --from {}", "../backup", &[MISSING]),
    row(&[Server], "load {}", "../dump", &[INPUT, SAME_OUTPUT, MISSING, COPIED_INPUT, REPEATED]),
    row(&[Server], "transaction {}", "../transaction", &[INPUT, MISSING, REPEATED]),
    row(ALL, "status --token-file {}", "../token", &[INPUT, MISSING]),
    row(ALL, "tls revoke {} --dir tls", "../tls/node-2.pem", &[INPUT, MISSING]),
    row(ALL, "serve --config {} --exit-with-stdin", "../config", &[INPUT, MISSING]),
    // Data directories.
    row(
        ONE_GROUP,
        "restore --from ../backup --data {}",
        "data",
        &[FILLS_DIRECTORY, CHANGES_DIRECTORY, OWNED_DIRECTORY, REPEATED],
    ),
    row(ALL, "inspect {}", "stopped", &[ONLY_READS, MISSING, REPEATED, PRINTS]),
    row(ALL, "recover --data {}", "stopped", &[CHANGES_DIRECTORY, OWNED_DIRECTORY, MISSING, REPEATED]),
    row(ONE_GROUP, "replay --data {}", "stopped", &[CHANGES_DIRECTORY, OWNED_DIRECTORY, MISSING, REPEATED]),
    // Groups on disk refuse each replay, before they open anything.
    row(&[Fleet], "replay --data {}", "stopped", &[]),
    row(
        ALL,
        "serve --id 1 --data {} --listen 127.0.0.1:0 --peer-listen 127.0.0.1:0",
        "stopped",
        &[OWNED_DIRECTORY],
    ),
    // Standard output.
    row(&[Server], "get key", "", &[PRINTS]),
    row(&[Server], "get key --json", "", &[PRINTS]),
    row(&[Server], "range", "", &[PRINTS]),
    row(APPLICATIONS, "tables", "", &[PRINTS]),
    row(&[Tables], "rows products", "", &[PRINTS]),
    row(&[Fleet], "group list", "", &[PRINTS]),
    row(ALL, "dump", "", &[PRINTS]),
    row(ALL, "status", "", &[PRINTS]),
    row(ALL, "token create --role read", "", &[PRINTS]),
    row(ALL, "completions bash", "", &[PRINTS]),
    row(ALL, "--help", "", &[PRINTS]),
];

/// Commands of which only the paths are checked. `demo` runs a cluster for many seconds, and `migrate` needs the data of openraft.
pub(crate) const ELSEWHERE: [&str; 2] = ["demo", "migrate"];

const fn row(
    kinds: &'static [Kind],
    line: &'static str,
    path: &'static str,
    conditions: &'static [&'static [Condition]],
) -> Row {
    Row { kinds, line, path, conditions }
}
