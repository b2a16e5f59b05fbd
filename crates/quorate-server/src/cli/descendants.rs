//! Finds the process groups that a program has created, as `timeout` and shells with job control do. Only Linux lists them.

use std::collections::BTreeSet;
use std::fs;

/// A running process.
#[derive(Debug, Clone, Copy)]
struct ProcessInfo {
    id: i32,
    parent: i32,
    group: i32,
    session: i32,
}

/// Returns the groups of all descendants of `parent`, and of the members of `groups`. Leaves out the `excluded` groups, and daemons,
/// which have started a session of their own.
pub(super) fn groups_below(parent: i32, groups: &BTreeSet<i32>, excluded: &BTreeSet<i32>) -> BTreeSet<i32> {
    let Some(own) = read("self") else { return groups.clone() };
    let names = fs::read_dir("/proc").into_iter().flatten().flatten();
    let ids = names.filter_map(|entry| entry.file_name().into_string().ok());
    let mut others: Vec<_> = ids
        .filter(|id| id.bytes().all(|byte| byte.is_ascii_digit()))
        .filter_map(|id| read(&id))
        .filter(|process| process.session == own.session && !excluded.contains(&process.group))
        .collect();
    let (mut found, mut groups) = (BTreeSet::from([parent]), groups.clone());
    while let Some(at) =
        others.iter().position(|process| found.contains(&process.parent) || groups.contains(&process.group))
    {
        let process = others.swap_remove(at);
        found.insert(process.id);
        groups.insert(process.group);
    }
    groups
}

fn read(id: &str) -> Option<ProcessInfo> {
    let bytes = fs::read(format!("/proc/{id}/stat")).ok()?;
    let text = String::from_utf8_lossy(&bytes);
    // The name of the program follows the id in parentheses, and may contain any character. The state comes next.
    let (id, rest) = (text.split_once(' ')?.0, text.rsplit_once(')')?.1);
    let mut numbers = [id].into_iter().chain(rest.split_whitespace().skip(1)).map(|field| field.parse().ok());
    let mut next = || numbers.next().flatten();
    Some(ProcessInfo { id: next()?, parent: next()?, group: next()?, session: next()? })
}
