//! What machines are made of: time, programs, files, a network and faults. The acts and the checks know only this interface.
//!
//! There are two kinds: real processes (`processes.rs`), and simulated hosts in virtual time (`simulated.rs`).

use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde_json::Value;

use crate::acts::{Act, Acts, Verb};
use crate::faults::Faults;
use crate::server::machine::Machine;
use crate::server::network::Network;

/// Size of a small disk while it is not filled. It takes only the memory that its files need.
pub(crate) const PLENTY_BYTES: u64 = 2 << 30;

/// The machines of one sequence, with their clock and their programs.
pub(crate) trait Backend: Files + Hardware {
    fn network(&self) -> Network;

    /// New addresses for clients and for members. The machine gives back its `old` ones.
    fn addresses(&self, number: u8, old: &[SocketAddr]) -> io::Result<[SocketAddr; 2]>;

    /// The time since the sequence began.
    fn now(&self) -> Duration;

    /// Whether that time is virtual. Only then can the wall clock of one machine be wrong, and rules about time be strict.
    fn is_virtual(&self) -> bool;

    fn sleep(&self, time: Duration);

    /// Sleeps between two looks at something that is awaited.
    fn pause(&self, times: u32);

    /// The time within which healthy nodes serve.
    fn serve_timeout(&self) -> Duration;

    /// Notes the beginning of an act, for a reader of the logs.
    fn record(&self, act: Act) -> io::Result<()>;

    /// Runs `quorate serve` with these flags. Its output is added to the log of the machine.
    fn serve(&self, machine: &Machine, flags: &[String]) -> io::Result<Box<dyn Process>>;

    /// Runs another command of `quorate`: on the machine that its `--data` names, or on that of the operator.
    fn command(&self, arguments: &[String]) -> io::Result<Box<dyn Process>>;

    /// Runs a command, and kills it at this change of a machine's directory, if it is not done before.
    fn command_until(&self, arguments: &[String], machine: &Machine, change: u8) -> io::Result<Outcome>;

    /// What all nodes of a machine have printed.
    fn log(&self, machine: &Machine) -> String;

    /// The size of that in bytes.
    fn log_bytes(&self, machine: &Machine) -> u64;
}

/// A running program. Dropping it kills it.
pub(crate) trait Process {
    fn has_ended(&mut self) -> bool;

    /// Does not wait for the effect.
    fn signal(&mut self, signal: Signal);

    /// Kills the program if it still runs, and waits until it is dead.
    fn end(self: Box<Self>) -> Outcome;
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Signal {
    Terminate,
    Kill,
    /// The power of its machine fails.
    PowerOff,
    Halt,
    Resume,
    Reload,
}

/// The result of a program.
#[derive(Debug, Default)]
pub(crate) struct Outcome {
    /// The exit code; `None` if the program was killed.
    pub(crate) code: Option<i32>,
    pub(crate) output: String,
    pub(crate) error: String,
}

/// The files of all machines, and those of the operator. The path says whose they are.
pub(crate) trait Files {
    fn exists(&self, path: &Path) -> bool;

    /// All files below a folder, with their sizes.
    fn files(&self, folder: &Path) -> Vec<(PathBuf, u64)>;

    fn read(&self, file: &Path) -> io::Result<Vec<u8>>;

    /// Changes bytes of a file that exists.
    fn overwrite(&self, file: &Path, offset: u64, bytes: &[u8]) -> io::Result<()>;

    /// Creates a folder, and those above it.
    fn create_folder(&self, folder: &Path) -> io::Result<()>;

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;

    /// Replaces a folder by a copy of another one.
    fn copy(&self, from: &Path, to: &Path) -> io::Result<()>;

    /// Removes a folder with its content, if it exists.
    fn remove(&self, folder: &Path) -> io::Result<()>;
}

/// What happens to machines beside the end of a process.
pub(crate) trait Hardware {
    /// Gives the machines what the faults of this sequence need.
    fn equip(&self, machines: &[Machine], acts: &Acts) -> io::Result<()>;

    /// Whether a fault of [`Faults`], or `expire`, is possible here.
    fn supports(&self, verb: Verb) -> bool;

    /// Gives the machines these faults, and ends all others.
    fn impose(&self, machines: &[Machine], faults: &Faults) -> io::Result<()>;

    /// The free bytes of the fullest disk of a machine. `None` if its disks cannot be filled.
    fn free(&self, machine: &Machine) -> Option<u64>;

    /// Fills the disk that has the state, so that this many bytes are free.
    fn leave(&self, machine: &Machine, free: u64) -> io::Result<()>;

    fn can_move_state(&self, machine: &Machine) -> bool;

    /// Moves the folder of a state to a disk of its own.
    fn move_state(&self, machine: &Machine) -> io::Result<()>;

    /// A machine that is down loses what it has not synced. Returns false if that is not possible here.
    fn lose_unsynced(&self, machine: &Machine) -> io::Result<bool>;

    /// Everything on the disks of a machine that is down becomes durable.
    fn sync_all(&self, machine: &Machine) -> io::Result<()>;

    /// The power fails at this change of a machine's files from now on, or at none. Returns false if that is not possible here.
    fn fail_power_at(&self, machine: &Machine, change: Option<u8>) -> bool;

    /// Whether that has happened. Says so once.
    fn has_power_failed(&self, machine: &Machine) -> bool;
}

impl Outcome {
    pub(crate) fn new(code: Option<i32>, output: &[u8], error: &[u8]) -> Self {
        let text = |bytes| String::from_utf8_lossy(bytes).trim().to_owned();
        Self { code, output: text(output), error: text(error) }
    }

    pub(crate) fn is_ok(&self) -> bool {
        self.code == Some(0)
    }

    /// A field of the JSON that the command printed.
    pub(crate) fn field(&self, name: &str) -> Option<String> {
        let json: Value = serde_json::from_str(&self.output).ok()?;
        json.get(name)?.as_str().map(str::to_owned)
    }
}
