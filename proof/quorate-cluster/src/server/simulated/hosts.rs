//! The simulated machines of one sequence, their clock, and the programs that run on them.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use quorate::rt::nonpoison::Mutex;
use quorate_check::rng::SeededRng;
use quorate_node::testing::{self, World};
use quorate_server::cli::simulated::{self, Console};
use tokio::sync::{mpsc, oneshot};

use super::faults::Condition;
use crate::acts::{Act, Workload};
use crate::divergence::application::{VERSIONED, release_of};
use crate::server::backend::{Backend, Outcome, Process, Signal};
use crate::server::machine::Machine;
use crate::server::network::Network;
use crate::server::notebook;
use crate::server::operate::CUT_MAX;
use crate::server::processes::SERVE_MAX;
use crate::simulation::{OPERATOR, Timing, address, events, here, number_of};

/// The folder of a sequence on each machine.
pub(super) const ROOT: &str = "/cluster";

/// The first port of each machine.
const PORT: u16 = 7400;

/// Pause between two looks at a node. Waiting costs little here, and looking much.
const LOOK_PAUSE: Duration = Duration::from_millis(50);

/// Changes of a disk for each change of a directory that the checker of processes sees.
const STEP_CHANGES: u64 = 12;

/// The exit code of a program that panics.
const PANICKED: u8 = 101;

pub(super) struct Hosts {
    pub(super) world: Rc<World>,
    pub(super) conditions: RefCell<BTreeMap<IpAddr, Condition>>,
    pub(super) timing: Timing,
    workload: Workload,
    rng: RefCell<SeededRng>,
}

/// `quorate` in a simulated process.
struct Program {
    machine: testing::SimulatedMachine,
    process: testing::Process,
    printed: Arc<Mutex<Printed>>,
    terminate: Option<oneshot::Sender<()>>,
    hangup: mpsc::UnboundedSender<()>,
}

#[derive(Default)]
struct Printed {
    output: Vec<u8>,
    error: Vec<u8>,
    code: Option<u8>,
}

impl Hosts {
    pub(super) fn new(seed: u64, workload: Workload) -> Self {
        let (world, mut rng) = (Rc::new(World::new(seed)), SeededRng(seed));
        world.set_build_id(crate::divergence::application::release);
        let delay = Duration::from_millis(rng.pick(&[0, 1, 1, 3]).copied().unwrap_or(0));
        let timing = Timing { sync: Duration::ZERO, delay };
        Self { world, conditions: RefCell::default(), timing, workload, rng: RefCell::new(rng) }
    }

    /// The machine whose files have this path.
    pub(super) fn owner(path: &Path) -> IpAddr {
        let first = path.strip_prefix(ROOT).ok().and_then(|below| below.iter().next()?.to_str());
        first.and_then(|first| first.strip_prefix("machine-")?.parse::<u8>().ok()).map_or(OPERATOR, address)
    }

    /// Starts a program on the machine that its `--data` names. The operator brings the files that it needs from other machines.
    fn start(&self, arguments: &[String], is_node: bool) -> io::Result<Program> {
        let paths =
            arguments.iter().filter_map(|argument| argument.get(argument.find(ROOT)?..)).map(Path::new);
        let at = paths.clone().find(|path| path.ends_with("data")).map_or(OPERATOR, Self::owner);
        paths.filter(|path| Self::owner(path) != at).try_for_each(|path| self.bring(path, at))?;
        let (machine, printed) = (self.world.machine(at), Arc::<Mutex<Printed>>::default());
        let print = Box::new({
            let printed = printed.clone();
            move |is_error, bytes: &[u8]| match here() {
                None => {}
                Some(machine) if is_node => events::log(machine, &String::from_utf8_lossy(bytes)),
                Some(_) if is_error => printed.lock().error.extend_from_slice(bytes),
                Some(_) => printed.lock().output.extend_from_slice(bytes),
            }
        });
        let ((terminate, terminated), (hangup, hangups)) = (oneshot::channel(), mpsc::unbounded_channel());
        let (process, console) = (machine.start(), Console { print, terminate: terminated, hangups });
        let is_versioned = release_of(number_of(at)) >= VERSIONED;
        let main = match self.workload {
            Workload::Service if is_versioned => {
                notebook::service::<1>().main_on(arguments.to_vec(), console).boxed()
            }
            Workload::Service => notebook::service::<0>().main_on(arguments.to_vec(), console).boxed(),
            Workload::ServiceFleet => notebook::fleet().main_on(arguments.to_vec(), console).boxed(),
            _ => simulated::main(arguments, console).boxed(),
        };
        let (own, shared) = (process.clone(), printed.clone());
        drop(process.run(async move {
            let code = tokio::spawn(main).await.unwrap_or(PANICKED);
            shared.lock().code = own.is_alive().then_some(code);
            own.kill();
        }));
        Ok(Program { machine, process, printed, terminate: Some(terminate), hangup })
    }

