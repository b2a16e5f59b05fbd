//! One machine: its directory, its addresses, and the process of its node.

use std::cell::RefCell;
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::Duration;

use crate::faults::{Condition, Faults};
use crate::server::backend::{Backend, Outcome, Process, Signal};
use crate::server::idle::WriteProgress;
use crate::simulation;

/// Maximum time for a process to shut down. The server's own limits are shorter.
const END_MAX: Duration = Duration::from_secs(30);

/// Lines of a log that a report shows.
const LOG_LINES: usize = 4;

/// What a node logs when it has installed a snapshot.
const INSTALLED: &str = "installed a snapshot";

/// The free space of a disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum FreeSpace {
    None,
    Little,
    #[default]
    Plenty,
}

/// A machine, which may have a node.
pub(crate) struct Machine {
    pub(crate) number: u8,
    /// The id of the node that it starts.
    pub(crate) id: u64,
    /// Its folder, with the data, the log of the process, and everything that was lost.
    pub(crate) dir: PathBuf,
    /// For clients, and for members.
    pub(crate) addresses: [SocketAddr; 2],
    /// Whether it runs the older program.
    pub(crate) is_older: bool,
    pub(crate) is_halted: bool,
    pub(crate) space: FreeSpace,
    pub(crate) wants_disk: bool,
    pub(crate) wants_log_only: bool,
    pub(crate) priority: u8,
    /// The number in its certificate.
    pub(crate) certified: Option<u64>,
    pub(crate) has_expired: bool,
    /// Whether its power will fail at one of the next changes of its files.
    pub(crate) loses_power: bool,
    /// How far its node had written when its disk last began to hang, or when it was halted before that.
    pub(crate) progress_at_hang: Option<WriteProgress>,
    /// The flags that the operator has added to its last start, if there was one.
    pub(crate) started_with: Option<Vec<String>>,
    /// Bytes of the log that [`new_snapshots`](Self::new_snapshots) has returned.
    reported: usize,
    process: Option<Box<dyn Process>>,
    backend: Rc<dyn Backend>,
    faults: Rc<RefCell<Faults>>,
}

impl Machine {
    pub(crate) fn new(
        number: u8,
        dir: &Path,
        backend: &Rc<dyn Backend>,
        faults: &Rc<RefCell<Faults>>,
    ) -> io::Result<Self> {
        Ok(Self {
            number,
            id: number.into(),
            dir: dir.join(format!("machine-{number}")),
            addresses: backend.addresses(number, &[])?,
            is_older: false,
            is_halted: false,
            space: FreeSpace::Plenty,
            wants_disk: false,
            wants_log_only: false,
            priority: 0,
            certified: None,
            has_expired: false,
            loses_power: false,
            progress_at_hang: None,
            started_with: None,
            reported: 0,
            process: None,
            backend: backend.clone(),
            faults: faults.clone(),
        })
    }

    /// The folder that simulates its disk.
    pub(crate) fn volume(&self) -> PathBuf {
        self.dir.join("disk")
    }

    pub(crate) fn data(&self) -> PathBuf {
        self.volume().join("data")
    }

    pub(crate) fn has_data(&self) -> bool {
        self.backend.exists(&self.data())
    }

    /// The files of its state on disk, with their sizes.
    pub(crate) fn state_files(&self) -> Vec<(PathBuf, u64)> {
        self.backend.files(&self.data().join("state"))
    }

    /// The free bytes of its fullest disk, if its disks can be filled.
    pub(crate) fn free(&self) -> Option<u64> {
        self.backend.free(self)
    }

    pub(crate) fn log_bytes(&self) -> u64 {
        self.backend.log_bytes(self)
    }

    /// The address at which members reach it.
    pub(crate) fn peer(&self) -> String {
        match self.faults.borrow().shared_name {
            Some(_) => format!("{}:{}", simulation::name(self.number), self.addresses[1].port()),
            None => self.addresses[1].to_string(),
        }
    }

    pub(crate) fn client(&self) -> String {
        self.addresses[0].to_string()
    }

    pub(crate) fn condition(&self) -> Condition {
        self.faults.borrow().of(self.number)
    }

    pub(crate) fn runs(&self) -> bool {
        self.process.is_some()
    }

    /// Whether its node runs, and nothing on the machine hinders it. It needs at least this much space.
    pub(crate) fn is_healthy(&self, space: FreeSpace) -> bool {
        self.can_vote(space) && self.condition().has_working_disk()
    }

    /// Whether its node runs, and can vote and store entries.
    pub(crate) fn can_vote(&self, space: FreeSpace) -> bool {
        self.runs()
            && !self.is_halted
            && self.condition().has_working_log()
            && !self.has_expired
            && self.space >= space
    }

