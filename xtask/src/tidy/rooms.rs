//! Keeps each subject of a node's group in one room: a file below `group/`, with the folder of the same name.

use std::collections::BTreeSet;

use super::{Findings, Rule};
use crate::repo::Repo;

const NODE: &str = "crates/quorate-node/src/";
const GROUP: &str = "crates/quorate-node/src/group";

/// What a group gets only from its site.
const OF_THE_MACHINE: &[&str] = &[
    "std::fs",
    "std::net",
    "std::thread",
    "std::time::SystemTime",
    "std::time::Instant",
    "tokio::net",
    "rand",
    "rustix",
];

/// Other code that runs on a site.
const ON_A_SITE: &[&str] = &["disk/", "offline/", "tls/", "start.rs", "node.rs"];
/// Checks the engine of an application, which has real files.
const ON_THIS_MACHINE: &str = "disk/check.rs";

/// The rooms that know how questions look on the wire.
const WIRE_ROOMS: &[&str] = &["messages", "answers"];

pub(super) const RULES: &[Rule] = &[
    Rule {
        name: "rooms-closed",
        why: "only its room knows the fields of a type, and adds methods to it",
        check: closed,
    },
    Rule {
        name: "rooms-no-machine",
        why: "a simulated site must be able to replace the machine",
        check: no_machine,
    },
    Rule {
        name: "rooms-no-wire",
        why: "other rooms use the functions of `Peers`, and plain results",
        check: no_wire,
    },
];

/// The room of a file; empty for `group.rs`.
fn room(path: &str) -> Option<&str> {
    path.strip_prefix(GROUP)?.split('.').next().map(|rest| rest.split('/').nth(1).unwrap_or_default())
}

/// The name after a keyword, in a line that is not indented.
fn name_after<'a>(line: &'a str, keyword: &str) -> Option<&'a str> {
    let mut words = line.split(|c: char| !c.is_alphanumeric() && c != '_').filter(|word| !word.is_empty());
    words.find(|word| *word == keyword && !line.starts_with(' ')).and_then(|_| words.next())
}

/// A struct without methods of its own is plain data, and may have open fields.
fn closed(repo: &Repo, findings: &mut Findings) {
    let files = || repo.sources.iter().filter(|(path, _)| path.starts_with(NODE));
    let mut defined = BTreeSet::new();
    for (path, source) in files() {
        let names = source
            .product_lines()
            .filter_map(|(_, line)| name_after(line, "struct").or(name_after(line, "enum")));
        defined.extend(names.map(|name| (name, room(path))));
    }
    for (path, source) in files() {
        let mut has_constructor = false;
        // From the end, because the methods of a type follow its fields.
        for (number, line) in source.product_lines().collect::<Vec<_>>().into_iter().rev() {
            let name =
                name_after(line, "impl").filter(|_| line.starts_with("impl ") && !line.contains(" for "));
            if let Some(name) = name.filter(|name| !defined.contains(&(name, room(path)))) {
                findings.add(path, number, format!("`impl {name}` is outside of its room"));
            }
            has_constructor =
                line.contains("fn new(") || has_constructor && name_after(line, "struct").is_none();
            let is_open_field = line.starts_with("    pub") && line.ends_with(',') && !line.contains(" fn ");
            if is_open_field && has_constructor && room(path).is_some() {
                findings.add(path, number, "a field of a room is open".to_owned());
            }
        }
    }
}

fn no_machine(repo: &Repo, findings: &mut Findings) {
    let is_on_a_site =
        |file: &str| ON_A_SITE.iter().any(|start| file.starts_with(start)) && file != ON_THIS_MACHINE;
    forbid(repo, findings, OF_THE_MACHINE, |path| {
        room(path).is_some() || path.strip_prefix(NODE).is_some_and(is_on_a_site)
    });
}

fn no_wire(repo: &Repo, findings: &mut Findings) {
    forbid(repo, findings, &["crate::group::wire"], |path| {
        room(path).is_some_and(|room| !WIRE_ROOMS.contains(&room))
    });
}

/// Finds these names in some files.
fn forbid(repo: &Repo, findings: &mut Findings, names: &[&str], is_checked: impl Fn(&str) -> bool) {
    for (path, source) in repo.sources.iter().filter(|(path, _)| is_checked(path)) {
        let named = source.paths.iter().filter(|named| !source.is_test(named.line));
        for named in named.filter(|named| names.iter().any(|name| named.is_below(name))) {
            findings.add(path, named.line, format!("`{}` is not allowed here", named.parts.join("::")));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::findings;
    use super::*;

    /// The number of violations in a file of the node, beside the room of reads.
    fn found(rule: &str, path: &str, text: &str) -> usize {
        let reads = (format!("{GROUP}/reads.rs"), "pub(crate) struct Reads {\n    meter: Meter,\n}\n");
        findings(rule, &[(&reads.0, reads.1), (&format!("{NODE}{path}"), text)]).len()
    }

    #[test]
    fn methods_and_fields_stay_in_their_room() {
        let closed = |path, text| found("rooms-closed", path, text);
        assert_eq!(closed("group/reads/rounds.rs", "impl Reads {\n}\n"), 0);
        assert_eq!(closed("group/members.rs", "impl Reads {\n}\n"), 1);
        assert_eq!(closed("observe/ready.rs", "impl Reads {\n}\n"), 1);
        assert_eq!(closed("group/members.rs", "impl Display for Reads {\n}\n"), 0);
        let open = "struct Changes {\n    pub(crate) turn: Turn,\n}\n";
        assert_eq!(closed("group/members.rs", open), 0);
        assert_eq!(closed("group/members.rs", &format!("{open}impl Changes {{\n    fn new() {{}}\n}}\n")), 1);
    }

    #[test]
    fn a_room_names_neither_machine_nor_wire() {
        assert_eq!(found("rooms-no-machine", "group/space.rs", "use std::fs::File;"), 1);
        assert_eq!(found("rooms-no-machine", "group.rs", "fn f() { rand::random() }"), 1);
        assert_eq!(found("rooms-no-machine", "disk/vote.rs", "use std::fs::File;"), 1);
        assert_eq!(found("rooms-no-machine", "site/files.rs", "use std::fs::File;"), 0);
        let wire = "use crate::group::wire::Request;";
        assert_eq!(found("rooms-no-wire", "group/members/leader.rs", wire), 1);
        assert_eq!(found("rooms-no-wire", "group/answers.rs", wire), 0);
    }
}
