//! The faults of disks, clocks, processors and links under nodes that go on running.
//!
//! Each workload draws them with [`draw`], performs them with [`Faults::apply`], and asks [`Faults`] what it may still expect. The
//! simulation and the real processes each make their machines match it. So a fault that is added here meets every feature.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_check::rng::SeededRng;

use crate::acts::{Act, SET_BASE, Verb, digits};

/// The error of a wrong wall clock: ten years. With certificates, which must stay valid, it is half an hour.
const CLOCK_ERROR_MS: [i64; 2] = [3650 * 24 * 3_600_000, 1_800_000];

/// The longest restart of a proxy that a leader must survive although it reaches no quorum. It is well below each election timeout.
pub(crate) const SHORT_OUTAGE_MS: u64 = 150;

/// The faults that last at present.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Faults {
    machines: BTreeMap<u64, Condition>,
    /// The directions in which no packet passes, each with the machine that counts as faulty for that reason.
    cuts: BTreeMap<(u64, u64), u64>,
    /// Those of them that reset and refuse connections, instead of holding up their packets.
    refused: BTreeSet<(u64, u64)>,
    pub(crate) partial: PartialFaults,
    /// Number of machines behind the name that they share. `None` if members have no names.
    pub(crate) shared_name: Option<u8>,
    /// Maximum delay of a packet, beyond the usual one.
    pub(crate) lag: Duration,
    /// Bytes a second on each connection between machines; 0 without a limit.
    pub(crate) bandwidth: u32,
    /// How far the wall clocks of all machines are ahead.
    pub(crate) days_ahead: u16,
    pub(crate) has_certificates: bool,
}

/// The faults of links that still carry something.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct PartialFaults {
    /// The directions in which large packets are lost.
    pub(crate) drops_large: BTreeSet<(u64, u64)>,
    /// The directions in which no connection can be opened.
    pub(crate) undialable: BTreeSet<(u64, u64)>,
    pub(crate) lookups: Option<LookupFault>,
    /// The machines that may lack the address of another one for that reason, or whose address another one may lack.
    pub(crate) unresolved: BTreeSet<u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LookupFault {
    Slow,
    Failing,
    /// A dead address comes before the right one.
    Several,
    /// There is only a dead address.
    Wrong,
}

/// The faults of one machine.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Condition {
    /// Whether each sync waits until the fault ends.
    pub(crate) hangs: bool,
    /// The same for its state and its snapshots alone.
    pub(crate) state_hangs: bool,
    /// Time of a sync, beyond the usual one.
    pub(crate) sync_time: Duration,
    /// Whether its node can open no file.
    pub(crate) lacks_descriptors: bool,
    /// CPU time for each step of a fleet's replica.
    pub(crate) step_time: Duration,
    /// How far its wall clock is ahead of the others.
    pub(crate) clock_error_ms: i64,
}

/// Draws a fault that hits `victim`, and maybe its link to `other`. Returns it, and the act that ends it.
pub(crate) fn draw(rng: &mut SeededRng, victim: u64, other: u64) -> [Act; 2] {
    let short = rng.chance(1, 2);
    let (verb, numbers, end) = match rng.below(20) {
        0 | 1 => (Verb::Hang, [victim, 0], Verb::Fix),
        2 => (Verb::Slow, [victim, if short { 10 } else { 50 }], Verb::Fix),
        3 | 4 => (Verb::NoFiles, [victim, 0], Verb::Fix),
        5 => (Verb::Throttle, [victim, if short { 100 } else { 500 }], Verb::Fix),
        6 => (if short { Verb::ClockAhead } else { Verb::ClockBack }, [victim, 0], Verb::ClockRight),
        7 => (Verb::Cut, [victim, other], Verb::Mend),
        8 => (Verb::Block, [victim, other], Verb::Mend),
        9 => (Verb::Bridge, [victim, other], Verb::Mend),
        10 | 11 => (Verb::Isolate, [victim, 0], Verb::Mend),
        12 => (Verb::Isolate, [other * SET_BASE + victim, 0], Verb::Mend),
        13 => (Verb::Deafen, [victim, 0], Verb::Mend),
        14 => (Verb::Mute, [victim, 0], Verb::Mend),
        15 => (Verb::Chain, [0, 0], Verb::Mend),
        16 => (Verb::Lag, [if short { 10 } else { 30 }, 0], Verb::Mend),
        _ => return [draw_for_connections(rng, victim, other), Act::new(Verb::Mend, &[])],
    };
    [Act::new(verb, &numbers), Act::new(end, &[])]
}

/// Draws a fault that closes connections, as the crash of a process does.
pub(crate) fn draw_for_connections(rng: &mut SeededRng, victim: u64, other: u64) -> Act {
    let ms_max = rng.pick(&[20, SHORT_OUTAGE_MS, 1500]).copied().unwrap_or(1);
    let ms = rng.below(ms_max);
    match rng.below(5) {
        0 => Act::new(Verb::Reset, &[victim, other]),
        1 => Act::new(Verb::Refuse, &[victim, other]),
        2 => Act::new(Verb::RestartProxy, &[victim, ms]),
        _ => Act::new(Verb::RestartProxies, &[ms]),
    }
}

