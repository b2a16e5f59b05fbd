//! Keeps the table of limits in the manual true and complete.
//!
//! A row has its value in the second column, and names its constant in a comment: `<!-- server/api.rs BATCH_MAX -->`.

use std::collections::BTreeMap;

use syn::visit::Visit;
use syn::{BinOp, Expr, Lit};

use super::{Findings, Rule};
use crate::repo::Repo;
use crate::source::line;

const TABLE: &str = "docs/reference/limits.md";

/// Beginnings of the paths of files whose maximum sizes and numbers need a row.
const FACING_USERS: &[&str] =
    &["server/", "service/", "node/address.rs", "node/input.rs", "node/show.rs", "node/tls/", "node/api/"];

/// Beginnings of `path NAME` of the maximums among them at which nothing is refused.
const INTERNAL: &[&str] = &[
    "server/cli/leases.rs REVOCATIONS_MAX",
    "server/cli/lock.rs NOTES_MAX",
    "server/cli/load.rs LATENCY_US_MAX",
    "server/client",
    "server/disk",
    "server/http/leases.rs EXAMINED_MAX",
    "server/node.rs DISK_READS_MAX",
    "service/cli/logger.rs",
    "service/cli/traces.rs",
    "service/client",
    "service/config.rs COMMAND_BYTES_MAX",
    "service/http/authorize.rs QUESTIONS_MAX",
    "service/http/listener.rs BUFFER_BYTES_MAX",
    "service/http/reconnect.rs ID_BYTES_MAX",
    "service/http/delegated_auth.rs",
    "service/service/reads.rs DISK_QUERIES_MAX",
];

const UNITS: &[(&str, u64)] = &[("bytes", 1), ("KiB", 1 << 10), ("MiB", 1 << 20), ("GiB", 1 << 30), ("s", 1)];

pub(super) const RULES: &[Rule] = &[Rule {
    name: "limit-table",
    why: "users look up limits in `docs/reference/limits.md`; list one that they never meet in `INTERNAL`",
    check: limit_table,
}];

fn limit_table(repo: &Repo, findings: &mut Findings) {
    let Some(table) = repo.texts.get(TABLE) else { return };
    let mut rows = Vec::new();
    for (line, row) in (1..).zip(table.lines()) {
        if row.starts_with("| ") && !row.starts_with("| what") {
            let name = row.split_once("<!-- ").and_then(|(_, rest)| rest.split(" -->").next());
            rows.push((line, name.unwrap_or_default(), documented(row)));
        }
    }
    let mut values = BTreeMap::new();
    for (path, source) in &repo.sources {
        let Some(file) = path.strip_prefix("crates/quorate-").map(|rest| rest.replace("/src/", "/")) else {
            continue;
        };
        let mut constants = Constants(Vec::new());
        constants.visit_file(&source.syntax);
        for (identifier, kind, value) in
            constants.0.into_iter().filter(|(name, ..)| !source.is_test(line(name)))
        {
            let name = format!("{file} {identifier}");
            let is_among = |list: &[&str]| list.iter().any(|start| name.starts_with(start));
            let is_duration = matches!(kind, syn::Type::Path(kind) if kind.path.is_ident("Duration"));
            let needs_row =
                name.ends_with("_MAX") && !is_duration && is_among(FACING_USERS) && !is_among(INTERNAL);
            if needs_row && !rows.iter().any(|(_, listed, _)| *listed == name) {
                findings.add(path, line(identifier), format!("`{name}` has no row"));
            }
            values.entry(name).or_insert(evaluate(value));
        }
    }
    for (line, name, documented) in rows {
        match values.get(name) {
            Some(Some(value)) if Some(*value) == documented => {}
            Some(Some(value)) => findings.add(TABLE, line, format!("`{name}` is {value}")),
            Some(None) => findings.add(TABLE, line, format!("`{name}` is not a product of numbers")),
            None => findings.add(TABLE, line, format!("there is no constant `{name}`")),
        }
    }
}

/// The name, type and value of each constant of a file.
struct Constants<'a>(Vec<(&'a syn::Ident, &'a syn::Type, &'a Expr)>);

impl<'a> Visit<'a> for Constants<'a> {
    fn visit_item_const(&mut self, item: &'a syn::ItemConst) {
        self.0.push((&item.ident, &item.ty, &item.expr));
    }

    fn visit_impl_item_const(&mut self, item: &'a syn::ImplItemConst) {
        self.0.push((&item.ident, &item.ty, &item.expr));
    }
}

/// The value of a product of numbers, or of a duration in seconds.
fn evaluate(expression: &Expr) -> Option<u64> {
    match expression {
        Expr::Lit(syn::ExprLit { lit: Lit::Int(number), .. }) => number.base10_parse().ok(),
        Expr::Binary(syn::ExprBinary { left, op: BinOp::Mul(_), right, .. }) => {
            evaluate(left)?.checked_mul(evaluate(right)?)
        }
        Expr::Call(call) => match &*call.func {
            Expr::Path(function) if function.path.segments.last()?.ident == "from_secs" => {
                evaluate(call.args.first()?)
            }
            _ => None,
        },
        _ => None,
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
        let wrong = format!("{TABLE}:1: `server/a.rs KEY_MAX` is 2097152");
        assert_eq!(found(&row("1 MiB", "KEY_MAX")), [wrong]);
        let gone = format!("{TABLE}:1: there is no constant `server/a.rs OLD_MAX`");
        assert_eq!(
            found(&row("2 MiB", "OLD_MAX")),
            [format!("{file}:1: `server/a.rs KEY_MAX` has no row"), gone]
        );
    }
}
