//! Runs each script in `scripts`: blocks of commands, each with `----` and the expected trace. `REWRITE=1` rewrites the traces.
//!
//! | command | effect |
//! |---|---|
//! | `voters 3` | a healthy cluster that voter 1 leads |
//! | `set 2 full stuck` | the faults of a voter: `slow`, `full`, `hangs`, `repairing`, `losing`, `damaged`, `stuck`, `log-only`, `preferred` |
//! | `cut 1 2`, `small 1 2`, `mend 1 2` | a link carries nothing, only small messages, or all |
//! | `write` | the leader appends an entry |
//! | `far 2` | that voter needs a snapshot |
//! | `crash 1` | all links of that voter are cut, and it no longer leads |
//! | `pass 10` | this many election timeouts pass |

use std::fmt::Write as _;
use std::fs;
use std::path::Path;

use quorate_core::Time;

use crate::cluster::{Clock, Cluster, Step, TIMEOUT};
use crate::world::{Disk, Id, Link, State, Voter, World};

struct Script {
    world: World,
    cluster: Cluster,
    clock: Clock,
}

impl Script {
    fn new(voters: usize) -> Self {
        Self {
            world: World::new(vec![Voter::default(); voters]),
            cluster: Cluster { leader: Some(0), logs: Default::default(), far_behind: None },
            clock: Clock { now: Time::ZERO, changed: Time::ZERO, holds: Default::default() },
        }
    }

    fn run(&mut self, command: &str, trace: &mut String) {
        let words = Vec::from_iter(command.split_whitespace());
        let number = |at: usize| words[at].parse::<usize>().unwrap();
        let id = |at: usize| number(at) - 1;
        match words[0] {
            "voters" => *self = Self::new(number(1)),
            "set" => self.world.voters[id(1)] = voter(&words[2..]),
            "cut" => self.world.set_link(id(1), id(2), Link::Cut),
            "small" => self.world.set_link(id(1), id(2), Link::SmallOnly),
            "mend" => self.world.set_link(id(1), id(2), Link::Works),
            "write" => self.cluster = self.cluster.led_by(&self.world, self.cluster.leader.unwrap()),
            "far" => {
                self.cluster.logs = self.cluster.logs.map(|log| log + 1);
                self.cluster.logs[id(1)] = 0;
                self.cluster.far_behind = Some(id(1));
            }
            "crash" => self.crash(id(1)),
            "pass" => self.pass(number(1), trace),
            other => panic!("unknown command {other}"),
        }
    }

    fn crash(&mut self, id: Id) {
        for other in self.world.ids().filter(|other| *other != id) {
            self.world.set_link(id, other, Link::Cut);
        }
        if self.cluster.leader.take_if(|leader| *leader == id).is_some() {
            self.clock.changed = self.clock.now;
        }
    }

    fn pass(&mut self, timeouts: usize, trace: &mut String) {
        for _ in 0..timeouts {
            while let Some(step) = self.cluster.steps(&self.world, &self.clock).first() {
                self.take(*step, trace);
            }
            self.clock.now = self.clock.now + TIMEOUT;
        }

        let leader = self.cluster.leader.map_or("no voter".to_owned(), |id| (id + 1).to_string());
        let writes = if self.cluster.accepts_writes(&self.world) { "succeed" } else { "fail" };
        writeln!(trace, "{:>3}: {leader} leads, and writes {writes}", self.clock.now.0.as_secs()).unwrap();
    }

    fn take(&mut self, step: Step, trace: &mut String) {
        let next = self.cluster.after(&self.world, step);
        let text = match step {
            Step::Transfer { from, to } if next.leader.is_none() => {
                format!("{} transfers to {}, in vain", from + 1, to + 1)
            }
            Step::Transfer { from, to } => format!("{} transfers to {}", from + 1, to + 1),
            Step::Resign { from, to } => format!("{} resigns in favour of {}", from + 1, to + 1),
            Step::Fetch { voter, donor } => format!("{} fetches from {}", voter + 1, donor + 1),
            Step::Elect(voter) => format!("{} is elected", voter + 1),
        };
        writeln!(trace, "{:>3}: {text}", self.clock.now.0.as_secs()).unwrap();

        if let Step::Transfer { from, to } | Step::Resign { from, to } = step {
            self.clock.holds[from] = self.cluster.hold_after(&self.world, &self.clock, from, to);
        }
        if next.leader != self.cluster.leader {
            self.clock.changed = self.clock.now;
        }
        self.cluster = next;
    }
}

fn voter(faults: &[&str]) -> Voter {
    let mut voter = Voter::default();
    for fault in faults {
        match *fault {
            "slow" => voter.disk = Disk::Slow,
            "full" => voter.disk = Disk::Full,
            "hangs" => voter.disk = Disk::Hangs,
            "repairing" => voter.disk = Disk::Repairing,
            "losing" => voter.disk = Disk::Losing,
            "damaged" => voter.state = State::Damaged,
            "stuck" => voter.state = State::Stuck,
            "log-only" => voter.state = State::LogOnly,
            "preferred" => voter.is_preferred = true,
            other => panic!("unknown fault {other}"),
        }
    }
    voter
}

/// The text of a script with the traces of this run.
fn with_traces(text: &str) -> String {
    let mut script = Script::new(1);
    let mut blocks = Vec::new();
    for block in text.trim_end().split("\n\n") {
        let commands = block.split("\n----").next().unwrap();
        let mut trace = String::new();
        for command in commands.lines().filter(|line| !line.starts_with('#')) {
            script.run(command, &mut trace);
        }
        blocks.push(format!("{commands}\n----\n{trace}"));
    }
    blocks.join("\n")
}

#[test]
fn each_script_has_its_trace() {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("scripts");
    let paths = Vec::from_iter(fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path()));
    assert!(!paths.is_empty());
    for path in paths {
        let expected = fs::read_to_string(&path).unwrap();
        let actual = with_traces(&expected);
        if std::env::var_os("REWRITE").is_some() {
            fs::write(&path, actual).unwrap();
        } else {
            assert!(actual == expected, "{} has another trace:\n{actual}", path.display());
        }
    }
}