/// The milliseconds for which this act keeps a proxy down.
pub(crate) fn outage_ms(Act { verb, numbers: [first, second, ..] }: Act) -> u64 {
    match verb {
        Verb::RestartProxy => second,
        Verb::RestartProxies => first,
        _ => 0,
    }
}

impl Faults {
    /// Performs an act whose verb [is a fault](Verb::is_fault), on a network of these machines. Returns whether it has changed anything.
    pub(crate) fn apply(&mut self, Act { verb, numbers: [first, second, ..] }: Act, all: &[u64]) -> bool {
        let before = self.clone();
        let error_ms = if self.has_certificates { CLOCK_ERROR_MS[1] } else { CLOCK_ERROR_MS[0] };
        let is_inside = |machine| digits(first).any(|it| it == machine);
        let is_chosen =
            |machine| first == machine || first == 0 && matches!(verb, Verb::Fix | Verb::ClockRight);
        for machine in all.iter().copied().filter(|machine| is_chosen(*machine)) {
            let condition = self.machines.entry(machine).or_default();
            match verb {
                Verb::Hang => condition.hangs = true,
                Verb::HangState => condition.state_hangs = true,
                Verb::Slow => condition.sync_time = Duration::from_millis(second),
                Verb::NoFiles => condition.lacks_descriptors = true,
                Verb::Throttle => condition.step_time = Duration::from_micros(second),
                Verb::Fix => {
                    *condition =
                        Condition { clock_error_ms: condition.clock_error_ms, ..Condition::default() }
                }
                Verb::ClockAhead => condition.clock_error_ms = error_ms,
                Verb::ClockBack => condition.clock_error_ms = -error_ms,
                Verb::ClockRight => condition.clock_error_ms = 0,
                _ => {}
            }
        }
        self.machines.retain(|_, condition| *condition != Condition::default());
        match verb {
            Verb::Cut => self.cut(all, true, |one, other| (one, other) == (first, second)),
            Verb::Refuse if first != second && all.contains(&first) && all.contains(&second) => {
                self.cut(all, true, |one, other| (one, other) == (first, second));
                self.refused.extend([(first, second), (second, first)]);
            }
            Verb::Block => self.cut(all, false, |one, other| (one, other) == (first, second)),
            Verb::Bridge => self.cut(all, true, |one, other| one == first && other != second),
            Verb::Isolate => self.cut(all, true, |one, other| is_inside(one) && !is_inside(other)),
            Verb::Mute => self.cut(all, false, |one, _| one == first),
            Verb::Deafen => all.iter().for_each(|other| self.block(*other, first, first)),
            Verb::Chain => self.cut(all, true, |one, other| one > other + 1),
            Verb::Lag => self.lag = Duration::from_millis(first),
            Verb::Bandwidth => self.bandwidth = u32::try_from(first * 1000).unwrap_or(u32::MAX),
            Verb::Mend => {
                (self.cuts, self.refused, self.partial, self.lag, self.bandwidth) = Default::default()
            }
            _ => self.partial.apply(verb, first, second, all),
        }
        *self != before
    }

    /// Ends all faults.
    pub(crate) fn heal(&mut self) {
        (self.machines, self.cuts, self.refused, self.partial, self.lag, self.bandwidth) = Default::default();
    }

    pub(crate) fn of(&self, machine: impl Into<u64>) -> Condition {
        self.machines.get(&machine.into()).copied().unwrap_or_default()
    }

    /// Whether no data passes in this direction.
    pub(crate) fn is_blocked(&self, from: impl Into<u64>, to: impl Into<u64>) -> bool {
        self.cuts.contains_key(&(from.into(), to.into()))
    }

    /// Whether a link is broken, or one of its ends may lack the address of the other.
    pub(crate) fn is_cut<T: Into<u64> + Copy>(&self, one: T, other: T) -> bool {
        let is_unresolved = [one, other].into_iter().any(|it| self.partial.unresolved.contains(&it.into()));
        self.is_broken(one, other) || is_unresolved && one.into() != other.into()
    }

    /// Whether one of two machines cannot open a connection to the other that carries large packets.
    pub(crate) fn is_broken<T: Into<u64> + Copy>(&self, one: T, other: T) -> bool {
        let PartialFaults { drops_large, undialable, .. } = &self.partial;
        let routes = [(one.into(), other.into()), (other.into(), one.into())];
        routes
            .iter()
            .any(|it| self.cuts.contains_key(it) || drops_large.contains(it) || undialable.contains(it))
    }

    /// Whether some link carries only a part of its traffic.
    pub(crate) fn is_half_broken(&self) -> bool {
        self.partial != PartialFaults::default()
    }

