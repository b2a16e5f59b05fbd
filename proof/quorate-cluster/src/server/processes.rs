//! Machines whose nodes and commands are real processes of `quorate`, with real files and sockets, in real time.

mod faults;
mod files;
mod journal;
mod mounts;
mod ports;
mod proxy;
mod verdict;

use std::cell::RefCell;
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::rc::Rc;
use std::time::{Duration, Instant, UNIX_EPOCH};

use quorate_check::runner::is_interrupted;
use quorate_check::{Run, Tally};
use rustix::process::{self, Pid, kill_process};
use tempfile::TempDir;
use tokio::runtime::{self, Runtime};

use self::faults::Equipment;
use self::ports::Ports;
use crate::acts::{Act, Acts, Workload};
use crate::preload::Library;
use crate::promise::{Trouble, Violation};
use crate::server::backend::{Backend, Outcome, Process, Signal};
use crate::server::machine::Machine;
use crate::server::network::Network;
use crate::server::notebook;
use crate::server::operate::CUT_MAX;
use crate::server::world::{PORT_TAKEN, Terms, World};
use crate::skip;

/// Within this time, a healthy majority serves and new nodes are members.
pub(crate) const SERVE_MAX: Duration = Duration::from_secs(20);

/// How much more time a busy machine gets.
const LOAD_FACTOR_MAX: f64 = 5.0;

/// Pause between two looks at a process.
const LOOK_PAUSE: Duration = Duration::from_millis(10);

/// Attempts to play a sequence: another program may have taken one of its ports.
const ATTEMPTS_MAX: usize = 3;

/// The programs to play with, and what this system offers for their faults.
pub(crate) struct Programs {
    workload: Workload,
    newer: PathBuf,
    /// Another build, which some nodes run.
    older: Option<PathBuf>,
    library: Option<Library>,
    can_mount: bool,
}

/// The machines of one sequence.
struct Processes {
    workload: Workload,
    newer: PathBuf,
    older: Option<PathBuf>,
    mutant: u32,
    begun: Instant,
    /// The file with the time of each act.
    record: File,
    ports: RefCell<Ports>,
    equipment: RefCell<Equipment>,
    /// Runs the clients and the proxies.
    runtime: Rc<Runtime>,
}

/// A child process, until it was awaited.
struct Running(Option<Child>);

impl Programs {
    /// If the system allows it, this program first starts again with mounts of its own.
    pub(crate) fn prepare(
        workload: Workload,
        newer: Option<PathBuf>,
        older: Option<PathBuf>,
    ) -> Result<Self, String> {
        let own = std::env::current_exe().map_err(|error| error.to_string())?;
        let newer =
            newer.unwrap_or(if workload != Workload::Server { own } else { own.with_file_name("quorate") });
        if let Some(missing) = older.iter().chain([&newer]).find(|program| !program.is_file()) {
            return Err(format!("no program at {}; build it, or pass --binary", missing.display()));
        }
        // Containers often forbid the namespace, and CI cannot install that. The simulation has full disks everywhere.
        let can_mount =
            mounts::enter_namespace().inspect_err(|why| eprintln!("no full disks here: {why}")).is_ok();
        let library = match Library::build(include_str!("processes/preload.c")) {
            Err(why) => skip("faults of links or disks, power failures or expired certificates", &why)
                .map(|()| None)?,
            library => library.ok(),
        };
        Ok(Self { workload, newer, older, library, can_mount })
    }

    pub(crate) fn play(&self, run: &Run) -> Result<quorate_check::Outcome, String> {
        let acts = self.workload.parse(&run.acts)?;
        let mut tally = Tally::default();
        let play = |slowness| self.play_on_free_ports(run, &acts, slowness, &mut tally);
        let violation = verdict::judge(play, is_busy)?;
        Ok(quorate_check::Outcome { violation: violation.map(Into::into), tally, digest: 0 })
    }

