//! Commands of the text scripts.
//!
//! A script begins with `add-nodes 3 [ids=adv] [pre-vote] [no-restore] [payload=2] [snapshot-after=5]
//! [keep=0] [failover=without-lease] [rotation=1] [no-elect] [hints] [relaxed] …`. In the other commands, `1` is any node and `1->2` is any link:
//!
//! - Rules: `(1,2,3)` stands for a majority of these voters, `2of(1,2*3,1of(4,5))` for other quorums.
//! - Tables: `reads=2of(1,2,3)`, `campaigners=(1,4)` or `no-log=(3)` make `init` and `change` tabulate their membership. With `finish`,
//!   the change then goes through a tabulated joint configuration.
//! - Members: `attributes 3 log-only`, `attributes 1 priority=2`, before they are in a membership.
//! - Clients: `init 1 (1,2,3)`, `propose 1 3`, `read 1`, `lease-read 1`.
//! - Operators: `campaign 1 [pre]`, `change 1 (1,2)(2,3) learners=(4) [finish]`, `transfer 1 3`, `snapshot 1`, `purge 1
//!   8`.
//! - Fetch: `fetch 1->2` lets node 1 ask node 2 once. Node 2 reads its entries when the request arrives, and sends them at `supply 2`.
//! - One effect: `write 1 [n]`, `flush 1 [n]`, `apply 1 [begin | end]`, `install 1`, `build 1`, `send 1->2`, `timeout
//!   1`, `take-over 1`, or `read-for 1->2` followed by `send-read 1` or `fail-read 1`. All effects of a node: `work 1`.
//! - Messages: `net` lists them; `deliver 1->2 [n]`, `drop 1->2`, `duplicate 1->2`, `delay 1->2`; `hold 1->2` keeps the
//!   oldest one back until `release`. `announce 1->2 3` makes the requests in flight name the committed entry at index 3 as their commit.
//! - Faults: `crash 1 [keep=n] [state]`, `restart 1`, `wipe 1` (crashes the node and erases its disk), `hang 1` (its
//!   disk, until `resume 1`), `clock 1 -40000` (drift in parts per million, before any time passes), `partition (1,2)`, `cut 1->2`,
//!   `heal`.
//! - Failover: `failover=after-timeout,at-lease-end` gives node 1 the first mode, and the others the last. `unreachable 2->1` and
//!   `reachable 2->1` are reports to node 2. `kill 1` is a crash that is reported to all nodes.
//! - Checks: `expect leader=3 candidates=3 pre-candidates=2,3` names the leader, and the nodes that have requested votes and pre-votes since
//!   the last `expect`; each is optional, and may be `none`. `recover` ends all faults, and requires a write that all members apply.
//! - Time: `pass 50` only advances the clock by 50 ms, `tick 50` also fires due timeouts, and `run 500` also does all
//!   resulting work. `stabilize` does all work without passing time. `run 500 (2,3)` and `stabilize (2,3)` run only
//!   these nodes; messages to the others wait. `tick 50us` takes microseconds. After `auto-work`, each command is followed
//!   by all work of the nodes except flushes.
//! - Output: `status`, `log 1`, `peers 1`, `members 1`, `image 1` (its snapshot), `quorum …`. Before a command, `quiet`
//!   hides its trace and `brief` hides the messages in it.

mod syntax;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_check::Violation;
use quorate_check::rng::SeededRng;
use quorate_core::log::next_index;
use quorate_core::membership::Role;
use quorate_core::{Membership, Options, VoterAttributes};

pub use self::syntax::check;
use crate::core::cluster::{Announce, Cluster, Hints};
use crate::core::failover::FailoverModes;
use crate::core::wire::{Body, Config, Disk, Envelope, Image, Members, Opt};
use crate::core::{Adv, Ids, Std, bars, rules, tables};
use crate::invariants::quorum::{commits, finds, is_tabulated};
use crate::trace::Trace;

/// A running script, with either kind of leader id.
pub enum Script {
    Std(Stage<Std>),
    Adv(Stage<Adv>),
}

