//! The machines of one sequence, their processes, and the commands of the operator.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::Duration;

use quorate_check::runner::is_interrupted;

use crate::acts::{Acts, Workload};
use crate::faults::{Faults, PartialFaults};
use crate::promise::{Trouble, fail};
use crate::server::backend::{Backend, Outcome, Process};
use crate::server::clients::Watch;
use crate::server::concurrent::Concurrent;
use crate::server::elections::Elections;
use crate::server::http::{Request, Response, Silence};
use crate::server::machine::{FreeSpace, Machine};
use crate::server::model::{ClusterId, Directory, Model, Uid, Writes};
use crate::server::quorum::Quorum;
use crate::server::setup::Setup;
use crate::server::store::Store;
use crate::server::{MACHINES, USUAL_MACHINES};
use quorate_check::Tally;

/// Time for a node to answer a request.
pub(crate) const ANSWER_MAX: Duration = Duration::from_millis(1500);

/// Part of the error of a node whose port another program has taken.
pub(crate) const PORT_TAKEN: &str = "cannot listen on";

const PANIC_EXIT_CODE: i32 = 101;

/// Maximum time for a command of the operator.
const COMMAND_MAX: Duration = Duration::from_secs(20);

/// Pause between two looks at a command, whose time is given in hundredths of a second.
const COMMAND_PAUSE: Duration = Duration::from_millis(10);

/// How long a start waits for the node to answer. A node that cannot answer yet goes on starting.
const START_MAX: Duration = Duration::from_secs(4);

/// Number of large values for which nodes get as much time again.
pub(crate) const BULK_PER_TIMEOUT: u32 = 64;

/// After this time, two nodes that run know each other.
const MEET_MAX: Duration = Duration::from_secs(1);

/// How a sequence is played and judged.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Terms {
    pub(crate) workload: Workload,
    /// Whether there is another build, which some nodes run.
    pub(crate) has_older: bool,
    /// Factor for the election timeouts.
    pub(crate) slowness: u32,
}

/// A part of a directory that was put aside, or a copy of it.
#[derive(Clone, Debug)]
pub(crate) struct Kept {
    /// The part, relative to the data directory; empty for all of it.
    pub(crate) part: &'static str,
    pub(crate) place: PathBuf,
    /// The id of the node that it belongs to.
    pub(crate) id: u64,
    pub(crate) state: Disk,
    pub(crate) directory: Directory,
}

/// What is known about the directory of a machine.
#[derive(Clone, Debug, Default)]
pub(crate) struct Disk {
    pub(crate) uid: Option<Uid>,
    /// Changes whenever a node has run on the directory.
    pub(crate) version: u64,
    /// Why its node may fail to start, if the model does not know the directory yet.
    pub(crate) excuse: Option<String>,
    /// Whether the node should become a member by itself.
    pub(crate) joins: bool,
    /// Whether it becomes a member without joining as a new node: an operator has added it, or its disk is back.
    pub(crate) is_added: bool,
    pub(crate) is_log_only: bool,
    /// Whether a node has answered with a complete state on disk.
    pub(crate) is_on_disk: bool,
    /// Whether this start asks for that.
    pub(crate) moves_to_disk: bool,
    /// Whether its state is missing, and no other voter has one. Only that disk can bring it back.
    pub(crate) has_only_state: bool,
    /// The version with which this start began, until the node answers.
    pub(crate) unproven: Option<u64>,
    /// The latest version before this start. It is a later one than `unproven` if the directory is an older copy.
    pub(crate) latest_before: Option<u64>,
}

/// The last backup: its file, its cluster, what it must hold, the files for its tokens, and whether it certainly has a token.
pub(crate) type Backup = (PathBuf, ClusterId, Writes, Vec<PathBuf>, bool);

/// A command that does not get the time that it needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Haste {
    /// Killed after this time.
    Interrupt(Duration),
    /// Runs while the operator already gives the next one.
    AtOnce,
}

