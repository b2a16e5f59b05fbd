//! Keeps the table of limits in the manual true and complete.
//!
//! A row has its value in the second column, and names its constant in a comment: `<!-- server/api.rs BATCH_MAX -->`.

use std::collections::BTreeSet;

use super::{Findings, Rule};
use crate::repo::Repo;

const TABLE: &str = "crates/quorate-server/docs/limits.md";

/// Beginnings of the paths of files whose maximum sizes and numbers need a row.
const FACING_USERS: &[&str] = &[
    "server/",
    "service/",
    "node/address.rs",
    "node/input.rs",
    "node/show.rs",
    "node/leader/",
    "node/tls/",
    "node/types/",
];

/// Beginnings of `path NAME` of the maximums among them at which nothing is refused.
const INTERNAL: &[&str] = &[
    "server/cli/leases.rs REVOCATIONS_MAX",
    "server/cli/lock.rs NOTES_MAX",
    "server/cli/load.rs LATENCY_US_MAX",
    "server/client",
    "server/disk",
    "server/http/leases.rs EXAMINED_MAX",
    "server/node.rs DISK_READS_MAX",
    "service/cli/files.rs LINKS_MAX",
    "service/cli/logger.rs",
    "service/cli/traces.rs",
    "service/client",
    "service/config.rs COMMAND_BYTES_MAX",
    "service/http/authorize.rs QUESTIONS_MAX",
    "service/http/listener.rs BUFFER_BYTES_MAX",
    "service/http/listener.rs UNSENT_BYTES_MAX",
    "service/http/reconnect.rs ID_BYTES_MAX",
    "service/http/vouch.rs",
    "service/service/state.rs DISK_QUERIES_MAX",
];

const UNITS: &[(&str, u64)] = &[("bytes", 1), ("KiB", 1 << 10), ("MiB", 1 << 20), ("GiB", 1 << 30), ("s", 1)];

pub(super) const RULES: &[Rule] = &[Rule {
    name: "limit-table",
    why: "users look up limits in `docs/limits.md` of the server; list one that they never meet in `INTERNAL`",
    check: limit_table,
}];

/// A constant in the code.
struct Constant<'a> {
    /// As the table names it.
    name: String,
    path: &'a str,
    line: usize,
    /// What follows its name.
    definition: &'a str,
}

fn limit_table(repo: &Repo, findings: &mut Findings) {
    let Some(table) = repo.texts.get(TABLE) else { return };
    let constants = constants(repo);
    let mut listed = BTreeSet::new();
    let rows =
        table.lines().enumerate().filter(|(_, row)| row.starts_with("| ") && !row.starts_with("| what"));
    for (line, row) in rows {
        let name =
            row.split_once("<!-- ").and_then(|(_, rest)| rest.split(" -->").next()).unwrap_or_default();
        listed.insert(name);
        match constants.iter().find(|constant| constant.name == name) {
            None => findings.add(TABLE, line, format!("there is no constant `{name}`")),
            Some(constant) if constant.value().is_some_and(|value| Some(value) == documented(row)) => {}
            Some(constant) => findings.add(TABLE, line, format!("`{name}` is `{}`", constant.definition)),
        }
    }
    for Constant { name, path, line, definition } in &constants {
        let is_among = |list: &[&str]| list.iter().any(|start| name.starts_with(start));
        let is_limit = name.ends_with("_MAX") && !definition.starts_with("Duration");
        if is_limit && is_among(FACING_USERS) && !is_among(INTERNAL) && !listed.contains(name.as_str()) {
            findings.add(path, *line, format!("`{name}` has no row"));
        }
    }
}

fn constants(repo: &Repo) -> Vec<Constant<'_>> {
    let mut constants = Vec::new();
    for (path, source) in &repo.sources {
        let Some((name, file)) =
            path.strip_prefix("crates/quorate-").and_then(|path| path.split_once("/src/"))
        else {
            continue;
        };
        for (line, text) in source.product_lines() {
            if let Some((constant, definition)) =
                text.split_once("const ").and_then(|(_, rest)| rest.split_once(": "))
            {
                let definition = definition.trim_end().trim_end_matches(';');
                constants.push(Constant {
                    name: format!("{name}/{file} {constant}"),
                    path,
                    line,
                    definition,
                });
            }
        }
    }
    constants
}

impl Constant<'_> {
    /// The value of a product of numbers, or of a duration in seconds.
    fn value(&self) -> Option<u64> {
        let (_, value) = self.definition.split_once(" = ")?;
        let product = value.trim_start_matches("Duration::from_secs(").trim_end_matches(')');
        product
            .split(" * ")
            .try_fold(1_u64, |all, factor| all.checked_mul(factor.replace('_', "").parse().ok()?))
    }
}

fn documented(row: &str) -> Option<u64> {
    let cell = row.split('|').nth(2)?.trim();
    let (number, unit) = cell.split_once(' ').unwrap_or((cell, "bytes"));
    let (_, factor) = UNITS.iter().find(|(name, _)| *name == unit)?;
    number.replace(',', "").parse::<u64>().ok()?.checked_mul(*factor)
}

#[cfg(test)]
mod tests {
    use super::super::tests::findings;
    use super::TABLE;

    #[test]
    fn the_table_agrees_with_the_code() {
        let file = "crates/quorate-server/src/a.rs";
        let code =
            "pub const KEY_MAX: usize = 2_048 * 1024;\nconst IDLE_MAX: Duration = Duration::from_secs(30);\n";
        let row = |value: &str, name: &str| format!("| a | {value} | <!-- server/a.rs {name} --> |\n");
        let found = |table: &str| findings("limit-table", &[(file, code), (TABLE, table)]);
        assert!(found(&(row("2,048 KiB", "KEY_MAX") + &row("30 s", "IDLE_MAX"))).is_empty());
        let wrong = format!("{TABLE}:1: `server/a.rs KEY_MAX` is `usize = 2_048 * 1024`");
        assert_eq!(found(&row("1 MiB", "KEY_MAX")), [wrong]);
        let gone = format!("{TABLE}:1: there is no constant `server/a.rs OLD_MAX`");
        assert_eq!(
            found(&row("2 MiB", "OLD_MAX")),
            [gone, format!("{file}:1: `server/a.rs KEY_MAX` has no row")]
        );
    }
}