/// Plays the commands of a script, and ignores the traces that it expects. Returns the commands with their traces, up to a violation.
pub fn replay(text: &str) -> (String, Result<(), Violation>) {
    if text.contains("ids=adv") { replay_as::<Adv>(text) } else { replay_as::<Std>(text) }
}

/// Whether a replay has ended at a command that is impossible in its state, such as `hold` without a message.
pub fn is_impossible_command(violation: &Violation) -> bool {
    violation.rule.starts_with(concat!("panic (", file!()))
}

/// The commands of a script, with their line numbers. A trace reaches from `----` to the next empty line.
fn commands(text: &str) -> impl Iterator<Item = (usize, &str)> {
    let mut is_trace = false;
    (1..).zip(text.lines()).filter(move |(_, line)| {
        is_trace = *line == "----" || is_trace && !line.is_empty();
        !is_trace && !line.is_empty()
    })
}

fn replay_as<L: Ids>(text: &str) -> (String, Result<(), Violation>) {
    let (mut stage, mut output) = (Stage::<L>::default(), String::new());
    let result = crate::run::catch(|| {
        for (_, command) in commands(text) {
            output += &format!("{command}\n");
            output.extend(stage.run(command).iter().map(|line| format!("    {line}\n")));
        }
    });
    output.extend(stage.trace.take().iter().map(|line| format!("    {}\n", line.text)));
    (output, result)
}

/// The cluster of a script, after `add-nodes`.
#[derive(Clone)]
pub struct Stage<L: Ids> {
    pub(super) cluster: Option<Cluster<L>>,
    /// Messages held back.
    pub(super) held: Vec<Envelope<L>>,
    pub(super) auto_work: bool,
    pub(super) trace: Trace,
}

impl<L: Ids> Default for Stage<L> {
    fn default() -> Self {
        Self { cluster: None, held: Vec::new(), auto_work: false, trace: Trace::default() }
    }
}

impl<L: Ids> Stage<L> {
    /// Runs one command and returns its trace.
    pub fn run(&mut self, command: &str) -> Vec<String> {
        let mut words: Vec<&str> = command.split_whitespace().collect();
        let quiet = words.first() == Some(&"quiet");
        let brief = words.first() == Some(&"brief");
        if quiet || brief {
            words.remove(0);
        }
        match words.as_slice() {
            ["add-nodes", count, rest @ ..] => self.add_nodes(count.parse().unwrap(), rest),
            [comment, ..] if comment.starts_with('#') => return Vec::new(),
            ["auto-work"] => self.auto_work = true,
            ["expect", rest @ ..] => self.cluster.as_mut().expect("add-nodes comes first").expect(rest),
            ["recover"] => {
                let mut cluster = self.cluster.take().expect("add-nodes comes first");
                cluster.net.append(&mut self.held);
                self.cluster = Some(cluster.recovered());
            }
            ["quorum", rest @ ..] => return bars::draw(rest),
            ["vote-quorum", rest @ ..] => return bars::draw_vote(rest),
            ["quorums", rules, has] => return bars::draw_quorums(rules, has),
            [name, rest @ ..] => {
                let cluster = self.cluster.as_mut().expect("add-nodes comes first");
                let known = hold(&mut self.held, &mut cluster.net, name, rest)
                    || cluster.effect(name, rest)
                    || cluster.demand(name, rest)
                    || cluster.message(name, rest)
                    || cluster.inject_fault(name, rest)
                    || cluster.look(name, rest);
                assert!(known, "unknown command: {command}");
            }
            [] => {}
        }
        if let Some(cluster) = self.cluster.as_mut().filter(|_| self.auto_work) {
            cluster.work_without_flush();
            // Otherwise the random numbers would depend on the number of earlier steps, and no two schedules would reach the same state.
            cluster.rng = SeededRng(cluster.now_us);
        }
        let lines = self.trace.take().into_iter().map(|line| line.text);
        lines.filter(|line| !(quiet || brief && line.contains("->"))).collect()
    }

