//! Draws a sequence from a seed. A sketch of the machines keeps acts away that would do nothing.

use quorate_check::rng::SeededRng;

use crate::acts::{Act, Acts, Verb, Workload};
use crate::divergence::{self, application::VERSIONED};
use crate::faults;
use crate::server::elections::STABLE_AFTER;
use crate::server::play::{ENDS_CLIENTS, HANDOVERS, SUDDEN};
use crate::server::{MACHINES, USUAL_MACHINES};

/// Acts, and how often each is drawn.
type Weights = &'static [(Verb, u64)];

/// The common acts of a sequence in which nodes are often down.
const STORMY: Weights = &[
    (Verb::Start, 8),
    (Verb::StartAll, 1),
    (Verb::Stop, 4),
    (Verb::StopAll, 2),
    (Verb::Kill, 2),
    (Verb::KillAll, 2),
    (Verb::Only, 6),
    (Verb::Write, 6),
];

/// The same if a majority runs most of the time, so that more is promised.
const CALM: Weights =
    &[(Verb::Start, 4), (Verb::Stop, 3), (Verb::Write, 3), (Verb::Transfer, 1), (Verb::Without, 1)];

/// Acts of which each sequence has a few kinds. So it does more with them than if all were mixed.
const SOMETIMES: &[Weights] = &[
    &[(Verb::LoseLog, 5), (Verb::Return, 1)],
    &[(Verb::EmptyLog, 4), (Verb::LoseSnapshots, 2), (Verb::Snapshot, 2), (Verb::Return, 1)],
    &[(Verb::LoseDisk, 4), (Verb::Return, 2), (Verb::Init, 2)],
    &[(Verb::Copy, 8), (Verb::Older, 10)],
    &[(Verb::Copy, 8), (Verb::Older, 10)],
    &[(Verb::Clone, 3)],
    &[(Verb::Backup, 8), (Verb::Restore, 8)],
    &[(Verb::Backup, 8), (Verb::Restore, 8), (Verb::Return, 4)],
    &[(Verb::Recover, 5)],
    &[(Verb::RecoverCut, 8)],
    &[(Verb::Join, 4), (Verb::JoinCut, 5)],
    &[(Verb::Add, 4), (Verb::Remove, 2), (Verb::Transfer, 2)],
    &[(Verb::Replace, 4), (Verb::ReplaceUnknown, 2), (Verb::Return, 2)],
    &[(Verb::SkipWrong, 4)],
    &[(Verb::TokenWrong, 2), (Verb::Token, 3), (Verb::TokenLost, 4)],
    &[(Verb::Interrupt, 8), (Verb::AtOnce, 8), (Verb::Add, 6), (Verb::Remove, 4), (Verb::Replace, 4)],
    &[(Verb::Move, 6)],
    &[(Verb::Halt, 4), (Verb::Resume, 4)],
    &[(Verb::Upgrade, 6)],
    &[(Verb::Check, 2), (Verb::Read, 4)],
];

/// More kinds, for sequences with a setup.
const FAULTS: &[Weights] = &[
    &[(Verb::Hang, 8), (Verb::Fix, 3)],
    &[(Verb::Fill, 8), (Verb::Free, 3)],
    &[(Verb::Load, 6), (Verb::Cramp, 2), (Verb::Free, 1)],
    &[(Verb::PowerFail, 4), (Verb::PowerFailAll, 4), (Verb::Snapshot, 2)],
    &[(Verb::Cut, 3), (Verb::Bridge, 8), (Verb::Mend, 2)],
    &[(Verb::Learn, 8), (Verb::Promote, 2)],
    &[(Verb::Rule, 8), (Verb::Halt, 2), (Verb::Hang, 2)],
    &[(Verb::Remove, 4), (Verb::StopTwo, 4), (Verb::Transfer, 2)],
    &[(Verb::Rot, 6), (Verb::EmptyState, 2), (Verb::LoseState, 2), (Verb::OnDisk, 2)],
    &[(Verb::Join, 4), (Verb::Replace, 4)],
];

/// The setup: each part with its chance in twelve, and the kinds of acts that it makes more likely.
const SETUP: &[(Verb, u64, &[Weights])] = &[
    (
        Verb::OnDisk,
        7,
        &[
            &[(Verb::Rot, 8)],
            &[(Verb::EmptyState, 4), (Verb::LoseState, 4), (Verb::Return, 1)],
            &[(Verb::Load, 8)],
            &[(Verb::Fill, 6), (Verb::StateApart, 3)],
            &[(Verb::PowerFail, 8)],
        ],
    ),
    (Verb::LogOnly, 4, &[&[(Verb::Replace, 10)]]),
    (Verb::ByMachine, 3, &[&[(Verb::LoseDisk, 10)]]),
    (Verb::Zones, 3, &[&[(Verb::Rule, 8), (Verb::Join, 4)]]),
    (Verb::Prefer, 4, &[&[(Verb::Fill, 8), (Verb::Prefer, 2)], &[(Verb::Hang, 4), (Verb::Add, 4)]]),
    (Verb::Tls, 2, &[&[(Verb::Expire, 8), (Verb::Renew, 2)]]),
    (Verb::SnapshotOften, 6, &[]),
];

