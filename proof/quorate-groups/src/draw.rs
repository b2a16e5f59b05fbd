//! Draws a sequence from a seed.
//!
//! A sequence is a few episodes. Each has one victim, so that most groups keep a majority and must go on. Changes of groups come
//! before, between and after its faults.

use quorate_node::testing::Random;

use crate::acts::{Act, Acts, Verb};

/// The ids of ordinary groups begin at 1, and end here at most. They are few, so that acts meet.
const GROUPS_MAX: u64 = 6;

struct Draw {
    random: Random,
    acts: Vec<Act>,
    nodes: Vec<u64>,
    last_node: u64,
    groups: u64,
}

pub(crate) fn draw(seed: u64) -> Acts {
    let mut random = Random::new(seed);
    let (size, groups) = (random.pick([3, 3, 4, 4, 5]), 2 + random.below(GROUPS_MAX - 1));
    let mut draw = Draw { random, acts: Vec::new(), nodes: (1..=size).collect(), last_node: size, groups };
    draw.add(Verb::Form, &[size]);
    (1..=groups).for_each(|group| draw.place(Verb::Create, group));
    draw.add(Verb::Wait, &[]);
    for _ in 0..3 + draw.random.below(3) {
        match draw.random.below(20) {
            0 | 1 => draw.change_nodes(),
            2 | 3 => draw.illness(),
            4 => draw.crowd(),
            5 => draw.move_onto_dead_node(),
            _ => draw.faults(),
        }
    }
    Acts(draw.acts)
}

impl Draw {
    fn faults(&mut self) {
        let (victim, is_busy) = (self.node(), self.chance(2));
        self.add(if is_busy { Verb::Busy } else { Verb::Rest }, &[]);
        if is_busy || self.chance(3) {
            self.changes();
        }
        self.fault(victim);
        if self.chance(2) {
            self.pass();
            self.changes();
        }
        if self.chance(4) {
            let second = self.node();
            self.fault(second);
        }
        if !self.chance(4) {
            self.add(Verb::Serve, &[]);
        }
        if self.chance(4) {
            // A hung disk, or a lost quorum, is noticed only after two election timeouts.
            self.add(Verb::Pass, &[2200]);
            self.add(Verb::Serve, &[]);
        }
        if self.chance(2) {
            self.changes();
        }
        let end = self.random.pick([Verb::Heal, Verb::Heal, Verb::Heal, Verb::Check]);
        self.add(end, &[]);
        self.pass();
    }

    fn fault(&mut self, victim: u64) {
        let other = std::iter::repeat_with(|| self.node()).find(|other| *other != victim).unwrap_or(0);
        let group = self.group();
        match self.random.below(20) {
            0 | 1 => {
                let changes = self.random.pick([4, 12, 40]);
                let changes = self.random.below(changes);
                self.add(Verb::PowerFailAt, &[victim, changes]);
                self.changes();
            }
            2 => {
                self.add(Verb::PowerFailAll, &[]);
                for node in self.nodes.clone().into_iter().filter(|node| *node != victim) {
                    self.add(Verb::Start, &[node]);
                }
            }
            3 => self.add(Verb::Cut, &[victim, other]),
            4 => {
                self.add(Verb::Cut, &[victim, other]);
                self.add(Verb::Cut, &[other, victim]);
            }
            5 => self.add(Verb::Poison, &[victim, group]),
            6 | 7 => {
                let (ms, end) = (self.random.pick([10, 50]), self.random.pick([Verb::Kill, Verb::PowerFail]));
                self.add(Verb::Slow, &[victim, ms]);
                self.changes();
                self.add(end, &[victim]);
                self.add(Verb::Start, &[victim]);
            }
            _ => {
                use Verb::{Deafen, Fill, Halt, Hang, Isolate, Kill, Mute, PowerFail, Stop};
                let verb = self
                    .random
                    .pick([Kill, Stop, Halt, PowerFail, Isolate, Isolate, Deafen, Mute, Hang, Fill]);
                self.add(verb, &[victim]);
            }
        }
    }

    /// Up to three changes, often of one group.
    fn changes(&mut self) {
        let mut group = self.group();
        for _ in 0..=self.random.below(3) {
            if self.chance(3) {
                group = self.group();
            }
            match self.random.below(16) {
                0..6 => self.place(Verb::Move, group),
                6..10 => {
                    let count = self.random.pick([10, 40, 120]);
                    self.add(Verb::Burst, &[group, count]);
                }
                10 => self.place(Verb::Create, group),
                11 => self.add(Verb::Remove, &[group]),
                _ => self.replace(group),
            }
            self.pass();
        }
    }