/// Everything that a sequence plays with. Ends all its processes when it is dropped.
pub(crate) struct World {
    pub(crate) terms: Terms,
    pub(crate) backend: Rc<dyn Backend>,
    pub(crate) dir: PathBuf,
    pub(crate) machines: Vec<Machine>,
    pub(crate) disks: Vec<Disk>,
    pub(crate) lost: BTreeMap<u8, Kept>,
    pub(crate) copies: BTreeMap<u8, Kept>,
    pub(crate) backup: Option<Backup>,
    pub(crate) model: Model,
    /// Since when two nodes run at the same time.
    pub(crate) together: BTreeMap<(Uid, Uid), Duration>,
    /// An index that was applied when each cluster began.
    pub(crate) first_indexes: BTreeMap<ClusterId, u64>,
    /// The version of each directory after its last run.
    pub(crate) latest: BTreeMap<Uid, u64>,
    counter: u64,
    next_id: u64,
    /// The files for the access tokens of each cluster. The last one that exists has the token to use.
    pub(crate) tokens: BTreeMap<ClusterId, Vec<PathBuf>>,
    /// The clusters that certainly have a token.
    pub(crate) guarded: BTreeSet<ClusterId>,
    /// The token that each cluster has revoked last.
    pub(crate) revoked: BTreeMap<ClusterId, String>,
    /// The cluster that began last.
    pub(crate) newest: ClusterId,
    /// How the next command of the operator runs.
    pub(crate) haste: Option<Haste>,
    /// Commands that run together with others.
    at_once: Vec<Box<dyn Process>>,
    pub(crate) setup: Setup,
    /// Shared with the machines.
    pub(crate) faults: Rc<RefCell<Faults>>,
    /// Number of large values that were written.
    pub(crate) bulk: u32,
    /// By how much `load` writes less than it says.
    pub(crate) load_divisor: usize,
    pub(crate) watch: Option<Watch>,
    pub(crate) store: Store,
    pub(crate) concurrent: Option<Concurrent>,
    /// Whether a client writes during the next act.
    pub(crate) is_busy: bool,
    /// The quorums of the memberships that were seen, by their index.
    pub(crate) quorums: BTreeMap<(ClusterId, u64), BTreeSet<Quorum>>,
    /// The index of the newest membership of each cluster that is known to be committed.
    pub(crate) committed: BTreeMap<ClusterId, u64>,
    pub(crate) elections: Elections,
    pub(crate) tally: Tally,
}

impl World {
    pub(crate) fn new(terms: Terms, backend: Rc<dyn Backend>, dir: &Path) -> Result<Self, Trouble> {
        let faults = Rc::default();
        let machine = |number| Machine::new(number, dir, &backend, &faults);
        let machines = (1..=MACHINES).map(machine).collect::<Result<Vec<_>, std::io::Error>>()?;
        Ok(Self {
            terms,
            backend,
            dir: dir.to_owned(),
            disks: vec![Disk::default(); machines.len()],
            machines,
            lost: BTreeMap::new(),
            copies: BTreeMap::new(),
            backup: None,
            model: Model::default(),
            first_indexes: BTreeMap::new(),
            latest: BTreeMap::new(),
            together: BTreeMap::new(),
            counter: 0,
            next_id: u64::from(MACHINES),
            tokens: BTreeMap::new(),
            guarded: BTreeSet::new(),
            revoked: BTreeMap::new(),
            newest: ClusterId::new(),
            haste: None,
            at_once: Vec::new(),
            setup: Setup::default(),
            faults,
            bulk: 0,
            load_divisor: 1,
            watch: None,
            store: Store::default(),
            concurrent: None,
            is_busy: false,
            quorums: BTreeMap::new(),
            committed: BTreeMap::new(),
            elections: Elections::default(),
            tally: Tally::default(),
        })
    }