/// What often follows an act, because a fault shows only when something needs the part that it hit. Each has a chance in ten.
///
/// A second word chooses the machine: the `same` as in the first act, that of the `last` act, the `leader`, or a `follower` that runs.
/// Any other argument stands for itself, and `|` separates alternatives.
const SEQUELS: &[(Verb, u64, &str)] = &[
    (Verb::Rot, 5, "join, check"),
    (Verb::Rot, 4, "stop same, start same, touch same"),
    (Verb::EmptyState, 8, "start same"),
    (Verb::LoseState, 8, "start same"),
    (Verb::Load, 3, "cramp same, unload same, check"),
    (Verb::Load, 3, "cramp same, join, check"),
    (Verb::Load, 3, "cramp same, backup same"),
    (Verb::Cramp, 8, "stop same, load, start same, check"),
    (Verb::StateApart, 9, "fill same, check"),
    (Verb::Fill, 3, "load"),
    (Verb::Fill, 2, "snapshot same"),
    (Verb::Fill, 4, "check"),
    (Verb::Hang, 3, "hang, check"),
    (Verb::Hang, 5, "check, fix same"),
    (Verb::PowerFail, 7, "start same"),
    (Verb::PowerFailAll, 8, "start-all"),
    (Verb::Bridge, 8, "check"),
    (Verb::Cut, 5, "write same"),
    (Verb::Isolate, 8, "token leader, mend, write same"),
    (Verb::Expire, 7, "stop follower, start last, check"),
    (Verb::Learn, 6, "stop same, start same"),
    (Verb::Rule, 2, "kill follower, kill follower, check, transfer follower, check"),
    (Verb::Rule, 2, "kill follower, kill follower, check, hang leader, check, fix leader, check"),
    (Verb::Rule, 2, "kill follower, kill follower, check, remove leader"),
    (Verb::Rule, 3, "join, check"),
    (Verb::Replace, 5, "without leader"),
    (Verb::Stop, 2, "write leader, write leader"),
    (Verb::LoseDisk, 6, "start same, check, return same, start same, check"),
];

/// What happens to the only two copies of some writes, which the `same` voter has missed. See [`Draft::endanger_copies`].
const LAST_COPIES: &[&str] = &[
    "without leader",
    "replace follower, without leader",
    "stop follower, lose-log last, without leader",
    "stop follower, lose-log last, start last, check, without leader",
    "stop follower, older last, without leader",
];

/// Situations that need a certain setup, size and order of acts, which independent choices rarely combine. Each has the required part of
/// the setup, the cluster sizes, and the first acts in the form of [`SEQUELS`]. `same` is machine 2.
const SCENARIOS: &[(&[Verb], &[u8], &str)] = &[
    // The voters that are left can commit, but may be too few for an election.
    (
        &[],
        &[5],
        "rule two-copies, check, kill follower, stop follower, check, transfer follower|remove leader, check",
    ),
    // Members change under a rule that names zones.
    (&[Verb::Zones], &[3, 4, 5], "rule zones, join|join|add, check"),
    // The leader leaves under load.
    (&[], &[3, 4, 5], "busy, remove leader|remove leader|stop-two leader"),
    // A state has a disk of its own, or no other voter has a state.
    (&[Verb::OnDisk], &[3, 4], "state-apart, fill last|fill last|power-fail last, check"),
    (&[Verb::OnDisk, Verb::LogOnly], &[2], "lose-state leader|empty-state leader, start last, check"),
    // A log-only voter has one of the last two copies. Without acts, [`LAST_COPIES`] provides them.
    (&[Verb::LogOnly, Verb::SnapshotOften], &[3], ""),
    (&[Verb::LogOnly, Verb::SnapshotOften], &[3], ""),
    // A follower misses the revocation of a token.
    (&[], &[3, 4], "token, token, write same, deafen same|hang same, token-revoke leader, write same, heal"),
];

/// An older copy has counted more starts than the original when it meets a voter that has missed a write.
const RESTARTED_COPY: &str = "stop 2, copy 2, start 2, check, stop 3, write 1, stop-all, older 2, start 2, stop 2, start 2, start 3, check";

/// Faults that `progress` follows, with their weights. `N` and `M` are two of the first members, and `FAULT` is one of [`faults::draw`].
const HALF_BROKEN: &[(&str, u64)] = &[
    ("drop-large leader", 5),
    ("drop-large N", 2),
    ("drop-large leader to=N", 2),
    ("drop-large N to=M", 2),
    ("drop-large-all", 3),
    ("no-dial 2, prefer 2", 3),
    ("no-dial leader", 1),
    ("no-dial N", 1),
    ("no-accept leader", 2),
    ("no-accept N", 1),
    ("cut leader N", 4),
    ("hang leader", 1),
    ("hang N, hang M", 1),
    ("FAULT", 5),
    ("lookups failing, restart-proxies for=20ms", 2),
    ("lookups several, restart-proxies for=20ms", 2),
    ("lookups slow, kill leader, start-all", 2),
    ("lookups wrong, kill N, start N, progress, mend", 2),
    ("cut-client leader", 3),
    ("cut-client N", 1),
    ("vanish-client N", 1),
];

/// Faults that decide who should lead, with their weights. Several of them last at once. `N` and `M` are two of the first members.
const UNFIT: &[(&str, u64)] = &[
    ("hang-state leader", 6),
    ("hang-state N", 3),
    ("hang leader", 1),
    ("hang N", 1),
    ("fill N", 4),
    ("cut leader N", 8),
    ("cut N M", 3),
    ("drop-large leader to=N", 3),
    ("drop-large N to=M", 1),
    ("no-accept leader, restart-proxies for=20ms", 2),
    ("slow N sync=1000ms", 2),
];

/// Two to four faults of [`UNFIT`] that last, maybe after some that have come and gone, and maybe beside a machine that flickers.
fn unfit_voters(rng: &mut SeededRng, nodes: u64) -> Vec<Act> {
    let fault = |rng: &mut SeededRng| {
        let one = 1 + rng.below(nodes);
        let other = 1 + (one + rng.below(nodes - 1)) % nodes;
        let text = weighted(rng, UNFIT.iter().copied(), 0).unwrap_or_default();
        fill_in(text, [one, other], Act::new(Verb::Mend, &[])).unwrap_or_default()
    };

    let mut acts = Vec::new();
    for _ in 0..if rng.chance(1, 4) { 3 } else { 0 } {
        acts.extend(fault(rng));
        acts.extend([Act::new(Verb::Progress, &[]), Act::new(Verb::Heal, &[])]);
    }
    for _ in 0..2 + rng.below(nodes.min(5) - 2) {
        acts.extend(fault(rng));
    }
    if rng.chance(1, 4) {
        let victim = if rng.chance(1, 2) { 0 } else { 1 + rng.below(nodes) };
        acts.push(Act::new(Verb::Flicker, &[victim, rng.pick(&[700, 2000, 5000]).copied().unwrap_or(700)]));
    }
    acts.extend([Act::new(Verb::Progress, &[]), Act::new(Verb::Heal, &[])]);
    acts
}