    fn replace(&mut self, group: u64) {
        let removal = self.random.pick([Verb::Remove, Verb::Remove, Verb::Abandon]);
        self.add(removal, &[group]);
        self.add(Verb::Wait, &[]);
        if self.chance(2) {
            self.place(Verb::Create, group);
        } else {
            let (source, [voters, ..]) = (self.group(), self.placement());
            self.add(Verb::Copy, &[group, source, voters]);
        }
    }

    fn change_nodes(&mut self) {
        self.add(Verb::Busy, &[]);
        if self.nodes.len() == 3 || self.nodes.len() == 4 && self.chance(2) {
            self.last_node += 1;
            self.nodes.push(self.last_node);
            self.add(Verb::Join, &[]);
            self.changes();
        } else {
            let (node, dies) = (self.node(), self.random.below(2));
            self.nodes.retain(|other| *other != node);
            self.add(Verb::Retire, &[node, dies]);
        }
    }

    fn illness(&mut self) {
        let (node, poisoned, bloated) = (self.node(), self.group(), self.group());
        self.add(Verb::Check, &[]);
        self.add(Verb::Poison, &[node, poisoned]);
        self.add(Verb::Burst, &[poisoned, 10]);
        self.add(Verb::Bloat, &[bloated]);
        self.add(Verb::Prompt, &[]);
        self.add(Verb::Serve, &[]);
    }

    fn move_onto_dead_node(&mut self) {
        let (dead, group) = (self.node(), self.group());
        let others = self.nodes.iter().filter(|node| **node != dead).fold(0, |all, node| all * 10 + node);
        self.add(Verb::Check, &[]);
        self.add(Verb::Kill, &[dead]);
        self.add(Verb::Move, &[group, others % 10 * 10 + dead]);
        self.add(Verb::Wait, &[]);
        self.add(Verb::Move, &[group, others]);
        self.pass();
        self.add(Verb::Serve, &[]);
        self.add(Verb::Heal, &[]);
    }

    fn crowd(&mut self) {
        let (leader, voters) = (self.node(), self.nodes.iter().fold(0, |all, node| all * 10 + node));
        self.add(Verb::Crowd, &[30, voters, leader]);
        self.add(Verb::Rest, &[]);
        self.fault(leader);
        self.add(Verb::Serve, &[]);
        self.add(Verb::Heal, &[]);
    }

    fn place(&mut self, verb: Verb, group: u64) {
        let [voters, learners, preferred] = self.placement();
        self.add(verb, &[group, voters, learners, preferred]);
    }

    fn placement(&mut self) -> [u64; 3] {
        let mut nodes = self.nodes.clone();
        nodes.sort_by_cached_key(|_| self.random.below(u64::MAX));
        let count = self.random.pick([1, 2, 3, 3, 3, 3, 3, 3, 4, 5]);
        let learner = nodes.get(count).copied().filter(|_| self.chance(3));
        let preferred = nodes.first().copied().filter(|_| self.chance(3));
        nodes.truncate(count);
        nodes.sort_unstable();
        [nodes.iter().fold(0, |all, node| all * 10 + node), learner.unwrap_or(0), preferred.unwrap_or(0)]
    }

    /// Mostly so short that the next act meets the last one in flight.
    fn pass(&mut self) {
        let ms = self.random.pick([10, 40, 150, 800]);
        let ms = 1 + self.random.below(ms);
        self.add(Verb::Pass, &[ms]);
    }

    fn node(&mut self) -> u64 {
        self.nodes.get(self.random.below(self.nodes.len() as u64) as usize).copied().unwrap_or(1)
    }

    fn group(&mut self) -> u64 {
        1 + self.random.below(self.groups)
    }

    fn chance(&mut self, one_in: u64) -> bool {
        self.random.below(one_in) == 0
    }

    fn add(&mut self, verb: Verb, numbers: &[u64]) {
        self.acts.push(Act::new(verb, numbers));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::acts::VERBS;

    #[test]
    fn seeds_draw_all_acts_but_single_calls() {
        let drawn: Vec<Acts> = (0..100).map(draw).collect();
        assert!(drawn.iter().all(|acts| acts.to_string().parse().as_ref() == Ok(acts)));
        let is_drawn = |verb: Verb| drawn.iter().flat_map(|acts| &acts.0).any(|act| act.0 == verb);
        let missing = VERBS.iter().filter(|(verb, ..)| !is_drawn(*verb)).map(|(_, name, _)| *name);
        assert_eq!(missing.collect::<Vec<_>>(), ["write", "read", "lease"]);
    }
}
