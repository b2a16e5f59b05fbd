//! Which features a sequence has: to count those that have met, and to choose the seeds that may find a seeded bug.

use quorate_check::Tally;

use super::MACHINES;
use crate::acts::{Act, Acts, Verb};

/// A lease of up to so many seconds is short.
const SECONDS_FEW: u8 = 5;

/// Maximum number of pairs that are named because they did not meet.
const NAMED_MAX: usize = 12;

/// The features that should meet each other, with the acts that use them.
const FEATURES: &[(&str, &[Verb])] = &[
    ("states on disk", &[Verb::OnDisk]),
    ("log-only members", &[Verb::LogOnly]),
    ("--machine", &[Verb::ByMachine]),
    ("zones", &[Verb::Zones]),
    ("quorum rules", &[Verb::Rule]),
    ("priorities", &[Verb::Prefer]),
    ("certificates", &[Verb::Tls]),
    ("learners", &[Verb::Learn]),
    ("full disks", &[Verb::Fill, Verb::Cramp]),
    ("hanging disks", &[Verb::Hang]),
    ("damaged states", &[Verb::Rot, Verb::EmptyState, Verb::LoseState]),
    ("power failures", &[Verb::PowerFail, Verb::PowerFailAll, Verb::PowerFailAt]),
    ("cut links", &[Verb::Cut, Verb::Bridge, Verb::Isolate, Verb::Chain]),
    ("one-way links", &[Verb::Block, Verb::Deafen, Verb::Mute]),
    ("slow disks and links", &[Verb::Slow, Verb::Lag]),
    ("no file descriptors", &[Verb::NoFiles]),
    ("concurrent clients", &[Verb::Clients]),
    ("watches", &[Verb::Watch]),
    ("conditional writes", &[Verb::WriteIf]),
    ("transactions", &[Verb::Transact]),
    ("deletions by prefix", &[Verb::DeletePrefix]),
    ("leases", &[Verb::Lock]),
    ("wrong wall clocks", &[Verb::ClockAhead, Verb::ClockBack]),
    ("lost folders", &[Verb::LoseLog, Verb::EmptyLog, Verb::LoseSnapshots, Verb::LoseDisk, Verb::Older]),
    ("new members", &[Verb::Join, Verb::JoinCut, Verb::Add, Verb::Replace]),
    ("new clusters", &[Verb::Restore, Verb::Recover, Verb::RecoverCut]),
];

/// The names of all pairs of features that have one of these acts.
pub(super) fn pairs(has: impl Fn(Verb) -> bool) -> Vec<String> {
    let names =
        Vec::from_iter(FEATURES.iter().filter(|(_, verbs)| verbs.iter().copied().any(&has)).map(|it| it.0));
    let later = |(at, one)| names.iter().skip(at + 1).map(move |other| format!("{one} + {other}"));
    // Concurrent clients end before a new cluster begins.
    names
        .iter()
        .enumerate()
        .flat_map(later)
        .filter(|pair| pair != "concurrent clients + new clusters")
        .collect()
}

/// Says how many pairs of features have had an effect in one sequence.
pub(crate) fn pairs_met(tally: &Tally) -> String {
    let (met, missing): (Vec<_>, Vec<_>) =
        pairs(|_| true).into_iter().partition(|pair| tally.count(pair) > 0);
    let named = missing.iter().filter(|_| missing.len() <= NAMED_MAX).map(|pair| format!("; not {pair}"));
    format!(
        "{:>12}  of {} pairs of features met{}\n",
        met.len(),
        met.len() + missing.len(),
        String::from_iter(named)
    )
}

/// Whether a sequence has the acts of a case in their order, among others. Machines but the first may have other numbers.
pub(crate) fn resembles(drawn: &Acts, case: &Acts) -> bool {
    // Each sequence writes and checks at its end.
    let wanted = case.0.iter().copied().filter(|act| !matches!(act.verb, Verb::Write | Verb::Check));
    // A large state takes most of the time of its sequence.
    drawn.has(&[Verb::Load]) == case.has(&[Verb::Load])
        && contains(&drawn.0, &Vec::from_iter(wanted), [0, 1, 0, 0, 0, 0, 0])
}

/// Whether `acts` have all of `wanted` in this order, maybe on other machines. `machines` maps wanted machines to actual ones.
fn contains(acts: &[Act], wanted: &[Act], machines: [u8; MACHINES as usize + 1]) -> bool {
    let Some((first, rest)) = wanted.split_first() else { return true };
    (1..).zip(acts).filter(|(_, act)| act.verb == first.verb).any(|(end, act)| {
        let mut machines = machines;
        let fits =
            (0..).zip(first.machines().into_iter().zip(act.machines())).all(|(place, (wanted, found))| {
                // Only the order of magnitude of a time matters.
                if matches!((act.verb, place), (Verb::Sleep, 0) | (Verb::Lock, 1)) {
                    return (wanted > SECONDS_FEW) == (found > SECONDS_FEW);
                }
                let is_number = matches!(
                    (act.verb, place),
                    (Verb::Form | Verb::Rule, _) | (Verb::Load | Verb::PowerFailAt, 1)
                );
                let is_free = !machines.contains(&found);
                match machines.get_mut(usize::from(wanted)).filter(|_| !is_number && wanted > 0) {
                    Some(machine) if *machine == 0 && is_free => std::mem::replace(machine, found) == 0,
                    Some(machine) => *machine == found,
                    None => wanted == found,
                }
            });
        fits && contains(acts.get(end..).unwrap_or_default(), rest, machines)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::acts::Workload;

    fn parse(text: &str) -> Result<Acts, String> {
        Workload::Server.parse(text)
    }

    #[test]
    fn a_sequence_resembles_a_shorter_one_on_other_machines() {
        let acts = parse("zones, form 3, stop 2, learn 5, write 1, stop 5").unwrap();
        let is_like = |text: &str| resembles(&acts, &parse(text).unwrap());
        assert!(is_like("form 3, learn 4, stop 4, check") && is_like("form 3, stop 3, stop 2"));
        for other in ["form 5", "form 3, stop 1", "form 3, stop 4, learn 4", "form 3, learn 4, stop 2"] {
            assert!(!is_like(other), "{other}");
        }
    }

    #[test]
    fn acts_of_one_feature_are_no_pair() {
        let acts = parse("on-disk 1, form 1, fill 1, cramp 1, write 1").unwrap();
        assert_eq!(pairs(|verb| acts.has(&[verb])), ["states on disk + full disks"]);
    }
}