/// A failover while the syncs of all machines take up to two election timeouts.
fn slow_disks(rng: &mut SeededRng, nodes: u8) -> Vec<Act> {
    let slow =
        |machine| Act::new(Verb::Slow, &[machine, rng.pick(&[10, 500, 1200, 1200]).copied().unwrap_or(1)]);
    let failover = [Verb::Kill, Verb::Progress, Verb::Heal].map(|verb| Act::new(verb, &[]));
    (1..=u64::from(nodes)).map(slow).chain(failover).collect()
}

/// A failover on links with long round trips or little bandwidth, or an overload of the links.
fn slow_links(rng: &mut SeededRng) -> Vec<Act> {
    let (fault, load) = match rng.below(3) {
        0 => (Act::new(Verb::Lag, &[100]), Verb::Kill),
        1 => (Act::new(Verb::Bandwidth, &[100]), Verb::Kill),
        _ => (Act::new(Verb::Bandwidth, &[1000]), Verb::Storm),
    };
    [fault].into_iter().chain([load, Verb::Progress, Verb::Heal].map(|verb| Act::new(verb, &[]))).collect()
}

/// Acts of clients with transactions and leases. Half of the sequences with a setup have some of them between their other acts.
const CLIENTS: Weights = &[
    (Verb::Transact, 6),
    (Verb::DeletePrefix, 3),
    (Verb::Lock, 5),
    (Verb::Prolong, 2),
    (Verb::Unlock, 1),
    (Verb::AwaitExpiry, 2),
    (Verb::Sleep, 1),
    (Verb::Watch, 4),
];

/// A third of those also has these.
const CLOCKS: Weights = &[(Verb::ClockAhead, 8), (Verb::ClockBack, 4), (Verb::ClockRight, 2)];

/// Acts beside the [faults](Verb::is_fault) that may hit the leader of concurrent clients.
const HITS_LEADER: [Verb; 5] = [Verb::Stop, Verb::Kill, Verb::Halt, Verb::PowerFail, Verb::DelayResponses];

/// Times to live of leases, in seconds. The longest one outlasts its sequence, unless all nodes are down for a while.
const LEASE_SECONDS: [u8; 6] = [1, 2, 3, 5, 12, 200];

/// Megabytes that a sequence loads at most. A state of this size is larger than the free space that the guide asks for.
const MEGABYTES_MAX: u8 = 64;

/// Most kinds of a sequence.
const KINDS_MAX: u64 = 3;

/// Fewest and most acts of a sequence.
const ACTS: std::ops::Range<u64> = 6..16;

/// Last change of a directory at which `recover` is killed: it makes a few more.
const CHANGES_MAX: u64 = 22;

/// Last changes of a disk at which the power fails: during a write, a snapshot, and the first start of a node.
const POWER_CHANGES: [u64; 3] = [6, 30, 150];

/// Longest time of a command before it is interrupted, in hundredths of a second.
const HUNDREDTHS_MAX: u64 = 60;

/// What is known of a machine while its acts are drawn.
#[derive(Clone, Copy, Debug, Default)]
struct Sketch {
    has_node: bool,
    runs: bool,
    is_halted: bool,
    has_lost: bool,
    has_copy: bool,
    is_on_disk: bool,
    is_log_only: bool,
    /// A guess: the first voter leads until it ends, or another node is chosen.
    leads: bool,
    is_preferred: bool,
    has_fault: bool,
}

/// A sequence while it is drawn.
struct Draft {
    rng: SeededRng,
    acts: Vec<Act>,
    machines: Vec<Sketch>,
    weights: Vec<(Verb, u64)>,
    /// Whether it has a setup, and the acts that need one. Only others can have nodes of an older build.
    is_rich: bool,
    is_busy: bool,
    megabytes: u8,
}

