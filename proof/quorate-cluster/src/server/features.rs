//! Counts the pairs of features that have met in one sequence.

use quorate_check::Tally;

use crate::acts::Verb;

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
    ("closed connections", &[Verb::Reset, Verb::Refuse, Verb::RestartProxy, Verb::RestartProxies]),
    ("one-way links", &[Verb::Block, Verb::Deafen, Verb::Mute]),
    ("half-broken links", &[Verb::DropLarge, Verb::DropLargeAll, Verb::NoDial, Verb::NoAccept]),
    ("names", &[Verb::Names]),
    ("slow disks and links", &[Verb::Slow, Verb::Lag, Verb::Bandwidth]),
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
    names.iter().enumerate().flat_map(later).collect()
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::acts::Workload;

    #[test]
    fn acts_of_one_feature_are_no_pair() {
        let acts = Workload::Server.parse("on-disk 1, form 1, fill 1, cramp 1, write 1").unwrap();
        assert_eq!(pairs(|verb| acts.has(&[verb])), ["states on disk + full disks"]);
    }
}
