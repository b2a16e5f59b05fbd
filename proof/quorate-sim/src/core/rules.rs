//! Rules for quorums: random ones for schedules, and their text in scripts, such as `(1,2,3)` and `2of(1,2*3,1of(4,5))`.

use std::collections::BTreeSet;

use quorate_core::Rule;
use quorate_core::rule::Thresholds;

use quorate_check::rng::SeededRng;

/// Maximum weight of a voter or a group.
const WEIGHT_MAX: u64 = 3;

/// A random rule for these voters, of which there is at least one.
pub fn draw(rng: &mut SeededRng, voters: BTreeSet<u64>) -> Rule<u64> {
    let count = voters.len() as u64;
    let rule = match rng.below(5) {
        0 => return Rule::Majority(voters),
        // Close to half of the voters: otherwise, a single lost node often stops all elections or all commits.
        1 => Rule::copies((count / 2 + rng.below(2)).max(1) as u32, voters),
        2 => Rule::copies(1 + rng.below(count) as u32, voters),
        3 => return weighted(rng, voters).into(),
        _ => return zones(rng, voters).into(),
    };
    rule.expect("the count is in range")
}

fn weighted(rng: &mut SeededRng, voters: BTreeSet<u64>) -> Thresholds<u64> {
    let voters: Vec<_> = voters.into_iter().map(|id| (id, 1 + rng.below(WEIGHT_MAX) as u32)).collect();
    let total = voters.iter().map(|(_, weight)| u64::from(*weight)).sum();
    Thresholds::new(need(rng, total), voters, []).expect("the need is in range")
}

/// Two or three groups, each with a rule of its own, and perhaps voters beside them.
fn zones(rng: &mut SeededRng, voters: BTreeSet<u64>) -> Thresholds<u64> {
    let mut zones = vec![BTreeSet::new(); 3];
    for id in voters {
        zones[rng.below(3) as usize].insert(id);
    }
    let mut beside = BTreeSet::new();
    if rng.chance(1, 4) {
        beside = zones.pop().expect("there are three");
    }
    zones.retain(|zone| !zone.is_empty());
    let zones: Vec<_> =
        zones.into_iter().map(|zone| (weighted(rng, zone), 1 + rng.below(2) as u32)).collect();
    let total = zones.iter().map(|(_, weight)| u64::from(*weight)).sum::<u64>() + beside.len() as u64;
    let beside = beside.into_iter().map(|id| (id, 1));
    Thresholds::new(need(rng, total), beside, zones).expect("the need is in range")
}

/// Usually about half of the total.
fn need(rng: &mut SeededRng, total: u64) -> u64 {
    if rng.chance(3, 4) { (total / 2 + rng.below(2)).max(1) } else { 1 + rng.below(total) }
}

/// Parses a list of rules.
pub fn parse(text: &str) -> Vec<Rule<u64>> {
    let (mut rest, mut rules) = (text, Vec::new());
    while !rest.is_empty() {
        let (rule, after) = match rest.strip_prefix('(') {
            Some(after) => {
                let (voters, after) = after.split_once(')').expect("a list of voters ends");
                let voters = voters.split(',').map(|id| id.parse().expect("a voter is a number"));
                (Rule::Majority(voters.collect()), after)
            }
            None => {
                let (thresholds, after) = parse_thresholds(rest);
                (thresholds.into(), after)
            }
        };
        rules.push(rule);
        rest = after;
    }
    rules
}

fn parse_thresholds(text: &str) -> (Thresholds<u64>, &str) {
    let (need, mut rest) = text.split_once("of(").expect("a rule is like `2of(1,2,3)`");
    let (mut voters, mut groups) = (Vec::new(), Vec::new());
    loop {
        let end = rest.find(|letter: char| !letter.is_ascii_digit()).expect("a rule ends with `)`");
        if rest[end..].starts_with("of(") {
            let (group, after) = parse_thresholds(rest);
            let (weight, after) = parse_weight(after);
            groups.push((group, weight));
            rest = after;
        } else {
            let (weight, after) = parse_weight(&rest[end..]);
            voters.push((rest[..end].parse().expect("a voter is a number"), weight));
            rest = after;
        }
        match rest.strip_prefix(',') {
            Some(after) => rest = after,
            None => break,
        }
    }
    let need = need.parse().expect("a need is a number");
    let rule = Thresholds::new(need, voters, groups).expect("the rule is valid");
    (rule, rest.strip_prefix(')').expect("a rule ends with `)`"))
}

fn parse_weight(text: &str) -> (u32, &str) {
    let Some(text) = text.strip_prefix('*') else { return (1, text) };
    let end = text.find(|letter: char| !letter.is_ascii_digit()).unwrap_or(text.len());
    (text[..end].parse().expect("a weight is a number"), &text[end..])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_drawn_can_be_written_down() {
        let mut rng = SeededRng(1);
        for round in 0..1000 {
            let rule = draw(&mut rng, (1..=1 + round % 8).collect());
            let text = rule.to_string().replace(' ', "");
            assert_eq!(parse(&text), [rule], "{text}");
        }
    }
}