/// The sequence of a seed.
pub(crate) fn draw(workload: Workload, seed: u64) -> Acts {
    let mut rng = SeededRng(seed);
    // With a generator of its own, a change of the scenarios leaves the sequences of all other seeds as they are.
    let mut own = SeededRng::of(seed, 0, 1);
    let scenario = own.pick(SCENARIOS).filter(|_| workload != Workload::ServiceFleet && own.chance(1, 8));
    let is_rich = rng.chance(3, 4) || scenario.is_some();
    let (is_busy, is_calm) = (is_rich && rng.chance(1, 2), is_rich && rng.chance(2, 3));
    let weights = if is_calm { CALM } else { STORMY }.to_vec();
    let common = weights.len();
    let (acts, machines, megabytes) = (Vec::new(), vec![Sketch::default(); USUAL_MACHINES.into()], 0);
    let mut draft = Draft { rng, acts, machines, weights, is_rich, is_busy, megabytes };
    for _ in 0..=draft.rng.below(KINDS_MAX) {
        let kinds = if is_rich && draft.rng.chance(3, 5) { FAULTS } else { SOMETIMES };
        draft.weights.extend(draft.rng.pick(kinds).copied().unwrap_or_default());
    }
    if workload == Workload::Service {
        // A service keeps its tokens in another way than the key-value server does.
        draft.weights.extend([(Verb::Token, 3), (Verb::Isolate, 2), (Verb::Backup, 1), (Verb::Restore, 1)]);
    }
    // With three voters, all quorum rules are the same, and a leader that reaches one voter has a majority.
    let needs_more =
        draft.weights.iter().any(|(verb, _)| matches!(verb, Verb::Rule | Verb::Bridge | Verb::StopTwo));
    let sizes: &[u8] = if needs_more { &[3, 4, 5, 5] } else { &[3, 3, 3, 3, 3, 3, 3, 3, 4, 5, 1, 1, 2, 2] };
    let (required, sizes, first) = scenario.copied().unwrap_or((&[], sizes, ""));
    let nodes = draft.rng.pick(sizes).copied().unwrap_or(3);
    let (mut network, is_one_group) = (SeededRng::of(seed, 0, 3), workload != Workload::ServiceFleet);
    let (nodes, first) = match network.below(40) {
        _ if scenario.is_some() || !is_one_group => (nodes, first),
        0 if is_rich => (USUAL_MACHINES, first),
        1 if is_rich => (MACHINES, first),
        2 => (3, RESTARTED_COPY),
        _ => (nodes, first),
    };
    draft.machines.resize(nodes.max(USUAL_MACHINES).into(), Sketch::default());
    draft.form(nodes, required);
    if !first.is_empty() {
        draft.push_all(first, 2);
    } else if scenario.is_some() || is_rich && nodes == 3 && draft.rng.chance(1, 4) {
        draft.endanger_copies();
    } else if is_rich {
        // Most is promised while the cluster is whole, so a rare act comes first.
        draft.extend(common);
    }
    let length = draft.acts.len() as u64 + ACTS.start + draft.rng.below(ACTS.end - ACTS.start);
    while (draft.acts.len() as u64) < length {
        draft.extend(0);
    }
    if workload == Workload::Service && own.chance(1, 2) {
        draft.add_divergence(&mut own, nodes);
    }
    if is_rich {
        draft.cut_power();
        draft.add_clients();
        draft.add_faults(nodes, if workload == Workload::ServiceFleet { 1 } else { 6 });
        draft.test_leader(&mut SeededRng::of(seed, 0, 2), nodes);
    }
    if is_rich && is_one_group && nodes > 2 {
        draft.half_break(&mut network, nodes);
    }
    if is_rich && nodes > 2 {
        draft.add_planned_stop(&mut SeededRng::of(seed, 0, 4), nodes, is_one_group);
    }
    draft.acts.retain(|act| workload.verbs().any(|verb| verb == act.verb));
    Acts(draft.acts)
}

impl Draft {
    /// Draws the setup, and forms the cluster.
    fn form(&mut self, nodes: u8, required: &[Verb]) {
        let mut later = Vec::new();
        for (verb, chance, kinds) in SETUP {
            if !self.is_rich || !self.rng.chance(*chance, 12) && !required.contains(verb) {
                continue;
            }
            if self.rng.chance(2, 3) {
                self.weights.extend(self.rng.pick(kinds).copied().unwrap_or_default());
            }
            let on: Vec<u8> = match verb {
                Verb::OnDisk => (1..=nodes.max(USUAL_MACHINES))
                    .filter(|number| *number == 1 || self.rng.chance(1, 2))
                    .collect(),
                Verb::LogOnly => (nodes > 1).then_some(nodes).into_iter().collect(),
                Verb::Prefer => vec![if nodes > 1 && self.rng.chance(1, 2) { 2 } else { 1 }],
                _ => vec![0],
            };
            for number in on {
                let act = Act::on(*verb, &[number]);
                // A node that moves its state to disk has a purged log, and so it sends snapshots.
                if *verb == Verb::OnDisk && number == 1 && self.rng.chance(1, 2) {
                    later.extend([act, Act::on(Verb::Transfer, &[1])]);
                } else {
                    self.push(act);
                }
            }
        }
        self.push(Act::on(Verb::Form, &[nodes]));
        for verb in [Verb::Watch, Verb::WriteIf] {
            if self.is_rich && self.rng.chance(1, 3) {
                self.weights.push((verb, 3));
                later.push(Act::on(if verb == Verb::Watch { verb } else { Verb::Write }, &[1]));
            }
        }
        later.into_iter().for_each(|act| self.push(act));
    }

    /// Lets one of three voters miss writes, and then hits another one. Later in a sequence, other faults would mostly excuse a loss.
    fn endanger_copies(&mut self) {
        let end = self.rng.pick(LAST_COPIES).copied().unwrap_or_default();
        if end.contains("older") {
            self.push_all("stop same, copy same, start same, check", 3);
        }
        self.push_all(&format!("stop same, write leader, write leader, {end}"), 2);
    }

    /// Draws the next act, with those that follow it. The first `skipped` weights are left out.
    fn extend(&mut self, skipped: usize) {
        if let Some(next) = self.acts.last().and_then(|last| follow(*last, &self.machines, &mut self.rng)) {
            return self.push(next);
        }
        let Some(verb) = weighted(&mut self.rng, self.weights.iter().copied().skip(skipped), 0) else {
            return;
        };
        let Some(on) = choose(verb, &self.machines, &mut self.rng) else { return };
        let has_backup = self.acts.iter().any(|act| act.verb == Verb::Backup);
        if verb == Verb::Restore && !has_backup {
            return;
        }
        self.push(Act::on(verb, &on));
        let sequels = SEQUELS.iter().filter(|(after, ..)| *after == verb && self.is_rich);
        let sequel = weighted(&mut self.rng, sequels.map(|(_, chance, sequel)| (*sequel, *chance)), 10);
        self.push_all(sequel.unwrap_or_default(), on[0]);
    }

