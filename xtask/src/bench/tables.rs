//! `cargo xtask bench --only tables`: one application on tables, in memory and on hiqlite. One program runs all three in turns.

use std::process::Command;

use super::Bench;

pub(super) const HELP: &str = "  tables        durable inserts at three processes on tables, in memory and on hiqlite, by number of clients\n";

/// The numbers of clients that `--only` selects.
pub(super) fn selected(only: &str) -> Vec<u64> {
    let is_wanted = |clients: &u64| only == "tables" || only == format!("tables/{clients}");
    [1, 64, 1024].into_iter().filter(is_wanted).collect()
}

/// Runs the comparison and prints its figures.
pub(super) fn run(bench: &Bench, sizes: &[u64]) -> Result<(), String> {
    let (rounds, seconds) = if bench.quick { ("3", "2") } else { ("5", "10") };
    for clients in sizes {
        let mut command = Command::new(bench.program.with_file_name("quorate-bench-tables"));
        command.args([rounds, seconds, &clients.to_string()]);
        crate::print(&format!("\n{}", bench.output(command)?.0))?;
    }
    Ok(())
}
