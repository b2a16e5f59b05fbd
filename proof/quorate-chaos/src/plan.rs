//! The plan of a round: derived from the seed alone, so that a run can be repeated.

use std::time::Duration;

use quorate_sim::rng::SeededRng;

/// One action of a plan.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Step {
    /// Time since the start of the round.
    pub(crate) at: Duration,
    /// Duration, if the action has one.
    pub(crate) lasts: Duration,
    pub(crate) what: What,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum What {
    /// Something is done to processes and undone later.
    Processes(Blow, Whom),
    /// A fault of some links.
    Links(Shape, Harm),
    FillDisk,
    Transfer,
    Snapshot,
    AddMember,
    RemoveMember,
    ReplaceMember,
}

/// An action on a process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Blow {
    /// SIGKILL, followed by a restart.
    Kill,
    /// SIGSTOP, and SIGCONT later.
    Halt,
    /// SIGTERM, followed by a restart.
    Terminate,
}

/// The affected nodes, determined when the action happens.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Whom {
    Leader,
    /// One node, by its position modulo the number of nodes.
    Any(u64),
    /// A majority, starting with this node.
    Majority(u64),
    All,
}

/// The affected links.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Shape {
    /// Both directions between the leader and all other nodes. Clients still reach the leader.
    Leader,
    /// The same for the leader and one other node, which still hear each other.
    LeaderAndOne(u64),
    /// Both directions between two nodes and all others.
    Two(u64),
    /// From the leader to the others, not back.
    FromLeader,
    /// From the others to the leader, not back.
    ToLeader,
    /// Both directions between all nodes that are not neighbours in a ring, so that reachability is not transitive.
    Ring,
    /// One direction of one link.
    One(u64, u64),
    /// Both directions between one node and its clients.
    Clients(u64),
    /// All links between nodes.
    All,
}

/// A fault of links.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Harm {
    Cut,
    HalfOpen,
    Refused,
    Slow(Duration),
}

/// The plan of a round: the behaviour of clients, and the faults.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Plan {
    pub(crate) lasts: Duration,
    pub(crate) keys: u64,
    /// Maximum size of a value.
    pub(crate) value_bytes: u64,
    /// Maximum pause of a client between two operations.
    pub(crate) pause: Duration,
    /// Maximum timeout of a client.
    pub(crate) timeout: Duration,
    pub(crate) steps: Vec<Step>,
}

const KINDS: u64 = 10;

fn ms(rng: &mut SeededRng, from: u64, to: u64) -> Duration {
    Duration::from_millis(from + rng.below(to - from))
}

pub(crate) fn one_of(rng: &mut SeededRng, numbers: &[u64]) -> u64 {
    rng.pick(numbers).copied().unwrap_or(0)
}

impl Plan {
    /// Draws the plan of a round that takes at most `lasts`.
    pub(crate) fn draw(seed: u64, round: u64, lasts: Duration) -> Self {
        let mut rng = SeededRng(seed.wrapping_mul(0x9E37_79B9_7F4A_7C15) ^ round);
        let longest = u64::try_from(lasts.as_millis()).unwrap_or(u64::MAX).max(6001);
        let lasts = ms(&mut rng, 6000, longest);
        // Each round has its own mixture of faults, so that rare pairs also occur without others.
        let kinds: Vec<u64> = (0..KINDS).filter(|_| rng.chance(1, 2)).collect();
        let kinds = if kinds.len() < 2 { (0..KINDS).collect() } else { kinds };
        let gap = one_of(&mut rng, &[300, 1000, 2500]);
        let mut plan = Self {
            lasts,
            keys: 3 + rng.below(5),
            value_bytes: one_of(&mut rng, &[100, 4000, 100_000]),
            pause: ms(&mut rng, 1, 25),
            timeout: ms(&mut rng, 1000, 5000),
            steps: Vec::new(),
        };
        let mut at = ms(&mut rng, 0, 500);
        while at < lasts {
            let what = What::draw(one_of(&mut rng, &kinds), &mut rng);
            let lasts = if rng.chance(1, 6) { ms(&mut rng, 2000, 10_000) } else { ms(&mut rng, 100, 2500) };
            plan.steps.push(Step { at, lasts, what });
            at += ms(&mut rng, 50, 2 * gap);
        }
        plan
    }
}

impl Plan {
    /// Drops all steps after `lasts`.
    pub(crate) fn shorten(&mut self, lasts: Duration) {
        self.lasts = self.lasts.min(lasts);
        self.steps.retain(|step| step.at < self.lasts);
    }
}

impl What {
    fn draw(kind: u64, rng: &mut SeededRng) -> Self {
        match kind {
            0 => Self::Processes(Blow::Kill, Whom::draw(rng)),
            1 => Self::Processes(Blow::Halt, Whom::draw(rng)),
            2 if rng.chance(1, 3) => Self::Processes(Blow::Terminate, Whom::draw(rng)),
            2 => Self::Processes(Blow::Kill, Whom::Leader),
            3 => Self::Links(Shape::draw(rng), Harm::Cut),
            4 => Self::Links(Shape::draw(rng), Harm::HalfOpen),
            5 => Self::Links(Shape::draw(rng), Harm::Refused),
            6 => Self::Links(Shape::draw(rng), Harm::Slow(ms(rng, 5, 800))),
            7 => Self::FillDisk,
            8 if rng.chance(1, 2) => Self::Transfer,
            8 => Self::Snapshot,
            _ => match rng.below(3) {
                0 => Self::AddMember,
                1 => Self::RemoveMember,
                _ => Self::ReplaceMember,
            },
        }
    }
}

impl Whom {
    fn draw(rng: &mut SeededRng) -> Self {
        match rng.below(10) {
            0..4 => Self::Leader,
            4..8 => Self::Any(rng.below(60)),
            8 => Self::Majority(rng.below(60)),
            _ => Self::All,
        }
    }
}

impl Shape {
    fn draw(rng: &mut SeededRng) -> Self {
        match rng.below(9) {
            0 => Self::Leader,
            1 => Self::Two(rng.below(60)),
            2 => Self::FromLeader,
            3 => Self::ToLeader,
            4 => Self::Ring,
            5 => Self::One(rng.below(60), rng.below(60)),
            6 => Self::Clients(rng.below(60)),
            7 => Self::LeaderAndOne(rng.below(60)),
            _ => Self::All,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_seed_repeats_its_rounds_and_no_two_are_alike() {
        let draw = |seed, round| Plan::draw(seed, round, Duration::from_secs(20));
        assert_eq!(draw(7, 3), draw(7, 3));
        assert_ne!(draw(7, 3), draw(7, 4));
        assert_ne!(draw(7, 3), draw(8, 3));
    }

    #[test]
    fn all_that_can_happen_does_and_in_its_time() {
        let mut seen = std::collections::BTreeSet::new();
        for round in 0..200 {
            let plan = Plan::draw(1, round, Duration::from_secs(20));
            assert!(!plan.steps.is_empty());
            assert!(
                plan.steps.iter().all(|step| step.at < plan.lasts && step.lasts < Duration::from_secs(10))
            );
            // The variants, without their numbers.
            seen.extend(
                plan.steps.iter().map(|step| format!("{:?}", step.what).replace(char::is_numeric, "")),
            );
        }
        let all = |begin: &str| seen.iter().filter(|what| what.starts_with(begin)).count();
        assert_eq!((all("Processes("), all("Links("), seen.len()), (12, 36, 54), "{seen:#?}");
    }
}