    fn play_on_free_ports(
        &self,
        run: &Run,
        acts: &Acts,
        slowness: u32,
        tally: &mut Tally,
    ) -> Result<(), Trouble> {
        if slowness > 1 {
            tally.add("runs repeated with longer timeouts", 1);
        }
        let mut attempts = 1;
        loop {
            let mut dir = TempDir::with_prefix("quorate-cluster-")?;
            let terms = Terms { workload: self.workload, has_older: self.older.is_some(), slowness };
            let Err(mut trouble) = self.play_in(dir.path(), (run, acts), terms, tally) else { return Ok(()) };
            match &mut trouble {
                _ if is_interrupted() => return Err(Trouble::Cannot("interrupted".to_owned())),
                Trouble::Cannot(why) if why.contains(PORT_TAKEN) && attempts < ATTEMPTS_MAX => attempts += 1,
                Trouble::Cannot(_) => return Err(trouble),
                Trouble::Broken(Violation(_, what)) | Trouble::Late(Violation(_, what)) => {
                    dir.disable_cleanup(run.is_reported);
                    what.push_str(&format!("\n  logs: {}", dir.path().display()));
                    return Err(trouble);
                }
            }
        }
    }

    fn play_in(
        &self,
        dir: &Path,
        (run, acts): (&Run, &Acts),
        terms: Terms,
        tally: &mut Tally,
    ) -> Result<(), Trouble> {
        let backend = Rc::new(Processes {
            workload: self.workload,
            newer: self.newer.clone(),
            older: self.older.clone(),
            mutant: run.mutant,
            begun: Instant::now(),
            record: File::create(dir.join("acts"))?,
            ports: RefCell::new(Ports::take(run.seed.wrapping_add(std::process::id().into()))?),
            equipment: RefCell::new(Equipment::new(self.library.as_ref(), self.can_mount, run.seed)),
            runtime: Rc::new(runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?),
        });
        let mut world = World::new(terms, backend.clone(), dir)?;
        let result = world.play(acts);
        tally.extend(world.tally.iter());
        tally.add("files that lost unsynced writes", backend.equipment.borrow().undone);
        result
    }
}

/// The tasks that have waited for each core or for a disk, on average over the last minute. 0 if the system does not tell.
fn load_per_core() -> f64 {
    let load = fs::read_to_string("/proc/loadavg").ok();
    let load = load.and_then(|load| load.split(' ').next()?.parse::<f64>().ok()).unwrap_or(0.0);
    load / std::thread::available_parallelism().map_or(1.0, |cores| cores.get() as f64)
}

fn is_busy() -> bool {
    load_per_core() > 1.0
}

impl Processes {
    fn program(&self, is_older: bool) -> Command {
        let older = self.older.as_ref().filter(|_| is_older);
        let mut command = Command::new(older.unwrap_or(&self.newer));
        command.env("NO_COLOR", "1").env_remove("QUORATE_TOKEN").env_remove("QUORATE_LOG");
        command.envs((self.workload != Workload::Server).then(|| (notebook::VARIABLE, self.workload.name())));
        command.envs((!is_older).then(|| ("QUORATE_MUTANT", self.mutant.to_string())));
        command
    }
}

impl Backend for Processes {
    fn network(&self) -> Network {
        Network::Real(self.runtime.clone())
    }

    fn addresses(&self, _: u8, old: &[SocketAddr]) -> io::Result<[SocketAddr; 2]> {
        let first = self.ports.borrow_mut().next(old.first().map(SocketAddr::port))?;
        Ok([first, first + 1].map(|port| (Ipv4Addr::LOCALHOST, port).into()))
    }

    fn now(&self) -> Duration {
        self.begun.elapsed()
    }

    fn is_virtual(&self) -> bool {
        false
    }

    fn sleep(&self, time: Duration) {
        let end = Instant::now() + time;
        std::thread::sleep(time.min(LOOK_PAUSE));
        while Instant::now() < end && !is_interrupted() {
            std::thread::sleep(end.saturating_duration_since(Instant::now()).min(LOOK_PAUSE));
        }
    }