    /// Adds acts in the form of [`SEQUELS`], up to the first one for which no machine fits.
    fn push_all(&mut self, acts: &str, same: u8) -> Option<()> {
        let mut last = same;
        for act in acts.split_terminator(", ") {
            let act = if act.contains('|') { *self.rng.pick(&Vec::from_iter(act.split('|')))? } else { act };
            let (name, whom) = act.split_once(' ').unwrap_or((act, ""));
            let (verb, machines, rng) = (Workload::Server.verb(name)?, &self.machines, &mut self.rng);
            let first = match whom {
                "" => choose(verb, machines, rng)?[0],
                "same" => same,
                "last" => last,
                "leader" => one_of(machines, rng, |machine| machine.runs && machine.leads)?,
                "follower" => one_of(machines, rng, |machine| machine.runs && !machine.leads)?,
                _ => Workload::Server.parse_act(act).ok()?.machines()[0],
            };
            let second = choose_second(verb, first, machines, rng)?;
            self.push(Act::on(verb, &[first, second]));
            last = first;
        }
        Some(())
    }

    /// Adds the acts of [`divergence`] between the others. They come early, because most need a cluster that is whole.
    fn add_divergence(&mut self, rng: &mut SeededRng, nodes: u8) {
        let mut at = self.acts.iter().position(|act| act.verb == Verb::Form).unwrap_or(0);
        let nodes = Vec::from_iter(1..=u64::from(nodes));
        for act in [(); 2].map(|()| divergence::draw(rng, &nodes, VERSIONED)).concat() {
            at = self.acts.len().min(at + rng.pick(&[1, 1, 1, 1, 2, 4]).copied().unwrap_or(1));
            self.acts.insert(at, act);
        }
    }

    /// Lets the power fail in the middle of some acts: mostly on a machine of the act, and mostly at one of its first changes.
    fn cut_power(&mut self) {
        let formed = self.acts.iter().position(|act| act.verb == Verb::Form).unwrap_or(0) as u64 + 1;
        for _ in 0..self.rng.pick(&[0, 0, 1, 2, 3]).copied().unwrap_or(0) {
            let at = (formed + self.rng.below(self.acts.len() as u64 - formed)) as usize;
            let Some([before, act]) = self.acts.get(at - 1..=at) else { continue };
            let own = if matches!(act.verb, Verb::Replace | Verb::Clone) {
                act.machines()[1]
            } else {
                act.machines()[0]
            };
            let is_own = (1..=self.machines.len()).contains(&own.into()) && self.rng.chance(3, 4);
            let number = if is_own { own } else { 1 + self.rng.below(3) as u8 };
            let changes = self.rng.pick(&POWER_CHANGES).copied().unwrap_or(1);
            if before.verb != Verb::Busy {
                self.acts
                    .insert(at, Act::on(Verb::PowerFailAt, &[number, 1 + self.rng.below(changes) as u8]));
            }
        }
    }

    /// Adds the acts of [`CLIENTS`] and [`CLOCKS`]. They change no machine, so the other acts still fit.
    fn add_clients(&mut self) {
        if self.rng.chance(1, 2) {
            return;
        }
        let clocks = if self.rng.chance(1, 3) { CLOCKS } else { &[] };
        let (mut machines, mut has_lease) = (vec![Sketch::default(); self.machines.len()], false);
        for act in std::mem::take(&mut self.acts) {
            change(act.verb, act.machines(), &mut machines);
            self.acts.push(act);
            let is_down = machines.iter().all(|machine| !machine.runs);
            let count = match act.verb {
                Verb::Form => 3,
                Verb::Busy => 0,
                _ => self.rng.pick(&[0, 0, 0, 1, 2]).copied().unwrap_or(0),
            };
            for place in (0..count).filter(|_| machines.iter().any(|machine| machine.has_node)) {
                let drawn = weighted(&mut self.rng, CLIENTS.iter().chain(clocks).copied(), 0);
                let verb = match drawn.unwrap_or(Verb::Transact) {
                    _ if act.verb == Verb::Form && place == 2 && !has_lease => Verb::Lock,
                    Verb::Prolong | Verb::Unlock | Verb::AwaitExpiry if !has_lease => Verb::Lock,
                    Verb::Transact if is_down => Verb::Sleep,
                    verb => verb,
                };
                has_lease |= verb == Verb::Lock;
                self.acts.extend(choose(verb, &machines, &mut self.rng).map(|on| Act::on(verb, &on)));
            }
        }
    }

    /// Adds faults that all workloads have, each at any place and mostly with its end. A sequence with concurrent clients gets more of
    /// them, and loses its leader.
    fn add_faults(&mut self, nodes: u8, clients_one_in: u64) {
        let formed = self.acts.iter().position(|act| act.verb == Verb::Form).unwrap_or(0) + 1;
        let has_clients = self.rng.chance(1, clients_one_in);
        for _ in 0..if has_clients { 2 + self.rng.below(4) } else { self.rng.below(4) / 2 } {
            let [victim, other] = [(); 2].map(|()| 1 + self.rng.below(nodes.into()));
            // The machine 0 is that of the leader.
            let victim = if self.rng.chance(1, 2) { 0 } else { victim };
            let [fault, end] =
                match self.rng.pick(&HITS_LEADER).filter(|_| has_clients && self.rng.chance(1, 3)) {
                    Some(Verb::DelayResponses) => {
                        [victim, other].map(|it| Act::new(Verb::DelayResponses, &[it, 1500]))
                    }
                    Some(verb) => [Act::new(*verb, &[victim]), Act::new(Verb::Heal, &[])],
                    None => faults::draw(&mut self.rng, victim, other),
                };
            let mut acts =
                vec![fault, Act::new(Verb::Pass, &[self.rng.pick(&[50, 400, 1500]).copied().unwrap_or(0)])];
            acts.extend(self.rng.chance(1, 2).then(|| Act::new(Verb::Check, &[])));
            acts.extend(self.rng.chance(2, 3).then_some(end));
            let at = formed + self.rng.below((self.acts.len() - formed) as u64) as usize;
            if self.acts.get(at - 1).is_some_and(|before| before.verb != Verb::Busy) {
                self.acts.splice(at..at, acts);
            }
        }
        if has_clients {
            self.acts.insert(formed, Act::new(Verb::Clients, &[]));
            let again = |act: Act| {
                [Some(act), ENDS_CLIENTS.contains(&act.verb).then(|| Act::new(Verb::Clients, &[]))]
            };
            self.acts = self.acts.drain(..).flat_map(again).flatten().collect();
        }
    }