    fn tell(&self, machine: u8, what: impl std::fmt::Display) {
        events::log(machine.into(), &format!("{:8.3} {what}\n", self.now().as_secs_f64()));
    }
}

impl Backend for Hosts {
    fn network(&self) -> Network {
        Network::Simulated(self.world.clone())
    }

    fn addresses(&self, number: u8, old: &[SocketAddr]) -> io::Result<[SocketAddr; 2]> {
        let first = old.first().map_or(PORT, |old| old.port() + 2);
        Ok([first, first + 1].map(|port| (address(number), port).into()))
    }

    fn now(&self) -> Duration {
        self.world.elapsed()
    }

    fn is_virtual(&self) -> bool {
        true
    }

    fn sleep(&self, time: Duration) {
        self.world.block_on(async { tokio::time::sleep(time.max(Duration::from_millis(1))).await });
    }

    fn pause(&self, times: u32) {
        self.sleep(LOOK_PAUSE * times);
    }

    fn serve_timeout(&self) -> Duration {
        SERVE_MAX
    }

    fn record(&self, act: Act) -> io::Result<()> {
        self.tell(0, format_args!("== {act}"));
        Ok(())
    }

    fn serve(&self, machine: &Machine, flags: &[String]) -> io::Result<Box<dyn Process>> {
        self.tell(machine.number, format_args!("-- start {}", flags.join(" ")));
        let node = self.start(&[&["serve".to_owned()], flags].concat(), true)?;
        self.with_small_segments(machine, || self.pause(1))?;
        Ok(Box::new(node))
    }

    fn command(&self, arguments: &[String]) -> io::Result<Box<dyn Process>> {
        self.tell(0, format_args!("  quorate {}", arguments.join(" ")));
        Ok(Box::new(self.start(arguments, false)?))
    }

    /// Every other time, the power fails too.
    fn command_until(&self, arguments: &[String], machine: &Machine, change: u8) -> io::Result<Outcome> {
        let mut command = self.command(arguments)?;
        let (changes, is_power) = {
            let mut rng = self.rng.borrow_mut();
            ((u64::from(change) * STEP_CHANGES).saturating_sub(1 + rng.below(STEP_CHANGES)), rng.chance(1, 2))
        };
        self.undisturbed(address(machine.number), |host| {
            if is_power {
                host.fail_power_after(Some(changes))
            } else {
                host.kill_after(Some(changes))
            }
            let deadline = self.now() + CUT_MAX;
            while !command.has_ended() && self.now() < deadline {
                self.pause(1);
            }
        });
        Ok(command.end())
    }

    fn log(&self, machine: &Machine) -> String {
        events::with_log(machine.number.into(), str::to_owned)
    }

    fn log_bytes(&self, machine: &Machine) -> u64 {
        events::with_log(machine.number.into(), str::len) as u64
    }
}

impl Process for Program {
    fn has_ended(&mut self) -> bool {
        !self.process.is_alive()
    }

    fn signal(&mut self, signal: Signal) {
        // A program that has ended receives nothing.
        match signal {
            Signal::Terminate => _ = self.terminate.take().map(|terminate| terminate.send(())),
            Signal::Reload => _ = self.hangup.send(()),
            Signal::Kill => self.process.kill(),
            Signal::PowerOff => self.machine.fail_power(),
            Signal::Halt => self.process.halt(),
            Signal::Resume => self.process.resume(),
        }
    }

    fn end(self: Box<Self>) -> Outcome {
        let Printed { output, error, code } = std::mem::take(&mut *self.printed.lock());
        let outcome = Outcome::new(code.map(i32::from), &output, &error);
        if !output.is_empty() || !error.is_empty() {
            events::log(0, &format!("  {code:?} {}{}\n", outcome.output, outcome.error));
        }
        outcome
    }
}

impl Drop for Program {
    fn drop(&mut self) {
        self.process.kill();
    }
}