    /// Leaves out the last machine, unless an act names it.
    pub(crate) fn choose_machines(&mut self, acts: &Acts) {
        self.next_id = acts.0.iter().map(|act| act.last_machine()).fold(USUAL_MACHINES.into(), u64::max);
        self.machines.truncate(self.next_id as usize);
        self.disks.truncate(self.machines.len());
    }

    /// The machine with this number, which is in range: the acts are parsed.
    pub(crate) fn machine(&mut self, number: u8) -> &mut Machine {
        let place = usize::from(number).clamp(1, self.machines.len()) - 1;
        #[expect(clippy::indexing_slicing, reason = "the place is limited, and there are machines")]
        &mut self.machines[place]
    }

    /// The directory of this machine.
    pub(crate) fn disk(&mut self, number: u8) -> &mut Disk {
        let place = usize::from(number).clamp(1, self.disks.len()) - 1;
        #[expect(clippy::indexing_slicing, reason = "the place is limited, and there are machines")]
        &mut self.disks[place]
    }

    /// The id of that directory. It is empty, and so unknown to the model, until a node has answered.
    pub(crate) fn uid(&mut self, number: u8) -> Uid {
        self.disk(number).uid.clone().unwrap_or_default()
    }

    /// A number that was not used before, for keys and files.
    pub(crate) fn next(&mut self) -> u64 {
        self.counter += 1;
        self.counter
    }

    /// A node id that was not used before.
    pub(crate) fn fresh_id(&mut self) -> u64 {
        self.next_id += 1;
        self.next_id
    }

    pub(crate) fn numbers(&self) -> Vec<u8> {
        self.machines.iter().map(|machine| machine.number).collect()
    }

    /// Machines whose process runs and does not hang.
    pub(crate) fn awake(&self) -> Vec<u8> {
        let awake = self.machines.iter().filter(|machine| machine.runs() && !machine.is_halted);
        awake.map(|machine| machine.number).collect()
    }

    /// The directories of these machines.
    pub(crate) fn awake_uids(&self) -> BTreeSet<Uid> {
        let awake = self.machines.iter().zip(&self.disks);
        let awake = awake.filter(|(machine, _)| machine.runs() && !machine.is_halted);
        awake.filter_map(|(_, disk)| disk.uid.clone()).collect()
    }

    /// The directories of the machines that are healthy, with at least this much space. None while links between them are cut.
    pub(crate) fn healthy_uids(&self, space: FreeSpace) -> BTreeSet<Uid> {
        let is_cut = self.is_partitioned(&self.awake());
        let healthy =
            self.machines.iter().zip(&self.disks).filter(|(machine, _)| machine.is_healthy(space) && !is_cut);
        healthy.filter_map(|(_, disk)| disk.uid.clone()).collect()
    }

    /// Whether some of these machines may not reach each other.
    ///
    /// A node without file descriptors keeps its connections, and may go on leading. But it cannot store the start of a member, and so
    /// refuses one that restarts.
    pub(crate) fn is_partitioned(&self, numbers: &[u8]) -> bool {
        let faults = self.faults.borrow();
        let is_apart = |one: &u8| {
            faults.of(*one).lacks_descriptors || numbers.iter().any(|other| faults.is_cut(*one, *other))
        };
        numbers.iter().any(is_apart)
    }

    /// The time by which healthy nodes serve.
    pub(crate) fn deadline(&self) -> Duration {
        // A large state takes time to reach a member.
        let factor = self.terms.slowness + self.bulk / BULK_PER_TIMEOUT;
        // A leader that still has contact gives way only after its probes have failed.
        let factor = factor + u32::from(self.faults.borrow().partial != PartialFaults::default());
        self.backend.now() + self.backend.serve_timeout() * factor
    }

    pub(crate) fn ensure_not_interrupted(&self) -> Result<(), Trouble> {
        if is_interrupted() {
            return Err(Trouble::Cannot("interrupted".to_owned()));
        }
        Ok(())
    }

