//! A state of the exhaustive search: its default step, its deviations, and its fingerprint.

use std::hash::{DefaultHasher, Hasher as _};

use crate::core::exhaustive::situation::Situation;
use crate::core::script::Stage;
use crate::core::wire::{Body, DiskOp};
use crate::core::{Cluster, Ids};

/// A running script, and its position in the events of its situation.
#[derive(Clone)]
pub(super) struct SearchState<'a, L: Ids> {
    situation: &'a Situation,
    stage: Stage<L>,
    /// The index of the next event.
    event: usize,
    /// The part of that event that has passed, if it is a `run`.
    passed_us: u64,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// Delivers the oldest message from one node to another.
    Deliver(u64, u64),
    Flush(u64),
    /// The next event of the situation. Of a `run`, only the time until the next deadline.
    Event,
    /// The commands of a `may` line.
    Commands(String),
}

impl<'a, L: Ids> SearchState<'a, L> {
    pub(super) fn new(situation: &'a Situation, path: &mut Vec<String>) -> Self {
        let mut state = Self { situation, stage: Stage::default(), event: 0, passed_us: 0 };
        situation.setup.iter().for_each(|line| state.run(line, path));
        state.run("auto-work", path);
        state.stage.cluster.iter_mut().for_each(|cluster| cluster.trace = None);
        state
    }

    fn cluster(&self) -> &Cluster<L> {
        self.stage.cluster.as_ref().expect("add-nodes comes first")
    }

    /// Deliveries in the order of sending, and then flushes. Messages outrun the disks, because that exposes early responses.
    fn pending(&self) -> impl Iterator<Item = Step> {
        let disks = self.cluster().nodes.values().filter(|node| {
            !node.disk_hangs && node.behind.iter().any(|(_, op)| !matches!(op, DiskOp::Committed(_)))
        });
        let messages = self.cluster().net.iter().map(|envelope| Step::Deliver(envelope.from, envelope.to));
        messages.chain(disks.map(|node| Step::Flush(node.id)))
    }

    pub(super) fn is_idle(&self) -> bool {
        self.pending().next().is_none()
    }

    /// `None` at the end of the schedule.
    pub(super) fn default_step(&self) -> Option<Step> {
        self.pending().next().or((self.event < self.situation.events.len()).then_some(Step::Event))
    }

    /// The steps that the situation allows in place of the default one.
    pub(super) fn deviations(&self) -> Vec<Step> {
        let Some(default) = self.default_step() else { return Vec::new() };
        let cluster = self.cluster();
        let nodes = match default {
            // A message to a node that is down, and the notice of a loss, are consequences of an earlier fault.
            Step::Deliver(_, to) if !cluster.node(to).up || matches!(cluster.net[0].body, Body::Lost) => {
                return Vec::new();
            }
            Step::Deliver(_, id) | Step::Flush(id) => vec![id],
            _ => cluster.awake(),
        };
        let mut steps = Vec::new();
        let mut add = |step: Step| {
            if step != default && !steps.contains(&step) {
                steps.push(step);
            }
        };
        for line in &self.situation.allowed {
            let line = match default {
                Step::Deliver(from, to) => line.replace("$link", &format!("{from}->{to}")),
                Step::Flush(id) => line.replace("$disk", &id.to_string()),
                _ => line.clone(),
            };
            match line.as_str() {
                "reorder" => self.pending().for_each(&mut add),
                "hurry" if self.event < self.situation.events.len() => add(Step::Event),
                _ if line == "hurry" || line.contains("$link") || line.contains("$disk") => {}
                _ => nodes.iter().for_each(|id| add(Step::Commands(line.replace("$node", &id.to_string())))),
            }
        }
        steps
    }

    pub(super) fn take(&mut self, step: &Step, path: &mut Vec<String>) {
        match step {
            Step::Deliver(from, to) => self.run_command(format!("deliver {from}->{to} 1"), path),
            Step::Flush(id) => self.run_command(format!("flush {id}"), path),
            Step::Commands(line) => self.run(line, path),
            Step::Event => self.take_event(path),
        }
    }

    fn take_event(&mut self, path: &mut Vec<String>) {
        let line = &self.situation.events[self.event];
        let Some(ms) = line.strip_prefix("run ") else {
            self.event += 1;
            return self.run(line, path);
        };
        let left_us = ms.parse::<u64>().expect("`run` takes milliseconds") * 1000 - self.passed_us;
        let deadlines = self.cluster().awake().into_iter().filter_map(|id| self.cluster().due_in_us(id));
        // The time to a deadline is rounded down.
        let us = deadlines.map(|us| us + 1).fold(left_us, u64::min);
        self.passed_us += us;
        if us == left_us {
            (self.event, self.passed_us) = (self.event + 1, 0);
        }
        self.run_command(format!("tick {us}us"), path);
    }

    /// Runs the commands of a line. Skips those that a deviation has made impossible, such as a proposal to a node that is down.
    pub(super) fn run(&mut self, line: &str, path: &mut Vec<String>) {
        for command in line.split("; ") {
            let command = match self.stage.cluster.as_ref().and_then(Cluster::leader) {
                Some(leader) => command.replace("$leader", &leader.to_string()),
                None if command.contains("$leader") => continue,
                None => command.to_owned(),
            };
            let mut words = command.split(' ');
            let is_possible = match (words.next(), words.next().and_then(|word| word.parse().ok())) {
                (Some("add-nodes" | "pass" | "tick" | "run"), _) | (_, None) => true,
                (name, Some(id)) => self.cluster().node(id).up != (name == Some("restart")),
            };
            if is_possible {
                self.run_command(command, path);
            }
        }
    }

    fn run_command(&mut self, command: String, path: &mut Vec<String>) {
        // Recorded first, because a violation is a panic.
        path.push(command);
        self.stage.run(&path[path.len() - 1]);
    }

    /// A hash of all that can influence a later step or check, including the history that the invariants keep.
    ///
    /// It covers the derived `Debug` output, so a new field of a replica or a node is included by itself. The patterns have no `..`, so
    /// a new field of the cluster does not compile until it is listed. Only statistics and the supply of unused request numbers are left out.
    pub(super) fn fingerprint(&self) -> u128 {
        let Self { situation: _, stage: Stage { cluster: _, held, auto_work, trace: _ }, event, passed_us } =
            self;
        let Cluster {
            nodes,
            net,
            cut,
            flapping,
            slow,
            now_us,
            options,
            failover,
            rotation,
            oracle,
            rng,
            lease_reads,
            saves_commit,
            sends_state,
            announce,
            hints,
            candidates,
            pre_candidates,
            ops,
            trace: _,
            requests: _,
            tally: _,
            hash: _,
        } = self.cluster();
        let network = (net, held, cut, flapping, slow);
        let settings =
            (options, failover, rotation, lease_reads, saves_commit, sends_state, announce, hints, auto_work);
        let history = (oracle, candidates, pre_candidates, ops);
        let text = format!("{:?}", (nodes, network, settings, history, now_us, rng, event, passed_us));
        let [high, low] = [0, 1].map(|half| {
            let mut hasher = DefaultHasher::new();
            hasher.write_u8(half);
            hasher.write(text.as_bytes());
            u128::from(hasher.finish())
        });
        high << 64 | low
    }
}