    /// Adds faults of connections that the leader should survive, and a failover at the end.
    fn test_leader(&mut self, rng: &mut SeededRng, nodes: u8) {
        let formed = self.acts.iter().position(|act| act.verb == Verb::Form).unwrap_or(0) + 1;
        let later = formed + rng.below((self.acts.len() - formed) as u64) as usize;
        // Early in a sequence, the leader is stable more often.
        let at = if rng.chance(1, 2) { formed } else { later };
        if nodes > 1 && rng.chance(1, 3) && self.acts.get(at - 1).is_some_and(|it| it.verb != Verb::Busy) {
            let pass = Act::new(Verb::Pass, &[STABLE_AFTER.as_millis() as u64]);
            // A leader that is elected during the first pause becomes stable in the second.
            let mut acts = vec![pass, pass];
            for _ in 0..=rng.below(3) {
                let [victim, other] = [(); 2].map(|()| 1 + rng.below(nodes.into()));
                let victim = if rng.chance(2, 3) { 0 } else { victim };
                acts.extend([faults::draw_for_connections(rng, victim, other), pass]);
            }
            acts.extend(acts.iter().any(|act| act.verb == Verb::Refuse).then(|| Act::new(Verb::Mend, &[])));
            self.acts.splice(at..at, acts);
        }
        if nodes > 2 && rng.chance(1, 4) {
            let outage_ms = if rng.chance(1, 3) { rng.below(1000) } else { 0 };
            self.acts.extend([Verb::Check, Verb::Heal].map(|verb| Act::new(verb, &[])));
            self.acts.push(Act::new(Verb::Failover, &[1 + rng.below(2), outage_ms, rng.below(2)]));
        }
    }

    /// Adds names, and one or two faults of [`HALF_BROKEN`]. Mostly they end after `progress`.
    fn half_break(&mut self, rng: &mut SeededRng, nodes: u8) {
        let formed = self.acts.iter().position(|act| act.verb == Verb::Form).unwrap_or(0) + 1;
        let at =
            formed + if rng.chance(1, 2) { 0 } else { rng.below((self.acts.len() - formed) as u64) as usize };
        if (nodes > 5 || rng.chance(2, 5)) && self.acts.get(at - 1).is_some_and(|it| it.verb != Verb::Busy) {
            let (mut acts, nodes) = (Vec::new(), u64::from(nodes));
            for _ in 0..=u8::from(rng.chance(nodes, 12)) {
                let one = 1 + rng.below(nodes);
                let other = 1 + (one + rng.below(nodes - 1)) % nodes;
                let victim = if rng.chance(1, 2) { 0 } else { one };
                let [fault, _] = faults::draw(rng, victim, other);
                let text = weighted(rng, HALF_BROKEN.iter().copied(), 0).unwrap_or_default();
                acts.extend(fill_in(text, [one, other], fault).unwrap_or_default());
            }
            acts.push(Act::new(Verb::Progress, &[if rng.chance(1, 2) { 0 } else { 1 + rng.below(nodes) }]));
            if rng.chance(5, 6) {
                acts.extend([Verb::Mend, Verb::Fix].map(|verb| Act::new(verb, &[])));
            }
            self.acts.splice(at..at, acts);
        }
        if rng.chance(1, 8) {
            self.acts.splice(formed..formed, slow_disks(rng, nodes));
        } else if rng.chance(1, 8) {
            self.acts.splice(formed..formed, slow_links(rng));
        } else if nodes > 2 && rng.chance(1, 3) {
            self.acts.splice(formed..formed, unfit_voters(rng, nodes.into()));
        }
        if rng.chance(1, 6) || self.acts.iter().any(|act| act.verb == Verb::Lookups) {
            self.acts.insert(0, Act::new(Verb::Names, &[rng.below(2)]));
        }
    }

    /// Adds a planned stop. A restart comes first, while the cluster is whole. A member leaves only at the end, so that the other acts
    /// still fit their machines.
    fn add_planned_stop(&mut self, rng: &mut SeededRng, nodes: u8, can_change_members: bool) {
        let target = if rng.chance(1, 2) { 0 } else { 1 + rng.below(nodes.into()) };
        let check_ms = rng.pick(&[100, 1000, 2000, 6000]).copied().unwrap_or(1000);
        if rng.chance(1, 6) {
            let formed = self.acts.iter().position(|act| act.verb == Verb::Form).unwrap_or(0) + 1;
            self.acts.insert(formed, Act::new(Verb::PlannedStop, &[target, 1, check_ms]));
        }
        if rng.chance(1, 3) {
            let by = if can_change_members { 1 + rng.below(3) } else { 1 };
            self.acts.push(Act::new(Verb::PlannedStop, &[target, by, check_ms]));
        }
    }

    fn push(&mut self, mut act: Act) {
        let (verb, [number, other]) = (act.verb, act.machines());
        if verb == Verb::Load {
            act.numbers[1] = other.min(MEGABYTES_MAX - self.megabytes).max(1).into();
            self.megabytes = (self.megabytes + other).min(MEGABYTES_MAX);
        }
        let is_log_only =
            self.machines.get(usize::from(number).wrapping_sub(1)).is_some_and(|old| old.is_log_only);
        if verb == Verb::Replace && is_log_only && self.rng.chance(3, 4) {
            self.push(Act::on(Verb::LogOnly, &[other]));
        }
        let may_be_busy = self.is_busy && self.acts.last().is_none_or(|last| last.verb != Verb::Busy);
        if may_be_busy && (HANDOVERS.contains(&verb) || SUDDEN.contains(&verb)) && self.rng.chance(2, 3) {
            self.acts.push(Act::on(Verb::Busy, &[]));
        }
        change(verb, act.machines(), &mut self.machines);
        self.acts.push(act);
    }
}