    /// The flag with the addresses of all machines that have or had a node, or `None` if there is no other one.
    pub(crate) fn join_flag(&self, number: u8) -> Vec<String> {
        let others = self.machines.iter().zip(&self.disks);
        // As in the manual, a restored node gets no addresses. It would stop if a later act restored another node there.
        let own = others.clone().find(|(machine, _)| machine.number == number);
        if own.and_then(|(_, disk)| disk.uid.as_ref()).is_some_and(|uid| self.model.is_restored_alone(uid)) {
            return Vec::new();
        }
        let known = others.filter(|(machine, disk)| {
            machine.number != number && (disk.uid.is_some() || machine.has_data() || machine.runs())
        });
        self.seeds_flag(known.map(|(machine, _)| machine))
    }

    /// Starts a node, and waits until it answers, ends, or takes too long.
    pub(crate) fn start(&mut self, number: u8, flags: &[String]) -> Result<(), Trouble> {
        if self.machine(number).runs() {
            return Ok(());
        }
        self.stop_clients_before_start(number)?;
        let mut all = self.flags(number)?;
        all.extend_from_slice(flags);
        // If its power has failed, that ended an earlier node.
        self.has_power_failed(number);
        // A machine whose disk hung was restarted as a whole.
        self.fix_disk(number)?;
        self.model.may_elect();
        self.store.wall_clocks.has_restarted |= self.model.clusters() > 0;
        self.machine(number).start(&all)?;
        self.machine(number).started_with = Some(flags.to_vec());
        let version = self.next();
        let disk = self.disk(number);
        disk.unproven = Some(std::mem::replace(&mut disk.version, version));
        if let Some(uid) = disk.uid.clone() {
            self.model.count_start(&uid, Some(version));
            self.disk(number).latest_before = self.latest.insert(uid, version);
        }
        // Before it says anything: what it says is judged by what can be known.
        self.note_running();
        let deadline = self.backend.now() + START_MAX;
        while self.backend.now() < deadline {
            self.ensure_not_interrupted()?;
            self.judge_end(number)?;
            self.report(number)?;
            if !self.machine(number).runs() || self.disk(number).unproven.is_none() {
                break;
            }
            self.backend.pause(1);
        }
        self.note_running();
        Ok(())
    }

    /// Tells the model who runs, and who has met whom.
    pub(crate) fn note_running(&mut self) {
        let (awake, now) = (self.awake_uids(), self.backend.now());
        let healthy = self.healthy_uids(FreeSpace::Little);
        self.together.retain(|(one, other), _| healthy.contains(one) && healthy.contains(other));
        for (one, other) in healthy.iter().flat_map(|one| healthy.iter().map(move |other| (one, other))) {
            let since = self.together.entry((one.clone(), other.clone())).or_insert(now);
            if now - *since > MEET_MAX
                && let Some(version) = self.latest.get(other)
            {
                self.model.met(one, other, *version);
            }
        }
        self.model.runs(&awake);
        self.note_wall_clocks();
    }

    /// Starts a node as its operator always does.
    pub(crate) fn start_as_usual(&mut self, number: u8) -> Result<(), Trouble> {
        let flags = self.join_flag(number);
        self.start(number, &flags)
    }

    /// Checks whether a process has ended by itself, and whether it had a reason.
    pub(crate) fn judge_end(&mut self, number: u8) -> Result<(), Trouble> {
        if self.has_power_failed(number) {
            return self.power_on(number);
        }
        let Some(Outcome { code, .. }) = self.machine(number).ended() else { return Ok(()) };
        self.judge_exit(number, code)
    }

