//! What sequences have reached. A search that never gets to a situation says nothing about it.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde::{Deserialize, Serialize};

use crate::acts::{FEATURES, VERBS, Verb};

/// Counts of one sequence, or of many.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Reach {
    /// Acts that had an effect.
    acts: BTreeMap<Verb, u64>,
    events: BTreeMap<String, u64>,
    /// Sequences in which two features had an effect.
    #[serde(skip)]
    pairs: BTreeMap<(&'static str, &'static str), u64>,
}

impl Reach {
    pub(crate) fn act(&mut self, verb: Verb) {
        *self.acts.entry(verb).or_default() += 1;
    }

    pub(crate) fn add(&mut self, event: &str, count: u64) {
        if count > 0 {
            *self.events.entry(event.to_owned()).or_default() += count;
        }
    }

    /// Adds the counts of one sequence.
    pub(crate) fn include(&mut self, sequence: &Self) {
        sequence.acts.iter().for_each(|(verb, count)| *self.acts.entry(*verb).or_default() += count);
        sequence.events.iter().for_each(|(event, count)| self.add(event, *count));
        for pair in pairs(|verb| sequence.acts.contains_key(&verb)) {
            *self.pairs.entry(pair).or_default() += 1;
        }
    }
}

/// All pairs of features that have one of these acts.
pub(crate) fn pairs(has: impl Fn(Verb) -> bool) -> BTreeSet<(&'static str, &'static str)> {
    let features = FEATURES.iter().filter(|(_, verbs)| verbs.iter().copied().any(&has));
    let names: Vec<&str> = features.map(|(name, _)| *name).collect();
    let later = |(at, one): (usize, &&'static str)| {
        let one = *one;
        names.iter().skip(at + 1).map(move |other| (one, *other))
    };
    names.iter().enumerate().flat_map(later).collect()
}

/// Maximum number of pairs that are named because they did not meet.
const NAMED_MAX: usize = 12;

impl fmt::Display for Reach {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let count = |verb| self.acts.get(verb).copied().unwrap_or(0);
        let acts: Vec<String> =
            VERBS.iter().map(|(verb, name, _)| format!("{name} {}", count(verb))).collect();
        writeln!(f, "acts with an effect:")?;
        acts.chunks(8).try_for_each(|line| writeln!(f, "  {}", line.join(", ")))?;
        self.events.iter().try_for_each(|(event, count)| writeln!(f, "{count:>8}  {event}"))?;
        let all = pairs(|_| true);
        let least = self.pairs.values().min().copied().unwrap_or(0);
        writeln!(
            f,
            "{:>8}  of {} pairs of features met, each in {least} or more sequences",
            self.pairs.len(),
            all.len()
        )?;
        let mut missing = all.iter().filter(|pair| !self.pairs.contains_key(pair));
        if all.len() - self.pairs.len() <= NAMED_MAX {
            missing.try_for_each(|(one, other)| writeln!(f, "          not {one} and {other}"))?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn features_meet_only_within_a_sequence() {
        let mut all = Reach::default();
        for verbs in [&[Verb::OnDisk, Verb::Fill, Verb::Cramp, Verb::Write][..], &[Verb::Hang]] {
            let mut sequence = Reach::default();
            verbs.iter().for_each(|verb| sequence.act(*verb));
            sequence.add("repairs", 2);
            all.include(&sequence);
        }
        assert_eq!(all.pairs, BTreeMap::from([(("states on disk", "full disks"), 1)]));
        let text = all.to_string();
        assert!(text.contains("hang 1") && text.contains("4  repairs") && text.contains(" 1  of "), "{text}");
    }
}