    fn add_nodes(&mut self, count: u64, rest: &[&str]) {
        let options = options(rest);
        let cluster = self.cluster.get_or_insert_with(|| Cluster::new(options, 1, Some(self.trace.clone())));
        if rest.contains(&"hints") {
            cluster.hints = Hints::True;
        }
        if rest.contains(&"relaxed") {
            cluster.announce = Announce::Applied;
        }
        for _ in 0..count {
            cluster.add_node(Default::default());
        }
        if let Some(modes) = named(rest, "failover") {
            let rotation = named(rest, "rotation").map_or(0, |rotation| rotation.parse().unwrap());
            cluster.set_failover(FailoverModes::parse(modes), rotation);
        }
    }
}

/// Holds back the oldest message of a link, or releases all messages held back.
fn hold<L: Ids>(held: &mut Vec<Envelope<L>>, net: &mut Vec<Envelope<L>>, name: &str, rest: &[&str]) -> bool {
    match name {
        "hold" => {
            let way = link(rest[0]);
            let at = net.iter().position(|envelope| (envelope.from, envelope.to) == way);
            held.push(net.remove(at.expect("the link has no message to hold")));
        }
        "release" => net.append(held),
        _ => return false,
    }
    true
}

fn options(rest: &[&str]) -> Options {
    let mut options =
        Options { heartbeat_min_interval: Duration::ZERO, snapshot_after: None, ..Options::default() };
    for word in rest {
        let (name, value) = word.split_once('=').unwrap_or((word, "0"));
        let number = || value.parse().unwrap();
        match name {
            "ids" | "failover" | "rotation" | "hints" | "relaxed" => {}
            "no-elect" => options.elect = false,
            "pre-vote" => options.pre_vote = true,
            "no-restore" => options.restore_leader = false,
            "no-finish" => options.finish_joint = false,
            "allow-reversion" => options.allow_log_reversion = true,
            "payload" => options.payload_entries_max = number(),
            "inflight" => options.inflight_entries_max = number(),
            "snapshot-after" => options.snapshot_after = Some(number()),
            "keep" => options.keep_in_log = number(),
            "disk-stall" => options.disk_stall_max = Some(Duration::from_millis(number())),
            _ => panic!("unknown option: {word}"),
        }
    }
    options
}

/// Parses the membership of `init` or `change`.
fn membership(rest: &[&str]) -> Membership<u64> {
    let [learners, campaigners, no_log] =
        ["learners", "campaigners", "no-log"].map(|name| named(rest, name).map(|text| sets(text).remove(0)));
    let writes = Membership::with_rules(rules::parse(rest[1]), learners.unwrap_or_default());
    let reads = named(rest, "reads").map(|text| Membership::with_rules(rules::parse(text), []));
    if reads.is_none() && campaigners.is_none() && no_log.is_none() {
        return writes;
    }
    let voters = &writes.voters() | &reads.as_ref().unwrap_or(&writes).voters();
    let (campaigners, no_log) = (campaigners.unwrap_or_else(|| writes.voters()), no_log.unwrap_or_default());
    let role =
        |id: &u64| (*id, Role { campaigns: campaigners.contains(id), receives_log: !no_log.contains(id) });
    let nodes = voters.iter().chain(&campaigners).chain(writes.learners()).map(role).collect();
    let is_read =
        |has: &dyn Fn(u64) -> bool| reads.as_ref().map_or_else(|| finds(&writes, has), |it| commits(it, has));
    tables::tabulate(nodes, voters, &is_read, &|has| commits(&writes, has)).expect("the membership is valid")
}

/// Parses voter sets such as `(1,2)(2,3)`.
fn sets(text: &str) -> Vec<BTreeSet<u64>> {
    let groups = text.split(['(', ')']).filter(|group| !group.is_empty());
    groups.map(|group| group.split(',').map(|id| id.parse().unwrap()).collect()).collect()
}

fn link(text: &str) -> (u64, u64) {
    let (from, to) = text.split_once("->").unwrap();
    (from.parse().unwrap(), to.parse().unwrap())
}

fn number(rest: &[&str], at: usize, default: u64) -> u64 {
    rest.get(at).and_then(|word| word.parse().ok()).unwrap_or(default)
}

