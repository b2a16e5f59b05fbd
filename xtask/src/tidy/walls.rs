//! Limits the dependencies between the folders of a crate, so that a reader can follow them from the bottom up.

use super::{Findings, Rule};
use crate::repo::Repo;

/// The order of the folders of a crate, or of one of its folders.
struct House {
    src: &'static str,
    /// From the bottom up. Each floor lists its folders, and the names that the crate's root exports from them.
    floors: &'static [&'static [&'static str]],
}

const HOUSES: &[House] = &[
    House { src: "crates/quorate/src/", floors: &[&["types"], &["engine"], &["raft", "Raft"]] },
    House {
        src: "crates/quorate-node/src/",
        floors: &[
            &["tls", "types", "site"],
            &["state"],
            &["disk"],
            &["offline"],
            &["group"],
            &["observe"],
            &["start", "engine", "subscription", "node", "Node"],
            &["fleet"],
            &["testing"],
        ],
    },
    House {
        src: "crates/quorate-node/src/group/",
        floors: &[
            &["replica", "messages", "wire", "roster", "placements"],
            &["leadership", "strangers", "space", "clocks", "calendars", "history"],
            &["fitness", "reads", "held", "questions", "time"],
            &["hand_over", "proposals", "backups"],
            &["members", "damage", "timers"],
            &["joining", "repair"],
            &["serve"],
            &["answers", "Group"],
        ],
    },
];

pub(super) const RULES: &[Rule] =
    &[Rule { name: "walls", why: "a folder must not depend on those above it", check: walls }];

fn walls(repo: &Repo, findings: &mut Findings) {
    let pairs = repo.sources.iter().flat_map(|file| HOUSES.iter().map(move |house| (file, house)));
    for ((path, source), house) in pairs {
        let Some(rest) = path.strip_prefix(house.src) else { continue };
        let module = house.src.split_once("/src/").map_or("", |(_, folder)| folder).replace('/', "::");
        let part = rest.split(['/', '.']).next().unwrap_or_default();
        let Some(floor) = house.floors.iter().position(|floor| floor.contains(&part)) else { continue };
        let above: Vec<String> = house
            .floors
            .iter()
            .skip(floor + 1)
            .copied()
            .flatten()
            .map(|part| format!("crate::{module}{part}"))
            .collect();
        for named in source.paths.iter().filter(|named| !source.is_test(named.line)) {
            if above.iter().any(|name| named.is_below(name)) {
                let message = format!("`{part}` must not use `{}`", named.parts.join("::"));
                findings.add(path, named.line, message);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::findings;

    fn found(path: &str, text: &str) -> usize {
        findings("walls", &[(path, text)]).len()
    }

    #[test]
    fn a_folder_names_nothing_above_it() {
        for (path, text) in [
            ("crates/quorate/src/types/entry.rs", "use crate::engine::host::Host;"),
            ("crates/quorate/src/types/entry.rs", "use crate::{engine, errors::Fatal};"),
            ("crates/quorate/src/types.rs", "fn f(raft: &crate::Raft) {}"),
            ("crates/quorate/src/engine/host.rs", "use crate::raft::leader::Leader;"),
            ("crates/quorate-node/src/disk/identity.rs", "use crate::offline::create::create_cluster;"),
            ("crates/quorate-node/src/site/life.rs", "use crate::state::apply::Raft;"),
            ("crates/quorate-node/src/group/reads.rs", "use crate::group::Group;"),
            ("crates/quorate-node/src/group/leadership/ask.rs", "use crate::group::reads::Reads;"),
        ] {
            assert_eq!(found(path, text), 1, "{path}: {text}");
        }
        for (path, text) in [
            ("crates/quorate/src/raft/read.rs", "use crate::engine::host::Host;"),
            ("crates/quorate/src/engine/host.rs", "use crate::types::entry::Entry;"),
            ("crates/quorate/src/engine/host.rs", "#[cfg(test)]\nmod tests {\n    use crate::Raft;\n}\n"),
            ("crates/quorate/src/types_of_old.rs", "use crate::raft::Raft;"),
            ("crates/quorate-node/src/group/members/leader.rs", "use crate::group::reads::Reads;"),
            ("crates/quorate-node/src/lib.rs", "pub use node::Node;"),
        ] {
            assert_eq!(found(path, text), 0, "{path}: {text}");
        }
    }
}