    /// Starts the node with further flags.
    pub(crate) fn start(&mut self, flags: &[String]) -> io::Result<()> {
        let mut all = vec![
            format!("--listen={}", self.client()),
            format!("--peer-listen={}", self.addresses[1]),
            format!("--data={}", self.data().display()),
        ];
        all.extend(self.faults.borrow().shared_name.map(|_| format!("--peer-advertise={}", self.peer())));
        all.extend_from_slice(flags);
        self.faults.borrow_mut().partial.forget_addresses(self.number);
        self.process = Some(self.backend.serve(self, &all)?);
        self.is_halted = false;
        Ok(())
    }

    /// The outcome, once, if the process has ended by itself.
    pub(crate) fn ended(&mut self) -> Option<Outcome> {
        self.process.take_if(|process| process.has_ended()).map(Process::end)
    }

    /// Kills the process, and waits until it is dead.
    pub(crate) fn kill(&mut self) {
        self.process = None;
    }

    /// Asks the process to exit, and kills it if it does not.
    pub(crate) fn stop(&mut self) {
        self.ask_to_stop();
        self.await_end();
        self.kill();
    }

    /// The first half of [`stop`](Self::stop). A process whose disk hangs could not finish, and is killed.
    pub(crate) fn ask_to_stop(&mut self) {
        self.resume();
        let hangs = self.condition().hangs || self.condition().state_hangs;
        self.signal(if hangs { Signal::Kill } else { Signal::Terminate });
    }

    /// The second half. Returns whether the process has ended; [`ended`](Self::ended) then has its outcome.
    pub(crate) fn await_end(&mut self) -> bool {
        let deadline = self.backend.now() + END_MAX;
        while self.process.as_mut().is_some_and(|process| !process.has_ended()) {
            if self.backend.now() > deadline {
                return false;
            }
            self.backend.pause(1);
        }
        true
    }

    pub(crate) fn halt(&mut self) -> bool {
        self.signal(Signal::Halt);
        self.is_halted = self.runs();
        self.is_halted
    }

    pub(crate) fn resume(&mut self) -> bool {
        self.signal(Signal::Resume);
        std::mem::take(&mut self.is_halted)
    }

    pub(crate) fn signal(&mut self, signal: Signal) {
        if let Some(process) = &mut self.process {
            process.signal(signal);
        }
    }

    /// The log since the last start.
    fn words(&self) -> String {
        let log = self.backend.log(self);
        log.rfind("-- start").and_then(|start| log.get(start..)).unwrap_or(&log).to_owned()
    }

    /// Whether the move of its state to disk has had to wait for a leader, and has not ended yet.
    pub(crate) fn is_moving_to_disk(&self) -> bool {
        let words = self.words();
        words.contains("the move of the state to disk waits")
            && !words.contains("the state has moved to disk")
    }

    /// Whether such a move is left to the next start, after an error of the disk.
    pub(crate) fn has_postponed_move(&self) -> bool {
        self.words().contains("cannot finish the move of the state to disk")
    }

    /// The id that the node has printed at its last start.
    pub(crate) fn printed_id(&self) -> Option<u64> {
        self.words().lines().find_map(|line| line.strip_prefix("node ")?.split(' ').next()?.parse().ok())
    }

    /// The leaders from which the node has installed a snapshot since the last call.
    pub(crate) fn new_snapshots(&mut self) -> Vec<u64> {
        if self.log_bytes() == self.reported as u64 {
            return Vec::new();
        }
        let log = self.backend.log(self);
        let reported = std::mem::replace(&mut self.reported, log.len());
        let leader =
            |at| log.get(..at)?.rsplit_once("a leader is known leader=")?.1.split(' ').next()?.parse().ok();
        let installed = log.match_indices(INSTALLED).filter(|(at, _)| *at >= reported);
        installed.map(|(at, _)| leader(at).unwrap_or(0)).collect()
    }

    pub(crate) fn snapshots_installed(&self) -> u64 {
        self.backend.log(self).matches(INSTALLED).count() as u64
    }

    /// The end of the log since the last start.
    pub(crate) fn last_words(&self) -> String {
        let since = self.words();
        let lines: Vec<&str> = since.lines().skip(1).collect();
        lines.get(lines.len().saturating_sub(LOG_LINES)..).unwrap_or_default().join("\n")
    }

    /// The first panic in the log, if any.
    pub(crate) fn panicked(&self) -> Option<String> {
        let log = self.backend.log(self);
        log.lines().find(|line| line.contains("panicked at")).map(str::to_owned)
    }
}
