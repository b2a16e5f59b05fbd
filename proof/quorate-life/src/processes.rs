//! Machines whose nodes and commands are real processes of `quorate`, with real files and sockets, in real time.

mod faults;
mod files;
mod journal;
mod network;
mod ports;
pub(crate) mod rig;

use std::cell::RefCell;
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::{Duration, Instant};

use rustix::process::{self, Pid, kill_process};

use self::faults::Equipment;
use self::ports::Ports;
use self::rig::Rig;
use crate::acts::{Act, Acts};
use crate::backend::{Backend, Outcome, Process, Signal};
use crate::machine::Machine;
use crate::operate::CUT_MAX;
use crate::reach::Reach;
use crate::world::{Terms, Trouble, World};

/// Within this time, a healthy majority serves and new nodes are members.
pub(crate) const SERVE_MAX: Duration = Duration::from_secs(20);

/// How much more time a busy machine gets.
const LOAD_FACTOR_MAX: f64 = 5.0;

/// Pause between two looks at a process.
const LOOK_PAUSE: Duration = Duration::from_millis(10);

/// The programs to play with.
#[derive(Clone, Debug)]
pub(crate) struct Programs {
    pub(crate) newer: PathBuf,
    /// Another build, which some nodes run.
    pub(crate) older: Option<PathBuf>,
    pub(crate) rig: Arc<Rig>,
}

/// The machines of one sequence.
struct Processes {
    programs: Programs,
    mutant: Option<u32>,
    begun: Instant,
    /// The file with the time of each act.
    record: File,
    ports: RefCell<Ports>,
    equipment: RefCell<Equipment>,
}

/// A child process, until it was awaited.
struct Running(Option<Child>);

impl Programs {
    /// Plays a sequence in this folder. Sequences that run at the same time should have other numbers as `run`.
    pub(crate) fn play(
        &self,
        (acts, run): (&Acts, u64),
        terms: &Terms,
        dir: &Path,
        interrupted: &Arc<AtomicBool>,
        reach: &mut Reach,
    ) -> Result<(), Trouble> {
        let backend = Rc::new(Processes {
            programs: self.clone(),
            mutant: terms.mutant,
            begun: Instant::now(),
            record: File::create(dir.join("acts"))?,
            ports: RefCell::new(Ports::take(run.wrapping_add(std::process::id().into()))?),
            equipment: RefCell::default(),
        });
        let terms = Terms { has_older: self.older.is_some(), ..terms.clone() };
        let mut world = World::new(&terms, backend.clone(), dir, interrupted)?;
        let outcome = world.play(acts);
        *reach = std::mem::take(&mut world.reach);
        reach.add("files that lost unsynced writes", backend.equipment.borrow().undone);
        outcome
    }
}

impl Processes {
    fn program(&self, is_older: bool) -> Command {
        let older = self.programs.older.as_ref().filter(|_| is_older);
        let mut command = Command::new(older.unwrap_or(&self.programs.newer));
        command.env("NO_COLOR", "1").env_remove("QUORATE_TOKEN");
        if let Some(number) = self.mutant.filter(|_| !is_older) {
            command.env("QUORATE_MUTANT", number.to_string());
        }
        command
    }
}

impl Backend for Processes {
    fn now(&self) -> Duration {
        self.begun.elapsed()
    }

    fn is_virtual(&self) -> bool {
        false
    }

    fn sleep(&self, time: Duration) {
        std::thread::sleep(time);
    }

    fn pause(&self, times: u32) {
        self.sleep(LOOK_PAUSE * times);
    }

    /// It is longer if this machine has more to do than it can.
    fn serve_timeout(&self) -> Duration {
        let load = fs::read_to_string("/proc/loadavg").ok();
        let load = load.and_then(|load| load.split(' ').next()?.parse::<f64>().ok()).unwrap_or(0.0);
        let cores = std::thread::available_parallelism().map_or(1.0, |cores| cores.get() as f64);
        SERVE_MAX.mul_f64((load / cores).clamp(1.0, LOAD_FACTOR_MAX))
    }

    fn record(&self, act: Act) -> io::Result<()> {
        // The time of day, as in the logs of the nodes.
        let now = crate::wall_clock();
        let [hours, minutes] = [now.as_secs() / 3600 % 24, now.as_secs() / 60 % 60];
        writeln!(&self.record, "{hours:02}:{minutes:02}:{:06.3} {act}", now.as_secs_f64() % 60.0)
    }

    fn serve(&self, machine: &Machine, flags: &[String]) -> io::Result<Box<dyn Process>> {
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
            // The process id cannot have been reused, because nobody has got the status of this child yet.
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