    pub(crate) fn is_refused(&self, from: u64, to: u64) -> bool {
        self.refused.contains(&(from, to))
    }

    /// Whether a cut link counts as a fault of this machine. The other machines all reach each other.
    pub(crate) fn is_cut_off(&self, machine: u64) -> bool {
        self.cuts.values().any(|victim| *victim == machine)
    }

    /// The time of a sync on the slowest disk that does not hang.
    pub(crate) fn longest_sync(&self) -> Duration {
        self.machines.values().map(|condition| condition.sync_time).max().unwrap_or_default()
    }

    /// Whether a disk or the network is slower than usual, so that no short time limit applies.
    pub(crate) fn is_slow(&self) -> bool {
        !self.lag.is_zero()
            || self.bandwidth > 0
            || matches!(self.partial.lookups, Some(LookupFault::Slow | LookupFault::Several))
            || self.machines.values().any(|condition| !condition.sync_time.is_zero())
    }

    /// Cuts the link from each faulty machine to each other one that is chosen, and maybe back.
    fn cut(&mut self, all: &[u64], both_ways: bool, is_chosen: impl Fn(u64, u64) -> bool) {
        let pairs = all.iter().flat_map(|one| all.iter().map(move |other| (*one, *other)));
        for (victim, other) in pairs.filter(|(one, other)| is_chosen(*one, *other)) {
            self.block(victim, other, victim);
            if both_ways {
                self.block(other, victim, victim);
            }
        }
    }

    fn block(&mut self, from: u64, to: u64, victim: u64) {
        if from != to {
            // One faulty machine explains both directions of a link.
            let victim = self.cuts.get(&(to, from)).copied().unwrap_or(victim);
            self.cuts.entry((from, to)).or_insert(victim);
        }
    }
}

impl PartialFaults {
    fn apply(&mut self, verb: Verb, first: u64, second: u64, all: &[u64]) {
        use LookupFault::{Failing, Several, Slow, Wrong};
        let routes = all
            .iter()
            .flat_map(|from| all.iter().map(move |to| (*from, *to)))
            .filter(|(from, to)| from != to);
        match verb {
            Verb::DropLarge if second > 0 => {
                self.drops_large.extend(routes.filter(|it| *it == (first, second)))
            }
            Verb::DropLarge => self.drops_large.extend(routes.filter(|it| it.0 == first || it.1 == first)),
            Verb::DropLargeAll => self.drops_large.extend(routes),
            Verb::NoDial => self.undialable.extend(routes.filter(|(from, _)| *from == first)),
            Verb::NoAccept => self.undialable.extend(routes.filter(|(_, to)| *to == first)),
            Verb::Lookups => self.lookups = [Slow, Failing, Several, Wrong].get(first as usize - 1).copied(),
            _ => {}
        }
    }

    /// Notes that the process of a machine may have no addresses from earlier lookups.
    pub(crate) fn forget_addresses(&mut self, machine: u8) {
        if self.lookups.is_some_and(|fault| fault != LookupFault::Several) {
            self.unresolved.insert(machine.into());
        }
    }
}

impl Condition {
    /// Whether its node can store and apply what it receives.
    pub(crate) fn has_working_disk(self) -> bool {
        self.has_working_log() && !self.state_hangs
    }

    pub(crate) fn has_working_log(self) -> bool {
        !self.hangs && !self.lacks_descriptors
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::acts::Workload;

    #[test]
    fn each_partition_has_its_shape() {
        for (act, blocked, cut_off) in [
            ("cut 1 2", "12 21", "1"),
            ("refuse 1 2", "12 21", "1"),
            ("block from=1 to=2", "12", "1"),
            ("bridge 1 reaches=2", "13 14 31 41", "1"),
            ("isolate 1+2", "13 14 23 24 31 32 41 42", "1 2"),
            ("deafen 2", "12 32 42", "2"),
            ("mute 2", "21 23 24", "2"),
            ("chain", "13 14 24 31 41 42", "3 4"),
        ] {
            let mut faults = Faults::default();
            assert!(faults.apply(Workload::Server.parse_act(act).unwrap(), &[1, 2, 3, 4]));
            assert_eq!(
                Vec::from_iter(faults.cuts.keys().map(|(from, to)| format!("{from}{to}"))).join(" "),
                blocked
            );
            let victims = (1..=4).filter(|machine| faults.is_cut_off(*machine));
            assert_eq!(Vec::from_iter(victims.map(|it| it.to_string())).join(" "), cut_off);
        }
    }

    #[test]
    fn each_drawn_fault_has_an_effect_that_its_end_undoes() {
        for seed in 0..200 {
            let ([fault, end], mut faults) = (draw(&mut SeededRng(seed), 2, 1), Faults::default());
            let lasts = faults.apply(fault, &[1, 2, 3]) && faults.apply(end, &[1, 2, 3]);
            assert_ne!(lasts, fault.verb.is_interruption(), "{fault}");
            assert_eq!(faults, Faults::default(), "{fault}");
        }
    }
}