    /// Checks whether a process had a reason to fail, and has said it.
    pub(crate) fn judge_exit(&mut self, number: u8, code: Option<i32>) -> Result<(), Trouble> {
        let status = code.map_or("a signal".to_owned(), |code| format!("exit code {code}"));
        let words = self.machine(number).last_words();
        if words.contains(PORT_TAKEN) {
            return Err(Trouble::Cannot(words));
        }
        let excuse = self.excuse(number);
        let disk = self.disk(number);
        if let Some(version) = disk.unproven.take() {
            // It refused to start, and has promised nothing to anyone.
            let refused = std::mem::replace(&mut disk.version, version);
            if let (Some(uid), latest) = (disk.uid.clone(), disk.latest_before) {
                self.model.starts.remove(&(uid.clone(), refused));
                self.latest.insert(uid, latest.unwrap_or(version));
            }
        }
        let is_too_old = self.machine(number).is_older && words.contains("start the node with their program");
        let excuse = excuse.or_else(|| is_too_old.then(|| "it runs an older build".to_owned()));
        let uid = self.uid(number);
        self.model.count_start(&uid, None);
        let is_displaced =
            self.model.directory(&uid).is_replaced && words.contains("removed from the cluster");
        let excuse = excuse.or_else(|| is_displaced.then(|| "a new voter has had its address".to_owned()));
        let excuse =
            excuse.or_else(|| self.lacks_space(number, &words).then(|| "it has no space".to_owned()));
        // An error of the engine stops its node, and the engine of the server opens files while it runs.
        let has_engine = self.disk(number).is_on_disk || self.disk(number).moves_to_disk;
        let has_engine_failed = has_engine && words.contains("Too many open files");
        let excuse = excuse.or_else(|| has_engine_failed.then(|| "its state can open no file".to_owned()));
        let machine = self.machine(number);
        if let Some(panic) = machine.panicked() {
            fail!(Runs, "machine {number} panicked: {panic}");
        }
        if excuse.is_none() {
            fail!(Runs, "machine {number} is healthy and ended with {status}:\n{words}");
        }
        if !words.contains("error: ") {
            fail!(SaysWhy, "machine {number} ended with {status}:\n{words}");
        }
        Ok(())
    }

    /// Whether a node rightly refuses to start on a full disk. A repair, a move to disk and a node without a cluster begin with a new log
    /// or a new state. Other starts need no space.
    fn lacks_space(&mut self, number: u8, words: &str) -> bool {
        let uid = self.uid(number);
        let Directory { damage, cluster, .. } = self.model.directory(&uid);
        let machine = self.machine(number);
        let states = machine.state_files();
        let has_state =
            states.iter().any(|(file, _)| file.extension().is_some_and(|ending| ending == "whole"));
        // The leader adds a node before that node stores its cluster.
        let is_new = cluster.is_none() || words.contains("cannot store the id of the cluster");
        let needs_space = damage.is_some() || is_new || !has_state && words.contains("state; make space");
        machine.space != FreeSpace::Plenty && needs_space && words.contains("make space on its file system")
    }

    /// Why the node of a machine may end by itself.
    pub(crate) fn excuse(&mut self, number: u8) -> Option<String> {
        let disk = self.disk(number).clone();
        let known = disk.uid.as_ref().and_then(|uid| self.model.may_stop(uid));
        let is_foreign = disk.joins && self.model.clusters() > 1;
        let has_expired = self.machine(number).has_expired && disk.unproven.is_some();
        let known = known.or_else(|| has_expired.then(|| "its certificate has expired".to_owned()));
        disk.excuse.or(known).or_else(|| is_foreign.then(|| "it may meet two clusters".to_owned()))
    }

    pub(crate) fn get(&mut self, number: u8, path: &str) -> Result<Response, Silence> {
        self.send(number, ("GET", path, ""), "", ANSWER_MAX)
    }

    /// Sends a request with the token of its cluster, and further headers.
    pub(crate) fn send(
        &mut self,
        number: u8,
        request: (&str, &str, &str),
        headers: &str,
        within: Duration,
    ) -> Result<Response, Silence> {
        let (address, headers) = (self.machine(number).addresses[0], self.token_header(number) + headers);
        self.backend.network().exchange(&Request::new(address, request, &headers, within))
    }