fn named<'a>(rest: &[&'a str], name: &str) -> Option<&'a str> {
    rest.iter().find_map(|word| word.strip_prefix(name)?.strip_prefix('='))
}

impl<L: Ids> Cluster<L> {
    /// Effects of a node.
    fn effect(&mut self, name: &str, rest: &[&str]) -> bool {
        let id = number(rest, 0, 0);
        match name {
            "write" => {
                self.pass_commit_on(id);
                (0..number(rest, 1, u64::MAX)).take_while(|_| self.write(id)).for_each(drop);
            }
            "flush" => drop(self.flush(id, number(rest, 1, 1 << 20) as usize)),
            "apply" => match rest.get(1) {
                Some(&"begin") => drop(self.apply_begin(id)),
                Some(_) => drop(self.apply_end(id)),
                None => while self.apply_begin(id) | self.apply_end(id) {},
            },
            "install" => drop(self.install_begin(id) | self.install_end(id)),
            "build" => drop(self.build_begin(id) | self.build_end(id)),
            "take-over" => drop(self.take_over(id)),
            "supply" => drop(self.supply_end(id)),
            "work" => drop(self.work(id)),
            "send" => {
                let (from, to) = link(rest[0]);
                self.ask(from, to);
                self.heartbeat(from, to);
                self.pass_commit_on(from);
                while self.append_begin(from, to) {
                    self.append_end(from, 0);
                }
                self.send_snapshot(from, to);
            }
            "read-for" => drop(self.append_begin(link(rest[0]).0, link(rest[0]).1)),
            "fail-read" => self.fail_read(id),
            "send-read" => drop(self.append_end(id, number(rest, 1, 0))),
            "timeout" => {
                let node = self.node(id);
                let deadline = node.replica.deadline().expect("the node has no deadline");
                self.now_us = self.now_us.max(deadline.0.as_micros() as u64 + 1 - node.clock.offset_us);
                self.timeout(id);
            }
            _ => return false,
        }
        true
    }

    /// Requests of clients and operators.
    fn demand(&mut self, name: &str, rest: &[&str]) -> bool {
        let id = number(rest, 0, 0);
        match name {
            "attributes" => {
                let priority = named(rest, "priority").map_or(0, |priority| priority.parse().unwrap());
                self.set_attributes(id, VoterAttributes { log_only: rest.contains(&"log-only"), priority });
            }
            "init" => assert!(self.initialize_as(id, membership(rest)), "only a new voter can initialize"),
            "propose" => {
                if let Err(refusal) = self.propose(id, number(rest, 1, 1)) {
                    self.say(|| format!("{id} refuses: {refusal:?}"));
                }
            }
            "read" => {
                if let Err(refusal) = self.read(id) {
                    self.say(|| format!("{id} refuses: {refusal:?}"));
                }
            }
            "lease-read" => {
                if !self.read_leased(id) {
                    self.say(|| format!("{id} has no lease"));
                }
            }
            "campaign" => self.elect(id, rest.contains(&"pre")),
            "change" => {
                let (next, finish) = (membership(rest), rest.contains(&"finish").then_some(false));
                let old = &self.node(id).replica.effective_membership().membership;
                let proposed = match finish {
                    Some(_) if is_tabulated(&next) && old.is_valid() => {
                        self.change_through(id, tables::joint(old, &next), next)
                    }
                    _ => self.change(id, next, finish),
                };
                if let Err(refusal) = proposed {
                    self.say(|| format!("{id} refuses: {refusal:?}"));
                }
            }
            "fetch" => self.fetch(link(rest[0]).0, link(rest[0]).1),
            "transfer" => self.transfer(id, number(rest, 1, 0)),
            "snapshot" => self.replica(id).snapshot_now(),
            "purge" => self.replica(id).purge(number(rest, 1, 0)),
            _ => return false,
        }
        true
    }