    fn pause(&self, times: u32) {
        self.sleep(LOOK_PAUSE * times);
    }

    /// It is longer if this machine has more to do than it can.
    fn serve_timeout(&self) -> Duration {
        SERVE_MAX.mul_f64(load_per_core().clamp(1.0, LOAD_FACTOR_MAX))
    }

    fn record(&self, act: Act) -> io::Result<()> {
        // The time of day, as in the logs of the nodes.
        let now = UNIX_EPOCH.elapsed().unwrap_or_default();
        let [hours, minutes] = [now.as_secs() / 3600 % 24, now.as_secs() / 60 % 60];
        writeln!(&self.record, "{hours:02}:{minutes:02}:{:06.3} {act}", now.as_secs_f64() % 60.0)
    }

    fn serve(&self, machine: &Machine, flags: &[String]) -> io::Result<Box<dyn Process>> {
        let flags = self.behind_proxy(machine, flags)?;
        let mut log = File::options().create(true).append(true).open(machine.dir.join("log"))?;
        writeln!(log, "-- start {}", flags.join(" "))?;
        let mut command = self.program(machine.is_older);
        command
            .args(["serve", "--exit-with-stdin"])
            .args(flags)
            .envs(self.equipment.borrow().environment(machine))
            // If this program is killed, the end of its input stops the server.
            .stdin(Stdio::piped())
            .stdout(log.try_clone()?)
            .stderr(log)
            .process_group(0);
        Ok(Box::new(Running(Some(command.spawn()?))))
    }

    fn command(&self, arguments: &[String]) -> io::Result<Box<dyn Process>> {
        let mut command = self.program(false);
        command.args(arguments).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        Ok(Box::new(Running(Some(command.spawn()?))))
    }

    fn command_until(&self, arguments: &[String], machine: &Machine, change: u8) -> io::Result<Outcome> {
        let (mut seen, mut changes) = (files::footprint(&machine.data()), 0);
        let mut command = self.command(arguments)?;
        let deadline = Instant::now() + CUT_MAX;
        while changes < change && !command.has_ended() && Instant::now() < deadline {
            let now = files::footprint(&machine.data());
            if now != seen {
                (seen, changes) = (now, changes + 1);
            }
        }
        Ok(command.end())
    }

    fn log(&self, machine: &Machine) -> String {
        String::from_utf8_lossy(&fs::read(machine.dir.join("log")).unwrap_or_default()).into_owned()
    }

    fn log_bytes(&self, machine: &Machine) -> u64 {
        fs::metadata(machine.dir.join("log")).map_or(0, |file| file.len())
    }
}

impl Process for Running {
    fn has_ended(&mut self) -> bool {
        self.0.as_mut().is_none_or(|child| matches!(child.try_wait(), Ok(Some(_))))
    }

    fn signal(&mut self, signal: Signal) {
        let signal = match signal {
            Signal::Terminate => process::Signal::TERM,
            Signal::Kill | Signal::PowerOff => process::Signal::KILL,
            Signal::Halt => process::Signal::STOP,
            Signal::Resume => process::Signal::CONT,
            Signal::Reload => process::Signal::HUP,
        };
        let pid = self.0.as_ref().and_then(|child| Pid::from_raw(i32::try_from(child.id()).ok()?));
        if let Some(pid) = pid.filter(|_| !self.has_ended()) {
            // The process id cannot have been reused, because this child has not been reaped yet.
            let _ = kill_process(pid, signal);
        }
    }

    fn end(mut self: Box<Self>) -> Outcome {
        self.signal(Signal::Kill);
        let output = self.0.take().and_then(|child| child.wait_with_output().ok());
        output.map(|all| Outcome::new(all.status.code(), &all.stdout, &all.stderr)).unwrap_or_default()
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        if let Some(mut child) = self.0.take() {
            // It may have just ended by itself.
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}