    pub(crate) fn token_header(&mut self, number: u8) -> String {
        self.token_of(number).map_or(String::new(), |(_, token)| format!("authorization: Bearer {token}\r\n"))
    }

    /// The file and the token for the cluster of a machine. A node that has not answered yet belongs to the newest one.
    pub(crate) fn token_of(&mut self, number: u8) -> Option<(PathBuf, String)> {
        let uid = self.disk(number).uid.clone();
        let cluster = uid.and_then(|uid| self.model.directory(&uid).cluster);
        let files = self.tokens.get(cluster.as_ref().unwrap_or(&self.newest))?;
        files.iter().rev().find_map(|file| Some((file.clone(), self.read_token(file)?)))
    }

    /// The token in a file, if it is there.
    pub(crate) fn read_token(&self, file: &Path) -> Option<String> {
        let text = String::from_utf8(self.backend.read(file).ok()?).ok()?;
        Some(text.trim().to_owned()).filter(|token| !token.is_empty())
    }

    /// Whether a command still runs together with others.
    pub(crate) fn is_at_once(&mut self) -> bool {
        self.at_once.retain_mut(|command| !command.has_ended());
        !self.at_once.is_empty()
    }

    /// Runs a command of the operator. `servers` are the client addresses of these machines.
    pub(crate) fn command(&mut self, arguments: &[&str], servers: &[u8]) -> Result<Outcome, Trouble> {
        let mut command = self.spawn(arguments, servers)?;
        let mut within = COMMAND_MAX * self.terms.slowness;
        match self.haste.take().filter(|_| !servers.is_empty()) {
            Some(Haste::Interrupt(after)) => within = after,
            Some(Haste::AtOnce) => {
                self.at_once.push(command);
                return Ok(Outcome::default());
            }
            None => {}
        }
        let deadline = self.backend.now() + within;
        while !command.has_ended() && self.backend.now() <= deadline && self.ensure_not_interrupted().is_ok()
        {
            self.backend.sleep(COMMAND_PAUSE);
        }
        let has_ended = command.has_ended();
        let outcome = command.end();
        // A simulation reports each panic itself, and there a power failure ends a command without an exit code.
        let has_crashed = has_ended && matches!(outcome.code, None | Some(PANIC_EXIT_CODE));
        if has_crashed && !self.backend.is_virtual() {
            fail!(Runs, "the command `{}` has crashed: {}", arguments.join(" "), outcome.error);
        }
        Ok(outcome)
    }

    pub(crate) fn spawn(&mut self, arguments: &[&str], servers: &[u8]) -> Result<Box<dyn Process>, Trouble> {
        let arguments = self.arguments(arguments, servers);
        Ok(self.backend.command(&arguments)?)
    }

    /// Adds the options that the operator gives to each command.
    pub(crate) fn arguments(&mut self, arguments: &[&str], servers: &[u8]) -> Vec<String> {
        let token = servers.first().and_then(|number| self.token_of(*number));
        let servers: Vec<String> = servers.iter().map(|number| self.machine(*number).client()).collect();
        // Most commands fail while no quorum is healthy, and waiting for that makes a search slow.
        let is_hopeless = self.model.clusters() > 0
            && self.model.must_serve(&self.healthy_uids(FreeSpace::Little)).is_empty();
        let seconds = self.terms.slowness * if is_hopeless { 3 } else { 10 };
        let mut all: Vec<String> = arguments.iter().chain(&["--json"]).map(|&word| word.to_owned()).collect();
        if !servers.is_empty() {
            all.extend([format!("--server={}", servers.join(",")), format!("--timeout={seconds}")]);
        }
        all.extend(token.map(|(file, _)| format!("--token-file={}", file.display())));
        all
    }
}