    /// Operations on messages in flight.
    fn message(&mut self, name: &str, rest: &[&str]) -> bool {
        if name == "net" {
            for envelope in &self.net {
                self.say(|| format!("in flight: {}->{} {}", envelope.from, envelope.to, envelope.body));
            }
            return true;
        }
        if name == "announce" {
            let entry = self.oracle.committed_log.entries().get(number(rest, 1, 0) as usize);
            for envelope in self.net.iter_mut().filter(|it| (it.from, it.to) == link(rest[0])) {
                if let Body::Append { commit, .. } | Body::Heartbeat { commit, .. } = &mut envelope.body {
                    *commit = entry.map(|entry| entry.id.clone());
                }
            }
            return true;
        }
        if !["deliver", "drop", "duplicate", "delay"].contains(&name) {
            return false;
        }
        let (from, to) = link(rest[0]);
        for _ in 0..number(rest, 1, if name == "deliver" { u64::MAX } else { 1 }) {
            let at = self.net.iter().position(|envelope| (envelope.from, envelope.to) == (from, to));
            let Some(at) = at else { break };
            match name {
                "deliver" => {
                    self.deliver(at);
                }
                "drop" => {
                    let envelope = self.net.remove(at);
                    self.say(|| format!("{from}->{to} {} is dropped", envelope.body));
                    self.lose(envelope);
                }
                "duplicate" => {
                    let mut copy = self.net[at].clone();
                    copy.req = 0;
                    self.net.push(copy);
                }
                _ => {
                    let envelope = self.net.remove(at);
                    self.net.push(envelope);
                }
            }
        }
        true
    }

    /// Faults and time.
    fn inject_fault(&mut self, name: &str, rest: &[&str]) -> bool {
        let id = number(rest, 0, 0);
        match name {
            "crash" => {
                let keep = named(rest, "keep").map_or(0, |keep| keep.parse().unwrap());
                self.crash(id, keep, rest.contains(&"state"));
            }
            "kill" => {
                self.crash(id, 0, false);
                self.ids().into_iter().for_each(|other| self.report_reachable(other, id, false));
            }
            "reachable" | "unreachable" => {
                let (from, to) = link(rest[0]);
                self.report_reachable(from, to, name == "reachable");
            }
            "restart" => self.restart(id),
            "wipe" => {
                self.crash(id, 0, false);
                self.oracle.monotonic.disk_lost(id);
                let node = self.node_mut(id);
                (node.durable, node.snapshot) = (Disk::empty(), None);
            }
            "clock" => self.node_mut(id).clock.drift_ppm = rest[1].parse().unwrap(),
            "hang" | "resume" => self.node_mut(id).disk_hangs = name == "hang",
            "partition" => self.partition(&sets(rest[0]).remove(0)),
            "cut" => drop(self.cut.insert(link(rest[0]))),
            "heal" => self.heal(),
            "stabilize" => match rest.first() {
                Some(some) => self.stabilize_among(&sets(some).remove(0)),
                None => self.stabilize(),
            },
            "run" => match rest.get(1) {
                Some(some) => self.run_among(id, &sets(some).remove(0)),
                None => self.run(id),
            },
            "pass" => self.now_us += id * 1000,
            "tick" => {
                self.now_us += rest[0].strip_suffix("us").map_or(id * 1000, |us| us.parse().unwrap());
                for node in self.ids() {
                    if self.node(node).up {
                        self.timeout(node);
                    }
                }
            }
            _ => return false,
        }
        true
    }

    fn work_without_flush(&mut self) {
        for id in self.awake() {
            let hangs = std::mem::replace(&mut self.node_mut(id).disk_hangs, true);
            assert!((0..10_000).any(|_| !self.work(id)), "I18: the work of {id} does not end");
            self.node_mut(id).disk_hangs = hangs;
        }
    }

    /// I18: the right node leads by now, and no other one has competed with it.
    fn expect(&mut self, rest: &[&str]) {
        let leader = BTreeSet::from_iter(self.leader());
        for word in rest {
            let (found, ids) = match word.split_once('=') {
                Some(("leader", ids)) => (&leader, ids),
                Some(("candidates", ids)) => (&self.candidates, ids),
                Some(("pre-candidates", ids)) => (&self.pre_candidates, ids),
                _ => panic!("unknown expectation: {word}"),
            };
            let expected = if ids == "none" { BTreeSet::new() } else { sets(ids).remove(0) };
            assert!(*found == expected, "I18: expected {word}, found {found:?}");
        }
        self.candidates.clear();
        self.pre_candidates.clear();
    }