/// The acts of an entry of [`HALF_BROKEN`].
fn fill_in(text: &str, [one, other]: [u64; 2], fault: Act) -> Result<Vec<Act>, String> {
    let text = text.replace('N', &one.to_string()).replace('M', &other.to_string());
    text.split(", ")
        .map(|act| if act == "FAULT" { Ok(fault) } else { Workload::Server.parse_act(act) })
        .collect()
}

/// One of these choices, by their weights. If they add up to less than `whole`, the rest is the chance of none.
fn weighted<T>(
    rng: &mut SeededRng,
    choices: impl Iterator<Item = (T, u64)> + Clone,
    whole: u64,
) -> Option<T> {
    let mut place = rng.below(whole.max(choices.clone().map(|(_, weight)| weight).sum()));
    for (choice, weight) in choices {
        if place < weight {
            return Some(choice);
        }
        place -= weight;
    }
    None
}

/// What comes next, most of the time: what was repaired is started, clients go on with what is left, and after an outage of
/// all, some machines come back before the others.
fn follow(last: Act, machines: &[Sketch], rng: &mut SeededRng) -> Option<Act> {
    let running = machines.iter().filter(|machine| machine.runs).count();
    let nodes = machines.iter().filter(|machine| machine.has_node).count();
    let has_copy = machines.iter().any(|machine| machine.has_copy && !machine.runs);
    let (verb, chance) = match last.verb {
        Verb::LoseLog | Verb::EmptyLog | Verb::LoseSnapshots | Verb::LoseDisk => (Verb::Start, 7),
        Verb::Copy | Verb::Older | Verb::Return if rng.chance(1, 2) => (Verb::Only, 10),
        Verb::Copy | Verb::Older | Verb::Return => (Verb::Start, 8),
        Verb::Only => (Verb::Write, 7),
        Verb::Backup => (Verb::KillAll, 5),
        Verb::Stop | Verb::Kill | Verb::Restore | Verb::Recover | Verb::RecoverCut => (Verb::Write, 6),
        Verb::KillAll | Verb::StopAll if has_copy => (Verb::Older, 6),
        Verb::Start if running <= nodes / 2 => (Verb::Start, 5),
        Verb::Start if running < nodes => (Verb::Write, 4),
        Verb::Start if has_copy || rng.chance(1, 4) => (Verb::Stop, 4),
        _ => return None,
    };
    if !rng.chance(chance, 10) {
        return None;
    }
    let is_same = match last.verb {
        // The node that just began a cluster is the one that has clients.
        Verb::Restore | Verb::Recover | Verb::RecoverCut => true,
        Verb::Stop | Verb::Kill | Verb::Start => false,
        _ => verb == Verb::Start,
    };
    let mut on = choose(verb, machines, rng)?;
    if is_same || verb == Verb::Only {
        // What was repaired is among those that run.
        on[0] = last.machines()[0];
    }
    if on[0] == on[1] {
        return None;
    }
    Some(Act::on(verb, &on))
}

fn one_of(machines: &[Sketch], rng: &mut SeededRng, fits: impl Fn(&Sketch) -> bool) -> Option<u8> {
    let fitting = (1..).zip(machines).filter(|(_, machine)| fits(machine)).map(|(number, _)| number);
    rng.pick(&fitting.collect::<Vec<u8>>()).copied()
}

/// Machines for an act, or `None` if it would do nothing.
fn choose(verb: Verb, machines: &[Sketch], rng: &mut SeededRng) -> Option<[u8; 2]> {
    use Verb::*;
    let one = |rng: &mut SeededRng, fits: fn(&Sketch) -> bool| one_of(machines, rng, fits);
    let is_down = |machine: &Sketch| machine.has_node && !machine.runs;
    let hits_leader = matches!(verb, Remove | StopTwo | Bridge | Expire | Without | Load | Fill | Halt);
    let leader = one(rng, |machine| machine.is_preferred && machine.runs)
        .or_else(|| one(rng, |machine| machine.leads));
    let leader = leader.filter(|_| hits_leader && rng.chance(2, 3));
    let first = match verb {
        _ if leader.is_some() => leader?,
        Rule => return Some([rng.pick(&[1, 2, 3, 3, 4, 4]).copied()?, 0]),
        Rot => one(rng, |machine| machine.is_on_disk && machine.leads)
            .or_else(|| one(rng, |machine| machine.is_on_disk && machine.runs))?,
        EmptyState | LoseState | StateApart => one(rng, |machine| machine.is_on_disk && machine.has_node)?,
        Fix | Free | Renew => one(rng, |machine| machine.has_fault)?,
        Replace if rng.chance(1, 2) => one(rng, |machine| machine.is_log_only && machine.has_node)?,
        // Time costs nothing while no node runs.
        Sleep if machines.iter().all(|machine| !machine.runs) => rng.pick(&[3, 30, 250]).copied()?,
        Sleep => rng.pick(&[1, 1, 2, 8]).copied()?,
        ClockAhead | ClockBack | ClockRight => one(rng, |machine| machine.has_node)?,
        Write | Read | WriteIf | Watch | Load | Backup | Transact | DeletePrefix | Lock | Prolong
        | Unlock => one(rng, |machine| machine.runs && !machine.is_halted && !machine.is_log_only)?,
        StartAll => return one(rng, is_down).map(|_| [0, 0]),
        StopAll | KillAll | PowerFailAll => {
            return one(rng, |machine| machine.runs).map(|_| [0, 0]);
        }
        Check | AtOnce | Busy | Heal | Mend | AwaitExpiry => return Some([0, 0]),
        Interrupt => return Some([u8::try_from(1 + rng.below(HUNDREDTHS_MAX)).unwrap_or(1), 0]),
        Start | LoseLog | EmptyLog | LoseSnapshots | LoseDisk | Copy => one(rng, is_down)?,
        Only => one(rng, |machine| machine.has_node)?,
        Return => one(rng, |machine| machine.has_lost)?,
        Older => one(rng, |machine| machine.has_copy && !machine.runs)?,
        Resume => one(rng, |machine| machine.is_halted)?,
        Restore | Clone | Recover | RecoverCut | Replace => one(rng, |machine| machine.has_node)?,
        Join | JoinCut | Add | Learn | ReplaceUnknown => one(rng, |machine| !machine.runs)?,
        _ => one(rng, is_awake)?,
    };
    Some([first, choose_second(verb, first, machines, rng)?])
}

