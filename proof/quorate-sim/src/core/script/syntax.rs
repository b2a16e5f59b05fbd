//! Checks the syntax of a script before it is played. Otherwise a typo would panic as a violation does, or be ignored.

use std::panic::catch_unwind;

use crate::core::failover::FailoverModes;
use crate::core::{bars, rules};

/// Commands, and their arguments. Those in brackets are optional, and may come in any order.
const FORMS: &[(&str, &str)] = &[
    (
        "add-nodes",
        "N [ids=std|adv] [failover=MODES] [rotation=N] [pre-vote] [no-restore] [no-finish] [allow-reversion] [payload=N] [inflight=N] \
         [snapshot-after=N] [keep=N] [disk-stall=N] [no-elect] [hints] [relaxed]",
    ),
    ("auto-work recover release net heal", ""),
    ("install build take-over supply work fail-read timeout read lease-read snapshot", "NODE"),
    ("kill restart wipe hang resume log image members peers", "NODE"),
    ("write flush send-read propose", "NODE [N]"),
    ("send read-for fetch hold cut reachable unreachable", "LINK"),
    ("deliver drop duplicate delay", "LINK [N]"),
    ("announce", "LINK N"),
    ("expect", "[leader=NODE|none] [candidates=NODES|none] [pre-candidates=NODES|none]"),
    ("apply", "NODE [begin|end]"),
    ("attributes", "NODE [log-only] [priority=N]"),
    ("init", "NODE RULES [reads=RULES] [campaigners=NODES] [no-log=NODES]"),
    ("campaign", "NODE [pre]"),
    ("change", "NODE RULES [learners=IDS] [finish] [reads=RULES] [campaigners=NODES] [no-log=NODES]"),
    ("transfer", "NODE NODE"),
    ("purge", "NODE N"),
    ("crash", "NODE [keep=N] [state]"),
    ("clock", "NODE PPM"),
    ("partition", "NODES"),
    ("stabilize", "[NODES]"),
    ("run", "N [NODES]"),
    ("pass", "N"),
    ("tick", "N|Nus"),
    ("status", "[NODE]"),
];

/// Returns the first line that is no valid command, with the form that it should have.
pub fn check(text: &str) -> Result<(), String> {
    let mut nodes = 0;
    for (number, line) in super::commands(text) {
        let words = Vec::from_iter(line.split_whitespace());
        let (["quiet" | "brief", words @ ..] | words) = words.as_slice();
        check_command(words, &mut nodes).map_err(|why| format!("line {number}, `{line}`: {why}"))?;
    }
    Ok(())
}

fn check_command(words: &[&str], nodes: &mut u64) -> Result<(), String> {
    let drawing = match words {
        [] => return Ok(()),
        [comment, ..] if comment.starts_with('#') => return Ok(()),
        ["quorum", rest @ ..] => catch_unwind(|| bars::draw(rest)),
        ["vote-quorum", rest @ ..] => catch_unwind(|| bars::draw_vote(rest)),
        ["quorums", rest @ ..] => catch_unwind(|| bars::draw_quorums(rest[0], rest[1])),
        [name, arguments @ ..] => return check_form(name, arguments, nodes),
    };
    drawing.map(drop).map_err(|_| "invalid voters; see the examples in the script `quorum.txt`".to_owned())
}

fn check_form(name: &str, arguments: &[&str], nodes: &mut u64) -> Result<(), String> {
    let Some((_, form)) = FORMS.iter().find(|(names, _)| names.split(' ').any(|known| known == name)) else {
        return Err("unknown command; proof/quorate-sim/src/core/script.rs lists them".to_owned());
    };
    if name == "add-nodes" {
        *nodes = nodes.saturating_add(super::number(arguments, 0, 0));
    } else if *nodes == 0 {
        return Err("there are no nodes; begin with `add-nodes 3`".to_owned());
    }
    let (mut optional, required): (Vec<_>, Vec<_>) =
        form.split_whitespace().partition(|pattern| pattern.starts_with('['));
    let mut words = arguments.iter();
    let is_valid = required
        .iter()
        .all(|pattern| words.next().is_some_and(|word| fits(pattern, word, *nodes)))
        && words.all(|word| {
            let at = optional.iter().position(|pattern| fits(pattern.trim_matches(['[', ']']), word, *nodes));
            at.map(|at| optional.remove(at)).is_some()
        });
    let range = if form.contains("NODE") || form.contains("LINK") {
        format!(", with nodes from 1 to {nodes}")
    } else {
        String::new()
    };
    if is_valid { Ok(()) } else { Err(format!("invalid arguments; write `{name} {form}`{range}")) }
}

fn fits(pattern: &str, word: &str, nodes: u64) -> bool {
    if let Some((name, pattern)) = pattern.split_once('=') {
        return super::named(&[word], name).is_some_and(|value| fits(pattern, value, nodes));
    }
    let exists = |id: u64| (1..=nodes).contains(&id);
    let is_node = |text: &str| text.parse().is_ok_and(exists);
    let is_number = |text: &str| text.parse::<u32>().is_ok();
    pattern.split('|').any(|kind| match kind {
        "N" => is_number(word),
        "Nus" => word.strip_suffix("us").is_some_and(is_number),
        "PPM" => word.parse::<i32>().is_ok(),
        "NODE" => is_node(word),
        "NODES" => word.trim_matches(['(', ')']).split(',').all(is_node),
        "IDS" => fits("NODES", word, u64::MAX),
        "LINK" => word.split_once("->").is_some_and(|(from, to)| is_node(from) && is_node(to)),
        "MODES" => catch_unwind(|| FailoverModes::parse(word)).is_ok(),
        "RULES" => catch_unwind(|| quorate_core::Membership::with_rules(rules::parse(word), []))
            .is_ok_and(|membership| membership.voters().into_iter().all(exists)),
        literal => literal == word,
    })
}