    /// Like [`stabilize`](Self::stabilize), while all other nodes stand still.
    fn stabilize_among(&mut self, some: &BTreeSet<u64>) {
        for _ in 0..10_000 {
            let mut did = false;
            for id in some {
                did |= self.work(*id);
            }
            let here = |envelope: &Envelope<L>| {
                let from = some.contains(&envelope.from) || matches!(envelope.body, Body::Lost);
                from && some.contains(&envelope.to)
            };
            for _ in 0..self.net.iter().filter(|envelope| here(envelope)).count() {
                let at = self.net.iter().position(here).expect("each is delivered once");
                self.deliver(at);
                did = true;
            }
            if !did {
                return;
            }
        }
        panic!("I18: a storm of messages that does not end");
    }

    /// Like [`run`](Self::run), while all other nodes stand still.
    pub fn run_among(&mut self, ms: u64, some: &BTreeSet<u64>) {
        for _ in 0..ms.div_ceil(5) {
            self.now_us += 5_000;
            for id in some.iter().filter(|id| self.nodes[id].up).copied().collect::<Vec<_>>() {
                self.timeout(id);
            }
            self.stabilize_among(some);
        }
    }

    /// Commands that print state.
    fn look(&mut self, name: &str, rest: &[&str]) -> bool {
        let id = number(rest, 0, 0);
        match name {
            "status" => {
                let ids = if id == 0 { self.ids() } else { vec![id] };
                for id in ids {
                    self.say(|| self.status_of(id));
                }
            }
            "log" => {
                let node = self.node(id);
                let show = |entries: Vec<String>| entries.join(" ");
                let seen = show(node.view.entries.iter().map(|entry| entry.id.to_string()).collect());
                let durable = show(node.durable.entries.iter().map(|entry| entry.id.to_string()).collect());
                self.say(|| format!("{id} sees  {seen}"));
                self.say(|| format!("{id} keeps {durable}"));
            }
            "image" => {
                let show = |image: &Image<L>| {
                    let (members, at) = (&image.membership.membership, image.membership.log_id.as_ref());
                    format!("up to {}, with {} of {}", Opt(image.last.as_ref()), Members(members), Opt(at))
                };
                let image = self.node(id).snapshot.as_ref().map_or("none".to_string(), show);
                self.say(|| format!("{id} has a snapshot {image}"));
            }
            "members" => {
                let replica = &self.node(id).replica;
                let show = |placed: &Config<L>| {
                    format!("{} of {}", Members(&placed.membership), Opt(placed.log_id.as_ref()))
                };
                let (effective, committed) = (replica.effective_membership(), replica.committed_membership());
                self.say(|| {
                    format!("{id} follows {}, knows {} as committed", show(effective), show(committed))
                });
            }
            "peers" => {
                let Some(leader) = self.node(id).replica.leading() else { return true };
                let peers: BTreeMap<_, _> = leader.peers().collect();
                for (peer, progress) in peers {
                    let matched = Opt(progress.matched()).to_string();
                    self.say(|| format!("{peer}: {:?} matched {matched}", progress.mode()));
                }
            }
            _ => return false,
        }
        true
    }

    fn status_of(&self, id: u64) -> String {
        let node = self.node(id);
        if !node.up {
            return format!("{id} is down");
        }
        let replica = &node.replica;
        let state = format!("{:?}", replica.server_state()).to_lowercase();
        let end = |id| next_index(id).checked_sub(1).map_or("-".to_string(), |last| last.to_string());
        format!(
            "{id} {state} {} log {} durable {} committed {} applied {} {}",
            replica.vote(),
            Opt(replica.log().last()),
            end(replica.flush_point().last.as_ref()),
            end(replica.committed()),
            end(replica.applied()),
            Members(&replica.effective_membership().membership),
        )
    }
}