fn is_awake(machine: &Sketch) -> bool {
    machine.runs && !machine.is_halted
}

/// The second number of an act.
fn choose_second(verb: Verb, first: u8, machines: &[Sketch], rng: &mut SeededRng) -> Option<u8> {
    let one = |rng: &mut SeededRng, fits: fn(&Sketch) -> bool| one_of(machines, rng, fits);
    Some(match verb {
        Verb::RecoverCut => u8::try_from(1 + rng.below(CHANGES_MAX)).unwrap_or(1),
        Verb::Clone | Verb::Replace => one(rng, |machine| !machine.runs).filter(|other| *other != first)?,
        Verb::Lock => rng.pick(&LEASE_SECONDS).copied()?,
        Verb::Load => rng.pick(&[4, 16, MEGABYTES_MAX, MEGABYTES_MAX]).copied()?,
        Verb::StopTwo | Verb::Cut | Verb::Bridge => one(rng, is_awake).filter(|other| *other != first)?,
        Verb::Only => one(rng, |machine| machine.has_node).filter(|other| *other != first)?,
        _ => 0,
    })
}

/// What an act probably does.
fn change(verb: Verb, [first, second]: [u8; 2], machines: &mut [Sketch]) {
    use Verb::*;
    for (number, machine) in (1..).zip(machines) {
        let is_first = number == first;
        match verb {
            Form => {
                (machine.has_node, machine.runs, machine.leads) =
                    (number <= first, number <= first, number == 1)
            }
            StartAll => machine.runs = machine.has_node,
            StopAll | KillAll | PowerFailAll => machine.runs = false,
            // All survivors are stopped first.
            Recover | RecoverCut => (machine.runs, machine.leads) = (is_first, is_first),
            Only => machine.runs = machine.has_node && (is_first || number == second),
            Without => machine.runs = machine.has_node && !is_first,
            StopTwo if is_first || number == second => machine.runs = false,
            Transfer => machine.leads = is_first,
            Prefer => machine.is_preferred = is_first,
            Clone | Replace if number == second => begin(machine),
            _ if !is_first => {}
            Start => machine.runs = true,
            Stop | Kill | PowerFail => (machine.runs, machine.is_halted) = (false, false),
            Halt => machine.is_halted = true,
            Resume => machine.is_halted = false,
            LoseLog | EmptyLog | LoseSnapshots | LoseDisk | EmptyState | LoseState => {
                (machine.runs, machine.has_lost) = (false, true);
            }
            Return => (machine.runs, machine.has_lost) = (false, false),
            Copy => machine.has_copy = true,
            Restore | Join | JoinCut | Add | Learn | ReplaceUnknown => begin(machine),
            OnDisk => machine.is_on_disk = true,
            LogOnly => machine.is_log_only = true,
            Hang | Fill | Cramp | Expire => machine.has_fault = true,
            Remove => machine.leads = false,
            _ => {}
        }
        machine.leads &= machine.runs;
    }
}

/// A new node starts on a machine.
fn begin(machine: &mut Sketch) {
    (machine.has_lost, machine.has_node, machine.runs) = (machine.has_lost || machine.has_node, true, true);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::server::features::pairs;
    use std::collections::BTreeSet;

    fn draw(seed: u64) -> Acts {
        super::draw(Workload::Server, seed)
    }

    #[test]
    fn a_seed_always_draws_the_same_sequence() {
        assert_eq!(draw(7), draw(7));
        assert_ne!(draw(7), draw(8));
    }

    #[test]
    fn every_act_is_drawn_and_can_be_replayed() {
        let mut drawn = BTreeSet::new();
        for seed in 0..3000 {
            let acts = draw(seed);
            assert_eq!(Workload::Server.parse(&acts.to_string()), Ok(acts.clone()));
            drawn.extend(acts.0.iter().map(|act| act.verb));
        }
        for acts in (0..300).map(|seed| super::draw(Workload::Service, seed)) {
            assert_eq!(Workload::Service.parse(&acts.to_string()), Ok(acts));
        }
        let missing = Workload::Server.verbs().filter(|verb| !drawn.contains(verb));
        assert_eq!(Vec::from_iter(missing.map(Verb::name)), ["rest"]);
    }

    #[test]
    fn sequels_have_known_words() {
        for (text, _) in HALF_BROKEN.iter().chain(UNFIT) {
            fill_in(text, [1, 2], Act::new(Verb::Chain, &[])).unwrap();
        }
        let sequels = SEQUELS.iter().map(|it| &it.2).chain(SCENARIOS.iter().map(|it| &it.2));
        for act in sequels.chain(LAST_COPIES).flat_map(|it| it.split_terminator([',', '|'])).map(str::trim) {
            let (name, whom) = act.split_once(' ').unwrap_or((act, "same"));
            let is_word = ["same", "last", "leader", "follower"].contains(&whom);
            assert!(
                is_word && Workload::Server.verb(name).is_some() || Workload::Server.parse_act(act).is_ok(),
                "{act}"
            );
        }
    }

    #[test]
    fn each_feature_is_drawn_with_each_other_one() {
        let sequences = (0..3000).map(draw);
        let met: BTreeSet<_> = sequences.flat_map(|acts| pairs(|verb| acts.has(&[verb]))).collect();
        assert_eq!(pairs(|_| true).into_iter().find(|pair| !met.contains(pair)), None);
    }
}
